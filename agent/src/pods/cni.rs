//! Installing the plugin and its configuration on the host.
//!
//! The configuration file is what tells the runtime that this node has a
//! network, so it is written only once ADD can be served.

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use nix::sys::statvfs::{FsFlags, statvfs};
use serde_json::Value;
use weft_proto::api::{Condition, Health, Reason};

use super::conflist::{self, Merged};
use super::multus::{self, DefaultNetwork};
use super::sweep;
use crate::cli::Cleaned;
use weft_config::Config;
use weft_host::files;

/// Name of the configuration file; sorts before most others.
pub(crate) const CONFLIST: &str = "10-weft.conflist";
/// A link to it that comes before the files of others: while a network is there that writes its own
/// again and again.
pub(crate) const FIRST: &str = "00-weft.conflist";
/// Where a list goes that no runtime can use; none reads a file of this name.
const UNUSABLE: &str = "10-weft.conflist.bad";
/// Name of the plugin binary.
pub(crate) const PLUGIN: &str = "weft";

/// Name of a plugin that containerd runs for every pod, whatever the network.
const LOOPBACK: &str = "loopback";

/// Something could not be installed.
#[derive(Debug, thiserror::Error)]
#[error("cannot install {}: {source}", .path.display())]
pub(crate) struct InstallError {
    path: PathBuf,
    source: io::Error,
}

/// Hardened hosts have such mounts. The runtime would only say "permission denied", for each pod.
#[derive(Debug, thiserror::Error)]
#[error("its file system is mounted noexec, so no runtime can start it")]
struct NoExec;

impl InstallError {
    /// What to do about it. Tarballs of plugins, unpacked as root, and some installers leave the
    /// directory to another user, and a container's root may be bound by that.
    pub(crate) fn hint(&self) -> String {
        let dir = self.path.parent().unwrap_or(&self.path);
        if matches!(self.source.get_ref(), Some(why) if why.is::<NoExec>()) {
            return format!(
                "on the host: `mount -o remount,exec $(findmnt -no TARGET -T {})`; take noexec out of its \
                 line in /etc/fstab; then restart the agent, whose container keeps the old mount",
                dir.display()
            );
        }
        if sweep::is_removed(dir) {
            return "that directory was removed on the host, and the agent's container has the old \
                    one: delete the agent's pod on this node, and the next one has the new one"
                .to_owned();
        }
        if self.source.kind() == io::ErrorKind::StorageFull {
            return "free space there: the agent tries again by itself".to_owned();
        }
        let denied = self.source.kind() == io::ErrorKind::PermissionDenied;
        if denied && fs::metadata(dir).is_ok_and(|found| found.uid() != 0) {
            return format!("that directory is not root's: `chown root:root {}`", dir.display());
        }
        "mount the host's CNI directories, writable, or set CNI_CONF_DIR and CNI_BIN_DIR".to_owned()
    }
}

/// Writes a file unless it already has this content and mode. Returns true if it was written.
pub(crate) fn replace(path: &Path, content: &[u8], mode: u32) -> Result<bool, InstallError> {
    let fail = |source| InstallError { path: path.to_owned(), source };
    if fs::read(path).is_ok_and(|old| old == content)
        && fs::metadata(path).is_ok_and(|m| m.permissions().mode() & 0o777 == mode)
    {
        return Ok(false);
    }
    if let Some(dir) = path.parent() {
        fs::create_dir_all(dir).map_err(fail)?;
    }
    files::replace(path, content, mode).map_err(fail)?;
    Ok(true)
}

/// Files of others that keep runtimes from our configuration.
#[derive(Debug, Default)]
pub(crate) struct InTheWay {
    /// What they take instead.
    pub(crate) ahead: Option<PathBuf>,
    /// What they cannot read, and why.
    damaged: Option<(PathBuf, String)>,
}

impl InTheWay {
    /// Runtimes add the files beside our list to it. One that they cannot read costs the node its
    /// network, and their own message names our file instead.
    pub(crate) fn damage(&self) -> Option<Condition> {
        let (path, why) = self.damaged.as_ref()?;
        let path = path.display();
        Some(Condition::new(
            Health::Degraded,
            Reason::CniDamaged,
            format!(
                "{path}: {why}; runtimes that add this file to weft's network (libcni 1.3 or later, as \
                 in containerd 2.1) start no pod"
            ),
            format!("correct that file, or take it away: `mv {path} {path}.off`"),
        ))
    }
}

