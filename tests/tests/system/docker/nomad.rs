//! Nomad with the CNI plugin. The job and the CNI configuration are those of the manual.

use std::net::IpAddr;

use anyhow::{Context, ensure};
use serde_json::Value;
use weft_tests::engines::{ENGINE_TIMEOUT, Host, IMAGE};
use weft_tests::{Cluster, Result, WAIT_TIMEOUT, manifest, wait_until};

use super::podman::ask_from;

const COMMON_SETTINGS: &str = r#"
disable_update_check = true
bind_addr = "127.0.0.1"
advertise {
  http = "127.0.0.1"
  rpc  = "127.0.0.1"
  serf = "127.0.0.1"
}
consul {
  auto_advertise   = false
  server_auto_join = false
  client_auto_join = false
}
"#;

/// The server is a process of its own. If a client restarts together with its only server, it may
/// fail to register its services before the election, and then replaces their allocations.
const SERVER_SETTINGS: &str = r#"
data_dir = "/var/lib/nomad-server"
server {
  enabled          = true
  bootstrap_expect = 1
}
"#;

/// The allowlist keeps Nomad from probing the metadata services of clouds, Consul and Vault.
const CLIENT_SETTINGS: &str = r#"
data_dir = "/var/lib/nomad"
ports {
  http = 4656
}
client {
  enabled = true
  servers = ["127.0.0.1:4647"]
  cpu_total_compute = 2000
  network_interface = "eth0"
  options = {
    "fingerprint.allowlist" = "arch,cpu,memory,host,network,nomad,cni,plugins_cni,cgroup,storage,signal"
    "driver.allowlist"      = "docker"
  }
}
plugin "docker" {
  config {
    infra_image = "localhost/pause:1"
    gc {
      image = false
    }
  }
}
"#;

/// Returns the code blocks of one language in a page of the manual.
fn code_blocks(page: &str, language: &str) -> Result<Vec<String>> {
    let text = manifest::read(page)?;
    let blocks = text.split("```").filter_map(|block| block.strip_prefix(language));
    Ok(blocks.map(str::to_owned).collect())
}

fn install_nomad(host: &Host) -> Result {
    let command = r#"CMD ["sleep", "3600"]"#;
    host.docker(&["import", "--change", command, "/var/lib/image.tar", "localhost/pause:1"])?;
    host.write("/etc/nomad-server.hcl", format!("{COMMON_SETTINGS}{SERVER_SETTINGS}"))?;
    host.write("/etc/nomad.d/test.hcl", format!("{COMMON_SETTINGS}{CLIENT_SETTINGS}"))?;
    host.write("/etc/nomad.d/weft.hcl", &code_blocks("docs/nomad.md", "hcl")?[0])
}

fn start_nomad(host: &Host) -> Result {
    host.start_daemon("nomad-server", &["nomad", "agent", "-config", "/etc/nomad-server.hcl"])?;
    let has_leader = || host.exec(&["nomad", "node", "status"]).map(|_| true);
    wait_until("Nomad's server", ENGINE_TIMEOUT, has_leader)
        .with_context(|| host.log("nomad-server"))?;
    start_client(host)
}

fn start_client(host: &Host) -> Result {
    let registrations = || host.log("nomad").matches("node registration complete").count();
    let before = registrations();
    let conflist = host.path("/etc/cni/net.d/10-weft.conflist")?;
    wait_until("the agent's conflist", WAIT_TIMEOUT, || Ok(conflist.is_file()))?;
    host.start_daemon("nomad", &["nomad", "agent", "-config", "/etc/nomad.d"])?;
    let is_ready = || {
        Ok(registrations() > before && host.exec(&["nomad", "node", "status"])?.contains("ready"))
    };
    wait_until("Nomad's client", ENGINE_TIMEOUT, is_ready).with_context(|| host.log("nomad"))?;
    Ok(())
}

