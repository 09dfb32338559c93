//! Runs the same random commands on two bridges, and on two weft networks over two hosts. Compares which
//! commands succeed, what the containers resolve, whom they reach, who reaches their published ports, and
//! which addresses they see. In both setups, the first host's containers may also join a bridge.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, ensure};
use hickory_proto::rr::{RData, RecordType};
use weft_lab::netns::Netns;
use weft_tests::dns_client::DnsClient;
use weft_tests::engines::{DOCKERD, Docker, Host, IMAGE, SiteDns};
use weft_tests::seeded_rng::SeededRng;
use weft_tests::services::echo::Transport;
use weft_tests::{Cluster, Result, WAIT_TIMEOUT, env, wait_until};

use super::daemon_options::BIND_TO_LOOPBACK;
use super::driver::{BOTH_DRIVERS, ask_from, visible_addresses};

const DEFAULT_STEPS: u64 = 20;
const CONTAINER_COUNT: usize = 4;
const ALIASES: [&str; 3] = ["db", "cache", "shop.example"];
const NETWORKS: [&str; 2] = ["@front", "@back"];
/// A bridge in both setups. Its name lies between those of [`NETWORKS`].
const BRIDGE: &str = "@base";
/// One step in this many restarts dockerd.
const DOCKERD_RESTART_ODDS: usize = 10;
const CONNECT_TIMEOUT: Duration = Duration::from_millis(100);

struct Container {
    netns: Netns,
    addresses: Vec<IpAddr>,
}

/// One of the two setups. In commands and results, `@` stands for its name, `%` for the first two octets
/// of its subnets, and `#` for all but the last digit of its published ports.
struct Side<'a> {
    name: &'static str,
    octets: &'static str,
    port_prefix: &'static str,
    hosts: Vec<&'a Host>,
    running: BTreeMap<usize, Container>,
}

