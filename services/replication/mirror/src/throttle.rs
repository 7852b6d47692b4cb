//! Enforces one node's share of a link's bandwidth limit with a token bucket (sans-IO).
//!
//! The bucket is charged for the bytes that arrive, and a source may hold only as much unused credit as there are
//! tokens. The bucket belongs to the link and can go into debt, so neither a reconnect nor a large frame escapes the
//! limit.

use meridian_types::{Priority, Timestamp};

/// The bucket holds the bytes of one round trip plus this time, so that a late timer tick loses no bandwidth.
const BURST_MS: f64 = 250.0;
/// Longer round trips do not enlarge the bucket.
const MAX_ROUND_TRIP_MS: u64 = 1_000;
/// A backlog counts as throttled only if the bucket lacks the tokens of at least this time.
const MIN_DEFICIT_MS: f64 = 50.0;
/// A link counts as throttled for this long after it last was, so that its state does not flap.
const THROTTLED_HOLD_MS: u64 = 1_000;
/// Time constant of the moving average of a node's usage.
const USAGE_PERIOD_MS: f64 = 500.0;
/// Compression enlarges the credit by at most this factor, because the next frames may not compress at all.
const MAX_COMPRESSION_RATIO: f64 = 32.0;

/// A node's demand for a link's bandwidth.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Demand {
    /// The node's recent usage, or `u64::MAX` if the limit is holding frames back.
    pub bytes_per_second: u64,
    /// The [`Priority::weight`] of the most urgent frames that are held back.
    pub weight: u32,
}

impl Default for Demand {
    /// The demand of an idle node.
    fn default() -> Self {
        Self { bytes_per_second: 0, weight: Priority::Normal.weight() }
    }
}

/// One node's token bucket for a link with a bandwidth limit. Tokens are bytes on the wire.
#[derive(Debug)]
pub(crate) struct Throttle {
    /// This node's share of the limit, in bytes per second.
    rate: f64,
    round_trip_ms: u64,
    tokens: f64,
    refilled_at: Timestamp,
    /// Moving average of the bytes per second that the bucket has absorbed. Unlike the arrival rate, it stays smooth
    /// when frames are large.
    usage: f64,
    /// Recent bytes of frames per byte on the wire.
    compression_ratio: f64,
    /// The priority of the most urgent frames that were held back, and when they last were.
    held_back: Option<(Priority, Timestamp)>,
}

impl Throttle {
    /// Creates an empty bucket, so that a restart earns no burst.
    pub fn new(now: Timestamp) -> Self {
        Self {
            rate: 0.0,
            round_trip_ms: 0,
            tokens: 0.0,
            refilled_at: now,
            usage: 0.0,
            compression_ratio: 1.0,
            held_back: None,
        }
    }

    /// Recomputes this node's share of `limit`, given the demands of the region's other live nodes.
    pub fn set_share(&mut self, limit: u64, peers: &[Demand], round_trip_ms: u64) {
        let equal_share = limit as f64 / (peers.len() + 1) as f64;
        // Rise above an equal share only gradually, because other nodes may have become busy at the same moment.
        self.rate = fair_share(limit, self.demand().weight, peers).min(equal_share.max(2.0 * self.usage));
        self.round_trip_ms = round_trip_ms.min(MAX_ROUND_TRIP_MS);
    }

    /// Adds the tokens that have accrued since the last call.
    pub fn refill(&mut self, now: Timestamp) {
        let elapsed_ms = now.0.saturating_sub(self.refilled_at.0) as f64;
        let previous_tokens = self.tokens;
        self.tokens = self.capacity().min(self.tokens + self.rate * elapsed_ms / 1000.0);
        self.refilled_at = now;
        if elapsed_ms > 0.0 {
            let absorbed_rate = (self.tokens - previous_tokens).max(0.0) * 1000.0 / elapsed_ms;
            self.usage += (absorbed_rate - self.usage) * (elapsed_ms / USAGE_PERIOD_MS).min(1.0);
        }
        self.held_back.take_if(|(_, at)| now < *at || now.0 >= at.0 + THROTTLED_HOLD_MS);
    }

