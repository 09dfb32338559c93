//! What happens to machines and to their Kubernetes cluster, apart from replacements.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use ipnet::IpNet;
use weft_proto::api::{Health, Reason};
use weft_tests::apiserver::{ApiServer, Backup, objects};
use weft_tests::conditions::{CONDITION_TIMEOUT, find_condition};
use weft_tests::{Pod, Result, wait_until};

use super::NEW_MACHINE;
use super::fleet::{Fleet, HEALING_TIMEOUT};
use crate::moved_machines::{start_other_api_server, wait_origin_recorded};

/// How long after its start an agent reaches the API server, as when kube-proxy is still starting.
const API_DELAY: Duration = Duration::from_secs(5);
/// Drops the mesh's packets in both directions.
pub(super) const BLOCK_MESH: &str = "table ip apart { chain out { type filter hook output priority 0; \
    udp dport 6783 drop; udp sport 6783 drop; }; }";

impl Fleet {
    /// Reboots a machine under a new name, and deletes its former Node.
    pub(super) fn rename(&mut self, number: usize) -> Result {
        self.power_off(number)?;
        self.cluster.api()?.delete("nodes", "", &self.cluster.node(number).plan.name)?;
        let name = self.new_name(number);
        let node = self.cluster.node_mut(number);
        node.spec_mut().name.clone_from(&name);
        node.plan.name = name;
        self.boot(number)
    }

    /// Replaces a machine with a clone of the running machine `original`, under a new name.
    pub(super) fn clone_machine(&mut self, number: usize, original: usize) -> Result {
        self.install(number, NEW_MACHINE)?;
        self.cluster.node(number).copy_state(self.cluster.node(original))?;
        self.boot(number)
    }

    /// Starts the agents of machines that are off or reset. The kubelets start pods at once, but the
    /// agents reach the API server only after [`API_DELAY`].
    pub(super) fn boot_before_api_server(&mut self, numbers: &[usize]) -> Result {
        let port = self.cluster.api()?.address().port();
        let late = format!(
            "table ip late {{ chain out {{ type filter hook output priority 0; \
             tcp dport {port} drop; }}; }}"
        );
        for number in numbers {
            self.cluster.node(*number).exec(&["nft", &late])?;
            self.boot(*number)?;
        }
        self.start_pods_for(API_DELAY, 2)?;
        let nodes = numbers.iter().map(|number| self.cluster.node(*number));
        nodes.into_iter().try_for_each(|node| node.exec(&["nft", "delete table ip late"]).map(drop))
    }

    /// Keeps starting pods for a while, up to `limit` on each machine.
    pub(super) fn start_pods_for(&mut self, duration: Duration, limit: usize) -> Result {
        let end = Instant::now() + duration;
        while Instant::now() < end {
            self.start_pods(limit)?;
            std::thread::sleep(Duration::from_millis(500));
        }
        Ok(())
    }

    /// Restores etcd. The kubelets register their Nodes again, and the operator deletes those of the
    /// machines that no longer exist.
    pub(super) fn restore_etcd(&mut self, backup: Backup) -> Result {
        self.cluster.api()?.stop()?;
        self.cluster.api()?.restore(backup);
        self.delete_other_nodes(self.cluster.api()?, &self.running_names())?;
        self.pods.keys().try_for_each(|number| self.register(*number))?;
        self.cluster.api_mut()?.resume()
    }

    fn running_names(&self) -> Vec<String> {
        self.pods.keys().map(|number| self.cluster.node(*number).plan.name.clone()).collect()
    }

    fn delete_other_nodes(&self, api: &ApiServer, kept: &[String]) -> Result {
        for node in api.list("nodes", "")? {
            let name = node["metadata"]["name"].as_str().context("no name")?;
            if !kept.iter().any(|kept| kept == name) {
                api.delete("nodes", "", name)?;
            }
        }
        Ok(())
    }

