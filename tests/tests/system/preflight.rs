//! `agent preflight` on nodes without an agent, and beside a running one.

use std::net::{TcpListener, UdpSocket};
use std::process::Output;

use anyhow::{Context, ensure};
use serde_json::Value;
use weft_tests::{Cluster, Node, Result, WAIT_TIMEOUT, wait_until};

/// Long enough that nodes under load meet each other's probes.
const PROBE_TIMEOUT: &str = "--timeout=8";

/// The exit code and the JSON report of one run.
struct Outcome(Option<i32>, Value);

impl Outcome {
    fn parse(output: &Output) -> Result<Self> {
        let report =
            serde_json::from_slice(&output.stdout).with_context(|| format!("{output:?}"))?;
        Ok(Self(output.status.code(), report))
    }

    /// Returns the findings of a check that have this verdict, each as its message and its fix.
    fn findings(&self, check: &str, verdict: &str) -> Vec<String> {
        let all = self.1["findings"].as_array().into_iter().flatten();
        let found = all.filter(|entry| entry["check"] == check && entry["verdict"] == verdict);
        found.map(|entry| format!("{} {}", entry["message"], entry["fix"])).collect()
    }

    fn expect(&self, check: &str, verdict: &str, parts: &[&str]) -> Result {
        let has_all = |text: &String| parts.iter().all(|part| text.contains(part));
        let is_found = self.findings(check, verdict).iter().any(has_all);
        ensure!(is_found, "{check} is not {verdict} with {parts:?}: {:#}", self.1);
        Ok(())
    }

    fn expect_code(&self, code: i32) -> Result {
        ensure!(self.0 == Some(code), "exit code {:?}, not {code}: {:#}", self.0, self.1);
        Ok(())
    }
}

fn output(node: &Node, env: &[(&str, &str)], arguments: &[&str]) -> Result<Output> {
    let mut command = node.spec().command();
    command.envs(env.iter().copied()).args(["preflight", "-o", "json"]).args(arguments);
    Ok(node.netns().run(|| command.output())??)
}

fn preflight(node: &Node, arguments: &[&str]) -> Result<Outcome> {
    Outcome::parse(&output(node, &[], arguments)?)
}

/// Runs the command on all nodes at the same time.
fn preflight_all(cluster: &Cluster, timeout: &str) -> Result<Vec<Outcome>> {
    let entry = |node: &Node| format!("{}={}", node.spec().name, node.spec().address);
    let nodes = cluster.nodes().iter().map(entry).collect::<Vec<_>>().join(",");
    let mut children = Vec::new();
    for node in cluster.nodes() {
        let mut command = node.spec().command();
        command.args(["preflight", "-o", "json", "--nodes", &nodes, timeout]);
        command.stdout(std::process::Stdio::piped());
        children.push(node.netns().run(|| command.spawn())??);
    }
    children.into_iter().map(|child| Outcome::parse(&child.wait_with_output()?)).collect()
}

fn snapshot(node: &Node) -> Result<String> {
    let directory = node.spec().directory.display().to_string();
    let script = format!(
        "ip -o link | cut -d: -f2; ip -4 route show table all; ip nexthop; ip rule; \
         nft list ruleset; sysctl net.ipv4.ip_forward; find {directory} 2>&1 | sort"
    );
    node.exec(&["sh", "-c", &script])
}

#[test]
fn suitable_nodes_pass_and_nothing_changes() -> Result {
    let cluster = Cluster::builder().nodes(3).stopped().start()?;
    // This node's probes have another source address than the one under which it is listed.
    let (second, third) = (cluster.node(2).spec().address, cluster.node(3).netns());
    third.ip(&format!(
        "addr add 192.0.2.3/32 dev eth0\nroute add {second} dev eth0 src 192.0.2.3\n"
    ))?;
    cluster.node(2).netns().ip("route add 192.0.2.3/32 dev eth0\n")?;
    let before = snapshot(cluster.node(1))?;
    for outcome in preflight_all(&cluster, "--timeout=60")? {
        outcome.expect_code(0)?;
        outcome.expect("reachability", "ok", &["6783, 6784"])?;
        ensure!(!outcome.1.to_string().contains("NFT_TABLE_F_OWNER"), "{:#}", outcome.1);
    }
    let settings = ["--set=SERVICE_PROXY=on", "--set=LOAD_BALANCER=on", "--set=MULTICAST=all"];
    let alone = preflight(cluster.node(1), &settings)?;
    alone.expect("reachability", "unknown", &["--nodes"])?;
    alone.expect("api-server", "unknown", &["needs Kubernetes"])?;
    ensure!(alone.findings("kernel", "unknown").is_empty(), "{:#}", alone.1);
    ensure!(alone.1["not_checked"].to_string().contains("load balancer"), "{:#}", alone.1);
    ensure!(snapshot(cluster.node(1))? == before, "the node has changed");
    preflight(cluster.node(1), &[])?.expect_code(2)
}

