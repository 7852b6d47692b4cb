//! Decides when a link that uses a relay retries the direct connection to the origin, and when the link trusts that
//! connection again.
//!
//! A connection that opens but delivers nothing (for example, because large packets are dropped) stalls the link on
//! every attempt. The direct connection is therefore trusted only after it has delivered data. Until then, the link
//! retries with exponential backoff.

use std::time::Duration;

/// Minimum interval between attempts to reach the origin directly while the link uses a relay.
const MIN_ORIGIN_RETRY_INTERVAL: Duration = Duration::from_secs(5);
const MAX_ORIGIN_RETRY_INTERVAL: Duration = Duration::from_secs(320);

/// Tracks a relayed link's attempts to return to a direct connection to the origin: the retry backoff, and whether a
/// new direct connection has delivered anything yet.
#[derive(Debug)]
pub(crate) struct DirectConnectionRetry {
    retry_interval: Duration,
    awaiting_first_delivery: bool,
}

impl DirectConnectionRetry {
    pub fn new() -> Self {
        Self { retry_interval: MIN_ORIGIN_RETRY_INTERVAL, awaiting_first_delivery: false }
    }

    /// How long to wait before the next attempt to reach the origin directly.
    pub fn retry_interval(&self) -> Duration {
        self.retry_interval
    }

    /// Records that the link has left the relay for a direct connection.
    pub fn start_direct_connection_trial(&mut self) {
        self.awaiting_first_delivery = true;
    }

    /// Whether the link has left the relay for a direct connection that has not delivered anything yet.
    pub fn is_awaiting_first_delivery(&self) -> bool {
        self.awaiting_first_delivery
    }

    /// Records that the direct connection has delivered frames or is caught up.
    pub fn on_frames_delivered(&mut self) {
        *self = Self::new();
    }

    /// Records the loss of the direct connection. Returns true if the connection had not yet delivered any data, in
    /// which case the link returns to the relay immediately.
    pub fn on_connection_lost(&mut self) -> bool {
        let was_awaiting_first_delivery = std::mem::take(&mut self.awaiting_first_delivery);
        if was_awaiting_first_delivery {
            self.retry_interval = MAX_ORIGIN_RETRY_INTERVAL.min(2 * self.retry_interval);
        }
        was_awaiting_first_delivery
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backs_off_while_direct_connection_delivers_nothing() {
        let mut probe = DirectConnectionRetry::new();
        let mut retry_intervals = Vec::new();
        for _ in 0..9 {
            retry_intervals.push(probe.retry_interval().as_secs());
            probe.start_direct_connection_trial();
            assert!(probe.on_connection_lost(), "back to the relay");
        }
        assert_eq!(retry_intervals, [5, 10, 20, 40, 80, 160, 320, 320, 320]);
    }

    #[test]
    fn resets_backoff_after_delivery() {
        let mut probe = DirectConnectionRetry::new();
        probe.start_direct_connection_trial();
        assert!(probe.on_connection_lost());
        probe.start_direct_connection_trial();
        probe.on_frames_delivered();
        assert!(!probe.is_awaiting_first_delivery() && !probe.on_connection_lost(), "an ordinary loss");
        assert_eq!(probe.retry_interval(), MIN_ORIGIN_RETRY_INTERVAL);
    }
}
