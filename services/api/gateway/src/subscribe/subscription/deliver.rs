//! Reads the next batches of a subscription and sends them.

use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use meridian_storage::index::Fate;
use meridian_types::{Lane, Offset};
use meridian_wire::{ApiError, Reason, v1};
use tokio::sync::mpsc::Permit;
use tokio::time::Instant;
use v1::subscribe_response::Response as Out;

use super::learn::KnownKeys;
use super::{End, Subscription, signed};
use crate::gateway::quota_table::limit::Limit;
use crate::quotas::counting::count_read;
use crate::subscribe::delivered::{Delivered, count_delivered};
use crate::subscribe::delivery_format::{self, ANSWER_OVERHEAD, Parts};
use crate::subscribe::packing::Answers;
use crate::subscribe::read_plan::{DueRead, Gap, NewBatches};
use crate::subscribe::time_filter::Selected;
use meridian_reads::gap_search::ReadMode;
use meridian_reads::lane_read::{LaneBatch, LaneRead, committed, damaged};
use meridian_reads::lane_reader::LaneReader;
use meridian_reads::peers::PeerError;
use meridian_reads::read_source::ReadSource;
use meridian_transport::byte_budget::BytePermit;
use meridian_transport::response_stream::ResponseStream;

/// The gap reason for events that are no longer retained.
const NOT_KEPT: &str = "no reachable node has these events any more, because of retention, trimming, a full disk or a long outage";
/// The gap reason for events of a transaction whose outcome is unknown.
const UNDECIDED: &str = "this region does not know whether the transaction of these events was committed. Either the transaction \
 was skipped while its origin was unreachable, or its end marker was lost. If the transaction turns out \
 to be committed, these offsets can be read again";
/// How often a reader of individual events is sent a cursor, since it cannot derive one itself.
const PLACE_EVERY: Duration = Duration::from_secs(1);
/// How often an idle subscription sends a mark. Many proxies close streams that are idle for a minute.
const QUIET_AT_MOST: Duration = Duration::from_secs(25);
/// Limits the lanes per send, so that the subscription stays responsive to its other inputs.
const LANES_TOGETHER: usize = 16;
/// A read larger than this is sent without waiting for other lanes.
const LITTLE: u64 = 32 * 1024;
/// Uncompressed batches up to this size are split on the async thread.
const OPENED_HERE: usize = 64 * 1024;

impl Subscription {
    /// Reads and sends the due lanes. Small reads are sent together, because each send wakes two more tasks and the
    /// reader.
    pub(super) async fn send_due(&mut self, out: &ResponseStream<Answers>) -> Result<(), End> {
        self.hear_all();
        for _ in 0..self.plan.due().min(LANES_TOGETHER) {
            match self.give_next(out).await {
                Ok(true) if self.credit > 0 && self.payer().wait(&[Limit::Egress]).is_zero() => {}
                Ok(_) => break,
                Err(End::Error(error)) => {
                    // Deliver the events read before the error.
                    self.flush(out).await?;
                    return Err(error.into());
                }
                Err(end) => return Err(end),
            }
        }
        self.flush(out).await?;
        if self.format.is_events() && self.placed_at.elapsed() >= PLACE_EVERY {
            let mark = self.mark();
            self.send(out, mark).await?;
        }
        Ok(())
    }

    /// Returns whether partitions were added since the group's assignment, in which case a key's earlier events may be
    /// with another member.
    fn is_assignment_stale(&self) -> bool {
        let assigned = self.assigned_stream_partitions;
        let row = || self.gateway.row_to_read(self.stream, self.is_deleted);
        assigned > 0 && row().is_some_and(|row| row.settings.partitions > assigned)
    }

