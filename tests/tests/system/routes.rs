//! Who can reach each HTTP route, on each listener.

use anyhow::{Context, ensure};
use weft_proto::api::routes::Route;
use weft_proto::names::HTTP_ADDR;
use weft_tests::{Cluster, Result, manifest};

/// The paths that each listener serves without the token, in addition to those of the listeners before
/// it. They are not derived from the table of routes, so that a wrong entry there fails the test.
const OPEN_PATHS: [(&str, &str); 3] = [
    ("127.0.0.1:7001", "/metrics"),
    ("127.0.0.1:7002", "/healthz /readyz /status /status/x /report /ui /v1/network /v1/explain"),
    (
        HTTP_ADDR,
        "/ip /ip/x /ip/x/x/x /ipinfo/defaultsubnet /ipinfo/tracker /ring /v1/attachments \
         /v1/attachments/x/x /v1/ready /v1/status /v1/cluster /v1/config /v1/policy",
    ),
];

#[test]
fn each_listener_serves_only_its_open_routes_without_the_token() -> Result {
    let [(metrics, _), (status, _), _] = OPEN_PATHS;
    let builder = Cluster::builder().nodes(1).env("STATUS_UI", "nodes");
    let cluster = builder.env("METRICS_ADDR", metrics).env("STATUS_ADDR", status).start()?;
    let netns = cluster.node(1).netns();
    let mut open = Vec::new();
    for (address, paths) in OPEN_PATHS {
        open.extend(paths.split(' '));
        for route in Route::ALL {
            let path = route.with(&["x"; 3]).uri;
            let is_open = route.method() == "GET" && open.contains(&path.as_str());
            let request = weft_http::Request::new(
                route.method(),
                address,
                &path.replace("status/x", "status/ipam"),
            );
            let response =
                request.send_blocking(netns.run(|| std::net::TcpStream::connect(address))??)?;
            let is_missing = String::from_utf8_lossy(&response.body).contains("404 page not found");
            let is_refused = response.code == 403 || is_missing && address != HTTP_ADDR;
            ensure!(is_refused != is_open, "{route:?} on {address}: {}", response.code);
        }
    }
    Ok(())
}

#[test]
fn the_manual_lists_every_route_and_marks_the_reads_that_need_the_token() -> Result {
    let page = manifest::read("docs/reference/http-api.md")?;
    for route in Route::ALL {
        let mut rows = page.lines().filter(|line| line.starts_with("| `"));
        let row = rows.find(|row| row.split('`').any(|code| describes(code, *route)));
        let row = row.with_context(|| format!("{route:?} is not documented"))?;
        let is_marked = row.contains("(token)");
        ensure!(route.method() != "GET" || is_marked == route.access().needs_token(), "{row}");
    }
    Ok(())
}

/// Returns true if `code`, such as `GET /ip/ID?wait=`, stands for the route.
fn describes(code: &str, route: Route) -> bool {
    let Some((method, uri)) = code.split_once(' ') else { return false };
    let path = uri.split('?').next().unwrap_or_default();
    let segments = route.path().split('/').zip(path.split('/'));
    let parameters = segments.filter(|(own, _)| own.starts_with('{')).map(|(_, given)| given);
    method == route.method() && route.with(&Vec::from_iter(parameters)).uri == path
}
