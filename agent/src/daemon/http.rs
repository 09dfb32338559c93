//! Starts the HTTP listeners.

use std::sync::Arc;

use tokio::net::{TcpListener, UnixListener};
use tokio::task::JoinSet;
use weft_host::machine;

use super::{App, listeners};
use crate::api;
use crate::api::backend::Backend;

/// Spawns the tasks that serve all HTTP listeners.
pub(crate) fn serve(
    tasks: &mut JoinSet<()>,
    app: &Arc<App>,
    local: (Option<TcpListener>, Option<UnixListener>),
    token: api::Token,
) {
    let backend: Arc<dyn Backend> = Arc::clone(app) as Arc<dyn Backend>;
    let limits = api::Limits::default();
    let stats = Arc::new(api::ApiStats::default());
    let options = api::ApiOptions {
        token,
        callers: app.config.api_callers,
        limits,
        stats: Arc::clone(&stats),
        pending: Arc::default(),
    };
    let (port, socket) = local;
    if port.is_none() {
        machine::spawn_in(
            tasks,
            listeners::serve_when_port_is_free(Arc::clone(app), options.clone()),
        );
    }
    if socket.is_some() {
        machine::spawn_in(
            tasks,
            listeners::recreate_socket_if_removed(Arc::clone(app), options.clone()),
        );
    }
    let forever = std::future::pending();
    machine::spawn_in(tasks, api::serve(port, socket, backend, options, forever));
    machine::spawn_in(tasks, listeners::serve_status_and_metrics(Arc::clone(app), limits, stats));
}
