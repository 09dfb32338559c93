//! The load that the canary puts on the servers that all nodes share.

use std::time::{Duration, Instant};

use anyhow::ensure;
use weft_tests::{Result, nft_counter};

use super::testbed::{DNS_IP, Testbed};

const MEASUREMENT_WINDOW: Duration = Duration::from_secs(60);
const CHANGE_INTERVAL: Duration = Duration::from_secs(1);

#[test]
fn a_rule_change_every_second_causes_few_probes_of_dns_and_the_api_server() -> Result {
    let testbed = Testbed::start()?;
    testbed.wait_verified()?;
    // After DNAT, the Service's connections go to the API server's machine too.
    let api_server = testbed.cluster.plan.gateway;
    testbed.shell(&format!(
        "nft 'table ip count {{ \
         chain dns {{ type filter hook prerouting priority -300; ip daddr {DNS_IP} counter; }}; \
         chain api {{ type filter hook postrouting priority 0; ip daddr {api_server} tcp flags syn counter; }}; }}'"
    ))?;
    let start = Instant::now();
    while start.elapsed() < MEASUREMENT_WINDOW {
        testbed.shell("nft 'table ip churn; delete table ip churn'")?;
        std::thread::sleep(CHANGE_INTERVAL);
    }
    let netns = testbed.node().netns();
    let (queries, connections) = (
        nft_counter::read(&netns, "chain ip count dns")?.packets,
        nft_counter::read(&netns, "chain ip count api")?.packets,
    );
    println!("in a minute: {queries} DNS queries, {connections} connections to the API server");
    ensure!((1..=15).contains(&queries) && (1..=20).contains(&connections));
    Ok(())
}
