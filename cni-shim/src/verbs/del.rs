//! DEL: a single request to the agent. If that fails, the plugin deletes the veth pair itself and
//! leaves a release marker.

use weft_netlink::route::Link;
use weft_proto::attachment::{Alias, AttachmentKey};
use weft_proto::cni::{CniError, Conf, Env};
use weft_proto::names;

use crate::agent::{Agent, run_dir};
use crate::net::{KernelError, Socket, delete_rules, delete_veth, link_named};
use crate::netns::Sandbox;
use crate::{release_marker, warn};

/// Detaches a container. `is_named` is true if the attachment is on a named network.
pub(crate) fn run(env: &Env, conf: &Conf, is_named: bool, agent: &Agent) {
    // The container may keep running on its other networks, whose routes must take over at once.
    // It may also be attached again with the same address, so nothing is left for later.
    if is_named {
        // The rules do no harm without their interface, and the namespace may be gone already.
        let _ = clear_rules(env);
    }
    match agent.detach(&env.key) {
        // The agent removes the route, frees the addresses, and deletes the interface later in a
        // batch.
        Ok(()) => {
            release_marker::remove(&run_dir(conf), &env.key);
            if is_named {
                clear_kernel(&env.key);
            }
        }
        Err(error) => {
            warn(&format!("{error}; removing {} without the agent", env.key));
            clear_kernel(&env.key);
            if let Err(error) = release_marker::write(&run_dir(conf), &env.key) {
                // The agent's sweep also finds leases without an interface, only later.
                warn(&format!("cannot write the release marker for the agent: {error}"));
            }
        }
    }
}

/// Deletes the attachment's routing rules in the container.
fn clear_rules(env: &Env) -> Result<(), CniError> {
    let mut pod = Sandbox::open(&env.netns)?.run(Socket::open)?;
    if let Some(link) = link_named(&mut pod, &env.key.ifname)? {
        delete_rules(&mut pod, link.index)?;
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
        warn(&format!("cannot completely remove {key}: {error}"));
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
