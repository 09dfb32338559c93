//! Each CNI verb of the plugin, for every supported version of the specification.

use std::time::Instant;

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use weft_lab::netns::Netns;
use weft_lab::pods::{CniCall, CniOutput, Shim};
use weft_lab::topology::PodPlan;
use weft_proto::api::{Health, Reason};
use weft_proto::names::MAX_ADD_DURATION;
use weft_tests::cluster::READY_TIMEOUT;
use weft_tests::conditions::{wait_condition, wait_no_condition, wait_status};
use weft_tests::{Cluster, Result, wait_until};

const VERSIONS: [&str; 4] = ["0.3.1", "0.4.0", "1.0.0", "1.1.0"];

/// Calls the plugin with the `CNI_ARGS` of a Kubernetes pod.
pub(crate) fn call(
    shim: &Shim,
    verb: &str,
    pod: &PodPlan,
    ifname: &str,
    conf: Value,
) -> Result<CniOutput> {
    shim.call(&CniCall {
        verb,
        container_id: &pod.container_id,
        ifname,
        netns: Some(Netns::named(&pod.netns).path()),
        args: "IgnoreUnknown=1;K8S_POD_NAMESPACE=default;K8S_POD_NAME=web;SOMETHING=else",
        conf,
    })
}

fn check_result_fields(result: &Value, version: &str, ifname: &str, sandbox: &str) -> Result {
    ensure!(result["cniVersion"] == version, "the result has the version of the request");
    let interfaces = result["interfaces"].as_array().context("interfaces")?;
    let ips = result["ips"].as_array().context("ips")?;
    ensure!(!ips.is_empty(), "the result has no address");
    for ip in ips {
        let at = ip["interface"].as_u64().context("ips[].interface")? as usize;
        let interface = interfaces.get(at).context("ips[].interface points at an interface")?;
        ensure!(interface["name"] == ifname, "the interface must be the pod's: {interface}");
        ensure!(interface["sandbox"] == sandbox, "the sandbox must be CNI_NETNS: {interface}");
        ensure!(
            interface["mac"].as_str().is_some_and(|mac| mac.len() == 17),
            "the interface has no MAC address"
        );
        ensure!(ip["address"].as_str().is_some_and(|a| a.contains('/')), "CIDR: {ip}");
        let old = version.starts_with("0.");
        ensure!(ip.get("version").is_some() == old, "ips[].version is for versions before 1.0");
        let mtu = interface.get("mtu").is_some();
        ensure!(!mtu || version == "1.1.0", "interfaces[].mtu was introduced in 1.1.0");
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
        check_result_fields(&first.json, version, "eth0", sandbox)
            .with_context(|| first.json.to_string())?;
        let second = call(&shim, "ADD", &pod, "net1", conf.clone())?.ok("ADD of net1")?;
        check_result_fields(&second.json, version, "net1", sandbox)?;
        let added = Instant::now();
        ensure!(first.addresses() != second.addresses(), "each interface has its own address");

        if version != "0.3.1" {
            let mut check = conf.clone();
            check["prevResult"] = first.json.clone();
            call(&shim, "CHECK", &pod, "eth0", check.clone())?.ok("CHECK")?;
            Netns::named(&pod.netns).exec(&["ip", "addr", "flush", "dev", "eth0"])?;
            let broken = call(&shim, "CHECK", &pod, "eth0", check)?;
            ensure!(broken.exit != Some(0), "CHECK must detect the missing address");
            ensure!(broken.code().is_some(), "the failed CHECK has no error code: {}", broken.json);
        }
        if version == "1.1.0" {
            wait_status(&shim)?;
            // A GC for another network, whose containers are all gone.
            let mut other = conf.clone();
            other["name"] = json!("other");
            other["cni.dev/valid-attachments"] = json!([]);
            call(&shim, "GC", &pod, "", other)?.ok("GC of another network")?;
            node.wait_clean(before + 2, 2)?;
            let mut gc = conf.clone();
            gc["cni.dev/valid-attachments"] =
                json!([{"containerID": pod.container_id, "ifname": "eth0"}]);
            call(&shim, "GC", &pod, "", gc.clone())?
                .ok("GC while the unlisted interface exists")?;
            node.wait_clean(before + 2, 2)?;
            Netns::named(&pod.netns).exec(&["ip", "link", "del", "net1"])?;
            // This looks like the moment between the agent's response to an ADD and the creation of
            // the interface.
            call(&shim, "GC", &pod, "", gc.clone())?
                .ok("GC while the ADD may still be in progress")?;
            node.wait_clean(before + 2, 1)?;
            wait_until("the ADD to be too old to be in progress", MAX_ADD_DURATION * 2, || {
                Ok(added.elapsed() > MAX_ADD_DURATION)
            })?;
            call(&shim, "GC", &pod, "", gc)?.ok("GC after the unlisted interface is gone")?;
            node.wait_clean(before + 1, 1)?;
        }
        for ifname in ["eth0", "net1", "net1"] {
            let answer = call(&shim, "DEL", &pod, ifname, conf.clone())?.ok("DEL")?;
            ensure!(answer.json.is_null(), "DEL prints nothing");
        }
    }
    node.wait_clean(before, 0).map(drop)
}

