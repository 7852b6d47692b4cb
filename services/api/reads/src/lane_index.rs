//! Queries a lane's index for the offset that corresponds to a timestamp, and for the lane's producers.
//!
//! A node of this region that stores the lane answers the query from its index. It reads events only to find a producer's
//! batches before the cut of a failover domain.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use meridian_shard::{
    LaneProducerState, LogReader, ProducerBatchFilter, ProducerLookup, ReadError, read_producer_state,
};
use meridian_storage::index::{ProducerState, RecentProducerBatch};
use meridian_types::{Hlc, Lane, Offset, ProducerEpoch, ProducerId, Seq, Timestamp};
use meridian_wire::{ApiError, Reason, v1};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::generations::ReadGeneration;
use crate::local_replicas::run_blocking;
use crate::open_transactions::list_open_transactions;
use crate::reads::ReadRouter;
use crate::routed_read::query_lane_replica;
use crate::tier::extents::extend_time_lookup;
use crate::tier::read::has_bucket;

/// Maximum number of producers listed for a lane, excluding those with an open transaction.
const MAX_LISTED_PRODUCERS: usize = 1000;
const MAX_CONCURRENT_PRODUCER_LOOKUPS: usize = 32;
const LOOKUP_WARNING_INTERVAL: Duration = Duration::from_secs(10);
const LAGGING_REPLICA_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Queries the index of this node's replica.
pub async fn query_local_lane_index(
    reads: &ReadRouter,
    lane: Lane,
    request: &v1::ReadLaneIndexRequest,
) -> Result<v1::ReadLaneIndexResponse, ApiError> {
    let generation = ReadGeneration::of_local_lane(reads, lane)?;
    let response = query_active_generation(reads, lane, request).await;
    generation.check(reads).and(response)
}

/// Like [`query_local_lane_index`], on any node of this region that serves the lane.
pub async fn query_lane_index(
    reads: &ReadRouter,
    lane: Lane,
    request: &v1::ReadLaneIndexRequest,
) -> Result<v1::ReadLaneIndexResponse, ApiError> {
    let query_local = || query_local_lane_index(reads, lane, request);
    let query_remote = |node| reads.peers().query_lane_index(node, lane, request);
    Ok(query_lane_replica(reads, lane, query_local, query_remote).await?.1)
}

async fn query_active_generation(
    reads: &ReadRouter,
    lane: Lane,
    request: &v1::ReadLaneIndexRequest,
) -> Result<v1::ReadLaneIndexResponse, ApiError> {
    let (reader, time, with_producers) =
        (reads.shard_host().reader(), request.time_ms, request.with_producers);
    if request.lists_open_transactions {
        let tenant = reads.catalog().state().stream(lane.stream).map(|row| row.tenant);
        let (tenant, shard) = tenant.zip(reads.shard_of(lane)).ok_or_else(|| reads.not_ready_error())?;
        let open_transactions = run_blocking(move || list_open_transactions(&reader, tenant, shard)).await?;
        return Ok(v1::ReadLaneIndexResponse { open_transactions, ..Default::default() });
    }
    if let Some(id) = request.producer_id {
        let filter = ProducerBatchFilter {
            epoch: ProducerEpoch(request.producer_epoch.try_into().unwrap_or(i16::MAX)),
            excluded: request
                .excluded_ranges
                .iter()
                .map(|range| Offset(range.start)..Offset(range.end))
                .collect(),
        };
        return run_blocking(move || read_producer(&reader, lane, ProducerId(id), &filter)).await;
    }
    let (mut response, time) = run_blocking(move || {
        let Some(state) = reader.lane_state(lane)? else { return Ok(Default::default()) };
        let time = time.map_or(state.max_timestamp, Timestamp);
        let offset = reader.offset_at_time(lane, time)?;
        let mut producers = Vec::new();
        if with_producers {
            let open_transactions =
                reader.open_transactions()?.into_iter().filter(|(open_lane, _)| *open_lane == lane);
            let open_transactions: BTreeMap<ProducerId, Offset> = open_transactions
                .map(|(_, transaction)| (transaction.producer, transaction.first_offset))
                .collect();
            let mut producer_states: BTreeMap<_, _> =
                reader.list_producers(lane, ProducerId(0), MAX_LISTED_PRODUCERS)?.into_iter().collect();
            for id in open_transactions.keys() {
                producer_states.extend(reader.list_producers(lane, *id, 1)?);
            }
            producers.extend(producer_states.into_iter().map(|(id, state)| v1::LaneProducer {
                id: id.0,
                epoch: state.epoch.0.into(),
                last_sequence: state.batches.last().map(|batch| batch.last_sequence),
                last_stored_ms: state.batches.last().map(|batch| batch.hlc.time().0),
                transaction_start: open_transactions.get(&id).map(|first_offset| first_offset.0),
            }));
        }
        let end_without_transactions = (!reader.lane_has_transactions(lane)?).then_some(state.end_offset.0);
        let at = offset.map(|offset| offset.0);
        let response =
            v1::ReadLaneIndexResponse { at, producers, end_without_transactions, ..Default::default() };
        Ok((response, time))
    })
    .await?;
    if let Some(offset) = response.at.filter(|_| !with_producers && has_bucket(reads)) {
        response.at = Some(Box::pin(extend_time_lookup(reads, lane, time, Offset(offset))).await?.0);
    }
    Ok(response)
}