    /// Reads the next due lane and packs its new events. Returns whether another lane may be added before flushing.
    async fn give_next(&mut self, out: &ResponseStream<Answers>) -> Result<bool, End> {
        let Some(due) = self.plan.next() else { return Ok(false) };
        if self.repairs.waits(due.lane) {
            return Ok(false);
        }
        if self.must_wait(due.lane) {
            return Ok(true);
        }
        let buffered = self.take_buffered(due);
        let is_fresh = buffered.is_none();
        let read = match buffered {
            Some((batches, end)) => {
                let (budget, _) = self.read_at_once();
                let bytes: usize = batches.iter().map(|batch| batch.batch.len()).sum();
                let room = self.while_alive(out, budget.acquire(bytes as u64)).await?;
                Some((batches, end, room.unwrap_or_default()))
            }
            None => self.read(due, out).await?,
        };
        let Some((mut batches, end, room)) = read else { return Ok(false) };
        // Checked after the read, which may have returned events stored after a partition increase.
        if self.is_assignment_stale() {
            self.plan.unreadable(due.lane);
            return Ok(false);
        }
        if self.keys.as_mut().is_some_and(|keys| keys.must_learn_before(&batches)) {
            // Drop these batches and read them again later, because indexing needs their memory.
            self.plan.again(due.lane);
            return Ok(false);
        }
        if is_fresh && !self.hold_back(due.lane, &mut batches, end).await {
            return Ok(false);
        }
        let is_little = room.bytes() <= LITTLE;
        let first_new = batches.iter().find(|batch| batch.next() > due.from);
        let reason =
            if first_new.is_some_and(|batch| batch.fate == Fate::Unknown) { UNDECIDED } else { NOT_KEPT };
        let NewBatches { batches, gap } = self.plan.take(due.lane, batches, end);
        if self.gaps.contains_key(&due.lane) {
            // The lane may have grown since the gap was found.
            self.plan.again(due.lane);
        }
        self.advance_merge(due.lane);
        if let Some(Gap { at, next }) = gap {
            self.marked = false;
            let (lane, reason) = (Some(due.lane.into()), reason.to_owned());
            self.send(out, Out::Gap(v1::Gap { lane, first: at.0, next: next.0, reason })).await?;
        }
        let selected = self.format.time_filter().select(batches);
        let size = |selected: &Selected| match selected {
            Selected::Sent(batch, _) => batch.batch.len(),
            Selected::Skipped { .. } => 0,
        };
        let bytes = selected.iter().map(|selected| size(selected) + ANSWER_OVERHEAD).sum();
        self.packing.begin(room, bytes);
        self.give(due.lane, selected, out).await?;
        self.packing.end();
        Ok(is_little)
    }

    /// Packs a lane's batches in the reader's format.
    async fn give(
        &mut self,
        lane: Lane,
        selected: Vec<Selected>,
        out: &ResponseStream<Answers>,
    ) -> Result<(), End> {
        let mut delivered = Delivered::new(lane, self.format.earliest(), self.gateway.traces());
        let shares = self.keys.is_none() && self.audience.shares();
        let form = self.format.form().filter(|_| shares).map(|form| (lane, form));
        let mut selected = selected.into_iter();
        loop {
            if let Some(form) = form {
                let copied = self.packing.add_shared(&self.audience, form, selected.as_slice());
                if copied.batches > 0 {
                    self.credit = self.credit.saturating_sub(signed(copied.credit));
                    self.have_copied(lane, selected.by_ref().take(copied.batches), &mut delivered);
                }
            }
            let Some(next) = selected.next() else { break };
            self.marked = false;
            let (batch, first) = match next {
                Selected::Sent(batch, first) => (batch, first),
                Selected::Skipped { first, next } => {
                    if !self.format.is_events() {
                        self.pack(out, delivery_format::skipped(lane, first, next)).await?;
                    }
                    continue;
                }
            };
            let bytes = batch.batch.len() as u64;
            let opened = self.open(out, lane, &batch, first).await?;
            let all = batch.next().0 - first.0;
            let events = opened.as_ref().map_or(all, |(parts, _)| parts.given());
            if events > 0 {
                self.count(lane, events, bytes * events / all);
                delivered.add(&batch, first);
            }
            let shared = form.filter(|_| first == batch.base).map(|form| (form, (first, batch.next())));
            if shared.is_some() {
                self.packing.begin_to_share();
            }
            match opened {
                None => self.pack(out, delivery_format::whole(lane, batch, first)).await?,
                Some((parts, _room)) => {
                    for part in parts {
                        let part = part.map_err(|error| damaged(lane, first, &error))?;
                        self.pack(out, part).await?;
                    }
                }
            }
            if let Some((form, batch)) = shared {
                self.packing.share(&self.audience, form, batch);
            }
            self.packing.is_done_with(bytes);
        }
        self.delivered.push(delivered);
        Ok(())
    }

