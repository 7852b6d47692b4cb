//! Handles Fetch: reads the partitions of a client's fetch session, and waits for `min_bytes`.

mod aborted;
mod collector;
mod read_replica;
mod request;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::fetch_response::FetchableTopicResponse;
use kafka_protocol::messages::{FetchRequest, FetchResponse, TopicName};
use kafka_protocol::protocol::StrBytes;
use meridian_types::Offset;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout_at};

use crate::backend::{Caller, LaneOffsets, QuotaDirection};
use crate::fetch::collector::{FetchCollector, MemoryPermits, PartitionReadState};
use crate::fetch::read_replica::ReplicaSelector;
use crate::fetch::request::{FetchOptions, may_misread_empty_batches, to_session_request};
use crate::fetch_response::{ChunkedFetchResponse, PartitionResponse};
use crate::fetch_sessions::{
    FetchSessions, PartitionFetchParams, PartitionKey, PartitionResponses, TopicRef,
};
use crate::notices::Notices;
use crate::redirects::RecentRedirects;
use crate::session::Session;
use crate::topic::names::{self, Topic};
use crate::topic::{find, internal};

/// Delay before retrying data that exists but could not be read.
const READ_RETRY_BACKOFF: Duration = Duration::from_millis(50);
/// The first Fetch version in which a stalled or skipped transaction is reported as an error. Older versions get no
/// error, because kafkajs (version 11 at most) would stop its consumer.
const FIRST_VERSION_WITH_STALL_ERRORS: i16 = 12;

/// Handles Fetch.
pub(crate) async fn fetch<C: Caller>(
    session: &Session<C>,
    version: i16,
    request: FetchRequest,
) -> ChunkedFetchResponse {
    let (response, permits) = handle_fetch(
        session.caller(),
        session.fetch_sessions(),
        session.recent_redirects(),
        &session.notices(),
        version,
        request,
    )
    .await;
    permits.into_iter().for_each(|permits| session.attach_memory_guard(permits));
    response
}

async fn handle_fetch<C: Caller>(
    caller: &C,
    sessions: &Mutex<FetchSessions>,
    recent_redirects: &RecentRedirects,
    notices: &Notices,
    version: i16,
    request: FetchRequest,
) -> (ChunkedFetchResponse, MemoryPermits) {
    let options = FetchOptions::from_request(&request);
    let omits_empty_batches = may_misread_empty_batches(version, &request);
    let selector = ReplicaSelector::new(caller, &request.rack_id, recent_redirects);
    let deadline = Instant::now() + options.max_wait;
    let start_result = sessions.lock().start_fetch(to_session_request(version, request));
    let pending_fetch = match start_result {
        Ok(pending_fetch) => pending_fetch,
        Err(error) => return (error_response(error), MemoryPermits::new()),
    };
    // Cap the response at the client's egress limit, because a larger one would be followed by a long throttle.
    let egress_limit_bytes =
        caller.egress_bytes_per_sec().and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX);
    let mut collector = FetchCollector::new(
        resolve_partitions(caller, &pending_fetch.partition_fetches),
        options.max_bytes.min(egress_limit_bytes),
    );
    notices.forget_passed_gaps(collector.fetch_offsets());
    notices.record_rewinds(collector.fetch_offsets());
    collector.allow_crossing_gaps(|lane, fetch_offset| notices.passable_gaps(lane, fetch_offset));
    if options.read_committed {
        collector.enable_read_committed();
    }
    if omits_empty_batches {
        collector.omit_empty_batches();
    }
    if let Some(selector) = &selector {
        collector.redirect_partitions(|topic, lane| selector.redirect(caller, topic, lane));
    }
    collect_batches(caller, &mut collector, options.min_bytes, deadline).await;
    // No event can arrive here, and only an error makes the client refresh its metadata.
    if collector.is_idle() && !caller.brokers_of_lost_zones().is_empty() && recent_redirects.try_other_zones()
    {
        collector.fail_partitions(ResponseError::NotLeaderOrFollower);
    }
    collector.reported_gaps().iter().for_each(|gap| notices.record_gap(*gap));
    if version >= FIRST_VERSION_WITH_STALL_ERRORS {
        collector.report_stalled_transactions(|lane, fetch_offset, transactions| {
            notices.record_transaction_notices(lane, fetch_offset, transactions)
        });
    }
    let bytes_read = collector.bytes_by_stream();
    let (responses, permits) = collector.into_responses();
    let finish_result = sessions.lock().finish_fetch(pending_fetch, responses, new_session_id());
    let mut response = match finish_result {
        Ok((id, partition_responses)) => {
            if selector.is_some_and(|selector| selector.crosses_zones()) {
                caller.record_cross_zone_fetch(bytes_read.values().sum());
            }
            bytes_read.into_iter().for_each(|(stream, bytes)| caller.record_egress(stream, bytes));
            build_response(id, partition_responses)
        }
        Err(error) => error_response(error),
    };
    response.response_without_records.throttle_time_ms = QuotaDirection::Fetch.throttle_ms(caller);
    (response, permits)
}

fn error_response(error: ResponseError) -> ChunkedFetchResponse {
    ChunkedFetchResponse {
        response_without_records: FetchResponse::default().with_error_code(error.code()),
        records: Vec::new(),
    }
}

/// Returns a random session id, which is unlikely to match one from another connection.
fn new_session_id() -> i32 {
    (rand::random::<i32>() & i32::MAX).max(1)
}

