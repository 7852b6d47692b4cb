//! Reads state rows, the key-value records in a shard's log, from any node of the region.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use meridian_metadata::catalog::Catalog;
use meridian_region::LeaderLocation;
use meridian_storage::StateRow;
use meridian_types::mutant::NodeMutant;
use meridian_types::{NodeId, Origin, ShardId, StreamId};
use meridian_wire::{ApiError, Reason, v1};

use crate::gather::{CLIENT_RETRY_DELAY, ShardQueryResponses, parse_unserved_shards};
use crate::local_replicas::run_blocking;
use crate::peers::PeerError;
use crate::reads::ReadRouter;

/// How long a read of state rows waits for the shard's leader to confirm its leadership, before it falls back to any
/// replica.
const LEADER_READ_TIMEOUT: Duration = Duration::from_secs(1);

/// A query for one page of state rows from each shard.
#[derive(Clone, Debug, Default)]
pub struct StateRowQuery {
    /// The prefix of the keys.
    pub key_prefix: Vec<u8>,
    /// If set, only rows whose key sorts after this key are returned.
    pub after_key: Option<Vec<u8>>,
    /// Maximum number of rows per shard.
    pub max_rows_per_shard: usize,
}

impl StateRowQuery {
    fn to_request(&self) -> v1::ReadKeptRequest {
        v1::ReadKeptRequest {
            prefix: self.key_prefix.clone().into(),
            after: self.after_key.clone().unwrap_or_default().into(),
            limit: u32::try_from(self.max_rows_per_shard).unwrap_or(u32::MAX),
            ..v1::ReadKeptRequest::default()
        }
    }
}

pub type RowsByShard = Vec<(ShardId, Vec<StateRow>)>;

/// Rows from one replica of a shard.
#[derive(Debug)]
pub struct ReplicaRows {
    pub shard: ShardId,
    pub rows: Vec<StateRow>,
    /// False if the replica has skipped rows that their origin had replaced, and still lacks the replacements. The rows
    /// are then a mixture of older and newer values.
    pub is_complete: bool,
}

impl ReplicaRows {
    /// Returns the rows, for a caller that continues a group, a queue or a transaction from them.
    ///
    /// # Errors
    /// NOT_READY if they are incomplete, and the origin can still send the rest.
    pub fn into_complete(self, reads: &ReadRouter) -> Result<Vec<StateRow>, ApiError> {
        self.check_complete(&reads.catalog().state(), reads.shard_host().local_origin())?;
        Ok(self.rows)
    }

    /// Checks the rows of a replica in the region `reader`.
    ///
    /// # Errors
    /// Same as [`Self::into_complete`].
    pub fn check_complete(&self, catalog: &Catalog, reader: Origin) -> Result<(), ApiError> {
        let shard = self.shard;
        if self.is_complete
            || shard.origin == reader
            || catalog.shard_has_ended(shard)
            || NodeMutant::IncompleteStateUsed.is_enabled()
        {
            return Ok(());
        }
        let message = format!(
            "region {} has an incomplete copy of the groups, queues and transactions of region {origin}, which discarded \
             replaced state before it was mirrored (shard {}). Let the link from {origin} catch up, or fail over to \
             another region. If {origin} is lost, remove it to continue with the incomplete copy, which can skip or \
             repeat events and jobs",
            catalog.origin_name(reader),
            catalog.shard_name(shard),
            origin = catalog.origin_name(shard.origin),
        );
        Err(ApiError::new(Reason::NotReady, message).with("shard", shard).retry_after(CLIENT_RETRY_DELAY))
    }
}

fn without_completeness(replicas: Vec<ReplicaRows>) -> RowsByShard {
    replicas.into_iter().map(|replica| (replica.shard, replica.rows)).collect()
}

impl ReadRouter {
    /// Reads rows from the given shards. Shards that no reachable node serves are omitted.
    pub async fn read_rows(
        &self,
        shards: impl IntoIterator<Item = ShardId>,
        query: &StateRowQuery,
    ) -> Result<RowsByShard, ApiError> {
        self.read_any_replicas(shards, query).await.map(without_completeness)
    }

