//! Tests TLS against a local server. Its certificates are valid until 2126 and were created with
//! `openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 36500`.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener};

use super::*;
use crate::connect::build_client;
use crate::error::{AuthProblem, KubeError, format_error_chain};
use crate::fallback::{Connectivity, Reached};
use crate::probe::probe_server;
use weft_config::{Config, Flags, MapEnv};
use weft_testkit::TempDir;

const AUTHORITY: &str = "-----BEGIN CERTIFICATE-----
MIIBezCCASGgAwIBAgIUPdi6qgtn7mzR0EwSpcMPCyxZJq0wCgYIKoZIzj0EAwIw
EjEQMA4GA1UEAwwHdGVzdC1jYTAgFw0yNjExMjEyMzAxNDFaGA8yMTI2MTAyODIz
MDE0MVowEjEQMA4GA1UEAwwHdGVzdC1jYTBZMBMGByqGSM49AgEGCCqGSM49AwEH
A0IABDiO4Nz3Ce/yLqpeH11/QRFh6ZCqorsRAfg+Q2E+515s7hrJXG2d9UUtq4KZ
K8E67+pGWuUd//ZZZ1oERe3ume6jUzBRMB0GA1UdDgQWBBT0hqXt1wKMtgW/h2Yj
MZz8045xsTAfBgNVHSMEGDAWgBT0hqXt1wKMtgW/h2YjMZz8045xsTAPBgNVHRMB
Af8EBTADAQH/MAoGCCqGSM49BAMCA0gAMEUCIBkFsspxjBdFAcCLylTWd9H/Z3ms
Hax3SQ3gzG8SfTTuAiEA4oJzYWbI1GsuDFvnS1V/9afEpfsCw8n4fh8ip9sPJos=
-----END CERTIFICATE-----
";
/// Server certificate for 127.0.0.1 and `kubernetes`, signed by `AUTHORITY`.
const SERVER: &str = "-----BEGIN CERTIFICATE-----
MIIBkjCCATegAwIBAgIUKydCD1Txpf2KwylTUSuMvmwrGpIwCgYIKoZIzj0EAwIw
EjEQMA4GA1UEAwwHdGVzdC1jYTAgFw0yNjExMjEyMzAxNDFaGA8yMTI2MTAyODIz
MDE0MVowETEPMA0GA1UEAwwGc2VydmVyMFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcD
QgAEQcvsxdRRjQJiqLWZqejQqu9D+/H9mP55X5gMGwi8SiUen6e7pgNqY54iaA2N
+PsgJy44sk/MTI+ygG2acS/rg6NqMGgwGwYDVR0RBBQwEocEfwAAAYIKa3ViZXJu
ZXRlczAJBgNVHRMEAjAAMB0GA1UdDgQWBBToOVMOlcSwUIMxHbq5O2hMesBnFTAf
BgNVHSMEGDAWgBT0hqXt1wKMtgW/h2YjMZz8045xsTAKBggqhkjOPQQDAgNJADBG
AiEAwqjik+EntYcucMqTxxfVEcsppGcQ9ksKnFzUWPBJYHYCIQDg8OXBDQxPjzge
4n40vGygpqXvzsYeT1j/L7dYU+A9Xw==
-----END CERTIFICATE-----
";
/// Private key for `SERVER`. It is used only in tests and is not a secret.
const SERVER_KEY: &str = "-----BEGIN PRIVATE KEY-----
MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQgvQvyrsCneTxzXKU+
D9iA0JV00qVz8ROOfo3wgaUN4U2hRANCAARBy+zF1FGNAmKotZmp6NCq70P78f2Y
/nlfmAwbCLxKJR6fp7umA2pjniJoDY34+yAnLjiyT8xMj7KAbZpxL+uD
-----END PRIVATE KEY-----
";

