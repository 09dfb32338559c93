//! Hides the address that Docker gives a container on `docker_gwbridge`, so that the container sees one address.
//!
//! The container's default route uses its weft interface. A mark reroutes egress traffic through the other
//! interface, with SNAT, and published ports get DNAT. Where the address cannot be hidden before the process
//! starts, only that DNAT is added. All state is in the container's namespace, and works without the driver.
//! See `docs/design/docker.md`.

mod kernel;
mod rules;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::Result;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;

use self::kernel::Container;
use self::rules::Layout;

/// Why a container's namespace is reconciled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Trigger {
    /// Docker is about to add a weft interface.
    Joining,
    /// Docker has added that interface, and the one on `docker_gwbridge` if the container needs it.
    Joined,
    /// The container's networks may have changed.
    Changed,
    /// dockerd has exited. A live restore finds a container's interfaces by their addresses.
    EngineExited,
}

/// What this run of the driver knows about a namespace.
#[derive(Debug, Clone, Copy, Default)]
struct Known {
    /// True from `Joining` to `Joined`, if the namespace existed and lacked the second interface. No process
    /// can then have seen the second address.
    may_hide: bool,
    table: Table,
}

/// The content of the nftables table.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Table {
    #[default]
    Unknown,
    Absent,
    For(Layout),
}

/// Reconciles one namespace at a time.
#[derive(Default)]
pub(crate) struct SecondAddresses(Mutex<BTreeMap<PathBuf, Known>>);

impl SecondAddresses {
    /// Reconciles the namespace at `path`. `own_addresses` are its IPv4 addresses in the weft networks that
    /// are not internal, the oldest first. A failure is logged, and leaves the second address in use.
    pub(crate) async fn reconcile(
        &self,
        path: &Path,
        own_addresses: Vec<IpAddr>,
        trigger: Trigger,
    ) {
        let mut all = self.0.lock().await;
        all.retain(|path, _| path.exists());
        let (mut known, netns) = (all.remove(path).unwrap_or_default(), path.to_owned());
        let task = spawn_blocking(move || {
            let Some(mut container) = Container::open(&netns)? else { return Ok(Known::default()) };
            let result = apply(&mut container, &mut known, &own_addresses, trigger);
            // A container's start must not wait until the sockets are closed.
            spawn_blocking(move || drop(container));
            result.map(|()| known)
        });
        match task.await.map_err(anyhow::Error::from).flatten() {
            Ok(known) => _ = all.insert(path.to_owned(), known),
            Err(error) => {
                let netns = path.display();
                tracing::warn!(%netns, "cannot translate a container's second address: {error:#}");
            }
        }
    }
}

fn apply(
    container: &mut Container,
    known: &mut Known,
    own: &[IpAddr],
    trigger: Trigger,
) -> Result<()> {
    let observed = container.observe(own)?;
    let may_hide = match trigger {
        Trigger::Joining => {
            known.may_hide = !observed.has_gateway_interface;
            return Ok(());
        }
        Trigger::EngineExited => {
            let hidden = observed.layout.filter(|layout| layout.is_hidden);
            return hidden.map_or(Ok(()), |layout| container.reveal_address(&layout));
        }
        Trigger::Joined => std::mem::take(&mut known.may_hide),
        Trigger::Changed => {
            // Before Docker 28, `Joined` may come only with the next change of networks.
            known.may_hide &= !observed.has_gateway_interface;
            false
        }
    };
    let Some(mut layout) = observed.layout else {
        let needs_cleanup = trigger == Trigger::Changed && known.table != Table::Absent;
        if needs_cleanup && !observed.has_gateway_interface {
            container.clean_up()?;
            known.table = Table::Absent;
        }
        return Ok(());
    };
    let starts_hiding = may_hide && !layout.is_hidden && container.allows_hiding(&observed)?;
    if starts_hiding {
        container.add_routing_rules(&observed, &layout)?;
        layout.is_hidden = true;
    }
    if known.table != Table::For(layout) {
        container.replace_table(Some(&layout))?;
        known.table = Table::For(layout);
    }
    if starts_hiding {
        container.set_default_route(&layout)?;
    }
    if layout.is_hidden {
        container.move_default_route(&observed, &layout)?;
        container.hide_address(&layout)?;
    }
    Ok(())
}
