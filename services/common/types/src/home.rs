//! Defines the order of events in a home stream, across moves of its home (docs/internals/home-streams.md).
//!
//! Each region that has been the home wrote to its own lanes. A partition's events are the *segments* of those lanes in
//! the order in which the catalog recorded them, followed by the rest of the current home's lane. An event's *stream
//! offset* is the number of events before it in that order, plus the *holes* before it: offsets that stay unused after
//! a forced move. Segments are only ever appended, and those of one lane cover it without gaps.
//!
//! An ordered stream has a home too, but its segments list order records instead of events
//! (docs/internals/ordered-streams.md).

use std::collections::{BTreeMap, BTreeSet};

use crate::{Cursor, Incarnation, Offset, Origin, Partition, RegionId, Timestamp};

/// The header that marks a late event. Its value is the name of the region that stored the event.
pub const LATE_HEADER: &str = "meridian-late";

/// The partition of an ordered stream in which each region writes its order records. Clients never see it.
pub const ORDER_PARTITION: Partition = Partition(crate::limits::PARTITIONS);

/// The number of stream offsets in a hole. It exceeds the events that a replaced home can plausibly write to one
/// partition, yet a hole in every term still leaves offsets below 2^53, which JavaScript numbers represent exactly.
pub const HOLE_LENGTH: u64 = 100_000_000_000;

/// The placeholder origin under which segments and cuts store the lengths of holes. It sorts after all real origins.
pub const HOLE_ORIGIN: Origin = Origin::first(PLACEHOLDER_ORIGIN_REGION);

/// The term of the *frozen* segments, with which a converted ordered stream starts. They hold the events before its last
/// cut, one segment per origin. The cuts interleave these events, so their spans do not give their stream offsets.
const FROZEN_TERM: u16 = 0;

/// The lowest term of *regional* segments, with which a converted ordinary stream starts. Any other stream's first segment
/// has a lower term, so the term identifies them, also in a backup.
const MIN_REGIONAL_TERM: u16 = 2;

/// The end of the current home's span, which is still growing.
const OPEN_SPAN_END_OFFSET: Offset = Offset(u64::MAX);
/// The region id of the placeholder origin, [`StreamHome::view_origin`]. No real region has an id this high.
const PLACEHOLDER_ORIGIN_REGION: RegionId = RegionId(u16::MAX);

/// The current home of a stream, and the segments of its earlier homes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamHome {
    /// The origin that appends the stream's new events.
    pub origin: Origin,
    /// Starts at 1, and increases with each finished move.
    pub term: u16,
    /// Increases when a move begins or ends.
    pub revision: u64,
    /// Whether the home is moved automatically when a majority can no longer reach it.
    pub automatic_failover: bool,
    /// The move in progress, during which no region accepts events.
    pub pending_move: Option<Move>,
    /// The finished segments, in order, including [holes](Segment::is_hole).
    pub segments: Vec<Segment>,
    /// The voters of an ordered stream, a majority of which decides the order. Empty for a home stream.
    pub voters: BTreeSet<Origin>,
}

/// A move of a stream's home to another region. If the target is already the home, the move only appends late events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Move {
    /// The new home.
    pub to: RegionId,
    /// Whether the move is forced, and so does not wait for the old home.
    pub is_forced: bool,
}

/// How a segment ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SegmentKind {
    /// The home stopped writing, and the next home had all its events.
    Planned,
    /// The home was replaced by force, so its lanes may continue past the segment.
    Forced,
    /// The segment holds late events: those that an earlier home wrote beyond the cut of a forced move.
    Late,
}

/// A finished part of a home stream's order: a range of offsets in each lane of one origin. The ranges start where that
/// origin's previous segment ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Segment {
    /// The origin that wrote the events.
    pub origin: Origin,
    /// The term that ended with this segment.
    pub term: u16,
    /// How the segment ended.
    pub kind: SegmentKind,
    /// The lane offset at which the segment ends, by partition. Omitted partitions end at 0.
    pub ends: Vec<Offset>,
    /// When the segment ended, by the proposer's clock. Informational only.
    pub ended_at: Timestamp,
}

