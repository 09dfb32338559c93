//! Runs podman with its CNI backend on one node, to test against a third-party container runtime.
//!
//! All files that podman writes are private to the node. It runs in the node's network namespace
//! and in its own mount namespace: if both cgroup v1 and v2 are mounted, crun does not start unless
//! v2 is hidden, and these containers need no cgroups.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use weft_lab::netns::Netns;

use crate::{Node, wait_until};

/// The only image. It contains busybox.
pub const IMAGE: &str = "localhost/busybox:test";

/// A podman installation on one node.
#[derive(Debug)]
pub struct Podman {
    directory: PathBuf,
    netns: Netns,
    holder: Child,
}

impl Podman {
    /// Sets up podman with the node's CNI directories and imports the image.
    pub fn new(node: &Node) -> Result<Self> {
        let spec = node.spec();
        Self::with(
            node.netns(),
            &spec.exec_dir.join("podman"),
            &spec.conf_dir(),
            &[spec.bin_dir(), "/usr/lib/cni".into()],
        )
    }

    /// Sets up podman with the given CNI directories. `directory` may have at most 46 characters,
    /// because podman rejects a `runroot` longer than 50.
    pub fn with(netns: Netns, directory: &Path, conf: &Path, plugins: &[PathBuf]) -> Result<Self> {
        for part in ["root", "run", "tmp"] {
            fs::create_dir_all(directory.join(part))?;
        }
        let text = |path: &Path| format!("{:?}", path.display().to_string());
        let plugins: Vec<_> = plugins.iter().map(|path| text(path)).collect();
        let conf = format!(
            "[engine]\ncgroup_manager = \"cgroupfs\"\nevents_logger = \"file\"\nruntime = \"crun\"\n\
             lock_type = \"file\"\ntmp_dir = {}\n\
             [containers]\nlog_driver = \"k8s-file\"\n\
             [network]\nnetwork_backend = \"cni\"\ncni_plugin_dirs = [{}]\nnetwork_config_dir = {}\n",
            text(&directory.join("tmp")),
            plugins.join(", "),
            text(conf),
        );
        fs::write(directory.join("containers.conf"), conf)?;
        let storage = format!(
            "[storage]\ndriver = \"vfs\"\ngraphroot = {}\nrunroot = {}\n",
            text(&directory.join("root")),
            text(&directory.join("run")),
        );
        fs::write(directory.join("storage.conf"), storage)?;
        let holder = spawn_mount_namespace(directory)?;
        let podman = Self { directory: directory.to_path_buf(), netns, holder };
        let backend = podman.run(&["info", "--format", "{{.Host.NetworkBackend}}"])?;
        ensure!(
            backend == "cni",
            "this podman was built without CNI support (its backend is {backend})"
        );
        podman.import()?;
        Ok(podman)
    }

    fn import(&self) -> Result<()> {
        let root = self.directory.join("image");
        fs::create_dir_all(root.join("bin"))?;
        fs::create_dir_all(root.join("www"))?;
        fs::copy("/bin/busybox", root.join("bin/busybox"))
            .context("no /bin/busybox: install busybox-static")?;
        let tar = self.directory.join("image.tar");
        let status =
            Command::new("tar").arg("-C").arg(&root).arg("-cf").arg(&tar).arg(".").status()?;
        ensure!(status.success(), "tar failed: {status}");
        self.run(&["import", &tar.display().to_string(), IMAGE]).map(drop)
    }

    /// Runs podman and returns its stdout.
    pub fn run(&self, arguments: &[&str]) -> Result<String> {
        Ok(String::from_utf8_lossy(&self.output(arguments)?.stdout).trim().to_owned())
    }

    /// Returns a container's stdout and stderr. Agents log to stderr.
    pub fn logs(&self, name: &str) -> Result<String> {
        let output = self.output(&["logs", name])?;
        Ok(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
    }

    fn output(&self, arguments: &[&str]) -> Result<Output> {
        let output = Command::new("nsenter")
            .arg(format!("--mount=/proc/{}/ns/mnt", self.holder.id()))
            .arg(format!("--net={}", self.netns.path().display()))
            .arg("podman")
            .args(arguments)
            .env("CONTAINERS_CONF", self.directory.join("containers.conf"))
            .env("CONTAINERS_STORAGE_CONF", self.directory.join("storage.conf"))
            .stdin(Stdio::null())
            .output()
            .context("cannot run nsenter: install util-linux")?;
        if !output.status.success() {
            bail!(
                "podman {}: {}: {}",
                arguments.join(" "),
                output.status,
                String::from_utf8_lossy(&output.stderr).trim()
            );
        }
        Ok(output)
    }

    /// Starts a container on network `weft` that runs a busybox command.
    pub fn start(&self, name: &str, options: &[&str], busybox: &[&str]) -> Result<String> {
        // Machines without CAP_SYS_RESOURCE cannot raise limits to podman's defaults.
        let fixed = ["run", "-d", "--cgroups=disabled", "--ulimit", "nofile=1024:1024"];
        let more = ["--ulimit", "nproc=4096:4096", "--network", "weft", "--name", name];
        let mut arguments = [&fixed[..], &more, options].concat();
        arguments.extend([IMAGE, "/bin/busybox"]);
        arguments.extend(busybox);
        self.run(&arguments)
    }

    /// Runs a busybox command in a container.
    pub fn exec(&self, name: &str, busybox: &[&str]) -> Result<String> {
        self.run(&[&["exec", name, "/bin/busybox"], busybox].concat())
    }

    /// Returns the container's address.
    pub fn address(&self, name: &str) -> Result<std::net::IpAddr> {
        let format = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
        let text = self.run(&["inspect", name, "--format", format])?;
        text.parse().with_context(|| format!("container {name} has address `{text}`"))
    }

    /// Removes a container.
    pub fn remove(&self, name: &str) -> Result<()> {
        self.run(&["rm", "-f", "-t", "0", name]).map(drop)
    }
}

impl Drop for Podman {
    fn drop(&mut self) {
        // Containers have their own namespaces, which the cluster's cleanup does not find.
        let _ = self.run(&["rm", "-f", "-a", "-t", "0"]);
        let _ = self.holder.kill();
        let _ = self.holder.wait();
    }
}

/// Creates a mount namespace that exists as long as the returned process runs.
fn spawn_mount_namespace(directory: &Path) -> Result<Child> {
    let ready = directory.join("mounts-ready");
    let script = format!(
        "mount --make-rprivate /\n\
         if [ -d /sys/fs/cgroup/unified ]; then umount /sys/fs/cgroup/unified; fi\n\
         touch {}\nexec sleep infinity",
        ready.display()
    );
    let mut child = Command::new("setpriv")
        .args(["--pdeathsig", "KILL", "unshare", "--mount", "--propagation", "unchanged"])
        .args(["sh", "-ec", &script])
        .stdin(Stdio::null())
        .spawn()
        .context("cannot run setpriv and unshare: install util-linux")?;
    wait_until("a mount namespace for podman", Duration::from_secs(10), || {
        if let Some(status) = child.try_wait()? {
            bail!("the process that holds the namespace exited: {status}");
        }
        Ok(ready.exists())
    })?;
    Ok(child)
}
