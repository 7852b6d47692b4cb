//! Keeps a subscription to a home stream in order, by deciding which offsets of each lane it may read next. Performs no
//! I/O.

use meridian_reads::lane_read::LaneBatch;
use meridian_types::home::{SegmentKind, Span, StreamHome};
use meridian_types::{Cursor, Lane, Offset, Partition};

/// Returns the next offset range of a home stream's `lane` that a reader at `cursor` may read. Returns `None` if the
/// reader must first finish earlier segments (runs of one origin's events) in `ordered_partitions`, or if the lane's
/// next event is not yet placed in the stream's order.
pub(crate) fn next_readable_lane_range(
    home: &StreamHome,
    cursor: &Cursor,
    lane: Lane,
    ordered_partitions: impl IntoIterator<Item = Partition>,
) -> Option<Span> {
    let span = home.span_of(lane.partition, lane.origin, cursor.next(lane.origin, lane.partition));
    let span = span.filter(|_| !home.pauses_readers())?;
    let has_reached_span = |partition: Partition| {
        home.unfinished_span(partition, |span| cursor.next(span.origin, partition)).segment_index
            >= span.segment_index
    };
    (span.segment_index == 0 || ordered_partitions.into_iter().all(has_reached_span)).then_some(span)
}

/// Whether `cursor` has read events from an origin that `home` does not list, or past the cut of a planned move. This
/// node has then not yet applied the move that places those events in the stream's order.
///
/// A planned cut counts only if `home` may be stale, because the old home can write transaction markers past it.
pub(crate) fn is_cursor_from_newer_home(home: &StreamHome, cursor: &Cursor, may_be_stale: bool) -> bool {
    cursor.lanes().any(|(lane, next)| {
        let last_segment = home.segments.iter().rfind(|segment| segment.origin == lane.origin);
        lane.origin != home.origin
            && next > home.ordered_end(lane.partition, lane.origin)
            && last_segment.is_none_or(|segment| may_be_stale && segment.kind == SegmentKind::Planned)
    })
}

/// Removes the batches at or after offset `limit` from a read that started at `from`. Returns the end offset to report.
pub(crate) fn truncate_batches_at(
    limit: Offset,
    from: Offset,
    batches: &mut Vec<LaneBatch>,
    lane_end: Offset,
) -> Offset {
    let starts_after_limit = batches.first().is_some_and(|first| first.base_offset >= limit);
    batches.retain(|batch| batch.base_offset < limit);
    if starts_after_limit && from < limit {
        batches.push(LaneBatch::gap_before(limit));
    }
    lane_end.min(limit)
}

/// Finds a lane in which the reader at `cursor` has read past the cut of a forced home move. Returns the lane and the
/// offset of the first event after the cut.
pub(crate) fn first_event_read_past_cut(home: &StreamHome, cursor: &Cursor) -> Option<(Lane, Offset)> {
    let prefix = home.longest_prefix(cursor);
    let ahead = cursor.lanes().map(|(lane, next)| (lane, prefix.next(lane.origin, lane.partition), next));
    // Count a lane only if its extra events are late. A cursor can also be ahead of `prefix` merely because it stops
    // before an earlier home's last transaction markers, which readers never receive.
    let is_cut_off = |lane: Lane, offset| {
        home.span_of(lane.partition, lane.origin, offset).is_none_or(|span| span.is_late)
    };
    ahead
        .filter(|(_, ordered, next)| ordered < next)
        .map(|(lane, ordered, _)| (lane, ordered))
        .find(|(lane, ordered)| is_cut_off(*lane, *ordered))
}

#[cfg(test)]
mod tests {
    use meridian_types::home::Move;
    use meridian_types::{Origin, RegionId, StreamId, Timestamp};

    use super::*;

    const US: Origin = Origin::first(RegionId(1));
    const EU: Origin = Origin::first(RegionId(2));

    fn lane(origin: Origin, partition: u32) -> Lane {
        Lane { stream: StreamId(1), partition: Partition(partition), origin }
    }

