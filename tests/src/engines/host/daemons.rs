//! Starts and stops the daemons of a host without systemd.

use std::fs::{self, File};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixListener;
use std::process::Stdio;
use std::sync::PoisonError;

use anyhow::{Context, Result, ensure};

use super::{DOCKERD, DRIVER, ENGINE_TIMEOUT, Host, IMAGE};
use crate::kubernetes::process::tail;
use crate::{manifest, wait_until};

const PLUGIN_DIR: &str = "/run/docker/plugins";

/// Returns the capabilities of the driver's unit, as an option of `setpriv`.
fn driver_bounding_set() -> Result<String> {
    let unit = manifest::read("deploy/package/weft-driver.service")?;
    let names = unit.lines().find_map(|line| line.strip_prefix("CapabilityBoundingSet="));
    let names = names.context("the driver's unit does not limit its capabilities")?;
    let list = names.to_ascii_lowercase().replace("cap_", "+").replace(' ', ",");
    Ok(format!("--bounding-set=-all,{list}"))
}

impl Host {
    /// Starts a daemon in the background. Its output goes to [`Self::log`].
    pub fn start_daemon(&self, name: &str, argv: &[&str]) -> Result<()> {
        self.spawn_daemon(name, r#"setsid "$@" &"#, argv, Stdio::null())
    }

    fn spawn_daemon(&self, name: &str, spawn: &str, argv: &[&str], stdin: Stdio) -> Result<()> {
        ensure!(!self.is_running(name)?, "{name} is already running on {}", self.name());
        let log = File::options().create(true).append(true).open(self.log_path(name))?;
        let script = format!("{spawn} echo $! >/run/{name}.daemon");
        let mut command = self.command(&[&["sh", "-ec", &script, name], argv].concat())?;
        let status = command.stdin(stdin).stdout(log.try_clone()?).stderr(log).status()?;
        ensure!(status.success(), "cannot start {name}: {}", tail(&self.log_path(name)));
        Ok(())
    }

    /// Returns a daemon's PID in the host, if it is running.
    pub fn daemon_pid(&self, name: &str) -> Result<Option<u32>> {
        let Ok(text) = fs::read_to_string(self.path(&format!("/run/{name}.daemon"))?) else {
            return Ok(None);
        };
        let pid: u32 = text.trim().parse()?;
        Ok(self.path(&format!("/proc/{pid}"))?.exists().then_some(pid))
    }

    /// Returns true if the daemon was started and has not exited.
    pub fn is_running(&self, name: &str) -> Result<bool> {
        Ok(self.daemon_pid(name)?.is_some())
    }

    /// Sends SIGTERM to a daemon and waits for it to exit.
    pub fn stop_daemon(&self, name: &str) -> Result<()> {
        self.signal_and_wait(name, "TERM")
    }

    /// Kills a daemon with SIGKILL. Its children keep running.
    pub fn kill9_daemon(&self, name: &str) -> Result<()> {
        self.signal_and_wait(name, "KILL")
    }

    fn signal_and_wait(&self, name: &str, signal: &str) -> Result<()> {
        let log = self.log_path(name);
        let pid = self.daemon_pid(name)?;
        let pid = pid.with_context(|| format!("{name} is not running: {}", tail(&log)))?;
        self.sh(&format!("kill -{signal} {pid}"))?;
        let what = format!("{name} on {} to exit", self.name());
        wait_until(&what, ENGINE_TIMEOUT, || Ok(!self.is_running(name)?))
            .with_context(|| tail(&log))?;
        Ok(())
    }

    /// Listens on the driver's socket, as the socket unit does at boot. Requests wait there until the
    /// driver runs.
    pub fn open_driver_socket(&self) -> Result<UnixListener> {
        let mut slot = self.driver_socket.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(socket) = slot.as_ref() {
            return Ok(socket.try_clone()?);
        }
        let directory = self.path(PLUGIN_DIR)?;
        fs::create_dir_all(&directory)?;
        Ok(slot.insert(UnixListener::bind(directory.join("weft.sock"))?).try_clone()?)
    }

    /// Starts the driver as its unit does: with the listening socket as descriptor 3, and with limited
    /// capabilities.
    pub fn start_driver(&self) -> Result<()> {
        self.start_driver_with(&[])
    }

    /// Like [`Self::start_driver`], with settings such as `NAME=VALUE`.
    pub fn start_driver_with(&self, settings: &[&str]) -> Result<()> {
        let socket = OwnedFd::from(self.open_driver_socket()?);
        let spawn = r#"exec 3<&0; setsid sh -c 'LISTEN_FDS=1 LISTEN_PID=$$ exec "$@"' - "$@" &"#;
        let capabilities = driver_bounding_set()?;
        let driver = ["setpriv", "--no-new-privs", &capabilities, "/usr/lib/weft/weft-driver"];
        let argv = [&["env"], settings, &driver].concat();
        self.spawn_daemon(DRIVER, spawn, &argv, socket.into())
    }

    /// Starts dockerd and waits for its API.
    pub fn start_dockerd(&self) -> Result<()> {
        self.spawn_dockerd()?;
        self.wait_dockerd()
    }

    /// Starts dockerd without waiting.
    pub fn spawn_dockerd(&self) -> Result<()> {
        let flags = self.options.dockerd_flags.iter().map(String::as_str);
        self.start_daemon(DOCKERD, &[DOCKERD].into_iter().chain(flags).collect::<Vec<_>>())
    }

    /// Waits until dockerd's API answers. Imports [`IMAGE`] the first time.
    pub fn wait_dockerd(&self) -> Result<()> {
        let has_exited =
            || Ok::<_, anyhow::Error>(!self.options.systemd && !self.is_running(DOCKERD)?);
        let mut images = None;
        wait_until(&format!("dockerd on {}", self.name()), ENGINE_TIMEOUT, || {
            if self.path("/run/docker.sock")?.exists() && !has_exited()? {
                images = Some(self.docker(&["images", "--quiet", IMAGE])?);
            }
            Ok(images.is_some() || has_exited()?)
        })
        .and_then(|_| images.context("dockerd has exited"))
        .with_context(|| tail(&self.log_path(DOCKERD)))
        .and_then(|images| if images.is_empty() { self.import_image("docker") } else { Ok(()) })
    }
}
