//! The agent's credentials for the API server.
//!
//! [`kube::Config`] verifies the server's certificate, reloads the CA file and sets the request
//! headers. Token files and client certificates are handled here, because kube rejects some that
//! kubectl accepts.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use hyper::header::{AUTHORIZATION, HeaderValue};
use hyper::{Request, Response, Uri};
use hyper_rustls::{FixedServerNameResolver, HttpsConnector, HttpsConnectorBuilder};
use kube::client::{Body, ClientBuilder, ConfigExt, RustlsTlsError};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, InconsistentKeys};
use secrecy::ExposeSecret;
use tower::util::{MapRequestLayer, option_layer};
use tower::{BoxError, Service};

use weft_host::lock;

/// Interval for rereading a token file, which may be rotated.
const RELOAD_INTERVAL: Duration = Duration::from_secs(50);

/// Explains why the credentials or TLS settings cannot be used.
pub(crate) type AccessError = String;

/// A client certificate chain and its key.
pub(crate) type Identity = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

/// Everything that is needed to send requests to the API server.
pub(crate) struct Access {
    /// All settings except for the following two.
    pub(crate) config: kube::Config,
    pub(crate) identity: Option<Identity>,
    pub(crate) token_file: Option<Arc<TokenFile>>,
}

impl Access {
    /// Creates anonymous access that uses the system trust store.
    pub(crate) fn new(url: Uri) -> Self {
        Self { config: kube::Config::new(url), identity: None, token_file: None }
    }

    /// Returns the server's URL, without a trailing slash.
    pub(crate) fn server(&self) -> String {
        self.config.cluster_url.to_string().trim_end_matches('/').to_owned()
    }

    /// Returns a hash of the settings that are read only once: address, certificates, key and
    /// token. The contents of files that are reloaded periodically are not included.
    pub(crate) fn settings_hash(&self) -> u64 {
        let (config, user) = (&self.config, &self.config.auth_info);
        let identity = self.identity.as_ref().map(|(chain, key)| (chain, key.secret_der()));
        let secrets =
            [&user.token, &user.password].map(|it| it.as_ref().map(ExposeSecret::expose_secret));
        let mut hasher = DefaultHasher::new();
        (&config.cluster_url, &config.root_cert, identity, &user.username, secrets)
            .hash(&mut hasher);
        hasher.finish()
    }

    /// Wraps `connector` so that it uses TLS if the URL's scheme is `https`.
    pub(crate) fn tls<C>(&self, connector: C) -> Result<HttpsConnector<C>, AccessError> {
        let mut builder =
            HttpsConnectorBuilder::new().with_tls_config(self.tls_config()?).https_or_http();
        if let Some(name) = &self.config.tls_server_name {
            let resolver = FixedServerNameResolver::new(server_name(name)?);
            builder = builder.with_server_name_resolver(resolver);
        }
        Ok(builder.enable_http1().wrap_connector(connector))
    }

    fn tls_config(&self) -> Result<ClientConfig, AccessError> {
        // kube uses the process's default provider. Install the same one that the mesh uses.
        let _already_installed = crypto_provider().install_default();
        let mut config = self.config.clone();
        let is_plain_http = config.cluster_url.scheme_str() == Some("http");
        if is_plain_http {
            config.root_cert_file = None;
        }
        if is_plain_http || config.accept_invalid_certs || config.root_cert_file.is_some() {
            // With `None`, kube would fail if there is no system trust store, as in the image.
            config.root_cert = Some(Vec::new());
        }
        let tls = config.rustls_client_config();
        let tls = tls.or_else(|error| without_ca_reloading(config.clone(), &error).ok_or(error));
        let mut tls = tls.map_err(|error| {
            let kube::Error::RustlsTls(RustlsTlsError::AddRootCertificate(why)) = error else {
                return error.to_string();
            };
            match (&config.root_cert_file, &config.root_cert) {
                (Some(path), _) => format!("certificate authority file {}: {why}", path.display()),
                (None, Some(_)) => format!("a certificate authority cannot be used: {why}"),
                (None, None) => format!(
                    "no certificate authority is configured, and the system trust store has \
                     none: {why}"
                ),
            }
        })?;
        if let Some((chain, key)) = self.identity.as_ref().filter(|_| !is_plain_http) {
            let identity = certified_key(chain, key, tls.crypto_provider())
                .map_err(|e| format!("the client certificate and its key cannot be used: {e}"))?;
            tls.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(identity));
        }
        Ok(tls)
    }

    /// Returns a client that adds the base URL, headers and credentials to each request, and passes
    /// it to `sender`.
    pub(crate) fn into_client<S>(self, sender: S) -> Result<kube::Client, AccessError>
    where
        S: Service<Request<Body>, Response = Response<axum::body::Body>, Error = BoxError>,
        S: Clone + Send + 'static,
        S::Future: Send,
    {
        let Self { config, token_file, .. } = self;
        let add_token = move |mut request: Request<Body>| {
            if let Some(file) = &token_file {
                request.headers_mut().insert(AUTHORIZATION, file.header(Instant::now()));
            }
            request
        };
        Ok(ClientBuilder::new(sender, "default")
            .with_layer(&MapRequestLayer::new(add_token))
            .with_layer(&option_layer(config.auth_layer().map_err(|e| e.to_string())?))
            .with_layer(&config.extra_headers_layer().map_err(|e| e.to_string())?)
            .with_layer(&config.base_uri_layer())
            .build())
    }
}

/// Builds the TLS configuration from a CA file that kube has rejected with `error`, and therefore
/// cannot reload. Unlike other Kubernetes clients, kube fails on a certificate that contains a
/// blank line or is commented out.
fn without_ca_reloading(mut config: kube::Config, error: &kube::Error) -> Option<ClientConfig> {
    let path = config.root_cert_file.take()?;
    let roots = certificates(&std::fs::read(&path).ok()?).ok()?;
    config.root_cert = Some(roots.iter().map(|root| root.to_vec()).collect());
    let tls = config.rustls_client_config().ok()?;
    tracing::warn!(
        "{} is not strict PEM ({error}), so it will not be reloaded: restart the agent after a \
         rotation of the cluster's CA",
        path.display()
    );
    Some(tls)
}

/// Parses the value of `tls-server-name`.
pub(crate) fn server_name(name: &str) -> Result<ServerName<'static>, AccessError> {
    name.to_owned().try_into().map_err(|e| format!("tls-server-name `{name}`: {e}"))
}

/// Returns the cryptography for connections to the API server.
#[expect(deprecated, reason = "ring has no post-quantum key exchange, but weft uses it throughout")]
pub fn crypto_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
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

/// Builds the header value for `Authorization: Bearer TOKEN`.
pub(crate) fn bearer(token: &str) -> Result<HeaderValue, AccessError> {
    let mut value = HeaderValue::try_from(format!("Bearer {}", token.trim()))
        .map_err(|_| "the token contains bytes that are invalid in an HTTP header".to_owned())?;
    value.set_sensitive(true);
    Ok(value)
}

/// A token file that is reloaded about once a minute. If reloading fails, the last token stays in
/// use, because some setups remove the file after startup.
///
/// kube's own reader fails on a trailing newline, and accepts an empty file as the new token.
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
        let bytes = weft_config::read_settings_file(path).map_err(|e| describe(&e))?;
        let token = String::from_utf8(bytes).map_err(|e| describe(&e))?;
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

#[cfg(test)]
#[path = "access_tests.rs"]
pub(crate) mod tests;
