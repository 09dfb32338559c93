//! Decides whether a query concerns a container's name, and builds the response.

use std::net::IpAddr;

use hickory_proto::op::{Edns, Message, MessageType, Metadata, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::{A, AAAA, PTR};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::{BinEncodable, BinEncoder};
use rand::RngExt;
use rand::seq::SliceRandom;
use weft_host::debug_log;
use weft_proto::api::dns::SEARCH_DOMAIN;

use crate::zone::{Networks, Zone, strip_domain};

/// Longer messages are forwarded without being parsed. With compression pointers, the time to parse
/// one grows with the square of its length, and all containers share one thread.
pub(crate) const MAX_PARSED_QUERY_LEN: usize = 768;
/// The TTL of all records, in seconds. Clients that cache must notice a stopped container soon.
const TTL: u32 = 1;
/// Maximum number of addresses in a response. More replicas than that are sampled.
pub(crate) const MAX_ANSWERS: usize = 1000;
/// Maximum size of a UDP response to a query with EDNS.
const MAX_UDP_PAYLOAD: u16 = 4096;
/// The domains of Weave Net and of podman. `NAME.DOMAIN` resolves like `NAME`, and is otherwise forwarded.
const COMPATIBLE_DOMAINS: [&str; 2] = ["weave.local", "dns.podman"];
/// The types that Docker answers for a container's name. It forwards the others, so that a container with
/// a public name as its alias can still look up that name's TXT or SOA record.
const LOCAL_TYPES: [RecordType; 3] = [RecordType::A, RecordType::AAAA, RecordType::MX];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transport {
    Udp,
    Tcp,
}

/// Returns the response to a query from a container in `networks`, or `None` if the container's own
/// server must answer.
pub(crate) fn answer(
    zone: &Zone,
    networks: &Networks,
    query: &[u8],
    transport: Transport,
    rng: &mut impl RngExt,
) -> Option<Vec<u8>> {
    let request = parse_query(query)?;
    let [question] = &request.queries[..] else { return None };
    if request.metadata.op_code != OpCode::Query || question.query_class != DNSClass::IN {
        return None;
    }
    let name = format_name(&question.name)?;
    let short_name = strip_domain(&name, SEARCH_DOMAIN);
    let is_local = short_name.is_some() || LOCAL_TYPES.contains(&question.query_type);
    let compatible = COMPATIBLE_DOMAINS.iter().find_map(|domain| strip_domain(&name, domain));
    let found = [short_name.unwrap_or(&name)]
        .into_iter()
        .chain(compatible)
        .filter(|_| is_local)
        .find_map(|bare| {
            select_addresses(zone.find(bare, &name, networks), question.query_type, rng)
        })
        .or_else(|| find_pointer(zone, networks, question));
    let (code, data) = match found {
        Some(data) => (ResponseCode::NoError, data),
        None if short_name.is_some() => (ResponseCode::NXDomain, Vec::new()),
        None => {
            tracing::trace!(
                query = name,
                kind = %question.query_type,
                networks = %debug_log::list(networks.keys()),
                "no container matches a DNS query; forwarding it"
            );
            return None;
        }
    };
    tracing::trace!(
        query = name,
        kind = %question.query_type,
        networks = %debug_log::list(networks.keys()),
        ?code,
        answers = %debug_log::list(&data),
        "answering a DNS query"
    );
    if request.version() != 0 {
        return encode(&start_response(&request, ResponseCode::BADVERS), u16::MAX);
    }
    let mut response = start_response(&request, code);
    response.metadata.authoritative = true;
    let record = |data| Record::from_rdata(question.name.clone(), TTL, data);
    response.add_answers(data.into_iter().map(record));
    let max_len = match transport {
        Transport::Udp => request.max_payload().min(MAX_UDP_PAYLOAD),
        Transport::Tcp => u16::MAX,
    };
    encode(&response, max_len)
}

/// Returns a SERVFAIL response, after which a client tries its next server without waiting.
pub(crate) fn server_failure(query: &[u8]) -> Option<Vec<u8>> {
    encode(&start_response(&parse_query(query)?, ResponseCode::ServFail), MAX_UDP_PAYLOAD)
}

pub(crate) fn is_zone_transfer(query: &[u8]) -> bool {
    let is_transfer =
        |question: &Query| matches!(question.query_type, RecordType::AXFR | RecordType::IXFR);
    parse_query(query).is_some_and(|request| request.queries.iter().any(is_transfer))
}

fn parse_query(bytes: &[u8]) -> Option<Message> {
    if bytes.len() > MAX_PARSED_QUERY_LEN {
        return None;
    }
    let message = Message::from_vec(bytes).ok()?;
    (message.metadata.message_type == MessageType::Query).then_some(message)
}

/// Returns the name in lowercase, or `None` if a dot inside a label would make it ambiguous.
fn format_name(name: &Name) -> Option<String> {
    let bytes = Vec::from_iter(name.iter()).join(&b'.').to_ascii_lowercase();
    String::from_utf8(bytes).ok().filter(|_| !name.iter().flatten().any(|byte| *byte == b'.'))
}

/// Returns the addresses from the first network that has any of this type. A name that exists without
/// them yields an empty list, because musl gives up on all types after an NXDOMAIN.
fn select_addresses<'a>(
    matches: impl Iterator<Item = &'a [IpAddr]>,
    kind: RecordType,
    rng: &mut impl RngExt,
) -> Option<Vec<RData>> {
    let is_wanted = |address: &IpAddr| match kind {
        RecordType::A => address.is_ipv4(),
        RecordType::AAAA => address.is_ipv6(),
        other => other == RecordType::ANY,
    };
    let mut matches = matches.peekable();
    matches.peek()?;
    let mut addresses = matches
        .map(|addresses| Vec::from_iter(addresses.iter().copied().filter(is_wanted)))
        .find(|addresses| !addresses.is_empty())
        .unwrap_or_default();
    addresses.shuffle(rng);
    let data = addresses.into_iter().take(MAX_ANSWERS).map(|address| match address {
        IpAddr::V4(address) => RData::A(A(address)),
        IpAddr::V6(address) => RData::AAAA(AAAA(address)),
    });
    Some(data.collect())
}