    /// Reads a page of rows from the replica on `node`, or from any replica.
    ///
    /// # Errors
    /// SHARD_UNREACHABLE if the shard does not respond, which must not be mistaken for an empty result.
    pub async fn read_replica(
        &self,
        node: Option<NodeId>,
        shard: ShardId,
        query: &StateRowQuery,
    ) -> Result<ReplicaRows, ApiError> {
        let mut replicas = match node {
            Some(node) if node == self.local_node().node => {
                self.read_local_replicas(vec![shard], query.clone()).await?
            }
            Some(node) => self.read_remote_replicas(node, vec![shard], query).await.unwrap_or_default().0,
            None => Box::pin(self.read_any_replicas([shard], query)).await?,
        };
        replicas.pop().ok_or_else(|| self.shard_unreachable_error(shard))
    }

    async fn read_any_replicas(
        &self,
        shards: impl IntoIterator<Item = ShardId>,
        query: &StateRowQuery,
    ) -> Result<Vec<ReplicaRows>, ApiError> {
        let query_local = |shards| self.read_local_replicas(shards, query.clone());
        let query_remote = |node, shards| self.read_remote_replicas(node, shards, query);
        // Use a zero timeout, so as not to wait for shards that no node serves. Most such shards are mirrors of a
        // region that has never connected.
        let ShardQueryResponses { responses, .. } =
            self.gather_from_shards(shards, Duration::ZERO, query_local, query_remote).await?;
        Ok(responses.into_iter().flatten().collect())
    }

    /// Like [`ReadRouter::read_rows`], but asks each shard's leader, so that the rows include every change that this region
    /// acknowledged before the call.
    ///
    /// A shard without a confirmed leader is read from any replica instead, without that guarantee, so that the call
    /// also works without a majority.
    pub async fn read_rows_from_leaders(
        &self,
        mut shards: BTreeSet<ShardId>,
        query: &StateRowQuery,
    ) -> Result<RowsByShard, ApiError> {
        let (self_id, local_origin) = (self.local_node().node, self.shard_host().local_origin());
        let mut shards_by_leader: BTreeMap<NodeId, Vec<ShardId>> = BTreeMap::new();
        for &shard in shards.iter().filter(|shard| shard.origin == local_origin) {
            match self.region().leader_location(shard) {
                LeaderLocation::Local(_) => shards_by_leader.entry(self_id).or_default().push(shard),
                LeaderLocation::Remote(node) => shards_by_leader.entry(node).or_default().push(shard),
                LeaderLocation::NoLeader => {}
            }
        }
        let leader_reads = shards_by_leader.into_iter().map(|(leader, led_shards)| async move {
            let leader_read = tokio::time::timeout(
                LEADER_READ_TIMEOUT,
                self.read_confirmed_rows_from(leader, led_shards, query),
            );
            leader_read.await.ok().flatten().unwrap_or_default()
        });
        let mut rows = join_all(leader_reads).await.concat();
        for (shard, _) in &rows {
            shards.remove(shard);
        }
        rows.extend(self.read_rows(shards, query).await?);
        Ok(rows)
    }

    /// Reads state rows from a leader once it has applied all committed changes. Omits the shards whose leadership a
    /// majority does not confirm.
    async fn read_confirmed_rows_from(
        &self,
        leader: NodeId,
        mut shards: Vec<ShardId>,
        query: &StateRowQuery,
    ) -> Option<RowsByShard> {
        // Pass a dummy stream id, because only the leadership confirmation is needed.
        let dummy_stream_id = StreamId(0);
        if leader == self.local_node().node {
            let (_, unconfirmed_shards) = self.confirm_local_extents(dummy_stream_id, &shards).await.ok()?;
            shards.retain(|shard| !unconfirmed_shards.contains(shard));
            self.read_local_rows(shards, query.clone()).await.ok()
        } else {
            let response =
                self.peers().leader_confirmed_extents(leader, dummy_stream_id, &shards).await.ok()?;
            let unconfirmed_shards = parse_unserved_shards(&response.not_here);
            shards.retain(|shard| !unconfirmed_shards.contains(shard));
            Some(self.read_remote_rows(leader, shards, query).await.ok()?.0)
        }
    }

