//! Reads up-to-date end offsets from the shards that this region writes. The offsets cover every event acknowledged
//! before the request.
//!
//! Only a shard's leader can report these offsets, after a majority has confirmed its leadership. Events from before a
//! restore are in the shards of past incarnations, whose leaders respond once they have all surviving data.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use meridian_region::LeaderLocation;
use meridian_types::{NodeId, Seq, ShardId, StreamId};
use meridian_wire::{ApiError, Reason};
use tokio::time::Instant;

use crate::extents::{StoredLaneExtent, extents_from_wire};
use crate::gather::{SHARD_QUERY_TIMEOUT, parse_unserved_shards};
use crate::generations::ReadGeneration;
use crate::peers::PeerError;
use crate::reads::ReadRouter;

/// Timeout for a leader to confirm its leadership and apply its committed frames. Shorter than the requesting node's
/// timeout.
const LEADERSHIP_CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(50);
const CLIENT_RETRY_DELAY: Duration = Duration::from_millis(250);

/// The lane extents (offset ranges) that shard leaders confirmed, and the shards for which no leader confirmed them.
type ExtentsAndUnconfirmedShards = (Vec<StoredLaneExtent>, BTreeSet<ShardId>);

impl ReadRouter {
    /// Returns the lane extents of the shards, as confirmed by each shard's leader. Retries with the next leader if one
    /// does not respond. In a failover domain, they include unconfirmed events, so readers use
    /// [`crate::acknowledged_ends`] instead.
    ///
    /// # Errors
    /// NOT_LEADER if a shard has no leader that a majority confirms.
    pub async fn leader_confirmed_extents(
        &self,
        stream: StreamId,
        mut pending_shards: BTreeSet<ShardId>,
    ) -> Result<Vec<StoredLaneExtent>, ApiError> {
        let deadline = Instant::now() + SHARD_QUERY_TIMEOUT;
        let generation =
            ReadGeneration::in_region(self, stream, &Vec::from_iter(pending_shards.iter().copied()))?;
        let mut extents = Vec::new();
        loop {
            generation.check(self)?;
            let mut shards_by_leader: BTreeMap<Option<NodeId>, Vec<ShardId>> = BTreeMap::new();
            for &shard in &pending_shards {
                match self.region().leader_location(shard) {
                    LeaderLocation::Local(_) => shards_by_leader.entry(None).or_default().push(shard),
                    LeaderLocation::Remote(node) => {
                        shards_by_leader.entry(Some(node)).or_default().push(shard)
                    }
                    LeaderLocation::NoLeader => {}
                }
            }
            let leader_requests = shards_by_leader.into_iter().map(|(node, shards)| async move {
                let response = match node {
                    None => self.confirm_local_extents(stream, &shards).await,
                    Some(node) => match self.peers().leader_confirmed_extents(node, stream, &shards).await {
                        Ok(response) => {
                            extents_from_wire(&response).map(|extents| (extents, parse_unserved_shards(&response.not_here)))
                        }
                        Err(PeerError::Rejected(error)) => Err(error),
                        Err(PeerError::Unreachable(reason)) => {
                            tracing::debug!(%node, reason, "cannot get the end offsets of a shard (a set of partitions): the shard's \
                             leader is unreachable");
                            Ok((Vec::new(), shards.iter().copied().collect()))
                        }
                    },
                };
                (response, shards)
            });
            for (response, shards) in join_all(leader_requests).await {
                let (leadership_confirmed, unconfirmed) = response?;
                extents.extend(leadership_confirmed);
                pending_shards.retain(|shard| !shards.contains(shard) || unconfirmed.contains(shard));
            }
            let Some(shard) = pending_shards.first() else { return generation.check(self).map(|()| extents) };
            if Instant::now() >= deadline {
                let message = format!(
                    "shard {} has no leader confirmed by a majority of its replicas; try again",
                    self.catalog().state().shard_name(*shard)
                );
                let error = ApiError::new(Reason::NotLeader, message).with("shard", shard);
                return Err(error.retry_after(CLIENT_RETRY_DELAY));
            }
            tokio::time::sleep(LEADER_POLL_INTERVAL).await;
        }
    }

    /// Confirms which of `shards` this node leads. Returns the stream's extents (stored offset ranges) in those shards,
    /// and the set of shards for which leadership was not confirmed.
    pub async fn confirm_local_extents(
        &self,
        stream: StreamId,
        shards: &[ShardId],
    ) -> Result<ExtentsAndUnconfirmedShards, ApiError> {
        let leadership_confirmed = join_all(shards.iter().map(|&shard| self.confirm_leadership(shard))).await;
        let (mut led_shards, mut unconfirmed_shards) = (Vec::new(), BTreeSet::new());
        for (&shard, is_leader) in shards.iter().zip(leadership_confirmed) {
            if is_leader {
                led_shards.push(shard);
            } else {
                unconfirmed_shards.insert(shard);
            }
        }
        let extents = if led_shards.is_empty() {
            Vec::new()
        } else {
            let generation = ReadGeneration::current(self, stream);
            let extents = self.local_lane_extents(stream, led_shards.clone(), None).await?;
            // After a move, other shards acknowledge events past these ends.
            Box::pin(generation.confirm(self, led_shards)).await?;
            extents
        };
        Ok((extents, unconfirmed_shards))
    }

    /// Returns whether this node is confirmed to lead a shard and has applied everything acknowledged before the call.
    pub(crate) async fn confirm_leadership(&self, shard: ShardId) -> bool {
        let LeaderLocation::Local(handle) = self.region().leader_location(shard) else { return false };
        let surviving_seq = self.last_seq_surviving_restore(shard);
        let leadership_confirmed = async {
            let committed_seq = handle.read_committed_seq().await.ok()?;
            handle
                .watch_progress()
                .wait_for(|progress| progress.applied_seq >= committed_seq.max(surviving_seq))
                .await
                .ok()?;
            Some(())
        };
        tokio::time::timeout(LEADERSHIP_CONFIRM_TIMEOUT, leadership_confirmed)
            .await
            .is_ok_and(|leadership_confirmed| leadership_confirmed.is_some())
    }

    /// For a shard from before a region restore, returns the last seq that survived the restore. Returns zero for any
    /// other shard.
    fn last_seq_surviving_restore(&self, shard: ShardId) -> Seq {
        let state = self.catalog().state();
        let Some(row) = state.region(shard.origin.region) else { return Seq::ZERO };
        let recovery_targets = row.recovery_targets(ShardId { origin: row.origin(), ..shard });
        recovery_targets
            .into_iter()
            .find(|(past_shard, _)| *past_shard == shard)
            .map(|(_, surviving_seq)| surviving_seq)
            .unwrap_or_default()
    }
}
