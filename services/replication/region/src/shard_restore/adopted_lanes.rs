//! Restores the lanes that a shard stores as their custodian.
//!
//! Nothing is published to such a lane, so even a diverged mirror has the same events at the same offsets. The restore
//! copies them back, and a mirror repair need not publish them again.

use std::collections::BTreeMap;

use futures::future::try_join_all;
use meridian_batch::{epoch_for_home_revision, with_offset_and_epoch};
use meridian_metadata::catalog::{Catalog, StreamRow};
use meridian_shard::{LaneMarker, LogCopy, LogReader, RefillError, RefillStep, gap_frame};
use meridian_storage::{CopySource, Frame, FrameHeader};
use meridian_types::home::ORDER_PARTITION;
use meridian_types::{Hlc, Lane, NodeId, Offset, Partition, Seq, ShardId};
use tokio::task::spawn_blocking;

use crate::log_copies::{read_remote_lane, read_remote_log};
use crate::refill::{Refill, RefillFailure};

/// Returns the stream's lanes of other origins that `shard` stores, including order lanes.
pub fn adopted_lanes_in_shard(catalog: &Catalog, stream: &StreamRow, shard: ShardId) -> Vec<Lane> {
    let mut lanes = Vec::new();
    for &origin in stream.placement.iter().flat_map(|placement| placement.custodians.keys()) {
        let partitions = (0..stream.settings.partitions).map(Partition).chain([ORDER_PARTITION]);
        lanes.extend(partitions.map(|partition| Lane { stream: stream.id, partition, origin }));
    }
    lanes.retain(|lane| lane.origin != shard.origin && catalog.shard_of(*lane) == Some(shard));
    lanes
}

/// Extends the adopted lanes with the frames that only diverged `copies` have. The replica's log must be applied.
pub(super) async fn recover_adopted_lanes(
    refill: &Refill<'_>,
    reader: &LogReader,
    copies: &BTreeMap<NodeId, LogCopy>,
) -> Result<(), RefillFailure> {
    let (catalog, shard) = (refill.cluster.catalog.state(), refill.replica.id);
    let lanes: Vec<Lane> =
        catalog.streams().flat_map(|row| adopted_lanes_in_shard(&catalog, row, shard)).collect();
    if lanes.is_empty() {
        return Ok(());
    }
    let mut sources = Vec::new();
    for (&node, copy) in copies {
        if copy.committed_seq > Seq::ZERO && !has_same_frame(refill, reader, node, copy.committed_seq).await {
            sources.push(node);
        }
    }
    for lane in lanes {
        loop {
            let (end, mut reads) = (lane_end(reader, lane).await?, Vec::new());
            for &node in &sources {
                reads.push(async move {
                    let page = read_remote_lane(refill.region, refill.cluster, node, shard, lane, end).await;
                    page.ok_or(RefillFailure::LaneSourceFailed(node, lane))
                });
            }
            let Some(frames) = choose_page(try_join_all(reads).await?, end) else { break };
            append_to_lane(refill, reader.stored_lane(lane), frames).await?;
        }
    }
    Ok(())
}

/// Prefers events, and otherwise the shortest gap.
fn choose_page(mut pages: Vec<Vec<Frame>>, end: Offset) -> Option<Vec<Frame>> {
    pages.retain(|page| page.first().is_some_and(|first| first.header.previous_end() == end));
    pages.into_iter().min_by_key(|page| (page[0].header.is_gap(), page[0].header.next_offset()))
}

/// Appends a marker to a logical lane, at its minimum offset.
pub(super) async fn append_marker(
    refill: &Refill<'_>,
    reader: &LogReader,
    LaneMarker { tenant, lane, min_offset, marker, home_revision }: LaneMarker,
) -> Result<(), RefillFailure> {
    let (end, now) = (lane_end(reader, lane).await?, refill.cluster.clock.now());
    let (offset, hlc) = (min_offset.max(end), refill.replica.progress().applied_hlc.tick(now));
    let mut header = gap_frame(tenant, lane, end..offset.plus(1), hlc).header;
    header.extension.source = header.extension.source.map(|source| CopySource { is_gap: false, ..source });
    let batch = marker.to_batch(now).map_err(|_| RefillError::Interrupted)?;
    let stamp = home_revision.map_or(refill.epoch.in_origin(), epoch_for_home_revision);
    let frame = Frame { header, payload: with_offset_and_epoch(batch, offset, stamp) };
    append_to_lane(refill, reader.stored_lane(lane), vec![frame]).await
}