    /// Accounts for whole batches whose responses were copied from another reader.
    fn have_copied(
        &mut self,
        lane: Lane,
        batches: impl Iterator<Item = Selected>,
        delivered: &mut Delivered,
    ) {
        let (mut events, mut bytes) = (0, 0);
        for selected in batches {
            if let Selected::Sent(batch, first) = selected {
                events += u64::from(batch.events);
                bytes += batch.batch.len() as u64;
                delivered.add(&batch, first);
            }
        }
        self.marked = false;
        self.count(lane, events, bytes);
        self.packing.is_done_with(bytes);
    }

    fn count(&self, lane: Lane, events: u64, bytes: u64) {
        count_delivered(&self.gateway, lane.stream, events, bytes);
        count_read(&self.gateway, (self.row.tenant, lane.stream), bytes, 0);
    }

    async fn pack(&mut self, out: &ResponseStream<Answers>, part: delivery_format::Part) -> Result<(), End> {
        self.credit = self.credit.saturating_sub(signed(part.credit));
        let bytes = usize::try_from(part.credit).unwrap_or(usize::MAX);
        match self.packing.add(part.response, bytes) {
            Some(before) => self.hand_over(out, before).await,
            None => Ok(()),
        }
    }

    /// Sends the packed responses.
    async fn flush(&mut self, out: &ResponseStream<Answers>) -> Result<(), End> {
        if let Some(answers) = self.packing.take() {
            self.hand_over(out, answers).await?;
        }
        for delivered in self.delivered.drain(..) {
            delivered.sent(self.came, self.gateway.clock(), self.gateway.metrics());
        }
        Ok(())
    }

    /// Prepares a batch for splitting and returns the permit for the extra memory, or `None` if the batch is sent
    /// unchanged. Holders of this permit never wait for a delivery permit, so there is no deadlock.
    async fn open(
        &self,
        out: &ResponseStream<Answers>,
        lane: Lane,
        batch: &LaneBatch,
        first: Offset,
    ) -> Result<Option<(Parts, BytePermit)>, End> {
        let takes_whole = self.format.takes_whole(batch);
        if takes_whole && self.keys.is_none() {
            return Ok(None);
        }
        let (format, most, bytes) = (self.format, self.format.room_for_parts(batch), batch.batch.len());
        let budget = self.opened_budget();
        let mut room = tokio::select! {
            () = out.answers.closed() => return Err(End::Gone),
            room = budget.acquire(most) => room.unwrap_or_default(),
        };
        let (batch, newest) = (batch.clone(), self.keys.as_ref().map(KnownKeys::newest));
        let open = move || -> Result<Parts, ApiError> {
            let mut parts = format.parts(lane, batch, first).map_err(|error| damaged(lane, first, &error))?;
            if let Some(newest) = newest {
                parts.sift(&mut newest.lock())?;
            }
            Ok(parts)
        };
        let parts = if most == 0 && bytes <= OPENED_HERE {
            open()?
        } else {
            // Decompress on a blocking thread.
            let opened = tokio::task::spawn_blocking(open).await;
            opened.map_err(|_| End::Error(self.gateway.not_ready()))??
        };
        if takes_whole && parts.are_all_given() {
            return Ok(None);
        }
        // Release the unused part of the permit.
        drop(room.split(most.saturating_sub(parts.bytes())));
        Ok(Some((parts, room)))
    }

    /// Reads the next batches of a lane, with their permit. Returns `None` if the lane must be read later or from
    /// another source.
    async fn read(&mut self, due: DueRead, out: &ResponseStream<Answers>) -> Result<Option<LaneRead>, End> {
        let (gateway, holdings) = (self.gateway.clone(), self.holdings.clone());
        let (budget, limit) = self.read_at_once();
        let DueRead { lane, shard, from, source } = due;
        let reader = LaneReader {
            reads: gateway.reads(),
            lane,
            from,
            limit: self.merge_read_limit(lane, limit),
            mode: ReadMode::Subscription,
            source,
            holdings: (self.may_read_elsewhere() && self.plan.is_begun(lane)).then_some(&*holdings),
            budget: &budget,
            holds_memory: false,
        };
        let mut gap = self.gaps.remove(&lane);
        let read = self.while_alive(out, reader.read(&mut gap)).await?;
        self.gaps.extend(gap.map(|gap| (lane, gap)));
        match (read, source) {
            (Ok(None), _) => {
                self.plan.again(lane);
                Ok(None)
            }
            (Ok(Some((stored, end, room))), _) => {
                self.repairs.whole(lane);
                self.plan.note_open(lane, &stored);
                let (batches, end) = committed((stored, end));
                Ok(Some((batches, end, room)))
            }
            (Err(PeerError::Refused(error)), _) if error.reason == Reason::Damaged => {
                if !self.repairs.met(lane, Instant::now()) {
                    return Err(error.into());
                }
                tracing::debug!(%lane, %error, "a subscription is waiting for a repair");
                self.plan.unreadable(lane);
                Ok(None)
            }
            (Err(PeerError::Refused(error)), _) => Err(error.into()),
            (Err(PeerError::Unreachable(why)), source) => {
                tracing::debug!(%shard, why, "the node is unreachable; reading the lane from another node");
                if let ReadSource::At(node) = source {
                    if let Some(upstream) = self.upstreams.get(&node) {
                        upstream.leave(shard);
                    }
                    self.plan.left(shard, node);
                }
                self.look();
                Ok(None)
            }
        }
    }

