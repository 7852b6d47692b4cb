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
use meridian_coordination::kafka::share::session_state::{AckBatch, AckType};
use meridian_wire::v1;
use meridian_wire::v1::settlement::Outcome;

use super::{ShareError, error_code_and_message};
use crate::Caller;
use crate::coordinator::GroupName;
use crate::coordinator::share::session::{ShareMemberId, ShareSession, settle_leases};
use crate::groups::{copy_to_arc_str, group_by_topic};
use crate::session::Session;
use crate::topic::find;

/// The session epoch with which a client opens a share session. It closes one with `FINAL_SESSION_EPOCH`.
pub(super) const INITIAL_SESSION_EPOCH: i32 = 0;
pub(super) const FINAL_SESSION_EPOCH: i32 = -1;
/// Maximum length of a member id. Kafka clients use ids of 22 or 36 bytes.
const MAX_MEMBER_ID_BYTES: usize = 255;

/// Acknowledgement batches by partition.
pub(super) type Acknowledgements = BTreeMap<TopicPartition, Vec<AckBatch>>;
/// Result of the acknowledgements for each partition.
pub(super) type AckResults = BTreeMap<TopicPartition, Result<(), ShareError>>;

/// Collects a request's acknowledgements by partition. This is a macro because `ShareFetch` and `ShareAcknowledge`
/// requests have the same fields in different types.
macro_rules! collect_acks {
    ($topics:expr) => {{
        let mut all = Acknowledgements::new();
        for topic in $topics {
            for one in topic.partitions {
                let acks = one.acknowledgement_batches.into_iter().map(|batch| AckBatch {
                    first_offset: batch.first_offset,
                    last_offset: batch.last_offset,
                    ack_types: batch.acknowledge_types,
                });
                let partition = TopicPartition { topic: topic.topic_id, partition: one.partition_index };
                all.entry(partition).or_default().extend(acks);
            }
        }
        all
    }};
}
pub(super) use collect_acks;

/// Returns the group and member ID that identify the request's share session. Any node can hold a share session, not
/// only the group's coordinator.
pub(super) fn share_member_id<C: Caller>(
    caller: &C,
    group: Option<&GroupId>,
    member: Option<&StrBytes>,
) -> Result<ShareMemberId, ShareError> {
    let name = group
        .and_then(|group| crate::group_ids::parse_group_name(group).ok())
        .ok_or(ResponseError::InvalidGroupId)?;
    let member = member.filter(|member| (1..=MAX_MEMBER_ID_BYTES).contains(&member.len()));
    let invalid_id_error =
        || ShareError::new(ResponseError::InvalidRequest, "the request has no valid member id");
    Ok(ShareMemberId {
        group: GroupName { tenant: caller.tenant()?, name, domain_term: None },
        member_id: copy_to_arc_str(member.ok_or_else(invalid_id_error)?),
    })
}

/// Returns the session that a request continues or closes, after checking its epoch.
pub(super) fn resume_session<C: Caller>(
    session: &Session<C>,
    member_id: &ShareMemberId,
    epoch: i32,
) -> Result<Arc<ShareSession<C>>, ShareError> {
    let share_session =
        session.groups().share_groups.find_session(member_id).ok_or(ResponseError::ShareSessionNotFound)?;
    if epoch != FINAL_SESSION_EPOCH && !share_session.state.lock().advance_epoch(epoch) {
        return Err(ResponseError::InvalidShareSessionEpoch.into());
    }
    Ok(share_session)
}

/// Closes a share session and releases its leases. Other members can then receive the released events even before the
/// closing client gets its response.
pub(super) async fn close_session<C: Caller>(session: &Session<C>, share_session: &Arc<ShareSession<C>>) {
    session.groups().share_groups.close_session(share_session);
    share_session.release_all().await;
}

