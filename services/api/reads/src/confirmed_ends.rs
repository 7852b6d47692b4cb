//! Reads the confirmed ends of the shards that this region writes, which include everything acknowledged before the
//! request.
//!
//! Only a leader can report them, after a majority has confirmed its leadership. Events from before a restore are in
//! the shards of past incarnations, whose leaders respond once they have all surviving data.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use meridian_region::Route;
use meridian_types::{NodeId, Seq, ShardId, StreamId};
use meridian_wire::{ApiError, Reason};
use tokio::time::Instant;

use crate::extents::{Extent, extents_of};
use crate::gather::{SEEK_WITHIN, not_here};
use crate::peers::PeerError;
use crate::reads::Reads;

/// Timeout for a leader to confirm its leadership and apply its committed frames. Shorter than the requesting node's
/// timeout.
const CONFIRM_WITHIN: Duration = Duration::from_secs(1);
const LOOK_EVERY: Duration = Duration::from_millis(50);
const RETRY_AFTER: Duration = Duration::from_millis(250);

/// The confirmed extents, and the shards that were not confirmed.
type Confirmed = (Vec<Extent>, BTreeSet<ShardId>);

impl Reads {
    /// Queries the shards' leaders, and their successors if one does not respond.
    ///
    /// # Errors
    /// NOT_LEADER if a shard has no leader that a majority confirms.
    pub async fn confirmed(
        &self,
        stream: StreamId,
        mut missing: BTreeSet<ShardId>,
    ) -> Result<Vec<Extent>, ApiError> {
        let deadline = Instant::now() + SEEK_WITHIN;
        let mut extents = Vec::new();
        loop {
            let mut asked: BTreeMap<Option<NodeId>, Vec<ShardId>> = BTreeMap::new();
            for &shard in &missing {
                match self.region().route(shard) {
                    Route::Here(_) => asked.entry(None).or_default().push(shard),
                    Route::There(node) => asked.entry(Some(node)).or_default().push(shard),
                    Route::Nowhere => {}
                }
            }
            let answers = asked.into_iter().map(|(node, shards)| async move {
                let answer = match node {
                    None => self.confirmed_here(stream, &shards).await,
                    Some(node) => match self.peers().latest(node, stream, &shards).await {
                        Ok(answer) => {
                            extents_of(&answer).map(|extents| (extents, not_here(&answer.not_here)))
                        }
                        Err(PeerError::Refused(error)) => Err(error),
                        Err(PeerError::Unreachable(why)) => {
                            tracing::debug!(%node, why, "a shard leader is unreachable and cannot confirm its lane ends");
                            Ok((Vec::new(), shards.iter().copied().collect()))
                        }
                    },
                };
                (answer, shards)
            });
            for (answer, shards) in join_all(answers).await {
                let (told, unconfirmed) = answer?;
                extents.extend(told);
                missing.retain(|shard| !shards.contains(shard) || unconfirmed.contains(shard));
            }
            let Some(shard) = missing.first() else { return Ok(extents) };
            if Instant::now() >= deadline {
                let message = format!(
                    "shard {} has no leader confirmed by a majority of its replicas; try again",
                    self.catalog().state().shard_name(*shard)
                );
                let error = ApiError::new(Reason::NotLeader, message).with("shard", shard);
                return Err(error.retry_after(RETRY_AFTER));
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    /// Returns the extents of the shards that this node is confirmed to lead, and the remaining shards.
    pub async fn confirmed_here(&self, stream: StreamId, shards: &[ShardId]) -> Result<Confirmed, ApiError> {
        let confirmed = join_all(shards.iter().map(|&shard| self.leads(shard))).await;
        let (mut mine, mut others) = (Vec::new(), BTreeSet::new());
        for (&shard, leads) in shards.iter().zip(confirmed) {
            if leads {
                mine.push(shard);
            } else {
                others.insert(shard);
            }
        }
        let extents =
            if mine.is_empty() { Vec::new() } else { self.extents_here(stream, mine, None).await? };
        Ok((extents, others))
    }

    /// Returns whether this node is confirmed to lead a shard and has applied everything acknowledged before the call.
    async fn leads(&self, shard: ShardId) -> bool {
        let Route::Here(handle) = self.region().route(shard) else { return false };
        let left = self.left_of(shard);
        let confirmed = async {
            let committed = handle.read().await.ok()?;
            handle.watch().wait_for(|shown| shown.applied >= committed.max(left)).await.ok()?;
            Some(())
        };
        tokio::time::timeout(CONFIRM_WITHIN, confirmed).await.is_ok_and(|confirmed| confirmed.is_some())
    }

    /// Returns the last seq that survives of a past incarnation's shard.
    fn left_of(&self, shard: ShardId) -> Seq {
        let state = self.catalog().state();
        let Some(row) = state.region(shard.origin.region) else { return Seq::ZERO };
        let before = row.held_before(ShardId { origin: row.origin(), ..shard });
        before.into_iter().find(|(past, _)| *past == shard).map(|(_, left)| left).unwrap_or_default()
    }
}
