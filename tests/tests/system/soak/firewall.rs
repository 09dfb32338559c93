//! Compares port scans with the model of the node firewall's life cycle.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use weft_testkit::firewall_model::{Api, Event, MAX_NODES, Model, OBJECTS, PORTS};
use weft_tests::apiserver::Verb;
use weft_tests::conditions::CONDITION_TIMEOUT;
use weft_tests::seeded_rng::SeededRng;
use weft_tests::{Cluster, Result, WAIT_TIMEOUT, wait_until};

use crate::firewall::lab::{ADMIN, Lab, answers, apply_and_confirm, lose_state, wait_open};
use crate::load_balancer::lab::resource;

/// How long a node that starts without pods waits for the API server before it is ready.
const MAX_HOLD: Duration = Duration::from_secs(60);

struct Testbed {
    /// The stranger's connections, by node and port.
    connections: BTreeMap<(usize, u16), (TcpListener, TcpStream)>,
    lab: Lab,
    model: Model,
}

pub(super) fn run(seed: u64, steps: usize) -> Result {
    let (mut rng, mut testbed) = (SeededRng::seeded(seed), Testbed::start()?);
    for number in 1..=steps {
        let previous_api = testbed.model.api;
        let event = testbed.model.advance(|bound| rng.below(bound));
        println!("firewall seed {seed}, {number:2}: {event:?}");
        testbed.apply(event, previous_api).and_then(|()| testbed.wait_for_model()).with_context(
            || {
                format!(
                    "after {event:?}, in {:?}\nreplay it with `make soak SEED={seed}`",
                    testbed.model
                )
            },
        )?;
    }
    Ok(())
}

impl Testbed {
    fn start() -> Result<Self> {
        let builder =
            Cluster::builder().nodes(MAX_NODES).peers(2).kubernetes().separate_api_address();
        let lab = Lab::start_from(builder.stopped())?;
        let mut testbed = Self { connections: BTreeMap::new(), lab, model: Model::default() };
        for node in 1..=testbed.model.nodes.len() {
            testbed.put_labels(node)?;
            testbed.lab.cluster.node_mut(node).start()?;
        }
        testbed.lab.cluster.wait_ready()?;
        OBJECTS.iter().try_for_each(|name| testbed.put_object(name))?;
        apply_and_confirm(testbed.lab.node(1))?;
        Ok(testbed)
    }

    fn apply(&mut self, event: Event, previous_api: Api) -> Result {
        let cluster = &mut self.lab.cluster;
        match event {
            Event::Commit(name, _) | Event::Revert(name) => self.put_object(name)?,
            Event::Relabel(node) => self.put_labels(node)?,
            Event::Join(node) => {
                self.put_labels(node)?;
                self.connect(node, 22)?;
                self.lab.cluster.node_mut(node).start()?;
                self.lab.cluster.node_mut(node).wait_ready(CONDITION_TIMEOUT)?;
                let open = self.scan(node)?;
                ensure!(open.is_subset(&self.model.open_ports(node)), "ready with {open:?}");
            }
            Event::Reboot(node) | Event::LoseState(node) => {
                self.connections.retain(|(other, _), _| *other != node);
                self.lab.power_cut(node)?;
                if event == Event::LoseState(node) {
                    lose_state(self.lab.node(node))?;
                }
                self.lab.cluster.node_mut(node).start()?;
                let hold = if self.model.api == Api::Down { MAX_HOLD } else { Duration::ZERO };
                self.lab.cluster.node_mut(node).wait_ready(hold + CONDITION_TIMEOUT)?;
            }
            Event::SetApi(Api::Down) => cluster.api()?.stop()?,
            Event::SetApi(Api::Forbidden) => {
                for verb in [Verb::List, Verb::Watch] {
                    cluster.api()?.deny(verb, "nodefirewalls.weft.io");
                }
                cluster.api()?.close_watches();
            }
            Event::SetApi(Api::Working) if previous_api == Api::Down => {
                cluster.api_mut()?.resume()?;
            }
            Event::SetApi(Api::Working) => cluster.api()?.clear_rules(),
            Event::StrangerConnects(node) => {
                self.model
                    .open_ports(node)
                    .into_iter()
                    .try_for_each(|port| self.connect(node, port))?;
            }
        }
        Ok(())
    }

    fn put_object(&self, name: &str) -> Result {
        let api = self.lab.cluster.api()?;
        match self.model.spec(name, ADMIN) {
            Some(spec) => api.put(&resource("NodeFirewall", name, &spec)).map(drop),
            None => api.delete("nodefirewalls", "", name),
        }
    }

    fn put_labels(&self, node: usize) -> Result {
        self.lab.set_labels(node, &json!(self.model.labels(node)))
    }

    fn connect(&mut self, node: usize, port: u16) -> Result {
        self.connections.remove(&(node, port));
        let to = (self.lab.node(node).plan.address, port).into();
        let listener = self.lab.node(node).netns().run(|| TcpListener::bind(to))??;
        let client = self.lab.stranger.run(|| TcpStream::connect_timeout(&to, WAIT_TIMEOUT))??;
        self.connections.insert((node, port), (listener, client));
        Ok(())
    }

    fn scan(&self, node: usize) -> Result<BTreeSet<u16>> {
        let mut open = BTreeSet::new();
        for port in PORTS {
            let to = (self.lab.node(node).plan.address, port).into();
            open.extend(answers(&self.lab.stranger, to)?.then_some(port));
        }
        Ok(open)
    }

    fn wait_for_model(&self) -> Result {
        for &node in self.model.nodes.keys() {
            let expected = self.model.open_ports(node);
            wait_until(&format!("the ports {expected:?} on n{node}"), CONDITION_TIMEOUT, || {
                let open = self.scan(node)?;
                ensure!(
                    open == expected,
                    "{open:?} with {:?}",
                    self.lab.node(node).status()?.firewall
                );
                Ok(true)
            })?;
            wait_open(&self.lab.cluster.underlay(), (self.lab.node(node).plan.address, 22).into())?;
        }
        if self.model.api == Api::Working { self.wait_for_history() } else { Ok(()) }
    }

    /// A change may affect no port yet, as in an empty pool. The model expects that it was read anyway.
    fn wait_for_history(&self) -> Result {
        for &node in self.model.nodes.keys() {
            let path = self.lab.node(node).spec().state_dir().join("firewall-history.json");
            // WEFT_BIN_DIR may name a release that has no history.
            if !path.exists() {
                continue;
            }
            wait_until(&format!("the history of n{node}"), CONDITION_TIMEOUT, || {
                // An agent whose history is empty does not replace a corrupt file.
                let file: Value = weft_host::files::read_json_if_intact(&path)?.unwrap_or_default();
                let history = &file["shared"];
                Ok(OBJECTS.iter().all(|name| {
                    let version = history["objects"][name]["version"].as_str();
                    let spec = version
                        .and_then(|version| history["specs"][version].as_str()?.parse().ok());
                    spec == self.model.confirmed_spec(name, ADMIN)
                }))
            })?;
        }
        Ok(())
    }
}
