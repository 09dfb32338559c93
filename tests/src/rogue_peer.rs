//! A QUIC client with its own key that performs the same TLS handshake as a node, as any host on
//! the underlay could. Given the cluster key, it can join as a member that violates the protocol.

use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use quinn::crypto::rustls::QuicClientConfig;
use ring::digest::{SHA256, digest};
use ring::signature::{Ed25519KeyPair, KeyPair};
use ring::{hkdf, hmac};
use rustls::client::AlwaysResolvesClientRawPublicKeys;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::sign::CertifiedKey;
use rustls::{DigitallySignedStruct, SignatureScheme};
use weft_lab::netns::Netns;
use weft_proto::frame::Frame;
use weft_proto::id::NodeId;
use weft_proto::names;
use weft_proto::wire::v1::{Hello, HelloAck};

/// The bytes that precede the key in an Ed25519 SubjectPublicKeyInfo (RFC 8410).
const SPKI_PREFIX: [u8; 12] =
    [0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00];

/// Certificate verifier that accepts any peer.
#[derive(Debug)]
pub(crate) struct AcceptAnyPeer;

impl ServerCertVerifier for AcceptAnyPeer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

/// A freshly generated key in the format that rustls needs.
pub(crate) struct Credentials {
    pub(crate) certified: Arc<CertifiedKey>,
    node: NodeId,
}

impl Credentials {
    pub(crate) fn new() -> Result<Self> {
        let random = ring::rand::SystemRandom::new();
        let pkcs8 = Ed25519KeyPair::generate_pkcs8(&random).ok().context("no randomness")?;
        let pair = Ed25519KeyPair::from_pkcs8(pkcs8.as_ref()).ok().context("no key")?;
        let spki = [&SPKI_PREFIX[..], pair.public_key().as_ref()].concat();
        let key = PrivatePkcs8KeyDer::from(pkcs8.as_ref().to_vec());
        let key = rustls::crypto::ring::sign::any_eddsa_type(&key)?;
        let certified = Arc::new(CertifiedKey::new(vec![CertificateDer::from(spki)], key));
        let mut node = NodeId([0; 16]);
        let hash = digest(&SHA256, pair.public_key().as_ref());
        node.0.copy_from_slice(&hash.as_ref()[..16]);
        Ok(Self { certified, node })
    }

    /// Returns a client configuration that presents this key and accepts any server.
    pub(crate) fn client_config(&self) -> Result<quinn::ClientConfig> {
        let provider = Arc::new(weft_kube::crypto_provider());
        let certified = Arc::clone(&self.certified);
        let mut tls = rustls::ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(AcceptAnyPeer))
            .with_client_cert_resolver(Arc::new(AlwaysResolvesClientRawPublicKeys::new(certified)));
        tls.alpn_protocols = vec![names::ALPN.to_vec()];
        Ok(quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls)?)))
    }
}

/// A QUIC client in a network namespace that poses as a node.
#[derive(Debug)]
pub struct RoguePeer {
    runtime: tokio::runtime::Runtime,
    endpoint: quinn::Endpoint,
    config: quinn::ClientConfig,
    node: NodeId,
}

impl RoguePeer {
    /// Creates a client with a fresh key.
    pub fn new(netns: &Netns) -> Result<Self> {
        let credentials = Credentials::new()?;
        let config = credentials.client_config()?;
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let socket = netns.run(|| std::net::UdpSocket::bind("0.0.0.0:0"))??;
        let guard = runtime.enter();
        let endpoint = quinn::Endpoint::new(
            quinn::EndpointConfig::default(),
            None,
            socket,
            Arc::new(quinn::TokioRuntime),
        )?;
        drop(guard);
        Ok(Self { runtime, endpoint, config, node: credentials.node })
    }

    fn run_with_timeout<T>(&self, what: &str, work: impl Future<Output = T>) -> Result<T> {
        let bounded = async { tokio::time::timeout(Duration::from_secs(20), work).await };
        self.runtime.block_on(bounded).with_context(|| format!("timed out waiting for {what}"))
    }

    /// Opens a connection and completes the TLS handshake.
    pub fn connect(&self, to: SocketAddr) -> Result<quinn::Connection> {
        // Connecting spawns tasks, which requires the runtime context.
        let _guard = self.runtime.enter();
        let connecting = self.endpoint.connect_with(self.config.clone(), to, "weft")?;
        Ok(self.run_with_timeout("the handshake", connecting)??)
    }

    /// Shrinks the receive window of future connections, so that they accept only the start of a
    /// response until the test reads it.
    pub fn read_slowly(&mut self) {
        let mut transport = quinn::TransportConfig::default();
        transport.stream_receive_window(quinn::VarInt::from_u32(16 << 10));
        self.config.transport_config(Arc::new(transport));
    }

    /// Returns the client's node ID.
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// Sends a request and returns the response.
    pub fn request(&self, connection: &quinn::Connection, frame: &Frame) -> Result<Frame> {
        self.run_with_timeout("a response", async {
            let (mut send, mut receive) = connection.open_bi().await?;
            send.write_all(&frame.to_bytes()).await?;
            send.finish()?;
            Ok(Frame::from_bytes(&receive.read_to_end(8 << 20).await?)?)
        })?
    }

