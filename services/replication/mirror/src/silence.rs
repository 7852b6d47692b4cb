//! Notices connections whose source has stopped answering pings, long before TCP or HTTP/2 do.
//!
//! Time is counted in the link's ticks, so a pause of the local task is not blamed on the source.

use std::collections::BTreeMap;

use crate::connections::ConnectionId;

/// Three ping intervals.
const MIN_SILENT_TICKS: u64 = 30;
/// A connection that has no silence for this long gets the minimum limit again.
const RECOVERY_TICKS: u64 = 150;

#[derive(Default)]
struct Silence {
    ticks: u64,
    ticks_since_last: u64,
    /// Each report doubles the limit, so that a slow network eventually delivers a large message.
    report_count: u32,
}

#[derive(Default)]
pub(crate) struct SilenceDetector(BTreeMap<ConnectionId, Silence>);

impl SilenceDetector {
    pub fn on_message(&mut self, id: ConnectionId) {
        self.0.entry(id).or_default().ticks = 0;
    }

    /// Counts a tick of an open connection. Returns whether the link should now try another node.
    pub fn tick(&mut self, id: ConnectionId) -> bool {
        let silence = self.0.entry(id).or_default();
        silence.ticks += 1;
        silence.ticks_since_last =
            if silence.ticks < MIN_SILENT_TICKS { silence.ticks_since_last + 1 } else { 0 };
        if silence.ticks_since_last >= RECOVERY_TICKS {
            silence.report_count = 0;
        }
        let is_due = silence.ticks == MIN_SILENT_TICKS << silence.report_count;
        silence.report_count += u32::from(is_due);
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the silent ticks before each report, if a message takes `ticks_per_message` and a report restarts it.
    fn reports(detector: &mut SilenceDetector, ticks_per_message: u64) -> Vec<u64> {
        let attempt = |_| {
            detector.on_message(ConnectionId::Main);
            (1..=ticks_per_message).find(|_| detector.tick(ConnectionId::Main))
        };
        (0..50).filter_map(attempt).collect()
    }

    #[test]
    fn adapts_to_a_slow_network_and_recovers() {
        let mut detector = SilenceDetector::default();
        assert!(reports(&mut detector, 10).is_empty());
        assert_eq!(reports(&mut detector, 200), [30, 60, 120]);
        assert!(reports(&mut detector, 10).is_empty());
        assert_eq!(reports(&mut detector, 40), [30]);
    }
}
