//! Tracks how far an event search has scanned its stream, and decides when the search ends. Performs no I/O.
//!
//! The cursor never moves past the end that the stream had when the search started, or past a match that has not been
//! sent.

use std::time::Duration;

use meridian_filter::EvaluationError;
use meridian_types::{Cursor, Lane, Offset};
use meridian_wire::v1;
use meridian_wire::v1::search_events_response::Response;
use meridian_wire::v1::search_progress::End;

/// How long a search waits for open transactions to end, once it has read all other events.
const OPEN_TRANSACTION_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a search waits without progress for events that its subscription has not delivered. Open transactions use
/// `OPEN_TRANSACTION_TIMEOUT` instead.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The end of the searched partitions when the search started.
pub(crate) struct SearchEndPosition {
    pub cursor: Cursor,
    /// Like `cursor`, but before any open transactions.
    pub stable_cursor: Cursor,
    /// Whether the cursors may lack events, because a shard was unreachable or the node was not ready.
    pub may_omit_events: bool,
}

/// A result of filtering the subscription's responses.
pub(crate) enum ScanUpdate {
    /// The events of one response that match, and those that could not be decoded or evaluated.
    Matches(Lane, v1::Events, Vec<(Offset, EvaluationError)>),
    /// The lane has no further matches before this offset.
    ScannedUpTo(Lane, Offset),
    Gap(Lane, v1::Gap),
}

pub(crate) struct ScanProgress {
    cursor: Cursor,
    end: SearchEndPosition,
    scanned_events: u64,
    total_events_to_scan: u64,
    match_count: usize,
    match_limit: usize,
    undecodable_events: u64,
    first_decode_error: String,
    /// Time spent waiting for events since the cursor last moved.
    stalled_for: Duration,
    pub has_filter: bool,
}

impl ScanProgress {
    pub fn new(start: Cursor, end: SearchEndPosition, match_limit: usize) -> Self {
        let total_events_to_scan =
            end.cursor.lanes().map(|(lane, next)| next.count_since(cursor_offset(&start, lane))).sum();
        Self {
            cursor: start,
            end,
            scanned_events: 0,
            total_events_to_scan,
            match_count: 0,
            match_limit,
            undecodable_events: 0,
            first_decode_error: String::new(),
            stalled_for: Duration::ZERO,
            has_filter: false,
        }
    }

    /// Advances the search's cursor by one scan update, and returns the response to send for it, if any.
    pub fn apply(&mut self, step: ScanUpdate) -> Option<Response> {
        if self.match_count >= self.match_limit {
            return None;
        }
        match step {
            ScanUpdate::Matches(lane, mut matches, undecodable) => {
                let lane_end = cursor_offset(&self.end.cursor, lane);
                matches.events.retain(|event| event.offset < lane_end.0);
                matches.events.truncate(self.match_limit - self.match_count);
                self.match_count += matches.events.len();
                let after_matches = matches.events.last().map(|event| Offset(event.offset + 1));
                // At the limit, the events after the last match are left to the call that continues the search.
                let scan_end =
                    after_matches.filter(|_| self.match_count == self.match_limit).unwrap_or(lane_end);
                for (offset, error) in undecodable.into_iter().filter(|(offset, _)| *offset < scan_end) {
                    if self.undecodable_events == 0 {
                        self.first_decode_error =
                            format!("offset {offset} of partition {}: {error}", lane.partition);
                    }
                    self.undecodable_events += 1;
                }
                self.advance(lane, after_matches?);
                Some(Response::Matches(matches))
            }
            ScanUpdate::ScannedUpTo(lane, next) => {
                self.advance(lane, next);
                None
            }
            ScanUpdate::Gap(lane, mut gap) => {
                gap.next = gap.next.min(cursor_offset(&self.end.cursor, lane).0);
                self.advance(lane, Offset(gap.next));
                (gap.first < gap.next).then_some(Response::Gap(gap))
            }
        }
    }

    fn advance(&mut self, lane: Lane, next: Offset) {
        let (current, next) =
            (cursor_offset(&self.cursor, lane), next.min(cursor_offset(&self.end.cursor, lane)));
        if next > current {
            self.cursor.set(lane.origin, lane.partition, next);
            self.scanned_events =
                (self.scanned_events + next.count_since(current)).min(self.total_events_to_scan);
            self.stalled_for = Duration::ZERO;
        }
    }

    /// Adds to the time spent without progress. The caller excludes time during which a quota throttled the search.
    pub fn add_stall_time(&mut self, time: Duration) {
        self.stalled_for += time;
    }

    /// Returns why the search ends now, or `None` if it continues.
    pub fn end_reason(&self) -> Option<End> {
        if self.cursor.has_reached(&self.end.cursor) {
            return Some(if self.end.may_omit_events { End::Blocked } else { End::Complete });
        }
        if self.match_count >= self.match_limit {
            return Some(End::Limit);
        }
        let waits_for_transaction =
            self.stalled_for >= OPEN_TRANSACTION_TIMEOUT && self.cursor.has_reached(&self.end.stable_cursor);
        (waits_for_transaction || self.stalled_for >= STALL_TIMEOUT).then_some(End::Blocked)
    }

