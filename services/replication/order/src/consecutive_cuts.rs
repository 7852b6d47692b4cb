//! Computes the order of events in each partition of an ordered stream from its cuts, and converts between stream
//! offsets and lane offsets.
//!
//! Between two cuts, the events are ordered by origin, and then by their offset in the lane. A cut's hole precedes them.

use std::sync::Arc;

use meridian_types::home::Span;
use meridian_types::{Offset, Origin, Partition};

use crate::Cut;

/// A range of consecutive cuts of an ordered stream.
#[derive(Clone, Debug)]
pub struct ConsecutiveCuts {
    /// The cut just before `cuts`. The order of the events before this cut is no longer retained.
    pub preceding_cut: Arc<Cut>,
    /// The index of `cuts[0]` among all of the stream's cuts.
    pub first_cut_index: u64,
    pub cuts: Vec<Arc<Cut>>,
}

impl ConsecutiveCuts {
    /// Returns the cut at which this range ends.
    pub fn end_cut(&self) -> &Cut {
        self.cuts.last().unwrap_or(&self.preceding_cut)
    }

    /// Iterates over a partition's events in order, one span per cut and origin. `segment_index` is the cut's index.
    pub fn event_spans(&self, partition: Partition) -> impl Iterator<Item = Span> {
        let previous_cuts = std::iter::once(&self.preceding_cut).chain(&self.cuts);
        let cuts = previous_cuts.zip(&self.cuts).zip(self.first_cut_index as usize..);
        let ranges = cuts.flat_map(move |((previous, cut), index)| {
            cut.offsets_in_partition(partition).map(move |(origin, end)| {
                (index, cut.hole_length(partition), origin, previous.get(origin, partition), end)
            })
        });
        let mut lane_offset_sum =
            self.preceding_cut.stream_offset(partition).0 - self.preceding_cut.hole_length(partition);
        ranges.filter(|(.., start, end)| start < end).map(
            move |(segment_index, hole_length, origin, lane_start, lane_end)| {
                let stream_start = Offset(lane_offset_sum + hole_length);
                lane_offset_sum += lane_end.0 - lane_start.0;
                Span { segment_index, origin, lane_start, lane_end, stream_start, is_late: false }
            },
        )
    }

    /// Iterates over the spans of a partition that a reader has not finished. `position` gives its next offset in a lane.
    pub fn unread_event_spans(
        &self,
        partition: Partition,
        position: impl Fn(Origin) -> Offset,
    ) -> impl Iterator<Item = Span> {
        self.event_spans(partition).filter(move |span| position(span.origin) < span.lane_end)
    }

    /// Returns the stream offset of a reader's next event, or the offset at the last cut if the reader has read every
    /// event before that cut.
    pub fn first_unread_offset(&self, partition: Partition, position: impl Fn(Origin) -> Offset) -> Offset {
        if self.preceding_cut.offsets_in_partition(partition).any(|(origin, end)| position(origin) < end) {
            return Offset(
                self.preceding_cut
                    .offsets_in_partition(partition)
                    .map(|(origin, end)| position(origin).min(end).0)
                    .sum(),
            );
        }
        let span = self.unread_event_spans(partition, &position).next();
        span.map_or_else(
            || self.end_cut().stream_offset(partition),
            |span| span.stream_offset(position(span.origin)),
        )
    }

