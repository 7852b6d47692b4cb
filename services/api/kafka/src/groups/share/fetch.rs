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
use meridian_types::{Lane, StreamName};
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::{Instant, sleep_until};

use super::acknowledge::{Acknowledgements, CLOSES, OPENS, acknowledge, close, resume, said_of, sharer};
use super::records::{Record, batches};
use super::{Refused, told};
use crate::coordinator::share::holding::{Lease, Said};
use crate::coordinator::share::sharing::{EVENTS, Sharing, give_back};
use crate::groups::bus_groups::stream_ref;
use crate::groups::{per_topic, rights};
use crate::session::Session;
use crate::topic::find;
use crate::{Caller, Flow};

/// A disconnect is noticed only after the wait, and until then the client's events stay leased.
const WAIT: Duration = Duration::from_secs(5);
/// Wait per stream when a session reads several. Waiting on all of them at once would lease events that do not fit in
/// the response, or that arrive after it.
const TURN: Duration = Duration::from_millis(50);
/// Clients retry immediately after any response, so a fetch that cannot be served is delayed by this long.
const PAUSE: Duration = Duration::from_millis(500);
/// Shortest renewal that the backend accepts. It reports the remaining time of a lease, which may be slightly less.
const SHORTEST_LEASE: Duration = Duration::from_secs(1);
/// Maximum length of the client id within a worker name.
const CLIENT_BYTES: usize = 200;

/// The lanes of one stream that a session fetches, each with its Kafka partition and leader epoch.
type Lanes = BTreeMap<Lane, (TopicPartition, i32)>;

/// Handles ShareFetch.
pub(crate) async fn share_fetch<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: ShareFetchRequest,
) -> ShareFetchResponse {
    let answered = answer(session, request).await;
    let (error, message) = told(&answered);
    let response = answered.unwrap_or_default().with_error_code(error).with_error_message(message);
    response.with_throttle_time_ms(Flow::Out.throttle_ms(session.caller()))
}

async fn answer<C: Caller>(
    session: &Session<C>,
    request: ShareFetchRequest,
) -> Result<ShareFetchResponse, Refused> {
    let (caller, epoch) = (session.caller(), request.share_session_epoch);
    let wait = Duration::from_millis(u64::try_from(request.max_wait_ms).unwrap_or(0));
    let deadline = Instant::now() + wait.min(WAIT);
    let who = sharer(caller, request.group_id.as_ref(), request.member_id.as_ref())?;
    let mut named = said_of!(request.topics);
    let sharing = if epoch == OPENS {
        if named.values().any(|said| !said.is_empty()) {
            return Err(Refused::new(
                ResponseError::InvalidRequest,
                "a request that opens a share session must not contain acknowledgements",
            ));
        }
        // Without this check, any client that knows a member's id could replace that member's session.
        let topics = per_topic(named.keys().map(|partition| (*partition, ()))).into_keys();
        let streams: Vec<_> =
            topics.filter_map(|id| Some(find::by_id(caller, id)?.stream().name.clone())).collect();
        rights::check_consume(caller, &who.group, &streams).await?;
        session.shares().open(caller.clone(), who)?
    } else {
        resume(session, &who, epoch)?
    };
    let forgotten = request.forgotten_topics_data.iter().flat_map(|of| {
        of.partitions.iter().map(|&partition| TopicPartition { topic: of.topic_id, partition })
    });
    let followed = sharing.holding.lock().follow(named.keys().copied(), forgotten);
    let followed = followed.inspect_err(|_| session.groups().shares.close(&sharing))?;
    named.retain(|_, said| !said.is_empty());
    let mut fetch = Fetch { session, sharing: &sharing, deadline, answers: BTreeMap::new() };
    for (partition, result) in acknowledge(caller, &sharing, &named).await {
        let answer = fetch.of(partition);
        (answer.acknowledge_error_code, answer.acknowledge_error_message) = told(&result);
    }
    let count = |number: i32| usize::try_from(number).unwrap_or(0);
    if epoch == CLOSES {
        close(session, &sharing).await;
    } else if request.max_records > 0 {
        let streams = fetch.streams(&followed);
        if !fetch.gather(streams, count(request.max_records), count(request.max_bytes)).await {
            sleep_until(deadline.min(Instant::now() + PAUSE)).await;
        }
    }
    let topics = per_topic(fetch.answers.into_iter()).into_iter();
    let topics =
        topics.map(|(id, all)| ShareFetchableTopicResponse::default().with_topic_id(id).with_partitions(all));
    let response = ShareFetchResponse::default().with_responses(topics.collect());
    Ok(response.with_acquisition_lock_timeout_ms(sharing.lease_ms.load(Relaxed)))
}

