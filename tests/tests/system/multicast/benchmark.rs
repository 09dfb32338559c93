//! Compares multicast with a bridge that floods over VXLAN, and measures its effect on unicast.

use std::time::{Duration, Instant};

use anyhow::ensure;
use weft_lab::netns::Netns;
use weft_tests::pod::wait_all_reach;
use weft_tests::stats::percentile;
use weft_tests::{Cluster, Pod, Result, WAIT_TIMEOUT};

use super::sockets::{GROUPS, GroupSocket, cluster, join_all, wait_copy_rules};

const ROUNDS: usize = 400;
const DATAGRAMS_PER_ROUND: u32 = 10;

/// Connects the nodes' bridges by VXLAN, and returns one pod for each entry of `placement`.
fn wire_flooding_bridges(cluster: &Cluster, placement: &[usize]) -> Result<Vec<Netns>> {
    for node in cluster.nodes() {
        node.netns().ip("link add br0 up type bridge mcast_snooping 0\nlink add vx0 master br0 up type vxlan id 1 dstport 4789\n")?;
        for peer in
            cluster.nodes().iter().map(|it| it.plan.address).filter(|it| *it != node.plan.address)
        {
            node.exec(&[
                "bridge",
                "fdb",
                "append",
                "00:00:00:00:00:00",
                "dev",
                "vx0",
                "dst",
                &peer.to_string(),
            ])?;
        }
    }
    let add_pod = |(number, &node)| {
        let (node, pod) =
            (cluster.node(node).netns(), Netns::named(cluster.node(node).sandbox()?.netns));
        node.ip(&format!(
            "link add p{number} master br0 up type veth peer name eth0 netns {}\n",
            pod.name()
        ))?;
        pod.ip(&format!("link set eth0 up\naddr add 10.9.0.{number}/24 dev eth0\nroute add 224.0.0.0/4 dev eth0\n"))?;
        Ok(pod)
    };
    (1..).zip(placement).map(add_pod).collect()
}

/// Returns for each setup the median time for a datagram from its first socket to all its others. The
/// kernel does the work of all nodes during the system call, so this is CPU time.
fn measure<const N: usize>(setups: &[Vec<GroupSocket>; N]) -> Result<[Duration; N]> {
    let mut times = [(); N].map(|()| Vec::new());
    for round in 0..ROUNDS {
        for (all, times) in setups.iter().zip(&mut times) {
            if round == 0 {
                all[0].wait_reaches(&all[1..])?;
                all[0].deliver(&all[1..], 1, 1000)?;
            }
            let start = Instant::now();
            (0..DATAGRAMS_PER_ROUND).try_for_each(|_| all[0].send(1000).map(drop))?;
            times.push(start.elapsed() / DATAGRAMS_PER_ROUND);
            for member in &all[1..] {
                (0..DATAGRAMS_PER_ROUND)
                    .try_for_each(|_| member.socket.recv(&mut [0]).map(drop))?;
            }
        }
    }
    Ok(times.map(|it| percentile(&it, 50)))
}

#[test]
#[ignore = "a benchmark: make bench-multicast"]
fn cpu_time_per_delivered_datagram() -> Result {
    let placement = [vec![1], [2, 3, 4, 5, 1].repeat(10)].concat();
    let (weft, bridged, filtered) =
        (cluster(5).start()?, cluster(5).stopped().start()?, cluster(5).stopped().start()?);
    let pods = [
        weft.add_pods_on(&placement)?.iter().map(Pod::netns).collect(),
        wire_flooding_bridges(&bridged, &placement)?,
        wire_flooding_bridges(&filtered, &placement)?,
    ];
    for (cluster, value) in [(&bridged, 0), (&filtered, 1)] {
        for node in cluster.nodes() {
            node.exec(&["sysctl", "-w", &format!("net.bridge.bridge-nf-call-iptables={value}")])?;
            node.exec(&["nft", "table ip filter { chain forward { type filter hook forward priority 0; ct state established accept; }; }"])?;
        }
    }
    for members in [2, 10, 25, 50] {
        let [a, b, c] = pods.each_ref().map(|all| {
            all[..=members]
                .iter()
                .map(|it| GroupSocket::join(it, GROUPS[0]))
                .collect::<Result<Vec<_>>>()
        });
        let [weft, plain, filtered] = measure(&[a?, b?, c?])?.map(|it| it / members as u32);
        println!(
            "{members} of 50 pods listen: weft {weft:.2?}; bridge with br_netfilter {filtered:.2?} (ratio {:.2}), without {plain:.2?} (ratio {:.2})",
            weft.div_duration_f64(filtered),
            weft.div_duration_f64(plain)
        );
    }
    Ok(())
}

#[test]
#[ignore = "a benchmark: make bench-multicast"]
fn unicast_on_the_slow_path() -> Result {
    let clusters = [cluster(2).env("MULTICAST", "off").start()?, cluster(2).start()?];
    let [off, on] = clusters.each_ref().map(|cluster| -> Result<Vec<_>> {
        let pods = cluster.add_pods(1)?;
        wait_all_reach(&pods, WAIT_TIMEOUT)?;
        pods.iter()
            .map(|it| GroupSocket::open(&it.netns(), &format!("{}:5000", pods[1].address())))
            .collect()
    });
    let [off, on] = measure(&[off?, on?])?;
    println!(
        "a unicast datagram: {off:.2?} with multicast off, {on:.2?} with it on (ratio {:.2})",
        on.div_duration_f64(off)
    );
    Ok(())
}

#[test]
#[ignore = "a benchmark: make bench-multicast"]
fn join_and_leave_latency() -> Result {
    let mut cluster = cluster(3).start()?;
    let (pods, mut joins, mut leaves) = (cluster.add_pods_on(&[1, 2])?, Vec::new(), Vec::new());
    wait_all_reach(&pods, WAIT_TIMEOUT)?;
    for group in GROUPS[..2].repeat(20) {
        let (sender, start) = (GroupSocket::open(&pods[0].netns(), group)?, Instant::now());
        let member = GroupSocket::join(&pods[1].netns(), group)?;
        while sender.send(4).and_then(|_| member.drain())?.is_empty() {
            ensure!(start.elapsed() < WAIT_TIMEOUT, "no datagram arrives");
            std::thread::sleep(Duration::from_millis(1));
        }
        joins.push(start.elapsed());
        drop(member);
        leaves.push(wait_copy_rules(cluster.node(1), 0)?);
    }
    for (what, times) in [("join", joins), ("leave", leaves)] {
        println!(
            "{what}: median {:.0?}, maximum {:.0?}",
            percentile(&times, 50),
            percentile(&times, 100)
        );
    }
    let _members = join_all(&pods[1..], GROUPS[0])?;
    wait_copy_rules(cluster.node(1), 1)?;
    cluster.node(2).cut()?;
    cluster.node_mut(2).kill9()?;
    println!("copies to a dead node stopped after {:.1?}", wait_copy_rules(cluster.node(1), 0)?);
    Ok(())
}
