//! One question to a DNS server, over UDP as pods ask first (RFC 1035, 4.1). Only the header of the
//! answer is read.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Instant;

use tokio::net::UdpSocket;

use crate::diagnose::connect::{Outcome, PATIENCE, micros, source};

const TRIES: u32 = 3;

/// A question for the address of a name, with recursion and without its id.
pub(crate) fn query(name: &str) -> Result<Vec<u8>, String> {
    let mut bytes = vec![1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.strip_suffix('.').unwrap_or(name).split('.') {
        let plain = label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_');
        let length = u8::try_from(label.len()).ok().filter(|length| (1..=63).contains(length));
        let length = length.filter(|_| plain && name.len() <= 253);
        bytes
            .push(length.ok_or("a DNS name is expected, as kubernetes.default.svc.cluster.local")?);
        bytes.extend(label.as_bytes());
    }
    // Type A, class IN. A name with only an IPv6 address is answered without an error, too.
    bytes.extend([0, 0, 1, 0, 1]);
    Ok(bytes)
}

/// What an answer says; `None` for what answers another question.
pub(in crate::diagnose) fn read(answer: &[u8], id: [u8; 2], rtt_us: u32) -> Option<Outcome> {
    let [flags, code] = *answer.strip_prefix(&id)?.first_chunk()?;
    let failed = |why: &str| Outcome::Failed(why.to_owned());
    (flags & 0x80 != 0).then(|| match code & 0x0f {
        0 => Outcome::Open(rtt_us),
        2 => failed("the server answers SERVFAIL"),
        3 => failed("the server does not know the name (NXDOMAIN)"),
        5 => failed("the server answers REFUSED"),
        other => failed(&format!("the server answers with code {other}")),
    })
}

/// Asks a server, from one of the node's `own` addresses in the pod network.
pub(super) async fn ask(own: &[IpAddr], server: SocketAddr, query: &[u8]) -> Outcome {
    let any =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let from: IpAddr = source(own, server.ip()).unwrap_or(any);
    exchange(from, server, query).await.unwrap_or_else(|error| Outcome::Failed(error.to_string()))
}

async fn exchange(from: IpAddr, server: SocketAddr, query: &[u8]) -> io::Result<Outcome> {
    let socket = UdpSocket::from_std({
        let socket = std::net::UdpSocket::bind((from, 0))?;
        socket.connect(server)?;
        socket.set_nonblocking(true)?;
        socket
    })?;
    let (id, start, mut answer) = (rand::random::<[u8; 2]>(), Instant::now(), [0; 12]);
    for _ in 0..TRIES {
        socket.send(&[&id, query].concat()).await?;
        if let Ok(length) = tokio::time::timeout(PATIENCE / TRIES, socket.recv(&mut answer)).await
            && let Some(outcome) = read(&answer[..length?], id, micros(start))
        {
            return Ok(outcome);
        }
    }
    Ok(Outcome::Silent)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_question_is_as_the_rfc_has_it() {
        assert_eq!(query("a.bc.").unwrap(), b"\x01\0\0\x01\0\0\0\0\0\0\x01a\x02bc\0\0\x01\0\x01");
        for bad in ["", "a..b", "a b", &"x".repeat(64), &"x.".repeat(130)] {
            assert!(query(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn only_an_answer_to_the_question_counts() {
        assert_eq!(read(&[1, 2, 0x81, 0x80], [1, 2], 5), Some(Outcome::Open(5)));
        assert!(read(&[1, 2, 0x81, 0x83], [1, 2], 5).unwrap().to_string().contains("NXDOMAIN"));
        for other in [&[1, 3, 0x81, 0x80][..], &[1, 2, 1, 0], &[1, 2, 0x81], &[]] {
            assert_eq!(read(other, [1, 2], 5), None);
        }
    }
}
