//! Flow-control credit of one connection. The source's unused credit plus the received but unstored bytes never exceed
//! the connection's allotment.

use meridian_types::Timestamp;

/// Credit accounting in bytes. Invariant: `allotted` = granted but unused + buffered + `owed`.
#[derive(Debug)]
pub(crate) struct Credit {
    /// The connection's share of the link's budget. While above `target`, it shrinks as bytes are released.
    allotted: u64,
    /// The share that the connection should have.
    wanted: u64,
    /// Credit not yet granted, accumulated until it is worth a message. Negative if the bytes buffered from an earlier
    /// connection exceed the allotment; released bytes then pay that off first.
    owed: i64,
    /// Whether the source must be asked to return its unused credit.
    withdraw: bool,
    /// The time and size of a withdrawal request that the source has not answered.
    asked: Option<(Timestamp, u64)>,
}

impl Credit {
    /// Creates the credit of a connection that is allotted `bytes`.
    pub fn new(bytes: u64) -> Self {
        Self { allotted: bytes, wanted: bytes, owed: signed(bytes), withdraw: false, asked: None }
    }

    /// The connection's current share of the link's budget.
    pub fn allotted(&self) -> u64 {
        self.allotted
    }

    /// The share that the connection should have.
    pub fn wanted(&self) -> u64 {
        self.wanted
    }

    /// When the unanswered withdrawal request was sent, if there is one.
    pub fn unanswered(&self) -> Option<Timestamp> {
        self.asked.map(|(since, _)| since)
    }

    /// Clamps the time of the pending withdrawal after the clock has jumped back.
    pub fn forgive(&mut self, now: Timestamp) {
        self.asked = self.asked.map(|(since, bytes)| (since.min(now), bytes));
    }

    /// Resets the granted credit when a connection opens or closes. `buffered` bytes still count until they are
    /// durable.
    pub fn anew(&mut self, in_hand: u64) {
        self.owed = signed(self.allotted) - signed(in_hand);
        (self.withdraw, self.asked) = (false, None);
        self.settle();
    }

    /// Records that `bytes` no longer occupy memory.
    pub fn freed(&mut self, bytes: u64) {
        self.owed += signed(bytes);
        self.settle();
    }

    /// Sets the connection's target share to `bytes`.
    pub fn allot(&mut self, bytes: u64) {
        self.wanted = bytes;
        if let Some(more @ 1..) = bytes.checked_sub(self.allotted) {
            self.allotted = bytes;
            self.owed += signed(more);
        }
        self.settle();
        self.withdraw = self.allotted > self.wanted;
    }

    /// Returns the amount that the source should be asked to return, once per withdrawal.
    pub fn take_withdrawal(&mut self, now: Timestamp) -> Option<u64> {
        if !self.withdraw || self.asked.is_some() {
            return None;
        }
        self.withdraw = false;
        let excess = self.allotted - self.wanted;
        if excess == 0 {
            return None;
        }
        self.asked = Some((now, excess));
        Some(excess)
    }

    /// Records that the source returned `bytes`. It has used the rest, which is released once stored.
    pub fn withdrawn(&mut self, bytes: u64) {
        if let Some((_, asked)) = self.asked.take() {
            // The amount comes from a peer, so cap it at the request.
            self.freed(bytes.min(asked));
        }
    }

    /// Takes the credit to grant now, if it is positive and at least `min_bytes`.
    pub fn take_owed(&mut self, at_least: u64) -> Option<u64> {
        let owed = u64::try_from(self.owed).ok().filter(|owed| *owed > 0 && *owed >= at_least)?;
        self.owed = 0;
        Some(owed)
    }

    fn settle(&mut self) {
        let free = u64::try_from(self.owed).unwrap_or(0);
        let back = free.min(self.allotted.saturating_sub(self.wanted));
        self.allotted -= back;
        self.owed -= signed(back);
    }
}

/// Converts a size in memory, which is always far below `i64::MAX`.
fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Timestamp = Timestamp(1);

    #[test]
    fn what_is_free_goes_at_once_and_what_is_not_as_it_becomes_free() {
        let mut credit = Credit::new(100);
        assert_eq!(credit.take_owed(1), Some(100));
        credit.allot(40);
        assert_eq!(credit.allotted(), 100, "the source has all of it");
        assert_eq!((credit.take_withdrawal(NOW), credit.take_withdrawal(NOW)), (Some(60), None), "once");
        credit.withdrawn(25);
        assert_eq!(credit.allotted(), 75);
        // The source had used the rest.
        credit.freed(50);
        assert_eq!((credit.allotted(), credit.take_owed(1)), (40, Some(15)));
        assert_eq!(credit.take_withdrawal(NOW), None);
    }

    #[test]
    fn what_shall_be_more_again_meanwhile_is_given() {
        let mut credit = Credit::new(100);
        assert_eq!(credit.take_owed(1), Some(100));
        credit.allot(40);
        assert_eq!(credit.take_withdrawal(NOW), Some(60));
        credit.allot(100);
        credit.withdrawn(60);
        assert_eq!((credit.allotted(), credit.take_owed(1)), (100, Some(60)));
    }

    #[test]
    fn without_a_connection_all_but_what_is_in_hand_is_free() {
        let mut credit = Credit::new(100);
        assert_eq!(credit.take_owed(1), Some(100));
        credit.allot(0);
        credit.anew(30);
        assert_eq!((credit.allotted(), credit.unanswered()), (30, None));
        credit.freed(30);
        assert_eq!((credit.allotted(), credit.take_owed(1)), (0, None));
    }

    #[test]
    fn a_peer_that_gives_back_what_nobody_asked_for_gains_nothing() {
        let mut credit = Credit::new(100);
        assert_eq!(credit.take_owed(1), Some(100));
        credit.withdrawn(50);
        assert_eq!(credit.take_owed(1), None);
    }
}
