//! Restarts, crashes, reboots and partitions of Docker hosts.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use weft_proto::api::LeaseInfo;
use weft_tests::cluster::READY_TIMEOUT;
use weft_tests::engines::{Builder, DOCKERD, DRIVER, ENGINE_TIMEOUT, Host, IMAGE};
use weft_tests::stream::SteadyStream;
use weft_tests::{Cluster, Result, wait_until};

const NETWORK: &str = "app";
const SUBNET: &str = "10.47.1.0/24";
const FIXED_ADDRESS: &str = "10.47.1.200";
const ATTACHED: [&str; 2] = ["--network", NETWORK];
const ALWAYS: [&str; 4] = ["--network", NETWORK, "--restart", "always"];
/// Shorter than the two minutes after which the agent frees a lease that has no interface.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy)]
enum Daemon {
    Agent,
    Driver,
    Dockerd,
}
use Daemon::{Agent, Dockerd, Driver};

#[derive(Debug, Clone, Copy)]
enum Signal {
    Term,
    Kill,
}
use Signal::{Kill, Term};

/// Two hosts: `web` runs on the first, and `db` on the second, which suffers the faults.
struct Site {
    one: Host,
    two: Host,
    cluster: Cluster,
}

impl Site {
    fn start(nodes: usize, configure: impl Fn(Builder) -> Builder) -> Result<Self> {
        let cluster = Cluster::builder().nodes(nodes).start()?;
        let builders = [1, 2].map(|node| configure(Host::builder(&cluster, node)));
        let [one, two] = Host::start_together(builders)?;
        for (host, container) in [(&one, "web"), (&two, "db")] {
            host.create_network(NETWORK, SUBNET, &[])?;
            host.run(container, &ALWAYS)?;
        }
        let site = Self { one, two, cluster };
        site.wait_connected()?;
        Ok(site)
    }

    fn stop(&mut self, daemon: Daemon, signal: Signal) -> Result {
        println!("{signal:?} {daemon:?}");
        match (daemon, signal) {
            (Agent, Term) => self.cluster.node_mut(2).terminate(),
            (Agent, Kill) => self.cluster.node_mut(2).kill9(),
            (Driver, Term) => self.two.stop_daemon(DRIVER),
            (Driver, Kill) => self.two.kill9_daemon(DRIVER),
            (Dockerd, Term) => self.two.stop_daemon(DOCKERD),
            (Dockerd, Kill) => self.two.kill9_daemon(DOCKERD),
        }
    }

    /// Starts a daemon without waiting for it, because it may depend on the others.
    fn spawn(&mut self, daemon: Daemon) -> Result {
        match daemon {
            Agent => self.cluster.node_mut(2).start(),
            Driver => self.two.start_driver(),
            Dockerd => self.two.spawn_dockerd(),
        }
    }

    fn wait_ready(&mut self) -> Result {
        self.cluster.node_mut(2).wait_ready(READY_TIMEOUT)?;
        self.two.wait_dockerd()
    }

    /// Waits until both containers reach each other by name.
    fn wait_connected(&self) -> Result {
        self.one.wait_answer("web", "db", 80, "db")?;
        self.two.wait_answer("db", "web", 80, "web")
    }

    fn start_stream(&self) -> Result<SteadyStream> {
        let at = SocketAddr::new(self.two.address("db", NETWORK)?, 0);
        let (from, to) = (self.one.container_netns("web")?, self.two.container_netns("db")?);
        SteadyStream::start_every(Duration::from_millis(20), &from, &to, at)
    }

    /// Waits until each node has exactly the leases and veths of its running containers, and checks
    /// that no two containers have the same address.
    fn audit(&self) -> Result {
        let mut all = BTreeSet::new();
        for (number, host) in [(1, &self.one), (2, &self.two)] {
            let node = self.cluster.node(number);
            let mut used = Vec::new();
            wait_until(&format!("no leak on {}", host.name()), RELEASE_TIMEOUT, || {
                used = container_addresses(host)?;
                let leases: Vec<LeaseInfo> = node.request("GET", "/v1/attachments", b"")?.json()?;
                let of_docker = leases.into_iter().filter(|lease| lease.network.is_some());
                let mut leased: Vec<_> = of_docker.flat_map(|lease| lease.addresses).collect();
                leased.sort();
                ensure!(leased == used, "leased: {leased:?}, used by containers: {used:?}");
                let veths = node.veths()?;
                ensure!(veths.len() == used.len(), "{veths:?} for {used:?}");
                Ok(true)
            })?;
            for address in used {
                ensure!(all.insert(address), "two containers have {address}");
            }
        }
        Ok(())
    }

