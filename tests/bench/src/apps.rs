//! Compares the throughput of Redis, PostgreSQL and nginx behind a Service with that on `routed`. Each
//! server shares one CPU with its load generator, so the result reflects the CPU time of a request.

use std::net::{IpAddr, TcpStream};
use std::path::{Path as FilePath, PathBuf};

use anyhow::{Context, Result};
use serde_json::json;
use weft_lab::netns::Netns;
use weft_tests::cpu_pin::pin_to_cpu;
use weft_tests::kubernetes::process::Process;
use weft_tests::ratios;
use weft_tests::{WAIT_TIMEOUT, wait_until};

use crate::datapath::clusters::{PLACEMENTS, REFERENCE, ServiceCluster, report};
use crate::datapath::load::in_rotation;
use crate::datapath::rounds;
use crate::datapath::setups::Path;

/// PostgreSQL refuses to run as root. A change of user clears the parent death signal.
const AS_NOBODY: &str = "setpriv --reuid nobody --regid nogroup --clear-groups --pdeathsig KILL";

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

/// No argument in `command` may contain a space.
fn spawn(netns: &Netns, directory: &FilePath, command: &str) -> Result<Process> {
    let argv = Vec::from_iter(command.split(' ').map(str::to_owned));
    Process::start(Some(netns), &directory.with_extension("log"), &argv, &[])
}

fn exec(netns: &Netns, command: &str) -> Result<String> {
    netns.exec(&Vec::from_iter(command.split(' ')))
}

/// Returns the number that follows `label` in the output of a load generator.
fn number_after(output: &str, label: &str) -> Result<f64> {
    let (_, rest) =
        output.rsplit_once(label).with_context(|| format!("no `{label}` in: {output}"))?;
    let number = rest.trim_start().split([' ', '"', '\n']).next().unwrap_or_default();
    number.parse().with_context(|| format!("no number after `{label}` in: {output}"))
}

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

/// Returns the directory with the programs of Debian's newest PostgreSQL.
fn postgres_programs() -> Result<PathBuf> {
    let versions = std::fs::read_dir("/usr/lib/postgresql").context("install postgresql")?;
    Ok(versions.flatten().map(|it| it.path()).max().context("install postgresql")?.join("bin"))
}

fn start_postgres(netns: &Netns, directory: &FilePath) -> Result<Process> {
    let programs = postgres_programs()?;
    let (programs, data) = (programs.display(), directory.display());
    exec(netns, &format!("install -d -o nobody -m 700 {data}"))?;
    exec(
        netns,
        &format!("{AS_NOBODY} {programs}/initdb --no-sync --auth trust -U postgres {data}"),
    )?;
    std::fs::write(directory.join("pg_hba.conf"), "host all all all trust\n")?;
    let options = "-h 0.0.0.0 -c unix_socket_directories= -c fsync=off -c shared_buffers=32MB";
    let server =
        spawn(netns, directory, &format!("{AS_NOBODY} {programs}/postgres -D {data} {options}"))?;
    wait_until("PostgreSQL", WAIT_TIMEOUT, || {
        exec(netns, &format!("{programs}/pgbench -h 127.0.0.1 -U postgres --initialize postgres"))
            .map(|_| true)
    })?;
    Ok(server)
}

fn measure_postgres(netns: &Netns, to: IpAddr) -> Result<f64> {
    let options = "-U postgres --select-only --protocol prepared --no-vacuum -c 8 -T 1 postgres";
    let command = format!("{}/pgbench -h {to} {options}", postgres_programs()?.display());
    number_after(&exec(netns, &command)?, "tps =")
}

fn start_nginx(netns: &Netns, directory: &FilePath) -> Result<Process> {
    std::fs::create_dir(directory)?;
    std::fs::write(directory.join("index.html"), [b'x'; 1024])?;
    let config = "daemon off; master_process off; pid pid; events {} \
                  http { access_log off; server { listen 80; root .; } }";
    std::fs::write(directory.join("nginx.conf"), config)?;
    spawn(netns, directory, &format!("nginx -e stderr -p {} -c nginx.conf", directory.display()))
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

pub(crate) fn run() -> Result<()> {
    let (rounds, clusters) = (rounds(11)?, ServiceCluster::start_all(&APPS.map(|app| app.port))?);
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
