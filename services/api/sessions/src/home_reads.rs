//! Serves reads of home streams and ordered streams, by combining each partition's stored lanes into one lane, the
//! *view*. Reads of other streams pass through unchanged.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use meridian_batch::{BatchView, with_offset_and_epoch};
use meridian_gateway::Gateway;
use meridian_gateway::late_events::resolve_late_kafka_batches;
use meridian_reads::lane_read::damaged_batch_error;
use meridian_sequencer::StreamOrder;
use meridian_types::home::{Span, StreamHome};
use meridian_types::{Lane, Offset, Partition, StreamId, Timestamp};
use meridian_wire::{ApiError, Reason};

use crate::home_view::{
    OffsetBounds, check_current_home_term, earliest_stream_offset, home_partition_bounds,
    lowest_equivalent_offset, next_readable_span, quarantined_in, stored_lanes,
};
use crate::ordered_reads::{OrderedRead, ordered_partition_extents};
use crate::read::{FetchedLane, LaneExtent, LaneFetch};
use crate::session::ProtocolSession;

/// How one requested read is split into reads of stored lanes, and how their results are combined.
enum ReadPlan {
    /// A single read of a stored lane, whose result is returned unchanged.
    Direct,
    /// For a home stream: one read of the span (a run of events in one stored lane), then one bounds lookup per stored
    /// lane.
    HomeStream(Arc<StreamHome>, Span),
    OrderedStream(OrderedRead),
    Rejected(ApiError),
}

impl ProtocolSession {
    /// Returns the stream's order if `lane` is the view of an ordered stream: the single lane that combines a
    /// partition's stored lanes.
    pub(crate) fn order_if_ordered_stream(&self, lane: Lane) -> Option<StreamOrder> {
        let sequencer = self.0.read_call.gateway().sequencer();
        StreamHome::is_view_origin(lane.origin).then(|| sequencer.order_of(lane.stream)).flatten()
    }

    /// Returns the stream's home if `lane` is the view of a home stream: the single lane that combines a partition's
    /// stored lanes.
    pub(crate) fn home_if_home_stream(&self, lane: Lane) -> Result<Option<Arc<StreamHome>>, ApiError> {
        if !StreamHome::is_view_origin(lane.origin) {
            return Ok(None);
        }
        let catalog = self.0.read_call.gateway().catalog().state();
        if catalog.homes().home_of_ordered_stream(lane.stream).is_some() {
            return Ok(None);
        }
        let deleted_error =
            || ApiError::new(Reason::StreamNotFound, format!("stream {} was deleted", lane.stream));
        let home = catalog.homes().get(lane.stream).ok_or_else(deleted_error)?;
        check_current_home_term(home, lane).map(|()| Some(home.clone()))
    }

    /// Reads stored lanes, or views that combine them, without waiting for new events. Returns one result per fetch. A
    /// result has no batches if there are no new events, the node lacks memory, or the session has greatly exceeded a
    /// quota.
    pub async fn read(&self, fetches: &[LaneFetch]) -> Vec<Result<FetchedLane, ApiError>> {
        if !fetches.iter().any(|fetch| StreamHome::is_view_origin(fetch.lane.origin)) {
            return self.read_stored_lanes(fetches).await;
        }
        let mut stored_fetches = Vec::with_capacity(fetches.len());
        let mut plans = Vec::with_capacity(fetches.len());
        for fetch in fetches {
            plans.push(match self.order_if_ordered_stream(fetch.lane) {
                Some(order) => match Box::pin(OrderedRead::plan(
                    order,
                    *fetch,
                    self.0.read_call.gateway().shard_host().local_origin(),
                ))
                .await
                {
                    Ok(read) => {
                        stored_fetches.extend(read.stored_lane_fetches());
                        ReadPlan::OrderedStream(read)
                    }
                    Err(error) => ReadPlan::Rejected(error),
                },
                None => self.plan_read(*fetch, &mut stored_fetches),
            });
        }
        let mut stored_results = Box::pin(self.read_stored_lanes(&stored_fetches)).await.into_iter();
        let mut results = Vec::with_capacity(fetches.len());
        for (fetch, plan) in fetches.iter().zip(plans) {
            let result = match plan {
                ReadPlan::Direct => stored_results.next(),
                ReadPlan::Rejected(error) => Some(Err(error)),
                ReadPlan::OrderedStream(read) => {
                    let reads = stored_results.by_ref().take(read.stored_lane_fetches().len()).collect();
                    Some(Box::pin(read.finish(reads)).await)
                }
                ReadPlan::HomeStream(home, span) => {
                    let reads: Vec<_> = stored_results.by_ref().take(1 + home.origins().len()).collect();
                    let gateway = self.0.read_call.gateway();
                    Some(Box::pin(combine_home_stream_reads(gateway, fetch, &home, span, reads)).await)
                }
            };
            // Discard the batches if a move of the home now pauses readers, because the move may have cut off the
            // events that were read.
            results.extend(result.map(|result| {
                let (home, mut read) = (self.home_if_home_stream(fetch.lane)?, result?);
                if home.as_ref().is_some_and(|home| home.pending_move.is_some()) {
                    // The last transaction markers may lie past the cut, at the offsets of the new home's first events.
                    let is_marker = |batch: &[u8]| BatchView::new(batch).is_ok_and(|view| view.is_control());
                    let last_data = read.batches.iter().rposition(|batch| !is_marker(&batch[..]));
                    read.batches.truncate(last_data.map_or(0, |index| index + 1));
                }
                if home.is_some_and(|home| home.pauses_readers()) {
                    read.batches.clear();
                }
                Ok(read)
            }));
        }
        debug_assert_eq!(stored_results.len(), 0, "each read of a stored lane belongs to one fetch");
        results
    }

