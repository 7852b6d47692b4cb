//! Builds the key index of a latest-by-key subscription. It scans all unread events first, and some already read events
//! when lanes arrive late.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::TryFutureExt as _;
use meridian_types::limits::BATCH_BYTES;
use meridian_types::{Cursor, Hlc, Lane, Offset};
use meridian_wire::{ApiError, Reason};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{End, Subscription};
use crate::gateway::Gateway;
use crate::subscribe::awaited_repairs::AwaitedRepairs;
use crate::subscribe::newest_by_key::NewestByKey;
use crate::subscribe::packing::Answers;
use meridian_reads::anywhere::read_anywhere;
use meridian_reads::extents::Extent;
use meridian_reads::lane_read::{LaneBatch, LaneRead, committed, read_with_room};
use meridian_transport::byte_budget::BytePermit;
use meridian_transport::response_stream::ResponseStream;

/// How long to wait for this region to receive events that the reader already read in another region.
const LACKS_AT_MOST: Duration = Duration::from_secs(10);
const AGAIN_AFTER: Duration = Duration::from_millis(100);

/// The key index and scan progress of a latest-by-key subscription.
pub(super) struct KnownKeys {
    newest: Arc<Mutex<NewestByKey>>,
    /// For each lane, the events before the start cursor that are not indexed yet.
    had: Vec<Had>,
    /// The scan that must finish before more events are delivered.
    next: Option<Lesson>,
}

/// The events `[start, indexed_from)` of a lane, which the reader has read but which are not indexed.
struct Had {
    lane: Lane,
    start: Offset,
    noted: Offset,
}

enum Lesson {
    /// Scans the events after the reader's cursor.
    Unread,
    /// Scans the already read events that were stored at or after this HLC.
    Since(Hlc),
}

impl KnownKeys {
    pub fn new(newest: NewestByKey) -> Self {
        Self { newest: Arc::new(Mutex::new(newest)), had: Vec::new(), next: Some(Lesson::Unread) }
    }

    pub fn newest(&self) -> Arc<Mutex<NewestByKey>> {
        self.newest.clone()
    }

    pub fn must_learn(&self) -> bool {
        self.next.is_some()
    }

    /// Schedules a scan if one is needed before `batches` can be delivered, and returns whether it did.
    pub fn must_learn_before(&mut self, batches: &[LaneBatch]) -> bool {
        let first = batches.iter().find(|batch| batch.events > 0);
        let since = first.and_then(|first| self.newest.lock().lacks(Hlc(first.hlc)));
        self.next = since.map(Lesson::Since);
        self.must_learn()
    }
}

impl Subscription {
    /// Runs the pending scan, sending keepalive marks meanwhile.
    pub(super) async fn learn(&mut self, out: &ResponseStream<Answers>) -> Result<(), End> {
        let Some(keys) = &mut self.keys else { return Ok(()) };
        let Some(lesson) = keys.next.take() else { return Ok(()) };
        let learner = Learner { gateway: self.gateway.clone(), newest: keys.newest() };
        let (had, begins) = (std::mem::take(&mut keys.had), self.plan.cursor().clone());
        let mut learning = Box::pin(async move {
            match lesson {
                Lesson::Unread => learner.learn_unread(begins).await,
                Lesson::Since(since) => learner.learn_since(since, had).await,
            }
        });
        let had = loop {
            tokio::select! {
                learned = &mut learning => break learned?,
                () = out.answers.closed() => return Err(End::Gone),
                () = tokio::time::sleep_until(self.quiet_until()) => {
                    let mark = self.mark();
                    self.give_sign_of_life(out, mark);
                }
            }
        };
        if let Some(keys) = &mut self.keys {
            keys.had = had;
        }
        Ok(())
    }
}

struct Learner {
    gateway: Gateway,
    newest: Arc<Mutex<NewestByKey>>,
}

impl Learner {
    /// Indexes all events from `cursor` up to any open transaction. Events beyond that are treated as future events.
    /// Returns the ranges before the cursor.
    async fn learn_unread(self, begins: Cursor) -> Result<Vec<Had>, ApiError> {
        let mut had = Vec::new();
        for extent in self.held(&begins).await? {
            let Extent { lane, start, end, .. } = extent;
            let noted = begins.next(lane.origin, lane.partition).max(start);
            self.note(lane, noted, self.gateway.reads().held_up_at(&extent).unwrap_or(end)).await?;
            had.push(Had { lane, start, noted });
        }
        Ok(had)
    }

    /// Indexes the already read events that were stored at or after `since`.
    async fn learn_since(self, since: Hlc, mut had: Vec<Had>) -> Result<Vec<Had>, ApiError> {
        for Had { lane, start, noted } in &mut had {
            let first = self.first_since(since, *lane, *start, *noted).await?;
            self.note(*lane, first, *noted).await?;
            *noted = first;
        }
        self.newest.lock().is_noted_since(since);
        Ok(had)
    }

