//! Unauthenticated and misbehaving peers are reported and counted, and do no harm.

use std::net::UdpSocket;

use futures_util::future::join_all;
use quinn::crypto::rustls::QuicClientConfig;
use weft_proto::frame::HEADER_LEN;
use weft_proto::wire::v1::{Hello, HelloAck, Swim};

use super::*;
use crate::tasks::conn::send_response;
use crate::transport::auth::{ClusterKeys, EXPORTER_LABEL, Role};
use crate::transport::stream::write_frame;
use crate::transport::tls;

/// A client with its own key that implements only as much of the protocol as a test needs.
pub(crate) struct RawPeer {
    pub(crate) identity: Identity,
    endpoint: quinn::Endpoint,
    client: quinn::ClientConfig,
    pub(crate) runtime: Runtime,
}

impl RawPeer {
    pub(crate) fn new() -> Self {
        let runtime = runtime();
        let identity = Identity::generate().unwrap();
        let client = tls::configs(&identity).unwrap().client;
        let endpoint = runtime
            .block_on(async { quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()) })
            .unwrap();
        Self { identity, endpoint, client, runtime }
    }

    fn connect(&self, to: SocketAddr) -> quinn::Connection {
        self.try_connect(self.client.clone(), to).unwrap()
    }

    fn try_connect(
        &self,
        client: quinn::ClientConfig,
        to: SocketAddr,
    ) -> Result<quinn::Connection, quinn::ConnectionError> {
        self.runtime
            .block_on(async { self.endpoint.connect_with(client, to, "weft").unwrap().await })
    }

    fn hello(&self, connection: &quinn::Connection, key: &str) -> Hello {
        let mut exporter = [0; 32];
        connection.export_keying_material(&mut exporter, EXPORTER_LABEL, b"").unwrap();
        let node = self.identity.node();
        Hello {
            node,
            name: "stranger".to_owned(),
            cluster: None,
            ranges: vec![],
            session: 1,
            software: String::new(),
            observed: "127.0.0.1:1".parse().unwrap(),
            proof: ClusterKeys::new(&[key.to_owned()]).prove(0, Role::Client, &exporter, node),
        }
    }

    fn request(&self, connection: &quinn::Connection, frame: &Frame) -> Frame {
        self.runtime.block_on(async {
            let (mut send, mut receive) = connection.open_bi().await.unwrap();
            write_frame(&mut send, frame).await.unwrap();
            read_frame(&mut receive).await.unwrap()
        })
    }

    /// Opens an authenticated connection.
    pub(crate) fn join(&self, to: SocketAddr) -> quinn::Connection {
        let connection = self.connect(to);
        let hello = self.hello(&connection, "secret");
        let response = self.request(&connection, &Frame::new(&hello).unwrap());
        response.decode::<HelloAck>().unwrap();
        connection
    }

    pub(crate) fn send_raw(&self, connection: &quinn::Connection, bytes: &[u8]) {
        self.runtime.block_on(async {
            let mut send = connection.open_uni().await.unwrap();
            let _ = send.write_all(bytes).await;
            let _ = send.finish();
        });
    }

    fn listen(&self) -> quinn::Endpoint {
        let server = tls::configs(&self.identity).unwrap().server;
        self.runtime
            .block_on(async { quinn::Endpoint::server(server, "127.0.0.1:0".parse().unwrap()) })
            .unwrap()
    }

    /// Listens, and rejects every hello with this code.
    pub(crate) fn reject_all(&self, code: u16) -> SocketAddr {
        let endpoint = self.listen();
        let at = endpoint.local_addr().unwrap();
        self.runtime.spawn(async move {
            while let Some(incoming) = endpoint.accept().await {
                let Ok(connection) = incoming.await else { continue };
                let Ok((mut send, mut receive)) = connection.accept_bi().await else { continue };
                let _ = read_frame(&mut receive).await;
                let failure = Failure { code, message: "because I say so".to_owned() };
                let _ = write_frame(&mut send, &Frame::new(&failure).unwrap()).await;
                let _ = send.stopped().await;
            }
        });
        at
    }

    fn assert_closed(&self, connection: &quinn::Connection) {
        self.runtime
            .block_on(async { tokio::time::timeout(TEST_TIMEOUT, connection.closed()).await })
            .expect("the connection must be closed by the other side");
    }
}

/// Asserts that the node still accepts other peers.
#[track_caller]
fn assert_still_serves(node: &Node) {
    let friend = start(MeshConfig { targets: vec![node.target()], ..config("friend") });
    wait_until("a valid node can still join", || {
        node.liveness_of(friend.id()) == Some(Liveness::Alive)
            && friend.liveness_of(node.id()) == Some(Liveness::Alive)
    });
}