async fn has_same_frame(refill: &Refill<'_>, reader: &LogReader, node: NodeId, seq: Seq) -> bool {
    let (reader, shard) = (reader.clone(), refill.replica.id);
    let Ok(Ok(Some(ours))) = spawn_blocking(move || reader.chain_hash_at(shard, seq)).await else {
        return false;
    };
    let theirs = read_remote_log(refill.region, refill.cluster, node, shard, seq).await;
    theirs.is_some_and(|frames| frames[0].header.chain_hash == ours)
}

async fn lane_end(reader: &LogReader, lane: Lane) -> Result<Offset, RefillError> {
    let reader = reader.clone();
    match spawn_blocking(move || reader.lane_state(lane)).await {
        Ok(Ok(state)) => Ok(state.map_or(Offset::ZERO, |state| state.end_offset)),
        _ => Err(RefillError::Interrupted),
    }
}

/// Gives copied frames the next places in the replica's log, and waits until they are applied.
async fn append_to_lane(refill: &Refill<'_>, stored: Lane, frames: Vec<Frame>) -> Result<(), RefillFailure> {
    let (progress, now, mut placed) = (refill.replica.progress(), refill.cluster.clock.now(), Vec::new());
    let (mut seq, mut hlc, mut chain_hash) =
        (progress.applied_seq, progress.applied_hlc, progress.chain_hash);
    for Frame { header, payload } in frames {
        (seq, hlc) = (seq.next(), Hlc::max(hlc, header.received_hlc()).tick(now));
        let fields = FrameHeader {
            origin: stored.origin,
            shard: refill.replica.id.no,
            seq,
            log_epoch: refill.epoch.in_origin(),
            hlc,
            partition: stored.partition,
            ..header.original()
        };
        let mut frame = Frame::build(fields, chain_hash, payload);
        if header.is_compacted() {
            frame = frame.compacted(frame.payload.clone()).ok_or(RefillError::Diverged)?;
        }
        chain_hash = frame.header.chain_hash;
        placed.push(frame);
    }
    refill.apply(RefillStep::Frames(placed)).await
}

#[cfg(test)]
mod tests {
    use meridian_types::{RegionId, TenantId};

    use super::*;
    use crate::tests_support::{TIERED_LANE, build_tiered_catalog, restrict, switch};

    #[test]
    fn custodian_has_the_lanes_of_excluded_regions_after_the_switch() {
        let mut catalog = build_tiered_catalog();
        let origins = |catalog: &Catalog| -> Vec<RegionId> {
            let (row, shard) =
                (catalog.stream(TIERED_LANE.stream).unwrap(), catalog.shard_of(TIERED_LANE).unwrap());
            let lanes = adopted_lanes_in_shard(catalog, row, shard).into_iter();
            lanes.filter(|lane| lane.partition != ORDER_PARTITION).map(|lane| lane.origin.region).collect()
        };
        restrict(&mut catalog, &["eu"]);
        assert!(origins(&catalog).is_empty());
        switch(&mut catalog);
        assert_eq!(origins(&catalog), [RegionId(1), RegionId(3)]);
    }

    #[test]
    fn skips_only_the_offsets_that_no_copy_has() {
        let gap =
            |start, end| vec![gap_frame(TenantId::DEFAULT, TIERED_LANE, Offset(start)..Offset(end), Hlc(1))];
        let mut events = gap(2, 8);
        events[0].header.extension.source = None;
        assert_eq!(choose_page(vec![gap(2, 9), Vec::new(), gap(2, 5)], Offset(2)), Some(gap(2, 5)));
        assert_eq!(choose_page(vec![gap(2, 5), events.clone()], Offset(2)), Some(events));
        assert_eq!(choose_page(vec![Vec::new(), gap(1, 5)], Offset(2)), None);
    }
}
