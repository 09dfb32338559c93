//! A takeover and the runtime's CNI directories: k3s, Multus, chained plugins and leftover files.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use weft_lab::netns::Netns;
use weft_lab::pods::{CniCall, Shim};
use weft_proto::api::Reason;
use weft_tests::conditions::{wait_condition, wait_healthy};
use weft_tests::previous_cni::{OldPod, PreviousCni};
use weft_tests::{Cluster, Node, Result, WAIT_TIMEOUT, wait_until};

use crate::takeover_obstacles::{
    finish, follow_hint, notes, obstacles, set_env, take_over, undo, unmigrated_node,
};

const FLANNEL_CONFLIST: &str = "10-flannel.conflist";
const MULTUS_CONF: &str = "00-multus.conf";
const WEFT_CONFLIST: &str = "10-weft.conflist";

fn read_json(path: &Path) -> Result<Value> {
    Ok(serde_json::from_slice(&fs::read(path)?)?)
}

fn file_names(dir: &Path) -> Result<Vec<String>> {
    let names =
        fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
    let mut names: Vec<String> = names.collect::<Result<_>>()?;
    names.sort_unstable();
    Ok(names)
}

/// Reads the file that a runtime would use.
fn first_conflist(dir: &Path) -> Result<Value> {
    let name = file_names(dir)?.into_iter().find(|name| name.ends_with(".conflist"));
    read_json(&dir.join(name.context("no configuration")?))
}

fn plugin_types(conflist: &Value) -> Vec<&str> {
    let plugins = conflist["plugins"].as_array().into_iter().flatten();
    plugins.filter_map(|plugin| plugin["type"].as_str()).collect()
}

fn append_plugins(file: &Path, plugins: &[Value]) -> Result {
    let mut conflist = read_json(file)?;
    conflist["plugins"].as_array_mut().context("no plugins")?.extend_from_slice(plugins);
    Ok(fs::write(file, conflist.to_string())?)
}

/// Starts a pod as a runtime does, with the plugins in `bin_dir`, and pings `peer` from it.
fn start_pod(node: &Node, conflist: &Value, bin_dir: &Path, peer: &OldPod) -> Result<Netns> {
    let sandbox = node.sandbox()?;
    let netns = Netns::named(&sandbox.netns);
    let mut result = Value::Null;
    for plugin in conflist["plugins"].as_array().context("no plugins")? {
        let mut conf = plugin.clone();
        conf["name"] = conflist["name"].clone();
        conf["cniVersion"] = conflist["cniVersion"].clone();
        if !result.is_null() {
            conf["prevResult"] = result;
        }
        let exe = bin_dir.join(plugin["type"].as_str().context("no type")?);
        let call = CniCall {
            verb: "ADD",
            container_id: &sandbox.container_id,
            ifname: "eth0",
            netns: Some(netns.path()),
            args: "",
            conf,
        };
        result = Shim { exe, ..node.shim() }.call(&call)?.ok("ADD")?.json;
    }
    wait_until("the new pod to reach an old one", WAIT_TIMEOUT, || {
        netns.exec(&["ping", "-c1", "-W1", &peer.address.to_string()]).map(|_| true)
    })?;
    Ok(netns)
}

/// Moves flannel's files to separate directories, as on k3s. Returns the configuration directory
/// and the binary directory.
fn move_to_k3s_directories(cluster: &Cluster) -> Result<(PathBuf, PathBuf)> {
    let spec = cluster.node(1).spec();
    let (conf_dir, bin_dir) = (spec.directory.join("k3s-net.d"), spec.exec_dir.join("k3s-bin"));
    fs::rename(spec.conf_dir(), &conf_dir)?;
    fs::create_dir_all(&bin_dir)?;
    fs::create_dir_all(spec.bin_dir())?;
    symlink("/not/mounted/in/the/agent", bin_dir.join("flannel"))?;
    append_plugins(
        &conf_dir.join(FLANNEL_CONFLIST),
        &[json!({"type": "bandwidth", "capabilities": {"bandwidth": true}})],
    )?;
    Ok((conf_dir, bin_dir))
}

fn set_old_directories(cluster: &mut Cluster, conf_dir: &Path, bin_dir: &Path) {
    set_env(cluster, "OLD_CNI_CONF_DIR", &conf_dir.to_string_lossy());
    set_env(cluster, "OLD_CNI_BIN_DIR", &bin_dir.to_string_lossy());
}

