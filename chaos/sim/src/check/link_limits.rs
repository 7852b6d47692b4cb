//! Checks that links keep to their bandwidth limits. A limit covers the total that a region's nodes receive from one
//! origin, over all connections and relays.

use std::collections::BTreeMap;

/// The rate may exceed the limit by this factor, because nodes learn of each other's demand with a delay.
const RATE_TOLERANCE_FACTOR: f64 = 1.1;
/// The largest allowed burst, in seconds at the link's limit. The sources can together hold this much unused credit.
const MAX_BURST_SECS: f64 = 2.0;

/// A leaky bucket that fills with the bytes that arrive, and drains at the limit.
#[derive(Debug)]
struct LeakyBucket {
    limit_bytes_per_sec: u64,
    level_bytes: f64,
    updated_at_us: u64,
}

/// Tracks the traffic of each limited link, by origin and destination.
#[derive(Debug, Default)]
pub struct LinkLimitChecker {
    buckets_by_link: BTreeMap<(usize, usize), LeakyBucket>,
}

impl LinkLimitChecker {
    pub fn record_limit(&mut self, link: (usize, usize), bytes_per_second: Option<u64>) {
        match bytes_per_second {
            Some(bytes_per_second) => self.buckets_by_link.insert(
                link,
                LeakyBucket { limit_bytes_per_sec: bytes_per_second, level_bytes: 0.0, updated_at_us: 0 },
            ),
            None => self.buckets_by_link.remove(&link),
        };
    }

    /// Counts `bytes` that a node received while it applied the limit `applied_limit`. `overdraft_bytes` is how much
    /// the sources may send beyond their credit.
    pub fn check_received(
        &mut self,
        link: (usize, usize),
        applied_limit: u64,
        (bytes, overdraft_bytes): (u64, u64),
        now_us: u64,
    ) -> Result<(), String> {
        let Some(meter) =
            self.buckets_by_link.get_mut(&link).filter(|meter| meter.limit_bytes_per_sec == applied_limit)
        else {
            return Ok(());
        };
        let (rate, elapsed_seconds) = (applied_limit as f64, (now_us - meter.updated_at_us) as f64 / 1e6);
        meter.level_bytes =
            (meter.level_bytes - RATE_TOLERANCE_FACTOR * rate * elapsed_seconds).max(0.0) + bytes as f64;
        meter.updated_at_us = now_us;
        if meter.level_bytes <= MAX_BURST_SECS * rate + overdraft_bytes as f64 {
            return Ok(());
        }
        Err(format!(
            "region {} has received {:.0} bytes more from region {} than the limit of {applied_limit} bytes per \
             second allows",
            link.1, meter.level_bytes, link.0
        ))
    }
}
