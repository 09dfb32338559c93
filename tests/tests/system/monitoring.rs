//! Alerts, recording rules and dashboard, in a real Prometheus that scrapes real agents. Each alert
//! is made to fire by the fault that it is for. Only the times in the rules are shortened.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use weft_lab::netns::Netns;
use weft_tests::conditions::{SOON, wait_well};
use weft_tests::{Cluster, Result, manifest, wait_until};

use crate::detours::cut;

const ADDRESS: &str = "127.0.0.1:9090";

/// `10m` as a duration that is `times` shorter.
fn shorter(duration: &str, times: u64) -> Result<String> {
    let (number, unit) = duration.split_at(duration.len() - 1);
    let seconds = [("m", 60), ("h", 3600), ("d", 86_400)].iter().find(|(name, _)| *name == unit);
    Ok(format!("{}ms", number.parse::<u64>()? * seconds.context("no unit")?.1 * 1000 / times))
}

/// The rules, with a second for each minute that they look back, and still less patience.
fn hurried(mut rules: Value) -> Result<Value> {
    for group in rules["groups"].as_array_mut().context("no groups")? {
        for rule in group["rules"].as_array_mut().context("no rules")? {
            let mut parts = rule["expr"].as_str().context("no expr")?.split('[');
            let mut expr = parts.next().unwrap_or_default().to_owned();
            for part in parts {
                let (range, rest) = part.split_once(']').context("an open range")?;
                let range: Result<Vec<_>> = range.split(':').map(|it| shorter(it, 60)).collect();
                expr.push_str(&format!("[{}]{rest}", range?.join(":")));
            }
            rule["expr"] = expr.into();
            if let Some(wait) = rule["for"].as_str() {
                rule["for"] = shorter(wait, 600)?.into();
            }
        }
    }
    Ok(rules)
}

/// The `alert` or `record` of every rule that has one.
fn names(rules: &Value, kind: &str) -> BTreeSet<String> {
    let all = each(&rules["groups"]).flat_map(|group| each(&group["rules"]));
    all.filter_map(|rule| rule[kind].as_str()).map(str::to_owned).collect()
}

