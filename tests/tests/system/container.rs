//! The agent in a container with exactly the privileges of `deploy/daemonset.yaml`.

use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::Value;
use weft_image::{Binary, Image, Labels};
use weft_lab::http;
use weft_lab::pods::Shim;
use weft_proto::api::{Reason, Status};
use weft_tests::pinger::Pinger;
use weft_tests::podman::Podman;
use weft_tests::{Cluster, Node, Pod, Result, binaries, wait_until};

const CONTAINER_TIMEOUT: Duration = Duration::from_secs(30);
const IMAGE: &str = "localhost/weft:test";
const CLEANUP_MANIFEST: &str = "deploy/cleanup/daemonset.yaml";

/// Translates the security context and the mounts of a manifest's container into podman arguments.
fn podman_arguments(path: &str, node: &Node) -> Result<Vec<String>> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path);
    let documents: Vec<Value> = serde_saphyr::from_multiple(&std::fs::read_to_string(path)?)?;
    let set = documents.iter().find(|d| d["kind"] == "DaemonSet").context("no DaemonSet")?;
    let pod = &set["spec"]["template"]["spec"];
    let (container, context) = (&pod["containers"][0], &pod["containers"][0]["securityContext"]);
    ensure!(pod["hostNetwork"] == true && context["readOnlyRootFilesystem"] == true);
    ensure!(context["allowPrivilegeEscalation"] == false && context["privileged"].is_null());
    let mut out = vec!["--read-only".to_owned(), "--security-opt=no-new-privileges".to_owned()];
    out.push("--read-only-tmpfs=false".to_owned());
    for (what, flag) in [("drop", "--cap-drop"), ("add", "--cap-add")] {
        for name in context["capabilities"][what].as_array().into_iter().flatten() {
            out.push(format!("{flag}={}", name.as_str().unwrap_or_default()));
        }
    }
    for mount in container["volumeMounts"].as_array().into_iter().flatten() {
        let mount_path = mount["mountPath"].as_str().unwrap_or_default();
        let host_path = match mount_path {
            "/var/lib/weft" => node.spec().state_dir(),
            "/run/weft" => node.spec().run_dir(),
            "/opt/cni/bin" => node.spec().bin_dir(),
            "/etc/cni/net.d" => node.spec().conf_dir(),
            "/var/lib/cni" => node.spec().directory.join("cni"),
            "/host/proc/sys/net" => PathBuf::from("/proc/sys/net"),
            other => anyhow::bail!("unexpected mount path {other}"),
        };
        if mount_path != "/host/proc/sys/net" {
            std::fs::create_dir_all(&host_path)?;
        }
        out.push(format!("--volume={}:{mount_path}", host_path.display()));
    }
    Ok(out)
}

/// Builds an image for another architecture, whose binary is only an ELF header.
fn foreign_arch_image(labels: &Labels) -> Result<Image> {
    let mut bytes = b"\x7fELF\x02\x01".to_vec();
    bytes.resize(64, 0);
    bytes[18] = if cfg!(target_arch = "aarch64") { 62 } else { 183 };
    Image::build(&[Binary { name: "agent".to_owned(), bytes }], labels)
}

/// Sets up podman on a node and loads an image built from the binaries under test.
fn load_image(node: &Node) -> Result<Podman> {
    let podman = Podman::new(node)?;
    let program = |name: &str, path: PathBuf| -> Result<Binary> {
        Ok(Binary { name: name.to_owned(), bytes: std::fs::read(path)? })
    };
    let labels = Labels {
        reference: IMAGE.to_owned(),
        version: "test".to_owned(),
        created: 0,
        revision: None,
    };
    let programs = [program("agent", binaries::agent()?)?, program("weft", binaries::shim()?)?];
    let images = [foreign_arch_image(&labels)?, Image::build(&programs, &labels)?];
    let [_, image] = &images;
    for (name, bytes) in [
        ("both.tar", weft_image::oci(&images)?),
        ("oci.tar", weft_image::oci(std::slice::from_ref(image))?),
        ("docker.tar", weft_image::docker(image)?),
    ] {
        let path = node.spec().directory.join(name);
        std::fs::write(&path, bytes)?;
        let output = podman.run(&["load", "-i", &path.display().to_string()])?;
        ensure!(output.contains(IMAGE), "{name}: {output}");
        let id = podman.run(&["image", "inspect", "--format", "{{.ID}}", IMAGE])?;
        ensure!(image.id().ends_with(&id), "{name}: {id} is for another architecture");
        std::fs::remove_file(path)?;
    }
    Ok(podman)
}

