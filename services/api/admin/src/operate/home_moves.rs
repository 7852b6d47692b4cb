//! Implements `MoveHome`, which moves a stream's home to another region.

use meridian_gateway::catalog_changes::DEFAULT_NODE_CONFIRMATION_TIMEOUT;
use meridian_metadata::catalog::{
    Catalog, CatalogChange, CommandOutcome, FailoverChange, HomeChange, RegionRow, StreamRow,
    check_home_region, check_stream_moves_alone, require_stream_home,
};
use meridian_types::home::Move;
use meridian_types::{RegionId, StreamId};
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::Instant;

use crate::admin::Admin;
use crate::homes::failover_records::{are_failovers_recorded, propose_failover_change};
use crate::homes::mover::move_and_wait;
use crate::homes::probes::is_region_reachable;
use crate::stream_message::stream_to_wire;

/// Fails if the new home is down, because publishers would be paused until the move times out.
pub(super) async fn check_target_reachable(admin: &Admin, target: &RegionRow) -> Result<(), ApiError> {
    if is_region_reachable(admin, target.id).await {
        return Ok(());
    }
    let message = format!(
        "cannot move a home to region {}: most of its nodes are unreachable; choose another region",
        target.name
    );
    Err(ApiError::new(Reason::CatalogRefused, message))
}

/// Begins a move that a failback does not undo. If the target is already the home, only cancels the failback.
async fn assign_home(admin: &Admin, stream: StreamId, requested: Move) -> Result<(), ApiError> {
    let (region, forced) = (requested.to.0.into(), requested.is_forced);
    let begin = v1::CatalogBeginMove { stream_id: stream.0, region, forced, ..Default::default() };
    propose_failover_change(admin, FailoverChange::AssignHome(begin)).await.map(drop)
}

/// Waits until the reachable nodes of a new home have applied its move. Until then, they reject the batches that other
/// nodes forward to them.
async fn wait_for_new_home(admin: &Admin, home: RegionId) {
    let nodes = admin.reads().nodes_in(|region| region == home).into_iter().collect();
    let entry_count = admin.catalog().status().applied_index.map_or(0, |index| index + 1);
    let limit = Instant::now() + DEFAULT_NODE_CONFIRMATION_TIMEOUT;
    let deadline = admin.gateway().call_deadline().map_or(limit, |deadline| deadline.min(limit));
    Box::pin(admin.catalog().wait_for_propagation(entry_count, nodes, deadline.into_std())).await;
}

/// Checks that the caller may manage every stream that a forced move of `stream` takes along.
fn check_may_move_coupled_streams(
    catalog: &Catalog,
    stream: &StreamRow,
    tenant_name: &str,
    may_manage: impl Fn(&StreamRow) -> bool,
) -> Result<(), ApiError> {
    let coupled = catalog.homes().coupled_streams(&[stream.id].into());
    if coupled.into_iter().filter_map(|id| catalog.stream(id)).all(|row| may_manage(row.as_ref())) {
        return Ok(());
    }
    let message = format!(
        "cannot force the move of stream {}: it shares transactions with streams that you may not manage, and they \
         must move with it. Omit --force, or ask for the permission manage-streams on tenant {tenant_name}",
        stream.name
    );
    Err(ApiError::new(Reason::PermissionDenied, message))
}

