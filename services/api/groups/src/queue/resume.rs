//! Resumes queues as soon as this node leads their shards, without waiting for a request. Even in a queue without
//! workers, leases and delays then expire, dead letters are published and metrics are reported.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use meridian_coordination::stored::{GroupId, all_groups_key_prefix, decode_group};
use meridian_region::LeaderLocation;
use meridian_types::{LeaderEpoch, ShardId};
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::MissedTickBehavior;
use v1::ask_group_request::Ask;

use super::super::errors::not_leader_error;
use super::super::lookup::wait_until_commits_applied;
use super::super::routing::build_coordinator_request;
use crate::domain::{is_active_term, is_covered};
use crate::domain_resumer::DomainResumer;
use crate::manager::GroupManager;

/// Interval between checks for newly led shards.
const LEADERSHIP_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for resuming one shard's queues, so that a shard without a majority cannot delay other shards.
const RESUME_QUEUES_TIMEOUT: Duration = Duration::from_secs(5);

/// Resumes the queues of each shard that this node starts to lead. Never returns.
pub async fn run_queue_resumer(manager: GroupManager) {
    let mut resumed_epochs: BTreeMap<ShardId, (LeaderEpoch, u64)> = BTreeMap::new();
    let mut domain_resumer = DomainResumer::default();
    let mut ticker = tokio::time::interval(LEADERSHIP_POLL_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticker.tick().await;
        if manager.catalog().state().homes().domain_revision() > 0 {
            domain_resumer.update(&manager);
            for shard in retire_outdated_groups(&manager).await {
                resumed_epochs.remove(&shard);
            }
        }
        let local_origin = manager.shard_host().local_origin();
        let move_step = manager.catalog().state().last_tenant_move_step();
        for shard in manager.shard_host().all_shards() {
            let leader_epoch = shard.progress().leader_epoch.filter(|_| shard.id.origin == local_origin);
            let Some(epoch) =
                leader_epoch.filter(|epoch| resumed_epochs.get(&shard.id) != Some(&(*epoch, move_step)))
            else {
                continue;
            };
            let resume_future = Box::pin(resume_queues(&manager, shard.id));
            match tokio::time::timeout(RESUME_QUEUES_TIMEOUT, resume_future).await {
                Ok(Ok(())) => {
                    resumed_epochs.insert(shard.id, (epoch, move_step));
                }
                // Only log the failure, because the next tick retries.
                Ok(Err(error)) => {
                    tracing::debug!(shard = %shard.id, %error, "failed to resume queues; will retry")
                }
                Err(_) => tracing::debug!(shard = %shard.id, "failed to resume queues; will retry"),
            }
        }
    }
}

/// Retires the groups whose failover domain has been created, moved or deleted since they were loaded. Returns the shards
/// of those that no domain covers now.
async fn retire_outdated_groups(manager: &GroupManager) -> Vec<ShardId> {
    let (mut shards, mut retirements) = (Vec::new(), Vec::new());
    for coordinator in manager.coordinators().all() {
        for (id, cell) in coordinator.group_cells() {
            if !is_active_term(manager, &id, cell.domain_term) {
                shards.extend((!is_covered(manager, &id)).then_some(coordinator.shard_leader.id));
                let coordinator = coordinator.clone();
                retirements.push(async move { coordinator.retire_group(&id, &cell).await });
            }
        }
    }
    // The next tick or request repeats a retirement that fails.
    let _ = tokio::time::timeout(RESUME_QUEUES_TIMEOUT, join_all(retirements)).await;
    shards
}

/// Loads each queue of a shard that no failover domain covers.
async fn resume_queues(manager: &GroupManager, shard: ShardId) -> Result<(), ApiError> {
    let LeaderLocation::Local(leader) = manager.region().leader_location(shard) else {
        return Err(not_leader_error());
    };
    wait_until_commits_applied(&leader).await?;
    let mut overload_error = None;
    for row in manager.scan_state_rows(all_groups_key_prefix(), shard).await? {
        let is_queue = decode_group(&row.value).is_some_and(|group| !group.deleted && group.queue.is_some());
        let Some(id) = GroupId::from_group_key(&row.key).filter(|_| is_queue) else { continue };
        if manager.shard_of_group(&id) != shard
            || is_covered(manager, &id)
            || !manager.catalog().state().may_coordinate(shard, id.tenant, &id.name)
        {
            continue;
        }
        let request = build_coordinator_request(&id, Ask::Get(v1::GetGroupRequest::default()));
        match manager.handle_as_coordinator(id, request).await {
            Err(error) if matches!(error.reason, Reason::NotLeader | Reason::NotReady) => {
                return Err(error);
            }
            // Continue with the remaining queues, which may still fit in memory.
            Err(error) if error.reason == Reason::Overloaded => overload_error = Some(error),
            // Ignore other errors. They most likely mean that the stream was deleted, in which case no worker is
            // waiting for the queue.
            _ => {}
        }
    }
    overload_error.map_or(Ok(()), Err)
}
