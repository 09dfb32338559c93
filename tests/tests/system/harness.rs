//! Self-tests of the harness that all other tests depend on.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use weft_lab::netns::{self, Netns};
use weft_lab::probe;
use weft_lab::topology::prefix;
use weft_tests::podman::Podman;
use weft_tests::reference::Reference;
use weft_tests::services::echo::{Connection, ECHO_PORT, Transport};
use weft_tests::{Cluster, Result, WAIT_TIMEOUT};

fn reaches(from: &Netns, to: std::net::IpAddr, seconds: u64) -> Result<bool> {
    let deadline = Instant::now() + Duration::from_secs(seconds);
    Ok(probe::measure_rtt(from, to, deadline, &|| false)?.is_some())
}

#[test]
fn nodes_reach_each_other_until_cut_and_drop_cleans_up() -> Result {
    let cluster = Cluster::builder().nodes(2).stopped().start()?;
    let (one, two) = (cluster.node(1), cluster.node(2));
    ensure!(reaches(&one.netns(), two.plan.address, 10)?, "the underlay must work");
    two.cut()?;
    ensure!(!reaches(&one.netns(), two.plan.address, 1)?, "a cut node must be unreachable");
    two.heal()?;
    ensure!(reaches(&one.netns(), two.plan.address, 10)?, "a healed node must be reachable");

    let names = prefix(&cluster.plan.name);
    let directories = [cluster.directory().clone(), cluster.exec_dir()];
    // A process in a node's namespace must not outlive the lab.
    let mut child =
        one.netns().run(|| std::process::Command::new("sleep").arg("600").spawn())??;
    drop(cluster);
    ensure!(child.try_wait()?.is_some(), "the process in the namespace must be terminated");
    ensure!(netns::list(&names).is_empty(), "no namespace may remain");
    ensure!(!directories.iter().any(|directory| directory.exists()), "no file may remain");
    Ok(())
}

#[test]
fn the_reference_plugin_can_be_measured() -> Result {
    let cluster = Cluster::builder().nodes(1).stopped().start()?;
    let node = cluster.node(1);
    let reference = Reference::new(node.netns(), cluster.directory())?;
    let sandbox = Netns::named(node.sandbox()?.netns);
    for _ in 0..2 {
        let add = reference.call("ADD", &sandbox)?;
        let del = reference.call("DEL", &sandbox)?;
        println!("bridge + host-local: ADD {add:?}, DEL {del:?}");
    }
    Ok(())
}

/// If this fails, weft's podman tests are meaningless.
#[test]
fn podman_works_with_the_reference_plugin() -> Result {
    let cluster = Cluster::builder().nodes(1).stopped().start()?;
    let directory = cluster.exec_dir().join("podman");
    let conf = directory.join("net.d");
    std::fs::create_dir_all(&conf)?;
    let list = serde_json::json!({
        "cniVersion": "0.4.0",
        "name": "weft",
        "plugins": [{
            "type": "bridge", "bridge": "ref0", "isGateway": true,
            "ipam": {
                "type": "host-local",
                "dataDir": directory.join("host-local"),
                "ranges": [[{"subnet": "10.99.0.0/24"}]],
            },
        }],
    });
    std::fs::write(conf.join("10-reference.conflist"), list.to_string())?;
    let plugins = [Path::new("/usr/lib/cni").to_path_buf()];
    let podman = Podman::with(cluster.node(1).netns(), &directory, &conf, &plugins)?;
    podman.start("c1", &[], &["sleep", "600"])?;
    let address = podman.address("c1").context("podman reports the plugin's result")?;
    ensure!(podman.exec("c1", &["ip", "addr"])?.contains(&address.to_string()));
    podman.remove("c1")
}

#[test]
fn udp_clients_do_not_reuse_source_ports() -> Result {
    const FLOWS: usize = 2000;
    let cluster = Cluster::builder().nodes(1).stopped().start()?;
    let to = (cluster.node(1).plan.address, ECHO_PORT).into();
    let source_port = |_| match Connection::open(Transport::Udp, to, WAIT_TIMEOUT)? {
        Connection::Udp(socket) => Ok(socket.local_addr()?.port()),
        Connection::Tcp(_) => anyhow::bail!("not a UDP socket"),
    };
    let ports: Result<BTreeSet<u16>> =
        cluster.underlay().run(|| (0..FLOWS).map(source_port).collect())?;
    assert_eq!(ports?.len(), FLOWS);
    Ok(())
}
