//! The reasons of conditions, and what follows from each.

use std::cmp::Ordering;
use std::fmt;

use serde::{Deserialize, Serialize, Serializer};

/// Where a condition is shown: causes first, since to mend an effect instead may do harm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Place {
    /// It causes others.
    Cause,
    /// It mostly stands alone.
    Middle,
    /// Others mostly cause it.
    Effect,
}

/// What else the agent has to know of a reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Property {
    /// While it is broken no pod can start, although the agent itself is ready: the runtime has no
    /// plugin to ask, or an ADD fails.
    StopsPods,
    /// The node has no place in the cluster, so no pod can start.
    Outside,
    /// It keeps a node outside, though a member can live with it for a while.
    KeepsOut,
    /// Whoever finds it logs it at once, and each peer or refusal by itself.
    LoggedWhenFound,
    /// Every node sees it, so only the leader writes an Event.
    SeenByAll,
}

macro_rules! reasons {
    ($($place:ident { $($reason:ident $([$($property:ident)+])?,)+ })+) => {
        /// Why a condition holds: a stable word, for alerts.
        #[derive(Debug, Clone, PartialEq, Eq, Hash, Deserialize)]
        #[serde(from = "String")]
        #[allow(missing_docs, reason = "docs/conditions.md explains each")]
        pub enum Reason {
            $($($reason,)+)+
            /// From the agent of a later release. Only [`Self::from`] makes it: its text is none of
            /// the words above.
            Other(String),
        }

        impl Reason {
            /// All that this version knows.
            pub const ALL: &[Self] = &[$($(Self::$reason,)+)+];

            /// The word.
            pub fn as_str(&self) -> &str {
                match self {
                    $($(Self::$reason => stringify!($reason),)+)+
                    Self::Other(text) => text,
                }
            }

            fn row(&self) -> (Place, &'static [Property]) {
                match self {
                    $($(Self::$reason => (Place::$place, &[$($(Property::$property),+)?]),)+)+
                    Self::Other(_) => (Place::Middle, &[]),
                }
            }
        }
    };
}

reasons! {
    // In the order in which they have to be mended.
    Cause {
        NoUnderlay [KeepsOut],
        RunDirRemoved,
        StateDirUnwritable,
        StoreFailed,
        SlowDisk,
        RefusedByPeer,
        PeerRefused,
        ForeignDevice [StopsPods],
        KernelRefused [LoggedWhenFound],
        RouteOverlap,
        ForwardDrop,
        NoEncryption [LoggedWhenFound],
        PeerUnencrypted,
    }
    Middle {
        AddressesLow [SeenByAll],
        AgentSilent,
        ApiPortTaken,
        BlockOutsideRange,
        ClusterCidr,
        ClusterDiffers,
        ClusterSilent,
        ClusterUnrecorded,
        CniDamaged,
        CniInstall [StopsPods],
        CniNotFirst,
        CniUnread,
        CommentAsKey,
        ConntrackFull,
        DataPath [LoggedWhenFound],
        Detour [LoggedWhenFound],
        Exhausted [KeepsOut],
        ForeignLease,
        ForeignNexthop,
        ForeignPod,
        HostPathMissing,
        HostPortConflict,
        IdentityCopied,
        KernelFight,
        KubeProxySilent,
        KubernetesAway,
        KubernetesDenied,
        KubernetesUnusable,
        Leaving,
        MtuDiffers,
        MtuTooLarge,
        MtuTooSmall,
        NetworkUnavailable,
        NodeAddress,
        NodeGone,
        NodeMissing,
        OldNetwork,
        OlderVersion,
        OpenMesh,
        OtherNetwork,
        PeerAddressUnknown,
        PeerIsSelf [KeepsOut],
        PeerSilent,
        PolicyDenied,
        PolicyLog,
        PolicyNotServed,
        PolicyProblem,
        PolicyRefused [StopsPods LoggedWhenFound],
        PolicyStale,
        PolicyUnsupported,
        PortTaken,
        RangeIgnored,
        RangeOverlap,
        RunDirUnwritable,
        ServiceFamily,
        ServiceOverlap,
        ServiceSilent,
        StrictRpFilter,
        TakeoverClash,
        TakeoverUnfinished,
        UnknownVariable,
    }
    // In the same order.
    Effect {
        NoQuorum [KeepsOut],
        PeerDead [SeenByAll],
        NotJoined [StopsPods Outside],
        NoOwnAddress [Outside],
        NotReady,
        AddressWanted,
        PolicyNotKept,
    }
}

impl Reason {
    /// Place on the screen.
    pub fn rank(&self) -> impl Ord + use<> {
        let (place, _) = self.row();
        let at = Self::ALL.iter().position(|known| known == self);
        (place, at.filter(|_| place != Place::Middle))
    }

    /// What else there is to know of it.
    pub fn has(&self, property: Property) -> bool {
        self.row().1.contains(&property)
    }
}

impl From<String> for Reason {
    fn from(text: String) -> Self {
        Self::ALL.iter().find(|known| known.as_str() == text).cloned().unwrap_or(Self::Other(text))
    }
}

impl Serialize for Reason {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// By the word, as people look for it.
impl Ord for Reason {
    fn cmp(&self, other: &Self) -> Ordering {
        self.as_str().cmp(other.as_str())
    }
}

impl PartialOrd for Reason {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reason_is_read_and_written_as_its_word() {
        let read = |word: &str| serde_json::from_str::<Reason>(&format!("\"{word}\"")).unwrap();
        for reason in Reason::ALL {
            assert_eq!(serde_json::to_value(reason).unwrap(), reason.as_str());
            assert_eq!(read(reason.as_str()), *reason);
        }
        let later = read("NotInventedYet");
        assert_eq!(later, Reason::Other("NotInventedYet".into()));
        assert_eq!(serde_json::to_value(&later).unwrap(), "NotInventedYet");
        assert!(later.rank() == Reason::DataPath.rank(), "neither cause nor effect");
    }
}
