//! Presents each partition of a home stream as one lane, the *view*. The view uses stream offsets, which number a
//! partition's events across all its stored lanes. Performs no I/O.

use std::collections::BTreeMap;

use meridian_metadata::catalog::Catalog;
use meridian_reads::visibility::quarantine_end;
use meridian_types::home::{Span, StreamHome};
use meridian_types::{Lane, Offset, Origin};
use meridian_wire::{ApiError, Reason};

/// A lane's start offset, last stable offset and end offset.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct OffsetBounds {
    pub start_offset: Offset,
    pub stable_offset: Offset,
    pub end_offset: Offset,
}

/// Checks that a request for a home stream's partition (`view`) was made in the home's current term. Offsets from an
/// earlier term may refer to different events.
///
/// # Errors
/// NOT_LEADER, which makes the client refresh its metadata and validate its position.
pub(crate) fn check_current_home_term(home: &StreamHome, view: Lane) -> Result<(), ApiError> {
    if view.origin == home.view_origin() {
        return Ok(());
    }
    Err(ApiError::new(Reason::NotLeader, "the stream's home has just moved; try again"))
}

/// Iterates over the stored lanes that make up `view`, one partition of a home stream.
pub(crate) fn stored_lanes(home: &StreamHome, view: Lane) -> impl Iterator<Item = Lane> + use<> {
    home.origins().into_iter().map(move |origin| Lane { origin, ..view })
}

/// Returns a test for the quarantined spans of `view`. The view treats them as holes, because not every Kafka client can
/// pass batches without events.
pub(crate) fn quarantined_in(catalog: &Catalog, view: Lane) -> impl Fn(&Span) -> bool {
    move |span: &Span| {
        span.is_late
            && quarantine_end(catalog, Lane { origin: span.origin, ..view }, span.lane_start).is_some()
    }
}

/// Returns the span from which a reader at a stream offset receives its next event.
pub(crate) fn next_readable_span(
    home: &StreamHome,
    view: Lane,
    offset: Offset,
    is_quarantined: impl Fn(&Span) -> bool,
) -> Span {
    let mut span = home.span_at(view.partition, offset);
    while is_quarantined(&span) {
        span = home.span_at(view.partition, span.stream_offset(span.lane_end));
    }
    span
}

/// Returns the lowest stream offset from which a reader receives the same events as from `offset`.
pub(crate) fn lowest_equivalent_offset(
    home: &StreamHome,
    view: Lane,
    offset: Offset,
    is_quarantined: impl Fn(&Span) -> bool,
) -> Offset {
    home.spans(view.partition)
        .take_while(|span| span.stream_start < offset)
        .filter(|span| span.lane_start < span.lane_end && !is_quarantined(span))
        .last()
        .map_or(Offset::ZERO, |span| span.stream_offset(span.lane_end).min(offset))
}

/// Combines the bounds of a partition's stored lanes into stream offsets. The partition ends at the first event that
/// this region does not have yet.
pub(crate) fn home_partition_bounds(
    home: &StreamHome,
    view: Lane,
    lanes: &BTreeMap<Origin, OffsetBounds>,
    is_quarantined: impl Fn(&Span) -> bool,
) -> OffsetBounds {
    let offset_of = |bound: fn(&Span, OffsetBounds) -> Offset| {
        let lane_bounds = |span: &Span| lanes.get(&span.origin).copied().unwrap_or_default();
        let position =
            |span: &Span| if is_quarantined(span) { span.lane_end } else { bound(span, lane_bounds(span)) };
        let span = home.unfinished_span(view.partition, position);
        lowest_equivalent_offset(home, view, span.stream_offset(position(&span)), &is_quarantined)
    };
    let end_offset = offset_of(|_, lane| lane.end_offset);
    let start_offset = offset_of(|_, lane| lane.start_offset).min(end_offset);
    // Transactions among late events count as aborted, so they do not hold back the stable offset.
    let stable = offset_of(|span, lane| if span.is_late { lane.end_offset } else { lane.stable_offset });
    OffsetBounds { start_offset, stable_offset: stable.clamp(start_offset, end_offset), end_offset }
}