impl Segment {
    /// Whether the segment is a hole, which takes up stream offsets but has no events. A hole has a placeholder origin,
    /// and `ends` is its length in each partition. Its kind is [`SegmentKind::Late`], because it does not end a term.
    pub fn is_hole(&self) -> bool {
        StreamHome::is_view_origin(self.origin)
    }

    fn end_offset(&self, partition: Partition) -> Offset {
        self.ends.get(partition.0 as usize).copied().unwrap_or_default()
    }
}

/// The range of one lane that belongs to a segment or to the current home, with its position in the stream's order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    /// The index of the span's segment. For the current home's span, this equals the number of segments.
    pub segment_index: usize,
    /// The origin of the lane.
    pub origin: Origin,
    /// The lane offset of the span's first event.
    pub lane_start: Offset,
    /// The lane offset after the span's last event. `u64::MAX` for the current home's span.
    pub lane_end: Offset,
    /// The stream offset of `lane_start`.
    pub stream_start: Offset,
    /// Whether the span holds late events.
    pub is_late: bool,
}

impl Span {
    /// Converts a lane offset to a stream offset. An offset outside the span maps to the span's nearer end.
    pub fn stream_offset(&self, lane_offset: Offset) -> Offset {
        let distance = lane_offset.clamp(self.lane_start, self.lane_end).0 - self.lane_start.0;
        Offset(self.stream_start.0.saturating_add(distance))
    }

    /// Converts a stream offset to a lane offset. An offset outside the span maps to the span's nearer end.
    pub fn lane_offset(&self, stream_offset: Offset) -> Offset {
        let distance = stream_offset.0.saturating_sub(self.stream_start.0);
        Offset(self.lane_start.0.saturating_add(distance)).min(self.lane_end)
    }
}

impl StreamHome {
    /// The [`StreamHome::view_origin`] of every ordered stream. It does not encode the term, because moving the home
    /// never changes an ordered stream's offsets.
    pub const ORDERED_VIEW_ORIGIN: Origin = Origin::first(PLACEHOLDER_ORIGIN_REGION);

    /// Creates the home of a new stream.
    pub const fn new(origin: Origin, automatic_failover: bool) -> Self {
        Self {
            origin,
            term: 1,
            revision: 0,
            automatic_failover,
            pending_move: None,
            segments: Vec::new(),
            voters: BTreeSet::new(),
        }
    }

    /// Returns the home with which this ordered stream continues as a home stream. The frozen segments end at `last_cut`.
    /// Term 1 follows, with the events that each of `origins` stored between there and `ends`.
    #[must_use]
    pub fn to_home_stream(
        &self,
        origins: &BTreeSet<Origin>,
        last_cut: &Cursor,
        ends: &Cursor,
        now: Timestamp,
    ) -> Self {
        let mut home = Self { term: FROZEN_TERM, revision: self.revision, ..Self::new(self.origin, true) };
        if last_cut.lanes().any(|(lane, _)| lane.origin == HOLE_ORIGIN) {
            // The cuts' holes come first, so that the last frozen span ends at the last cut's stream offset.
            home.append_segment(HOLE_ORIGIN, SegmentKind::Late, last_cut, now);
        }
        for (cursor, mut writers) in [(last_cut, BTreeSet::new()), (ends, origins.clone())] {
            writers.extend(last_cut.lanes().chain(cursor.lanes()).map(|(lane, _)| lane.origin));
            writers.remove(&HOLE_ORIGIN);
            for origin in writers {
                home.append_segment(origin, SegmentKind::Planned, cursor, now);
            }
            home.term += 1;
        }
        home
    }

    /// Returns the home with which an ordinary stream continues. Each of `origins` gets a regional segment up to `ends`.
    /// The home's region comes first, and a region's incarnations stay in order.
    pub fn from_ordinary_stream(
        origin: Origin,
        mut origins: Vec<Origin>,
        ends: &Cursor,
        now: Timestamp,
    ) -> Self {
        origins.sort_by_key(|other| (other.region != origin.region, other.region, other.incarnation));
        // The term replaces the incarnation as Kafka's leader epoch, which must increase in every region.
        let term = origins.iter().map(|other| other.incarnation.0).fold(MIN_REGIONAL_TERM, u16::max);
        let mut home = Self { term, ..Self::new(origin, false) };
        for other in origins {
            home.append_segment(other, SegmentKind::Planned, ends, now);
        }
        home.term = term.saturating_add(1);
        home
    }

