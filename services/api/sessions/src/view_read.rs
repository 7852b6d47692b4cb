//! Reads a view by interleaving the partition's stored lanes in the stream's order.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use meridian_batch::{BatchView, with_offset_and_epoch};
use meridian_gateway::Gateway;
use meridian_gateway::late_events::resolve_late_kafka_batches;
use meridian_reads::lane_read::damaged_batch_error;
use meridian_sequencer::{OffsetBounds, StreamOrder};
use meridian_storage::index::TransactionStatus;
use meridian_types::home::Span;
use meridian_types::{Lane, Offset, Origin};
use meridian_wire::ApiError;
use meridian_wire::v1::stalled_transaction::State;

use crate::read::{FetchedLane, LaneFetch};

/// A read of one partition of a home stream or an ordered stream.
pub(crate) struct ViewRead {
    order: StreamOrder,
    fetch: LaneFetch,
    /// The spans (runs of events from one stored lane) to read, in stream order.
    spans_to_read: Vec<Span>,
    /// The origins of the stored lanes. Never empty, because reading a lane checks the client's permission.
    origins: BTreeSet<Origin>,
    /// Exceeds the requested offset if the cuts for that offset have been deleted.
    first_offset_with_known_order: Offset,
}

impl ViewRead {
    /// Plans the read: looks up which stored lanes hold the events from the requested offset on, and in what order.
    pub async fn plan(order: StreamOrder, fetch: LaneFetch) -> Result<Self, ApiError> {
        let (spans_to_read, first_offset_with_known_order) =
            order.spans_from(fetch.lane.partition, fetch.from_offset, fetch.max_bytes).await?;
        Ok(Self { origins: order.origins(), order, fetch, spans_to_read, first_offset_with_known_order })
    }

    /// An ordered stream's transactions are ordered only after they have ended.
    fn has_open_transactions(&self) -> bool {
        self.order.ordered_stream().is_none()
    }

    /// Returns one fetch request for each stored lane.
    pub fn stored_lane_fetches(&self) -> impl ExactSizeIterator<Item = LaneFetch> {
        self.origins.iter().map(|origin| {
            let (lane, is_own) =
                (Lane { origin: *origin, ..self.fetch.lane }, |span: &&Span| span.origin == *origin);
            let (Some(first), Some(last)) =
                (self.spans_to_read.iter().find(is_own), self.spans_to_read.iter().rfind(is_own))
            else {
                return LaneFetch::bounds_only(lane);
            };
            let from_offset = first.lane_offset(self.fetch.from_offset);
            let max_bytes =
                self.order.limit_read_bytes(last.lane_end.count_since(from_offset), self.fetch.max_bytes);
            let read_committed =
                (self.fetch.read_committed || !self.has_open_transactions()) && !first.is_late;
            LaneFetch { lane, from_offset, stop_before_offset: last.lane_end, max_bytes, read_committed }
        })
    }

    /// Interleaves the results of [`ViewRead::stored_lane_fetches`].
    pub async fn finish(
        self,
        gateway: &Gateway,
        reads: Vec<Result<FetchedLane, ApiError>>,
    ) -> Result<FetchedLane, ApiError> {
        debug_assert_eq!(reads.len(), self.origins.len(), "each stored lane has one result");
        let reads = reads.into_iter().collect::<Result<Vec<_>, _>>()?;
        let mut reads: BTreeMap<Origin, FetchedLane> = self.origins.iter().copied().zip(reads).collect();
        let (partition, from) = (self.fetch.lane.partition, self.fetch.from_offset);
        let mut has_gap = self.first_offset_with_known_order > from;
        if let Some((span, read)) =
            self.spans_to_read.first().and_then(|span| Some((span, reads.get_mut(&span.origin)?)))
        {
            self.resolve_first_span(gateway, span, read).await?;
            has_gap = read.start_offset > span.lane_offset(from);
        }
        let mut lanes = BTreeMap::new();
        for (origin, read) in &reads {
            let (start, stable, end) = (read.start_offset, read.stable_offset, read.end_offset);
            lanes.insert(*origin, OffsetBounds { start, stable, end });
        }
        let bounds = self.order.bounds(partition, &lanes);
        let mut view = FetchedLane {
            batches: Vec::new(),
            hole_end: Offset::ZERO,
            start_offset: bounds.start.min(from),
            end_offset: bounds.end,
            stable_offset: bounds.stable,
            aborted_batch_offsets: Vec::new(),
            stalled_transactions: Vec::new(),
            memory_permit: Box::new(()),
        };
        if self.order.follows_hole(partition, from) {
            // The offset is valid even if no event follows it yet. A lower end would make the client reset its offset.
            self.extend_bounds(&mut view, from);
        }
        if has_gap {
            let mut positions =
                self.order.lane_offsets_at(partition, self.first_offset_with_known_order).await?;
            lanes.iter().for_each(|(origin, lane)| positions.advance(*origin, partition, lane.start));
            let position = |origin| positions.get(origin, partition);
            view.start_offset = self.order.first_unread_offset(partition, position).await?;
            return Ok(view);
        }
        self.interleave(&mut reads, &mut view)?;
        let notices = reads.values().flat_map(|read| &read.stalled_transactions);
        view.stalled_transactions = notices
            .filter(|(state, _)| {
                self.fetch.read_committed && (self.has_open_transactions() || *state != State::Stalled)
            })
            .copied()
            .collect();
        view.memory_permit = Box::new(reads.into_values().map(|read| read.memory_permit).collect::<Vec<_>>());
        Ok(view)
    }

