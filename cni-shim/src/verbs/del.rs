//! DEL: a single request to the agent. If that fails, the plugin deletes the veth pair itself and
//! leaves a release marker.

use std::io::Write;

use weft_netlink::route::Link;
use weft_proto::attachment::{Alias, AttachmentKey};
use weft_proto::cni::{CniError, Conf, Env};
use weft_proto::names;

use crate::agent::{Agent, run_dir};
use crate::net::{KernelError, Socket, delete_veth, link_named};
use crate::release_marker;

pub(crate) fn run(env: &Env, conf: &Conf, agent: &Agent) -> Result<(), CniError> {
    match agent.detach(&env.key) {
        // The agent removes the route, frees the addresses, and deletes the interface later in a
        // batch.
        Ok(()) => release_marker::remove(&run_dir(conf), &env.key),
        Err(error) => {
            log(&format!("{error}; removing {} without the agent", env.key));
            clear_kernel(&env.key);
            if let Err(error) = release_marker::write(&run_dir(conf), &env.key) {
                // The agent's sweep also finds leases without an interface, only later.
                log(&format!("cannot write the release marker for the agent: {error}"));
            }
        }
    }
    Ok(())
}

/// Deletes an attachment's veth pair, if it exists. The kernel removes its routes and neighbor
/// entries with it.
pub(crate) fn clear_kernel(key: &AttachmentKey) {
    let cleared = Socket::open()
        .map_err(|error| error.to_string())
        .and_then(|mut socket| clear_with(&mut socket, key).map_err(|error| error.to_string()));
    if let Err(error) = cleared {
        log(&format!("cannot completely remove {key}: {error}"));
    }
}

fn clear_with(socket: &mut Socket, key: &AttachmentKey) -> Result<(), KernelError> {
    let name = names::host_ifname(&key.container_id, &key.ifname);
    let is_own = |link: &Link| {
        link.kind == "veth" && Alias::parse(&link.alias).is_none_or(|alias| alias.key == *key)
    };
    match link_named(socket, &name)?.filter(is_own) {
        Some(link) => delete_veth(socket, link.index),
        None => Ok(()),
    }
}

fn log(text: &str) {
    let _ = writeln!(std::io::stderr(), "weft: {text}");
}
