//! A cluster with CoreDNS on n2, and the pods `shop/web`, `shop/cart` and `free/curl` on n1.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use weft_lab::netns::Netns;
use weft_proto::Family;
use weft_tests::apiserver::objects;
use weft_tests::dns_client::DnsClient;
use weft_tests::kubernetes::binaries::Binaries;
use weft_tests::kubernetes::process::Process;
use weft_tests::policy_lab::PolicyLab;
use weft_tests::services::echo::{Connection, ECHO_PORT, EchoServer, Transport};
use weft_tests::services::{endpoint, service, slice};
use weft_tests::{Result, WAIT_TIMEOUT, wait_until};

/// The address of the DNS Service.
pub(super) const DNS_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 96, 0, 10));
/// For each number N below this, `aN.test` and `cN.app.test` are CNAMEs that lead to `host(N)`. The
/// first does so through `hN.cdn.test`, and the second through `hN.test`.
pub(super) const HOSTS: u32 = 10_000;
pub(super) const NAMES: &[&str] = &["*.cdn.test", "*.App.test.", "db.shop.svc.test"];
/// CoreDNS also listens on this port.
pub(super) const UNPRIVILEGED_DNS_PORT: u16 = 1053;
const DENIAL_TIMEOUT: Duration = Duration::from_millis(200);

/// Returns the address of a server outside the cluster.
pub(super) fn host(number: u32) -> IpAddr {
    Ipv4Addr::from(0xc612_0001 + number).into()
}

/// Returns a policy that lets the pods of a namespace reach only port 53, and one port of `names`.
pub(super) fn policy(namespace: &str, names: &[&str], port: u16) -> Value {
    let ports =
        |number: u16| ["tcp", "udp"].map(|it| json!({it: {"destinationPort": {"number": number}}}));
    let anywhere = json!([{"networks": ["0.0.0.0/0", "::/0"]}]);
    let egress = [
        json!({"action": "Accept", "to": anywhere, "protocols": ports(53)}),
        json!({"action": "Accept", "to": [{"domainNames": names}], "protocols": ports(port)}),
        json!({"action": "Deny", "to": anywhere}),
    ];
    let subject =
        json!({"namespaces": {"matchLabels": {"kubernetes.io/metadata.name": namespace}}});
    objects::cluster_network_policy(
        "names",
        json!({"tier": "Admin", "priority": 1, "subject": subject, "egress": egress}),
    )
}

pub(super) struct Lab {
    coredns: Vec<Process>,
    _servers: [EchoServer; 2],
    pub inner: PolicyLab,
}

impl Lab {
    pub(super) fn start(env: &[(&str, &str)]) -> Result<Self> {
        let mut inner = PolicyLab::start(|builder| {
            let builder = builder.range("10.32.0.0/12,fd00:77::/48").env("SERVICE_PROXY", "on");
            env.iter().fold(builder, |it, (name, value)| it.env(name, value))
        })?;
        for (namespace, name, node) in [
            ("shop", "web", 1),
            ("shop", "cart", 1),
            ("shop", "db", 2),
            ("free", "curl", 1),
            ("kube-system", "dns", 2),
        ] {
            inner.api.put(&objects::namespace(
                namespace,
                &[("kubernetes.io/metadata.name", namespace)],
            ))?;
            // This label must count only in kube-system.
            inner.add(namespace, name, node, &[("k8s-app", "kube-dns"), ("app", name)])?;
        }
        let ports = json!(["TCP", "UDP"].map(|it| json!({"name": it, "protocol": it, "port": 53})));
        inner.api.put(&slice(
            "dns",
            "IPv4",
            &ports,
            &[endpoint(inner.pods["kube-system/dns"].address, "n2")],
        ))?;
        inner.api.put(&service("dns", &json!({"clusterIP": DNS_IP, "ports": ports})))?;
        let (outside, db) =
            (inner.cluster.underlay(), Netns::named(&inner.pods["shop/db"].plan.netns));
        outside.ip("link set lo up\nroute add local 198.18.0.0/16 dev lo\n")?;
        let mut lab = Self {
            coredns: Vec::new(),
            _servers: [EchoServer::start(&outside, "outside")?, EchoServer::start(&db, "db")?],
            inner,
        };
        lab.write_zone()?;
        lab.start_coredns(&lab.netns("kube-system/dns"), DNS_IP)?;
        lab.inner.converge()?;
        Ok(lab)
    }

