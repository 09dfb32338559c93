//! Starts the servers and runs the clients of the application benchmarks.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use weft_lab::netns::Netns;
use weft_tests::kubernetes::process::Process;
use weft_tests::{WAIT_TIMEOUT, wait_until};

/// PostgreSQL refuses to run as root. A change of user clears the parent death signal.
const AS_NOBODY: &str = "setpriv --reuid nobody --regid nogroup --clear-groups --pdeathsig KILL";

/// No argument in `command` may contain a space.
pub(super) fn spawn(netns: &Netns, directory: &Path, command: &str) -> Result<Process> {
    let argv = Vec::from_iter(command.split(' ').map(str::to_owned));
    Process::start(Some(netns), &directory.with_extension("log"), &argv, &[])
}

pub(super) fn exec(netns: &Netns, command: &str) -> Result<String> {
    netns.exec(&Vec::from_iter(command.split(' ')))
}

/// Returns the number that follows `label` in the output of a load generator.
pub(super) fn number_after(output: &str, label: &str) -> Result<f64> {
    let (_, rest) =
        output.rsplit_once(label).with_context(|| format!("no `{label}` in: {output}"))?;
    let number = rest.trim_start().split([' ', '"', '\n']).next().unwrap_or_default();
    number.parse().with_context(|| format!("no number after `{label}` in: {output}"))
}

/// Returns the directory with the programs of Debian's newest PostgreSQL.
pub(super) fn postgres_programs() -> Result<PathBuf> {
    let versions = std::fs::read_dir("/usr/lib/postgresql").context("install postgresql")?;
    Ok(versions.flatten().map(|it| it.path()).max().context("install postgresql")?.join("bin"))
}

/// Starts PostgreSQL, and creates pgbench's tables with `pgbench_options`.
pub(super) fn start_postgres(
    netns: &Netns,
    directory: &Path,
    pgbench_options: &str,
) -> Result<Process> {
    let programs = postgres_programs()?;
    let (programs, data) = (programs.display(), directory.display());
    exec(netns, &format!("install -d -o nobody -m 700 {data}"))?;
    exec(
        netns,
        &format!("{AS_NOBODY} {programs}/initdb --no-sync --auth trust -U postgres {data}"),
    )?;
    std::fs::write(
        directory.join("pg_hba.conf"),
        "host all all all trust\nhost replication all all trust\n",
    )?;
    let options = "-h 0.0.0.0 -c unix_socket_directories= -c fsync=off -c shared_buffers=32MB";
    let server =
        spawn(netns, directory, &format!("{AS_NOBODY} {programs}/postgres -D {data} {options}"))?;
    wait_until("PostgreSQL", WAIT_TIMEOUT, || {
        exec(netns, &format!("{programs}/pgbench -h 127.0.0.1 -U postgres --initialize {pgbench_options} postgres"))
            .map(|_| true)
    })?;
    Ok(server)
}

/// Starts nginx as a single process that serves `directory`, with `directives` in its `http` block.
pub(super) fn start_nginx(netns: &Netns, directory: &Path, directives: &str) -> Result<Process> {
    // The defaults are in /var/lib/nginx, which exists only if the package is installed.
    let temp_paths = ["client_body", "fastcgi", "proxy", "scgi", "uwsgi"]
        .map(|module| format!("{module}_temp_path temp;"))
        .join(" ");
    let config = format!(
        "daemon off; master_process off; pid pid; events {{}} \
         http {{ access_log off; {temp_paths} {directives} server {{ listen 80; root .; }} }}"
    );
    std::fs::write(directory.join("nginx.conf"), config)?;
    spawn(netns, directory, &format!("nginx -e stderr -p {} -c nginx.conf", directory.display()))
}
