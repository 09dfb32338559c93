//! Raises a condition if another machine runs with this node's identity. See
//! [`weft_cluster::identity::duplicate`].

use std::sync::Arc;

use weft_cluster::identity::duplicate::{DUPLICATE_HINT, IdentityGuard};
use weft_mesh::DuplicateIdentity;
use weft_proto::api::{Condition, Health, Reason};

use crate::daemon::App;

/// Raises a condition while another machine runs with this node's identity. See
/// [`IdentityGuard::run`].
pub(crate) async fn watch(app: Arc<App>, guard: IdentityGuard) {
    let show = |duplicate: Option<&DuplicateIdentity>| {
        app.set_condition(
            Reason::IdentityCopied,
            duplicate.map(|duplicate| {
                let message = format!(
                    "another machine is running with a copy of this node's state directory: no \
                     new pods can start here; running pods are kept. Reported by {}",
                    duplicate.message
                );
                Condition::new(Health::Broken, Reason::IdentityCopied, message, DUPLICATE_HINT)
            }),
        );
    };
    guard.run(show).await;
}
