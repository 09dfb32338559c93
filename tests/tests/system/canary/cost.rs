//! The load that the canary puts on the servers that all nodes share.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use weft_lab::netns::Netns;
use weft_tests::Result;

use super::testbed::{DNS_IP, Testbed};

const MEASUREMENT_WINDOW: Duration = Duration::from_secs(60);
const CHANGE_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the packets of the first counter in an nftables object, such as `table inet other`.
pub(super) fn read_counter(netns: &Netns, object: &str) -> Result<u64> {
    let listing = netns.exec(&["nft", &format!("list {object}")])?;
    let mut words = listing.split_whitespace().skip_while(|word| *word != "packets");
    Ok(words.nth(1).with_context(|| format!("no counter in {listing}"))?.parse()?)
}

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
    let (queries, connections) =
        (read_counter(&netns, "chain ip count dns")?, read_counter(&netns, "chain ip count api")?);
    println!("in a minute: {queries} DNS queries, {connections} connections to the API server");
    ensure!((1..=15).contains(&queries) && (1..=20).contains(&connections));
    Ok(())
}