/// Implements MoveHome.
pub(super) async fn move_home(
    admin: &Admin,
    request: v1::MoveHomeRequest,
) -> Result<v1::MoveHomeResponse, ApiError> {
    let (principal, stream) = admin.gateway().resolve_stream(request.stream.as_ref()).await?;
    let catalog = admin.catalog().state();
    let (_, home) = require_stream_home(&catalog, stream.id)?;
    let mut changed = false;
    let target = match request.region.as_str() {
        "" => None,
        name => Some(check_home_region(&catalog, &stream, name)?),
    };
    if let Some(enabled) = request.automatic_failover.filter(|enabled| *enabled != home.automatic_failover) {
        let change = HomeChange::SetAutomaticFailover(v1::CatalogAutomaticFailover {
            stream_id: stream.id.0,
            enabled,
        });
        changed = admin.gateway().commit_change(CatalogChange::from_home_change(change)).await?
            == CommandOutcome::HomesChanged(true);
    }
    let destination = home.pending_move.map_or(home.origin.region, |pending_move| pending_move.to);
    if let Some(target) = target.filter(|target| target.id != home.origin.region || target.id != destination)
    {
        check_stream_moves_alone(&catalog, &stream)?;
        if request.force {
            // `can_see_stream` checks the permission of this call.
            check_may_move_coupled_streams(&catalog, &stream, principal.tenant_name.as_str(), |row| {
                admin.gateway().can_see_stream(&principal.tenant_name, &row.name)
            })?;
        }
        check_target_reachable(admin, target).await?;
        if !request.force && !home.is_ordered() && !is_region_reachable(admin, home.origin.region).await {
            let message = format!(
                "cannot move the home of stream {}: its home, region {}, is unreachable. Use --force to move it anyway; \
                 events that were not mirrored are then appended when that region returns",
                stream.name,
                catalog.origin_name(home.origin)
            );
            return Err(ApiError::new(Reason::CatalogRefused, message));
        }
        let requested = Move { to: target.id, is_forced: request.force };
        let is_assigned = are_failovers_recorded(admin);
        if is_assigned {
            assign_home(admin, stream.id, requested).await?;
        }
        // If the move has already begun, pass the earlier revision, so that this only waits for it.
        move_and_wait(admin, &stream, requested, is_assigned.then_some(home.revision)).await?;
        wait_for_new_home(admin, target.id).await;
        changed = true;
    } else if let Some(target) = target.filter(|_| catalog.failovers().home_path(stream.id).is_some()) {
        assign_home(admin, stream.id, Move { to: target.id, is_forced: false }).await?;
    }
    let stream = stream_to_wire(&admin.catalog().state(), principal.tenant_name.as_str(), &stream);
    Ok(v1::MoveHomeResponse { stream: Some(stream), changed })
}

#[cfg(test)]
mod tests {
    use meridian_metadata::catalog::{BootstrapCluster, Command, MAX_FEATURE_LEVEL, NodeRow};
    use meridian_types::{NodeId, RegionName, TenantId, Timestamp};

    use super::*;

    #[test]
    fn forced_move_needs_permission_for_the_coupled_streams() {
        let mut catalog = Catalog::default();
        let mut apply = |change: CatalogChange| catalog.apply(Command::new(Timestamp(1), change)).unwrap();
        apply(CatalogChange::BootstrapCluster(BootstrapCluster {
            cluster: "00000000-0000-0000-0000-0000000000c1".parse().unwrap(),
            feature_level: MAX_FEATURE_LEVEL,
            regions: vec![RegionRow::at_first_incarnation(RegionId(1), RegionName::new("us").unwrap(), 16)],
            founders: vec![NodeRow {
                id: NodeId(1),
                region: RegionId(1),
                disk: "00000000-0000-0000-0000-0000000000d1".parse().unwrap(),
                peer_address: "http://n1:1".to_owned(),
                client_address: "http://n1:2".to_owned(),
                max_feature_level: MAX_FEATURE_LEVEL,
                added_after_bootstrap: false,
                replaced_node: None,
            }],
        }));
        let [debits, credits, audit] = ["debits", "credits", "audit"].map(|name| {
            let home = Some(v1::HomeSettings { region: "us".to_owned(), ..Default::default() });
            let settings = Some(v1::StreamSettings { partitions: 1, home, ..Default::default() });
            let create = v1::CatalogCreateHomeStream {
                tenant_id: TenantId::DEFAULT.0,
                name: name.to_owned(),
                settings,
            };
            match apply(CatalogChange::from_home_change(HomeChange::CreateStream(create))) {
                CommandOutcome::StreamCreated { stream, .. } => stream.id,
                other => panic!("{other:?}"),
            }
        });
        let coupled = v1::CatalogCoupleStreams { stream_ids: vec![debits.0, credits.0] };
        apply(CatalogChange::from_home_change(HomeChange::CoupleStreams(coupled)));

        let refusal = |moved: StreamId, denied: StreamId| {
            let stream = catalog.stream(moved).unwrap();
            check_may_move_coupled_streams(&catalog, stream, "default", |row| row.id != denied).err()
        };
        assert!(refusal(debits, audit).is_none());
        assert!(refusal(audit, credits).is_none());
        let error = refusal(debits, credits).unwrap();
        assert_eq!(error.reason, Reason::PermissionDenied);
        assert!(!error.message.contains("credits"), "the caller may not see that stream");
    }
}
