//! Fault injection, outages, request counters and the listen address.

use std::io::Read;
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use weft_tests::apiserver::{Effect, Verb, objects};
use weft_tests::{ApiServer, Cluster, Result};

use crate::apiserver::client::{REQUEST_TIMEOUT, names, send};

#[test]
fn injects_faults_and_counts_requests() -> Result {
    let mut server =
        ApiServer::builder().token("secret").without("policy.networking.k8s.io").start()?;
    server.put(&objects::node("n1", "192.0.2.1".parse()?))?;
    let bearer = "Authorization: Bearer secret\r\n";
    let get = |server: &ApiServer, path: &str| send(server.address(), "GET", path, bearer, "");
    for headers in ["", "Authorization: Bearer wrong\r\n"] {
        ensure!(send(server.address(), "GET", "/api/v1/nodes", headers, "")?.code == 401);
    }
    ensure!(send(server.address(), "GET", "/readyz", "", "")?.code == 200);

    let rule = server.deny(Verb::List, "networkpolicies.networking.k8s.io");
    let policies = "/apis/networking.k8s.io/v1/networkpolicies";
    let status = get(&server, policies)?.json()?;
    let message = status["message"].as_str().unwrap_or_default();
    ensure!(status["code"] == 403 && message.contains("cannot list resource \"networkpolicies\""));
    ensure!(message.contains("API group \"networking.k8s.io\" at the cluster scope"), "{message}");
    server.remove_rule(rule);
    ensure!(get(&server, policies)?.code == 200);

    server.inject(None, "*", Effect::Fail(429, Some(7)), Some(1));
    let busy = get(&server, "/api/v1/nodes/n1")?;
    ensure!(busy.code == 429 && busy.head.to_lowercase().contains("retry-after: 7"));
    server.inject(None, "*", Effect::Throttle(9), Some(1));
    let busy = get(&server, "/api/v1/nodes/n1")?;
    ensure!(busy.code == 429 && busy.head.to_lowercase().contains("retry-after: 9"));
    ensure!(busy.json().is_err(), "the body is plain text");
    let delay = Duration::from_millis(200);
    server.inject(Some(Verb::Get), "nodes", Effect::Delay(delay), Some(1));
    let start = Instant::now();
    ensure!(get(&server, "/api/v1/nodes/n1")?.code == 200 && start.elapsed() >= delay);

    server.put(&objects::node("n0", "192.0.2.9".parse()?))?;
    server.inject(Some(Verb::Delete), "nodes", Effect::LoseResponse, Some(1));
    for code in [504, 404] {
        let deletion = send(server.address(), "DELETE", "/api/v1/nodes/n0", bearer, "")?;
        ensure!(
            deletion.code == code,
            "the deletion must take effect despite the 504: {}",
            deletion.code
        );
    }

    // An API group that is not installed returns 404 and is missing from discovery.
    let cluster = "/apis/policy.networking.k8s.io/v1alpha2/clusternetworkpolicies";
    let groups =
        |server: &ApiServer| -> Result<String> { Ok(get(server, "/apis")?.json()?.to_string()) };
    ensure!(get(&server, cluster)?.code == 404);
    ensure!(!groups(&server)?.contains("policy.networking"));
    server.serve("policy.networking.k8s.io", true);
    ensure!(get(&server, cluster)?.code == 200);
    ensure!(groups(&server)?.contains("policy.networking"));
    server.serve("discovery.k8s.io/v1", false);
    ensure!(get(&server, "/apis/discovery.k8s.io/v1/endpointslices")?.code == 404);
    let core = get(&server, "/api/v1")?.json()?;
    ensure!(core["resources"].to_string().contains("nodes/status"));

    // The server stops and resumes on the same port, with the objects that were stored meanwhile.
    let mut open = get(&server, "/api/v1/nodes?watch=1")?;
    open.next_events(1)?;
    let (before, address) = (server.counts(), server.address());
    server.stop()?;
    ensure!(open.events().is_err(), "an outage aborts watches instead of ending them cleanly");
    let refused = TcpStream::connect_timeout(&address, REQUEST_TIMEOUT).map_err(|e| e.kind());
    ensure!(matches!(refused, Err(std::io::ErrorKind::ConnectionRefused)), "{refused:?}");
    server.put(&objects::node("n2", "192.0.2.2".parse()?))?;
    server.resume()?;
    ensure!(server.address() == address);
    let mut list = get(&server, "/api/v1/nodes")?;
    let mut body = String::new();
    list.body.read_to_string(&mut body)?;
    ensure!(body.contains("\"n2\""));

    let delta = server.counts().since(&before);
    let count = delta.of(Verb::List, "nodes");
    ensure!(
        count.requests == 1 && count.rejected == 0 && count.bytes == body.len() as u64,
        "{delta}"
    );
    ensure!(delta.total() == count, "there must be no other request: {delta}");
    let last = server.requests().pop().context("no request")?;
    ensure!(last.code == 200 && last.from.is_loopback() && last.resource == "nodes", "{last:?}");
    ensure!(before.of(Verb::Watch, "nodes").bytes > 0, "bytes sent on watches must be counted");
    Ok(())
}

#[test]
fn a_node_reaches_it_over_the_underlay() -> Result {
    let cluster = Cluster::builder().nodes(1).stopped().start()?;
    let underlay = cluster.underlay();
    let address = SocketAddr::from((cluster.plan.gateway, 0));
    let server = ApiServer::builder().netns(&underlay).address(address).start()?;
    let to = server.address();
    let get = || cluster.node(1).netns().run(|| send(to, "GET", "/api/v1/namespaces", "", ""))?;
    ensure!(names(&get()?.json()?).contains(&"kube-system"));
    let last = server.requests().pop().context("no request")?;
    ensure!(
        last.from == cluster.node(1).plan.address,
        "the log must record the client address: {last:?}"
    );
    Ok(())
}
