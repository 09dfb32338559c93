//! Determines the API server's address and the agent's credentials, and builds the client.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use hyper_util::client::legacy;
use hyper_util::rt::TokioExecutor;
use tower::ServiceExt;

use super::access::{Access, AccessError, TokenFile};
use super::fallback::{Connectivity, Connector, Sender};
use super::kubeconfig;
use weft_config::Kubernetes;

/// Timeout for connecting to the API server, including all fallback endpoints and the TLS
/// handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(8);
/// Timeout for sending a request.
const WRITE_TIMEOUT: Duration = Duration::from_secs(295);
/// Path of the token that is mounted into a pod that has a service account.
const TOKEN_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount/token";
pub(crate) const CA_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount/ca.crt";

/// Why the client could not be created. Retrying does not help, so these errors abort startup.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The kubeconfig is missing or malformed.
    #[error("KUBECONFIG={}: {why}", path.display())]
    Kubeconfig {
        /// Path of the kubeconfig.
        path: PathBuf,
        /// What is wrong.
        why: String,
    },
    /// The service account is incomplete.
    #[error(
        "this pod's service account cannot be used: {0}; mount it \
         (automountServiceAccountToken), or set KUBECONFIG, or KUBERNETES=off"
    )]
    ServiceAccount(String),
    /// The server address is not a valid URL.
    #[error(
        "the API server's address `{0}` is malformed: {1}; set KUBE_APISERVER to https://HOST:PORT"
    )]
    Address(String, String),
    /// The TLS settings or credentials are invalid.
    #[error("cannot create a client for the API server {server}: {why}")]
    Client {
        /// Address of the API server.
        server: String,
        /// What is wrong.
        why: String,
    },
}

/// Where the API server's address and credentials come from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ConfigSource {
    /// Nowhere: the agent is not running on Kubernetes, or the integration is disabled.
    None,
    /// A kubeconfig file.
    Kubeconfig(PathBuf),
    /// The pod's environment and service account token.
    InCluster,
}

/// Selects the configuration source. `has_token` is true if a service account token is mounted.
pub(crate) fn config_source(config: &Kubernetes, has_token: bool) -> ConfigSource {
    match (&config.kubeconfig, &config.service_host) {
        _ if !config.enabled => ConfigSource::None,
        (Some(path), _) => ConfigSource::Kubeconfig(path.clone()),
        (None, Some(_)) if has_token => ConfigSource::InCluster,
        _ => ConfigSource::None,
    }
}

/// Returns a client, the server's URL, the shared connectivity state and the [settings
/// hash](Access::settings_hash), or `None` if there is no API server. Does not send any request.
pub(crate) fn client(
    config: &Kubernetes,
) -> Result<Option<(kube::Client, String, Connectivity, u64)>, ConnectError> {
    let source = config_source(config, Path::new(TOKEN_PATH).exists());
    let Some(mut access) = read_access(config, &source)? else { return Ok(None) };
    if source == ConfigSource::InCluster {
        let token = TokenFile::new(TOKEN_PATH.into()).map_err(ConnectError::ServiceAccount)?;
        access.token_file = Some(Arc::new(token));
    }
    // Hash the settings from the file, before `KUBE_APISERVER` overrides the address.
    let hash = access.settings_hash();
    if let Some(server) = &config.server {
        access.config.cluster_url = parse_url(server)?;
    }
    let server = access.server();
    let connectivity = Connectivity::new(&server);
    let client = build_client(access, &connectivity)
        .map_err(|why| ConnectError::Client { server: server.clone(), why })?;
    Ok(Some((client, server, connectivity, hash)))
}

/// Returns true if the kubeconfig's address, certificates or token no longer match `hash`, and the
/// new settings are usable. Blocks on file I/O.
pub(crate) fn has_kubeconfig_changed(path: &Path, hash: u64) -> bool {
    kubeconfig::read(path)
        .is_ok_and(|access| access.settings_hash() != hash && access.tls(()).is_ok())
}

/// Reads the settings of `source`, without a service account's token and `KUBE_APISERVER`.
pub(crate) fn read_access(
    config: &Kubernetes,
    source: &ConfigSource,
) -> Result<Option<Access>, ConnectError> {
    match source {
        ConfigSource::None => Ok(None),
        ConfigSource::Kubeconfig(path) => kubeconfig::read(path)
            .map(Some)
            .map_err(|why| ConnectError::Kubeconfig { path: path.clone(), why }),
        ConfigSource::InCluster => {
            let host = config.service_host.as_deref().unwrap_or_default();
            let url = format!("https://{}", join_host_port(host, config.service_port));
            let mut access = Access::new(parse_url(&url)?);
            access.config.root_cert_file = Some(CA_PATH.into());
            Ok(Some(access))
        }
    }
}

