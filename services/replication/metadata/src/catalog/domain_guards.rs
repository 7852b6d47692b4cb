//! Protects failover domains from commands that take regions or witnesses away from them.

use std::collections::BTreeSet;

use meridian_types::{Origin, TenantId};

use super::command::CatalogChange;
use super::domains::FailoverDomain;
use super::error::CatalogError;
use super::home_changes::{regions_of_domain, store_domain, stream_home_error, survives_region_loss};
use super::removal_step::RegionRemovalStep;
use super::reply::Reply;
use super::shard_set_wire::ShardSetChange;
use super::state::Catalog;

/// Calls `apply`, but rejects a planned change that would break a domain. The repair of a failure is never rejected.
pub(super) fn apply_with_domain_guards(
    catalog: &mut Catalog,
    change: CatalogChange,
    apply: impl FnOnce(&mut Catalog, CatalogChange) -> Reply,
) -> Reply {
    let is_planned = match &change {
        CatalogChange::RemoveRegion(_, step) => matches!(step, RegionRemovalStep::Begin { .. }),
        CatalogChange::ShardSets(ShardSetChange::RestrictTenant { .. }) => true,
        CatalogChange::RemoveNode(_) | CatalogChange::RestoreRegion(_) => false,
        _ => return apply(catalog, change),
    };
    let mut next = catalog.clone();
    let outcome = apply(&mut next, change)?;
    for domain in catalog.homes.domains() {
        let lost = &origins_of_domain(catalog, domain.tenant) - &origins_of_domain(&next, domain.tenant);
        if is_planned {
            check_planned_change(catalog, &next, domain, &lost)?;
        }
        // A lost mirror may have had the only other copy of a write. The home raises the number again once the remaining
        // regions have caught up.
        let lost_mirrors = lost.iter().filter(|origin| **origin != domain.home).count() as u32;
        if lost_mirrors > 0 {
            let guaranteed_copies = domain.guaranteed_copies.saturating_sub(lost_mirrors).max(1);
            store_domain(&mut next, FailoverDomain { guaranteed_copies, ..FailoverDomain::clone(domain) });
        }
    }
    *catalog = next;
    Ok(outcome)
}

fn origins_of_domain(catalog: &Catalog, tenant: TenantId) -> BTreeSet<Origin> {
    regions_of_domain(catalog, tenant)
        .into_iter()
        .filter_map(|id| Some(catalog.region(id)?.origin()))
        .collect()
}

fn check_planned_change(
    before: &Catalog,
    after: &Catalog,
    domain: &FailoverDomain,
    lost: &BTreeSet<Origin>,
) -> Result<(), CatalogError> {
    let Some(tenant) = before.tenant(domain.tenant) else { return Ok(()) };
    let update = format!("meridian tenant update {}", tenant.name);
    let problem = if after
        .tenant(tenant.id)
        .is_some_and(|row| row.shard_set_shards != tenant.shard_set_shards)
    {
        format!(
            "its first restriction would leave its transactions behind; run `{update} --survive none`, and then set \
             --regions and --survive together"
        )
    } else if survives_region_loss(before) && !survives_region_loss(after) {
        format!(
            "it needs three regions or witnesses; first add one with `meridian region add`, or run `{update} --survive none`"
        )
    } else if lost.is_empty() {
        return Ok(());
    } else if regions_of_domain(after, tenant.id).len() < 2 {
        format!("two regions must store it; first add one, or run `{update} --survive none`")
    } else if lost.contains(&domain.home) {
        format!("region {} is its home; first run `{update} --home REGION`", before.origin_name(domain.home))
    } else if domain.pending_move.is_some() {
        "its home is moving; wait for that move".to_owned()
    } else {
        return Ok(());
    };
    Err(stream_home_error(format!(
        "cannot change the regions: tenant {} has --survive region, and {problem}",
        tenant.name
    )))
}
