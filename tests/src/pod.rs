//! A test pod: a network namespace attached by the CNI plugin.

use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use weft_lab::netns::Netns;
use weft_lab::pods::{CniOutput, IFNAME, Shim};
use weft_lab::probe::EchoSocket;
use weft_lab::topology::PodPlan;
use weft_proto::names::host_ifname;

use crate::wait_until;

/// An attached pod. Dropping it does nothing: the cluster removes its namespace.
#[derive(Debug, Clone)]
pub struct Pod {
    /// Names.
    pub plan: PodPlan,
    /// The plugin that attached the pod.
    pub shim: Shim,
    /// The ADD result.
    pub result: CniOutput,
    address: IpAddr,
}

impl Pod {
    /// Runs CNI ADD. On failure, the error includes the CNI error code and message.
    pub fn attach(shim: Shim, plan: PodPlan) -> Result<Self> {
        let what = format!("ADD of {}", plan.name);
        let result = shim.pod("ADD", &plan)?.ok(&what)?;
        let address = result.addresses().first().map(ipnet::IpNet::addr);
        let address = address.with_context(|| format!("{what}: no address: {}", result.json))?;
        Ok(Self { plan, shim, result, address })
    }

    /// Runs CNI DEL, then removes the namespace.
    pub fn detach(&self) -> Result<CniOutput> {
        let output = self.shim.pod("DEL", &self.plan)?.ok(&format!("DEL of {}", self.plan.name))?;
        self.netns().delete()?;
        Ok(output)
    }

    /// Returns the pod's network namespace.
    pub fn netns(&self) -> Netns {
        Netns::named(&self.plan.netns)
    }

    /// Returns the pod's first address.
    pub fn address(&self) -> IpAddr {
        self.address
    }

    /// Returns the name of the pod's host-side veth.
    pub fn host_veth(&self) -> String {
        host_ifname(&self.plan.container_id, IFNAME)
    }

    /// Returns the MTU of the pod's interface.
    pub fn mtu(&self) -> Result<usize> {
        let text = self.netns().exec(&["ip", "-o", "link", "show", "eth0"])?;
        let (_, rest) = text.split_once(" mtu ").context("no mtu")?;
        Ok(rest.split(' ').next().unwrap_or_default().parse()?)
    }

    /// Sends one ICMP echo request. Returns the RTT, or `None` if there is no reply.
    pub fn ping(&self, to: IpAddr) -> Result<Option<Duration>> {
        Ok(EchoSocket::open(&self.netns(), to)?.ping(1, 56, Duration::from_millis(250))?)
    }

    /// Pings until a reply arrives. Returns the time waited.
    pub fn wait_ping(&self, to: IpAddr, timeout: Duration) -> Result<Duration> {
        let echo = EchoSocket::open(&self.netns(), to)?;
        let mut sequence = 0_u16;
        wait_until(&format!("{} to reach {to}", self.plan.name), timeout, || {
            sequence = sequence.wrapping_add(1);
            Ok(echo.ping(sequence, 56, Duration::from_millis(50))?.is_some())
        })
    }

    /// Sends one ping with DF set and a total packet size of `bytes`.
    pub fn ping_df(&self, to: IpAddr, bytes: usize) -> Result<io::Result<bool>> {
        let headers = if to.is_ipv4() { 20 + 8 } else { 40 + 8 };
        let echo = EchoSocket::open(&self.netns(), to)?;
        echo.dont_fragment()?;
        let result = echo.ping(7, bytes.saturating_sub(headers), Duration::from_secs(1));
        Ok(result.map(|rtt| rtt.is_some()))
    }
}

/// Waits until every pod can reach all addresses of every other pod. Returns the time waited.
pub fn wait_all_reach(pods: &[Pod], timeout: Duration) -> Result<Duration> {
    let start = Instant::now();
    for from in pods {
        for to in pods.iter().filter(|to| to.address() != from.address()) {
            for net in to.result.addresses() {
                from.wait_ping(net.addr(), timeout)?;
            }
        }
    }
    Ok(start.elapsed())
}

/// Waits until each pod in `from` can reach each pod in `to`. All pairs ping concurrently, as in a
/// busy cluster.
pub fn wait_reach_parallel(from: &[&Pod], to: &[&Pod], timeout: Duration) -> Result<()> {
    let pairs = from.iter().flat_map(|from| to.iter().map(move |to| (from, to.address())));
    std::thread::scope(|scope| {
        let waiting: Vec<_> = pairs
            .filter(|(from, to)| from.address() != *to)
            .map(|(from, to)| scope.spawn(move || from.wait_ping(to, timeout)))
            .collect();
        waiting
            .into_iter()
            .try_for_each(|thread| thread.join().map_err(|_| anyhow!("panicked"))?.map(drop))
    })
}