    /// Adds the address of a running node to the copy's contacts, unless they already include one. The
    /// contacts are the voters, so a copy on the machine of the only voter would never meet the original.
    fn ensure_running_contact(&self, copy: &ApiServer) -> Result {
        let address = |number: &usize| self.cluster.node(*number).plan.address.to_string();
        let running: Vec<String> = self.pods.keys().map(address).collect();
        copy.edit("configmaps", "kube-system", "weft", |record| {
            let contacts = record["data"]["contacts"].as_str().unwrap_or_default();
            if !contacts.split(' ').any(|contact| running.iter().any(|it| it == contact)) {
                record["data"]["contacts"] = format!("{contacts} {}", running[0]).into();
            }
        })
        .map(drop)
    }

    /// Uses a machine for a restore drill: it runs a copy of the cluster from an etcd backup, starts a
    /// pod there, and then meets the original. Afterward, the machine is installed again as a node.
    pub(super) fn run_restored_copy(&mut self, number: usize) -> Result {
        let backup = self.cluster.api()?.backup();
        self.install(number, NEW_MACHINE)?;
        self.wait_healthy()?;
        let (api, kubeconfig) = start_other_api_server(&self.cluster)?;
        api.restore(backup);
        self.delete_other_nodes(&api, &[])?;
        self.ensure_running_contact(&api)?;
        let copy = self.cluster.node_mut(number);
        api.put(&objects::node(&copy.plan.name, copy.plan.address))?;
        api.put(&objects::endpoints(api.address()))?;
        copy.exec(&["nft", BLOCK_MESH])?;
        copy.spec_mut().env.push(("KUBECONFIG".to_owned(), kubeconfig));
        copy.start()?;
        copy.spec_mut().env.pop();
        copy.wait_ready(HEALING_TIMEOUT)?;
        let pod = copy.add_pod()?;
        let position = copy.status()?.consensus.applied;
        copy.exec(&["nft", "delete table ip apart"])?;

        let mut has_followed = false;
        wait_until("a node of the original to meet the copy", HEALING_TIMEOUT, || {
            let statuses = self.pods.keys().map(|number| self.cluster.node(*number).status());
            let statuses = statuses.collect::<Result<Vec<_>>>()?;
            has_followed = statuses.iter().any(|it| it.consensus.applied.abs_diff(position) < 1000);
            let mut notes =
                statuses.iter().filter_map(|it| find_condition(it, &Reason::LedgerDiffers));
            let warning =
                find_condition(&self.cluster.node(number).status()?, &Reason::LedgerDiffers);
            Ok(has_followed
                || notes.any(|note| note.health == Health::Ok)
                    && warning.is_some_and(|it| it.health == Health::Broken))
        })
        .with_context(|| self.describe())?;
        ensure!(!has_followed, "the original follows the copy's ledger: {}", self.describe());
        self.start_pods(2)?;
        self.cluster.power_cut(number, &[pod.netns()])?;
        self.register(number)?;
        self.replace(number, NEW_MACHINE)
    }

    /// Runs `kubeadm reset` on all machines, and creates a cluster with another pod CIDR on them,
    /// without a reboot.
    pub(super) fn move_to_new_cluster(&mut self, range: IpNet) -> Result {
        self.stop_pings(|_| true)?;
        let numbers: Vec<usize> = self.pods.keys().copied().collect();
        for number in &numbers {
            wait_origin_recorded(self.cluster.node(*number))?;
            for pod in self.pods.remove(number).into_iter().flatten() {
                pod.detach()?.ok("DEL")?;
            }
            self.cluster.node_mut(*number).terminate()?;
            self.cluster.node_mut(*number).spec_mut().range = range.to_string();
        }
        let (new, _) = start_other_api_server(&self.cluster)?;
        new.put(&objects::endpoints(self.cluster.api()?.address()))?;
        self.restore_etcd(new.backup())?;
        let old = std::mem::take(&mut self.id);
        self.boot_before_api_server(&numbers)?;
        self.wait_healthy_while(|fleet| {
            let mut addresses = fleet.pods.values().flatten().map(Pod::address);
            let stale = addresses.find(|address| !range.contains(address));
            stale.map_or(Ok(()), |at| Err(anyhow::anyhow!("a pod has {at}, of the old cluster")))
        })?;
        wait_until("the new cluster to be recorded", CONDITION_TIMEOUT, || {
            self.id = self.record()?["cluster"].as_str().context("none")?.to_owned();
            Ok(self.id != old)
        })?;
        self.wait_voters_recorded()
    }
}
