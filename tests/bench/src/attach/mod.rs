//! Benchmarks attaching pods. Compares weft in one run with the kernel floor (raw netlink),
//! `bridge` + `host-local`, and `bridge` (masquerading) + `portmap`.
//!
//! Each ratio is computed within one round. The output shows the median, minimum and maximum over
//! all rounds. Set the number of rounds with, for example, `WEFT_BENCH_ROUNDS=9`.

mod floor;
mod plugins;

use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use serde_json::{Value, json};
use weft_lab::netns::{Netns, ip};
use weft_lab::pods::{CniCall, Shim};
use weft_tests::ratios::{self, Ratio, Threshold};
use weft_tests::reference::Reference;
use weft_tests::stats::{ms, percentile};
use weft_tests::{Cluster, Node};

use self::floor::Floor;
use self::plugins::{Plugin, Portmap, Sandbox, Weft};

/// Number of sequential attachments per round.
const SEQUENTIAL_PODS: usize = 30;
/// Number of sequential attachments with a host port per round.
const HOST_PORT_PODS: usize = 5;
const CONCURRENT_PODS: usize = 32;
/// Number of pods on a full node. The first and last `EDGE_PODS` of them are timed.
const FULL_NODE_PODS: usize = 500;
const EDGE_PODS: usize = 50;
/// Tolerance for background load, which shifts the ratios less than a real regression does.
const SLACK: f64 = 0.4;
/// With few samples, p99 is the slowest one, which is dominated by interference.
const SLACK_P99: f64 = 1.0;

/// Creates `count` namespaces with a single `ip` invocation.
fn create_sandboxes(
    cluster: &Cluster,
    prefix: &str,
    first: usize,
    count: usize,
) -> Result<Vec<Sandbox>> {
    let all: Vec<Sandbox> = (first..first + count)
        .map(|number| Sandbox {
            netns: Netns::named(format!("weftlab-{}-{prefix}{number}", cluster.plan.name)),
            number: u16::try_from(number).unwrap_or(u16::MAX),
        })
        .collect();
    let add = |sandbox: &Sandbox| format!("netns add {}\n", sandbox.netns.name());
    ip(&[], &all.iter().map(add).collect::<String>())?;
    Ok(all)
}

/// Runs `call` on all sandboxes concurrently. Returns the individual times and the total wall time.
fn run_concurrently(
    sandboxes: &[Sandbox],
    call: impl Fn(&Sandbox) -> Result<Duration> + Sync,
) -> Result<(Vec<Duration>, Duration)> {
    let start = Instant::now();
    let times = std::thread::scope(|scope| {
        let call = &call;
        let workers: Vec<_> =
            sandboxes.iter().map(|sandbox| scope.spawn(move || call(sandbox))).collect();
        workers
            .into_iter()
            .map(|worker| worker.join().map_err(|_| anyhow!("a worker panicked"))?)
            .collect::<Result<Vec<_>>>()
    })?;
    Ok((times, start.elapsed()))
}

/// Results of one round in milliseconds, keyed by measurement name.
type Round = std::collections::BTreeMap<&'static str, f64>;

fn p50(times: &[Duration]) -> f64 {
    ms(percentile(times, 50))
}

struct Bench {
    cluster: Cluster,
    noop_plugin: Shim,
    floor: Floor,
    bridge: Reference,
    portmap: Portmap,
    weft: Weft,
    weft_ports: Weft,
    /// A control node that has few pods.
    control: Weft,
    /// Initial lease counts of the two nodes.
    initial_leases: [usize; 2],
    singles: [Vec<Sandbox>; 3],
    /// Sandboxes for the full node, the control node and the kernel floor.
    many: [Vec<Sandbox>; 3],
}

