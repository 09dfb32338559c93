//! The plugin verb by verb, for every supported version of the specification.

use std::time::Instant;

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use weft_lab::netns::Netns;
use weft_lab::pods::{Answer, Call, Shim};
use weft_lab::topology::PodPlan;
use weft_proto::api::{Health, Reason};
use weft_proto::names::ADD_OVER;
use weft_tests::cluster::READY;
use weft_tests::conditions::{wait_condition, wait_no_condition, wait_status};
use weft_tests::{Cluster, Result, wait_until};

const VERSIONS: [&str; 4] = ["0.3.1", "0.4.0", "1.0.0", "1.1.0"];

/// A call as for a pod of Kubernetes.
pub(crate) fn call(
    shim: &Shim,
    verb: &str,
    pod: &PodPlan,
    ifname: &str,
    conf: Value,
) -> Result<Answer> {
    shim.call(&Call {
        verb,
        container_id: &pod.container_id,
        ifname,
        netns: Some(Netns::named(&pod.netns).path()),
        args: "IgnoreUnknown=1;K8S_POD_NAMESPACE=default;K8S_POD_NAME=web;SOMETHING=else",
        conf,
    })
}

fn has_fields(result: &Value, version: &str, ifname: &str, sandbox: &str) -> Result {
    ensure!(result["cniVersion"] == version, "the result has the version of the request");
    let interfaces = result["interfaces"].as_array().context("interfaces")?;
    let ips = result["ips"].as_array().context("ips")?;
    ensure!(!ips.is_empty(), "an address");
    for ip in ips {
        let at = ip["interface"].as_u64().context("ips[].interface")? as usize;
        let interface = interfaces.get(at).context("ips[].interface points at an interface")?;
        ensure!(interface["name"] == ifname, "it is the pod's: {interface}");
        ensure!(interface["sandbox"] == sandbox, "its sandbox is CNI_NETNS: {interface}");
        ensure!(interface["mac"].as_str().is_some_and(|mac| mac.len() == 17), "it has a MAC");
        ensure!(ip["address"].as_str().is_some_and(|a| a.contains('/')), "CIDR: {ip}");
        let old = version.starts_with("0.");
        ensure!(ip.get("version").is_some() == old, "ips[].version is for versions before 1.0");
        let mtu = interface.get("mtu").is_some();
        ensure!(!mtu || version == "1.1.0", "interfaces[].mtu came with 1.1.0");
    }
    Ok(())
}

#[test]
fn every_verb_of_every_version() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let node = cluster.node(1);
    let shim = node.shim();
    let before = node.status()?.ipam.leases;
    for version in VERSIONS {
        let pod = node.sandbox()?;
        let conf = shim.conf(version);
        let path = Netns::named(&pod.netns).path();
        let sandbox = path.to_str().context("path")?;

        let answer = call(&shim, "VERSION", &pod, "eth0", json!({"cniVersion": version}))?;
        let answer = answer.ok("VERSION")?;
        let known = answer.json["supportedVersions"].as_array().context("supportedVersions")?;
        ensure!(VERSIONS.iter().all(|v| known.contains(&json!(v))), "{known:?}");

        let first = call(&shim, "ADD", &pod, "eth0", conf.clone())?.ok("ADD")?;
        has_fields(&first.json, version, "eth0", sandbox)
            .with_context(|| first.json.to_string())?;
        let second = call(&shim, "ADD", &pod, "net1", conf.clone())?.ok("ADD of net1")?;
        has_fields(&second.json, version, "net1", sandbox)?;
        let added = Instant::now();
        ensure!(first.addresses() != second.addresses(), "each interface has its own address");

        if version != "0.3.1" {
            let mut check = conf.clone();
            check["prevResult"] = first.json.clone();
            call(&shim, "CHECK", &pod, "eth0", check.clone())?.ok("CHECK")?;
            Netns::named(&pod.netns).exec(&["ip", "addr", "flush", "dev", "eth0"])?;
            let broken = call(&shim, "CHECK", &pod, "eth0", check)?;
            ensure!(broken.exit != Some(0), "CHECK misses the address");
            ensure!(broken.code().is_some(), "and says so with a code: {}", broken.json);
        }
        if version == "1.1.0" {
            wait_status(&shim)?;
            // The list of another network, whose containers are all gone.
            let mut other = conf.clone();
            other["name"] = json!("other");
            other["cni.dev/valid-attachments"] = json!([]);
            call(&shim, "GC", &pod, "", other)?.ok("GC of another network")?;
            node.wait_clean(before + 2, 2)?;
            let mut gc = conf.clone();
            gc["cni.dev/valid-attachments"] =
                json!([{"containerID": pod.container_id, "ifname": "eth0"}]);
            call(&shim, "GC", &pod, "", gc.clone())?.ok("GC, what is not listed lives")?;
            node.wait_clean(before + 2, 2)?;
            Netns::named(&pod.netns).exec(&["ip", "link", "del", "net1"])?;
            // As between the agent's answer to an ADD and the interface.
            call(&shim, "GC", &pod, "", gc.clone())?.ok("GC, what may be about to come")?;
            node.wait_clean(before + 2, 1)?;
            wait_until("an ADD that is over", ADD_OVER * 2, || Ok(added.elapsed() > ADD_OVER))?;
            call(&shim, "GC", &pod, "", gc)?.ok("GC, what is not listed is gone")?;
            node.wait_clean(before + 1, 1)?;
        }
        for ifname in ["eth0", "net1", "net1"] {
            let answer = call(&shim, "DEL", &pod, ifname, conf.clone())?.ok("DEL")?;
            ensure!(answer.json.is_null(), "DEL prints nothing");
        }
    }
    node.wait_clean(before, 0).map(drop)
}