#[test]
fn replayed_or_relayed_proof_is_rejected() {
    let node = start(config("a"));
    let peer = RawPeer::new();
    let first = peer.connect(node.address());
    let good = Frame::new(&peer.hello(&first, "secret")).unwrap();
    peer.request(&first, &good).decode::<HelloAck>().unwrap();
    // Send the same bytes on another connection, from the same node and from a different one.
    let attacker = RawPeer::new();
    for client in [&peer, &attacker] {
        let second = client.connect(node.address());
        let response = client.request(&second, &good).decode::<Failure>().unwrap();
        assert_eq!(response.code, Failure::WRONG_KEY);
        client.assert_closed(&second);
    }
    assert_eq!(node.counter("handshake_wrong_key"), 2);
}

#[test]
fn nothing_is_served_before_authentication() {
    let node = start(config("a"));
    register_echo(&node);
    let peer = RawPeer::new();
    let connection = peer.connect(node.address());
    peer.send_raw(&connection, &Frame::new(&Swim(vec![1; 50])).unwrap().to_bytes());
    let _ = connection.send_datagram(Frame::new(&Swim(vec![1; 50])).unwrap().to_bytes().into());
    // Send a request instead of the hello.
    peer.runtime.block_on(async {
        let (mut send, mut receive) = connection.open_bi().await.unwrap();
        write_frame(&mut send, &frame(ECHO_KIND, vec![])).await.unwrap();
        assert!(read_frame(&mut receive).await.is_err());
    });
    peer.assert_closed(&connection);
    assert_eq!(node.counter("swim_bad_packet"), 0);
    assert_eq!(node.counter("frame_bad"), 1);
    assert_still_serves(&node);
}

#[test]
fn tls_rejects_missing_key_certificate_forged_key_and_wrong_alpn() {
    let node = start(config("a"));
    let peer = RawPeer::new();
    #[derive(Debug)]
    struct X509;
    impl rustls::client::ResolvesClientCert for X509 {
        fn resolve(
            &self,
            _: &[&[u8]],
            _: &[rustls::SignatureScheme],
        ) -> Option<Arc<rustls::sign::CertifiedKey>> {
            None
        }
        fn has_certs(&self) -> bool {
            true
        }
    }
    let provider = Arc::new(tls::crypto_provider());
    let any_key = Arc::new(tls::AnyKeyVerifier(Arc::clone(&provider)));
    let builder = || {
        rustls::ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
    };
    let no_key = builder()
        .dangerous()
        .with_custom_certificate_verifier(any_key.clone())
        .with_no_client_auth();
    let certificates = builder()
        .with_root_certificates(rustls::RootCertStore::empty())
        .with_client_cert_resolver(Arc::new(X509));
    // Another node's public key, without the matching private key.
    let victim = Identity::generate().unwrap();
    let key = rustls::crypto::ring::sign::any_eddsa_type(
        &rustls::pki_types::PrivatePkcs8KeyDer::from(peer.identity.pkcs8().to_vec()),
    )
    .unwrap();
    let spki = tls::spki(&victim);
    let forged = Arc::new(rustls::sign::CertifiedKey::new(vec![spki.into()], key));
    let forged = rustls::client::AlwaysResolvesClientRawPublicKeys::new(forged);
    let forger = builder()
        .dangerous()
        .with_custom_certificate_verifier(any_key)
        .with_client_cert_resolver(Arc::new(forged));
    let other_protocol = {
        let mut tls = forger.clone();
        tls.alpn_protocols = vec![b"h3".to_vec()];
        tls
    };
    for (i, mut tls) in [no_key, certificates, forger, other_protocol].into_iter().enumerate() {
        if tls.alpn_protocols.is_empty() {
            tls.alpn_protocols = vec![b"weft/1".to_vec()];
        }
        let quic = QuicClientConfig::try_from(tls).unwrap();
        let client = quinn::ClientConfig::new(Arc::new(quic));
        // A client without a key considers itself connected until the server closes the connection.
        if let Ok(connection) = peer.try_connect(client, node.address()) {
            peer.assert_closed(&connection);
        }
        let expected = i as u64 + 1;
        wait_until("counted", || node.counter("handshake_tls") >= expected);
    }
    assert_eq!(node.established(), 0);
    assert_still_serves(&node);
}

#[test]
fn garbage_datagrams_are_ignored() {
    let node = start(config("a"));
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let mut state = 1u32;
    for length in (1..1200).step_by(7) {
        let bytes: Vec<u8> = (0..length)
            .map(|_| {
                state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
                (state >> 24) as u8
            })
            .collect();
        socket.send_to(&bytes, node.address()).unwrap();
        let long_header: Vec<u8> = [&[0xc3, 0, 0, 0, 1][..], &bytes].concat();
        socket.send_to(&long_header, node.address()).unwrap();
    }
    assert_still_serves(&node);
    assert_eq!(node.mesh.view().members.len(), 2);
}

