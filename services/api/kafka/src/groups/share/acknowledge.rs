//! Handles acknowledgements from ShareAcknowledge and ShareFetch, and looks up the share session of a request.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use kafka_protocol::ResponseError;
use kafka_protocol::messages::share_acknowledge_response::{
    LeaderIdAndEpoch, PartitionData, ShareAcknowledgeTopicResponse,
};
use kafka_protocol::messages::{GroupId, ShareAcknowledgeRequest, ShareAcknowledgeResponse};
use kafka_protocol::protocol::StrBytes;
use meridian_coordination::kafka::assignors::TopicPartition;
use meridian_wire::v1;
use meridian_wire::v1::settlement::Outcome;

use super::{Refused, told};
use crate::Caller;
use crate::coordinator::GroupName;
use crate::coordinator::share::holding::{Said, Verdict};
use crate::coordinator::share::sharing::{Sharer, Sharing, settle};
use crate::groups::{kept, per_topic};
use crate::session::Session;
use crate::topic::find;

/// Session epochs that open and close a share session.
pub(super) const OPENS: i32 = 0;
pub(super) const CLOSES: i32 = -1;
/// Kafka clients use ids of 22 or 36 bytes.
const MEMBER_BYTES: usize = 255;

/// Acknowledgement batches by partition.
pub(super) type Acknowledgements = BTreeMap<TopicPartition, Vec<Said>>;
/// Result of the acknowledgements for each partition.
pub(super) type Results = BTreeMap<TopicPartition, Result<(), Refused>>;

/// Collects a request's partitions and their acknowledgements. This is a macro because the two requests have the same
/// fields in different types.
macro_rules! said_of {
    ($topics:expr) => {{
        let mut all = Acknowledgements::new();
        for topic in $topics {
            for one in topic.partitions {
                let said = one.acknowledgement_batches.into_iter().map(|batch| Said {
                    first: batch.first_offset,
                    last: batch.last_offset,
                    verdicts: batch.acknowledge_types,
                });
                let partition = TopicPartition { topic: topic.topic_id, partition: one.partition_index };
                all.entry(partition).or_default().extend(said);
            }
        }
        all
    }};
}
pub(super) use said_of;

/// Returns the key of a request's session. Any node can hold a session, not only the group's coordinator.
pub(super) fn sharer<C: Caller>(
    caller: &C,
    group: Option<&GroupId>,
    member: Option<&StrBytes>,
) -> Result<Sharer, Refused> {
    let name =
        group.and_then(|group| crate::group_ids::name_of(group).ok()).ok_or(ResponseError::InvalidGroupId)?;
    let member = member.filter(|member| (1..=MEMBER_BYTES).contains(&member.len()));
    let nameless = || Refused::new(ResponseError::InvalidRequest, "the request has no valid member id");
    Ok(Sharer {
        group: GroupName { tenant: caller.tenant()?, name },
        member: kept(member.ok_or_else(nameless)?),
    })
}

/// Returns the session that a request continues or closes, after checking its epoch.
pub(super) fn resume<C: Caller>(
    session: &Session<C>,
    who: &Sharer,
    epoch: i32,
) -> Result<Arc<Sharing<C>>, Refused> {
    let sharing = session.groups().shares.find(who).ok_or(ResponseError::ShareSessionNotFound)?;
    if epoch != CLOSES && !sharing.holding.lock().step(epoch) {
        return Err(ResponseError::InvalidShareSessionEpoch.into());
    }
    Ok(sharing)
}

/// Closes a session. Its events are available to other members by the time the client gets the response.
pub(super) async fn close<C: Caller>(session: &Session<C>, sharing: &Arc<Sharing<C>>) {
    session.groups().shares.close(sharing);
    sharing.give_up().await;
}

