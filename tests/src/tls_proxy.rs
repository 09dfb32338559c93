//! A man-in-the-middle between two nodes. It terminates QUIC on both sides with its own key and
//! forwards their messages unchanged.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context, Result};
use quinn::crypto::rustls::QuicServerConfig;
use rustls::DigitallySignedStruct;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::AlwaysResolvesServerRawPublicKeys;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use weft_lab::netns::Netns;
use weft_proto::names;

use crate::rogue_peer::{AcceptAnyPeer, Credentials};

impl ClientCertVerifier for AcceptAnyPeer {
    fn root_hint_subjects(&self) -> &[rustls::DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        Ok(ClientCertVerified::assertion())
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

    fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
        vec![rustls::SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

/// The proxy. Runs until it is dropped.
#[derive(Debug)]
pub struct MitmProxy {
    runtime: Option<tokio::runtime::Runtime>,
    forwarded: Arc<AtomicUsize>,
}

impl Drop for MitmProxy {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl MitmProxy {
    /// Listens on `at` in `netns` and forwards each connection to `to`.
    pub fn start(netns: &Netns, at: SocketAddr, to: SocketAddr) -> Result<Self> {
        let credentials = Credentials::new()?;
        let provider = Arc::new(weft_kube::crypto_provider());
        let certified = Arc::clone(&credentials.certified);
        let mut tls = rustls::ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_client_cert_verifier(Arc::new(AcceptAnyPeer))
            .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(certified)));
        tls.alpn_protocols = vec![names::ALPN.to_vec()];
        let server = quinn::ServerConfig::with_crypto(Arc::new(QuicServerConfig::try_from(tls)?));
        let client = credentials.client_config()?;
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let socket = netns.run(|| std::net::UdpSocket::bind(at))??;
        let guard = runtime.enter();
        let endpoint = quinn::Endpoint::new(
            quinn::EndpointConfig::default(),
            Some(server),
            socket,
            Arc::new(quinn::TokioRuntime),
        )?;
        drop(guard);
        let forwarded = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&forwarded);
        runtime.spawn(async move {
            while let Some(incoming) = endpoint.accept().await {
                let (endpoint, client) = (endpoint.clone(), client.clone());
                let count = Arc::clone(&count);
                tokio::spawn(async move {
                    let downstream = incoming.await?;
                    let upstream = endpoint.connect_with(client, to, "weft")?.await?;
                    let (mut to_client, mut from_client) = downstream.accept_bi().await?;
                    let (mut to_server, mut from_server) = upstream.open_bi().await?;
                    to_server.write_all(&from_client.read_to_end(1 << 20).await?).await?;
                    to_server.finish()?;
                    let response = from_server.read_to_end(1 << 20).await?;
                    to_client.write_all(&response).await?;
                    to_client.finish()?;
                    count.fetch_add(1, Ordering::SeqCst);
                    downstream.closed().await;
                    anyhow::Ok(()).context("forwarded")
                });
            }
        });
        Ok(Self { runtime: Some(runtime), forwarded })
    }

    /// Returns the number of Hello messages that were forwarded and got a response.
    pub fn forwarded(&self) -> usize {
        self.forwarded.load(Ordering::SeqCst)
    }
}
