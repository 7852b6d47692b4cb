//! Accepts the group requests of other nodes, and limits what another region may ask for.

use meridian_coordination::stored::GroupId;
use meridian_types::{StreamId, StreamName, TenantId};
use meridian_wire::v1::ask_group_request::Ask;
use meridian_wire::v1::ask_group_response::Answer;
use meridian_wire::v1::transaction_request::Ask as Operation;
use meridian_wire::{ApiError, Reason, v1};

use crate::compaction::rewrite_led_shard;
use crate::manager::GroupManager;
use crate::region_failover::attempt_move_here;

/// Handles a group request from another node. A request from this region is served only if this node is the group's
/// coordinator. A request from another region is forwarded to the coordinator, because the sender does not know
/// this region's leaders.
pub async fn handle_peer_group_request(
    manager: &GroupManager,
    request: v1::AskGroupRequest,
    is_same_region: bool,
) -> v1::AskGroupResponse {
    if request.in_region > 0 && !matches!(request.ask, Some(Ask::ContentKey(_))) {
        return manager.relay_group_query(request).await;
    }
    let (tenant, stream) = (TenantId(request.tenant), StreamId(request.stream_id));
    let id = GroupId { tenant, name: request.group.clone(), stream };
    let response = match &request.ask {
        Some(Ask::RewriteShard(number)) if is_same_region => {
            Box::pin(rewrite_led_shard(manager, *number)).await.map(|()| Answer::ShardRewritten(true))
        }
        _ if StreamName::new(id.name.as_str()).is_err() => {
            Err(ApiError::new(Reason::BadName, "invalid group name"))
        }
        _ if is_same_region => manager.handle_as_coordinator(id, request).await,
        Some(Ask::ContentKey(copy)) if copy.is_empty() => {
            Err(ApiError::new(Reason::PeerRefused, "only a node of this region may ask for a content key"))
        }
        // The coordinator rejects this request unless it is in the home of the group's failover domain.
        _ if request.domain_term > 0 => manager.send_to_coordinator(&id, request).await,
        Some(
            Ask::Get(_)
            | Ask::ContentKey(_)
            | Ask::HandOver(_)
            | Ask::Transaction(v1::TransactionRequest {
                ask:
                    Some(
                        Operation::AbortForFailover(_)
                        | Operation::Hold(_)
                        | Operation::Release(_)
                        | Operation::Drain(_),
                    ),
                ..
            }),
        ) => manager.send_to_coordinator(&id, request).await,
        Some(Ask::MoveGroup(request)) => {
            Ok(Answer::GroupMove(Box::pin(attempt_move_here(manager, &id, *request)).await))
        }
        _ => Err(ApiError::new(
            Reason::PeerRefused,
            "cannot change the group: the request came from a node in another region, and such nodes \
                 can only read or move the group",
        )),
    };
    let response = response.unwrap_or_else(|error| Answer::Error(error.into()));
    v1::AskGroupResponse { answer: Some(response), in_region: 0 }
}
