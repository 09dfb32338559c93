//! Runs the real kube-proxy in iptables mode on every node of a cluster.

use std::net::IpAddr;

use anyhow::Result;
use weft_tests::apiserver::objects;
use weft_tests::kubernetes::binaries::Binaries;
use weft_tests::kubernetes::process::Process;
use weft_tests::{ApiServer, Cluster, WAIT_TIMEOUT, wait_until};

/// The kube-proxies of a cluster and their own API server. They run until this is dropped.
pub(crate) struct KubeProxies {
    _processes: Vec<Process>,
    _api: ApiServer,
}

impl KubeProxies {
    /// Starts the proxies with the Services that `put_services` creates. Returns when every node has a
    /// rule for `service_ip`.
    pub(crate) fn start(
        cluster: &Cluster,
        pod_cidr: &str,
        service_ip: IpAddr,
        put_services: impl FnOnce(&ApiServer) -> Result<()>,
    ) -> Result<Self> {
        let address = (cluster.plan.gateway, 0).into();
        let api = ApiServer::builder().netns(&cluster.underlay()).address(address).start()?;
        put_services(&api)?;
        let kubeconfig = cluster.directory().join("kube-proxy.conf");
        api.write_kubeconfig(&kubeconfig)?;
        let mut processes = Vec::new();
        for node in cluster.nodes() {
            let name = &node.plan.name;
            api.put(&objects::node(name, node.plan.address))?;
            let argv = [
                Binaries::all()?.path("kube-proxy").display().to_string(),
                format!("--kubeconfig={}", kubeconfig.display()),
                format!("--hostname-override={name}"),
                format!("--cluster-cidr={pod_cidr}"),
                "--conntrack-max-per-core=0".to_owned(),
                "--iptables-sync-period=1h".to_owned(),
            ];
            let log = cluster.directory().join(format!("kube-proxy-{name}.log"));
            processes.push(Process::start(Some(&node.netns()), &log, &argv, &[])?);
            wait_until("kube-proxy's rules", 4 * WAIT_TIMEOUT, || {
                let rules = node.exec(&["iptables", "-t", "nat", "-S", "KUBE-SERVICES"])?;
                Ok(rules.contains(&service_ip.to_string()))
            })?;
        }
        Ok(Self { _processes: processes, _api: api })
    }
}
