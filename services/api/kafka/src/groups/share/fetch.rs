//! Handles ShareFetch: applies a member's acknowledgements, then leases it the next events of its session's partitions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::share_fetch_response::{
    LeaderIdAndEpoch, PartitionData, ShareFetchableTopicResponse,
};
use kafka_protocol::messages::{ShareFetchRequest, ShareFetchResponse};
use meridian_coordination::kafka::assignors::TopicPartition;
use meridian_coordination::kafka::share::session_state::{AckBatch, Lease};
use meridian_types::{Lane, StreamName};
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::{Instant, sleep_until};

use super::acknowledge::{
    Acknowledgements, FINAL_SESSION_EPOCH, INITIAL_SESSION_EPOCH, close_session, collect_acks,
    resume_session, settle_acknowledgements, share_member_id,
};
use super::records::{LeasedRecord, encode_batches};
use super::{ShareError, error_code_and_message};
use crate::coordinator::share::session::{MAX_EVENTS_PER_QUEUE_CALL, ShareSession, release_leases};
use crate::groups::native_groups::stream_ref;
use crate::groups::{group_by_topic, permissions};
use crate::session::Session;
use crate::topic::find;
use crate::{Caller, QuotaDirection};

/// Maximum time that a fetch waits for events. Kept short, because a disconnected client's events stay leased until the
/// wait ends.
const MAX_FETCH_WAIT: Duration = Duration::from_secs(5);
/// How long to wait on each stream when a session reads several. Waiting on all streams at once would lease events that
/// do not fit in the response, or that arrive after it was sent.
const STREAM_POLL_TIMEOUT: Duration = Duration::from_millis(50);
/// How long to delay the response to a fetch that cannot be served. Clients retry immediately after any response, so
/// they would otherwise loop.
const EMPTY_RESPONSE_DELAY: Duration = Duration::from_millis(500);
/// The shortest lease renewal that the backend accepts. Renewals are based on the remaining lease time that the backend
/// reported, which may be slightly shorter, so they are raised to this minimum.
const MIN_LEASE_DURATION: Duration = Duration::from_secs(1);
/// Maximum length of the client id within a worker name.
const MAX_CLIENT_ID_BYTES_IN_WORKER_NAME: usize = 200;

/// The lanes of one stream that a session fetches, each with its Kafka partition and leader epoch.
type PartitionsByLane = BTreeMap<Lane, (TopicPartition, i32)>;

/// Handles ShareFetch. Ignores `share_acquire_mode`: a response never has more events than requested, which is correct
/// in both modes (KIP-1206).
pub(crate) async fn share_fetch<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: ShareFetchRequest,
) -> ShareFetchResponse {
    let result = handle_fetch(session, request).await;
    let (error, message) = error_code_and_message(&result);
    let response = result.unwrap_or_default().with_error_code(error).with_error_message(message);
    response.with_throttle_time_ms(QuotaDirection::Fetch.throttle_ms(session.caller()))
}

