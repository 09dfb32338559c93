//! Keeps the plugin and its configuration installed on the host.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use weft_host::machine;
use weft_proto::api::{Condition, Health, Reason};
use weft_proto::cni::{ConflistOptions, conflist};

use super::{cni, multus};
use crate::api::backend::Backend;
use crate::daemon::App;
use crate::takeover::{accepts_new_pods, cni_files};

/// Installs the plugin and its configuration once the agent can serve ADD, and reinstalls them
/// periodically. Never returns.
pub(crate) async fn run(app: Arc<App>) {
    let failed = |message: String, hint: String| {
        let condition = Condition::new(Health::Broken, Reason::CniInstall, message, hint);
        app.set_condition(Reason::CniInstall, Some(condition));
    };
    let options = ConflistOptions {
        agent_addr: app.config.http_addr.to_string(),
        run_dir: app.config.run_dir.display().to_string(),
        fast_path: app.config.fast_path,
    };
    let text: Arc<str> = conflist(&options).into();
    loop {
        if app.readiness().ready && accepts_new_pods(&app) {
            let (agent, text) = (Arc::clone(&app), Arc::clone(&text));
            let install = move || {
                let config = &agent.config;
                cni::install_plugins(config)?;
                if let Some(record) = &agent.previous_cni {
                    cni_files::carry_over_plugins(config, record, &text)?;
                    // Install weft's file first, so that the runtime is never without a network.
                    cni::install_conflists(config, &text)?;
                    cni_files::activate_weft(config, record);
                }
                cni::install_conflists(config, &text)
            };
            match machine::blocking(install).await {
                Ok(Ok(conflicts)) => {
                    app.set_condition(Reason::CniInstall, None);
                    app.set_condition(
                        Reason::CniNotFirst,
                        conflicts.shadowed_by.as_deref().map(not_first_condition),
                    );
                    app.set_condition(Reason::CniDamaged, conflicts.damaged_condition());
                    // The files may be deleted later, so keep checking at a longer interval.
                    if conflicts.shadowed_by.is_none() {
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

fn not_first_condition(path: &Path) -> Condition {
    let is_multus = multus::entry(&cni_files::read(path)).is_some();
    let path = path.display();
    if is_multus {
        return Condition::new(
            Health::Broken,
            Reason::CniNotFirst,
            format!(
                "{path} makes Multus delegate to a network other than weft: new pods get that \
                 network"
            ),
            "move that network's file out of the same directory, restart the Multus pod on this \
             node so that it selects weft, then delete the pods that started in the meantime",
        );
    }
    Condition::new(
        Health::Broken,
        Reason::CniNotFirst,
        format!(
            "{path} sorts before {}, and runtimes use the first file: new pods get that network",
            cni::CONFLIST
        ),
        format!(
            "delete that network's DaemonSet so that it cannot recreate the file; then run `mv \
             {path} {path}.off`; then delete the pods that started in the meantime"
        ),
    )
}
