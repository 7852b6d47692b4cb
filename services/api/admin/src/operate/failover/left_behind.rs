//! Finds what a failover leaves in the old region: regional groups and queues, and open transactions.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use meridian_coordination::stored::GroupId;
use meridian_groups::region_inventory::list_unfinished_transactions;
use meridian_metadata::catalog::{Catalog, RegionRow};
use meridian_reads::residency::stores_tenant;
use meridian_types::{Lane, RegionId, StreamId, TenantId};
use meridian_wire::v1::left_behind::Kind;
use meridian_wire::{ApiError, v1};
use tokio::time::{Instant, sleep};

use crate::admin::Admin;

/// How long a planned failover waits for open transactions to end.
const OPEN_TRANSACTION_TIMEOUT: Duration = Duration::from_secs(3);
const TRANSACTION_POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(super) fn tenant_name(catalog: &Catalog, tenant: TenantId) -> String {
    catalog.tenant(tenant).map(|tenant| tenant.name.to_string()).unwrap_or_default()
}

/// Returns the regional groups and queues of `streams`, or of all streams.
pub(super) fn regional_groups(
    catalog: &Catalog,
    groups: &BTreeMap<GroupId, v1::StoredGroup>,
    streams: Option<&BTreeSet<StreamId>>,
) -> Vec<v1::LeftBehind> {
    groups
        .iter()
        .filter(|(id, group)| {
            group.scope() != v1::GroupScope::Global
                && streams.is_none_or(|streams| streams.contains(&id.stream))
        })
        .filter_map(|(id, group)| {
            let kind = if group.queue.is_some() { Kind::Queue } else { Kind::Group };
            Some(v1::LeftBehind {
                kind: kind.into(),
                tenant: tenant_name(catalog, id.tenant),
                stream: catalog.stream(id.stream)?.name.to_string(),
                name: id.name.clone(),
            })
        })
        .collect()
}

/// Returns the open transactions of `region` that wrote to `streams`, or all of them. Except in a dry run, first waits
/// briefly for them to end, and ignores those that begin meanwhile.
pub(super) async fn open_transactions(
    admin: &Admin,
    region: &RegionRow,
    streams: Option<&BTreeSet<StreamId>>,
    dry_run: bool,
) -> Result<Vec<v1::LeftBehind>, ApiError> {
    let deadline = Instant::now() + OPEN_TRANSACTION_TIMEOUT;
    let mut open = open_transaction_keys(admin, region, streams).await?;
    while !dry_run && !open.is_empty() && Instant::now() < deadline {
        sleep(TRANSACTION_POLL_INTERVAL).await;
        let still_open = open_transaction_keys(admin, region, streams).await?;
        open.retain(|key| still_open.contains(key));
    }
    let catalog = admin.catalog().state();
    let entries = open.into_iter().map(|(tenant, name, _)| v1::LeftBehind {
        kind: Kind::Transaction.into(),
        tenant: tenant_name(&catalog, tenant),
        stream: String::new(),
        name,
    });
    Ok(entries.collect())
}

/// Returns the tenant, the transactional ID and the start time of each open transaction.
async fn open_transaction_keys(
    admin: &Admin,
    region: &RegionRow,
    streams: Option<&BTreeSet<StreamId>>,
) -> Result<BTreeSet<(TenantId, String, u64)>, ApiError> {
    let mut transactions = Box::pin(list_unfinished_transactions(admin.groups(), region.origin())).await?;
    // The transactions of a failover domain move with it.
    transactions.retain(|(tenant, _)| admin.catalog().state().homes().domain(*tenant).is_none());
    if let Some(streams) = streams {
        let is_selected =
            |lane: &v1::Lane| Lane::try_from(lane).is_ok_and(|lane| streams.contains(&lane.stream));
        transactions.retain(|(_, stored)| stored.lanes.iter().any(is_selected));
    }
    Ok(transactions.into_iter().map(|(tenant, stored)| (tenant, stored.id, stored.began_ms)).collect())
}

/// Returns a warning if this node cannot see the groups of a tenant that `from` and `to` both store.
pub(super) fn hidden_tenants_warning(admin: &Admin, from: RegionId, to: &RegionRow) -> Option<String> {
    let (catalog, local_region) = (admin.catalog().state(), admin.shard_host().local_origin().region);
    let streams = catalog.streams().filter(|stream| catalog.domain_of(stream.id).is_none());
    let hidden = streams.map(|stream| stream.tenant).find(|tenant| {
        let stores = |region: RegionId| stores_tenant(&catalog, region, *tenant);
        stores(from) && stores(to.id) && !stores(local_region)
    })?;
    Some(format!(
        "the groups and queues of tenants that region {} does not store, such as {}, were skipped; repeat the \
         request through a node of region {}",
        admin.local_node().region,
        tenant_name(&catalog, hidden),
        to.name
    ))
}
