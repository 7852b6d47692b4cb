//! Computes which offsets of a lane are tiered, and which are missing.

use std::ops::Range;

use meridian_metadata::catalog::TierLane;
use meridian_region::tier_coverage::subtract_ranges;
use meridian_segments::{Piece, RangeSummary, Segment};
use meridian_types::Offset;

pub(crate) fn ranges_of(pieces: Option<&Vec<(&Segment, &Piece)>>) -> Vec<Range<Offset>> {
    pieces.into_iter().flatten().map(|(_, piece)| piece.summary.start..piece.summary.end).collect()
}

/// Updates a lane's summary for its sorted `pieces`. The end never decreases. Only expiry increases the start of a lane
/// that had events, so that readers are told of any other loss.
pub(crate) fn summarise_lane(previous: &TierLane, pieces: &[RangeSummary]) -> TierLane {
    let (end, last_hlc) = (previous.end.max(previous.expired_before), previous.last_hlc);
    let empty = RangeSummary { start: end, end, first_hlc: last_hlc, last_hlc, ..RangeSummary::default() };
    let all = pieces.iter().copied().reduce(RangeSummary::merge).unwrap_or(empty);
    let unexpired_start =
        if previous.is_empty() { all.start } else { previous.start.max(previous.expired_before) };
    let (start, end) = (all.start.min(unexpired_start), end.max(all.end));
    TierLane {
        start,
        end,
        bytes: all.bytes,
        events: all.events,
        first_hlc: all.first_hlc,
        last_hlc: last_hlc.max(all.last_hlc),
        max_timestamp: all.max_timestamp,
        gaps: subtract_ranges(
            Some(start..end),
            &Vec::from_iter(pieces.iter().map(|piece| piece.start..piece.end)),
        ),
        ..previous.clone()
    }
}

/// Returns an offset before which the lane has no piece. It follows a gap at the lane's start.
pub(crate) fn first_stored_offset(lane: &TierLane) -> Offset {
    // Merged gaps contain pieces too.
    let gap = lane.gaps.first().filter(|gap| gap.start == lane.start && lane.gaps.len() < TierLane::MAX_GAPS);
    gap.map_or(lane.start, |gap| gap.end)
}

/// Records that uploads have reached `end`, even if the last offsets before it were missing.
pub(crate) fn advance_end(lane: &mut TierLane, end: Offset) {
    if lane.is_empty() {
        lane.start = end;
    }
    lane.end = end;
}

/// Returns ranges that include all unexpired offsets before the lane's end that are in no segment.
pub(crate) fn possible_gaps(lane: &TierLane) -> impl Iterator<Item = Range<Offset>> {
    std::iter::once(lane.expired_before..lane.start)
        .chain(lane.gaps.iter().cloned())
        .filter(|gap| !gap.is_empty())
}

/// Returns the offsets that may have been in the lost part of a manifest, whose other parts list `pieces`.
pub(crate) fn unlisted_ranges(
    lane: &TierLane,
    pieces: Option<&Vec<(&Segment, &Piece)>>,
) -> Vec<Range<Offset>> {
    if pieces.into_iter().flatten().map(|(_, piece)| piece.summary.bytes).sum::<u64>() == lane.bytes {
        return Vec::new();
    }
    let mut known = ranges_of(pieces);
    // Merged gaps contain pieces too.
    if lane.gaps.len() < TierLane::MAX_GAPS {
        known.extend_from_slice(&lane.gaps);
    }
    subtract_ranges(Some(lane.start..lane.end), &known)
}