/// Versions of libcni, the newest of the specification that each speaks, and whether it knows the
/// key `cniVersions`. They are those of containerd 1.5 and Multus 3, of containerd 1.7, 2.0 and 2.1.
const LIBRARIES: [(&str, &str, bool); 4] = [
    ("0.8.1", "0.4.0", false),
    ("1.1.2", "1.0.0", false),
    ("1.2.2", "1.1.0", true),
    ("1.3.0", "1.1.0", true),
];

/// The version that a library calls the plugins of a list with.
fn chosen(list: &Value, newest: &str, knows_all: bool) -> Result<String> {
    let one = list["cniVersion"].as_str().context("cniVersion")?;
    let others = list["cniVersions"].as_array().filter(|_| knows_all).into_iter().flatten();
    let spoken = others.filter_map(Value::as_str).chain([one]).filter(|version| *version <= newest);
    Ok(spoken.max().with_context(|| format!("{one} is newer than {newest}"))?.to_owned())
}

/// A result as libraries convert it that they have kept since the list had another version.
fn converted(result: &Value, version: &str) -> Value {
    let mut result = result.clone();
    result["cniVersion"] = json!(version);
    for ip in result["ips"].as_array_mut().into_iter().flatten() {
        let family = if ip["address"].to_string().contains(':') { "6" } else { "4" };
        match ip.as_object_mut() {
            Some(ip) if version.starts_with("0.") => {
                drop(ip.insert("version".into(), json!(family)));
            }
            Some(ip) => drop(ip.remove("version")),
            None => {}
        }
    }
    result
}

