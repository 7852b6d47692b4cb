//! Presents each partition of an ordered stream as one lane, the *view*, by interleaving the stored lanes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use meridian_batch::{BatchView, with_offset_and_epoch};
use meridian_order::Cut;
use meridian_reads::lane_read::damaged_batch_error;
use meridian_sequencer::StreamOrder;
use meridian_storage::index::TransactionStatus;
use meridian_types::home::{Span, StreamHome};
use meridian_types::{Lane, Offset, Origin, Partition};
use meridian_wire::ApiError;
use meridian_wire::v1::stalled_transaction::State;

use crate::read::{FetchedLane, LaneExtent, LaneFetch};

/// How long a lookup of the end offsets waits until the events that this region has acknowledged are ordered.
const LOCAL_EVENTS_ORDERING_TIMEOUT: Duration = Duration::from_secs(2);

/// A read of one partition of an ordered stream, which interleaves the partition's stored lanes in the decided order.
pub(crate) struct OrderedRead {
    order: StreamOrder,
    fetch: LaneFetch,
    end_offset: Offset,
    /// The spans (runs of events from one stored lane) to read, in stream order. Empty if only the bounds are wanted,
    /// or if nothing can be read.
    spans_to_read: Vec<Span>,
    /// The origins of the stored lanes, in the order in which they are read.
    origins: BTreeSet<Origin>,
    /// The first stream offset whose cuts are still retained. Set only if the cuts for the requested offset have been
    /// deleted.
    first_offset_with_known_order: Option<Offset>,
}

impl OrderedRead {
    /// Plans the read: looks up which stored lanes hold the events from the requested offset on, and in what order.
    pub async fn plan(order: StreamOrder, fetch: LaneFetch, local_origin: Origin) -> Result<Self, ApiError> {
        let (decided, partition, from) =
            (order.decided_order().await?, fetch.lane.partition, fetch.from_offset);
        let (mut spans_to_read, mut first_offset_with_known_order) = (Vec::new(), None);
        if fetch.max_bytes > 0 {
            let window = order.cut_window(&decided, |cut| cut.stream_offset(partition) > from).await?;
            first_offset_with_known_order =
                Some(window.preceding_cut.stream_offset(partition)).filter(|start| *start > from);
            let unread = window.event_spans(partition).filter(|span| {
                first_offset_with_known_order.is_none() && span.stream_offset(span.lane_end) > from
            });
            spans_to_read.extend(unread.take_while(|span| {
                order.estimate_read_bytes(span.stream_start.0.saturating_sub(from.0)) < fetch.max_bytes
            }));
        }
        // The local lane is read even if nothing is ordered, because that checks the client's permission.
        let origins = decided
            .end_cut
            .offsets_in_partition(partition)
            .map(|(origin, _)| origin)
            .chain([local_origin])
            .collect();
        Ok(Self {
            end_offset: decided.end_cut.stream_offset(partition),
            order,
            fetch,
            spans_to_read,
            origins,
            first_offset_with_known_order,
        })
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
                self.order.estimate_read_bytes(last.lane_end.0 - from_offset.0).min(self.fetch.max_bytes);
            // Always read as `read_committed`, because a transaction's events are ordered only after it has ended.
            LaneFetch {
                lane,
                from_offset,
                stop_before_offset: last.lane_end,
                max_bytes,
                read_committed: true,
            }
        })
    }

    /// Interleaves the results of [`OrderedRead::stored_lane_fetches`].
    pub async fn finish(self, reads: Vec<Result<FetchedLane, ApiError>>) -> Result<FetchedLane, ApiError> {
        debug_assert_eq!(reads.len(), self.origins.len(), "each stored lane has one result");
        let reads = reads.into_iter().collect::<Result<Vec<_>, _>>()?;
        let mut reads: BTreeMap<Origin, FetchedLane> = self.origins.iter().copied().zip(reads).collect();
        let (partition, from) = (self.fetch.lane.partition, self.fetch.from_offset);
        let mut has_gap = self.first_offset_with_known_order.is_some();
        if let Some((span, read)) =
            self.spans_to_read.first().and_then(|span| Some((span, reads.get_mut(&span.origin)?)))
        {
            if read.stable_offset <= span.lane_offset(from) {
                self.fill_missing_events(span, read).await;
            }
            has_gap = read.start_offset > span.lane_offset(from);
        }
        let starts: Cut =
            reads.iter().map(|(origin, read)| (*origin, partition, read.start_offset)).collect();
        let mut view = FetchedLane {
            batches: Vec::new(),
            start_offset: starts.stream_offset(partition).min(from).min(self.end_offset),
            end_offset: self.end_offset,
            stable_offset: self.end_offset,
            aborted_batch_offsets: Vec::new(),
            stalled_transactions: Vec::new(),
            memory_permit: Box::new(()),
        };
        if has_gap {
            let positions = self
                .order
                .lane_offsets_at(partition, self.first_offset_with_known_order.unwrap_or(from))
                .await?;
            let position = |origin| positions.get(origin, partition).max(starts.get(origin, partition));
            view.start_offset = self.order.first_unread_offset(partition, position).await?;
            return Ok(view);
        }
        self.interleave(&mut reads, &mut view)?;
        let notices = reads.values().flat_map(|read| &read.stalled_transactions);
        view.stalled_transactions = notices
            .filter(|(state, _)| self.fetch.read_committed && *state != State::Stalled)
            .copied()
            .collect();
        view.memory_permit = Box::new(reads.into_values().map(|read| read.memory_permit).collect::<Vec<_>>());
        Ok(view)
    }

    /// Fills in the events at the start of `span`, which this region lacks, from another region.
    async fn fill_missing_events(&self, span: &Span, read: &mut FetchedLane) {
        let (lane, from) =
            (Lane { origin: span.origin, ..self.fetch.lane }, span.lane_offset(self.fetch.from_offset));
        for batch in self.order.read_missing_events(lane, from, read.end_offset, self.fetch.max_bytes).await {
            if batch.event_count == 0 {
                read.start_offset = span.lane_end;
                return;
            }
            if batch.transaction_status != TransactionStatus::Committed {
                read.aborted_batch_offsets.push(batch.base_offset);
            }
            read.batches.push(batch.batch);
        }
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
            self.spans_to_read.first().is_none_or(|span| span.stream_start <= self.fetch.from_offset),
            "the first span skips no requested offset"
        );
        debug_assert!(
            self.spans_to_read
                .windows(2)
                .all(|pair| pair[0].stream_offset(pair[0].lane_end) == pair[1].stream_start),
            "the spans of a read have contiguous stream offsets"
        );
        let (mut event_count, mut bytes) = (0, 0);
        'spans: for span in &self.spans_to_read {
            let (lane, mut next) =
                (Lane { origin: span.origin, ..self.fetch.lane }, span.lane_offset(self.fetch.from_offset));
            while next < span.lane_end {
                let Some(batch) = batches.get_mut(&span.origin).and_then(VecDeque::pop_front) else {
                    break 'spans;
                };
                let header =
                    BatchView::new(&batch).map_err(|error| damaged_batch_error(lane, next, &error))?;
                let (base_offset, epoch) = (header.base_offset(), header.partition_leader_epoch());
                if base_offset > next {
                    break 'spans;
                }
                next = base_offset.plus(u64::from(header.last_offset_delta().unsigned_abs()) + 1);
                (event_count, bytes) = (event_count + next.0 - base_offset.0, bytes + batch.len());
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
        }
        self.order.update_event_size_estimate(event_count, view.batches.len(), bytes);
        Ok(())
    }
}