#[test]
fn a_closed_port_and_a_small_path_mtu_are_named_with_their_nodes() -> Result {
    let cluster = Cluster::builder().nodes(3).stopped().start()?;
    let first = cluster.node(1).spec().address;
    for (number, rules) in [
        // A stateful firewall, which would let replies to this node's own probes pass.
        (2, "ct state established accept; udp dport 6784 drop".to_owned()),
        (3, format!("ip saddr {first} ip length > 1400 drop")),
    ] {
        let chain = format!("chain input {{ type filter hook input priority 0; {rules}; }}");
        cluster.node(number).exec(&["nft", &format!("table inet filter {{ {chain}; }}")])?;
    }
    let outcomes = preflight_all(&cluster, PROBE_TIMEOUT)?;
    outcomes[0].expect_code(0)?;
    outcomes[1].expect_code(1)?;
    let closed = ["6784 (VXLAN_PORT)", "not reachable from n1, n3", "open it"];
    outcomes[1].expect("reachability", "failed", &closed)?;
    ensure!(outcomes[1].findings("reachability", "failed").len() == 1, "{:#}", outcomes[1].1);
    outcomes[2].expect("reachability", "failed", &["1500 bytes from n1 to", "lower MTU"])
}

#[test]
fn a_node_outside_the_default_pod_cidr_needs_another_source() -> Result {
    let builder = Cluster::builder().nodes(1).kubernetes().range("");
    let cluster = builder.stopped().start()?;
    let check = |more| preflight(cluster.node(1), &["--node-pod-cidr=10.244.1.0/24", more]);
    check("--brief")?.expect("pod-cidr", "failed", &["10.244.1.0/24", "set IPALLOC_RANGE"])?;
    for source in ["--cluster-cidr=10.244.0.0/16", "--set=IPALLOC_RANGE=10.244.0.0/16"] {
        check(source)?.expect("pod-cidr", "ok", &["10.244.0.0/16"])?;
    }
    Ok(())
}

#[test]
fn policies_that_weft_would_not_enforce_are_listed() -> Result {
    let cluster = Cluster::builder().nodes(1).stopped().start()?;
    let policy = "--unenforced-policy=CiliumNetworkPolicy shop/db";
    let outcome = preflight(cluster.node(1), &[policy, "--set=EXPECT_NPC=1"])?;
    outcome.expect("policy", "failed", &["CiliumNetworkPolicy shop/db is not enforced"])?;
    let outcome = preflight(cluster.node(1), &[policy, "--set=EXPECT_NPC=0"])?;
    ensure!(outcome.findings("policy", "failed").is_empty(), "{:#}", outcome.1);
    Ok(())
}

