//! Chooses the batches that a mirror repair publishes again, and counts them.

use std::collections::BTreeMap;

use meridian_batch::{BatchError, BatchView, dense_runs};
use meridian_metadata::catalog::Catalog;
use meridian_storage::{DroppedFrameRun, Frame, FrameHeader, FrameKind};
use meridian_types::home::ORDER_PARTITION;
use meridian_types::{Lane, Offset, StreamId};
use meridian_wire::{ApiError, Reason, v1};
use v1::mirror_repair::Phase;

use crate::batch_outcome::BatchOutcome;

/// Whether a batch from before the divergence must be published again, because only one history has committed it. The
/// readers of a mirror have not passed a transaction that is still open there.
pub(super) fn is_committed_in_one_history(mirror: BatchOutcome, origin: BatchOutcome) -> bool {
    match mirror {
        BatchOutcome::Committed => origin != BatchOutcome::Committed,
        BatchOutcome::Aborted => origin == BatchOutcome::Committed,
        BatchOutcome::Withheld => false,
    }
}

/// Returns the logical lane of a stored lane whose diverged events must be published again. The active generation has the
/// events of all others, and the shard's restore has copied the adopted lanes back.
pub(super) fn repaired_lane(catalog: &Catalog, stored: Lane) -> Option<Lane> {
    catalog.active_generation(stored.stream).logical_lane(stored).filter(|lane| lane.origin == stored.origin)
}

/// Replaces each compacted frame with its runs of consecutive events, because a sparse batch cannot be published.
pub(super) fn split_compacted_frames(
    frames: Vec<(Frame, BatchOutcome)>,
) -> Result<Vec<(Frame, BatchOutcome)>, ApiError> {
    let mut split = Vec::with_capacity(frames.len());
    for (frame, outcome) in frames {
        let header = frame.header;
        if !header.is_compacted() || outcome == BatchOutcome::Aborted {
            split.push((frame, outcome));
            continue;
        }
        let damaged = |error: BatchError| {
            ApiError::new(
                Reason::Damaged,
                format!("frame {} of shard {}: {error}", header.seq, header.shard_id()),
            )
        };
        for payload in dense_runs(frame.payload).map_err(damaged)? {
            let run = BatchView::new(&payload).map_err(damaged)?;
            let header = FrameHeader {
                base_offset: run.base_offset(),
                event_count: run.records_count().unsigned_abs(),
                ..header
            };
            split.push((Frame { header, payload }, outcome));
        }
    }
    Ok(split)
}

/// Returns the frames to publish, and updates `repair`. `new_row` starts a lane's row, unless its stream is deleted.
///
/// All committed events of the mirrors are published. Those of the origin are published if the mirrors used their lane
/// and era, because a reader of a mirror may be past them.
pub(super) fn select_batches(
    catalog: &Catalog,
    repair: &mut v1::MirrorRepair,
    frames: Vec<(Frame, BatchOutcome)>,
    new_row: impl Fn(StreamId) -> Option<v1::RepairedLane>,
) -> Vec<Frame> {
    let is_mirror = repair.phase() == Phase::Mirrors;
    let copied_offsets: BTreeMap<Lane, u64> = repair
        .lanes
        .iter()
        .filter_map(|row| Some((Lane::try_from(&row.lane?).ok()?, row.copied_offset?)))
        .collect();
    // Whether the events before `end` were read from tiered storage, or found to precede the divergence.
    let is_copied = |lane: Lane, end: Offset| end.0 <= copied_offsets.get(&lane).copied().unwrap_or_default();
    let (lanes, reordered_streams) = (&mut repair.lanes, &mut repair.reordered_streams);
    let reordered_offsets = &mut repair.reordered_offsets;
    // `events` is `None` if they are deleted.
    let mut record = |lane: Lane, end: Offset, events: Option<(u32, BatchOutcome)>| -> Option<()> {
        let empty_row = new_row(lane.stream)?;
        if lane.partition == ORDER_PARTITION {
            if is_mirror && !reordered_streams.contains(&lane.stream.0) {
                reordered_streams.push(lane.stream.0);
                // A checkpoint or a marker can stand for any number of records.
                let is_record = events == Some((1, BatchOutcome::Committed));
                reordered_offsets.push(if is_record { end.0 - 1 } else { 0 });
            }
            return None;
        }
        let lane = Some(v1::Lane::from(lane));
        if is_mirror && lanes.iter().all(|row| row.lane != lane) {
            lanes.push(v1::RepairedLane { lane, ..empty_row });
        }
        let row = lanes.iter_mut().find(|row| row.lane == lane)?;
        row.has_deleted_events |= events.is_none();
        if is_mirror {
            row.era = row.era.max(end.era());
        }
        let (event_count, outcome) = events.filter(|_| end.era() <= row.era)?;
        let total = match (outcome, is_mirror) {
            (BatchOutcome::Aborted, _) => return None,
            (BatchOutcome::Committed, true) => &mut row.mirror_events,
            (BatchOutcome::Committed, false) => &mut row.origin_events,
            (BatchOutcome::Withheld, true) => &mut row.withheld_mirror_events,
            (BatchOutcome::Withheld, false) => &mut row.withheld_origin_events,
        };
        *total = total.saturating_add(u64::from(event_count));
        (outcome == BatchOutcome::Committed).then_some(())
    };
    let mut selected = Vec::new();
    for (frame, outcome) in frames {
        let header = frame.header;
        if let Ok(run) = DroppedFrameRun::from_checkpoint(&frame) {
            for (stream, partition, summary) in run.lanes() {
                // Like aborted events, compacted ones are no loss.
                let stored = Lane { stream, partition, origin: header.origin };
                let Some(lane) = repaired_lane(catalog, stored) else { continue };
                let events = is_copied(lane, summary.deleted_end).then_some((0, BatchOutcome::Aborted));
                record(lane, summary.end_offset, events);
            }
        }
        if header.kind == FrameKind::Events
            && (header.seq.0 == 0 || !is_copied(header.lane(), header.next_offset()))
            && record(header.lane(), header.next_offset(), Some((header.event_count, outcome))).is_some()
        {
            selected.push(frame);
        }
    }
    selected
}

