//! Watches the API objects that the proxy needs.

use std::time::Duration;

use tokio::sync::mpsc::Sender;
use weft_kube::watch::{Collection, ObservedClient, list_and_watch};

use crate::engine::Input;

/// Maximum delay between attempts while the API server is down.
const MAX_WATCH_BACKOFF: Duration = Duration::from_secs(10);

fn collection(path: &'static str) -> Collection {
    Collection {
        path,
        alternate_path: None,
        resource: path.rsplit('/').next().unwrap_or_default(),
        fields: None,
        // Lists in pages bypass the server's cache, whose state may be older than the rules.
        large: true,
        metadata_only: false,
        max_backoff: MAX_WATCH_BACKOFF,
    }
}

/// Sends all updates to the engine.
pub(crate) async fn run(api: ObservedClient, node_name: &str, engine: Sender<Input>) {
    let slices = Collection {
        alternate_path: Some("/apis/discovery.k8s.io/v1beta1/endpointslices"),
        ..collection("/apis/discovery.k8s.io/v1/endpointslices")
    };
    let node = Collection {
        fields: Some(format!("metadata.name={node_name}")),
        ..collection("/api/v1/nodes")
    };
    let cidrs = collection("/apis/networking.k8s.io/v1/servicecidrs");
    tokio::join!(
        list_and_watch(
            api.clone(),
            collection("/api/v1/services"),
            engine.clone(),
            Input::Services
        ),
        list_and_watch(api.clone(), slices, engine.clone(), Input::Slices),
        list_and_watch(api.clone(), node, engine.clone(), Input::Node),
        list_and_watch(api, cidrs, engine, Input::ServiceCidrs),
    );
}
