//! Defines [`StreamOrder`], through which all readers look up the order of a home stream or an ordered stream.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use meridian_order::Cut;
use meridian_types::home::{Span, StreamHome};
use meridian_types::{Lane, Offset, Origin, Partition};
use meridian_wire::ApiError;

use crate::home_order::{HomeOrder, OffsetBounds};
use crate::ordered_stream::OrderedStream;
use crate::state::DecidedOrder;

/// A snapshot of a stream's order. Each partition is a sequence of spans: ranges of one lane, with their stream offsets.
///
/// The async methods fail only if an ordered stream's cuts cannot be read now.
#[derive(Clone)]
pub enum StreamOrder {
    /// The spans come from the catalog's segments. The last span is still growing. A converted ordered stream starts
    /// with the spans of its frozen cuts.
    Home(HomeOrder),
    /// The spans come from the decided cuts.
    Ordered(OrderedStream, DecidedOrder),
}

/// The source of the spans at one position of a [`StreamOrder`].
pub(crate) enum OrderPart<'a> {
    Segments(&'a HomeOrder),
    Cuts(&'a OrderedStream, &'a DecidedOrder),
}

impl StreamOrder {
    /// Returns the home of a home stream.
    pub fn home(&self) -> Option<&Arc<StreamHome>> {
        if let Self::Home(order) = self { Some(&order.home) } else { None }
    }

    pub fn ordered_stream(&self) -> Option<&OrderedStream> {
        if let Self::Ordered(stream, _) = self { Some(stream) } else { None }
    }

    /// Returns the cuts of an ordered or converted stream.
    pub fn cuts(&self) -> Option<(&OrderedStream, &DecidedOrder)> {
        match self {
            Self::Home(order) => order.frozen_cuts(),
            Self::Ordered(stream, decided) => Some((stream, decided)),
        }
    }

    /// Returns the cuts if they, and not the segments, order the event at a lane offset.
    pub fn cuts_at(&self, lane: Lane, offset: Offset) -> Option<&OrderedStream> {
        match self.part(|last| offset < last.get(lane.origin, lane.partition)) {
            OrderPart::Segments(_) => None,
            OrderPart::Cuts(stream, _) => Some(stream),
        }
    }

