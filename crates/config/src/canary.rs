//! The value of `CANARY_SKIP`.

use weft_proto::api::canary::{CanaryCheck, PodPath, Transport};

use crate::shown::Shown;
use crate::value::escape_excerpt;
use crate::words::list_items;

/// The checks that the canary does not run. A check is skipped if it has all labels of one item.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SkippedChecks(Vec<Vec<&'static str>>);

impl SkippedChecks {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        if text == "all" {
            return Ok(Self(vec![Vec::new()]));
        }
        list_items(text).into_iter().map(parse_item).collect::<Result<_, _>>().map(Self)
    }

    /// Returns true if the canary is off.
    pub fn is_all(&self) -> bool {
        self.0.iter().any(Vec::is_empty)
    }

    /// Returns true if the operator has exempted this check.
    pub fn contains(&self, check: &CanaryCheck) -> bool {
        let prerequisite = |path: &PodPath| {
            // The check of the API server's Service stands for all Services, and exists only for TCP.
            let protocol = if *path == PodPath::Service { Transport::Tcp } else { check.protocol };
            CanaryCheck { path: *path, peer: None, family: check.family, protocol }
        };
        // For the host's connections to another node, the tunnel is a prerequisite too.
        let crosses_tunnel = check.path == PodPath::FromHost && check.peer.is_some();
        let paths = check.path.prerequisites().iter();
        let mut paths = paths.chain(crosses_tunnel.then_some(&PodPath::ToNode));
        self.matches(check) || paths.any(|path| self.matches(&prerequisite(path)))
    }

    fn matches(&self, check: &CanaryCheck) -> bool {
        self.0.iter().any(|item| item.iter().all(|label| check.labels().contains(label)))
    }
}

fn parse_item(item: &str) -> Result<Vec<&'static str>, String> {
    let paths = PodPath::ALL.map(PodPath::as_str);
    let is_named = |label: &&str| item.split('/').any(|word| word.eq_ignore_ascii_case(label));
    let kinds = [&paths[..], &["ipv4", "ipv6"], &["tcp", "udp"]];
    let labels = Vec::from_iter(kinds.iter().filter_map(|it| it.iter().copied().find(is_named)));
    if labels.len() != item.split('/').count() {
        return Err(format!("`{}` matches no check", escape_excerpt(item)));
    }
    Ok(labels)
}

impl Shown for SkippedChecks {
    fn shown(&self, text: &str) -> String {
        let items = Vec::from_iter(self.0.iter().map(|labels| labels.join("/"))).join(",");
        if items.is_empty() { text.to_owned() } else { items }
    }
}

#[cfg(test)]
mod tests {
    use weft_proto::Family;

    use super::*;

    #[test]
    fn an_item_skips_the_checks_that_have_all_its_labels() {
        let (family, protocol) = (Family::V4, Transport::Udp);
        let check = CanaryCheck { path: PodPath::Egress, peer: None, family, protocol };
        let skips = |text: &str| SkippedChecks::parse(text).unwrap().contains(&check);
        for text in ["all", "egress", "udp", "local, Egress/UDP", &check.to_string()] {
            assert!(skips(text), "{text}");
        }
        for text in ["off", "local", "egress/tcp", "egress/ipv6,service/udp"] {
            assert!(!skips(text), "{text}");
        }
    }

    #[test]
    fn the_exemption_of_a_path_covers_the_paths_that_depend_on_it() {
        let skips = |text: &str, path, protocol| {
            let check = CanaryCheck { path, peer: Some("n2".into()), family: Family::V4, protocol };
            SkippedChecks::parse(text).unwrap().contains(&check)
        };
        for text in ["dns", "service", "service/ipv4/tcp", "to-node/udp", "local"] {
            assert!(skips(text, PodPath::Dns, Transport::Udp), "{text}");
        }
        for text in ["egress", "service/ipv6", "to-node/tcp"] {
            assert!(!skips(text, PodPath::Dns, Transport::Udp), "{text}");
        }
        for path in [PodPath::FromHost, PodPath::Offload] {
            assert!(skips("to-node", path, Transport::Tcp));
            assert!(!skips("dns,service", path, Transport::Tcp));
        }
        assert!(!skips("dns", PodPath::Service, Transport::Tcp));
    }
}
