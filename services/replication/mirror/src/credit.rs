//! Tracks the flow-control credit of one link connection. The source's unused credit, plus the bytes received but not
//! yet stored, never exceeds the connection's share of the link's credit.

use meridian_types::Timestamp;

/// Restricts a connection's credit to less than its allotment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CreditLimit {
    pub is_paused: bool,
    /// The most unused credit that the source may hold now. It may be negative.
    pub allowed_unused_credit_bytes: i64,
    /// The highest value that `allowed_unused_credit_bytes` can reach at the current bandwidth limit.
    pub burst_bytes: u64,
    /// Limit on the unused credit plus the buffered bytes.
    pub window_bytes: u64,
    /// At most this many buffered bytes count against `window_bytes`, so that a shard that cannot store its frames does
    /// not block the other shards.
    pub max_buffered_bytes_in_window: u64,
}

impl CreditLimit {
    pub const UNLIMITED: Self = Self {
        is_paused: false,
        allowed_unused_credit_bytes: i64::MAX,
        burst_bytes: u64::MAX,
        window_bytes: u64::MAX,
        max_buffered_bytes_in_window: 0,
    };

    /// The most unused credit that the source may ever hold under this limit.
    fn max_unused_credit_bytes(&self) -> u64 {
        if self.is_paused { 0 } else { self.burst_bytes.min(self.window_bytes) }
    }
}

/// Flow-control credit of one connection.
///
/// Invariant: `allotted_bytes` is the sum of the credit that the source has been granted but not used, the bytes of
/// buffered frames, and `ungranted_bytes`.
#[derive(Debug)]
pub(crate) struct FlowControlCredit {
    /// The connection's current share of the link's credit budget. A share above `target_share_bytes` shrinks towards
    /// that target as buffered bytes are released.
    allotted_bytes: u64,
    /// The share of the link's credit budget that the connection should have.
    target_share_bytes: u64,
    /// Credit not yet granted to the source. It accumulates until the amount justifies sending a message.
    ///
    /// Negative if frames buffered from an earlier connection exceed `allotted_bytes`. Released bytes then cancel that
    /// deficit first.
    ungranted_bytes: i64,
    /// Credit that was granted, and that the source has neither spent on frames nor given back. Negative if the source
    /// has overdrawn its credit.
    unused_bytes: i64,
    pub limit: CreditLimit,
    /// Whether the source must be asked to return its unused credit.
    needs_withdrawal: bool,
    /// When the source was asked to return unused credit, and how many bytes. `None` once it has answered.
    pending_withdrawal: Option<(Timestamp, u64)>,
}

impl FlowControlCredit {
    /// Creates the credit of a connection that is allotted `bytes`.
    pub fn new(bytes: u64) -> Self {
        Self {
            allotted_bytes: bytes,
            target_share_bytes: bytes,
            ungranted_bytes: bytes_to_i64(bytes),
            unused_bytes: 0,
            limit: CreditLimit::UNLIMITED,
            needs_withdrawal: false,
            pending_withdrawal: None,
        }
    }

    /// The connection's current share of the link's budget.
    pub fn allotted_bytes(&self) -> u64 {
        self.allotted_bytes
    }

    /// The share of the link's credit budget that the connection should have, in bytes.
    pub fn target_share_bytes(&self) -> u64 {
        self.target_share_bytes
    }

    /// When the source was asked to return unused credit, if it has not answered yet.
    pub fn withdrawal_pending_since(&self) -> Option<Timestamp> {
        self.pending_withdrawal.map(|(requested_at, _)| requested_at)
    }

    /// After the clock has jumped back, ensures that the request time of a pending credit withdrawal is not later than
    /// `now`.
    pub fn handle_clock_regression(&mut self, now: Timestamp) {
        self.pending_withdrawal =
            self.pending_withdrawal.map(|(requested_at, bytes)| (requested_at.min(now), bytes));
    }

    /// Resets the granted credit when a connection opens or closes. `buffered_bytes` continue to use credit until they
    /// are durable.
    pub fn reset(&mut self, buffered_bytes: u64) {
        self.ungranted_bytes = bytes_to_i64(self.allotted_bytes) - bytes_to_i64(buffered_bytes);
        (self.unused_bytes, self.needs_withdrawal, self.pending_withdrawal) = (0, false, None);
        self.shrink_allotment_to_target();
    }

    /// Records that the source has spent `bytes` of its credit on frames.
    pub fn on_received(&mut self, bytes: u64) {
        self.unused_bytes -= bytes_to_i64(bytes);
    }

    /// The bytes that were received and are not yet stored.
    pub fn buffered_bytes(&self) -> i64 {
        bytes_to_i64(self.allotted_bytes) - self.ungranted_bytes - self.unused_bytes
    }

    /// Whether a pause or the bandwidth limit keeps the source from sending.
    pub fn is_withheld(&self) -> bool {
        self.limit.is_paused || self.limit.allowed_unused_credit_bytes <= 0
    }

    /// Records that `bytes` no longer occupy memory.
    pub fn release_buffered_bytes(&mut self, bytes: u64) {
        self.ungranted_bytes += bytes_to_i64(bytes);
        self.shrink_allotment_to_target();
    }

    /// Sets the share of the link's credit budget that this connection should have. An increase takes effect at once,
    /// but a decrease may have to wait for the source to return unused credit.
    pub fn set_target_share(&mut self, bytes: u64) {
        self.target_share_bytes = bytes;
        if let Some(extra_bytes @ 1..) = bytes.checked_sub(self.allotted_bytes) {
            self.allotted_bytes = bytes;
            self.ungranted_bytes += bytes_to_i64(extra_bytes);
        }
        self.shrink_allotment_to_target();
        self.needs_withdrawal = self.allotted_bytes > self.target_share_bytes;
    }

