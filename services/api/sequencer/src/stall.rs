//! Detects and reports a stalled ordered stream: this region stores events that are not ordered yet, and the order is
//! not advancing.

use std::time::Duration;

use meridian_order::Cut;
use tokio::time::Instant;

use crate::state::OrderedStreamState;

const STALL_THRESHOLD: Duration = Duration::from_secs(10);

/// Counts the stream in `meridian_stalled_ordered_streams` while it is stalled.
pub(crate) struct StallMonitor<'a> {
    state: &'a OrderedStreamState,
    /// The number of ordered events, and the time since which unordered events have waited without that number
    /// changing. `None` if no events are waiting.
    ordered_count_and_wait_start: Option<(u64, Instant)>,
    is_stalled: bool,
}

impl<'a> StallMonitor<'a> {
    pub const fn new(state: &'a OrderedStreamState) -> Self {
        Self { state, ordered_count_and_wait_start: None, is_stalled: false }
    }

    /// Updates the stall state by comparing the decided order with the lanes' `stable_ends`. Returns the time of the
    /// next check if unordered events are waiting.
    pub fn update(&mut self, stable_ends: &Cut) -> Option<Instant> {
        let cut = self
            .state
            .decided_order
            .borrow()
            .as_ref()
            .map(|decided| decided.end_cut.clone())
            .unwrap_or_default();
        let (count, now) = (cut.event_count(), Instant::now());
        let since = self
            .ordered_count_and_wait_start
            .filter(|(earlier_count, _)| *earlier_count == count)
            .map_or(now, |(_, since)| since);
        self.ordered_count_and_wait_start = (!cut.has_reached(stable_ends)).then_some((count, since));
        self.set_stalled(self.ordered_count_and_wait_start.is_some() && now - since >= STALL_THRESHOLD);
        self.ordered_count_and_wait_start.map(|_| {
            self.state.mark_used();
            now + STALL_THRESHOLD / 5
        })
    }

    fn set_stalled(&mut self, is_stalled: bool) {
        let change = i64::from(is_stalled) - i64::from(std::mem::replace(&mut self.is_stalled, is_stalled));
        self.state.read_router.metrics().stalled_ordered_streams.inc_by(change);
        if change > 0
            && let Ok((row, home)) = self.state.stream_row_and_home()
        {
            let home = self.state.read_router.catalog().state().origin_name(home.origin);
            tracing::warn!(stream = %row.name, home, "readers of an ordered stream are waiting: its events are stored, but \
                ordering them needs links from the home to this region and to a majority of the stream's regions; check \
                `meridian lag` for links that are down or paused");
        }
    }
}

impl Drop for StallMonitor<'_> {
    fn drop(&mut self) {
        self.set_stalled(false);
    }
}