/// Builds a ShareFetch response.
struct Fetch<'a, C: Caller> {
    session: &'a Session<C>,
    sharing: &'a Sharing<C>,
    deadline: Instant,
    answers: BTreeMap<TopicPartition, PartitionData>,
}

impl<C: Caller> Fetch<'_, C> {
    fn of(&mut self, partition: TopicPartition) -> &mut PartitionData {
        self.answers.entry(partition).or_insert_with(|| {
            let nobody = LeaderIdAndEpoch::default().with_leader_id(-1).with_leader_epoch(-1);
            PartitionData::default().with_partition_index(partition.partition).with_current_leader(nobody)
        })
    }

    fn refuse(&mut self, partition: TopicPartition, refused: Refused) {
        let answer = self.of(partition);
        (answer.error_code, answer.error_message) = (refused.error.code(), refused.message);
    }

    /// Resolves partitions to lanes by stream, and sets an error on unknown ones.
    fn streams(&mut self, partitions: &[TopicPartition]) -> Vec<(StreamName, Lanes)> {
        let mut streams: BTreeMap<StreamName, Lanes> = BTreeMap::new();
        for (id, partitions) in per_topic(partitions.iter().map(|partition| (*partition, *partition))) {
            let topic = find::by_id(self.session.caller(), id);
            for partition in partitions {
                match topic.as_ref().map(|topic| (topic, topic.lane(partition.partition))) {
                    Some((topic, Some(lane))) => {
                        let lanes = streams.entry(topic.stream().name.clone()).or_default();
                        lanes.insert(lane, (partition, topic.epoch()));
                    }
                    Some(_) => self.refuse(partition, ResponseError::UnknownTopicOrPartition.into()),
                    None => self.refuse(partition, ResponseError::UnknownTopicId.into()),
                }
            }
        }
        streams.into_iter().collect()
    }

    /// Polls the streams in rotation until one has events or the deadline passes. Returns `false` if the fetch cannot
    /// be served now.
    async fn gather(&mut self, mut streams: Vec<(StreamName, Lanes)>, events: usize, bytes: usize) -> bool {
        let events = self.sharing.holding.lock().may_take(events.min(EVENTS), Instant::now().into_std());
        let mut unasked = streams.len();
        while events > 0 && !streams.is_empty() {
            let left = self.deadline.saturating_duration_since(Instant::now());
            let wait = match streams.len() {
                1 => left,
                _ if unasked > 0 => Duration::ZERO,
                _ => left.min(TURN),
            };
            let turn = self.sharing.turn.fetch_add(1, Relaxed) % streams.len();
            let (stream, lanes) = &streams[turn];
            let until = Instant::now() + wait;
            match self.receive(stream, lanes, events, wait).await {
                Ok(leased) if leased.is_empty() => sleep_unless_over(until).await,
                Ok(leased) => return self.give(stream, lanes, leased, bytes).await,
                Err(error) => {
                    let refused = Refused::of_partition(&error);
                    let (_, lanes) = streams.remove(turn);
                    lanes.into_values().for_each(|(partition, _)| self.refuse(partition, refused.clone()));
                }
            }
            unasked = unasked.saturating_sub(1);
            if unasked == 0 && Instant::now() >= self.deadline {
                return true;
            }
        }
        false
    }

    /// Leases events from a stream's queue. The first call creates the queue.
    async fn receive(
        &self,
        stream: &StreamName,
        lanes: &Lanes,
        events: usize,
        wait: Duration,
    ) -> Result<Vec<v1::LeasedEvent>, ApiError> {
        let client = self.session.client_id();
        let request = v1::ReceiveRequest {
            stream: Some(stream_ref(stream.as_str())),
            group: self.sharing.who.group.name.to_string(),
            worker: format!(
                "{}@{}",
                &client[..client.floor_char_boundary(CLIENT_BYTES)],
                self.session.address()
            ),
            max_events: events as u32,
            wait_ms: wait.as_millis() as u64,
            lanes: lanes.keys().map(|lane| (*lane).into()).collect(),
            ..v1::ReceiveRequest::default()
        };
        let answer = self.session.caller().call(request).await;
        match answer {
            Ok(v1::ReceiveResponse { events, .. }) => Ok(events),
            // The queue was deleted during the wait. The next call recreates it.
            Err(error) if error.reason == Reason::GroupNotFound => Ok(Vec::new()),
            // The response carries the throttle time.
            Err(error) if error.reason == Reason::QuotaExceeded => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    /// Adds leased events to the response, and releases those that do not fit without counting an attempt. Returns
    /// `false` if none fit.
    async fn give(
        &mut self,
        stream: &StreamName,
        lanes: &Lanes,
        leased: Vec<v1::LeasedEvent>,
        most: usize,
    ) -> bool {
        let (stream, now): (Arc<str>, _) = (stream.as_str().into(), Instant::now().into_std());
        let lease_ms = leased.iter().map(|leased| leased.lease_ms).min().unwrap_or(0);
        let (mut leases, mut back, mut bytes) = (Vec::new(), Vec::new(), 0);
        let mut records: BTreeMap<(TopicPartition, i32), Vec<Record>> = BTreeMap::new();
        for leased in leased {
            // Copy the token, so that the lease does not keep the events' buffer alive.
            let token = leased.lease.to_vec().into();
            let lasts = Duration::from_millis(leased.lease_ms);
            let lease =
                Lease { stream: stream.clone(), token, until: now + lasts, lasts: lasts.max(SHORTEST_LEASE) };
            // A node on the previous release ignores the lane filter.
            let asked = leased.lane.and_then(|lane| lanes.get(&Lane::try_from(&lane).ok()?));
            let found = asked.zip(leased.event.map(|event| Record::new(event, leased.tries)));
            // Count events that do not fit as well, so that smaller ones cannot overtake them.
            bytes += found.as_ref().map_or(0, |(_, record)| record.most_bytes());
            // As in Kafka, the first event may exceed the limit, or it could never be delivered.
            match found.filter(|_| leases.is_empty() || bytes <= most) {
                Some((asked, record)) => {
                    leases.push(((asked.0, record.offset), lease));
                    records.entry(*asked).or_default().push(record);
                }
                None => back.push(lease),
            }
        }
        let mut made = Vec::new();
        for ((partition, epoch), records) in records {
            match batches(records, epoch) {
                Ok(batches) => made.push((partition, batches)),
                // These deliveries count as attempts, so the events are eventually dead-lettered.
                Err(error) => self.refuse(partition, Refused::new(ResponseError::CorruptMessage, error)),
            }
        }
        let room =
            self.session.groups().shares.room.take(made.iter().map(|(_, (bytes, _))| bytes.len()).sum());
        let room = room.filter(|_| !leases.is_empty() && self.sharing.holding.lock().keep(&leases));
        let is_given = room.is_some();
        if let Some(room) = room {
            self.session.hold(Box::new(room));
            self.sharing.tell_lease(Duration::from_millis(lease_ms));
            for (partition, (bytes, acquired)) in made {
                let answer = self.of(partition);
                (answer.records, answer.acquired_records) = (Some(bytes), acquired);
            }
        } else {
            drop(made);
            back.extend(leases.into_iter().map(|(_, lease)| lease));
        }
        let untried = v1::GiveBack { delay_ms: Some(0), reason: String::new(), untried: true };
        give_back(self.session.caller(), &self.sharing.who.group, back, untried).await;
        is_given
    }
}

/// Sleeps out the wait if the backend responded early. An elapsed timer is skipped, because it would still wait for the
/// next tick.
async fn sleep_unless_over(until: Instant) {
    if Instant::now() < until {
        sleep_until(until).await;
    }
}
