//! Makes clients leave a node that still responds, although its region has lost its quorum or is cut off from a
//! failover domain.

use std::time::Duration;

use futures::{Stream, StreamExt as _};
use meridian_reads::context::NodeContext;
use meridian_types::{ShardId, StreamId};
use meridian_wire::{ApiError, Reason};
use tonic::Status;
use tonic::metadata::MetadataMap;

const QUORUM_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Without a quorum, a subscription ends after it has had nothing to deliver for this long.
pub(crate) const IDLE_TIMEOUT_WITHOUT_QUORUM: Duration = Duration::from_secs(5);

/// The error has no retry delay, so that a client selects its next node while it still avoids this one.
pub(crate) fn no_quorum_error() -> ApiError {
    let message = "this node has no quorum; use another node or region, or try again when a majority of the \
                   region's nodes are running and connected";
    ApiError::new(Reason::NotReady, message)
}

/// Like [`no_quorum_error`], but names the cause if the node is cut off from the stream's failover domain.
pub(crate) fn no_quorum_error_for(node: &NodeContext, stream: StreamId) -> ApiError {
    if node.region().has_lost_quorum() || !node.is_cut_off(stream) {
        return no_quorum_error();
    }
    let message = "this node is cut off from the tenant's home or from most regions; use another region";
    ApiError::new(Reason::NotReady, message)
}

/// If `shard` is in an election, adds its unreachable replicas to the error's message.
pub(crate) fn name_awaited_nodes(node: &NodeContext, shard: ShardId, mut error: ApiError) -> ApiError {
    let placement = node.region().placement();
    let Some(row) = placement.shard(shard).filter(|row| row.leader().is_none()) else { return error };
    for voter in row.voters().into_iter().filter(|voter| !node.region().is_live(*voter)) {
        error.message += &format!("; the election is waiting for node {voter}, which is unreachable");
    }
    error
}

/// Checks that a request for `stream`, which needs `shard`, has a chance to succeed on this node.
///
/// # Errors
/// NOT_READY if the region and the shard have lost their quorum, or the node is cut off from the stream's domain.
pub fn check_quorum(node: &NodeContext, stream: StreamId, shard: ShardId) -> Result<(), ApiError> {
    if node.region().has_lost_quorum_for(shard) || node.is_cut_off(stream) {
        return Err(no_quorum_error_for(node, stream));
    }
    Ok(())
}

/// How a `PublishBatches` call that was opened without a quorum rejects a batch. Released clients differ in what makes
/// them fail over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NoQuorumAction {
    /// The Rust client stays in a region that responds to other calls, unless its batches get error responses.
    RejectBatch,
    /// The other clients stay in a region as long as their batches get any response.
    EndCall,
}

impl NoQuorumAction {
    pub(crate) fn for_client(metadata: &MetadataMap) -> Self {
        let user_agent = metadata.get("user-agent").and_then(|value| value.to_str().ok()).unwrap_or_default();
        if user_agent.contains("tonic/") { Self::RejectBatch } else { Self::EndCall }
    }
}

/// Ends a call when the quorum is next lost, without waiting for the responses to batches that cannot be committed.
/// `was_lost` is the state when the call was opened.
pub(crate) fn end_on_quorum_loss<T>(
    responses: impl Stream<Item = Result<T, Status>>,
    mut was_lost: bool,
    is_lost: impl Fn() -> bool,
) -> impl Stream<Item = Result<T, Status>> {
    let loss = async move {
        loop {
            tokio::time::sleep(QUORUM_POLL_INTERVAL).await;
            let is_lost_now = is_lost();
            if is_lost_now && !was_lost {
                return Status::from(no_quorum_error());
            }
            was_lost = is_lost_now;
        }
    };
    let mut responses = Box::pin(responses).take_until(Box::pin(loss));
    futures::stream::poll_fn(move |context| {
        let next = std::task::ready!(responses.poll_next_unpin(context));
        std::task::Poll::Ready(next.or_else(|| responses.take_result().map(Err)))
    })
}

#[cfg(test)]
mod tests {
    use futures::stream;
    use tokio::time::Instant;

    use super::*;

    #[test]
    fn only_rust_clients_get_responses_without_a_quorum() {
        for (user_agent, expected) in [
            ("tonic/0.14.2", NoQuorumAction::RejectBatch),
            ("shop tonic/0.14.2", NoQuorumAction::RejectBatch),
            ("tonic grpc-go/1.70.0", NoQuorumAction::EndCall),
            ("shop.py", NoQuorumAction::EndCall),
        ] {
            let mut metadata = MetadataMap::new();
            metadata.insert("user-agent", user_agent.parse().unwrap());
            assert_eq!(NoQuorumAction::for_client(&metadata), expected, "{user_agent}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn call_ends_only_on_a_new_loss_of_quorum() {
        let start = Instant::now();
        let is_lost = || !(3..6).contains(&start.elapsed().as_secs());
        let responses = stream::iter([Ok::<u8, Status>(1)]).chain(stream::pending());
        let results: Vec<_> = end_on_quorum_loss(responses, true, is_lost).collect().await;
        assert!(matches!(results[..], [Ok(1), Err(_)]), "{results:?}");
        assert_eq!(start.elapsed().as_secs(), 6);
    }
}