/// Runs a job, and returns the address of its service.
fn run_job(host: &Host, name: &str, job: &str) -> Result<IpAddr> {
    let job = job.replace("IMAGE", IMAGE).replace("\"web\"", &format!("{name:?}"));
    host.write("/srv/job.hcl", job)?;
    host.exec(&["nomad", "job", "run", "-detach", "/srv/job.hcl"])?;
    let address = || -> Result<IpAddr> {
        let services = host.exec(&["nomad", "operator", "api", &format!("/v1/service/{name}")])?;
        let services: Value = serde_json::from_str(&services)?;
        Ok(services[0]["Address"].as_str().context("no service")?.parse()?)
    };
    wait_until(&format!("the service {name}"), ENGINE_TIMEOUT, || address().map(|_| true))
        .with_context(|| host.log("nomad"))?;
    address()
}

/// Waits until a port of the first node answers, and returns the allocation's hostname.
fn wait_published(cluster: &Cluster, port: u16) -> Result<String> {
    let ask = || ask_from(&cluster.underlay(), (cluster.node(1).plan.address, port));
    wait_until(&format!("port {port}"), ENGINE_TIMEOUT, || Ok(!ask()?.is_empty()))?;
    ask()
}

#[test]
#[ignore = "slow; run by `make test-engines`"]
fn allocations_run_on_the_pod_network_and_on_a_named_network() -> Result {
    let cluster = Cluster::builder().nodes(2).start()?;
    let node = cluster.node(1);
    let leases = node.status()?.ipam.leases;
    let [one, two] = Host::start_all(&cluster)?;
    let examples = code_blocks("docs/nomad.md", "hcl")?;
    let [_, job, named] = &examples[..] else { anyhow::bail!("{examples:?}") };
    let create = code_blocks("docs/reference/cni.md", "sh")?.remove(0);
    one.sh(&format!("PATH=/usr/lib/weft:$PATH {create}"))?;
    let conflist = code_blocks("docs/reference/cni.md", "json")?.remove(0);
    one.write("/etc/cni/net.d/20-app.conflist", conflist)?;
    install_nomad(&one)?;
    start_nomad(&one)?;

    let pod = cluster.node(2).add_pod()?;
    let address = run_job(&one, "web", job)?;
    let hostname = wait_published(&cluster, 8080)?;
    pod.wait_ping(address, WAIT_TIMEOUT)?;
    ensure!(ask_from(&pod.netns(), (address, 80))? == hostname);

    let named = named.trim().trim_start_matches("network {").trim_end_matches('}');
    let job = job.replace("mode = \"cni/weft\"", named).replace("8080", "8081");
    let address = run_job(&one, "isolated", &job)?;
    ensure!(address == IpAddr::from([10, 46, 1, 10]), "the allocation has {address}");
    let hostname = wait_published(&cluster, 8081)?;
    two.create_network("app", "10.46.1.0/24", &[])?;
    two.run("client", &["--network", "app"])?;
    two.wait_answer("client", address, 80, &hostname)?;
    ensure!(ask_from(&pod.netns(), (address, 80)).is_err(), "the network is not isolated");

    for name in ["web", "isolated"] {
        one.exec(&["nomad", "job", "stop", "-detach", name])?;
    }
    node.wait_clean(leases, 0)?;
    Ok(())
}

/// Docker restarts an allocation's namespace after a reboot, but without its interface. Nomad finds
/// out through CNI CHECK.
#[test]
#[ignore = "slow; run by `make test-engines`"]
fn an_allocation_survives_a_restart_of_nomad_and_is_replaced_after_a_reboot() -> Result {
    let mut cluster = Cluster::builder().nodes(1).start()?;
    let [mut host] = Host::start_all(&cluster)?;
    // Nomad only reads the version of this plugin, and Debian 12 has an older one.
    let bridge = "/opt/cni/bin/bridge";
    host.write(bridge, "#!/bin/sh\necho CNI bridge plugin v1.3.0\n")?;
    host.exec(&["chmod", "+x", bridge])?;
    install_nomad(&host)?;
    start_nomad(&host)?;
    run_job(&host, "web", &code_blocks("docs/nomad.md", "hcl")?[1])?;
    let hostname = wait_published(&cluster, 8080)?;
    host.stop_daemon("nomad")?;
    start_client(&host)?;
    ensure!(wait_published(&cluster, 8080)? == hostname, "the allocation was replaced");

    host.reboot(&mut cluster)?;
    cluster.node_mut(1).start()?;
    host.start_dockerd()?;
    start_nomad(&host)?;
    wait_published(&cluster, 8080).with_context(|| host.log("nomad")).map(drop)
}
