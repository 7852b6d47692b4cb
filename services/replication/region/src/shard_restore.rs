//! Restores single shards while the placement group has its majority (docs/internals/placement.md#shard-restore).
//!
//! [`restore_shards`] only records the decision. Each shard's restorer then does the work in the background, and repeats
//! it after any failure.

mod adopted_lanes;
mod lost_events;
mod new_era;
mod plan;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use meridian_metadata::catalog::{CatalogChange, Command, FeatureLevel, ShardWriteKind, shard_accepts_write};
use meridian_metadata::placement::PlacementChange;
use meridian_metadata::{ProposeError, RaftRole};
use meridian_shard::{LogCopy, ReadError, RefillError, RefillStep};
use meridian_types::{LeaderEpoch, NodeId, Origin, SetVersion, ShardId, listed};
use meridian_wire::v1;
use parking_lot::Mutex;

pub use self::adopted_lanes::adopted_lanes_in_shard;
use self::adopted_lanes::{append_marker, recover_adopted_lanes};
pub use self::lost_events::KnownEndsLookup;
use self::lost_events::add_lost_events_markers;
use self::new_era::{describe_risks, plan_new_era};
use self::plan::{
    choose_members, exclude_stale_tails, has_lost_majority, leader_without_its_epoch, needs_restore,
};
use crate::inputs::ClusterAccess;
use crate::log_copies::{Survey, read_remote_log, survey_logs};
use crate::operator_changes::PlacementChangeError;
use crate::refill::{Refill, RefillFailure};
use crate::region::Region;
use crate::tier_recovery::{TieredHlcLookup, count_uncontradicted, last_tiered_hlc};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Long enough for the catalog to replace a leader that was on a lost node.
const CATALOG_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_CONCURRENT_RESTORES: usize = 8;
const MAX_SHARDS_PER_COMMAND: usize = 128;

