//! Reads the diverged events that a replica has evicted, so that a repair publishes them too.
//!
//! Buckets know offsets but no seqs, so each tiered lane finds its own point of divergence and has its own progress.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use futures::future::BoxFuture;
use meridian_batch::BatchView;
use meridian_metadata::catalog::Catalog;
use meridian_storage::{DroppedFrameRun, Frame, FrameHeader, FrameKind};
use meridian_types::home::ORDER_PARTITION;
use meridian_types::{Hlc, Lane, NodeId, Offset, RegionId, Seq, StreamId};
use meridian_wire::{ApiError, v1};
use v1::mirror_repair::Phase;

use super::selection::repaired_lane;
use super::spanning::{
    first_open_offset, must_publish, replay_batch, replay_loss, track_producer, undecided_producers,
};
use crate::batch_outcome::BatchOutcome;

const MAX_BYTES_PER_READ: u64 = 1 << 20;
/// Each step also reads frames from the mirrors, which would otherwise dominate a long replay.
const REPLAY_READS_PER_STEP: usize = 32;
/// The position of a pass that is not running: the replay once it has finished, and publishing until the replay starts.
const INACTIVE: u64 = u64::MAX;

/// A batch from a node's volume or from its region's bucket.
#[derive(Clone)]
pub struct RemoteBatch {
    /// The start of the hole before the batch, or its base offset.
    pub previous_end: Offset,
    pub base_offset: Offset,
    pub event_count: u32,
    pub hlc: Hlc,
    pub payload: Bytes,
    pub outcome: BatchOutcome,
}

impl RemoteBatch {
    fn next_offset(&self) -> Offset {
        self.base_offset.plus(self.event_count.into())
    }
}

/// Returns a node's next batches from an offset on, up to a number of bytes. Empty only at the end of the lane.
pub type RemoteLaneReader =
    dyn Fn(NodeId, Lane, Offset, u64) -> BoxFuture<'static, Result<Vec<RemoteBatch>, ApiError>> + Send + Sync;

pub(super) struct EvictedEvents<'a> {
    pub catalog: &'a Catalog,
    pub read_lane: &'a RemoteLaneReader,
    /// The leader of the shard in its origin.
    pub leader: NodeId,
}

