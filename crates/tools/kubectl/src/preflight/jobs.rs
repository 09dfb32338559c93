//! Temporary pods in which `preflight` runs before weft is installed.
//!
//! Each pod belongs to a Job with a deadline, so Kubernetes deletes it even if the plugin is killed.

use std::io::Write;
use std::process::Stdio;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, ensure};

use crate::agents::{AgentPod, PodState, parse_rows};
use crate::kubectl::{Kubectl, read_output, spawn};
use crate::warn;

const RUN_LABEL: &str = "weft.io/preflight";
const START_TIMEOUT: Duration = Duration::from_secs(120);
const START_POLL_INTERVAL: Duration = Duration::from_millis(500);
const JOB_DEADLINE: Duration = Duration::from_secs(300);
const POD_ROW: &str = concat!(
    "{.metadata.name}|{.spec.nodeName}|{.status.phase}|",
    "{.status.reason}{.status.containerStatuses[0].state.waiting.reason}",
);
/// A container's waiting reasons after which the plugin stops waiting for it to start.
const FINAL_REASONS: [&str; 3] = ["ImagePullBackOff", "InvalidImageName", "ErrImageNeverPull"];
/// The host directories that the checks read, with their defaults. All but the first are only
/// needed for a migration.
const DIRECTORIES: [(&str, Option<&str>); 5] = [
    ("CNI_CONF_DIR", Some("/etc/cni/net.d")),
    ("CNI_BIN_DIR", Some("/opt/cni/bin")),
    ("CNI_CACHE_DIR", Some("/var/lib/cni")),
    ("OLD_CNI_CONF_DIR", None),
    ("OLD_CNI_BIN_DIR", None),
];
/// The cluster's CA certificate, which Kubernetes publishes in every namespace.
const CA_VOLUME: &str = r#"{"name":"ca","configMap":{"name":"kube-root-ca.crt","optional":true}}"#;
const CA_MOUNT: &str =
    r#"{"name":"ca","mountPath":"/var/run/secrets/kubernetes.io/serviceaccount","readOnly":true}"#;

/// What the user's options determine in the temporary pods.
pub(super) struct PodTemplate<'a> {
    image: &'a str,
    pull_secret: Option<&'a str>,
    directories: Vec<&'a str>,
}

impl<'a> PodTemplate<'a> {
    pub(super) fn new(
        image: &'a str,
        pull_secret: Option<&'a str>,
        settings: &'a [(String, String)],
    ) -> Result<Self> {
        let directories = host_directories(settings);
        for text in directories.iter().chain([&image]).chain(&pull_secret) {
            // The manifest quotes these with `{:?}`, which yields JSON only for printable ASCII.
            let is_plain = text.chars().all(|c| c.is_ascii_graphic() || c == ' ');
            ensure!(is_plain, "{text:?} contains a character that is not supported");
        }
        Ok(Self { image, pull_secret, directories })
    }
}

/// The Jobs on a group of nodes. They are deleted when this is dropped.
pub(super) struct Jobs<'a> {
    kubectl: &'a Kubectl,
    namespace: &'a str,
    run_id: String,
}

impl<'a> Jobs<'a> {
    pub(super) fn create(
        kubectl: &'a Kubectl,
        namespace: &'a str,
        template: &PodTemplate<'_>,
        nodes: &[&str],
    ) -> Result<Self> {
        let run_id = format!("{:x}", SystemTime::UNIX_EPOCH.elapsed()?.as_micros());
        let items: Vec<_> =
            nodes.iter().map(|node| job_manifest(&run_id, node, template)).collect();
        let list = format!(r#"{{"apiVersion":"v1","kind":"List","items":[{}]}}"#, items.join(","));
        // Construct the guard first, so that `Drop` deletes the Jobs even if only some are created.
        let jobs = Self { kubectl, namespace, run_id };
        let mut create = kubectl.command(&["create", "-n", namespace, "-f", "-"]);
        let mut child = spawn(create.stdin(Stdio::piped()).stdout(Stdio::null()))?;
        let written = child.stdin.take().context("no stdin")?.write_all(list.as_bytes());
        ensure!(child.wait()?.success(), "cannot create Jobs in namespace {namespace}");
        written?;
        Ok(jobs)
    }

    /// Waits for the pods to start. Returns for each node its pod, or why there is none.
    pub(super) fn wait_for_pods(&self, nodes: &[&str]) -> Result<Vec<Result<AgentPod, String>>> {
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            let arguments = ["pods", "-n", self.namespace, "-l", &self.selector()];
            let rows = read_output(self.kubectl.list(&arguments, POD_ROW), "cannot list pods")?;
            let rows: Vec<[String; 4]> = parse_rows(&rows);
            let row_of = |node: &str| rows.iter().find(|row| row[1] == node);
            let is_settled = |[_, _, phase, reason]: &[String; 4]| {
                phase != "Pending" || FINAL_REASONS.contains(&reason.as_str())
            };
            if Instant::now() > deadline
                || nodes.iter().all(|node| row_of(node).is_some_and(is_settled))
            {
                return Ok(nodes.iter().map(|node| self.running_pod(row_of(node))).collect());
            }
            std::thread::sleep(START_POLL_INTERVAL);
        }
    }

