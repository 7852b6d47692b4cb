//! Computes a shard's data at risk: the events that would be lost if this region were destroyed. Performs no I/O.
//!
//! Each other region reports a durable mark, the log position up to which that region has stored the shard. Marks
//! arrive only when a region connects, so a node that has just started may not know how much of its existing log is
//! mirrored. Frames written since the node started count as mirrored only if a mark covers them.

use meridian_mirror::DurableMark;
use meridian_shard::ShardTotals;
use meridian_types::Seq;

/// The part of a shard that another region lacks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct MissingFrames {
    /// The seq of the last frame that another region has durably stored. The frames after it are missing.
    pub last_mirrored_seq: Seq,
    /// The missing events and bytes.
    pub totals: ShardTotals,
}

impl MissingFrames {
    /// Describes the frames that another region lacks: those after `mark`, the log position up to which that region has
    /// durably stored the shard.
    pub fn after_mirrored_position(mark: DurableMark, local_totals: ShardTotals) -> Self {
        let event_count = local_totals.event_count.saturating_sub(mark.totals.event_count);
        let missing_bytes = local_totals.payload_bytes.saturating_sub(mark.totals.payload_bytes);
        Self {
            last_mirrored_seq: mark.seq,
            totals: ShardTotals { event_count, payload_bytes: missing_bytes },
        }
    }
}

/// Returns the frames of a shard that no other region has stored, or `None` if the reports so far are not enough to
/// tell.
///
/// `durable_marks` has one entry per other region: the log position that the region reported as stored, if it has
/// reported. `initial_end` is the log's end when this node started to receive these reports, or `None` if this node's
/// replica is still incomplete.
pub(crate) fn frames_at_risk(
    local_totals: ShardTotals,
    initial_end: Option<Seq>,
    durable_marks: &[Option<DurableMark>],
) -> Option<MissingFrames> {
    let furthest_mark =
        durable_marks.iter().flatten().max_by_key(|mark| mark.seq).copied().unwrap_or_default();
    let missing_frames = MissingFrames::after_mirrored_position(furthest_mark, local_totals);
    let all_reported = durable_marks.iter().all(Option::is_some);
    let initial_end = initial_end?;
    (missing_frames.totals.event_count == 0 || all_reported || furthest_mark.seq >= initial_end)
        .then_some(missing_frames)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the totals of a log with ten events per frame.
    fn totals(frame_count: u64) -> ShardTotals {
        ShardTotals { event_count: 10 * frame_count, payload_bytes: 100 * frame_count }
    }

    fn durable_mark_at(frames: u64) -> Option<DurableMark> {
        Some(DurableMark { seq: Seq(frames), totals: totals(frames), ..DurableMark::default() })
    }

    fn potentially_lost_events(
        local_totals: u64,
        initial_end: u64,
        durable_marks: &[Option<DurableMark>],
    ) -> Option<u64> {
        frames_at_risk(totals(local_totals), Some(Seq(initial_end)), durable_marks)
            .map(|missing_frames| missing_frames.totals.event_count)
    }

    #[test]
    fn loss_is_unknown_after_restart_until_regions_report() {
        assert_eq!(potentially_lost_events(20, 20, &[None, None]), None);
        assert_eq!(
            potentially_lost_events(20, 20, &[durable_mark_at(15), None]),
            None,
            "the other may have more"
        );
        assert_eq!(
            potentially_lost_events(20, 20, &[durable_mark_at(20), None]),
            Some(0),
            "one that has all is enough"
        );
        assert_eq!(
            potentially_lost_events(20, 20, &[durable_mark_at(15), durable_mark_at(12)]),
            Some(50),
            "nobody else can have more"
        );
    }

    #[test]
    fn unreachable_region_does_not_hide_new_loss() {
        assert_eq!(potentially_lost_events(30, 20, &[durable_mark_at(21), None]), Some(90));
        assert_eq!(potentially_lost_events(30, 20, &[durable_mark_at(19), None]), None);
    }

    #[test]
    fn all_events_are_at_risk_without_other_regions_and_none_in_empty_log() {
        assert_eq!(potentially_lost_events(20, 20, &[]), Some(200));
        assert_eq!(potentially_lost_events(0, 4, &[None]), Some(0), "its frames hold no events");
    }

    #[test]
    fn incomplete_replica_reports_unknown_loss() {
        assert_eq!(frames_at_risk(totals(3), None, &[durable_mark_at(9)]), None);
    }
}