impl EvictedEvents<'_> {
    /// Returns the next events that the checkpoints among `frames` stand for, as frames with seq 0, and records them as
    /// copied. Returns `None` once all are copied.
    pub async fn next_frames(
        &self,
        repair: &mut v1::MirrorRepair,
        frames: &[(Frame, BatchOutcome)],
        new_row: impl Fn(StreamId) -> Option<v1::RepairedLane>,
    ) -> Result<Option<Vec<(Frame, BatchOutcome)>>, ApiError> {
        let (mirrors, is_mirror) = (self.nodes_by_region(&repair.copies), repair.phase() == Phase::Mirrors);
        let sources = if is_mirror { mirrors.clone() } else { vec![vec![self.leader]] };
        // A mirror's checkpoint can hide the last common frame. The origin must not repeat the values that it replaces.
        for row in repair.lanes.iter_mut().filter(|row| !is_mirror && row.copied_offset.is_none()) {
            let lane = Lane::try_from(&row.lane.unwrap_or_default())?;
            if self.catalog.compaction_horizon(lane.stream).is_some() {
                row.copied_offset = Some(self.end_common_to_all(&mirrors, lane).await?.0);
                return Ok(Some(Vec::new()));
            }
        }
        for (lane, (evicted_end, header)) in self.tiered_lanes(frames, is_mirror) {
            let wire_lane = Some(v1::Lane::from(lane));
            if is_mirror && repair.lanes.iter().all(|row| row.lane != wire_lane) {
                repair
                    .lanes
                    .extend(new_row(lane.stream).map(|row| v1::RepairedLane { lane: wire_lane, ..row }));
            }
            let Some(row) = repair.lanes.iter_mut().find(|row| row.lane == wire_lane) else { continue };
            let Some(from) = row.copied_offset.map(Offset) else {
                let end = self.end_common_to_all(&mirrors, lane).await?;
                row.copied_offset = Some(end.0);
                row.shared_events = is_mirror.then(|| v1::SharedEventScan {
                    scanned_offset: end.0,
                    published_offset: INACTIVE,
                    ..Default::default()
                });
                return Ok(Some(Vec::new()));
            };
            if let Some(scan) = &mut row.shared_events {
                let mut shared = Vec::new();
                if scan.published_offset == INACTIVE {
                    self.find_producers(scan, &mirrors, lane, frames, from).await?;
                } else if scan.scanned_offset != INACTIVE {
                    for _ in 0..REPLAY_READS_PER_STEP {
                        self.replay_origin(scan, lane, from).await?;
                        if scan.scanned_offset == INACTIVE {
                            break;
                        }
                    }
                } else if scan.published_offset < from.0 {
                    shared = self.next_shared_frames(scan, &mirrors, header, from).await?;
                } else {
                    row.shared_events = None;
                }
                return Ok(Some(shared));
            }
            if from >= evicted_end {
                continue;
            }
            let (batches, end) = self.read_regions(&sources, lane, from..evicted_end).await?;
            let (mut position, mut evicted) = (from, Vec::new());
            for batch in batches {
                row.has_deleted_events |= position < batch.previous_end.min(end);
                position = position.max(batch.next_offset());
                let RemoteBatch { base_offset, event_count, payload, outcome, .. } = batch;
                if base_offset < end {
                    let header = FrameHeader { base_offset, event_count, ..header };
                    evicted.push((Frame { header, payload }, outcome));
                }
            }
            row.has_deleted_events |= position < end;
            row.copied_offset = Some(end.0);
            return Ok(Some(evicted));
        }
        Ok(None)
    }

    /// Returns the next batches of all regions, and the offset in `range` up to which all were read. The regions can have
    /// expired different events, and can even have different histories.
    async fn read_regions(
        &self,
        regions: &[Vec<NodeId>],
        lane: Lane,
        range: Range<Offset>,
    ) -> Result<(Vec<RemoteBatch>, Offset), ApiError> {
        let (mut batches, mut end) = (BTreeMap::new(), range.end);
        for nodes in regions {
            let read = self.read_any(nodes, lane, range.start, MAX_BYTES_PER_READ).await?;
            end = read.last().map_or(end, |last| last.next_offset().min(end));
            for batch in read {
                let outcome = batch.outcome;
                let known = batches.entry((batch.base_offset, batch.hlc)).or_insert(batch);
                known.outcome = known.outcome.max(outcome);
            }
        }
        Ok((batches.into_values().collect(), end))
    }

    /// Tracks the transactional producers of the mirrors' next diverged batches. After the last one, starts the replay.
    async fn find_producers(
        &self,
        scan: &mut v1::SharedEventScan,
        mirrors: &[Vec<NodeId>],
        lane: Lane,
        frames: &[(Frame, BatchOutcome)],
        common_end: Offset,
    ) -> Result<(), ApiError> {
        let (batches, end) =
            self.read_regions(mirrors, lane, Offset(scan.scanned_offset)..Offset(u64::MAX)).await?;
        for batch in &batches {
            track_producer(scan, &batch.payload);
        }
        scan.scanned_offset = end.0;
        if batches.is_empty() {
            // The replicas can know of other transactions, whose frames they still store.
            let stored = frames.iter().map(|(frame, _)| &frame.header);
            let stored = stored.filter(|header| header.kind == FrameKind::Events && header.lane() == lane);
            scan.published_offset =
                stored.fold(common_end.0, |first, header| first.min(header.base_offset.0));
            let needs_replay = !scan.last_marker_numbers.is_empty() || self.may_have_purged_markers(lane);
            scan.scanned_offset = if needs_replay { 0 } else { INACTIVE };
        }
        Ok(())
    }

    fn may_have_purged_markers(&self, lane: Lane) -> bool {
        self.catalog.compaction_horizon(lane.stream).is_some()
    }

    /// Replays the origin's next batches, until the transactions that were open at `common_end` have ended.
    async fn replay_origin(
        &self,
        scan: &mut v1::SharedEventScan,
        lane: Lane,
        common_end: Offset,
    ) -> Result<(), ApiError> {
        let batches =
            (self.read_lane)(self.leader, lane, Offset(scan.scanned_offset), MAX_BYTES_PER_READ).await?;
        for batch in &batches {
            if self.may_have_purged_markers(lane) {
                track_producer(scan, &batch.payload);
            }
            let is_shared = batch.base_offset < common_end;
            if scan.scanned_offset < batch.previous_end.0 {
                replay_loss(scan, is_shared);
            }
            replay_batch(scan, batch.base_offset, &batch.payload, is_shared);
            scan.scanned_offset = batch.next_offset().0;
        }
        if batches.is_empty() || scan.scanned_offset >= common_end.0 && undecided_producers(scan).is_empty() {
            scan.scanned_offset = INACTIVE;
            scan.published_offset = scan.published_offset.min(first_open_offset(scan).unwrap_or(u64::MAX));
        }
        Ok(())
    }

    /// Advances `scan`, and returns the next events from before the divergence that must be published again.
    async fn next_shared_frames(
        &self,
        scan: &mut v1::SharedEventScan,
        mirrors: &[Vec<NodeId>],
        header: FrameHeader,
        common_end: Offset,
    ) -> Result<Vec<(Frame, BatchOutcome)>, ApiError> {
        let (lane, from, mut frames) = (header.lane(), Offset(scan.published_offset), Vec::new());
        let (ours, end) = self.read_regions(&[vec![self.leader]], lane, from..common_end).await?;
        let (theirs, end) = self.read_regions(mirrors, lane, from..end).await?;
        // Log compaction can split a batch, and end it with a marker of the same HLC.
        let ours: BTreeMap<Hlc, BatchOutcome> =
            ours.iter().rev().map(|batch| (batch.hlc, batch.outcome)).collect();
        for RemoteBatch { base_offset, event_count, hlc, payload, outcome, .. } in theirs {
            if base_offset < end
                && must_publish(scan, base_offset.0, &payload, outcome, ours.get(&hlc).copied())
            {
                let header = FrameHeader { base_offset, event_count, ..header };
                frames.push((Frame { header, payload }, BatchOutcome::Committed));
            }
        }
        scan.published_offset = end.0;
        Ok(frames)
    }

    /// Returns the tiered lanes of checkpoints and gap frames, each with the end of its missing offsets and a header.
    /// A mirror's stored transactions count too, because their first batches may be evicted.
    fn tiered_lanes(
        &self,
        frames: &[(Frame, BatchOutcome)],
        is_mirror: bool,
    ) -> BTreeMap<Lane, (Offset, FrameHeader)> {
        let mut lanes = BTreeMap::new();
        for (frame, _) in frames {
            if is_mirror
                && frame.header.kind == FrameKind::Events
                && BatchView::new(&frame.payload).is_ok_and(|batch| batch.is_transactional())
            {
                let header = FrameHeader { seq: Seq::ZERO, ..frame.header };
                lanes.entry(header.lane()).or_insert((Offset::ZERO, header));
            }
            if frame.header.is_gap() {
                let header = FrameHeader { seq: Seq::ZERO, extension: Default::default(), ..frame.header };
                let (end, _) = lanes.entry(header.lane()).or_insert((Offset::ZERO, header));
                *end = header.next_offset().max(*end);
            }
            let Ok(run) = DroppedFrameRun::from_checkpoint(frame) else { continue };
            for (stream, partition, dropped) in run.lanes() {
                let (kind, tenant) = (FrameKind::Events, dropped.tenant);
                let stored = Lane { stream, partition, origin: frame.header.origin };
                let Some(Lane { partition, .. }) = repaired_lane(self.catalog, stored) else { continue };
                let header = FrameHeader { kind, seq: Seq::ZERO, tenant, stream, partition, ..frame.header };
                let (end, _) = lanes.entry(header.lane()).or_insert((Offset::ZERO, header));
                *end = dropped.deleted_end.max(*end);
            }
        }
        lanes.retain(|lane, _| {
            lane.partition != ORDER_PARTITION
                && self.catalog.tiers().of_stream(lane.stream).any(|tier| tier.lanes.contains_key(lane))
        });
        lanes
    }

    /// Lists each region's nodes, the one with the longest log first.
    pub fn nodes_by_region(&self, copies: &[v1::DivergedCopy]) -> Vec<Vec<NodeId>> {
        let mut copies = copies.to_vec();
        copies.sort_by_key(|copy| Reverse(copy.applied_seq));
        let mut regions: BTreeMap<Option<RegionId>, Vec<NodeId>> = BTreeMap::new();
        for node in copies.iter().map(|copy| NodeId(copy.node)) {
            regions.entry(self.catalog.node(node).map(|row| row.region)).or_default().push(node);
        }
        regions.into_values().collect()
    }

    /// Reads from the first node that answers. A former replica serves no reads.
    async fn read_any(
        &self,
        nodes: &[NodeId],
        lane: Lane,
        from: Offset,
        max_bytes: u64,
    ) -> Result<Vec<RemoteBatch>, ApiError> {
        let mut result = Ok(Vec::new());
        for node in nodes {
            result = (self.read_lane)(*node, lane, from, max_bytes).await;
            if result.is_ok() {
                break;
            }
        }
        result
    }

    pub async fn end_common_to_all(&self, mirrors: &[Vec<NodeId>], lane: Lane) -> Result<Offset, ApiError> {
        let mut end = Offset(u64::MAX);
        for nodes in mirrors {
            end = self.common_end(nodes, lane, end).await?;
        }
        Ok(end)
    }

    /// Returns the end of the last batch before `limit` that the origin shares with a mirror.
    async fn common_end(&self, mirror: &[NodeId], lane: Lane, limit: Offset) -> Result<Offset, ApiError> {
        let (mut low, mut high, mut first_diverged) = (0_u64, limit.0, None);
        while low < high {
            let probe = low.midpoint(high);
            let mut shared_end = None;
            let ours = (self.read_lane)(self.leader, lane, Offset(probe), 1).await?;
            // Dozens of probes in the hole before a new era find the same batch, so ask the mirror only once.
            if let Some(ours) = ours.first().filter(|ours| Some(ours.base_offset) != first_diverged) {
                let theirs = self.read_any(mirror, lane, ours.base_offset, 1).await?;
                // The mirror may have removed the batch. One that was written after the rollback is newer than all of its.
                let is_shared = theirs.first().is_some_and(|theirs| {
                    theirs.hlc == ours.hlc || theirs.base_offset > ours.base_offset && theirs.hlc > ours.hlc
                });
                if is_shared {
                    shared_end = Some(ours.next_offset().0);
                } else {
                    first_diverged = Some(ours.base_offset);
                }
            }
            match shared_end {
                Some(end) => low = end.max(probe + 1),
                None => high = probe,
            }
        }
        Ok(Offset(low).min(limit))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use meridian_batch::{
        BatchBuilder, Codec, Event, IdempotentProducer, TransactionMarker, rewrite_batch_producer,
        set_transactional_flag,
    };
    use meridian_storage::ChainHash;
    use meridian_storage::index::bounded_transaction_number;
    use meridian_types::{LogEpoch, ProducerId, ShardNo, TenantId, Timestamp};

    use super::*;
    use crate::mirror_repair::selection::select_batches;
    use crate::tests_support::{TIERED_LANE, build_tiered_catalog, upload};

    fn frame(offset: u64) -> Frame {
        let header = FrameHeader {
            kind: FrameKind::Events,
            origin: TIERED_LANE.origin,
            shard: ShardNo(0),
            seq: Seq(offset + 1),
            log_epoch: LogEpoch(1),
            hlc: Hlc(offset),
            tenant: TenantId::DEFAULT,
            stream: TIERED_LANE.stream,
            partition: TIERED_LANE.partition,
            base_offset: Offset(offset),
            event_count: 1,
            extension: Default::default(),
            payload_len: 0,
            payload_crc: 0,
            chain_hash: ChainHash::GENESIS,
        };
        Frame { header, payload: Bytes::new() }
    }

    /// The origin was rolled back to offset 4, and has written offsets 4 and 5 again. The mirror has the old history
    /// from `mirror_start` to 9, and one of its replicas has evicted the offsets before 8.
    fn republished(
        mirror_start: u64,
        content: impl Fn(u64, bool) -> (Bytes, BatchOutcome) + Send + Sync + 'static,
    ) -> (Vec<u64>, bool) {
        let read_lane: Box<RemoteLaneReader> = Box::new(move |node, _, from, _| {
            let is_origin = node == NodeId(1);
            let offsets = if is_origin { from.0..6 } else { from.0.max(mirror_start)..9 };
            let batches = offsets.take(3).map(|offset| RemoteBatch {
                previous_end: Offset(offset),
                base_offset: Offset(offset),
                event_count: 1,
                // The batches are days apart.
                hlc: Hlc((if is_origin && offset >= 4 { 100 + offset } else { offset }) << 48),
                payload: content(offset, is_origin).0,
                outcome: content(offset, is_origin).1,
            });
            std::future::ready(Ok(batches.collect())).boxed()
        });
        let mut catalog = build_tiered_catalog();
        upload(&mut catalog, 2, mirror_start..8);
        let evicted = EvictedEvents { catalog: &catalog, read_lane: &*read_lane, leader: NodeId(1) };
        let copies = vec![v1::DivergedCopy { node: 2, ..Default::default() }];
        let mut repair = v1::MirrorRepair { phase: Phase::Mirrors.into(), copies, ..Default::default() };
        let checkpoint = DroppedFrameRun::new(&frame(7).header, Timestamp(0)).to_checkpoint();
        let frames = [checkpoint, frame(7), frame(8)].map(|frame| (frame, BatchOutcome::Committed));
        let (new_row, mut selected) = (|_| Some(v1::RepairedLane::default()), Vec::new());
        loop {
            let next = evicted.next_frames(&mut repair, &frames, new_row).now_or_never();
            let Some(next) = next.unwrap().unwrap() else { break };
            selected.extend(select_batches(&Catalog::default(), &mut repair, next, new_row));
        }
        selected.extend(select_batches(&Catalog::default(), &mut repair, frames.to_vec(), new_row));
        (
            selected.iter().map(|frame| frame.header.base_offset.0).collect(),
            repair.lanes[0].has_deleted_events,
        )
    }

    #[test]
    fn search_across_an_era_asks_the_mirror_once_for_each_batch() {
        let requested = parking_lot::Mutex::new(std::collections::BTreeSet::new());
        let read_lane: Box<RemoteLaneReader> = Box::new(move |node, _, from, _| {
            let is_origin = node == NodeId(1);
            assert!(is_origin || requested.lock().insert(from), "offset {from} was requested twice");
            let offsets: [u64; 3] = [0, 1, if is_origin { 1 << 45 } else { 2 }];
            let batches = offsets.into_iter().filter(|offset| *offset >= from.0).map(|offset| RemoteBatch {
                previous_end: Offset(offset.min(2)),
                base_offset: Offset(offset),
                event_count: 1,
                hlc: Hlc(offset),
                payload: Bytes::new(),
                outcome: BatchOutcome::Committed,
            });
            std::future::ready(Ok(batches.collect())).boxed()
        });
        let (catalog, mirror) = (build_tiered_catalog(), [NodeId(2)]);
        let evicted = EvictedEvents { catalog: &catalog, read_lane: &*read_lane, leader: NodeId(1) };
        let end = evicted.common_end(&mirror, TIERED_LANE, Offset(u64::MAX)).now_or_never();
        assert_eq!(end.unwrap().unwrap(), Offset(2));
    }

    #[test]
    fn evicted_events_are_published_once_from_the_divergence() {
        let republished = |start| republished(start, |_, _| (Bytes::new(), BatchOutcome::Committed));
        assert_eq!(republished(0), (vec![4, 5, 6, 7, 8], false));
        assert_eq!(republished(3), (vec![4, 5, 6, 7, 8], false));
        assert_eq!(republished(6), (vec![6, 7, 8], true), "two diverged events have expired");
    }

    /// `c` and `a` are events that read as committed and as aborted. `C` and `A` are the markers of their transaction, `P`
    /// is that of the previous one, `B` is a commit that is bounded by offset 1, and `L` is a loss marker.
    fn parse_batch(symbol: Option<char>) -> (Bytes, BatchOutcome) {
        let marker = TransactionMarker { producer: ProducerId(7), ..TransactionMarker::FILLER };
        let mut builder = BatchBuilder::new(Codec::None);
        builder.push(&Event::default()).unwrap();
        let producer = IdempotentProducer {
            id: marker.producer,
            epoch: marker.epoch,
            base_sequence: Default::default(),
        };
        let plain = builder.build().unwrap();
        let batch = set_transactional_flag(rewrite_batch_producer(&plain, Some(producer)).unwrap());
        let ending = |transaction_number, is_committed| TransactionMarker {
            transaction_number,
            is_committed,
            ..marker
        };
        let marker = match symbol {
            Some('c') => return (batch, BatchOutcome::Committed),
            Some('a') => return (batch, BatchOutcome::Aborted),
            Some('P') => ending(1, true),
            Some('C') => ending(2, true),
            Some('A') => ending(2, false),
            Some('B') => ending(bounded_transaction_number(Offset(1)), true),
            Some('L') => TransactionMarker::LOSS,
            _ => return (plain, BatchOutcome::Committed),
        };
        (marker.to_batch(Timestamp(1)).unwrap(), BatchOutcome::Aborted)
    }

    #[test]
    fn evicted_transaction_across_the_divergence_is_published_if_either_history_commits_it() {
        for (origin, mirror, expected) in [
            ("cPc.C", "cPa.A", vec![2_u64]),
            ("cPa.A", "cPc.C", vec![2]),
            ("cPa.A", "cPa.A", vec![]),
            // The origin's bucket has the replaced outcome.
            ("cPa.C", "cPa.A", vec![2]),
            ("cPc.A", "cPc.C", vec![2]),
            ("c..cL", "c..c..C", vec![0, 3]),
            // Some markers do not end the transaction.
            ("cPaPC", "cPaPA", vec![2]),
            ("cPa.PA", "cPa.A", vec![]),
            ("cBaBC", "cBaBA", vec![2]),
            ("cPa.LC", "cPa.A", vec![]),
            ("cP..cC", "cP..cC", vec![]),
        ] {
            let (mut offsets, _) = republished(0, move |offset, is_origin| {
                parse_batch(if is_origin { origin } else { mirror }.chars().nth(offset as usize))
            });
            offsets.retain(|offset| *offset < 4);
            assert_eq!(offsets, expected, "origin {origin}, mirror {mirror}");
        }
    }
}
