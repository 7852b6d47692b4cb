//! Reads a queue's stream while workers request events. It uses an ordinary subscription, which handles new lanes,
//! remote nodes, gaps and repairs.

use std::time::Duration;

use bytes::{Buf as _, Bytes};
use futures::StreamExt as _;
use meridian_coordination::group::Now;
use meridian_coordination::queue::{Wants, set_apart};
use meridian_types::{Cursor, Hlc, Lane, Offset};
use meridian_wire::{ApiError, GRPC_PREFIX, Reason, decode, v1};
use tokio::time::Instant;
use v1::subscribe_response::Response as Out;
use v1::subscribe_start::{Format, From};

use super::desk::Desk;
use crate::runtime::coordinator::Work;
use meridian_gateway::subscribe::subscription::{Order, open_at_once};

/// The reader stops after this long without a request. Longer than a worker may wait for an event.
const UNASKED_AT_MOST: Duration = Duration::from_secs(30);
/// The subscription is closed after the buffer has been full for this long, since it would eventually be disconnected
/// as a slow consumer.
const FULL_AT_MOST: Duration = Duration::from_secs(5);
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Flow-control credit of the subscription.
const CREDIT: u64 = 256 * 1024;
/// A key-ordered queue needs the next events of all lanes at once, so they share the credit. Each gets at least this much.
const MIN_MERGE_CREDIT: u64 = 8 * 1024;

/// The last two lookups of the lanes' ends. A lookup is not atomic, so it is complete only for events that an earlier one included.
struct KnownEnds {
    previous: Cursor,
    latest: Cursor,
}

