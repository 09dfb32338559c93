//! Shortcuts for the commands of Docker and podman.

use std::fmt::Display;
use std::net::IpAddr;

use anyhow::{Context, Result, ensure};
use weft_lab::netns::Netns;

use super::{ENGINE_TIMEOUT, Host, IMAGE};
use crate::dns_client::DnsClient;
use crate::services::echo::Transport;
use crate::wait_until;

impl Host {
    /// Runs `docker`.
    pub fn docker(&self, arguments: &[&str]) -> Result<String> {
        self.exec(&[&["docker"], arguments].concat())
    }

    /// Runs `podman`, on a host that was built with [`Builder::podman`](super::Builder::podman).
    pub fn podman(&self, arguments: &[&str]) -> Result<String> {
        self.exec(&[&["podman"], arguments].concat())
    }

    pub(super) fn import_image(&self, engine: &str) -> Result<()> {
        let command = r#"CMD ["/bin/serve"]"#;
        self.exec(&[engine, "import", "--change", command, "/var/lib/image.tar", IMAGE]).map(drop)
    }

    pub(super) fn set_up_podman(&self) -> Result<()> {
        let conda = self.engines.join("conda").display().to_string();
        // Machines without CAP_SYS_RESOURCE cannot raise limits to podman's defaults.
        let settings = format!(
            "[containers]\n\
             default_ulimits = [\"nofile=1024:1024\", \"nproc=4096:4096\"]\n\
             log_driver = \"k8s-file\"\n\
             [engine]\n\
             cgroup_manager = \"cgroupfs\"\n\
             events_logger = \"file\"\n\
             runtime = \"/usr/sbin/runc\"\n\
             conmon_path = [\"{conda}/bin/conmon\"]\n\
             helper_binaries_dir = [\"{conda}/lib/podman\", \"/usr/lib/podman\"]\n"
        );
        self.write("/etc/containers/containers.conf", settings)?;
        let storage = "[storage]\ndriver = \"vfs\"\ngraphroot = \"/var/lib/containers\"\n\
                       runroot = \"/run/containers\"\n";
        self.write("/etc/containers/storage.conf", storage)?;
        let policy = r#"{"default": [{"type": "insecureAcceptAnything"}]}"#;
        self.write("/etc/containers/policy.json", policy)?;
        self.import_image("podman")
    }

    /// Creates a weft network in Docker.
    pub fn create_network(&self, name: &str, subnet: &str, flags: &[&str]) -> Result<String> {
        let option = format!("name={name}");
        let drivers = ["network", "create", "-d", "weft", "--ipam-driver", "weft"];
        self.docker(&[&drivers[..], &["--subnet", subnet, "-o", &option], flags, &[name]].concat())
    }

    /// Starts a Docker container from [`IMAGE`], with its name as hostname. Returns its ID.
    pub fn run(&self, name: &str, flags: &[&str]) -> Result<String> {
        let fixed = ["run", "--detach", "--pull", "never", "--name", name, "--hostname", name];
        self.docker(&[&fixed[..], flags, &[IMAGE]].concat())
    }

    /// Evaluates a Go template on a Docker container.
    pub fn inspect(&self, container: &str, template: &str) -> Result<String> {
        self.docker(&["container", "inspect", "--format", template, container])
    }

    /// Returns a Docker container's IPv4 address in a network.
    pub fn address(&self, container: &str, network: &str) -> Result<IpAddr> {
        self.endpoint_address(container, network, "IPAddress")
    }

    /// Returns a Docker container's IPv6 address in a network.
    pub fn address6(&self, container: &str, network: &str) -> Result<IpAddr> {
        self.endpoint_address(container, network, "GlobalIPv6Address")
    }

    fn endpoint_address(&self, container: &str, network: &str, field: &str) -> Result<IpAddr> {
        let template = format!("{{{{(index .NetworkSettings.Networks {network:?}).{field}}}}}");
        let text = self.inspect(container, &template)?;
        text.parse().with_context(|| format!("the {field} of {container} in {network} is `{text}`"))
    }

    /// Returns the network namespace of a running Docker container. See [`Self::netns_of`].
    pub fn container_netns(&self, container: &str) -> Result<Netns> {
        let pid = self.inspect(container, "{{.State.Pid}}")?.parse()?;
        ensure!(pid != 0, "container {container} is not running");
        self.netns_of(pid)
    }

    /// Connects to Docker's DNS server from a running container.
    pub fn dns_client(&self, container: &str) -> Result<DnsClient> {
        let server = IpAddr::from([127, 0, 0, 11]);
        self.container_netns(container)?.run(|| DnsClient::open(Transport::Udp, server))?
    }

    /// Connects from a Docker container to a name or an address, and returns the hostname with which
    /// the server answers.
    pub fn ask(&self, container: &str, target: impl Display, port: u16) -> Result<String> {
        let script = format!("timeout 15 nc -w 3 {target} {port} -e sh -c 'cat >&3' 3>&1");
        let answer = self.docker(&["exec", container, "sh", "-c", &script])?;
        ensure!(!answer.is_empty(), "{container} got no answer from {target}, port {port}");
        Ok(answer)
    }

    /// Repeats [`Self::ask`] until `hostname` answers.
    pub fn wait_answer(
        &self,
        container: &str,
        target: impl Display,
        port: u16,
        hostname: &str,
    ) -> Result<()> {
        wait_until(
            &format!("{hostname} to answer {container} at {target}"),
            ENGINE_TIMEOUT / 2,
            || {
                let answer = self.ask(container, &target, port)?;
                ensure!(answer == hostname, "{answer} answered");
                Ok(true)
            },
        )
        .map(drop)
    }
}