/// The reason why shards cannot be restored now.
#[derive(Debug, thiserror::Error)]
pub enum ShardRestoreError {
    #[error("it needs feature level 14; use `meridian region restore` instead")]
    FeatureLevelTooLow,
    #[error(
        "the catalog has no reachable majority, which every restore needs. Start its voters, of which a region has at \
         most three. If most of them are lost, restore a backup into a new cluster"
    )]
    NoCatalogMajority,
    #[error("cannot read this node's index: {0}")]
    Index(#[from] ReadError),
    #[error("this node is starting; try again")]
    Starting,
    #[error("the whole region is being restored; wait for that restore")]
    RegionRestorePending,
    #[error(
        "the region's placement group has no majority; start its nodes, or use `meridian region restore`"
    )]
    NoPlacementMajority,
    #[error("node {0} is not in this region; see `meridian node list`")]
    UnknownNode(NodeId),
    #[error("no active node would remain in the region; add one with `meridian node add`")]
    NoActiveNode,
    #[error(
        "these nodes did not respond, and may have events that no other node has: {0}. Start them. If they are \
         lost, list those of this region in --lost, and replace the others with `meridian node add --replaces` or \
         remove their region"
    )]
    Unreachable(String),
    #[error("node {0} is still storing frames that it has received; if its link is paused, resume it")]
    MirrorBusy(NodeId),
    #[error(
        "cannot read the commit journal in shard {0}, which may refer to lost events; if this persists, run \
         `meridian shard restore` to restore that shard too"
    )]
    JournalUnreadable(ShardId),
    #[error("cannot compare the uncommitted frames of node {0} with the bucket: {1}; check the bucket")]
    Bucket(NodeId, String),
    #[error("{0}")]
    CatalogRejected(String),
    #[error(transparent)]
    Catalog(#[from] ProposeError),
    #[error(transparent)]
    Placement(#[from] PlacementChangeError),
    #[error(transparent)]
    Refill(#[from] RefillFailure),
}

/// Brings this node's placement and catalog up to date. Returns the access to the cluster, and the region's origin.
async fn sync_metadata(region: &Region) -> Result<(&ClusterAccess, Origin), ShardRestoreError> {
    region
        .0
        .placement
        .read_barrier(RESPONSE_TIMEOUT)
        .await
        .map_err(|_| ShardRestoreError::NoPlacementMajority)?;
    let (cluster, origin) =
        region.0.cluster.get().zip(region.0.local_origin()).ok_or(ShardRestoreError::Starting)?;
    cluster.catalog.read_barrier(CATALOG_TIMEOUT).await.map_err(|error| match error {
        ProposeError::NoLeader { .. } | ProposeError::OutcomeUnknown { .. } => {
            ShardRestoreError::NoCatalogMajority
        }
        other => ShardRestoreError::Catalog(other),
    })?;
    let catalog = cluster.catalog.state();
    if !catalog.has_feature_level(FeatureLevel::V0_4) {
        return Err(ShardRestoreError::FeatureLevelTooLow);
    }
    if catalog.origin_has_ended(origin) {
        return Err(ShardRestoreError::Starting);
    }
    if region.0.is_incarnation_ending() {
        return Err(ShardRestoreError::RegionRestorePending);
    }
    Ok((cluster, origin))
}

async fn change_catalog(cluster: &ClusterAccess, change: CatalogChange) -> Result<(), ShardRestoreError> {
    let reply = cluster.catalog.propose(Command::new(cluster.clock.now(), change), CATALOG_TIMEOUT).await?;
    reply.map(drop).map_err(|error| ShardRestoreError::CatalogRejected(error.to_string()))
}

/// Surveys every node that may store one of `shards` and is not lost, at this node's catalog revision. Only the
/// replaced nodes of other regions need not respond.
async fn survey_all_copies(
    region: &Region,
    cluster: &ClusterAccess,
    shards: &[(ShardId, LeaderEpoch)],
    lost: &BTreeSet<NodeId>,
) -> Result<Survey, ShardRestoreError> {
    let catalog = cluster.catalog.state();
    let nodes: Vec<NodeId> = catalog
        .nodes()
        .filter(|node| !lost.contains(&node.id))
        .filter(|node| shards.iter().any(|(shard, _)| catalog.may_store_shard(node.region, shard.no)))
        .map(|node| node.id)
        .collect();
    let mut survey = survey_logs(region, cluster, nodes, shards, catalog.revision(), RESPONSE_TIMEOUT).await;
    survey.unreachable_nodes.retain(|node| {
        region.placement().node(*node).is_some()
            || catalog.nodes().all(|row| row.replaced_node != Some(*node))
    });
    if survey.unreachable_nodes.is_empty() {
        Ok(survey)
    } else {
        Err(ShardRestoreError::Unreachable(listed(survey.unreachable_nodes)))
    }
}

/// Whether the loss of nodes may have stopped a shard, or the restore of a shard.
pub(crate) fn may_need_shard_restore(region: &Region, lost: &BTreeSet<NodeId>) -> bool {
    region.placement().shards().any(|(_, row)| {
        has_lost_majority(row, lost)
            || (row.leader().is_none()
                && (row.restorer.is_some() || lost.iter().any(|node| row.is_voter(*node))))
    })
}

/// Selects the shards that [`restore_shards`] changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShardRestoreMode {
    DryRun,
    All,
    /// Leaves out the shards that have no replica on a lost node, because no operator has given up their data.
    OnLostNodes,
}

/// Starts to restore the shards that need it, and returns them with those that are being restored already. Unless there
/// are none, this bans the `lost` nodes, which the caller must have found unreachable.
///
/// # Errors
/// [`ShardRestoreError`]. The call can be repeated.
pub async fn restore_shards(
    region: &Region,
    mut lost: BTreeSet<NodeId>,
    mode: ShardRestoreMode,
) -> Result<Vec<v1::RestoredShard>, ShardRestoreError> {
    let (cluster, origin) = sync_metadata(region).await?;
    let (catalog, placement) = (cluster.catalog.state(), region.placement());
    lost.extend(placement.nodes().map(|(node, _)| node).filter(|node| catalog.is_node_removed(*node)));
    let to_ban: Vec<NodeId> = lost.iter().copied().filter(|node| !catalog.is_node_removed(*node)).collect();
    if let Some(node) =
        to_ban.iter().find(|node| catalog.node(**node).is_none_or(|row| row.region != origin.region))
    {
        return Err(ShardRestoreError::UnknownNode(*node));
    }
    let candidates: Vec<(ShardId, LeaderEpoch)> = placement
        .shards()
        .filter(|(shard, row)| {
            let is_affected = row.restorer.is_some()
                || lost.iter().any(|node| row.is_voter(*node))
                || (row.leader().is_none() && mode != ShardRestoreMode::OnLostNodes);
            is_affected && catalog.may_store_shard(origin.region, shard.no)
        })
        .map(|(shard, _)| (shard, LeaderEpoch(0)))
        .collect();
    let mut survey = survey_all_copies(region, cluster, &candidates, &lost).await?;
    let mut replica_counts: BTreeMap<NodeId, usize> = placement
        .nodes()
        .filter(|(node, _)| placement.is_node_active(*node) && !lost.contains(node))
        .map(|(node, _)| (node, placement.shards().filter(|(_, row)| row.is_voter(node)).count()))
        .collect();
    let (mut changes, mut restored) = (Vec::new(), Vec::new());
    for (shard, _) in candidates {
        let Some(row) = placement.shard(shard) else { continue };
        let mut copies = survey.copies.remove(&shard).unwrap_or_default();
        exclude_stale_tails(row, &mut copies);
        let (restorer, version) = if needs_restore(row, shard.origin != origin, &lost, &copies) {
            let members = choose_members(
                row,
                &copies,
                &mut replica_counts,
                placement.replication_factor(),
                placement.zones(),
            );
            let restorer = *members.first().ok_or(ShardRestoreError::NoActiveNode)?;
            changes.push(PlacementChange::RestoreShard {
                shard,
                latest_epoch: row.latest_epoch,
                members,
                restorer,
            });
            (restorer, row.replica_set_version.next())
        } else if let Some(restorer) = row.restorer {
            (restorer, row.replica_set_version)
        } else {
            continue;
        };
        let longest = copies.iter().max_by_key(|(node, copy)| (copy.end, **node == restorer));
        restored.push(v1::RestoredShard {
            origin: Some(shard.origin.into()),
            number: u32::from(shard.no.0),
            name: catalog.shard_name(shard),
            restorer: restorer.0,
            version: version.0,
            recovered_seq: longest.map_or(0, |(_, copy)| copy.end.seq.0),
            source_node: longest.filter(|(_, copy)| copy.end.seq.0 > 0).map(|(node, _)| node.0),
            risks: if shard.origin == origin { describe_risks(&catalog, shard) } else { Vec::new() },
        });
    }
    if mode != ShardRestoreMode::DryRun && !restored.is_empty() {
        for node in to_ban {
            change_catalog(cluster, CatalogChange::RemoveNode(node)).await?;
        }
        for changes in changes.chunks(MAX_SHARDS_PER_COMMAND) {
            region.request_placement_changes(changes.to_vec()).await?;
        }
    }
    Ok(restored)
}

/// Completes the restores of which this node is the restorer, and retires the banned nodes. Never returns.
pub async fn run_shard_restores(
    region: Region,
    find_known_ends: KnownEndsLookup,
    find_tiered_hlc: TieredHlcLookup,
) {
    let raised_eras = Mutex::default();
    let mut logged_errors: BTreeMap<ShardId, String> = BTreeMap::new();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        retire_banned_nodes(&region).await;
        let shards: Vec<ShardId> = region
            .placement()
            .shards()
            .filter(|(_, row)| row.restorer == Some(region.0.identity.node) && row.leader().is_none())
            .map(|(shard, _)| shard)
            .collect();
        logged_errors.retain(|shard, _| shards.contains(shard));
        for shards in shards.chunks(MAX_CONCURRENT_RESTORES) {
            let restores: Vec<_> = shards
                .iter()
                .map(|shard| {
                    refill_and_lead(&region, *shard, &raised_eras, &find_known_ends, &find_tiered_hlc)
                })
                .collect();
            let results = join_all(restores).await;
            for (shard, result) in shards.iter().zip(results) {
                if let Err(error) = result
                    && logged_errors.insert(*shard, error.to_string()) != Some(error.to_string())
                {
                    tracing::warn!(%shard, %error, "cannot finish the shard's restore; retrying");
                }
            }
        }
    }
}