impl Bench {
    fn new() -> Result<Self> {
        let cluster = Cluster::builder().start()?;
        let node = |name: &str| {
            let netns = Netns::named(format!("weftlab-{}-{name}", cluster.plan.name));
            netns.create().map(|()| netns)
        };
        let (theirs, bare) = (node("theirs")?, node("floor")?);
        let shim = |node: &Node, ports| Weft { shim: node.shim(), ports };
        let current_exe = std::env::current_exe()?;
        Ok(Self {
            noop_plugin: Shim { exe: current_exe, ..cluster.node(1).shim() },
            floor: Floor(bare),
            bridge: Reference::new(theirs.clone(), cluster.directory())?,
            portmap: Portmap::new(theirs, cluster.directory())?,
            weft: shim(cluster.node(1), false),
            weft_ports: shim(cluster.node(1), true),
            control: shim(cluster.node(2), false),
            initial_leases: [
                cluster.node(1).status()?.ipam.leases,
                cluster.node(2).status()?.ipam.leases,
            ],
            singles: [
                create_sandboxes(&cluster, "b", 0, CONCURRENT_PODS)?,
                create_sandboxes(&cluster, "w", 100, CONCURRENT_PODS)?,
                create_sandboxes(&cluster, "f", 200, 1)?,
            ],
            many: [
                create_sandboxes(&cluster, "m", 1000, FULL_NODE_PODS)?,
                create_sandboxes(&cluster, "e", 2000, EDGE_PODS)?,
                create_sandboxes(&cluster, "g", 3000, FULL_NODE_PODS)?,
            ],
            cluster,
        })
    }

    /// Waits for the deferred cleanup after DEL, so that it does not slow down the next
    /// measurement.
    fn wait_for_cleanup(&self) -> Result<()> {
        self.cluster.node(1).wait_clean(self.initial_leases[0], 0).map(drop)
    }

    /// Measures the run time of a process that does nothing.
    fn start_process(&self) -> Result<Duration> {
        let call = CniCall {
            verb: "NOTHING",
            container_id: "",
            ifname: "",
            netns: None,
            args: "",
            conf: Value::Null,
        };
        Ok(self.noop_plugin.call(&call)?.ok("starting a process")?.elapsed)
    }

    fn measure_sequential(&self, out: &mut Round) -> Result<()> {
        let [theirs, ours, bare] = &self.singles;
        let (mut start, mut floor) = (Vec::new(), Vec::new());
        let mut plugins: [(&dyn Plugin, _, _, _); 2] = [
            (&self.bridge, theirs, Vec::new(), Vec::new()),
            (&self.weft, ours, Vec::new(), Vec::new()),
        ];
        for turn in 0..SEQUENTIAL_PODS {
            start.push(self.start_process()?);
            floor.push(self.floor.add(&bare[0])?);
            self.floor.del(bare)?;
            for (plugin, sandboxes, add, del) in &mut plugins {
                let sandbox = &sandboxes[turn % CONCURRENT_PODS];
                add.push(plugin.add(sandbox)?);
                del.push(plugin.del(sandbox)?);
                self.wait_for_cleanup()?;
            }
        }
        out.extend([("process start", p50(&start)), ("kernel floor ADD", p50(&floor))]);
        let [(.., add, del), (.., our_add, our_del)] = &plugins;
        out.extend([("bridge ADD", p50(add)), ("bridge DEL", p50(del))]);
        out.extend([("weft ADD", p50(our_add)), ("weft DEL", p50(our_del))]);
        out.extend([
            ("bridge ADD p99", ms(percentile(add, 99))),
            ("weft ADD p99", ms(percentile(our_add, 99))),
        ]);
        Ok(())
    }

    fn measure_host_ports(&self, out: &mut Round) -> Result<()> {
        let mut plugins: [(&dyn Plugin, _, _, _); 2] = [
            (&self.portmap, &self.singles[0], Vec::new(), Vec::new()),
            (&self.weft_ports, &self.singles[1], Vec::new(), Vec::new()),
        ];
        for turn in 0..HOST_PORT_PODS {
            for (plugin, sandboxes, add, del) in &mut plugins {
                add.push(plugin.add(&sandboxes[turn])?);
                del.push(plugin.del(&sandboxes[turn])?);
                self.wait_for_cleanup()?;
            }
        }
        let [(.., add, del), (.., our_add, our_del)] = &plugins;
        out.extend([("portmap ADD", p50(add)), ("portmap DEL", p50(del))]);
        out.extend([("weft ports ADD", p50(our_add)), ("weft ports DEL", p50(our_del))]);
        Ok(())
    }

