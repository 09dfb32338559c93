//! A container host: booting it, and running commands in it.

mod containers;
mod daemons;

use std::fs;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use weft_lab::netns::Netns;

use super::installation::{self, Docker};
use crate::cluster::log_directory;
use crate::kubernetes::node::find_init_pid;
use crate::kubernetes::process::{Process, tail};
use crate::kubernetes::test_env::{TestEnv, remove_cgroups};
use crate::{Cluster, Node, binaries, manifest, wait_until};

/// The only image. It has all busybox applets. Its default command answers with the hostname on TCP
/// port 80, and echoes on TCP port 7.
///
/// It exits on SIGTERM, so do not stop it with a timeout of zero. Docker 26 then sends SIGKILL to the dead
/// process, and can handle the exit twice. If the container has restarted by then, Docker stops it again.
pub const IMAGE: &str = "localhost/box:1";
/// Name of Docker's daemon, for [`Host::stop_daemon`] and [`Host::log`].
pub const DOCKERD: &str = "dockerd";
/// Name of weft's driver, for [`Host::stop_daemon`] and [`Host::log`].
pub const DRIVER: &str = "weft-driver";
/// Maximum time for a command, and for an engine to start or stop on a busy machine.
pub const ENGINE_TIMEOUT: Duration = Duration::from_secs(120);

/// Joins the host's cgroups and then runs `nsenter`. With cgroup v2, only leaves may hold processes.
const ENTER_SCRIPT: &str = r#"
for procs in /sys/fs/cgroup/*/"$0"/cgroup.procs /sys/fs/cgroup/"$0"/init*/cgroup.procs; do
    [ ! -e "$procs" ] || echo $$ >"$procs"
done
exec nsenter --mount --uts --ipc --net --pid --cgroup --root --wd "$@"
"#;

/// Configures and starts a [`Host`].
#[derive(Debug)]
pub struct Builder {
    node: Node,
    nameserver: String,
    version: Option<Docker>,
    dockerd_flags: Vec<String>,
    docker: bool,
    podman: bool,
    systemd: bool,
    start: bool,
}

impl Builder {
    /// Selects the version of Docker, instead of [`Docker::from_env`].
    pub fn docker(mut self, version: Docker) -> Self {
        self.version = Some(version);
        self
    }

    /// Adds a flag to dockerd's command line.
    pub fn dockerd_flag(mut self, flag: &str) -> Self {
        self.dockerd_flags.push(flag.to_owned());
        self
    }

    /// Lets containers keep running while dockerd is down.
    pub fn live_restore(self) -> Self {
        self.dockerd_flag("--live-restore")
    }

    /// Does not start dockerd.
    pub fn without_docker(mut self) -> Self {
        self.docker = false;
        self
    }

    /// Configures podman, and imports [`IMAGE`] into it.
    pub fn podman(mut self) -> Self {
        self.podman = true;
        self
    }

    /// Runs systemd as PID 1, which starts Docker. The host has none of weft's files, and the
    /// cluster must not start the node's agent.
    pub fn systemd(mut self) -> Self {
        self.systemd = true;
        self
    }

    /// Starts neither the driver nor dockerd.
    pub fn stopped(mut self) -> Self {
        self.start = false;
        self
    }

    /// Starts the host. It powers off when the calling thread exits.
    pub fn start(self) -> Result<Host> {
        let [host] = Host::start_together([self])?;
        Ok(host)
    }
}

/// A node with container engines. Powers off on drop.
#[derive(Debug)]
pub struct Host {
    options: Builder,
    version: Docker,
    engines: PathBuf,
    cgroup: String,
    disk: PathBuf,
    launcher: Option<Process>,
    /// Stays open while the driver is down, as it does under systemd.
    driver_socket: Mutex<Option<UnixListener>>,
    _resources: TestEnv,
}

impl Host {
    /// Returns a builder for node `number`, counted from 1. By default, the host runs the driver and
    /// dockerd.
    pub fn builder(cluster: &Cluster, number: usize) -> Builder {
        Builder {
            node: cluster.node(number).view(),
            nameserver: cluster.plan.gateway.to_string(),
            version: None,
            dockerd_flags: Vec::new(),
            docker: true,
            podman: false,
            systemd: false,
            start: true,
        }
    }

    /// Starts default hosts on the first `N` nodes.
    pub fn start_all<const N: usize>(cluster: &Cluster) -> Result<[Self; N]> {
        Self::start_together(std::array::from_fn(|index| Self::builder(cluster, index + 1)))
    }