#[test]
fn each_conflict_on_the_host_is_named_with_a_remedy() -> Result {
    let cluster = Cluster::builder().nodes(1).stopped().start()?;
    let node = cluster.node(1);
    node.netns()
        .ip("link add vpn0 type bridge\nlink set vpn0 up\naddr add 10.90.0.1/24 dev vpn0\n")?;
    let chain = "chain forward { type filter hook forward priority 0; policy drop; }";
    node.exec(&["nft", &format!("table inet guard {{ {chain}; }}")])?;
    let listen = || (UdpSocket::bind("0.0.0.0:6783"), TcpListener::bind("0.0.0.0:6782"));
    let (udp, tcp) = node.netns().run(listen)?;
    let _sockets = (udp?, tcp?);
    let conf_dir = node.spec().conf_dir();
    std::fs::create_dir_all(&conf_dir)?;
    let conflist = r#"{"name":"cilium","plugins":[{"type":"cilium-cni"}]}"#;
    std::fs::write(conf_dir.join("05-cilium.conflist"), conflist)?;

    let settings = ["--set=IPALLOC_RANGE=10.90.0.0/16", "--mtu=9000", "--set=METRICS_ADDR=:6782"];
    let outcome = preflight(node, &settings)?;
    outcome.expect_code(1)?;
    outcome.expect("pod-cidr", "failed", &["10.90.0.", "vpn0", "is free on this one"])?;
    outcome.expect("cni", "failed", &["05-cilium.conflist", "Replace another CNI plugin"])?;
    outcome.expect("ports", "failed", &["UDP port 6783", "set MESH_PORT"])?;
    outcome.expect("ports", "failed", &["TCP port 6782", "METRICS_ADDR"])?;
    outcome.expect("firewall", "failed", &["inet guard forward", "nft insert rule"])?;
    outcome.expect("uplink", "failed", &["MTU is set to 9000"])?;

    let services = ["--set=IPALLOC_RANGE=10.96.0.0/16", "--service-cidr=10.96.0.0/12"];
    preflight(node, &services)?.expect("pod-cidr", "failed", &["10.96.0.0/12", "services"])?;
    std::fs::rename(conf_dir.join("05-cilium.conflist"), conf_dir.join("05-cilium.off"))?;
    let bridge = r#"{"name":"containerd-net","plugins":[{"type":"bridge"}]}"#;
    std::fs::write(conf_dir.join("10-containerd-net.conflist"), bridge)?;
    preflight(node, &[])?.expect("cni", "failed", &["10-containerd-net.conflist sorts before"])
}

#[test]
fn a_missing_kernel_feature_counts_only_for_settings_that_need_it() -> Result {
    let cluster = Cluster::builder().nodes(1).stopped().start()?;
    let without_dup = |setting: &str| {
        let env = [("WEFT_TEST_WITHOUT_DUP", "1")];
        Outcome::parse(&output(cluster.node(1), &env, &["--set", setting])?)
    };
    let multicast = without_dup("MULTICAST=all")?;
    multicast.expect_code(1)?;
    multicast.expect("kernel", "failed", &["CONFIG_NFT_DUP_IPV4", "modprobe -a nft_dup_ipv4"])?;
    for setting in ["LOAD_BALANCER=on", "MTU=1400"] {
        let unaffected = without_dup(setting)?;
        ensure!(!unaffected.1.to_string().contains("DUP"), "{:#}", unaffected.1);
    }
    Ok(())
}

#[test]
fn without_privileges_the_kernel_is_not_reported_as_suitable() -> Result {
    let cluster = Cluster::builder().nodes(1).stopped().start()?;
    let node = cluster.node(1);
    let mut command = std::process::Command::new("setpriv");
    command.args(["--bounding-set=-net_admin", "--inh-caps=-net_admin"]).arg(&node.spec().exe);
    command.args(["preflight", "-o", "json", "--nodes", &node.spec().address.to_string()]);
    let agent = node.spec().command();
    command.envs(agent.get_envs().filter_map(|(name, value)| Some((name, value?))));
    let outcome = Outcome::parse(&node.netns().run(|| command.output())??)?;
    outcome.expect_code(2)?;
    outcome.expect("kernel", "unknown", &["CAP_NET_ADMIN"])?;
    outcome.expect("firewall", "unknown", &["CAP_NET_ADMIN"])
}

#[test]
fn beside_an_agent_its_own_ports_and_settings_count() -> Result {
    let cluster = Cluster::builder().nodes(1).env("MESH_PORT", "7783").start()?;
    let node = cluster.node(1);
    // Like a shell on a host whose agent runs under systemd, this has none of the agent's settings.
    let from_shell = |arguments: &[&str]| {
        let mut command = std::process::Command::new(&node.spec().exe);
        command
            .env_clear()
            .args(["preflight", "-o", "json", "--run-dir"])
            .arg(node.spec().run_dir());
        Outcome::parse(&node.netns().run(|| command.args(arguments).output())??)
    };
    let unchanged = from_shell(&[])?;
    unchanged.expect_code(0)?;
    unchanged.expect("ports", "ok", &["UDP 7783"])?;
    let _socket = node.netns().run(|| UdpSocket::bind("0.0.0.0:6786"))??;
    from_shell(&["--set=ENCRYPTION=prefer"])?.expect("ports", "failed", &["ENCRYPTION_PORT"])?;
    from_shell(&["--set=IPALLOC_RANGE=10.91.0.0/16"])?.expect("pod-cidr", "failed", &["agent grow"])
}

