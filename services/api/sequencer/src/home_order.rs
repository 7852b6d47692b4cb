//! Computes the spans and bounds that readers see in a home stream. Performs no I/O.

use std::collections::BTreeMap;
use std::sync::Arc;

use meridian_metadata::catalog::Catalog;
use meridian_types::home::{HOLE_ORIGIN, Span, StreamHome};
use meridian_types::{Offset, Origin, Partition, StreamId};

use crate::ordered_stream::OrderedStream;
use crate::state::DecidedOrder;

/// The start offset, last stable offset and end offset of a lane or a partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OffsetBounds {
    pub start: Offset,
    pub stable: Offset,
    pub end: Offset,
}

/// A home stream's order at one revision of the catalog.
#[derive(Clone)]
pub struct HomeOrder {
    pub home: Arc<StreamHome>,
    quarantined_segments: Vec<usize>,
    /// The cuts that order the frozen segments of a converted stream.
    pub(crate) frozen_cuts: Option<(OrderedStream, DecidedOrder)>,
    /// Set if the stream was once an ordinary stream.
    pub(crate) regional_history: Option<Arc<StreamHome>>,
}

impl HomeOrder {
    /// Returns `None` unless `stream` is a home stream.
    pub(crate) fn new(catalog: &Catalog, stream: StreamId) -> Option<Self> {
        let homes = catalog.homes();
        Some(Self {
            home: homes.get(stream)?.clone(),
            quarantined_segments: homes.quarantined_segments(stream),
            frozen_cuts: None,
            regional_history: homes.regional_history(stream).cloned(),
        })
    }

    pub(crate) fn frozen_cuts(&self) -> Option<(&OrderedStream, &DecidedOrder)> {
        self.frozen_cuts.as_ref().map(|(stream, frozen)| (stream, frozen))
    }

    /// Renumbers a segment's span, so that it ranks after the spans of all frozen cuts.
    pub(crate) fn rank_after_cuts(&self, span: Span) -> Span {
        let last_cut = self.frozen_cuts().and_then(|(_, frozen)| frozen.last_cut_entry.as_ref());
        Span {
            segment_index: span.segment_index + last_cut.map_or(0, |last| last.index as usize + 1),
            ..span
        }
    }

    pub(crate) fn is_quarantined(&self, span: &Span) -> bool {
        self.quarantined_segments.contains(&span.segment_index)
    }

    /// Iterates over the spans that have events. Quarantined spans count as holes, because not every Kafka client can
    /// pass batches without events.
    pub(crate) fn spans(&self, partition: Partition) -> impl Iterator<Item = Span> {
        self.home
            .spans(partition)
            .filter(move |span| span.lane_start < span.lane_end && !self.is_quarantined(span))
    }

    /// Returns the span from which a reader at a stream offset receives its next event.
    pub(crate) fn span_at(&self, partition: Partition, offset: Offset) -> Option<Span> {
        self.spans(partition).find(|span| offset < span.stream_offset(span.lane_end))
    }

    /// Returns the stream offset of a reader's first unread event, or the start of the holes just before that event.
    pub(crate) fn first_unread_offset(
        &self,
        partition: Partition,
        position: impl Fn(&Span) -> Offset,
    ) -> Offset {
        let mut offset = Offset::ZERO;
        for span in self.spans(partition) {
            let next = position(&span);
            if next > span.lane_start {
                offset = span.stream_offset(next);
            }
            if next < span.lane_end {
                break;
            }
        }
        offset
    }

    /// The partition ends at the first event that this region does not have yet. Frozen events count as present,
    /// because they can be read from another region.
    pub(crate) fn bounds(
        &self,
        partition: Partition,
        lanes: &BTreeMap<Origin, OffsetBounds>,
    ) -> OffsetBounds {
        let lane = |span: &Span| {
            let OffsetBounds { start, stable, end } = lanes.get(&span.origin).copied().unwrap_or_default();
            let frozen_end = self.home.frozen_end(partition, span.origin);
            OffsetBounds { start, stable: stable.max(frozen_end), end: end.max(frozen_end) }
        };
        let end = self.first_unread_offset(partition, |span| lane(span).end);
        let mut start = self.first_unread_offset(partition, |span| lane(span).start).min(end);
        if self.frozen_cuts().is_some_and(|(_, frozen)| start < frozen.end_cut.stream_offset(partition)) {
            // The holes of the frozen cuts may follow the first retained event.
            start = Offset(start.0.saturating_sub(self.home.frozen_end(partition, HOLE_ORIGIN).0));
        }
        // Transactions among late events count as aborted, so they do not hold back the stable offset.
        let stable_in = |span: &Span| if span.is_late { lane(span).end } else { lane(span).stable };
        OffsetBounds { start, stable: self.first_unread_offset(partition, stable_in).clamp(start, end), end }
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::home::Move;
    use meridian_types::{Cursor, RegionId, Timestamp};

    use super::*;

    const US: Origin = Origin::first(RegionId(1));
    const EU: Origin = Origin::first(RegionId(2));

    fn bounds(us: [u64; 3], eu: [u64; 3]) -> [u64; 3] {
        bounds_with_quarantine(us, eu, false)
    }

    /// The order is us 0..10, eu 0..5, the late us 10..13, and then eu from 5 on.
    fn moved_order(is_quarantined: bool) -> HomeOrder {
        let mut home = StreamHome::new(US, false);
        for (is_forced, us_end, eu_end) in [(true, 10, 0), (false, 13, 5)] {
            let mut ends = Cursor::start(StreamId(1));
            ends.set(US, Partition(0), Offset(us_end));
            ends.set(EU, Partition(0), Offset(eu_end));
            home.begin_move(Move { to: EU.region, is_forced });
            home.finish_move(EU, &ends, Timestamp(1));
        }
        HomeOrder {
            home: Arc::new(home),
            quarantined_segments: Vec::from_iter(is_quarantined.then_some(2)),
            frozen_cuts: None,
            regional_history: None,
        }
    }

    fn bounds_with_quarantine(us: [u64; 3], eu: [u64; 3], is_quarantined: bool) -> [u64; 3] {
        let to_bounds = |[start, stable, end]: [Offset; 3]| OffsetBounds { start, stable, end };
        let lanes = [(US, to_bounds(us.map(Offset))), (EU, to_bounds(eu.map(Offset)))].into();
        let OffsetBounds { start, stable, end } = moved_order(is_quarantined).bounds(Partition(0), &lanes);
        [start.0, stable.0, end.0]
    }

    #[test]
    fn committed_offset_is_fetched_unchanged() {
        let order = moved_order(false);
        for offset in [0, 9, 10, 11, 500].map(Offset) {
            let stored = order.home.lane_positions(Partition(0), offset);
            assert_eq!(order.first_unread_offset(Partition(0), |span| stored[&span.origin]), offset);
        }
    }

    #[test]
    fn position_past_a_forced_cut_resumes_at_the_cut() {
        let position = |span: &Span| Offset(if span.origin == US { 14 } else { 0 });
        assert_eq!(moved_order(false).first_unread_offset(Partition(0), position), Offset(10));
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
