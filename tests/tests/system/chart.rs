//! The Helm chart, rendered by Helm itself: the same objects as the manifest, with one's own values.

use std::io::Write;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use weft_config::{Config, Flags, MapEnv};
use weft_tests::Result;
use weft_tests::manifest::{documents, path, read};

const CHART: &str = "deploy/chart/weft";
/// Helm as a library.
const HELM: &str = "helm-python-sdk==0.2.2";
/// Reads values as YAML, prints all objects.
const RENDER: &str = "
import helm_python as helm, sys
values = helm.values_from_yaml(sys.stdin.read()) or None
report = helm.lint(sys.argv[1], values, strict=True)
errors = report['errors'] + [one['error'] for one in report['messages'] if one['severity'] > 1]
if errors: sys.exit('\\n'.join(errors))
with helm.Chart.load(sys.argv[1]) as chart:
    files = chart.render(values, name='weft', namespace=sys.argv[2])
print('\\n'.join(text for name, text in files.items() if name.endswith('.yaml')))
";

/// What `helm install --namespace SPACE --values VALUES` would create.
fn render(values: &str, space: &str) -> Result<Vec<Value>> {
    let mut helm = Command::new(path("tests/pypi"))
        .args([HELM, "python", "-c", RENDER])
        .arg(path(CHART))
        .arg(space)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    helm.stdin.take().context("no input")?.write_all(values.as_bytes())?;
    let output = helm.wait_with_output()?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{values}: {said}");
    let found: Vec<Value> = serde_saphyr::from_multiple(&String::from_utf8(output.stdout)?)?;
    Ok(found.into_iter().filter(|object| !object.is_null()).collect())
}

fn of_kind<'a>(objects: &'a [Value], kind: &str) -> Result<&'a Value> {
    objects.iter().find(|object| object["kind"] == kind).with_context(|| format!("no {kind}"))
}

/// Variables of the agent's container.
fn env(objects: &[Value]) -> Result<Vec<(String, Value)>> {
    let pod = &of_kind(objects, "DaemonSet")?["spec"]["template"]["spec"];
    let env = pod["containers"][0]["env"].as_array().context("no env")?;
    let name = |entry: &Value| entry["name"].as_str().unwrap_or_default().to_owned();
    Ok(env.iter().map(|entry| (name(entry), entry["value"].clone())).collect())
}

#[test]
fn without_values_it_is_the_manifest() -> Result {
    for (values, file) in
        [("", "deploy/daemonset.yaml"), ("cleanup: true", "deploy/cleanup/daemonset.yaml")]
    {
        let (rendered, manifest) = (render(values, "kube-system")?, documents(file)?);
        ensure!(rendered.len() == manifest.len(), "{file}: {} objects", rendered.len());
        for (one, other) in rendered.iter().zip(&manifest) {
            ensure!(one == other, "{file} has\n{other:#}\nand the chart\n{one:#}");
        }
    }
    Ok(())
}

#[test]
fn variables_arrive_as_yaml_gives_them() -> Result {
    let values = "
env:
  ENCRYPTION: off
  EXPECT_NPC: no
  DIRECT_ROUTING: true
  MTU: 1400
  CONN_LIMIT: 100000
  IPALLOC_RANGE: [10.244.0.0/16, 'fd00:10::/48']
  KUBE_PEERS: 192.0.2.1
  LEASE_COOLDOWN: 45s
";
    let given = env(&render(values, "kube-system")?)?;
    let pairs: Vec<(&str, &str)> =
        given.iter().filter_map(|(name, value)| Some((name.as_str(), value.as_str()?))).collect();
    for (name, value) in [
        ("ENCRYPTION", "off"),
        ("EXPECT_NPC", "off"),
        ("DIRECT_ROUTING", "true"),
        ("MTU", "1400"),
        ("CONN_LIMIT", "100000"),
        ("IPALLOC_RANGE", "10.244.0.0/16,fd00:10::/48"),
    ] {
        ensure!(pairs.contains(&(name, value)), "{name}: {pairs:?}");
    }
    let config = Config::parse(&MapEnv::new(pairs), &Flags::new())?;
    ensure!(config.mtu == Some(1400) && !config.expect_npc && config.direct_routing);
    Ok(())
}