/// Serves one request on each of `connections` connections. The thread returns the requests that it
/// received.
fn serve(connections: usize) -> (SocketAddr, std::thread::JoinHandle<Vec<String>>) {
    let provider = Arc::new(crypto_provider());
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(
            certificates(SERVER.as_bytes()).unwrap(),
            private_key(SERVER_KEY.as_bytes()).unwrap(),
        )
        .unwrap();
    let config = Arc::new(config);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let respond = move || -> std::io::Result<String> {
        let (mut tcp, _) = listener.accept()?;
        let mut tls = rustls::ServerConnection::new(Arc::clone(&config)).unwrap();
        let mut stream = rustls::Stream::new(&mut tls, &mut tcp);
        let (mut request, mut part) = (Vec::new(), [0; 1024]);
        while !request.ends_with(b"\r\n\r\n") {
            match stream.read(&mut part)? {
                0 => break,
                n => request.extend_from_slice(&part[..n]),
            }
        }
        let body = r#"{"major":"1","minor":"30","gitVersion":"v1.30.0","gitCommit":"","gitTreeState":"",
            "buildDate":"","goVersion":"","compiler":"","platform":""}"#;
        let length = body.len();
        write!(
            stream,
            "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-type: application/json\r\n\
             content-length: {length}\r\n\r\n{body}"
        )?;
        stream.flush()?;
        Ok(String::from_utf8_lossy(&request).into_owned())
    };
    let serve = move || {
        (0..connections).map(|_| respond().unwrap_or_else(|error| error.to_string())).collect()
    };
    (address, std::thread::spawn(serve))
}

/// Returns access that trusts the certificates in `pem`.
fn trusting(address: SocketAddr, pem: &str, server_name: Option<&str>) -> Access {
    let mut access = access(address);
    let roots = certificates(pem.as_bytes()).unwrap();
    access.config.root_cert = Some(roots.iter().map(|root| root.to_vec()).collect());
    access.config.tls_server_name = server_name.map(str::to_owned);
    access
}

fn skipping_verification(address: SocketAddr) -> Access {
    let mut access = access(address);
    access.config.accept_invalid_certs = true;
    access
}

fn access(address: SocketAddr) -> Access {
    Access::new(format!("https://{address}").parse().unwrap())
}

/// Returns the URL and the headers with which a request for `path` would be sent.
pub(crate) fn prepared_request(access: Access, path: &str) -> (String, Vec<(String, String)>) {
    let echo = tower::service_fn(|request: Request<Body>| async move {
        let headers = request.headers().iter().map(|(k, v)| (k.as_str(), v.to_str().unwrap()));
        let seen = (request.uri().to_string(), headers.collect::<Vec<_>>());
        Ok(Response::new(serde_json::to_string(&seen)?.into()))
    });
    let request = Request::get(path).body(Vec::new()).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(async { access.into_client(echo).unwrap().request(request).await.unwrap() })
}

async fn fetch_version(access: Access) -> Result<String, String> {
    let client = build_client(access, &Connectivity::new("x")).unwrap();
    client
        .apiserver_version()
        .await
        .map(|info| info.git_version)
        .map_err(|e| format_error_chain(&e))
}

/// Returns the error of a request that must fail, after checking that a watch gets the same cause.
async fn fetch_error(access: Access, connectivity: &Connectivity) -> KubeError {
    let error = build_client(access, connectivity).unwrap().apiserver_version().await.unwrap_err();
    let (classified, _) = KubeError::classify(&error);
    assert_eq!(crate::watch::classify_error(&error).auth_problem(), classified.auth_problem());
    classified
}

fn file(dir: &TempDir, name: &str, text: &str) -> PathBuf {
    let path = dir.join(name);
    std::fs::write(&path, text).unwrap();
    path
}

#[tokio::test]
async fn the_server_certificate_must_match_the_ca_and_the_name() {
    let (address, server) = serve(5);
    let dir = TempDir::new();
    let token = file(&dir, "token", "first\n");
    let authority = file(&dir, "authority", AUTHORITY);

    let mut pod = access(address);
    pod.config.root_cert_file = Some(authority);
    pod.token_file = Some(Arc::new(TokenFile::new(token).unwrap()));
    assert_eq!(fetch_version(pod).await, Ok("v1.30.0".to_owned()));
    let named = trusting(address, AUTHORITY, Some("kubernetes"));
    assert_eq!(fetch_version(named).await, Ok("v1.30.0".to_owned()));
    assert_eq!(fetch_version(skipping_verification(address)).await, Ok("v1.30.0".to_owned()));
    let untrusted = fetch_error(trusting(address, SERVER, None), &Connectivity::new("x")).await;
    assert!(untrusted.to_string().contains("invalid peer certificate"), "{untrusted}");
    let other = trusting(address, AUTHORITY, Some("other"));
    let other = fetch_error(other, &Connectivity::new("x")).await;
    assert!(other.to_string().contains("invalid peer certificate"), "{other}");
    assert!(other.auth_problem().unwrap().hint().starts_with("set KUBE_APISERVER"), "{other}");
    assert!(untrusted.auth_problem().unwrap().hint().starts_with("check that KUBE_APISERVER"));

    let requests = server.join().unwrap();
    assert!(requests[0].contains("authorization: Bearer first\r\n"), "{}", requests[0]);
    assert!(!requests[1].contains("authorization"), "{}", requests[1]);
    assert!(requests[3].contains("alert") || requests[3].contains("Alert"), "{}", requests[3]);
}

