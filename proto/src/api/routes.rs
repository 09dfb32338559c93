//! The routes of the agent's HTTP API. The listeners, the access checks, the metric labels and the
//! clients are all derived from this table.

use std::fmt::Display;

/// Who may call a route. The local listeners serve all routes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Any caller, also on `METRICS_ADDR` and `STATUS_ADDR`.
    Metrics,
    /// Any caller, also on `STATUS_ADDR`.
    Status,
    /// Any local process. Also on `STATUS_ADDR`, unless `STATUS_UI` is off.
    UiNodes,
    /// Callers with the token. Also on `STATUS_ADDR`, if `STATUS_UI` includes pods.
    UiPods,
    /// Any local process. Such a route must not reveal the pods of other nodes.
    Local,
    /// Callers with the token, or any local process with `API_CALLERS=any`.
    Allocation,
    /// Callers with the token.
    Token,
}

impl Access {
    /// Returns true if a local caller needs the token, with default settings.
    pub fn needs_token(self) -> bool {
        !matches!(self, Self::Metrics | Self::Status | Self::UiNodes | Self::Local)
    }

    /// Returns true for the routes of the web UI.
    pub fn is_ui(self) -> bool {
        matches!(self, Self::UiNodes | Self::UiPods)
    }
}

const NO_BODY: usize = 0;
const SMALL_BODY: usize = 4 << 10;
const MEDIUM_BODY: usize = 64 << 10;
/// Each attachment in a GC request takes about 100 bytes, and each host port about 60.
const LIST_BODY: usize = 2 << 20;

macro_rules! routes {
    ($($name:ident: $method:ident $path:literal, $access:ident, $max_body:expr;)*) => {
        /// A method and a path.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Route {
            $(#[doc = concat!("`", stringify!($method), " ", $path, "`")] $name,)*
        }

        impl Route {
            /// All routes.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            /// Returns the HTTP method.
            pub fn method(self) -> &'static str {
                match self { $(Self::$name => stringify!($method),)* }
            }

            /// Returns the path, with its parameters in braces.
            pub fn path(self) -> &'static str {
                match self { $(Self::$name => $path,)* }
            }

            /// Returns who may call the route.
            pub fn access(self) -> Access {
                match self { $(Self::$name => Access::$access,)* }
            }

            /// Returns the maximum size of the request body, in bytes. If it is 0, the body is ignored.
            pub fn max_body(self) -> usize {
                match self { $(Self::$name => $max_body,)* }
            }
        }
    };
}

