//! Caches the end offsets that a stream's lanes have in their origin region. All readers on a node share the cache,
//! with one lookup in flight at a time.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use meridian_types::{Cursor, Hlc, Lane, Offset, Origin, StreamId};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// How often the origin's lane end offsets are looked up again while readers wait to reach them. Each lookup also shows
/// whether the origin is still reachable.
const END_OFFSETS_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// When the cache has more entries than this, the entries that no reader uses are dropped.
const MAX_CACHED_ENTRIES: usize = 1024;

/// The end offsets of a stream's lanes in their origin region, as found by one lookup.
#[derive(Debug)]
pub struct OriginLaneEnds {
    /// The end offset of each lane. For a lane with open transactions, the end is at most the offset after the first
    /// event of the oldest one. Empty if the origin did not respond.
    pub end_offsets: Cursor,
    /// A reader that has reached `end_offsets` has read all of the origin's batches with an HLC up to this value, so such
    /// batches can be delivered.
    pub deliverable_up_to_hlc: Hlc,
}

impl OriginLaneEnds {
    /// Creates a value for an origin whose lane ends are unknown. Readers may then deliver batches up to `deliverable_up_to_hlc`
    /// without waiting for that origin.
    pub fn with_unknown_offsets(stream: StreamId, deliverable_up_to_hlc: Hlc) -> Self {
        Self { end_offsets: Cursor::start(stream), deliverable_up_to_hlc }
    }

    /// Whether the origin did not respond, so that a batch with this HLC no longer waits for its ends.
    pub fn is_unanswered_for(&self, hlc: Hlc) -> bool {
        hlc <= self.deliverable_up_to_hlc && self.end_offsets.lanes().next().is_none()
    }

    /// Returns a lower bound for the HLC of a lane's batches from `next_offset` on.
    pub fn hlc_lower_bound(&self, lane: Lane, next_offset: Offset) -> Hlc {
        let has_unread_events = next_offset < self.end_offsets.next(lane.origin, lane.partition);
        if has_unread_events { Hlc::ZERO } else { Hlc(self.deliverable_up_to_hlc.0.saturating_add(1)) }
    }
}

/// The cached end offsets of the lanes that one origin writes in one stream, and the readers that wait for newer
/// offsets.
#[derive(Debug)]
pub struct SharedOriginEnds(Mutex<OriginEndsLookupState>);

#[derive(Debug)]
struct OriginEndsLookupState {
    latest_ends: Arc<OriginLaneEnds>,
    refreshed_at: Option<Instant>,
    /// The highest HLC among the batches that readers are holding back while they wait for newer lane end offsets.
    highest_withheld_hlc: Hlc,
    /// Whether a reader has requested a lookup since the last attempt began.
    is_lookup_requested: bool,
    has_lookup_task: bool,
    waiters: Vec<Arc<Notify>>,
}

impl SharedOriginEnds {
    pub fn latest(&self) -> Arc<OriginLaneEnds> {
        self.0.lock().latest_ends.clone()
    }

    /// Requests a lookup of lane end offsets that are newer than `seen_ends`, for a reader that needs the newer offsets
    /// to deliver a batch. Registers `waiter` to be notified of the result. Returns `true` if the caller must start the
    /// lookup task.
    pub fn request_refresh(
        &self,
        seen_ends: &Arc<OriginLaneEnds>,
        held_hlc: Hlc,
        waiter: &Arc<Notify>,
        now: Instant,
    ) -> bool {
        let mut state = self.0.lock();
        if !Arc::ptr_eq(&state.latest_ends, seen_ends) {
            waiter.notify_one();
            return false;
        }
        let is_recent =
            state.refreshed_at.is_some_and(|refreshed_at| now < refreshed_at + END_OFFSETS_REFRESH_INTERVAL);
        if held_hlc <= seen_ends.deliverable_up_to_hlc && is_recent {
            return false;
        }
        (state.highest_withheld_hlc, state.is_lookup_requested) =
            (state.highest_withheld_hlc.max(held_hlc), true);
        if !state.waiters.iter().any(|existing| Arc::ptr_eq(existing, waiter)) {
            state.waiters.push(waiter.clone());
        }
        !std::mem::replace(&mut state.has_lookup_task, true)
    }

    /// Starts an attempt to look up the origin's lane ends. Returns the HLC that the lookup must cover: the highest
    /// among the batches that readers have held back so far.
    pub fn begin_lookup(&self) -> Hlc {
        let mut state = self.0.lock();
        debug_assert!(state.has_lookup_task, "a lookup runs only while its task is registered");
        state.is_lookup_requested = false;
        state.highest_withheld_hlc
    }

