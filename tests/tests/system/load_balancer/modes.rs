//! The load balancer together with the other modes of the data plane.

use weft_tests::Result;
use weft_tests::services::echo::{ECHO_PORT, Transport};
use weft_tests::services::held::HeldConnections;

use super::egress::{self, EGRESS_IP};
use super::forwarding::transfer;
use super::lab::{Lab, VIP, both_families};
use crate::diagnose::wait_for_output;
use crate::fast_path::first_packet::open_untracked_from;
use crate::service_proxy::lab::OUTSIDE_IP;

/// Moves a LoadBalancer IP and an egress IP while both have open connections.
fn move_addresses(lab: &Lab) -> Result {
    lab.create_service()?;
    lab.wait_direct(VIP)?;
    let _server = egress::configure(lab, EGRESS_IP)?;
    let move_to = |node| [VIP, EGRESS_IP].into_iter().try_for_each(|it| lab.move_to(it, node));
    move_to(1)?;
    let mut held = HeldConnections::open(&lab.outside(), &both_families(VIP)?, 40)?;
    held.0.extend(HeldConnections::open(&lab.pods[2].netns(), &egress::outside_servers()?, 10)?.0);
    held.survive(|| move_to(2))?;
    wait_for_output(lab.node(3), "flows default/web", 0, &OUTSIDE_IP.0)?;
    lab.put_endpoints("c")?;
    lab.wait_servers(VIP, &[3])?;
    both_families(VIP)?
        .into_iter()
        .try_for_each(|to| transfer(&lab.outside(), &lab.pods[2].netns(), (to.ip(), 81)))
}

#[test]
fn addresses_move_with_the_default_settings() -> Result {
    move_addresses(&Lab::start(&[])?)
}

#[test]
fn addresses_move_with_the_fast_path_from_the_first_packet() -> Result {
    let lab = Lab::start(&[("FAST_PATH", "first-packet")])?;
    for (node, pod) in lab.cluster.nodes().iter().zip(&lab.pods).skip(1) {
        open_untracked_from(
            node,
            &pod.netns(),
            Transport::Tcp,
            (lab.pods[0].address(), ECHO_PORT).into(),
        )?;
    }
    move_addresses(&lab)
}

#[test]
#[ignore = "needs WireGuard: make test-encryption"]
fn addresses_move_with_encryption() -> Result {
    move_addresses(&Lab::start(&[("ENCRYPTION", "require")])?)
}
