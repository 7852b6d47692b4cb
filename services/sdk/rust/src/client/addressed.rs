//! Calls that must be served by one of a set of nodes. The connected node normally forwards them. If it is too old or
//! cannot reach the target, the target is dialled at its advertised address, after checking that the address leads to
//! it.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use meridian_types::NodeId;
use meridian_wire::v1::cluster_service_client::ClusterServiceClient;
use meridian_wire::{ApiError, NODE_KEY, Reason, v1};
use parking_lot::Mutex;
use tonic::metadata::MetadataMap;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::{Request, Response, Status};

use super::{Channel, Client, MESSAGE_BYTES, NodeIndex};
use crate::fault::{self, Fault};

/// Connect timeout for an advertised address.
const DIAL_WITHIN: Duration = Duration::from_secs(2);

/// A `ClusterService` client that can address a specific node.
pub(crate) type ClusterClient = ClusterServiceClient<InterceptedService<Channel, For>>;

/// Adds the header that names a call's target node. With `None`, the receiving node serves the call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct For(Option<NodeId>);

impl Interceptor for For {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Self(Some(node)) = self {
            request.metadata_mut().insert(NODE_KEY, node.0.into());
        }
        Ok(request)
    }
}

/// Creates a client for whichever node the channel leads to.
pub(crate) fn cluster(channel: Channel) -> ClusterClient {
    cluster_for(channel, None)
}

fn cluster_for(channel: Channel, node: Option<NodeId>) -> ClusterClient {
    ClusterServiceClient::new(InterceptedService::new(channel, For(node)))
        .max_decoding_message_size(MESSAGE_BYTES)
}

/// Returns the node that served a response, if its version reports that.
fn answered_by(metadata: &MetadataMap) -> Option<NodeId> {
    metadata.get(NODE_KEY)?.to_str().ok()?.parse().ok().map(NodeId)
}

/// Whether the connected node forwards calls meant for other nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Behind {
    PassesOn,
    /// The node, which has this ID, is an older version and serves every call itself.
    Alone(NodeId),
}

/// The nodes that may serve a call, and the direct channels to them.
pub(crate) struct Addressed {
    nodes: Vec<NodeId>,
    /// Selects the node to call. It advances only after a retryable failure.
    turn: AtomicUsize,
    /// Channels to the nodes that had to be dialled directly.
    dialled: Mutex<HashMap<NodeId, Channel>>,
}

/// Advances the cursor when dropped unless `stays` is set, so that a cancelled call also moves on to the next node.
struct Turn<'a> {
    turn: &'a AtomicUsize,
    at: usize,
    is_kept: bool,
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        if !self.is_kept {
            // Among concurrent calls, only the first advances the cursor.
            let next = self.at.wrapping_add(1);
            let _ = self.turn.compare_exchange(self.at, next, Ordering::Relaxed, Ordering::Relaxed);
        }
    }
}

impl Addressed {
    /// `nodes` must not be empty.
    pub(crate) fn new(nodes: Vec<NodeId>) -> Self {
        Self { nodes, turn: AtomicUsize::new(0), dialled: Mutex::default() }
    }

    /// Makes one attempt through the connected node `via`.
    pub(crate) async fn call<T, F>(
        &self,
        client: &Client,
        (at, channel): (NodeIndex, Channel),
        call: &impl Fn(ClusterClient) -> F,
    ) -> Result<Response<T>, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let begun = self.turn.load(Ordering::Relaxed);
        let mut turn = Turn { turn: &self.turn, at: begun, is_kept: false };
        let node = self.nodes[begun % self.nodes.len()];
        let answer = self.ask(client, (at, channel), node, call).await;
        turn.is_kept = answer.as_ref().err().is_none_or(|status| !is_passing(status));
        answer
    }

    async fn ask<T, F>(
        &self,
        client: &Client,
        (at, channel): (NodeIndex, Channel),
        node: NodeId,
        call: &impl Fn(ClusterClient) -> F,
    ) -> Result<Response<T>, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let refused = match client.behind(at, channel.clone()).await? {
            Behind::Alone(id) if id == node => return call(cluster(channel)).await,
            Behind::Alone(_) => None,
            Behind::PassesOn => match call(cluster_for(channel.clone(), Some(node))).await {
                Err(status) if is_out_of_reach(&status) => Some(status),
                // A load balancer led to a node that does not forward.
                Ok(answer) if answered_by(answer.metadata()) != Some(node) => None,
                answer => return answer,
            },
        };
        match self.dial(client, channel, node).await {
            Ok(channel) => {
                let answer = call(cluster(channel)).await;
                if answer.as_ref().is_err_and(is_passing) {
                    self.dialled.lock().remove(&node);
                }
                answer
            }
            // The forwarding node's error is more informative.
            Err(error) => Err(refused.unwrap_or_else(|| error.into())),
        }
    }

    /// Connects to a node's advertised address and verifies its identity.
    async fn dial(&self, client: &Client, channel: Channel, node: NodeId) -> Result<Channel, ApiError> {
        if let Some(known) = self.dialled.lock().get(&node) {
            return Ok(known.clone());
        }
        let out_of_reach = |why: String| {
            ApiError::new(Reason::NodeUnreachable, format!("node {node} is unreachable: {why}"))
        };
        let failed = |status: Status| out_of_reach(fault::text_of(&status));
        let topology = cluster(channel).get_topology(v1::GetTopologyRequest {}).await.map_err(failed)?;
        let row = topology.into_inner().nodes.into_iter().find(|row| row.id == node.0);
        let address = row.map(|row| row.endpoint).ok_or_else(|| {
            ApiError::new(Reason::NodeNotFound, format!("node {node} does not exist in this cluster"))
        })?;
        let dialled =
            client.way_to(&address, DIAL_WITHIN).map_err(|error| out_of_reach(error.to_string()))?;
        let failed = |status: Status| out_of_reach(format!("{address}: {}", fault::text_of(&status)));
        let there = cluster(dialled.clone()).get_topology(v1::GetTopologyRequest {}).await.map_err(failed)?;
        let there = there.get_ref().node;
        if there != node.0 {
            return Err(out_of_reach(format!("{address} belongs to node {there}")));
        }
        self.dialled.lock().insert(node, dialled.clone());
        Ok(dialled)
    }
}

/// Whether another attempt may succeed.
fn is_passing(status: &Status) -> bool {
    matches!(fault::of_status(status), Fault::Retry { .. })
}

fn is_out_of_reach(status: &Status) -> bool {
    ApiError::from_status(status).is_some_and(|error| error.reason == Reason::NodeUnreachable)
}

impl Client {
    /// Finds out whether the connected node forwards calls. Cached per connection.
    async fn behind(&self, at: NodeIndex, channel: Channel) -> Result<Behind, Status> {
        if let Some(known) = self.inner.state.lock().dials[at.0].behind {
            return Ok(known);
        }
        let answer = cluster(channel).get_topology(v1::GetTopologyRequest {}).await?;
        let behind = match answered_by(answer.metadata()) {
            Some(_) => Behind::PassesOn,
            None => Behind::Alone(NodeId(answer.get_ref().node)),
        };
        self.inner.state.lock().dials[at.0].behind = Some(behind);
        Ok(behind)
    }
}
