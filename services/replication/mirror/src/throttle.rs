//! Enforces one node's share of a link's bandwidth limit with a token bucket (sans-IO).
//!
//! The bucket is charged for the bytes that arrive, and a source may hold only as much unused credit as there are
//! tokens. The bucket belongs to the link and can go into debt, so neither a reconnect nor a large frame escapes the
//! limit.

use meridian_types::{Priority, Timestamp};

/// The token bucket's capacity is the bytes allowed in one round trip plus this time, so that a late timer tick loses
/// no bandwidth.
const BURST_ALLOWANCE_MS: f64 = 250.0;
/// Caps the round-trip time that is used to size the token bucket.
const MAX_ROUND_TRIP_MS_FOR_BURST: u64 = 1_000;
/// A backlog counts as throttled only if the token bucket needs at least this long to fill up.
const THROTTLED_DEFICIT_THRESHOLD_MS: f64 = 50.0;
/// A link is still reported as throttled for this long after throttling ends, so that its state does not flap.
const MIN_THROTTLED_DURATION_MS: u64 = 1_000;
/// Time constant of the moving average of a node's usage.
const USAGE_AVERAGING_PERIOD_MS: f64 = 500.0;
/// Compression enlarges the credit by at most this factor, because the next frames may not compress at all.
const MAX_COMPRESSION_RATIO: f64 = 32.0;

/// A node's demand for a link's bandwidth.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BandwidthDemand {
    /// The node's recent usage, or `u64::MAX` if the limit is holding frames back.
    pub bytes_per_second: u64,
    /// The [`Priority::weight`] of the most urgent frames that are held back.
    pub priority_weight: u32,
}

impl Default for BandwidthDemand {
    /// The demand of an idle node.
    fn default() -> Self {
        Self { bytes_per_second: 0, priority_weight: Priority::Normal.weight() }
    }
}

/// One node's token bucket for a link with a bandwidth limit. Tokens are bytes on the wire.
#[derive(Debug)]
pub(crate) struct Throttle {
    /// This node's share of the limit, in bytes per second.
    share_bytes_per_second: f64,
    round_trip_ms: u64,
    available_token_bytes: f64,
    refilled_at: Timestamp,
    /// Moving average of the rate at which used tokens are refilled, in bytes per second. Unlike the arrival rate, it
    /// stays smooth when frames are large.
    average_bytes_per_second: f64,
    /// The recent ratio of uncompressed frame bytes to bytes on the wire.
    compression_ratio: f64,
    /// The priority of the most urgent frames that were held back, and when they last were.
    last_throttled_priority: Option<(Priority, Timestamp)>,
}

impl Throttle {
    /// Creates an empty bucket, so that a restart earns no burst.
    pub fn new(now: Timestamp) -> Self {
        Self {
            share_bytes_per_second: 0.0,
            round_trip_ms: 0,
            available_token_bytes: 0.0,
            refilled_at: now,
            average_bytes_per_second: 0.0,
            compression_ratio: 1.0,
            last_throttled_priority: None,
        }
    }

    /// Recomputes this node's share of `limit`, given the demands of the region's other live nodes.
    pub fn update_bandwidth_share(&mut self, limit: u64, peers: &[BandwidthDemand], round_trip_ms: u64) {
        let equal_share = limit as f64 / (peers.len() + 1) as f64;
        // Rise above an equal share only gradually, because other nodes may have become busy at the same moment.
        self.share_bytes_per_second = fair_bandwidth_share(limit, self.demand().priority_weight, peers)
            .min(equal_share.max(2.0 * self.average_bytes_per_second));
        self.round_trip_ms = round_trip_ms.min(MAX_ROUND_TRIP_MS_FOR_BURST);
    }

    /// Adds the tokens that have accrued since the last call.
    pub fn refill(&mut self, now: Timestamp) {
        let elapsed_ms = now.0.saturating_sub(self.refilled_at.0) as f64;
        let previous_tokens = self.available_token_bytes;
        self.available_token_bytes = self
            .capacity_bytes()
            .min(self.available_token_bytes + self.share_bytes_per_second * elapsed_ms / 1000.0);
        self.refilled_at = now;
        if elapsed_ms > 0.0 {
            let absorbed_rate = (self.available_token_bytes - previous_tokens).max(0.0) * 1000.0 / elapsed_ms;
            self.average_bytes_per_second += (absorbed_rate - self.average_bytes_per_second)
                * (elapsed_ms / USAGE_AVERAGING_PERIOD_MS).min(1.0);
        }
        self.last_throttled_priority
            .take_if(|(_, at)| now < *at || now.0 >= at.0 + MIN_THROTTLED_DURATION_MS);
    }

