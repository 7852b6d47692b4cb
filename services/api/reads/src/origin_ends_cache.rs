//! Caches the ends of a stream's lanes in their origin region. All readers on a node share the cache, with one lookup
//! in flight at a time.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use meridian_types::{Cursor, Hlc, Lane, Offset, Origin, StreamId};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Refresh interval for ends that readers wait for. A refresh also shows whether the origin is still reachable.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// Above this many entries, those without a reader are dropped.
const MAX_CACHED_ENTRIES: usize = 1024;

/// The result of one lookup.
#[derive(Debug)]
pub struct OriginEnds {
    /// The end of each lane, capped at one event into its oldest open transaction. Empty if the origin did not respond.
    pub ends: Cursor,
    /// Batches with an HLC up to this value can be delivered once their reader has reached `ends`.
    pub covered_hlc: Hlc,
}

impl OriginEnds {
    /// Creates a result without lane ends, which lets readers deliver batches up to `covered_hlc`.
    pub fn unknown(stream: StreamId, covered_hlc: Hlc) -> Self {
        Self { ends: Cursor::start(stream), covered_hlc }
    }

    /// Returns a lower bound for the HLC of a lane's batches from `next_offset` on.
    pub fn lower_bound(&self, lane: Lane, next_offset: Offset) -> Hlc {
        let has_unread_events = next_offset < self.ends.next(lane.origin, lane.partition);
        if has_unread_events { Hlc::ZERO } else { Hlc(self.covered_hlc.0.saturating_add(1)) }
    }
}

/// The ends of one stream in one origin, and the readers that wait for newer ones.
#[derive(Debug)]
pub struct SharedOriginEnds(Mutex<LookupState>);

#[derive(Debug)]
struct LookupState {
    latest_ends: Arc<OriginEnds>,
    refreshed_at: Option<Instant>,
    /// The highest HLC of a batch that a reader is delaying until newer lane ends arrive.
    requested_hlc: Hlc,
    /// Whether a reader has requested a lookup since the last attempt began.
    is_requested: bool,
    has_lookup_task: bool,
    waiters: Vec<Arc<Notify>>,
}

impl SharedOriginEnds {
    pub fn latest(&self) -> Arc<OriginEnds> {
        self.0.lock().latest_ends.clone()
    }

    /// Requests lane end offsets newer than `seen_ends`, for a reader that cannot deliver a batch without them, and
    /// registers `waiter`. Returns `true` if the caller must start the lookup task.
    pub fn request_refresh(
        &self,
        seen_ends: &Arc<OriginEnds>,
        held_hlc: Hlc,
        waiter: &Arc<Notify>,
        now: Instant,
    ) -> bool {
        let mut state = self.0.lock();
        if !Arc::ptr_eq(&state.latest_ends, seen_ends) {
            waiter.notify_one();
            return false;
        }
        let is_recent = state.refreshed_at.is_some_and(|refreshed_at| now < refreshed_at + REFRESH_INTERVAL);
        if held_hlc <= seen_ends.covered_hlc && is_recent {
            return false;
        }
        (state.requested_hlc, state.is_requested) = (state.requested_hlc.max(held_hlc), true);
        if !state.waiters.iter().any(|existing| Arc::ptr_eq(existing, waiter)) {
            state.waiters.push(waiter.clone());
        }
        !std::mem::replace(&mut state.has_lookup_task, true)
    }

    /// Starts a lookup attempt. Returns the highest HLC of the batches that readers have delayed so far.
    pub fn begin_attempt(&self) -> Hlc {
        let mut state = self.0.lock();
        state.is_requested = false;
        state.requested_hlc
    }

    /// Replaces the ends, and wakes the readers.
    pub fn publish(&self, ends: OriginEnds, now: Instant) {
        let mut state = self.0.lock();
        (state.latest_ends, state.refreshed_at) = (Arc::new(ends), Some(now));
        for waiter in state.waiters.drain(..) {
            waiter.notify_one();
        }
    }

    /// Whether another lookup was requested. If not, the task must end.
    pub fn should_continue(&self) -> bool {
        let mut state = self.0.lock();
        state.has_lookup_task = state.is_requested;
        state.has_lookup_task
    }
}

/// The shared lane ends, per stream and origin.
#[derive(Debug, Default)]
pub struct OriginEndsCache(Mutex<HashMap<(StreamId, Origin), Arc<SharedOriginEnds>>>);

impl OriginEndsCache {
    pub fn get(&self, stream: StreamId, origin: Origin) -> Arc<SharedOriginEnds> {
        let mut entries = self.0.lock();
        if entries.len() >= MAX_CACHED_ENTRIES && !entries.contains_key(&(stream, origin)) {
            entries.retain(|_, shared_ends| Arc::strong_count(shared_ends) > 1);
        }
        let new_entry = || {
            Arc::new(SharedOriginEnds(Mutex::new(LookupState {
                latest_ends: Arc::new(OriginEnds::unknown(stream, Hlc::ZERO)),
                refreshed_at: None,
                requested_hlc: Hlc::ZERO,
                is_requested: false,
                has_lookup_task: false,
                waiters: Vec::new(),
            })))
        };
        entries.entry((stream, origin)).or_insert_with(new_entry).clone()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    const STREAM: StreamId = StreamId(1);

    #[test]
    fn lane_is_complete_at_origin_end() {
        let (lane, mut origin) = (Lane::default(), OriginEnds::unknown(STREAM, Hlc(9)));
        assert_eq!(origin.lower_bound(lane, Offset::ZERO), Hlc(10), "an empty lane holds nothing back");
        origin.ends.set(lane.origin, lane.partition, Offset(5));
        assert_eq!(origin.lower_bound(lane, Offset(4)), Hlc::ZERO);
        assert_eq!(origin.lower_bound(lane, Offset(5)), Hlc(10));
    }

    #[test]
    fn readers_share_lookups() {
        let (shared_ends, now) = (OriginEndsCache::default().get(STREAM, Origin::default()), Instant::now());
        let (initial_ends, waiter) = (shared_ends.latest(), Arc::new(Notify::new()));
        let is_woken = || waiter.notified().now_or_never().is_some();
        assert!(shared_ends.request_refresh(&initial_ends, Hlc(5), &waiter, now));
        assert_eq!(shared_ends.begin_attempt(), Hlc(5));
        assert!(!shared_ends.request_refresh(&initial_ends, Hlc(7), &waiter, now) && !is_woken());
        shared_ends.publish(OriginEnds::unknown(STREAM, Hlc(5)), now);
        assert!(
            is_woken() && shared_ends.should_continue(),
            "the second batch was read after the lookup began"
        );
        assert_eq!(shared_ends.begin_attempt(), Hlc(7));
        shared_ends.publish(OriginEnds::unknown(STREAM, Hlc(9)), now);
        assert!(!shared_ends.should_continue());
        assert!(
            !shared_ends.request_refresh(&initial_ends, Hlc(8), &waiter, now) && is_woken(),
            "it has missed newer ends"
        );
        let latest = shared_ends.latest();
        assert!(!shared_ends.request_refresh(&latest, Hlc(8), &waiter, now));
        assert!(shared_ends.request_refresh(&latest, Hlc(8), &waiter, now + REFRESH_INTERVAL));
    }
}