    fn plan_read(&self, fetch: LaneFetch, stored_fetches: &mut Vec<LaneFetch>) -> ReadPlan {
        let home = match self.home_if_home_stream(fetch.lane) {
            Ok(Some(home)) if !home.segments.is_empty() => home,
            Ok(home) => {
                let origin = home.map_or(fetch.lane.origin, |home| home.origin);
                stored_fetches.push(LaneFetch { lane: Lane { origin, ..fetch.lane }, ..fetch });
                return ReadPlan::Direct;
            }
            Err(error) => return ReadPlan::Rejected(error),
        };
        let catalog = self.0.read_call.gateway().catalog().state();
        let span =
            next_readable_span(&home, fetch.lane, fetch.from_offset, quarantined_in(&catalog, fetch.lane));
        stored_fetches.push(LaneFetch {
            lane: Lane { origin: span.origin, ..fetch.lane },
            from_offset: span.lane_offset(fetch.from_offset),
            read_committed: fetch.read_committed && !span.is_late,
            ..fetch
        });
        stored_fetches.extend(stored_lanes(&home, fetch.lane).map(LaneFetch::bounds_only));
        ReadPlan::HomeStream(home, span)
    }

    /// Waits until one of these stored lanes, or views that combine them, has new events since this session read it up
    /// to the given offset. May return spuriously.
    pub async fn wait_for_events(&self, positions: &[(Lane, Offset)]) {
        let (mut stored, mut ordered) = (Vec::with_capacity(positions.len()), BTreeMap::new());
        for &(lane, offset) in positions {
            match (self.order_if_ordered_stream(lane), self.home_if_home_stream(lane)) {
                (Some(order), _) => {
                    ordered.entry(lane.stream).or_insert((order, Vec::new())).1.push((lane.partition, offset))
                }
                (None, Ok(Some(home))) => stored.extend(stored_lanes(&home, lane)),
                (None, Ok(None)) => stored.push(lane),
                (None, Err(_)) => return,
            }
        }
        let mut order_waits: FuturesUnordered<_> = ordered
            .values()
            .map(|(order, offsets)| {
                order.wait_for_cut(move |cut| {
                    offsets.iter().any(|(partition, offset)| cut.stream_offset(*partition) > *offset)
                })
            })
            .collect();
        tokio::select! {
            () = self.wait_for_stored_lanes(&stored) => {}
            Some(()) = order_waits.next() => {}
        }
    }

