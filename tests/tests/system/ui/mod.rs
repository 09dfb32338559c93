//! Tests of the web UI in a browser, and of `agent flows`.

mod access;
mod costs;
mod firewall;
pub(crate) mod flows;
mod follow;
mod large;
mod live;
mod load_balancer;
mod long_names;
mod pictures;
mod sample_workloads;
mod workloads;

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};

use anyhow::Context;
use serde_json::json;
use weft_lab::http::{self, Response};
use weft_lab::netns::Netns;
use weft_tests::apiserver::objects;
use weft_tests::browser::Browser;
use weft_tests::cluster::Builder;
use weft_tests::policy_lab::PolicyLab;
use weft_tests::stream::SteadyStream;
use weft_tests::{Node, Result, binaries};

/// An `agent ui` process on a node. It is killed on drop.
struct UiProcess {
    process: Child,
    netns: Netns,
    url: String,
}

impl UiProcess {
    fn start(node: &Node) -> Result<Self> {
        let mut command = Command::new(binaries::agent()?);
        command.args(["ui", "--until-eof"]).env("RUN_DIR", node.spec().run_dir());
        let netns = node.netns();
        let process =
            netns.run(|| command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn())??;
        let mut ui = Self { process, netns, url: String::new() };
        let mut lines = BufReader::new(ui.process.stdout.take().context("no pipe")?).lines();
        ui.url = lines.next().context("`agent ui` printed no URL")??;
        Ok(ui)
    }

    /// Opens the web UI in a new browser.
    fn browser(&self) -> Result<Browser> {
        let mut browser = Browser::start(&self.netns)?;
        browser.open(&self.url)?;
        browser.wait_text("#summary", &["seen from"])?;
        browser.wait_text("nav [aria-current]", &[])?;
        Ok(browser)
    }

    /// Returns the listen address and the access key from the URL.
    fn address_and_key(&self) -> Result<(SocketAddr, &str)> {
        let parts: Vec<_> = self.url.split('/').collect();
        Ok((parts.get(2).context("no address")?.parse()?, parts.get(3).context("no key")?))
    }

    /// Sends a GET request with the access key, as the web UI does.
    fn get(&self, path: &str) -> Result<Response> {
        let (address, key) = self.address_and_key()?;
        get_without_token(&self.netns, address, &format!("/{key}{path}"))
    }
}

impl Drop for UiProcess {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Sends a GET request without the API token.
fn get_without_token(netns: &Netns, address: SocketAddr, path: &str) -> Result<Response> {
    netns.run(|| http::request(address, "GET", path, None, b""))?
}

const SERVICE_ADDR: &str = "10.96.0.10:5432";

/// Starts a lab with `shop/web` on n1, `shop/db` on n2 and `test/curl` on n3. A policy allows only
/// `shop/web` to reach `shop/db`. On n1, the service `shop/postgres` leads to the database.
fn start_shop_lab(change: impl FnOnce(Builder) -> Builder) -> Result<PolicyLab> {
    let mut lab = PolicyLab::start(change)?;
    for (namespace, name, node) in [("shop", "web", 1), ("shop", "db", 2), ("test", "curl", 3)] {
        lab.api.put(&objects::namespace(namespace, &[]))?;
        lab.add(namespace, name, node, &[("app", name)])?;
    }
    let app = |name: &str| json!({ "matchLabels": { "app": name } });
    let spec = json!({ "podSelector": app("db"), "ingress": [{ "from": [{ "podSelector": app("web") }] }] });
    lab.api.put(&objects::network_policy("shop", "only-web", spec))?;
    let service: SocketAddr = SERVICE_ADDR.parse()?;
    lab.api.put(&json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": { "namespace": "shop", "name": "postgres" },
        "spec": { "clusterIP": service.ip(), "ports": [{ "port": service.port() }] },
    }))?;
    let rule = format!("ip daddr {} dnat to {}", service.ip(), lab.pods["shop/db"].address);
    let chain = format!("chain services {{ type nat hook prerouting priority -100; {rule}; }}");
    lab.cluster.node(1).exec(&["nft", &format!("table ip proxy {{ {chain}; }}")])?;
    lab.converge()?;
    Ok(lab)
}

fn netns_of(lab: &PolicyLab, pod: &str) -> Netns {
    Netns::named(&lab.pods[pod].plan.netns)
}

/// Starts a stream from `shop/web` to the service.
fn query_database(lab: &PolicyLab) -> Result<SteadyStream> {
    let (web, db) = (netns_of(lab, "shop/web"), netns_of(lab, "shop/db"));
    let service: SocketAddr = SERVICE_ADDR.parse()?;
    SteadyStream::start_via(
        &web,
        &db,
        (lab.pods["shop/db"].address, service.port()).into(),
        service,
    )
}

/// Tries one connection from `test/curl` to the database, which the policy must deny.
fn try_denied_connection(lab: &PolicyLab) -> Result {
    let to = SocketAddr::new(lab.pods["shop/db"].address, 5432);
    let timeout = std::time::Duration::from_millis(100);
    let attempt =
        netns_of(lab, "test/curl").run(|| std::net::TcpStream::connect_timeout(&to, timeout))?;
    anyhow::ensure!(attempt.is_err(), "the connection was allowed");
    Ok(())
}
