//! Decides when a link that uses a relay retries the direct connection to the origin, and when it trusts that
//! connection again.
//!
//! A connection that opens but delivers nothing (for example, because large packets are dropped) stalls the link on
//! every attempt. It is therefore trusted only after it has delivered, and retried with exponential backoff until then.

use std::time::Duration;

/// Bounds of the interval at which the origin is tried while frames come through a relay.
const FIRST: Duration = Duration::from_secs(5);
const LAST: Duration = Duration::from_secs(320);

/// Backoff and trial state of the direct connection to the origin.
#[derive(Debug)]
pub(crate) struct DirectLine {
    wait: Duration,
    on_trial: bool,
}

impl DirectLine {
    pub fn new() -> Self {
        Self { wait: FIRST, on_trial: false }
    }

    /// How long to wait before the origin is tried.
    pub fn wait(&self) -> Duration {
        self.wait
    }

    /// Records that the link has left the relay for a direct connection.
    pub fn tried(&mut self) {
        self.on_trial = true;
    }

    /// Whether the direct connection has yet to deliver anything.
    pub fn is_on_trial(&self) -> bool {
        self.on_trial
    }

    /// Records that the direct connection has delivered frames or is caught up.
    pub fn delivered(&mut self) {
        *self = Self::new();
    }

    /// Records the loss of the direct connection. Returns true if it had delivered nothing, in which case the link
    /// returns to the relay immediately.
    pub fn lost(&mut self) -> bool {
        let was_on_trial = std::mem::take(&mut self.on_trial);
        if was_on_trial {
            self.wait = LAST.min(2 * self.wait);
        }
        was_on_trial
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_direct_line_that_carries_nothing_is_tried_more_and_more_rarely() {
        let mut direct_line = DirectLine::new();
        let mut waits = Vec::new();
        for _ in 0..9 {
            waits.push(direct_line.wait().as_secs());
            direct_line.tried();
            assert!(direct_line.lost(), "back to the relay");
        }
        assert_eq!(waits, [5, 10, 20, 40, 80, 160, 320, 320, 320]);
    }

    #[test]
    fn one_that_has_delivered_is_trusted_again() {
        let mut direct_line = DirectLine::new();
        direct_line.tried();
        assert!(direct_line.lost());
        direct_line.tried();
        direct_line.delivered();
        assert!(!direct_line.is_on_trial() && !direct_line.lost(), "an ordinary loss");
        assert_eq!(direct_line.wait(), FIRST);
    }
}
