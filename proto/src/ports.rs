//! Finds the listening TCP ports and their owners, from `/proc/net/tcp` and `/proc/net/tcp6`.
//!
//! Checking the owner prevents sending a secret to a process that bound the agent's port while the
//! agent was down.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::{fs, io};

/// The state column of a listening socket in `/proc/net/tcp`.
const TCP_LISTEN: &str = "0A";

/// Returns the concatenated `/proc` socket tables `tcp` and `tcp6` of the calling thread's network
/// namespace.
pub fn read_tcp_tables() -> io::Result<String> {
    let table = |name| fs::read_to_string(format!("/proc/thread-self/net/{name}"));
    // `tcp6` does not exist if IPv6 is disabled.
    Ok(table("tcp")? + &table("tcp6").unwrap_or_default())
}

/// Returns the ports that have a listener on any address.
pub fn listening_ports(tables: &str) -> BTreeSet<u16> {
    let parse = |line: &str| {
        let mut fields = line.split_ascii_whitespace();
        let (local, state) = (parse_address(fields.nth(1)?)?, fields.nth(1)?);
        (state == TCP_LISTEN).then_some(local.port())
    };
    tables.lines().filter_map(parse).collect()
}

/// Returns the UID that owns the other end of a local connection, unless it is root or `me`.
pub fn untrusted_peer_uid(stream: &TcpStream, me: u32) -> io::Result<Option<u32>> {
    let (server, client) = (stream.peer_addr()?, stream.local_addr()?);
    Ok(untrusted_server_uid(&read_tcp_tables()?, server, client, me))
}

/// Returns the UID that owns the server end of the connection from `client` to `server`, unless it
/// is root or `me`. The tables must be read after connecting, so that they contain either the
/// server end or the listener that has not accepted it yet. Returns `None` for a server on another
/// machine.
pub fn untrusted_server_uid(
    tables: &str,
    server: SocketAddr,
    client: SocketAddr,
    me: u32,
) -> Option<u32> {
    socket_uids(tables, server, Some(client)).into_iter().find(|user| *user != 0 && *user != me)
}

/// Returns the UIDs whose sockets listen on `server` or hold the server end of `client`'s
/// connection.
pub fn socket_uids(tables: &str, server: SocketAddr, client: Option<SocketAddr>) -> Vec<u32> {
    tables.lines().filter_map(|line| matching_uid(line, server, client)).collect()
}

fn matching_uid(line: &str, server: SocketAddr, client: Option<SocketAddr>) -> Option<u32> {
    let mut fields = line.split_ascii_whitespace().skip(1);
    let (local, remote, state) =
        (parse_address(fields.next()?)?, parse_address(fields.next()?)?, fields.next()?);
    let is_server_ip = |ip: IpAddr| ip == server.ip().to_canonical();
    let is_match = if state == TCP_LISTEN {
        local.port() == server.port() && (local.ip().is_unspecified() || is_server_ip(local.ip()))
    } else {
        let same = |client: SocketAddr| {
            (client.ip().to_canonical(), client.port()) == (remote.ip(), remote.port())
        };
        local.port() == server.port() && is_server_ip(local.ip()) && client.is_some_and(same)
    };
    // The queue, timer and retransmit columns precede the UID.
    is_match.then(|| fields.nth(3)?.parse().ok()).flatten()
}

/// Parses an address such as `0100007F:1A80`: the IP as 32-bit words in host byte order, then the
/// port, all in hex.
pub fn parse_address(text: &str) -> Option<SocketAddr> {
    let (ip, port) = text.split_once(':')?;
    let word =
        |at: usize| Some(u32::from_str_radix(ip.get(at * 8..at * 8 + 8)?, 16).ok()?.to_ne_bytes());
    let ip = match ip.len() {
        8 => IpAddr::V4(Ipv4Addr::from(word(0)?)),
        32 => {
            let mut octets = [0; 16];
            for (at, four) in octets.as_chunks_mut::<4>().0.iter_mut().enumerate() {
                four.copy_from_slice(&word(at)?);
            }
            IpAddr::V6(Ipv6Addr::from(octets)).to_canonical()
        }
        _ => return None,
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVER: &str = "127.0.0.1:6784";

    /// Formats a table line as the kernel does, in this machine's byte order.
    fn line(local: &str, remote: &str, state: &str, uid: u32) -> String {
        let text = |address: &str| {
            let address: SocketAddr = address.parse().unwrap();
            let octets = match address.ip() {
                IpAddr::V4(ip) => ip.octets().to_vec(),
                IpAddr::V6(ip) => ip.octets().to_vec(),
            };
            let words = octets
                .as_chunks::<4>()
                .0
                .iter()
                .map(|four| format!("{:08X}", u32::from_ne_bytes(*four)));
            format!("{}:{:04X}", words.collect::<String>(), address.port())
        };
        format!(
            "   0: {} {} {state} 00000000:00000000 00:00000000 00000000 {uid:5}        0 1097 1 0000 100 0 0 10 0\n",
            text(local),
            text(remote)
        )
    }

    fn uids_for(tables: &str, client: Option<&str>) -> Vec<u32> {
        socket_uids(tables, SERVER.parse().unwrap(), client.map(|client| client.parse().unwrap()))
    }

    #[test]
    fn finds_the_owners_of_listening_and_accepted_sockets() {
        let any = "0.0.0.0:0";
        let tables = [
            "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n".to_owned(),
            line("127.0.0.1:6784", any, "0A", 1),
            line("0.0.0.0:6784", any, "0A", 2),
            line("192.0.2.1:6784", any, "0A", 3),
            line("127.0.0.1:6785", any, "0A", 4),
            line("[::]:6784", "[::]:0", "0A", 5),
            line("[::ffff:127.0.0.1]:6784", "[::]:0", "0A", 6),
            line("[::1]:6784", "[::]:0", "0A", 7),
            line("127.0.0.1:6784", "127.0.0.1:40000", "01", 8),
            line("127.0.0.1:6784", "127.0.0.1:40001", "01", 9),
            line("[::ffff:127.0.0.1]:6784", "[::ffff:127.0.0.1]:40000", "08", 10),
            // The client's own end.
            line("127.0.0.1:40000", "127.0.0.1:6784", "01", 11),
        ]
        .concat();
        assert_eq!(uids_for(&tables, None), [1, 2, 5, 6]);
        assert_eq!(uids_for(&tables, Some("127.0.0.1:40000")), [1, 2, 5, 6, 8, 10]);
        assert!(uids_for("", Some("127.0.0.1:40000")).is_empty());
        let ends = (SERVER.parse().unwrap(), "127.0.0.1:40000".parse().unwrap());
        assert_eq!(untrusted_server_uid(&tables, ends.0, ends.1, 1), Some(2));
        let roots = line("0.0.0.0:6784", any, "0A", 0);
        assert_eq!(untrusted_server_uid(&roots, ends.0, ends.1, 1), None);
    }

    #[test]
    fn parses_the_real_kernel_tables() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (server, client) = (client.peer_addr().unwrap(), client.local_addr().unwrap());
        let tables = fs::read_to_string("/proc/thread-self/net/tcp").unwrap();
        let found = socket_uids(&tables, server, Some(client));
        assert_eq!(found.len(), 2, "{found:?}");
        assert_eq!(socket_uids(&tables, server, None).len(), 1);
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_text_never_panics(text in "[ 0-9A-Fa-f:\n]{0,300}") {
            let _ = uids_for(&text, Some("127.0.0.1:40000"));
        }
    }
}
