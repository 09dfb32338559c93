//! Sends one DNS query over UDP, which pods also try first (RFC 1035, section 4.1). Only the
//! response header is parsed.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use tokio::net::UdpSocket;
use weft_overlay::connect::{CONNECT_TIMEOUT, Outcome, elapsed_micros, source_address};
use weft_proto::Family;

use crate::dns_message::{SERVFAIL, decode_response};

const MAX_DNS_ATTEMPTS: u32 = 3;

/// Parses a response header. Returns `None` if it is not a response to the query with this `id`.
pub(crate) fn parse_response(response: &[u8], id: [u8; 2], rtt_us: u32) -> Option<Outcome> {
    let (response_id, code) = decode_response(response)?;
    let failed = |why: &str| Outcome::Failed(why.to_owned());
    (response_id.to_be_bytes() == id).then(|| match code {
        0 => Outcome::Open(rtt_us),
        SERVFAIL => failed("the server returned SERVFAIL"),
        3 => failed("the server does not know the name (NXDOMAIN)"),
        5 => failed("the server returned REFUSED"),
        other => failed(&format!("the server returned response code {other}")),
    })
}

/// Queries a server from one of the node's `own` overlay addresses.
pub(super) async fn query_server(own: &[IpAddr], server: SocketAddr, query: &[u8]) -> Outcome {
    let from = source_address(own, server.ip()).unwrap_or(Family::of(server.ip()).unspecified());
    exchange(from, server, query).await.unwrap_or_else(|error| Outcome::from_error(&error))
}

async fn exchange(from: IpAddr, server: SocketAddr, query: &[u8]) -> io::Result<Outcome> {
    let socket = UdpSocket::from_std({
        let socket = std::net::UdpSocket::bind((from, 0))?;
        socket.connect(server)?;
        socket.set_nonblocking(true)?;
        socket
    })?;
    let (id, start, mut response) = (rand::random::<[u8; 2]>(), Instant::now(), [0; 12]);
    for _ in 0..MAX_DNS_ATTEMPTS {
        socket.send(&[&id, query].concat()).await?;
        if let Ok(length) =
            tokio::time::timeout(CONNECT_TIMEOUT / MAX_DNS_ATTEMPTS, socket.recv(&mut response))
                .await
            && let Some(outcome) = parse_response(&response[..length?], id, elapsed_micros(start))
        {
            return Ok(outcome);
        }
    }
    Ok(Outcome::TimedOut)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_matching_response_is_accepted() {
        assert_eq!(parse_response(&[1, 2, 0x81, 0x80], [1, 2], 5), Some(Outcome::Open(5)));
        assert!(
            parse_response(&[1, 2, 0x81, 0x83], [1, 2], 5)
                .unwrap()
                .to_string()
                .contains("NXDOMAIN")
        );
        for other in [&[1, 3, 0x81, 0x80][..], &[1, 2, 1, 0], &[1, 2, 0x81], &[]] {
            assert_eq!(parse_response(other, [1, 2], 5), None);
        }
    }
}
