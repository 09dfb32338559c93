//! Decides which frontends of a Service would intercept the traffic of the infrastructure.

use std::collections::BTreeMap;

use weft_kube::protected::{Protected, SYSTEM_NAMESPACE};
use weft_proto::api::services::FrontendKind;

use crate::model::{CompiledService, Frontend, ServicePort};

/// The frontends that a Service does not get, each with its rightful user.
pub(super) type Refusals = BTreeMap<Frontend, &'static str>;

pub(super) fn refusals(protected: &Protected, service: &CompiledService) -> Refusals {
    let mut all = Refusals::new();
    for port in &service.ports {
        for &(kind, frontend) in &port.external {
            let user = rightful_user(protected, service, port, kind, frontend);
            all.extend(user.map(|user| (frontend, user)));
        }
    }
    all
}

fn rightful_user(
    protected: &Protected,
    service: &CompiledService,
    port: &ServicePort,
    kind: FrontendKind,
    frontend: Frontend,
) -> Option<&'static str> {
    let (protocol, to) = (frontend.protocol_name(), frontend.address());
    let is_api_address = protected.is_api_address(protocol, to);
    // The administrator may have put a Service in front of the API server.
    if is_api_address && leads_to_api_server(protected, service, port) {
        return None;
    }
    let api_server = is_api_address.then_some("the API server");
    match kind {
        FrontendKind::ClusterIp => None,
        // The range of NodePorts can be configured to include the ports of the infrastructure.
        FrontendKind::NodePort => protected.port_user(protocol, frontend.port),
        FrontendKind::ExternalIp => protected.user_of_external_ip(protocol, to).or(api_server),
        FrontendKind::LoadBalancer => {
            // The load balancer grants the API server's virtual IP only with the administrator's
            // consent. The endpoints can then be a reverse proxy.
            let is_granted = !protected.nodes.contains(&to.ip()) && !port.cluster.is_empty();
            protected.user_of(protocol, to).or(api_server.filter(|_| !is_granted))
        }
    }
}

fn leads_to_api_server(
    protected: &Protected,
    service: &CompiledService,
    port: &ServicePort,
) -> bool {
    service.namespace() == SYSTEM_NAMESPACE && !port.cluster.is_empty()
        || port.cluster.iter().any(|endpoint| protected.api_endpoints.contains(endpoint))
}

/// Returns true if the node's own connections must bypass a frontend. weft cannot know every
/// address of the infrastructure, such as that of an external etcd, but it knows the ports.
pub(super) fn is_bypassed_by_node(
    protected: &Protected,
    kind: FrontendKind,
    frontend: Frontend,
) -> bool {
    let (protocol, to) = (frontend.protocol_name(), frontend.address());
    kind == FrontendKind::ExternalIp
        && protected.port_user(protocol, frontend.port).is_some()
        && !protected.is_api_address(protocol, to)
}