/// Returns the directories in which runtimes look for configuration, the old network's first.
pub(crate) fn conf_dirs(config: &Config) -> impl Iterator<Item = &Path> {
    [&config.old_cni_conf_dir, &config.cni_conf_dir].into_iter().flatten().map(PathBuf::as_path)
}

/// Returns the directories in which runtimes look for plugins, the old network's first.
fn bin_dirs(config: &Config) -> impl Iterator<Item = &Path> {
    [&config.old_cni_bin_dir, &config.cni_bin_dir].into_iter().flatten().map(PathBuf::as_path)
}

/// Installs the plugin binary in every plugin directory. Waits for the disk.
pub(crate) fn install_plugins(config: &Config) -> Result<(), InstallError> {
    bin_dirs(config).try_for_each(install_plugin)
}

/// Installs the configuration in every directory; returns what is in its way. Waits for the disk.
pub(crate) fn install_conflists(config: &Config, text: &str) -> Result<InTheWay, InstallError> {
    let mut found = InTheWay::default();
    for dir in conf_dirs(config) {
        found.damaged = install_conflist(dir, text)?.or(found.damaged);
        found.ahead = found.ahead.or_else(|| ahead(dir));
    }
    Ok(found)
}

/// Installs the plugin binary that lies beside the agent.
fn install_plugin(dir: &Path) -> Result<(), InstallError> {
    let to = dir.join(PLUGIN);
    let fail = |source| InstallError { path: to.clone(), source };
    let beside = std::env::current_exe().map_err(fail)?.with_file_name(PLUGIN);
    let content = fs::read(&beside)
        .map_err(|e| fail(io::Error::new(e.kind(), format!("{}: {e}", beside.display()))))?;
    if replace(&to, &content, 0o755)? {
        tracing::info!("CNI plugin installed as {}", to.display());
    }
    // Who does not tell how it is mounted may still let it start.
    statvfs(&to).map_or(Ok(()), |found| startable(found.flags())).map_err(fail)?;
    if lend_loopback(dir)? {
        tracing::info!("there is no plugin `{LOOPBACK}` in {}: installed ours", dir.display());
    }
    Ok(())
}

/// An error if no program can be started from a file system that is mounted so.
fn startable(flags: FsFlags) -> io::Result<()> {
    if flags.contains(FsFlags::ST_NOEXEC) { Err(io::Error::other(NoExec)) } else { Ok(()) }
}

/// Nodes have `loopback` from their distribution; where they have not, no pod
/// could start. The plugin does its job if called by that name. A link, so that
/// it is always of the same version, and known to be ours.
fn lend_loopback(dir: &Path) -> Result<bool, InstallError> {
    let path = dir.join(LOOPBACK);
    match std::os::unix::fs::symlink(PLUGIN, &path) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
        Err(source) => Err(InstallError { path, source }),
    }
}

/// Writes the configuration list. Only root reads it, and the CIS benchmark (1.1.9) wants no more.
/// Another mode stays, unless others may write: a mesh writes the file anew whenever somebody else
/// has, with a mode of its own, and that would go on for ever. Returns a file beside it that no
/// runtime can read.
fn install_conflist(dir: &Path, text: &str) -> Result<Option<(PathBuf, String)>, InstallError> {
    let to = dir.join(CONFLIST);
    let there = fs::read(&to).unwrap_or_default();
    let appended = conflist::appended(dir);
    let Merged { text: wanted, fault } = conflist::merge(text, &there, &appended.plugins);
    if let Some(fault) = fault {
        let kept = dir.join(UNUSABLE);
        replace(&kept, &there, files::PRIVATE)?;
        tracing::warn!(
            "{} as somebody has left it is of no use to a runtime: {fault}; that file is kept as {}",
            to.display(),
            kept.display()
        );
    }
    let guarded = fs::metadata(&to).is_ok_and(|found| found.permissions().mode() & 0o022 == 0);
    if (there != wanted || !guarded) && replace(&to, &wanted, files::PRIVATE)? {
        tracing::info!("CNI configuration installed as {}", to.display());
    }
    Ok(appended.damaged)
}

/// Our configuration is there, and runtimes take it.
pub(crate) fn is_in_use(config: &Config) -> bool {
    let is_first = |dir: &Path| dir.join(CONFLIST).exists() && ahead(dir).is_none();
    config.cni_conf_dir.is_some() && conf_dirs(config).all(is_first)
}

