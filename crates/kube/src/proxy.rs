//! Whom kube-proxy takes for a pod. It serves its configuration on every node.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::{Duration, Instant};

use ipnet::IpNet;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use weft_proto::names::VETH_PREFIX;

/// Where its metrics are, unless told otherwise.
const PORT: u16 = 10249;
/// It is on this machine.
const PATIENCE: Duration = Duration::from_secs(2);
/// Much more than it has to say: while it is away, anybody may have the port.
const LARGEST: u64 = 256 << 10;
/// One that is updated is away for seconds. Who is silent for longer does not follow the services.
const STOPPED: Duration = Duration::from_secs(60);
/// Who is silent for so long does not just restart: there is no kube-proxy any more.
const GONE: Duration = Duration::from_secs(180);

/// What of its configuration decides whether pods reach services with their own address.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Settings {
    /// The ranges of `clusterCIDR`; none if it takes everybody for a pod, or does not go by ranges.
    pub pods: Vec<IpNet>,
    /// What hides pods behind their node, wherever their addresses are.
    pub hiding: Vec<Hiding>,
}

/// A setting by which pods reach services with their node's address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Hiding {
    /// `masqueradeAll`: nobody keeps his address.
    Everybody {
        /// The key that has it.
        under: &'static str,
    },
    /// A pod is who has an address of its Node's `podCIDR`: weft does not follow that.
    NodeCidr,
    /// A pod is who comes in by a bridge: each of weft's has an interface of its own.
    Bridge,
    /// A pod is who comes in by an interface with such a name, and weft's have others.
    Prefix(String),
}

/// What kube-proxy said last.
#[derive(Debug, Default)]
pub struct LastSettings {
    settings: Settings,
    /// It has answered in this life of the agent.
    answered: bool,
    /// When it was first asked, and last, without an answer since.
    silent: Option<(Instant, Instant)>,
}

impl LastSettings {
    /// Takes an answer of [`settings`], or that there was none; those that count now.
    pub fn update(&mut self, told: Option<Settings>, now: Instant) -> &Settings {
        if let Some(settings) = told {
            *self = Self { settings, answered: true, silent: None };
            return &self.settings;
        }
        self.silent = Some((self.silent.map_or(now, |(first, _)| first), now));
        if self.silence() >= GONE {
            self.settings = Settings::default();
        }
        &self.settings
    }

    /// There was a kube-proxy, and it does not answer any more.
    pub fn has_stopped(&self) -> bool {
        self.answered && self.silence() >= STOPPED
    }

    fn silence(&self) -> Duration {
        self.silent.map_or(Duration::ZERO, |(first, last)| last.saturating_duration_since(first))
    }
}

/// See [`Settings::pods`].
pub async fn pods() -> Option<Vec<IpNet>> {
    settings().await.map(|settings| settings.pods)
}

/// `None` if kube-proxy does not answer.
pub async fn settings() -> Option<Settings> {
    read(&tokio::time::timeout(PATIENCE, ask()).await.ok()?.ok()?)
}

async fn ask() -> io::Result<Vec<u8>> {
    // Where the cluster's first family is IPv6, it listens at `::1` alone.
    let mut stream = match TcpStream::connect((Ipv4Addr::LOCALHOST, PORT)).await {
        Ok(stream) => stream,
        Err(_) => TcpStream::connect((Ipv6Addr::LOCALHOST, PORT)).await?,
    };
    // By this version an answer is in one piece, and ends with its connection.
    stream.write_all(b"GET /configz HTTP/1.0\r\n\r\n").await?;
    let mut answer = Vec::new();
    stream.take(LARGEST).read_to_end(&mut answer).await?;
    Ok(answer)
}