routes! {
    Metrics: GET "/metrics", Metrics, NO_BODY;
    Health: GET "/healthz", Status, NO_BODY;
    Readiness: GET "/readyz", Status, NO_BODY;
    StatusText: GET "/status", Status, NO_BODY;
    StatusSection: GET "/status/{part}", Status, NO_BODY;
    Report: GET "/report", Status, NO_BODY;

    Ui: GET "/ui", UiNodes, NO_BODY;
    UiNetwork: GET "/v1/network", UiNodes, NO_BODY;
    ExplainCondition: GET "/v1/explain", UiNodes, NO_BODY;
    UiNode: GET "/v1/node", UiPods, NO_BODY;
    Flows: GET "/v1/flows", UiPods, NO_BODY;
    WorkloadMap: GET "/v1/map", UiPods, NO_BODY;
    SuggestPolicy: GET "/v1/policy/suggestion", UiPods, NO_BODY;

    ListIps: GET "/ip", Local, NO_BODY;
    LookUpIp: GET "/ip/{id}", Local, NO_BODY;
    LookUpIpInSubnet: GET "/ip/{id}/{ip}/{len}", Local, NO_BODY;
    AllocateIp: POST "/ip/{id}", Allocation, NO_BODY;
    AllocateIpInSubnet: POST "/ip/{id}/{ip}/{len}", Allocation, NO_BODY;
    ClaimIp: PUT "/ip/{id}/{ip}/{len}", Allocation, MEDIUM_BODY;
    ReleaseIps: DELETE "/ip/{id}", Allocation, NO_BODY;
    ReleaseIp: DELETE "/ip/{id}/{ip}", Allocation, NO_BODY;
    DefaultSubnet: GET "/ipinfo/defaultsubnet", Local, NO_BODY;
    Tracker: GET "/ipinfo/tracker", Local, NO_BODY;
    Ring: GET "/ring", Local, NO_BODY;
    Connect: POST "/connect", Token, MEDIUM_BODY;
    Forget: POST "/forget", Token, MEDIUM_BODY;
    Expose: POST "/expose/{ip}/{len}", Token, MEDIUM_BODY;
    Leave: DELETE "/peer", Token, NO_BODY;
    RemoveWeavePeer: DELETE "/peer/{name}", Token, NO_BODY;

    ListAttachments: GET "/v1/attachments", Local, NO_BODY;
    GetAttachment: GET "/v1/attachments/{container_id}/{ifname}", Local, NO_BODY;
    Attach: POST "/v1/attachments", Token, LIST_BODY;
    Detach: DELETE "/v1/attachments/{container_id}/{ifname}", Token, NO_BODY;
    CollectGarbage: POST "/v1/gc", Token, LIST_BODY;
    Ready: GET "/v1/ready", Local, NO_BODY;

    ListNetworks: GET "/v1/networks", Token, NO_BODY;
    GetNetwork: GET "/v1/networks/{name}", Token, NO_BODY;
    RemoveNetwork: DELETE "/v1/networks/{name}", Token, NO_BODY;
    JoinNetwork: PUT "/v1/networks/{name}/users/{user}", Token, SMALL_BODY;
    LeaveNetwork: DELETE "/v1/networks/{name}/users/{user}", Token, NO_BODY;
    ListNames: GET "/v1/names", Token, NO_BODY;
    FollowNames: POST "/v1/names/follow", Token, MEDIUM_BODY;

    Status: GET "/v1/status", Local, NO_BODY;
    Cluster: GET "/v1/cluster", Local, NO_BODY;
    Config: GET "/v1/config", Local, NO_BODY;
    Policy: GET "/v1/policy", Local, NO_BODY;
    ExplainPolicy: GET "/v1/policy/explain", Token, NO_BODY;
    CheckPolicy: POST "/v1/policy/check", Token, LIST_BODY;
    Services: GET "/v1/services", Token, NO_BODY;
    Diagnose: POST "/v1/diagnose", Token, LIST_BODY;
    RaiseLogLevel: PUT "/v1/log-level", Token, SMALL_BODY;
    Takeover: GET "/v1/takeover", Token, NO_BODY;
    RequestTakeover: POST "/v1/takeover", Token, MEDIUM_BODY;
    RemovePeer: DELETE "/v1/peers/{name}", Token, NO_BODY;
    CheckPeerRemoval: POST "/v1/peers/{name}/check", Token, NO_BODY;
    AddRange: POST "/v1/ranges", Token, MEDIUM_BODY;
    CheckRange: POST "/v1/ranges/check", Token, MEDIUM_BODY;
    Recover: POST "/v1/recover", Token, NO_BODY;
}

impl Route {
    /// Returns the route with this method and this [path](Self::path).
    pub fn find(method: &str, path: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|route| route.path() == path && route.method() == method)
    }

    /// Returns the routes whose path has the same [first segment](first_segment) as `path`.
    pub fn with_same_prefix(path: &str) -> impl Iterator<Item = Self> {
        let segment = first_segment(path);
        Self::ALL.iter().copied().filter(move |route| first_segment(route.path()) == segment)
    }

    /// Fills in the path's parameters, which must already be percent-encoded.
    pub fn with(self, parameters: &[&str]) -> Call {
        let mut parameters = parameters.iter().copied();
        let segments = self.path().split('/').map(|segment| match segment.starts_with('{') {
            true => parameters.next().unwrap_or_default(),
            false => segment,
        });
        Call { route: self, uri: Vec::from_iter(segments).join("/") }
    }

    /// Appends a query string to a path without parameters.
    pub fn query(self, query: impl Display) -> Call {
        Call::from(self).query(query)
    }
}

/// Returns the start of a path up to the end of its first segment, not counting `/v1`.
pub fn first_segment(path: &str) -> &str {
    let slashes = if path.starts_with("/v1/") { 2 } else { 1 };
    path.match_indices('/').nth(slashes).map_or(path, |(end, _)| &path[..end])
}

/// A route with its parameters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Call {
    /// The route.
    pub route: Route,
    /// The path and the query string.
    pub uri: String,
}

impl Call {
    /// Appends the query string, which must already be percent-encoded.
    pub fn query(self, query: impl Display) -> Self {
        Self { route: self.route, uri: format!("{}?{query}", self.uri) }
    }
}

impl From<Route> for Call {
    fn from(route: Route) -> Self {
        route.with(&[])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_reads_work_without_the_token_or_on_other_listeners() {
        for route in Route::ALL.iter().filter(|route| route.method() != "GET") {
            assert!(matches!(route.access(), Access::Allocation | Access::Token), "{route:?}");
        }
    }

    #[test]
    fn parameters_are_filled_in_order() {
        let call = Route::JoinNetwork.with(&["app", "docker"]).query("a=1");
        assert_eq!(call.uri, "/v1/networks/app/users/docker?a=1");
    }
}