async fn handle_fetch<C: Caller>(
    session: &Session<C>,
    request: ShareFetchRequest,
) -> Result<ShareFetchResponse, ShareError> {
    let (caller, epoch) = (session.caller(), request.share_session_epoch);
    let max_wait = Duration::from_millis(u64::try_from(request.max_wait_ms).unwrap_or(0));
    let deadline = Instant::now() + max_wait.min(MAX_FETCH_WAIT);
    let member_id = share_member_id(caller, request.group_id.as_ref(), request.member_id.as_ref())?;
    let mut acks = collect_acks!(request.topics);
    let share_session = if epoch == INITIAL_SESSION_EPOCH {
        if acks.values().any(|ack_batches| !ack_batches.is_empty()) {
            return Err(ShareError::new(
                ResponseError::InvalidRequest,
                "a request that opens a share session must not contain acknowledgements",
            ));
        }
        // Check the consume permission. Without this check, any client that knows a member's id could replace that
        // member's session.
        let topics = group_by_topic(acks.keys().map(|partition| (*partition, ()))).into_keys();
        let streams: Vec<_> =
            topics.filter_map(|id| Some(find::topic_by_id(caller, id)?.stream().name.clone())).collect();
        permissions::check_consume_permission(caller, &member_id.group, &streams).await?;
        session.share_sessions().open(caller.clone(), member_id)?
    } else {
        resume_session(session, &member_id, epoch)?
    };
    let forgotten_partitions = request.forgotten_topics_data.iter().flat_map(|topic| {
        topic.partitions.iter().map(|&partition| TopicPartition { topic: topic.topic_id, partition })
    });
    let session_partitions =
        share_session.state.lock().update_partitions(acks.keys().copied(), forgotten_partitions);
    let session_partitions =
        session_partitions.inspect_err(|_| session.groups().share_groups.close_session(&share_session))?;
    acks.retain(|_, ack_batches| !ack_batches.is_empty());
    let mut builder = ShareFetchResponseBuilder {
        session,
        share_session: &share_session,
        deadline,
        partitions: BTreeMap::new(),
    };
    for (partition, result) in settle_acknowledgements(caller, &share_session, &acks).await {
        let partition_data = builder.partition_mut(partition);
        (partition_data.acknowledge_error_code, partition_data.acknowledge_error_message) =
            error_code_and_message(&result);
    }
    let to_usize = |number: i32| usize::try_from(number).unwrap_or(0);
    if epoch == FINAL_SESSION_EPOCH {
        close_session(session, &share_session).await;
    } else if request.max_records > 0 {
        let streams = builder.resolve_streams(&session_partitions);
        if !builder.poll_streams(streams, to_usize(request.max_records), to_usize(request.max_bytes)).await {
            sleep_until(deadline.min(Instant::now() + EMPTY_RESPONSE_DELAY)).await;
        }
    }
    let topics = group_by_topic(builder.partitions.into_iter()).into_iter();
    let topics = topics.map(|(id, partitions)| {
        ShareFetchableTopicResponse::default().with_topic_id(id).with_partitions(partitions)
    });
    let response = ShareFetchResponse::default().with_responses(topics.collect());
    Ok(response.with_acquisition_lock_timeout_ms(share_session.lease_duration_ms.load(Relaxed)))
}

/// Builds a ShareFetch response.
struct ShareFetchResponseBuilder<'a, C: Caller> {
    session: &'a Session<C>,
    share_session: &'a ShareSession<C>,
    deadline: Instant,
    partitions: BTreeMap<TopicPartition, PartitionData>,
}