    fn us_cursor(offsets: [u64; 2]) -> Cursor {
        let mut cursor = Cursor::start(StreamId(1));
        (0..)
            .zip(offsets)
            .for_each(|(partition, offset)| cursor.set(US, Partition(partition), Offset(offset)));
        cursor
    }

    /// The home moved from us to eu by force, at offset 10 of both partitions.
    fn moved_home() -> StreamHome {
        let mut home = StreamHome::new(US, false);
        home.begin_move(Move { to: EU.region, is_forced: true });
        home.finish_move(EU, &us_cursor([10, 10]), Timestamp(1));
        home
    }

    #[test]
    fn new_home_is_read_after_the_old_one() {
        let readable = |offsets, lane: Lane, ordered: &[u32]| {
            let partitions = ordered.iter().copied().map(Partition);
            next_readable_lane_range(&moved_home(), &us_cursor(offsets), lane, partitions).is_some()
        };
        assert!(readable([9, 0], lane(US, 0), &[0]) && !readable([9, 0], lane(EU, 0), &[0]));
        assert!(!readable([10, 0], lane(US, 0), &[0]) && readable([10, 0], lane(EU, 0), &[0]));
        // Keys can move between the partitions.
        assert!(!readable([10, 0], lane(EU, 0), &[0, 1]) && readable([10, 10], lane(EU, 0), &[0, 1]));
        // A queue needs no order, but still waits for the events past the cut.
        assert!(readable([0, 0], lane(EU, 0), &[]) && !readable([10, 0], lane(US, 0), &[]));
    }

    #[test]
    fn gap_ends_with_its_span() {
        let span = moved_home().span_at(Partition(0), Offset(4));
        let mut batches = vec![LaneBatch::gap_before(Offset(12))];
        assert_eq!(truncate_batches_at(span.lane_end, Offset(4), &mut batches, Offset(15)), Offset(10));
        assert_eq!(batches, [LaneBatch::gap_before(Offset(10))]);
    }

    #[test]
    fn reader_waits_for_a_move_that_it_has_seen_elsewhere() {
        let mut cursor = us_cursor([10, 10]);
        cursor.set(EU, Partition(0), Offset(1));
        assert!(
            is_cursor_from_newer_home(&StreamHome::new(US, false), &cursor, false)
                && !is_cursor_from_newer_home(&moved_home(), &cursor, true)
        );
    }

    #[test]
    fn reader_waits_for_a_move_back_to_an_earlier_home() {
        let (cut, past_cut) = (us_cursor([10, 10]), us_cursor([11, 10]));
        let mut home = StreamHome::new(US, false);
        for (origin, is_node_behind) in [(EU, true), (US, false)] {
            home.begin_move(Move { to: origin.region, is_forced: false });
            home.finish_move(origin, &cut, Timestamp(1));
            assert_eq!(is_cursor_from_newer_home(&home, &past_cut, true), is_node_behind);
            assert!(!is_cursor_from_newer_home(&home, &past_cut, false));
            assert!(!is_cursor_from_newer_home(&home, &cut, true));
        }
        assert!(
            !is_cursor_from_newer_home(&moved_home(), &past_cut, true),
            "late events can follow a forced cut"
        );
    }

    #[test]
    fn reader_waits_while_late_events_are_appended() {
        let mut home = moved_home();
        home.begin_move(Move { to: EU.region, is_forced: false });
        assert_eq!(next_readable_lane_range(&home, &us_cursor([10, 10]), lane(EU, 0), []), None);
    }

    #[test]
    fn finds_a_reader_past_the_cut() {
        assert_eq!(first_event_read_past_cut(&moved_home(), &us_cursor([10, 3])), None);
        let mut before_marker = us_cursor([9, 10]);
        before_marker.set(EU, Partition(0), Offset(3));
        assert_eq!(first_event_read_past_cut(&moved_home(), &before_marker), None);
        assert_eq!(
            first_event_read_past_cut(&moved_home(), &us_cursor([3, 12])),
            Some((lane(US, 1), Offset(10)))
        );
    }
}
