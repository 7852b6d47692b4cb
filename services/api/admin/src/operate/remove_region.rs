//! Implements region removal: the RPCs that start, cancel, force and report a removal, and the task that advances
//! planned removals.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use meridian_metadata::catalog::{
    Catalog, CatalogChange, CommandOutcome, FeatureLevel, RegionRemoval, RegionRemovalStep, RegionRow,
    RegionState, check_region_removable,
};
use meridian_types::{NodeId, RegionId, ShardId, ShardNo, counted, listed};
use meridian_wire::v1::consequence::Kind;
use meridian_wire::{ApiError, Reason, v1};

use super::drain::{check_not_only_copy_of_gaps, check_region_drained, query_log_ends};
use super::losses::{forced_removal_consequences, is_node_in_region, last_surviving_seqs, removal_report};
use super::topology_messages::region_to_wire;
use crate::admin::Admin;

const REMOVAL_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time that a drained region gets to record the usage of its last publishes, before it is closed.
const TIME_FOR_FINAL_USAGE_REPORT: Duration = Duration::from_secs(3);

pub(super) async fn remove_region(
    admin: &Admin,
    request: v1::RemoveRegionRequest,
) -> Result<v1::RegionRemoval, ApiError> {
    admin.check_ready()?;
    if request.cancel && (request.force || request.discard_history) {
        let message = "`cancel` cannot be combined with `force` or `discard_history`";
        return Err(ApiError::new(Reason::InvalidArgument, message));
    }
    let state = admin.catalog().state();
    let region = find_region(&state, &request.name)?;
    if request.cancel {
        if !state.has_feature_level(FeatureLevel::V0_3) {
            return Ok(removal_to_wire(&region));
        }
        return Ok(removal_to_wire(
            &*commit_removal_step(admin, region.id, RegionRemovalStep::Cancel).await?,
        ));
    }
    if region.is_removed() {
        return Ok(removal_to_wire(&region));
    }
    let discard_history = request.discard_history;
    // Check before raising the feature level, which rules out a downgrade.
    if request.force {
        forced_removal_consequences(&state, region.id, admin.clock().now())?;
    } else if region.removal.is_none() {
        check_region_removable(&state, &region, discard_history)?;
        if !discard_history {
            check_not_only_copy_of_gaps(
                &region,
                &query_log_ends(admin, |other| other != region.id, None).await,
            )?;
        }
    }
    admin.gateway().raise_feature_level(FeatureLevel::V0_3).await.map_err(|mut error| {
        error.message = format!("cannot remove region {}: {}", region.name, error.message);
        error
    })?;
    if request.force {
        return force_removal(admin, &region).await;
    }
    Ok(removal_to_wire(
        &*commit_removal_step(admin, region.id, RegionRemovalStep::Begin { discard_history }).await?,
    ))
}

async fn force_removal(admin: &Admin, region: &RegionRow) -> Result<v1::RegionRemoval, ApiError> {
    let (id, state) = (region.id, admin.catalog().state());
    let mut reports = query_log_ends(admin, |_| true, Some(id)).await;
    let running_nodes: Vec<NodeId> =
        reports.keys().copied().filter(|node| is_node_in_region(&state, *node, id)).collect();
    if !running_nodes.is_empty() {
        // Stop the region's publishes first, so that the loss report is final. Its running nodes must also stop being
        // catalog voters first, because a removed node exits.
        let begin = match state.has_feature_level(FeatureLevel::V0_4) {
            true => RegionRemovalStep::BeginForced,
            false => RegionRemovalStep::Begin { discard_history: true },
        };
        commit_removal_step(admin, id, begin).await?;
        reports = query_log_ends(admin, |_| true, Some(id)).await;
        if !admin.is_dry_run() && may_be_catalog_voter(admin, |node| running_nodes.contains(&node)) {
            let message = format!(
                "region {} has stopped accepting publishes, but its running nodes still vote in the catalog; \
                 check that the nodes of the other regions are running, remove any lost region first, then try again",
                region.name
            );
            return Err(ApiError::new(Reason::NotReady, message).retry_after(REMOVAL_POLL_INTERVAL));
        }
    }
    let losses = removal_report(admin.reads(), &state, id, &reports, admin.clock().now()).await?;
    let step = RegionRemovalStep::Force { surviving_seqs: last_surviving_seqs(&state, id, &reports) };
    let row = commit_removal_step(admin, id, step).await?;
    if !admin.is_dry_run() {
        tracing::warn!(region = %row.name, known_lost_events = losses.events, "removed a region by force");
    } else if losses.events > 0 {
        let effect = format!("lose at least {} that no other region has", counted(losses.events, "event"));
        admin.report_consequence(Kind::DataErased, &format!("region {}", row.name), &effect);
    }
    Ok(v1::RegionRemoval { losses: Some(losses), ..removal_to_wire(&row) })
}

