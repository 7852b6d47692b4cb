//! Computes the lag of all groups of one stream, with the same result as `GroupManager::group_lag`. The groups share
//! one lookup of the lanes' offset ranges. The lookup of a group's next event is reused until the group's position
//! changes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use meridian_coordination::subscription::OriginFilter;
use meridian_metadata::catalog::StreamRow;
use meridian_reads::extents::StoredLaneExtent;
use meridian_reads::remote_ranges::RemoteOffsetRanges;
use meridian_types::{Cursor, Lane, Offset, StreamId, Timestamp};
use meridian_wire::v1;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use crate::lag::{age_ms, is_late_event, remaining_events_and_bytes, unread_events_and_bytes};
use crate::manager::GroupManager;

/// Timeout for one lookup, so that an unreachable node does not use up the time of the whole pass.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which other regions are asked for the events that only they retain.
const REMOTE_RANGES_REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// The times after which a sampling pass starts no further lookups.
#[derive(Clone, Copy, Debug)]
pub(super) struct LookupDeadlines {
    /// Deadline for looking up single events, and for waiting for other regions.
    pub event_lookup_deadline: Instant,
    /// Deadline for looking up the lanes' offset ranges. It is later than `event_lookup_deadline`, so that groups that
    /// need only the ranges still get their lag.
    pub extent_lookup_deadline: Instant,
}

/// The next event that a consumer at a given offset would receive.
#[derive(Clone, Copy, Debug)]
struct NextDeliverableEvent {
    /// The event's offset, or the lane's end offset if no deliverable event remains.
    offset: Offset,
    /// When the event was stored. `None` if this region has deleted the event.
    stored_at: Option<Timestamp>,
    /// The lane's last stable offset and its end at the time of the lookup.
    stable_and_end_offsets: (Offset, Offset),
}

impl NextDeliverableEvent {
    fn is_valid_for(&self, extent: &StoredLaneExtent) -> bool {
        let (last_stable_offset, end_offset) = self.stable_and_end_offsets;
        // An event in an open transaction can still be aborted, so its lookup stays valid only while the last stable
        // offset is unchanged.
        let is_same_open_transaction =
            last_stable_offset == extent.last_stable_offset && self.offset < end_offset;
        self.offset < last_stable_offset
            || is_same_open_transaction
            || self.stable_and_end_offsets == (extent.last_stable_offset, extent.end_offset)
    }
}

/// Cached lookups for one stream's lag, which the next sampling pass can reuse.
#[derive(Default)]
pub(super) struct LagLookupCache {
    next_events: BTreeMap<(Lane, Offset), NextDeliverableEvent>,
    /// The offset ranges that other regions retain. Written by a background task.
    remote_ranges: Arc<Mutex<RemoteOffsetRanges>>,
    remote_ranges_requested_at: Option<Instant>,
}

/// Computes the lag of each group of one stream during one sampling pass.
pub(super) struct StreamLagCalculator<'a> {
    manager: &'a GroupManager,
    stream_row: &'a StreamRow,
    deadlines: LookupDeadlines,
    /// `None` if this region cannot read all lanes of the stream.
    lane_extents: Option<Vec<StoredLaneExtent>>,
    includes_remote_events: bool,
    /// The previous pass's lookups. Those that this pass does not use are dropped.
    previous_event_lookups: BTreeMap<(Lane, Offset), NextDeliverableEvent>,
    cache: LagLookupCache,
}

impl<'a> StreamLagCalculator<'a> {
    pub async fn new(
        manager: &'a GroupManager,
        stream_row: &'a StreamRow,
        mut cache: LagLookupCache,
        deadlines: LookupDeadlines,
    ) -> Self {
        let lane_extents =
            look_up_lane_extents(manager, stream_row.id, None, deadlines.extent_lookup_deadline).await;
        let previous_event_lookups = std::mem::take(&mut cache.next_events);
        Self {
            manager,
            stream_row,
            deadlines,
            lane_extents,
            includes_remote_events: false,
            previous_event_lookups,
            cache,
        }
    }

    pub fn into_cache(self) -> LagLookupCache {
        match self.lane_extents {
            Some(_) => self.cache,
            None => LagLookupCache { next_events: self.previous_event_lookups, ..self.cache },
        }
    }