/// Returns the test CA with a blank line inside it, and after a commented-out certificate.
fn edited_ca_bundles() -> [String; 2] {
    let commented_out = format!("# {}\n{AUTHORITY}", SERVER.replace('\n', "\n# "));
    [AUTHORITY.replace("-----END", "\n-----END"), commented_out]
}

#[tokio::test]
async fn a_service_account_may_have_an_edited_ca_bundle() {
    let (address, server) = serve(3);
    let dir = TempDir::new();
    let fetch_with = |bundle: &str| {
        let mut pod = access(address);
        pod.config.root_cert_file = Some(file(&dir, "ca.crt", bundle));
        fetch_version(pod)
    };
    for bundle in edited_ca_bundles() {
        assert_eq!(fetch_with(&bundle).await, Ok("v1.30.0".to_owned()));
    }
    let without_the_ca = format!("# {}\n{SERVER}", AUTHORITY.replace('\n', "\n# "));
    let untrusted = fetch_with(&without_the_ca).await.unwrap_err();
    assert!(untrusted.contains("invalid peer certificate"), "{untrusted}");
    server.join().unwrap();
}

#[tokio::test]
async fn a_kubeconfig_may_use_relative_paths_and_an_edited_ca_bundle() {
    let (address, server) = serve(2);
    let dir = TempDir::new();
    // The kubelet keeps its certificate and its key in one file.
    file(&dir, "id.pem", &[SERVER, SERVER_KEY].concat());
    let text = format!(
        "current-context: c\ncontexts: [{{name: c, context: {{cluster: k, user: u}}}}]\n\
         users: [{{name: u, user: {{client-certificate: id.pem, client-key: ./id.pem}}}}]\n\
         clusters: [{{name: k, cluster: {{server: 'https://{address}', \
         certificate-authority: ca.pem, tls-server-name: kubernetes}}}}]\n"
    );
    let path = file(&dir, "config", &text);
    for bundle in edited_ca_bundles() {
        file(&dir, "ca.pem", &bundle);
        let access = crate::kubeconfig::read(&path).unwrap();
        assert!(access.identity.is_some());
        assert_eq!(access.config.tls_server_name.as_deref(), Some("kubernetes"));
        assert_eq!(fetch_version(access).await, Ok("v1.30.0".to_owned()));
    }
    server.join().unwrap();
}

