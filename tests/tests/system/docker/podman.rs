//! podman 5 with the netavark plugin.

use std::io::Read;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use weft_lab::netns::Netns;
use weft_proto::names::PODMAN_RESOLVERS_DIR;
use weft_tests::engines::{DRIVER, ENGINE_TIMEOUT, Host, IMAGE, SiteDns};
use weft_tests::{Cluster, Result, WAIT_TIMEOUT, wait_until};

const RANGES: &str = "10.32.0.0/12,fd00:77::/48";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

fn podman(host: &Host, command: &str) -> Result<String> {
    host.podman(&command.split_whitespace().collect::<Vec<_>>())
}

fn run(host: &Host, name: &str, flags: &str) -> Result<String> {
    // `ping` needs the capability.
    let fixed = "run -d --pull never --cap-add NET_RAW";
    podman(host, &format!("{fixed} --name {name} --hostname {name} {flags} {IMAGE}"))
}

/// Connects from a container to port 80, and returns the hostname with which the server answers.
fn ask(host: &Host, container: &str, target: &str) -> Result<String> {
    let script = format!("timeout 15 nc -w 3 {target} 80 -e sh -c 'cat >&3' 3>&1");
    host.podman(&["exec", container, "sh", "-c", &script])
}

fn wait_answer(host: &Host, container: &str, target: &str, hostname: &str) -> Result {
    let what = format!("{hostname} to answer {container} at {target}");
    wait_until(&what, ENGINE_TIMEOUT / 2, || Ok(ask(host, container, target)? == hostname))
        .map(drop)
}

/// Connects from a namespace, and returns the hostname with which the server answers.
pub(super) fn ask_from(netns: &Netns, to: impl Into<SocketAddr>) -> Result<String> {
    let to = to.into();
    let mut stream = netns.run(|| TcpStream::connect_timeout(&to, CONNECT_TIMEOUT))??;
    stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    Ok(answer.trim().to_owned())
}

fn wait_port(from: &Netns, address: IpAddr, port: u16, hostname: &str) -> Result {
    let what = format!("{hostname} to answer at {address}, port {port}");
    wait_until(&what, WAIT_TIMEOUT, || Ok(ask_from(from, (address, port))? == hostname)).map(drop)
}

fn expect_error(result: Result<String>, expected: &str) -> Result {
    match result {
        Ok(output) => bail!("expected an error with `{expected}`, got: {output}"),
        Err(error) if format!("{error:#}").contains(expected) => Ok(()),
        Err(error) => Err(error.context(format!("expected an error with `{expected}`"))),
    }
}

/// Checks that a container resolves a name of the site's DNS server.
fn check_site_name(host: &Host, container: &str, dns: &SiteDns) -> Result {
    dns.add("intranet.example.com", dns.address());
    podman(host, &format!("exec {container} ping -c 1 -W 10 intranet.example.com")).map(drop)
}

fn podman_host(cluster: &Cluster) -> Result<Host> {
    Host::builder(cluster, 1).podman().without_docker().start()
}

#[test]
fn podman_and_docker_share_a_network_across_hosts() -> Result {
    let cluster = Cluster::builder().nodes(2).start()?;
    let dns = SiteDns::start(&cluster)?;
    let leases = cluster.node(1).status()?.ipam.leases;
    let builders =
        [Host::builder(&cluster, 1).podman().without_docker(), Host::builder(&cluster, 2)];
    let [one, two] = Host::start_together(builders)?;
    two.create_network("app", "10.46.1.0/24", &[])?;
    two.run("db", &["--network", "app"])?;
    podman(&one, "network create -d weft app")?;
    podman(&one, "network create -d weft --subnet 10.46.2.0/24 other")?;
    run(&one, "web", "--network app --network-alias www --ip 10.46.1.99 -p 8079-8080:79-80")?;
    run(&one, "stranger", "--network other")?;

    let db = two.address("db", "app")?.to_string();
    wait_answer(&one, "web", &db, "db")?;
    wait_answer(&one, "web", "db", "db")?;
    for target in ["10.46.1.99", "web", "www"] {
        two.wait_answer("db", target, 80, "web")?;
    }
    check_site_name(&one, "web", &dns)?;
    expect_error(ask(&one, "stranger", "db"), "bad address")?;
    expect_error(ask(&one, "stranger", &db), "timed out")?;

    let address = cluster.node(1).plan.address;
    ensure!(podman(&one, "port web 80")? == "0.0.0.0:8080");
    wait_port(&cluster.underlay(), address, 8080, "web")?;
    podman(&one, "rm -f -t 0 web stranger")?;
    cluster.node(1).wait_clean(leases, 0)?;
    let records = cluster.node(1).spec().run_dir().join(PODMAN_RESOLVERS_DIR);
    ensure!(std::fs::read_dir(records)?.next().is_none(), "a resolver's record is left");
    ensure!(ask_from(&cluster.underlay(), (address, 8080)).is_err(), "the port is still open");
    Ok(())
}

