//! A test node and its pods as network namespaces, with helpers that connect between them.

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::states::ip;
use crate::nft::elements::key_address;
use crate::nft::kernel;
use crate::nft::layout::{Families, layout};
use crate::nft::model::{Edit, Observed, diff};
use crate::state::PolicyState;
use weft_netlink::socket::NetlinkSocket;
use weft_netlink::uapi::NETLINK_NETFILTER;
use weft_testkit::Ns;

pub(super) const BOTH: Families = Families { v4: true, v6: true };
/// How long to wait for traffic that should be denied. Allowed traffic gets much longer.
const DENY_TIMEOUT: Duration = Duration::from_millis(250);
const ALLOW_TIMEOUT: Duration = Duration::from_secs(10);

/// A pod that runs TCP and UDP servers on a few ports.
pub(super) struct Pod {
    pub(super) ns: Ns,
    pub(super) v4: IpAddr,
    pub(super) v6: IpAddr,
    stop: Arc<AtomicBool>,
}

impl Drop for Pod {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// A node that forwards between its pods `10.32.N.2` and `fd00:N::2`, where N starts at 1.
pub(super) struct Node {
    pub(super) ns: Ns,
    pub(super) pods: Vec<Pod>,
}

impl Node {
    pub(super) fn new(count: usize) -> Self {
        let ns = Ns::new("pol");
        ns.sh("sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1 \
               net.netfilter.nf_conntrack_checksum=0");
        let pods = (1..=count).map(|n| pod(&ns, n)).collect();
        Self { ns, pods }
    }

    pub(super) fn requests(&self) -> NetlinkSocket {
        self.ns.run(|| NetlinkSocket::open(NETLINK_NETFILTER).unwrap())
    }

    pub(super) fn read(&self) -> Observed {
        kernel::read(&mut self.requests()).unwrap()
    }

    pub(super) fn write(&self, edit: &Edit) {
        kernel::write(&mut self.requests(), edit).unwrap();
    }

    /// Writes `state` to the kernel, and asserts that the table then matches it exactly.
    pub(super) fn install(&self, state: &PolicyState) {
        let desired = layout(state, BOTH);
        self.write(&diff(&desired, &self.read()));
        // A dump may skip elements while a set's rhashtable is resized in the background, so retry
        // briefly.
        let mut left = diff(&desired, &self.read());
        for _ in 0..50 {
            if left.is_empty() {
                return;
            }
            std::thread::sleep(Duration::from_millis(20));
            left = diff(&desired, &self.read());
        }
        panic!("{}\n{}", format!("{left:?}").chars().take(2000).collect::<String>(), self.rules());
    }

    pub(super) fn rules(&self) -> String {
        self.ns.sh("nft -a list table inet weft-policy")
    }

    /// Returns true if a policy set contains `address`. Dynamic sets, in which the kernel keeps
    /// addresses for a while, are ignored.
    pub(super) fn has_address(&self, address: &str) -> bool {
        let (sets, address) = (self.read().sets, Some(ip(address)));
        sets.values().any(|set| set.elements.keys().any(|key| key_address(key) == address))
    }

    pub(super) fn address(&self, pod: usize, v6: bool) -> IpAddr {
        let pod = &self.pods[pod - 1];
        if v6 { pod.v6 } else { pod.v4 }
    }

    /// Returns true if pod number `from` can open a TCP connection to pod number `to`.
    pub(super) fn tcp(&self, from: usize, to: usize, port: u16, v6: bool, expect: bool) -> bool {
        let to = SocketAddr::new(self.address(to, v6), port);
        let timeout = if expect { ALLOW_TIMEOUT } else { DENY_TIMEOUT };
        self.pods[from - 1].ns.run(|| TcpStream::connect_timeout(&to, timeout).is_ok())
    }

    /// Returns true if a UDP request from pod number `from` gets a reply from pod number `to`.
    pub(super) fn udp(&self, from: usize, to: usize, port: u16, v6: bool, expect: bool) -> bool {
        let to = SocketAddr::new(self.address(to, v6), port);
        let timeout = if expect { ALLOW_TIMEOUT } else { DENY_TIMEOUT };
        self.pods[from - 1].ns.run(|| {
            let socket =
                UdpSocket::bind(SocketAddr::new(unspecified_address(to.is_ipv6()), 0)).unwrap();
            socket.set_read_timeout(Some(timeout)).unwrap();
            socket.connect(to).unwrap();
            let _ = socket.send(b"x");
            socket.recv(&mut [0; 8]).is_ok()
        })
    }