impl Side<'_> {
    fn expand(&self, text: &str) -> String {
        text.replace('@', self.name).replace('%', self.octets).replace('#', self.port_prefix)
    }

    fn create_networks(&self, flags: &str) -> Result {
        for (index, network) in NETWORKS.iter().enumerate() {
            let command =
                format!("docker network create {flags} --subnet %.{index}.0/24 {network}");
            self.hosts.iter().try_for_each(|host| host.sh(&self.expand(&command)).map(drop))?;
        }
        self.hosts[0].sh(&self.expand(&format!("docker network create {BRIDGE}"))).map(drop)
    }

    fn locate(&self, container: usize) -> (&Host, String) {
        (self.hosts[container % self.hosts.len()], format!("{}{container}", self.name))
    }

    /// Runs a command on a container's host. The inner result is the command's.
    fn run(&mut self, container: usize, command: &str) -> Result<Result<String>> {
        let result = self.locate(container).0.sh(&self.expand(command));
        self.refresh(container)?;
        Ok(result)
    }

    fn refresh(&mut self, container: usize) -> Result {
        self.running.remove(&container);
        let (host, name) = self.locate(container);
        if let Ok(netns) = host.container_netns(&name) {
            let list =
                host.inspect(&name, "{{range .NetworkSettings.Networks}}{{.IPAddress}} {{end}}")?;
            let addresses = list.split(' ').filter_map(|text| text.parse().ok()).collect();
            self.running.insert(container, Container { netns, addresses });
        }
        Ok(())
    }

    /// Returns true if a container sees only the addresses that Docker shows.
    fn sees_own_addresses(&self, container: usize) -> Result<bool> {
        let (host, name) = self.locate(container);
        let Some(running) = self.running.get(&container) else { return Ok(true) };
        Ok(visible_addresses(host, &name)? == running.addresses.iter().copied().collect())
    }

    /// Returns whether a container's published port answers on its host's loopback, and from another host.
    fn probe_published_port(&self, cluster: &Cluster, container: usize) -> Result<String> {
        let node = cluster.node(1 + container % self.hosts.len());
        let port: u16 = self.expand(&format!("#{container}")).parse()?;
        let clients =
            [(node.netns(), [127, 0, 0, 1].into()), (cluster.underlay(), node.plan.address)];
        let answers = clients.map(|(netns, address)| {
            ask_from(&netns, SocketAddr::new(address, port)).is_ok_and(|answer| !answer.is_empty())
        });
        Ok(format!("the published port answers: {answers:?}"))
    }

    /// Returns the response code and the answers, with containers in place of their addresses.
    fn look_up(&self, dns: &mut DnsClient, name: &str, kind: RecordType) -> Result<String> {
        let response = dns.query(&self.expand(name), kind)?;
        let describe = |data: &RData| {
            let has_address =
                |it: &Container| data.ip_addr().is_some_and(|ip| it.addresses.contains(&ip));
            let holder = self.running.iter().find(|(_, container)| has_address(container));
            holder.map_or(data.to_string().replace(self.name, "@"), |(it, _)| format!("@{it}"))
        };
        let answers = BTreeSet::from_iter(response.answers.iter().map(|it| describe(&it.data)));
        Ok(format!("{:?} {answers:?}", response.metadata.response_code))
    }

    /// Returns all that a container resolves and reaches.
    fn view(&self, cluster: &Cluster, client: usize) -> Result<BTreeSet<String>> {
        let netns = &self.running.get(&client).context("the container does not run")?.netns;
        let dns = &mut netns.run(|| DnsClient::open(Transport::Udp, [127, 0, 0, 11].into()))??;
        let mut view = BTreeSet::from([self.probe_published_port(cluster, client)?]);
        let own_names = (0..CONTAINER_COUNT).flat_map(|it| [format!("@{it}"), format!("@old{it}")]);
        for name in own_names.chain(ALIASES.map(String::from)) {
            for name in [format!("{name}."), format!("{name}.@front."), format!("{name}.@back.")] {
                for kind in [RecordType::A, RecordType::AAAA, RecordType::MX, RecordType::TXT] {
                    view.insert(format!("{name} {kind}: {}", self.look_up(dns, &name, kind)?));
                }
            }
        }
        for (number, container) in &self.running {
            for (index, &address) in container.addresses.iter().enumerate() {
                let name =
                    Vec::from_iter(address.to_string().rsplit('.')).join(".") + ".in-addr.arpa.";
                let pointer = self.look_up(dns, &name, RecordType::PTR)?;
                let connect = || TcpStream::connect_timeout(&(address, 80).into(), CONNECT_TIMEOUT);
                let is_reached = netns.run(connect)?.is_ok();
                view.insert(format!(
                    "address {index} of @{number}: {pointer}, reached: {is_reached}"
                ));
            }
        }
        Ok(view)
    }
}

/// Returns the flags for a container in a network. Two containers may ask for the same address.
fn random_endpoint(
    rng: &mut SeededRng,
    container: usize,
    network: usize,
    alias_flag: &str,
) -> String {
    let mut flags = format!("{alias_flag} {}", ALIASES[rng.below(ALIASES.len())]);
    if rng.below(2) == 0 {
        let target = (container + 1 + rng.below(CONTAINER_COUNT - 1)) % CONTAINER_COUNT;
        flags += &format!(" --link @{target}:{}", ALIASES[rng.below(2)]);
    }
    if network < NETWORKS.len() && rng.below(3) == 0 {
        flags += &format!(" --ip %.{network}.{}", 250 + rng.below(2));
    }
    flags
}

/// Returns a command, which may fail. A container always stays in its first network.
fn random_command(rng: &mut SeededRng, container: usize, exists: bool) -> String {
    let first = usize::from(container == CONTAINER_COUNT - 1);
    if !exists {
        let flags = random_endpoint(rng, container, first, "--network-alias");
        return format!(
            "docker run -d --name @{container} --network {} -p #{container}:80 {flags} {IMAGE}",
            NETWORKS[first]
        );
    }
    let is_on_first_host = container.is_multiple_of(2);
    let index = if is_on_first_host && rng.below(2) == 0 { NETWORKS.len() } else { 1 - first };
    let second = NETWORKS.get(index).unwrap_or(&BRIDGE);
    let verb = match rng.below(10) {
        0..=2 => {
            format!(
                "network connect {} {second}",
                random_endpoint(rng, container, index, "--alias")
            )
        }
        3 => format!("network disconnect {second}"),
        4 => format!("rename @{container} @old{container} && docker rename @old{container}"),
        5 => "stop".to_owned(),
        6 => "start".to_owned(),
        7 => "rm -f".to_owned(),
        _ => "restart".to_owned(),
    };
    format!("docker {verb} @{container}")
}

