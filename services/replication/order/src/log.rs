//! Locates the cuts of an ordered stream. Each home writes cuts to its own order lane. This module numbers the cuts
//! consecutively across all homes, and maps each number to a lane offset.
//!
//! Each segment in the catalog's `StreamHome` is a range of one order lane. A segment marked as late holds the votes
//! that a region wrote before it became the home. Votes are not cuts, so they are not numbered.

use meridian_types::home::{Span, StreamHome};
use meridian_types::{Offset, Origin, Partition};

/// The partition number under which the catalog's `StreamHome` records offsets in order lanes.
pub(crate) const ORDER_LANE_PARTITION: Partition = Partition(0);

/// Iterates over the terms, one span each. A span's stream offsets are cut indexes, counted across all terms. The last
/// span is the current term.
fn term_spans(home: &StreamHome) -> impl Iterator<Item = Span> {
    let mut vote_count = 0;
    home.spans(ORDER_LANE_PARTITION).filter_map(move |span| {
        if span.is_late {
            vote_count += span.lane_end.0 - span.lane_start.0;
            return None;
        }
        Some(Span { stream_start: Offset(span.stream_start.0 - vote_count), ..span })
    })
}

/// Returns the number of cuts before an offset in the current home's order lane.
pub(crate) fn cut_count_before_offset(home: &StreamHome, offset: Offset) -> u64 {
    term_spans(home).last().map_or(0, |term| term.stream_offset(offset).0)
}

/// Returns the number of cuts in the finished terms.
pub fn cut_count_in_finished_terms(home: &StreamHome) -> u64 {
    cut_count_before_offset(home, Offset::ZERO)
}

/// Returns the span of the term that contains cut number `index`. The span's stream offsets are cut indexes, counted
/// across all terms.
pub fn term_containing_cut(home: &StreamHome, index: u64) -> Span {
    let contains_index = |term: &Span| index < term.stream_offset(term.lane_end).0;
    term_spans(home).find(contains_index).expect("the current term has no end")
}

/// Returns the index of the first cut that `origin` wrote at or after an offset in its order lane.
pub fn index_of_next_cut(home: &StreamHome, origin: Origin, offset: Offset) -> Option<u64> {
    let has_later_cuts = |term: &Span| term.origin == origin && offset.max(term.lane_start) < term.lane_end;
    term_spans(home).find(has_later_cuts).map(|term| term.stream_offset(offset).0)
}

/// Returns the index after the last cut that precedes `end_of` its origin's order lane, or 0 if there is none.
pub fn index_after_prefixes(home: &StreamHome, end_of: impl Fn(Origin) -> Offset) -> u64 {
    let terms = term_spans(home).filter(|term| term.lane_start < end_of(term.origin).min(term.lane_end));
    terms.last().map_or(0, |term| term.stream_offset(end_of(term.origin)).0)
}

/// Finds the first cut that `origin` wrote with an index of at least `index`, and returns its offset in that origin's
/// order lane.
pub fn lane_offset_of_next_cut(home: &StreamHome, origin: Origin, index: u64) -> Option<Offset> {
    let has_later_cuts =
        |term: &Span| term.origin == origin && term.lane_offset(Offset(index)) < term.lane_end;
    term_spans(home).find(has_later_cuts).map(|term| term.lane_offset(Offset(index)))
}

#[cfg(test)]
mod tests {
    use meridian_types::home::Move;
    use meridian_types::{Cursor, RegionId, StreamId, Timestamp};

    use super::*;

    const US: Origin = Origin::first(RegionId(1));
    const EU: Origin = Origin::first(RegionId(2));

    #[test]
    fn log_skips_votes_and_cuts_that_a_move_discarded() {
        let mut home = StreamHome::new(US, true);
        for (to, us_end, eu_end) in [(EU, 3, 5), (US, 9, 7)] {
            let mut ends = Cursor::start(StreamId(1));
            ends.set(US, ORDER_LANE_PARTITION, Offset(us_end));
            ends.set(EU, ORDER_LANE_PARTITION, Offset(eu_end));
            home.begin_move(Move { to: to.region, is_forced: true });
            home.finish_move(to, &ends, Timestamp(1));
        }
        let locate = |index| {
            (
                term_containing_cut(&home, index).origin,
                term_containing_cut(&home, index).lane_offset(Offset(index)).0,
            )
        };
        assert_eq!([0, 2, 3, 4, 5, 6].map(locate), [(US, 0), (US, 2), (EU, 5), (EU, 6), (US, 9), (US, 10)]);
        assert_eq!((cut_count_in_finished_terms(&home), cut_count_before_offset(&home, Offset(11))), (5, 7));
        assert_eq!(
            [1, 3].map(|index| lane_offset_of_next_cut(&home, US, index)),
            [Some(Offset(1)), Some(Offset(9))]
        );
        assert_eq!([0, 5].map(|index| lane_offset_of_next_cut(&home, EU, index)), [Some(Offset(5)), None]);
        let after =
            |(us, eu)| index_after_prefixes(&home, |origin| Offset(if origin == US { us } else { eu }));
        assert_eq!([(0, 5), (2, 5), (9, 6), (10, 0)].map(after), [0, 2, 4, 6]);
    }
}
