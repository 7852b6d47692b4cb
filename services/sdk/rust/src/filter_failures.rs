//! Tells the application about events on which a consumer's filter could not be evaluated. Reports go to the log and to
//! a callback.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use meridian_types::{Lane, Offset};
use tokio::time::Instant;

const MIN_WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Events that were not delivered because the filter could not be evaluated on them, for example because their values
/// cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct FilterFailure {
    /// The events' lane.
    pub lane: Lane,
    /// The events' offsets, in ascending order. Never empty.
    pub offsets: Vec<Offset>,
    /// Why the filter could not be evaluated on the first event.
    pub reason: String,
}

pub(crate) type FilterFailureCallback = Arc<dyn Fn(&FilterFailure) + Send + Sync>;

/// Reports each event of one consumer once, although a node repeats its report after a reconnection.
#[derive(Default)]
pub(crate) struct FilterFailureReporter {
    pub(crate) callback: Option<FilterFailureCallback>,
    last_reported_offsets: BTreeMap<Lane, Offset>,
    failed_event_count: usize,
    last_warning_at: Option<Instant>,
}

impl FilterFailureReporter {
    pub(crate) fn report(&mut self, lane: Lane, offsets: Vec<u64>, reason: String) {
        let last_reported = self.last_reported_offsets.get(&lane).copied();
        let offsets: Vec<Offset> =
            offsets.into_iter().map(Offset).filter(|offset| Some(*offset) > last_reported).collect();
        let (Some(&first), Some(&last)) = (offsets.first(), offsets.last()) else { return };
        self.last_reported_offsets.insert(lane, last);
        self.failed_event_count += offsets.len();
        if self.last_warning_at.is_none_or(|at| at.elapsed() >= MIN_WARNING_INTERVAL) {
            self.last_warning_at = Some(Instant::now());
            tracing::warn!(
                %lane,
                offset = first.0,
                reason,
                total = self.failed_event_count,
                "skipped events on which the filter cannot be evaluated"
            );
        }
        if let Some(callback) = &self.callback {
            callback(&FilterFailure { lane, offsets, reason });
        }
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{Origin, Partition, RegionId, StreamId};

    use super::*;

    #[test]
    fn repeated_report_is_passed_on_once() {
        let (sender, reports) = std::sync::mpsc::channel();
        let callback = move |failure: &FilterFailure| sender.send(failure.offsets.clone()).unwrap();
        let mut reporter = FilterFailureReporter { callback: Some(Arc::new(callback)), ..Default::default() };
        for (partition, offsets) in [(0, vec![0, 2]), (0, vec![2]), (0, vec![2, 3]), (1, vec![0])] {
            let origin = Origin::first(RegionId(1));
            let lane = Lane { stream: StreamId(1), partition: Partition(partition), origin };
            reporter.report(lane, offsets, "not JSON".into());
        }
        let expected = [vec![Offset(0), Offset(2)], vec![Offset(3)], vec![Offset(0)]];
        assert_eq!(Vec::from_iter(reports.try_iter()), expected);
    }
}