#[cfg(test)]
mod tests {
    use meridian_batch::{BatchBuilder, Codec, Event, retain_records};

    use super::*;
    use crate::divergence::tests::{checkpoint, history};

    fn committed(frames: &[Frame]) -> Vec<(Frame, BatchOutcome)> {
        frames.iter().map(|frame| (frame.clone(), BatchOutcome::Committed)).collect()
    }

    #[test]
    fn publishes_the_survivors_of_compaction_and_reports_no_loss() {
        let (mut repair, log, mut builder) =
            (v1::MirrorRepair::default(), history(3), BatchBuilder::new(Codec::None));
        repair.set_phase(Phase::Mirrors);
        (0..4).for_each(|_| builder.push(&Event::default()).unwrap());
        let frame = Frame::build(
            FrameHeader { event_count: 4, ..log[0].header },
            Default::default(),
            builder.build().unwrap(),
        );
        let sparse = retain_records(&frame.payload, |offset| offset.0 != 1).unwrap();
        let frames = [
            frame.compacted(sparse).unwrap(),
            DroppedFrameRun::for_compacted_frame(&log[4].header).to_checkpoint(),
        ];
        let frames = split_compacted_frames(committed(&frames)).unwrap();
        let selected = select_batches(&Catalog::default(), &mut repair, frames, |_| Some(Default::default()));
        assert_eq!(selected.iter().map(|frame| frame.header.event_count).collect::<Vec<_>>(), [1, 2]);
        assert_eq!((repair.lanes[0].mirror_events, repair.lanes[0].has_deleted_events), (3, false));
    }

    #[test]
    fn publishes_only_committed_events_and_no_order_records() {
        let (mut repair, frames) = (v1::MirrorRepair::default(), history(3));
        repair.set_phase(Phase::Mirrors);
        let mut mirrored = committed(&frames[..4]);
        mirrored[1].1 = BatchOutcome::Aborted;
        mirrored[2].1 = BatchOutcome::Withheld;
        mirrored[3].0.header.partition = ORDER_PARTITION;
        assert_eq!(
            select_batches(&Catalog::default(), &mut repair, mirrored, |_| Some(Default::default())),
            frames[..1]
        );
        let [row] = &repair.lanes[..] else { panic!("{repair:?}") };
        assert_eq!((row.mirror_events, row.withheld_mirror_events), (1, 1));
        assert_eq!(repair.reordered_streams, [1_u64]);
        assert_eq!(repair.reordered_offsets, [frames[3].header.base_offset.0]);
    }

    #[test]
    fn repeats_only_the_origin_events_that_a_reader_can_have_skipped() {
        let (mut repair, mut frames) = (v1::MirrorRepair::default(), history(3));
        let name = |stream: StreamId| (stream != StreamId(9)).then(v1::RepairedLane::default);
        frames[1].header.stream = StreamId(9);
        repair.set_phase(Phase::Mirrors);
        let mirrored = [frames[0].clone(), frames[1].clone(), checkpoint(&frames[2..])];
        assert_eq!(select_batches(&Catalog::default(), &mut repair, committed(&mirrored), name), frames[..1]);

        frames[4].header.stream = StreamId(2);
        frames[5].header.base_offset = Offset::ZERO.advanced_to_era(1);
        repair.set_phase(Phase::Origin);
        assert_eq!(
            select_batches(&Catalog::default(), &mut repair, committed(&frames[2..6]), name),
            frames[2..4]
        );
        let [row] = &repair.lanes[..] else { panic!("{repair:?}") };
        assert_eq!((row.mirror_events, row.origin_events, row.has_deleted_events), (1, 2, true));
    }

    #[test]
    fn publishes_neither_replaced_copies_nor_adopted_lanes() {
        use crate::tests_support::{TIERED_LANE, build_tiered_catalog, restrict, switch};
        let mut catalog = build_tiered_catalog();
        restrict(&mut catalog, &["eu"]);
        let target = catalog.moves().get(TIERED_LANE.stream).unwrap().target.to_generation();
        let adopted = target.stored_lane(TIERED_LANE);
        let own = Lane { origin: adopted.origin, ..TIERED_LANE };
        let stored = [own, target.stored_lane(own), adopted];
        assert_eq!(stored.map(|lane| repaired_lane(&catalog, lane)), [Some(own), None, None]);
        switch(&mut catalog);
        assert_eq!(stored.map(|lane| repaired_lane(&catalog, lane)), [None, Some(own), None]);
    }
}
