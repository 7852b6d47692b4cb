//! Handles TxnOffsetCommit. The offsets take effect when the transaction commits, but the member's ownership of the
//! partitions is checked immediately.

use kafka_protocol::ResponseError;
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::txn_offset_commit_request::TxnOffsetCommitRequestTopic;
use kafka_protocol::messages::txn_offset_commit_response::{
    TxnOffsetCommitResponsePartition, TxnOffsetCommitResponseTopic,
};
use kafka_protocol::messages::{OffsetCommitRequest, TxnOffsetCommitRequest, TxnOffsetCommitResponse};
use meridian_wire::v1;
use v1::transaction_request::{Add, Ask};

use super::commit::{ResolvedCommit, StreamOffsets};
use super::native_groups;
use crate::coordinator::GroupName;
use crate::coordinator::group::Group;
use crate::coordinator::proxy_member::ProxyMemberStatus;
use crate::session::Session;
use crate::transactions::TransactionalProducer;
use crate::{Caller, error_codes};

/// Handles TxnOffsetCommit.
pub(crate) async fn txn_offset_commit<C: Caller>(
    session: &Session<C>,
    _version: i16,
    request: TxnOffsetCommitRequest,
) -> TxnOffsetCommitResponse {
    let (id, epoch) = (request.producer_id, request.producer_epoch);
    let producer = TransactionalProducer {
        transactional_id: &request.transactional_id,
        id,
        epoch,
        supports_fenced_error: false,
    };
    let commit_request = OffsetCommitRequest::default()
        .with_group_id(request.group_id.clone())
        .with_generation_id_or_member_epoch(request.generation_id_or_member_epoch)
        .with_member_id(request.member_id.clone())
        .with_group_instance_id(request.group_instance_id.clone())
        .with_topics(request.topics.iter().map(to_offset_commit_topic).collect());
    let resolved_commit = ResolvedCommit::resolve(session.caller(), &commit_request).await;
    // A commit names no member if the request version is below 3, or if the application gave the producer only the
    // group id.
    let has_member = request.generation_id_or_member_epoch >= 0 || !request.member_id.is_empty();
    let validated_commit = match resolved_commit.validate(session, has_member).await {
        // Accept the commit during a rebalance, because the generation is valid and the partitions' next owner waits
        // for the transaction to end.
        Err(ResponseError::RebalanceInProgress) => resolved_commit.validate(session, false).await,
        validated_commit => validated_commit,
    };
    let add_result = match validated_commit {
        Ok((name, group, streams)) if !streams.is_empty() => {
            let add_positions = async {
                for positions in &streams {
                    check_group_is_active_here(session.caller(), group.as_deref(), &name, positions).await?;
                }
                let positions =
                    streams.iter().map(|positions| to_txn_positions(name.name.as_str(), positions)).collect();
                producer.send_operation(session, Ask::Add(Add { positions, ..Add::default() })).await?;
                if name.domain_term.is_none() {
                    return Ok(());
                }
                // The home may have moved or the group rebalanced in the meantime. If the member is still valid now, any
                // later owner of its partitions finds the pending offsets.
                match Box::pin(resolved_commit.validate(session, has_member)).await {
                    Ok(_) | Err(ResponseError::RebalanceInProgress) => Ok(()),
                    Err(error) => Err(error),
                }
            };
            add_positions.await
        }
        Ok(_) => Ok(()),
        Err(error) => Err(error),
    };
    let add_result = add_result.map_err(|error| match error {
        // Producers expect ILLEGAL_GENERATION for a stale epoch.
        ResponseError::StaleMemberEpoch => ResponseError::IllegalGeneration,
        error => error,
    });
    let topics = resolved_commit.error_codes(|_| add_result.err()).map(|(name, partitions)| {
        let partition = |(index, code)| {
            TxnOffsetCommitResponsePartition::default().with_partition_index(index).with_error_code(code)
        };
        let partitions = partitions.into_iter().map(partition).collect();
        TxnOffsetCommitResponseTopic::default().with_name(name).with_partitions(partitions)
    });
    TxnOffsetCommitResponse::default().with_topics(topics.collect())
}

/// Rejects offsets for a group that is active in another region or is a work queue. Failing now lets the transaction
/// abort, instead of committing its events without the offsets.
async fn check_group_is_active_here<C: Caller>(
    caller: &C,
    group: Option<&Group<C>>,
    name: &GroupName,
    positions: &StreamOffsets,
) -> Result<(), ResponseError> {
    let proxy = group.and_then(|group| group.proxy_member(positions.stream));
    if proxy.is_some_and(|proxy| matches!(proxy.status(), ProxyMemberStatus::Joined { .. })) {
        return Ok(());
    }
    let native_group =
        native_groups::get_group_or_queue(caller, positions.stream_name.as_str(), &name.name).await;
    let Some(native_group) = native_group.map_err(|error| error_codes::to_kafka_group_error(&error))? else {
        return Ok(());
    };
    let is_remote = !native_group.active_region.is_empty()
        && native_group.active_region != caller.cluster_info().region.as_str()
        && caller.failover_domain().is_none_or(|domain| domain.excluded_streams.contains(&positions.stream));
    if is_remote || native_group.queue.is_some() { Err(ResponseError::UnknownMemberId) } else { Ok(()) }
}

fn to_offset_commit_topic(topic: &TxnOffsetCommitRequestTopic) -> OffsetCommitRequestTopic {
    let partitions = topic.partitions.iter().map(|partition| {
        OffsetCommitRequestPartition::default()
            .with_partition_index(partition.partition_index)
            .with_committed_offset(partition.committed_offset)
            .with_committed_leader_epoch(partition.committed_leader_epoch)
            .with_committed_metadata(partition.committed_metadata.clone())
    });
    OffsetCommitRequestTopic::default().with_name(topic.name.clone()).with_partitions(partitions.collect())
}

fn to_txn_positions(group: &str, positions: &StreamOffsets) -> v1::TransactionPositions {
    let lanes = positions.offsets_by_lane.iter().map(|(lane, (next_offset, note))| v1::CommittedLane {
        lane: Some((*lane).into()),
        next: next_offset.0,
        note: note.clone(),
        committed_ms: 0,
    });
    v1::TransactionPositions { group: group.to_owned(), lanes: lanes.collect(), commit: None }
}