#[test]
fn pods_start_before_and_after_k3s_switches_its_directories() -> Result {
    let (mut cluster, old) = unmigrated_node(PreviousCni::Flannel)?;
    let (k3s_conf, k3s_bin) = move_to_k3s_directories(&cluster)?;
    let policy_chains = "for c in ROUTER-FORWARD POD-FW-A NWPLCY-A NWPLCY-COMMON ROUTER-SERVICES; do \
         iptables-nft -N KUBE-$c; done && iptables-nft -A FORWARD -j KUBE-ROUTER-FORWARD && \
         iptables-nft -A KUBE-ROUTER-FORWARD -d 10.244.1.11 -j KUBE-POD-FW-A && \
         iptables-nft -A KUBE-POD-FW-A -j KUBE-NWPLCY-A && iptables-nft -A KUBE-POD-FW-A -j REJECT && \
         iptables-nft -A KUBE-NWPLCY-A -j KUBE-NWPLCY-COMMON";
    cluster.node(1).exec(&["sh", "-c", policy_chains])?;
    let output = obstacles(cluster.node(1))?;
    ensure!(output.contains("cni.k3sFlannel=true") && output.contains("CNI_CONF_DIR"), "{output}");
    set_old_directories(&mut cluster, &k3s_conf, &k3s_bin);
    assert_eq!(obstacles(cluster.node(1))?, "");
    take_over(&mut cluster)?;
    let node = cluster.node(1);
    assert_eq!(plugin_types(&first_conflist(&k3s_conf)?), ["weft"]);
    start_pod(node, &first_conflist(&k3s_conf)?, &k3s_bin, &old.pods[0])?;

    // k3s restarts with --flannel-backend=none, and containerd falls back to the default directories.
    let (conf_dir, bin_dir) = (node.spec().conf_dir(), node.spec().bin_dir());
    ensure!(bin_dir.join("loopback").exists());
    start_pod(node, &first_conflist(&conf_dir)?, &bin_dir, &old.pods[0])?;
    finish(&mut cluster)?;
    let node = cluster.node(1);
    assert_eq!(
        [file_names(&k3s_conf)?, file_names(&conf_dir)?],
        [[WEFT_CONFLIST], [WEFT_CONFLIST]]
    );
    let rules = node.exec(&["iptables-nft", "-S"])?;
    assert_eq!(
        rules.lines().filter(|rule| rule.contains("KUBE-")).collect::<Vec<_>>(),
        ["-N KUBE-ROUTER-SERVICES"]
    );
    start_pod(node, &first_conflist(&conf_dir)?, &bin_dir, &old.pods[1])?;
    wait_healthy([node])
}

#[test]
fn missing_plugins_on_k3s_are_obstacles_and_undo_restores_both_directories() -> Result {
    let (mut cluster, _old) = unmigrated_node(PreviousCni::Flannel)?;
    let (k3s_conf, k3s_bin) = move_to_k3s_directories(&cluster)?;
    set_old_directories(&mut cluster, &k3s_conf, &k3s_bin.join("unused"));
    let output = obstacles(cluster.node(1))?;
    ensure!(output.contains("set cni.oldBinDir"), "{output}");
    set_old_directories(&mut cluster, &k3s_conf, &k3s_bin);
    append_plugins(&k3s_conf.join(FLANNEL_CONFLIST), &[json!({"type": "istio-cni"})])?;
    fs::write(k3s_bin.join("istio-cni"), "")?;
    follow_hint(cluster.node(1), &obstacles(cluster.node(1))?)?;
    let before = read_json(&k3s_conf.join(FLANNEL_CONFLIST))?;
    take_over(&mut cluster)?;
    let conf_dir = cluster.node(1).spec().conf_dir();
    for dir in [&k3s_conf, &conf_dir] {
        assert_eq!(plugin_types(&first_conflist(dir)?), ["weft", "istio-cni"]);
    }
    undo(&mut cluster)?;
    assert_eq!(file_names(&k3s_conf)?, [FLANNEL_CONFLIST]);
    assert_eq!(read_json(&k3s_conf.join(FLANNEL_CONFLIST))?, before);
    ensure!(file_names(&conf_dir)?.is_empty());
    Ok(())
}

#[test]
fn chained_plugins_run_for_new_pods_until_the_operator_removes_them() -> Result {
    let (mut cluster, old) = unmigrated_node(PreviousCni::Flannel)?;
    let spec = cluster.node(1).spec().clone();
    let (dir, bin_dir) = (spec.conf_dir(), spec.bin_dir());
    let tuning = json!({"type": "tuning", "sysctl": {"net.core.somaxconn": "9000"}});
    append_plugins(&dir.join(FLANNEL_CONFLIST), &[tuning, json!({"type": "linkerd-cni"})])?;
    let note = notes(cluster.node(1))?;
    ensure!(note.contains("keeps these chained CNI plugins: tuning, linkerd-cni"), "{note}");
    ensure!(note.contains("restart the DaemonSet that installs linkerd-cni:"), "{note}");
    take_over(&mut cluster)?;
    let mut conflist = first_conflist(&dir)?;
    assert_eq!(plugin_types(&conflist), ["weft", "tuning", "linkerd-cni"]);
    conflist["plugins"].as_array_mut().context("no plugins")?.pop();
    fs::write(dir.join(WEFT_CONFLIST), conflist.to_string())?;
    finish(&mut cluster)?;
    let conflist = first_conflist(&dir)?;
    assert_eq!(plugin_types(&conflist), ["weft", "tuning"]);
    symlink("/usr/lib/cni/tuning", bin_dir.join("tuning"))?;
    let pod = start_pod(cluster.node(1), &conflist, &bin_dir, &old.pods[0])?;
    assert_eq!(pod.exec(&["sysctl", "-n", "net.core.somaxconn"])?.trim(), "9000");
    Ok(())
}

