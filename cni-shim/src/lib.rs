//! The weft CNI plugin, which a container runtime executes to attach a container to the network or
//! detach it. Each call is one process without an async runtime. It is single-threaded, except for
//! a helper thread that starts the slow steps of an ADD early (`verbs/early_setup.rs`).
//!
//! The same binary is podman's netavark plugin.

mod agent;
mod http;
mod net;
mod netavark;
mod netns;
mod private_file;
mod release_marker;
mod startup;
mod verbs;

use std::ffi::OsStr;
use std::io::{self, Read, Write};
use std::path::Path;
use std::time::Instant;

// For the fuzz targets.
#[doc(hidden)]
pub use http::{HttpError, Response, encode_segment, parse};
#[doc(hidden)]
pub use netavark::fuzz_netavark;

// For the Docker driver.
pub use net::{HostVeths, PeerLocation};
pub use release_marker::write as write_release_marker;

use verbs::{EarlySetup, loopback};
use weft_proto::cni::{CniError, Command, Conf, Env, SpecVersion, code};

/// Maximum size of the CNI configuration on standard input. A GC call that lists ten thousand
/// attachments has about 1 MiB.
const MAX_STDIN_BYTES: u64 = 16 << 20;

const SUCCESS: u8 = 0;
const FAILURE: u8 = 1;
/// Exit code of a Rust program after a panic.
const PANIC_EXIT_CODE: u8 = 101;

/// Runs the plugin with these arguments (`argv[0]` first) and returns the exit code. Also does what
/// the Rust runtime would: it makes sure that the standard streams are open, ignores `SIGPIPE`, and
/// catches panics.
pub fn run(arguments: &[&OsStr]) -> u8 {
    if startup::prepare().is_err() {
        return FAILURE;
    }
    std::panic::catch_unwind(|| handle_call(arguments)).unwrap_or(PANIC_EXIT_CODE)
}

/// Reads the call from the environment and standard input, executes it, and writes the result to
/// standard output (CNI spec, section 2). Returns the exit code.
fn handle_call(arguments: &[&OsStr]) -> u8 {
    let start = Instant::now();
    let get = |name: &str| std::env::var(name).ok();
    // A user who runs the plugin manually provides no standard input.
    let argument = arguments.get(1).copied().and_then(OsStr::to_str);
    if let Some(argument) = argument.filter(|_| get("CNI_COMMAND").is_none()) {
        if argument.trim_start_matches('-') == "version" {
            return print(&format!("weft CNI plugin {}\n", env!("CARGO_PKG_VERSION")), SUCCESS);
        }
        if let Some(verb) = netavark::Verb::parse(argument) {
            let netns = arguments.get(2).copied().and_then(OsStr::to_str).unwrap_or_default();
            return match netavark::run(verb, netns, &get) {
                Ok(text) => print(&text, SUCCESS),
                Err(error) => print(&netavark::error_text(&error), FAILURE),
            };
        }
    }
    let env = Env::read(get);
    let as_loopback = is_called_as(arguments, loopback::NAME);
    // The slowest step of an ADD needs no configuration, so start it before that is read.
    let early = match &env {
        Ok(env) if env.command == Command::Add && !as_loopback => Some(EarlySetup::new(env)),
        _ => None,
    };
    let mut input = Vec::new();
    let result = read_input(&mut input)
        .and(env)
        .and_then(|env| dispatch(&env, as_loopback, early, &input, &get, start));
    match result {
        Ok(text) => print(&text, SUCCESS),
        Err(error) => {
            let version = Conf::version_text(&input)
                .unwrap_or_else(|| SpecVersion::LATEST.as_str().to_owned());
            // Print only to standard output. Runtimes log both streams, so the error would appear
            // twice.
            print(&format!("{}\n", error.to_json(&version)), FAILURE)
        }
    }
}

fn read_input(input: &mut Vec<u8>) -> Result<(), CniError> {
    match io::stdin().lock().take(MAX_STDIN_BYTES + 1).read_to_end(input) {
        Err(error) => Err(CniError::new(code::IO, format!("cannot read standard input: {error}"))),
        Ok(length) if length as u64 > MAX_STDIN_BYTES => Err(CniError::new(
            code::DECODE,
            format!("standard input is longer than {MAX_STDIN_BYTES} bytes"),
        )),
        Ok(_) => Ok(()),
    }
}

/// Reports a problem that does not make the call fail.
fn warn(text: &str) {
    let _ = writeln!(io::stderr(), "weft: {text}");
}

fn print(text: &str, code: u8) -> u8 {
    let mut out = io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Ok(()) => code,
        // The caller is gone and would not know what was attached.
        Err(_) => FAILURE,
    }
}

fn dispatch(
    env: &Env,
    as_loopback: bool,
    early: Option<EarlySetup>,
    input: &[u8],
    get: &dyn Fn(&str) -> Option<String>,
    start: Instant,
) -> Result<String, CniError> {
    if env.command == Command::Version {
        return Ok(verbs::version(input));
    }
    let conf = match env.command {
        Command::Del => Conf::parse_for_del(input)?,
        _ => Conf::parse(input)?,
    };
    let result =
        if as_loopback { loopback::run(env, &conf) } else { verbs::run(env, &conf, get, early) };
    // Load the fast path for an agent that is not permitted to. If this fails, the agent requests
    // it again.
    let _ = weft_bpf::delegation::serve(&agent::run_dir(&conf));
    if let Some(path) = &conf.log_file {
        let outcome = match &result {
            Ok(_) => "ok".to_owned(),
            Err(error) => format!("error {}: {error}", error.code),
        };
        log(
            path,
            &format!("{} {} {:?} {outcome}\n", env.command.as_str(), env.key, start.elapsed()),
        );
    }
    result
}

/// Returns true if the binary was invoked as `name`. One binary serves as several plugins.
fn is_called_as(arguments: &[&OsStr], name: &str) -> bool {
    let own = arguments.first().map(Path::new);
    own.and_then(Path::file_name).is_some_and(|file| file == name)
}

/// Appends a line to the log file. A failure must not prevent the pod from starting.
fn log(path: &str, line: &str) {
    let file = std::fs::OpenOptions::new().append(true).create(true).open(path);
    let since_epoch = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    let seconds = since_epoch.map_or(0.0, |d| d.as_secs_f64());
    if let Err(error) =
        file.and_then(|mut f| f.write_all(format!("{seconds:.3} {line}").as_bytes()))
    {
        warn(&format!("cannot write {path}: {error}"));
    }
}
