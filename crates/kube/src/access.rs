//! Who the agent is to the API server, and whom it trusts there.

use std::hash::{DefaultHasher, Hasher};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use hyper::header::{AUTHORIZATION, HeaderName, HeaderValue};
use hyper::http::uri::PathAndQuery;
use hyper::{HeaderMap, Uri};
use hyper_rustls::{ConfigBuilderExt, FixedServerNameResolver, HttpsConnector};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    ClientConfig, DigitallySignedStruct, InconsistentKeys, RootCertStore, SignatureScheme,
};

use super::connect::chain;
use weft_host::lock;

/// Files that are rotated are read again after this.
const AGAIN: Duration = Duration::from_secs(50);

/// Why there is no access.
pub(crate) type Why = String;

/// What an API server is trusted by.
pub(crate) enum Trust {
    /// These certificates.
    Roots(Vec<CertificateDer<'static>>),
    /// Those in a file, which may be replaced while the agent runs.
    File(PathBuf),
    /// What this machine trusts.
    System,
    /// It is not asked who it is.
    Anybody,
}

/// What tells the server who asks.
pub(crate) enum Credential {
    /// Nothing, or the client certificate.
    None,
    /// The header `Authorization`.
    Header(HeaderValue),
    /// A bearer token in a file, which may be replaced while the agent runs.
    File(TokenFile),
}

/// All that is needed to ask.
pub(crate) struct Access {
    /// Where; requests go below its path.
    pub(crate) url: Uri,
    pub(crate) trust: Trust,
    /// The name in the server's certificate, if it is another than in the URL.
    pub(crate) server_name: Option<ServerName<'static>>,
    /// Client certificate and its key.
    pub(crate) identity: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
    pub(crate) credential: Credential,
    /// Headers of every request.
    pub(crate) headers: Vec<(HeaderName, HeaderValue)>,
}

impl Access {
    /// For anybody, by what this machine trusts.
    pub(crate) fn new(url: Uri) -> Self {
        Self {
            url,
            trust: Trust::System,
            server_name: None,
            identity: None,
            credential: Credential::None,
            headers: Vec::new(),
        }
    }

    /// A number that changes with the address, certificates, key and token that are read once.
    /// What is in files that are read again does not count.
    pub(crate) fn mark(&self) -> u64 {
        let mut mark = DefaultHasher::new();
        mark.write(self.url.to_string().as_bytes());
        if let Trust::Roots(roots) = &self.trust {
            roots.iter().for_each(|root| mark.write(root));
        }
        if let Some((chain, key)) = &self.identity {
            chain.iter().for_each(|certificate| mark.write(certificate));
            mark.write(key.secret_der());
        }
        if let Credential::Header(value) = &self.credential {
            mark.write(value.as_bytes());
        }
        mark.finish()
    }

    /// Connections of `connector`, in TLS if the URL says so.
    pub(crate) fn tls<C>(&self, connector: C) -> Result<HttpsConnector<C>, Why> {
        let config = if self.url.scheme_str() == Some("http") {
            // Nothing to trust is needed, and an empty image has nothing.
            ClientConfig::builder()
                .with_root_certificates(RootCertStore::empty())
                .with_no_client_auth()
        } else {
            self.tls_config()?
        };
        let builder =
            hyper_rustls::HttpsConnectorBuilder::new().with_tls_config(config).https_or_http();
        let builder = match &self.server_name {
            Some(name) => {
                builder.with_server_name_resolver(FixedServerNameResolver::new(name.clone()))
            }
            None => builder,
        };
        Ok(builder.enable_http1().wrap_connector(connector))
    }

    fn tls_config(&self) -> Result<ClientConfig, Why> {
        let builder = ClientConfig::builder();
        let builder = match &self.trust {
            Trust::Roots(roots) => builder.with_root_certificates(store(roots.clone())?),
            Trust::File(path) => {
                let verifier = Rotated::new(path.clone())?;
                builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier))
            }
            Trust::System => builder.with_native_roots().map_err(|e| {
                format!("it has no certificate authority, and this machine trusts none: {e}")
            })?,
            Trust::Anybody => {
                let provider = Arc::clone(builder.crypto_provider());
                builder.dangerous().with_custom_certificate_verifier(Arc::new(Anybody(provider)))
            }
        };
        match &self.identity {
            None => Ok(builder.with_no_client_auth()),
            Some((chain, key)) => {
                let identity =
                    certified_key(chain, key, builder.crypto_provider()).map_err(|e| {
                        format!("the client certificate and its key cannot be used: {e}")
                    })?;
                Ok(builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity))))
            }
        }
    }

    /// Makes a request for a path one of this server.
    pub(crate) fn prepare(&self, uri: &mut Uri, headers: &mut HeaderMap) -> Result<(), Why> {
        *uri = below(&self.url, uri.path_and_query()).map_err(|e| e.to_string())?;
        for (name, value) in &self.headers {
            headers.append(name, value.clone());
        }
        let authorization = match &self.credential {
            Credential::None => return Ok(()),
            Credential::Header(value) => value.clone(),
            Credential::File(file) => file.header(Instant::now()),
        };
        headers.insert(AUTHORIZATION, authorization);
        Ok(())
    }
}

