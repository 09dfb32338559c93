//! A minimal DNS client.

use std::io::{Read, Write};
use std::net::IpAddr;

use anyhow::Result;
use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query};
use hickory_proto::rr::{Name, RecordType};
use weft_lab::eintr::retry_on_eintr;
use weft_proto::Family;

use crate::WAIT_TIMEOUT;
use crate::services::echo::{Connection, Transport};

/// A socket that is connected to a DNS server.
#[derive(Debug)]
pub struct DnsClient(Connection);

impl DnsClient {
    /// Connects from the calling thread's network namespace.
    pub fn open(transport: Transport, server: IpAddr) -> Result<Self> {
        Ok(Self(Connection::open(transport, (server, 53).into(), WAIT_TIMEOUT)?))
    }

    /// Sends one query, without retries, and returns the addresses in the response.
    pub fn resolve(&mut self, name: &str, family: Family) -> Result<Vec<IpAddr>> {
        let kind = if family.is_ipv6() { RecordType::AAAA } else { RecordType::A };
        Ok(self.query(name, kind)?.answers.iter().filter_map(|it| it.data.ip_addr()).collect())
    }

    /// Sends one query, without retries, and returns the response.
    pub fn query(&mut self, name: &str, kind: RecordType) -> Result<Message> {
        let (mut query, mut edns) =
            (Message::new(1, MessageType::Query, OpCode::Query), Edns::new());
        edns.set_max_payload(4096);
        query.set_edns(edns).add_query(Query::query(Name::from_ascii(name)?, kind));
        Ok(Message::from_vec(&self.exchange(&query.to_vec()?)?)?)
    }

    fn exchange(&mut self, query: &[u8]) -> Result<Vec<u8>> {
        let mut response = vec![0; 4096];
        match &mut self.0 {
            Connection::Udp(socket) => {
                let length = socket
                    .send(query)
                    .and_then(|_| retry_on_eintr(|| socket.recv(&mut response)))?;
                response.truncate(length);
            }
            Connection::Tcp(stream) => {
                let mut length = u16::try_from(query.len())?.to_be_bytes();
                stream.write_all(&[&length, query].concat())?;
                stream.read_exact(&mut length)?;
                response.resize(u16::from_be_bytes(length).into(), 0);
                stream.read_exact(&mut response)?;
            }
        }
        Ok(response)
    }
}
