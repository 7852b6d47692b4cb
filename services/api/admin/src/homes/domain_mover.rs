//! Moves failover domains. Any node can request a move. Each region's placement leader finishes the moves to its region,
//! and records how many regions store the writes of the domains whose home it is.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use meridian_metadata::catalog::{
    Catalog, CatalogChange, CommandOutcome, DomainChange, FailoverDomain, domain_move_to_wire,
    majority_of_domain, regions_of_domain,
};
use meridian_reads::log_ends::{SURVEY_TIMEOUT, log_ends_by_region};
use meridian_types::home::Move;
use meridian_types::{NodeId, TenantId};
use meridian_wire::{ApiError, Reason, v1};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::domain_cut::{fenced_log_ends, find_domain_cut};
use super::dry_run::{MoveSources, settle_domain};
use super::mover::{
    HOME_MOVE_POLL_INTERVAL, MOVE_CANCEL_TIMEOUT, MOVE_RETRY_DELAY, MOVE_TIMEOUT,
    explain_catalog_unavailable, is_placement_leader,
};
use super::probes::{REGION_UNREACHABLE_TIMEOUT, is_region_reachable};
use crate::admin::Admin;

/// A region that lags by more than this is not required again yet, because it would stall the writes.
const MAX_REJOINING_LAG: Duration = Duration::from_secs(1);

/// Proposes a change that has no effect if the domain has changed meanwhile. Returns whether it had one.
pub(crate) async fn propose_domain_change(
    admin: &Admin,
    domain: &FailoverDomain,
    change: DomainChange,
) -> Result<bool, ApiError> {
    let change = CatalogChange::from_domain_change(domain.tenant, Some(domain.revision), change);
    Ok(Box::pin(admin.gateway().propose_change(change)).await? == CommandOutcome::HomesChanged(true))
}

fn tenant_name(catalog: &Catalog, tenant: TenantId) -> &str {
    catalog.tenant(tenant).map_or("", |row| row.name.as_str())
}

/// Rejects a move that could only time out.
pub(crate) fn check_domain_move(
    catalog: &Catalog,
    domain: &FailoverDomain,
    requested: Move,
    is_home_reachable: bool,
) -> Result<(), ApiError> {
    let (tenant, home) = (tenant_name(catalog, domain.tenant), catalog.origin_name(domain.home));
    let obstacle = if !regions_of_domain(catalog, domain.tenant).contains(&requested.to) {
        "the target is not one of its active regions; choose another region".to_owned()
    } else if !is_home_reachable && !domain.is_in_sync() {
        // The setting cannot be switched off while only the home may know a transaction's outcome.
        let command = match catalog.homes().cut_lanes().undecided(domain.tenant).next() {
            Some(_) => "region remove --force".to_owned(),
            None => format!("tenant update {tenant} --survive none"),
        };
        format!(
            "region {home} is unreachable, and no other region is in sync. Restart it. To continue without the \
             acknowledged writes that only {home} has, restore it, or use `meridian {command}`"
        )
    } else if !is_home_reachable && !requested.is_forced {
        format!(
            "region {home} is unreachable; wait for the automatic failover, or run `meridian region failover {home} --to REGION`"
        )
    } else {
        return Ok(());
    };
    Err(ApiError::new(Reason::CatalogRefused, format!("cannot move the home of tenant {tenant}: {obstacle}")))
}

/// Waits until a tenant's domain meets `condition`, for as long as a move can take. Returns the domain in any case, or
/// `None` if it has been deleted.
pub(crate) async fn wait_for_domain(
    admin: &Admin,
    tenant: TenantId,
    condition: fn(&Catalog, &FailoverDomain) -> bool,
) -> Option<Arc<FailoverDomain>> {
    let current = || admin.catalog().state().homes().domain(tenant).cloned();
    if admin.is_dry_run() {
        // After an error, the domain does not meet the condition, which the caller reports.
        let _ = settle_domain(admin, tenant).boxed().await;
        return current();
    }
    let mut applied = admin.catalog().watch_applied_entry_count();
    let is_met = |_: &u64| current().is_none_or(|domain| condition(&admin.catalog().state(), &domain));
    let _ = timeout(MOVE_TIMEOUT + MOVE_CANCEL_TIMEOUT, applied.wait_for(is_met)).await;
    current()
}

