//! BGP with ECMP and BFD, against the real BIRD and FRR on the lab's router.

use std::time::Instant;

use anyhow::ensure;
use serde_json::json;
use weft_proto::Family;
use weft_proto::api::Reason;
use weft_testkit::TempDir;
use weft_tests::conditions::{CONDITION_TIMEOUT, wait_condition};
use weft_tests::kubernetes::process::Process;
use weft_tests::services::held::HeldConnections;
use weft_tests::{Result, wait_until};

use super::egress;
use super::lab::{ALL_NODES, Lab, both_families, resource, wait_ping};
use crate::WITH_PACKAGES;
use crate::diagnose::wait_for_output;
use crate::service_proxy::lab::{DualIp, OUTSIDE_IP};

pub(super) const ROUTED_RANGES: &str = "192.0.2.0/30,2001:db8::/64";
pub(super) const ROUTED_IP: DualIp = DualIp(["192.0.2.1", "2001:db8::1"]);
const EGRESS_IP: DualIp = DualIp(["192.0.2.2", "2001:db8::2"]);

#[test]
fn connections_survive_when_bird_rehashes() -> Result {
    let mut config = r#"router id 172.31.117.1; protocol device {}
        protocol kernel { merge paths; ipv4 { export all; }; }
        protocol kernel { merge paths; ipv6 { export all; }; }
        protocol bfd { interface "*" { interval 200 ms; multiplier 15; }; }"#
        .to_owned();
    for number in ALL_NODES {
        config += &format!(
            r#"protocol bgp {{ local as 65000; neighbor 172.31.117.1{number} as 4200000001; passive;
            bfd on; ttl security; password "secret"; error wait time 1, 2;
            ipv4 {{ import all; export none; }}; ipv6 {{ import all; export none; }}; }}"#
        );
    }
    survive_rehash(&config, "exec bird -f -c config -s bird.ctl")
}

#[test]
fn connections_survive_when_frr_rehashes() -> Result {
    let mut config = "router bgp 65000\n no bgp ebgp-requires-policy\n".to_owned();
    for neighbor in ALL_NODES.map(|it| format!(" neighbor 172.31.117.1{it}")) {
        for option in
            ["remote-as 4200000001", "passive", "password secret", "bfd", "bfd profile fast"]
        {
            config += &format!("{neighbor} {option}\n");
        }
        config += &format!(" address-family ipv6\n{neighbor} activate\n exit-address-family\n");
    }
    survive_rehash(&config, include_str!("../../../frr.sh"))
}

/// Runs a routing daemon with ECMP on the lab's router.
pub(super) fn start_router(lab: &Lab, config: &str, script: &str) -> Result<(Process, TempDir)> {
    let directory = TempDir::new();
    std::fs::write(directory.join("config"), config)?;
    // Raise the daemon's CPU priority, so that other tests cannot make its BFD sessions time out.
    let script = format!("renice -15 -p $$\ncd '{}'\n{script}", directory.join("").display());
    let argv =
        ["unshare", "--pid", "--kill-child", "bash", WITH_PACKAGES, "daemons", "sh", "-c", &script]
            .map(str::to_owned);
    let router = Process::start(Some(&lab.outside()), &directory.join("log"), &argv, &[])?;
    lab.outside().exec(&[
        "sysctl",
        "-w",
        "net.ipv4.fib_multipath_hash_policy=1",
        "net.ipv6.fib_multipath_hash_policy=1",
    ])?;
    Ok((router, directory))
}

fn survive_rehash(config: &str, script: &str) -> Result {
    let mut lab = Lab::start(&[("LOAD_BALANCER_RANGE", ROUTED_RANGES)])?;
    let _router = start_router(&lab, config, script)?;
    lab.api()?.put(&json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"namespace": "kube-system", "name": "weft-bgp"}, "data": {"tor": "c2VjcmV0Cg=="}}))?;
    // A busy machine can stall a process for the default detection time of 600 ms. The agents and the
    // routers use 3 s, which is still far less than BGP alone needs to withdraw the routes.
    let mut spec = json!({"address": OUTSIDE_IP.0[0], "asn": 65001, "localASN": 4_200_000_001_u32, "passwordKey": "tor", "bfd": {"multiplier": 15}, "announcePodCIDRs": true});
    lab.api()?.put(&resource("BGPRouter", "tor", &spec))?;
    wait_until("the wrong AS number to be reported", CONDITION_TIMEOUT, || {
        Ok(wait_condition(lab.node(1), &Reason::BgpSessionDown)?.message.contains("65000"))
    })?;
    spec["asn"] = json!(65000);
    lab.api()?.put(&resource("BGPRouter", "tor", &spec))?;
    lab.create_service()?;
    wait_next_hops(&lab, 3)?;
    lab.wait_direct(ROUTED_IP)?;
    wait_ping(&lab.outside(), &lab.pods[1].address().to_string())?;
    let _server = egress::configure(&lab, EGRESS_IP)?;
    wait_bfd(&lab, 1)?;
    lab.outside().exec(&[
        "sysctl",
        "-w",
        "net.ipv4.ip_forward=1",
        "net.ipv6.conf.all.forwarding=1",
    ])?;
    for to in both_families(ROUTED_IP)? {
        wait_for_output(lab.node(1), &format!("test --to {to}"), 0, &["come through the router"])?;
        let trace = format!("trace {} {} 80", OUTSIDE_IP.ip(Family::of(to.ip()))?, to.ip());
        wait_for_output(lab.node(1), &trace, 0, &["with BGP by n1, n2, n3"])?;
    }

    let mut held = HeldConnections::open(&lab.outside(), &both_families(ROUTED_IP)?, 1500)?;
    held.0.retain(|it| it.first_reply.server != "a");
    held.0.extend(HeldConnections::open(&lab.pods[1].netns(), &egress::outside_servers()?, 100)?.0);
    held.survive(|| {
        lab.cluster.node_mut(3).restart()?;
        wait_bfd(&lab, 3)?;
        wait_next_hops(&lab, 3)
    })?;
    held.survive(|| {
        let start = Instant::now();
        lab.power_off(1)?;
        wait_next_hops(&lab, 2)?;
        println!("the routes were withdrawn after {:.2?}", start.elapsed());
        lab.wait_servers(ROUTED_IP, &[2, 3])?;
        println!("all new connections worked after {:.2?}", start.elapsed());
        Ok(())
    })?;
    lab.put_endpoints("bc")?;
    held.survive(|| lab.power_on(1).and_then(|()| wait_next_hops(&lab, 3))).map(drop)
}

fn wait_bfd(lab: &Lab, node: usize) -> Result {
    wait_until("BGP and BFD", CONDITION_TIMEOUT, || {
        Ok(lab
            .status(node)?
            .bgp_sessions
            .iter()
            .any(|it| it.established && it.bfd_up == Some(true)))
    })
    .map(drop)
}

fn wait_next_hops(lab: &Lab, count: usize) -> Result {
    for (flag, address) in ["-4", "-6"].into_iter().zip(ROUTED_IP.0) {
        wait_until(&format!("{count} next hops for {address}"), CONDITION_TIMEOUT, || {
            let routes = lab.outside().exec(&["ip", flag, "route", "show", address])?;
            ensure!(routes.matches(" via ").count() == count, "{routes} {:?}", lab.status(2)?);
            Ok(true)
        })?;
    }
    Ok(())
}
