//! Implements `TrimStream` and `GetRetention`, which reports the events that age limits, size limits or a trim will
//! drop.
//!
//! Nothing is dropped here. Each region does that itself, according to the catalog.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use meridian_metadata::catalog::FeatureLevel;
use meridian_metadata::catalog::{Change, StreamRow};
use meridian_types::{Cursor, Hlc, Lane, Offset, ShardId, Timestamp};
use meridian_wire::v1::get_retention_request::WhatIf;
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::Instant;

use crate::admin::Admin;
use crate::streams::outlook;
use crate::streams::outlook::disk_full_at;
use crate::streams::settings::settings_of;
use meridian_gateway::subscribe::latest::latest;
use meridian_gateway::subscribe::uneven_drops::note_uneven_trim;
use meridian_reads::digests::unknown_writer;
use meridian_reads::extents::Extent;
use meridian_reads::lane_read::LaneBatch;

const AT_ONCE: usize = 16;
const LANES: usize = 2000;
/// How long to wait for this region to catch up with a cursor from another region.
const CATCH_UP_WITHIN: Duration = Duration::from_secs(3);
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// Tolerance for comparing event ages with receive times, which come from different clocks.
const AGES_WITHIN_MS: u64 = 1000;

/// The offset range of a stored batch and the time at which it was received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Stored {
    base: Offset,
    next: Offset,
    received: Timestamp,
}

impl Stored {
    fn of(batch: &LaneBatch) -> Self {
        Self { base: batch.base, next: batch.next(), received: Hlc(batch.hlc).time() }
    }
}

/// Binary search for the first batch of a lane received at or after a given time. Batches are stored in the order
/// received.
struct Search {
    /// Offsets below this were received before the target time.
    low: Offset,
    /// Offsets from this one on were received at or after the target time.
    high: Offset,
}

impl Search {
    /// Returns the next offset to probe, or `None` once the result is `low`.
    fn next(&self) -> Option<Offset> {
        (self.low < self.high).then(|| Offset(self.low.0 + (self.high.0 - self.low.0) / 2))
    }

    /// Narrows the range, given the batch at or after `offset`. `position` is `None` if there is no such batch.
    fn look(&mut self, at: Offset, stored: Option<Stored>, time: Timestamp) {
        match stored {
            Some(stored) if stored.received < time => self.low = stored.next.max(Offset(at.0 + 1)),
            Some(stored) => self.high = stored.base.min(at),
            None => self.high = at,
        }
    }
}

/// Estimates a lane's start offset under a size limit, using its mean event size.
fn kept_by_size(extent: &Extent, most: Option<u64>) -> Offset {
    let too_many = most.map_or(0, |most| extent.bytes.saturating_sub(most));
    let events = extent.end.0 - extent.start.0;
    let gone = u128::from(events) * u128::from(too_many) / u128::from(extent.bytes.max(1));
    Offset(extent.start.0 + u64::try_from(gone).unwrap_or(events))
}

impl Admin {
    /// Returns the batch that contains or follows `offset`, or `None` if the lane ends before it.
    async fn stored_at(&self, lane: Lane, at: Offset) -> Result<Option<Stored>, ApiError> {
        let shard = self.reads().shard_of(lane).ok_or_else(|| unknown_writer(lane))?;
        let here = |_| self.reads().read_here(lane, at, 1);
        let there = |node, _| async move {
            Ok((self.reads().peers().read_lane(node, lane, at, 1).await?, BTreeSet::new()))
        };
        let read = self.reads().gather_all([shard], here, there).await?.pop();
        Ok(read.and_then(|(batches, _)| batches.iter().find(|batch| batch.events > 0).map(Stored::of)))
    }

    /// Returns the lane's first offset received at or after `time`.
    async fn received_from(&self, extent: Extent, time: Timestamp) -> Result<Offset, ApiError> {
        let mut search = Search { low: extent.start, high: extent.end };
        while let Some(at) = search.next() {
            search.look(at, self.stored_at(extent.lane, at).await?, time);
        }
        Ok(search.low)
    }