    /// Iterates over the segments with the events that the regions wrote independently, while the stream was ordinary.
    pub fn regional_segments(&self) -> impl Iterator<Item = &Segment> {
        let term = self.segments.first().map(|first| first.term).filter(|term| *term >= MIN_REGIONAL_TERM);
        self.segments
            .iter()
            .take_while(move |segment| Some(segment.term) == term)
            .filter(|segment| !segment.is_hole())
    }

    /// Returns the lane offset at which the origin's regional segment ends, or 0 if it has none.
    pub fn regional_end(&self, partition: Partition, origin: Origin) -> Offset {
        let segments = self.regional_segments().filter(|segment| segment.origin == origin);
        segments.map(|segment| segment.end_offset(partition)).max().unwrap_or_default()
    }

    /// Whether a lane has regional events whose stream offsets differ from their lane offsets.
    pub fn is_renumbered(&self, partition: Partition, origin: Origin) -> bool {
        self.regional_end(partition, origin) > Offset::ZERO
            && self.stream_offset(partition, origin, Offset::ZERO) != Some(Offset::ZERO)
    }

    /// Iterates over the segments whose events are ordered by the cuts of a converted ordered stream.
    pub fn frozen_segments(&self) -> impl Iterator<Item = &Segment> {
        self.segments.iter().take_while(|segment| segment.term == FROZEN_TERM)
    }

    /// Returns the lane offset at which the origin's frozen segment ends, or 0 if it has none.
    pub fn frozen_end(&self, partition: Partition, origin: Origin) -> Offset {
        let segment = self.frozen_segments().find(|segment| segment.origin == origin);
        segment.map_or(Offset::ZERO, |segment| segment.end_offset(partition))
    }

    /// Whether this is the home of an ordered stream, which every region writes.
    pub fn is_ordered(&self) -> bool {
        !self.voters.is_empty()
    }

    /// Returns the placeholder origin that a request uses to address events by stream offset instead of lane offset.
    /// Its incarnation is the current term, so that a request from an earlier term can be recognised.
    pub const fn view_origin(&self) -> Origin {
        Origin { region: PLACEHOLDER_ORIGIN_REGION, incarnation: Incarnation(self.term) }
    }

    /// Whether `origin` is the [`StreamHome::view_origin`] of any term.
    pub fn is_view_origin(origin: Origin) -> bool {
        origin.region == PLACEHOLDER_ORIGIN_REGION
    }

    /// Whether `origin` may append events now.
    pub fn accepts_events_from(&self, origin: Origin) -> bool {
        self.origin == origin && self.pending_move.is_none()
    }

    /// Whether readers must wait until the move in progress ends. They could otherwise read past the cut of a forced
    /// move, or receive the home's new events before the late events that precede them.
    pub fn pauses_readers(&self) -> bool {
        self.pending_move
            .is_some_and(|pending_move| pending_move.is_forced || pending_move.to == self.origin.region)
    }

    /// Returns the origins whose lanes are part of the order.
    pub fn origins(&self) -> BTreeSet<Origin> {
        let segments = self.segments.iter().filter(|segment| !segment.is_hole());
        segments.map(|segment| segment.origin).chain([self.origin]).collect()
    }

    /// Returns the total length of a partition's holes.
    pub fn hole_length(&self, partition: Partition) -> u64 {
        self.segments
            .iter()
            .filter(|segment| segment.is_hole())
            .map(|hole| hole.end_offset(partition).0)
            .sum()
    }

    /// Whether the last move to another origin was forced.
    pub fn was_moved_by_force(&self) -> bool {
        let is_earlier_home =
            |segment: &&Segment| segment.kind != SegmentKind::Late && segment.origin != self.origin;
        self.segments.iter().rfind(is_earlier_home).is_some_and(|segment| segment.kind == SegmentKind::Forced)
    }

