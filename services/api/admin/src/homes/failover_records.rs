//! Records failovers in the catalog, for a later failback, and in the audit log.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::future::{join_all, try_join};
use meridian_access::{AuditEvent, AuditStage};
use meridian_coordination::stored::GroupId;
use meridian_gateway::audit::changes::AuditedCallOutcome;
use meridian_groups::region_failover::{ActiveGlobalGroup, list_active_groups};
use meridian_groups::region_inventory::list_stored_groups;
use meridian_metadata::catalog::{
    CatalogChange, CommandOutcome, DomainChange, FailoverChange, FailoverDomain, FailoverOperation,
    FeatureLevel, StreamRow, domain_move_to_wire,
};
use meridian_types::home::Move;
use meridian_types::{RegionId, StreamId};
use meridian_wire::{ApiError, v1};

use super::domain_mover::propose_domain_change;
use super::mover::{explain_catalog_unavailable, move_together};
use crate::admin::Admin;

/// Number of groups with the longest names that fit into one catalog command.
const GROUPS_PER_CATALOG_COMMAND: usize = 150;

/// The consumer groups and queues of one region, except those that move with a failover domain.
pub(crate) struct RegionGroups {
    /// The global ones that are active in the region.
    pub active: Vec<ActiveGlobalGroup>,
    /// The region's records, of both scopes.
    pub stored: BTreeMap<GroupId, v1::StoredGroup>,
}

impl RegionGroups {
    pub async fn list(admin: &Admin, region: RegionId) -> Result<Self, ApiError> {
        let active = Box::pin(list_active_groups(admin.groups(), region));
        let (mut active, mut stored) =
            try_join(active, Box::pin(list_stored_groups(admin.groups(), region))).await?;
        let catalog = admin.catalog().state();
        active.retain(|group| catalog.domain_of(group.id.stream).is_none());
        stored.retain(|id, _| catalog.domain_of(id.stream).is_none());
        Ok(Self { active, stored })
    }

    pub fn active_keys(&self) -> Vec<v1::CatalogGroupKey> {
        self.active.iter().map(ActiveGlobalGroup::catalog_key).collect()
    }
}

pub(crate) fn are_failovers_recorded(admin: &Admin) -> bool {
    admin.catalog().state().has_feature_level(FeatureLevel::V0_4)
}

/// Proposes a change, and returns whether it had an effect.
pub(crate) async fn propose_failover_change(admin: &Admin, change: FailoverChange) -> Result<bool, ApiError> {
    let outcome = Box::pin(admin.gateway().propose_change(CatalogChange::from_failover_change(change))).await;
    Ok(outcome.map_err(explain_catalog_unavailable)? == CommandOutcome::HomesChanged(true))
}

/// Records that `groups` are active in `region`, and that a failover is about to move them to `moving_to`.
pub(crate) async fn record_group_locations(
    admin: &Admin,
    groups: &[v1::CatalogGroupKey],
    region: RegionId,
    moving_to: Option<RegionId>,
) -> Result<(), ApiError> {
    if !are_failovers_recorded(admin) {
        return Ok(());
    }
    for groups in groups.chunks(GROUPS_PER_CATALOG_COMMAND) {
        let locations = v1::CatalogGroupLocations {
            region: region.0.into(),
            moving_to: moving_to.map(|to| to.0.into()),
            groups: groups.to_vec(),
        };
        propose_failover_change(admin, FailoverChange::LocateGroups(locations)).await?;
    }
    Ok(())
}

/// Audits an operation that this node ran without a caller. The record is written afterwards, so that the audit log
/// cannot delay a failover.
pub(crate) async fn audit_unattended_failover(
    admin: Admin,
    operation: FailoverOperation,
    trigger: &'static str,
    result: Result<(), ApiError>,
) {
    let (gateway, catalog) = (admin.gateway(), admin.catalog().state());
    if !gateway.is_audit_enabled() {
        return;
    }
    let name = |id: RegionId| catalog.region(id).map(|region| region.name.to_string()).unwrap_or_default();
    let method = if operation.is_failback() { "FailBackRegion" } else { "FailOverRegion" };
    let event = AuditEvent {
        call_name: Some(format!("TopologyService.{method}")),
        target: Some(format!("region {}", name(operation.region))),
        details: serde_json::json!({ "to": name(operation.to), "force": operation.is_forced, "trigger": trigger }),
        ..gateway.audit_event(AuditStage::Requested)
    };
    let audit =
        Box::pin(gateway.run_audited(event, std::future::ready(result), AuditedCallOutcome::from_result));
    if let Err(error) = audit.await {
        tracing::warn!(%error, "failed to write the audit record of a failover");
    }
}

/// Like [`move_together`], for streams whose common home has failed. In the background, it records the streams' groups
/// for a failback, and audits the failover.
pub(super) async fn fail_over_automatically(
    admin: &Admin,
    streams: &[(Arc<StreamRow>, Option<u64>)],
    requested: Move,
) -> Vec<Result<(), ApiError>> {
    let catalog = admin.catalog().state();
    let ids: BTreeSet<StreamId> = streams.iter().map(|(stream, _)| stream.id).collect();
    let operation = ids
        .iter()
        .filter_map(|id| Some(catalog.homes().home_of_any_stream(*id)?.origin.region))
        .find(|region| *region != requested.to)
        .map(|region| FailoverOperation { region, to: requested.to, is_forced: requested.is_forced });
    if let Some(operation) = operation.filter(|_| are_failovers_recorded(admin)) {
        tokio::spawn(record_groups_of_streams(admin.clone(), ids, operation));
    }
    let results = Box::pin(move_together(admin, streams, requested)).await;
    if let Some(operation) = operation.filter(|_| results.iter().any(Result::is_ok)) {
        tokio::spawn(audit_unattended_failover(admin.clone(), operation, "automatic", Ok(())));
    }
    results
}

/// Begins the moves of failover domains whose common home has failed, and audits them in the background.
pub(super) async fn fail_over_domains(
    admin: &Admin,
    domains: &[Arc<FailoverDomain>],
    operation: FailoverOperation,
) -> Result<(), ApiError> {
    let requested = domain_move_to_wire(Move { to: operation.to, is_forced: operation.is_forced });
    let mut proposals = Vec::new();
    for domain in domains {
        proposals.push(propose_domain_change(admin, domain, DomainChange::BeginMove(requested)));
    }
    let results = join_all(proposals).await;
    if results.iter().any(|result| matches!(result, Ok(true))) {
        tokio::spawn(audit_unattended_failover(admin.clone(), operation, "automatic", Ok(())));
    }
    results.into_iter().try_for_each(|result| result.map(drop))
}

async fn record_groups_of_streams(admin: Admin, streams: BTreeSet<StreamId>, operation: FailoverOperation) {
    let record = async {
        let mut groups = RegionGroups::list(&admin, operation.region).await?.active_keys();
        groups.retain(|group| streams.contains(&StreamId(group.stream_id)));
        record_group_locations(&admin, &groups, operation.region, Some(operation.to)).await
    };
    if let Err(error) = record.await {
        tracing::warn!(%error, "failed to record the groups of an automatic failover; a failback may not move them");
    }
}
