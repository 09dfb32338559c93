//! Reduces a DNS response to names and addresses.

use std::net::IpAddr;
use std::time::Duration;

use hickory_proto::op::{Message, MessageType, OpCode, ResponseCode};
use hickory_proto::rr::{DNSClass, Name, RData};

/// A response with a longer chain of CNAME records is ignored.
const MAX_CNAMES: usize = 16;

/// The result of a successful A or AAAA query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer {
    /// The name in the question, and then each CNAME target: in lowercase, without a final dot.
    pub names: Vec<String>,
    /// The addresses of the last name.
    pub addresses: Vec<IpAddr>,
    /// The longest TTL of the address records. Some clients ignore the TTLs of the CNAME records.
    pub ttl: Duration,
}

impl Answer {
    /// Parses a DNS message. Ignores all records that the question does not lead to.
    pub(crate) fn parse(bytes: &[u8]) -> Option<Self> {
        let Message { metadata, queries, mut answers, .. } = Message::from_vec(bytes).ok()?;
        let (MessageType::Response, OpCode::Query, ResponseCode::NoError, [question]) =
            (metadata.message_type, metadata.op_code, metadata.response_code, &queries[..])
        else {
            return None;
        };
        answers.retain(|it| it.dns_class == DNSClass::IN);
        let follow_cname = |name: &&Name| {
            answers.iter().find_map(|record| match &record.data {
                RData::CNAME(target) if record.name == **name => Some(&target.0),
                _ => None,
            })
        };
        let chain = Vec::from_iter(
            std::iter::successors(Some(&question.name), follow_cname).take(MAX_CNAMES + 1),
        );
        let (canonical, mut addresses, mut ttl) = (*chain.last()?, Vec::new(), 0);
        for record in answers.iter().filter(|it| it.name == *canonical) {
            addresses.push(match &record.data {
                RData::A(it) => IpAddr::from(it.0),
                RData::AAAA(it) => IpAddr::from(it.0).to_canonical(),
                _ => continue,
            });
            ttl = record.ttl.max(ttl);
        }
        let names = Vec::from_iter(chain.into_iter().filter_map(format_host_name));
        (!addresses.is_empty() && !names.is_empty()).then(|| Self {
            names,
            addresses,
            ttl: Duration::from_secs(ttl.into()),
        })
    }
}

/// Returns `None` if a label has unusual bytes. A dot inside a label would imitate another domain.
fn format_host_name(name: &Name) -> Option<String> {
    let is_plain = name.iter().flatten().all(|it| it.is_ascii_alphanumeric() || b"-_".contains(it));
    String::from_utf8(Vec::from_iter(name.iter()).join(&b'.').to_ascii_lowercase())
        .ok()
        .filter(|_| is_plain)
}