    /// Returns the lane's start offset once all whole batches below `before` are dropped.
    async fn begins_at(&self, extent: Extent, before: Offset) -> Result<Offset, ApiError> {
        if before <= extent.start || before >= extent.end {
            return Ok(before.clamp(extent.start, extent.end));
        }
        let stored = self.stored_at(extent.lane, before).await?;
        Ok(stored.map_or(before, |stored| stored.base.min(before)).max(extent.start))
    }

    /// Implements `TrimStream`, which makes every region drop the events before a cursor.
    pub(crate) async fn trim(
        &self,
        request: v1::TrimStreamRequest,
    ) -> Result<v1::TrimStreamResponse, ApiError> {
        let (_, row) = self.gateway().stream(request.stream.as_ref()).await?;
        let before = cursor_of(&row, &request.before)?;
        self.check_held(&row, &before).await?;
        self.gateway().raise_feature_level(FeatureLevel::Retention).await?;
        Box::pin(note_uneven_trim(self.gateway(), &row, &before)).await?;
        let all: Vec<(Lane, Offset)> = before.lanes().collect();
        let mut chunks = all.chunks(LANES).peekable();
        while let Some(lanes) = chunks.next() {
            let mut part = Cursor::start(row.id);
            lanes.iter().for_each(|(lane, next)| part.set(lane.origin, lane.partition, *next));
            // A node that has applied the last part has applied all.
            if chunks.peek().is_some() {
                self.gateway().propose_change(Change::TrimStream(part)).await?;
            } else {
                self.gateway().commit_change(Change::TrimStream(part)).await?;
            }
        }
        Ok(v1::TrimStreamResponse {})
    }