    /// Charges a message of `wire_bytes` that carried `frame_bytes` of frames.
    pub fn charge(&mut self, wire_bytes: u64, frame_bytes: u64) {
        let wire_bytes = wire_bytes.max(1) as f64;
        self.available_token_bytes -= wire_bytes;
        let ratio = (frame_bytes as f64 / wire_bytes).clamp(1.0, MAX_COMPRESSION_RATIO);
        self.compression_ratio +=
            (ratio - self.compression_ratio) * (wire_bytes / self.capacity_bytes().max(1.0)).min(1.0);
    }

    /// Records that a source has unsent frames of this priority.
    pub fn record_backlog(&mut self, priority: Priority, now: Timestamp) {
        let has_deficit = self.capacity_bytes() - self.available_token_bytes
            > self.share_bytes_per_second * THROTTLED_DEFICIT_THRESHOLD_MS / 1000.0;
        if has_deficit && self.last_throttled_priority.is_none_or(|(held_back, _)| held_back <= priority) {
            self.last_throttled_priority = Some((priority, now));
        }
    }

    /// The unused credit that a source may hold now, if `busy_connections` compete for the tokens. While the bucket is
    /// in debt the result is negative, which lets a source that has overdrawn its credit repay at the limit's rate.
    pub fn allowed_credit_bytes(&self, busy_connections: usize) -> i64 {
        let tokens =
            self.available_token_bytes.min(self.available_token_bytes / busy_connections.max(1) as f64);
        (tokens * self.compression_ratio) as i64
    }

    /// The most that [`Self::allowed_credit_bytes`] can return.
    pub fn max_credit_bytes(&self) -> u64 {
        (self.capacity_bytes() * self.compression_ratio) as u64
    }

    /// Whether the bucket has less than one token.
    pub fn is_bucket_empty(&self) -> bool {
        self.available_token_bytes < 1.0
    }

    /// Whether the limit has recently held frames back.
    pub fn is_throttled(&self) -> bool {
        self.last_throttled_priority.is_some()
    }

    pub fn demand(&self) -> BandwidthDemand {
        match self.last_throttled_priority {
            Some((priority, _)) => {
                BandwidthDemand { bytes_per_second: u64::MAX, priority_weight: priority.weight() }
            }
            None => BandwidthDemand {
                bytes_per_second: self.average_bytes_per_second as u64,
                ..BandwidthDemand::default()
            },
        }
    }

    fn capacity_bytes(&self) -> f64 {
        self.share_bytes_per_second * (self.round_trip_ms as f64 + BURST_ALLOWANCE_MS) / 1000.0
    }
}

/// Returns a node's weighted max-min fair share of `limit`. Assumes that the node's own demand is unlimited, and gives
/// no peer more than that peer's demand.
fn fair_bandwidth_share(limit: u64, weight: u32, peers: &[BandwidthDemand]) -> f64 {
    let weight_of = |peer: &BandwidthDemand| f64::from(peer.priority_weight.max(1));
    let demand_per_weight = |peer: &BandwidthDemand| peer.bytes_per_second as f64 / weight_of(peer);
    let mut peers = peers.to_vec();
    peers.sort_by(|one, other| demand_per_weight(one).total_cmp(&demand_per_weight(other)));
    let mut remaining = limit as f64;
    let mut total_weight = f64::from(weight) + peers.iter().map(weight_of).sum::<f64>();
    for peer in &peers {
        remaining -= demand_per_weight(peer).min(remaining / total_weight) * weight_of(peer);
        total_weight -= weight_of(peer);
    }
    remaining
}

#[cfg(test)]
mod tests {
    use super::*;

    fn demand(bytes_per_second: u64, priority: Priority) -> BandwidthDemand {
        BandwidthDemand { bytes_per_second, priority_weight: priority.weight() }
    }

    #[test]
    fn busy_nodes_share_what_the_others_leave() {
        let share =
            |peers: &[BandwidthDemand]| fair_bandwidth_share(9_000, Priority::Normal.weight(), peers).round();
        let busy = demand(u64::MAX, Priority::Normal);
        assert_eq!(share(&[]), 9_000.0);
        assert_eq!(share(&[BandwidthDemand::default(), BandwidthDemand::default()]), 9_000.0);
        assert_eq!(share(&[busy, busy]), 3_000.0);
        assert_eq!(share(&[busy, demand(1_000, Priority::Normal)]), 4_000.0);
        assert_eq!(share(&[demand(8_000, Priority::Normal)]), 4_500.0);
        assert_eq!(share(&[demand(u64::MAX, Priority::High)]), 1_000.0);
        assert_eq!(share(&[demand(u64::MAX, Priority::Low)]), 8_000.0);
    }
}
