//! The agent's credentials for the API server, and verification of the server's certificate.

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

use super::connect::format_error_chain;
use weft_host::lock;

/// Interval for rereading token and CA files, which may be rotated.
const RELOAD_INTERVAL: Duration = Duration::from_secs(50);

/// Explains why the credentials or TLS settings cannot be used.
pub(crate) type AccessError = String;

/// How the API server's certificate is verified.
pub(crate) enum Trust {
    /// Against these CA certificates.
    Roots(Vec<CertificateDer<'static>>),
    /// Against the CA certificates in a file, which may be replaced while the agent runs.
    File(PathBuf),
    /// Against the system trust store.
    System,
    /// Not at all (`insecure-skip-tls-verify`).
    SkipVerify,
}

/// The credential that is sent with each request.
pub(crate) enum Credential {
    /// No header: anonymous, or authenticated by the client certificate.
    None,
    /// A fixed `Authorization` header.
    Header(HeaderValue),
    /// A bearer token in a file, which may be replaced while the agent runs.
    File(TokenFile),
}

/// Everything that is needed to send requests to the API server.
pub(crate) struct Access {
    /// Base URL. Request paths are appended to its path.
    pub(crate) url: Uri,
    pub(crate) trust: Trust,
    /// The name to expect in the server's certificate, if it differs from the host in the URL.
    pub(crate) server_name: Option<ServerName<'static>>,
    /// Client certificate and its key.
    pub(crate) identity: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
    pub(crate) credential: Credential,
    /// Headers to add to every request.
    pub(crate) headers: Vec<(HeaderName, HeaderValue)>,
}

impl Access {
    /// Creates anonymous access that uses the system trust store.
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

    /// Returns a hash of the settings that are read only once: address, certificates, key and
    /// token. The contents of files that are reloaded periodically are not included.
    pub(crate) fn settings_hash(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        hasher.write(self.url.to_string().as_bytes());
        if let Trust::Roots(roots) = &self.trust {
            roots.iter().for_each(|root| hasher.write(root));
        }
        if let Some((chain, key)) = &self.identity {
            chain.iter().for_each(|certificate| hasher.write(certificate));
            hasher.write(key.secret_der());
        }
        if let Credential::Header(value) = &self.credential {
            hasher.write(value.as_bytes());
        }
        hasher.finish()
    }

