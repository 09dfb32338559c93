//! Strips already known updates from gossip packets. No I/O.
//!
//! Each update arrives about ten times, and each time foca would scan all members only to find that
//! it is stale.

use std::borrow::Cow;

use foca::{Codec, Member};

use crate::membership::codec::{COUNT_LEN, MEMBER_LEN, SwimCodec, SwimId};

/// Returns the encoded members in a packet body. Returns none if the body is malformed, in which
/// case foca rejects the packet.
fn members(body: &[u8]) -> impl Iterator<Item = &[u8]> {
    let valid = body.split_first_chunk::<COUNT_LEN>().filter(|(count, members)| {
        usize::from(u16::from_be_bytes(**count)) * MEMBER_LEN == members.len()
    });
    valid
        .map_or(&[][..], |(_, members)| members)
        .as_chunks::<MEMBER_LEN>()
        .0
        .iter()
        .map(|it| &it[..])
}

/// Returns the packet without its already known updates, and the new updates that remain. `body` is
/// the part of the packet after the header.
pub(crate) fn strip_known_updates<'a>(
    packet: &'a [u8],
    body: &'a [u8],
    is_new: impl Fn(&Member<SwimId>) -> bool,
) -> (Cow<'a, [u8]>, Vec<Member<SwimId>>) {
    let decoded = members(body).map(|member| (member, SwimCodec.decode_member(member).ok()));
    // Keep undecodable entries, so that foca rejects the packet.
    let kept: Vec<_> =
        decoded.filter(|(_, decoded)| decoded.as_ref().is_none_or(&is_new)).collect();
    let mut trimmed = Cow::Borrowed(packet);
    if kept.len() < members(body).count() {
        let mut bytes = packet[..packet.len() - body.len()].to_vec();
        bytes.extend(u16::try_from(kept.len()).unwrap_or(u16::MAX).to_be_bytes());
        kept.iter().for_each(|(member, _)| bytes.extend_from_slice(member));
        trimmed = Cow::Owned(bytes);
    }
    (trimmed, kept.into_iter().filter_map(|(_, decoded)| decoded).collect())
}

#[cfg(test)]
mod tests {
    use foca::{Header, Message, State};
    use weft_proto::id::NodeId;

    use super::*;

    fn id(n: u8) -> SwimId {
        SwimId { node: NodeId([n; 16]), session: 1, rejoins: 0 }
    }

    /// Returns a packet from node 2 to node 1, and the offset of its body.
    fn packet(members: &[(u8, State)]) -> (Vec<u8>, usize) {
        let header =
            Header { src: id(2), src_incarnation: 0, dst: id(1), message: Message::Gossip };
        let mut packet = Vec::new();
        SwimCodec.encode_header(&header, &mut packet).unwrap();
        let start = packet.len();
        packet.extend(u16::try_from(members.len()).unwrap().to_be_bytes());
        for (n, state) in members {
            SwimCodec.encode_member(&Member::new(id(*n), 0, *state), &mut packet).unwrap();
        }
        (packet, start)
    }

    #[test]
    fn only_new_updates_are_kept() {
        let is_node_3 = |update: &Member<SwimId>| *update.id() == id(3);
        let (all, start) = packet(&[(1, State::Suspect), (3, State::Alive), (4, State::Down)]);
        let (trimmed, updates) = strip_known_updates(&all, &all[start..], is_node_3);
        assert_eq!(trimmed, packet(&[(3, State::Alive)]).0);
        assert_eq!(updates, [Member::alive(id(3))]);
        let (trimmed, updates) = strip_known_updates(&trimmed, &trimmed[start..], is_node_3);
        assert!(
            matches!(trimmed, Cow::Borrowed(_)) && updates.len() == 1,
            "nothing is left to strip"
        );
        let (old, start) = packet(&[(4, State::Down)]);
        let (trimmed, updates) = strip_known_updates(&old, &old[start..], is_node_3);
        assert_eq!((trimmed.as_ref(), updates.len()), (&packet(&[]).0[..], 0));
    }

    #[test]
    fn malformed_member_list_is_passed_on_to_foca() {
        let (whole, start) = packet(&[(3, State::Alive), (4, State::Alive)]);
        for end in start..whole.len() {
            let cut = &whole[..end];
            let (trimmed, updates) = strip_known_updates(cut, &cut[start..], |_| false);
            assert_eq!((trimmed.as_ref(), updates.len()), (cut, 0));
        }
        let mut unknown = whole.clone();
        unknown[whole.len() - 1] = 9;
        let (trimmed, updates) = strip_known_updates(&unknown, &unknown[start..], |_| false);
        assert_eq!((trimmed.len(), updates.len()), (whole.len() - MEMBER_LEN, 0));
    }
}
