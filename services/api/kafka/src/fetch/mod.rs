//! Handles Fetch: reads the partitions of a client's fetch session, and waits for `min_bytes`.

mod aborted;
mod gathering;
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

use crate::bus::{Caller, Extent, Flow};
use crate::fetch::gathering::{Gathering, Held, Part};
use crate::fetch::request::{Terms, asked};
use crate::fetch_sessions::{Called, Place, Sessions, Told, Wish};
use crate::gap_notices::GapNotices;
use crate::session::Session;
use crate::topic::names::{self, Topic};
use crate::topic::{find, internal};

/// Delay before retrying data that exists but could not be read.
const AGAIN: Duration = Duration::from_millis(50);
/// Older clients get no notices about transactions: kafkajs, which stops at version 11, ends the whole consumer at that error.
const TRANSACTION_NOTICES_FROM_VERSION: i16 = 12;

/// Handles Fetch.
pub(crate) async fn fetch<C: Caller>(
    session: &Session<C>,
    version: i16,
    request: FetchRequest,
) -> FetchResponse {
    let (response, held) =
        answer(session.caller(), session.fetches(), &session.gap_notices(), version, request).await;
    held.into_iter().for_each(|held| session.hold(held));
    response
}

async fn answer<C: Caller>(
    caller: &C,
    sessions: &Mutex<Sessions>,
    notices: &GapNotices,
    version: i16,
    request: FetchRequest,
) -> (FetchResponse, Held) {
    let terms = Terms::of(&request);
    let deadline = Instant::now() + terms.wait;
    let begun = sessions.lock().begin(asked(version, request));
    let turn = match begun {
        Ok(turn) => turn,
        Err(error) => return (FetchResponse::default().with_error_code(error.code()), Held::new()),
    };
    // A response above the egress limit would be followed by a long throttle.
    let allowed = caller.egress_limit().and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX);
    let mut gathering = Gathering::new(parts(caller, &turn.wishes), terms.most_bytes.min(allowed));
    if terms.read_committed {
        gathering.read_committed();
    }
    gather(caller, &mut gathering, terms.least_bytes, deadline).await;
    gathering.gaps().iter().for_each(|(lane, resume)| notices.note(*lane, *resume));
    if version >= TRANSACTION_NOTICES_FROM_VERSION {
        gathering.report_transactions(|lane, from, found| notices.note_transactions(lane, from, found));
    }
    let read = gathering.bytes_by_stream();
    let (answers, held) = gathering.into_answers();
    let ended = sessions.lock().end(turn, answers, new_id());
    let response = match ended {
        Ok((id, told)) => {
            read.into_iter().for_each(|(stream, bytes)| caller.count_answered(stream, bytes));
            FetchResponse::default().with_session_id(id).with_responses(by_topic(told))
        }
        Err(error) => FetchResponse::default().with_error_code(error.code()),
    };
    (response.with_throttle_time_ms(Flow::Out.throttle_ms(caller)), held)
}

/// Returns a random session id, which is unlikely to match one from another connection.
fn new_id() -> i32 {
    (rand::random::<i32>() & i32::MAX).max(1)
}

/// Resolves the requested partitions to lanes.
fn parts<C: Caller>(caller: &C, wishes: &[(Place, Wish)]) -> Vec<Result<Part, ResponseError>> {
    let mut topics = BTreeMap::new();
    let found = |(place, wish): &(Place, Wish)| {
        let topic = topics.entry(place.topic.clone()).or_insert_with_key(|called| topic(caller, called));
        topic.as_ref().map_err(|error| *error).and_then(|topic| part(topic, place.partition, wish))
    };
    wishes.iter().map(found).collect()
}

/// Looks a topic up on this node only. The client got it from its metadata, so other nodes are not queried.
fn topic<C: Caller>(caller: &C, called: &Called) -> Result<Topic, ResponseError> {
    match called {
        Called::Name(name) => {
            names::meant(name, |stream| caller.known(stream)).ok_or(ResponseError::UnknownTopicOrPartition)
        }
        Called::Id(id) => find::by_id(caller, *id).ok_or(ResponseError::UnknownTopicId),
    }
}

fn part(topic: &Topic, partition: i32, wish: &Wish) -> Result<Part, ResponseError> {
    let lane = topic.lane(partition).ok_or(ResponseError::UnknownTopicOrPartition)?;
    if wish.leader_epoch > topic.epoch() {
        return Err(ResponseError::UnknownLeaderEpoch);
    }
    // The client then checks that its offset is valid in the lane that now backs the topic.
    if (0..topic.epoch()).contains(&wish.leader_epoch) {
        return Err(ResponseError::FencedLeaderEpoch);
    }
    let from = u64::try_from(wish.offset).map_err(|_| ResponseError::OffsetOutOfRange)?;
    if topic.is_internal() && from > 0 {
        return Err(ResponseError::OffsetOutOfRange);
    }
    Ok(Part::new(topic.clone(), lane, Offset(from), usize::try_from(wish.max_bytes).unwrap_or(0)))
}

/// Reads until `min_bytes` are collected or the deadline passes.
async fn gather<C: Caller>(caller: &C, gathering: &mut Gathering, least_bytes: usize, deadline: Instant) {
    loop {
        let reading = internal::read(caller, gathering.ask());
        let given = if gathering.is_empty() {
            reading.await
        } else {
            // A fetch that already holds read memory must not wait indefinitely for more.
            let Ok(given) = timeout_at(deadline, reading).await else { return };
            given
        };
        gathering.take(given);
        refuse_ahead(caller, gathering).await;
        if gathering.has(least_bytes) {
            return;
        }
        if gathering.has_more() {
            continue;
        }
        if gathering.is_over() {
            return;
        }
        let more = async {
            if gathering.is_stuck() {
                sleep(AGAIN).await;
            } else {
                caller.until_grown(&internal::of_the_bus(gathering.awaited())).await;
            }
        };
        if timeout_at(deadline, more).await.is_err() {
            return;
        }
    }
}

/// Rejects offsets that this region has not written yet. A read may see an older end offset than the client saw on
/// another node, so the extents are checked first: a wrongly rejected client resets its offset, and rereads or skips
/// events.
async fn refuse_ahead<C: Caller>(caller: &C, gathering: &mut Gathering) {
    for ahead in gathering.ahead() {
        let extents = caller.extents(ahead.topic.stream(), None).await;
        let ends_before = |extent: &Extent| extent.lane == ahead.lane && extent.end < ahead.from;
        if extents.is_ok_and(|extents| extents.iter().any(ends_before)) {
            gathering.refuse(&ahead);
        }
    }
}

fn by_topic(told: Told) -> Vec<FetchableTopicResponse> {
    let mut topics: Vec<(Called, FetchableTopicResponse)> = Vec::new();
    for (place, answer) in told {
        let answer = answer.with_partition_index(place.partition);
        match topics.last_mut().filter(|(called, _)| *called == place.topic) {
            Some((_, topic)) => topic.partitions.push(answer),
            None => {
                let topic = FetchableTopicResponse::default().with_partitions(vec![answer]);
                let topic = match &place.topic {
                    Called::Name(name) => {
                        topic.with_topic(TopicName(StrBytes::from_string(name.to_string())))
                    }
                    Called::Id(id) => topic.with_topic_id(*id),
                };
                topics.push((place.topic, topic));
            }
        }
    }
    topics.into_iter().map(|(_, topic)| topic).collect()
}
