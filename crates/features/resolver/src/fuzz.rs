//! The fuzz target for the queries of containers. It panics if a property is violated.

use hickory_proto::op::{Message, MessageType, OpCode, Query};
use hickory_proto::rr::{Name, RecordType};
use rand::SeedableRng;
use rand::rngs::StdRng;
use weft_proto::api::dns::{NameRecord, NameView};

use crate::answer::{Transport, answer, is_zone_transfer, server_failure};
use crate::zone::Zone;

/// An address in a network to which the client is not connected.
const HIDDEN_ADDRESS: [u8; 4] = [10, 41, 0, 2];

/// Answers a query. A response must have the query's ID, and must not reveal another network.
pub fn query(bytes: &[u8]) {
    let record = |address: [u8; 4], network: &str| NameRecord {
        address: address.into(),
        network: network.to_owned(),
        node: "n1".to_owned(),
        names: vec!["db".to_owned()],
    };
    let mut zone = Zone::default();
    zone.extend(vec![record([10, 40, 0, 2], "app"), record(HIDDEN_ADDRESS, "other")]);
    let links = [("sql".to_owned(), "db".to_owned())].into();
    let view = NameView { domain: Some("shop".to_owned()), links, ..NameView::default() };
    let networks = [("app".to_owned(), view)].into();
    is_zone_transfer(bytes);
    let response = answer(&zone, &networks, bytes, Transport::Udp, &mut StdRng::seed_from_u64(1));
    for response in response.into_iter().chain(server_failure(bytes)) {
        assert_eq!(response.get(..2), bytes.get(..2));
        let answers = Message::from_vec(&response).map_or_default(|it| it.answers);
        assert!(answers.iter().all(|it| it.data.ip_addr() != Some(HIDDEN_ADDRESS.into())));
    }
}

/// Returns queries for each kind of name.
pub fn query_seeds() -> Vec<Vec<u8>> {
    let encode = |(name, kind): (&str, RecordType)| {
        let mut message = Message::new(7, MessageType::Query, OpCode::Query);
        message.add_query(Query::query(Name::from_ascii(name).ok()?, kind));
        message.to_vec().ok()
    };
    let queries = [
        ("db.", RecordType::A),
        ("sql.shop.", RecordType::AAAA),
        ("db.other.weft.internal.", RecordType::A),
        ("2.0.40.10.in-addr.arpa.", RecordType::PTR),
        ("example.com.", RecordType::AXFR),
    ];
    queries.into_iter().filter_map(encode).collect()
}
