//! Conditions become Events on this Node.

use std::sync::Arc;
use std::time::{Duration, Instant};

use weft_proto::api::reason::Property;
use weft_proto::api::{Condition, Health, Reason};

use crate::daemon::App;
use weft_kube::event_queue::{EventQueue, HOLD};
use weft_kube::events::Emitter;
use weft_kube::pace;

/// Between two looks at the conditions.
const LOOK: Duration = Duration::from_secs(2);

/// For ever, where there is Kubernetes.
pub(crate) async fn run(app: Arc<App>) {
    let Some(wired) = &app.kubernetes else { return std::future::pending().await };
    let events = wired.events.clone();
    let app = Arc::clone(&app);
    let random = rand::random();
    publish(events, move || app.to_be_told(random)).await;
}

impl App {
    /// Conditions for Events, and how long they must hold: what all nodes find
    /// at once is not told by all at once.
    fn to_be_told(&self, random: f64) -> (Vec<Condition>, Duration) {
        let mut conditions = self.build_status().conditions;
        if !self.leads() {
            leave_to_leader(&mut conditions);
        }
        let members = self.consensus.ledger().members().count();
        (conditions, HOLD + pace::place(members, random))
    }
}

/// Everybody sees a dead peer, or a range that is nearly used up, and one Event is enough; of Nodes that
/// are gone only the leader knows. Who has told of them and leads no more must not say that they are back: so both become
/// notes, which are neither told nor over.
fn leave_to_leader(conditions: &mut Vec<Condition>) {
    for condition in conditions.iter_mut().filter(|c| c.reason.has(Property::SeenByAll)) {
        condition.health = Health::Ok;
    }
    conditions.push(Condition::new(Health::Ok, Reason::NodeGone, String::new(), String::new()));
}

/// Tells what `conditions` yields; what cannot be delivered is told later.
pub(crate) async fn publish(
    events: Emitter,
    conditions: impl Fn() -> (Vec<Condition>, Duration) + Send,
) {
    let node = events.own_node();
    let mut queue = EventQueue::default();
    let mut failures = 0;
    loop {
        let (found, hold) = conditions();
        queue.repeat(events.again());
        let due = queue.due(&found, hold, Instant::now());
        let mut failed = false;
        for event in due {
            match events.emit(&node, &event).await {
                Ok(()) => queue.delivered(&event, Instant::now()),
                Err(error) => {
                    tracing::debug!(reason = event.reason, "Event not delivered: {error}");
                    failed = true;
                    break;
                }
            }
        }
        failures = if failed { failures + 1 } else { 0 };
        let pause = match failures {
            0 => pause(hold),
            n => pace::after_failures(n, rand::random()).max(LOOK),
        };
        tokio::time::sleep(pause).await;
    }
}

/// Until the next look, where conditions must hold for so long. To find them, a node goes through
/// all members: among thousands, to do so every two seconds would be most of what it does at rest.
fn pause(hold: Duration) -> Duration {
    LOOK.max(hold / 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_leads_no_more_says_neither_that_it_lasts_nor_that_it_is_over() {
        let found = |reason: Reason| Condition::new(Health::Degraded, reason, "m", String::new());
        let mut conditions = vec![found(Reason::PeerDead), found(Reason::NoQuorum)];
        leave_to_leader(&mut conditions);
        let left: Vec<_> = conditions.iter().map(|c| (&c.reason, c.health)).collect();
        assert_eq!(
            left,
            [
                (&Reason::PeerDead, Health::Ok),
                (&Reason::NoQuorum, Health::Degraded),
                (&Reason::NodeGone, Health::Ok),
            ]
        );
    }

    #[test]
    fn many_members_are_gone_through_less_often() {
        let after = |members| pause(HOLD + pace::place(members, 0.5));
        assert_eq!((after(3), after(100)), (LOOK, LOOK));
        assert!(after(5000) > 10 * LOOK);
    }
}