    /// Returns how many bytes of unused credit to ask the source to return, and marks that request as sent. `None` if
    /// no request is due.
    pub fn take_withdrawal_request(&mut self, now: Timestamp) -> Option<u64> {
        if self.pending_withdrawal.is_some() {
            return None;
        }
        let mut excess_bytes = 0;
        if std::mem::take(&mut self.needs_withdrawal) {
            excess_bytes = self.allotted_bytes - self.target_share_bytes;
        }
        // The limit on unused credit fluctuates, so ask for credit back only if the source holds more than twice that
        // limit.
        let (unused_bytes, ceiling_bytes) =
            (u64::try_from(self.unused_bytes).unwrap_or(0), self.limit.max_unused_credit_bytes());
        if unused_bytes > ceiling_bytes.saturating_mul(2) {
            excess_bytes = excess_bytes.max(unused_bytes - ceiling_bytes);
        }
        if excess_bytes == 0 {
            return None;
        }
        self.pending_withdrawal = Some((now, excess_bytes));
        Some(excess_bytes)
    }

    /// Records that the source gave back `bytes` of unused credit, in response to a withdrawal request. Credit that the
    /// source already spent on frames is released separately, once those frames are stored.
    pub fn on_withdrawn(&mut self, bytes: u64) {
        if let Some((_, requested_bytes)) = self.pending_withdrawal.take() {
            // The peer is not trusted, so release no more bytes than were requested.
            let bytes = bytes.min(requested_bytes);
            self.unused_bytes -= bytes_to_i64(bytes);
            self.release_buffered_bytes(bytes);
        }
    }

    /// Returns the ungranted credit that the limit allows, in bytes, and records it as granted. Returns `None` if the
    /// amount is zero, negative or below `min_bytes`. A small limit lowers `min_bytes`.
    pub fn take_grantable_bytes(&mut self, min_bytes: u64) -> Option<u64> {
        let limit = self.limit;
        let free_window_bytes = bytes_to_i64(limit.window_bytes)
            - self.buffered_bytes().clamp(0, bytes_to_i64(limit.max_buffered_bytes_in_window));
        let allowed_bytes =
            limit.allowed_unused_credit_bytes.min(free_window_bytes).saturating_sub(self.unused_bytes);
        let min_bytes = min_bytes.min(limit.max_unused_credit_bytes() / 16).max(1);
        let grant_bytes = u64::try_from(self.ungranted_bytes.min(allowed_bytes))
            .ok()
            .filter(|grant_bytes| !limit.is_paused && *grant_bytes >= min_bytes)?;
        self.ungranted_bytes -= bytes_to_i64(grant_bytes);
        self.unused_bytes += bytes_to_i64(grant_bytes);
        Some(grant_bytes)
    }

    fn shrink_allotment_to_target(&mut self) {
        let free_bytes = u64::try_from(self.ungranted_bytes).unwrap_or(0);
        let reclaimed_bytes = free_bytes.min(self.allotted_bytes.saturating_sub(self.target_share_bytes));
        self.allotted_bytes -= reclaimed_bytes;
        self.ungranted_bytes -= bytes_to_i64(reclaimed_bytes);
    }
}

/// Converts a byte count to `i64`. Buffer sizes are always far below `i64::MAX`.
fn bytes_to_i64(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Timestamp = Timestamp(1);

    #[test]
    fn allotment_shrinks_as_credit_becomes_free() {
        let mut credit = FlowControlCredit::new(100);
        assert_eq!(credit.take_grantable_bytes(1), Some(100));
        credit.set_target_share(40);
        assert_eq!(credit.allotted_bytes(), 100, "the source has all of it");
        assert_eq!(
            (credit.take_withdrawal_request(NOW), credit.take_withdrawal_request(NOW)),
            (Some(60), None),
            "once"
        );
        credit.on_withdrawn(25);
        assert_eq!(credit.allotted_bytes(), 75);
        // The source had already spent the rest of its credit on frames, which are now stored.
        credit.release_buffered_bytes(50);
        assert_eq!((credit.allotted_bytes(), credit.take_grantable_bytes(1)), (40, Some(15)));
        assert_eq!(credit.take_withdrawal_request(NOW), None);
    }

    #[test]
    fn regrants_withdrawn_credit_if_target_rose_meanwhile() {
        let mut credit = FlowControlCredit::new(100);
        assert_eq!(credit.take_grantable_bytes(1), Some(100));
        credit.set_target_share(40);
        assert_eq!(credit.take_withdrawal_request(NOW), Some(60));
        credit.set_target_share(100);
        credit.on_withdrawn(60);
        assert_eq!((credit.allotted_bytes(), credit.take_grantable_bytes(1)), (100, Some(60)));
    }

    #[test]
    fn reset_frees_all_but_buffered_bytes() {
        let mut credit = FlowControlCredit::new(100);
        assert_eq!(credit.take_grantable_bytes(1), Some(100));
        credit.set_target_share(0);
        credit.reset(30);
        assert_eq!((credit.allotted_bytes(), credit.withdrawal_pending_since()), (30, None));
        credit.release_buffered_bytes(30);
        assert_eq!((credit.allotted_bytes(), credit.take_grantable_bytes(1)), (0, None));
    }

    #[test]
    fn ignores_unrequested_withdrawal() {
        let mut credit = FlowControlCredit::new(100);
        assert_eq!(credit.take_grantable_bytes(1), Some(100));
        credit.on_withdrawn(50);
        assert_eq!(credit.take_grantable_bytes(1), None);
    }
}
