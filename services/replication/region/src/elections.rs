//! Carries out shard elections on this node: passes fence requests, election results and replica removals to the local
//! replicas.

use std::time::Duration;

use futures::future::join_all;
use meridian_driver::{FenceOutcome, FenceResponse};
use meridian_shard::{FenceResponse as ShardFenceResponse, ShardElectionResult, ShardHandle, ShardOpenError};
use meridian_types::{LeaderEpoch, ShardId};

use crate::convert::to_replica_election;
use crate::refill::refill_sole_replica;
use crate::region::Region;

/// How long a shard may take to respond to a fence request. The response needs one synced write of the promised epoch.
/// A slower shard is omitted from the node's response and fenced again later.
const FENCE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for a read barrier, which confirms that this node's copy of the placement is up to date.
const READ_BARRIER_TIMEOUT: Duration = Duration::from_secs(1);
const READ_BARRIER_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Fences the local replica of each shard, so that it ignores leaders before the given epoch. Returns the responses
/// that arrive within `FENCE_TIMEOUT`.
pub(crate) async fn fence_local_replicas(
    region: &Region,
    epochs: Vec<(ShardId, LeaderEpoch)>,
) -> Vec<FenceResponse> {
    let Some(host) = region.0.shard_host.get() else { return Vec::new() };
    if tokio::time::timeout(FENCE_TIMEOUT, region.0.rollback_check_passed.cancelled()).await.is_err() {
        return Vec::new();
    }
    let responses = epochs.into_iter().map(|(shard, epoch)| async move {
        // A shard that is added during a region restore may never be sealed, so it must not get a leader.
        if shard.origin == host.local_origin() && region.0.is_incarnation_ending() {
            return None;
        }
        let handle = host.get_or_open(shard).inspect_err(|error| log_open_error(shard, error)).ok()?;
        if handle.progress().awaits_latest_epoch {
            // A damaged replica must not respond until it knows the latest epoch that placement has started.
            tokio::spawn(send_epoch_to_damaged_replica(region.clone(), handle.clone()));
        }
        let response = tokio::time::timeout(FENCE_TIMEOUT, handle.fence(epoch)).await.ok()??;
        // A sole replica wins whichever log end it reports.
        if matches!(response, ShardFenceResponse::Promised { .. }) {
            let first_epoch = refill_sole_replica(region, &handle, epoch).await?;
            if first_epoch > epoch {
                let outcome = FenceOutcome::Rejected { promised_epoch: first_epoch };
                return Some(FenceResponse { shard, epoch, outcome });
            }
        }
        let fence_outcome = match response {
            ShardFenceResponse::Promised { log_end, doubt_start_seq, is_unsure, .. } => {
                FenceOutcome::Promised {
                    log_end,
                    damaged_from_seq: doubt_start_seq,
                    is_unsure,
                    has_just_restarted: handle.progress().has_just_restarted,
                }
            }
            ShardFenceResponse::Rejected { promised_epoch, .. } => FenceOutcome::Rejected { promised_epoch },
        };
        Some(FenceResponse { shard, epoch, outcome: fence_outcome })
    });
    join_all(responses).await.into_iter().flatten().collect()
}

/// Passes an election result to a local shard.
pub(crate) async fn notify_leader_elected(region: &Region, shard: ShardId, election: ShardElectionResult) {
    let Some(host) = region.0.shard_host.get() else { return };
    match host.get_or_open(shard) {
        Ok(handle) if handle.progress().awaits_latest_epoch && election.leader != region.0.identity.node => {
            // The replica may have learnt the epoch just now. Otherwise it does not follow yet.
            handle.notify_elected(election).await;
            tokio::spawn(send_epoch_to_damaged_replica(region.clone(), handle));
        }
        Ok(handle) => drop(handle.notify_elected(election).await),
        Err(error) => log_open_error(shard, &error),
    }
}