/// `raised_eras` prevents repeated attempts from using up the shard's eras.
async fn refill_and_lead(
    region: &Region,
    shard: ShardId,
    raised_eras: &Mutex<BTreeMap<ShardId, SetVersion>>,
    find_known_ends: &KnownEndsLookup,
    find_tiered_hlc: &TieredHlcLookup,
) -> Result<(), ShardRestoreError> {
    let (cluster, origin) = sync_metadata(region).await?;
    let (node, placement) = (region.0.identity.node, region.placement());
    let Some(row) = placement.shard(shard).filter(|row| row.restorer == Some(node) && row.leader().is_none())
    else {
        return Ok(());
    };
    let (epoch, version) = (row.latest_epoch, row.replica_set_version);
    let host = region.0.shard_host.get().ok_or(ShardRestoreError::Starting)?;
    let replica = host.get_or_open(shard).map_err(|_| RefillFailure::Replica(RefillError::Interrupted))?;
    let min_epoch = replica.progress().promised_epoch.max(origin.epochs_after().next());
    if Some(min_epoch) == origin.seal_epoch() {
        return Err(ShardRestoreError::RegionRestorePending);
    }
    if epoch < min_epoch {
        let begin = PlacementChange::BeginEpoch { shard, epoch: min_epoch.next() };
        return Ok(region.request_placement_changes(vec![begin]).await?);
    }
    let is_era_raised = raised_eras.lock().get(&shard) == Some(&version);
    if shard.origin == origin && !is_era_raised {
        // Fence first, so that the log has no batch of a transaction that began after the era was raised.
        survey_all_copies(region, cluster, &[(shard, epoch)], &BTreeSet::new()).await?;
        for risk in describe_risks(&cluster.catalog.state(), shard) {
            tracing::warn!(%shard, risk, "restoring the shard");
        }
        change_catalog(cluster, CatalogChange::RaiseShardEra(shard)).await?;
        raised_eras.lock().insert(shard, version);
        cluster.catalog.read_barrier(CATALOG_TIMEOUT).await?;
    }
    // Each node responds only once it has applied the bans and the era, so every later leader knows the era too.
    let mut survey = survey_all_copies(region, cluster, &[(shard, epoch)], &BTreeSet::new()).await?;
    let mut copies = survey.copies.remove(&shard).unwrap_or_default();
    let mut is_kept = !exclude_stale_tails(row, &mut copies).contains(&node);
    if let Some((node, _)) = copies.iter().find(|(_, copy)| copy.has_queued_frames && shard.origin == origin)
    {
        return Err(ShardRestoreError::MirrorBusy(*node));
    }
    let may_be_rolled_back =
        replica.progress().has_just_restarted && region.0.lost_writes_noted_at.get().is_some();
    // A mirror repair restores intact replicas. It publishes the missing events again, so readers need no gap.
    let is_intact = row.previous_members.as_ref() == Some(&row.members)
        && !may_be_rolled_back
        && row.members.iter().all(|node| copies.get(node).is_some_and(|copy| !copy.is_in_doubt));
    let used_seq = copies.values().map(|copy| copy.committed_seq).max().unwrap_or_default();
    let refill = Refill { region, cluster, replica: &replica, epoch };
    if let Some((leader, copy)) = leader_without_its_epoch(row, &mut copies)
        && last_tiered_hlc(&cluster.catalog.state(), shard).is_some()
        && Box::pin(is_tail_contradicted(&refill, leader, *copy, find_tiered_hlc)).await?
    {
        tracing::warn!(%shard, node = %leader, "discarding uncommitted writes that the bucket contradicts");
        copy.end.seq = copy.committed_seq;
        is_kept &= leader != node;
    }
    Box::pin(refill.run(copies.clone(), false)).await?;
    if shard.origin == origin {
        refill.apply(RefillStep::SettleTail { is_kept }).await?;
        let known_ends = if is_intact {
            BTreeMap::new()
        } else {
            find_known_ends(shard).await.map_err(ShardRestoreError::JournalUnreadable)?
        };
        let (catalog, reader, now) = (cluster.catalog.state(), host.reader(), cluster.clock.now());
        if shard_accepts_write(&catalog, shard, ShardWriteKind::Internal) {
            Box::pin(recover_adopted_lanes(&refill, &reader, &copies)).await?;
            let plan = tokio::task::spawn_blocking(move || {
                let (mut step, mut adopted) = (plan_new_era(&catalog, &reader, shard, now)?, Vec::new());
                if let RefillStep::OpenEra { markers, .. } = &mut step {
                    add_lost_events_markers(&catalog, &reader, known_ends, markers)?;
                    adopted.extend(markers.extract_if(.., |marker| marker.lane.origin != origin));
                    markers.iter_mut().for_each(|marker| marker.lane = reader.stored_lane(marker.lane));
                }
                Ok::<_, ReadError>((step, adopted))
            });
            let (step, adopted) =
                plan.await.map_err(|_| RefillFailure::Replica(RefillError::Interrupted))??;
            refill.apply(step).await?;
            for marker in adopted {
                append_marker(&refill, &host.reader(), marker).await?;
            }
            // If the frames that replace skipped state rows are lost, the replicas must stop waiting for them.
            refill.pad_to(used_seq.max(host.reader().state_complete_at(shard)?)).await?;
        }
    }
    replica.refill(epoch, RefillStep::Finish).await.map_err(RefillFailure::Replica)?;
    let last_frame = replica.progress().appended_seq;
    let elect = PlacementChange::Elect { shard, epoch, node, boot_number: region.0.identity.boot_number };
    region.request_placement_changes(vec![elect]).await?;
    tracing::warn!(%shard, %last_frame, "the shard is restored");
    Ok(())
}

