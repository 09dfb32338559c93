//! Tells operators of another machine that runs as this node: see
//! [`weft_cluster::identity::duplicate`].

use std::sync::Arc;

use weft_cluster::identity::duplicate::{Guard, HINT};
use weft_mesh::DuplicateIdentity;
use weft_proto::api::{Condition, Health, Reason};

use crate::daemon::App;

/// See [`Guard::run`].
pub(crate) async fn watch(app: Arc<App>, guard: Guard) {
    let show = |duplicate: Option<&DuplicateIdentity>| {
        app.condition(
            Reason::IdentityCopied,
            duplicate.map(|duplicate| {
                let message = format!(
                    "another machine runs with a copy of this node's state directory: no new pods \
                     here, those that run stay. Said by {}",
                    duplicate.message
                );
                Condition::new(Health::Broken, Reason::IdentityCopied, message, HINT)
            }),
        );
    };
    guard.run(show).await;
}
