//! Checksums of all records and of the membership. Pure.
//!
//! Nodes are divided into *leaves* by the first bits of their ids. The sum of a leaf is the XOR of
//! the hashes of all that is known of its nodes, and the XOR of all leaves is the *root*. So two
//! nodes find out with a few bytes whether they know the same, and with a few more where they
//! differ.

use weft_proto::id::NodeId;
use weft_proto::wire::v1::MemberState;

/// Sums are kept for this many leaves. [`fold`] makes coarser ones of them.
pub(crate) const LEAVES: usize = 256;

/// The output function of SplitMix64 (Steele, Lea, Flood 2014).
pub fn mix(value: u64) -> u64 {
    let z = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

fn sum(node: NodeId, facts: [u64; 3]) -> u64 {
    let (high, low) = node.0.split_at(8);
    let word = |half: &[u8]| half.iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte));
    [word(high), word(low)].into_iter().chain(facts).fold(0, |sum, fact| mix(sum ^ fact))
}

/// Hash of a record, by its node and its stamp.
pub(crate) fn of_record(node: NodeId, incarnation: u64, version: u64) -> u64 {
    sum(node, [1, incarnation, version])
}

/// Hash of what membership says of a node. Its incarnation does not count: that changes with every
/// refuted suspicion.
pub(crate) fn of_member_state(member_state: &MemberState) -> u64 {
    let rest = u64::from(member_state.rejoins) << 1 | u64::from(member_state.down);
    sum(member_state.node, [2, member_state.session, rest])
}

/// The leaf of a node, where there are `of` leaves.
pub(crate) fn leaf(node: NodeId, of: usize) -> usize {
    usize::from(node.0[0]) * of / LEAVES
}

/// True for a number of leaves that [`fold`] can make: other nodes may send any.
pub(crate) fn valid(of: usize) -> bool {
    of.is_power_of_two() && of <= LEAVES
}

/// The best number of leaves for so many records. It is of the order of the records in one leaf, so
/// that neither the list of sums nor the leaf that differs is long.
pub(crate) fn leaves_for(records: usize) -> usize {
    (records.isqrt() * 2).next_power_of_two().clamp(1, LEAVES)
}

/// The same sums for fewer leaves.
pub(crate) fn fold(sums: &[u64; LEAVES], of: usize) -> Vec<u64> {
    sums.chunks(LEAVES / of.max(1)).map(|chunk| chunk.iter().fold(0, |all, s| all ^ s)).collect()
}

/// The sum of all leaves.
pub(crate) fn root(sums: &[u64; LEAVES]) -> u64 {
    sums.iter().fold(0, |all, s| all ^ s)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn folding_keeps_the_root_and_the_place() {
        let mut sums = [0; LEAVES];
        for n in 0..=255u8 {
            let node = NodeId([n; 16]);
            sums[leaf(node, LEAVES)] ^= of_record(node, 5, u64::from(n));
        }
        for of in [1, 2, 16, 128, 256] {
            assert!(valid(of));
            let folded = fold(&sums, of);
            assert_eq!(folded.len(), of);
            assert_eq!(folded.iter().fold(0, |a, s| a ^ s), root(&sums));
            // One record of another version shows in its leaf and in no other.
            let node = NodeId([77; 16]);
            let mut other = sums;
            other[leaf(node, LEAVES)] ^= of_record(node, 5, 77) ^ of_record(node, 5, 78);
            let differ: Vec<_> = (0..of).filter(|i| fold(&other, of)[*i] != folded[*i]).collect();
            assert_eq!(differ, [leaf(node, of)]);
        }
        assert!([0, 3, 512].into_iter().all(|of| !valid(of)));
        assert_eq!([1, 100, 5000].map(leaves_for), [2, 32, 256]);
    }

    #[test]
    fn every_fact_counts() {
        let node = NodeId([1; 16]);
        let member_state =
            MemberState { node, session: 1, rejoins: 0, incarnation: 0, down: false };
        let sums = [
            of_record(node, 1, 0),
            of_record(node, 0, 1),
            of_record(NodeId([2; 16]), 1, 0),
            of_member_state(&member_state),
            of_member_state(&MemberState { session: 2, ..member_state }),
            of_member_state(&MemberState { rejoins: 1, ..member_state }),
            of_member_state(&MemberState { down: true, ..member_state }),
        ];
        let different: std::collections::BTreeSet<_> = sums.into_iter().collect();
        assert_eq!(different.len(), sums.len());
        let refuted = MemberState { incarnation: 9, ..member_state };
        assert_eq!(of_member_state(&refuted), of_member_state(&member_state));
    }
}