/// Combines the offset ranges of an ordered stream's stored lanes into one range per partition. Omits partitions with
/// fewer than `origin_count` lanes. `has_time` says whether the ranges were requested with a timestamp.
pub(crate) async fn ordered_partition_extents(
    order: &StreamOrder,
    extents: Vec<LaneExtent>,
    local_origin: Origin,
    origin_count: usize,
    has_time: bool,
) -> Result<Vec<LaneExtent>, ApiError> {
    let own_lanes = extents.iter().filter(|extent| extent.lane.origin == local_origin);
    let own_ends: Cut =
        own_lanes.map(|extent| (local_origin, extent.lane.partition, extent.stable_offset)).collect();
    let decided = order
        .wait_for_cut_with_timeout(LOCAL_EVENTS_ORDERING_TIMEOUT, |cut| cut.has_reached(&own_ends))
        .await?;
    let mut by_partition: BTreeMap<Partition, Vec<LaneExtent>> = BTreeMap::new();
    for extent in extents {
        by_partition.entry(extent.lane.partition).or_default().push(extent);
    }
    let mut views = Vec::new();
    for (partition, lanes) in by_partition.into_iter().filter(|(_, lanes)| lanes.len() >= origin_count) {
        let end_offset = decided.end_cut.stream_offset(partition);
        let starts = lanes
            .iter()
            .map(|stored| (stored.lane.origin, (stored.start_offset, stored.retained_bytes)))
            .collect();
        let start_offset = order.start_offset(partition, &starts).await?.min(end_offset);
        // If a lane has no match, use its end offset, because events that this region has not mirrored yet may match
        // the time.
        let first_candidate =
            |stored: &LaneExtent| (stored.lane.origin, stored.offset_at_time.unwrap_or(stored.end_offset));
        let at_time = lanes.iter().filter(|_| has_time).map(first_candidate).collect();
        views.push(LaneExtent {
            lane: Lane { origin: StreamHome::ORDERED_VIEW_ORIGIN, ..lanes[0].lane },
            start_offset,
            end_offset,
            stable_offset: end_offset,
            offset_at_time: earliest_ordered_offset(order, partition, &at_time)
                .await?
                .map(|offset| offset.max(start_offset))
                .filter(|offset| *offset < end_offset),
            retained_bytes: lanes.iter().map(|stored| stored.retained_bytes).sum(),
        });
    }
    Ok(views)
}

/// Returns the lowest stream offset among events of the stored lanes, or `None` if none of them is ordered.
pub(crate) async fn earliest_ordered_offset(
    order: &StreamOrder,
    partition: Partition,
    events: &BTreeMap<Origin, Offset>,
) -> Result<Option<Offset>, ApiError> {
    let decided = order.decided_order().await?;
    if events.iter().all(|(origin, offset)| decided.end_cut.get(*origin, partition) <= *offset) {
        return Ok(None);
    }
    order
        .first_unread_offset(partition, |origin| events.get(&origin).copied().unwrap_or(Offset(u64::MAX)))
        .await
        .map(Some)
}