    fn extend_bounds(&self, view: &mut FetchedLane, end: Offset) {
        view.end_offset = view.end_offset.max(end);
        if self.fetch.read_committed {
            view.stable_offset = view.stable_offset.max(end);
        }
    }

    /// Marks or hides late events, and fetches the ordered events that this region lacks from another region.
    async fn resolve_first_span(
        &self,
        gateway: &Gateway,
        span: &Span,
        read: &mut FetchedLane,
    ) -> Result<(), ApiError> {
        let (lane, from) =
            (Lane { origin: span.origin, ..self.fetch.lane }, span.lane_offset(self.fetch.from_offset));
        if span.is_late
            && let Some(home) = self.order.home()
        {
            let stored = std::mem::take(&mut read.batches);
            if !stored.is_empty() {
                // The resolved batches may end earlier.
                read.hole_end = Offset::ZERO;
            }
            (read.batches, read.aborted_batch_offsets) =
                resolve_late_kafka_batches(gateway, home, lane, from, stored).await?;
        }
        let Some(stream) = self.order.cuts_at(lane, from).filter(|_| read.stable_offset <= from) else {
            return Ok(());
        };
        for batch in stream.read_missing_events(lane, from, read.end_offset, self.fetch.max_bytes).await {
            if batch.event_count == 0 {
                read.start_offset = span.lane_end;
                break;
            }
            if batch.transaction_status != TransactionStatus::Committed {
                read.aborted_batch_offsets.push(batch.base_offset);
            }
            read.batches.push(batch.batch);
        }
        Ok(())
    }

    /// Moves the batches from `reads` to the combined result `view`, in stream order. Stops at the first batch that is
    /// missing from `reads`.
    fn interleave(
        &self,
        reads: &mut BTreeMap<Origin, FetchedLane>,
        view: &mut FetchedLane,
    ) -> Result<(), ApiError> {
        let mut batches: BTreeMap<Origin, VecDeque<Bytes>> = reads
            .iter_mut()
            .map(|(origin, read)| (*origin, std::mem::take(&mut read.batches).into()))
            .collect();
        debug_assert!(
            self.spans_to_read
                .windows(2)
                .all(|pair| pair[0].stream_offset(pair[0].lane_end) <= pair[1].stream_start),
            "the spans of a read have ascending stream offsets"
        );
        let (mut event_count, mut bytes) = (0, 0);
        'spans: for span in &self.spans_to_read {
            let (lane, mut next) =
                (Lane { origin: span.origin, ..self.fetch.lane }, span.lane_offset(self.fetch.from_offset));
            while next < span.lane_end {
                let unread = batches.entry(span.origin).or_default();
                let Some(batch) = unread.pop_front() else {
                    if reads.get(&span.origin).is_some_and(|read| read.hole_end >= span.lane_end) {
                        break;
                    }
                    break 'spans;
                };
                let header =
                    BatchView::new(&batch).map_err(|error| damaged_batch_error(lane, next, &error))?;
                let (base_offset, epoch) = (header.base_offset(), header.partition_leader_epoch());
                // A read has no gaps, so any offsets before the batch are a hole or hidden late events.
                if base_offset >= span.lane_end {
                    unread.push_front(batch);
                    break;
                }
                next = base_offset.plus(u64::from(header.last_offset_delta().unsigned_abs()) + 1);
                (event_count, bytes) = (event_count + next.0 - base_offset.0, bytes + batch.len());
                self.extend_bounds(view, span.stream_offset(next));
                let stream_offset = span.stream_offset(base_offset);
                if reads
                    .get(&span.origin)
                    .is_some_and(|read| read.aborted_batch_offsets.binary_search(&base_offset).is_ok())
                {
                    view.aborted_batch_offsets.push(stream_offset);
                }
                view.batches.push(if stream_offset == base_offset {
                    batch
                } else {
                    with_offset_and_epoch(batch, stream_offset, epoch)
                });
            }
            if view.batches.is_empty() {
                view.hole_end = span.stream_offset(span.lane_end);
            }
        }
        if let Some((stream, _)) = self.order.cuts() {
            stream.update_event_size_estimate(event_count, view.batches.len(), bytes);
        }
        Ok(())
    }
}
