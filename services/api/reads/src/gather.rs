//! Queries the nodes that store a set of shards, and collects their responses.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::{join, join_all};
use meridian_metadata::catalog::StreamRow;
use meridian_types::{Lane, NodeId, Partition, ShardId};
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::Instant;

use crate::generations::is_moved_error;
use crate::peers::PeerError;
use crate::read_source::{ReadSource, choose_read_source};
use crate::reads::ReadRouter;

/// Timeout for finding a node that serves a shard. Elections and failovers finish within this time.
pub const SHARD_QUERY_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
pub(crate) const CLIENT_RETRY_DELAY: Duration = Duration::from_millis(500);

/// The collected responses, and the shards that no reachable node serves.
pub struct ShardQueryResponses<T> {
    pub responses: Vec<T>,
    pub unreachable_shards: BTreeSet<ShardId>,
}

impl ReadRouter {
    /// The error for a shard that no reachable node serves.
    pub fn shard_unreachable_error(&self, shard: ShardId) -> ApiError {
        let (name, holders) =
            (self.catalog().state().shard_name(shard), self.region().readable_replicas(shard));
        let message = if holders.replica_set_members.is_empty() {
            format!("this node does not know yet which nodes store shard {name}; try again")
        } else {
            let nodes: Vec<String> = holders.replica_set_members.iter().map(NodeId::to_string).collect();
            format!(
                "cannot reach a replica that serves shard {name}, which is stored on node {}; try again, \
                 or use another node",
                nodes.join(", node ")
            )
        };
        ApiError::new(Reason::ShardUnreachable, message).with("shard", shard).retry_after(CLIENT_RETRY_DELAY)
    }

    /// Returns the shard of a lane, or `None` if its origin is not in the catalog or has no lanes of the stream.
    pub fn shard_of(&self, lane: Lane) -> Option<ShardId> {
        self.catalog().state().shard_of(lane)
    }

    /// Returns the shards of a stream's partitions, for all origins. Empty if this region does not store the stream.
    pub fn shards_of_stream(&self, row: &StreamRow) -> BTreeSet<ShardId> {
        let state = self.catalog().state();
        // The stream may have moved since the caller looked it up.
        let placed = state.stream(row.id).map_or(row, |current| &**current);
        let lanes = state
            .origins_of(placed)
            .flat_map(|origin| (0..row.settings.partitions).map(move |no| (origin, Partition(no))));
        let shards = lanes.filter_map(|(origin, partition)| state.shard_of_row(placed, origin, partition));
        let local_region = self.shard_host().local_origin().region;
        shards.filter(|shard| state.may_store_shard(local_region, shard.no)).collect()
    }

