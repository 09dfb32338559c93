//! Points the hints of effects at their cause, where the canary or the uplink shows it to be on this node.

use weft_proto::api::canary::PodPath;
use weft_proto::api::{Condition, Reason};

/// `is_isolated` means that no other node responds.
pub(crate) fn refer_to_first_cause(all: &mut [Condition], is_isolated: bool) {
    let is_failing = |condition: &Condition, path: PodPath| {
        condition.reason == Reason::PodPathFailing
            && condition.about.iter().any(|subject| subject == path.as_str())
    };
    if let Some(hint) =
        all.iter().find(|it| is_failing(it, PodPath::Offload)).map(|it| it.hint.clone())
    {
        // Offload cannot explain that only large probes are lost, because a probe is a single packet.
        let may_follow =
            |it: &&mut Condition| it.reason == Reason::DataPath && !it.hint.contains("MTU");
        for condition in all.iter_mut().filter(may_follow) {
            condition.hint.clone_from(&hint);
        }
    }
    let explains_isolation =
        |it: &&Condition| it.reason == Reason::NoUnderlay || is_failing(it, PodPath::ToNode);
    let Some(cause) = all.iter().find(explains_isolation).filter(|_| is_isolated) else { return };
    let hint = format!(
        "this node is the one that is cut off, so keep the other nodes. First fix `{}`: {}",
        cause.reason, cause.hint
    );
    for condition in
        all.iter_mut().filter(|it| [Reason::NoQuorum, Reason::PeerDead].contains(&it.reason))
    {
        condition.hint.clone_from(&hint);
    }
}

#[cfg(test)]
mod tests {
    use weft_proto::api::Health;

    use super::*;

    fn hint_of(effect: Reason, path: PodPath, is_isolated: bool) -> String {
        let condition = |reason, hint| Condition::new(Health::Degraded, reason, "", hint);
        let mut all = [
            condition(effect, "effect"),
            condition(Reason::PodPathFailing, "cause").about([path.as_str()]),
        ];
        refer_to_first_cause(&mut all, is_isolated);
        all[0].hint.clone()
    }

    #[test]
    fn a_node_that_is_cut_off_does_not_suggest_removing_the_others() {
        for effect in [Reason::NoQuorum, Reason::PeerDead] {
            assert!(
                hint_of(effect.clone(), PodPath::ToNode, true).ends_with("`PodPathFailing`: cause")
            );
            assert_eq!(hint_of(effect.clone(), PodPath::ToNode, false), "effect");
            assert_eq!(hint_of(effect, PodPath::Dns, true), "effect");
        }
    }

    #[test]
    fn a_broken_nic_explains_the_tunnel() {
        assert_eq!(hint_of(Reason::DataPath, PodPath::Offload, false), "cause");
        assert_eq!(hint_of(Reason::DataPath, PodPath::Egress, false), "effect");
    }
}
