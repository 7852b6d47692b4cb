//! Keeps a subscription to an ordered stream in order, by deciding which offsets of each lane it reads next. Performs
//! no I/O.

use std::collections::{BTreeMap, BTreeSet};

use meridian_order::{ConsecutiveCuts, Cut};
use meridian_types::home::Span;
use meridian_types::{Cursor, Lane, Offset, Partition};

/// The next range of an ordered stream's lane that a reader may receive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadableRange {
    /// The span holds the next events in the partition's order.
    NextInOrder(Span),
    /// The events before this offset have been ordered. Used for a reader that does not need them in that order.
    AnyOrderUpTo(Offset),
    /// The order of the events before this offset is no longer retained, so the reader gets a gap.
    OrderDeletedUpTo(Offset),
}

impl ReadableRange {
    pub const fn end(&self) -> Offset {
        match self {
            Self::NextInOrder(span) => span.lane_end,
            Self::AnyOrderUpTo(end) | Self::OrderDeletedUpTo(end) => *end,
        }
    }
}

/// Iterates over the lanes that have unread events between `cursor` and `cut`, each with the cut's offset. Only
/// partitions that pass `is_read` are included.
pub(crate) fn unread_lanes(
    cut: &Cut,
    cursor: &Cursor,
    is_read: impl Fn(Partition) -> bool,
) -> impl Iterator<Item = (Lane, Offset)> {
    let lanes = cut.lane_offsets().filter(move |(origin, partition, end)| {
        is_read(*partition) && cursor.next(*origin, *partition) < *end
    });
    lanes.map(|(origin, partition, end)| (Lane { stream: cursor.stream, partition, origin }, end))
}

/// Returns the next range to read in each partition of an ordered stream. With `is_lockstep`, returns only the ranges
/// of the earliest cut and origin, so that a key's events stay in order even across partitions.
pub(crate) fn next_readable_ranges(
    window: &ConsecutiveCuts,
    cursor: &Cursor,
    is_read: impl Fn(Partition) -> bool,
    is_lockstep: bool,
) -> BTreeMap<Lane, ReadableRange> {
    let deleted: BTreeMap<_, _> = unread_lanes(&window.preceding_cut, cursor, &is_read)
        .map(|(lane, end)| (lane, ReadableRange::OrderDeletedUpTo(end)))
        .collect();
    if !deleted.is_empty() {
        return deleted;
    }
    let partitions: BTreeSet<Partition> =
        unread_lanes(window.end_cut(), cursor, &is_read).map(|(lane, _)| lane.partition).collect();
    let next_span = |partition: Partition| {
        let mut spans = window.unread_event_spans(partition, move |origin| cursor.next(origin, partition));
        let mut span = spans.next()?;
        while let Some(next) = spans.next().filter(|next| {
            !is_lockstep
                && next.stream_start == span.stream_offset(span.lane_end)
                && next.origin == span.origin
        }) {
            span.lane_end = next.lane_end;
        }
        Some((Lane { stream: cursor.stream, partition, origin: span.origin }, span))
    };
    let mut spans: Vec<(Lane, Span)> = partitions.into_iter().filter_map(next_span).collect();
    let earliest = spans.iter().map(|(_, span)| (span.segment_index, span.origin)).min();
    spans.retain(|(_, span)| !is_lockstep || Some((span.segment_index, span.origin)) == earliest);
    spans.into_iter().map(|(lane, span)| (lane, ReadableRange::NextInOrder(span))).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use meridian_types::{Origin, RegionId, StreamId};

    use super::*;

    const US: Origin = Origin::first(RegionId(1));
    const EU: Origin = Origin::first(RegionId(2));

    fn cut(lanes: &[(Origin, u32, u64)]) -> Arc<Cut> {
        Arc::new(lanes.iter().map(|(origin, no, end)| (*origin, Partition(*no), Offset(*end))).collect())
    }

    fn ends(
        window: &ConsecutiveCuts,
        is_read: fn(Partition) -> bool,
        is_lockstep: bool,
    ) -> Vec<(u32, Origin, u64)> {
        let ranges = next_readable_ranges(window, &Cursor::start(StreamId(1)), is_read, is_lockstep);
        ranges.iter().map(|(lane, range)| (lane.partition.0, lane.origin, range.end().0)).collect()
    }

    #[test]
    fn each_partition_is_read_up_to_its_next_change_of_origin() {
        let cuts = vec![
            cut(&[(EU, 0, 2)]),
            cut(&[(EU, 0, 3), (US, 1, 1)]),
            cut(&[(EU, 0, 9), (US, 0, 1), (US, 1, 4)]),
        ];
        let window = ConsecutiveCuts { preceding_cut: cut(&[]), first_cut_index: 0, cuts };
        assert_eq!(ends(&window, |_| true, false), [(0, EU, 3), (1, US, 4)]);
        assert_eq!(ends(&window, |_| true, true), [(0, EU, 2)]);
        assert_eq!(ends(&window, |partition| partition.0 == 1, true), [(1, US, 1)]);
    }

    #[test]
    fn events_without_a_retained_order_are_a_gap() {
        let window = ConsecutiveCuts {
            preceding_cut: cut(&[(EU, 0, 2)]),
            first_cut_index: 5,
            cuts: vec![cut(&[(EU, 0, 3), (US, 1, 1)])],
        };
        let ranges = next_readable_ranges(&window, &Cursor::start(StreamId(1)), |_| true, false);
        assert_eq!(ranges.into_values().collect::<Vec<_>>(), [ReadableRange::OrderDeletedUpTo(Offset(2))]);
    }
}
