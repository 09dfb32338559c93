//! Attachments (one interface of one sandbox), and the veth alias that stores their metadata.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::names::{format_mac, parse_mac};

/// Identifies a CNI attachment by container ID and interface name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct AttachmentKey {
    /// `CNI_CONTAINERID`.
    pub container_id: String,
    /// `CNI_IFNAME`.
    pub ifname: String,
}

impl std::fmt::Display for AttachmentKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.container_id, self.ifname)
    }
}

/// Maximum length of `IFLA_IFALIAS` (`IFALIASZ - 1`).
pub const MAX_ALIAS_LEN: usize = 255;
const ALIAS_TAG: &str = "weft1";
/// Prefix of the last word of a host-side veth's alias (`IFLA_IFALIAS`) if the previous CNI plugin
/// created the veth. That word encodes the [`Origin`].
const ORIGIN_PREFIX: &str = "was=";
/// Prefix of the last word of an alias if the container's MAC address was requested.
const MAC_PREFIX: &str = "mac=";
/// Appended to a pod name that may have been truncated. It never occurs in a real name.
pub const TRUNCATION_MARK: char = '…';

/// How the previous CNI plugin had set up an interface that weft has migrated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Origin {
    /// Original name of the host-side veth.
    pub host_ifname: String,
    /// The bridge that the veth was attached to. Empty if it was routed.
    pub bridge: String,
    /// MAC of the pod's interface, which differs from the result of
    /// [`pod_mac`](crate::names::pod_mac).
    pub mac: [u8; 6],
}

impl Origin {
    fn to_text(&self) -> String {
        let Self { host_ifname, bridge, mac } = self;
        format!("{ORIGIN_PREFIX}{host_ifname},{bridge},{}", format_mac(*mac))
    }

    fn parse(sanitize: &str) -> Option<Self> {
        let mut parts = sanitize.strip_prefix(ORIGIN_PREFIX)?.split(',');
        let (host_ifname, bridge) = (parts.next()?.to_owned(), parts.next()?.to_owned());
        Some(Self { host_ifname, bridge, mac: parse_mac(parts.next()?)? })
    }
}

/// The contents of a host-side veth's alias, from which a lost lease store can be rebuilt. The
/// format is `weft1 CONTAINER IFNAME ADDR[,ADDR] [NAMESPACE/POD [UID]] [was=…|mac=…]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Alias {
    /// Identifies the attachment.
    pub key: AttachmentKey,
    /// The attachment's addresses.
    pub addresses: Vec<IpAddr>,
    /// `namespace/name` of the pod. Ends with [`TRUNCATION_MARK`] if it did not fit.
    pub pod: Option<String>,
    /// UID of the pod. Missing on interfaces from earlier versions if the name used up all the
    /// space.
    pub uid: Option<String>,
    /// Set if the previous CNI plugin created the interface.
    pub origin: Option<Origin>,
    /// The MAC address that was requested for the container's interface. Never set together with
    /// `origin`.
    pub mac: Option<[u8; 6]>,
}

impl Alias {
    /// Formats the text for a host-side veth's `IFLA_IFALIAS`. Returns `None` if it does not fit
    /// even without the pod's name, which takes a container ID of more than about 180 bytes.
    pub fn to_text(&self) -> Option<String> {
        let addresses: Vec<_> = self.addresses.iter().map(ToString::to_string).collect();
        let mut text = format!(
            "{ALIAS_TAG} {} {} {}",
            self.key.container_id,
            self.key.ifname,
            addresses.join(",")
        );
        let origin = self.origin.as_ref().map(|origin| format!(" {}", origin.to_text()));
        let suffix = origin.or(self.mac.map(|mac| format!(" {MAC_PREFIX}{}", format_mac(mac))));
        let max_len = MAX_ALIAS_LEN - suffix.as_ref().map_or(0, String::len).min(MAX_ALIAS_LEN);
        if text.len() > max_len {
            return None;
        }
        let sanitize = |text: &str| text.chars().filter(char::is_ascii_graphic).collect::<String>();
        let pod = self.pod.as_deref().map_or_default(sanitize);
        // The UID can identify a pod whose name is truncated, but only together with the namespace.
        let min_pod_len = pod.find('/').map_or(1, |slash| slash + 2).min(pod.len());
        let uid = self.uid.as_deref().map(sanitize).filter(|uid| {
            !uid.is_empty() && text.len() + 1 + min_pod_len + 1 + uid.len() <= max_len
        });
        let taken = text.len() + 1 + uid.as_ref().map_or(0, |uid| 1 + uid.len());
        let pod = &pod[..pod.len().min(max_len.saturating_sub(taken))];
        if !pod.is_empty() {
            text.extend([" ", pod]);
            if let Some(uid) = uid {
                text.extend([" ", &uid]);
            }
        }
        text.extend(suffix);
        Some(text)
    }