    fn write_zone(&self) -> Result {
        let mut zone = format!(
            "$TTL 1\n@ SOA ns admin 1 1 1 1 1\ndb.shop.svc AAAA {}\n",
            self.inner.pods["shop/db"].addresses()[1]
        );
        zone += &format!("cdn A {}\nlasting.cdn 600 A {}\n", host(0), host(HOSTS));
        for n in 0..HOSTS {
            zone += &format!(
                "h{n} A {0}\nh{n}.cdn A {0}\na{n} CNAME h{n}.cdn\nc{n}.app CNAME h{n}\n",
                host(n)
            );
        }
        for (name, numbers) in [("fragmented", 1000..1200), ("segmented", 2000..3000)] {
            zone.extend(numbers.map(|it| format!("{name}.cdn A {}\n", host(it))));
        }
        let path = |name| self.inner.cluster.directory().join(name);
        std::fs::write(path("zone"), zone)?;
        Ok(std::fs::write(
            path("Corefile"),
            format!(
                "test:53 test:{UNPRIVILEGED_DNS_PORT} {{\n file {}\n}}\n",
                path("zone").display()
            ),
        )?)
    }

    /// Starts CoreDNS in a namespace, and waits until pods reach it at `address`.
    pub(super) fn start_coredns(&mut self, netns: &Netns, address: IpAddr) -> Result {
        let directory = self.inner.cluster.directory();
        let argv =
            [Binaries::with_kubeadm()?.path("coredns"), "-conf".into(), directory.join("Corefile")]
                .map(|it| it.display().to_string());
        self.coredns.push(Process::start(
            Some(netns),
            &directory.join(format!("coredns-{address}.log")),
            &argv,
            &[],
        )?);
        wait_until("CoreDNS", WAIT_TIMEOUT, || {
            self.netns("free/curl")
                .run(|| Connection::open(Transport::Tcp, (address, 53).into(), DENIAL_TIMEOUT))??;
            Ok(self.resolve_at(address, "free/curl", "cdn.test")? == host(0))
        })
        .map(drop)
    }

    pub(super) fn allow(&self, names: &[&str]) -> Result {
        self.inner.api.put(&policy("shop", names, ECHO_PORT))?;
        self.inner.converge().map(drop)
    }

    pub(super) fn netns(&self, pod: &str) -> Netns {
        Netns::named(&self.inner.pods[pod].plan.netns)
    }

    pub(super) fn resolve(&self, pod: &str, name: &str) -> Result<IpAddr> {
        self.resolve_at(DNS_IP, pod, name)
    }

    pub(super) fn resolve_at(&self, server: IpAddr, pod: &str, name: &str) -> Result<IpAddr> {
        self.netns(pod)
            .run(|| DnsClient::open(Transport::Udp, server)?.resolve(name, Family::V4))??
            .pop()
            .context("no address")
    }

    #[track_caller]
    pub(super) fn connect(&self, pod: &str, to: IpAddr) -> Result<Connection> {
        let caller = std::panic::Location::caller();
        self.netns(pod).run(|| connect(to))?.with_context(|| format!("{caller}: {pod}"))
    }

    pub(super) fn is_denied(&self, pod: &str, to: IpAddr) -> Result<bool> {
        let result = self
            .netns(pod)
            .run(|| Connection::open(Transport::Tcp, (to, ECHO_PORT).into(), DENIAL_TIMEOUT))?;
        Ok(result.is_err_and(|it| it.kind() == ErrorKind::TimedOut))
    }

    /// Fails if n1 has denied any packet, even if its retransmission has passed.
    pub(super) fn ensure_no_denials(&self) -> Result {
        for set in ["refused-out4", "refused-out6"] {
            let counters =
                self.inner.cluster.node(1).exec(&["nft", "list set inet weft-policy", set])?;
            ensure!(counters.matches("packets 0 ").count() == 2, "{counters}");
        }
        Ok(())
    }
}

/// Connects to an echo server from the calling thread's namespace.
pub(super) fn connect(to: IpAddr) -> Result<Connection> {
    let mut connection = Connection::open(Transport::Tcp, (to, ECHO_PORT).into(), WAIT_TIMEOUT)
        .with_context(|| format!("cannot connect to {to}"))?;
    connection.request()?;
    Ok(connection)
}
