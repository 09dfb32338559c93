//! The kernel's table of tracked connections: what no longer fits is dropped, and only the
//! kernel's log says so.

use weft_proto::api::{Condition, Reason};

use crate::desired;
use weft_netlink::sysctl;

const COUNT: &str = "net/netfilter/nf_conntrack_count";
const MAX: &str = "net/netfilter/nf_conntrack_max";
/// In percent: an operator should know before it is full.
const NEARLY: u64 = 95;

/// That it is nearly full, in the thread's network namespace.
pub(crate) fn condition() -> Option<Condition> {
    let found = sysctl::read([COUNT, MAX].map(str::to_owned));
    let number = |path| found.get(path)?.parse().ok();
    full(number(COUNT)?, number(MAX)?)
}

fn full(count: u64, max: u64) -> Option<Condition> {
    // Zero is no limit.
    if max == 0 || count.saturating_mul(100) < max.saturating_mul(NEARLY) {
        return None;
    }
    let when = if count < max { " soon" } else { "" };
    let message = format!("{count} of {max} connections tracked: new ones are dropped{when}");
    let hint = format!(
        "`sysctl -w net.netfilter.nf_conntrack_max={}`; kube-proxy sets it anew when it starts, so \
         raise its conntrack.maxPerCore, too; `conntrack -L` shows whose they are",
        max.saturating_mul(2)
    );
    Some(desired::condition(Reason::ConntrackFull, message, &hint))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_that_fills_up_is_told_before_it_is_full() {
        assert_eq!(full(94_999, 100_000), None);
        assert_eq!(full(7, 0), None);
        let told = full(95_000, 100_000).unwrap();
        assert_eq!(told.reason, Reason::ConntrackFull);
        assert!(told.message.contains("95000 of 100000"), "{}", told.message);
        assert!(told.hint.contains("nf_conntrack_max=200000"), "{}", told.hint);
        assert!(told.message.ends_with("dropped soon"), "{}", told.message);
        assert!(full(100_000, 100_000).is_some_and(|told| told.message.ends_with("are dropped")));
    }
}