/// Moves a tenant's domain, and waits until this node knows the outcome.
pub(crate) async fn move_domain(admin: &Admin, tenant: TenantId, requested: Move) -> Result<(), ApiError> {
    let begin = CatalogChange::from_domain_change(
        tenant,
        None,
        DomainChange::BeginMove(domain_move_to_wire(requested)),
    );
    Box::pin(admin.gateway().propose_change(begin)).await.map_err(explain_catalog_unavailable)?;
    let old_home = admin.catalog().state().homes().domain(tenant).map(|domain| domain.home.region);
    if let Some(old_home) = old_home.filter(|_| admin.is_dry_run()) {
        MoveSources::old_home(old_home, requested.to).check_available(admin).boxed().await?;
    }
    let domain = wait_for_domain(admin, tenant, |_, domain| domain.pending_move.is_none()).await;
    if domain.is_some_and(|domain| domain.home.region == requested.to) {
        return Ok(());
    }
    let message = format!(
        "the move of the home of tenant {} did not finish. The new home must be running, and must mirror all \
         acknowledged writes; check `meridian lag`",
        tenant_name(&admin.catalog().state(), tenant)
    );
    Err(ApiError::new(Reason::DeadlineExceeded, message))
}

/// Runs one task for the current revision of each domain. Never returns.
pub async fn run_domain_moves(admin: Admin) {
    let (mut applied, mut tasks) = (admin.catalog().watch_applied_entry_count(), JoinSet::new());
    let mut running: BTreeMap<TenantId, (Arc<FailoverDomain>, AbortHandle)> = BTreeMap::new();
    loop {
        tokio::select! {
            Ok(()) = applied.changed() => {}
            Some(_) = tasks.join_next() => {}
            () = sleep(HOME_MOVE_POLL_INTERVAL) => {}
        }
        let (catalog, is_leader) = (admin.catalog().state(), is_placement_leader(&admin));
        for (tenant, (previous, task)) in running.extract_if(.., |tenant, (domain, _)| {
            !is_leader || catalog.homes().domain(*tenant) != Some(&*domain)
        }) {
            task.abort();
            if let Some((row, domain)) = catalog.tenant(tenant).zip(catalog.homes().domain(tenant))
                && domain.home == admin.shard_host().local_origin()
            {
                if domain.term != previous.term {
                    tracing::info!(tenant = %row.name, from = catalog.origin_name(previous.home), "this region is now the tenant's home");
                } else if previous.pending_move.is_some() && domain.pending_move.is_none() {
                    tracing::warn!(tenant = %row.name, "cancelled the move of a tenant's home, because it timed out");
                }
                match (previous.is_in_sync(), domain.is_in_sync()) {
                    (true, false) => {
                        tracing::warn!(tenant = %row.name, "no other region is in sync, so the tenant cannot fail over")
                    }
                    (false, true) => {
                        tracing::info!(tenant = %row.name, "another region is in sync, so the tenant survives the loss of a region")
                    }
                    _ => {}
                }
            }
        }
        for domain in catalog.homes().domains().filter(|_| is_leader) {
            running
                .entry(domain.tenant)
                .or_insert_with(|| (domain.clone(), tasks.spawn(advance(admin.clone(), domain.clone()))));
        }
    }
}

async fn advance(admin: Admin, domain: Arc<FailoverDomain>) {
    let move_deadline = Instant::now() + MOVE_TIMEOUT;
    loop {
        let step = async {
            // A step never ends if one of the shards that it waits for is retired meanwhile.
            let change =
                timeout(2 * MOVE_TIMEOUT, Box::pin(next_change(&admin, &domain, move_deadline))).await;
            match change.unwrap_or(Ok(None))? {
                Some(change) => propose_domain_change(&admin, &domain, change).await,
                None => Ok(false),
            }
        };
        if let Err(error) = step.await {
            tracing::debug!(tenant = %domain.tenant, %error, "failed to change a failover domain; retrying");
        }
        sleep(if domain.pending_move.is_some() { MOVE_RETRY_DELAY } else { HOME_MOVE_POLL_INTERVAL }).await;
    }
}