    /// Awaits `future`, which may wait a long time for memory, and sends keepalive marks meanwhile.
    async fn while_alive<T>(
        &mut self,
        out: &ResponseStream<Answers>,
        reading: impl Future<Output = T>,
    ) -> Result<T, End> {
        tokio::pin!(reading);
        if let Poll::Ready(read) = futures::poll!(reading.as_mut()) {
            return Ok(read);
        }
        // Send the packed responses instead of delaying them behind a slow read.
        self.flush(out).await?;
        loop {
            tokio::select! {
                biased;
                read = &mut reading => return Ok(read),
                () = out.answers.closed() => return Err(End::Gone),
                () = tokio::time::sleep_until(self.quiet_until()) => {
                    let cursor = self.plan.cursor().to_bytes().into();
                    let mark = v1::Mark { cursor, caught_up: false, stalled: self.stalled.clone() };
                    self.give_sign_of_life(out, Out::Mark(mark));
                }
            }
        }
    }

    /// Deleted streams and latest-by-key reads use only the events stored in this region.
    fn may_read_elsewhere(&self) -> bool {
        !self.is_deleted && self.keys.is_none()
    }

    /// Builds a mark with the cursor and whether the reader has caught up.
    pub(super) fn mark(&mut self) -> Out {
        self.placed_at = Instant::now();
        let caught_up = self.marked && self.plan.has_caught_up() && self.gateway.is_ready();
        self.stalled = self.stalled_now();
        let cursor = self.plan.cursor().to_bytes().into();
        Out::Mark(v1::Mark { cursor, caught_up, stalled: self.stalled.clone() })
    }

    /// When an idle subscription's next mark is due.
    pub(super) fn quiet_until(&self) -> Instant {
        self.said_at + QUIET_AT_MOST
    }

    /// Sends a mark only if the queue is empty. A reader with pending responses needs no keepalive.
    pub(super) fn give_sign_of_life(&mut self, out: &ResponseStream<Answers>, mark: Out) {
        let _ = out.answers.try_send((framed(mark), BytePermit::default()));
        self.said_at = Instant::now();
    }

    /// Flushes the packed responses, then sends `response`.
    pub(super) async fn send(&mut self, out: &ResponseStream<Answers>, response: Out) -> Result<(), End> {
        self.flush(out).await?;
        self.hand_over(out, (framed(response), BytePermit::default())).await
    }

    /// Queues a chunk of responses. A reader that consumes nothing for `slow_reader` is disconnected.
    async fn hand_over(&mut self, out: &ResponseStream<Answers>, answers: Answers) -> Result<(), End> {
        self.said_at = Instant::now();
        self.queue_room(out).await?.send(answers);
        Ok(())
    }

    /// Waits until the reader's connection has taken what is queued.
    pub(super) async fn until_taken(&self, out: &ResponseStream<Answers>) -> Result<(), End> {
        self.queue_room(out).await.map(drop)
    }

    async fn queue_room<'a>(&self, out: &'a ResponseStream<Answers>) -> Result<Permit<'a, Answers>, End> {
        match tokio::time::timeout(self.gateway.config().slow_reader, out.answers.reserve()).await {
            Ok(Ok(room)) => Ok(room),
            Ok(Err(_)) => Err(End::Gone),
            Err(_) => Err(End::Slow),
        }
    }
}

fn framed(response: Out) -> Bytes {
    meridian_wire::framed(&v1::SubscribeResponse { response: Some(response) })
}
