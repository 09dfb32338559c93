//! Keeps the plugin and its configuration installed on the host.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use weft_host::machine;
use weft_proto::api::{Condition, Health, Reason};
use weft_proto::cni::{ConflistOptions, conflist};

use super::cni;
use crate::api::backend::Backend;
use crate::daemon::App;
use crate::takeover::{makes_pods, set_aside};

/// Plugin at once, configuration once ADD can be served.
pub(crate) async fn run(app: Arc<App>) {
    let failed = |message: String, hint: String| {
        let condition = Condition::new(Health::Broken, Reason::CniInstall, message, hint);
        app.condition(Reason::CniInstall, Some(condition));
    };
    let options = ConflistOptions {
        agent_addr: app.config.http_addr.to_string(),
        run_dir: app.config.run_dir.display().to_string(),
        fast_path: app.config.fast_path,
    };
    let text: Arc<str> = conflist(&options).into();
    loop {
        if app.readiness().ready && makes_pods(&app) {
            let (here, text) = (Arc::clone(&app), Arc::clone(&text));
            let install = move || {
                let installed = cni::install(&here.config, &text)?;
                // Not before there is another, or the runtime would have no network for a moment.
                let moved = here.before.as_ref().is_some_and(|it| set_aside(&here.config, it));
                if moved { cni::install(&here.config, &text) } else { Ok(installed) }
            };
            match machine::blocking(install).await {
                Ok(Ok(found)) => {
                    app.condition(Reason::CniInstall, None);
                    app.condition(Reason::CniNotFirst, found.ahead.as_deref().map(not_first));
                    app.condition(Reason::CniDamaged, found.damage());
                    // Somebody may delete them; look again at leisure.
                    if found.ahead.is_none() {
                        tokio::time::sleep(Duration::from_secs(30)).await;
                    }
                }
                Ok(Err(e)) => failed(e.to_string(), e.hint()),
                Err(e) => failed(e.to_string(), "see the agent's log".to_owned()),
            }
            tokio::time::sleep(Duration::from_secs(5)).await;
        } else {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

fn not_first(path: &Path) -> Condition {
    let path = path.display();
    Condition::new(
        Health::Broken,
        Reason::CniNotFirst,
        format!(
            "{path} comes before {} by name, and runtimes take the first: new pods get that network",
            cni::CONFLIST
        ),
        format!(
            "delete that network's DaemonSet, or it writes the file again; then `mv {path} {path}.off`; \
             then delete the pods that were started meanwhile"
        ),
    )
}
