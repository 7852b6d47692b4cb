//! Resumes queues as soon as this node leads their shards, without waiting for a request: leases and delays expire, dead letters are published, and
//! metrics report queues that have no workers.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_coordination::stored::{GroupId, all_groups, read_group};
use meridian_region::Route;
use meridian_types::{LeaderEpoch, ShardId};
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::MissedTickBehavior;
use v1::ask_group_request::Ask;

use super::super::ask::request_of;
use super::super::find::until_applied;
use super::super::refusals::not_leader;
use crate::manager::GroupManager;

/// Interval between checks for newly led shards.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Limits how long a shard without a majority can delay the others.
const WOKEN_WITHIN: Duration = Duration::from_secs(5);

/// Resumes the queues of each shard that this node starts to lead. Never returns.
pub async fn keep_queues_going(manager: GroupManager) {
    let mut woken: BTreeMap<ShardId, LeaderEpoch> = BTreeMap::new();
    let mut looks = tokio::time::interval(LOOK_EVERY);
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        looks.tick().await;
        let home = manager.host().home();
        for shard in manager.host().all() {
            let leads = shard.progress().leads.filter(|_| shard.id.origin == home);
            let Some(epoch) = leads.filter(|epoch| woken.get(&shard.id) != Some(epoch)) else { continue };
            let wakes = Box::pin(wake_queues(&manager, shard.id));
            match tokio::time::timeout(WOKEN_WITHIN, wakes).await {
                Ok(Ok(())) => {
                    woken.insert(shard.id, epoch);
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
async fn wake_queues(manager: &GroupManager, shard: ShardId) -> Result<(), ApiError> {
    let Route::Here(leader) = manager.region().route(shard) else { return Err(not_leader()) };
    until_applied(&leader).await?;
    let mut without_room = None;
    for row in manager.rows_behind(all_groups(), shard).await? {
        let is_queue = read_group(&row.value).is_some_and(|group| !group.deleted && group.queue.is_some());
        let Some(id) = GroupId::read(&row.key).filter(|_| is_queue) else { continue };
        if manager.shard_of_group(&id) != shard {
            continue;
        }
        let request = request_of(&id, Ask::Get(v1::GetGroupRequest::default()));
        match manager.coordinate(id, request).await {
            Err(error) if matches!(error.reason, Reason::NotLeader | Reason::NotReady) => {
                return Err(error);
            }
            // There may still be enough memory for the other queues.
            Err(error) if error.reason == Reason::Overloaded => without_room = Some(error),
            // Any other error most likely means that the stream was deleted, so no worker is waiting.
            _ => {}
        }
    }
    without_room.map_or(Ok(()), Err)
}