    /// Like [`ProtocolSession::stored_lane_extents`], but for a home stream or an ordered stream, returns one combined
    /// lane (view) per partition.
    ///
    /// # Errors
    /// STREAM_NOT_FOUND, PERMISSION_DENIED, NOT_READY, NOT_LEADER, DAMAGED.
    pub async fn lane_extents(
        &self,
        stream: StreamId,
        since: Option<Timestamp>,
    ) -> Result<Vec<LaneExtent>, ApiError> {
        let extents = self.stored_lane_extents(stream, since).await?;
        let (gateway, catalog) = (self.0.read_call.gateway(), self.0.read_call.gateway().catalog().state());
        if let Some((order, row)) = gateway.sequencer().order_of(stream).zip(catalog.stream(stream)) {
            let origin_count = catalog.origins_of(row).count();
            return Box::pin(ordered_partition_extents(
                &order,
                extents,
                gateway.shard_host().local_origin(),
                origin_count,
                since.is_some(),
            ))
            .await;
        }
        let Some(home) = catalog.homes().get(stream) else { return Ok(extents) };
        let origins = home.origins();
        let mut by_partition: BTreeMap<Partition, Vec<LaneExtent>> = BTreeMap::new();
        for extent in extents.into_iter().filter(|extent| origins.contains(&extent.lane.origin)) {
            by_partition.entry(extent.lane.partition).or_default().push(extent);
        }
        let reachable = by_partition.into_iter().filter(|(_, lanes)| lanes.len() == origins.len());
        let to_view = |(partition, lanes): (Partition, Vec<LaneExtent>)| {
            let lane = Lane { stream, partition, origin: home.view_origin() };
            let bounds = lanes.iter().map(|stored| {
                (
                    stored.lane.origin,
                    OffsetBounds {
                        start_offset: stored.start_offset,
                        stable_offset: stored.stable_offset,
                        end_offset: stored.end_offset,
                    },
                )
            });
            let OffsetBounds { start_offset, stable_offset, end_offset } =
                home_partition_bounds(home, lane, &bounds.collect(), quarantined_in(&catalog, lane));
            let offset_at_time =
                earliest_stream_offset(home, lanes.iter().map(|stored| (stored.lane, stored.offset_at_time)));
            LaneExtent {
                lane,
                start_offset,
                end_offset,
                stable_offset,
                offset_at_time: offset_at_time.filter(|offset| *offset < end_offset),
                retained_bytes: lanes.iter().map(|stored| stored.retained_bytes).sum(),
            }
        };
        Ok(reachable.map(to_view).collect())
    }
}

/// Converts the reads of a [`ReadPlan::HomeStream`] to stream offsets.
async fn combine_home_stream_reads(
    gateway: &Gateway,
    fetch: &LaneFetch,
    home: &StreamHome,
    span: Span,
    reads: Vec<Result<FetchedLane, ApiError>>,
) -> Result<FetchedLane, ApiError> {
    let mut reads = reads.into_iter().collect::<Result<Vec<_>, _>>()?;
    let (catalog, mut read) = (gateway.catalog().state(), reads.remove(0));
    let lane_bounds = reads.iter().map(|lane| OffsetBounds {
        start_offset: lane.start_offset,
        stable_offset: lane.stable_offset,
        end_offset: lane.end_offset,
    });
    let bounds = home_partition_bounds(
        home,
        fetch.lane,
        &home.origins().into_iter().zip(lane_bounds).collect(),
        quarantined_in(&catalog, fetch.lane),
    );
    let (lane, lane_from) = (Lane { origin: span.origin, ..fetch.lane }, span.lane_offset(fetch.from_offset));
    debug_assert_eq!(
        span.stream_offset(lane_from),
        fetch.from_offset.max(span.stream_start),
        "the span contains the requested offset, or follows the hole that does"
    );
    read.start_offset = match read.start_offset > lane_from {
        true => span.stream_offset(read.start_offset).max(bounds.start_offset),
        false => bounds.start_offset.min(fetch.from_offset),
    };
    if span.is_late {
        let stored = std::mem::take(&mut read.batches);
        (read.batches, read.aborted_batch_offsets) =
            resolve_late_kafka_batches(gateway, home, lane, lane_from, stored).await?;
    }
    let (stored_aborted, mut read_end) = (std::mem::take(&mut read.aborted_batch_offsets), Offset::ZERO);
    for batch in std::mem::take(&mut read.batches) {
        let damaged_error = |error| damaged_batch_error(lane, lane_from, &error);
        let view = BatchView::new(&batch).map_err(damaged_error)?;
        let (base_offset, epoch) = (view.base_offset(), view.partition_leader_epoch());
        if base_offset >= span.lane_end {
            break;
        }
        let stream_offset = span.stream_offset(base_offset);
        read_end = stream_offset.plus(u64::from(view.last_offset_delta().unsigned_abs()) + 1);
        if stored_aborted.contains(&base_offset) {
            read.aborted_batch_offsets.push(stream_offset);
        }
        read.batches.push(if stream_offset == base_offset {
            batch
        } else {
            with_offset_and_epoch(batch, stream_offset, epoch)
        });
    }
    // An offset in a hole is valid even if no event follows it yet. A lower end would make the client reset its offset.
    if lowest_equivalent_offset(home, fetch.lane, fetch.from_offset, quarantined_in(&catalog, fetch.lane))
        < fetch.from_offset
    {
        read_end = read_end.max(fetch.from_offset);
    }
    read.end_offset = bounds.end_offset.max(read_end);
    read.stable_offset =
        if fetch.read_committed { bounds.stable_offset.max(read_end) } else { bounds.stable_offset };
    debug_assert!(read.stable_offset <= read.end_offset, "the stable offset never exceeds the end offset");
    Ok(read)
}
