//! Alerts, recording rules and the dashboard, in a real Prometheus that scrapes real agents. Each
//! alert is triggered by the fault that it is meant for. Only the durations in the rules are
//! shortened. `promtool` checks with the real durations that one fault raises one alert.

use std::collections::BTreeSet;
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use weft_lab::http;
use weft_lab::netns::Netns;
use weft_tests::conditions::{CONDITION_TIMEOUT, wait_healthy};
use weft_tests::services::service;
use weft_tests::{Cluster, Result, manifest, wait_until};

use crate::detours::drop_between;
use crate::diagnose::run_agent;
use crate::load_balancer::lab::{Lab, VIP, resource};
use crate::service_proxy::lab::OUTSIDE_IP;

const PROMETHEUS_ADDR: &str = "127.0.0.1:9090";
/// The alerts that are tested in a cluster with a load balancer.
const LOAD_BALANCER_ALERTS: [&str; 3] =
    ["WeftAddressPoolNearlyExhausted", "WeftBgpSessionDown", "WeftVirtualIpsFlapping"];
const FIREWALL_ALERT: &str = "WeftFirewallOpen";

/// Divides a Prometheus duration such as `10m` by `divisor`.
fn shorten_duration(duration: &str, divisor: u64) -> Result<String> {
    let (number, unit) = duration.split_at(duration.len() - 1);
    let units = [("s", 1), ("m", 60), ("h", 3600), ("d", 86_400)];
    let seconds = units.iter().find(|(name, _)| *name == unit);
    Ok(format!("{}ms", number.parse::<u64>()? * seconds.context("no unit")?.1 * 1000 / divisor))
}

/// Returns the rules with range selectors shortened 60-fold and `for` durations 600-fold. A
/// subquery with a step of 15 s is the `for` duration of each node.
fn accelerate_rules(mut rules: Value) -> Result<Value> {
    for group in rules["groups"].as_array_mut().context("no groups")? {
        for rule in group["rules"].as_array_mut().context("no rules")? {
            let mut parts = rule["expr"].as_str().context("no expr")?.split('[');
            let mut expr = parts.next().unwrap_or_default().to_owned();
            for part in parts {
                let (range, rest) = part.split_once(']').context("an open range")?;
                let divisor = if range.ends_with(":15s") { 600 } else { 60 };
                let range: Result<Vec<_>> =
                    range.split(':').map(|it| shorten_duration(it, divisor)).collect();
                expr.push_str(&format!("[{}]{rest}", range?.join(":")));
            }
            rule["expr"] = expr.into();
            if let Some(wait) = rule["for"].as_str() {
                rule["for"] = shorten_duration(wait, 600)?.into();
            }
        }
    }
    Ok(rules)
}