#[test]
fn routes_names_and_ports_survive_the_disconnection_of_the_first_network() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let dns = SiteDns::start(&cluster)?;
    let host = podman_host(&cluster)?;
    podman(&host, "network create -d weft --subnet 10.46.1.0/24 --internal back")?;
    podman(&host, "network create -d weft --subnet 10.46.2.0/24 first")?;
    podman(&host, "network create -d weft --subnet 10.46.3.0/24 second")?;
    run(&host, "db", "--network back")?;
    run(&host, "web", "--network back --network first -p 8080:80")?;
    wait_answer(&host, "db", "web", "web")?;
    expect_error(ask(&host, "db", &dns.address().to_string()), "unreachable")?;
    expect_error(ask(&host, "db", "secret.example.com"), "bad address")?;
    ensure!(dns.queries().is_empty(), "an internal network leaks {:?}", dns.queries());

    let node = cluster.node(1);
    for change in ["connect second web", "disconnect first web", "reload web"] {
        podman(&host, &format!("network {change}"))?;
        wait_answer(&host, "web", "db", "db").context(change)?;
        check_site_name(&host, "web", &dns).context(change)?;
        wait_port(&cluster.underlay(), node.plan.address, 8080, "web").context(change)?;
        wait_port(&node.netns(), [127, 0, 0, 1].into(), 8080, "web").context(change)?;
    }
    Ok(())
}

#[test]
fn rejected_commands_change_nothing() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let node = cluster.node(1);
    let leases = node.status()?.ipam.leases;
    let host = podman_host(&cluster)?;
    podman(&host, "network create -d weft --subnet 10.46.1.0/24 app")?;
    let networks = || Ok::<_, anyhow::Error>(node.request("GET", "/v1/networks", b"")?.text());
    let before = networks()?;
    for (flags, expected) in [
        ("", "subnet"),
        ("--subnet 10.46.1.0/25", "10.46.1.0/24"),
        ("--subnet 192.0.2.0/24", "192.0.2.0/24"),
        ("--internal -o name=app", "app"),
        ("--subnet 10.46.2.0/24 --ipv6", "no IPv6 subnet"),
        ("--subnet 10.46.2.0/24 --gateway 10.46.2.1", "--gateway"),
        ("--subnet 10.46.2.0/24 --ip-range 10.46.2.0/25", "--ip-range"),
        ("--subnet 10.46.2.0/24 --dns 192.0.2.53", "--dns"),
        ("--subnet 10.46.2.0/24 -o vlan=5", "no option"),
    ] {
        let result = podman(&host, &format!("network create -d weft {flags} wrong"));
        // The error starts with the command, which contains most of the expected texts too.
        let error = format!("{:#}", result.err().context(flags)?);
        let message = error.split_once("Error: ").map_or("", |(_, message)| message);
        ensure!(message.contains(expected), "{error}");
    }
    let rootless = r#"echo '{"name": "wrong", "subnets": [{"subnet": "10.46.2.0/24"}]}' |
        _CONTAINERS_ROOTLESS_UID=1000 /usr/lib/netavark/weft create >&2"#;
    expect_error(host.sh(rootless), "does not support rootless")?;
    ensure!(networks()? == before && podman(&host, "network ls -q")? == "app\npodman");
    ensure!(run(&host, "web", "--network app --ip 10.46.2.9").is_err());
    node.wait_clean(leases, 0)?;
    Ok(())
}