    fn measure_concurrent(&self, out: &mut Round) -> Result<()> {
        let names = [
            ["bridge 32 ADD wall", "bridge 32 ADD p99", "bridge 32 DEL wall"],
            ["weft 32 ADD wall", "weft 32 ADD p99", "weft 32 DEL wall"],
        ];
        let plugins: [(&dyn Plugin, _); 2] =
            [(&self.bridge, &self.singles[0]), (&self.weft, &self.singles[1])];
        for ((plugin, sandboxes), [wall, p99, del]) in plugins.iter().zip(names) {
            let (times, elapsed) = run_concurrently(sandboxes, |sandbox| plugin.add(sandbox))?;
            out.extend([(wall, ms(elapsed)), (p99, ms(percentile(&times, 99)))]);
            out.insert(del, ms(run_concurrently(sandboxes, |sandbox| plugin.del(sandbox))?.1));
            self.wait_for_cleanup()?;
        }
        Ok(())
    }

    /// Fills one node with pods. Each of the first and last `EDGE_PODS` ADDs is interleaved with an
    /// ADD on the control node (which has at most `EDGE_PODS` pods), a process start, and a kernel
    /// floor ADD on an equally full node. Variations in machine load therefore affect all four
    /// alike.
    fn measure_full_node(&self, out: &mut Round) -> Result<()> {
        let edges = [
            (0..EDGE_PODS, ["first 50", "beside the first", "floor first 50", "process first 50"]),
            (
                FULL_NODE_PODS - EDGE_PODS..FULL_NODE_PODS,
                ["last 50", "beside the last", "floor last 50", "process last 50"],
            ),
        ];
        let [many, few, bare] = &self.many;
        let mut added = 0;
        for (edge, names) in edges {
            let between = added..edge.start;
            for (floor, sandbox) in bare[between.clone()].iter().zip(&many[between]) {
                self.floor.add(floor)?;
                self.weft.add(sandbox)?;
            }
            let mut times: [Vec<Duration>; 4] = Default::default();
            for (number, control) in edge.clone().zip(few) {
                let elapsed = [
                    self.weft.add(&many[number])?,
                    self.control.add(control)?,
                    self.floor.add(&bare[number])?,
                    self.start_process()?,
                ];
                times.iter_mut().zip(elapsed).for_each(|(all, one)| all.push(one));
            }
            added = edge.end;
            out.extend(names.into_iter().zip(times.iter().map(|all| p50(all))));
            // The control sandboxes are reused, so the next ADD must not find leftovers under the
            // same name.
            for control in few {
                self.control.del(control)?;
            }
            self.cluster.node(2).wait_clean(self.initial_leases[1], 0)?;
        }
        self.floor.del(bare)?;
        for sandbox in many {
            self.weft.del(sandbox)?;
        }
        self.wait_for_cleanup()
    }

    fn round(&self) -> Result<Round> {
        let mut out = Round::new();
        self.measure_sequential(&mut out)?;
        self.measure_host_ports(&mut out)?;
        self.measure_concurrent(&mut out)?;
        self.measure_full_node(&mut out)?;
        Ok(out)
    }
}

/// Looks up a result of one round by name.
type Figure<'a> = &'a dyn Fn(&str) -> f64;