    pub fn to_progress_response(&self, end: End) -> Response {
        Response::Progress(v1::SearchProgress {
            scanned_events: self.scanned_events,
            total_events: self.total_events_to_scan,
            matches: self.match_count as u64,
            cursor: self.cursor.to_bytes().into(),
            end: end.into(),
            stream_id: self.cursor.stream.0,
            undecodable_events: Some(self.undecodable_events),
            first_decode_error: self.first_decode_error.clone(),
            filtered: self.has_filter,
        })
    }
}

fn cursor_offset(cursor: &Cursor, lane: Lane) -> Offset {
    cursor.next(lane.origin, lane.partition)
}

#[cfg(test)]
mod tests {
    use meridian_enforcement::EventPart;
    use meridian_filter::{DecodeError, DecodeFault};
    use meridian_types::{Origin, Partition, RegionId, StreamId};

    use super::*;

    const LANE: Lane =
        Lane { stream: StreamId(1), partition: Partition(0), origin: Origin::first(RegionId(1)) };

    fn cursor_at(offset: u64) -> Cursor {
        let mut cursor = Cursor::start(LANE.stream);
        cursor.set(LANE.origin, LANE.partition, Offset(offset));
        cursor
    }

    /// Returns a scan of the offsets 2 to 9, with an open transaction at offset 8.
    fn scan_with_limit(limit: usize) -> ScanProgress {
        let end =
            SearchEndPosition { cursor: cursor_at(10), stable_cursor: cursor_at(8), may_omit_events: false };
        ScanProgress::new(cursor_at(2), end, limit)
    }

    /// Applies matches at `offsets`, and returns the offsets that are sent.
    fn apply_matches(scan: &mut ScanProgress, offsets: &[u64]) -> Vec<u64> {
        let events = offsets.iter().map(|&offset| v1::StoredEvent { offset, ..Default::default() }).collect();
        match scan.apply(ScanUpdate::Matches(LANE, v1::Events { events, ..Default::default() }, Vec::new())) {
            Some(Response::Matches(matches)) => matches.events.iter().map(|event| event.offset).collect(),
            _ => Vec::new(),
        }
    }

    #[test]
    fn cursor_stops_after_the_last_match_that_was_sent() {
        let mut scan = scan_with_limit(2);
        assert_eq!(apply_matches(&mut scan, &[3, 5, 6]), [3, 5]);
        scan.apply(ScanUpdate::ScannedUpTo(LANE, Offset(10)));
        assert_eq!(
            (scan.end_reason(), scan.scanned_events, scan.total_events_to_scan),
            (Some(End::Limit), 4, 8)
        );
        assert_eq!(scan.cursor, cursor_at(6));
    }

    #[test]
    fn counts_only_the_undecodable_events_before_the_cursor() {
        let error = DecodeError { part: EventPart::Key, fault: DecodeFault::Binary };
        for (limit, expected) in [(1, 1), (100, 2)] {
            let mut scan = scan_with_limit(limit);
            let events = vec![v1::StoredEvent { offset: 5, ..Default::default() }];
            let undecodable = [3, 7, 10].map(|offset| (Offset(offset), error.into())).to_vec();
            scan.apply(ScanUpdate::Matches(LANE, v1::Events { events, ..Default::default() }, undecodable));
            assert_eq!(scan.undecodable_events, expected, "limit {limit}");
            assert!(scan.first_decode_error.starts_with("offset 3 of partition 0: the key is binary"));
        }
    }

    #[test]
    fn ignores_everything_after_the_end() {
        let mut scan = scan_with_limit(100);
        assert_eq!(apply_matches(&mut scan, &[4, 10]), [4]);
        let gap = |first, next| v1::Gap { first, next, ..Default::default() };
        assert_eq!(scan.apply(ScanUpdate::Gap(LANE, gap(5, 12))), Some(Response::Gap(gap(5, 10))));
        assert_eq!(scan.apply(ScanUpdate::Gap(LANE, gap(12, 14))), None);
        scan.apply(ScanUpdate::ScannedUpTo(LANE, Offset(20)));
        assert_eq!((scan.end_reason(), &scan.cursor), (Some(End::Complete), &cursor_at(10)));
        scan.end.may_omit_events = true;
        assert_eq!(scan.end_reason(), Some(End::Blocked));
    }

    #[test]
    fn waits_longer_for_a_shard_than_for_a_transaction() {
        for (position, timeout) in [(7, STALL_TIMEOUT), (8, OPEN_TRANSACTION_TIMEOUT)] {
            let mut scan = scan_with_limit(100);
            scan.add_stall_time(timeout);
            scan.apply(ScanUpdate::ScannedUpTo(LANE, Offset(position)));
            scan.add_stall_time(timeout / 2);
            assert_eq!(scan.end_reason(), None);
            scan.add_stall_time(timeout / 2);
            assert_eq!(scan.end_reason(), Some(End::Blocked));
        }
    }
}
