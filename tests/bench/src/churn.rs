//! Measures what pods that come and go elsewhere cost a node: the share of a busy connection's packets
//! that take the slow path, and the agent's memory.
//!
//! Run with `bench churn [PODS]`. `WEFT_BIN_DIR` selects another version for comparison.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use serde_json::json;
use weft_lab::netns::Netns;
use weft_tests::apiserver::objects;
use weft_tests::nft_counter;
use weft_tests::policy_lab::PolicyLab;
use weft_tests::stream::SteadyStream;

use crate::packets::agent_rss_kib;

const NAMESPACES: u32 = 100;
const POD_INTERVAL: Duration = Duration::from_millis(10);
const NEW_PODS: u32 = 2000;
const CONVERGENCE_ATTEMPTS: usize = 5;
/// The node whose agent is measured.
const NODE: usize = 2;

fn put_pod(lab: &PolicyLab, number: u32) -> Result<()> {
    let pod = objects::pod(&format!("s{}", number % NAMESPACES), &format!("p{number}"));
    // Outside the pod CIDR, so that it cannot collide with a real pod.
    let address = Ipv4Addr::from(u32::from(Ipv4Addr::new(10, 200, 0, 1)) + number);
    lab.api.put(&pod.node("elsewhere").running(&[address.into()]).build()).map(drop)
}

fn slow_path_packets(lab: &PolicyLab) -> Result<u64> {
    Ok(nft_counter::read(&lab.cluster.node(NODE).netns(), "counter ip bench seen")?.packets)
}

pub(crate) fn run(arguments: &[String]) -> Result<()> {
    let pods = arguments.first().map_or(Ok(150_000), |text| text.parse::<u32>())?;
    let lab = PolicyLab::start(|builder| builder.nodes(2))?;
    lab.api.put(&objects::namespace("bench", &[("team", "bench")]))?;
    for number in 0..NAMESPACES {
        lab.api.put(&objects::namespace(
            &format!("s{number}"),
            &[("team", &format!("t{}", number % 10))],
        ))?;
    }
    let start_pod = |namespace, name, node| -> Result<_> {
        let pod = lab.attach(namespace, name, node, &lab.bind(namespace, name, node, &[])?)?;
        lab.mark_running(namespace, name, &pod)?;
        Ok((Netns::named(&pod.plan.netns), pod.address))
    };
    let ((client, from), (server, address)) =
        (start_pod("s1", "client", 1)?, start_pod("bench", "server", NODE)?);
    (0..pods).try_for_each(|number| put_pod(&lab, number))?;
    let rules = format!(
        "table ip bench {{ counter seen {{ }}; chain f {{ type filter hook forward priority -5; \
         ip saddr {from} counter name seen; }}; }}"
    );
    lab.cluster.node(NODE).exec(&["nft", &rules])?;
    let stream = SteadyStream::start_in(&client, &server, SocketAddr::new(address, 0))?;

    let team = |name| json!({"matchLabels": {"team": name}});
    let allow =
        json!({"podSelector": {}, "ingress": [{"from": [{"namespaceSelector": team("t1")}]}]});
    let deny = json!({
        "tier": "Admin", "priority": 1, "subject": {"namespaces": team("bench")},
        "ingress": [{"action": "Deny", "from": [{"namespaces": team("t2")}]}],
    });
    println!("{pods} pods, of which 100 are replaced every second");
    println!("{:<36} {:>9} {:>8}", "policies", "slow path", "RSS MiB");
    let mut oldest = 0;
    for (title, policy) in [
        ("a NetworkPolicy that admits 10%", objects::network_policy("bench", "allow", allow)),
        ("and an Admin rule that denies 10%", objects::cluster_network_policy("deny", deny)),
    ] {
        lab.api.put(&policy)?;
        // The first list of all pods takes longer than the lab waits.
        let mut attempts = (0..CONVERGENCE_ATTEMPTS).map(|_| lab.converge_on(&[1, NODE]));
        attempts.find(Result::is_ok).context("the agents do not converge")??;
        let (start, echoed, packets) = (Instant::now(), stream.echoed(), slow_path_packets(&lab)?);
        for (step, number) in (1..).zip(oldest..oldest + NEW_PODS) {
            put_pod(&lab, pods + number)?;
            lab.api.delete("pods", &format!("s{}", number % NAMESPACES), &format!("p{number}"))?;
            std::thread::sleep((step * POD_INTERVAL).saturating_sub(start.elapsed()));
        }
        oldest += NEW_PODS;
        let share = (slow_path_packets(&lab)? - packets) as f64 / (stream.echoed() - echoed) as f64;
        let mib = agent_rss_kib(&lab)? as f64 / 1024.0;
        println!("{title:<36} {:>8.1}% {mib:>8.1}", 100.0 * share);
    }
    stream.stop().map(drop)
}