async fn next_change(
    admin: &Admin,
    domain: &FailoverDomain,
    move_deadline: Instant,
) -> Result<Option<DomainChange>, ApiError> {
    let (catalog, local) = (admin.catalog().state(), admin.shard_host().local_origin());
    if let Some(requested) = domain.pending_move {
        // A node that does not know the domain could be elected, and acknowledge groups' writes past the first cut.
        if !domain.has_started()
            && requested.to == local.region
            && Instant::now() < move_deadline
            && !lagging_nodes(admin, domain.tenant).await.is_empty()
        {
            return Ok(None);
        }
        if requested.to == local.region
            && Instant::now() < move_deadline
            && let Ok(cut) = timeout_at(move_deadline, find_domain_cut(admin, &catalog, domain)).await
        {
            return Ok(Some(match cut {
                Err(error) if error.reason == Reason::PlacementRefused && !domain.has_started() => {
                    let tenant = tenant_name(&catalog, domain.tenant);
                    tracing::warn!(tenant, %error, "cannot switch on --survive region");
                    DomainChange::CancelMove(true)
                }
                cut => DomainChange::EndMove(cut?),
            }));
        }
        sleep_until(move_deadline).await;
        return Ok(Some(DomainChange::CancelMove(true)));
    }
    let regions = regions_of_domain(&catalog, domain.tenant);
    if catalog.origin_has_ended(domain.home) {
        let successor = regions.into_iter().min_by_key(|region| *region != domain.home.region);
        let takeover = domain_move_to_wire(Move { to: local.region, is_forced: true });
        return Ok((successor == Some(local.region)).then_some(DomainChange::BeginMove(takeover)));
    }
    if domain.home != local {
        return Ok(None);
    }
    let (required, guaranteed) = (domain.required_copies, domain.guaranteed_copies);
    let majority = majority_of_domain(&catalog, domain.tenant);
    let only_mirror =
        regions.iter().copied().find(|region| *region != local.region).filter(|_| regions.len() == 2);
    let copies = if required > majority {
        Some((majority, guaranteed.min(majority)))
    } else if required < majority {
        let is_reachable = match only_mirror {
            Some(region) => is_region_reachable(admin, region).await,
            None => true,
        };
        (is_reachable && are_copies_current(admin, domain, majority, MAX_REJOINING_LAG).await)
            .then_some((majority, guaranteed))
    } else if guaranteed == required && only_mirror.is_none() {
        None
    } else {
        // This comes first, so that the copies include whatever a node acknowledged before it knew of the domain.
        let may_raise = guaranteed < required
            && nodes_unaware_of_domain(admin, domain).await.is_empty()
            && are_earlier_terms_copied(admin, domain).await;
        if are_copies_current(admin, domain, required, REGION_UNREACHABLE_TIMEOUT).await {
            may_raise.then_some((required, required))
        } else {
            only_mirror.map(|_| (1, 1))
        }
    };
    Ok(copies.map(|(required, guaranteed)| {
        DomainChange::SetCopies(v1::CatalogDomainCopies { required, guaranteed })
    }))
}

/// Returns the nodes that may not know that the domain has started. They would acknowledge and serve unconfirmed events,
/// so every cut must still ask the home.
pub(crate) async fn nodes_unaware_of_domain(admin: &Admin, domain: &FailoverDomain) -> BTreeSet<NodeId> {
    if domain.has_been_in_sync {
        return BTreeSet::new();
    }
    lagging_nodes(admin, domain.tenant).await
}

/// Returns the nodes of the tenant's regions that do not catch up with this node's catalog in time.
pub(crate) async fn lagging_nodes(admin: &Admin, tenant: TenantId) -> BTreeSet<NodeId> {
    let regions = regions_of_domain(&admin.catalog().state(), tenant);
    let nodes = admin.reads().nodes_in(|region| regions.contains(&region)).into_iter().collect();
    let entry_count = admin.catalog().status().applied_index.map_or(0, |index| index + 1);
    let deadline = (Instant::now() + REGION_UNREACHABLE_TIMEOUT).into_std();
    // A dry run asks the real nodes too.
    Box::pin(admin.reads().catalog().wait_for_propagation(entry_count, nodes, deadline)).await
}

/// Whether the required number of regions store what earlier terms confirmed. Earlier homes' logs have no receipts.
async fn are_earlier_terms_copied(admin: &Admin, domain: &FailoverDomain) -> bool {
    let catalog = admin.catalog().state();
    let regions = regions_of_domain(&catalog, domain.tenant);
    let mut shards: BTreeSet<_> = domain.log_ends.keys().copied().collect();
    shards
        .retain(|shard| shard.origin != domain.home && catalog.may_store_shard(domain.home.region, shard.no));
    let reports = Box::pin(log_ends_by_region(
        admin.reads(),
        &shards,
        |region| regions.contains(&region),
        SURVEY_TIMEOUT,
    ))
    .await;
    shards.iter().all(|shard| {
        let copies = reports.values().filter(|report| report.ends.get(shard) >= domain.log_ends.get(shard));
        copies.count() >= domain.required_copies as usize
    })
}

/// Whether `copies` regions store, within `max_lag`, everything that could be confirmed before this revision.
async fn are_copies_current(admin: &Admin, domain: &FailoverDomain, copies: u32, max_lag: Duration) -> bool {
    let catalog = admin.catalog().state();
    let ends =
        fenced_log_ends(admin, domain.home.region, &catalog.shards_of_domain(domain.tenant, domain.home))
            .await;
    let catch_up = async {
        for (shard, end) in ends {
            let mut receipts = admin.receipts().watch(shard);
            while admin.receipts().stored_seq(&catalog, domain.tenant, shard, copies) < Some(end) {
                let _ = receipts.changed().await;
            }
        }
    };
    timeout(max_lag, catch_up).await.is_ok()
}