    fn running_pod(&self, row: Option<&[String; 4]>) -> Result<AgentPod, String> {
        let namespace = self.namespace.to_owned();
        match row {
            Some([name, node, phase, _]) if phase == "Running" => {
                let (name, node) = (name.clone(), node.clone());
                Ok(AgentPod { namespace, name, node, state: PodState::Running })
            }
            Some([_, _, phase, reason]) => Err(format!(
                "the temporary pod did not start ({}): check that the node is up and can pull the \
                 image, and see `kubectl -n {namespace} get events`",
                if reason.is_empty() { phase } else { reason }
            )),
            None => Err(format!(
                "the temporary pod was not created: the namespace must allow privileged pods; see \
                 `kubectl -n {namespace} get events`"
            )),
        }
    }

    fn selector(&self) -> String {
        format!("{RUN_LABEL}={}", self.run_id)
    }
}

impl Drop for Jobs<'_> {
    fn drop(&mut self) {
        let arguments = ["delete", "jobs", "-n", self.namespace, "-l", &self.selector()];
        if read_output(self.kubectl.command(&arguments), "").is_err() {
            warn(&format!("cannot delete the Jobs with the label {}", self.selector()));
        }
    }
}

fn host_directories(settings: &[(String, String)]) -> Vec<&str> {
    let value_of = |name: &str| {
        let setting = settings.iter().rev().find(|(other, _)| other == name);
        setting.map(|(_, value)| value.as_str())
    };
    let count = if value_of("TAKEOVER").is_some() { DIRECTORIES.len() } else { 1 };
    let paths =
        DIRECTORIES[..count].iter().filter_map(|(name, default)| value_of(name).or(*default));
    let mut paths: Vec<_> = paths.filter(|path| path.starts_with('/')).collect();
    paths.sort_unstable();
    paths.dedup();
    paths
}

/// Returns a Job whose pod has the agent's view of the host, read-only, and no service account token.
fn job_manifest(run_id: &str, node: &str, template: &PodTemplate<'_>) -> String {
    let PodTemplate { image, pull_secret, directories } = template;
    let secrets = pull_secret.map_or_default(|name| format!(r#"{{"name":{name:?}}}"#));
    let (mut volumes, mut mounts) = (vec![CA_VOLUME.to_owned()], vec![CA_MOUNT.to_owned()]);
    for (index, path) in directories.iter().enumerate() {
        volumes.push(format!(r#"{{"name":"dir{index}","hostPath":{{"path":{path:?}}}}}"#));
        mounts.push(format!(r#"{{"name":"dir{index}","mountPath":{path:?},"readOnly":true}}"#));
    }
    let (volumes, mounts, seconds) = (volumes.join(","), mounts.join(","), JOB_DEADLINE.as_secs());
    let labels = format!(r#"{{"{RUN_LABEL}":"{run_id}"}}"#);
    format!(
        r#"{{"apiVersion":"batch/v1","kind":"Job",
        "metadata":{{"generateName":"weft-preflight-","labels":{labels}}},
        "spec":{{"backoffLimit":0,"activeDeadlineSeconds":{seconds},"ttlSecondsAfterFinished":10,
        "template":{{"metadata":{{"labels":{labels}}},"spec":{{
            "nodeName":{node:?},"hostNetwork":true,"dnsPolicy":"Default","restartPolicy":"Never",
            "automountServiceAccountToken":false,"enableServiceLinks":false,
            "terminationGracePeriodSeconds":1,"tolerations":[{{"operator":"Exists"}}],
            "securityContext":{{"seccompProfile":{{"type":"RuntimeDefault"}},
                "seLinuxOptions":{{"level":"s0","type":"spc_t"}}}},
            "volumes":[{volumes}],"imagePullSecrets":[{secrets}],
            "containers":[{{"name":"weft","image":{image:?},"imagePullPolicy":"IfNotPresent",
                "command":["agent","preflight","--idle={seconds}"],
                "env":[{{"name":"NODE_NAME","value":{node:?}}}],
                "volumeMounts":[{mounts}],
                "securityContext":{{"runAsUser":0,"allowPrivilegeEscalation":false,
                    "readOnlyRootFilesystem":true,
                    "capabilities":{{"drop":["ALL"],"add":["NET_ADMIN","DAC_OVERRIDE","NET_RAW"]}}}}
            }}]}}}}}}}}"#
    )
}