/// Resolves the requested partitions to lanes.
fn resolve_partitions<C: Caller>(
    caller: &C,
    partitions: &[(PartitionKey, PartitionFetchParams)],
) -> Vec<Result<PartitionReadState, ResponseError>> {
    let mut topics = BTreeMap::new();
    let resolve_requested = |(key, params): &(PartitionKey, PartitionFetchParams)| {
        let topic =
            topics.entry(key.topic.clone()).or_insert_with_key(|topic_ref| resolve_topic(caller, topic_ref));
        topic
            .as_ref()
            .map_err(|error| *error)
            .and_then(|topic| resolve_partition(topic, key.partition, params))
    };
    partitions.iter().map(resolve_requested).collect()
}

/// Resolves a topic using only this node's cache. The cache is enough, because the client has already found the topic
/// through a Metadata request.
fn resolve_topic<C: Caller>(caller: &C, topic_ref: &TopicRef) -> Result<Topic, ResponseError> {
    match topic_ref {
        TopicRef::Name(name) => names::resolve_topic_name(name, |stream| caller.cached_stream(stream))
            .ok_or(ResponseError::UnknownTopicOrPartition),
        TopicRef::Id(id) => find::topic_by_id(caller, *id).ok_or(ResponseError::UnknownTopicId),
    }
}

fn resolve_partition(
    topic: &Topic,
    partition: i32,
    params: &PartitionFetchParams,
) -> Result<PartitionReadState, ResponseError> {
    let lane = topic.lane(partition).ok_or(ResponseError::UnknownTopicOrPartition)?;
    if params.leader_epoch > topic.leader_epoch() {
        return Err(ResponseError::UnknownLeaderEpoch);
    }
    // The client's leader epoch is from before a region restore, so the partition is now a different lane.
    // FENCED_LEADER_EPOCH makes the client check that its offset is valid in the new lane.
    if (0..topic.leader_epoch()).contains(&params.leader_epoch) {
        return Err(ResponseError::FencedLeaderEpoch);
    }
    let fetch_offset = u64::try_from(params.offset).map_err(|_| ResponseError::OffsetOutOfRange)?;
    if topic.is_internal() && fetch_offset > 0 {
        return Err(ResponseError::OffsetOutOfRange);
    }
    Ok(PartitionReadState::new(
        topic.clone(),
        lane,
        Offset(fetch_offset),
        usize::try_from(params.max_bytes).unwrap_or(0),
    ))
}

/// Reads until `min_bytes` are collected or the deadline passes.
async fn collect_batches<C: Caller>(
    caller: &C,
    collector: &mut FetchCollector,
    min_bytes: usize,
    deadline: Instant,
) {
    let mut is_retry = false;
    loop {
        let read_future = internal::read_including_internal_lane(caller, collector.next_reads());
        let results = if collector.is_empty() && !is_retry {
            read_future.await
        } else {
            // Use a timeout, because a fetch that already holds memory permits must not wait indefinitely for more.
            // A retry may wait for a bucket again.
            let Ok(results) = timeout_at(deadline, read_future).await else { return };
            results
        };
        collector.add_results(results);
        reject_offsets_past_end(caller, collector).await;
        if collector.has_enough_bytes(min_bytes) {
            return;
        }
        if collector.has_more_data() {
            continue;
        }
        if collector.is_done() {
            return;
        }
        is_retry = collector.has_unreadable_data();
        let wait_for_data = async {
            if is_retry {
                sleep(READ_RETRY_BACKOFF).await;
            } else {
                caller
                    .wait_for_events(&internal::without_internal_lane(collector.reads_awaiting_data()))
                    .await;
            }
        };
        if timeout_at(deadline, wait_for_data).await.is_err() {
            return;
        }
    }
}

/// Rejects fetch offsets that this region has not written yet.
///
/// This node's end offset may be stale, so each lane's current end is queried first. A wrongly rejected client would
/// reset its offset, and reread or skip events.
async fn reject_offsets_past_end<C: Caller>(caller: &C, collector: &mut FetchCollector) {
    for past_end in collector.offsets_past_end() {
        let extents = caller.lane_ends(past_end.topic.stream()).await;
        let ends_before_offset =
            |extent: &LaneOffsets| extent.lane == past_end.lane && extent.end_offset < past_end.fetch_offset;
        let extent = extents.unwrap_or_default().into_iter().find(ends_before_offset);
        if let Some(extent) = extent
            && caller.is_invalid_everywhere(extent, past_end.fetch_offset).await
        {
            collector.reject_offset(&past_end);
        }
    }
}

/// Groups consecutive partitions by topic.
fn build_response(session_id: i32, responses: PartitionResponses) -> ChunkedFetchResponse {
    let mut topics: Vec<(TopicRef, FetchableTopicResponse)> = Vec::new();
    let mut all_records = Vec::with_capacity(responses.len());
    for (key, PartitionResponse { data, records }) in responses {
        all_records.push(records);
        let response_data = data.with_partition_index(key.partition);
        match topics.last_mut().filter(|(topic_ref, _)| *topic_ref == key.topic) {
            Some((_, topic)) => topic.partitions.push(response_data),
            None => {
                let topic = FetchableTopicResponse::default().with_partitions(vec![response_data]);
                let topic = match &key.topic {
                    TopicRef::Name(name) => {
                        topic.with_topic(TopicName(StrBytes::from_string(name.to_string())))
                    }
                    TopicRef::Id(id) => topic.with_topic_id(*id),
                };
                topics.push((key.topic, topic));
            }
        }
    }
    let topics = topics.into_iter().map(|(_, topic)| topic).collect();
    let response_without_records =
        FetchResponse::default().with_session_id(session_id).with_responses(topics);
    ChunkedFetchResponse { response_without_records, records: all_records }
}