/// In k3s there are the configurations of others, too.
fn read(answer: &[u8]) -> Option<Settings> {
    let (_, body) = std::str::from_utf8(answer).ok()?.split_once("\r\n\r\n")?;
    let all: Value = serde_json::from_str(body).ok()?;
    let config = all.get("kubeproxy.config.k8s.io")?;
    let local = member(config, "detectLocal");
    let (pods, mistaken) = match text(config, "detectLocalMode") {
        "" | "ClusterCIDR" => (ranges(config, local), None),
        "NodeCIDR" => (Vec::new(), Some(Hiding::NodeCidr)),
        "BridgeInterface" => (Vec::new(), Some(Hiding::Bridge)),
        "InterfaceNamePrefix" => {
            let prefix = local.map_or("", |local| text(local, "interfaceNamePrefix"));
            let other = !VETH_PREFIX.starts_with(prefix);
            (Vec::new(), other.then(|| Hiding::Prefix(prefix.to_owned())))
        }
        // One that is to come: nobody knows what it does.
        _ => (Vec::new(), None),
    };
    let hiding = everybody(config).into_iter().chain(mistaken).collect();
    Some(Settings { pods, hiding })
}

/// One text for both families, or a list.
fn ranges(config: &Value, local: Option<&Value>) -> Vec<IpNet> {
    let list = local.and_then(|local| member(local, "clusterCIDRs")).and_then(Value::as_array);
    let list = list.into_iter().flatten().filter_map(Value::as_str);
    let nets = list.chain([text(config, "clusterCIDR")]).flat_map(|nets| nets.split(','));
    nets.filter_map(|net| net.trim().parse().ok()).collect()
}

/// The mode nftables has its own setting, and the others share one. Some versions tell it where they
/// keep it, which is the same place for all modes.
fn everybody(config: &Value) -> Option<Hiding> {
    let under = if text(config, "mode") == "nftables" { "nftables" } else { "iptables" };
    let is_set = |group| {
        let set = member(config, group).and_then(|group| member(group, "masqueradeAll"));
        set.and_then(Value::as_bool) == Some(true)
    };
    (is_set(under) || is_set("linux")).then_some(Hiding::Everybody { under })
}

/// Nothing where it is not set.
fn text<'a>(object: &'a Value, name: &str) -> &'a str {
    member(object, name).and_then(Value::as_str).unwrap_or_default()
}

