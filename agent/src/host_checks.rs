//! Checks of this host that the Kubernetes startup runs.

use weft_controller::HostChecks;
use weft_pods::range_check::check_connections;
use weft_proto::api::{Condition, Health, Reason};
use weft_takeover::uses_weave_net;
use weft_takeover::{Blocked, check_overlaps};

pub(crate) const HOST_CHECKS: HostChecks = HostChecks {
    range_overlap: |config| check_overlaps(config).err().as_ref().map(range_overlap),
    connection_overlap: |config| check_connections(config).err().as_ref().map(range_overlap),
    uses_weave_net,
};

/// Returns the condition for a pod CIDR that overlaps something on this host. A first start waits
/// until the overlap is gone.
fn range_overlap(error: &anyhow::Error) -> Condition {
    if let Some(Blocked(condition)) = error.downcast_ref() {
        return condition.clone();
    }
    Condition::new(
        Health::Broken,
        Reason::RangeOverlap,
        format!("{error:#}"),
        "if this belongs to flannel, Canal or Weave Net and its pods must keep running: \
         TAKEOVER=wait shows how to migrate. If it is left over from a previous CNI plugin \
         (cni0, flannel.1, weave): reboot this node, because its pods must be recreated; startup \
         continues automatically once the overlap is gone",
    )
}
