//! Rate-limits log messages about lost telemetry. The first loss is reported immediately, and later ones periodically.

use std::time::{Duration, Instant};

/// Minimum interval between reports, so that a long collector outage does not flood the log.
const TELEMETRY_LOSS_REPORT_INTERVAL: Duration = Duration::from_secs(600);

/// Counts lost spans or untraced batches, and decides when to log them.
#[derive(Debug, Default)]
pub(super) struct TelemetryLossReporter {
    unreported_losses: u64,
    reported_at: Option<Instant>,
    /// Whether lost telemetry has been reported, and no export has succeeded since.
    is_outage_ongoing: bool,
}

impl TelemetryLossReporter {
    /// Records `count` telemetry items that could not be exported. If a report is due, returns the number lost since
    /// the previous report.
    pub fn record_loss(&mut self, count: u64, now: Instant) -> Option<u64> {
        self.unreported_losses += count;
        let is_throttled = self
            .reported_at
            .is_some_and(|at| now.saturating_duration_since(at) < TELEMETRY_LOSS_REPORT_INTERVAL);
        if is_throttled {
            return None;
        }
        (self.reported_at, self.is_outage_ongoing) = (Some(now), true);
        Some(std::mem::take(&mut self.unreported_losses))
    }

    /// Records a successful export. If that ends a reported outage, returns the losses since the last report.
    pub fn record_recovery(&mut self) -> Option<u64> {
        std::mem::take(&mut self.is_outage_ongoing).then(|| std::mem::take(&mut self.unreported_losses))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_limits_reports_during_long_outage() {
        let (mut losses, start) = (TelemetryLossReporter::default(), Instant::now());
        let at_second = |seconds| start + Duration::from_secs(seconds);
        assert_eq!(losses.record_recovery(), None);
        assert_eq!(losses.record_loss(5, at_second(0)), Some(5));
        for second in 1..600 {
            assert_eq!(losses.record_loss(1, at_second(second)), None);
        }
        assert_eq!(losses.record_loss(1, at_second(600)), Some(600));
        assert_eq!(losses.record_loss(2, at_second(601)), None);
        assert_eq!((losses.record_recovery(), losses.record_recovery()), (Some(2), None));
        // A flapping collector causes no additional reports.
        assert_eq!((losses.record_loss(1, at_second(602)), losses.record_recovery()), (None, None));
        assert_eq!(losses.record_loss(1, at_second(1_200)), Some(2));
    }
}