/// Settles acknowledged events with their queues. A partition that returns an error may still be partly settled.
pub(super) async fn acknowledge<C: Caller>(
    caller: &C,
    sharing: &Sharing<C>,
    all: &Acknowledgements,
) -> Results {
    let lost = |partition: TopicPartition| -> Result<(), Refused> {
        find::by_id(caller, partition.topic).ok_or(ResponseError::UnknownTopicId)?;
        let message = "this member's lease on an event has expired; consider a longer lease for the queue";
        Err(Refused::new(ResponseError::InvalidRecordState, message))
    };
    let (mut results, mut places, mut outcomes) = (BTreeMap::new(), Vec::new(), Vec::new());
    for (partition, said) in all {
        let judged = sharing.holding.lock().judge(*partition, said).map_err(Refused::from);
        let result = judged.and_then(|judged| {
            for (place, lease, verdict) in judged.leases {
                places.push(place);
                let outcome = outcome(verdict, lease.lasts);
                outcomes.push((lease, outcome));
            }
            if judged.has_strangers { lost(*partition) } else { Ok(()) }
        });
        results.insert(*partition, result);
    }
    let settled = settle(caller, &sharing.who.group, &outcomes).await;
    let renewed = outcomes.iter().filter(|(_, outcome)| matches!(outcome, Outcome::ExtendMs(_)));
    if let Some(shortest) = renewed.map(|(lease, _)| lease.lasts).min() {
        sharing.tell_lease(shortest);
    }
    let (mut holding, now) = (sharing.holding.lock(), Instant::now());
    for ((place, (lease, outcome)), settled) in places.iter().zip(&outcomes).zip(settled) {
        if matches!((&settled, outcome), (Ok(true), Outcome::ExtendMs(_))) {
            holding.renewed(place, lease, now);
        } else if settled.is_ok() {
            holding.settled(place, lease);
        }
        let refused = match settled {
            Ok(true) => continue,
            Ok(false) => lost(place.0),
            // Clients retry the acknowledgement after REQUEST_TIMED_OUT, but give up after a leader error.
            Err(error) if error.reason.is_passing() => {
                Err(Refused::new(ResponseError::RequestTimedOut, &error.message))
            }
            Err(error) => Err(Refused::of_partition(&error)),
        };
        results.insert(place.0, refused);
    }
    results
}

fn outcome(verdict: Verdict, lasts: Duration) -> Outcome {
    let again =
        |reason: &str| Outcome::GiveBack(v1::GiveBack { reason: reason.to_owned(), ..Default::default() });
    match verdict {
        Verdict::Accept => Outcome::Done(true),
        Verdict::Release => again("released by the Kafka client"),
        Verdict::Reject => Outcome::Reject("rejected by the Kafka client".to_owned()),
        Verdict::Renew => Outcome::ExtendMs(lasts.as_millis() as u64),
        // Every delivered offset has an event, so the client has not processed this one.
        Verdict::Gap => again("the Kafka client did not find the event in the fetch response"),
    }
}

/// Handles ShareAcknowledge. Also returns the lease duration in milliseconds, for which the response type has no field.
pub(crate) async fn share_acknowledge<C: Caller>(
    session: &Session<C>,
    request: ShareAcknowledgeRequest,
) -> (ShareAcknowledgeResponse, i32) {
    let heard = hear(session, request).await;
    let (error, message) = told(&heard);
    let (results, lease_ms) = heard.unwrap_or_default();
    let partitions = results.into_iter().map(|(partition, result)| {
        let (error, message) = told(&result);
        let data = PartitionData::default()
            .with_partition_index(partition.partition)
            .with_error_code(error)
            .with_error_message(message)
            .with_current_leader(LeaderIdAndEpoch::default().with_leader_id(-1).with_leader_epoch(-1));
        (partition, data)
    });
    let topics = per_topic(partitions).into_iter().map(|(id, partitions)| {
        ShareAcknowledgeTopicResponse::default().with_topic_id(id).with_partitions(partitions)
    });
    let response = ShareAcknowledgeResponse::default().with_error_code(error).with_error_message(message);
    (response.with_responses(topics.collect()), lease_ms)
}

async fn hear<C: Caller>(
    session: &Session<C>,
    request: ShareAcknowledgeRequest,
) -> Result<(Results, i32), Refused> {
    let who = sharer(session.caller(), request.group_id.as_ref(), request.member_id.as_ref())?;
    let sharing = resume(session, &who, request.share_session_epoch)?;
    let all = said_of!(request.topics);
    let results = acknowledge(session.caller(), &sharing, &all).await;
    if request.share_session_epoch == CLOSES {
        close(session, &sharing).await;
    }
    Ok((results, sharing.lease_ms.load(Relaxed)))
}
