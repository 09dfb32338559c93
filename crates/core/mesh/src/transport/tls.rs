//! TLS 1.3 with raw public keys (RFC 7250) on both sides, and the QUIC settings.
//!
//! The verifiers accept any Ed25519 key, but require proof of possession: the handshake signature
//! is verified. Admission is decided afterward, by the proof of the cluster key.

use std::sync::Arc;
use std::time::Duration;

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{IdleTimeout, TransportConfig, VarInt};
use rustls::client::AlwaysResolvesClientRawPublicKeys;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{
    CertificateDer, PrivatePkcs8KeyDer, ServerName, SubjectPublicKeyInfoDer, UnixTime,
};
use rustls::server::AlwaysResolvesServerRawPublicKeys;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::CertifiedKey;
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, PeerIncompatible,
    SignatureScheme,
};
use weft_proto::id::NodeId;
use weft_proto::names::ALPN;

use crate::identity::{Identity, node_id};

/// Timeout of the handshake in which two nodes authenticate each other.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// The bytes that precede the 32-byte Ed25519 key in its `SubjectPublicKeyInfo`.
const SPKI_PREFIX: [u8; 12] =
    [0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00];
/// QUIC idle timeout: the connection to a silent peer is closed after this long.
pub const QUIC_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Receive windows before and after a peer has authenticated with the cluster key. The first is
/// small, so that unauthenticated peers together cannot exhaust memory.
const PRE_AUTH_RECEIVE_WINDOW: u32 = 128 << 10;
pub(crate) const PEER_RECEIVE_WINDOW: u32 = 1 << 20;
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(3);

/// Extracts the raw key from an Ed25519 `SubjectPublicKeyInfo`.
pub fn raw_key(spki: &[u8]) -> Option<[u8; 32]> {
    spki.strip_prefix(&SPKI_PREFIX)?.try_into().ok()
}

/// Returns the `SubjectPublicKeyInfo` of an identity.
pub(crate) fn spki(identity: &Identity) -> Vec<u8> {
    [&SPKI_PREFIX[..], identity.public()].concat()
}

/// Returns the peer's node id, derived from the key that the TLS handshake verified.
pub(crate) fn peer_node(connection: &quinn::Connection) -> Option<NodeId> {
    let keys = connection.peer_identity()?.downcast::<Vec<CertificateDer<'static>>>().ok()?;
    keys.first().and_then(|spki| raw_key(spki)).map(|key| node_id(&key))
}

#[derive(Debug)]
pub(crate) struct AnyKeyVerifier(pub(crate) Arc<CryptoProvider>);

impl AnyKeyVerifier {
    fn check(spki: &CertificateDer<'_>) -> Result<(), Error> {
        raw_key(spki).map(|_| ()).ok_or(Error::InvalidCertificate(CertificateError::BadEncoding))
    }

    fn verify(
        &self,
        message: &[u8],
        spki: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature_with_raw_key(
            message,
            &SubjectPublicKeyInfoDer::from(spki.as_ref()),
            signature,
            &self.0.signature_verification_algorithms,
        )
    }

    fn tls12_error() -> Error {
        Error::PeerIncompatible(PeerIncompatible::Tls13RequiredForQuic)
    }
}

impl ServerCertVerifier for AnyKeyVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Self::check(end_entity).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Self::tls12_error())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

impl ClientCertVerifier for AnyKeyVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Self::check(end_entity).map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Self::tls12_error())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

fn transport_config() -> Arc<TransportConfig> {
    let mut config = TransportConfig::default();
    // Use small windows and no path MTU discovery, because there are many connections with little
    // traffic each.
    config
        .max_concurrent_bidi_streams(VarInt::from_u32(64))
        .max_concurrent_uni_streams(VarInt::from_u32(64))
        .stream_receive_window(VarInt::from_u32(256 << 10))
        .receive_window(VarInt::from_u32(PRE_AUTH_RECEIVE_WINDOW))
        .send_window(1 << 20)
        .datagram_receive_buffer_size(Some(64 << 10))
        .datagram_send_buffer_size(64 << 10)
        .mtu_discovery_config(None)
        .keep_alive_interval(Some(KEEP_ALIVE_INTERVAL))
        .max_idle_timeout(IdleTimeout::try_from(QUIC_IDLE_TIMEOUT).ok());
    Arc::new(config)
}

/// Generates random connection ids. quinn's default ids identify the process that created them, so
/// a restarted agent would not send stateless resets for the connections of its previous run.
struct RandomIds;

impl quinn::ConnectionIdGenerator for RandomIds {
    fn generate_cid(&mut self) -> quinn::ConnectionId {
        quinn::ConnectionId::new(&rand::random::<[u8; 8]>())
    }

    fn cid_len(&self) -> usize {
        8
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

/// The QUIC endpoint, server and client configurations.
pub(crate) struct QuicConfigs {
    pub(crate) endpoint: quinn::EndpointConfig,
    pub(crate) server: quinn::ServerConfig,
    pub(crate) client: quinn::ClientConfig,
}

/// Returns the cryptography of the mesh.
#[expect(deprecated, reason = "ring has no post-quantum key exchange, but weft uses it throughout")]
pub(crate) fn crypto_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// Builds the QUIC configurations for an identity.
pub(crate) fn configs(identity: &Identity) -> Result<QuicConfigs, Error> {
    let provider = Arc::new(crypto_provider());
    let key = rustls::crypto::ring::sign::any_eddsa_type(&PrivatePkcs8KeyDer::from(
        identity.pkcs8().to_vec(),
    ))?;
    let certified = Arc::new(CertifiedKey::new(vec![CertificateDer::from(spki(identity))], key));
    let verifier = Arc::new(AnyKeyVerifier(Arc::clone(&provider)));
    let only13 = &[&rustls::version::TLS13];

    let mut server = rustls::ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(only13)?
        .with_client_cert_verifier(Arc::<AnyKeyVerifier>::clone(&verifier))
        .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(Arc::clone(
            &certified,
        ))));
    server.alpn_protocols = vec![ALPN.to_vec()];
    // Session resumption would skip the signature, so every handshake is a full one.
    server.send_tls13_tickets = 0;

    let mut client = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(only13)?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_client_cert_resolver(Arc::new(AlwaysResolvesClientRawPublicKeys::new(certified)));
    client.alpn_protocols = vec![ALPN.to_vec()];
    client.resumption = rustls::client::Resumption::disabled();
    client.enable_sni = false;

    let suite = |e: quinn::crypto::rustls::NoInitialCipherSuite| Error::General(e.to_string());
    let mut server = quinn::ServerConfig::with_crypto(Arc::new(
        QuicServerConfig::try_from(server).map_err(suite)?,
    ));
    server.transport_config(transport_config()).max_incoming(128).migration(true);
    let mut client =
        quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(client).map_err(suite)?));
    client.transport_config(transport_config());

    // Derive the stateless reset key from the identity, so that a restarted agent can tell its
    // peers immediately that the connections of its previous run are gone.
    let reset = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, identity.pkcs8());
    let reset = ring::hmac::sign(&reset, b"weft stateless reset v1");
    let reset = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, reset.as_ref());
    let mut endpoint = quinn::EndpointConfig::new(Arc::new(reset));
    endpoint.cid_generator(|| Box::new(RandomIds));
    Ok(QuicConfigs { endpoint, server, client })
}
