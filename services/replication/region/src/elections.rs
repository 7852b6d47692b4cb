//! Applies placement's decisions to the local shards: fences, election results and replica removals.

use std::time::Duration;

use futures::future::join_all;
use meridian_metadata::driver::{FenceAnswer, FenceOutcome};
use meridian_shard::{Election, FenceAnswer as Answer, OpenError, ShardHandle};
use meridian_types::{LeaderEpoch, ShardId};

use crate::convert::election_of;
use crate::region::Region;

/// A promise takes one synced write. A shard that takes longer is omitted from the response and fenced again later.
const FENCE_WITHIN: Duration = Duration::from_secs(2);
/// How long to wait for a read barrier of the placement group.
const BARRIER_WITHIN: Duration = Duration::from_secs(1);
const BARRIER_PAUSE: Duration = Duration::from_millis(200);

/// Asks each shard to promise its epoch, and returns the responses that arrive in time.
pub(crate) async fn fence(region: &Region, wanted: Vec<(ShardId, LeaderEpoch)>) -> Vec<FenceAnswer> {
    let Some(host) = region.0.host.get() else { return Vec::new() };
    let answers = wanted.into_iter().map(|(shard, epoch)| async move {
        let handle = host.ensure(shard).inspect_err(|error| log(shard, error)).ok()?;
        if handle.progress().awaits_begun {
            // A damaged replica must not respond until it knows the latest epoch that placement has started.
            tokio::spawn(tell_damaged(region.clone(), handle.clone()));
        }
        let answer = tokio::time::timeout(FENCE_WITHIN, handle.fence(epoch)).await.ok()??;
        let outcome = match answer {
            Answer::Promised { end, unsure_from, .. } => FenceOutcome::Promised { end, unsure_from },
            Answer::Refused { promised, .. } => FenceOutcome::Refused { promised },
        };
        Some(FenceAnswer { shard, epoch, outcome })
    });
    join_all(answers).await.into_iter().flatten().collect()
}

/// Passes an election result to a local shard.
pub(crate) async fn tell(region: &Region, shard: ShardId, election: Election) {
    let Some(host) = region.0.host.get() else { return };
    match host.ensure(shard) {
        Ok(handle) if handle.progress().awaits_begun && election.leader != region.0.me.node => {
            tokio::spawn(tell_damaged(region.clone(), handle));
        }
        Ok(handle) => drop(handle.elected(election).await),
        Err(error) => log(shard, &error),
    }
}

/// Tells a damaged replica the latest epoch that placement has started, and then the elected leader. It may have lost
/// promises, but only for epochs started before this process.
async fn tell_damaged(region: Region, handle: ShardHandle) {
    // Fences and elections repeat until the replica responds, so let only one task query placement.
    if !region.0.asking.lock().insert(handle.id) {
        return;
    }
    ask_and_tell(&region, &handle).await;
    region.0.asking.lock().remove(&handle.id);
}

async fn ask_and_tell(region: &Region, handle: &ShardHandle) {
    while handle.progress().awaits_begun && !region.0.closed.is_cancelled() {
        if let Err(error) = region.0.placement.barrier(BARRIER_WITHIN).await {
            tracing::debug!(shard = %handle.id, %error, "failed to read the current epoch from the placement group");
            tokio::time::sleep(BARRIER_PAUSE).await;
            continue;
        }
        let state = region.0.placement.state();
        let Some(row) = state.shard(handle.id) else { return };
        handle.begun(row.begun, row.elected.is_none()).await;
        if let Some(elected) = row.leader() {
            handle.elected(election_of(elected, row.version, row.members.clone())).await;
        }
        return;
    }
}

/// Brings all local shards up to date with the placement state.
pub(crate) async fn tell_all(region: &Region) {
    let state = region.0.placement.state();
    let me = region.0.me.node;
    for (shard, row) in state.shards() {
        if !row.involves(me) {
            leave(region, shard, row.begun).await;
            continue;
        }
        let Some(elected) = row.leader() else { continue };
        if !row.members.contains(&me) && row.learner != Some(me) {
            continue;
        }
        let known = region.0.host.get().and_then(|host| host.get(shard)).map(|handle| handle.progress());
        let follows = known.is_some_and(|known| {
            let current = known.leads.or(known.follows.map(|(_, epoch)| epoch));
            current == Some(elected.epoch) || known.promised > elected.epoch
        });
        if !follows {
            tell(region, shard, election_of(elected, row.version, row.members.clone())).await;
        }
    }
}

/// Tells a replica that it was removed from its shard. Its unapplied frames would otherwise be retained forever.
async fn leave(region: &Region, shard: ShardId, begun: LeaderEpoch) {
    let handle = region.0.host.get().and_then(|host| host.get(shard));
    let has_more = |handle: &ShardHandle| {
        let progress = handle.progress();
        progress.applied < progress.appended
    };
    if let Some(handle) = handle.filter(has_more) {
        handle.removed(begun).await;
    }
}

fn log(shard: ShardId, error: &OpenError) {
    if matches!(error, OpenError::Closed) {
        return;
    }
    tracing::error!(%shard, %error, "failed to open the shard");
}
