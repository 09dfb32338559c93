//! Runs the same random commands on two bridges, and on two weft networks over two hosts. Compares which
//! commands succeed, what the containers resolve, and whom they reach.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, ensure};
use hickory_proto::rr::{RData, RecordType};
use weft_lab::netns::Netns;
use weft_tests::dns_client::DnsClient;
use weft_tests::engines::{Host, IMAGE, SiteDns};
use weft_tests::seeded_rng::SeededRng;
use weft_tests::services::echo::Transport;
use weft_tests::{Cluster, Result, WAIT_TIMEOUT, env, wait_until};

use super::driver::BOTH_DRIVERS;

const DEFAULT_STEPS: u64 = 20;
const CONTAINER_COUNT: usize = 4;
const ALIASES: [&str; 3] = ["db", "cache", "shop.example"];
const NETWORKS: [&str; 2] = ["@front", "@back"];
const CONNECT_TIMEOUT: Duration = Duration::from_millis(100);

struct Container {
    netns: Netns,
    addresses: Vec<IpAddr>,
}

/// One of the two setups. In commands and results, `@` stands for its name, and `%` for the first two octets
/// of its subnets.
struct Side<'a> {
    name: &'static str,
    octets: &'static str,
    hosts: Vec<&'a Host>,
    running: BTreeMap<usize, Container>,
}

impl Side<'_> {
    fn expand(&self, text: &str) -> String {
        text.replace('@', self.name).replace('%', self.octets)
    }

    fn create_networks(&self, flags: &str) -> Result {
        for (index, network) in NETWORKS.iter().enumerate() {
            let command =
                format!("docker network create {flags} --subnet %.{index}.0/24 {network}");
            self.hosts.iter().try_for_each(|host| host.sh(&self.expand(&command)).map(drop))?;
        }
        Ok(())
    }

    /// Runs a command on a container's host. The inner result is the command's.
    fn run(&mut self, container: usize, command: &str) -> Result<Result<String>> {
        let (host, name) =
            (self.hosts[container % self.hosts.len()], format!("{}{container}", self.name));
        let result = host.sh(&self.expand(command));
        self.running.remove(&container);
        if let Ok(netns) = host.container_netns(&name) {
            let list =
                host.inspect(&name, "{{range .NetworkSettings.Networks}}{{.IPAddress}} {{end}}")?;
            let addresses = list.split(' ').filter_map(|text| text.parse().ok()).collect();
            self.running.insert(container, Container { netns, addresses });
        }
        Ok(result)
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
    fn view(&self, client: usize) -> Result<BTreeSet<String>> {
        let netns = &self.running.get(&client).context("the container does not run")?.netns;
        let dns = &mut netns.run(|| DnsClient::open(Transport::Udp, [127, 0, 0, 11].into()))??;
        let mut view = BTreeSet::new();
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
    if rng.below(3) == 0 {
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
            "docker run -d --name @{container} --network {} {flags} {IMAGE}",
            NETWORKS[first]
        );
    }
    let second = NETWORKS[1 - first];
    let verb = match rng.below(10) {
        0..=2 => format!(
            "network connect {} {second}",
            random_endpoint(rng, container, 1 - first, "--alias")
        ),
        3 => format!("network disconnect {second}"),
        4 => format!("rename @{container} @old{container} && docker rename @old{container}"),
        5 => "stop -t 0".to_owned(),
        6 => "start".to_owned(),
        7 => "rm -f".to_owned(),
        _ => "restart -t 0".to_owned(),
    };
    format!("docker {verb} @{container}")
}

#[test]
fn commands_names_and_connections_work_as_on_a_bridge() -> Result {
    let mut rng = SeededRng::new("docker::differential");
    let cluster = Cluster::builder().nodes(2).start()?;
    let _site = SiteDns::start(&cluster)?;
    let [one, two] = Host::start_all(&cluster)?;
    let side = |name, octets, hosts| Side { name, octets, hosts, running: BTreeMap::new() };
    let mut bridge = side("plain", "10.99", vec![&one]);
    let mut weft = side("woven", "10.46", vec![&one, &two]);
    bridge.create_networks("")?;
    weft.create_networks(BOTH_DRIVERS)?;
    let (mut existing, mut history) = (BTreeSet::new(), Vec::new());
    for _ in 0..env::number("WEFT_STEPS").unwrap_or(DEFAULT_STEPS) {
        let container = rng.below(CONTAINER_COUNT);
        let command = random_command(&mut rng, container, !existing.insert(container));
        if command.starts_with("docker rm") {
            existing.remove(&container);
        }
        let results = [bridge.run(container, &command)?, weft.run(container, &command)?];
        history.push(command);
        ensure!(results[0].is_ok() == results[1].is_ok(), "{results:?}, after {history:#?}");
        for &client in bridge.running.keys() {
            let agree = || {
                let (expected, found) = (bridge.view(client)?, weft.view(client)?);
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
