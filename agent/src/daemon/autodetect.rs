//! Fills in the settings that depend on the node, before the rest of the start reads them.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use weft_cluster::identity::seat;
use weft_config::Config;
use weft_kube::Kube;

use super::listeners::Listeners;
use super::starting_backend::{StartingBackend, StartingServer, Waits};
use crate::api::Token;
use crate::kubernetes::show_wait;
use crate::nodes::uplink;

const UPLINK_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Resolves `UPLINK`. Returns false if `stop` completes first.
///
/// On Kubernetes the agent waits for a missing uplink and reports it in status, because a crash
/// loop would delay the start by minutes. Without Kubernetes it fails.
pub(super) async fn complete_config(
    config: &mut Config,
    kube: Option<&Kube>,
    stop: impl Future<Output = ()>,
) -> Result<bool> {
    let Err(problem) = uplink::apply(config) else { return Ok(true) };
    let Some(kube) = kube else { bail!("{}; {}", problem.message, problem.hint) };
    let token = Token::load_or_create(&config.run_dir)?;
    let listeners = Listeners::open(config).await?;
    let me = seat::identity(&config.state_dir)?.node();
    let waits = Waits::default();
    let backend = StartingBackend::new(config, me, Some(kube.clone()), Arc::clone(&waits));
    let server = StartingServer::open(backend, &listeners, &token)?;
    let detect = async {
        while let Err(problem) = uplink::apply(config) {
            show_wait(&waits, problem);
            tokio::time::sleep(UPLINK_RETRY_INTERVAL).await;
        }
    };
    let completed = tokio::select! {
        () = detect => true,
        () = stop => false,
    };
    server.close().await;
    Ok(completed)
}