/// Settles acknowledged events with their queues. A partition that returns an error may still be partly settled.
pub(super) async fn settle_acknowledgements<C: Caller>(
    caller: &C,
    share_session: &ShareSession<C>,
    acks: &Acknowledgements,
) -> AckResults {
    let lease_lost_error = |partition: TopicPartition| -> Result<(), ShareError> {
        find::topic_by_id(caller, partition.topic).ok_or(ResponseError::UnknownTopicId)?;
        let message = "cannot acknowledge an event: this member's lease (acquisition lock) on the event has expired; \
         consider raising share.record.lock.duration.ms for the share group";
        Err(ShareError::new(ResponseError::InvalidRecordState, message))
    };
    let (mut results, mut positions, mut outcomes) = (BTreeMap::new(), Vec::new(), Vec::new());
    for (partition, batches) in acks {
        let resolved_acks =
            share_session.state.lock().resolve_acks(*partition, batches).map_err(ShareError::from);
        let result = resolved_acks.and_then(|resolved_acks| {
            for (position, lease, ack_type) in resolved_acks.leases {
                positions.push(position);
                let outcome = ack_to_outcome(ack_type, lease.duration);
                outcomes.push((lease, outcome));
            }
            if resolved_acks.has_unknown_offsets { lease_lost_error(*partition) } else { Ok(()) }
        });
        results.insert(*partition, result);
    }
    let settle_results = settle_leases(caller, &share_session.member.group, &outcomes).await;
    let renewals = outcomes.iter().filter(|(_, outcome)| matches!(outcome, Outcome::ExtendMs(_)));
    if let Some(shortest_lease) = renewals.map(|(lease, _)| lease.duration).min() {
        share_session.set_lease_duration(shortest_lease);
    }
    let (mut state, now) = (share_session.state.lock(), Instant::now());
    for ((position, (lease, outcome)), result) in positions.iter().zip(&outcomes).zip(settle_results) {
        if matches!((&result, outcome), (Ok(true), Outcome::ExtendMs(_))) {
            state.on_renewed(position, lease, now);
        } else if result.is_ok() {
            state.remove_settled_lease(position, lease);
        }
        let ack_error = match result {
            Ok(true) => continue,
            Ok(false) => lease_lost_error(position.0),
            // Clients retry the acknowledgement after REQUEST_TIMED_OUT, but give up after a leader error.
            Err(error) if error.reason.is_passing() => {
                Err(ShareError::new(ResponseError::RequestTimedOut, &error.message))
            }
            Err(error) => Err(ShareError::for_partition(&error)),
        };
        results.insert(position.0, ack_error);
    }
    results
}

fn ack_to_outcome(ack_type: AckType, lease_duration: Duration) -> Outcome {
    let release_with_reason =
        |reason: &str| Outcome::GiveBack(v1::GiveBack { reason: reason.to_owned(), ..Default::default() });
    match ack_type {
        AckType::Accept => Outcome::Done(true),
        AckType::Release => release_with_reason("released by the Kafka client"),
        AckType::Reject => Outcome::Reject("rejected by the Kafka client".to_owned()),
        AckType::Renew => Outcome::ExtendMs(lease_duration.as_millis() as u64),
        // A gap acknowledgement claims that the offset has no event. Every delivered offset does have an event, so
        // release the event for redelivery.
        AckType::Gap => release_with_reason("the Kafka client did not find the event in the fetch response"),
    }
}

/// Handles ShareAcknowledge. Ignores `is_renew_ack`, because the acknowledgements themselves identify renewals
/// (KIP-1222).
pub(crate) async fn share_acknowledge<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: ShareAcknowledgeRequest,
) -> ShareAcknowledgeResponse {
    let ack_result = handle_acknowledge(session, request).await;
    let (error, message) = error_code_and_message(&ack_result);
    let (results, lease_ms) = ack_result.unwrap_or_default();
    let partitions = results.into_iter().map(|(partition, result)| {
        let (error, message) = error_code_and_message(&result);
        let partition_data = PartitionData::default()
            .with_partition_index(partition.partition)
            .with_error_code(error)
            .with_error_message(message)
            .with_current_leader(LeaderIdAndEpoch::default().with_leader_id(-1).with_leader_epoch(-1));
        (partition, partition_data)
    });
    let topics = group_by_topic(partitions).into_iter().map(|(id, partitions)| {
        ShareAcknowledgeTopicResponse::default().with_topic_id(id).with_partitions(partitions)
    });
    let response = ShareAcknowledgeResponse::default().with_error_code(error).with_error_message(message);
    response.with_responses(topics.collect()).with_acquisition_lock_timeout_ms(lease_ms)
}

async fn handle_acknowledge<C: Caller>(
    session: &Session<C>,
    request: ShareAcknowledgeRequest,
) -> Result<(AckResults, i32), ShareError> {
    let member_id = share_member_id(session.caller(), request.group_id.as_ref(), request.member_id.as_ref())?;
    let share_session = resume_session(session, &member_id, request.share_session_epoch)?;
    let acks = collect_acks!(request.topics);
    let results = settle_acknowledgements(session.caller(), &share_session, &acks).await;
    if request.share_session_epoch == FINAL_SESSION_EPOCH {
        close_session(session, &share_session).await;
    }
    Ok((results, share_session.lease_duration_ms.load(Relaxed)))
}
