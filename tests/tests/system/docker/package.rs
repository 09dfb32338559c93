//! The Debian package with the real binaries, on hosts that run systemd.

use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use weft_proto::Family;
use weft_tests::engines::{ENGINE_TIMEOUT, Host, IMAGE};
use weft_tests::stream::SteadyStream;
use weft_tests::{Cluster, Result, WAIT_TIMEOUT, manifest, wait_until};

use super::systemd_hosts::{PACKAGE, start_hosts, wait_status_ok, wait_success};
use crate::firewall::lab::{ensure_filtered, wait_open};

const MAX_COMMANDS_PER_HOST: usize = 4;
const LOOKUP_INTERVAL: Duration = Duration::from_millis(5);
const ALWAYS: [&str; 4] = ["--network", "app", "--restart", "always"];

/// Returns the contents of the code blocks of one language in the manual's quick start.
fn quick_start_blocks(language: &str) -> Result<Vec<String>> {
    let page = manifest::read("docs/docker.md")?;
    let (_, rest) = page.split_once("## Quick start\n").context("no quick start")?;
    let section = rest.split("\n## ").next().unwrap_or_default();
    let fence = format!("```{language}\n");
    let blocks = section.split(&fence).skip(1).filter_map(|block| block.split("```").next());
    Ok(blocks.map(str::to_owned).collect())
}

#[test]
fn the_quick_start_connects_a_compose_application_to_its_database() -> Result {
    let (cluster, hosts) = start_hosts::<2>()?;
    let local_image = |line: &str| match line.split_once("image:") {
        Some((indent, _)) => format!("{indent}image: {IMAGE}\n"),
        None => format!("{line}\n"),
    };
    let compose_file: String =
        quick_start_blocks("yaml")?.concat().lines().map(local_image).collect();
    let mut blocks = quick_start_blocks("sh")?;
    for (node, host) in cluster.nodes().iter().zip(&hosts) {
        host.write("/root/compose.yaml", &compose_file)?;
        let example = format!("192.168.1.{}", node.plan.number);
        for block in &mut blocks {
            *block = block.replace(&example, &node.plan.address.to_string());
            *block = block.replace("./weft_VERSION_amd64.deb", PACKAGE);
        }
    }
    let [first, second, compose] = &blocks[..] else { bail!("unexpected code blocks: {blocks:?}") };
    for block in [first, second] {
        // Each host also runs one command of Compose.
        ensure!(block.lines().count() < MAX_COMMANDS_PER_HOST, "{block}");
    }
    hosts[0].sh(first)?;

    ensure!(hosts[1].sh(&format!("ssh() {{ return 255; }}; {second}")).is_err());
    ensure!(hosts[1].sh("systemctl is-active weft").is_err(), "weft has started without the files");
    let ssh = format!("ssh {} ", cluster.node(1).plan.address);
    let remote = second.split_once(&ssh).and_then(|(_, pipeline)| pipeline.split_once('|'));
    hosts[0].sh(&format!("{} >/tmp/piped", remote.context("no ssh with a pipe")?.0))?;
    fs::copy(hosts[0].path("/tmp/piped")?, hosts[1].path("/tmp/piped")?)?;
    hosts[1].sh(&format!("ssh() {{ cat /tmp/piped; }}; {second}"))?;
    for (host, line) in hosts.iter().zip(compose.lines()) {
        ensure!(line.ends_with(&host.name().replace('n', "# host")), "{line}");
        host.sh(&format!("cd; {line}"))?;
    }

    let database = hosts[1].inspect("shop-db-1", "{{.Config.Hostname}}")?;
    hosts[0].wait_answer("shop-web-1", "db", 80, &database)?;
    for host in &hosts {
        wait_status_ok(host)?;
    }
    check_lookups_during_an_upgrade(&hosts[0])?;
    check_shared_log_settings(&hosts[1])?;
    check_renamed_host(&hosts[0], &database)?;
    check_that_dockerd_stays_stopped(&hosts[0])
}

/// A request of the driver would wait in `docker.socket`, which then starts dockerd again.
fn check_that_dockerd_stays_stopped(host: &Host) -> Result {
    host.sh("systemctl stop docker.service")?;
    let state = host
        .sh("systemctl show --value -p ActiveState docker.service; ss -Hxl src /run/docker.sock")?;
    let words = Vec::from_iter(state.split_whitespace());
    ensure!(
        matches!(words[..], ["inactive", _, "LISTEN", "0", ..]),
        "dockerd is requested: {state}"
    );
    Ok(())
}