/// Reads the stream into the queue until no worker has requested events for `IDLE_TIMEOUT`.
pub(super) async fn read(desk: Desk) {
    let mut ends =
        KnownEnds { previous: Cursor::start(desk.id.stream), latest: Cursor::start(desk.id.stream) };
    while let Some(from) = desk.reads_from().await {
        if let Err(error) = Box::pin(desk.read_on(from, &mut ends)).await {
            tracing::debug!(queue = %desk.id.name, %error, "failed to read a queue's stream; restarting the read");
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }
    // Wake waiting workers so that they notice if the queue has moved to another node or was reset.
    desk.cell.free.notify_waiters();
}

impl Desk {
    /// Waits until the queue needs more events, and returns the cursor to read from. `None` if the reader should stop.
    async fn reads_from(&self) -> Option<Cursor> {
        loop {
            let looked = self.change(|work, now| {
                let unasked = now.instant.saturating_duration_since(work.asked);
                work.is_read = unasked < UNASKED_AT_MOST;
                if !work.is_read {
                    work.queue.rest();
                    return None;
                }
                Some((self.wants(work, now) != Wants::Nothing).then(|| work.queue.reading()))
            });
            match looked.ok()?.0? {
                _ if self.coordinator.is_over() => return None,
                Some(from) => return Some(from),
                None => self.until_taken(LOOK_EVERY).await,
            }
        }
    }

    /// Returns the queue's demand for events, which is none while the node's memory budget is exhausted.
    fn wants(&self, work: &mut Work, now: Now) -> Wants {
        if self.coordinator.memory.is_full() { Wants::Nothing } else { work.queue.wants(now) }
    }

    async fn until_taken(&self, within: Duration) {
        let _ = tokio::time::timeout(within, self.cell.taken.notified()).await;
    }

    /// Runs one subscription. Returns `Ok` if it is no longer needed or must be reopened at another position.
    async fn read_on(&self, from: Cursor, ends: &mut KnownEnds) -> Result<(), ApiError> {
        let (is_ordered, _) = self.change(|work, _| work.queue.settings.ordered_by_key)?;
        let partitions = self.own_stream().filter(|_| is_ordered).map_or(1, |row| row.settings.partitions);
        let start = v1::SubscribeStart {
            stream: self.stream_ref(),
            stream_id: self.id.stream.0,
            from: Some(From::Cursor(from.to_bytes().into())),
            credit_bytes: (CREDIT / u64::from(partitions.max(1))).max(MIN_MERGE_CREDIT),
            format: Format::Events.into(),
            ..v1::SubscribeStart::default()
        };
        let order = if is_ordered { Order::MirroredByKey } else { Order::ByLane };
        let (mut answers, mut end) = open_at_once(self.manager.gateway().clone(), start, order, None).await?;
        let mut full_since = None;
        loop {
            let ((wants, is_ordered), _) = self.change(|work, now| {
                let unasked = now.instant.saturating_duration_since(work.asked);
                let wants = (unasked < UNASKED_AT_MOST).then(|| self.wants(work, now));
                (wants, work.queue.settings.ordered_by_key)
            })?;
            match wants {
                _ if self.coordinator.is_over() => return Ok(()),
                None | Some(Wants::Anew) => return Ok(()),
                Some(Wants::Nothing) => {
                    if full_since.get_or_insert_with(Instant::now).elapsed() >= FULL_AT_MOST {
                        return Ok(());
                    }
                    self.until_taken(LOOK_EVERY).await;
                    continue;
                }
                Some(Wants::More) => full_since = None,
            }
            let answer = tokio::select! {
                biased;
                answer = answers.next() => answer,
                // The merge may now be waiting for a paused lane, or the workers may have left.
                () = self.until_taken(LOOK_EVERY) => continue,
            };
            let Some((framed, _room)) = answer else {
                let status = end.next().await;
                let ended = || ApiError::new(Reason::NotReady, "the subscription has ended");
                return Err(status.and_then(|status| ApiError::from_status(&status)).unwrap_or_else(ended));
            };
            let messages = messages(framed)?;
            if is_ordered {
                self.look_up_ends(&messages, ends).await?;
            }
            self.take_in(messages)?;
        }
    }

    /// Gives a key-ordered queue the end offsets of all lanes, unless it already knows of every event stored before
    /// those in `received`.
    async fn look_up_ends(
        &self,
        arrived: &[v1::SubscribeResponse],
        known: &mut KnownEnds,
    ) -> Result<(), ApiError> {
        let is_new = |answer: &v1::SubscribeResponse| {
            let Some(Out::Events(v1::Events { lane: Some(lane), events, .. })) = &answer.response else {
                return false;
            };
            let end =
                Lane::try_from(lane).map_or(0, |lane| known.previous.next(lane.origin, lane.partition).0);
            events.last().is_some_and(|last| last.offset >= end)
        };
        if !arrived.iter().any(is_new) {
            return Ok(());
        }
        let mut ends = Cursor::start(self.id.stream);
        for extent in self.manager.queue_extents(self.id.stream).await? {
            let end = self.manager.reads().held_up_at(&extent).unwrap_or(extent.end);
            ends.set(extent.lane.origin, extent.lane.partition, end);
        }
        let has_grown = self.own_stream().is_some_and(|row| !row.grown_from.is_empty());
        self.change(|work, _| work.queue.set_ends(ends.lanes(), has_grown))?;
        known.previous = std::mem::replace(&mut known.latest, ends);
        Ok(())
    }

    /// Returns the names of the stream and its tenant, or `None` if either was deleted.
    fn stream_ref(&self) -> Option<v1::StreamRef> {
        let state = self.manager.catalog().state();
        let row = state.stream(self.id.stream)?;
        let tenant = state.tenant(row.tenant)?.name.to_string();
        Some(v1::StreamRef { tenant, stream: row.name.to_string() })
    }

    fn take_in(&self, mut answers: Vec<v1::SubscribeResponse>) -> Result<(), ApiError> {
        for answer in &mut answers {
            if let Some(Out::Events(events)) = &mut answer.response {
                events.events.iter_mut().for_each(set_apart);
            }
        }
        let (has_caught_up, _) = self.change(|work, now| {
            let mut has_caught_up = false;
            for answer in answers {
                match answer.response {
                    Some(Out::Events(v1::Events { lane: Some(lane), hlc, events, .. })) => {
                        work.queue.arrive(Lane::try_from(&lane)?, Hlc(hlc), events, now);
                    }
                    Some(Out::Gap(v1::Gap { lane: Some(lane), first, next, .. })) => {
                        let lane = Lane::try_from(&lane)?;
                        work.queue.pass_over(lane, Offset(first));
                        work.queue.lose(lane, Offset(next));
                    }
                    Some(Out::Mark(mark)) => {
                        // A lane may end with transaction markers, which must not count as lost once they are dropped.
                        if let Ok(cursor) = Cursor::from_bytes(&mark.cursor) {
                            cursor.lanes().for_each(|(lane, next)| work.queue.pass_over(lane, next));
                        }
                        has_caught_up |= mark.caught_up;
                        work.stalled = mark.stalled;
                    }
                    _ => {}
                }
            }
            work.has_caught_up |= has_caught_up;
            Ok::<bool, ApiError>(has_caught_up)
        })?;
        if has_caught_up? {
            // Wake workers that did not ask to wait, so that they get an empty response.
            self.cell.free.notify_waiters();
        }
        self.cell.free.notify_one();
        Ok(())
    }
}

/// Decodes gRPC-framed messages without copying.
fn messages(mut framed: Bytes) -> Result<Vec<v1::SubscribeResponse>, ApiError> {
    let mut messages = Vec::new();
    while framed.len() >= GRPC_PREFIX {
        // Skip the compression flag. Messages within a node are never compressed.
        framed.advance(1);
        let len = framed.get_u32() as usize;
        if len > framed.len() {
            return Err(ApiError::new(Reason::Internal, "the subscription returned a truncated message"));
        }
        messages.push(decode(framed.split_to(len))?);
    }
    Ok(messages)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_taken_apart_as_they_were_put_together() {
        let mark = |cursor: &'static [u8]| v1::SubscribeResponse {
            response: Some(Out::Mark(v1::Mark { cursor: cursor.into(), ..v1::Mark::default() })),
        };
        let mut framed = Vec::new();
        for cursor in [&b"one"[..], b"", b"three"] {
            meridian_wire::frame_into(&mark(cursor), &mut framed);
        }
        let framed = Bytes::from(framed);
        assert_eq!(messages(framed.clone()).unwrap(), [mark(b"one"), mark(b""), mark(b"three")]);
        assert!(messages(framed.slice(..framed.len() - 1)).is_err());
        assert_eq!(messages(Bytes::new()).unwrap(), []);
    }
}