/// Sends a damaged replica the shard's latest epoch, as recorded in the placement, and then the elected leader. The
/// replica needs the epoch because the damage may have erased its promises, made before this process started, to ignore
/// older leaders.
async fn send_epoch_to_damaged_replica(region: Region, handle: ShardHandle) {
    // Run only one placement query per shard at a time. This function is called repeatedly, because epoch requests and
    // election results are resent until the replica responds.
    if !region.0.shards_fetching_epoch.lock().insert(handle.id) {
        return;
    }
    fetch_latest_epoch(&region, &handle).await;
    region.0.shards_fetching_epoch.lock().remove(&handle.id);
}

async fn fetch_latest_epoch(region: &Region, handle: &ShardHandle) {
    while handle.progress().awaits_latest_epoch && !region.0.shutdown_token.is_cancelled() {
        // A rolled-back node repeats a boot number. With the latest epoch, it could resume that boot's leadership.
        if tokio::time::timeout(READ_BARRIER_TIMEOUT, region.0.rollback_check_passed.cancelled())
            .await
            .is_err()
        {
            continue;
        }
        if let Err(error) = region.0.placement.read_barrier(READ_BARRIER_TIMEOUT).await {
            tracing::debug!(shard = %handle.id, %error, "failed to read the current epoch from the placement group");
            tokio::time::sleep(READ_BARRIER_RETRY_DELAY).await;
            continue;
        }
        let placement = region.0.placement.state();
        let Some(row) = placement.shard(handle.id) else { return };
        handle.notify_latest_epoch(row.latest_epoch, row.last_elected_leader.is_none()).await;
        // Read the row again, because the replica has ignored any election result until now.
        let placement = region.0.placement.state();
        let Some(row) = placement.shard(handle.id) else { return };
        if let Some(elected) = row.leader() {
            handle
                .notify_elected(to_replica_election(elected, row.replica_set_version, row.members.clone()))
                .await;
        }
        return;
    }
}

/// Brings all local shards up to date with the placement state.
pub(crate) async fn apply_placement_to_shards(region: &Region) {
    let placement = region.0.placement.state();
    let local_node = region.0.identity.node;
    for (shard, row) in placement.shards() {
        if !row.involves_node(local_node) {
            notify_replica_removed(region, shard, row.latest_epoch).await;
            continue;
        }
        let Some(elected) = row.leader() else { continue };
        if !row.members.contains(&local_node) && row.learner != Some(local_node) {
            continue;
        }
        let progress =
            region.0.shard_host.get().and_then(|host| host.get(shard)).map(|handle| handle.progress());
        let is_replica_current = progress.is_some_and(|progress| {
            let current_epoch = progress.leader_epoch.or(progress.followed_leader.map(|(_, epoch)| epoch));
            current_epoch == Some(elected.epoch) || progress.promised_epoch > elected.epoch
        });
        if !is_replica_current {
            notify_leader_elected(
                region,
                shard,
                to_replica_election(elected, row.replica_set_version, row.members.clone()),
            )
            .await;
        }
    }
}

/// Tells the local replica that it was removed from the shard's replica set. Otherwise the replica would keep its
/// unapplied frames forever.
async fn notify_replica_removed(region: &Region, shard: ShardId, latest_epoch: LeaderEpoch) {
    let handle = region.0.shard_host.get().and_then(|host| host.get(shard));
    let has_unapplied_frames = |handle: &ShardHandle| {
        let progress = handle.progress();
        progress.applied_seq < progress.appended_seq
    };
    if let Some(handle) = handle.filter(has_unapplied_frames) {
        handle.notify_removed(latest_epoch).await;
    }
}

fn log_open_error(shard: ShardId, error: &ShardOpenError) {
    if matches!(error, ShardOpenError::HostClosed | ShardOpenError::ShardErased) {
        return;
    }
    tracing::error!(%shard, %error, "failed to open the shard");
}
