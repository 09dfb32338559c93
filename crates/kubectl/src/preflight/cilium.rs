//! Finds the objects that stop working without Cilium, because weft has no equivalent.

use anyhow::Result;

use crate::agents::parse_rows;
use crate::kubectl::{Kubectl, read_output};

/// The number of objects that a message names.
const MAX_NAMES: usize = 10;

/// A message about objects that would stop working, or why they could not be listed.
pub(super) type Obstacle = Result<String, String>;

/// A kind of object whose class selects the controller that serves it.
struct RoutingKind {
    resource: &'static str,
    /// A JSONPath template for the names of an object's class, separated by spaces.
    class_template: &'static str,
    class_resource: &'static str,
    /// A JSONPath template for `CONTROLLER|IS_DEFAULT` of a class.
    controller_template: &'static str,
    cilium_controller: &'static str,
}

const GATEWAYS: RoutingKind = RoutingKind {
    resource: "gateways.gateway.networking.k8s.io",
    class_template: "{.spec.gatewayClassName}",
    class_resource: "gatewayclasses.gateway.networking.k8s.io",
    controller_template: "{.spec.controllerName}|",
    cilium_controller: "io.cilium/gateway-controller",
};

const INGRESSES: RoutingKind = RoutingKind {
    resource: "ingresses.networking.k8s.io",
    class_template: r"{.spec.ingressClassName} {.metadata.annotations.kubernetes\.io/ingress\.class}",
    class_resource: "ingressclasses.networking.k8s.io",
    controller_template: r"{.spec.controller}|{.metadata.annotations.ingressclass\.kubernetes\.io/is-default-class}",
    cilium_controller: "cilium.io/ingress-controller",
};

/// The cluster, and the resources that its API server serves.
struct Cluster<'a> {
    kubectl: &'a Kubectl,
    resources: &'a [String],
}

/// Returns an obstacle for each kind of object that depends on Cilium, if Cilium's CRDs exist.
pub(super) fn find_obstacles(kubectl: &Kubectl, resources: &[String]) -> Vec<Obstacle> {
    if !resources.iter().any(|resource| resource.ends_with(".cilium.io")) {
        return Vec::new();
    }
    let cluster = Cluster { kubectl, resources };
    let change_controller = "install another controller, such as Traefik, and use its class";
    let findings = [
        ("Gateways", cluster.find_served_by_cilium(&GATEWAYS), change_controller),
        ("Ingresses", cluster.find_served_by_cilium(&INGRESSES), change_controller),
        (
            "externalIPs of Services",
            cluster.find_unannounced_external_ips(),
            "weft does not announce them. Unless something else routes them to the nodes, request \
             each address for a Service of type LoadBalancer",
        ),
        (
            "CiliumLocalRedirectPolicies",
            cluster.find_redirect_policies(),
            "weft has no equivalent. Make their clients work without them, then delete them",
        ),
    ];
    let describe = |(what, found, fix): (&str, Result<Vec<String>>, &str)| match found {
        Err(error) => Some(Err(format!("{what} may depend on Cilium: {error:#}"))),
        Ok(names) if names.is_empty() => None,
        Ok(names) => Some(Ok(format!("{what} depend on Cilium ({}): {fix}", summarize(&names)))),
    };
    findings.into_iter().filter_map(describe).collect()
}

fn summarize(names: &[String]) -> String {
    let shown = names[..names.len().min(MAX_NAMES)].join(", ");
    match names.len().saturating_sub(MAX_NAMES) {
        0 => shown,
        omitted => format!("{shown} and {omitted} more"),
    }
}

impl Cluster<'_> {
    fn find_served_by_cilium(&self, kind: &RoutingKind) -> Result<Vec<String>> {
        let mut classes = self.list(kind.class_resource, kind.controller_template)?;
        classes.retain(|[_, controller, _]| controller == kind.cilium_controller);
        let is_served = |names: &str| {
            classes.iter().any(|[class, _, is_default]| match names.trim() {
                "" => is_default == "true",
                names => names.split(' ').any(|name| name == class),
            })
        };
        let objects = self.list(kind.resource, kind.class_template)?.into_iter();
        Ok(objects.filter(|[_, names]| is_served(names)).map(|[name, _]| name).collect())
    }

    /// Returns the Services with an external IP that is neither their LoadBalancer IP nor a node's.
    fn find_unannounced_external_ips(&self) -> Result<Vec<String>> {
        let nodes = self.list("nodes", "{.status.addresses[*].address}")?;
        let node_ips = Vec::from_iter(nodes.iter().flat_map(|[_, ips]| ips.split_whitespace()));
        let template = "{.spec.externalIPs[*]}|{.status.loadBalancer.ingress[*].ip}";
        let mut services = self.list("services", template)?;
        services.retain(|[_, external_ips, assigned_ips]| {
            let is_assigned = |ip| assigned_ips.split_whitespace().any(|assigned| assigned == ip);
            external_ips.split_whitespace().any(|ip| !is_assigned(ip) && !node_ips.contains(&ip))
        });
        Ok(services.into_iter().map(|[name, ..]| name).collect())
    }

    fn find_redirect_policies(&self) -> Result<Vec<String>> {
        let policies = self.list("ciliumlocalredirectpolicies.cilium.io", "")?;
        Ok(policies.into_iter().map(|[name, _]| name).collect())
    }

    /// Returns a row for each object: `[NAMESPACE/]NAME`, and the fields that `|` separates in
    /// `template`. A resource that is not served has no objects.
    fn list<const N: usize>(&self, resource: &str, template: &str) -> Result<Vec<[String; N]>> {
        if !self.resources.iter().any(|served| served == resource) {
            return Ok(Vec::new());
        }
        let row = format!("{{.metadata.namespace}}/{{.metadata.name}}|{template}");
        let list = self.kubectl.list(&[resource, "--all-namespaces"], &row);
        let mut rows = parse_rows(&read_output(list, &format!("cannot list {resource}"))?);
        for row in &mut rows {
            row[0] = row[0].trim_start_matches('/').to_owned();
        }
        Ok(rows)
    }
}
