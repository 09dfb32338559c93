//! Members whose agents are missing: who that is, for `kube/missing_agents.rs`.

use std::sync::Arc;

use crate::daemon::App;
use weft_kube::missing_agents::{Members, Times, watch};
use weft_mesh::net::PeerNet;

/// For ever, where there is Kubernetes.
pub(crate) async fn run(app: Arc<App>) {
    let Some(wired) = &app.kubernetes else { return std::future::pending().await };
    // Whose Nodes these are is not known before the record was seen.
    let members = || app.cluster_members().filter(|_| !wired.is_astray());
    watch(&wired.kube, &wired.events, app.me, Times::default(), members).await;
}

impl App {
    /// The members of this node's cluster; `None` if it is none of them.
    fn cluster_members(&self) -> Option<Members> {
        let (view, ledger) = (self.mesh.view(), self.consensus.ledger());
        ledger.member(self.me)?;
        let mut heard = Members::default();
        for (node, member) in ledger.members() {
            if node == self.me || view.is_alive(node) {
                heard.living.insert(node);
            } else {
                heard.silent.insert(node, member.name.clone());
            }
        }
        Some(heard)
    }
}