    /// Reads the state rows of `shards` from `node`. Also returns the shards that `node` does not serve.
    pub async fn read_remote_rows(
        &self,
        node: NodeId,
        shards: Vec<ShardId>,
        query: &StateRowQuery,
    ) -> Result<(RowsByShard, BTreeSet<ShardId>), PeerError> {
        let (replicas, unserved_shards) = self.read_remote_replicas(node, shards, query).await?;
        Ok((without_completeness(replicas), unserved_shards))
    }

    async fn read_remote_replicas(
        &self,
        node: NodeId,
        shards: Vec<ShardId>,
        query: &StateRowQuery,
    ) -> Result<(Vec<ReplicaRows>, BTreeSet<ShardId>), PeerError> {
        // Send one request per shard, because the rows of several shards may not fit in one response.
        let fetch_shard_rows =
            |shard| async move { self.peers().read_state_rows(node, &[shard], query.to_request()).await };
        let responses = try_join_all(shards.into_iter().map(fetch_shard_rows)).await?;
        let parse_shard_rows = |rows: v1::KeptRows| {
            let shard = ShardId::try_from(rows.shard.as_ref()?).ok()?;
            let to_state_row = |row: v1::KeptRow| StateRow { key: row.key, value: row.value };
            Some(ReplicaRows {
                shard,
                is_complete: !rows.incomplete,
                rows: rows.rows.into_iter().map(to_state_row).collect(),
            })
        };
        let unserved_shard_ids =
            responses.iter().flat_map(|response| parse_unserved_shards(&response.not_here)).collect();
        let rows =
            responses.into_iter().flat_map(|response| response.shards).filter_map(parse_shard_rows).collect();
        Ok((rows, unserved_shard_ids))
    }

    /// Reads rows from this node's replicas.
    pub async fn read_local_rows(
        &self,
        shards: Vec<ShardId>,
        query: StateRowQuery,
    ) -> Result<RowsByShard, ApiError> {
        self.read_local_replicas(shards, query).await.map(without_completeness)
    }

    /// Like [`ReadRouter::read_local_rows`], with each replica's completeness.
    pub async fn read_local_replicas(
        &self,
        shards: Vec<ShardId>,
        query: StateRowQuery,
    ) -> Result<Vec<ReplicaRows>, ApiError> {
        let reader = self.shard_host().reader();
        run_blocking(move || {
            let read_shard_rows = |shard: ShardId| {
                let StateRowQuery { key_prefix, after_key, max_rows_per_shard } = &query;
                let read = || reader.state_rows(shard, key_prefix, after_key.as_deref(), *max_rows_per_shard);
                let (rows, is_complete) = reader.with_state_completeness(shard, read)?;
                Ok(ReplicaRows { shard, rows, is_complete })
            };
            shards.into_iter().map(read_shard_rows).collect()
        })
        .await
    }
}

pub fn rows_to_wire(rows: Vec<ReplicaRows>) -> Vec<v1::KeptRows> {
    let row_to_wire = |StateRow { key, value }: StateRow| v1::KeptRow { key, value };
    let to_wire = |ReplicaRows { shard, rows, is_complete }| v1::KeptRows {
        incomplete: !is_complete,
        shard: Some(shard.into()),
        rows: rows.into_iter().map(row_to_wire).collect(),
    };
    rows.into_iter().map(to_wire).collect()
}

pub fn query_from_wire(request: &v1::ReadKeptRequest) -> StateRowQuery {
    let after_key = Some(request.after.to_vec()).filter(|after_key| !after_key.is_empty());
    StateRowQuery {
        key_prefix: request.prefix.to_vec(),
        after_key,
        max_rows_per_shard: request.limit as usize,
    }
}