    /// Reboots the second host, and starts its daemons one after the other.
    fn reboot(&mut self, order: [Daemon; 3]) -> Result {
        println!("reboot, then {order:?}");
        self.two.reboot(&mut self.cluster)?;
        self.two.open_driver_socket()?;
        for daemon in order {
            let log_start = self.two.log(DOCKERD).len();
            self.spawn(daemon)?;
            // dockerd's API does not answer before it has restarted its containers.
            let is_loading =
                || self.two.log(DOCKERD)[log_start..].contains("Loading containers: start");
            match daemon {
                Agent => self.cluster.node_mut(2).wait_ready(READY_TIMEOUT)?,
                Driver => continue,
                Dockerd => {
                    wait_until("dockerd to load containers", ENGINE_TIMEOUT, || Ok(is_loading()))?
                }
            };
        }
        self.wait_ready()
    }
}

/// Returns the sorted addresses of a host's running containers.
fn container_addresses(host: &Host) -> Result<Vec<IpAddr>> {
    let template = "{{range .NetworkSettings.Networks}}{{.IPAddress}} {{end}}";
    let text = host.sh(&format!("docker ps -q | xargs -r docker inspect -f '{template}'"))?;
    let addresses = text.split_whitespace().map(str::parse);
    let mut addresses = addresses.collect::<std::result::Result<Vec<IpAddr>, _>>()?;
    addresses.sort();
    Ok(addresses)
}

#[test]
fn connections_survive_a_restart_or_crash_of_each_daemon() -> Result {
    let mut site = Site::start(2, Builder::live_restore)?;
    let stream = site.start_stream()?;
    site.two.run("spare", &ATTACHED)?;
    for daemon in [Agent, Driver, Dockerd] {
        for signal in [Term, Kill] {
            site.stop(daemon, signal)?;
            let echoed = stream.echoed();
            wait_until("traffic while it is down", ENGINE_TIMEOUT, || {
                Ok(stream.echoed() > echoed + 2)
            })?;
            site.spawn(daemon)?;
            site.wait_ready()?;
            site.wait_connected()?;
        }
        // The new process releases what the old one has attached, and attaches new containers.
        site.two.docker(&["restart", "spare"])?;
        site.two.wait_answer("spare", "web", 80, "web")?;
        site.audit()?;
    }
    stream.stop().map(drop)
}

#[test]
#[ignore = "slow: run by make test-engines"]
fn containers_return_after_dockerd_restarts_or_the_host_reboots() -> Result {
    let mut site = Site::start(2, |host| host)?;
    site.two.run("fixed", &[&ALWAYS[..], &["--ip", FIXED_ADDRESS]].concat())?;
    site.two.run("once", &ATTACHED)?;
    let check = |site: &Site| {
        site.wait_connected()?;
        site.one.wait_answer("web", FIXED_ADDRESS, 80, "fixed")?;
        ensure!(site.two.inspect("once", "{{.State.Running}}")? == "false");
        site.audit()
    };
    for signal in [Term, Kill] {
        site.stop(Dockerd, signal)?;
        site.two.start_dockerd()?;
        check(&site)?;
        site.two.docker(&["start", "once"])?;
    }
    site.reboot([Dockerd, Driver, Agent])?;
    check(&site)
}

#[test]
#[ignore = "slow: run by make test-engines"]
fn containers_return_after_a_reboot_in_any_start_order() -> Result {
    let orders = [
        [Agent, Driver, Dockerd],
        [Agent, Dockerd, Driver],
        [Driver, Agent, Dockerd],
        [Driver, Dockerd, Agent],
        [Dockerd, Agent, Driver],
        [Dockerd, Driver, Agent],
    ];
    // With live-restore, dockerd expects to find the containers that the reboot has ended.
    let mut site = Site::start(2, Builder::live_restore)?;
    site.two.run("fixed", &[&ALWAYS[..], &["--ip", FIXED_ADDRESS]].concat())?;
    site.two.run("once", &ATTACHED)?;
    for order in orders {
        site.reboot(order)?;
        site.wait_connected()?;
        site.one.wait_answer("web", FIXED_ADDRESS, 80, "fixed")?;
        site.audit()?;
        site.two.docker(&["start", "once"])?;
    }
    Ok(())
}

