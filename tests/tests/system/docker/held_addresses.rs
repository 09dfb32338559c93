//! A restart never gives a container the address of another.

use std::collections::BTreeMap;
use std::net::IpAddr;

use anyhow::ensure;
use weft_tests::engines::{DOCKERD, Host};
use weft_tests::{Cluster, Result};

const BACKENDS: [&str; 3] = ["shop", "blog", "wiki"];

/// Waits until weft knows each backend's name, and returns their addresses.
fn wait_for_backends(proxy_host: &Host, host: &Host) -> Result<BTreeMap<&'static str, IpAddr>> {
    let find = |name| {
        proxy_host.wait_answer("proxy", name, 80, name)?;
        Ok((name, host.address(name, "app")?))
    };
    BACKENDS.into_iter().map(find).collect()
}

#[test]
fn a_released_address_is_held_for_its_container() -> Result {
    let cluster = Cluster::builder().nodes(2).start()?;
    let [one, two] = Host::start_all(&cluster)?;
    for host in [&one, &two] {
        host.create_network("app", "10.46.0.0/24", &[])?;
    }
    one.run("proxy", &["--network", "app"])?;
    let flags = ["--network", "app", "--restart", "always"];
    for name in BACKENDS {
        two.run(name, &flags)?;
    }
    let first = wait_for_backends(&one, &two)?;
    let is_unused = |address: IpAddr| first.values().all(|known| *known != address);

    two.sh("docker stop shop")?;
    two.run("newcomer", &["--network", "app"])?;
    ensure!(is_unused(two.address("newcomer", "app")?), "a newcomer has taken a held address");
    // A container that Compose recreates has only its name in common with the old one.
    two.sh("docker stop blog; docker rm -f wiki")?;
    two.run("wiki", &flags)?;
    two.sh("docker start blog; docker start shop")?;
    assert_eq!(wait_for_backends(&one, &two)?, first);

    two.stop_daemon(DOCKERD)?;
    two.start_dockerd()?;
    for (name, address) in wait_for_backends(&one, &two)? {
        ensure!(
            address == first[name] || is_unused(address),
            "{name} has {address}; before: {first:?}"
        );
    }
    Ok(())
}

#[test]
fn a_held_address_is_used_when_no_other_is_left() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let [host] = Host::start_all(&cluster)?;
    host.create_network("small", "10.46.0.0/29", &[])?;
    // The subnet has five addresses.
    for number in 0..7 {
        let name = format!("job{number}");
        host.run(&name, &["--network", "small"])?;
        host.wait_answer(&name, format!("{name}.weave.local"), 80, &name)?;
        host.docker(&["stop", &name])?;
    }
    Ok(())
}