fn thin_multus(dir: &Path) -> Result<Value> {
    let delegate = read_json(&dir.join(FLANNEL_CONFLIST))?;
    Ok(json!({"cniVersion": "0.3.1", "name": "multus", "type": "multus", "delegates": [delegate]}))
}

fn thick_multus(file: &str) -> Value {
    let path = format!("/host/etc/cni/net.d/{file}");
    json!({"cniVersion": "0.3.1", "name": "multus", "type": "multus-shim", "clusterNetwork": path})
}

#[test]
fn the_thin_multus_delegates_to_weft_until_undo() -> Result {
    let (mut cluster, old) = unmigrated_node(PreviousCni::Flannel)?;
    let dir = cluster.node(1).spec().conf_dir();
    let before = thin_multus(&dir)?;
    fs::write(dir.join(MULTUS_CONF), before.to_string())?;
    ensure!(notes(cluster.node(1))?.contains("Multus stays"));
    take_over(&mut cluster)?;
    let (node, multus) = (cluster.node(1), read_json(&dir.join(MULTUS_CONF))?);
    assert_eq!(plugin_types(&multus["delegates"][0]), ["weft"]);
    start_pod(node, &multus["delegates"][0], &node.spec().bin_dir(), &old.pods[0])?;
    undo(&mut cluster)?;
    assert_eq!(file_names(&dir)?, [MULTUS_CONF, FLANNEL_CONFLIST]);
    assert_eq!(read_json(&dir.join(MULTUS_CONF))?, before);
    Ok(())
}

#[test]
fn the_thick_multus_names_a_file_that_outlives_the_takeover() -> Result {
    let (mut cluster, _old) = unmigrated_node(PreviousCni::Flannel)?;
    let dir = cluster.node(1).spec().conf_dir();
    fs::write(dir.join(MULTUS_CONF), thick_multus(FLANNEL_CONFLIST).to_string())?;
    take_over(&mut cluster)?;
    assert_eq!(read_json(&dir.join(MULTUS_CONF))?, thick_multus(WEFT_CONFLIST));
    // Multus restarts and chooses the first file.
    fs::write(dir.join(MULTUS_CONF), thick_multus("00-weft.conflist").to_string())?;
    finish(&mut cluster)?;
    assert_eq!(file_names(&dir)?, [MULTUS_CONF, WEFT_CONFLIST]);
    assert_eq!(read_json(&dir.join(MULTUS_CONF))?, thick_multus(WEFT_CONFLIST));

    fs::write(dir.join(MULTUS_CONF), thick_multus(FLANNEL_CONFLIST).to_string())?;
    cluster.node_mut(1).restart()?;
    let condition = wait_condition(cluster.node(1), &Reason::CniNotFirst)?;
    ensure!(
        format!("{condition:?}").contains("makes Multus delegate to a network other than weft"),
        "{condition:?}"
    );
    Ok(())
}

#[test]
fn a_multus_that_weft_cannot_keep_is_an_obstacle() -> Result {
    let (cluster, _old) = unmigrated_node(PreviousCni::Flannel)?;
    let (node, dir) = (cluster.node(1), cluster.node(1).spec().conf_dir());
    let with = |key: &str, value: Value| {
        let mut conf = thin_multus(&dir)?;
        conf[key] = value;
        anyhow::Ok(conf)
    };
    let own_chain = json!([{"plugins": [{"type": "flannel"}, {"type": "sbr"}]}]);
    for (name, conf, expected) in [
        (MULTUS_CONF, with("clusterNetwork", json!("cbr0"))?, "set its clusterNetwork"),
        (
            MULTUS_CONF,
            with("readinessindicatorfile", json!("/run/flannel/subnet.env"))?,
            "Multus waits",
        ),
        (MULTUS_CONF, with("delegates", own_chain)?, "other chained plugins"),
        ("05-multus.conf", thin_multus(&dir)?, "bypass Multus"),
    ] {
        fs::write(dir.join(name), conf.to_string())?;
        let output = obstacles(node)?;
        ensure!(output.contains(expected), "{conf}: {output}");
        fs::remove_file(dir.join(name))?;
    }
    fs::write(dir.join(MULTUS_CONF), thin_multus(&dir)?.to_string())?;
    fs::rename(dir.join(FLANNEL_CONFLIST), dir.join("10-flannel.conflist.old"))?;
    let output = obstacles(node)?;
    ensure!(output.contains("Multus may have renamed"), "{output}");
    Ok(())
}

#[test]
fn a_leftover_file_that_would_come_first_is_an_obstacle() -> Result {
    let (cluster, _old) = unmigrated_node(PreviousCni::Flannel)?;
    let (node, dir) = (cluster.node(1), cluster.node(1).spec().conf_dir());
    fs::write(dir.join("87-podman.conflist"), r#"{"plugins": [{"type": "bridge"}]}"#)?;
    assert_eq!(obstacles(node)?, "");
    fs::write(dir.join("10-weave.conflist"), r#"{"plugins": [{"type": "weave-net"}]}"#)?;
    follow_hint(node, &obstacles(node)?)?;
    assert_eq!(obstacles(node)?, "");
    Ok(())
}