    /// Iterates over a partition's spans in order, including empty ones. The last span is the current home's. A hole
    /// has no span.
    pub fn spans(&self, partition: Partition) -> impl Iterator<Item = Span> {
        let finished = self.segments.iter().map(move |segment| {
            (segment.origin, segment.end_offset(partition), segment.kind == SegmentKind::Late)
        });
        let (mut lane_ends, mut next_stream_start) = (BTreeMap::new(), Offset::ZERO);
        finished.chain([(self.origin, OPEN_SPAN_END_OFFSET, false)]).enumerate().filter_map(
            move |(segment_index, (origin, lane_end, is_late))| {
                if Self::is_view_origin(origin) {
                    next_stream_start = next_stream_start.plus(lane_end.0);
                    return None;
                }
                let lane_start = lane_ends.get(&origin).copied().unwrap_or_default();
                let lane_end = lane_end.max(lane_start);
                let stream_start = next_stream_start;
                let span = Span { segment_index, origin, lane_start, lane_end, stream_start, is_late };
                if lane_end != OPEN_SPAN_END_OFFSET {
                    lane_ends.insert(origin, lane_end);
                    next_stream_start = span.stream_offset(lane_end);
                }
                Some(span)
            },
        )
    }

    fn find_span_or_last(&self, partition: Partition, is_match: impl Fn(&Span) -> bool) -> Span {
        let mut spans = self.spans(partition);
        spans
            .find(|span| span.lane_end == OPEN_SPAN_END_OFFSET || is_match(span))
            .expect("the last span is open")
    }

    /// Returns the span that contains a stream offset, or that follows it if the offset is in a hole.
    pub fn span_at(&self, partition: Partition, stream_offset: Offset) -> Span {
        self.find_span_or_last(partition, |span| {
            span.lane_start < span.lane_end && stream_offset < span.stream_offset(span.lane_end)
        })
    }

    /// Returns the span that contains the event at `lane_offset`, or `None` if the event has no stream offset yet.
    pub fn span_of(&self, partition: Partition, origin: Origin, lane_offset: Offset) -> Option<Span> {
        self.spans(partition).find(|span| span.origin == origin && lane_offset < span.lane_end)
    }

    /// Returns an event's stream offset, or `None` if the event is frozen or has no place in the stream's order yet.
    pub fn stream_offset(&self, partition: Partition, origin: Origin, lane_offset: Offset) -> Option<Offset> {
        self.span_of(partition, origin, lane_offset)
            .filter(|_| lane_offset >= self.frozen_end(partition, origin))
            .map(|span| span.stream_offset(lane_offset))
    }

    /// Returns the first span that a reader has not finished. `position` gives the reader's next offset in a span's
    /// lane.
    pub fn unfinished_span(&self, partition: Partition, position: impl Fn(&Span) -> Offset) -> Span {
        self.find_span_or_last(partition, |span| {
            span.lane_start < span.lane_end && position(span) < span.lane_end
        })
    }

    /// Returns the stream offset at which a reader continues: that of its first unread event, or the start of the holes
    /// just before that event. `position` gives the reader's next offset in a span's lane.
    pub fn first_unread_offset(&self, partition: Partition, position: impl Fn(&Span) -> Offset) -> Offset {
        let span = self.unfinished_span(partition, &position);
        self.offset_before_holes(partition, span.stream_offset(position(&span)))
    }

    /// Returns a partition's start offset, given each lane's start. While frozen events remain, this is a lower bound:
    /// a trim need not be a prefix of their order, so only a lane's own deleted events are sure to precede its start.
    pub fn start_after_trim(&self, partition: Partition, start: impl Fn(Origin) -> Offset) -> Offset {
        self.frozen_segments()
            .filter(|segment| !segment.is_hole() && start(segment.origin) < segment.end_offset(partition))
            .map(|segment| start(segment.origin))
            .min()
            .unwrap_or_else(|| self.first_unread_offset(partition, |span| start(span.origin)))
    }

    /// Returns the lowest stream offset from which a reader receives the same events as from `stream_offset`.
    ///
    /// Positions are reported in this form. A partition therefore never ends with a hole, which a Kafka consumer that
    /// reads up to the end offset could not cross.
    pub fn offset_before_holes(&self, partition: Partition, stream_offset: Offset) -> Offset {
        self.spans(partition)
            .take_while(|span| span.stream_start < stream_offset)
            .filter(|span| span.lane_start < span.lane_end)
            .last()
            .map_or(Offset::ZERO, |span| span.stream_offset(span.lane_end).min(stream_offset))
    }