#[test]
fn garbage_and_oversized_frames_close_the_connection() {
    let node = start(config("a"));
    register_echo(&node);
    let mut too_long = Frame::new(&Swim(vec![])).unwrap().to_bytes();
    too_long[8..HEADER_LEN].copy_from_slice(&u32::MAX.to_be_bytes());
    let cases: [(&[u8], &str); 3] = [
        (b"GET / HTTP/1.1\r\n\r\n", "frame_garbage"),
        (&too_long, "frame_too_long"),
        (b"WF", "frame_bad"),
    ];
    for (bytes, counter) in cases {
        let peer = RawPeer::new();
        let connection = peer.join(node.address());
        peer.send_raw(&connection, bytes);
        peer.assert_closed(&connection);
        assert_eq!(node.counter(counter), 1, "{counter}");
    }
    // Unknown kinds and invalid SWIM packets are skipped, and the connection stays open.
    let peer = RawPeer::new();
    let connection = peer.join(node.address());
    peer.send_raw(&connection, &frame(60_000, vec![1, 2, 3]).to_bytes());
    wait_until("skipped", || node.counter("frame_unknown_kind") == 1);
    peer.send_raw(&connection, &Frame::new(&Swim(vec![9; 300])).unwrap().to_bytes());
    wait_until("rejected", || node.counter("swim_bad_packet") >= 1);
    let response = peer.request(&connection, &frame(60_000, vec![]));
    assert_eq!(response.decode::<Failure>().unwrap().code, Failure::UNKNOWN_KIND);
    assert_eq!(peer.request(&connection, &frame(ECHO_KIND, vec![5])).payload, [5]);
    assert_still_serves(&node);
}

#[test]
fn silent_unauthenticated_connections_do_not_block_other_peers() {
    let node = start(config("a"));
    let peer = RawPeer::new();
    let silent: Vec<_> = (0..40).map(|_| peer.connect(node.address())).collect();
    assert_still_serves(&node);
    for connection in &silent {
        peer.assert_closed(connection);
    }
    assert!(node.counter("handshake_timeout") >= 1);
}

/// This happens when all records, or the whole ledger, are sent over a slow link.
#[test]
fn response_that_has_started_may_outlast_the_call_timeout() {
    const SHORT_CALL_TIMEOUT: Duration = Duration::from_secs(3);
    let node = start(config("a"));
    let peer = RawPeer::new();
    let connection = peer.join(node.address());
    let response = frame(ECHO_KIND, vec![5; 1000]).to_bytes();
    peer.runtime.spawn(async move {
        while let Ok((mut send, mut receive)) = connection.accept_bi().await {
            // The peer also receives anti-entropy requests.
            if read_frame(&mut receive).await.unwrap().kind == ECHO_KIND {
                send.write_all(&response[..500]).await.unwrap();
                tokio::time::sleep(SHORT_CALL_TIMEOUT + Duration::from_millis(500)).await;
                send.write_all(&response[500..]).await.unwrap();
            }
        }
    });
    let call = node.mesh.call(peer.identity.node(), frame(ECHO_KIND, vec![]), SHORT_CALL_TIMEOUT);
    assert_eq!(node.block_on(call).unwrap().payload, [5; 1000]);
}

#[test]
fn unfinished_response_does_not_block_anti_entropy() {
    let node = start(config("a"));
    let peer = RawPeer::new();
    let connection = peer.join(node.address());
    let response = frame(ECHO_KIND, vec![5; 1000]).to_bytes();
    peer.runtime.spawn(async move {
        let mut streams = Vec::new();
        while let Ok((mut send, receive)) = connection.accept_bi().await {
            send.write_all(&response[..500]).await.unwrap();
            streams.push((send, receive));
        }
    });
    wait_until("the exchange timed out", || node.counter("sync_failed") > 0);
}

#[test]
fn stream_of_an_unread_response_is_reset() {
    let (server, client) = (RawPeer::new(), RawPeer::new());
    let endpoint = server.listen();
    let at = endpoint.local_addr().unwrap();
    let accepted = server.runtime.spawn(async move {
        let connection = endpoint.accept().await.unwrap().await.unwrap();
        (connection, endpoint)
    });
    let connection = client.connect(at);
    let mut receive = client.runtime.block_on(async {
        let (mut send, receive) = connection.open_bi().await.unwrap();
        write_frame(&mut send, &frame(ECHO_KIND, vec![])).await.unwrap();
        receive
    });
    let (other_end, _endpoint) = server.runtime.block_on(accepted).unwrap();
    let sent = server.runtime.block_on(async {
        let (mut send, _receive) = other_end.accept_bi().await.unwrap();
        // Kind 26 carries records, so it may be this large.
        send_response(&mut send, &frame(26, vec![5; 4 << 20]), Duration::ZERO).await
    });
    assert!(!sent);
    // Without the reset, the truncated stream would appear to end normally.
    let read = client.runtime.block_on(read_frame(&mut receive));
    assert!(matches!(read, Err(StreamError::Lost(_))), "{read:?}");
}