    /// Starts several hosts in parallel.
    pub fn start_together<const N: usize>(builders: [Builder; N]) -> Result<[Self; N]> {
        let hosts = builders.into_iter().map(Self::new).collect::<Result<Vec<_>>>()?;
        std::thread::scope(|scope| {
            let threads: Vec<_> =
                hosts.iter().map(|host| scope.spawn(|| host.start_engines())).collect();
            threads.into_iter().try_for_each(|thread| {
                thread.join().map_err(|_| anyhow!("a thread that starts a host panicked"))?
            })
        })?;
        hosts.try_into().map_err(|_| anyhow!("a host is missing"))
    }

    fn new(options: Builder) -> Result<Self> {
        let version = options.version.map_or_else(Docker::from_env, Ok)?;
        let engines = installation::locate(version)?;
        let resources = TestEnv::new()?;
        let mut host = Self {
            cgroup: resources.cgroup(&options.node.plan.name),
            disk: resources.directory("disk")?,
            options,
            version,
            engines,
            launcher: None,
            driver_socket: Mutex::default(),
            _resources: resources,
        };
        host.boot()?;
        Ok(host)
    }

    fn start_engines(&self) -> Result<()> {
        let options = &self.options;
        if options.start && !options.systemd {
            self.start_driver()?;
            if options.docker {
                self.spawn_dockerd()?;
            }
        }
        if options.podman {
            self.set_up_podman()?;
        }
        if options.start && options.docker {
            self.wait_dockerd()?;
        }
        Ok(())
    }

    /// Returns the directories that the host shares with the node's agent, as lines of `SOURCE:TARGET`.
    fn mounts(&self) -> Result<String> {
        if self.options.systemd {
            return Ok(String::new());
        }
        binaries::driver()?;
        let spec = self.options.node.spec();
        let mounts = [
            (
                spec.exe.parent().context("the agent has no directory")?.to_owned(),
                PathBuf::from("/usr/lib/weft"),
            ),
            (spec.run_dir(), "/run/weft".into()),
            // The agent's CNI configuration has this path.
            (spec.run_dir(), spec.run_dir()),
            (spec.state_dir(), "/var/lib/weft".into()),
            (spec.conf_dir(), "/etc/cni/net.d".into()),
            (spec.bin_dir(), "/opt/cni/bin".into()),
        ];
        Ok(mounts.map(|(from, to)| format!("{}:{}", from.display(), to.display())).join("\n"))
    }

    fn boot(&mut self) -> Result<()> {
        let node = &self.options.node;
        let env = [
            ("NODE", node.plan.name.clone()),
            ("ADDRESSES", node.plan.address.to_string()),
            ("NETNS", node.netns().path().display().to_string()),
            ("CGROUP", self.cgroup.clone()),
            ("DISK", self.disk.display().to_string()),
            ("ENGINES", self.engines.display().to_string()),
            ("SUITE", self.version.suite().to_owned()),
            ("NAMESERVER", self.options.nameserver.clone()),
            ("MOUNTS", self.mounts()?),
            ("SYSTEMD", if self.options.systemd { "yes" } else { "no" }.to_owned()),
        ];
        let argv = ["bash".to_owned(), manifest::path("tests/engines/host").display().to_string()];
        let log = self.disk.with_extension("boot.log");
        let mut launcher = Process::start(None, &log, &argv, &env)?;
        let marker = if self.options.systemd { "run/systemd/private" } else { "run/booted" };
        wait_until(&format!("{} to boot", node.plan.name), ENGINE_TIMEOUT, || {
            let root =
                find_init_pid(launcher.id()).map(|pid| PathBuf::from(format!("/proc/{pid}/root")));
            // Until the host has its own root, this path leads to the files of the test's machine.
            let is_booted =
                |root: PathBuf| root.join("run/booted").exists() && root.join(marker).exists();
            Ok(launcher.check().is_err() || root.is_some_and(is_booted))
        })
        .with_context(|| tail(&log))?;
        launcher.check().with_context(|| tail(&self.log_path("node")))?;
        self.launcher = Some(launcher);
        Ok(())
    }

    /// Kills all processes and containers of the host at once. The node's agent keeps running.
    pub fn power_off(&mut self) -> Result<()> {
        let init = self.init_pid();
        self.driver_socket = Mutex::default();
        self.launcher = None;
        if let Ok(init) = init {
            wait_until(&format!("{} to power off", self.name()), ENGINE_TIMEOUT, || {
                Ok(!Path::new(&format!("/proc/{init}")).exists())
            })?;
        }
        remove_cgroups(&self.cgroup)
    }

