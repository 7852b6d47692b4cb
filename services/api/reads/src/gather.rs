//! Queries the nodes that store a set of shards, and collects their responses.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::{join, join_all};
use meridian_metadata::catalog::{RegionRow, StreamRow};
use meridian_types::{Lane, NodeId, Partition, ShardId, ShardNo, shard_of};
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::Instant;

use crate::peers::PeerError;
use crate::read_source::{ReadSource, choose};
use crate::reads::Reads;

/// Timeout for finding a node that serves a shard. Elections and failovers finish within this time.
pub const SEEK_WITHIN: Duration = Duration::from_secs(3);
const SEEK_EVERY: Duration = Duration::from_millis(50);
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// The collected responses, and the shards that no reachable node serves.
pub struct Gathered<T> {
    pub parts: Vec<T>,
    pub missing: BTreeSet<ShardId>,
}

impl Reads {
    /// The error for a shard that no reachable node serves.
    pub fn shard_unreachable(&self, shard: ShardId) -> ApiError {
        let (name, holders) = (self.catalog().state().shard_name(shard), self.region().holders(shard));
        let message = if holders.members.is_empty() {
            format!("this node does not know the placement of shard {name} yet; try again")
        } else {
            let nodes: Vec<String> = holders.members.iter().map(NodeId::to_string).collect();
            format!(
                "cannot reach a replica that serves shard {name}, which is stored on node {}; try again, \
                 or use another node",
                nodes.join(", node ")
            )
        };
        ApiError::new(Reason::ShardUnreachable, message).with("shard", shard).retry_after(RETRY_AFTER)
    }

    /// Returns the shard of a lane, or `None` if its origin is not in the catalog.
    pub fn shard_of(&self, lane: Lane) -> Option<ShardId> {
        let state = self.catalog().state();
        let writer = state.region(lane.origin.region)?;
        let is_known = writer.origins().any(|origin| origin == lane.origin);
        let no = shard_of(lane.stream, lane.partition, writer.shards);
        is_known.then_some(ShardId { origin: lane.origin, no })
    }

    /// Returns the shards of a stream's partitions, for all origins.
    pub fn shards_of_stream(&self, row: &StreamRow) -> BTreeSet<ShardId> {
        let state = self.catalog().state();
        let partitions = || (0..row.settings.partitions).map(Partition);
        let of_region = |region: &RegionRow| {
            let numbers: BTreeSet<ShardNo> =
                partitions().map(|partition| shard_of(row.id, partition, region.shards)).collect();
            let shards =
                region.origins().flat_map(|origin| numbers.iter().map(move |&no| ShardId { origin, no }));
            shards.collect::<Vec<_>>()
        };
        state.regions().flat_map(|region| of_region(region)).collect()
    }

    /// Queries each shard once. `local` handles the shards that this node serves. `remote` queries another node, and
    /// also returns the shards that it turns out not to serve.
    pub async fn gather<T, H, O>(
        &self,
        shards: impl IntoIterator<Item = ShardId>,
        patience: Duration,
        here: impl Fn(Vec<ShardId>) -> H,
        there: impl Fn(NodeId, Vec<ShardId>) -> O,
    ) -> Result<Gathered<T>, ApiError>
    where
        H: Future<Output = Result<T, ApiError>>,
        O: Future<Output = Result<(T, BTreeSet<ShardId>), PeerError>>,
    {
        let deadline = Instant::now() + patience;
        let mut missing: BTreeSet<ShardId> = shards.into_iter().collect();
        let mut shunned: BTreeMap<ShardId, BTreeSet<NodeId>> = BTreeMap::new();
        let mut parts = Vec::new();
        loop {
            let mut asked: BTreeMap<ReadSource, Vec<ShardId>> = BTreeMap::new();
            for &shard in &missing {
                let source = choose(
                    ReadSource::Nowhere,
                    &self.region().holders(shard),
                    shunned.entry(shard).or_default(),
                );
                asked.entry(source).or_default().push(shard);
            }
            let mine = asked.remove(&ReadSource::Here);
            missing.retain(|shard| !mine.as_ref().is_some_and(|mine| mine.contains(shard)));
            let mine = async { if let Some(mine) = mine { here(mine).await.map(Some) } else { Ok(None) } };
            let others = asked.into_iter().filter_map(|(source, shards)| match source {
                ReadSource::At(node) => Some((node, shards)),
                ReadSource::Here | ReadSource::Nowhere => None,
            });
            let answers = others.map(|(node, shards)| {
                let answer = there(node, shards.clone());
                async move { (node, answer.await, shards) }
            });
            let (mine, answers) = join(mine, join_all(answers)).await;
            parts.extend(mine?);
            let nobody = answers.is_empty();
            for (node, answer, shards) in answers {
                let refused = match answer {
                    Ok((part, not_here)) => {
                        parts.push(part);
                        not_here
                    }
                    Err(PeerError::Refused(error)) => return Err(error),
                    Err(PeerError::Unreachable(why)) => {
                        tracing::debug!(%node, why, "a node did not report its lanes");
                        shards.iter().copied().collect()
                    }
                };
                for shard in shards {
                    if refused.contains(&shard) {
                        shunned.entry(shard).or_default().insert(node);
                    } else {
                        missing.remove(&shard);
                    }
                }
            }
            if missing.is_empty() || (nobody && Instant::now() >= deadline) {
                return Ok(Gathered { parts, missing });
            }
            if nobody {
                // Every replica has been tried. One may serve the shard after an election.
                shunned.clear();
                tokio::time::sleep(SEEK_EVERY).await;
            }
        }
    }

    /// Like [`Self::gather`], but fails if a shard is unreachable.
    pub async fn gather_all<T, H, O>(
        &self,
        shards: impl IntoIterator<Item = ShardId>,
        here: impl Fn(Vec<ShardId>) -> H,
        there: impl Fn(NodeId, Vec<ShardId>) -> O,
    ) -> Result<Vec<T>, ApiError>
    where
        H: Future<Output = Result<T, ApiError>>,
        O: Future<Output = Result<(T, BTreeSet<ShardId>), PeerError>>,
    {
        let Gathered { parts, missing } = self.gather(shards, SEEK_WITHIN, here, there).await?;
        match missing.first() {
            Some(&shard) => Err(self.shard_unreachable(shard)),
            None => Ok(parts),
        }
    }
}

/// Parses the shards that a node reports as not served. Malformed entries are skipped, since they cannot have been
/// requested.
pub fn not_here(shards: &[v1::ShardRef]) -> BTreeSet<ShardId> {
    shards.iter().filter_map(|shard| ShardId::try_from(shard).ok()).collect()
}
