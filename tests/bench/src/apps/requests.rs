//! Compares the throughput of Redis, PostgreSQL and nginx behind a Service with that on `routed`. Each
//! server shares one CPU with its load generator, so the result reflects the CPU time of a request.

use std::net::{IpAddr, TcpStream};
use std::path::Path as FilePath;

use anyhow::Result;
use serde_json::json;
use weft_lab::netns::Netns;
use weft_tests::cpu_pin::pin_to_cpu;
use weft_tests::kubernetes::process::Process;
use weft_tests::ratios;
use weft_tests::{WAIT_TIMEOUT, wait_until};

use super::programs::{self, exec, number_after, postgres_programs, spawn};
use crate::datapath::clusters::{PLACEMENTS, REFERENCE, ServiceCluster, report};
use crate::datapath::load::in_rotation;
use crate::datapath::setups::Path;

struct App {
    name: &'static str,
    port: u16,
    /// Starts the server in a namespace, with its files in a directory that does not exist yet.
    start: fn(&Netns, &FilePath) -> Result<Process>,
    /// Runs the load generator with eight connections, and returns the requests per second.
    measure: fn(&Netns, IpAddr) -> Result<f64>,
}

const APPS: [App; 3] = [
    App { name: "Redis", port: 6379, start: start_redis, measure: measure_redis },
    App { name: "PostgreSQL", port: 5432, start: start_postgres, measure: measure_postgres },
    App { name: "nginx", port: 80, start: start_nginx, measure: measure_nginx },
];

fn start_redis(netns: &Netns, directory: &FilePath) -> Result<Process> {
    std::fs::create_dir(directory)?;
    spawn(
        netns,
        directory,
        &format!("redis-server --protected-mode no --dir {}", directory.display()),
    )
}

fn measure_redis(netns: &Netns, to: IpAddr) -> Result<f64> {
    number_after(
        &exec(netns, &format!("redis-benchmark -h {to} -t get -c 8 -n 25000 --csv"))?,
        r#""GET",""#,
    )
}

fn start_postgres(netns: &Netns, directory: &FilePath) -> Result<Process> {
    programs::start_postgres(netns, directory, "--scale 1")
}

fn measure_postgres(netns: &Netns, to: IpAddr) -> Result<f64> {
    let options = "-U postgres --select-only --protocol prepared --no-vacuum -c 8 -T 1 postgres";
    let command = format!("{}/pgbench -h {to} {options}", postgres_programs()?.display());
    number_after(&exec(netns, &command)?, "tps =")
}

fn start_nginx(netns: &Netns, directory: &FilePath) -> Result<Process> {
    std::fs::create_dir(directory)?;
    std::fs::write(directory.join("index.html"), [b'x'; 1024])?;
    programs::start_nginx(netns, directory, "sendfile off;")
}

fn measure_nginx(netns: &Netns, to: IpAddr) -> Result<f64> {
    let output = exec(netns, &format!("wrk -t 1 -c 8 -d 1 http://{to}/index.html"))?;
    anyhow::ensure!(!output.contains("Non-2xx") && !output.contains("errors"), "{output}");
    number_after(&output, "Requests/sec:")
}

/// Returns the requests per second of each cluster in each round.
fn measure_app(
    app: &App,
    clusters: &[ServiceCluster],
    placement: usize,
    rounds: usize,
) -> Result<Vec<Vec<f64>>> {
    let paths: Vec<Path> = clusters.iter().map(|cluster| cluster.to_service(placement)).collect();
    let mut servers = Vec::new();
    for (cluster, path) in clusters.iter().zip(&paths) {
        let directory = cluster.setup.cluster.directory().join(format!("{}-{placement}", app.name));
        let mut server = (app.start)(&path.to, &directory)?;
        wait_until(app.name, WAIT_TIMEOUT, || {
            server.check()?;
            Ok(path.from.run(|| TcpStream::connect((path.address, app.port)))?.is_ok())
        })?;
        servers.push(server);
    }
    in_rotation(paths.len(), rounds, |setup| {
        (app.measure)(&paths[setup].from, paths[setup].address)
    })
}

pub(super) fn run(rounds: usize) -> Result<()> {
    let clusters = ServiceCluster::start_all(&APPS.map(|app| app.port))?;
    // The servers and the load generators inherit this.
    pin_to_cpu()?;
    println!("Median requests per second of `{REFERENCE}`, and weft's speedup over it\n");
    let mut all = Vec::new();
    for app in &APPS {
        for (placement, placement_name) in PLACEMENTS.into_iter().enumerate() {
            let rates = measure_app(app, &clusters, placement, rounds)?;
            let what = format!("{}, {placement_name}", app.name);
            all.extend(report(&what, &rates, |own, reference| own / reference, [1.0; 2]));
        }
    }
    println!();
    ratios::print(&all);
    ratios::write(&ratios::path("apps"), &all, &json!({ "rounds": rounds }))
}
