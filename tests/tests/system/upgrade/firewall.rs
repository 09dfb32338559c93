//! The node firewall beside a version that lacks it.

use anyhow::ensure;
use serde_json::json;
use weft_tests::{Cluster, Result, WAIT_TIMEOUT, wait_until};

use crate::diagnose::wait_for_output;
use crate::firewall::lab::{apply_and_confirm, ensure_filtered, has_table, wait_open};
use crate::load_balancer::lab::resource;
use crate::upgrade::common::{Traffic, UpgradeLab, Versions};

#[test]
#[ignore = "needs the previous version's binaries: make test-upgrade"]
fn enforcement_waits_for_the_last_upgrade_and_a_rollback_loses_no_packet() -> Result {
    let Versions { old, new } = Versions::find()?;
    let builder = Cluster::builder().nodes(2).kubernetes().separate_api_address();
    let mut lab = UpgradeLab::new(builder.binaries(&old).start()?)?;
    let (outside, port) = (lab.cluster.underlay(), (lab.cluster.node(2).plan.address, 80).into());
    let traffic = Traffic::start(&lab.pods.concat())?;

    lab.replace_agent(1, &new)?;
    lab.cluster.api()?.put(&resource("NodeFirewall", "default", &json!({"mode": "Enforce"})))?;
    wait_for_output(lab.cluster.node(1), "firewall check", 2, &["n2: ", "version"])?;
    wait_for_output(lab.cluster.node(1), "firewall apply", 2, &["n2: "])?;
    ensure!(!has_table(&lab.cluster.node(1).netns())?);
    lab.replace_agent(2, &new)?;
    apply_and_confirm(lab.cluster.node(1))?;

    // The operator forgets to turn the firewall off before a rollback.
    for version in [&old, &new] {
        lab.replace_agent(2, version)?;
        lab.add_pod(2)?;
        ensure_filtered(&outside, port)?;
    }

    lab.cluster.api()?.delete("nodefirewalls", "", "default")?;
    for number in 1..=2 {
        let netns = lab.cluster.node(number).netns();
        wait_until("the removal of the table", WAIT_TIMEOUT, || Ok(!has_table(&netns)?))?;
        lab.replace_agent(number, &old)?;
    }
    wait_open(&outside, port)?;
    println!("{}", traffic.stop()?);
    lab.verify("after the rollback")
}