fn run_container(
    podman: &Podman,
    node: &Node,
    manifest: &str,
    name: &str,
    command: &[&str],
) -> Result {
    let mut arguments: Vec<String> =
        ["run", "-d", "--cgroups=disabled", "--network=host", "--name", name]
            .map(str::to_owned)
            .to_vec();
    // Machines without CAP_SYS_RESOURCE cannot raise limits to podman's defaults.
    arguments.extend(["--ulimit=nofile=1024:1024", "--ulimit=nproc=4096:4096"].map(str::to_owned));
    arguments.extend(podman_arguments(manifest, node)?);
    let spec = node.spec();
    for (name, value) in [
        ("NODE_NAME", spec.name.as_str()),
        ("KUBE_PEERS", &spec.peers),
        ("PASSWORD", "a key for tests only"),
    ] {
        arguments.push(format!("--env={name}={value}"));
    }
    arguments.push(IMAGE.to_owned());
    arguments.extend(command.iter().map(|word| (*word).to_owned()));
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    podman.run(&arguments).map(drop)
}

fn start_agent(podman: &Podman, node: &Node) -> Result {
    run_container(podman, node, "deploy/daemonset.yaml", "weft", &[])
}

fn get(node: &Node, path: &str) -> Result<http::Response> {
    let address = node.spec().http();
    node.netns().run(|| http::request(address, "GET", path, None, b""))?
}

fn status_code(node: &Node) -> Result<u16> {
    Ok(get(node, "/status")?.code)
}

fn wait_ready(podman: &Podman, node: &Node) -> Result {
    wait_until(&format!("readiness of {}", node.plan.name), CONTAINER_TIMEOUT, || {
        Ok(status_code(node)? == 200)
    })
    .with_context(|| podman.logs("weft").unwrap_or_default())
    .map(drop)
}

/// Attaches a pod with the plugin that the container has installed.
fn attach(node: &Node) -> Result<Pod> {
    let exe = node.spec().bin_dir().join("weft");
    wait_until("the configuration", CONTAINER_TIMEOUT, || {
        Ok(node.spec().conf_dir().join("10-weft.conflist").is_file() && exe.is_file())
    })?;
    Pod::attach(Shim { exe, ..node.shim() }, node.sandbox()?)
}

