//! Compares CNI ADD and pod-to-pod traffic between two versions of weft that run side by side.

use anyhow::{Context, Result};
use weft_tests::ratios::quantiles;
use weft_tests::stats::ms;
use weft_tests::{Cluster, binaries};

use crate::datapath::load::{Load, Server};
use crate::datapath::setups::{self, Path};

const TRAFFIC_ROUNDS: usize = 41;
const ADD_ROUNDS: usize = 301;

pub(crate) fn run() -> Result<()> {
    let old = Cluster::builder().nodes(2).binaries(&binaries::previous()?).start()?;
    let old = setups::weft_on("old", old, true)?;
    let new = setups::weft("new", true)?;
    println!("new speed / old speed: median [25th, 75th percentile] of all rounds");
    let same_node = old.same_node.as_ref().zip(new.same_node.as_ref());
    compare_traffic("one node", same_node.context("no pods on the same node")?.into())?;
    compare_traffic("two nodes", [&old.cross_node, &new.cross_node])?;
    compare("ADD", ADD_ROUNDS, [&old, &new], |setup| {
        let pod = setup.cluster.node(1).add_pod()?;
        let elapsed = pod.result.elapsed;
        pod.detach()?;
        Ok(ms(elapsed).recip())
    })
}

fn compare_traffic(placement: &str, paths: [&Path; 2]) -> Result<()> {
    let _servers = [Server::start(paths[0])?, Server::start(paths[1])?];
    for load in Load::ALL {
        compare(&format!("{placement}, {}", load.name().0), TRAFFIC_ROUNDS, paths, |path| {
            load.run(path).map(|figure| if load.is_rate() { figure } else { figure.recip() })
        })?;
    }
    Ok(())
}

/// Measures the `speed` of the old and the new version in alternating order, and prints the ratio.
fn compare<T>(
    name: &str,
    rounds: usize,
    versions: [&T; 2],
    speed: impl Fn(&T) -> Result<f64>,
) -> Result<()> {
    let mut ratios = Vec::new();
    for round in 0..rounds {
        let mut speeds = [0.0; 2];
        for index in [round % 2, (round + 1) % 2] {
            speeds[index] = speed(versions[index])?;
        }
        ratios.push(speeds[1] / speeds[0]);
    }
    let [median, low, high] = quantiles(ratios.into_iter(), [0.5, 0.25, 0.75]);
    println!("{name:<22} {median:.3} [{low:.3}, {high:.3}]");
    Ok(())
}
