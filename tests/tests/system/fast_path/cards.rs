//! Cases that a veth cannot reproduce: NIC drivers that leave headers in page fragments, hardware
//! checksums, and IPsec.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use weft_tests::services::echo::{ECHO_PORT, EchoServer, Transport};
use weft_tests::stream::{SteadyStream, bulk_in};
use weft_tests::{Cluster, Pod, Result, WAIT_TIMEOUT, wait_until};

use super::bulk::{Role, addresses, send_batches, send_stream, set_offloads, wait_bulk_bypass};
use super::ecn::{Congestion, check_ecn};
use super::first_packet::open_untracked_from;
use super::underlay::{
    TcpFlow, UdpFlow, assert_no_bypass, assert_no_checksum_errors, wait_for_echoes,
    wait_vxlan_bypass,
};
use super::{forwarded_packets, install_forward_counters, wait_loaded_within};

/// Under emulation, the kernel's verifier can take longer than `WAIT_TIMEOUT` for the first-packet programs.
/// The suite `verifier-budget` limits its work by counting instructions.
const VERIFIER_TIMEOUT: Duration = Duration::from_secs(180);

fn run_shell(command: &str) -> Result {
    ensure!(Command::new("sh").args(["-c", command]).status()?.success(), "{command}");
    Ok(())
}

/// Returns the machine's NICs, grouped by driver.
fn nics_by_driver() -> Result<BTreeMap<String, Vec<String>>> {
    // Only run in the test VM. On any other machine, the NICs may carry a user's access to it.
    ensure!(std::fs::read_to_string("/proc/cmdline")?.contains("weft.vm"), "run make test-cards");
    run_shell(
        "modprobe -abq $(cat /sys/bus/pci/devices/*/modalias /sys/bus/virtio/devices/*/modalias); true",
    )?;
    let mut found = BTreeMap::<_, Vec<_>>::new();
    for device in std::fs::read_dir("/sys/class/net")? {
        let device = device?;
        let Ok(driver) = std::fs::read_link(device.path().join("device/driver")) else { continue };
        let driver = driver.file_name().context("no driver")?.to_string_lossy().into_owned();
        found.entry(driver).or_default().push(device.file_name().to_string_lossy().into_owned());
    }
    ensure!(!found.is_empty(), "there are no cards");
    Ok(found)
}

/// Starts two nodes whose uplinks are the NICs in `pair`.
fn start_on_nics(pair: &[String]) -> Result<Cluster> {
    let builder = Cluster::builder().nodes(2).range("10.32.0.0/12,fd00:10::/48");
    let mut cluster = builder.stopped().start()?;
    for (number, card) in (1..).zip(pair) {
        let node = cluster.node_mut(number);
        run_shell(&format!("ip link set {card} name card netns {}", node.netns().name()))?;
        let address = node.plan.address;
        node.netns()
            .ip(&format!("link del eth0\naddress add {address}/24 dev card\nlink set card up\n"))?;
        node.start()?;
    }
    cluster.wait_ready()?;
    Ok(cluster)
}

/// Verifies large transfers with all offloads of `device` on, and then with each of them off.
fn check_bulk_with_each_offload(cluster: &Cluster, pods: &[Pod], device: &str) -> Result {
    const OFFLOADS: [&str; 6] = ["tx", "rx", "tso", "gso", "gro", "tx-udp_tnl-segmentation"];
    let set = |offload, value| {
        // `ethtool` fails for an offload that the device cannot change.
        let setting = format!("{offload} {value}");
        let results = cluster.nodes().iter().map(|it| set_offloads(&it.netns(), device, &setting));
        results.filter(Result::is_ok).count() > 0
    };
    let (node, to) = (cluster.node(1), &pods[1]);
    for disabled in std::iter::once(None).chain(OFFLOADS.map(Some)) {
        for offload in OFFLOADS {
            set(offload, "on");
        }
        if disabled.is_some_and(|offload| !set(offload, "off")) {
            continue;
        }
        for address in addresses(&pods[1]) {
            let what = format!("data for {address}, with {disabled:?} off,");
            wait_bulk_bypass(node, Role::Sender, &what, || send_stream(&pods[0], to, address))?;
            send_batches(&pods[0], to, address).context(what)?;
        }
    }
    Ok(())
}

/// Restarts the agents with `FAST_PATH=first-packet`, and verifies that new connections use it.
fn check_first_packets(cluster: &mut Cluster, pods: &[Pod]) -> Result {
    for number in [1, 2] {
        let node = cluster.node_mut(number);
        node.terminate()?;
        node.exec(&["ethtool", "-K", "card", "gro", "on", "tx", "on"])?;
        node.spec_mut().env.push(("FAST_PATH".to_owned(), "first-packet".to_owned()));
        node.start()?;
    }
    cluster.wait_ready()?;
    let start = Instant::now();
    for node in cluster.nodes() {
        let state = wait_loaded_within(node, VERIFIER_TIMEOUT)?;
        println!("{}: the fast path is {state} after {:.0?}", node.plan.name, start.elapsed());
    }
    let (client, _server) = (pods[0].netns(), EchoServer::start(&pods[1].netns(), "server")?);
    for address in pods[1].result.addresses() {
        for transport in [Transport::Tcp, Transport::Udp] {
            let to = (address.addr(), ECHO_PORT).into();
            for node in cluster.nodes() {
                let mut connection = open_untracked_from(node, &client, transport, to)?;
                (0..50).try_for_each(|_| connection.request().map(drop))?;
            }
        }
    }
    // Masqueraded connections leave and enter by the NIC, without a tunnel.
    let (other, outside) = (cluster.node(2).netns(), (cluster.node(2).plan.address, 0).into());
    install_forward_counters(cluster.node(1))?;
    let stream = SteadyStream::start_in(&client, &other, outside)?;
    wait_until("masqueraded packets to skip the forward hook", WAIT_TIMEOUT, || {
        let (before, echoed) = (forwarded_packets(cluster.node(1), outside.ip())?, stream.echoed());
        wait_for_echoes(&stream)?;
        // Under emulation, most outbound packets are more than 50 ms apart.
        let slow_packets = forwarded_packets(cluster.node(1), outside.ip())? - before;
        Ok(2 * slow_packets < 3 * (stream.echoed() - echoed))
    })?;
    stream.stop()?;
    bulk_in(&client, &other, outside, None, 2 << 20)?;
    assert_no_checksum_errors(&other)
}

