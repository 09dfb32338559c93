//! Runs the same random commands on a bridge and on a weft network over two hosts, and compares what the
//! containers resolve.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, ensure};
use hickory_proto::rr::{RData, RecordType};
use weft_tests::dns_client::DnsClient;
use weft_tests::engines::{Host, IMAGE, SiteDns};
use weft_tests::seeded_rng::SeededRng;
use weft_tests::{Cluster, Result, WAIT_TIMEOUT, wait_until};

use super::driver::BOTH_DRIVERS;

const STEPS: usize = 14;
const CONTAINER_COUNT: usize = 5;
const ALIASES: [&str; 3] = ["db", "cache", "shop.example"];

/// One of the two setups. Its name is that of its network, and the prefix of its containers' names.
struct Side<'a> {
    name: &'static str,
    hosts: Vec<&'a Host>,
    /// The address of each running container.
    running: BTreeMap<usize, String>,
}

impl Side<'_> {
    fn host(&self, container: usize) -> &Host {
        self.hosts[container % self.hosts.len()]
    }

    /// Runs a command on a container's host. `@` stands for this side's name.
    fn run(&mut self, container: usize, command: &str) -> Result {
        let (host, name) = (self.host(container), format!("{}{container}", self.name));
        host.sh(&command.replace('@', self.name))?;
        match host.address(&name, self.name) {
            Ok(address) => self.running.insert(container, address.to_string()),
            Err(_) => self.running.remove(&container),
        };
        Ok(())
    }

    /// Returns the response code and the answers, without what differs between the sides by design.
    fn look_up(&self, dns: &mut DnsClient, name: &str, kind: RecordType) -> Result<String> {
        let response = dns.query(&name.replace('@', self.name), kind)?;
        let describe = |data: &RData| {
            let holder = self.running.iter().find(|(_, address)| **address == data.to_string());
            holder.map_or(data.to_string().replace(self.name, "@"), |(it, _)| format!("@{it}"))
        };
        let answers = BTreeSet::from_iter(response.answers.iter().map(|it| describe(&it.data)));
        Ok(format!("{:?} {answers:?}", response.metadata.response_code))
    }

    /// Returns all that a container resolves.
    fn view(&self, client: usize) -> Result<BTreeSet<String>> {
        let dns = &mut self.host(client).dns_client(&format!("{}{client}", self.name))?;
        let mut view = BTreeSet::new();
        for name in (0..CONTAINER_COUNT).map(|it| format!("@{it}")).chain(ALIASES.map(String::from))
        {
            for name in [format!("{name}."), format!("{name}.@.")] {
                for kind in [RecordType::A, RecordType::AAAA, RecordType::MX, RecordType::TXT] {
                    view.insert(format!("{name} {kind}: {}", self.look_up(dns, &name, kind)?));
                }
            }
        }
        for (container, address) in &self.running {
            let name = Vec::from_iter(address.rsplit('.')).join(".") + ".in-addr.arpa.";
            view.insert(format!(
                "PTR of @{container}: {}",
                self.look_up(dns, &name, RecordType::PTR)?
            ));
        }
        Ok(view)
    }
}

fn random_command(rng: &mut SeededRng, container: usize, exists: bool) -> String {
    if exists {
        let verb = ["stop -t 0", "restart -t 0", "restart -t 0", "rm -f"][rng.below(4)];
        return format!("docker {verb} @{container}");
    }
    let mut flags = format!("--network @ --network-alias {}", ALIASES[rng.below(ALIASES.len())]);
    if rng.below(2) == 0 {
        let target = (container + 1 + rng.below(CONTAINER_COUNT - 1)) % CONTAINER_COUNT;
        flags += &format!(" --link @{target}:{}", ALIASES[rng.below(2)]);
    }
    format!("docker run -d --name @{container} {flags} {IMAGE}")
}

#[test]
fn names_resolve_as_on_a_bridge() -> Result {
    let mut rng = SeededRng::new("docker::differential");
    let cluster = Cluster::builder().nodes(2).start()?;
    let _site = SiteDns::start(&cluster)?;
    let [one, two] = Host::start_all(&cluster)?;
    one.sh("docker network create plain")?;
    for host in [&one, &two] {
        host.sh(&format!("docker network create {BOTH_DRIVERS} --subnet 10.46.0.0/24 woven"))?;
    }
    let side = |name, hosts| Side { name, hosts, running: BTreeMap::new() };
    let (mut bridge, mut weft) = (side("plain", vec![&one]), side("woven", vec![&one, &two]));
    let (mut existing, mut history) = (BTreeSet::new(), Vec::new());
    for _ in 0..STEPS {
        let container = rng.below(CONTAINER_COUNT);
        let command = random_command(&mut rng, container, !existing.insert(container));
        if command.starts_with("docker rm") {
            existing.remove(&container);
        }
        bridge.run(container, &command)?;
        weft.run(container, &command)?;
        history.push(command);
        for &client in bridge.running.keys() {
            let expected = bridge.view(client)?;
            let agree = || {
                let found = weft.view(client)?;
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