/// libcni versions, each with the newest specification that it supports and whether it knows the
/// `cniVersions` key. In order, they are used by containerd 1.5 and Multus 3, and by containerd
/// 1.7, 2.0 and 2.1.
const LIBCNI_VERSIONS: [(&str, &str, bool); 4] = [
    ("0.8.1", "0.4.0", false),
    ("1.1.2", "1.0.0", false),
    ("1.2.2", "1.1.0", true),
    ("1.3.0", "1.1.0", true),
];

/// Returns the specification version with which libcni calls the plugins of a conflist.
fn select_version(list: &Value, newest: &str, knows_versions: bool) -> Result<String> {
    let fallback = list["cniVersion"].as_str().context("cniVersion")?;
    let others = list["cniVersions"].as_array().filter(|_| knows_versions).into_iter().flatten();
    let supported =
        others.filter_map(Value::as_str).chain([fallback]).filter(|version| *version <= newest);
    Ok(supported.max().with_context(|| format!("{fallback} is newer than {newest}"))?.to_owned())
}

/// Converts a cached result to `version`, as libcni does after the conflist's version has changed.
fn convert_result(result: &Value, version: &str) -> Value {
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
fn every_libcni_version_can_use_the_installed_conflist() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let node = cluster.node(1);
    let (shim, before) = (node.shim(), node.status()?.ipam.leases);
    let path = node.spec().conf_dir().join("10-weft.conflist");
    wait_until("the agent's conflist", READY_TIMEOUT, || Ok(path.is_file()))?;
    let list: Value = serde_json::from_slice(&std::fs::read(path)?)?;
    let conf = |version: &str, result: Option<&Value>| {
        let mut conf = list["plugins"][0].clone();
        conf["name"] = list["name"].clone();
        conf["cniVersion"] = json!(version);
        if let Some(result) = result {
            conf["prevResult"] = convert_result(result, version);
        }
        conf
    };
    for (library, newest, knows_versions) in LIBCNI_VERSIONS {
        let version = select_version(&list, newest, knows_versions)?;
        println!("libcni {library}: {version}");
        ensure!(!knows_versions || version == "1.1.0", "libcni {library} would not call STATUS");
        let pod = node.sandbox()?;
        let path = Netns::named(&pod.netns).path();
        let response = call(&shim, "VERSION", &pod, "eth0", json!({"cniVersion": newest}))?;
        let supported = response.ok("VERSION")?.json["supportedVersions"].to_string();
        ensure!(supported.contains(&version), "{supported}");
        let added = call(&shim, "ADD", &pod, "eth0", conf(&version, None))?.ok("ADD")?.json;
        check_result_fields(&added, &version, "eth0", path.to_str().context("path")?)?;
        // The previous release's conflist had version 1.0.0, so this covers upgrade and rollback.
        for version in [version.as_str(), "1.0.0", "0.4.0"] {
            call(&shim, "CHECK", &pod, "eth0", conf(version, Some(&added)))?.ok("CHECK")?;
        }
        let other = if version == "0.4.0" { "1.0.0" } else { "0.4.0" };
        call(&shim, "DEL", &pod, "eth0", conf(other, Some(&added)))?.ok("DEL")?;
    }
    node.wait_clean(before, 0).map(drop)
}