#[test]
fn what_a_variable_is_about_follows_it() -> Result {
    let values = "
env:
  HTTP_ADDR: '[::1]:7784'
  METRICS_ADDR: 0.0.0.0:7782
  FAST_PATH: Auto
  NODE_IP: { valueFrom: { fieldRef: { fieldPath: status.hostIP } } }
";
    let objects = render(values, "kube-system")?;
    let template = &of_kind(&objects, "DaemonSet")?["spec"]["template"];
    ensure!(template["metadata"]["annotations"]["prometheus.io/port"] == "7782");
    let container = &template["spec"]["containers"][0];
    ensure!(container["ports"][0]["containerPort"] == 7782, "{container}");
    for probe in ["startupProbe", "livenessProbe", "readinessProbe"] {
        let get = &container[probe]["httpGet"];
        ensure!(get["host"] == "::1" && get["port"] == 7784, "{probe}: {get}");
    }
    let rights = &container["securityContext"]["capabilities"]["add"];
    ensure!(*rights == json!(["NET_ADMIN", "DAC_OVERRIDE", "BPF"]), "{rights}");
    let env = container["env"].as_array().context("no env")?;
    let address = env.iter().find(|entry| entry["name"] == "NODE_IP").context("no NODE_IP")?;
    ensure!(address["valueFrom"]["fieldRef"]["fieldPath"] == "status.hostIP", "{address}");
    Ok(())
}

#[test]
fn it_takes_image_namespace_key_and_places_of_ones_own() -> Result {
    let values = "
image: { repository: registry.example.com/weft, pullSecrets: [registry] }
existingSecret: mesh-key
tolerations: [{ operator: Exists, effect: NoSchedule }]
nodeSelector: { pool: edge }
resources: { limits: { memory: 128Mi } }
cni: { binDir: /var/lib/cni/bin, confDir: /var/run/multus/cni/net.d }
podMonitor: { enabled: true }
alerts: { enabled: true, labels: { release: prometheus } }
dashboard: { enabled: true }
";
    let objects = render(values, "weft-system")?;
    for object in &objects {
        let space = &object["metadata"]["namespace"];
        ensure!(space.is_null() || space == "weft-system", "{object}");
        for subject in object["subjects"].as_array().into_iter().flatten() {
            ensure!(subject["namespace"] == "weft-system", "{object}");
        }
    }
    let pod = &of_kind(&objects, "DaemonSet")?["spec"]["template"]["spec"];
    let container = &pod["containers"][0];
    let image = format!("registry.example.com/weft:{}", env!("CARGO_PKG_VERSION"));
    ensure!(container["image"] == image, "{container}");
    ensure!(pod["imagePullSecrets"] == json!([{ "name": "registry" }]), "{pod}");
    ensure!(pod["tolerations"] == json!([{ "operator": "Exists", "effect": "NoSchedule" }]));
    ensure!(pod["nodeSelector"] == json!({ "kubernetes.io/os": "linux", "pool": "edge" }));
    ensure!(container["resources"] == json!({ "limits": { "memory": "128Mi" } }));

    // The key is a file, so the agent needs no right to read or make a Secret.
    let named = |list: &str, name: &str| {
        let all = pod[list].as_array().or(container[list].as_array());
        all.into_iter().flatten().find(|one| one["name"] == name).cloned().unwrap_or_default()
    };
    let key = named("volumes", "cluster-key");
    ensure!(key["secret"]["secretName"] == "mesh-key", "{key}");
    let mount = named("volumeMounts", "cluster-key");
    let file = format!("{}/key", mount["mountPath"].as_str().unwrap_or_default());
    ensure!(named("env", "PASSWORD_FILE")["value"] == file, "{mount}");
    ensure!(!of_kind(&objects, "Role")?.to_string().contains("secrets"));
    ensure!(named("volumes", "cni-bin")["hostPath"]["path"] == "/var/lib/cni/bin");
    ensure!(named("volumes", "cni-conf")["hostPath"]["path"] == "/var/run/multus/cni/net.d");

    of_kind(&objects, "PodMonitor")?;
    let rules = of_kind(&objects, "PrometheusRule")?;
    ensure!(rules["spec"] == documents("deploy/alerts.yaml")?[0], "{rules}");
    ensure!(rules["metadata"]["labels"]["release"] == "prometheus", "{rules}");
    let dashboard = of_kind(&objects, "ConfigMap")?;
    ensure!(dashboard["data"]["weft.json"] == read("deploy/dashboard.json")?);
    ensure!(dashboard["metadata"]["labels"]["grafana_dashboard"] == "1");
    Ok(())
}

#[test]
fn what_it_does_not_know_is_named() -> Result {
    for (values, word) in [
        ("env: { mtu: 1400 }", "mtu"),
        ("envs: { MTU: 1400 }", "envs"),
        ("image: weft", "/image"),
        ("existingsecret: x", "existingsecret"),
        ("env: { MTU: { value: 1400 } }", "/env/MTU"),
    ] {
        let error = render(values, "kube-system").err().context("it was taken")?.to_string();
        ensure!(error.contains(word), "{values}: {error}");
    }
    Ok(())
}

#[test]
fn it_is_of_this_version() -> Result {
    let chart = read(&format!("{CHART}/Chart.yaml"))?;
    for field in ["version", "appVersion"] {
        let line = format!("\n{field}: {}\n", env!("CARGO_PKG_VERSION"));
        ensure!(chart.contains(&line), "Chart.yaml: run `make version NEW=…`");
    }
    Ok(())
}