    /// Selects the part that has a position. `is_before` says whether it precedes a converted stream's last cut.
    pub(crate) fn part(&self, is_before: impl FnOnce(&Cut) -> bool) -> OrderPart<'_> {
        match self {
            Self::Home(order) => match order.frozen_cuts().filter(|(_, frozen)| is_before(&frozen.end_cut)) {
                Some((stream, frozen)) => OrderPart::Cuts(stream, frozen),
                None => OrderPart::Segments(order),
            },
            Self::Ordered(stream, decided) => OrderPart::Cuts(stream, decided),
        }
    }

    fn part_at_offset(&self, partition: Partition, offset: Offset) -> OrderPart<'_> {
        self.part(|last| offset < last.stream_offset(partition))
    }

    fn first_unread_part(&self, partition: Partition, position: &impl Fn(Origin) -> Offset) -> OrderPart<'_> {
        self.part(|last| last.offsets_in_partition(partition).any(|(origin, end)| position(origin) < end))
    }

    /// Extends the snapshot to an ordered stream's last decided cut.
    pub async fn load_decided_cuts(&mut self) -> Result<(), ApiError> {
        if let Self::Ordered(stream, decided) = self {
            *decided = stream.decided_order().await?;
        }
        Ok(())
    }

    /// Returns the origin that stores the events that are published in this region.
    pub fn writer(&self) -> Origin {
        match self {
            Self::Home(order) => order.home.origin,
            Self::Ordered(stream, _) => stream.state.read_router.shard_host().local_origin(),
        }
    }

    /// Returns the origins that have spans, and the [writer](Self::writer).
    pub fn origins(&self) -> BTreeSet<Origin> {
        match self {
            Self::Home(order) => order.home.origins(),
            Self::Ordered(_, decided) => {
                decided.end_cut.offsets_by_origin().map(|(origin, _)| origin).chain([self.writer()]).collect()
            }
        }
    }

    /// Returns the offset up to which a lane's events are ordered. That is `u64::MAX` in a home stream's current home.
    pub fn ordered_end(&self, origin: Origin, partition: Partition) -> Offset {
        match self {
            Self::Home(order) if order.home.origin == origin => Offset(u64::MAX),
            Self::Home(order) => order.home.ordered_end(partition, origin),
            Self::Ordered(_, decided) => decided.end_cut.get(origin, partition),
        }
    }

    /// Returns the end of each lane's finished spans. This region may not have their events yet.
    pub fn finished_ends(&self) -> Cut {
        match self {
            Self::Home(order) => {
                let segments = order.home.segments.iter().filter(|segment| !segment.is_hole());
                let ends = segments.flat_map(|segment| {
                    segment.ends.iter().zip(0..).map(move |(end, no)| (segment.origin, Partition(no), *end))
                });
                ends.collect()
            }
            Self::Ordered(_, decided) => Cut::clone(&decided.end_cut),
        }
    }

    /// Returns the spans for a read of about `max_bytes` from a stream offset. If the order at `from` is no longer
    /// retained, returns no spans. Also returns the first offset from `from` on whose order is retained.
    pub async fn spans_from(
        &self,
        partition: Partition,
        from: Offset,
        max_bytes: usize,
    ) -> Result<(Vec<Span>, Offset), ApiError> {
        match self.part_at_offset(partition, from) {
            OrderPart::Segments(order) => Ok((Vec::from_iter(order.span_at(partition, from)), from)),
            OrderPart::Cuts(..) if max_bytes == 0 => Ok((Vec::new(), from)),
            OrderPart::Cuts(stream, decided) => {
                let window = stream.cut_window(decided, |cut| cut.stream_offset(partition) > from).await?;
                let start = window.preceding_cut.stream_offset(partition).max(from);
                let unread =
                    window.event_spans(partition).filter(|span| span.stream_offset(span.lane_end) > from);
                let mut first_start = None;
                let spans = unread.take_while(|span| {
                    // `from` can be in a hole.
                    let first = *first_start.get_or_insert(span.stream_start.max(from));
                    start == from
                        && stream.estimate_read_bytes(span.stream_start.count_since(first)) < max_bytes
                });
                Ok((spans.collect(), start))
            }
        }
    }

    /// Lowers the byte limit of a read that needs only `event_count` events, because an ordered stream's spans are short.
    pub fn limit_read_bytes(&self, event_count: u64, max_bytes: usize) -> usize {
        self.cuts()
            .map_or(max_bytes, |(stream, _)| stream.estimate_read_bytes(event_count.max(1)).min(max_bytes))
    }

    /// Whether the stream offset before `offset` is unused or quarantined.
    pub fn follows_hole(&self, partition: Partition, offset: Offset) -> bool {
        let (Self::Home(order), Some(previous)) = (self, offset.0.checked_sub(1)) else { return false };
        order.span_at(partition, Offset(previous)).is_some_and(|span| span.stream_start >= offset)
    }

    /// Converts a stream offset to the next offset in each lane.
    pub async fn lane_offsets_at(&self, partition: Partition, offset: Offset) -> Result<Cut, ApiError> {
        match self.part_at_offset(partition, offset) {
            OrderPart::Segments(order) => {
                let positions = order.home.lane_positions(partition, offset).into_iter();
                Ok(positions.map(|(origin, position)| (origin, partition, position)).collect())
            }
            OrderPart::Cuts(stream, _) => stream.lane_offsets_at(partition, offset).await,
        }
    }

    /// Returns the stream offset at which a reader continues. `position` gives its next offset in an origin's lane.
    pub async fn first_unread_offset(
        &self,
        partition: Partition,
        position: impl Fn(Origin) -> Offset,
    ) -> Result<Offset, ApiError> {
        match self.first_unread_part(partition, &position) {
            OrderPart::Segments(order) => {
                Ok(order.first_unread_offset(partition, |span| position(span.origin)))
            }
            OrderPart::Cuts(stream, _) => stream.first_unread_offset(partition, position).await,
        }
    }

    /// Returns the lowest stream offset among events of different lanes, or `None` if none of them is ordered.
    pub async fn earliest_offset(
        &self,
        partition: Partition,
        events: &BTreeMap<Origin, Offset>,
    ) -> Result<Option<Offset>, ApiError> {
        let position = |origin: Origin| events.get(&origin).copied().unwrap_or(Offset(u64::MAX));
        match self.first_unread_part(partition, &position) {
            OrderPart::Segments(order) => {
                let span = order.spans(partition).find(|span| position(span.origin) < span.lane_end);
                Ok(span.map(|span| span.stream_offset(position(span.origin))))
            }
            OrderPart::Cuts(stream, decided) => {
                let offset = stream.first_unread_offset(partition, position).await?;
                Ok((offset < decided.end_cut.stream_offset(partition)).then_some(offset))
            }
        }
    }

    /// Combines the bounds of a partition's lanes. The start offset may be lower than [`StreamOrder::start_offset`].
    pub fn bounds(&self, partition: Partition, lanes: &BTreeMap<Origin, OffsetBounds>) -> OffsetBounds {
        match self {
            Self::Home(order) => order.bounds(partition, lanes),
            Self::Ordered(_, decided) => {
                let end = decided.end_cut.stream_offset(partition);
                let start = Offset(lanes.values().map(|lane| lane.start.0).sum());
                OffsetBounds { start: start.min(end), stable: end, end }
            }
        }
    }

    /// Returns the stream offset at which a partition starts, given each lane's first retained offset and retained bytes.
    pub async fn start_offset(
        &self,
        partition: Partition,
        lanes: &BTreeMap<Origin, (Offset, u64)>,
    ) -> Result<Offset, ApiError> {
        let start = |origin: Origin| lanes.get(&origin).map_or(Offset::ZERO, |lane| lane.0);
        match self.first_unread_part(partition, &start) {
            OrderPart::Segments(order) => Ok(order.first_unread_offset(partition, |span| start(span.origin))),
            OrderPart::Cuts(stream, _) => stream.start_offset(partition, lanes).await,
        }
    }
}
