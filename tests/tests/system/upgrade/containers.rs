//! Running Docker containers and fixed pod addresses, through an upgrade and a rollback.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, ensure};
use weft_proto::Family;
use weft_tests::apiserver::objects;
use weft_tests::engines::{Host, SiteDns};
use weft_tests::policy_lab::PolicyLab;
use weft_tests::stream::SteadyStream;
use weft_tests::{Result, WAIT_TIMEOUT, wait_until};

use crate::docker::driver::visible_addresses;
use crate::docker::one_address::{VPN_FIREWALL, wait_published};
use crate::docker::systemd_hosts::{
    DATABASE_IP, PACKAGE, copy_package, start_application, start_hosts, start_stream,
    wait_status_ok,
};
use crate::fixed_addresses::{netns, run};
use crate::upgrade::common::Versions;

const LOOKUP_INTERVAL: Duration = Duration::from_millis(5);

/// Installs the package on `host`. Returns how often `web`, which runs on `client`, has failed to resolve `db`.
fn count_failed_lookups(host: &Host, client: &Host) -> Result<usize> {
    let expected: [IpAddr; 1] = [DATABASE_IP.parse()?];
    let mut dns = client.dns_client("web")?;
    std::thread::scope(|scope| {
        let install = scope.spawn(|| {
            host.sh(&format!("dpkg --install {PACKAGE}"))?;
            wait_status_ok(host)?;
            client.wait_answer("web", "db", 80, "db")
        });
        let mut failures = 0;
        while !install.is_finished() {
            failures +=
                usize::from(!dns.resolve("db.", Family::V4).is_ok_and(|found| found == expected));
            std::thread::sleep(LOOKUP_INTERVAL);
        }
        install.join().ok().context("the installation panicked")??;
        Ok(failures)
    })
}

#[test]
#[ignore = "needs the previous version's binaries: make test-upgrade"]
fn containers_keep_their_connections_addresses_and_names() -> Result {
    let Versions { old, new } = Versions::find()?;
    let (cluster, hosts) = start_hosts::<2>()?;
    let [one, two] = &hosts;
    let _site = SiteDns::start(&cluster)?;
    copy_package(&old, &hosts)?;
    start_application(&cluster, &hosts)?;
    let stream = start_stream(&hosts)?;
    for version in [&new, &old, &new] {
        copy_package(version, &hosts)?;
        ensure!(count_failed_lookups(two, one)? == 0, "another host's upgrade has removed a name");
        // The driver of d728ad1c cannot hand over its sockets. `docker::package` tests one that can.
        println!("{} failed lookups on the upgraded host", count_failed_lookups(one, one)?);
        ensure!(one.run("rival", &["--network", "app", "--ip", DATABASE_IP]).is_err());
        one.run("late", &["--network", "app"])?;
        two.wait_answer("db", "late", 80, "late")?;
        one.sh("docker rm --force rival late")?;
    }
    stream.stop()?;
    one.sh("docker rm --force web; docker network rm app")?;
    two.sh("docker rm --force db; docker network rm app")?;
    wait_until("the network to be deleted", WAIT_TIMEOUT, || {
        Ok(!one.sh("agent network ls")?.contains("10.47.1.0/24"))
    })
    .map(drop)
}

#[test]
#[ignore = "needs the previous version's binaries: make test-upgrade"]
fn containers_keep_their_egress_and_their_published_ports() -> Result {
    let Versions { old, new } = Versions::find()?;
    let (cluster, hosts) = start_hosts::<1>()?;
    let [host] = &hosts;
    let (outside, lan) = (cluster.underlay(), SocketAddr::new(cluster.plan.gateway, 0));
    let mut streams = Vec::new();
    copy_package(&old, &hosts)?;
    start_application(&cluster, &hosts)?;
    for (version, port) in [(&old, 8001), (&new, 8002), (&old, 8003), (&new, 8004)] {
        copy_package(version, &hosts)?;
        host.sh(&format!("dpkg --install {PACKAGE}"))?;
        wait_status_ok(host)?;
        let name = format!("web{port}");
        host.run(&name, &["--network", "app", "-p", &format!("{port}:80")])?;
        streams.push(SteadyStream::start_in(&host.container_netns(&name)?, &outside, lan)?);
        (8001..=port).try_for_each(|port| wait_published(&cluster, port, &format!("web{port}")))?;
    }
    streams.into_iter().try_for_each(|stream| stream.stop().map(drop))?;

    // With a visible second address, 0.3.0's DNAT defeats this firewall until the driver has repaired it.
    if visible_addresses(host, "web8003")?.len() == 2 {
        host.container_netns("web8003")?.exec(&["sh", "-ec", VPN_FIREWALL])?;
        wait_published(&cluster, 8003, "web8003")?;
    }
    host.create_network("other", "10.47.2.0/24", &[])?;
    host.sh("docker network connect other web8001; docker network disconnect app web8001")?;
    wait_published(&cluster, 8001, "web8001")
}

#[test]
#[ignore = "needs the previous version's binaries: make test-upgrade"]
fn pods_keep_their_fixed_addresses_and_new_pods_get_theirs() -> Result {
    let Versions { old, new } = Versions::find()?;
    let mut lab = PolicyLab::start(|builder| {
        builder
            .binaries(&old)
            .range("10.32.0.0/12")
            .env("FIXED_ADDRESS_RANGES", "db=10.47.255.0/24")
    })?;
    lab.api.put(&objects::namespace("db", &[]))?;
    let server = run(&lab, ("db", "server"), 1, "10.47.255.10")?;
    let at = SocketAddr::new(server.address, 0);
    let mut streams = Vec::new();
    for (step, (number, version)) in
        [(1, &new), (2, &new), (3, &new), (1, &old), (2, &old), (3, &old)].into_iter().enumerate()
    {
        let address = format!("10.47.255.{}", 11 + step);
        let client = run(&lab, ("db", &format!("client{step}")), 2, &address)?;
        ensure!(client.address.to_string() == address, "{client:?}");
        streams.push(SteadyStream::start_in(&netns(&client), &netns(&server), at)?);
        let node = lab.cluster.node_mut(number);
        node.terminate()?;
        node.use_binaries(version);
        node.restart()?;
    }
    streams.into_iter().try_for_each(|stream| stream.stop().map(drop))
}