/// Reinstalls the package, while `shop-web-1` keeps resolving a name on the other host.
fn check_lookups_during_an_upgrade(host: &Host) -> Result {
    let mut dns = host.dns_client("shop-web-1")?;
    let mut look_up = || -> Result {
        ensure!(dns.resolve("db.", Family::V4)?.len() == 1, "db has no address");
        Ok(())
    };
    let before = unit_property(host, "weft-driver", "MainPID")?;
    std::thread::scope(|scope| {
        let upgrade = scope.spawn(|| {
            host.sh(&format!("dpkg --install {PACKAGE}"))?;
            wait_status_ok(host)
        });
        while !upgrade.is_finished() {
            look_up()?;
            std::thread::sleep(LOOKUP_INTERVAL);
        }
        upgrade.join().ok().context("the upgrade panicked")?
    })?;
    ensure!(unit_property(host, "weft-driver", "MainPID")? != before);
    look_up()?;
    // systemd must not keep the sockets of a driver that has stopped for good.
    host.sh("systemctl stop weft-driver.socket weft-driver")?;
    let tables = || host.container_netns("shop-web-1")?.exec(&["nft", "list", "tables"]);
    wait_until("Docker's DNS to take over", ENGINE_TIMEOUT, || {
        Ok(!tables()?.contains("weft-resolver"))
    })?;
    host.sh("systemctl start weft-driver").map(drop)
}