/// Whether names begin with a capital depends on its version.
fn member<'a>(object: &'a Value, name: &str) -> Option<&'a Value> {
    let mut members = object.as_object()?.iter();
    members.find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;
    use weft_testkit::Ns;

    #[test]
    fn it_is_heard_where_ipv6_is_the_first_family() {
        let heard = Ns::new("proxy").run(|| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.unwrap().block_on(async {
                let listener = TcpListener::bind((Ipv6Addr::LOCALHOST, PORT)).await.unwrap();
                tokio::spawn(async move {
                    let (mut stream, _) = listener.accept().await.unwrap();
                    let mut request = [0; 64];
                    assert!(stream.read(&mut request).await.unwrap() > 0);
                    let config = r#"{"kubeproxy.config.k8s.io":{"clusterCIDR":"fd00:42::/56"}}"#;
                    let answer = format!("HTTP/1.0 200 OK\r\n\r\n{config}");
                    stream.write_all(answer.as_bytes()).await.unwrap();
                });
                pods().await
            })
        });
        assert_eq!(heard, Some(vec!["fd00:42::/56".parse().unwrap()]));
    }

    #[test]
    fn a_kube_proxy_that_is_gone_says_nothing_any_more() {
        let start = Instant::now();
        let pods = vec!["10.42.0.0/16".parse().unwrap()];
        let (said, nothing) = (Settings { pods, hiding: Vec::new() }, Settings::default());
        let mut heard = LastSettings::default();
        assert_eq!(*heard.update(None, start), nothing, "there never was one");
        heard.update(None, start + GONE);
        assert!(!heard.has_stopped(), "something else may do its work");
        assert_eq!(*heard.update(Some(said.clone()), start), said);
        // It restarts, twice.
        let at = |s| start + Duration::from_secs(s);
        assert_eq!(*heard.update(None, at(10)), said);
        heard.update(None, at(69));
        assert!(!heard.has_stopped(), "it is updated");
        assert_eq!(*heard.update(None, at(180)), said);
        assert!(heard.has_stopped());
        assert_eq!(*heard.update(Some(said.clone()), at(185)), said);
        assert!(!heard.has_stopped());
        assert_eq!(*heard.update(None, at(200)), said);
        assert_eq!(*heard.update(None, at(380)), nothing);
        assert_eq!(*heard.update(Some(said.clone()), at(390)), said, "there is one again");
        heard.update(None, at(400));
        heard.update(None, at(100_000));
        assert!(heard.has_stopped(), "nobody knows whether something else does its work");
    }

    fn answer(config: &str) -> Settings {
        let text = format!(
            "HTTP/1.0 200 OK\r\nContent-Type: application/json\r\n\r\n\
             {{\"kubeletconfig\":{{\"ClusterCIDR\":\"10.1.0.0/16\"}},\
             \"kubeproxy.config.k8s.io\":{config}}}"
        );
        read(text.as_bytes()).unwrap()
    }

    #[test]
    fn every_version_names_its_ranges() {
        let both: Vec<IpNet> =
            ["10.42.0.0/16", "fd00:42::/56"].map(|net| net.parse().unwrap()).into();
        for config in [
            r#"{"ClusterCIDR":"10.42.0.0/16,fd00:42::/56","DetectLocalMode":""}"#,
            r#"{"DetectLocalMode":"ClusterCIDR","DetectLocal":{"ClusterCIDRs":["10.42.0.0/16","fd00:42::/56"]}}"#,
            r#"{"kind":"KubeProxyConfiguration","clusterCIDR":"10.42.0.0/16,fd00:42::/56",
                "detectLocalMode":"ClusterCIDR","detectLocal":{"bridgeInterface":""},
                "iptables":{"masqueradeAll":false},"mode":""}"#,
        ] {
            assert_eq!(answer(config), Settings { pods: both.clone(), hiding: vec![] }, "{config}");
        }
        assert_eq!(answer(r#"{"clusterCIDR":"","detectLocal":{}}"#), Settings::default());
        assert_eq!(read(b"HTTP/1.0 404 Not Found\r\n\r\n404 page not found"), None);
        assert_eq!(read(b"\xff"), None);
    }

    #[test]
    fn what_hides_pods_behind_their_node_is_known() {
        let hiding = |config: &str| {
            let mut found = answer(config).hiding;
            assert!(found.len() < 2, "{found:?}");
            found.pop()
        };
        let prefix = |prefix: &str| {
            hiding(&format!(
                r#"{{"detectLocalMode":"InterfaceNamePrefix","detectLocal":{{"interfaceNamePrefix":"{prefix}"}}}}"#
            ))
        };
        assert_eq!((prefix("weft"), prefix("we")), (None, None));
        assert_eq!(prefix("cali"), Some(Hiding::Prefix("cali".to_owned())));
        assert_eq!(prefix("weft0"), Some(Hiding::Prefix("weft0".to_owned())), "only some have it");
        // The range is not asked then.
        let mode = |mode: &str| {
            let told =
                answer(&format!(r#"{{"ClusterCIDR":"10.0.0.0/8","DetectLocalMode":"{mode}"}}"#));
            assert_eq!(told.pods, []);
            told.hiding
        };
        assert_eq!(mode("NodeCIDR"), [Hiding::NodeCidr]);
        assert_eq!(mode("BridgeInterface"), [Hiding::Bridge]);
        assert_eq!(mode("Unheard"), []);
        let (iptables, nftables) =
            (Hiding::Everybody { under: "iptables" }, Hiding::Everybody { under: "nftables" });
        for (config, expected) in [
            (r#"{"iptables":{"masqueradeAll":true}}"#, Some(&iptables)),
            (r#"{"mode":"ipvs","iptables":{"masqueradeAll":true}}"#, Some(&iptables)),
            (r#"{"Mode":"nftables","Linux":{"MasqueradeAll":true}}"#, Some(&nftables)),
            (r#"{"mode":"nftables","nftables":{"masqueradeAll":true}}"#, Some(&nftables)),
            (r#"{"mode":"nftables","iptables":{"masqueradeAll":true}}"#, None),
            (r#"{"mode":"iptables","nftables":{"masqueradeAll":true}}"#, None),
        ] {
            assert_eq!(hiding(config).as_ref(), expected, "{config}");
        }
    }
}