impl<C: Caller> ShareFetchResponseBuilder<'_, C> {
    fn partition_mut(&mut self, partition: TopicPartition) -> &mut PartitionData {
        self.partitions.entry(partition).or_insert_with(|| {
            let no_leader = LeaderIdAndEpoch::default().with_leader_id(-1).with_leader_epoch(-1);
            PartitionData::default().with_partition_index(partition.partition).with_current_leader(no_leader)
        })
    }

    fn set_error(&mut self, partition: TopicPartition, share_error: ShareError) {
        let partition_data = self.partition_mut(partition);
        (partition_data.error_code, partition_data.error_message) =
            (share_error.error.code(), share_error.message);
    }

    /// Resolves `partitions` to lanes, grouped by stream. Sets an error in the response for each unknown partition.
    fn resolve_streams(&mut self, partitions: &[TopicPartition]) -> Vec<(StreamName, PartitionsByLane)> {
        let mut streams: BTreeMap<StreamName, PartitionsByLane> = BTreeMap::new();
        for (id, partitions) in group_by_topic(partitions.iter().map(|partition| (*partition, *partition))) {
            let topic = find::topic_by_id(self.session.caller(), id);
            for partition in partitions {
                match topic.as_ref().map(|topic| (topic, topic.lane(partition.partition))) {
                    Some((topic, Some(lane))) => {
                        let lanes = streams.entry(topic.stream().name.clone()).or_default();
                        lanes.extend(
                            topic
                                .stream()
                                .stored_lanes(lane)
                                .map(|lane| (lane, (partition, topic.leader_epoch()))),
                        );
                    }
                    Some(_) => self.set_error(partition, ResponseError::UnknownTopicOrPartition.into()),
                    None => self.set_error(partition, ResponseError::UnknownTopicId.into()),
                }
            }
        }
        streams.into_iter().collect()
    }

    /// Polls the streams in rotation until one has events or the deadline passes. Returns `false` if the fetch cannot
    /// be served now.
    async fn poll_streams(
        &mut self,
        mut streams: Vec<(StreamName, PartitionsByLane)>,
        max_events: usize,
        max_bytes: usize,
    ) -> bool {
        let max_events = self
            .share_session
            .state
            .lock()
            .reserve_lease_capacity(max_events.min(MAX_EVENTS_PER_QUEUE_CALL), Instant::now().into_std());
        let mut unpolled_streams = streams.len();
        while max_events > 0 && !streams.is_empty() {
            let time_left = self.deadline.saturating_duration_since(Instant::now());
            let lease_wait = match streams.len() {
                1 => time_left,
                _ if unpolled_streams > 0 => Duration::ZERO,
                _ => time_left.min(STREAM_POLL_TIMEOUT),
            };
            let stream_index = self.share_session.stream_poll_count.fetch_add(1, Relaxed) % streams.len();
            let (stream, lanes) = &streams[stream_index];
            let wake_at = Instant::now() + lease_wait;
            match self.lease_events(stream, lanes, max_events, lease_wait).await {
                Ok(leased) if leased.is_empty() => sleep_unless_elapsed(wake_at).await,
                Ok(leased) => return self.add_events(stream, lanes, leased, max_bytes).await,
                Err(error) => {
                    let share_error = ShareError::for_partition(&error);
                    let (_, lanes) = streams.remove(stream_index);
                    lanes
                        .into_values()
                        .for_each(|(partition, _)| self.set_error(partition, share_error.clone()));
                }
            }
            unpolled_streams = unpolled_streams.saturating_sub(1);
            if unpolled_streams == 0 && Instant::now() >= self.deadline {
                return true;
            }
        }
        false
    }

    /// Leases events from a stream's queue. The first call creates the queue.
    async fn lease_events(
        &self,
        stream: &StreamName,
        lanes: &PartitionsByLane,
        max_events: usize,
        wait: Duration,
    ) -> Result<Vec<v1::LeasedEvent>, ApiError> {
        let client = self.session.client_id();
        let request = v1::ReceiveRequest {
            stream: Some(stream_ref(stream.as_str())),
            group: self.share_session.member.group.name.to_string(),
            worker: format!(
                "{}@{}",
                &client[..client.floor_char_boundary(MAX_CLIENT_ID_BYTES_IN_WORKER_NAME)],
                self.session.client_address()
            ),
            max_events: max_events as u32,
            wait_ms: wait.as_millis() as u64,
            lanes: lanes.keys().map(|lane| (*lane).into()).collect(),
            ..v1::ReceiveRequest::default()
        };
        let response = self.session.caller().call_rpc(request).await;
        match response {
            Ok(v1::ReceiveResponse { events, .. }) => Ok(events),
            // The queue was deleted while the fetch waited for events. The next fetch recreates it.
            Err(error) if error.reason == Reason::GroupNotFound => Ok(Vec::new()),
            // Return no events and no error, because the response reports the throttle time.
            Err(error) if error.reason == Reason::QuotaExceeded => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    /// Adds leased events to the response, and releases those that do not fit without counting an attempt. Returns
    /// `false` if none fit.
    async fn add_events(
        &mut self,
        stream: &StreamName,
        lanes: &PartitionsByLane,
        leased: Vec<v1::LeasedEvent>,
        max_bytes: usize,
    ) -> bool {
        let view = self.session.caller().cached_stream(stream.as_str());
        let (stream, now): (Arc<str>, _) = (stream.as_str().into(), Instant::now().into_std());
        let lease_ms = leased.iter().map(|leased| leased.lease_ms).min().unwrap_or(0);
        let (mut leases, mut leases_to_release, mut bytes) = (Vec::new(), Vec::new(), 0);
        let mut records: BTreeMap<(TopicPartition, i32), Vec<LeasedRecord>> = BTreeMap::new();
        for leased_event in leased {
            // Copy the token, so that the lease does not keep the events' buffer alive.
            let lease_token = leased_event.lease.to_vec().into();
            let lease_duration = Duration::from_millis(leased_event.lease_ms);
            let lease = Lease {
                stream_name: stream.clone(),
                token: lease_token,
                expires_at: now + lease_duration,
                duration: lease_duration.max(MIN_LEASE_DURATION),
            };
            // The lease may be for a lane that was not requested, because a node that runs the previous release
            // ignores the request's lane filter.
            let lane = leased_event.lane.and_then(|lane| Lane::try_from(&lane).ok());
            let offset = match (&view, lane, &leased_event.event) {
                (Some(view), Some(lane), Some(event)) => {
                    view.event_topic_offset(self.session.caller(), lane, meridian_types::Offset(event.offset))
                        .await
                }
                _ => None,
            };
            let partition_record = lane.zip(leased_event.event).and_then(|(lane, event)| {
                let offset = offset?.0;
                Some((
                    lanes.get(&lane)?,
                    LeasedRecord::new(v1::StoredEvent { offset, ..event }, leased_event.tries),
                ))
            });
            // Add an event's size even if the event does not fit, so that no later, smaller event is delivered ahead
            // of it.
            bytes += partition_record.as_ref().map_or(0, |(_, record)| record.max_encoded_bytes());
            // As in Kafka, the first event may exceed the byte limit, because an oversized event could otherwise never
            // be delivered.
            match partition_record.filter(|_| leases.is_empty() || bytes <= max_bytes) {
                Some((partition_and_epoch, record)) => {
                    leases.push(((partition_and_epoch.0, record.offset), lease));
                    records.entry(*partition_and_epoch).or_default().push(record);
                }
                None => leases_to_release.push(lease),
            }
        }
        let mut encoded_partitions = Vec::new();
        for ((partition, epoch), partition_records) in records {
            match encode_batches(partition_records, epoch) {
                Ok(batches) => encoded_partitions.push((partition, batches)),
                // Do not release the leases of events that cannot be encoded. Each lease then counts as a delivery
                // attempt, and the events are eventually dead-lettered.
                Err(error) => {
                    self.set_error(partition, ShareError::new(ResponseError::CorruptMessage, error))
                }
            }
        }
        let reservation = self
            .session
            .groups()
            .share_groups
            .memory_budget
            .reserve(encoded_partitions.iter().map(|(_, (bytes, _))| bytes.len()).sum());
        let reservation = reservation
            .filter(|_| !leases.is_empty() && self.share_session.state.lock().insert_leases(&leases));
        let is_added = reservation.is_some();
        if let Some(reservation) = reservation {
            self.session.attach_memory_guard(Box::new(reservation));
            self.share_session.set_lease_duration(Duration::from_millis(lease_ms));
            for (partition, (bytes, acquired_ranges)) in encoded_partitions {
                let partition_data = self.partition_mut(partition);
                (partition_data.records, partition_data.acquired_records) = (Some(bytes), acquired_ranges);
            }
        } else {
            drop(encoded_partitions);
            leases_to_release.extend(leases.into_iter().map(|(_, lease)| lease));
        }
        let release_without_attempt =
            v1::GiveBack { delay_ms: Some(0), reason: String::new(), untried: true };
        release_leases(
            self.session.caller(),
            &self.share_session.member.group,
            leases_to_release,
            release_without_attempt,
        )
        .await;
        is_added
    }
}

/// Sleeps until `wake_at`. Returns immediately if that time has passed, because even an elapsed tokio timer waits for
/// the next tick.
async fn sleep_unless_elapsed(wake_at: Instant) {
    if Instant::now() < wake_at {
        sleep_until(wake_at).await;
    }
}