/// The configuration that runtimes take instead of ours.
fn ahead(dir: &Path) -> Option<PathBuf> {
    let entries = fs::read_dir(dir).ok()?.flatten();
    let files = entries.filter(|entry| entry.file_type().is_ok_and(|kind| !kind.is_dir()));
    let names = files.filter_map(|entry| entry.file_name().into_string().ok());
    let found = first(names.collect(), |name| fs::read(dir.join(name)).unwrap_or_default());
    found.map(|name| dir.join(name))
}

/// Runtimes take the first file by name. It may lead to us all the same: as a list with our
/// plugin in it, or through Multus, which passes on to the next file if it names no default network.
fn first(mut names: Vec<String>, read: impl Fn(&str) -> Vec<u8>) -> Option<String> {
    names.retain(|name| name.as_str() < CONFLIST);
    names.retain(|name| is_configuration(name));
    names.sort_unstable();
    for name in names {
        let text = read(&name);
        // What is no JSON stops some runtimes, and so is in the way as well.
        let conf: Value = serde_json::from_slice(&text).unwrap_or_default();
        let leads_to_weft = match multus::default_network(&conf) {
            _ if calls(&conf, PLUGIN) => true,
            Some(DefaultNetwork::File(file)) => {
                let target = || serde_json::from_slice(&read(file)).unwrap_or_default();
                file == CONFLIST || calls(&target(), PLUGIN)
            }
            Some(DefaultNetwork::Named(_) | DefaultNetwork::Unspecified) => continue,
            Some(DefaultNetwork::Embedded(_)) | None => false,
        };
        return (!leads_to_weft).then_some(name);
    }
    None
}

/// Runtimes read a file of this name.
pub(crate) fn is_configuration(name: &str) -> bool {
    [".conf", ".conflist", ".json"].iter().any(|end| name.ends_with(end))
}

/// This plugin is named anywhere in a configuration.
pub(crate) fn calls(conf: &Value, plugin: &str) -> bool {
    match conf {
        Value::Object(fields) => {
            fields.get("type").is_some_and(|kind| kind == plugin)
                || fields.values().any(|value| calls(value, plugin))
        }
        Value::Array(values) => values.iter().any(|value| calls(value, plugin)),
        _ => false,
    }
}