    /// Returns the next offset in each lane for a reader that is at a stream offset.
    pub fn lane_positions(&self, partition: Partition, stream_offset: Offset) -> BTreeMap<Origin, Offset> {
        let mut positions = BTreeMap::new();
        for span in self.spans(partition) {
            let position = positions.entry(span.origin).or_default();
            if span.stream_start <= stream_offset {
                *position = span.lane_offset(stream_offset);
            }
        }
        positions
    }

    /// Returns `cursor` reduced to the longest prefix that it covers of each partition's stream order. A lane that was
    /// read beyond that prefix is moved back, but not into a frozen or regional segment.
    #[must_use]
    pub fn longest_prefix(&self, cursor: &Cursor) -> Cursor {
        let mut prefix = Cursor::start(cursor.stream);
        for partition in cursor.lanes().map(|(lane, _)| lane.partition).collect::<BTreeSet<_>>() {
            let stream_offset =
                self.first_unread_offset(partition, |span| cursor.next(span.origin, partition));
            for (origin, position) in self.lane_positions(partition, stream_offset) {
                let converted_end =
                    self.frozen_end(partition, origin).max(self.regional_end(partition, origin));
                prefix.set(
                    origin,
                    partition,
                    position.max(cursor.next(origin, partition).min(converted_end)),
                );
            }
        }
        prefix
    }

    /// Returns the stream offset at which the home of `term` was replaced, or `None` if the term has not ended.
    pub fn end_of_term(&self, partition: Partition, term: u16) -> Option<Offset> {
        let index = self.segments.iter().position(|segment| segment.term >= term && term != FROZEN_TERM)?;
        self.spans(partition)
            .find(|span| span.segment_index == index)
            .map(|span| span.stream_offset(span.lane_end))
    }

    /// Returns the lane offset at which the origin's last finished segment ends, or 0 if the origin has no segment.
    pub fn ordered_end(&self, partition: Partition, origin: Origin) -> Offset {
        let last_segment = self.segments.iter().rfind(|segment| segment.origin == origin);
        last_segment.map_or(Offset::ZERO, |segment| segment.end_offset(partition))
    }

    /// Returns the number of offsets in each [`Segment`] of the stream's order, summed over all partitions. A hole
    /// counts as 0.
    pub fn segment_lengths(&self) -> impl Iterator<Item = u64> {
        let mut totals: BTreeMap<Origin, u64> = BTreeMap::new();
        self.segments.iter().map(move |segment| {
            let total: u64 = if segment.is_hole() {
                0
            } else {
                segment.ends.iter().map(|end| end.count_since(Offset::ZERO)).sum()
            };
            total.saturating_sub(totals.insert(segment.origin, total).unwrap_or(0))
        })
    }

    /// Whether later moves can give `offset` to another lane's event only after the home's lane, which ends at stream
    /// offset `end`, has reported a move fence. An empty lane reports none, and late events need not follow a hole.
    pub fn needs_fence_to_reach(&self, partition: Partition, end: Offset, offset: Offset) -> bool {
        let start = self.find_span_or_last(partition, |_| false).stream_start;
        self.pending_move.is_none()
            && (self.segments.is_empty() || self.segments.iter().any(Segment::is_hole))
            && start < end
            && offset < start.plus(HOLE_LENGTH)
    }

    /// Starts a move, or replaces the one in progress.
    pub fn begin_move(&mut self, pending_move: Move) {
        self.pending_move = Some(pending_move);
        self.revision += 1;
    }

    /// Abandons the move in progress, so that the current home continues.
    pub fn cancel_move(&mut self) {
        self.pending_move = None;
        self.revision += 1;
    }

    /// Finishes the move in progress. The old home's segment ends at the lane offsets in `ends`. If `ends` also covers
    /// events of other origins that are in no segment yet, those events are appended as late segments.
    pub fn finish_move(&mut self, new_home: Origin, ends: &Cursor, now: Timestamp) {
        let Some(pending_move) = self.pending_move.take() else { return };
        let kind = if pending_move.is_forced { SegmentKind::Forced } else { SegmentKind::Planned };
        self.append_segment(self.origin, kind, ends, now);
        let has_late_events =
            |(lane, end): &(crate::Lane, Offset)| *end > self.ordered_end(lane.partition, lane.origin);
        let late_origins: BTreeSet<Origin> =
            ends.lanes().filter(has_late_events).map(|(lane, _)| lane.origin).collect();
        for origin in late_origins {
            self.append_segment(origin, SegmentKind::Late, ends, now);
        }
        self.origin = new_home;
        self.term += 1;
        self.revision += 1;
    }

