//! The weft CNI plugin: what a container runtime runs to attach a container to
//! the network, and to detach it. One process per call, no runtime; one thread, and beside it
//! another that works ahead of an ADD (`verbs/ahead.rs`).

mod agent;
mod bare;
mod http;
mod net;
mod netns;
mod note;
mod verbs;

use std::ffi::OsStr;
use std::io::{self, Read, Write};
use std::path::Path;
use std::time::Instant;

// For the fuzz targets.
#[doc(hidden)]
pub use http::{HttpError, Response, parse, segment};
#[doc(hidden)]
pub use net::view;

use verbs::{Begun, loopback};
use weft_proto::cni::{CniError, Command, Conf, Env, SpecVersion, code};

/// A GC list of ten thousand attachments is about 1 MiB.
const MAX_INPUT: u64 = 16 << 20;

const SUCCESS: u8 = 0;
const FAILURE: u8 = 1;
/// What a Rust program ends with after a panic.
const PANICKED: u8 = 101;

/// The whole program, from its arguments (its own name first) to its exit code. Before the call
/// comes what the Rust runtime would have seen to: the standard streams are open, a reader that
/// is gone is an error and no signal, and a panic ends here.
pub fn run(arguments: &[&OsStr]) -> u8 {
    if bare::prepare().is_err() {
        return FAILURE;
    }
    std::panic::catch_unwind(|| answer(arguments)).unwrap_or(PANICKED)
}

/// Reads the call from the environment and standard input, does it, answers on
/// standard output (CNI spec, section 2). The exit code.
fn answer(arguments: &[&OsStr]) -> u8 {
    let start = Instant::now();
    let get = |name: &str| std::env::var(name).ok();
    // A person who tries the plugin by hand has no standard input to give.
    let word = arguments.get(1).copied().and_then(OsStr::to_str);
    if get("CNI_COMMAND").is_none()
        && word.is_some_and(|word| word.trim_start_matches('-') == "version")
    {
        return print(&format!("weft CNI plugin {}\n", env!("CARGO_PKG_VERSION")), SUCCESS);
    }
    let env = Env::read(get);
    let as_loopback = called_as(arguments, loopback::NAME);
    // The slowest step of an ADD needs no configuration: it is begun before there is one.
    let begun = match &env {
        Ok(env) if env.command == Command::Add && !as_loopback => Some(Begun::new(env)),
        _ => None,
    };
    let mut input = Vec::new();
    let read = io::stdin().lock().take(MAX_INPUT + 1).read_to_end(&mut input);
    let result = match read {
        Err(error) => Err(CniError::new(code::IO, format!("cannot read standard input: {error}"))),
        Ok(length) if length as u64 > MAX_INPUT => Err(CniError::new(
            code::DECODE,
            format!("standard input is longer than {MAX_INPUT} bytes"),
        )),
        Ok(_) => env.and_then(|env| call(&env, as_loopback, begun, &input, &get, start)),
    };
    match result {
        Ok(text) => print(&text, SUCCESS),
        Err(error) => {
            let version = Conf::version_text(&input)
                .unwrap_or_else(|| SpecVersion::LATEST.as_str().to_owned());
            // On standard output alone: runtimes log that, and standard error beside it.
            print(&format!("{}\n", error.to_json(&version)), FAILURE)
        }
    }
}

fn print(text: &str, code: u8) -> u8 {
    let mut out = io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Ok(()) => code,
        // Whoever called is gone and would not know what was attached.
        Err(_) => FAILURE,
    }
}

fn call(
    env: &Env,
    as_loopback: bool,
    begun: Option<Begun>,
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
        if as_loopback { loopback::run(env, &conf) } else { verbs::run(env, &conf, get, begun) };
    // For an agent that may not load its fast path. If this fails, the agent asks again.
    let _ = weft_netlink::bpf::serve(&agent::run_dir(&conf));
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

/// One program can be several plugins, by the name of its file.
fn called_as(arguments: &[&OsStr], name: &str) -> bool {
    let own = arguments.first().map(Path::new);
    own.and_then(Path::file_name).is_some_and(|file| file == name)
}

/// A log that cannot be written must not stop a pod.
fn log(path: &str, line: &str) {
    let file = std::fs::OpenOptions::new().append(true).create(true).open(path);
    let since_epoch = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    let seconds = since_epoch.map_or(0.0, |d| d.as_secs_f64());
    if let Err(error) =
        file.and_then(|mut f| f.write_all(format!("{seconds:.3} {line}").as_bytes()))
    {
        let _ = writeln!(io::stderr(), "weft: cannot write {path}: {error}");
    }
}
