//! Remembers since when each stream has had its current layout, so that a node looks for idempotency keys in earlier
//! partitions and homes only while those can still have any.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_types::{Origin, StreamId};
use parking_lot::Mutex;
use tokio::time::Instant;

/// Forgetting a stream only costs lookups.
const MAX_STREAMS: usize = 65_536;

/// Determines the lanes in which a stream's keys are recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct KeyLayout {
    pub stream: StreamId,
    /// The origin that stores the events that this region receives.
    pub writer: Origin,
    pub partitions: u32,
    pub write_revision: u64,
}

#[derive(Default)]
pub(crate) struct KeyHistory(Mutex<BTreeMap<StreamId, (KeyLayout, Instant)>>);

impl KeyHistory {
    /// Records that the stream's shards accept no more keys in any earlier layout.
    pub fn record_enforced(&self, layout: KeyLayout, now: Instant) {
        let mut streams = self.0.lock();
        if streams.get(&layout.stream).is_none_or(|(known, _)| *known != layout) {
            if streams.len() >= MAX_STREAMS {
                streams.pop_first();
            }
            streams.insert(layout.stream, (layout, now));
        }
    }

    pub fn have_earlier_keys_expired(&self, layout: KeyLayout, window: Duration, now: Instant) -> bool {
        self.0
            .lock()
            .get(&layout.stream)
            .is_some_and(|(known, since)| *known == layout && *since + window < now)
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::RegionId;

    use super::*;

    #[test]
    fn earlier_keys_expire_one_window_after_the_last_change() {
        let writer = Origin::first(RegionId(1));
        let layout = KeyLayout { stream: StreamId(1), writer, partitions: 2, write_revision: 0 };
        let grown = KeyLayout { partitions: 3, ..layout };
        let (history, start) = (KeyHistory::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        let has_expired =
            |layout, seconds| history.have_earlier_keys_expired(layout, Duration::from_secs(10), at(seconds));
        assert!(!has_expired(layout, 99));
        history.record_enforced(layout, at(0));
        history.record_enforced(layout, at(5));
        assert_eq!(
            [has_expired(layout, 10), has_expired(layout, 11), has_expired(grown, 11)],
            [false, true, false]
        );
        history.record_enforced(grown, at(20));
        assert_eq!([has_expired(grown, 30), has_expired(grown, 31)], [false, true]);
    }
}
