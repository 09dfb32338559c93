//! Names reach the nodes of their network, and leave with their container or node.

use anyhow::ensure;
use weft_proto::api::Reason;
use weft_tests::conditions::{wait_condition, wait_healthy};
use weft_tests::{Cluster, Result, WAIT_TIMEOUT, wait_until};

use super::setup::{Driver, attach, records, resolve, wait_name};
use crate::diagnose::wait_for_output;
use crate::networks::{create, release};

const APP: &str = "app --subnet 10.47.0.0/24";
const OTHER: &str = "other --subnet 10.46.9.0/24";

#[test]
fn names_stay_within_their_network_and_leave_with_their_container() -> Result {
    let cluster = Cluster::builder().nodes(3).range("10.32.0.0/12").start()?;
    let [one, two, three] = [1, 2, 3].map(|number| cluster.node(number));
    create(one, APP)?;
    create(one, OTHER)?;
    create(two, OTHER)?;
    create(three, APP)?;
    let drivers = [Driver::start(one)?, Driver::start(three)?];
    let mut in_app = drivers[1].add_client(three, "app")?;
    let mut in_other = drivers[0].add_client(one, "other")?;

    let first = attach(one, "a", "app", &["db-1", "DB"])?;
    let second = attach(three, "b", "app", &["db-2", "db"])?;
    let foreign = attach(two, "c", "other", &["cache"])?;
    let replicas = [first.clone(), second.clone()].concat();
    wait_name(&mut in_app, "db", &replicas)?;
    wait_name(&mut in_other, "cache.other", &foreign)?;
    ensure!(resolve(&mut in_app, "cache")?.is_empty() && resolve(&mut in_other, "db")?.is_empty());
    ensure!(records(two)?.iter().all(|record| record.network == "other"));
    wait_for_output(three, "network names app", 0, &["db-1", "db-2", "n1"])?;
    wait_for_output(three, "network names typo", 1, &["typo"])?;

    // A node that joins later gets the existing names.
    create(two, APP)?;
    wait_until("all records on n2", WAIT_TIMEOUT, || Ok(records(two)?.len() == 3))?;
    release(one, "a")?;
    wait_name(&mut in_app, "db", &second)?;
    ensure!(resolve(&mut in_app, "db-1")?.is_empty());

    let message = wait_condition(two, &Reason::NamesUnavailable)?.message;
    ensure!(message.contains("no resolver"), "{message}");
    let driver = Driver::start(two)?;
    wait_name(&mut driver.add_client(two, "other")?, "cache", &foreign)?;
    wait_healthy(cluster.nodes())
}

/// moby/moby#30134
#[test]
fn names_outlive_an_agent_but_not_its_node() -> Result {
    let mut cluster = Cluster::builder().nodes(3).range("10.32.0.0/12").start()?;
    cluster.nodes().iter().try_for_each(|node| create(node, APP))?;
    let driver = Driver::start(cluster.node(1))?;
    let mut client = driver.add_client(cluster.node(1), "app")?;
    let db = attach(cluster.node(3), "db", "app", &["db"])?;
    let old = attach(cluster.node(2), "old", "app", &["old"])?;
    wait_name(&mut client, "db", &db)?;
    wait_name(&mut client, "old", &old)?;

    // n1 needs the overlay address of n3 to probe its kernel.
    wait_until("n1 to store the addresses of n3", WAIT_TIMEOUT, || {
        let stored =
            std::fs::read_to_string(cluster.node(1).spec().state_dir().join("overlay.json"))?;
        let mut members = cluster.node(1).status()?.mesh.members.into_iter();
        Ok(members.all(|member| {
            member.overlay.first().is_some_and(|address| stored.contains(&format!("\"{address}\"")))
        }))
    })?;
    cluster.node_mut(3).kill9()?;
    cluster.node_mut(1).terminate()?;
    ensure!(resolve(&mut client, "db")? == db, "without any agent");
    release(cluster.node(2), "old")?;
    cluster.node_mut(1).start()?;
    wait_name(&mut client, "old", &[])?;
    wait_condition(cluster.node(1), &Reason::PeerDead)?;
    ensure!(resolve(&mut client, "db")? == db, "after a restart");

    cluster.node(3).cut()?;
    wait_name(&mut client, "db", &[])?;
    cluster.node(3).heal()?;
    wait_name(&mut client, "db", &db)?;
    cluster.node_mut(3).restart()?;
    release(cluster.node(3), "db")?;
    wait_name(&mut client, "db", &[]).map(drop)
}
