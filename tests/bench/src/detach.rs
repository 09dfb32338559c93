//! Measures DEL of a pod that has had traffic, with and without an API server.
//!
//! With an API server the agent enforces network policy, and DEL also waits until the pod is gone
//! from the policy table. `bench attach` measures neither that nor pods that have sent packets.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Result;
use weft_lab::netns::Netns;
use weft_tests::apiserver::objects;
use weft_tests::policy_lab::PolicyLab;
use weft_tests::stats::{ms, percentile};
use weft_tests::{Cluster, WAIT_TIMEOUT, stream};

const ROUNDS: usize = 41;
const NAMESPACE: &str = "bench";
const TRANSFER_BYTES: usize = 1 << 20;
/// The time between a pod's last packet and its DEL.
const POD_IDLE_PERIOD: Duration = Duration::from_millis(300);

pub(crate) fn run() -> Result<()> {
    let plain = Cluster::builder().nodes(2).start()?;
    let plain_server = plain.node(2).add_pod()?;
    let mut lab = PolicyLab::start(|builder| builder.nodes(2))?;
    lab.api.put(&objects::namespace(NAMESPACE, &[]))?;
    let lab_server = lab.add(NAMESPACE, "server", 2, &[])?;
    let (mut without_api, mut with_api) = (Vec::new(), Vec::new());
    for round in 0..ROUNDS {
        let pod = plain.node(1).add_pod()?;
        pod.wait_ping(plain_server.address(), WAIT_TIMEOUT)?;
        stream::bulk(&pod, &plain_server, TRANSFER_BYTES)?;
        std::thread::sleep(POD_IDLE_PERIOD);
        without_api.push(pod.detach()?.elapsed);

        let name = format!("client{round}");
        let uid = lab.bind(NAMESPACE, &name, 1, &[])?;
        let pod = lab.attach(NAMESPACE, &name, 1, &uid)?;
        lab.mark_running(NAMESPACE, &name, &pod)?;
        let (from, to) = (Netns::named(&pod.plan.netns), Netns::named(&lab_server.plan.netns));
        stream::bulk_in(&from, &to, SocketAddr::new(lab_server.address, 0), None, TRANSFER_BYTES)?;
        std::thread::sleep(POD_IDLE_PERIOD);
        with_api.push(lab.timed_detach(NAMESPACE, &name, &pod)?);
        lab.api.delete("pods", NAMESPACE, &name)?;
    }
    println!("DEL after traffic, {ROUNDS} rounds, ms: median [10th, 90th percentile]");
    for (what, times) in [("without an API server", &without_api), ("with one", &with_api)] {
        let [median, low, high] = [50, 10, 90].map(|rank| ms(percentile(times, rank)));
        println!("{what:<22} {median:6.2} [{low:.2}, {high:.2}]");
    }
    let ratio = percentile(&with_api, 50).div_duration_f64(percentile(&without_api, 50));
    println!("with / without: {ratio:.2}");
    Ok(())
}