    /// Charges a message of `wire_bytes` that carried `frame_bytes` of frames.
    pub fn charge(&mut self, wire_bytes: u64, frame_bytes: u64) {
        let wire_bytes = wire_bytes.max(1) as f64;
        self.tokens -= wire_bytes;
        let ratio = (frame_bytes as f64 / wire_bytes).clamp(1.0, MAX_COMPRESSION_RATIO);
        self.compression_ratio +=
            (ratio - self.compression_ratio) * (wire_bytes / self.capacity().max(1.0)).min(1.0);
    }

    /// Records that a source has unsent frames of this priority.
    pub fn record_backlog(&mut self, priority: Priority, now: Timestamp) {
        let has_deficit = self.capacity() - self.tokens > self.rate * MIN_DEFICIT_MS / 1000.0;
        if has_deficit && self.held_back.is_none_or(|(held_back, _)| held_back <= priority) {
            self.held_back = Some((priority, now));
        }
    }

    /// The unused credit that a source may hold now, if `busy_connections` compete for the tokens. While the bucket is
    /// in debt the result is negative, which lets a source that has overdrawn its credit repay at the limit's rate.
    pub fn allowed_credit_bytes(&self, busy_connections: usize) -> i64 {
        let tokens = self.tokens.min(self.tokens / busy_connections.max(1) as f64);
        (tokens * self.compression_ratio) as i64
    }

    /// The most that [`Self::allowed_credit_bytes`] can return.
    pub fn burst_bytes(&self) -> u64 {
        (self.capacity() * self.compression_ratio) as u64
    }

    /// Whether the bucket has less than one token.
    pub fn is_empty(&self) -> bool {
        self.tokens < 1.0
    }

    /// Whether the limit has recently held frames back.
    pub fn is_throttled(&self) -> bool {
        self.held_back.is_some()
    }

    pub fn demand(&self) -> Demand {
        match self.held_back {
            Some((priority, _)) => Demand { bytes_per_second: u64::MAX, weight: priority.weight() },
            None => Demand { bytes_per_second: self.usage as u64, ..Demand::default() },
        }
    }

    fn capacity(&self) -> f64 {
        self.rate * (self.round_trip_ms as f64 + BURST_MS) / 1000.0
    }
}

/// Returns a node's weighted max-min fair share of `limit`: what it gets if it wants everything, and no peer gets more
/// than that peer's demand.
fn fair_share(limit: u64, weight: u32, peers: &[Demand]) -> f64 {
    let weight_of = |peer: &Demand| f64::from(peer.weight.max(1));
    let demand_per_weight = |peer: &Demand| peer.bytes_per_second as f64 / weight_of(peer);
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

    fn demand(bytes_per_second: u64, priority: Priority) -> Demand {
        Demand { bytes_per_second, weight: priority.weight() }
    }

    #[test]
    fn busy_nodes_share_what_the_others_leave() {
        let share = |peers: &[Demand]| fair_share(9_000, Priority::Normal.weight(), peers).round();
        let busy = demand(u64::MAX, Priority::Normal);
        assert_eq!(share(&[]), 9_000.0);
        assert_eq!(share(&[Demand::default(), Demand::default()]), 9_000.0);
        assert_eq!(share(&[busy, busy]), 3_000.0);
        assert_eq!(share(&[busy, demand(1_000, Priority::Normal)]), 4_000.0);
        assert_eq!(share(&[demand(8_000, Priority::Normal)]), 4_500.0);
        assert_eq!(share(&[demand(u64::MAX, Priority::High)]), 1_000.0);
        assert_eq!(share(&[demand(u64::MAX, Priority::Low)]), 8_000.0);
    }
}