    /// Returns the next offset in each lane for a reader at `stream_offset`. The lane offsets add up to
    /// `stream_offset`, unless it is past a hole or the last cut.
    pub fn lane_offsets_at(&self, partition: Partition, stream_offset: Offset) -> Cut {
        let (mut positions, mut remaining) = (Cut::default(), stream_offset.0);
        for (origin, end) in self.preceding_cut.offsets_in_partition(partition) {
            positions.advance(origin, partition, Offset(end.0.min(remaining)));
            remaining = remaining.saturating_sub(end.0);
        }
        for span in self.event_spans(partition).take_while(|span| span.stream_start < stream_offset) {
            positions.advance(span.origin, partition, span.lane_offset(stream_offset));
        }
        positions
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::home::{HOLE_LENGTH, HOLE_ORIGIN, StreamHome};
    use meridian_types::{Cursor, RegionId, StreamId, Timestamp};

    use super::*;

    const US: Origin = Origin::first(RegionId(1));
    const EU: Origin = Origin::first(RegionId(2));
    const P0: Partition = Partition(0);

    fn window() -> ConsecutiveCuts {
        let cut = |us, eu| Arc::new([(US, P0, Offset(us)), (EU, P0, Offset(eu))].into_iter().collect());
        ConsecutiveCuts {
            preceding_cut: cut(2, 1),
            first_cut_index: 7,
            cuts: vec![cut(2, 3), cut(2, 3), cut(5, 4)],
        }
    }

    #[test]
    fn events_between_two_cuts_are_ordered_by_origin() {
        let window = window();
        let spans = window
            .event_spans(P0)
            .map(|span| (span.segment_index, span.origin, span.lane_start.0, span.stream_start.0));
        assert_eq!(spans.collect::<Vec<_>>(), [(7, EU, 1, 3), (9, US, 2, 5), (9, EU, 3, 8)]);
        assert_eq!(window.event_spans(Partition(1)).count(), 0);
    }

    /// Returns the cut that orders one more event of eu.
    fn next_cut(previous: &Cut, losses: (u32, u64), lane_eras: u32) -> Cut {
        let mut cut = previous.clone();
        cut.advance(EU, P0, previous.get(EU, P0).plus(1));
        cut.skip_lost_offsets(previous, losses, |_| lane_eras);
        cut
    }

    #[test]
    fn offset_of_a_lost_cut_skips_no_event() {
        let surviving = window().preceding_cut;
        // The second loss takes the hole of the first, and a jump of us to era 1.
        let mut lost = next_cut(&surviving, (0, 1), 1);
        lost.advance(US, P0, Offset(9).advanced_to_era(1));
        let cuts = vec![Arc::new(next_cut(&surviving, (0, 2), 1))];
        let window = ConsecutiveCuts { cuts, ..window() };
        for stale in [Offset(4), lost.stream_offset(P0)] {
            assert_eq!(window.lane_offsets_at(P0, stale), *surviving);
        }
        let first = window.first_unread_offset(P0, |origin| surviving.get(origin, P0));
        assert_eq!(first.plus(1), window.end_cut().stream_offset(P0));
        assert_eq!(window.lane_offsets_at(P0, first.plus(1)).get(EU, P0), Offset(2));
    }

    #[test]
    fn hole_after_the_common_cut_covers_the_offsets_of_both_histories() {
        let mut window = window();
        let (common, old_end) = (window.preceding_cut.clone(), window.end_cut().stream_offset(P0));
        for cut in window.cuts.iter_mut().chain([&mut window.preceding_cut]) {
            Arc::make_mut(cut).skip_lost_offsets(&common, (0, 1), |_| 0);
        }
        assert_eq!(window.preceding_cut, common);
        for stale in [old_end, old_end.plus(1000)] {
            assert_eq!(window.lane_offsets_at(P0, stale), *common);
        }
        let mut next = next_cut(&window.cuts[window.cuts.len() - 1], (0, 1), 0);
        next.skip_lost_offsets(&common, (0, 1), |_| 0);
        assert_eq!(next.stream_offset(P0), window.end_cut().stream_offset(P0).plus(1));
    }

    #[test]
    fn each_loss_adds_one_hole_before_the_next_event() {
        let idle = Partition(1);
        let mut cut = Cut::from_iter([(US, idle, Offset(4))]);
        // The last two steps follow a backup restore, after which the count starts again.
        for (losses, hole_count) in [((0, 0), 0), ((0, 1), 1), ((0, 1), 1), ((1, 0), 1), ((1, 1), 2)] {
            cut = next_cut(&cut, losses, 0);
            assert_eq!((cut.hole_length(P0) / HOLE_LENGTH, cut.hole_length(idle)), (hole_count, 0));
        }
        assert_eq!(cut.event_count(), 9);
    }

    #[test]
    fn converted_stream_continues_after_the_holes() {
        let mut ends = Cursor::start(StreamId(1));
        ends.set(US, P0, Offset(2));
        let mut last_cut = ends.clone();
        last_cut.set(HOLE_ORIGIN, P0, Offset(HOLE_LENGTH));
        let home = StreamHome::new(US, true).to_home_stream(&[US].into(), &last_cut, &ends, Timestamp(1));
        assert_eq!(home.stream_offset(P0, US, Offset(2)), Some(Offset(HOLE_LENGTH + 2)));
        assert_eq!(home.start_after_trim(P0, |origin| ends.next(origin, P0)), Offset(HOLE_LENGTH + 2));
    }

    #[test]
    fn every_stream_offset_converts_to_positions_and_back() {
        let window = window();
        for offset in (0..=9).map(Offset) {
            let positions = window.lane_offsets_at(P0, offset);
            assert_eq!(positions.stream_offset(P0), offset);
            assert_eq!(window.first_unread_offset(P0, |origin| positions.get(origin, P0)), offset);
        }
    }

    #[test]
    fn reader_that_is_ahead_in_one_lane_continues_at_its_first_unread_event() {
        let position = |origin| Offset(if origin == US { 99 } else { 3 });
        assert_eq!(window().first_unread_offset(P0, position), Offset(8));
    }
}
