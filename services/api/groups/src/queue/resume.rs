//! Resumes queues as soon as this node leads their shards, without waiting for a request: leases and delays expire, dead letters are published, and
//! metrics report queues that have no workers.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_coordination::stored::{GroupId, all_groups_prefix, decode_group};
use meridian_region::Route;
use meridian_types::{LeaderEpoch, ShardId};
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::MissedTickBehavior;
use v1::ask_group_request::Ask;

use super::super::errors::not_leader;
use super::super::lookup::wait_applied;
use super::super::routing::group_request;
use crate::manager::GroupManager;

/// Interval between checks for newly led shards.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for resuming one shard's queues, so that a shard without a majority cannot delay other shards.
const RESUME_TIMEOUT: Duration = Duration::from_secs(5);

/// Resumes the queues of each shard that this node starts to lead. Never returns.
pub async fn run_queue_resumer(manager: GroupManager) {
    let mut resumed_epochs: BTreeMap<ShardId, LeaderEpoch> = BTreeMap::new();
    let mut ticker = tokio::time::interval(POLL_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticker.tick().await;
        let local_origin = manager.host().local_origin();
        for shard in manager.host().all_shards() {
            let leader_epoch = shard.progress().leader_epoch.filter(|_| shard.id.origin == local_origin);
            let Some(epoch) = leader_epoch.filter(|epoch| resumed_epochs.get(&shard.id) != Some(epoch))
            else {
                continue;
            };
            let resume = Box::pin(resume_queues(&manager, shard.id));
            match tokio::time::timeout(RESUME_TIMEOUT, resume).await {
                Ok(Ok(())) => {
                    resumed_epochs.insert(shard.id, epoch);
                }
                // The next tick retries.
                Ok(Err(error)) => {
                    tracing::debug!(shard = %shard.id, %error, "failed to resume queues; will retry")
                }
                Err(_) => tracing::debug!(shard = %shard.id, "failed to resume queues; will retry"),
            }
        }
    }
}

/// Loads each queue of a shard.
async fn resume_queues(manager: &GroupManager, shard: ShardId) -> Result<(), ApiError> {
    let Route::Local(leader) = manager.region().route(shard) else { return Err(not_leader()) };
    wait_applied(&leader).await?;
    let mut overload_error = None;
    for row in manager.scan_prefix(all_groups_prefix(), shard).await? {
        let is_queue = decode_group(&row.value).is_some_and(|group| !group.deleted && group.queue.is_some());
        let Some(id) = GroupId::from_group_key(&row.key).filter(|_| is_queue) else { continue };
        if manager.shard_of_group(&id) != shard {
            continue;
        }
        let request = group_request(&id, Ask::Get(v1::GetGroupRequest::default()));
        match manager.coordinate(id, request).await {
            Err(error) if matches!(error.reason, Reason::NotLeader | Reason::NotReady) => {
                return Err(error);
            }
            // There may still be enough memory for the other queues.
            Err(error) if error.reason == Reason::Overloaded => overload_error = Some(error),
            // Any other error most likely means that the stream was deleted, so no worker is waiting.
            _ => {}
        }
    }
    overload_error.map_or(Ok(()), Err)
}