pub(super) async fn get_region_removal(
    admin: &Admin,
    request: v1::GetRegionRemovalRequest,
) -> Result<v1::RegionRemoval, ApiError> {
    admin.check_ready()?;
    let state = admin.catalog().state();
    let region = find_region(&state, &request.name)?;
    let mut response = removal_to_wire(&region);
    if region.is_removed() {
        return Ok(response);
    }
    if request.preview_force {
        let reports = query_log_ends(admin, |_| true, Some(region.id)).await;
        response.losses =
            Some(removal_report(admin.reads(), &state, region.id, &reports, admin.clock().now()).await?);
    } else if let Some(removal) = region.removal {
        response.waiting_for =
            check_removal_can_advance(admin, region.id, removal).await.err().unwrap_or_default();
    }
    Ok(response)
}

/// Advances the planned removals of other regions. One node in every remaining region does this, which is safe because
/// the steps are idempotent. Never returns.
pub async fn run_region_removals(admin: Admin) {
    let local_origin = admin.shard_host().local_origin();
    loop {
        tokio::time::sleep(REMOVAL_POLL_INTERVAL).await;
        let state = admin.catalog().state();
        let mut removals = Vec::new();
        for region in state.event_storing_regions().filter(|region| region.id != local_origin.region) {
            removals.extend(region.removal.map(|removal| (region.id, removal)));
        }
        let leads_first_shard = || {
            let shard = admin.shard_host().get(ShardId { origin: local_origin, no: ShardNo(0) });
            shard.is_some_and(|shard| shard.progress().leader_epoch.is_some())
        };
        if !removals.is_empty() && leads_first_shard() {
            join_all(removals.into_iter().map(|(region, removal)| advance_removal(&admin, region, removal)))
                .await;
        }
    }
}

async fn advance_removal(admin: &Admin, region: RegionId, removal: RegionRemoval) {
    if let Err(waiting_for) = check_removal_can_advance(admin, region, removal).await {
        tracing::debug!(%region, waiting_for, "the removal of a region is waiting");
        return;
    }
    let step = if removal.has_stopped_writes {
        RegionRemovalStep::Finish { expected_revision: removal.last_step_revision }
    } else {
        tokio::time::sleep(TIME_FOR_FINAL_USAGE_REPORT).await;
        RegionRemovalStep::StopWrites { expected_revision: removal.last_step_revision }
    };
    match admin.gateway().propose_change(CatalogChange::RemoveRegion(region, step)).await {
        Ok(CommandOutcome::RegionChanged(row)) if row.state == RegionState::Removed => {
            tracing::info!(region = %row.name, "removed a region");
        }
        Ok(_) => {}
        Err(error) => {
            tracing::warn!(%error, %region, "failed to advance the removal of a region; will retry")
        }
    }
}

/// Checks whether a removal can take its next step. The error says what the removal is waiting for.
async fn check_removal_can_advance(
    admin: &Admin,
    region: RegionId,
    removal: RegionRemoval,
) -> Result<(), String> {
    check_region_drained(admin, region, removal.last_step_revision, |_| true).await?;
    let state = admin.catalog().state();
    if let Some(row) = state.region(region).filter(|_| !removal.discards_history) {
        // Check again, because the other region that held this region's older events may since have been removed by
        // force.
        check_region_removable(&state, row, false)
            .map_err(|error| format!("an operator: {}", error.message))?;
    }
    if may_be_catalog_voter(admin, |node| is_node_in_region(&state, node, region)) {
        return Err("the region's catalog votes to move to the other regions".to_owned());
    }
    Ok(())
}

/// Whether the catalog may still need the vote of one of the selected nodes.
fn may_be_catalog_voter(admin: &Admin, is_selected: impl Fn(NodeId) -> bool) -> bool {
    let status = admin.catalog().status();
    status.is_joint_consensus || status.voters.into_iter().any(is_selected)
}

async fn commit_removal_step(
    admin: &Admin,
    region: RegionId,
    step: RegionRemovalStep,
) -> Result<Arc<RegionRow>, ApiError> {
    match admin.gateway().commit_change(CatalogChange::RemoveRegion(region, step)).await? {
        CommandOutcome::RegionChanged(row) => Ok(row),
        other => {
            Err(ApiError::new(Reason::Internal, format!("unexpected reply from the catalog: {other:?}")))
        }
    }
}

fn find_region(catalog: &Catalog, name: &str) -> Result<Arc<RegionRow>, ApiError> {
    catalog.regions_and_witnesses().find(|row| row.name.as_str() == name).cloned().ok_or_else(|| {
        let names = catalog.regions_and_witnesses().filter(|row| !row.is_removed()).map(|row| &row.name);
        let message = format!("region {name:?} does not exist; the regions are: {}", listed(names));
        ApiError::new(Reason::CatalogRefused, message)
    })
}

fn removal_to_wire(region: &RegionRow) -> v1::RegionRemoval {
    let removal = region.removal.unwrap_or_default();
    v1::RegionRemoval {
        region: Some(region_to_wire(region)),
        removed: region.is_removed(),
        closed: removal.has_stopped_writes,
        forced: removal.is_forced && region.is_removed(),
        ..v1::RegionRemoval::default()
    }
}
