//! Chooses the batches that a mirror repair publishes again, and counts them.

use meridian_storage::{DroppedFrameRun, Frame, FrameKind};
use meridian_types::{Lane, Offset, StreamId};
use meridian_wire::v1;
use v1::mirror_repair::Phase;

/// Returns the frames to publish, and updates `repair.lanes`. `stream_name` is `None` for a deleted stream.
///
/// All events of the mirrors are published. Those of the origin are published if the mirrors used their lane and era,
/// because a reader of a mirror may be past them.
pub(super) fn select_batches(
    repair: &mut v1::MirrorRepair,
    mut frames: Vec<Frame>,
    stream_name: impl Fn(StreamId) -> Option<String>,
) -> Vec<Frame> {
    let is_mirror = repair.phase() == Phase::Mirrors;
    let lanes = &mut repair.lanes;
    // `event_count` is `None` for deleted events.
    let mut record = |lane: Lane, end: Offset, event_count: Option<u32>| -> Option<()> {
        let (stream, lane) = (stream_name(lane.stream)?, Some(v1::Lane::from(lane)));
        if is_mirror && lanes.iter().all(|row| row.lane != lane) {
            lanes.push(v1::RepairedLane { lane, stream, ..Default::default() });
        }
        let row = lanes.iter_mut().find(|row| row.lane == lane)?;
        row.has_deleted_events |= event_count.is_none();
        if is_mirror {
            row.era = row.era.max(end.era());
        }
        let total = if is_mirror { &mut row.mirror_events } else { &mut row.origin_events };
        *total = total.saturating_add(u64::from(event_count.filter(|_| end.era() <= row.era)?));
        Some(())
    };
    frames.retain(|frame| {
        let header = &frame.header;
        if let Ok(run) = DroppedFrameRun::from_checkpoint(frame) {
            for (stream, partition, summary) in run.lanes() {
                record(Lane { stream, partition, origin: header.origin }, summary.end_offset, None);
            }
        }
        header.kind == FrameKind::Events
            && record(header.lane(), header.next_offset(), Some(header.event_count)).is_some()
    });
    frames
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::divergence::tests::{checkpoint, history};

    #[test]
    fn repeats_only_the_origin_events_that_a_reader_can_have_skipped() {
        let (mut repair, mut frames) = (v1::MirrorRepair::default(), history(3));
        let name = |stream: StreamId| (stream != StreamId(9)).then(String::new);
        frames[1].header.stream = StreamId(9);
        repair.set_phase(Phase::Mirrors);
        let mirrored = vec![frames[0].clone(), frames[1].clone(), checkpoint(&frames[2..])];
        assert_eq!(select_batches(&mut repair, mirrored, name), frames[..1]);

        frames[4].header.stream = StreamId(2);
        frames[5].header.base_offset = Offset::ZERO.advanced_to_era(1);
        repair.set_phase(Phase::Origin);
        assert_eq!(select_batches(&mut repair, frames[2..6].to_vec(), name), frames[2..4]);
        let [row] = &repair.lanes[..] else { panic!("{repair:?}") };
        assert_eq!((row.mirror_events, row.origin_events, row.has_deleted_events), (1, 2, true));
    }
}