    /// Asserts that TCP and UDP connectivity are as given, for both families.
    pub(super) fn check(&self, from: usize, to: usize, port: u16, tcp: bool, udp: bool) {
        for v6 in [false, true] {
            let found = self.tcp(from, to, port, v6, tcp);
            assert_eq!(found, tcp, "tcp {from}->{to}:{port} v6={v6}\n{}", self.rules());
            let found = self.udp(from, to, port, v6, udp);
            assert_eq!(found, udp, "udp {from}->{to}:{port} v6={v6}\n{}", self.rules());
        }
    }

    /// Opens a TCP connection and returns its client and server ends.
    pub(super) fn connection(&self, from: usize, to: usize, v6: bool) -> (TcpStream, TcpStream) {
        let address = self.address(to, v6);
        let listener = self.pods[to - 1]
            .ns
            .run(|| TcpListener::bind(SocketAddr::new(unspecified_address(v6), 0)).unwrap());
        let to = SocketAddr::new(address, listener.local_addr().unwrap().port());
        let client =
            self.pods[from - 1].ns.run(|| TcpStream::connect_timeout(&to, ALLOW_TIMEOUT).unwrap());
        (client, listener.accept().unwrap().0)
    }
}

/// Returns true if a byte gets through. `expect` selects the long or the short timeout.
pub(super) fn passes(from: &mut TcpStream, to: &mut TcpStream, expect: bool) -> bool {
    to.set_read_timeout(Some(if expect { ALLOW_TIMEOUT } else { DENY_TIMEOUT })).unwrap();
    from.write_all(b"x").is_ok() && to.read_exact(&mut [0]).is_ok()
}

/// Returns true if the connection has been reset, or is reset when the next byte is sent.
pub(super) fn is_reset(from: &mut TcpStream) -> bool {
    from.set_read_timeout(Some(ALLOW_TIMEOUT)).unwrap();
    let result = from.write_all(b"x").and_then(|()| from.read(&mut [0]));
    result.is_err_and(|error| error.kind() == ErrorKind::ConnectionReset)
}

fn unspecified_address(v6: bool) -> IpAddr {
    if v6 { ip("::") } else { ip("0.0.0.0") }
}

fn pod(node: &Ns, n: usize) -> Pod {
    let ns = Ns::new("pp");
    // Use a permanent neighbor entry, as a real node does. IPv6 neighbor discovery needs a
    // link-local address first, and on a busy machine that takes longer than the kernel keeps
    // soliciting.
    node.sh(&format!(
        "ip link add p{n} type veth peer name eth0 netns {} address 02:00:00:00:00:{n:02x} &&
         ip link set p{n} up &&
         ip addr add 10.32.{n}.1/24 dev p{n} && ip addr add fd00:{n}::1/64 dev p{n} nodad &&
         ip neigh add fd00:{n}::2 lladdr 02:00:00:00:00:{n:02x} dev p{n} nud permanent",
        ns.name
    ));
    ns.sh(&format!(
        "ip link set eth0 up && ip addr add 10.32.{n}.2/24 dev eth0 &&
         ip addr add fd00:{n}::2/64 dev eth0 nodad &&
         ip route add default via 10.32.{n}.1 && ip -6 route add default via fd00:{n}::1"
    ));
    let stop = Arc::new(AtomicBool::new(false));
    for port in [80, 81, 90] {
        for v6 in [false, true] {
            serve(&ns, SocketAddr::new(unspecified_address(v6), port), &stop);
        }
    }
    Pod { v4: ip(&format!("10.32.{n}.2")), v6: ip(&format!("fd00:{n}::2")), ns, stop }
}

/// Starts TCP and UDP servers. A socket stays in the namespace in which it was created, so the
/// thread can run in any namespace.
fn serve(ns: &Ns, address: SocketAddr, stop: &Arc<AtomicBool>) {
    let (tcp, udp) = ns.run(|| {
        // Each family has its own socket, so `::` must not also bind IPv4.
        if address.is_ipv6() {
            std::fs::write("/proc/sys/net/ipv6/bindv6only", "1").unwrap();
        }
        (TcpListener::bind(address).unwrap(), UdpSocket::bind(address).unwrap())
    });
    udp.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
    let stop = Arc::clone(stop);
    std::thread::spawn(move || {
        // The kernel completes the TCP handshakes, and no data is exchanged.
        let _tcp = tcp;
        let mut buf = [0; 64];
        while !stop.load(Ordering::Relaxed) {
            if let Ok((len, from)) = udp.recv_from(&mut buf) {
                let _ = udp.send_to(&buf[..len], from);
            }
        }
    });
}