/// Pairs a client certificate with its key. rustls cannot parse X.509 v1 certificates, which
/// `openssl x509 -req` makes and the API server accepts, so for those the server checks the pair.
fn certified_key(
    chain: &[CertificateDer<'static>],
    key: &PrivateKeyDer<'static>,
    provider: &CryptoProvider,
) -> Result<CertifiedKey, rustls::Error> {
    let key = provider.key_provider.load_private_key(key.clone_key())?;
    let certified = CertifiedKey::new(chain.to_vec(), key);
    match certified.keys_match() {
        Ok(()) | Err(rustls::Error::InconsistentKeys(InconsistentKeys::Unknown)) => Ok(certified),
        Err(error) if error.to_string().contains("UnsupportedCertVersion") => Ok(certified),
        Err(error) => Err(error),
    }
}

fn below(base: &Uri, path: Option<&PathAndQuery>) -> Result<Uri, hyper::http::Error> {
    let mut parts = base.clone().into_parts();
    let base = base.path().trim_end_matches('/');
    let path = format!("{base}{}", path.map_or("/", PathAndQuery::as_str));
    parts.path_and_query = Some(path.parse()?);
    Ok(Uri::from_parts(parts)?)
}

/// `Authorization: Bearer TOKEN`.
pub(crate) fn bearer(token: &str) -> Result<HeaderValue, Why> {
    let mut value = HeaderValue::try_from(format!("Bearer {}", token.trim()))
        .map_err(|_| "the token has bytes that no header can have".to_owned())?;
    value.set_sensitive(true);
    Ok(value)
}

/// A token that is read again every minute. If it cannot be, the last one is kept: some
/// take the file away after the start.
pub(crate) struct TokenFile {
    path: PathBuf,
    last: Mutex<(HeaderValue, Instant)>,
}

impl TokenFile {
    /// Reads it.
    pub(crate) fn new(path: PathBuf) -> Result<Self, Why> {
        Self::or(path, None)
    }

    /// Reads it. If it cannot be read, this other `token` is used until it can.
    pub(crate) fn or(path: PathBuf, token: Option<HeaderValue>) -> Result<Self, Why> {
        let first = Self::read(&path).or_else(|why| token.ok_or(why))?;
        Ok(Self { path, last: Mutex::new((first, Instant::now())) })
    }

    fn read(path: &PathBuf) -> Result<HeaderValue, Why> {
        let wrong = |why: &dyn std::fmt::Display| format!("its token, {}: {why}", path.display());
        let token = std::fs::read_to_string(path).map_err(|e| wrong(&e))?;
        // Whoever renews it may be about to write.
        if token.trim().is_empty() { Err(wrong(&"it is empty")) } else { bearer(&token) }
    }

    fn header(&self, now: Instant) -> HeaderValue {
        let mut last = lock(&self.last);
        if now.saturating_duration_since(last.1) >= AGAIN {
            match Self::read(&self.path) {
                Ok(token) => last.0 = token,
                Err(why) => tracing::debug!("the token before is used on: {why}"),
            }
            last.1 = now;
        }
        last.0.clone()
    }
}

/// The certificates in PEM text, of which there must be one at least.
pub(crate) fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, Why> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    match found {
        Ok(found) if found.is_empty() => Err("there is no certificate in it".to_owned()),
        found => found.map_err(|e| format!("it is malformed: {e}")),
    }
}

/// The private key in PEM text.
pub(crate) fn private_key(pem: &[u8]) -> Result<PrivateKeyDer<'static>, Why> {
    PrivateKeyDer::from_pem_slice(pem).map_err(|e| format!("it has no usable key: {e}"))
}

fn store(roots: Vec<CertificateDer<'static>>) -> Result<RootCertStore, Why> {
    let mut store = RootCertStore::empty();
    for root in roots {
        store.add(root).map_err(|e| format!("a certificate authority cannot be used: {e}"))?;
    }
    Ok(store)
}

/// Trusts what is in a file that is read again every minute; if it cannot be, what was.
#[derive(Debug)]
struct Rotated {
    path: PathBuf,
    last: Mutex<(Arc<WebPkiServerVerifier>, Instant)>,
}

impl Rotated {
    fn new(path: PathBuf) -> Result<Self, Why> {
        let last = Mutex::new((Self::read(&path)?, Instant::now()));
        Ok(Self { path, last })
    }

    fn read(path: &PathBuf) -> Result<Arc<WebPkiServerVerifier>, Why> {
        let wrong = |why: &dyn std::fmt::Display| {
            format!("its certificate authority, {}: {why}", path.display())
        };
        let pem = std::fs::read(path).map_err(|e| wrong(&e))?;
        let roots = certificates(&pem).and_then(store).map_err(|e| wrong(&e))?;
        WebPkiServerVerifier::builder(Arc::new(roots)).build().map_err(|e| wrong(&chain(&e)))
    }

    fn now(&self) -> Arc<WebPkiServerVerifier> {
        let mut last = lock(&self.last);
        if last.1.elapsed() >= AGAIN {
            match Self::read(&self.path) {
                Ok(verifier) => last.0 = verifier,
                Err(why) => tracing::warn!("what was trusted before is trusted on: {why}"),
            }
            last.1 = Instant::now();
        }
        Arc::clone(&last.0)
    }
}

impl ServerCertVerifier for Rotated {
    fn verify_server_cert(
        &self,
        end: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.now().verify_server_cert(end, intermediates, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.now().verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.now().verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.now().supported_verify_schemes()
    }
}

/// `insecure-skip-tls-verify`: whoever answers has some key.
#[derive(Debug)]
struct Anybody(Arc<CryptoProvider>);

impl ServerCertVerifier for Anybody {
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
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.0.signature_verification_algorithms;
        verify_tls12_signature(message, certificate, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.0.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
#[path = "access_tests.rs"]
mod tests;