fn check_shared_log_settings(host: &Host) -> Result {
    host.sh("printf 'LOG_FORMAT=json\\nLOG_LEVEL=warn\\n' >>/etc/default/weft")?;
    host.sh("systemctl restart weft-driver")?;
    let output = host.sh("agent log-level debug")?;
    ensure!(output.contains("(agent, weft-driver)"), "{output}");
    let read_journal = || host.sh("journalctl --sync; journalctl --merge --output cat");
    wait_until("the driver's JSON log", WAIT_TIMEOUT, || {
        Ok(read_journal()?.contains(r#""message":"the log level is at least debug"#))
    })?;
    ensure!(
        !read_journal()?.contains(r#""message":"the driver is ready""#),
        "LOG_LEVEL is ignored"
    );
    Ok(())
}

fn check_renamed_host(host: &Host, database: &str) -> Result {
    let name = host.sh("hostname")?;
    host.sh("hostname renamed; systemctl restart weft")?;
    wait_until("the agent to keep its name", ENGINE_TIMEOUT, || {
        let status: serde_json::Value = serde_json::from_str(&host.sh("agent status -o json")?)?;
        Ok(status["node"]["name"] == name.as_str())
    })?;
    host.wait_answer("shop-web-1", "db", 80, database)
}

fn unit_property(host: &Host, unit: &str, property: &str) -> Result<String> {
    host.exec(&["systemctl", "show", "--value", "--property", property, unit])
}

/// Starts a single host with the containers `web` and `db`. Only the agent's unit is enabled.
fn start_single_host() -> Result<(Cluster, Host)> {
    let (cluster, [host]) = start_hosts()?;
    host.sh(&format!("dpkg --install {PACKAGE}; systemctl enable --now weft"))?;
    let state = unit_property(&host, "weft-driver", "ActiveState")?;
    ensure!(state == "inactive", "the driver is {state} before its first use");
    host.create_network("app", "10.47.1.0/24", &[])?;
    host.run("web", &ALWAYS)?;
    host.run("db", &[&ALWAYS[..], &["--ip", "10.47.1.200"]].concat())?;
    host.wait_answer("web", "db", 80, "db")?;
    Ok((cluster, host))
}

#[test]
#[ignore = "slow: run by make test-engines"]
fn the_units_survive_a_crash_an_upgrade_and_a_reboot() -> Result {
    let (mut cluster, mut host) = start_single_host()?;
    let complaints =
        host.sh("systemd-analyze verify weft.service weft-firewall.service weft-driver.service weft-driver.socket 2>&1")?;
    ensure!(!complaints.contains("weft"), "{complaints}");

    let at = SocketAddr::new(host.address("db", "app")?, 0);
    let (web, db) = (host.container_netns("web")?, host.container_netns("db")?);
    let stream = SteadyStream::start_every(Duration::from_millis(20), &web, &db, at)?;
    let pids = || ["weft", "weft-driver"].map(|unit| unit_property(&host, unit, "MainPID").ok());
    let kill = "systemctl kill --signal KILL weft weft-driver".to_owned();
    for disruption in [kill, format!("dpkg --install {PACKAGE}")] {
        let before = pids();
        host.sh(&disruption)?;
        // The request waits in the socket.
        host.run("late", &["--network", "app"])?;
        host.wait_answer("late", "db", 80, "db")?;
        host.docker(&["rm", "--force", "late"])?;
        let after = pids();
        ensure!(before[0] != after[0] && before[1] != after[1], "{disruption}: {after:?}");
    }
    stream.stop()?;

    // This target stops all units in the order of a shutdown, but leaves PID 1 running.
    host.sh("systemctl start --job-mode replace-irreversibly shutdown.target")?;
    let journal = host.sh("journalctl --sync; journalctl --merge --output cat")?;
    ensure!(!journal.contains("timed out") && !journal.contains("Unable to connect"), "{journal}");
    let position = |line| journal.rfind(line).with_context(|| format!("no `{line}`: {journal}"));
    for stopping in ["Stopping weft.service", "Stopping weft-driver.service"] {
        ensure!(position("Stopped docker.service")? < position(stopping)?, "{journal}");
    }

    // The first reboot follows a clean shutdown, and the second is a power cut.
    for _ in 0..2 {
        host.reboot(&mut cluster)?;
        host.wait_dockerd()?;
        host.wait_answer("web", "10.47.1.200", 80, "db")?;
    }

    let output = host.sh("dpkg --purge weft 2>&1")?;
    ensure!(output.contains("Docker still has weft networks (app)"), "{output}");
    let left = host
        .sh("find /etc /run/docker/plugins /usr/lib/systemd /var/lib -maxdepth 4 -name 'weft*'")?;
    ensure!(left.is_empty(), "{left}");
    ensure!(unit_property(&host, "weft-driver", "MainPID")? == "0");
    Ok(())
}

#[test]
#[ignore = "slow: run by make test-engines"]
fn the_firewall_loads_at_boot_without_the_agent_or_valid_settings() -> Result {
    let (mut cluster, [mut host]) = start_hosts()?;
    host.sh(&format!("dpkg --install {PACKAGE}"))?;
    host.write(
        "/etc/weft/firewall.yaml",
        &manifest::read("tests/fixtures/firewall/default.yaml")?,
    )?;
    host.sh("echo NODE_FIREWALL_FILE=/etc/weft/firewall.yaml >>/etc/default/weft; systemctl enable --now weft")?;
    wait_success(&host, "agent firewall apply && agent firewall confirm --force")?;
    host.write(
        "/etc/systemd/system/weft.service.d/broken.conf",
        "[Service]\nExecStart=\nExecStart=/bin/false\n",
    )?;
    // The second setup is that of a Kubernetes node.
    for setup in [
        "echo MTU=14OO >>/etc/default/weft",
        "systemctl disable weft; systemctl enable weft-firewall",
    ] {
        host.sh(setup)?;
        host.reboot(&mut cluster)?;
        wait_success(&host, "systemctl is-active network-pre.target")?;
        let (outside, address) = (cluster.underlay(), cluster.node(1).plan.address);
        outside.ip("neigh flush all\n")?;
        wait_open(&outside, (address, 22).into())?;
        ensure_filtered(&outside, (address, 80).into())?;
    }
    Ok(())
}

/// dockerd serves its API only after it has tried to start its containers.
#[test]
#[ignore = "slow: run by make test-engines"]
fn docker_starts_even_if_the_agent_or_the_driver_cannot() -> Result {
    let (mut cluster, mut host) = start_single_host()?;
    for unit in ["weft", "weft-driver"] {
        let drop_in = format!("/etc/systemd/system/{unit}.service.d/broken.conf");
        host.write(&drop_in, "[Service]\nExecStart=\nExecStart=/bin/false\n")?;
        host.reboot(&mut cluster)?;
        let waited = wait_until("Docker's API", 3 * ENGINE_TIMEOUT, || {
            Ok(unit_property(&host, "docker", "ActiveState")? == "active")
        })?;
        println!("without {unit}.service, Docker starts after {waited:?}");
        host.sh(&format!("rm {drop_in}; systemctl daemon-reload; systemctl restart {unit}"))?;
        host.wait_answer("web", "10.47.1.200", 80, "db")?;
    }
    Ok(())
}
