//! The API objects and settings that correspond to the model.

use std::net::IpAddr;

use serde_json::{Value, json};
use weft_tests::apiserver::objects;
use weft_tests::services::echo::ECHO_PORT;
use weft_tests::services::{service, slice};

use super::model::{EGRESS_NAMESPACE, Feature, Model, Policy, TenantObject, Workload};
use crate::load_balancer::lab::resource;

pub(super) const TENANT_NAMESPACE: &str = "apps";
pub(super) const POLICY_NAME: &str = "ingress";
pub(super) const EGRESS_NAME: &str = "egress";
pub(super) const EGRESS_IP: [u8; 4] = [172, 31, 117, 210];

/// Returns the environment variables for the model's features. An empty value means unset.
pub(super) fn environment(model: &Model) -> Vec<(String, String)> {
    let setting = |feature| {
        let (name, on, off) = match feature {
            // There is no kube-proxy to hand over to.
            Feature::ServiceProxy => ("SERVICE_PROXY", "on", "force-off"),
            Feature::LoadBalancer => ("LOAD_BALANCER_RANGE", "172.31.117.200-172.31.117.210", ""),
            Feature::FirstPacket => ("FAST_PATH", "first-packet", "auto"),
            Feature::FlowHistory => ("FLOW_HISTORY", "on", "off"),
            Feature::Multicast => ("MULTICAST", "all", ""),
            Feature::Firewall => return None,
        };
        Some((name.to_owned(), if model.has(feature) { on } else { off }.to_owned()))
    };
    Feature::ALL.into_iter().filter_map(setting).collect()
}

/// Returns the ClusterIP and the load balancer IP of a workload's Service.
pub(super) fn service_ips(workload: Workload) -> [IpAddr; 2] {
    let index = Workload::all().take_while(|other| *other != workload).count() as u8;
    [[10, 96, 0, 10 + index].into(), [172, 31, 117, 200 + index].into()]
}

fn ports() -> Value {
    json!(
        ["TCP", "UDP"]
            .map(|protocol| json!({"name": protocol, "protocol": protocol, "port": ECHO_PORT}))
    )
}

fn in_namespace(namespace: &str, mut object: Value) -> Value {
    object["metadata"]["namespace"] = json!(namespace);
    object
}

pub(super) fn workload_service(workload: Workload) -> Value {
    let [cluster_ip, balancer_ip] = service_ips(workload);
    let spec = json!({
        "type": "LoadBalancer", "clusterIP": cluster_ip, "loadBalancerIP": balancer_ip,
        "ports": ports(), "selector": {"app": workload.app},
    });
    in_namespace(workload.namespace, service(workload.app, &spec))
}

pub(super) fn workload_slice(workload: Workload, endpoints: &[Value]) -> Value {
    let object = slice(workload.app, "IPv4", &ports(), endpoints);
    in_namespace(workload.namespace, object)
}

pub(super) fn network_policy(Policy { subject, client }: Policy) -> Value {
    let peer = json!({
        "namespaceSelector": {"matchLabels": {"team": client.namespace}},
        "podSelector": {"matchLabels": {"app": client.app}},
    });
    let spec = json!({"podSelector": {"matchLabels": {"app": subject.app}}, "ingress": [{"from": [peer]}]});
    objects::network_policy(subject.namespace, POLICY_NAME, spec)
}

pub(super) fn egress_ip(app: &str) -> Value {
    let spec = json!({
        "addresses": [IpAddr::from(EGRESS_IP)],
        "namespaceSelector": {"matchLabels": {"team": EGRESS_NAMESPACE}},
        "podSelector": {"matchLabels": {"app": app}},
    });
    resource("EgressIP", EGRESS_NAME, &spec)
}

/// Returns the resource of a tenant's object, and the object.
pub(super) fn tenant_object(
    kind: TenantObject,
    gateway: IpAddr,
    pods: &[IpAddr],
) -> (&'static str, Value) {
    let (name, cluster_ip) =
        (format!("{kind:?}").to_lowercase(), format!("10.96.1.{}", kind as u8));
    let mut object = service(&name, &json!({"clusterIP": cluster_ip, "ports": ports()}));
    match kind {
        TenantObject::DeeplyNestedPod => {
            let pod = objects::pod(TENANT_NAMESPACE, &name).build();
            return ("pods", crate::tenants::objects::with_deep_fields(pod));
        }
        TenantObject::MisspelledPool => {
            object["spec"]["type"] = json!("LoadBalancer");
            object["metadata"]["annotations"] = json!({"weft.io/address-pool": "typo"});
        }
        TenantObject::GatewayAsExternalIp => object["spec"]["externalIPs"] = json!([gateway]),
        TenantObject::PodsAsExternalIps => object["spec"]["externalIPs"] = json!(pods),
    }
    ("services", in_namespace(TENANT_NAMESPACE, object))
}