/// containerd sends no DEL if it was restarted during the ADD, or if a plugin chained after weft
/// fails both ADD and DEL. It then retries with a new sandbox.
#[test]
fn a_new_sandbox_of_a_pod_needs_no_del_of_the_previous_one() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let node = cluster.node(1);
    let (shim, before) = (node.shim(), node.status()?.ipam.leases);
    let mut conf = shim.conf("1.0.0");
    conf["runtimeConfig"] = json!({
        "portMappings": [{"hostPort": 8080, "containerPort": 80, "protocol": "tcp"}],
    });
    let add = || -> Result<PodPlan> {
        let pod = node.sandbox()?;
        let answer = shim.call(&CniCall {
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
    // An agent that has just started cannot tell which of two sandboxes is older.
    wait_until("the agent to be up for 5 s", READY_TIMEOUT, || {
        Ok(node.status()?.node.uptime_s >= 5)
    })?;
    for _ in 0..3 {
        Netns::named(&add()?.netns).delete()?;
        // The pod holds one address, regardless of the number of retries.
        node.wait_clean(before + 1, 0)?;
    }
    // A leftover namespace, such as one that containerd has lost track of, does not block the ADD.
    add()?;
    add()?;
    node.wait_clean(before + 2, 2).map(drop)
}

/// CRI-O sends such a GC at startup if it knows the pods under another network name, as with
/// Multus.
#[test]
fn gc_without_valid_attachments_disconnects_no_pod() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let node = cluster.node(1);
    let pods = [node.add_pod()?, node.add_pod()?];
    let leases = node.status()?.ipam.leases;
    for empty in [json!(null), json!([])] {
        let mut conf = node.shim().conf("1.1.0");
        conf["cni.dev/valid-attachments"] = empty;
        call(&node.shim(), "GC", &pods[0].plan, "", conf)?.ok("GC")?;
        node.wait_clean(leases, 2)?;
        cluster.assert_reachable(&pods)?;
    }
    Ok(())
}

#[test]
fn a_conflist_that_takes_precedence_is_reported() -> Result {
    let mut cluster = Cluster::builder().nodes(1).stopped().start()?;
    let other = cluster.node(1).spec().conf_dir().join("10-weave.conflist");
    std::fs::create_dir_all(cluster.node(1).spec().conf_dir())?;
    std::fs::write(&other, r#"{"name":"weave","plugins":[{"type":"weave-net"}]}"#)?;
    cluster.node_mut(1).start()?;
    let node = cluster.node(1);
    let condition = wait_condition(node, &Reason::CniNotFirst)?;
    ensure!(
        condition.health == Health::Broken,
        "new pods would use the other plugin: {condition:?}"
    );
    ensure!(condition.message.contains(other.to_str().context("a path")?), "{condition:?}");
    // The command in the hint fixes the problem.
    let command = condition.hint.split('`').nth(1).context("a command")?;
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
    let mut missing_netns = pod.clone();
    missing_netns.netns += "-that-is-not-there";
    for (what, code, answer) in [
        ("an unknown version", Some(1), call(&shim, "ADD", &pod, "eth0", future)?),
        ("an unknown verb", Some(4), call(&shim, "FROB", &pod, "eth0", conf.clone())?),
        ("no interface name", Some(4), call(&shim, "ADD", &pod, "", conf.clone())?),
        ("a bad interface name", None, call(&shim, "ADD", &pod, "eth0/../x", conf.clone())?),
        (
            "input that is not a configuration",
            None,
            call(&shim, "ADD", &pod, "eth0", json!([1, 2]))?,
        ),
        (
            "a nonexistent namespace",
            None,
            call(&shim, "ADD", &missing_netns, "eth0", conf.clone())?,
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
    ensure!(answer.code() == Some(11), "expected code 11 (try again later) without an agent");
    let status = call(&shim, "STATUS", &pod, "", shim.conf("1.1.0"))?;
    ensure!(matches!(status.code(), Some(50 | 51)), "STATUS: {:?}", status.code());
    ensure!(status.elapsed < answer.elapsed, "STATUS must not wait for the agent as ADD does");
    Ok(())
}

#[test]
fn status_succeeds_during_an_agent_restart() -> Result {
    let mut cluster = Cluster::builder().nodes(1).start()?;
    let (shim, pod) = (cluster.node(1).shim(), cluster.node(1).sandbox()?);
    let status = || call(&shim, "STATUS", &pod, "", shim.conf("1.1.0"));
    wait_status(&shim)?;
    cluster.node_mut(1).kill9()?;
    status()?.ok("STATUS without the agent")?;
    cluster.node_mut(1).start()?;
    let mut failure = None;
    wait_until("the agent to be ready", READY_TIMEOUT, || {
        failure = status()?.ok("STATUS while the agent starts").err();
        Ok(failure.is_some() || cluster.node(1).agent()?.readiness()?.ready)
    })?;
    failure.map_or(Ok(()), Err)
}
