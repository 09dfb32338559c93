//! Bandwidth limits, implemented as a token bucket filter (`tbf`) root qdisc.
//!
//! Both limits are egress limits on one end of the veth pair: traffic to the container leaves the
//! host-side veth, and traffic from it leaves the container's interface, inside its namespace. The
//! usual approach for the latter, an ifb device on the host, costs a device per container (16 ms
//! each to remove), a module that not every kernel has, and a redirect per packet. The drawback
//! here is that a container with `CAP_NET_ADMIN` can remove its own limit. It could also change its
//! addresses, so such containers are already trusted with the node.

use weft_netlink::request::Request;
use weft_netlink::route;
use weft_netlink::uapi::*;

use super::socket::Batch;

const HANDLE: u32 = 0x0001_0000;
/// Divides the rate limit to give the size of the `tbf` queue: 1/40 s of traffic, which limits the
/// queuing delay to 25 ms.
const QUEUE_RATE_DIVISOR: u64 = 40;
/// Size in bits from which the burst of a bandwidth limit counts as unspecified. Kubernetes has no
/// way to set a burst, so each runtime sends its own maximum value. Taken literally, that would let
/// gigabytes through at full speed.
const UNSPECIFIED_BURST_BITS: u64 = i32::MAX as u64;
/// Divides the rate limit to give the default burst: 100 ms of traffic. The burst is at least one
/// GSO packet before segmentation.
const BURST_RATE_DIVISOR: u64 = 10;
const MIN_DEFAULT_BURST_BYTES: u64 = 64 << 10;
/// Maximum extra queue space for a burst: two GSO packets.
const MAX_QUEUED_BURST_BYTES: u64 = 128 << 10;

/// Token bucket parameters in bytes, the kernel's unit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Bucket {
    bytes_per_second: u64,
    burst: u32,
    limit: u32,
}

fn bucket(rate_bits: u64, burst_bits: u64, mtu: u32) -> Bucket {
    let bytes_per_second = (rate_bits / 8).max(1);
    // A packet larger than the bucket would never leave.
    let min_burst = u64::from(mtu) + 22;
    let burst = if burst_bits < UNSPECIFIED_BURST_BITS {
        burst_bits / 8
    } else {
        (bytes_per_second / BURST_RATE_DIVISOR).max(MIN_DEFAULT_BURST_BYTES)
    };
    let burst = burst.max(min_burst).min(u64::from(u32::MAX));
    let limit =
        (bytes_per_second / QUEUE_RATE_DIVISOR).saturating_add(burst.min(MAX_QUEUED_BURST_BYTES));
    Bucket {
        bytes_per_second,
        burst: u32::try_from(burst).unwrap_or(u32::MAX),
        limit: u32::try_from(limit).unwrap_or(u32::MAX),
    }
}

fn request(link: u32, bucket: Bucket) -> Request {
    // `struct tc_ratespec`: cell_log, linklayer, overhead, cell_align, mpu, rate. With the link
    // layer given, the kernel needs no rate table.
    let mut parms = vec![0, TC_LINKLAYER_ETHERNET, 0, 0, 0, 0, 0, 0];
    let rate = u32::try_from(bucket.bytes_per_second).unwrap_or(u32::MAX);
    parms.extend_from_slice(&rate.to_ne_bytes());
    parms.extend_from_slice(&[0; 12]);
    // The rest of `struct tc_tbf_qopt`: limit, buffer (replaced by `TCA_TBF_BURST`), mtu.
    parms.extend_from_slice(&bucket.limit.to_ne_bytes());
    parms.extend_from_slice(&[0; 8]);
    route::tc(RTM_NEWQDISC, link, HANDLE, TC_H_ROOT, 0).attr(TCA_KIND, "tbf").with(|w| {
        w.nest(TCA_OPTIONS, |w| {
            w.attr(TCA_TBF_PARMS, &parms);
            w.attr_u32(TCA_TBF_BURST, bucket.burst);
            if bucket.bytes_per_second > u64::from(u32::MAX) {
                w.attr(TCA_TBF_RATE64, &bucket.bytes_per_second.to_ne_bytes());
            }
        });
    })
}

/// Adds an egress limit for `link` to the batch, unless the rate is 0.
pub(crate) fn add_limit(
    batch: &mut Batch,
    link: u32,
    rate_bits: u64,
    burst_bits: u64,
    mtu: u32,
    what: &str,
) {
    if rate_bits == 0 {
        return;
    }
    batch.add(request(link, bucket(rate_bits, burst_bits, mtu)).upsert(), what);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extremes_fit() {
        let small = bucket(8, 8, 1500);
        assert_eq!((small.bytes_per_second, small.burst), (1, 1522));
        let large = bucket(u64::MAX, u64::MAX, 1500);
        assert_eq!((large.burst, large.limit), (u32::MAX, u32::MAX));
        let usual = bucket(8_000_000, 800_000, 1500);
        assert_eq!(
            (usual.bytes_per_second, usual.burst, usual.limit),
            (1_000_000, 100_000, 125_000)
        );
    }

    #[test]
    fn an_unspecified_burst_is_derived_from_the_rate() {
        let max = u64::from(u32::MAX);
        // containerd, CRI-O, and a newer CRI-O.
        for burst in [max, max * 8, max * 8 - 1] {
            let slow = bucket(1_000_000, burst, 1500);
            assert_eq!((slow.burst, slow.limit), (65_536, 3_125 + 65_536));
            let fast = bucket(1_000_000_000, burst, 1500);
            assert_eq!((fast.burst, fast.limit), (12_500_000, 3_125_000 + 131_072));
        }
        let explicit = bucket(1_000_000_000, 800_000_000, 1500);
        assert_eq!((explicit.burst, explicit.limit), (100_000_000, 3_125_000 + 131_072));
    }
}