/// Returns the lowest stream offset among positions in the stored lanes.
pub(crate) fn earliest_stream_offset(
    home: &StreamHome,
    positions: impl IntoIterator<Item = (Lane, Option<Offset>)>,
) -> Option<Offset> {
    let to_stream_offset =
        |(lane, offset): (Lane, Option<Offset>)| home.stream_offset(lane.partition, lane.origin, offset?);
    positions.into_iter().filter_map(to_stream_offset).min()
}

#[cfg(test)]
mod tests {
    use meridian_types::home::Move;
    use meridian_types::{Cursor, Partition, RegionId, StreamId, Timestamp};

    use super::*;

    const US: Origin = Origin::first(RegionId(1));
    const EU: Origin = Origin::first(RegionId(2));

    fn bounds(us: [u64; 3], eu: [u64; 3]) -> [u64; 3] {
        bounds_with_quarantine(us, eu, false)
    }

    /// The order is us 0..10, eu 0..5, the late us 10..13, and then eu from 5 on.
    fn bounds_with_quarantine(us: [u64; 3], eu: [u64; 3], is_quarantined: bool) -> [u64; 3] {
        let mut home = StreamHome::new(US, false);
        for (is_forced, us_end, eu_end) in [(true, 10, 0), (false, 13, 5)] {
            let mut ends = Cursor::start(StreamId(1));
            ends.set(US, Partition(0), Offset(us_end));
            ends.set(EU, Partition(0), Offset(eu_end));
            home.begin_move(Move { to: EU.region, is_forced });
            home.finish_move(EU, &ends, Timestamp(1));
        }
        let to_bounds = |[start, stable, end]: [u64; 3]| OffsetBounds {
            start_offset: Offset(start),
            stable_offset: Offset(stable),
            end_offset: Offset(end),
        };
        let view = Lane { stream: StreamId(1), partition: Partition(0), origin: home.view_origin() };
        let OffsetBounds { start_offset: start, stable_offset: stable, end_offset: end } =
            home_partition_bounds(&home, view, &[(US, to_bounds(us)), (EU, to_bounds(eu))].into(), |span| {
                is_quarantined && span.is_late
            });
        [start.0, stable.0, end.0]
    }

    #[test]
    fn view_ends_at_the_first_event_that_is_not_mirrored() {
        assert_eq!(bounds([0, 13, 13], [0, 9, 9]), [0, 22, 22]);
        assert_eq!(bounds([0, 7, 7], [0, 9, 9]), [0, 7, 7]);
        assert_eq!(bounds([0, 10, 10], [0, 9, 9]), [0, 15, 15]);
    }

    #[test]
    fn only_transactions_that_are_not_late_block_readers() {
        assert_eq!(bounds([0, 11, 13], [0, 7, 9]), [0, 20, 22]);
        assert_eq!(bounds([0, 4, 13], [0, 9, 9]), [0, 4, 22]);
    }

    #[test]
    fn view_neither_ends_with_quarantined_offsets_nor_waits_for_them() {
        assert_eq!(bounds_with_quarantine([0, 13, 13], [0, 5, 5], true), [0, 15, 15]);
        assert_eq!(bounds_with_quarantine([0, 10, 10], [0, 5, 9], true), [0, 15, 22]);
        assert_eq!(bounds_with_quarantine([10, 13, 13], [7, 9, 9], true), [20, 22, 22]);
    }

    #[test]
    fn view_starts_at_the_first_retained_event() {
        // Retention has deleted the late events, but not the younger ones before them.
        assert_eq!(bounds([13, 13, 13], [2, 9, 9]), [12, 22, 22]);
        assert_eq!(bounds([13, 13, 13], [9, 9, 9]), [22, 22, 22]);
    }
}