#[test]
fn commands_names_and_connections_work_as_on_a_bridge() -> Result {
    let mut rng = SeededRng::new("docker::differential");
    let cluster = Cluster::builder().nodes(2).start()?;
    let _site = SiteDns::start(&cluster)?;
    let version = Docker::from_env()?;
    // Docker 20.10 has no default options.
    let binds_to_loopback = rng.below(2) == 0 && version != Docker::Bookworm;
    let has_live_restore = rng.below(2) == 0;
    let [one, two] = Host::start_together([1, 2].map(|number| {
        let host = Host::builder(&cluster, number);
        let host = if binds_to_loopback { host.dockerd_flag(BIND_TO_LOOPBACK) } else { host };
        if has_live_restore { host.live_restore() } else { host }
    }))?;
    let side = |name, octets, port_prefix, hosts| Side {
        name,
        octets,
        port_prefix,
        hosts,
        running: BTreeMap::new(),
    };
    let mut bridge = side("plain", "10.99", "801", vec![&one]);
    let mut weft = side("woven", "10.46", "802", vec![&one, &two]);
    bridge.create_networks("")?;
    weft.create_networks(BOTH_DRIVERS)?;
    let (mut existing, mut linked) = (BTreeSet::new(), BTreeSet::new());
    let mut history =
        vec![format!("loopback: {binds_to_loopback}, live restore: {has_live_restore}")];
    for _ in 0..env::number("WEFT_STEPS").unwrap_or(DEFAULT_STEPS) {
        if rng.below(DOCKERD_RESTART_ODDS) == 0 {
            history.push("restart dockerd".to_owned());
            for host in [&one, &two] {
                host.stop_daemon(DOCKERD)?;
                host.start_dockerd()?;
            }
            for container in 0..CONTAINER_COUNT {
                bridge.refresh(container)?;
                weft.refresh(container)?;
                // After a live restore, Docker has lost a container's links until it restarts. weft keeps them.
                if linked.contains(&container) && bridge.running.contains_key(&container) {
                    let command = format!("docker restart @{container}");
                    bridge.run(container, &command)??;
                    weft.run(container, &command)??;
                    history.push(command);
                }
            }
        }
        let container = rng.below(CONTAINER_COUNT);
        let command = random_command(&mut rng, container, !existing.insert(container));
        if command.starts_with("docker rm") {
            existing.remove(&container);
            linked.remove(&container);
        } else if command.contains("--link") {
            linked.insert(container);
        }
        let is_start = command.starts_with("docker run") || command.starts_with("docker restart");
        let results = [bridge.run(container, &command)?, weft.run(container, &command)?];
        history.push(command);
        ensure!(results[0].is_ok() == results[1].is_ok(), "{results:?}, after {history:#?}");
        let running = [&bridge, &weft].map(|side| Vec::from_iter(side.running.keys()));
        ensure!(running[0] == running[1], "running containers: {running:?}, after {history:#?}");
        // With earlier versions of Docker, a driver that is starved of CPU time leaves the second address.
        if is_start && version == Docker::Sid {
            let sides =
                [bridge.sees_own_addresses(container)?, weft.sees_own_addresses(container)?];
            ensure!(sides == [true, true], "a second address: {sides:?}, after {history:#?}");
        }
        for &client in bridge.running.keys() {
            let agree = || {
                let (expected, found) =
                    (bridge.view(&cluster, client)?, weft.view(&cluster, client)?);
                let [missing, extra] = [&expected - &found, &found - &expected];
                ensure!(
                    expected == found,
                    "only on the bridge: {missing:#?}\nonly on weft: {extra:#?}"
                );
                Ok(true)
            };
            wait_until("the same answers", WAIT_TIMEOUT, agree)
                .with_context(|| format!("in @{client}, after {history:#?}"))?;
        }
    }
    Ok(())
}