#[test]
fn another_process_on_the_api_port_does_not_pass_for_an_agent() -> Result {
    let cluster = Cluster::builder().nodes(1).stopped().start()?;
    let _listener = cluster.node(1).netns().run(|| TcpListener::bind("127.0.0.1:6784"))??;
    preflight(cluster.node(1), &[])?.expect("ports", "unknown", &["HTTP_ADDR"])
}

#[test]
fn invalid_settings_are_rejected() -> Result {
    let cluster = Cluster::builder().nodes(1).stopped().start()?;
    for (argument, expected) in [
        ("--set=ENCRYPTON=require", "ENCRYPTON is not a setting"),
        ("--set=MTU=large", "MTU"),
        ("--set=MTU", "NAME=VALUE"),
        ("--nodes=n2", "not an IP address"),
        ("--nodes=192.0.2.1,fd00::1", "all be IPv4"),
        ("--service-cidr=10.96.0.0", "not a CIDR"),
    ] {
        let Output { status, stdout, stderr } = output(cluster.node(1), &[], &[argument])?;
        let error = String::from_utf8_lossy(&stderr);
        let is_rejected = status.code() == Some(64) && stdout.is_empty();
        ensure!(is_rejected && error.contains(expected), "{argument}: {status}: {error}");
    }
    Ok(())
}

#[test]
fn ranges_and_the_api_server_are_checked_as_by_the_agent() -> Result {
    let cluster = Cluster::builder().nodes(1).range("10.244.0.0/16").kubernetes().start()?;
    let node = cluster.node(1);
    let with = |setting: &str| preflight(node, &["--set", setting]);
    let fixed = "FIXED_ADDRESS_RANGES=db=10.47.255.0/24";
    with(fixed)?.expect("ranges", "failed", &["not inside the pod CIDR 10.244.0.0/16"])?;
    with("LOAD_BALANCER_RANGE=10.244.9.0/24")?.expect("ranges", "failed", &["overlaps the pod"])?;
    with("LOAD_BALANCER_RANGE=192.0.2.240-250")?.expect("ranges", "warning", &["BGP"])?;
    let valid = with("LOAD_BALANCER_RANGE=172.31.117.200-202")?;
    valid.expect("ranges", "ok", &[])?;
    valid.expect("api-server", "ok", &[])?;
    // The port accepts connections, but does not speak TLS.
    let server = format!("KUBE_APISERVER=https://{}", cluster.api()?.address());
    with(&server)?.expect("api-server", "failed", &["correct KUBE_APISERVER"])?;

    node.request("POST", "/v1/ranges", br#"{"range": "10.47.0.0/16"}"#)?;
    wait_until("the new pod CIDR", WAIT_TIMEOUT, || Ok(node.status()?.ipam.ranges.len() == 2))?;
    with(fixed)?.expect("ranges", "warning", &["cannot be rolled back"])
}

#[test]
fn a_helm_values_file_supplies_the_settings() -> Result {
    let cluster = Cluster::builder().nodes(1).stopped().start()?;
    let path = cluster.directory().join("values.yaml");
    let values = "env: {WEAVE_MTU: 9000, TZ: UTC, ENCRYPTON: prefer, UPLINK: {valueFrom: {}}}";
    std::fs::write(&path, values)?;
    let file = format!("--values={}", path.display());
    let outcome = preflight(cluster.node(1), &[&file])?;
    outcome.expect("uplink", "failed", &["MTU is set to 9000"])?;
    outcome.expect("settings", "warning", &["ENCRYPTON"])?;
    outcome.expect("settings", "warning", &["env.UPLINK is not read"])?;
    preflight(cluster.node(1), &["--set=MTU=1400", &file])?.expect("uplink", "ok", &["1400"])
}