    /// Rejects a cursor beyond the end of the stream. Waits briefly first, because a cursor from another region may be
    /// ahead of this one.
    async fn check_held(&self, row: &StreamRow, cursor: &Cursor) -> Result<(), ApiError> {
        let deadline = Instant::now() + CATCH_UP_WITHIN;
        loop {
            let ends = latest(self.gateway(), row).await?;
            let end = |lane: Lane| ends.next(lane.origin, lane.partition);
            let Some((lane, next)) = cursor.lanes().find(|(lane, next)| *next > end(*lane)) else {
                return Ok(());
            };
            if Instant::now() >= deadline {
                let message = format!(
                    "cannot trim beyond the end of lane {lane}: the cursor is at offset {next}, but the \
                     lane in region {} ends at {}",
                    self.me().region,
                    end(lane)
                );
                return Err(ApiError::new(Reason::InvalidArgument, message));
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    /// Reports what this region retains of a stream and what it is about to drop.
    pub(crate) async fn retention(
        &self,
        request: v1::GetRetentionRequest,
    ) -> Result<v1::GetRetentionResponse, ApiError> {
        self.check_readable()?;
        let (_, row) = self.gateway().stream(request.stream.as_ref()).await?;
        let (state, now) = (self.catalog().state(), self.clock().now());
        let in_force = state.keeping(row.id, self.host().home().region);
        let (ms, bytes) = (in_force.age.and_then(|age| u64::try_from(age.as_millis()).ok()), in_force.bytes);
        let mut bounds = Bounds::new(ms, bytes, in_force.trimmed, now);
        // An explicit trim does not wait for other regions to mirror the events.
        let is_held = self.host().reader().held().most_bytes() > 0
            && matches!(request.what_if, None | Some(WhatIf::Settings(_)));
        let mut most = Some((ms, bytes));
        match request.what_if {
            None => {}
            Some(WhatIf::Settings(settings)) => {
                let (ms, bytes) = settings_of(Some(settings), &state)?.retention_in(&self.me().region);
                bounds = Bounds::new(ms, bytes, bounds.trimmed, now);
                most = Some((ms, bytes));
            }
            Some(WhatIf::TrimmedBefore(bytes)) => {
                most = None;
                bounds = Bounds { trimmed: Some(cursor_of(&row, &bytes)?), ..Bounds::default() };
            }
            Some(WhatIf::ReceivedBeforeMs(time)) if time > now.0 => {
                let message =
                    format!("time {time} is in the future: the current time on this node is {}", now.0);
                return Err(ApiError::new(Reason::InvalidArgument, message));
            }
            Some(WhatIf::ReceivedBeforeMs(time)) => {
                most = None;
                bounds = Bounds { expired: Some(Timestamp(time)), ..Bounds::default() };
            }
        }
        let extents = self.reads().extents(row.id, self.reads().shards_of_stream(&row), None).await?;
        let kept = stream::iter(extents).map(|extent| self.kept_of(extent, &bounds, now));
        let kept: Vec<Kept> = kept.buffered(AT_ONCE).try_collect().await?;
        let lacking = self.lacking(&kept, now).await?;
        let disk_full_at_ms = match most {
            Some((most_ms, most_bytes)) => {
                let oldest = kept.iter().filter_map(|kept| kept.oldest).min();
                let held = outlook::Kept {
                    bytes: kept.iter().map(|kept| kept.extent.bytes).sum(),
                    age_ms: oldest.map_or(0, |oldest| now.0.saturating_sub(oldest.0)),
                    most_ms,
                    most_bytes: most_bytes.map(|most| most.saturating_mul(kept.len() as u64)),
                };
                disk_full_at(self, held, &row, now).await
            }
            None => None,
        };
        let lanes = kept.into_iter().map(|Kept { extent, oldest, begins, last_going }| {
            let writer = state.region(extent.lane.origin.region);
            let lacking = self.reads().shard_of(extent.lane).and_then(|shard| lacking.get(&shard));
            let is_going =
                |first: Timestamp| last_going.is_some_and(|last| first.0 <= last.0 + AGES_WITHIN_MS);
            let lacking = lacking.into_iter().flatten().filter(|(_, first)| is_going(*first));
            let unread_by: Vec<String> = lacking.map(|(region, _)| region.clone()).collect();
            v1::KeptLane {
                lane: Some(extent.lane.into()),
                origin_region: writer.map(|row| row.name.to_string()).unwrap_or_default(),
                first: extent.start.0,
                next: extent.end.0,
                bytes: extent.bytes,
                oldest_ms: oldest.map(|time| time.0),
                kept_from: begins.0,
                is_held: is_held && !unread_by.is_empty(),
                unread_by,
            }
        });
        Ok(v1::GetRetentionResponse {
            stream_id: row.id.0,
            region: self.me().region.to_string(),
            retention_ms: ms,
            retention_bytes: bytes,
            lanes: lanes.collect(),
            now_ms: now.0,
            disk_full_at_ms,
        })
    }

    async fn kept_of(&self, extent: Extent, bounds: &Bounds, now: Timestamp) -> Result<Kept, ApiError> {
        let lane = extent.lane;
        let first = if extent.start < extent.end { self.stored_at(lane, extent.start).await? } else { None };
        let trimmed = bounds.trimmed.as_ref().map_or(Offset::ZERO, |at| at.next(lane.origin, lane.partition));
        let mut begins = self.begins_at(extent, trimmed.max(kept_by_size(&extent, bounds.bytes))).await?;
        if let (Some(expired), Some(first)) = (bounds.expired, first)
            && first.received < expired
        {
            begins = begins.max(self.received_from(extent, expired).await?);
        }
        let last_going = match begins > extent.start {
            true => {
                let last = self.stored_at(lane, Offset(begins.0 - 1)).await?;
                Some(last.map_or(now, |last| last.received))
            }
            false => None,
        };
        Ok(Kept { extent, oldest: first.map(|first| first.received), begins, last_going })
    }

    /// For each locally written shard that is about to drop events, returns the regions that have not mirrored all of
    /// it and the time of the first event each one lacks.
    async fn lacking(
        &self,
        kept: &[Kept],
        now: Timestamp,
    ) -> Result<BTreeMap<ShardId, Vec<(String, Timestamp)>>, ApiError> {
        let home = self.host().home();
        let going =
            kept.iter().filter(|kept| kept.begins > kept.extent.start && kept.extent.lane.origin == home);
        let shards: BTreeSet<ShardId> =
            going.filter_map(|kept| self.reads().shard_of(kept.extent.lane)).collect();
        let mut lacking = BTreeMap::new();
        for shard in shards {
            let (links, _) = self.at_risk_of([shard]).await?;
            let first = |link: v1::Link| {
                let backlog = link.backlog.filter(|backlog| backlog.events > 0)?;
                let age = if backlog.age_unknown { now.0 } else { backlog.oldest_ms };
                Some((link.region, Timestamp(now.0.saturating_sub(age))))
            };
            lacking.insert(shard, links.into_iter().filter_map(first).collect());
        }
        Ok(lacking)
    }
}

/// The limits that determine which events are dropped.
#[derive(Default)]
struct Bounds {
    /// Events received before this time are dropped.
    expired: Option<Timestamp>,
    bytes: Option<u64>,
    /// Events before this cursor are dropped.
    trimmed: Option<Cursor>,
}

impl Bounds {
    fn new(ms: Option<u64>, bytes: Option<u64>, trimmed: Option<Cursor>, now: Timestamp) -> Self {
        Self { expired: ms.and_then(|ms| now.0.checked_sub(ms)).map(Timestamp), bytes, trimmed }
    }
}

/// Decodes a request's cursor and checks that it belongs to the stream.
fn cursor_of(row: &StreamRow, bytes: &[u8]) -> Result<Cursor, ApiError> {
    let cursor =
        Cursor::from_bytes(bytes).map_err(|error| ApiError::new(Reason::BadCursor, error.to_string()))?;
    if cursor.stream == row.id {
        return Ok(cursor);
    }
    let message = format!(
        "the cursor belongs to the stream with id {}, but stream {} has id {}",
        cursor.stream, row.name, row.id
    );
    Err(ApiError::new(Reason::BadCursor, message))
}

/// The effect of retention on one lane.
struct Kept {
    extent: Extent,
    /// Receive time of the oldest stored event.
    oldest: Option<Timestamp>,
    /// Events before this offset are about to be dropped.
    begins: Offset,
    /// Receive time of the newest event that is about to be dropped.
    last_going: Option<Timestamp>,
}

#[cfg(test)]
mod tests {
    use meridian_types::{Origin, Partition, RegionId, StreamId};

    use super::*;

    fn extent(start: u64, end: u64, bytes: u64) -> Extent {
        let lane = Lane { stream: StreamId(1), partition: Partition(0), origin: Origin::first(RegionId(1)) };
        Extent { lane, start: Offset(start), end: Offset(end), bytes, at: Offset(end), stable: Offset(end) }
    }

    /// Builds consecutive batches, starting at offset 10, from `(event count, receive time)` pairs.
    fn batches(sizes: &[(u64, u64)]) -> Vec<Stored> {
        let mut next = 10;
        let stored = sizes.iter().map(|(events, received)| {
            let base = next;
            next += events;
            Stored { base: Offset(base), next: Offset(next), received: Timestamp(*received) }
        });
        stored.collect()
    }

    #[test]
    fn the_first_batch_since_a_time_is_found_wherever_it_is() {
        let batches = batches(&[(1, 5), (7, 5), (100, 6), (1, 9), (1, 9), (30, 12)]);
        let end = batches.last().unwrap().next;
        for time in 0..15 {
            for start in [10, 12, 18, 119] {
                let held = || batches.iter().filter(|batch| batch.next > Offset(start));
                let expected = held().find(|batch| batch.received.0 >= time).map_or(end, |batch| batch.base);
                let mut search = Search { low: Offset(start), high: end };
                let mut looks = 0;
                while let Some(at) = search.next() {
                    search.look(at, held().find(|batch| batch.next > at).copied(), Timestamp(time));
                    looks += 1;
                }
                assert_eq!(search.low, expected.max(Offset(start)), "{time} from {start}");
                assert!(looks <= 8, "{looks} looks among 140 offsets");
            }
        }
    }

    #[test]
    fn a_lane_that_is_too_large_loses_its_share() {
        let begins = |extent: Extent, most| kept_by_size(&extent, most).0;
        assert_eq!(begins(extent(100, 200, 1000), None), 100);
        assert_eq!(begins(extent(100, 200, 1000), Some(1000)), 100);
        assert_eq!(begins(extent(100, 200, 1000), Some(750)), 125);
        assert_eq!(begins(extent(100, 100, 0), Some(1)), 100);
        assert_eq!(begins(extent(0, u64::MAX, u64::MAX), Some(1)), u64::MAX - 1);
    }
}