#[test]
#[ignore = "needs network cards: make test-cards"]
fn nics_carry_packets_that_bypass_the_vxlan_device() -> Result {
    for (driver, pair) in nics_by_driver()? {
        let mut cluster = start_on_nics(&pair)?;
        let (node, pods) = (cluster.node(1), cluster.add_pods(1)?);
        cluster.assert_reachable(&pods)?;
        for offloads in ["on", "off"] {
            for node in cluster.nodes() {
                node.exec(&["ethtool", "-K", "card", "gro", offloads, "tx", offloads])?;
            }
            for address in pods[1].result.addresses().iter().map(ipnet::IpNet::addr) {
                let what = format!("{driver}, offloads {offloads}, to {address}:");
                let flow = UdpFlow::new(&pods[0], &pods[1], address)?;
                wait_vxlan_bypass(node, &format!("{what} UDP"), || flow.exchange_small())?;
                let flow = TcpFlow::new(&pods[0], &pods[1], address)?;
                wait_vxlan_bypass(node, &format!("{what} TCP"), || flow.exchange_small())?;
            }
        }
        check_bulk_with_each_offload(&cluster, &pods, "card").context(driver.clone())?;
        // There is no switch. The sender's hook does not see packets that bypass its VXLAN device, and marking
        // all packets keeps them on that device.
        let congestion =
            Congestion { netns: node.netns(), hook: "egress", device: "card", interval: 1 };
        check_ecn(&cluster, &pods, &congestion, true).context(driver.clone())?;
        check_first_packets(&mut cluster, &pods)?;
        pods.iter().try_for_each(|pod| assert_no_checksum_errors(&pod.netns()))?;
        println!("{driver}: ok");
    }
    Ok(())
}

#[test]
#[ignore = "needs IPsec: make test-cards"]
fn no_packet_skips_the_hosts_ipsec() -> Result {
    let cluster = Cluster::builder().nodes(2).start()?;
    let pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods)?;
    let flow = UdpFlow::new(&pods[0], &pods[1], pods[1].address())?;
    wait_vxlan_bypass(cluster.node(1), "an unencrypted flow", || flow.exchange_small())?;
    let [one, two] = [1, 2].map(|number| cluster.node(number).plan.address);
    let key = "42".repeat(20);
    for (number, own, other) in [(1, one, two), (2, two, one)] {
        for (from, to, direction) in [(own, other, "out"), (other, own, "in")] {
            cluster.node(number).netns().ip(&format!(
                "xfrm state add src {from} dst {to} proto esp spi 1 aead rfc4106(gcm(aes)) 0x{key} 128\n\
                 xfrm policy add src {from} dst {to} proto udp dport 6784 dir {direction} tmpl proto esp\n"
            ))?;
        }
    }
    // Wait until the cached tunnel bypass entries expire.
    std::thread::sleep(Duration::from_millis(1100));
    assert_no_bypass(cluster.node(1), &flow, 5)
}

#[test]
#[ignore = "needs bonding and VLANs: make test-cards"]
fn a_vlan_on_a_bond_carries_the_bypass_through_a_failover() -> Result {
    let builder = Cluster::builder().nodes(2).range("10.32.0.0/12,fd00:10::/48");
    let mut cluster = builder.stopped().start()?;
    let other = cluster.node(2).netns();
    for link in ["first", "second"] {
        cluster
            .node(1)
            .netns()
            .ip(&format!("link add {link} type veth peer {link} netns {}\n", other.name()))?;
    }
    for number in [1, 2] {
        let node = cluster.node_mut(number);
        node.netns().ip(&format!(
            "link del eth0
             link add both up type bond mode balance-xor miimon 50 xmit_hash_policy layer3+4
             link set first master both
             link set second master both
             link add link both name tagged up type vlan id 10
             address add {}/24 dev tagged\n",
            node.plan.address
        ))?;
        node.start()?;
    }
    cluster.wait_ready()?;
    let pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods)?;
    let stream = SteadyStream::start(&pods[0], &pods[1])?;
    for change in ["link set first down\n", "link set first up\nlink set second down\n"] {
        other.ip(change)?;
        wait_for_echoes(&stream)?;
        let flow = UdpFlow::new(&pods[0], &pods[1], pods[1].address())?;
        wait_vxlan_bypass(cluster.node(1), change, || flow.exchange_small())?;
    }
    stream.stop()?;
    ["both", "tagged"].iter().try_for_each(|it| check_bulk_with_each_offload(&cluster, &pods, it))
}
