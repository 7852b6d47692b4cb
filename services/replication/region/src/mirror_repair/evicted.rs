//! Reads the diverged events that a replica has evicted, so that a repair publishes them too.
//!
//! Buckets know offsets but no seqs, so each tiered lane finds its own point of divergence and has its own progress.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;
use futures::future::BoxFuture;
use meridian_metadata::catalog::Catalog;
use meridian_storage::{DroppedFrameRun, Frame, FrameHeader, FrameKind};
use meridian_types::{Hlc, Lane, NodeId, Offset, RegionId, Seq, StreamId};
use meridian_wire::{ApiError, v1};
use v1::mirror_repair::Phase;

use crate::batch_outcome::BatchOutcome;

const MAX_BYTES_PER_READ: u64 = 1 << 20;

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
        for (lane, (evicted_end, header)) in self.tiered_lanes(frames) {
            let wire_lane = Some(v1::Lane::from(lane));
            if is_mirror && repair.lanes.iter().all(|row| row.lane != wire_lane) {
                repair
                    .lanes
                    .extend(new_row(lane.stream).map(|row| v1::RepairedLane { lane: wire_lane, ..row }));
            }
            let Some(row) = repair.lanes.iter_mut().find(|row| row.lane == wire_lane) else { continue };
            let Some(from) = row.copied_offset.map(Offset) else {
                row.copied_offset = Some(self.end_common_to_all(&mirrors, lane).await?.0);
                return Ok(Some(Vec::new()));
            };
            if from >= evicted_end {
                continue;
            }
            // The regions can have expired different events, and can even have different histories.
            let (mut batches, mut end) = (BTreeMap::new(), evicted_end);
            for nodes in &sources {
                let read = self.read_any(nodes, lane, from, MAX_BYTES_PER_READ).await?;
                end = read.last().map_or(end, |last| last.next_offset().min(end));
                for batch in read {
                    let outcome = batch.outcome;
                    let known = batches.entry((batch.base_offset, batch.hlc)).or_insert(batch);
                    known.outcome = known.outcome.max(outcome);
                }
            }
            let (mut position, mut evicted) = (from, Vec::new());
            for batch in batches.into_values() {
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

    /// Returns the tiered lanes of the checkpoints, each with the end of its missing offsets and a header for its frames.
    fn tiered_lanes(&self, frames: &[(Frame, BatchOutcome)]) -> BTreeMap<Lane, (Offset, FrameHeader)> {
        let mut lanes = BTreeMap::new();
        for (frame, _) in frames {
            let Ok(run) = DroppedFrameRun::from_checkpoint(frame) else { continue };
            for (stream, partition, dropped) in run.lanes() {
                let (kind, tenant) = (FrameKind::Events, dropped.tenant);
                let header = FrameHeader { kind, seq: Seq::ZERO, tenant, stream, partition, ..frame.header };
                let lane = header.lane();
                if self.catalog.tiers().of_stream(stream).any(|tier| tier.lanes.contains_key(&lane)) {
                    let (end, _) = lanes.entry(lane).or_insert((Offset::ZERO, header));
                    *end = dropped.deleted_end.max(*end);
                }
            }
        }
        lanes
    }

    /// Lists each region's nodes, the one with the longest log first.
    fn nodes_by_region(&self, copies: &[v1::DivergedCopy]) -> Vec<Vec<NodeId>> {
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

    async fn end_common_to_all(&self, mirrors: &[Vec<NodeId>], lane: Lane) -> Result<Offset, ApiError> {
        let mut end = Offset(u64::MAX);
        for nodes in mirrors {
            end = self.common_end(nodes, lane, end).await?;
        }
        Ok(end)
    }

    /// Returns the end of the last batch before `limit` that the origin shares with a mirror.
    async fn common_end(&self, mirror: &[NodeId], lane: Lane, limit: Offset) -> Result<Offset, ApiError> {
        let (mut low, mut high) = (0_u64, limit.0);
        while low < high {
            let probe = low.midpoint(high);
            let mut shared_end = None;
            let ours = (self.read_lane)(self.leader, lane, Offset(probe), 1).await?;
            if let Some(ours) = ours.first() {
                let theirs = self.read_any(mirror, lane, ours.base_offset, 1).await?;
                // The mirror may have removed the batch. One that was written after the rollback is newer than all of its.
                let is_shared = theirs.first().is_some_and(|theirs| {
                    theirs.hlc == ours.hlc || theirs.base_offset > ours.base_offset && theirs.hlc > ours.hlc
                });
                shared_end = is_shared.then(|| ours.next_offset().0);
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
    use meridian_storage::ChainHash;
    use meridian_types::{LogEpoch, ShardNo, TenantId, Timestamp};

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
    fn republished(mirror_start: u64) -> (Vec<u64>, bool) {
        let read_lane: Box<RemoteLaneReader> = Box::new(move |node, _, from, _| {
            let is_origin = node == NodeId(1);
            let offsets = if is_origin { from.0..6 } else { from.0.max(mirror_start)..9 };
            let batches = offsets.take(3).map(|offset| RemoteBatch {
                previous_end: Offset(offset),
                base_offset: Offset(offset),
                event_count: 1,
                hlc: Hlc(if is_origin && offset >= 4 { 100 + offset } else { offset }),
                payload: Bytes::new(),
                outcome: BatchOutcome::Committed,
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
            selected.extend(select_batches(&mut repair, next, new_row));
        }
        selected.extend(select_batches(&mut repair, frames.to_vec(), new_row));
        (
            selected.iter().map(|frame| frame.header.base_offset.0).collect(),
            repair.lanes[0].has_deleted_events,
        )
    }

    #[test]
    fn evicted_events_are_published_once_from_the_divergence() {
        assert_eq!(republished(0), (vec![4, 5, 6, 7, 8], false));
        assert_eq!(republished(3), (vec![4, 5, 6, 7, 8], false));
        assert_eq!(republished(6), (vec![6, 7, 8], true), "two diverged events have expired");
    }
}
