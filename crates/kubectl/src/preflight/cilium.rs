//! Finds the objects that stop working without Cilium, because weft has no equivalent.

use anyhow::Result;

use super::cluster::Cluster;
use super::summary::Obstacle;

/// The number of objects that a message names.
const MAX_NAMES: usize = 10;

/// A kind of object whose class selects the controller that serves it.
struct RoutingKind {
    resource: &'static str,
    /// A JSONPath template for the names of an object's class, separated by spaces.
    class_template: &'static str,
    class_resource: &'static str,
    /// JSONPath templates for the controller of a class, and for whether the class is the default.
    controller_templates: [&'static str; 2],
    cilium_controller: &'static str,
}

const GATEWAYS: RoutingKind = RoutingKind {
    resource: "gateways.gateway.networking.k8s.io",
    class_template: "{.spec.gatewayClassName}",
    class_resource: "gatewayclasses.gateway.networking.k8s.io",
    controller_templates: ["{.spec.controllerName}", ""],
    cilium_controller: "io.cilium/gateway-controller",
};

const INGRESSES: RoutingKind = RoutingKind {
    resource: "ingresses.networking.k8s.io",
    class_template: r"{.spec.ingressClassName} {.metadata.annotations.kubernetes\.io/ingress\.class}",
    class_resource: "ingressclasses.networking.k8s.io",
    controller_templates: [
        "{.spec.controller}",
        r"{.metadata.annotations.ingressclass\.kubernetes\.io/is-default-class}",
    ],
    cilium_controller: "cilium.io/ingress-controller",
};

/// Returns an obstacle for each kind of object that depends on Cilium, if Cilium's CRDs exist.
pub(super) fn find_obstacles(cluster: &Cluster<'_>) -> Vec<Obstacle> {
    if !cluster.resources.iter().any(|resource| resource.ends_with(".cilium.io")) {
        return Vec::new();
    }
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
        Err(error) => Some(Obstacle::Unknown(format!("{what} may depend on Cilium: {error:#}"))),
        Ok(names) if names.is_empty() => None,
        Ok(names) => {
            Some(Obstacle::Found(format!("{what} depend on Cilium ({}): {fix}", summarize(&names))))
        }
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
        let mut classes = self.list(kind.class_resource, &[], &kind.controller_templates)?;
        classes.retain(|[_, controller, _]| controller == kind.cilium_controller);
        let is_served = |names: &str| {
            classes.iter().any(|[class, _, is_default]| match names.trim() {
                "" => is_default == "true",
                names => names.split(' ').any(|name| name == class),
            })
        };
        let objects = self.list(kind.resource, &[], &[kind.class_template])?.into_iter();
        Ok(objects.filter(|[_, names]| is_served(names)).map(|[name, _]| name).collect())
    }

    /// Returns the Services with an external IP that is neither their LoadBalancer IP nor a node's.
    fn find_unannounced_external_ips(&self) -> Result<Vec<String>> {
        let nodes = self.list("nodes", &[], &["{.status.addresses[*].address}"])?;
        let node_ips = Vec::from_iter(nodes.iter().flat_map(|[_, ips]| ips.split_whitespace()));
        let templates = ["{.spec.externalIPs[*]}", "{.status.loadBalancer.ingress[*].ip}"];
        let mut services = self.list("services", &[], &templates)?;
        services.retain(|[_, external_ips, assigned_ips]| {
            let is_assigned = |ip| assigned_ips.split_whitespace().any(|assigned| assigned == ip);
            external_ips.split_whitespace().any(|ip| !is_assigned(ip) && !node_ips.contains(&ip))
        });
        Ok(services.into_iter().map(|[name, ..]| name).collect())
    }

    fn find_redirect_policies(&self) -> Result<Vec<String>> {
        let policies = self.list("ciliumlocalredirectpolicies.cilium.io", &[], &[])?;
        Ok(policies.into_iter().map(|[name]| name).collect())
    }
}
