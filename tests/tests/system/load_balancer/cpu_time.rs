//! Compares the CPU time of `Symmetric` and `Proxy` forwarding to a pod on another node.

use std::net::SocketAddr;

use anyhow::Context;
use weft_proto::Family;
use weft_tests::services::echo::{Connection, Transport};
use weft_tests::{Result, WAIT_TIMEOUT};

use super::lab::{Lab, TWIN_IP, VIP};

const ROUNDS: usize = 9;
/// The name of each workload, its number of connections, and its number of requests on each.
const WORKLOADS: [(&str, usize, usize); 2] =
    [("long connections", 1, 10_000), ("new connections", 2000, 1)];

/// Returns the clock ticks for which the machine's CPUs have been busy.
fn busy_ticks() -> Result<u64> {
    let stat = std::fs::read_to_string("/proc/stat")?;
    let ticks = Vec::from_iter(
        stat.split_whitespace().skip(1).map_while(|field| field.parse::<u64>().ok()),
    );
    let [user, nice, system, _idle, _iowait, irq, softirq] =
        *ticks.first_chunk().context("no CPU line")?;
    Ok(user + nice + system + irq + softirq)
}

fn measure(to: SocketAddr, connections: usize, requests: usize) -> Result<f64> {
    let start = busy_ticks()?;
    for _ in 0..connections {
        let mut connection = Connection::open(Transport::Tcp, to, WAIT_TIMEOUT)?;
        (0..requests).try_for_each(|_| connection.request().map(drop))?;
    }
    Ok((busy_ticks()? - start) as f64)
}

#[test]
#[ignore = "a benchmark: make bench-load-balancer"]
fn symmetric_compared_with_proxy() -> Result {
    let lab = Lab::with_twin()?;
    let (symmetric, proxy) = (VIP.at(Family::V4)?, TWIN_IP.at(Family::V4)?);
    for (name, connections, requests) in WORKLOADS {
        let round = |_| {
            Ok(measure(symmetric, connections, requests)? / measure(proxy, connections, requests)?)
        };
        let mut ratios =
            lab.outside().run(|| (0..ROUNDS).map(round).collect::<Result<Vec<f64>>>())??;
        ratios.sort_by(f64::total_cmp);
        let [min, median, max] = [0, ROUNDS / 2, ROUNDS - 1].map(|index| ratios[index]);
        println!(
            "{name}: Symmetric needs {median:.2} times the CPU time of Proxy ({min:.2} to {max:.2})"
        );
    }
    Ok(())
}
