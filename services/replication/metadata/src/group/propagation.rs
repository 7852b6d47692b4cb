//! Waits until other nodes have applied a change, so that a client sees its own write on every reachable node.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use meridian_types::NodeId;
use meridian_wire::v1;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::{Code, Status};

use super::handle::RaftGroupHandle;
use super::session::SharedGroupState;
use crate::machine::StateMachine;

const PROPAGATION_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Timeout of one request to a node. It is short so that a retry can use a new connection if the old one stalled.
const PROPAGATION_REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// Extra time allowed for the network round trip.
const NETWORK_ROUND_TRIP_ALLOWANCE: Duration = Duration::from_secs(1);
/// How long calls to a node must keep failing before the node counts as unreachable. This is long enough to
/// re-establish a broken connection.
const NODE_UNREACHABLE_AFTER: Duration = Duration::from_secs(1);
/// How long to wait for a node to apply a change if the node runs an older release, which has no RPC to confirm that it
/// has caught up.
const APPLY_WAIT_FOR_OLDER_RELEASES: Duration = Duration::from_secs(1);

impl<M: StateMachine> SharedGroupState<M> {
    /// Whether `node` confirms before `deadline` that it has applied `entry_count` log entries.
    async fn confirm_node_applied(&self, node: NodeId, entry_count: u64, deadline: Instant) -> bool {
        if node == self.config.node {
            return self.wait_for_applied_entry_count(entry_count, deadline).await >= entry_count;
        }
        let mut failing_since: Option<Instant> = None;
        loop {
            let now = Instant::now();
            let time_left = deadline.saturating_duration_since(now);
            match self
                .query_applied_entry_count(node, entry_count, time_left.min(PROPAGATION_REQUEST_TIMEOUT))
                .await
            {
                Ok(applied_count) if applied_count >= entry_count => return true,
                Ok(_) => failing_since = None,
                Err(status) if status.code() == Code::Unimplemented => {
                    sleep(APPLY_WAIT_FOR_OLDER_RELEASES.min(time_left)).await;
                    return false;
                }
                // A timeout does not count as a failure, because the node may only be slow.
                Err(status) if status.code() == Code::DeadlineExceeded => {}
                Err(status) => {
                    let error = status.message();
                    tracing::debug!(group = M::RAFT_GROUP_NAME, %node, error, "failed to check whether a node has applied the latest metadata change");
                    if failing_since.get_or_insert(now).elapsed() >= NODE_UNREACHABLE_AFTER {
                        return false;
                    }
                }
            }
            if Instant::now() + PROPAGATION_RETRY_INTERVAL >= deadline {
                return false;
            }
            sleep(PROPAGATION_RETRY_INTERVAL).await;
        }
    }

    /// Waits up to `wait` for `node` to apply `entry_count` log entries, and returns how many it has applied.
    async fn query_applied_entry_count(
        &self,
        node: NodeId,
        entry_count: u64,
        wait: Duration,
    ) -> Result<u64, Status> {
        let mut client = self.peers.client(node).map_err(|error| Status::unavailable(error.to_string()))?;
        let timeout_ms = u64::try_from(wait.as_millis()).unwrap_or(u64::MAX);
        let request = v1::RaftCatchUpRequest {
            header: Some(self.peers.build_header(node)),
            entries: entry_count,
            timeout_ms,
        };
        match timeout(wait + NETWORK_ROUND_TRIP_ALLOWANCE, client.catch_up(request)).await {
            Ok(response) => Ok(response?.into_inner().entries),
            Err(_) => Err(Status::deadline_exceeded("timed out")),
        }
    }

    /// Waits until this node has applied `entry_count` log entries or `deadline` passes, and returns how many it has
    /// applied.
    pub(super) async fn wait_for_applied_entry_count(&self, entry_count: u64, deadline: Instant) -> u64 {
        let mut applied_count_rx = self.store.published_state.watch_applied_entry_count();
        let _ = timeout_at(deadline, applied_count_rx.wait_for(|count| *count >= entry_count)).await;
        *applied_count_rx.borrow()
    }
}

impl<M: StateMachine> RaftGroupHandle<M> {
    /// Waits until `nodes`, which may include the local node, have applied `entry_count` log entries. Returns the nodes
    /// that are unreachable or have not confirmed by the deadline.
    pub async fn wait_for_propagation(
        &self,
        entry_count: u64,
        nodes: BTreeSet<NodeId>,
        std_deadline: std::time::Instant,
    ) -> BTreeSet<NodeId> {
        if self.is_fork() {
            return BTreeSet::new();
        }
        let target_nodes = nodes.clone();
        let unconfirmed_nodes = self.run_on_runtime(move |shared| async move {
            let deadline = Instant::from_std(std_deadline);
            let confirmations = target_nodes.into_iter().map(|node| {
                let apply_confirmation =
                    timeout_at(deadline, shared.confirm_node_applied(node, entry_count, deadline));
                async move { (!apply_confirmation.await.unwrap_or(false)).then_some(node) }
            });
            join_all(confirmations).await.into_iter().flatten().collect()
        });
        // If the local Raft group has stopped, report every node as unconfirmed.
        unconfirmed_nodes.await.unwrap_or(nodes)
    }
}
