//! Attachments: one interface of one sandbox, and how a veth carries its facts.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::names::{format_mac, parse_mac};

/// What CNI calls an attachment: (container id, interface name).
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

/// Longest IFLA_IFALIAS the kernel keeps (IFALIASZ - 1).
pub const ALIAS_MAX: usize = 255;
const ALIAS_TAG: &str = "weft1";
/// Begins the last word of an alias whose interface another network has wired.
const ORIGIN: &str = "was=";
/// Ends a pod's name of which only the beginning may be known. No name has it.
pub const CUT: char = '…';

/// How another network had wired an interface that weft has taken over.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Origin {
    /// The host end, as that network called it.
    pub host_ifname: String,
    /// The bridge that it was a port of; empty if it was routed.
    pub bridge: String,
    /// MAC of the pod's end: not the one that [`pod_mac`](crate::names::pod_mac) would give.
    pub mac: [u8; 6],
}

impl Origin {
    fn to_text(&self) -> String {
        let Self { host_ifname, bridge, mac } = self;
        format!("{ORIGIN}{host_ifname},{bridge},{}", format_mac(*mac))
    }

    fn parse(word: &str) -> Option<Self> {
        let mut parts = word.strip_prefix(ORIGIN)?.split(',');
        let (host_ifname, bridge) = (parts.next()?.to_owned(), parts.next()?.to_owned());
        Some(Self { host_ifname, bridge, mac: parse_mac(parts.next()?)? })
    }
}

/// What the host veth's alias says, so that a lost lease store can be rebuilt
/// from the kernel: `weft1 CONTAINER IFNAME ADDR[,ADDR] [NAMESPACE/POD [UID]] [was=…]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Alias {
    /// Attachment.
    pub key: AttachmentKey,
    /// Its addresses.
    pub addresses: Vec<IpAddr>,
    /// `namespace/name` of the pod. Where there was no room for all of it, it ends with [`CUT`].
    pub pod: Option<String>,
    /// Uid of the pod. Interfaces of earlier versions lack it where the name took all the room.
    pub uid: Option<String>,
    /// Set where another network has made the interface.
    pub origin: Option<Origin>,
}

impl Alias {
    /// The alias text; `None` if even without the pod's name it does not fit
    /// (a container id over about 180 bytes).
    pub fn to_text(&self) -> Option<String> {
        let addresses: Vec<_> = self.addresses.iter().map(ToString::to_string).collect();
        let mut text = format!(
            "{ALIAS_TAG} {} {} {}",
            self.key.container_id,
            self.key.ifname,
            addresses.join(",")
        );
        let origin = self.origin.as_ref().map(|origin| format!(" {}", origin.to_text()));
        let most = ALIAS_MAX - origin.as_ref().map_or(0, String::len).min(ALIAS_MAX);
        if text.len() > most {
            return None;
        }
        let word = |text: &str| text.chars().filter(char::is_ascii_graphic).collect::<String>();
        let pod = self.pod.as_deref().map(word).unwrap_or_default();
        // By its uid a pod is found without the end of its name, but not without its namespace.
        let least = pod.find('/').map_or(1, |slash| slash + 2).min(pod.len());
        let uid = self
            .uid
            .as_deref()
            .map(word)
            .filter(|uid| !uid.is_empty() && text.len() + 1 + least + 1 + uid.len() <= most);
        let taken = text.len() + 1 + uid.as_ref().map_or(0, |uid| 1 + uid.len());
        let pod = &pod[..pod.len().min(most.saturating_sub(taken))];
        if !pod.is_empty() {
            text.extend([" ", pod]);
            if let Some(uid) = uid {
                text.extend([" ", &uid]);
            }
        }
        text.extend(origin);
        Some(text)
    }

    /// Reads an alias; `None` for anything that is not ours.
    pub fn parse(text: &str) -> Option<Self> {
        let (rest, origin) = match text.rsplit_once(' ') {
            Some((rest, last)) if last.starts_with(ORIGIN) => (rest, Some(Origin::parse(last)?)),
            _ => (text, None),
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
        // There may have been more of it.
        if text.len() == ALIAS_MAX
            && let Some(pod) = &mut pod
        {
            pod.push(CUT);
        }
        let uid = words.next().filter(|w| !w.is_empty()).map(str::to_owned);
        Some(Self { key: AttachmentKey { container_id, ifname }, addresses, pod, uid, origin })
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
        };
        let text = alias.to_text().unwrap();
        assert_eq!(text.len(), ALIAS_MAX);
        let back = Alias::parse(&text).unwrap();
        assert_eq!(
            (&back.key, &back.addresses, &back.uid),
            (&alias.key, &alias.addresses, &alias.uid)
        );
        let known = |alias: &Alias| alias.pod.clone().unwrap().strip_suffix(CUT).map(str::to_owned);
        assert!(known(&back).is_some_and(|known| name.starts_with(&known)), "{back:?}");
        assert_eq!(back.to_text(), Some(text));
        // As earlier versions wrote it: all the room was for the name.
        let start = format!("weft1 {} eth0 10.32.0.1 {name}", alias.key.container_id);
        let early = Alias::parse(&start[..ALIAS_MAX]).unwrap();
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
            assert!(text.len() <= ALIAS_MAX && back.origin == taken.origin, "{text}");
            assert_eq!((back.pod.is_some(), back.uid), (taken.pod.is_some(), taken.uid));
        }
        let of = |length| Alias {
            key: AttachmentKey { container_id: "a".repeat(length), ..alias.key.clone() },
            ..alias.clone()
        };
        assert_eq!(of(300).to_text(), None);
        // What has no room is left out whole, first the uid.
        for length in 190..230 {
            let Some(text) = of(length).to_text() else { continue };
            let back = Alias::parse(&text).unwrap();
            assert_eq!((back.key, back.addresses), (of(length).key, alias.addresses.clone()));
            assert!(back.uid.is_none_or(|uid| uid == "1d2c"), "{text}");
        }
    }
}