    /// Extends the lanes' offset ranges to include events that only other regions retain, if `cursor` needs any. Call
    /// this before the other methods that take the cursor.
    pub async fn include_remote_events(&mut self, cursor: &Cursor) {
        let Some(extents) = &mut self.lane_extents else { return };
        if self.includes_remote_events || !self.manager.needs_remote_events(extents, &[cursor]) {
            return;
        }
        self.includes_remote_events = true;
        let (requested_at, now) = (self.cache.remote_ranges_requested_at, Instant::now());
        if requested_at.is_none_or(|requested_at| now >= requested_at + REMOTE_RANGES_REFRESH_INTERVAL) {
            self.cache.remote_ranges_requested_at = Some(now);
            let (manager, remote_ranges) = (self.manager.clone(), self.cache.remote_ranges.clone());
            let (stream, shards) =
                (self.stream_row.id, self.manager.reads().shards_of_stream(self.stream_row));
            let refresh = tokio::spawn(async move {
                tokio::select! {
                    ranges = manager.reads().remote_offset_ranges(stream, &shards, None) => *remote_ranges.lock() = ranges,
                    () = manager.wait_until_draining() => {}
                }
            });
            // Wait only for the stream's first lookup of remote ranges. Later passes use the cached ranges while the
            // refresh runs.
            if requested_at.is_none() {
                let _ =
                    timeout_at(self.deadlines.event_lookup_deadline.min(now + LOOKUP_TIMEOUT), refresh).await;
            }
        }
        self.manager.extend_ranges_to_remote_starts(extents, &self.cache.remote_ranges.lock());
    }

    /// Returns the lag of a consumer at `cursor`, or `None` if it is unknown.
    pub async fn lag(&mut self, cursor: &Cursor, origins: &OriginFilter) -> Option<v1::GroupLag> {
        let mut lagging_lanes = self.lagging_lanes(cursor)?;
        lagging_lanes.retain(|(extent, _)| origins.matches(extent.lane));
        let (mut lag, mut has_confirmed_lag) = (v1::GroupLag::default(), false);
        for (extent, position) in lagging_lanes {
            let next_event = self.next_event(&extent, position).await;
            let next_offset = next_event.map_or(position, |next_event| next_event.offset);
            let (events, bytes) =
                unread_events_and_bytes(&self.manager.catalog().state(), &extent, next_offset);
            (lag.events, lag.bytes) = (lag.events + events, lag.bytes + bytes);
            if let Some(next_event) = next_event.filter(|_| events > 0) {
                let now = self.manager.clock().now();
                let stored_at =
                    next_event.stored_at.or_else(|| self.manager.retention_cutoff(self.stream_row));
                lag.oldest_ms = lag.oldest_ms.max(age_ms(now, stored_at.unwrap_or(now)));
                has_confirmed_lag = true;
            }
        }
        // Report the lag as unknown if offsets remain but no lookup found an event, because those offsets may all be
        // transaction markers.
        (has_confirmed_lag || lag.events == 0).then_some(lag)
    }

    /// Returns the lanes that have offsets after `cursor`, each with the first such offset that is retained.
    fn lagging_lanes(&self, cursor: &Cursor) -> Option<Vec<(StoredLaneExtent, Offset)>> {
        let positions =
            self.lane_extents.as_ref()?.iter().map(|extent| (*extent, next_retained_offset(extent, cursor)));
        Some(positions.filter(|(extent, position)| *position < extent.end_offset).collect())
    }

    async fn next_event(
        &mut self,
        extent: &StoredLaneExtent,
        position: Offset,
    ) -> Option<NextDeliverableEvent> {
        let key = (extent.lane, position);
        let cached =
            self.cache.next_events.get(&key).or_else(|| self.previous_event_lookups.get(&key)).copied();
        // An event can be hidden when it becomes late, which does not change the extent.
        let is_late = cached
            .is_some_and(|cached| is_late_event(&self.manager.catalog().state(), extent.lane, cached.offset));
        let next_event = match cached.filter(|cached| !is_late && cached.is_valid_for(extent)) {
            Some(cached) => cached,
            None => {
                let start = cached.map_or(position, |cached| cached.offset);
                let deadline = lookup_deadline(self.deadlines.event_lookup_deadline)?;
                timeout_at(deadline, Box::pin(look_up_next_event(self.manager, extent, start)))
                    .await
                    .ok()??
            }
        };
        if !self.manager.precedes_skipped_transaction(extent.lane, position) {
            self.cache.next_events.insert(key, next_event);
        }
        Some(next_event)
    }

    /// Returns the first retained offset of each lane of the stream and of a queue's dead-letter streams. Lanes that
    /// cannot be read are omitted.
    pub async fn first_retained_offsets(&self, dead_letter_streams: Vec<StreamId>) -> BTreeMap<Lane, Offset> {
        let mut first_offsets = BTreeMap::new();
        for extent in self.lane_extents.as_deref().unwrap_or_default() {
            let first_untrimmed = self.manager.reads().first_untrimmed_offset(extent.lane);
            first_offsets.insert(extent.lane, extent.start_offset.max(first_untrimmed));
        }
        for stream in dead_letter_streams {
            let extents =
                look_up_lane_extents(self.manager, stream, None, self.deadlines.extent_lookup_deadline).await;
            first_offsets
                .extend(extents.into_iter().flatten().map(|extent| (extent.lane, extent.start_offset)));
        }
        first_offsets
    }