    /// Replaces the cached end offsets of the origin's lanes, and wakes the waiting readers.
    pub fn replace_and_notify(&self, ends: OriginLaneEnds, now: Instant) {
        let mut state = self.0.lock();
        (state.latest_ends, state.refreshed_at) = (Arc::new(ends), Some(now));
        for waiter in state.waiters.drain(..) {
            waiter.notify_one();
        }
    }

    /// Returns whether another lookup was requested. If not, records that the lookup task has ended, and the task must
    /// exit.
    pub fn should_look_up_again(&self) -> bool {
        let mut state = self.0.lock();
        state.has_lookup_task = state.is_lookup_requested;
        debug_assert!(
            state.has_lookup_task || state.waiters.is_empty(),
            "no reader waits without a lookup task"
        );
        state.has_lookup_task
    }
}

/// Caches the end offsets of each origin's lanes by stream and origin, so that readers share one lookup.
#[derive(Debug, Default)]
pub struct OriginEndsCache(Mutex<HashMap<(StreamId, Origin), Arc<SharedOriginEnds>>>);

impl OriginEndsCache {
    pub fn get(&self, stream: StreamId, origin: Origin) -> Arc<SharedOriginEnds> {
        let mut entries = self.0.lock();
        if entries.len() >= MAX_CACHED_ENTRIES && !entries.contains_key(&(stream, origin)) {
            entries.retain(|_, shared_ends| Arc::strong_count(shared_ends) > 1);
        }
        let create_entry = || {
            Arc::new(SharedOriginEnds(Mutex::new(OriginEndsLookupState {
                latest_ends: Arc::new(OriginLaneEnds::with_unknown_offsets(stream, Hlc::ZERO)),
                refreshed_at: None,
                highest_withheld_hlc: Hlc::ZERO,
                is_lookup_requested: false,
                has_lookup_task: false,
                waiters: Vec::new(),
            })))
        };
        entries.entry((stream, origin)).or_insert_with(create_entry).clone()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    const STREAM: StreamId = StreamId(1);

    #[test]
    fn lane_is_complete_at_origin_end() {
        let (lane, mut origin) = (Lane::default(), OriginLaneEnds::with_unknown_offsets(STREAM, Hlc(9)));
        assert_eq!(origin.hlc_lower_bound(lane, Offset::ZERO), Hlc(10), "an empty lane holds nothing back");
        origin.end_offsets.set(lane.origin, lane.partition, Offset(5));
        assert_eq!(origin.hlc_lower_bound(lane, Offset(4)), Hlc::ZERO);
        assert_eq!(origin.hlc_lower_bound(lane, Offset(5)), Hlc(10));
    }

    #[test]
    fn readers_share_lookups() {
        let (shared_ends, now) = (OriginEndsCache::default().get(STREAM, Origin::default()), Instant::now());
        let (initial_ends, waiter) = (shared_ends.latest(), Arc::new(Notify::new()));
        let is_woken = || waiter.notified().now_or_never().is_some();
        assert!(shared_ends.request_refresh(&initial_ends, Hlc(5), &waiter, now));
        assert_eq!(shared_ends.begin_lookup(), Hlc(5));
        assert!(!shared_ends.request_refresh(&initial_ends, Hlc(7), &waiter, now) && !is_woken());
        shared_ends.replace_and_notify(OriginLaneEnds::with_unknown_offsets(STREAM, Hlc(5)), now);
        assert!(
            is_woken() && shared_ends.should_look_up_again(),
            "the second batch was read after the lookup began"
        );
        assert_eq!(shared_ends.begin_lookup(), Hlc(7));
        shared_ends.replace_and_notify(OriginLaneEnds::with_unknown_offsets(STREAM, Hlc(9)), now);
        assert!(!shared_ends.should_look_up_again());
        assert!(
            !shared_ends.request_refresh(&initial_ends, Hlc(8), &waiter, now) && is_woken(),
            "it has missed newer ends"
        );
        let latest_ends = shared_ends.latest();
        assert!(!shared_ends.request_refresh(&latest_ends, Hlc(8), &waiter, now));
        assert!(shared_ends.request_refresh(
            &latest_ends,
            Hlc(8),
            &waiter,
            now + END_OFFSETS_REFRESH_INTERVAL
        ));
    }
}