/// Returns the names of all rules of one `kind`: `alert` or `record`.
fn rule_names(rules: &Value, kind: &str) -> BTreeSet<String> {
    let all = items(&rules["groups"]).flat_map(|group| items(&group["rules"]));
    all.filter_map(|rule| rule[kind].as_str()).map(str::to_owned).collect()
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// A Prometheus server on the underlay of a cluster.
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
        std::fs::write(home.join("rules.json"), accelerate_rules(rules.clone())?.to_string())?;
        netns.ip("link set lo up\n")?;
        let mut command = Command::new(manifest::path("tests/prometheus"));
        command.current_dir(home).stdin(Stdio::null()).args([
            "prometheus",
            "--config.file=prometheus.json",
            "--storage.tsdb.path=prometheus",
            "--log.level=error",
            &format!("--web.listen-address={PROMETHEUS_ADDR}"),
        ]);
        Ok(Self { process: netns.run(|| command.spawn())??, netns })
    }

    fn get(&self, path: &str) -> Result<Value> {
        let (address, path) = (PROMETHEUS_ADDR.parse()?, format!("/api/v1/{path}"));
        let response = self.netns.run(|| http::request(address, "GET", &path, None, b""))??;
        let mut body: Value = response.json()?;
        ensure!(body["status"] == "success", "{body}");
        Ok(body["data"].take())
    }

    /// Waits until `expr` returns a sample that is not NaN.
    fn wait_sample(&self, expr: &str) -> Result {
        let encoded: String = expr.bytes().map(|byte| format!("%{byte:02x}")).collect();
        let found = wait_until(expr, CONDITION_TIMEOUT, || {
            let data = self.get(&format!("query?query={encoded}"))?;
            let found = items(&data["result"]).any(|sample| sample["value"][1] != "NaN");
            // Poll slowly, to leave Prometheus time for its own work.
            std::thread::sleep(Duration::from_millis(if found { 0 } else { 200 }));
            Ok(found)
        });
        found.map(drop)
    }

    /// Waits until an alert fires that names `instance` and has a runbook link to `page`.
    fn wait_alert(&self, name: &str, instance: Option<&String>, page: &str) -> Result {
        let waited = wait_until(&format!("{name} to fire"), CONDITION_TIMEOUT, || {
            std::thread::sleep(Duration::from_millis(100));
            let alerts = self.get("alerts")?;
            let found = items(&alerts["alerts"]).find(|alert| {
                let text = alert["annotations"].to_string();
                alert["labels"]["alertname"] == name
                    && alert["state"] == "firing"
                    && instance.is_none_or(|instance| text.contains(instance.as_str()))
            });
            let annotations =
                &found.with_context(|| format!("the current alerts are {alerts}"))?["annotations"];
            ensure!(annotations["runbook_url"] == format!("docs/{page}"), "{annotations}");
            ensure!(!annotations.to_string().contains("error expanding"), "{annotations}");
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

/// Returns the rules, if `promtool` accepts them.
fn load_checked_rules() -> Result<Value> {
    static DOWNLOAD_LOCK: Mutex<()> = Mutex::new(());
    let _guard = DOWNLOAD_LOCK.lock();
    // This also downloads Prometheus, which is not possible from the underlay namespace.
    let mut check = Command::new(manifest::path("tests/prometheus"));
    let check = check.args(["promtool", "check", "rules", "--lint-fatal"]);
    let checked = check.arg(manifest::path("deploy/alerts.yaml")).output()?;
    ensure!(checked.status.success(), "{checked:?}");
    Ok(manifest::documents("deploy/alerts.yaml")?.remove(0))
}

#[test]
fn one_fault_raises_one_alert() -> Result {
    let mut test = Command::new(manifest::path("tests/prometheus"));
    let test = test.args(["promtool", "test", "rules"]);
    let tested = test.arg(manifest::path("tests/fixtures/alerts.yaml")).output()?;
    let output = [tested.stdout, tested.stderr].concat();
    ensure!(tested.status.success(), "{}", String::from_utf8_lossy(&output));
    Ok(())
}

#[test]
fn each_alert_fires_for_its_fault_and_each_panel_has_data() -> Result {
    let rules = load_checked_rules()?;
    let mut cluster = Cluster::builder().nodes(6).range("10.32.0.0/26").kubernetes().start()?;
    let prometheus = Prometheus::start(&cluster, &rules)?;
    wait_healthy(cluster.nodes())?;
    prometheus.wait_sample("count(weft_health == 0) == 6 and absent(ALERTS)")?;

    let pods = cluster.add_pods_on(&[1, 2])?;
    cluster.assert_reachable(&pods)?;
    prometheus.wait_sample("cluster:weft_cni_add_seconds:p99_rate5m")?;
    // Together with the addresses of the nodes and pods, this uses 58 of 62.
    for number in 0..50 {
        wait_until("an address", CONDITION_TIMEOUT, || {
            Ok(cluster
                .node(1)
                .request("POST", &format!("/ip/filler{number}"), b"")?
                .text()
                .contains("/26"))
        })?;
    }
    let instances: Vec<String> = (1..=6).map(|number| instance(&cluster, number)).collect();
    let mut fired = BTreeSet::from(LOAD_BALANCER_ALERTS.map(str::to_owned));
    fired.insert(FIREWALL_ALERT.to_owned());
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
    let drop_forward =
        "table inet other { chain wall { type filter hook forward priority 5; policy drop; }; }";
    cluster.node(4).exec(&["nft", drop_forward])?;
    fires("WeftPodsCutOff", Some(4), "conditions.md#forwarddrop")?;
    cluster.node(4).exec(&["nft", "delete table inet other"])?;
    drop_between(&cluster, &[(1, 2, "udp dport 6784")])?;

    // Node 5 restarts unable to install its plugin. Encryption is enabled to feed the dashboard's
    // encryption panel.
    let broken_env = [("CNI_BIN_DIR", "/proc/nowhere"), ("ENCRYPTION", "prefer")];
    cluster
        .node_mut(5)
        .spec_mut()
        .env
        .extend(broken_env.map(|(name, value)| (name.into(), value.into())));
    let uptime = format!("weft_uptime_seconds{{instance=\"{}\"}}", instances[4]);
    for restarts in 1..=3 {
        prometheus.wait_sample(&format!("{uptime} >= 2"))?;
        cluster.node_mut(5).start()?;
        prometheus.wait_sample(&format!("resets({uptime}[5m]) >= {restarts}"))?;
    }
    fires("WeftAgentRestarts", Some(5), "conditions.md#agentsilent")?;
    fires("WeftBroken", Some(5), "conditions.md#cniinstall")?;
    fires("WeftDetour", Some(1), "conditions.md#detour")?;
    fires("WeftPeerDead", None, "conditions.md#peerdead")?;
    // The earlier faults also lost probes, so wait for that alert to clear.
    let lost = format!("instance:weft_packets_lost:active{{instance=\"{}\"}}", instances[2]);
    prometheus.wait_sample(&format!("absent({lost})"))?;
    // Drop packets on all paths to one node, so that no detour helps.
    drop_between(
        &cluster,
        &[1, 2, 4, 5].map(|from| (from, 3, "udp dport 6784 numgen random mod 10 < 2")),
    )?;
    fires("WeftPacketsLost", Some(3), "troubleshooting.md#high-latency-or-packet-loss")?;
    ensure!(fired == rule_names(&rules, "alert"), "each alert needs a fault here");

    let dashboard: Value = serde_json::from_str(&manifest::read("deploy/dashboard.json")?)?;
    let targets = items(&dashboard["panels"]).flat_map(|panel| items(&panel["targets"]));
    let panels: Vec<&str> = targets.filter_map(|target| target["expr"].as_str()).collect();
    ensure!(panels.len() > 20, "{panels:?}");
    for expr in panels {
        let expr = expr.replace("$job", "weft").replace("$instance", ".*");
        prometheus.wait_sample(&expr.replace("$__rate_interval", "5m"))?;
    }
    // The recording rules of the first group have data only during their fault.
    let aggregates = json!({ "groups": [rules["groups"][1].clone()] });
    for record in rule_names(&aggregates, "record") {
        prometheus.wait_sample(&format!("last_over_time({record}[5m])"))?;
    }
    Ok(())
}

#[test]
fn the_firewall_alert_fires_for_an_open_node() -> Result {
    let rules = load_checked_rules()?;
    let cluster = Cluster::builder().nodes(2).firewall().start()?;
    let allow = r#""allow":[{"ports":[6782]},"#;
    let object = std::fs::read_to_string(cluster.firewall_file())?;
    std::fs::write(cluster.firewall_file(), object.replace(r#""allow":["#, allow))?;
    let prometheus = Prometheus::start(&cluster, &rules)?;
    prometheus.wait_sample("count(weft_firewall_open == 0) == 2")?;
    run_agent(cluster.node(2), "firewall off")?.assert_output(0, &["is off"])?;
    prometheus.wait_alert(
        FIREWALL_ALERT,
        Some(&instance(&cluster, 2)),
        "conditions.md#firewallopen",
    )
}

#[test]
fn each_load_balancer_alert_fires_for_its_fault() -> Result {
    let rules = load_checked_rules()?;
    let [pool_alert, bgp_alert, flapping_alert] = LOAD_BALANCER_ALERTS;
    // The Service fills this tiny pool.
    let lab = Lab::start(&[("LOAD_BALANCER_RANGE", &format!("{}/32,{}/128", VIP.0[0], VIP.0[1]))])?;
    lab.create_service()?;
    lab.wait_direct(VIP)?;
    let prometheus = Prometheus::start(&lab.cluster, &rules)?;
    let owner = instance(&lab.cluster, 1);
    let move_away_and_back = || {
        [(2, 0), (1, 2)].into_iter().try_for_each(|(node, owned)| {
            lab.move_to(VIP, node)?;
            prometheus
                .wait_sample(&format!("weft_virtual_ips_owned{{instance='{owner}'}} == {owned}"))
        })
    };
    (0..2).try_for_each(|_| move_away_and_back())?;
    prometheus.wait_sample("weft_address_pool_used == weft_address_pool_size")?;
    prometheus.wait_sample(&format!(
        "absent(ALERTS{{alertname=~'{}'}})",
        LOAD_BALANCER_ALERTS.join("|")
    ))?;
    (0..5).try_for_each(|_| move_away_and_back())?;
    prometheus.wait_alert(flapping_alert, Some(&owner), "metrics.md#load-balancer")?;

    let pool = json!({"addresses": ["172.31.117.210-172.31.117.219"]});
    lab.api()?.put(&resource("AddressPool", "ten", &pool))?;
    for number in 1..=9 {
        let ip = format!("10.96.1.{number}");
        let spec = json!({"type": "LoadBalancer", "clusterIP": ip, "clusterIPs": [ip], "ports": [{"port": 80}]});
        lab.api()?.put(&service(&format!("filler{number}"), &spec))?;
    }
    prometheus.wait_alert(pool_alert, None, "conditions.md#loadbalancerpending")?;

    let router = json!({"address": OUTSIDE_IP.0[0], "asn": 65000, "localASN": 65001});
    lab.api()?.put(&resource("BGPRouter", "tor", &router))?;
    prometheus.wait_alert(bgp_alert, Some(&owner), "conditions.md#bgpsessiondown")?;
    prometheus.wait_sample("weft_bgp_routes{router='tor'} == 0")?;
    // The condition has lasted for several evaluations without a second alert.
    prometheus.wait_sample(
        "count_over_time(weft_condition{reason='BgpSessionDown'}[1m]) > 3 \
         unless on (instance) instance:weft_degraded:active",
    )
}
