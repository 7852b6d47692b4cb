//! Recovers the events that have survived only in a bucket (docs/internals/eviction.md#recovery-from-a-bucket).
//!
//! Their frames cannot be rebuilt. The log gets a marker for lost events instead, whose hole the bucket fills.

use std::collections::BTreeSet;
use std::ops::Range;

use futures::future::BoxFuture;
use meridian_batch::{BatchView, TransactionMarker, epoch_for_home_revision, with_offset_and_epoch};
use meridian_metadata::catalog::{Catalog, TierLane};
use meridian_shard::{LogReader, ReadError, RefillError, ShardHandle};
use meridian_storage::{CopySource, Frame, FrameHeader, FrameKind, HeaderExtension};
use meridian_types::home::ORDER_PARTITION;
use meridian_types::{Hlc, Lane, LogEpoch, Offset, ShardId, Timestamp};
use meridian_wire::ApiError;
use meridian_wire::v1::word::Word;

use crate::gaps::{Gap, GapCause, gaps_to_wire};
use crate::region::Region;
use crate::tier_coverage::{intersect_ranges, subtract_ranges, tiered_or_expired_ranges, tiered_ranges};

/// Returns the HLC of the batch that this region's bucket has at an offset.
pub type TieredHlcLookup =
    Box<dyn Fn(Lane, Offset) -> BoxFuture<'static, Result<Option<Hlc>, ApiError>> + Send + Sync>;

/// Iterates over the non-empty tiers of a shard's lanes, in all regions.
fn tiers_of_shard(catalog: &Catalog, shard: ShardId) -> impl Iterator<Item = (&Lane, &TierLane)> {
    let rows = catalog.event_storing_regions().flat_map(|region| catalog.tiers().in_region(region.id));
    let lanes = rows.filter(|row| !catalog.is_restoring(row.stream)).flat_map(|row| &row.lanes);
    lanes.filter(move |(lane, tier)| {
        lane.partition != ORDER_PARTITION && !tier.is_empty() && catalog.shard_of(**lane) == Some(shard)
    })
}

pub(crate) fn last_tiered_hlc(catalog: &Catalog, shard: ShardId) -> Option<Hlc> {
    tiers_of_shard(catalog, shard).map(|(_, tier)| tier.last_hlc).max()
}

/// Returns the end of the tiered events that continue a lane. A lane that is shorter but newer than a tier has replaced
/// that tier's history.
pub(crate) fn recoverable_end(catalog: &Catalog, lane: Lane, end: Offset, last_hlc: Hlc) -> Option<Offset> {
    let tiers = catalog.tiers().of_stream(lane.stream).filter_map(|row| row.lanes.get(&lane));
    tiers.filter(|tier| end < tier.end && last_hlc <= tier.last_hlc).map(|tier| tier.end).max()
}

/// Returns the lanes that a bucket has beyond this node's applied frames, each with its applied end and its tiered end.
pub(crate) async fn lanes_behind_buckets(
    region: &Region,
    catalog: &Catalog,
    shard: ShardId,
) -> Result<Vec<(Lane, Offset, Offset)>, RefillError> {
    let tiered: BTreeSet<Lane> = tiers_of_shard(catalog, shard).map(|(lane, _)| *lane).collect();
    if tiered.is_empty() {
        return Ok(Vec::new());
    }
    let reader = region.0.shard_host.get().ok_or(RefillError::Interrupted)?.reader();
    let catalog = catalog.clone();
    let lookup = tokio::task::spawn_blocking(move || {
        let mut lanes = Vec::new();
        for lane in tiered {
            let state = reader.lane_state(lane).ok()?;
            let (end, hlc) = state.map(|state| (state.end_offset, state.last_hlc)).unwrap_or_default();
            lanes.extend(recoverable_end(&catalog, lane, end, hlc).map(|tiered_end| (lane, end, tiered_end)));
        }
        Some(lanes)
    });
    lookup.await.ok().flatten().ok_or(RefillError::Interrupted)
}

/// Builds the markers that extend a past incarnation's shard over its tiered events. No node may have a longer log.
pub(crate) async fn build_recovery_markers(
    region: &Region,
    catalog: &Catalog,
    replica: &ShardHandle,
    now: Timestamp,
) -> Result<Vec<Frame>, RefillError> {
    let (shard, progress, mut frames) = (replica.id, replica.progress(), Vec::new());
    let lanes = lanes_behind_buckets(region, catalog, shard).await?;
    if lanes.is_empty() {
        return Ok(frames);
    }
    let log_end = replica.describe_log().await.map(|log| log.end);
    let log_end = log_end.filter(|end| end.seq == progress.applied_seq).ok_or(RefillError::Interrupted)?;
    let batch = TransactionMarker::LOST_EVENTS.to_batch(now).map_err(|_| RefillError::Interrupted)?;
    let (mut seq, mut chain_hash, log_epoch) =
        (log_end.seq, progress.chain_hash, log_end.epoch.max(LogEpoch(1)));
    let mut hlc = progress.applied_hlc.max(last_tiered_hlc(catalog, shard).unwrap_or_default());
    for (lane, end, base_offset) in lanes {
        let Some(stream) = catalog.stream(lane.stream) else { continue };
        (seq, hlc) = (seq.next(), hlc.tick(now));
        let header = FrameHeader {
            kind: FrameKind::Events,
            origin: shard.origin,
            shard: shard.no,
            seq,
            log_epoch,
            hlc,
            tenant: stream.tenant,
            stream: lane.stream,
            partition: catalog.active_generation(lane.stream).stored_lane(lane).partition,
            base_offset,
            event_count: 1,
            extension: HeaderExtension {
                hole_len: base_offset.0 - end.0,
                source: (lane.origin != shard.origin).then_some(CopySource {
                    hlc,
                    origin: lane.origin,
                    is_gap: false,
                }),
                ..Default::default()
            },
            payload_len: 0,
            payload_crc: 0,
            chain_hash,
        };
        let moved_home = catalog.homes().get(lane.stream).filter(|home| home.revision > 0);
        let stamp = moved_home.map_or(log_epoch, |home| epoch_for_home_revision(home.revision));
        let frame =
            Frame::build(header, chain_hash, with_offset_and_epoch(batch.clone(), base_offset, stamp));
        chain_hash = frame.header.chain_hash;
        frames.push(frame);
    }
    Ok(frames)
}

