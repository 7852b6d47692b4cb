//! Implements `MoveHome`, which moves a stream's home to another region, and `FailOverRegion`, which moves homes and
//! global groups away from a region.

use futures::StreamExt as _;
use futures::future::join;
use meridian_gateway::catalog_changes::CATALOG_PROPOSE_TIMEOUT;
use meridian_groups::region_failover::list_active_groups;
use meridian_metadata::catalog::{
    Catalog, CatalogChange, CommandOutcome, HomeChange, RegionRow, check_home_region, require_stream_home,
};
use meridian_types::home::Move;
use meridian_types::listed;
use meridian_wire::{ApiError, Reason, v1};

use super::group_moves::move_groups;
use crate::admin::Admin;
use crate::homes::mover::{MAX_CONCURRENT_MOVES, explain_catalog_unavailable, move_and_wait};
use crate::homes::probes::is_region_reachable;
use crate::stream_message::stream_to_wire;

const MAX_LISTED_MOVES: usize = 1000;

/// Fails if the new home is down, because publishers would be paused until the move times out.
async fn check_target_reachable(admin: &Admin, target: &RegionRow) -> Result<(), ApiError> {
    if is_region_reachable(admin, target.id).await {
        return Ok(());
    }
    let message = format!(
        "cannot move a home to region {}: most of its nodes are unreachable; choose another region",
        target.name
    );
    Err(ApiError::new(Reason::CatalogRefused, message))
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
        move_and_wait(admin, &stream, Move { to: target.id, is_forced: request.force }, None).await?;
        changed = true;
    }
    let stream = stream_to_wire(&admin.catalog().state(), principal.tenant_name.as_str(), &stream);
    Ok(v1::MoveHomeResponse { stream: Some(stream), changed })
}

fn find_region<'a>(catalog: &'a Catalog, name: &str) -> Result<&'a RegionRow, ApiError> {
    catalog.regions().find(|region| region.name.as_str() == name).map(|region| &**region).ok_or_else(|| {
        let regions = listed(catalog.event_storing_regions().map(|region| &region.name));
        ApiError::new(
            Reason::InvalidArgument,
            format!("there is no region {name} that stores events; the regions are: {regions}"),
        )
    })
}

/// Implements FailOverRegion.
pub(super) async fn fail_over_region(
    admin: &Admin,
    request: v1::FailOverRegionRequest,
) -> Result<v1::FailOverRegionResponse, ApiError> {
    admin.check_serves_reads()?;
    let catalog = &admin.catalog().state();
    let (from, to) = (find_region(catalog, &request.from)?, find_region(catalog, &request.to)?);
    if from.id == to.id {
        let message = format!("cannot fail over region {} to itself; name another region", from.name);
        return Err(ApiError::new(Reason::InvalidArgument, message));
    }
    check_target_reachable(admin, to).await?;
    // The read barrier brings the list of homes up to date. It also makes a dry run fail if the catalog is unavailable,
    // as the real moves would.
    let barrier = admin.catalog().read_barrier(CATALOG_PROPOSE_TIMEOUT).await;
    barrier.map_err(|_| {
        explain_catalog_unavailable(
            ApiError::new(Reason::CatalogUnavailable, "").retry_after(CATALOG_PROPOSE_TIMEOUT),
        )
    })?;
    let catalog = &admin.catalog().state();
    let requested =
        Move { to: to.id, is_forced: request.force || !is_region_reachable(admin, from.id).await };
    let mut moves = Vec::new();
    for (stream, _) in catalog.homes().iter().filter(|(_, home)| home.origin.region == from.id) {
        let Some(stream) = catalog.stream(stream) else { continue };
        moves.push(async move {
            let result = match check_home_region(catalog, stream, to.name.as_str()) {
                Err(error) => Err(error.into()),
                Ok(_) if request.dry_run => Ok(()),
                Ok(_) => move_and_wait(admin, stream, requested, None).await,
            };
            let tenant =
                catalog.tenant(stream.tenant).map(|tenant| tenant.name.to_string()).unwrap_or_default();
            (v1::StreamRef { tenant, stream: stream.name.to_string() }, result)
        });
    }
    let mut response = v1::FailOverRegionResponse { forced: requested.is_forced, ..Default::default() };
    let mut results = futures::stream::iter(moves).buffer_unordered(MAX_CONCURRENT_MOVES);
    let move_homes = async {
        while let Some((stream, result)) = results.next().await {
            match &result {
                Ok(()) => response.moved_count += 1,
                Err(error) if error.reason == Reason::CatalogUnavailable => return Err(error.clone()),
                Err(_) => response.failed_count += 1,
            }
            let error = result.err().map(|error| error.message).unwrap_or_default();
            response.moves.push(v1::HomeMove { stream: Some(stream), error, ..Default::default() });
        }
        Ok(())
    };
    // List the groups now, because a forced move of a home also takes over its stream's consumer groups.
    let (groups, homes_result) =
        join(Box::pin(list_active_groups(admin.groups(), from.id)), move_homes).await;
    homes_result?;
    sort_and_truncate_moves(&mut response.moves);
    let groups = groups.map_err(|mut error| {
        let moved = if request.dry_run { 0 } else { response.moved_count };
        error.message = format!(
            "cannot list the groups and queues of region {} (homes moved: {moved}); repeat the failover: {}",
            from.name, error.message
        );
        error
    })?;
    response.group_moves =
        move_groups(admin, &groups, (from, to), requested.is_forced, request.dry_run).await;
    for entry in &response.group_moves {
        if entry.pending {
            response.pending_group_count += 1;
        } else if entry.error.is_empty() {
            response.moved_group_count += 1;
        } else {
            response.failed_group_count += 1;
        }
    }
    sort_and_truncate_moves(&mut response.group_moves);
    response.changed = response.moved_count + response.moved_group_count > 0 && !request.dry_run;
    Ok(response)
}

/// Sorts moves by name, with the failed and then the pending ones first, and keeps the first [`MAX_LISTED_MOVES`].
fn sort_and_truncate_moves(moves: &mut Vec<v1::HomeMove>) {
    moves.sort_by_cached_key(|entry| {
        let stream = entry.stream.clone().map(|name| (name.tenant, name.stream));
        (entry.error.is_empty(), !entry.pending, stream, entry.group.clone())
    });
    moves.truncate(MAX_LISTED_MOVES);
}
