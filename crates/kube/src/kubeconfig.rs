//! Reads the API server's address and the agent's credentials from a kubeconfig file.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use hyper::header::{AUTHORIZATION, HeaderName, HeaderValue};
use k8s_openapi::ByteString;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::access::{
    Access, AccessError, Credential, TokenFile, Trust, bearer, certificates, private_key,
};

/// A kubeconfig file. The agent ignores all fields that are not listed here.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct Kubeconfig {
    clusters: Option<Vec<NamedCluster>>,
    users: Option<Vec<NamedUser>>,
    contexts: Option<Vec<NamedContext>>,
    current_context: Option<String>,
}

#[derive(Debug, Deserialize)]
struct NamedCluster {
    name: String,
    cluster: Option<Cluster>,
}

#[derive(Debug, Deserialize)]
struct NamedUser {
    name: String,
    user: Option<User>,
}

#[derive(Debug, Deserialize)]
struct NamedContext {
    name: String,
    context: Option<Context>,
}

#[derive(Debug, Deserialize)]
struct Context {
    cluster: String,
    user: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct Cluster {
    server: Option<String>,
    insecure_skip_tls_verify: Option<bool>,
    certificate_authority: Option<PathBuf>,
    certificate_authority_data: Option<ByteString>,
    proxy_url: Option<String>,
    tls_server_name: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct User {
    username: Option<String>,
    password: Option<String>,
    token: Option<String>,
    #[serde(rename = "tokenFile")]
    token_file: Option<PathBuf>,
    client_certificate: Option<PathBuf>,
    client_certificate_data: Option<ByteString>,
    client_key: Option<PathBuf>,
    client_key_data: Option<ByteString>,
    #[serde(rename = "as")]
    acts_as: Option<String>,
    as_uid: Option<String>,
    as_groups: Option<Vec<String>>,
    as_user_extra: Option<BTreeMap<String, IgnoredAny>>,
    exec: Option<IgnoredAny>,
    auth_provider: Option<IgnoredAny>,
}

/// Omits all fields, to keep secrets out of messages.
impl std::fmt::Debug for User {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("User").finish_non_exhaustive()
    }
}

/// Returns the access settings of the current context. `path` is one file, or a colon-separated
/// list. As with kubectl, missing files in a list are skipped, and the first definition wins.
pub(crate) fn read(path: &Path) -> Result<Access, AccessError> {
    let paths: Vec<PathBuf> = std::env::split_paths(path).collect();
    if paths.len() == 1 || path.exists() {
        return resolve_context(load(path)?, path.parent().unwrap_or(Path::new("/")));
    }
    let existing: Vec<&PathBuf> = paths.iter().filter(|path| path.exists()).collect();
    if existing.is_empty() {
        return Err("none of these files exists".to_owned());
    }
    let mut merged = Kubeconfig::default();
    for path in existing {
        let file = load(path).map_err(|why| format!("{}: {why}", path.display()))?;
        merged.append(file, path.parent().unwrap_or(Path::new("/")));
    }
    resolve_context(merged, Path::new("/"))
}

impl Kubeconfig {
    /// Appends the entries of `other`, after resolving its paths against `dir`.
    fn append(&mut self, mut other: Self, dir: &Path) {
        let clusters = other.clusters.iter_mut().flatten().filter_map(|it| it.cluster.as_mut());
        let users = other.users.iter_mut().flatten().filter_map(|it| it.user.as_mut());
        let user_paths = users
            .flat_map(|it| [&mut it.token_file, &mut it.client_certificate, &mut it.client_key]);
        let paths = clusters.map(|it| &mut it.certificate_authority).chain(user_paths).flatten();
        for path in paths.filter(|path| !path.as_os_str().is_empty()) {
            *path = dir.join(&*path);
        }
        self.clusters.get_or_insert_default().extend(other.clusters.into_iter().flatten());
        self.users.get_or_insert_default().extend(other.users.into_iter().flatten());
        self.contexts.get_or_insert_default().extend(other.contexts.into_iter().flatten());
        self.current_context = non_blank(self.current_context.take()).or(other.current_context);
    }
}

fn load(path: &Path) -> Result<Kubeconfig, AccessError> {
    let text = std::fs::read_to_string(path).map_err(|e| e.to_string())?;
    let text = text.strip_prefix('\u{feff}').unwrap_or(&text);
    // The first line says what is wrong and where. The rest would quote the file, which contains
    // secrets.
    serde_saphyr::from_str(text)
        .map_err(|e| e.to_string().lines().next().unwrap_or_default().to_owned())
}

/// Builds the access settings of the current context. Relative paths are resolved against `dir`.
fn resolve_context(file: Kubeconfig, dir: &Path) -> Result<Access, AccessError> {
    let name = file.current_context.unwrap_or_default();
    if name.is_empty() {
        return Err("it has no current-context".to_owned());
    }
    let mut contexts = file.contexts.unwrap_or_default().into_iter();
    let context = contexts.find(|one| one.name == name).and_then(|one| one.context);
    let context = context.ok_or_else(|| format!("it has no context `{name}`"))?;
    let mut clusters = file.clusters.unwrap_or_default().into_iter();
    let cluster = clusters.find(|one| one.name == context.cluster).and_then(|one| one.cluster);
    let cluster = cluster.ok_or_else(|| format!("it has no cluster `{}`", context.cluster))?;
    // As with kubectl, a missing user means anonymous access.
    let mut users = file.users.unwrap_or_default().into_iter();
    let user = users.find(|one| Some(&one.name) == context.user.as_ref()).and_then(|one| one.user);

    let cluster_label = format!("cluster `{}`", context.cluster);
    let mut access =
        cluster_access(cluster, dir).map_err(|why| format!("{cluster_label}: {why}"))?;
    let user_label = format!("user `{}`", context.user.unwrap_or_default());
    apply_user(&mut access, user.unwrap_or_default(), dir)
        .map_err(|why| format!("{user_label}: {why}"))?;
    Ok(access)
}

fn cluster_access(cluster: Cluster, dir: &Path) -> Result<Access, AccessError> {
    let server = cluster.server.ok_or("it has no server")?;
    let url = server.parse().map_err(|e| format!("server `{server}` is not a valid URL: {e}"))?;
    let mut access = Access::new(url);
    if !matches!(access.url.scheme_str(), Some("https" | "http")) {
        return Err(format!("server `{server}` must start with https:// or http://"));
    }
    if cluster.proxy_url.is_some_and(|url| !url.is_empty()) {
        return Err("proxy-url is not supported: the agent always connects directly".into());
    }
    let authority =
        load_inline_or_file(cluster.certificate_authority_data, cluster.certificate_authority, dir);
    let authority = authority.map_err(|why| format!("certificate-authority: {why}"))?;
    if cluster.insecure_skip_tls_verify == Some(true) {
        access.trust = Trust::SkipVerify;
    } else if let Some(pem) = authority {
        let roots = certificates(&pem).map_err(|why| format!("certificate-authority: {why}"))?;
        access.trust = Trust::Roots(roots);
    }
    if let Some(name) = cluster.tls_server_name.filter(|name| !name.is_empty()) {
        let parsed = name.clone().try_into();
        let parsed = parsed.map_err(|e| format!("tls-server-name `{name}`: {e}"))?;
        access.server_name = Some(parsed);
    }
    Ok(access)
}

fn apply_user(access: &mut Access, user: User, dir: &Path) -> Result<(), AccessError> {
    for (field, given) in [
        ("exec", user.exec.is_some()),
        ("auth-provider", user.auth_provider.is_some()),
        ("as-user-extra", user.as_user_extra.is_some_and(|extra| !extra.is_empty())),
    ] {
        if given {
            return Err(format!(
                "`{field}` is not supported: use a token, a tokenFile or a client certificate"
            ));
        }
    }
    let chain = load_inline_or_file(user.client_certificate_data, user.client_certificate, dir)
        .map_err(|why| format!("client-certificate: {why}"))?;
    let key = load_inline_or_file(user.client_key_data, user.client_key, dir)
        .map_err(|why| format!("client-key: {why}"))?;
    access.identity = match (chain, key) {
        (None, None) => None,
        (Some(_), None) => return Err("it has a client-certificate and no client-key".into()),
        (None, Some(_)) => return Err("it has a client-key and no client-certificate".into()),
        (Some(chain), Some(key)) => Some((
            certificates(&chain).map_err(|why| format!("client-certificate: {why}"))?,
            private_key(&key).map_err(|why| format!("client-key: {why}"))?,
        )),
    };
    let token = non_blank(user.token).map(|token| bearer(&token)).transpose()?;
    let file = user.token_file.filter(|path| !path.as_os_str().is_empty());
    access.credential = match (non_blank(user.username), user.password, token, file) {
        (Some(name), Some(password), ..) => Credential::Header(basic_auth(&name, &password)?),
        // The token file takes precedence because it is rotated. The inline token dates from when
        // the kubeconfig was written.
        (_, _, token, Some(path)) => {
            Credential::File(TokenFile::with_fallback(dir.join(path), token)?)
        }
        (_, _, Some(token), None) => Credential::Header(token),
        _ => Credential::None,
    };
    let users = non_blank(user.acts_as).into_iter().map(|name| ("impersonate-user", name));
    let uids = non_blank(user.as_uid).into_iter().map(|uid| ("impersonate-uid", uid));
    let groups = user.as_groups.into_iter().flatten().map(|group| ("impersonate-group", group));
    for (name, value) in users.chain(uids).chain(groups) {
        let value = HeaderValue::try_from(&value).map_err(|_| {
            format!("cannot impersonate `{value}`: it is not a valid HTTP header value")
        })?;
        access.headers.push((HeaderName::from_static(name), value));
    }
    Ok(())
}

/// Treats a blank string as unset, because tools that write kubeconfigs leave unset fields empty.
fn non_blank(text: Option<String>) -> Option<String> {
    text.filter(|text| !text.trim().is_empty())
}

fn load_inline_or_file(
    data: Option<ByteString>,
    path: Option<PathBuf>,
    dir: &Path,
) -> Result<Option<Vec<u8>>, AccessError> {
    match (data, path) {
        (Some(ByteString(bytes)), _) if !bytes.is_empty() => Ok(Some(bytes)),
        (_, Some(path)) if !path.as_os_str().is_empty() => {
            let path = dir.join(path);
            std::fs::read(&path).map(Some).map_err(|e| format!("{}: {e}", path.display()))
        }
        _ => Ok(None),
    }
}

/// Builds the header value for `Authorization: Basic …`.
fn basic_auth(name: &str, password: &str) -> Result<HeaderValue, AccessError> {
    let both = ByteString(format!("{name}:{password}").into_bytes());
    let text = serde_json::to_value(both).map_err(|e| e.to_string())?;
    let mut value =
        HeaderValue::try_from(format!("Basic {}", text.as_str().unwrap_or_default()))
            .map_err(|_| format!("the password is not valid in the {AUTHORIZATION} header"))?;
    value.set_sensitive(true);
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use weft_testkit::TempDir;

    fn access_for(user: &str, cluster: &str) -> Result<Access, AccessError> {
        let text = format!(
            "apiVersion: v1\nkind: Config\npreferences: {{}}\ncurrent-context: c\n\
             clusters: [{{name: k, cluster: {{server: \"https://a:1/k8s\", {cluster}}}}}]\n\
             users: [{{name: u, user: {{{user}}}}}]\n\
             contexts: [{{name: x}}, {{name: c, context: {{cluster: k, user: u, namespace: n}}}}]\n",
        );
        resolve_context(serde_saphyr::from_str(&text).unwrap(), Path::new("/dir"))
    }

    fn prepared_request(access: &Access) -> (String, Vec<(String, String)>) {
        let mut uri = "/version?x=1".parse().unwrap();
        let mut headers = hyper::HeaderMap::new();
        access.prepare(&mut uri, &mut headers).unwrap();
        let text = |v: &HeaderValue| v.to_str().unwrap().to_owned();
        (uri.to_string(), headers.iter().map(|(k, v)| (k.to_string(), text(v))).collect())
    }

    #[test]
    fn requests_use_the_configured_url_and_credentials() {
        let of = |user: &str| prepared_request(&access_for(user, "").unwrap());
        let header = |value: &str| vec![("authorization".to_owned(), value.to_owned())];
        assert_eq!(of("token: t"), ("https://a:1/k8s/version?x=1".into(), header("Bearer t")));
        assert_eq!(of("username: a, password: b").1, header("Basic YTpi"));
        assert_eq!(of("").1, vec![]);
        let acting = of("token: t, as: bob, as-groups: [x, y], as-uid: \"7\"").1;
        let groups = acting.iter().filter(|(name, _)| name == "impersonate-group").count();
        assert_eq!((acting.len(), groups), (5, 2));
        let skipped = access_for("", "insecure-skip-tls-verify: true").unwrap();
        assert!(matches!(skipped.trust, Trust::SkipVerify));
        assert!(matches!(access_for("", "").unwrap().trust, Trust::System));
    }

    /// Matches kubectl, and matters on a node whose token expires.
    #[test]
    fn token_file_takes_precedence_over_the_inline_token() {
        let dir = TempDir::new();
        let path = dir.join("token");
        std::fs::write(&path, "new\n").unwrap();
        let file = format!("tokenFile: {}", path.display());
        let of = |user: &str| {
            prepared_request(&access_for(user, "").unwrap()).1.first().map(|(_, v)| v.clone())
        };
        assert_eq!(of(&format!("token: old, {file}")).as_deref(), Some("Bearer new"));
        for empty in ["token: \"\"", "username: \"\", password: \"\", as: \"\", as-user-extra: {}"]
        {
            assert_eq!(of(&format!("{empty}, {file}")).as_deref(), Some("Bearer new"));
        }
        assert_eq!(of("token: \"\", tokenFile: \"\""), None);
        // The file may be created later.
        std::fs::remove_file(&path).unwrap();
        assert_eq!(of(&format!("token: old, {file}")).as_deref(), Some("Bearer old"));
    }

    #[test]
    fn errors_name_the_invalid_or_unsupported_field() {
        let why = |user: &str, cluster: &str| access_for(user, cluster).err().unwrap();
        for field in ["exec: {command: x}", "auth-provider: {name: oidc}"] {
            let text = why(field, "");
            assert!(text.starts_with("user `u`: `"), "{text}");
            assert!(text.contains("not supported: use a token"), "{text}");
        }
        assert!(why("tokenFile: none", "").contains("/dir/none: No such file"));
        assert!(why("client-key: /k", "").contains("client-key: /k: No such file"));
        assert!(why("client-key-data: YQ==", "").contains("and no client-certificate"));
        assert!(why("", "certificate-authority-data: YQ==").contains("contains no certificate"));
        assert!(why("", "proxy-url: \"http://p\"").contains("proxy-url is not supported"));
        let none = |text: &str| {
            resolve_context(serde_saphyr::from_str(text).unwrap(), Path::new("/")).err().unwrap()
        };
        assert_eq!(none("clusters: null"), "it has no current-context");
        assert_eq!(none("current-context: c"), "it has no context `c`");
        let lost = "current-context: c\ncontexts: [{name: c, context: {cluster: k}}]";
        assert_eq!(none(lost), "it has no cluster `k`");
    }
}