/// Builds a client that connects through [`Connectivity`]. It does not retry, because callers have
/// their own backoff and need to see the status code. It ignores the proxy environment
/// variables.
pub(crate) fn build_client(
    access: Access,
    connectivity: &Connectivity,
) -> Result<kube::Client, AccessError> {
    let domain = connectivity.domain.clone();
    let tls = access.tls(Connector::new(connectivity.clone()))?.map_response(move |stream| {
        domain.record(&stream);
        stream
    });
    let mut connector = hyper_timeout::TimeoutConnector::new(tls);
    connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
    connector.set_write_timeout(Some(WRITE_TIMEOUT));
    let client = legacy::Client::builder(TokioExecutor::new()).build(connector);
    access.into_client(Sender { client, connectivity: connectivity.clone() })
}

pub(crate) fn parse_url<T: std::str::FromStr>(text: &str) -> Result<T, ConnectError>
where
    T::Err: std::fmt::Display,
{
    text.parse().map_err(|e: T::Err| ConnectError::Address(text.to_owned(), e.to_string()))
}

fn join_host_port(host: &str, port: u16) -> String {
    match host.parse::<std::net::IpAddr>() {
        Ok(ip) => std::net::SocketAddr::new(ip, port).to_string(),
        Err(_) => format!("{host}:{port}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use weft_config::{Config, Flags, MapEnv};
    use weft_testkit::{TempDir, write_plain_kubeconfig};

    fn config(vars: &[(&str, &str)]) -> Kubernetes {
        let env = MapEnv::new(vars.iter().copied());
        Config::parse(&env, &Flags::new()).unwrap().kubernetes
    }

    #[test]
    fn config_source_depends_on_variables_and_token() {
        let pod = [("KUBERNETES_SERVICE_HOST", "10.96.0.1")];
        let file = [("KUBECONFIG", "/k"), ("KUBERNETES_SERVICE_HOST", "10.96.0.1")];
        let off = [("KUBECONFIG", "/k"), ("KUBERNETES", "off")];
        assert_eq!(config_source(&config(&[]), true), ConfigSource::None);
        assert_eq!(config_source(&config(&pod), true), ConfigSource::InCluster);
        assert_eq!(config_source(&config(&pod), false), ConfigSource::None);
        assert_eq!(config_source(&config(&file), true), ConfigSource::Kubeconfig("/k".into()));
        assert_eq!(config_source(&config(&off), true), ConfigSource::None);
    }

    #[test]
    fn an_ipv6_service_host_is_bracketed() {
        assert_eq!(join_host_port("fd00::1", 443), "[fd00::1]:443");
        assert_eq!(join_host_port("[fd00::1]", 443), "[fd00::1]:443");
    }

    #[tokio::test]
    async fn plain_http_needs_no_certificates_and_the_override_wins() {
        let dir = TempDir::new();
        let path = dir.join("kubeconfig");
        write_plain_kubeconfig(&path).unwrap();
        let text = path.to_str().unwrap().to_owned();
        let (_, server, ..) = client(&config(&[("KUBECONFIG", &text)])).unwrap().unwrap();
        assert_eq!(server, "http://127.0.0.1:1");
        let other = config(&[("KUBECONFIG", &text), ("KUBE_APISERVER", "http://127.0.0.1:2")]);
        assert_eq!(client(&other).unwrap().unwrap().1, "http://127.0.0.1:2");
        let (.., hash) = client(&other).unwrap().unwrap();
        assert!(!has_kubeconfig_changed(&path, hash));
        let renewed = std::fs::read_to_string(&path).unwrap().replace("token: t", "token: new");
        std::fs::write(&path, renewed).unwrap();
        assert!(has_kubeconfig_changed(&path, hash));
        write_plain_kubeconfig(&path).unwrap();
        assert!(!has_kubeconfig_changed(&path, hash));
        let moved = std::fs::read_to_string(&path).unwrap().replace("127.0.0.1:1", "127.0.0.1:3");
        std::fs::write(&path, moved).unwrap();
        assert!(has_kubeconfig_changed(&path, hash), "the API server has moved");
        std::fs::write(&path, "clusters: 7").unwrap();
        assert!(!has_kubeconfig_changed(&path, hash), "a partially written file is ignored");
        let error = client(&other).err().unwrap().to_string();
        assert!(error.starts_with("KUBECONFIG="), "{error}");
        std::fs::remove_file(&path).unwrap();
        let error = client(&other).err().unwrap().to_string();
        assert!(error.contains("No such file"), "{error}");
    }
}