    /// Simulates a power cycle of the host and its node, which keep only their disks. Unless the host
    /// has systemd, the caller then starts the agent, the driver and dockerd.
    pub fn reboot(&mut self, cluster: &mut Cluster) -> Result<()> {
        let number = self.options.node.plan.number;
        cluster.node_mut(number).kill9()?;
        self.power_off()?;
        fs::create_dir_all(self.options.node.spec().run_dir())?;
        cluster.power_cut(number, &[])?;
        self.boot()
    }

    /// Returns the hostname, which is the node's name.
    pub fn name(&self) -> &str {
        &self.options.node.plan.name
    }

    /// Returns the version of Docker.
    pub fn docker_version(&self) -> Docker {
        self.version
    }

    fn init_pid(&self) -> Result<u32> {
        let pid = self.launcher.as_ref().and_then(|launcher| find_init_pid(launcher.id()));
        pid.with_context(|| format!("host {} is off", self.name()))
    }

    /// Returns the path through which the test can open a file of the host. The path must not lead
    /// through an absolute symlink, such as `/var/run`.
    pub fn path(&self, path: &str) -> Result<PathBuf> {
        Ok(format!("/proc/{}/root/{}", self.init_pid()?, path.trim_start_matches('/')).into())
    }

    /// Writes a file of the host, and creates its directory.
    pub fn write(&self, path: &str, contents: impl AsRef<[u8]>) -> Result<()> {
        let file = self.path(path)?;
        fs::create_dir_all(file.parent().context("no directory")?)?;
        fs::write(file, contents).with_context(|| format!("cannot write {path} on {}", self.name()))
    }

    /// Returns the network namespace of a process, given its PID in the host. [`Netns::ip`] does not
    /// work on it.
    pub fn netns_of(&self, pid: u32) -> Result<Netns> {
        Ok(Netns::named(self.path(&format!("/proc/{pid}/ns/net"))?.display().to_string()))
    }

    /// Returns a command that runs in the host as root, without a time limit.
    pub fn command(&self, argv: &[&str]) -> Result<Command> {
        let mut command = Command::new("sh");
        command
            .args(["-ec", ENTER_SCRIPT, &self.cgroup])
            .arg(format!("--target={}", self.init_pid()?))
            .args(argv)
            .env_clear()
            .env("PATH", "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin")
            .env("HOME", "/root")
            // conda-forge's podman would read the files of its own prefix.
            .env("CONTAINERS_CONF", "/etc/containers/containers.conf")
            .env("CONTAINERS_STORAGE_CONF", "/etc/containers/storage.conf")
            .env("PODMAN_IGNORE_CGROUPSV1_WARNING", "1")
            .envs(std::env::var_os("RUST_LOG").map(|level| ("RUST_LOG", level)))
            .stdin(Stdio::null());
        Ok(command)
    }

    /// Runs a command in the host and returns its trimmed stdout. An error includes all its output.
    pub fn exec(&self, argv: &[&str]) -> Result<String> {
        let limit = ENGINE_TIMEOUT.as_secs().to_string();
        let output =
            self.command(&[&["timeout", "-v", "-k", "5", &limit], argv].concat())?.output()?;
        let stdout = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        ensure!(
            output.status.success(),
            "`{}` on {}: {}: {stdout}{}",
            argv.join(" "),
            self.name(),
            output.status,
            String::from_utf8_lossy(&output.stderr).trim()
        );
        Ok(stdout)
    }

    /// Runs a shell script that stops at its first error.
    pub fn sh(&self, script: &str) -> Result<String> {
        self.exec(&["sh", "-ec", script])
    }

    fn log_path(&self, daemon: &str) -> PathBuf {
        self.disk.join(format!("var/log/{daemon}.log"))
    }

    /// Returns everything that a daemon has printed.
    pub fn log(&self, daemon: &str) -> String {
        String::from_utf8_lossy(&fs::read(self.log_path(daemon)).unwrap_or_default()).into_owned()
    }

    fn save_logs(&self) -> Result<()> {
        let Some(directory) = log_directory(&self.cgroup) else { return Ok(()) };
        if self.options.systemd {
            let _ = self.sh("journalctl --merge --output short-precise >/var/log/journal.log");
        }
        fs::create_dir_all(&directory)?;
        for entry in fs::read_dir(self.disk.join("var/log"))? {
            let entry = entry?;
            if entry.file_type()?.is_file() {
                let name = format!("{}-{}", self.name(), entry.file_name().display());
                fs::copy(entry.path(), directory.join(name))?;
            }
        }
        Ok(())
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        for error in [self.save_logs(), self.power_off()].into_iter().filter_map(Result::err) {
            eprintln!("{error:#}");
        }
    }
}