/// Counts the leading frames that the bucket does not contradict. A later leader has replaced the others.
pub(crate) async fn count_uncontradicted(
    frames: &[Frame],
    find_hlc: &TieredHlcLookup,
) -> Result<usize, ApiError> {
    for (index, Frame { header, .. }) in frames.iter().enumerate() {
        if header.kind == FrameKind::Events
            && !header.is_copied()
            && find_hlc(header.lane(), header.base_offset).await?.is_some_and(|hlc| hlc != header.event_hlc())
        {
            return Ok(index);
        }
    }
    Ok(frames.len())
}

/// Records a gap for the recovered events that only other regions have. A link misses them if its catalog lacks
/// their upload. Blocks.
///
/// # Errors
/// The index or a marker cannot be read.
pub fn record_recovery_gaps(region: &Region, catalog: &Catalog, now: Timestamp) -> Result<(), ReadError> {
    let Some(host) = region.0.shard_host.get() else { return Ok(()) };
    let (reader, local_region, mut gaps) = (host.reader(), host.local_origin().region, Vec::new());
    for row in catalog.event_storing_regions().flat_map(|other| catalog.tiers().in_region(other.id)) {
        for &lane in row.lanes.keys() {
            let is_restored = catalog.origin_has_ended(lane.origin)
                || catalog.stream(lane.stream).is_some_and(|stream| stream.generation() > 0)
                || catalog.shard_of(lane).is_some_and(|shard| catalog.shard_era(shard) > 0);
            if !is_restored {
                continue;
            }
            let local = tiered_or_expired_ranges(catalog, lane, local_region);
            let remote = subtract_ranges(tiered_ranges(catalog, lane, row.region), &local);
            let Some(first) = remote.first() else { continue };
            for era in first.start.era()..=catalog.era_of(lane).max(row.lanes[&lane].end.era()) {
                let Some(marker) = loss_marker_ending_era(&reader, lane, era)? else { continue };
                let hole = Offset(marker.base_offset.0 - marker.extension.hole_len)..marker.base_offset;
                gaps.extend(intersect_ranges(Some(hole), &remote).into_iter().map(|offsets| Gap {
                    lane,
                    start_offset: offsets.start,
                    end_offset: offsets.end,
                    skipped_at: now,
                    newest_event_received_at: marker.received_hlc().time(),
                    unreachable_regions: Vec::new(),
                    cause: GapCause::NeverReceived,
                }));
            }
        }
    }
    if region.gaps().add(gaps.clone()) {
        region.0.broadcast(&Word::Gaps(gaps_to_wire(&gaps)));
    }
    Ok(())
}

fn is_loss_marker(frame: &Frame) -> bool {
    let marker = BatchView::new(&frame.payload).ok().and_then(|view| TransactionMarker::from_batch(&view));
    marker == Some(TransactionMarker::LOST_EVENTS)
}

/// Returns the offsets that a gap frame or a marker for lost events skips, and that a bucket may hold.
pub fn missing_offsets(frame: &Frame) -> Option<Range<Offset>> {
    let header = &frame.header;
    if header.is_gap() {
        return Some(header.previous_end()..header.next_offset());
    }
    (header.extension.hole_len > 0 && is_loss_marker(frame))
        .then(|| header.previous_end()..header.base_offset)
}

/// A marker for lost events is always the last batch of its era.
fn loss_marker_ending_era(
    reader: &LogReader,
    lane: Lane,
    era: u32,
) -> Result<Option<FrameHeader>, ReadError> {
    let Some(state) = reader.lane_state(lane)? else { return Ok(None) };
    let limit = state.end_offset.min(Offset::ZERO.advanced_to_era(era + 1));
    let Some(seq) = reader.seq_before_offset(lane, limit)? else { return Ok(None) };
    let last = Offset(reader.lane_end_at(lane, seq, limit)?.0.saturating_sub(1));
    if reader.header_at_offset(lane, last)?.is_none_or(|header| header.extension.hole_len == 0) {
        return Ok(None);
    }
    let frame = reader.lane_frames(lane, last, 1)?.frames.into_iter().find(is_loss_marker);
    Ok(frame.map(|frame| frame.header))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests_support::{TIERED_LANE, build_tiered_catalog, upload};

    #[test]
    fn replaced_history_is_not_recovered() {
        let mut catalog = build_tiered_catalog();
        upload(&mut catalog, 1, 0..8);
        upload(&mut catalog, 2, 0..10);
        let recovered = |end, hlc| recoverable_end(&catalog, TIERED_LANE, Offset(end), Hlc(hlc));
        assert_eq!([recovered(5, 0), recovered(10, 0), recovered(5, 1)], [Some(Offset(10)), None, None]);
    }
}