/// Removes all of it (`agent cleanup`); what was there, and what could not be removed.
pub(crate) fn uninstall(config: &Config) -> Cleaned {
    let is_lent = |path: &PathBuf| fs::read_link(path).is_ok_and(|to| to == Path::new(PLUGIN));
    let lent = bin_dirs(config).map(|dir| dir.join(LOOPBACK)).filter(is_lent);
    let lists =
        conf_dirs(config).flat_map(|dir| [FIRST, CONFLIST, UNUSABLE].map(|name| dir.join(name)));
    let files = lent.chain(lists).chain(bin_dirs(config).map(|dir| dir.join(PLUGIN)));
    let mut cleaned = Cleaned::default();
    for file in files {
        let path = file.display();
        match fs::remove_file(&file) {
            Ok(()) => cleaned.removed.push(path.to_string()),
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            Err(e) => cleaned.left.push(format!("{path} ({e}): rm {path}")),
        }
    }
    cleaned
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;

    use serde_json::json;
    use weft_proto::cni::ConflistOptions;

    use super::*;
    use weft_config::{Flags, MapEnv};
    use weft_testkit::TempDir;

    #[test]
    fn replaces_only_what_differs() {
        let temp = TempDir::new();
        let dir = temp.join("net.d");
        let path = dir.join("10-weft.conflist");
        assert!(replace(&path, b"one", 0o644).unwrap());
        assert!(!replace(&path, b"one", 0o644).unwrap());
        assert!(replace(&path, b"two", 0o644).unwrap());
        assert_eq!(fs::read(&path).unwrap(), b"two");
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
    }

    #[test]
    fn a_directory_of_another_user_is_named() {
        let dir = TempDir::new();
        let hint = |kind: io::ErrorKind| {
            InstallError { path: dir.join(PLUGIN), source: kind.into() }.hint()
        };
        assert!(!hint(io::ErrorKind::PermissionDenied).contains("chown"));
        std::os::unix::fs::chown(&dir, Some(1001), Some(1001)).unwrap();
        let command = format!("`chown root:root {}`", dir.display());
        assert!(hint(io::ErrorKind::PermissionDenied).ends_with(&command));
        assert!(!hint(io::ErrorKind::ReadOnlyFilesystem).contains("chown"));
    }

    #[test]
    fn a_directory_that_is_gone_or_full_is_not_to_be_mounted() {
        let dir = TempDir::new();
        let open = fs::File::open(&dir).unwrap();
        // A way to a directory that is no more, as a mount is one.
        let path = PathBuf::from(format!("/proc/self/fd/{}/{PLUGIN}", open.as_raw_fd()));
        let hint =
            |kind: io::ErrorKind| InstallError { path: path.clone(), source: kind.into() }.hint();
        assert!(hint(io::ErrorKind::StorageFull).starts_with("free space"));
        assert!(hint(io::ErrorKind::NotFound).starts_with("mount"));
        fs::remove_dir(&dir).unwrap();
        assert!(hint(io::ErrorKind::NotFound).contains("delete the agent's pod"));
    }

    #[test]
    fn a_place_where_nothing_can_be_started_is_told() {
        let own = statvfs(&std::env::current_exe().unwrap()).unwrap();
        startable(own.flags()).unwrap();
        let source = startable(FsFlags::ST_NOEXEC | FsFlags::ST_NODEV).unwrap_err();
        let error = InstallError { path: "/opt/cni/bin/weft".into(), source };
        assert!(error.to_string().contains("bin/weft: its file system is mounted noexec"));
        let hint = error.hint();
        assert!(hint.contains("remount,exec") && hint.contains("restart the agent"), "{hint}");
    }

    #[test]
    fn what_cannot_be_removed_is_named() {
        let dir = TempDir::new();
        let text = dir.to_str().unwrap();
        let env = MapEnv::new([("CNI_CONF_DIR", text), ("CNI_BIN_DIR", text)]);
        let config = Config::parse(&env, &Flags::new()).unwrap();
        // A directory in the place of a file.
        fs::create_dir_all(dir.join(CONFLIST)).unwrap();
        fs::write(dir.join(PLUGIN), "").unwrap();
        let cleaned = uninstall(&config);
        assert_eq!(cleaned.removed, [dir.join(PLUGIN).display().to_string()]);
        assert!(cleaned.left.len() == 1 && cleaned.left[0].contains(CONFLIST), "{cleaned:?}");
        assert_eq!(uninstall(&config).left.len(), 1, "what is not there is no failure");
    }

    #[test]
    fn what_others_chain_to_our_plugin_stays() {
        let dir = TempDir::new();
        let env = MapEnv::new([("CNI_CONF_DIR", dir.to_str().unwrap())]);
        let config = Config::parse(&env, &Flags::new()).unwrap();
        let path = dir.join(CONFLIST);
        let installed = |text: &str| {
            install_conflist(&dir, text).unwrap();
            fs::read_to_string(&path).unwrap()
        };
        let ours = weft_proto::cni::conflist(&ConflistOptions::default());
        let changed = weft_proto::cni::conflist(&ConflistOptions {
            fast_path: true,
            ..ConflistOptions::default()
        });
        let mode = || fs::metadata(&path).unwrap().permissions().mode() & 0o777;
        let parsed = |text: &str| -> Value { serde_json::from_str(text).unwrap() };
        // As a mesh leaves it, and without the version that an older mesh refuses.
        let chained = |text: &str| {
            let mut list = parsed(text);
            let plugins = list["plugins"].as_array_mut().unwrap();
            plugins.insert(0, json!({"type": "first"}));
            plugins.push(json!({"type": "istio-cni", "kubernetes": {"cni_bin_dir": "/x"}}));
            list
        };
        let settled = |text: &str| {
            let mut list = chained(text);
            assert!(list.as_object_mut().unwrap().remove("cniVersions").is_some());
            assert_eq!(list["cniVersion"], "0.4.0");
            list
        };
        assert_eq!(installed(&ours), ours);
        assert_eq!(mode(), 0o600);
        fs::write(&path, chained(&ours).to_string()).unwrap();
        assert_eq!(parsed(&installed(&ours)), settled(&ours));
        let theirs = settled(&ours).to_string();
        fs::write(&path, &theirs).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        assert_eq!((installed(&ours), mode()), (theirs.clone(), 0o640));
        fs::set_permissions(&path, fs::Permissions::from_mode(0o666)).unwrap();
        assert_eq!((installed(&ours), mode()), (theirs, 0o600));
        assert_eq!(parsed(&installed(&changed)), settled(&changed));
        // Once the mesh has taken its plugin out again.
        let mut alone = settled(&ours);
        alone["plugins"] = parsed(&ours)["plugins"].clone();
        fs::write(&path, alone.to_string()).unwrap();
        assert_eq!(parsed(&installed(&ours)), parsed(&ours));
        let bad = dir.join(UNUSABLE);
        assert!(!bad.exists());
        let commented = chained(&ours).to_string().replacen('{', "{ // ours\n", 1);
        fs::write(&path, &commented).unwrap();
        assert_eq!(parsed(&installed(&ours)), settled(&ours));
        assert_eq!(fs::read_to_string(&bad).unwrap(), commented);
        fs::write(&path, "{").unwrap();
        assert_eq!(
            (installed(&ours), fs::read_to_string(&bad).unwrap()),
            (ours.clone(), "{".into())
        );
        assert!(uninstall(&config).removed.contains(&bad.display().to_string()));
    }

    #[test]
    fn a_damaged_file_beside_our_list_is_named() {
        let dir = TempDir::new();
        let ours = weft_proto::cni::conflist(&ConflistOptions::default());
        let damage = || {
            let damaged = install_conflist(&dir, &ours).unwrap();
            InTheWay { ahead: None, damaged }.damage()
        };
        assert!(damage().is_none());
        let file = dir.join("weft/10-limits.conf");
        fs::create_dir(dir.join("weft")).unwrap();
        fs::write(&file, "{").unwrap();
        let condition = damage().unwrap();
        assert!(condition.message.contains("10-limits.conf: it is not JSON"), "{condition:?}");
        fs::rename(&file, file.with_extension("conf.off")).unwrap();
        assert!(damage().is_none(), "the hint helps");
    }

    #[test]
    fn what_comes_first_by_name_counts_unless_it_leads_to_us() {
        const WEAVE: &str = r#"{"name":"weave","plugins":[{"type":"weave-net"}]}"#;
        const MULTUS: &str = r#"{"name":"m","type":"multus","kubeconfig":"/etc/cni/x"}"#;
        const TO_US: &str =
            r#"{"type":"multus-shim","clusterNetwork":"/host/etc/cni/net.d/10-weft.conflist"}"#;
        const CHAIN: &str = r#"{"plugins":[{"type":"weft"},{"type":"bandwidth"}]}"#;
        let found = |files: &[(&str, &str)]| {
            let names = files.iter().map(|(name, _)| (*name).to_owned()).collect();
            let read = |name: &str| {
                files.iter().find(|(known, _)| *known == name).unwrap().1.as_bytes().to_vec()
            };
            first(names, read)
        };
        let ours = (CONFLIST, CHAIN);
        for harmless in [
            ("10-weft.conflist.off", WEAVE),
            ("100-crio-bridge.conflist", WEAVE),
            ("87-podman.conflist", WEAVE),
            ("10-weave.conflist.off", WEAVE),
            ("00-multus.conf", MULTUS),
            ("05-own.conflist", CHAIN),
        ] {
            assert_eq!(found(&[ours, harmless]), None, "{harmless:?}");
        }
        for (name, text) in
            [("10-weave.conflist", WEAVE), ("05-cilium.conf", "{"), ("10-a.json", "")]
        {
            assert_eq!(found(&[ours, (name, text)]).as_deref(), Some(name));
        }
        let weave = ("10-weave.conflist", WEAVE);
        let cilium = ("05-cilium.conflist", WEAVE);
        assert_eq!(found(&[weave, ours, cilium]).as_deref(), Some(cilium.0));
        assert_eq!(found(&[weave, ours, ("00-multus.conf", MULTUS)]).as_deref(), Some(weave.0));
        assert_eq!(found(&[weave, ours, ("00-multus.conf", TO_US)]), None);
        let thin = format!(r#"{{"type":"multus","delegates":[{WEAVE}]}}"#);
        let thick = TO_US.replace(CONFLIST, weave.0);
        for stale in [thin, thick] {
            let name = found(&[ours, ("00-multus.conf", &stale), weave]);
            assert_eq!(name.as_deref(), Some("00-multus.conf"), "{stale}");
        }
    }

    #[test]
    fn a_loopback_plugin_is_lent_only_where_there_is_none() {
        let dir = TempDir::new();
        assert!(lend_loopback(&dir).unwrap());
        assert!(!lend_loopback(&dir).unwrap());
        let path = dir.join(LOOPBACK);
        assert_eq!(fs::read_link(&path).unwrap(), Path::new(PLUGIN));
        fs::remove_file(&path).unwrap();
        fs::write(&path, "the distribution's").unwrap();
        assert!(!lend_loopback(&dir).unwrap());
        assert_eq!(fs::read(&path).unwrap(), b"the distribution's");
    }
}