#[tokio::test]
async fn an_ipv6_server_is_verified_by_its_address() {
    let (address, server) = serve(1);
    // Send the connection to the local server, whose certificate lacks the IPv6 address.
    let tcp = tower::service_fn(move |_: Uri| async move {
        tokio::net::TcpStream::connect(address).await.map(hyper_util::rt::TokioIo::new)
    });
    let mut tls = trusting(address, AUTHORITY, None).tls(tcp).unwrap();
    let why = tls.call(Uri::from_static("https://[::1]")).await.err().unwrap().to_string();
    assert!(why.contains(r#"not valid for name "::1""#), "{why}");
    server.join().unwrap();
}

#[test]
fn a_rotated_token_is_reloaded_and_a_missing_one_is_kept() {
    let dir = TempDir::new();
    let path = file(&dir, "rotated", "one");
    let token = TokenFile::new(path.clone()).unwrap();
    let start = Instant::now();
    let at = |s: u64| token.header(start + Duration::from_secs(s));
    std::fs::write(&path, "two").unwrap();
    assert_eq!(at(1), "Bearer one");
    assert_eq!(at(60), "Bearer two");
    std::fs::write(&path, "bad\u{1}token").unwrap();
    assert_eq!(at(120), "Bearer two");
    std::fs::remove_file(&path).unwrap();
    assert_eq!(at(180), "Bearer two");
    assert!(TokenFile::new(path).is_err_and(|why| why.contains("No such file")));
}

#[test]
fn request_paths_are_appended_to_the_server_path() {
    let at = |base: &str, path| prepared_request(Access::new(base.parse().unwrap()), path).0;
    assert_eq!(at("https://a:1", "/api?x=1"), "https://a:1/api?x=1");
    assert_eq!(at("https://a:1/", "/api"), "https://a:1/api");
    assert_eq!(at("http://[fd00::1]:8/k8s/c/", "/api"), "http://[fd00::1]:8/k8s/c/api");
}

#[test]
fn invalid_credential_files_produce_specific_errors() {
    let mut pod = access(([127, 0, 0, 1], 1).into());
    pod.config.root_cert_file = Some("/none".into());
    let why = pod.tls_config().unwrap_err();
    assert!(why.starts_with("certificate authority file /none: No such file"), "{why}");
    assert!(certificates(b"x").unwrap_err().contains("contains no certificate"));
    assert!(private_key(AUTHORITY.as_bytes()).unwrap_err().contains("no usable key"));
    assert_eq!(
        bearer("a\nb").unwrap_err(),
        "the token contains bytes that are invalid in an HTTP header"
    );
}

/// An X.509 v1 certificate for [`SERVER_KEY`], from `openssl x509 -req` without extensions.
const VERSION_1: &str = "-----BEGIN CERTIFICATE-----
MIIBGjCBwQIUMwipGL/2XMTNf0Ul/bMWGICtlkgwCgYIKoZIzj0EAwIwDzENMAsG
A1UEAwwEd2VmdDAgFw0yNjEyMjYxMjIzNTlaGA8yMTI2MTIwMjEyMjM1OVowDzEN
MAsGA1UEAwwEd2VmdDBZMBMGByqGSM49AgEGCCqGSM49AwEHA0IABEHL7MXUUY0C
Yqi1mano0KrvQ/vx/Zj+eV+YDBsIvEolHp+nu6YDamOeImgNjfj7ICcuOLJPzEyP
soBtmnEv64MwCgYIKoZIzj0EAwIDSAAwRQIgGlnZQI8qQWc3wpFLXjwRV7A7KWR6
csJbvbf4MlEiePUCIQDqBSpsCyMgi/YSnNmsApwDfMt0EgST0pWXoJfo72N3ww==
-----END CERTIFICATE-----
";

#[tokio::test]
async fn a_version_1_client_certificate_is_accepted_but_a_wrong_key_is_not() {
    let (address, server) = serve(1);
    let with = |certificate: &str| {
        let chain = certificates(certificate.as_bytes()).unwrap();
        let identity = Some((chain, private_key(SERVER_KEY.as_bytes()).unwrap()));
        Access { identity, ..skipping_verification(address) }
    };
    assert!(with(VERSION_1).tls_config().unwrap().client_auth_cert_resolver.has_certs());
    assert_eq!(fetch_version(with(VERSION_1)).await, Ok("v1.30.0".to_owned()));
    server.join().unwrap();
    assert!(with(AUTHORITY).tls_config().unwrap_err().contains("KeyMismatch"));
}

#[test]
fn a_list_of_kubeconfig_files_is_merged_as_kubectl_does() {
    let (first, second) = (TempDir::new(), TempDir::new());
    let cluster = |server| format!("clusters: [{{name: c, cluster: {{server: '{server}'}}}}]\n");
    let context = "contexts: [{name: x, context: {cluster: c, user: u}}]\ncurrent-context: x\n";
    let user = "users: [{name: u, user: {tokenFile: token}}]\ncurrent-context: other\n";
    file(&second, "token", "sesame");
    let paths = [
        first.join("missing"),
        file(&first, "config", &(cluster("https://first") + context)),
        file(&second, "config", &(cluster("https://second") + user)),
    ];
    let read = |paths: &[PathBuf]| {
        crate::kubeconfig::read(std::path::Path::new(&std::env::join_paths(paths).unwrap()))
    };
    let merged = read(&paths).unwrap();
    assert_eq!(merged.config.cluster_url.host(), Some("first"));
    assert_eq!(merged.token_file.unwrap().header(Instant::now()), "Bearer sesame");
    let missing = read(&[first.join("a"), first.join("b")]);
    assert_eq!(missing.err().as_deref(), Some("none of these files exists"));
}

/// kube reads both from the process's environment, so two other tests run again in a child process.
#[test]
fn a_missing_trust_store_and_a_malformed_proxy_variable_are_harmless() {
    let empty = TempDir::new();
    let output = std::process::Command::new(std::env::current_exe().unwrap())
        .args(["the_server_certificate_must_match", "plain_http_needs_no_certificates"])
        .env("SSL_CERT_FILE", file(&empty, "none", ""))
        .env("SSL_CERT_DIR", empty.as_os_str())
        .env("HTTPS_PROXY", "not a URL")
        .output()
        .unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && report.contains(" 2 passed"), "{report}");
}

#[tokio::test]
async fn a_success_through_a_fallback_endpoint_does_not_confirm_the_configured_address() {
    let (endpoint, _server) = serve(3);
    // This socket reserves a port, and refuses connections because it does not listen.
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
    for (configured, name, expected) in [
        (endpoint, Some("other"), Reached::Never),
        (closed.local_addr().unwrap(), None, Reached::FallbackEndpoint),
        (endpoint, None, Reached::ConfiguredAddress),
    ] {
        let connectivity = Connectivity::new(&format!("https://{configured}"));
        connectivity.set_endpoints(&[endpoint]);
        let client = build_client(trusting(configured, AUTHORITY, name), &connectivity).unwrap();
        let result = client.apiserver_version().await;
        assert_eq!(connectivity.reached(), expected, "{result:?}");
    }
}

#[tokio::test]
async fn a_name_mismatch_at_a_fallback_endpoint_blames_the_configured_address() {
    let (endpoint, _server) = serve(1);
    // This socket reserves a port, and refuses connections because it does not listen.
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let configured = closed.local_addr().unwrap();
    let connectivity = Connectivity::new(&format!("https://{configured}"));
    connectivity.set_endpoints(&[endpoint]);
    let error = fetch_error(trusting(configured, AUTHORITY, Some("other")), &connectivity).await;
    assert_eq!(error.auth_problem(), Some(AuthProblem::FallbackNameMismatch), "{error}");
    let message = error.to_string();
    assert!(message.contains(&format!("; fallback endpoint {endpoint}: ")), "{message}");
    assert_eq!(message.matches("not valid for name").count(), 1, "{message}");
}

#[tokio::test]
async fn the_probe_verifies_the_certificate_if_it_has_the_ca_and_sends_no_token() {
    let (address, server) = serve(3);
    let dir = TempDir::new();
    let cluster = serde_json::json!({
        "server": format!("https://{address}"),
        "certificate-authority": file(&dir, "ca.crt", AUTHORITY),
    });
    let kubeconfig = serde_json::json!({
        "current-context": "t",
        "contexts": [{"name": "t", "context": {"cluster": "t", "user": "t"}}],
        "clusters": [{"name": "t", "cluster": cluster}],
        "users": [{"name": "t", "user": {"token": "secret"}}],
    });
    let path = file(&dir, "kubeconfig", &kubeconfig.to_string());
    let probe = async |kubeconfig: &str, server: &str| {
        let env = MapEnv::new([("KUBECONFIG", kubeconfig), ("KUBE_APISERVER", server)]);
        let config = Config::parse(&env, &Flags::new()).unwrap();
        let found = probe_server(&config.kubernetes).await.unwrap().unwrap();
        (found.lacks_ca, found.error)
    };
    let (path, unlisted) =
        (path.to_str().unwrap(), format!("https://localhost:{}", address.port()));
    assert_eq!(probe(path, "").await, (false, None));
    let error = probe(path, &unlisted).await.1.unwrap().to_string();
    assert!(error.contains("not valid for name"), "{error}");
    assert_eq!(probe("", &unlisted).await, (true, None));
    assert!(!server.join().unwrap().concat().contains("secret"));
}
