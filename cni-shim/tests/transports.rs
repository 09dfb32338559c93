//! Tests for how the plugin connects to the agent, and how it handles unusual standard streams.

#![allow(clippy::unwrap_used, reason = "helpers of tests")]

mod rig;

use std::io::{ErrorKind, Read, Write};
use std::net::TcpListener;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use nix::sched::{CloneFlags, setns};
use nix::sys::socket::{Backlog, listen};
use nix::unistd::{Uid, setfsuid};
use rig::{Node, TOKEN, eventually};
use serde_json::json;
use weft_proto::names::{READY_FILE, SOCKET_FILE, TOKEN_FILE};

/// Responds "ready" to one request on the Unix socket, and returns the request. The client may have
/// timed out by then.
fn respond_once(listener: &UnixListener) -> String {
    let (mut stream, _) = listener.accept().unwrap();
    let mut bytes = Vec::new();
    while !bytes.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        if stream.read_exact(&mut byte).is_err() {
            break;
        }
        bytes.extend(byte);
    }
    let body = json!({"ready": true, "connectivity": true}).to_string();
    let _ = write!(stream, "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    String::from_utf8(bytes).unwrap()
}

/// Opens connections that are never accepted, until the accept queue is full.
fn fill_accept_queue(path: &Path) -> Vec<UnixStream> {
    use nix::sys::socket::{AddressFamily, SockFlag, SockType, UnixAddr, connect, socket};
    use std::os::fd::AsRawFd;
    let address = UnixAddr::new(path).unwrap();
    let mut queue = Vec::new();
    loop {
        let flags = SockFlag::SOCK_NONBLOCK;
        let one = socket(AddressFamily::Unix, SockType::Stream, flags, None).unwrap();
        match connect(one.as_raw_fd(), &address) {
            Ok(()) => queue.push(UnixStream::from(one)),
            Err(error) => {
                assert_eq!(std::io::Error::from(error).kind(), ErrorKind::WouldBlock);
                return queue;
            }
        }
    }
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn tcp_is_used_only_if_there_is_no_socket_file() {
    let node = Node::new();
    // Over TCP the agent reports that it is not ready, which shows which listener responded.
    node.state().ready = Some(json!({"ready": false, "connectivity": true, "reasons": ["TCP"]}));
    assert_eq!(node.wait_status_error(50)["msg"], "TCP");
    let path = node.run_dir.join(SOCKET_FILE);
    let listener = UnixListener::bind(&path).unwrap();
    let mut seen = String::new();
    eventually("an answer in time", || {
        thread::scope(|scope| {
            let server = scope.spawn(|| respond_once(&listener));
            let ready = node.call("STATUS").output().status.success();
            seen = server.join().unwrap();
            ready
        })
    });
    assert!(seen.starts_with("GET /v1/ready HTTP/1.1\r\n"), "{seen}");
    assert!(seen.contains("Host: 127.0.0.1:6784\r\n"), "{seen}");
    // Otherwise STATUS would succeed without the agent.
    std::fs::remove_file(node.run_dir.join(READY_FILE)).unwrap();
    let seen = node.state().requests.len();
    let refused = |what: &str| {
        let error = node.call("STATUS").fails(50);
        assert!(
            error["msg"].as_str().unwrap().contains("agent.sock (connection refused)"),
            "{error}"
        );
        assert_eq!(node.state().requests.len(), seen, "{what}: any process may hold the TCP port");
    };
    // The default backlog is larger than the limit on open files.
    listen(&listener, Backlog::new(8).unwrap()).unwrap();
    let queue = fill_accept_queue(&path);
    assert!(!queue.is_empty());
    refused("nobody accepts");
    drop((listener, queue));
    assert!(path.exists());
    refused("the file of an agent that is gone");
    std::fs::remove_file(&path).unwrap();
    std::fs::write(&path, "no socket").unwrap();
    refused("no socket");
}

/// Runs `meanwhile` while a non-root user listens on the agent's port. Returns what that listener
/// received.
fn with_unprivileged_listener<T>(node: &Node, meanwhile: impl FnOnce() -> T) -> (String, T) {
    let namespace = std::fs::File::open(format!("/run/netns/{}", node.namespace)).unwrap();
    let (bound, is_bound) = std::sync::mpsc::channel();
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let impostor = scope.spawn(|| {
            setns(namespace, CloneFlags::CLONE_NEWNET).unwrap();
            // This affects only the current thread, and determines the owner of new sockets.
            setfsuid(Uid::from_raw(65534));
            let listener = TcpListener::bind("127.0.0.1:6784").unwrap();
            listener.set_nonblocking(true).unwrap();
            bound.send(()).unwrap();
            let mut received = Vec::new();
            while !stop.load(Ordering::Relaxed) {
                match listener.accept() {
                    Ok((mut stream, _)) => {
                        stream.set_nonblocking(false).unwrap();
                        let _ = stream.read_to_end(&mut received);
                    }
                    Err(_) => thread::sleep(Duration::from_micros(200)),
                }
            }
            received
        });
        is_bound.recv().unwrap();
        let done = meanwhile();
        stop.store(true, Ordering::Relaxed);
        (String::from_utf8(impostor.join().unwrap()).unwrap(), done)
    })
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn an_unprivileged_listener_on_the_agents_port_receives_nothing() {
    let mut node = Node::new();
    let pod = node.pod();
    node.add("a", &pod).ok();
    node.stop_agent();
    let (received, outputs) = with_unprivileged_listener(&node, || {
        (node.add("b", &pod).output(), node.del("a").output())
    });
    assert_eq!(received, "");
    let error = String::from_utf8(outputs.0.stdout).unwrap();
    assert!(error.contains("\"code\":11") && error.contains("uid 65534"), "{error}");
    assert!(outputs.1.status.success());
}

/// As after a reboot, which clears the run directory.
#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn the_request_is_retried_until_the_token_exists() {
    let mut node = Node::new();
    let pod = node.pod();
    let (token, aside) = (node.run_dir.join(TOKEN_FILE), node.run_dir.join("aside"));
    std::fs::rename(&token, &aside).unwrap();
    let call = node.add("a", &pod).start();
    eventually("a request without a token", || !node.state().requests.is_empty());
    assert!(!node.state().headers.contains(TOKEN));
    std::fs::rename(&aside, &token).unwrap();
    let output = call.wait_with_output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
}

#[test]
fn a_closed_stdout_pipe_causes_an_error_instead_of_sigpipe() {
    let mut child = Command::new(env!("CARGO_BIN_EXE_weft"))
        .env_clear()
        .env("CNI_COMMAND", "VERSION")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    drop(child.stdout.take());
    child.stdin.take().unwrap().write_all(br#"{"cniVersion": "1.1.0"}"#).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(1));
}

#[test]
fn closed_standard_streams_are_replaced_with_dev_null() {
    let weft = env!("CARGO_BIN_EXE_weft");
    let run = |streams: &str| {
        let script = format!("exec {weft} {streams}");
        Command::new("sh").args(["-c", &script]).env("CNI_COMMAND", "VERSION").output().unwrap()
    };
    // A closed standard input reads as empty, like `/dev/null`.
    let output = run("<&-");
    assert!(output.status.success());
    assert!(String::from_utf8(output.stdout).unwrap().contains("supportedVersions"));
    assert!(run(">&- <&- 2>&-").status.success());
}