    /// Parses the alias (`IFLA_IFALIAS`) of a host-side veth. Returns `None` if weft did not write
    /// it.
    pub fn parse(text: &str) -> Option<Self> {
        let (rest, origin, mac) = match text.rsplit_once(' ') {
            Some((rest, last)) if last.starts_with(ORIGIN_PREFIX) => {
                (rest, Some(Origin::parse(last)?), None)
            }
            Some((rest, last)) if last.starts_with(MAC_PREFIX) => {
                (rest, None, Some(parse_mac(&last[MAC_PREFIX.len()..])?))
            }
            _ => (text, None, None),
        };
        let mut words = rest.split(' ');
        if words.next() != Some(ALIAS_TAG) {
            return None;
        }
        let container_id = words.next().filter(|w| !w.is_empty())?.to_owned();
        let ifname = words.next().filter(|w| !w.is_empty())?.to_owned();
        let addresses =
            words.next()?.split(',').map(str::parse).collect::<Result<Vec<_>, _>>().ok()?;
        let mut pod = words.next().filter(|w| !w.is_empty()).map(str::to_owned);
        // The alias has the maximum length, so the name may have been truncated.
        if text.len() == MAX_ALIAS_LEN
            && let Some(pod) = &mut pod
        {
            pod.push(TRUNCATION_MARK);
        }
        let uid = words.next().filter(|w| !w.is_empty()).map(str::to_owned);
        Some(Self { key: AttachmentKey { container_id, ifname }, addresses, pod, uid, origin, mac })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alias_round_trip_and_limit() {
        let name = format!("default/{}", "p".repeat(253));
        let alias = Alias {
            key: AttachmentKey { container_id: "a".repeat(64), ifname: "eth0".into() },
            addresses: vec!["10.32.0.1".parse().unwrap(), "fd00::1".parse().unwrap()],
            pod: Some(name.clone()),
            uid: Some("1d2c".into()),
            origin: None,
            mac: None,
        };
        let text = alias.to_text().unwrap();
        assert_eq!(text.len(), MAX_ALIAS_LEN);
        let back = Alias::parse(&text).unwrap();
        assert_eq!(
            (&back.key, &back.addresses, &back.uid),
            (&alias.key, &alias.addresses, &alias.uid)
        );
        let known = |alias: &Alias| {
            alias.pod.clone().unwrap().strip_suffix(TRUNCATION_MARK).map(str::to_owned)
        };
        assert!(known(&back).is_some_and(|known| name.starts_with(&known)), "{back:?}");
        assert_eq!(back.to_text(), Some(text));
        // Earlier versions used all the space for the name.
        let start = format!("weft1 {} eth0 10.32.0.1 {name}", alias.key.container_id);
        let early = Alias::parse(&start[..MAX_ALIAS_LEN]).unwrap();
        assert!(known(&early).is_some_and(|known| name.starts_with(&known)) && early.uid.is_none());
        let short = Alias { pod: Some("default/p".into()), ..alias.clone() };
        assert_eq!(Alias::parse(&short.to_text().unwrap()), Some(short));
        assert_eq!(Alias::parse("eth0 of somebody"), None);
        let origin =
            Origin { host_ifname: "veth1a".into(), bridge: "cni0".into(), mac: [2, 0, 0, 0, 0, 9] };
        for (pod, uid) in [(None, None), (Some(name.clone()), Some("1d2c".to_owned()))] {
            let taken = Alias { pod, uid, origin: Some(origin.clone()), ..alias.clone() };
            let text = taken.to_text().unwrap();
            let back = Alias::parse(&text).unwrap();
            assert!(text.len() <= MAX_ALIAS_LEN && back.origin == taken.origin, "{text}");
            assert_eq!((back.pod.is_some(), back.uid), (taken.pod.is_some(), taken.uid));
        }
        let with_mac = Alias { pod: None, uid: None, mac: Some(origin.mac), ..alias.clone() };
        assert_eq!(Alias::parse(&with_mac.to_text().unwrap()), Some(with_mac));
        let with_id_len = |length| Alias {
            key: AttachmentKey { container_id: "a".repeat(length), ..alias.key.clone() },
            ..alias.clone()
        };
        assert_eq!(with_id_len(300).to_text(), None);
        // Fields that do not fit are omitted entirely, starting with the UID.
        for length in 190..230 {
            let Some(text) = with_id_len(length).to_text() else { continue };
            let back = Alias::parse(&text).unwrap();
            assert_eq!(
                (back.key, back.addresses),
                (with_id_len(length).key, alias.addresses.clone())
            );
            assert!(back.uid.is_none_or(|uid| uid == "1d2c"), "{text}");
        }
    }
}
