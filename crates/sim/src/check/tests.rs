use weft_proto::id::ClusterId;
use weft_proto::ledger::Command;

use super::*;

const A: NodeId = NodeId([1; 16]);
const B: NodeId = NodeId([2; 16]);

/// A checker, and the ledger that it is shown now and then.
struct Shown {
    checker: Arc<Checker>,
    ledger: Ledger,
}

impl Shown {
    /// Both nodes have joined.
    fn founded() -> Self {
        let checker = Checker::new(Arc::new(Trace::new(false)));
        let mut shown = Self { checker, ledger: Ledger::new() };
        let range: IpNet = "10.32.0.0/28".parse().unwrap();
        let join = |node, name: &str| {
            let (name, ranges) = (name.to_owned(), vec![range]);
            Op::Join { node, name, ranges, replace: false }
        };
        let (cluster, ranges) = (ClusterId([7; 16]), vec![range]);
        let found = Op::Found { cluster, ranges, quarantine_ms: 15_000 };
        assert_eq!(shown.after(1_000, vec![found, join(A, "a"), join(B, "b")]), None);
        shown
    }

    /// A number for the next request.
    fn request(&self) -> RequestId {
        RequestId { node: B, session: 1, seq: self.ledger.head().index + 1 }
    }

    fn apply(&mut self, at_ms: u64, request: RequestId, op: Op) {
        let next = self.ledger.head().index + 1;
        let outcome = self.ledger.apply(next, Some(&Command { request, at_ms, op })).unwrap();
        assert!(!matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
    }

    /// Shows the ledger after all of this; what is broken then.
    fn after(&mut self, at_ms: u64, ops: Vec<Op>) -> Option<String> {
        for op in ops {
            let request = self.request();
            self.checker.asked(1, request, &op);
            self.apply(at_ms, request, op);
        }
        self.checker.shown((2, B), &Arc::new(self.ledger.clone()));
        self.checker.broken()
    }

    /// What is broken if an address is in use on a machine that has only ever been this node.
    fn used_by(&self, node: NodeId, address: IpAddr) -> Option<String> {
        self.checker.in_use([(1, [node].as_slice(), address)].into_iter());
        self.checker.broken()
    }
}

/// Nobody shows the ledger between the two.
#[test]
fn a_part_handed_over_just_before_an_eviction_does_not_rest() {
    for (given, kept) in [("10.32.0.2", "10.32.0.3"), ("10.32.0.3", "10.32.0.2")] {
        let (given, kept): (IpAddr, IpAddr) = (given.parse().unwrap(), kept.parse().unwrap());
        let mut shown = Shown::founded();
        assert_eq!(shown.after(1_000, vec![Op::Claim { node: A, address: given }]), None);

        let hand_over = Op::Transfer { from: A, to: B, prefix: given.into() };
        assert_eq!(shown.after(1_000, vec![hand_over, Op::Evict { node: A }]), None);
        assert_eq!(shown.used_by(A, kept), None, "what rests may be in use still");

        // By a clock that is ahead the rest is over, and in truth it has just begun.
        let early = shown.after(16_000, vec![Op::Claim { node: B, address: kept }]);
        assert!(early.is_some_and(|why| why.contains(" was taken from ")), "{kept}");
    }
}

/// The owner alone sees the ledger between the two, after the others have shown a later one.
#[test]
fn a_block_given_out_just_before_an_eviction_was_taken() {
    let address: IpAddr = "10.32.0.2".parse().unwrap();
    let mut shown = Shown::founded();
    let claim = Op::Claim { node: A, address };
    assert_eq!(shown.after(1_000, vec![claim, Op::Evict { node: A }]), None);
    assert_eq!(shown.used_by(A, address), None, "it may not have heard of its eviction");
    assert!(shown.used_by(B, address).is_some_and(|why| why.contains("never taken")));
}

#[test]
fn only_what_its_owner_gives_back_needs_no_rest() {
    for asked in [true, false] {
        let mut shown = Shown::founded();
        let claim = Op::Claim { node: A, address: "10.32.0.2".parse().unwrap() };
        assert_eq!(shown.after(1_000, vec![claim]), None);
        let prefixes = shown.ledger.blocks_of(A).map(|block| block.prefix).collect();
        let (request, release) = (shown.request(), Op::Release { node: A, prefixes });
        if asked {
            shown.checker.asked(1, request, &release);
        }
        shown.apply(1_000, request, release);
        let broken = shown.after(1_000, Vec::new());
        assert_eq!(broken.is_some_and(|why| why.contains("without a rest")), !asked);
    }
}

/// The refusal was no entry, so a copy of the request that comes late is no repetition.
#[test]
fn a_claim_that_was_refused_may_still_be_granted() {
    let address: IpAddr = "10.32.0.2".parse().unwrap();
    let mut shown = Shown::founded();
    assert_eq!(shown.after(1_000, vec![Op::Claim { node: B, address }]), None);

    let request = RequestId { node: A, session: 1, seq: 1 };
    let claim = Op::Claim { node: A, address };
    shown.checker.asked(1, request, &claim);
    let refused = Outcome::Refused(shown.ledger.refuses(&request, &claim).unwrap());
    let at = shown.ledger.head().index;
    shown.checker.answered(A, request, at, &refused, &shown.ledger);

    let prefixes = shown.ledger.blocks_of(B).map(|block| block.prefix).collect();
    shown.apply(1_000, shown.request(), Op::Release { node: B, prefixes });
    shown.apply(1_000, request, claim);
    assert_eq!(shown.after(1_000, Vec::new()), None);
}