#[test]
fn every_library_can_use_the_installed_list() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let node = cluster.node(1);
    let (shim, before) = (node.shim(), node.status()?.ipam.leases);
    let path = node.spec().conf_dir().join("10-weft.conflist");
    wait_until("the agent's conflist", READY, || Ok(path.is_file()))?;
    let list: Value = serde_json::from_slice(&std::fs::read(path)?)?;
    let conf = |version: &str, result: Option<&Value>| {
        let mut conf = list["plugins"][0].clone();
        conf["name"] = list["name"].clone();
        conf["cniVersion"] = json!(version);
        if let Some(result) = result {
            conf["prevResult"] = converted(result, version);
        }
        conf
    };
    for (library, newest, knows_all) in LIBRARIES {
        let version = chosen(&list, newest, knows_all)?;
        println!("libcni {library}: {version}");
        ensure!(!knows_all || version == "1.1.0", "libcni {library} does not ask for STATUS");
        let pod = node.sandbox()?;
        let path = Netns::named(&pod.netns).path();
        let asked = call(&shim, "VERSION", &pod, "eth0", json!({"cniVersion": newest}))?;
        let spoken = asked.ok("VERSION")?.json["supportedVersions"].to_string();
        ensure!(spoken.contains(&version), "{spoken}");
        let added = call(&shim, "ADD", &pod, "eth0", conf(&version, None))?.ok("ADD")?.json;
        has_fields(&added, &version, "eth0", path.to_str().context("path")?)?;
        // The list of the version before said 1.0.0: an upgrade, and the way back.
        for version in [version.as_str(), "1.0.0", "0.4.0"] {
            call(&shim, "CHECK", &pod, "eth0", conf(version, Some(&added)))?.ok("CHECK")?;
        }
        let other = if version == "0.4.0" { "1.0.0" } else { "0.4.0" };
        call(&shim, "DEL", &pod, "eth0", conf(other, Some(&added)))?.ok("DEL")?;
    }
    node.wait_clean(before, 0).map(drop)
}

/// containerd sends none if it was restarted over the ADD, or if a plugin that is chained after
/// weft fails at ADD and at DEL. It tries again with another sandbox.
#[test]
fn a_new_sandbox_of_a_pod_needs_no_del_of_the_one_before() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let node = cluster.node(1);
    let (shim, before) = (node.shim(), node.status()?.ipam.leases);
    let mut conf = shim.conf("1.0.0");
    conf["runtimeConfig"] = json!({
        "portMappings": [{"hostPort": 8080, "containerPort": 80, "protocol": "tcp"}],
    });
    let add = || -> Result<PodPlan> {
        let pod = node.sandbox()?;
        let answer = shim.call(&Call {
            verb: "ADD",
            container_id: &pod.container_id,
            ifname: "eth0",
            netns: Some(Netns::named(&pod.netns).path()),
            args: "IgnoreUnknown=1;K8S_POD_NAMESPACE=default;K8S_POD_NAME=web;K8S_POD_UID=u-1",
            conf: conf.clone(),
        })?;
        answer.ok("ADD")?;
        Ok(pod)
    };
    // Just started, an agent does not know which of two sandboxes is the older one.
    wait_until("an agent that is up for a while", READY, || Ok(node.status()?.node.uptime_s >= 5))?;
    for _ in 0..3 {
        Netns::named(&add()?.netns).delete()?;
        // One address, however often it is tried.
        node.wait_clean(before + 1, 0)?;
    }
    // Nor is it in the way that a namespace stays, as when containerd forgets it.
    add()?;
    add()?;
    node.wait_clean(before + 2, 2).map(drop)
}

/// So CRI-O does when it starts, if it knows the pods under another network, as with Multus.
#[test]
fn gc_without_a_list_cuts_nobody_off() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let node = cluster.node(1);
    let pods = [node.add_pod()?, node.add_pod()?];
    let leases = node.status()?.ipam.leases;
    for nothing in [json!(null), json!([])] {
        let mut conf = node.shim().conf("1.1.0");
        conf["cni.dev/valid-attachments"] = nothing;
        call(&node.shim(), "GC", &pods[0].plan, "", conf)?.ok("GC")?;
        node.wait_clean(leases, 2)?;
        cluster.assert_reachable(&pods)?;
    }
    Ok(())
}

