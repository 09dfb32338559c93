//! Why a first start must wait, and for how long.

use weft_health::startup::{StartupConditions, show_wait};
use weft_kube::timing::StartupBackoff;
use weft_kube::{Kube, KubeError};
use weft_proto::api::Condition;

use crate::conditions;

/// The reason why a first start is blocked.
pub(crate) struct Blocker {
    pub problem: Box<Condition>,
    /// The request that the API server did not answer.
    operation: &'static str,
    /// True if nothing is listening at the API server's address.
    connect_failed: bool,
}

impl Blocker {
    pub(crate) fn from_error(kube: &Kube, what: &'static str, error: &KubeError) -> Self {
        let connect_failed = matches!(error, KubeError::ConnectFailed(_));
        Self {
            problem: Box::new(conditions::startup_blocked(kube, what, error)),
            operation: what,
            connect_failed,
        }
    }
}

impl From<Condition> for Blocker {
    fn from(problem: Condition) -> Self {
        Self { problem: Box::new(problem), operation: "", connect_failed: false }
    }
}

/// Paces the attempts of a blocked start.
pub(crate) struct Retries<'a> {
    kube: &'a Kube,
    backoff: StartupBackoff,
}

impl<'a> Retries<'a> {
    pub(crate) fn new(kube: &'a Kube) -> Self {
        Self { kube, backoff: StartupBackoff::default() }
    }

    /// Waits until the next attempt is due.
    pub(crate) async fn wait(&mut self, blocker: &Blocker) {
        let delay =
            self.backoff.next_delay(blocker.operation, blocker.connect_failed, rand::random());
        tokio::time::sleep(delay.max(self.kube.retry_after())).await;
    }

    /// Shows the blocker in the agent's status, and waits until the next attempt is due.
    pub(crate) async fn report_and_wait(&mut self, blocker: Blocker, waits: &StartupConditions) {
        show_wait(waits, (*blocker.problem).clone());
        self.wait(&blocker).await;
    }
}