fn read_producer(
    reader: &LogReader,
    lane: Lane,
    id: ProducerId,
    filter: &ProducerBatchFilter,
) -> Result<v1::ReadLaneIndexResponse, ReadError> {
    // Read the end first, so that the producer's state is at least as new.
    let lane_end = Some(reader.lane_state(lane)?.map_or(0, |state| state.end_offset.0));
    let mut response = v1::ReadLaneIndexResponse { lane_end, ..Default::default() };
    if let Some(state) = read_producer_state(reader, lane, id, filter)? {
        response.producer_epoch = Some(state.epoch.0.into());
        response.recent_batches.extend(state.batches.iter().map(|batch| v1::RecentProducerBatch {
            first_sequence: batch.first_sequence,
            last_sequence: batch.last_sequence,
            base_offset: batch.base_offset.0,
            seq: batch.seq.0,
            hlc: batch.hlc.0,
        }));
    }
    Ok(response)
}

fn producer_state_from_wire(response: &v1::ReadLaneIndexResponse) -> Option<ProducerState> {
    let epoch = ProducerEpoch(response.producer_epoch?.try_into().ok()?);
    let batches = response.recent_batches.iter().map(|batch| RecentProducerBatch {
        first_sequence: batch.first_sequence,
        last_sequence: batch.last_sequence,
        base_offset: Offset(batch.base_offset),
        seq: Seq(batch.seq),
        hlc: Hlc(batch.hlc),
    });
    Some(ProducerState { epoch, batches: batches.collect() })
}

/// Answers the producer lookups of this node's shards. Never returns.
pub async fn run_producer_lookups(reads: ReadRouter) {
    let next_warning = Mutex::new(Instant::now());
    let workers: Vec<_> = (0..MAX_CONCURRENT_PRODUCER_LOOKUPS)
        .map(|_| answer_producer_lookups(reads.clone(), &next_warning))
        .collect();
    join_all(workers).await;
}

async fn answer_producer_lookups(reads: ReadRouter, next_warning: &Mutex<Instant>) {
    while let Some(lookup) = reads.shard_host().producer_lookups().receive().await {
        let ProducerLookup { lane, producer, cut, filter, mut reply } = lookup;
        let result = tokio::select! {
            biased;
            () = reply.closed() => continue,
            result = Box::pin(look_up_producer(&reads, lane, producer, cut, &filter)) => result,
        };
        match result {
            Ok(state) => drop(reply.send(state)),
            Err(error) if error.reason == Reason::NotReady && Instant::now() >= *next_warning.lock() => {
                *next_warning.lock() = Instant::now() + LOOKUP_WARNING_INTERVAL;
                tracing::warn!(%lane, %error, "idempotent producers are waiting for an earlier home's events");
            }
            Err(error) => tracing::debug!(%lane, %error, "failed to look up a producer in an earlier home"),
        }
    }
}

/// Checks that a lookup may ignore the events before `cut` that this region lacks. If they can still arrive, readers
/// would receive them as well as their retries, because only late copies are hidden.
fn check_missing_events_are_gone(reads: &ReadRouter, lane: Lane, cut: Offset) -> Result<(), ApiError> {
    let catalog = reads.catalog().state();
    if catalog.shard_of(lane).is_none()
        || catalog.lane_has_ended(lane)
        || cut.era() < catalog.era_of(lane)
        || cut <= reads.first_untrimmed_offset(lane)
    {
        return Ok(());
    }
    let message = format!(
        "cannot recognise retries until lane {lane} is mirrored up to offset {cut}; check `meridian lag`, and \
         restore or remove region {} if it is lost",
        catalog.origin_name(lane.origin)
    );
    Err(ApiError::new(Reason::NotReady, message))
}

/// Returns a producer's state from a replica that has the lane up to `cut`, or as much of it as has survived.
async fn look_up_producer(
    reads: &ReadRouter,
    lane: Lane,
    id: ProducerId,
    cut: Offset,
    filter: &ProducerBatchFilter,
) -> Result<LaneProducerState, ApiError> {
    let unknown = LaneProducerState { origin: lane.origin, state: None, is_complete: false };
    let generation = ReadGeneration::current(reads, lane.stream);
    let shards = reads
        .catalog()
        .state()
        .stream(lane.stream)
        .map(|row| reads.shards_of_stream(row))
        .unwrap_or_default();
    let Some(shard) = reads.shard_of(lane).filter(|shard| shards.contains(shard)) else {
        return generation.check(reads).map(|()| unknown);
    };
    let request = &v1::ReadLaneIndexRequest {
        producer_id: Some(id.0),
        producer_epoch: filter.epoch.0.into(),
        excluded_ranges: filter
            .excluded
            .iter()
            .map(|range| v1::LaneRange { start: range.start.0, end: range.end.0, ..Default::default() })
            .collect(),
        ..Default::default()
    };
    let mut required_end = cut;
    loop {
        let response = Box::pin(query_lane_index(reads, lane, request)).await?;
        // A node of release 0.3.0 ignores `producer_id`.
        let Some(end) = response.lane_end.map(Offset) else { return Ok(unknown) };
        if end >= required_end {
            return Ok(LaneProducerState {
                state: producer_state_from_wire(&response),
                is_complete: end >= cut,
                ..unknown
            });
        }
        // Wait for a lagging replica. A wait for another region would hold up the lookups of other lanes.
        if lane.origin != reads.shard_host().local_origin() {
            let extents =
                Box::pin(reads.leader_confirmed_extents(lane.stream, BTreeSet::from([shard]))).await?;
            let region_end =
                extents.iter().find(|extent| extent.lane == lane).map(|extent| extent.end_offset);
            required_end = required_end.min(region_end.unwrap_or_default());
            if required_end < cut {
                check_missing_events_are_gone(reads, lane, cut)?;
            }
        }
        tokio::time::sleep(LAGGING_REPLICA_POLL_INTERVAL).await;
    }
}