fn each(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// One on the underlay of a cluster.
struct Prometheus {
    process: Child,
    netns: Netns,
}

impl Prometheus {
    fn start(cluster: &Cluster, rules: &Value) -> Result<Self> {
        let (netns, home) = (cluster.underlay(), cluster.directory());
        let targets: Vec<_> = (1..=cluster.nodes().len()).map(|n| instance(cluster, n)).collect();
        let config = json!({
            "global": { "scrape_interval": "500ms", "evaluation_interval": "500ms" },
            "rule_files": ["rules.json"],
            "scrape_configs": [{ "job_name": "weft", "static_configs": [{ "targets": targets }] }],
        });
        std::fs::write(home.join("prometheus.json"), config.to_string())?;
        std::fs::write(home.join("rules.json"), hurried(rules.clone())?.to_string())?;
        netns.ip("link set lo up\n")?;
        let mut command = Command::new(manifest::path("tests/prometheus"));
        command.current_dir(home).stdin(Stdio::null()).args([
            "prometheus",
            "--config.file=prometheus.json",
            "--storage.tsdb.path=prometheus",
            "--log.level=error",
            &format!("--web.listen-address={ADDRESS}"),
        ]);
        Ok(Self { process: netns.run(|| command.spawn())??, netns })
    }

    fn get(&self, path: &str) -> Result<Value> {
        let mut stream = self.netns.run(|| TcpStream::connect(ADDRESS))??;
        stream.set_read_timeout(Some(SOON))?;
        stream.write_all(format!("GET /api/v1/{path} HTTP/1.0\r\n\r\n").as_bytes())?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        let mut body: Value =
            serde_json::from_str(answer.split_once("\r\n\r\n").context("no body")?.1)?;
        ensure!(body["status"] == "success", "{body}");
        Ok(body["data"].take())
    }

    /// Waits until an expression has a result that is a number.
    fn wait(&self, expr: &str) -> Result {
        let encoded: String = expr.bytes().map(|byte| format!("%{byte:02x}")).collect();
        let found = wait_until(expr, SOON, || {
            let data = self.get(&format!("query?query={encoded}"))?;
            let found = each(&data["result"]).any(|sample| sample["value"][1] != "NaN");
            // Prometheus has work of its own.
            std::thread::sleep(Duration::from_millis(if found { 0 } else { 200 }));
            Ok(found)
        });
        found.map(drop)
    }

    /// Waits until an alert fires, with a link to this page.
    fn wait_alert(&self, name: &str, instance: Option<&String>, page: &str) -> Result {
        let waited = wait_until(&format!("{name} to fire"), SOON, || {
            std::thread::sleep(Duration::from_millis(100));
            let alerts = self.get("alerts")?;
            let found = each(&alerts["alerts"]).find(|alert| {
                alert["labels"]["alertname"] == name
                    && alert["state"] == "firing"
                    && instance.is_none_or(|instance| alert["labels"]["instance"] == *instance)
            });
            let notes = &found.with_context(|| format!("there is only {alerts}"))?["annotations"];
            ensure!(notes["runbook_url"] == format!("docs/{page}"), "{notes}");
            ensure!(!notes.to_string().contains("error expanding"), "{notes}");
            Ok(true)
        });
        waited.map(|took| println!("{name} after {took:.1?}"))
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn instance(cluster: &Cluster, number: usize) -> String {
    format!("{}:6782", cluster.node(number).plan.address)
}

#[test]
fn each_alert_fires_for_its_fault_and_each_panel_has_data() -> Result {
    // This also fetches Prometheus, which it could not do from the underlay.
    let mut check = Command::new(manifest::path("tests/prometheus"));
    let check = check.args(["promtool", "check", "rules", "--lint-fatal"]);
    let checked = check.arg(manifest::path("deploy/alerts.yaml")).output()?;
    ensure!(checked.status.success(), "{checked:?}");
    let rules = manifest::documents("deploy/alerts.yaml")?.remove(0);
    let mut cluster = Cluster::builder().nodes(6).range("10.32.0.0/26").kubernetes().start()?;
    let prometheus = Prometheus::start(&cluster, &rules)?;
    wait_well(cluster.nodes())?;
    prometheus.wait("count(weft_health == 0) == 6 and absent(ALERTS)")?;

    let pods = cluster.add_pods_on(&[1, 2])?;
    cluster.assert_reachable(&pods)?;
    prometheus.wait("cluster:weft_cni_add_seconds:p99_rate5m")?;
    // With the nodes' own and those of the pods, 58 of 62.
    for number in 0..50 {
        wait_until("an address", SOON, || {
            Ok(cluster
                .node(1)
                .request("POST", &format!("/ip/filler{number}"), b"")?
                .text()
                .contains("/26"))
        })?;
    }
    let instances: Vec<String> = (1..=6).map(|number| instance(&cluster, number)).collect();
    let mut fired = BTreeSet::new();
    let mut fires = |alert: &str, node: Option<usize>, page: &str| {
        fired.insert(alert.to_owned());
        prometheus.wait_alert(alert, node.map(|number| &instances[number - 1]), page)
    };
    fires("WeftAddressesNearlyUsedUp", None, "conditions.md#addresseslow")?;
    cluster.node_mut(6).kill9()?;
    fires("WeftAgentDown", Some(6), "conditions.md#agentsilent")?;
    cluster.node_mut(2).spec_mut().env.push(("IPALLOC_RANGE".into(), "10.64.0.0/26".into()));
    cluster.node_mut(2).restart()?;
    fires("WeftDegraded", Some(2), "conditions.md#rangeignored")?;
    let wall =
        "table inet other { chain wall { type filter hook forward priority 5; policy drop; }; }";
    cluster.node(4).exec(&["nft", wall])?;
    fires("WeftPodsCutOff", Some(4), "conditions.md#forwarddrop")?;
    cluster.node(4).exec(&["nft", "delete table inet other"])?;
    cut(&cluster, &[(1, 2, "udp dport 6784")])?;

    // It comes back unable to install its plugin. Encryption is for the panel that counts it.
    let worse = [("CNI_BIN_DIR", "/proc/nowhere"), ("ENCRYPTION", "prefer")];
    cluster
        .node_mut(5)
        .spec_mut()
        .env
        .extend(worse.map(|(name, value)| (name.into(), value.into())));
    let uptime = format!("weft_uptime_seconds{{instance=\"{}\"}}", instances[4]);
    for restarts in 1..=3 {
        prometheus.wait(&format!("{uptime} >= 2"))?;
        cluster.node_mut(5).start()?;
        prometheus.wait(&format!("resets({uptime}[5m]) >= {restarts}"))?;
    }
    fires("WeftAgentRestarts", Some(5), "conditions.md#agentsilent")?;
    fires("WeftBroken", Some(5), "conditions.md#cniinstall")?;
    fires("WeftDetour", Some(1), "conditions.md#detour")?;
    fires("WeftPeerDead", None, "conditions.md#peerdead")?;
    // The faults before have cost probes, too.
    let lost = format!("ALERTS{{alertname=\"WeftPacketsLost\", instance=\"{}\"}}", instances[2]);
    prometheus.wait(&format!("absent({lost})"))?;
    // On all paths to a node, so that no detour helps.
    cut(&cluster, &[1, 2, 4, 5].map(|from| (from, 3, "udp dport 6784 numgen random mod 10 < 2")))?;
    fires("WeftPacketsLost", Some(3), "troubleshooting.md#all-works-but-slowly")?;
    ensure!(fired == names(&rules, "alert"), "each alert needs a fault here");

    let dashboard: Value = serde_json::from_str(&manifest::read("deploy/dashboard.json")?)?;
    let targets = each(&dashboard["panels"]).flat_map(|panel| each(&panel["targets"]));
    let panels: Vec<&str> = targets.filter_map(|target| target["expr"].as_str()).collect();
    ensure!(panels.len() > 20, "{panels:?}");
    for expr in panels {
        let expr = expr.replace("$job", "weft").replace("$instance", ".*");
        prometheus.wait(&expr.replace("$__rate_interval", "5m"))?;
    }
    for record in names(&rules, "record") {
        prometheus.wait(&format!("last_over_time({record}[5m])"))?;
    }
    Ok(())
}
