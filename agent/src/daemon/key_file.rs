//! The cluster key while the agent runs: `PASSWORD_FILE` is read again and again, so that the key can
//! be changed, and the log names the one that this node proves.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::App;
use crate::conditions::settings::comment_as_key;
use weft_config::{ProcessEnv, accepted, key_file, member_only_key, remarks};
use weft_host::machine;
use weft_host::rate_limit::LogDedup;
use weft_proto::api::Reason;

/// How often.
const LOOK: Duration = Duration::from_secs(10);
/// A fingerprint takes its time.
const SOON: Duration = Duration::from_millis(500);

impl App {
    /// Replaces the cluster keys while the agent runs.
    pub(crate) fn set_cluster_keys(&self, keys: &[String]) {
        self.mesh.set_keys(&accepted(keys), member_only_key(keys));
        self.condition(Reason::CommentAsKey, comment_as_key(keys));
    }
}

/// For ever.
pub(crate) async fn follow(app: Arc<App>) {
    let mut file = app.config.password_file.clone().map(|path| Followed {
        path,
        known: app.config.password.clone(),
        said: LogDedup::default(),
    });
    let mut named = None;
    loop {
        // From a file, a variable or the Secret.
        let key = app.mesh.key();
        let name = key.as_ref().and_then(|key| app.health.findings.fingerprint(key));
        if let Some(name) = name.as_ref().filter(|_| name != named) {
            tracing::info!("fingerprint of the cluster key: {name}");
            named = Some(name.clone());
        }
        tokio::time::sleep(if key.is_some() == name.is_some() { LOOK } else { SOON }).await;
        if let Some(file) = &mut file {
            file.reload(&app).await;
        }
    }
}

/// A file that is gone, empty or unreadable, for a moment say, changes nothing.
struct Followed {
    path: PathBuf,
    known: Vec<String>,
    said: LogDedup,
}

impl Followed {
    async fn reload(&mut self, app: &App) {
        let path = self.path.clone();
        let read = machine::blocking(move || key_file(&ProcessEnv, &path)).await;
        match read.unwrap_or_else(|e| Err(e.to_string())) {
            Ok(keys) => {
                self.said.all_over();
                if keys != self.known {
                    tracing::info!(keys = keys.len(), "the cluster key has changed in its file");
                    remarks(&keys).iter().for_each(|why| tracing::warn!("PASSWORD_FILE: {why}"));
                    app.set_cluster_keys(&keys);
                    self.known = keys;
                }
            }
            Err(why) if self.said.is_news("PASSWORD_FILE", &why, Instant::now()) => {
                let file = self.path.display();
                tracing::warn!("PASSWORD_FILE {file}: {why}; the cluster key stays as it was");
            }
            Err(_) => {}
        }
    }
}