    /// Queries each shard once. `local` queries the shards that this node serves. `remote` queries shards on another
    /// node, and returns the result together with any shards that the other node does not serve.
    pub async fn gather_from_shards<T, H, O>(
        &self,
        shards: impl IntoIterator<Item = ShardId>,
        timeout: Duration,
        local: impl Fn(Vec<ShardId>) -> H,
        remote: impl Fn(NodeId, Vec<ShardId>) -> O,
    ) -> Result<ShardQueryResponses<T>, ApiError>
    where
        H: Future<Output = Result<T, ApiError>>,
        O: Future<Output = Result<(T, BTreeSet<ShardId>), PeerError>>,
    {
        let deadline = Instant::now() + timeout;
        let mut unreachable_shards: BTreeSet<ShardId> = shards.into_iter().collect();
        let mut excluded_nodes: BTreeMap<ShardId, BTreeSet<NodeId>> = BTreeMap::new();
        let mut shard_responses = Vec::new();
        loop {
            let mut shards_by_source: BTreeMap<ReadSource, Vec<ShardId>> = BTreeMap::new();
            for &shard in &unreachable_shards {
                let (mut replicas, excluded) =
                    (self.region().readable_replicas(shard), excluded_nodes.entry(shard).or_default());
                replicas.is_locally_readable &= !excluded.contains(&self.local_node().node);
                let source = choose_read_source(ReadSource::Unavailable, &replicas, excluded);
                shards_by_source.entry(source).or_default().push(shard);
            }
            let local_shards = shards_by_source.remove(&ReadSource::Local).unwrap_or_default();
            let local_query = async {
                if local_shards.is_empty() { Ok(None) } else { local(local_shards.clone()).await.map(Some) }
            };
            let peer_shards = shards_by_source.into_iter().filter_map(|(source, shards)| match source {
                ReadSource::Peer(node) => Some((node, shards)),
                ReadSource::Local | ReadSource::Unavailable => None,
            });
            let responses = peer_shards.map(|(node, shards)| {
                let response = remote(node, shards.clone());
                async move { (node, response.await, shards) }
            });
            let (local_response, responses) = join(local_query, join_all(responses)).await;
            let mut has_no_candidates = responses.is_empty();
            match local_response {
                Ok(response) => {
                    shard_responses.extend(response);
                    unreachable_shards.retain(|shard| !local_shards.contains(shard));
                }
                // This node may lack part of a moved stream's copy. A peer that has another generation refuses.
                Err(error) if is_moved_error(&error) && self.have_live_peers(&local_shards) => {
                    has_no_candidates = false;
                    for shard in local_shards {
                        excluded_nodes.entry(shard).or_default().insert(self.local_node().node);
                    }
                }
                Err(error) => return Err(error),
            }
            for (node, response, shards) in responses {
                let unserved_by_peer = match response {
                    Ok((part, not_served)) => {
                        shard_responses.push(part);
                        not_served
                    }
                    Err(PeerError::Rejected(error)) => return Err(error),
                    Err(PeerError::Unreachable(reason)) => {
                        tracing::debug!(%node, reason, "failed to get a stream's offset ranges from another node");
                        shards.iter().copied().collect()
                    }
                };
                for shard in shards {
                    if unserved_by_peer.contains(&shard) {
                        excluded_nodes.entry(shard).or_default().insert(node);
                    } else {
                        unreachable_shards.remove(&shard);
                    }
                }
            }
            if unreachable_shards.is_empty() || (has_no_candidates && Instant::now() >= deadline) {
                return Ok(ShardQueryResponses { responses: shard_responses, unreachable_shards });
            }
            if has_no_candidates {
                // Every replica has been tried, so start again after a pause, because an election may enable one of
                // the replicas to serve the shard.
                excluded_nodes.clear();
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }

    fn have_live_peers(&self, shards: &[ShardId]) -> bool {
        shards.iter().all(|shard| !self.region().readable_replicas(*shard).live_peers.is_empty())
    }

    /// Like [`Self::gather_from_shards`], but fails if a shard is unreachable.
    pub async fn gather_from_all_shards<T, H, O>(
        &self,
        shards: impl IntoIterator<Item = ShardId>,
        local: impl Fn(Vec<ShardId>) -> H,
        remote: impl Fn(NodeId, Vec<ShardId>) -> O,
    ) -> Result<Vec<T>, ApiError>
    where
        H: Future<Output = Result<T, ApiError>>,
        O: Future<Output = Result<(T, BTreeSet<ShardId>), PeerError>>,
    {
        let ShardQueryResponses { responses, unreachable_shards } =
            self.gather_from_shards(shards, SHARD_QUERY_TIMEOUT, local, remote).await?;
        match unreachable_shards.first() {
            Some(&shard) => Err(self.shard_unreachable_error(shard)),
            None => Ok(responses),
        }
    }
}

/// Parses the shards that a node reports as not served. Malformed entries are skipped, since they cannot have been
/// requested.
pub fn parse_unserved_shards(shards: &[v1::ShardRef]) -> BTreeSet<ShardId> {
    shards.iter().filter_map(|shard| ShardId::try_from(shard).ok()).collect()
}
