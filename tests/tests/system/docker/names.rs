//! The names of real containers across hosts.

use std::collections::BTreeSet;

use anyhow::ensure;
use weft_tests::engines::{DRIVER, Host, IMAGE, SiteDns};
use weft_tests::{Cluster, Result, WAIT_TIMEOUT, wait_until};

/// Returns the IPv4 addresses of a name, as a container sees them.
fn look_up(host: &Host, container: &str, name: &str) -> Result<BTreeSet<String>> {
    let output = host.docker(&["exec", container, "nslookup", "-type=a", name])?;
    let answers = output.lines().skip_while(|line| !line.starts_with("Name:"));
    Ok(answers.filter_map(|line| line.strip_prefix("Address: ")).map(str::to_owned).collect())
}

/// Starts replicas of the Compose service `web`, and returns their addresses.
fn start_replicas(host: &Host, project: &str, count: usize) -> Result<Vec<String>> {
    let file = format!(
        "{{name: {project}, networks: {{default: {{name: app, external: true}}}}, \
         services: {{web: {{image: '{IMAGE}', deploy: {{replicas: {count}}}}}}}}}"
    );
    host.write("/srv/compose.yaml", &file)?;
    host.docker(&["compose", "-f", "/srv/compose.yaml", "up", "-d"])?;
    let address = |number| Ok(host.address(&format!("{project}-web-{number}"), "app")?.to_string());
    (1..=count).map(address).collect()
}

#[test]
fn aliases_and_replicas_resolve_across_hosts_and_other_names_need_no_weft() -> Result {
    let mut cluster = Cluster::builder().nodes(2).range("10.32.0.0/12").start()?;
    let site = SiteDns::start(&cluster)?;
    let [one, two] = Host::start_all(&cluster)?;
    for host in [&one, &two] {
        host.create_network("app", "10.47.0.0/24", &[])?;
    }
    two.run("postgres", &["--network", "app", "--network-alias", "DB"])?;
    let search = ["--dns-search", "corp.example", "--dns-option", "ndots:5"];
    one.run("client", &[&["--network", "app"], &search[..]].concat())?;
    for name in ["postgres", "db", "db.app"] {
        one.wait_answer("client", name, 80, "postgres")?;
    }
    site.add("intranet.corp.example", two.address("postgres", "app")?);
    ensure!(one.ask("client", "intranet", 80)? == "postgres");

    // A process that resolves a name as its first action.
    let first =
        one.docker(&["run", "--rm", "--network", "app", IMAGE, "nslookup", "-type=a", "db."])?;
    ensure!(first.contains(&two.address("postgres", "app")?.to_string()), "{first}");

    let (local, remote) = (start_replicas(&one, "east", 1)?, start_replicas(&two, "west", 2)?);
    let wait_replicas = |expected: &[String]| {
        wait_until("the replicas", WAIT_TIMEOUT, || {
            let found = look_up(&one, "client", "web.")?;
            ensure!(found == expected.iter().cloned().collect(), "{found:?}");
            Ok(true)
        })
    };
    wait_replicas(&[&local[..], &remote].concat())?;
    two.docker(&["stop", "west-web-2"])?;
    wait_replicas(&[&local[..], &remote[..1]].concat())?;

    cluster.node_mut(1).kill9()?;
    ensure!(one.ask("client", "db", 80)? == "postgres", "without the agent");
    one.kill9_daemon(DRIVER)?;
    ensure!(one.ask("client", "intranet", 80)? == "postgres", "without the driver");
    wait_replicas(&local)?;
    cluster.node_mut(1).start()?;
    one.start_driver()?;
    wait_replicas(&[&local[..], &remote[..1]].concat()).map(drop)
}

#[test]
fn a_name_on_an_earlier_bridge_is_never_replaced_by_one_in_a_weft_network() -> Result {
    let cluster = Cluster::builder().nodes(2).start()?;
    let [one, two] = Host::start_all(&cluster)?;
    for host in [&one, &two] {
        host.create_network("proxy", "10.46.0.0/24", &[])?;
    }
    one.sh("docker network create blog; docker network create wiki")?;
    one.run("own-db", &["--network", "blog", "--network-alias", "db"])?;
    one.sh("docker network connect --alias db wiki own-db")?;
    two.run("foreign-db", &["--network", "proxy", "--network-alias", "db"])?;
    one.run("witness", &["--network", "proxy"])?;
    one.wait_answer("witness", "db", 80, "foreign-db")?;

    // The application's first instruction looks the name up.
    let ask_at_start = |bridge: &str, name: &str| {
        one.sh(&format!(
            "docker create --name app --network {bridge} {IMAGE} \
                 sh -c \"nc -w 3 {name} 80 -e sh -c 'cat >&3' 3>&1\" >/dev/null
             docker network connect proxy app; docker start -a app; docker rm app >/dev/null"
        ))
    };
    assert_eq!(ask_at_start("blog", "db")?, "own-db");
    assert_eq!(ask_at_start("blog", "db.proxy")?, "foreign-db");
    // As with two bridges, `proxy` precedes `wiki`.
    assert_eq!(ask_at_start("wiki", "db")?, "foreign-db");
    Ok(())
}