    /// Adds a hole after the cut of the move that has just finished, in the partitions that need one. Call this once,
    /// after [`StreamHome::finish_move`].
    ///
    /// A node that does not know of the move keeps numbering the old home's events past the cut. If those offsets were
    /// reused, its consumers would skip events. This applies to a forced move, and to the moves that then insert late
    /// events.
    pub fn add_hole_after_cut(&mut self, partition_count: u32) {
        let index = self.segments.iter().position(|segment| segment.term + 1 == self.term);
        let Some(index) = index.filter(|_| !self.is_ordered()) else { return };
        let Segment { origin, term, kind, ended_at, .. } = self.segments[index];
        let was_replaced = kind == SegmentKind::Forced && origin != self.origin;
        let has_holes = self.segments.iter().any(Segment::is_hole);
        let inserts_late_events =
            |span: Span| span.segment_index > index && span.is_late && span.lane_start < span.lane_end;
        let lengths = (0..partition_count).map(Partition).map(|partition| {
            let needs_hole = was_replaced || (has_holes && self.spans(partition).any(inserts_late_events));
            Offset(if needs_hole { HOLE_LENGTH } else { 0 })
        });
        let ends: Vec<Offset> = lengths.collect();
        if ends.contains(&Offset(HOLE_LENGTH)) {
            let origin = HOLE_ORIGIN;
            self.segments
                .insert(index + 1, Segment { origin, term, kind: SegmentKind::Late, ends, ended_at });
        }
    }

