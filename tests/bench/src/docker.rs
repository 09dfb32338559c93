//! Compares Docker containers on weft with containers on Swarm's overlay: the CPU time of a TCP round
//! trip between two hosts, and the time that `docker start` takes. Each setup has its own two hosts, so
//! that its packets do not pass the other's firewall rules. `ROUNDS` is 21 by default.

use std::time::Instant;

use anyhow::Result;
use serde_json::json;
use weft_tests::Cluster;
use weft_tests::engines::{Host, IMAGE};
use weft_tests::ratios::{self, Ratio, Threshold, median};
use weft_tests::stats::ms;

use crate::datapath::load::{Load, Server, in_rotation};
use crate::datapath::rounds;
use crate::datapath::setups::Path;

const NETWORK: &str = "app";

/// Two hosts, each with one container in [`NETWORK`].
struct Setup {
    name: &'static str,
    path: Path,
    _server: Server,
    hosts: [Host; 2],
    _cluster: Cluster,
}

impl Setup {
    fn weft(name: &'static str, fast_path: &str) -> Result<Self> {
        let cluster = Cluster::builder().nodes(2).env("FAST_PATH", fast_path).start()?;
        let hosts = Host::start_all(&cluster)?;
        for host in &hosts {
            host.create_network(NETWORK, "10.47.1.0/24", &[])?;
        }
        Self::connect(name, cluster, hosts)
    }

    fn swarm() -> Result<Self> {
        let cluster = Cluster::builder().nodes(2).stopped().start()?;
        let hosts =
            Host::start_together([1, 2].map(|node| Host::builder(&cluster, node).stopped()))?;
        hosts.iter().try_for_each(Host::start_dockerd)?;
        let [manager, worker] = &hosts;
        let address = cluster.node(1).plan.address.to_string();
        manager.docker(&["swarm", "init", "--advertise-addr", &address])?;
        let token = manager.docker(&["swarm", "join-token", "--quiet", "worker"])?;
        worker.docker(&["swarm", "join", "--token", &token, &address])?;
        manager.docker(&["network", "create", "-d", "overlay", "--attachable", NETWORK])?;
        Self::connect("Swarm", cluster, hosts)
    }

    fn connect(name: &'static str, cluster: Cluster, hosts: [Host; 2]) -> Result<Self> {
        let [one, two] = &hosts;
        one.run("client", &["--network", NETWORK])?;
        two.run("server", &["--network", NETWORK])?;
        one.wait_answer("client", "server", 80, "server")?;
        let path = Path {
            from: one.container_netns("client")?,
            to: two.container_netns("server")?,
            address: two.address("server", NETWORK)?,
        };
        Ok(Self { name, _server: Server::start(&path)?, path, hosts, _cluster: cluster })
    }

    /// Returns the duration of one `docker start` in milliseconds. In Swarm, the host is the worker.
    fn time_start(&self) -> Result<f64> {
        let host = &self.hosts[1];
        host.docker(&["create", "--name", "timed", "--network", NETWORK, IMAGE])?;
        let start = Instant::now();
        host.docker(&["start", "timed"])?;
        let elapsed = start.elapsed();
        host.docker(&["rm", "--force", "timed"])?;
        Ok(ms(elapsed))
    }
}

fn quotients(numerators: &[f64], denominators: &[f64]) -> Vec<f64> {
    numerators.iter().zip(denominators).map(|(top, bottom)| top / bottom).collect()
}

pub(crate) fn run() -> Result<()> {
    let rounds = rounds(21)?;
    let setups = [Setup::swarm()?, Setup::weft("weft", "auto")?, Setup::weft("weft, off", "off")?];
    let version = setups[0].hosts[0].docker(&["version", "--format", "{{.Server.Version}}"])?;
    let trips = in_rotation(setups.len(), rounds, |index| Load::TcpRr.run(&setups[index].path))?;
    let starts = in_rotation(setups.len(), rounds, |index| setups[index].time_start())?;

    println!("Docker {version}, medians of {rounds} rounds");
    println!("{:<10} {:>22} {:>18}", "", "CPU per round trip, us", "docker start, ms");
    let mut figures = json!({ "docker": version });
    for (index, setup) in setups.iter().enumerate() {
        let (trip, start) = (median(&trips[index]), median(&starts[index]));
        println!("{:<10} {trip:>22.1} {start:>18.0}", setup.name);
        figures[setup.name] = json!({ "round_trip_us": trip, "start_ms": start });
    }
    let results = [
        Ratio {
            name: "docker/round-trip".to_owned(),
            what: "CPU time per TCP round trip: Swarm over weft".to_owned(),
            rounds: quotients(&trips[0], &trips[1]),
            threshold: Threshold::AtLeast(1.3),
            slack: 0.3,
        },
        Ratio {
            name: "docker/start".to_owned(),
            what: "docker start: weft over Swarm".to_owned(),
            rounds: quotients(&starts[1], &starts[0]),
            threshold: Threshold::AtMost(1.1),
            slack: 0.3,
        },
    ];
    println!();
    ratios::print(&results);
    ratios::write(&ratios::path("docker"), &results, &figures)
}
