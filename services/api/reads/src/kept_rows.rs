//! Reads the key-value rows that are stored in shards' logs, from any node of the region.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use meridian_region::Route;
use meridian_storage::KeptRow;
use meridian_types::{NodeId, ShardId, StreamId};
use meridian_wire::{ApiError, v1};

use crate::gather::{Gathered, not_here};
use crate::own_replicas::blocking;
use crate::peers::PeerError;
use crate::reads::Reads;

/// How long a confirmed read waits for a leader before it reads any replica instead.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);

/// Selects a page of rows.
#[derive(Clone, Debug, Default)]
pub struct Wanted {
    /// The prefix of the keys.
    pub prefix: Vec<u8>,
    /// If set, only keys after this one are returned.
    pub after: Option<Vec<u8>>,
    /// Maximum number of rows per shard.
    pub limit: usize,
}

impl Wanted {
    fn to_request(&self) -> v1::ReadKeptRequest {
        v1::ReadKeptRequest {
            prefix: self.prefix.clone().into(),
            after: self.after.clone().unwrap_or_default().into(),
            limit: u32::try_from(self.limit).unwrap_or(u32::MAX),
            ..v1::ReadKeptRequest::default()
        }
    }
}

pub type ByShard = Vec<(ShardId, Vec<KeptRow>)>;

impl Reads {
    /// Reads rows from the given shards. Shards that no reachable node serves are omitted.
    pub async fn kept_rows(
        &self,
        shards: impl IntoIterator<Item = ShardId>,
        wanted: &Wanted,
    ) -> Result<ByShard, ApiError> {
        let here = |shards| self.kept_here(shards, wanted.clone());
        let there = |node, shards| self.kept_at(node, shards, wanted);
        // Omitted shards are mostly mirrors of a region that has never connected.
        let Gathered { parts, .. } = self.gather(shards, Duration::ZERO, here, there).await?;
        Ok(parts.concat())
    }

    /// Like [`Gateway::read_rows`], but includes every change that this region acknowledged before the call. A shard
    /// without a confirmed leader is read from any replica, so the call also works without a majority.
    pub async fn confirmed_rows(
        &self,
        mut shards: BTreeSet<ShardId>,
        wanted: &Wanted,
    ) -> Result<ByShard, ApiError> {
        let (me, home) = (self.me().node, self.host().home());
        let mut by_leader: BTreeMap<NodeId, Vec<ShardId>> = BTreeMap::new();
        for &shard in shards.iter().filter(|shard| shard.origin == home) {
            match self.region().route(shard) {
                Route::Here(_) => by_leader.entry(me).or_default().push(shard),
                Route::There(node) => by_leader.entry(node).or_default().push(shard),
                Route::Nowhere => {}
            }
        }
        let reads = by_leader.into_iter().map(|(leader, led)| async move {
            let read = tokio::time::timeout(LEADER_TIMEOUT, self.rows_at_leader(leader, led, wanted));
            read.await.ok().flatten().unwrap_or_default()
        });
        let mut rows = join_all(reads).await.concat();
        for (shard, _) in &rows {
            shards.remove(shard);
        }
        rows.extend(self.kept_rows(shards, wanted).await?);
        Ok(rows)
    }

    /// Reads a leader's rows once it has applied all that it committed. Omits the shards that it is not confirmed to lead.
    async fn rows_at_leader(
        &self,
        leader: NodeId,
        mut shards: Vec<ShardId>,
        wanted: &Wanted,
    ) -> Option<ByShard> {
        // Only the confirmation is needed, not the extents of a stream.
        let no_stream = StreamId(0);
        if leader == self.me().node {
            let (_, unconfirmed) = self.confirmed_here(no_stream, &shards).await.ok()?;
            shards.retain(|shard| !unconfirmed.contains(shard));
            self.kept_here(shards, wanted.clone()).await.ok()
        } else {
            let answer = self.peers().latest(leader, no_stream, &shards).await.ok()?;
            let unconfirmed = not_here(&answer.not_here);
            shards.retain(|shard| !unconfirmed.contains(shard));
            Some(self.kept_at(leader, shards, wanted).await.ok()?.0)
        }
    }

    /// Returns the rows in another node's replicas, and the shards that it does not serve.
    async fn kept_at(
        &self,
        node: NodeId,
        shards: Vec<ShardId>,
        wanted: &Wanted,
    ) -> Result<(ByShard, BTreeSet<ShardId>), PeerError> {
        // Send one request per shard, because a message may only fit the rows of one.
        let ask = |shard| async move { self.peers().kept(node, &[shard], wanted.to_request()).await };
        let answers = try_join_all(shards.into_iter().map(ask)).await?;
        let of = |rows: v1::KeptRows| {
            let shard = ShardId::try_from(rows.shard.as_ref()?).ok()?;
            let row = |row: v1::KeptRow| KeptRow { key: row.key, value: row.value };
            Some((shard, rows.rows.into_iter().map(row).collect()))
        };
        let missing = answers.iter().flat_map(|answer| not_here(&answer.not_here)).collect();
        let rows: ByShard = answers.into_iter().flat_map(|answer| answer.shards).filter_map(of).collect();
        Ok((rows, missing))
    }

    /// Reads rows from this node's replicas.
    pub async fn kept_here(&self, shards: Vec<ShardId>, wanted: Wanted) -> Result<ByShard, ApiError> {
        let reader = self.host().reader();
        blocking(move || {
            let of = |shard: ShardId| {
                let Wanted { prefix, after, limit } = &wanted;
                Ok((shard, reader.kept(shard, prefix, after.as_deref(), *limit)?))
            };
            shards.into_iter().map(of).collect()
        })
        .await
    }
}

pub fn rows_of(rows: ByShard) -> Vec<v1::KeptRows> {
    let row = |KeptRow { key, value }: KeptRow| v1::KeptRow { key, value };
    let of = |(shard, rows): (ShardId, Vec<KeptRow>)| v1::KeptRows {
        shard: Some(shard.into()),
        rows: rows.into_iter().map(row).collect(),
    };
    rows.into_iter().map(of).collect()
}

pub fn wanted_by(request: &v1::ReadKeptRequest) -> Wanted {
    let after = Some(request.after.to_vec()).filter(|after| !after.is_empty());
    Wanted { prefix: request.prefix.to_vec(), after, limit: request.limit as usize }
}
