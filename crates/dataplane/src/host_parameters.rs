//! What parameters of the whole host were before weft first set them, for whoever removes weft.
//!
//! The file is in RUN_DIR, which vanishes with a reboot, as the changes do.

use std::collections::BTreeMap;
use std::path::Path;

use weft_proto::names::BRIDGE;

use super::cleanup::{aside, failed, open};
use super::facts::is_ours;
use super::model::{Kind, Link, Observed, Op};
use super::{DataplaneError, observe};
use weft_host::files;

const FILE: &str = "parameters.json";

/// Values by their path below `/proc/sys/`. Where the host had the value that weft wants, that is
/// here, too: then there is nothing to set back.
pub type Former = BTreeMap<String, String>;

/// What is known in this RUN_DIR; nothing, if an earlier version has made the changes.
pub fn read(run_dir: &Path) -> Option<Former> {
    files::read_json_or_none(&run_dir.join(FILE), "what parameters were before weft is not known")
}

/// Devices of others that are of use only where the host forwards: bridges of containers and virtual
/// machines, and tunnels.
pub fn forwarders() -> Result<Vec<String>, DataplaneError> {
    let read = || observe::all_links(&mut open()?.raw).map_err(|e| failed("read links", &e));
    let forwards = |(name, link): &(String, Link)| {
        let kind = match &link.kind {
            Kind::Other(kind) => ["tun", "wireguard"].contains(&kind.as_str()),
            Kind::Bridge | Kind::Vxlan { .. } => true,
        };
        kind && !is_ours(name)
    };
    Ok(aside(read)??.into_iter().filter(forwards).map(|(name, _)| name).collect())
}

/// To be called before `ops` are carried out.
pub(crate) fn note(run_dir: Option<&Path>, ops: &[Op], observed: &Observed) {
    let Some(run_dir) = run_dir else { return };
    let begins = ops.iter().any(|op| matches!(op, Op::AddLink(name, _) if name == BRIDGE));
    let changes = ops.iter().any(|op| matches!(op, Op::SetSysctl(path, _) if is_hosts(path)));
    if !begins && !changes {
        return;
    }
    let known = read(run_dir);
    let Some(former) = with(known.clone(), begins, &observed.sysctls) else { return };
    if known.as_ref() != Some(&former)
        && let Err(error) = files::replace_json(&run_dir.join(FILE), &former)
    {
        tracing::warn!(%error, "`agent cleanup` will not know what the host's parameters were");
    }
}

/// Of the whole host, or of a device that is not ours.
fn is_hosts(path: &str) -> bool {
    !path.split('/').any(is_ours)
}

/// What is known, and what is seen for the first time. Nothing, if weft was at work before anybody
/// took notes: `begins` says that it was not.
fn with(known: Option<Former>, begins: bool, seen: &Former) -> Option<Former> {
    let mut former = known.or_else(|| begins.then(Former::new))?;
    for (path, value) in seen.iter().filter(|(path, _)| is_hosts(path)) {
        former.entry(path.clone()).or_insert_with(|| value.clone());
    }
    Some(former)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_value_counts_and_only_if_nothing_came_before_it() {
        let seen = |all: &[(&str, &str)]| -> Former {
            all.iter().map(|(path, value)| ((*path).to_owned(), (*value).to_owned())).collect()
        };
        let first = seen(&[("net/ipv4/ip_forward", "0"), ("net/ipv4/conf/weft-vx/rp_filter", "1")]);
        assert_eq!(with(None, false, &first), None, "an earlier version was here");
        let known = with(None, true, &first).unwrap();
        assert_eq!(known, seen(&[("net/ipv4/ip_forward", "0")]));
        let later = seen(&[("net/ipv4/ip_forward", "1"), ("net/ipv6/conf/eth0.7/accept_ra", "1")]);
        let both = seen(&[("net/ipv4/ip_forward", "0"), ("net/ipv6/conf/eth0.7/accept_ra", "1")]);
        assert_eq!(with(Some(known), false, &later), Some(both));
    }
}