/// After a power cut of the whole site, one host may be up long before it has a quorum.
#[test]
#[ignore = "slow: run by make test-engines"]
fn containers_return_after_a_reboot_without_a_quorum() -> Result {
    let mut site = Site::start(3, |host| host)?;
    site.two.run("fixed", &[&ALWAYS[..], &["--ip", FIXED_ADDRESS]].concat())?;
    for number in [1, 3] {
        site.cluster.node_mut(number).kill9()?;
    }
    site.reboot([Agent, Driver, Dockerd])?;
    site.two.wait_answer("db", "fixed", 80, "fixed")?;
    for number in [1, 3] {
        site.cluster.node_mut(number).restart()?;
    }
    site.wait_connected()?;
    site.audit()
}

#[test]
#[ignore = "slow: run by make test-engines"]
fn containers_that_end_while_a_daemon_is_down_leak_nothing() -> Result {
    let mut site = Site::start(2, Builder::live_restore)?;
    let fixed = [&ATTACHED[..], &["--ip", FIXED_ADDRESS]].concat();
    for daemon in [Agent, Driver, Dockerd] {
        site.two.run("fixed", &fixed)?;
        let pid = site.two.inspect("fixed", "{{.State.Pid}}")?;
        site.stop(daemon, Kill)?;
        site.two.sh(&format!("kill -KILL {pid}; while [ -e /proc/{pid} ]; do sleep 0.1; done"))?;
        site.spawn(daemon)?;
        site.wait_ready()?;
        site.two.docker(&["rm", "--force", "fixed"])?;
        site.audit()?;
    }
    // The address is free for the other host.
    site.one.run("moved", &fixed)?;
    site.two.wait_answer("db", FIXED_ADDRESS, 80, "moved")
}

#[test]
#[ignore = "slow: run by make test-engines"]
fn crashes_while_containers_start_and_stop_leak_nothing() -> Result {
    const CYCLES: usize = 20;
    let Site { one, two, mut cluster } = Site::start(2, |host| host)?;
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| -> Result {
        let churn = scope.spawn(|| {
            // A crash may fail a command. It must not corrupt the state.
            for _ in 0..CYCLES {
                let _ = two.docker(&["run", "--rm", "--network", NETWORK, IMAGE, "true"]);
            }
            is_done.store(true, Ordering::Relaxed);
        });
        for round in (0_u64..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
            // Varies the step of a container's life at which the crash happens.
            std::thread::sleep(Duration::from_millis(200 + round * 137 % 500));
            if round % 2 == 0 {
                two.kill9_daemon(DRIVER)?;
                two.start_driver()?;
            } else {
                cluster.node_mut(2).restart()?;
            }
        }
        churn.join().map_err(|_| anyhow!("the thread that runs containers panicked"))
    })?;
    let site = Site { one, two, cluster };
    site.wait_connected()?;
    // If the driver died before its response, Docker never learned the address, and only the agent's
    // timeout frees it.
    wait_until("the release of all addresses", 3 * RELEASE_TIMEOUT, || {
        site.audit().map(|()| true)
    })?;
    Ok(())
}

#[test]
#[ignore = "slow: run by make test-engines"]
fn a_partition_gives_no_address_twice_and_breaks_no_connection() -> Result {
    let site = Site::start(3, |host| host)?;
    let fixed = [&ATTACHED[..], &["--ip", FIXED_ADDRESS]].concat();
    site.one.run("fixed", &fixed)?;
    let echo = SocketAddr::new(site.two.address("db", NETWORK)?, 7);
    let web = site.one.container_netns("web")?;
    let mut connection = web.run(|| TcpStream::connect_timeout(&echo, ENGINE_TIMEOUT))??;
    connection.set_read_timeout(Some(ENGINE_TIMEOUT))?;

    site.cluster.node(2).cut()?;
    site.cluster.wait_leader(&[1, 3])?;
    connection.write_all(b"?")?;
    // Both sides start containers, and resolve the names on their side.
    site.one.run("majority", &ATTACHED)?;
    site.two.run("minority", &ATTACHED)?;
    site.one.wait_answer("majority", "web", 80, "web")?;
    site.two.wait_answer("minority", "db", 80, "db")?;
    let error = site.two.run("twin", &fixed).err().context("an address was given twice")?;
    println!("{error}");
    site.audit()?;

    site.cluster.node(2).heal()?;
    connection.read_exact(&mut [0]).context("the connection broke")?;
    site.one.wait_answer("majority", "minority", 80, "minority")?;
    site.two.wait_answer("minority", "majority", 80, "majority")?;
    site.two.wait_answer("db", FIXED_ADDRESS, 80, "fixed")?;
    site.audit()
}