/// Whether the bucket has another batch in place of one of a node's uncommitted frames.
async fn is_tail_contradicted(
    refill: &Refill<'_>,
    node: NodeId,
    copy: LogCopy,
    find_tiered_hlc: &TieredHlcLookup,
) -> Result<bool, ShardRestoreError> {
    let mut next = copy.committed_seq.next();
    while next <= copy.end.seq {
        let frames = read_remote_log(refill.region, refill.cluster, node, refill.replica.id, next).await;
        let frames = frames.ok_or(RefillFailure::SourceFailed(node, next))?;
        let count = count_uncontradicted(&frames, find_tiered_hlc).await;
        if count.map_err(|error| ShardRestoreError::Bucket(node, error.to_string()))? < frames.len() {
            return Ok(true);
        }
        next = frames[frames.len() - 1].header.last_seq().next();
    }
    Ok(false)
}

/// On the placement leader, drains and removes the nodes that a restore has removed from the catalog.
async fn retire_banned_nodes(region: &Region) {
    let Some((cluster, origin)) = region.0.cluster.get().zip(region.0.local_origin()) else { return };
    let (catalog, placement) = (cluster.catalog.state(), region.placement());
    if region.0.placement.status().role != RaftRole::Leader
        || !catalog.has_feature_level(FeatureLevel::V0_4)
        || catalog.origin_has_ended(origin)
    {
        return;
    }
    let changes: Vec<PlacementChange> = placement
        .nodes()
        .filter(|(node, _)| catalog.is_node_removed(*node))
        .map(|(node, _)| match placement.is_node_active(node) {
            true => PlacementChange::DrainNode { node },
            false => PlacementChange::RemoveNode { node },
        })
        // A step can be impossible for a long time, such as until nodes are added.
        .filter(|change| (*placement).clone().apply_change(change.clone()).is_ok())
        .collect();
    if !changes.is_empty()
        && let Err(error) = region.request_placement_changes(changes).await
    {
        tracing::debug!(%error, "failed to retire a lost node; retrying");
    }
}
