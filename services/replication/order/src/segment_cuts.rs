//! Expresses a home stream's segments as cuts, so that it can continue as an ordered stream with the same offsets.

use meridian_types::home::{HOLE_ORIGIN, Segment, StreamHome};
use meridian_types::{Cursor, Offset, Origin, Partition};

use crate::Cut;

fn lane_ends(segment: &Segment) -> Vec<(Origin, Partition, Offset)> {
    segment.ends.iter().zip(0..).map(|(end, number)| (segment.origin, Partition(number), *end)).collect()
}

/// Returns one cut for each segment, and a last one that ends the home's lanes at `ends`.
///
/// Holes, empty segments and frozen segments get a cut too, which repeats the previous one. A segment's index thus
/// becomes its cut's index, and the ranks that readers hold stay valid.
pub fn segments_as_cuts(home: &StreamHome, ends: &Cursor) -> Vec<Cut> {
    let mut cut: Cut = home.frozen_segments().flat_map(lane_ends).collect();
    let home_ends: Vec<_> = ends
        .lanes()
        .filter(|(lane, _)| lane.origin == home.origin)
        .map(|(lane, end)| (lane.origin, lane.partition, end))
        .collect();
    let (mut cuts, mut holes) = (Vec::new(), Cut::default());
    for lanes in home.segments.iter().map(lane_ends).chain([home_ends]) {
        for (origin, partition, end) in lanes {
            let hole_length = holes.hole_length(partition);
            if origin == HOLE_ORIGIN {
                holes.advance(HOLE_ORIGIN, partition, end.plus(hole_length));
            } else if cut.get(origin, partition) < end {
                // No partition ends with a hole, so a cut takes one only with the events that follow it.
                cut.advance(origin, partition, end);
                cut.advance(HOLE_ORIGIN, partition, Offset(hole_length));
            }
        }
        cuts.push(cut.clone());
    }
    cuts
}

/// Adds the holes with which partitions of `former_home` ended, where `cut` orders the first events after them. They are
/// added to `previous` too, because later holes are measured from it.
pub fn add_trailing_holes(former_home: &StreamHome, previous: &mut Cut, cut: &mut Cut) {
    let advanced: Vec<_> = cut
        .lane_offsets()
        .filter(|&(origin, partition, end)| previous.get(origin, partition) < end)
        .collect();
    for (_, partition, _) in advanced {
        let length = Offset(former_home.hole_length(partition));
        previous.advance(HOLE_ORIGIN, partition, length);
        cut.advance(HOLE_ORIGIN, partition, length);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::Arc;

    use meridian_types::home::{HOLE_LENGTH, Move, Span};
    use meridian_types::{RegionId, StreamId, Timestamp};

    use super::*;
    use crate::ConsecutiveCuts;

    const ORIGINS: [Origin; 3] =
        [Origin::first(RegionId(1)), Origin::first(RegionId(2)), Origin::first(RegionId(3))];
    const PARTITIONS: [Partition; 2] = [Partition(0), Partition(1)];

    fn draw(state: &mut u64, bound: u64) -> u64 {
        *state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (*state >> 33) % bound
    }

    fn publish(state: &mut u64, ends: &mut Cursor, origin: Origin) {
        for partition in PARTITIONS {
            ends.set(origin, partition, ends.next(origin, partition).plus(draw(state, 3)));
        }
    }

    fn move_home(home: &mut StreamHome, to: Origin, is_forced: bool, ends: &Cursor) {
        home.begin_move(Move { to: to.region, is_forced });
        home.finish_move(to, ends, Timestamp(1));
        home.add_hole_after_cut(2);
    }

    #[test]
    fn events_keep_their_offsets_and_ranks_through_repeated_conversions() {
        for seed in 0..300 {
            let (mut state, mut home) = (seed, StreamHome::new(ORIGINS[0], false));
            let (mut ends, mut last_cut) = (Cursor::start(StreamId(1)), Cut::default());
            for _ in 0..3 {
                for _ in 0..draw(&mut state, 4) {
                    publish(&mut state, &mut ends, home.origin);
                    move_home(
                        &mut home,
                        ORIGINS[draw(&mut state, 3) as usize],
                        draw(&mut state, 2) == 0,
                        &ends,
                    );
                }
                publish(&mut state, &mut ends, home.origin);
                let cuts = segments_as_cuts(&home, &ends).into_iter().map(Arc::new).collect();
                let window = ConsecutiveCuts { preceding_cut: Arc::new(last_cut), first_cut_index: 0, cuts };
                for partition in PARTITIONS {
                    let end_of = |span: &Span| ends.next(span.origin, partition);
                    let expected: Vec<Span> = home
                        .spans(partition)
                        .map(|span| Span { lane_end: span.lane_end.min(end_of(&span)), ..span })
                        .filter(|span| {
                            span.segment_index >= home.frozen_segments().count()
                                && span.lane_start < span.lane_end
                        })
                        .collect();
                    assert_eq!(Vec::from_iter(window.event_spans(partition)), expected, "seed {seed}");
                    let end = window.end_cut().stream_offset(partition);
                    assert_eq!(end, home.first_unread_offset(partition, end_of), "seed {seed}");
                }
                last_cut = window.end_cut().clone();
                for origin in ORIGINS {
                    publish(&mut state, &mut ends, origin);
                }
                ends.lanes().for_each(|(lane, end)| last_cut.advance(lane.origin, lane.partition, end));
                let mut frozen = ends.clone();
                for partition in PARTITIONS {
                    frozen.set(HOLE_ORIGIN, partition, Offset(last_cut.hole_length(partition)));
                }
                home = home.to_home_stream(&BTreeSet::from(ORIGINS), &frozen, &ends, Timestamp(1));
            }
        }
    }

    #[test]
    fn trailing_hole_precedes_the_next_event_of_its_partition() {
        let ([us, eu, _], mut ends) = (ORIGINS, Cursor::start(StreamId(1)));
        let mut home = StreamHome::new(us, false);
        ends.set(us, PARTITIONS[0], Offset(5));
        move_home(&mut home, eu, true, &ends);
        let mut previous = segments_as_cuts(&home, &ends).pop().unwrap();
        assert_eq!(previous.stream_offset(PARTITIONS[0]), Offset(5));
        let mut cut = previous.clone();
        cut.advance(eu, PARTITIONS[0], Offset(1));
        add_trailing_holes(&home, &mut previous, &mut cut);
        assert_eq!(PARTITIONS.map(|partition| cut.stream_offset(partition).0), [HOLE_LENGTH + 6, 0]);
    }

    #[test]
    fn hole_that_spans_an_era_does_not_hide_a_later_loss_of_cuts() {
        let (us, partition, length) = (ORIGINS[0], PARTITIONS[0], HOLE_LENGTH + Offset::ERA_LENGTH - 5);
        let previous = Cut::from_iter([(us, partition, Offset(5)), (HOLE_ORIGIN, partition, Offset(length))]);
        let mut cut = previous.clone();
        cut.advance(us, partition, Offset(6));
        cut.skip_lost_offsets(&previous, (0, 1), |_| 0);
        assert_eq!(cut.hole_length(partition), 2 * HOLE_LENGTH + Offset::ERA_LENGTH + 1);
    }
}