    /// Counts the events after `cursor` that were stored less than `delay_ms` ago.
    pub async fn count_recent_events(
        &self,
        cursor: &Cursor,
        origins: &OriginFilter,
        delay_ms: u64,
    ) -> Option<u64> {
        let since = Timestamp(self.manager.clock().now().0.saturating_sub(delay_ms));
        let extents = look_up_lane_extents(
            self.manager,
            self.stream_row.id,
            Some(since),
            self.deadlines.extent_lookup_deadline,
        )
        .await?;
        let count_in_lane = |extent: &StoredLaneExtent| {
            remaining_events_and_bytes(
                extent,
                next_retained_offset(extent, cursor).max(extent.offset_at_time),
            )
            .0
        };
        Some(extents.iter().filter(|extent| origins.matches(extent.lane)).map(count_in_lane).sum())
    }
}

fn next_retained_offset(extent: &StoredLaneExtent, cursor: &Cursor) -> Offset {
    cursor.next(extent.lane.origin, extent.lane.partition).max(extent.start_offset)
}

/// Returns the deadline of a lookup that starts now, or `None` if the pass has no time left for it.
fn lookup_deadline(pass_deadline: Instant) -> Option<Instant> {
    let now = Instant::now();
    (now < pass_deadline).then(|| now + LOOKUP_TIMEOUT)
}

/// Returns the offset ranges of all lanes of a stream, or `None` if this region cannot read all of them now.
async fn look_up_lane_extents(
    manager: &GroupManager,
    stream: StreamId,
    time: Option<Timestamp>,
    pass_deadline: Instant,
) -> Option<Vec<StoredLaneExtent>> {
    let deadline = lookup_deadline(pass_deadline)?;
    let row = manager.catalog().state().stream(stream)?.clone();
    manager.check_stores_stream(&row).ok()?;
    let shards = manager.reads().shards_of_stream(&row);
    let lookup = Box::pin(manager.reads().reachable_lane_extents(stream, shards, time, Duration::ZERO));
    let result = timeout_at(deadline, lookup).await.ok()?.ok()?;
    // The shards of a region that has only just been added have no replicas here, and no events.
    let is_complete = result
        .unreachable_shards
        .iter()
        .all(|shard| manager.region().readable_replicas(*shard).replica_set_members.is_empty());
    is_complete.then(|| result.responses.concat())
}

async fn look_up_next_event(
    manager: &GroupManager,
    extent: &StoredLaneExtent,
    start: Offset,
) -> Option<NextDeliverableEvent> {
    let offset = manager.first_lagging_offset(extent, start).await.ok()?;
    let stored_at = if offset < extent.end_offset {
        manager.event_stored_at(extent.lane, offset).await.ok()?
    } else {
        None
    };
    Some(NextDeliverableEvent {
        offset,
        stored_at,
        stable_and_end_offsets: (extent.last_stable_offset, extent.end_offset),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether an event that was found at `offset` is still the next one. The pairs are a lane's last stable offset and
    /// its end.
    fn is_valid(offset: u64, then: (u64, u64), now: (u64, u64)) -> bool {
        let extent = StoredLaneExtent {
            lane: Lane::default(),
            start_offset: Offset(0),
            end_offset: Offset(now.1),
            retained_bytes: 0,
            offset_at_time: Offset(now.1),
            last_stable_offset: Offset(now.0),
            ..StoredLaneExtent::empty(Lane::default())
        };
        NextDeliverableEvent {
            offset: Offset(offset),
            stored_at: None,
            stable_and_end_offsets: (Offset(then.0), Offset(then.1)),
        }
        .is_valid_for(&extent)
    }

    #[test]
    fn lookup_is_repeated_only_if_its_result_can_have_changed() {
        assert!(is_valid(3, (5, 5), (90, 90)), "a committed event stays visible");
        assert!(is_valid(5, (5, 5), (5, 5)), "nothing follows the marker");
        assert!(!is_valid(5, (5, 5), (6, 6)), "an event now follows the marker");
        assert!(!is_valid(5, (5, 5), (5, 6)), "a transaction now follows the marker");
        assert!(is_valid(5, (5, 7), (5, 9)), "the transaction is still open");
        assert!(!is_valid(5, (5, 7), (8, 8)), "the transaction may have been aborted");
    }
}