#[test]
#[ignore = "slow; run by `make test-engines`"]
fn pods_keep_their_addresses_through_a_reload_and_an_agent_restart() -> Result {
    let mut cluster = Cluster::builder().nodes(1).range(RANGES).start()?;
    let dns = SiteDns::start(&cluster)?;
    let host = podman_host(&cluster)?;
    let subnets = "--subnet 10.46.1.0/24 --subnet fd00:77:0:f0::/64";
    podman(&host, &format!("network create -d weft --ipv6 {subnets} -o mtu=1300 app"))?;
    let address = cluster.node(1).plan.address;
    podman(
        &host,
        &format!(
            "pod create --name shop --hostname shop --infra-image {IMAGE} --infra-command /bin/serve \
             --network app --ip 10.46.1.9 --ip6 fd00:77:0:f0::9 --mac-address 02:00:00:00:00:09 \
             -p {address}:8080:80 -p 5353:53/udp"
        ),
    )?;
    podman(&host, &format!("run -d --pull never --pod shop --name member {IMAGE} sleep 3600"))?;
    let servers = format!("--dns 127.0.0.11 --dns {}", dns.address());
    run(&host, "client", &format!("--network app --network podman {servers}"))?;
    podman(&host, "network reload --all")?;
    cluster.node_mut(1).restart()?;
    for target in ["shop", "10.46.1.9", "fd00:77:0:f0::9"] {
        wait_answer(&host, "client", target, "shop")?;
    }
    check_site_name(&host, "client", &dns)?;
    wait_answer(&host, "member", "client", "client")?;
    let link = podman(&host, "exec member ip link show eth0")?;
    ensure!(link.contains("02:00:00:00:00:09") && link.contains("mtu 1300"), "{link}");
    wait_port(&cluster.underlay(), address, 8080, "shop")?;
    ensure!(ask_from(&cluster.node(1).netns(), ([127, 0, 0, 1], 8080)).is_err());
    Ok(())
}

#[test]
#[ignore = "slow; run by `make test-engines`"]
fn containers_start_without_the_driver_and_return_after_a_reboot() -> Result {
    let mut cluster = Cluster::builder().nodes(1).start()?;
    let dns = SiteDns::start(&cluster)?;
    let mut host = podman_host(&cluster)?;
    podman(&host, "network create -d weft --subnet 10.46.1.0/24 app")?;
    // podman still has the network, so the first container makes the node join it again.
    ensure!(cluster.node(1).request("DELETE", "/v1/networks/app", b"")?.is_success());
    run(&host, "db", "--network app --ip 10.46.1.9 --restart always")?;
    host.kill9_daemon(DRIVER)?;
    run(&host, "web", "--network app --restart always -p 8080:80")?;
    wait_answer(&host, "web", "10.46.1.9", "db")?;
    check_site_name(&host, "db", &dns)?;
    check_site_name(&host, "web", &dns)?;
    host.start_driver()?;
    wait_answer(&host, "db", "web", "web")?;
    wait_answer(&host, "web", "db", "db")?;

    host.reboot(&mut cluster)?;
    host.start_driver()?;
    // This is the command of `podman-restart.service`. It gets a head start on the agent.
    host.start_daemon(
        "restart",
        &["podman", "start", "--all", "--filter", "restart-policy=always"],
    )?;
    wait_until("the plugin to run", ENGINE_TIMEOUT, || {
        Ok(!host.sh("grep -lx weft /proc/[0-9]*/comm 2>/dev/null || true")?.is_empty())
    })?;
    cluster.node_mut(1).start()?;
    wait_answer(&host, "web", "db", "db").with_context(|| host.log("restart"))?;
    wait_answer(&host, "web", "10.46.1.9", "db")?;
    wait_port(&cluster.underlay(), cluster.node(1).plan.address, 8080, "web")
}

#[test]
fn a_container_on_a_bridge_and_on_weft_resolves_the_names_of_both() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let _site = SiteDns::start(&cluster)?;
    let host = Host::builder(&cluster, 1).podman().without_docker().start()?;
    podman(&host, "network create -d weft --subnet 10.46.1.0/24 app")?;
    podman(&host, "network create plain")?;
    for (name, networks) in [("db", "app"), ("cache", "plain"), ("web", "plain,app")] {
        run(&host, name, &format!("--network {networks}"))?;
    }
    ["db", "cache"].into_iter().try_for_each(|name| wait_answer(&host, "web", name, name))
}