    fn append_segment(&mut self, origin: Origin, kind: SegmentKind, cursor: &Cursor, ended_at: Timestamp) {
        let previous = self.segments.iter().rfind(|segment| segment.origin == origin);
        let mut ends = previous.map(|segment| segment.ends.clone()).unwrap_or_default();
        for (lane, end) in cursor.lanes().filter(|(lane, _)| lane.origin == origin) {
            let index = lane.partition.0 as usize;
            ends.resize(ends.len().max(index + 1), Offset::ZERO);
            ends[index] = ends[index].max(end);
        }
        self.segments.push(Segment { origin, term: self.term, kind, ends, ended_at });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::StreamId;

    const US: Origin = Origin::first(RegionId(1));
    const EU: Origin = Origin::first(RegionId(2));
    const P0: Partition = Partition(0);

    fn cursor(us: u64, eu: u64) -> Cursor {
        let mut cursor = Cursor::start(StreamId(1));
        cursor.set(US, P0, Offset(us));
        cursor.set(EU, P0, Offset(eu));
        cursor
    }

    fn move_home(home: &mut StreamHome, to: Origin, is_forced: bool, ends: &Cursor) {
        home.begin_move(Move { to: to.region, is_forced });
        assert!(!home.accepts_events_from(US) && !home.accepts_events_from(EU));
        home.finish_move(to, ends, Timestamp(1));
    }

    /// The order is us 0..10, eu 0..5, the late us 10..13, and then us from 13 on.
    fn home_after_failback() -> StreamHome {
        let mut home = StreamHome::new(US, false);
        move_home(&mut home, EU, true, &cursor(10, 0));
        assert_eq!(home.stream_offset(P0, US, Offset(10)), None);
        assert!(home.was_moved_by_force());
        move_home(&mut home, US, false, &cursor(13, 5));
        home
    }

    #[test]
    fn offsets_past_a_possible_hole_need_no_fence() {
        let home = StreamHome::new(US, false);
        let needs_fence = |end, offset| home.needs_fence_to_reach(P0, Offset(end), Offset(offset));
        assert!(needs_fence(3, 5) && !needs_fence(0, 5) && !needs_fence(3, HOLE_LENGTH));
        assert!(!home_after_failback().needs_fence_to_reach(P0, Offset(30), Offset(31)));
    }

    #[test]
    fn stream_offsets_count_the_events_of_earlier_segments() {
        let home = home_after_failback();
        let order = (0..10).map(|offset| (US, offset)).chain((0..5).map(|offset| (EU, offset)));
        for (stream_offset, (origin, offset)) in
            (0..).map(Offset).zip(order.chain((10..20).map(|offset| (US, offset))))
        {
            let span = home.span_at(P0, stream_offset);
            assert_eq!((span.origin, span.lane_offset(stream_offset)), (origin, Offset(offset)));
            assert_eq!(span.is_late, (15..18).contains(&stream_offset.0));
            assert_eq!(home.stream_offset(P0, origin, Offset(offset)), Some(stream_offset));
            let positions = home.lane_positions(P0, stream_offset);
            assert_eq!(positions.values().map(|position| position.0).sum::<u64>(), stream_offset.0);
            assert_eq!(home.first_unread_offset(P0, |span| positions[&span.origin]), stream_offset);
        }
        assert_eq!(
            [1, 2, 3].map(|term| home.end_of_term(P0, term)),
            [Some(Offset(10)), Some(Offset(15)), None]
        );
        assert_eq!(home.segment_lengths().collect::<Vec<_>>(), [10, 5, 3]);
        assert!(!home.was_moved_by_force());
    }

    #[test]
    fn cursor_past_a_cut_is_moved_back_to_the_cut() {
        let home = home_after_failback();
        assert_eq!(home.longest_prefix(&cursor(12, 0)), cursor(10, 0));
        assert_eq!(home.longest_prefix(&cursor(4, 5)), cursor(4, 0));
        for prefix in [cursor(0, 0), cursor(10, 3), cursor(12, 5), cursor(99, 5)] {
            assert_eq!(home.longest_prefix(&prefix), prefix);
        }
    }

    #[test]
    fn converted_stream_continues_after_its_last_cut() {
        let home = StreamHome::new(US, true).to_home_stream(
            &[US, EU].into(),
            &cursor(4, 3),
            &cursor(5, 5),
            Timestamp(1),
        );
        let offsets = [(EU, 2), (US, 4), (EU, 3), (US, 5), (EU, 5)]
            .map(|(origin, offset)| home.stream_offset(P0, origin, Offset(offset)).map(|offset| offset.0));
        assert_eq!(offsets, [None, Some(7), Some(8), Some(10), None]);
        assert_eq!([0, 1, 2].map(|term| home.end_of_term(P0, term)), [None, Some(Offset(8)), None]);
        assert_eq!(home.longest_prefix(&cursor(1, 2)), cursor(1, 2));
        assert_eq!(home.longest_prefix(&cursor(1, 5)), cursor(1, 3));
        let start = |trim: Cursor| home.start_after_trim(P0, |origin| trim.next(origin, P0)).0;
        assert_eq!([cursor(1, 2), cursor(4, 3), cursor(5, 4)].map(start), [1, 7, 9]);
        // Either lane may have the partition's first event.
        assert_eq!([cursor(4, 0), cursor(0, 3)].map(start), [0, 0]);
    }

    #[test]
    fn converted_ordinary_stream_starts_with_the_lane_of_its_home() {
        let mut home = StreamHome::from_ordinary_stream(EU, vec![US, EU], &cursor(4, 3), Timestamp(1));
        let offsets = [(EU, 2), (US, 0), (EU, 3), (US, 4)]
            .map(|(origin, offset)| home.stream_offset(P0, origin, Offset(offset)).map(|offset| offset.0));
        assert_eq!(offsets, [Some(2), Some(3), Some(7), None]);
        assert_eq!([US, EU].map(|origin| home.is_renumbered(P0, origin)), [true, false]);
        assert_eq!(home.longest_prefix(&cursor(2, 1)), cursor(2, 1));
        assert_eq!(home.longest_prefix(&cursor(2, 5)), cursor(2, 3));
        move_home(&mut home, US, false, &cursor(4, 9));
        assert_eq!([US, EU].map(|origin| home.regional_end(P0, origin).0), [4, 3]);
        assert_eq!(home_after_failback().regional_segments().count(), 0);
    }

    #[test]
    fn conversion_keeps_incarnations_in_order_and_raises_the_leader_epoch() {
        let restored = Origin { incarnation: Incarnation(5), ..EU };
        let home =
            StreamHome::from_ordinary_stream(restored, vec![restored, US, EU], &cursor(4, 3), Timestamp(1));
        assert_eq!(
            Vec::from_iter(home.regional_segments().map(|segment| segment.origin)),
            [EU, restored, US]
        );
        assert_eq!(home.term, 6);
    }

    #[test]
    fn added_partition_starts_at_the_current_home() {
        let span = home_after_failback().span_at(Partition(7), Offset::ZERO);
        assert_eq!((span.origin, span.lane_start, span.stream_start), (US, Offset::ZERO, Offset::ZERO));
    }

    /// Applies moves to a stream with two partitions. Each is the target, whether it is forced, and the ends of us and eu.
    fn home_with_holes(moves: &[(Origin, bool, u64, u64)]) -> StreamHome {
        let mut home = StreamHome::new(US, false);
        for &(to, is_forced, us, eu) in moves {
            move_home(&mut home, to, is_forced, &cursor(us, eu));
            home.add_hole_after_cut(2);
        }
        home
    }

    #[test]
    fn reader_in_a_hole_continues_with_the_next_event() {
        const HOLE: u64 = HOLE_LENGTH;
        let home = home_with_holes(&[(EU, true, 10, 0), (EU, false, 13, 5)]);
        for (from, origin, lane_offset, event, position) in [
            (9, US, 9, 9, 9),
            (10, EU, 0, HOLE + 10, 10),
            (13, EU, 0, HOLE + 10, 10),
            (HOLE + 10, EU, 0, HOLE + 10, 10),
            (HOLE + 11, EU, 1, HOLE + 11, HOLE + 11),
            (HOLE + 17, US, 10, 2 * HOLE + 15, HOLE + 15),
            (2 * HOLE + 18, EU, 5, 2 * HOLE + 18, 2 * HOLE + 18),
        ] {
            let span = home.span_at(P0, Offset(from));
            assert_eq!((span.origin, span.lane_offset(Offset(from))), (origin, Offset(lane_offset)));
            assert_eq!(home.stream_offset(P0, origin, Offset(lane_offset)), Some(Offset(event)));
            let committed = home.lane_positions(P0, Offset(from));
            assert_eq!(home.first_unread_offset(P0, |span| committed[&span.origin]), Offset(position));
        }
        assert_eq!([1, 2].map(|term| home.end_of_term(P0, term).unwrap().0), [10, HOLE + 15]);
        assert_eq!(home.longest_prefix(&cursor(12, 0)), cursor(10, 0));
        assert_eq!(home.segment_lengths().collect::<Vec<_>>(), [10, 0, 5, 0, 3]);
        assert_eq!(home.origins(), BTreeSet::from([US, EU]));
        // Partition 1 has no late events, and partition 2 was added after the moves.
        let first_offset = |partition| home.span_at(Partition(partition), Offset::ZERO).stream_start.0;
        assert_eq!([1, 2].map(first_offset), [HOLE, 0]);
    }

    #[test]
    fn idle_partition_ends_before_its_holes() {
        let home = home_with_holes(&[(EU, true, 10, 0), (US, true, 10, 0)]);
        let end = |ends: Cursor| home.first_unread_offset(P0, |span| ends.next(span.origin, P0)).0;
        assert_eq!([cursor(10, 0), cursor(11, 0)].map(end), [10, 2 * HOLE_LENGTH + 11]);
        assert_eq!(home.span_at(P0, Offset(10)).stream_start.0, 2 * HOLE_LENGTH + 10, "eu wrote nothing");
    }

    #[test]
    fn offsets_are_consecutive_unless_a_home_was_replaced_by_force() {
        let home = home_with_holes(&[(EU, false, 10, 0), (EU, false, 11, 5), (EU, true, 11, 6)]);
        assert_eq!(home.stream_offset(P0, EU, Offset(6)), Some(Offset(17)));
    }

    #[test]
    fn segment_never_ends_before_its_start() {
        let mut home = home_after_failback();
        move_home(&mut home, EU, true, &cursor(2, 0));
        assert_eq!(home.segment_lengths().collect::<Vec<_>>(), [10, 5, 3, 0]);
        assert_eq!(home.span_at(P0, Offset(18)).lane_offset(Offset(18)), Offset(5));
    }
}