    /// Wraps `connector` so that it uses TLS if the URL's scheme is `https`.
    pub(crate) fn tls<C>(&self, connector: C) -> Result<HttpsConnector<C>, AccessError> {
        let config = if self.url.scheme_str() == Some("http") {
            // Plain HTTP needs no CA certificates, and a scratch image has none.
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

    fn tls_config(&self) -> Result<ClientConfig, AccessError> {
        let builder = ClientConfig::builder();
        let builder = match &self.trust {
            Trust::Roots(roots) => builder.with_root_certificates(root_store(roots.clone())?),
            Trust::File(path) => {
                let verifier = ReloadingVerifier::new(path.clone())?;
                builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier))
            }
            Trust::System => builder.with_native_roots().map_err(|e| {
                format!(
                    "no certificate authority is configured, and the system trust store has \
                     none: {e}"
                )
            })?,
            Trust::SkipVerify => {
                let provider = Arc::clone(builder.crypto_provider());
                builder
                    .dangerous()
                    .with_custom_certificate_verifier(Arc::new(InsecureVerifier(provider)))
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

    /// Resolves the request's path against the base URL, and adds the headers and credentials.
    pub(crate) fn prepare(
        &self,
        uri: &mut Uri,
        headers: &mut HeaderMap,
    ) -> Result<(), AccessError> {
        *uri = join_url(&self.url, uri.path_and_query()).map_err(|e| e.to_string())?;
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
/// `openssl x509 -req` creates and the API server accepts, so for those only the server checks that
/// the two match.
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

fn join_url(base: &Uri, path: Option<&PathAndQuery>) -> Result<Uri, hyper::http::Error> {
    let mut parts = base.clone().into_parts();
    let base = base.path().trim_end_matches('/');
    let path = format!("{base}{}", path.map_or("/", PathAndQuery::as_str));
    parts.path_and_query = Some(path.parse()?);
    Ok(Uri::from_parts(parts)?)
}

/// Builds the header value for `Authorization: Bearer TOKEN`.
pub(crate) fn bearer(token: &str) -> Result<HeaderValue, AccessError> {
    let mut value = HeaderValue::try_from(format!("Bearer {}", token.trim()))
        .map_err(|_| "the token contains bytes that are invalid in an HTTP header".to_owned())?;
    value.set_sensitive(true);
    Ok(value)
}

/// A token file that is reloaded about once a minute. If reloading fails, the last token stays in
/// use, because some setups remove the file after startup.
pub(crate) struct TokenFile {
    path: PathBuf,
    last: Mutex<(HeaderValue, Instant)>,
}

impl TokenFile {
    /// Reads the token from `path`.
    pub(crate) fn new(path: PathBuf) -> Result<Self, AccessError> {
        Self::with_fallback(path, None)
    }

    /// Reads the token from `path`. If that fails, `token` is used until the file becomes readable.
    pub(crate) fn with_fallback(
        path: PathBuf,
        token: Option<HeaderValue>,
    ) -> Result<Self, AccessError> {
        let first = Self::read(&path).or_else(|why| token.ok_or(why))?;
        Ok(Self { path, last: Mutex::new((first, Instant::now())) })
    }

    fn read(path: &PathBuf) -> Result<HeaderValue, AccessError> {
        let describe =
            |why: &dyn std::fmt::Display| format!("token file {}: {why}", path.display());
        let token = std::fs::read_to_string(path).map_err(|e| describe(&e))?;
        // The process that rotates the token may have truncated the file and not yet written it.
        if token.trim().is_empty() { Err(describe(&"it is empty")) } else { bearer(&token) }
    }

    fn header(&self, now: Instant) -> HeaderValue {
        let mut last = lock(&self.last);
        if now.saturating_duration_since(last.1) >= RELOAD_INTERVAL {
            match Self::read(&self.path) {
                Ok(token) => last.0 = token,
                Err(why) => {
                    tracing::debug!("cannot reload the token, keeping the previous one: {why}");
                }
            }
            last.1 = now;
        }
        last.0.clone()
    }
}

/// Parses the certificates in PEM text. Fails if there are none.
pub(crate) fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, AccessError> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    match found {
        Ok(found) if found.is_empty() => Err("the PEM data contains no certificate".to_owned()),
        found => found.map_err(|e| format!("malformed PEM data: {e}")),
    }
}

/// Parses the private key in PEM text.
pub(crate) fn private_key(pem: &[u8]) -> Result<PrivateKeyDer<'static>, AccessError> {
    PrivateKeyDer::from_pem_slice(pem)
        .map_err(|e| format!("the PEM data contains no usable key: {e}"))
}

fn root_store(roots: Vec<CertificateDer<'static>>) -> Result<RootCertStore, AccessError> {
    let mut store = RootCertStore::empty();
    for root in roots {
        store.add(root).map_err(|e| format!("a certificate authority cannot be used: {e}"))?;
    }
    Ok(store)
}

/// Verifies against a CA file that is reloaded about once a minute. If reloading fails, the
/// previous certificates stay in use.
#[derive(Debug)]
struct ReloadingVerifier {
    path: PathBuf,
    last: Mutex<(Arc<WebPkiServerVerifier>, Instant)>,
}

impl ReloadingVerifier {
    fn new(path: PathBuf) -> Result<Self, AccessError> {
        let last = Mutex::new((Self::read(&path)?, Instant::now()));
        Ok(Self { path, last })
    }

    fn read(path: &PathBuf) -> Result<Arc<WebPkiServerVerifier>, AccessError> {
        let describe = |why: &dyn std::fmt::Display| {
            format!("certificate authority file {}: {why}", path.display())
        };
        let pem = std::fs::read(path).map_err(|e| describe(&e))?;
        let roots = certificates(&pem).and_then(root_store).map_err(|e| describe(&e))?;
        WebPkiServerVerifier::builder(Arc::new(roots))
            .build()
            .map_err(|e| describe(&format_error_chain(&e)))
    }

    fn current(&self) -> Arc<WebPkiServerVerifier> {
        let mut last = lock(&self.last);
        if last.1.elapsed() >= RELOAD_INTERVAL {
            match Self::read(&self.path) {
                Ok(verifier) => last.0 = verifier,
                Err(why) => tracing::warn!(
                    "cannot reload the CA certificates, keeping the previous ones: {why}"
                ),
            }
            last.1 = Instant::now();
        }
        Arc::clone(&last.0)
    }
}

impl ServerCertVerifier for ReloadingVerifier {
    fn verify_server_cert(
        &self,
        end: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.current().verify_server_cert(end, intermediates, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.current().verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.current().verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.current().supported_verify_schemes()
    }
}

/// Implements `insecure-skip-tls-verify`: accepts any certificate, and only checks the handshake
/// signatures.
#[derive(Debug)]
struct InsecureVerifier(Arc<CryptoProvider>);

impl ServerCertVerifier for InsecureVerifier {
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