#[test]
fn the_privileges_of_the_manifest_are_sufficient() -> Result {
    let cluster = Cluster::builder().nodes(2).stopped().start()?;
    let nodes = [cluster.node(1), cluster.node(2)];
    let runtimes = [load_image(nodes[0])?, load_image(nodes[1])?];
    let output = runtimes[0].run(&[
        "run",
        "--rm",
        "--cgroups=disabled",
        "--network=host",
        "--ulimit=nofile=1024:1024",
        "--ulimit=nproc=4096:4096",
        IMAGE,
        "--version",
    ])?;
    ensure!(output.contains(env!("CARGO_PKG_VERSION")), "{output}");
    for (podman, node) in runtimes.iter().zip(nodes) {
        // This is the ownership that results when root unpacks a tarball of CNI plugins.
        for directory in [node.spec().bin_dir(), node.spec().conf_dir()] {
            std::fs::create_dir_all(&directory)?;
            chown(&directory, Some(1001), Some(1001))?;
        }
        start_agent(podman, node)?;
    }
    for (podman, node) in runtimes.iter().zip(nodes) {
        wait_ready(podman, node)?;
        // The agent sets this sysctl through the second mount of `/proc/sys/net`.
        let forwarding = node.exec(&["cat", "/proc/sys/net/ipv4/ip_forward"])?;
        ensure!(forwarding.trim() == "1", "forwarding is off on {}", node.plan.name);
        let mut log = String::new();
        wait_until("the agent's log", CONTAINER_TIMEOUT, || {
            log = podman.logs("weft")?;
            Ok(log.contains("agent is up"))
        })?;
        ensure!(!log.contains("rejected changes"), "{log}");
    }
    let (here, there) = (attach(nodes[0])?, attach(nodes[1])?);
    here.wait_ping(there.address(), CONTAINER_TIMEOUT)?;
    there.wait_ping(here.address(), CONTAINER_TIMEOUT)?;

    // Simulate a rolling update: a new container with the same directories.
    let pinger = Pinger::start(&here, there.address(), Duration::from_millis(5))?;
    runtimes[0].remove("weft")?;
    start_agent(&runtimes[0], nodes[0])?;
    wait_ready(&runtimes[0], nodes[0])?;
    let updated = attach(nodes[0])?;
    updated.wait_ping(there.address(), CONTAINER_TIMEOUT)?;
    let tally = pinger.stop()?;
    println!("{} pings during the update, lost {:?}", tally.sent, tally.lost);
    ensure!(tally.lost.is_empty(), "lost {:?} of {}", tally.lost, tally.sent);

    // The agent exits when the host replaces a mounted directory, so that it gets a new container.
    let spec = nodes[0].spec();
    for (directory, is_renamed) in
        [(spec.bin_dir(), false), (spec.conf_dir(), true), (spec.run_dir(), false)]
    {
        if is_renamed {
            std::fs::rename(&directory, directory.with_extension("old"))?;
        } else {
            std::fs::remove_dir_all(&directory)?;
        }
        wait_until("the agent to exit", CONTAINER_TIMEOUT, || {
            Ok(runtimes[0].logs("weft")?.contains("the next container mounts the new one"))
        })?;
        ensure!(runtimes[0].run(&["wait", "weft"])? != "0");
        runtimes[0].remove("weft")?;
        start_agent(&runtimes[0], nodes[0])?;
        wait_ready(&runtimes[0], nodes[0])?;
        attach(nodes[0])?.wait_ping(there.address(), CONTAINER_TIMEOUT)?;
    }

    // An address from the `/ip` API would be lost with `RUN_DIR`, so the agent waits.
    let token = std::fs::read_to_string(spec.run_dir().join(weft_proto::names::TOKEN_FILE))?;
    let allocate = || http::request(spec.http(), "POST", "/ip/vm", Some(token.trim()), b"");
    ensure!(nodes[0].netns().run(allocate)??.code == 200);
    std::fs::remove_dir_all(spec.run_dir())?;
    wait_until("the RunDirRemoved condition", CONTAINER_TIMEOUT, || {
        let status: Status = get(nodes[0], "/v1/status")?.json()?;
        Ok(status.conditions.iter().any(|c| c.reason == Reason::RunDirRemoved))
    })?;
    ensure!(status_code(nodes[0])? == 503, "the agent still reports ready");
    runtimes[0].remove("weft")?;
    start_agent(&runtimes[0], nodes[0])?;
    wait_ready(&runtimes[0], nodes[0])?;
    let after = attach(nodes[0])?;
    after.wait_ping(there.address(), CONTAINER_TIMEOUT)?;

    // Cleanup refuses to run while the agent is running.
    let (podman, node) = (&runtimes[0], nodes[0]);
    run_container(podman, node, CLEANUP_MANIFEST, "early", &["cleanup"])?;
    ensure!(
        podman.run(&["wait", "early"])? != "0",
        "cleanup succeeded while the agent was running"
    );
    wait_until("cleanup to log the reason", CONTAINER_TIMEOUT, || {
        Ok(podman.logs("early")?.contains("an agent answers at"))
    })?;
    podman.remove("weft")?;
    run_container(podman, node, CLEANUP_MANIFEST, "cleanup", &["cleanup", "--stay"])?;
    wait_until("the node to be clean", CONTAINER_TIMEOUT, || {
        let links = node.exec(&["ip", "-o", "link"])?;
        let ours =
            |line: &str| line.split(": ").nth(1).is_some_and(|name| name.starts_with("weft"));
        let rules = node.exec(&["nft", "list", "tables"])?;
        Ok(!links.lines().any(ours) && !rules.contains("weft"))
    })
    .with_context(|| podman.logs("cleanup").unwrap_or_default())?;
    wait_until("the directories to be empty", CONTAINER_TIMEOUT, || {
        let spec = node.spec();
        for directory in [spec.state_dir(), spec.run_dir(), spec.conf_dir(), spec.bin_dir()] {
            for left in std::fs::read_dir(directory)? {
                let left = left?;
                // This file belongs to podman.
                if left.file_name() != "cni.lock" {
                    anyhow::bail!("{} is left", left.path().display());
                }
            }
        }
        Ok(true)
    })?;
    wait_until("cleanup to list what is left", CONTAINER_TIMEOUT, || {
        let output = podman.logs("cleanup")?;
        let pods = output.contains("left: pods that no longer have a network: lab/");
        Ok(pods && output.contains(&format!("agent rmpeer {}", node.plan.name)))
    })
    .with_context(|| podman.logs("cleanup").unwrap_or_default())?;
    // The container runs until it is stopped, and must then exit at once. That needs a signal
    // handler, because PID 1 of a container ignores signals that it does not handle.
    let running = podman.run(&["inspect", "cleanup", "--format", "{{.State.Running}}"])?;
    ensure!(running == "true", "{running}");
    podman.run(&["stop", "-t", "60", "cleanup"])?;
    let code = podman.run(&["inspect", "cleanup", "--format", "{{.State.ExitCode}}"])?;
    ensure!(code == "0", "cleanup exited with {code}");
    Ok(())
}
