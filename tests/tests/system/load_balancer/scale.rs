//! Compares a cluster with 1,000 addresses and 10,000 endpoints to the same cluster with one Service.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use anyhow::ensure;
use serde_json::json;
use weft_proto::Family;
use weft_tests::services::echo::{Connection, Transport};
use weft_tests::services::{endpoint, service, slice};
use weft_tests::stats::percentile;
use weft_tests::{Result, WAIT_TIMEOUT, wait_until};

use super::lab::{ALL_NODES, Lab, VIP, resource};

const SERVICES: u32 = 1000;

#[test]
#[ignore = "a benchmark: make bench-load-balancer"]
fn a_thousand_addresses() -> Result {
    let mut lab = Lab::with_service()?;
    lab.move_to(VIP, 1)?;
    let before = measure(&lab)?;
    let (api, start, ports) = (lab.api()?, Instant::now(), json!([{"port": 80}]));
    api.put(&resource(
        "AddressPool",
        "large",
        &json!({"addresses": ["198.18.0.0/21"], "interfaces": ["eth0"]}),
    ))?;
    for number in 0..SERVICES {
        let (name, cluster_ip) = (format!("s{number}"), Ipv4Addr::from(0x0a61_0000 + number));
        let endpoints = (number * 10..).take(10).map(|it| {
            endpoint(Ipv4Addr::from(0x0a2f_0000 + it).into(), &format!("n{}", it % 3 + 1))
        });
        api.put(&slice(&name, "IPv4", &ports, &Vec::from_iter(endpoints)))?;
        api.put(&service(
            &name,
            &json!({"type": "LoadBalancer", "clusterIP": cluster_ip, "ports": ports}),
        ))?;
    }
    wait_all_owned(&lab, &ALL_NODES)?;
    println!("{SERVICES} Services were announced after {:.1?}", start.elapsed());
    for ((what, one), many) in
        ["endpoint change", "new connection"].iter().zip(before).zip(measure(&lab)?)
    {
        println!(
            "{what}: {one:.1?} before, {many:.1?} after, ratio {:.2}",
            many.div_duration_f64(one)
        );
    }
    println!("the owner's agent uses {:?} KiB", lab.node(1).agent()?.rss_kib());
    lab.power_off(1)?;
    println!("all addresses failed over after {:.2?}", wait_all_owned(&lab, &[2, 3])?);
    Ok(())
}

fn wait_all_owned(lab: &Lab, nodes: &[usize]) -> Result<Duration> {
    let names = Vec::from_iter(nodes.iter().map(|it| Some(format!("n{it}"))));
    wait_until("an owner for every address", 12 * WAIT_TIMEOUT, || {
        for &number in nodes {
            let owned =
                lab.status(number)?.addresses.iter().filter(|it| names.contains(&it.owner)).count();
            ensure!(owned == SERVICES as usize + 2, "n{number} sees {owned}");
        }
        Ok(true)
    })
}

/// Returns the median time until a client sees an endpoint change, and that of a new connection.
fn measure(lab: &Lab) -> Result<[Duration; 2]> {
    let to = VIP.at(Family::V4)?;
    let request = |transport, timeout| Connection::open(transport, to, timeout)?.request();
    let (mut changes, mut connections) = (Vec::new(), Vec::new());
    for (endpoints, server) in [("bC", "b"), ("Bc", "c")].repeat(20) {
        let start = Instant::now();
        lab.put_endpoints(endpoints)?;
        lab.outside().run(|| {
            while !request(Transport::Udp, Duration::from_millis(5))
                .is_ok_and(|it| it.server == server)
            {
                ensure!(start.elapsed() < WAIT_TIMEOUT, "the change has no effect");
                std::thread::sleep(Duration::from_micros(100));
            }
            changes.push(start.elapsed());
            // Let the agents finish, so that the two measurements do not compete for the CPU.
            std::thread::sleep(Duration::from_millis(200));
            for _ in 0..50 {
                let start = Instant::now();
                request(Transport::Tcp, WAIT_TIMEOUT)?;
                connections.push(start.elapsed());
            }
            Ok(())
        })??;
    }
    Ok([percentile(&changes, 50), percentile(&connections, 50)])
}
