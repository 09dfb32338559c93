//! Cuts gossip out of packets that is no news. Pure.
//!
//! Every piece of news arrives about ten times, and each time the SWIM library would search all its
//! members to find out that it is old.

use std::borrow::Cow;

use foca::{Codec, Member};

use crate::membership::codec::{COUNT, MEMBER, SwimCodec, SwimId};

/// The members in the body of a packet. None if it is malformed: the library then refuses it.
fn members(body: &[u8]) -> impl Iterator<Item = &[u8]> {
    let whole = body.split_first_chunk::<COUNT>().filter(|(count, members)| {
        usize::from(u16::from_be_bytes(**count)) * MEMBER == members.len()
    });
    whole.map_or(&[][..], |(_, members)| members).chunks_exact(MEMBER)
}

/// The packet without what is no news, and the news in it. `body` is the part of the packet that
/// follows the header.
pub(crate) fn sifted<'a>(
    packet: &'a [u8],
    body: &'a [u8],
    is_news: impl Fn(&Member<SwimId>) -> bool,
) -> (Cow<'a, [u8]>, Vec<Member<SwimId>>) {
    let told = members(body).map(|member| (member, SwimCodec.decode_member(member).ok()));
    // What cannot be read is left to the library, which then refuses the packet.
    let kept: Vec<_> = told.filter(|(_, told)| told.as_ref().is_none_or(&is_news)).collect();
    let mut trimmed = Cow::Borrowed(packet);
    if kept.len() < members(body).count() {
        let mut bytes = packet[..packet.len() - body.len()].to_vec();
        bytes.extend(u16::try_from(kept.len()).unwrap_or(u16::MAX).to_be_bytes());
        kept.iter().for_each(|(member, _)| bytes.extend_from_slice(member));
        trimmed = Cow::Owned(bytes);
    }
    (trimmed, kept.into_iter().filter_map(|(_, told)| told).collect())
}

#[cfg(test)]
mod tests {
    use foca::{Header, Message, State};
    use weft_proto::id::NodeId;

    use super::*;

    fn id(n: u8) -> SwimId {
        SwimId { node: NodeId([n; 16]), session: 1, rejoins: 0 }
    }

    /// Header and body of a packet of node 2 for node 1.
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
    fn only_news_are_let_through() {
        let of_three = |told: &Member<SwimId>| *told.id() == id(3);
        let (all, start) = packet(&[(1, State::Suspect), (3, State::Alive), (4, State::Down)]);
        let (trimmed, news) = sifted(&all, &all[start..], of_three);
        assert_eq!(trimmed, packet(&[(3, State::Alive)]).0);
        assert_eq!(news, [Member::alive(id(3))]);
        let (trimmed, news) = sifted(&trimmed, &trimmed[start..], of_three);
        assert!(matches!(trimmed, Cow::Borrowed(_)) && news.len() == 1, "nothing is left to cut");
        let (old, start) = packet(&[(4, State::Down)]);
        let (trimmed, news) = sifted(&old, &old[start..], of_three);
        assert_eq!((trimmed.as_ref(), news.len()), (&packet(&[]).0[..], 0));
    }

    #[test]
    fn what_is_no_list_of_members_is_left_to_the_library() {
        let (whole, start) = packet(&[(3, State::Alive), (4, State::Alive)]);
        for end in start..whole.len() {
            let cut = &whole[..end];
            let (trimmed, news) = sifted(cut, &cut[start..], |_| false);
            assert_eq!((trimmed.as_ref(), news.len()), (cut, 0));
        }
        let mut unknown = whole.clone();
        unknown[whole.len() - 1] = 9;
        let (trimmed, news) = sifted(&unknown, &unknown[start..], |_| false);
        assert_eq!((trimmed.len(), news.len()), (whole.len() - MEMBER, 0));
    }
}