fn compute_ratios(rounds: &[Round]) -> Vec<Ratio> {
    use Threshold::{AtLeast, AtMost};
    let line = |name: &str, what: &str, threshold, of: &dyn Fn(Figure<'_>) -> f64| Ratio {
        name: name.to_owned(),
        what: what.to_owned(),
        rounds: rounds
            .iter()
            .map(|round| of(&|key| round.get(key).copied().unwrap_or(f64::NAN)))
            .collect(),
        threshold,
        slack: if name.ends_with("p99") { SLACK_P99 } else { SLACK },
    };
    vec![
        line("add_bridge", "ADD p50: bridge + host-local / weft", AtLeast(6.0), &|v| {
            v("bridge ADD") / v("weft ADD")
        }),
        line(
            "add_floor",
            "ADD p50: weft / (2 x kernel floor + one process start)",
            AtMost(1.0),
            &|v| v("weft ADD") / (2.0 * v("kernel floor ADD") + v("process start")),
        ),
        line("add_ports", "ADD p50, a host port: bridge + portmap / weft", AtLeast(30.0), &|v| {
            v("portmap ADD") / v("weft ports ADD")
        }),
        line("del_bridge", "DEL p50: bridge + host-local / weft", AtLeast(8.0), &|v| {
            v("bridge DEL") / v("weft DEL")
        }),
        line("del_ports", "DEL p50, a host port: bridge + portmap / weft", AtLeast(30.0), &|v| {
            v("portmap DEL") / v("weft ports DEL")
        }),
        line(
            "del_ports_floor",
            "DEL p50, a host port: weft / kernel floor ADD",
            AtMost(2.0),
            &|v| v("weft ports DEL") / v("kernel floor ADD"),
        ),
        line("add_32", "32 ADD at once, per second: weft / bridge", AtLeast(5.0), &|v| {
            v("bridge 32 ADD wall") / v("weft 32 ADD wall")
        }),
        line("add_32_p99", "32 ADD at once, p99: weft / bridge", AtMost(0.2), &|v| {
            v("weft 32 ADD p99") / v("bridge 32 ADD p99")
        }),
        line("del_32", "32 DEL at once, per second: weft / bridge", AtLeast(5.0), &|v| {
            v("bridge 32 DEL wall") / v("weft 32 DEL wall")
        }),
        line("add_500", "500 pods, ADD p50: last 50 / first 50", AtMost(1.25), &|v| {
            v("last 50") / v("first 50")
        }),
        line(
            "add_500_beside",
            "500 pods, ADD p50 of the last 50: weft / a node with 50 beside",
            AtMost(1.25),
            &|v| v("last 50") / v("beside the last"),
        ),
        line(
            "add_500_floor",
            "500 pods, ADD p50 of the last 50: weft / (2 x floor at 500 + process start)",
            AtMost(1.0),
            &|v| v("last 50") / (2.0 * v("floor last 50") + v("process last 50")),
        ),
    ]
}

pub(crate) fn run() -> Result<()> {
    let count = weft_tests::env::number("WEFT_BENCH_ROUNDS").unwrap_or(5);
    let bench = Bench::new()?;
    let mut rounds = Vec::new();
    for number in 1..=count {
        let start = Instant::now();
        rounds.push(bench.round()?);
        println!("round {number} of {count}: {:.0} s", start.elapsed().as_secs_f64());
    }
    bench.wait_for_cleanup()?;
    println!("no addresses or interfaces leaked\n");
    println!("{:<22} {:>9} {:>20}", "ms", "median", "[min, max]");
    let mut figures = serde_json::Map::new();
    for key in rounds.first().into_iter().flat_map(Round::keys) {
        let values: Vec<f64> = rounds.iter().filter_map(|round| round.get(key).copied()).collect();
        let (min, max) =
            values.iter().fold((f64::MAX, 0.0_f64), |(a, b), x| (a.min(*x), b.max(*x)));
        println!(
            "{key:<22} {:>9.2} {:>20}",
            ratios::median(&values),
            format!("[{min:.2}, {max:.2}]")
        );
        figures.insert((*key).to_owned(), json!(values));
    }
    println!();
    let ratios = compute_ratios(&rounds);
    ratios::print(&ratios);
    ratios::write(&ratios::path("attach"), &ratios, &Value::Object(figures))
}
