//! Veth pairs for a runtime that moves and configures the container's end itself, as Docker does.
//!
//! Such a runtime cannot be told to add a neighbor entry. So both ends have the flag `NOARP` and
//! the same MAC: the container addresses each frame to its own MAC, which the host accepts.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

use weft_netlink::request::Request;
use weft_netlink::uapi::{IFF_NOARP, IFLA_ADDRESS, IFLA_IFNAME, RTM_SETLINK};
use weft_proto::api::Attachment;
use weft_proto::attachment::{Alias, AttachmentKey};
use weft_proto::cni::{Bandwidth, CniError, code};
use weft_proto::names::{self, VETH_PREFIX};

use super::socket::{Batch, Socket};
use super::wiring::{Plan, VethPair, Wiring, delete_veth, link_named};

/// Name prefix of the container's end until the runtime renames it.
const PEER_PREFIX: &str = "wtmp";

/// Where the container's end of a veth pair is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerLocation {
    /// The pair does not exist.
    Missing,
    /// The runtime has not moved it yet, or has moved it back.
    Host,
    /// It is in another network namespace.
    Container,
}

/// Creates and deletes veth pairs in the caller's network namespace. Its netlink socket stays open
/// until the process exits.
pub struct HostVeths {
    socket: Socket,
    namespace: File,
}

impl HostVeths {
    /// Opens the netlink socket.
    pub fn open() -> io::Result<Self> {
        Ok(Self { socket: Socket::open()?, namespace: File::open("/proc/thread-self/ns/net")? })
    }

    /// Returns the name that the container's end has in the host's namespace.
    pub fn peer_name(key: &AttachmentKey) -> String {
        host_ifname(key).replacen(VETH_PREFIX, PEER_PREFIX, 1)
    }

    /// Creates the attachment's pair, and configures the host-side veth as for a pod. After an
    /// error, the caller must [`delete`](Self::delete) the pair.
    pub fn create(&mut self, attachment: &Attachment, mac: [u8; 6]) -> Result<(), CniError> {
        let Attachment { key, host_ifname, addresses, sources, ranges, mtu, .. } = attachment;
        let (peer, namespace) = (Self::peer_name(key), self.namespace.as_raw_fd());
        let pair = VethPair { host_ifname, ifname: &peer, mac, mtu: *mtu, namespace };
        let end = pair.create(&mut self.socket, &[], &mut false)?;
        // The agent must see the flag before the alias, or it would restore the bridge's MAC.
        let mut batch = Batch::default();
        batch.add(disable_arp(host_ifname), format!("disable ARP on {host_ifname}"));
        batch.add(disable_arp(&peer).attr(IFLA_ADDRESS, mac), format!("disable ARP on {peer}"));
        self.socket.run(&batch)?;
        let alias = Alias {
            key: key.clone(),
            addresses: addresses.clone(),
            pod: None,
            uid: None,
            origin: None,
            mac: Some(mac),
        };
        let too_long = || CniError::new(code::REJECTED, format!("the key {key} is too long"));
        let wiring = Wiring {
            key,
            host_ifname,
            mac,
            gateway_mac: mac,
            mtu: *mtu,
            addresses,
            sources,
            ranges,
            network: None,
            routes: None,
            host_ports: false,
            alias: alias.to_text().ok_or_else(too_long)?,
            bandwidth: Bandwidth::default(),
            fast_path: true,
        };
        let plan = Plan::default();
        wiring.wire_host(&mut self.socket, &plan, Some(end), namespace, &mut false).map(drop)
    }

    /// Deletes the attachment's pair, if it exists.
    pub fn delete(&mut self, key: &AttachmentKey) -> Result<(), CniError> {
        if let Some(end) = link_named(&mut self.socket, &host_ifname(key))? {
            delete_veth(&mut self.socket, end.index)?;
        }
        Ok(())
    }

    /// Finds the container's end of the attachment's pair.
    pub fn locate_peer(&mut self, key: &AttachmentKey) -> Result<PeerLocation, CniError> {
        Ok(match link_named(&mut self.socket, &host_ifname(key))? {
            None => PeerLocation::Missing,
            Some(end) if end.peer_netns.is_some() => PeerLocation::Container,
            Some(_) => PeerLocation::Host,
        })
    }
}

fn host_ifname(key: &AttachmentKey) -> String {
    names::host_ifname(&key.container_id, &key.ifname)
}

fn disable_arp(name: &str) -> Request {
    // `struct ifinfomsg`: family and type, index, flags, and the mask of the flags to change.
    let request = Request::new(RTM_SETLINK, |writer| writer.words(&[0, 0, IFF_NOARP, IFF_NOARP]));
    request.attr(IFLA_IFNAME, name)
}
