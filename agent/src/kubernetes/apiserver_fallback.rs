//! Services do not work on this node. The API server answers, but not at the address of its
//! service: that one is made as those of all services are, so pods here probably reach none of
//! them, and so no DNS. Or kube-proxy has stopped, as it seems.

use std::net::SocketAddr;
use std::time::Duration;

use weft_proto::api::{Condition, Health, Reason};

use weft_config::Kubernetes;

/// Tries of that address must have failed for so long. There is one every half minute or so, and
/// kube-proxy may start later than the agent.
const PATIENCE: Duration = Duration::from_secs(90);
/// Of the API server's service. What has another port is a server that somebody named by hand.
const PORT: u16 = 443;
const HINT: &str = "services are kube-proxy's work: see that it runs on this node (`kubectl -n \
                    kube-system get pod -o wide`; on k3s it is a part of k3s), and read its log";

/// `via`: the endpoint that answers in place of the configured address, and for how long tries of
/// that address have failed.
pub(crate) fn silent(
    config: &Kubernetes,
    via: Option<(SocketAddr, Duration)>,
) -> Option<Condition> {
    let (endpoint, _) = via.filter(|(_, failed)| *failed >= PATIENCE)?;
    let service = service(config)?;
    Some(Condition::new(
        Health::Degraded,
        Reason::ServiceSilent,
        format!(
            "the API server answers at {endpoint}, but not at {service}, the address of its service: \
             pods on this node probably reach no service, and so no DNS"
        ),
        HINT,
    ))
}

/// What its rules say gets older and older, unless something else does its work, or it only listens
/// elsewhere now. Only people know that.
pub(crate) fn proxy_silent() -> Condition {
    Condition::new(
        Health::Degraded,
        Reason::KubeProxySilent,
        "kube-proxy does not answer at 127.0.0.1:10249 any more: if it has stopped, services on this \
         node lead to pods that are gone, and not to new ones",
        format!(
            "{HINT}. If it has another metricsBindAddress now, or something else does its work, all is \
             well: restart the agent, and this ends"
        ),
    )
}

/// The address of the API server's service, if that is what the agent was given.
fn service(config: &Kubernetes) -> Option<SocketAddr> {
    service_address(config).filter(|_| config.server.is_none() && config.kubeconfig.is_none())
}

/// The same as the kubelet tells it, whatever else the agent was given.
pub(crate) fn service_address(config: &Kubernetes) -> Option<SocketAddr> {
    let host = config.service_host.as_deref().filter(|_| config.service_port == PORT)?;
    Some(SocketAddr::new(host.parse().ok()?, PORT))
}

#[cfg(test)]
mod tests {
    use super::*;
    use weft_config::{Config, Flags, MapEnv};

    fn config(more: &[(&str, &str)]) -> Kubernetes {
        let host = ("KUBERNETES_SERVICE_HOST", "10.96.0.1");
        let env = MapEnv::new([host].into_iter().chain(more.iter().copied()));
        Config::parse(&env, &Flags::new()).unwrap().kubernetes
    }

    fn via(seconds: u64) -> Option<(SocketAddr, Duration)> {
        Some((SocketAddr::from(([192, 0, 2, 1], 6443)), Duration::from_secs(seconds)))
    }

    #[test]
    fn a_service_address_that_stays_silent_is_told() {
        let config = config(&[]);
        assert_eq!(silent(&config, None), None);
        assert_eq!(silent(&config, via(89)), None, "kube-proxy may be starting");
        let told = silent(&config, via(90)).unwrap();
        assert_eq!((told.health, &told.reason), (Health::Degraded, &Reason::ServiceSilent));
        assert!(told.message.contains("192.0.2.1:6443"), "{}", told.message);
        assert!(told.message.contains("10.96.0.1:443"), "{}", told.message);
    }

    #[test]
    fn who_was_given_another_address_knows_nothing_of_services() {
        for more in [
            ("KUBE_APISERVER", "https://192.0.2.9:6443"),
            ("KUBECONFIG", "/k"),
            ("KUBERNETES_SERVICE_PORT", "6443"),
            ("KUBERNETES_SERVICE_HOST", "api.example.org"),
        ] {
            assert_eq!(silent(&config(&[more]), via(1000)), None, "{more:?}");
        }
    }
}
