//! Rate-limits log messages about lost telemetry. The first loss is reported immediately, and later ones periodically.

use std::time::{Duration, Instant};

/// Minimum interval between reports, so that a long collector outage does not flood the log.
const SAY_AGAIN: Duration = Duration::from_secs(600);

/// Counts losses and decides when to report them.
#[derive(Debug, Default)]
pub(super) struct Losses {
    unsaid: u64,
    said_at: Option<Instant>,
    /// Whether a loss has been reported, but not yet its recovery.
    is_open: bool,
}

impl Losses {
    /// Adds `count` losses. Returns the number to report, if a report is due.
    pub fn lost(&mut self, count: u64, now: Instant) -> Option<u64> {
        self.unsaid += count;
        let is_soon = self.said_at.is_some_and(|at| now.saturating_duration_since(at) < SAY_AGAIN);
        if is_soon {
            return None;
        }
        (self.said_at, self.is_open) = (Some(now), true);
        Some(std::mem::take(&mut self.unsaid))
    }

    /// Records a success. If that ends a reported outage, returns the losses since the last report.
    pub fn over(&mut self) -> Option<u64> {
        std::mem::take(&mut self.is_open).then(|| std::mem::take(&mut self.unsaid))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_story_is_told_in_few_lines() {
        let (mut losses, begun) = (Losses::default(), Instant::now());
        let at = |seconds| begun + Duration::from_secs(seconds);
        assert_eq!(losses.over(), None);
        assert_eq!(losses.lost(5, at(0)), Some(5));
        for second in 1..600 {
            assert_eq!(losses.lost(1, at(second)), None);
        }
        assert_eq!(losses.lost(1, at(600)), Some(600));
        assert_eq!(losses.lost(2, at(601)), None);
        assert_eq!((losses.over(), losses.over()), (Some(2), None));
        // A flapping collector causes no additional reports.
        assert_eq!((losses.lost(1, at(602)), losses.over()), (None, None));
        assert_eq!(losses.lost(1, at(1_200)), Some(2));
    }
}