#[test]
fn a_configuration_that_comes_first_is_named() -> Result {
    let mut cluster = Cluster::builder().nodes(1).stopped().start()?;
    let other = cluster.node(1).spec().conf_dir().join("10-weave.conflist");
    std::fs::create_dir_all(cluster.node(1).spec().conf_dir())?;
    std::fs::write(&other, r#"{"name":"weave","plugins":[{"type":"weave-net"}]}"#)?;
    cluster.node_mut(1).start()?;
    let node = cluster.node(1);
    let said = wait_condition(node, &Reason::CniNotFirst)?;
    ensure!(said.health == Health::Broken, "new pods go elsewhere: {said:?}");
    ensure!(said.message.contains(other.to_str().context("a path")?), "{said:?}");
    // The advice works.
    let command = said.hint.split("; then ").nth(1).context("a command")?;
    node.exec(&["sh", "-c", command])?;
    ensure!(!other.exists(), "{command}");
    wait_no_condition(node, &Reason::CniNotFirst)
}

#[test]
fn results_of_earlier_plugins_are_kept() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let node = cluster.node(1);
    let pod = node.sandbox()?;
    let mut conf = node.shim().conf("1.0.0");
    conf["prevResult"] = json!({
        "cniVersion": "1.0.0",
        "interfaces": [{"name": "lo", "sandbox": "/x"}],
        "ips": [{"address": "127.0.0.1/8", "interface": 0}],
        "dns": {"nameservers": ["10.0.0.53"]},
    });
    let answer = call(&node.shim(), "ADD", &pod, "eth0", conf)?.ok("ADD")?;
    let text = answer.json.to_string();
    ensure!(text.contains("127.0.0.1/8") && text.contains("10.0.0.53"), "{text}");
    ensure!(answer.addresses().len() == 2, "{text}");
    Ok(())
}

#[test]
fn errors_have_codes_and_change_nothing() -> Result {
    let mut cluster = Cluster::builder().nodes(1).start()?;
    let node = cluster.node(1);
    let shim = node.shim();
    let before = node.status()?.ipam.leases;
    let pod = node.sandbox()?;
    let conf = shim.conf("1.0.0");
    let mut future = conf.clone();
    future["cniVersion"] = json!("9.0.0");
    let mut nowhere = pod.clone();
    nowhere.netns += "-that-is-not-there";
    for (what, code, answer) in [
        ("a version nobody knows", Some(1), call(&shim, "ADD", &pod, "eth0", future)?),
        ("a verb nobody knows", Some(4), call(&shim, "FROB", &pod, "eth0", conf.clone())?),
        ("no interface name", Some(4), call(&shim, "ADD", &pod, "", conf.clone())?),
        ("a bad interface name", None, call(&shim, "ADD", &pod, "eth0/../x", conf.clone())?),
        ("input that is no configuration", None, call(&shim, "ADD", &pod, "eth0", json!([1, 2]))?),
        (
            "a namespace that is not there",
            None,
            call(&shim, "ADD", &nowhere, "eth0", conf.clone())?,
        ),
        ("an interface that exists", None, call(&shim, "ADD", &pod, "lo", conf.clone())?),
    ] {
        println!("{what}: exit {:?}, code {:?}: {}", answer.exit, answer.code(), answer.message());
        ensure!(answer.exit != Some(0), "{what} is accepted");
        ensure!(answer.code().is_some(), "{what} has no code: {answer:?}");
        ensure!(code.is_none() || answer.code() == code, "{what}: {:?}", answer.code());
    }
    node.wait_clean(before, 0)?;

    cluster.node_mut(1).kill9()?;
    let answer = call(&shim, "ADD", &pod, "eth0", conf)?;
    println!("no agent: code {:?}: {}", answer.code(), answer.message());
    ensure!(answer.code() == Some(11), "without its agent: try again later");
    let status = call(&shim, "STATUS", &pod, "", shim.conf("1.1.0"))?;
    ensure!(matches!(status.code(), Some(50 | 51)), "STATUS: {:?}", status.code());
    ensure!(status.took < answer.took, "it does not wait for the agent, as ADD does");
    Ok(())
}

#[test]
fn a_restart_of_the_agent_is_no_outage_for_status() -> Result {
    let mut cluster = Cluster::builder().nodes(1).start()?;
    let (shim, pod) = (cluster.node(1).shim(), cluster.node(1).sandbox()?);
    let status = || call(&shim, "STATUS", &pod, "", shim.conf("1.1.0"));
    wait_status(&shim)?;
    cluster.node_mut(1).kill9()?;
    status()?.ok("STATUS without the agent")?;
    cluster.node_mut(1).start()?;
    let mut refused = None;
    wait_until("the agent to be ready", READY, || {
        refused = status()?.ok("STATUS while it starts").err();
        Ok(refused.is_some() || cluster.node(1).agent()?.readiness()?.ready)
    })?;
    refused.map_or(Ok(()), Err)
}