    /// Returns the stream's extents once they cover `cursor`. Otherwise the reader could be sent an event older than
    /// one that it has and this region lacks.
    async fn held(&self, begins: &Cursor) -> Result<Vec<Extent>, ApiError> {
        let mut since = Instant::now();
        loop {
            // The subscription reports the stream's deletion next.
            let Some(row) = self.gateway.row_to_read(begins.stream, false) else { return Ok(Vec::new()) };
            let shards = self.gateway.reads().shards_of_stream(&row);
            let extents = match self.gateway.reads().extents(row.id, shards, None).await {
                Err(error) if error.reason == Reason::ShardUnreachable => {
                    // Wait indefinitely for an unreachable shard, as all readers do.
                    since = Instant::now();
                    continue;
                }
                extents => extents?,
            };
            let ends: BTreeMap<Lane, Offset> = extents.iter().map(|held| (held.lane, held.end)).collect();
            let is_held = |(lane, next): &(Lane, Offset)| ends.get(lane).is_some_and(|end| end >= next);
            let lacking = begins.lanes().filter(|(_, next)| *next > Offset::ZERO).find(|read| !is_held(read));
            let Some((lane, next)) = lacking else { return Ok(extents) };
            if since.elapsed() >= LACKS_AT_MOST {
                let message = format!(
                    "cannot determine the latest event of each key: your cursor is at offset {next} of \
                     lane {lane}, but this region is missing some earlier events. Resume in the region \
                     where you got the cursor, or read from the start"
                );
                return Err(ApiError::new(Reason::BadCursor, message));
            }
            tokio::time::sleep(AGAIN_AFTER).await;
        }
    }

    /// Returns the first offset in `[start, end)` stored at or after `since`, or `end`. HLCs never decrease within a
    /// lane.
    async fn first_since(
        &self,
        since: Hlc,
        lane: Lane,
        start: Offset,
        end: Offset,
    ) -> Result<Offset, ApiError> {
        let (mut start, mut end) = (start, end);
        // Probe the last offset first, because usually no event is that recent.
        let mut middle = end.0.saturating_sub(1);
        while start < end {
            let (batches, _room) = self.read(lane, Offset(middle)).await?;
            match batches.iter().find(|batch| batch.events > 0) {
                Some(batch) if Hlc(batch.hlc) < since => start = batch.next(),
                Some(batch) => end = batch.base.min(Offset(middle)),
                None => end = Offset(middle),
            }
            middle = start.0 + end.0.saturating_sub(start.0) / 2;
        }
        Ok(end)
    }

    /// Indexes the batches that contain the offsets `[next, end)`.
    async fn note(&self, lane: Lane, mut next: Offset, end: Offset) -> Result<(), ApiError> {
        while next < end {
            let (batches, _room) = self.read(lane, next).await?;
            next = batches.last().map_or(end, LaneBatch::next);
            // Batches are decompressed one at a time, so one batch's worth of memory is enough.
            let _opened = self.gateway.budgets().opened.acquire(BATCH_BYTES as u64).await;
            let newest = self.newest.clone();
            let noting = tokio::task::spawn_blocking(move || {
                let mut newest = newest.lock();
                let mut events = batches.into_iter().filter(|batch| batch.events > 0 && !batch.is_hidden());
                events.try_for_each(|batch| newest.note(lane, batch))
            });
            noting.await.map_err(|_| self.gateway.not_ready())??;
        }
        Ok(())
    }

    /// Reads a lane's next batches from any node that serves it, waiting for unreachable nodes and repairs.
    async fn read(&self, lane: Lane, from: Offset) -> Result<(Vec<LaneBatch>, BytePermit), ApiError> {
        let mut repairs = AwaitedRepairs::default();
        loop {
            match self.try_read(lane, from).await {
                Ok((batches, _, room)) if !batches.is_empty() => return Ok((batches, room)),
                // The read went to a slightly lagging replica, or a transaction is still open there.
                Ok(_) => tokio::time::sleep(AGAIN_AFTER).await,
                Err(error) if error.reason == Reason::ShardUnreachable => {}
                Err(error) if error.reason == Reason::Damaged && repairs.met(lane, Instant::now()) => {
                    tokio::time::sleep_until(repairs.next_at().unwrap_or_else(Instant::now)).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    async fn try_read(&self, lane: Lane, from: Offset) -> Result<LaneRead, ApiError> {
        let gateway = &self.gateway;
        let limit = gateway.config().subscriber_buffer_bytes;
        let read = || read_anywhere(gateway.reads(), lane, from, limit).map_ok(committed);
        read_with_room(&gateway.budgets().delivery, limit, read).await
    }
}