/// Returns a frame of a kind that may be this large. The frame budget fits two of them.
fn large_frame() -> Frame {
    frame(26, vec![5; 3 << 20])
}

#[test]
fn request_canceled_halfway_keeps_the_connection_open() {
    let node = start(config("a"));
    register_echo(&node);
    let peer = RawPeer::new();
    let connection = peer.join(node.address());
    let request = large_frame();
    peer.runtime.block_on(async {
        let (mut send, mut receive) = connection.open_bi().await.unwrap();
        // The frame is too large to be written in one poll.
        tokio::select! {
            biased;
            written = write_frame(&mut send, &request) => panic!("{written:?}"),
            () = std::future::ready(()) => {}
        }
        drop(send);
        // There is no response, but the node has finished handling the stream.
        assert!(read_frame(&mut receive).await.is_err());
    });
    assert_eq!(peer.request(&connection, &frame(ECHO_KIND, vec![5])).payload, [5]);
    assert_eq!(node.counter("frame_bad"), 0);
}

#[test]
fn unfinished_large_frames_are_limited_by_the_frame_budget() {
    let node = start(config("a"));
    register_echo(&node);
    let peer = RawPeer::new();
    let connection = peer.join(node.address());
    let bytes = large_frame().to_bytes();
    let streams = peer.runtime.block_on(async {
        let mut streams = Vec::new();
        for _ in 0..5 {
            let mut send = connection.open_uni().await.unwrap();
            send.write_all(&bytes[..HEADER_LEN]).await.unwrap();
            streams.push(send);
        }
        streams
    });
    wait_until("the other three exceed the budget", || node.counter("frame_no_room") == 3);
    // A peer that sends more of them and fills the connection's window gets write errors.
    let (sender, excess_frame) = (connection.clone(), large_frame());
    let writes = peer.runtime.spawn(async move {
        let write = |_| async {
            let mut send = sender.open_uni().await.unwrap();
            tokio::time::timeout(TEST_TIMEOUT, write_frame(&mut send, &excess_frame)).await
        };
        join_all((0..6).map(write)).await
    });
    let writes = peer.runtime.block_on(writes).unwrap();
    assert!(writes.iter().all(|written| matches!(written, Ok(Err(_)))), "{writes:?}");
    // Small frames need no budget.
    assert_eq!(peer.request(&connection, &frame(ECHO_KIND, vec![5])).payload, [5]);
    for mut send in streams {
        // The other side has already closed the streams that exceeded the budget.
        let _ = send.reset(0_u32.into());
    }
    wait_until("the budget is available again", || {
        peer.send_raw(&connection, &bytes);
        node.counter("frame_unknown_kind") > 0
    });
}

#[test]
fn unread_large_responses_are_limited_by_the_frame_budget() {
    struct Talker;
    impl Service for Talker {
        fn handle(&self, _: NodeId, _: Frame) -> BoxFuture<'_, Result<Option<Frame>, Failure>> {
            Box::pin(async { Ok(Some(large_frame())) })
        }
    }
    let node = start(config("a"));
    let service: Arc<dyn Service> = Arc::new(Talker);
    node.mesh.register(&[ECHO_KIND], &service);
    let peer = RawPeer::new();
    let connection = peer.join(node.address());
    let responses = peer.runtime.block_on(async {
        let mut responses = Vec::new();
        for _ in 0..5 {
            let (mut send, receive) = connection.open_bi().await.unwrap();
            write_frame(&mut send, &frame(ECHO_KIND, vec![])).await.unwrap();
            responses.push(receive);
        }
        responses
    });
    wait_until("the other three exceed the budget", || node.counter("reply_no_room") == 3);
    // Read them concurrently, because they share one flow control window.
    let read = |mut response: quinn::RecvStream| {
        peer.runtime.spawn(async move { read_frame(&mut response).await.unwrap() })
    };
    let reads: Vec<_> = responses.into_iter().map(read).collect();
    let read = reads.into_iter().map(|read| peer.runtime.block_on(read).unwrap());
    let (complete, rejected): (Vec<_>, Vec<_>) =
        read.partition(|response| *response == large_frame());
    assert_eq!((complete.len(), rejected.len()), (2, 3));
    for response in rejected {
        assert_eq!(response.decode::<Failure>().unwrap().code, Failure::BUSY);
    }
}