    /// Sends a notification.
    pub fn notify(&self, connection: &quinn::Connection, frame: &Frame) -> Result<()> {
        self.run_with_timeout("a notification to be sent", async {
            let mut send = connection.open_uni().await?;
            send.write_all(&frame.to_bytes()).await?;
            Ok(send.finish()?)
        })?
    }

    /// Connects as a member called `name` and proves knowledge of the cluster key. The proof is
    /// computed from the protocol description, independently of the agent's code.
    pub fn join(&self, to: SocketAddr, key: &str, name: &str) -> Result<quinn::Connection> {
        const LABEL: &[u8] = b"weft hello v1";
        let connection = self.connect(to)?;
        let mut exporter = [0; 32];
        let exported = connection.export_keying_material(&mut exporter, LABEL, b"");
        exported.ok().context("no exporter")?;
        let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, b"weft cluster key v1")
            .extract(key.as_bytes())
            .expand(&[LABEL], hmac::HMAC_SHA256)
            .map(hmac::Key::from)
            .ok()
            .context("no key")?;
        let tag = hmac::sign(&secret, &[LABEL, b"c", &exporter, &self.node.0].concat());
        let hello = Hello {
            node: self.node,
            name: name.to_owned(),
            cluster: None,
            ranges: Vec::new(),
            session: 1_700_000_000_000,
            software: "liar".to_owned(),
            observed: to,
            proof: tag.as_ref().try_into()?,
        };
        let response = self.request(&connection, &Frame::new(&hello)?)?;
        response.decode::<HelloAck>().context("the Hello was rejected")?;
        Ok(connection)
    }

    /// Sends the same bytes on `count` concurrent streams without finishing any of them. Returns
    /// the streams that the peer did not reject.
    pub fn open_many(
        &self,
        connection: &quinn::Connection,
        bytes: &[u8],
        count: usize,
    ) -> Result<Vec<(quinn::SendStream, quinn::RecvStream)>> {
        let bytes: Arc<[u8]> = bytes.into();
        self.run_with_timeout("writes on many streams", async {
            let mut tasks = tokio::task::JoinSet::new();
            for _ in 0..count {
                let (connection, bytes) = (connection.clone(), Arc::clone(&bytes));
                tasks.spawn(async move {
                    let (mut send, receive) = connection.open_bi().await.ok()?;
                    // While other streams fill the connection's flow control window, a blocked
                    // write does not notice that its stream was stopped.
                    let stopped = send.stopped();
                    let accepted = tokio::select! {
                        written = send.write_all(&bytes) => written.is_ok(),
                        _ = stopped => false,
                    };
                    accepted.then_some((send, receive))
                });
            }
            tasks.join_all().await.into_iter().flatten().collect()
        })
    }

    /// Closes a connection and waits until the peer has had time to learn of it.
    pub fn leave(&self, connection: &quinn::Connection) -> Result<()> {
        connection.close(0_u32.into(), b"done");
        self.run_with_timeout("the endpoint to become idle", self.endpoint.wait_idle())
    }

    /// Opens connections, `concurrency` at a time, that send nothing until the peer closes them.
    /// Continues while `more` returns true for the number opened so far. Returns how many completed
    /// the TLS handshake.
    pub fn flood(&self, to: SocketAddr, concurrency: usize, more: impl Fn(usize) -> bool) -> usize {
        let semaphore = Arc::new(tokio::sync::Semaphore::new(concurrency));
        self.runtime.block_on(async {
            let mut tasks = tokio::task::JoinSet::new();
            let (mut handshakes, mut count) = (0, 0);
            while more(count) {
                count += 1;
                while let Some(done) = tasks.try_join_next() {
                    handshakes += usize::from(done.unwrap_or(false));
                }
                let Ok(permit) = Arc::clone(&semaphore).acquire_owned().await else { break };
                let connecting = self.endpoint.connect_with(self.config.clone(), to, "weft");
                tasks.spawn(async move {
                    let _permit = permit;
                    let connected = match connecting {
                        Ok(connecting) => connecting.await,
                        Err(_) => return false,
                    };
                    match connected {
                        Ok(connection) => {
                            connection.closed().await;
                            true
                        }
                        Err(_) => false,
                    }
                });
            }
            while let Some(done) = tasks.join_next().await {
                handshakes += usize::from(done.unwrap_or(false));
            }
            handshakes
        })
    }

    /// Sends as much of `bytes` on a new stream as the peer accepts.
    pub fn send(&self, connection: &quinn::Connection, bytes: &[u8]) -> Result<()> {
        self.run_with_timeout("a write", async {
            if let Ok((mut send, _receive)) = connection.open_bi().await {
                // The peer may close the stream midway.
                let _ = send.write_all(bytes).await;
                let _ = send.finish();
                let _ = send.stopped().await;
            }
        })
    }

    /// Waits until the peer closes the connection, and returns the reason.
    pub fn wait_closed(&self, connection: &quinn::Connection) -> Result<quinn::ConnectionError> {
        self.run_with_timeout("the peer to close the connection", connection.closed())
    }
}
