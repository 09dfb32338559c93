//! An implementation of the `loopback` plugin. containerd runs that plugin for every pod, in
//! addition to the network's, and starts no pod without it. If a node lacks it, the agent installs
//! this binary under that name.

use std::net::Ipv4Addr;

use ipnet::IpNet;
use weft_proto::cni::{CniError, CniResult, Command, Conf, Env, Interface, IpConfig, code};

use crate::net::{Socket, bring_lo_up, link_named};
use crate::netns::Sandbox;

/// The binary name under which this binary acts as the `loopback` CNI plugin.
pub(crate) const NAME: &str = "loopback";
const DEVICE: &str = "lo";

/// Executes any CNI operation of the `loopback` plugin except VERSION. DEL has nothing to undo,
/// because `lo` belongs to the namespace.
pub(crate) fn run(env: &Env, conf: &Conf) -> Result<String, CniError> {
    match env.command {
        Command::Add => {
            let sandbox = Sandbox::open(&env.netns)?;
            bring_lo_up(&mut sandbox.run(Socket::open)?)?;
            let outcome = outcome(&env.netns);
            Ok(format!("{}\n", outcome.to_json(conf.version, conf.prev_result.as_ref())))
        }
        Command::Check => {
            let sandbox = Sandbox::open(&env.netns)?;
            match link_named(&mut sandbox.run(Socket::open)?, DEVICE)? {
                Some(link) if link.up => Ok(String::new()),
                _ => Err(CniError::new(code::CHECK_FAILED, format!("{DEVICE} is down"))
                    .details("restart the pod if this persists")),
            }
        }
        _ => Ok(String::new()),
    }
}

fn outcome(netns: &str) -> CniResult {
    let address = IpNet::new_assert(Ipv4Addr::LOCALHOST.into(), 8);
    CniResult {
        interfaces: vec![Interface {
            name: DEVICE.to_owned(),
            mac: "00:00:00:00:00:00".to_owned(),
            mtu: None,
            sandbox: netns.to_owned(),
        }],
        ips: vec![IpConfig { address, gateway: None, interface: Some(0) }],
        ..CniResult::default()
    }
}
