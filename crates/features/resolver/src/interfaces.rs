//! Finds out to what each interface of a container is connected.

use nix::libc::ENODEV;
use weft_netlink::route::{Link, dump_links, get_link};
use weft_netlink::socket::{NetlinkError, NetlinkSocket, ignore_errnos};
use weft_netlink::uapi::NETLINK_ROUTE;
use weft_proto::names::{DOCKER_GATEWAY_BRIDGE, VETH_PREFIX};

use crate::namespace::Namespace;

/// The kind of network to which an interface belongs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InterfaceKind {
    /// A weft network.
    Weft,
    /// `docker_gwbridge`, which has this index on the host.
    GatewayBridge(u32),
    /// A network of another driver.
    Foreign,
}

/// Returns the interfaces that lead out of a container's namespace. The calling thread must be in the host's.
pub fn list_interfaces(namespace: &Namespace) -> Result<Vec<(InterfaceKind, Link)>, NetlinkError> {
    let mut host = NetlinkSocket::open_unbound(NETLINK_ROUTE)?;
    let mut find_on_host = |index: Option<u32>| -> Result<Option<Link>, NetlinkError> {
        let Some(index) = index else { return Ok(None) };
        Ok(ignore_errnos(host.query(&get_link(index), Link::parse), &[ENODEV])?.pop())
    };
    let mut container = namespace.enter(|| NetlinkSocket::open_unbound(NETLINK_ROUTE))?;
    let mut interfaces = Vec::new();
    for link in container.query(&dump_links(), Link::parse)? {
        if link.peer_netns.is_none() {
            continue;
        }
        // The peer may be in a third namespace, and its index may then name another link of the host.
        let peer = find_on_host(link.peer)?.filter(|peer| peer.peer == Some(link.index));
        let master = find_on_host(peer.as_ref().and_then(|peer| peer.master))?;
        let kind = match (peer, master) {
            (Some(peer), _) if peer.name.starts_with(VETH_PREFIX) => InterfaceKind::Weft,
            (_, Some(it)) if it.name == DOCKER_GATEWAY_BRIDGE => {
                InterfaceKind::GatewayBridge(it.index)
            }
            _ => InterfaceKind::Foreign,
        };
        interfaces.push((kind, link));
    }
    Ok(interfaces)
}
