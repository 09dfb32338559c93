//! Compares a LoadBalancer Service with a twin that has `Proxy` forwarding. What works through the twin must
//! work with the default mode too, or status must say that it does not.
//! What the owner's rules deny through the twin must be denied with the default mode too.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use weft_lab::netns::Netns;
use weft_proto::Family;
use weft_proto::api::Health;
use weft_tests::conditions::{CONDITION_TIMEOUT, wait_healthy};
use weft_tests::seeded_rng::SeededRng;
use weft_tests::services::echo::{Connection, Transport};
use weft_tests::services::held::HeldConnections;
use weft_tests::{Result, wait_until};

use super::host_changes::{DETECTION_TIMEOUT, OBSERVATION_PERIOD, generate};
use crate::canary::testbed::HostChange;
use crate::load_balancer::canary::{CHECK_COUNT, wait_verified};
use crate::load_balancer::environment::Surroundings;
use crate::load_balancer::lab::{Lab, TWIN_IP, VIP, both_families};
use crate::service_proxy::lab::DualIp;

const OWNER: usize = 1;
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
const MAX_INTERRUPTION_MS: usize = 5000;
/// How long each step of a rollout is tested, so that the running agents have applied it.
const ROLLOUT_STEP: Duration = Duration::from_millis(500);

/// What happens to the owner or to the pod's node.
#[derive(Debug)]
enum Fault {
    HostChange(HostChange),
    Interruption(Duration),
    RolloutWithoutAgent,
}

/// Returns false for a change that selects packets by an address, which the twin's NAT makes differ, and
/// for one that destroys the conntrack entries or the packet mark that only the twin needs.
fn treats_both_alike(change: &HostChange) -> bool {
    let selectors = ["addr ", " -s ", " -d ", " from ", " to ", "notrack", "mark set"];
    !selectors.iter().any(|selector| change.apply.contains(selector))
}

struct Twins {
    client: Netns,
    lab: Lab,
}

impl Twins {
    /// Returns the families and protocols in which a new connection fails.
    fn failures(&self, ip: DualIp) -> Result<BTreeSet<String>> {
        let mut failures = BTreeSet::new();
        for family in Family::ALL {
            for transport in [Transport::Tcp, Transport::Udp] {
                let to = ip.at(family)?;
                let reply = self
                    .client
                    .run(|| Connection::open(transport, to, CONNECT_TIMEOUT)?.request())?;
                failures.extend(reply.is_err().then(|| format!("{family} {transport:?}")));
            }
        }
        Ok(failures)
    }

    fn wait_working_after(&self, delay: Duration) -> Result {
        let start = Instant::now();
        wait_until("both Services to work", CONDITION_TIMEOUT, || {
            let failures = [self.failures(VIP)?, self.failures(TWIN_IP)?];
            ensure!(failures.iter().all(BTreeSet::is_empty), "{failures:?}");
            Ok(start.elapsed() >= delay)
        })
        .map(drop)
    }

    /// Waits until the default mode is no worse than the twin, or a node reports a problem. Describes the
    /// outcome. With `is_binding`, the default mode must also not admit what the twin denies.
    fn compare(&self, is_binding: bool) -> Result<String> {
        let (start, mut outcome) = (Instant::now(), String::new());
        wait_until("status to agree with the client", DETECTION_TIMEOUT, || {
            let (default, twin) = (self.failures(VIP)?, self.failures(TWIN_IP)?);
            if default.is_subset(&twin) {
                let admitted = Vec::from_iter(twin.difference(&default));
                ensure!(!is_binding || admitted.is_empty(), "a rule was bypassed: {admitted:?}");
                outcome = if admitted.is_empty() {
                    "no difference".to_owned()
                } else {
                    format!("only the twin fails: {admitted:?}")
                };
                return Ok(start.elapsed() >= OBSERVATION_PERIOD);
            }
            let conditions =
                [self.lab.node(1).status()?.conditions, self.lab.node(2).status()?.conditions];
            let found =
                conditions.iter().flatten().find(|condition| condition.health != Health::Ok);
            let found = found.with_context(|| format!("a false all-clear: {default:?}"))?;
            outcome = format!("reported after {:.1?}: {}", start.elapsed(), found.message);
            Ok(true)
        })?;
        Ok(outcome)
    }

    fn put_endpoints(&self, names: &str) -> Result {
        ["web", "twin"]
            .into_iter()
            .try_for_each(|service| self.lab.put_endpoints_of(service, names))
    }

    fn inject(&mut self, number: usize, fault: &Fault) -> Result<String> {
        let mut held = HeldConnections::open(&self.client, &both_families(VIP)?, 20)?;
        let stall = match fault {
            Fault::HostChange(change) => {
                self.lab.node(number).exec(&["sh", "-ec", &change.apply])?;
                let outcome = self.compare(number == OWNER && treats_both_alike(change))?;
                self.lab.node(number).exec(&["sh", "-ec", &change.undo])?;
                return Ok(outcome);
            }
            Fault::Interruption(duration) => held.survive(|| {
                self.lab.node(number).cut()?;
                // This sleep is the fault.
                std::thread::sleep(*duration);
                self.lab.node(number).heal()
            })?,
            Fault::RolloutWithoutAgent => held.survive(|| {
                self.lab.cluster.node_mut(number).kill9()?;
                for names in ["bc", "Bc", "c", "bc", "bC", "b"] {
                    self.put_endpoints(names)?;
                    self.wait_working_after(ROLLOUT_STEP)?;
                }
                self.lab.cluster.node_mut(number).start()
            })?,
        };
        Ok(format!("all connections survived, and stalled for at most {stall:.1?}"))
    }

    fn wait_recovered(&self) -> Result {
        wait_healthy(self.lab.cluster.nodes())?;
        [VIP, TWIN_IP].into_iter().try_for_each(|ip| self.lab.move_to(ip, OWNER))?;
        wait_verified(&self.lab, CHECK_COUNT)?;
        self.wait_working_after(Duration::ZERO)
    }
}

pub(super) fn run(seed: u64, steps: usize) -> Result {
    let (mut rng, lab) = (SeededRng::seeded(seed), Lab::with_twin()?);
    let mut twins = Twins { client: Surroundings::build(&lab.cluster, &[])?.distant_host, lab };
    twins.wait_recovered()?;
    for step in 1..=steps {
        let number = 1 + rng.below(2);
        let fault = match rng.below(8) {
            0 => Fault::Interruption(Duration::from_millis(rng.below(MAX_INTERRUPTION_MS) as u64)),
            1 => Fault::RolloutWithoutAgent,
            _ => Fault::HostChange(generate(&mut rng, true)),
        };
        let context = || {
            format!("step {step}, on n{number}: {fault:?}\nreplay it with `make soak SEED={seed}`")
        };
        let outcome = twins.inject(number, &fault).with_context(context)?;
        println!("seed {seed}, twin step {step}, on n{number}: {fault:?}\n    {outcome}");
        twins.wait_recovered().with_context(context)?;
    }
    Ok(())
}