/// Answers a reverse lookup with `NAME.NETWORK`, for the container's first name.
fn find_pointer(zone: &Zone, networks: &Networks, question: &Query) -> Option<Vec<RData>> {
    if question.query_type != RecordType::PTR {
        return None;
    }
    let prefix = question.name.parse_arpa_name().ok()?;
    let address = (prefix.prefix_len() == prefix.max_prefix_len()).then(|| prefix.addr())?;
    let record = zone.find_address(address, networks)?;
    let domain = networks.get(&record.network)?.domain.as_ref().unwrap_or(&record.network);
    let labels = record.names.first()?.split('.').chain(domain.split('.'));
    Some(vec![RData::PTR(PTR(Name::from_labels(labels.map(str::as_bytes)).ok()?))])
}

fn start_response(request: &Message, code: ResponseCode) -> Message {
    let mut response = Message::response(request.metadata.id, request.metadata.op_code);
    response.metadata = Metadata::response_from_request(&request.metadata);
    response.metadata.response_code = code;
    // Without this flag, nslookup and Go's resolver distrust the response.
    response.metadata.recursion_available = true;
    response.add_queries(request.queries.iter().take(1).cloned());
    if request.edns.is_some() {
        let mut edns = Edns::new();
        edns.set_max_payload(MAX_UDP_PAYLOAD);
        response.set_edns(edns);
    }
    response
}

/// Encodes as many answers as fit into `max_len` bytes, and sets the TC flag if some do not.
fn encode(message: &Message, max_len: u16) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut encoder = BinEncoder::new(&mut bytes);
    encoder.set_max_size(max_len);
    message.emit(&mut encoder).ok()?;
    encoder.trim();
    Some(bytes)
}
