//! Predicts the DNS settings that podman gives a container. Pure.

use std::net::{IpAddr, Ipv4Addr};

/// The servers that podman uses if the host has none that a container can reach.
const PODMAN_DEFAULT_SERVERS: [Ipv4Addr; 2] =
    [Ipv4Addr::new(8, 8, 8, 8), Ipv4Addr::new(8, 8, 4, 4)];
/// Resolvers ignore any further servers.
const MAX_SERVERS: usize = 3;

/// The servers and the search domains in a `resolv.conf`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ResolvConf {
    servers: Vec<IpAddr>,
    pub search_domains: Vec<String>,
}

impl ResolvConf {
    /// Parses the file, and skips what it does not understand.
    pub(super) fn parse(text: &str) -> Self {
        let mut conf = Self::default();
        for line in text.lines() {
            let mut words = line.split('#').next().unwrap_or_default().split_whitespace();
            match words.next() {
                Some("nameserver") => {
                    conf.servers.extend(words.next().and_then(|word| word.parse::<IpAddr>().ok()));
                }
                Some("search") => {
                    let domains = words.filter(|domain| *domain != ".");
                    conf.search_domains = domains.map(str::to_owned).collect();
                }
                _ => {}
            }
        }
        conf
    }

    /// Returns the file that lists the real servers, if this one has only a local stub resolver.
    pub(super) fn upstream_file(&self) -> Option<&'static str> {
        match self.servers[..] {
            [IpAddr::V4(stub)] if stub.octets() == [127, 0, 0, 53] => {
                Some("/run/systemd/resolve/resolv.conf")
            }
            [IpAddr::V4(Ipv4Addr::LOCALHOST)] => Some("/run/NetworkManager/no-stub-resolv.conf"),
            _ => None,
        }
    }

    /// Returns the servers that podman copies from the host's file to a container's.
    pub(super) fn container_servers(&self, has_ipv6: bool) -> Vec<IpAddr> {
        let is_usable = |server: &IpAddr| !server.is_loopback() && (server.is_ipv4() || has_ipv6);
        let usable = self.servers.iter().copied().filter(is_usable);
        let servers: Vec<_> = usable.take(MAX_SERVERS).collect();
        if servers.is_empty() { PODMAN_DEFAULT_SERVERS.map(IpAddr::V4).to_vec() } else { servers }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn containers_get_the_servers_that_they_can_reach() {
        let conf = ResolvConf::parse(
            "# nameserver 192.0.2.9\nsearch old\nnameserver 127.0.0.1\nnameserver fd00::53\n\
             nameserver\t192.0.2.53 # site\nsearch a.example b.example\noptions ndots:2\n",
        );
        assert_eq!(conf.search_domains, ["a.example", "b.example"]);
        assert_eq!(conf.upstream_file(), None);
        assert_eq!(format!("{:?}", conf.container_servers(false)), "[192.0.2.53]");
        assert_eq!(format!("{:?}", conf.container_servers(true)), "[fd00::53, 192.0.2.53]");
    }

    #[test]
    fn a_stub_resolver_is_bypassed() {
        let stub = ResolvConf::parse("nameserver 127.0.0.53\nsearch .\n");
        assert_eq!(stub.upstream_file(), Some("/run/systemd/resolve/resolv.conf"));
        assert!(stub.search_domains.is_empty());
        assert_eq!(stub.container_servers(true), PODMAN_DEFAULT_SERVERS);
    }
}
