//! Lists the groups, queues and unfinished transactions of one region, from this region's copy of its logs. Tenants
//! that this region does not store are omitted, and so are the groups that move with a failover domain.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::try_join_all;
use meridian_coordination::kafka::stored::PROXY_MEMBER_INSTANCE_ID;
use meridian_coordination::stored::{GroupId, all_groups_key_prefix, tenant_groups_key_prefix};
use meridian_coordination::transactions::{TRANSACTION_COORDINATOR_GROUP_NAME, TRANSACTION_KEY_PREFIX};
use meridian_metadata::catalog::StreamRow;
use meridian_reads::residency::stores_tenant;
use meridian_reads::state_rows::StateRowQuery;
use meridian_types::{Origin, RegionId, ShardId, StreamId, TenantId};
use meridian_wire::v1::stored_transaction::State;
use meridian_wire::{ApiError, Message as _, v1};

use crate::lookup::{GroupRecord, is_group_record_superseded};
use crate::manager::GroupManager;
use crate::protection::scan_groups;
use crate::region_failover::ActiveGlobalGroup;
use crate::routing::build_coordinator_request;

const TRANSACTION_ROWS_PER_PAGE: usize = 100;
const ABORT_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

impl ActiveGlobalGroup {
    /// Returns the key under which the catalog records the group's failovers.
    pub fn catalog_key(&self) -> v1::CatalogGroupKey {
        let created_ms = self.record.stored_group.created_ms;
        v1::CatalogGroupKey { stream_id: self.id.stream.0, name: self.id.name.clone(), created_ms }
    }
}

fn locally_stored_tenants(manager: &GroupManager) -> BTreeSet<TenantId> {
    let (catalog, local_region) = (manager.catalog().state(), manager.shard_host().local_origin().region);
    let mut tenants: BTreeSet<TenantId> = catalog.tenants_with_streams().collect();
    tenants.retain(|tenant| stores_tenant(&catalog, local_region, *tenant));
    tenants
}

/// Returns the latest record that `region` has of each group and queue. A global one may since have left the region.
///
/// # Errors
/// SHARD_UNREACHABLE if a shard that may store a group cannot be read.
pub async fn list_stored_groups(
    manager: &GroupManager,
    region: RegionId,
) -> Result<BTreeMap<GroupId, v1::StoredGroup>, ApiError> {
    let (catalog, tenants) = (manager.catalog().state(), locally_stored_tenants(manager));
    let shards: BTreeSet<ShardId> =
        tenants.into_iter().flat_map(|tenant| catalog.group_state_shards(region, tenant)).collect();
    let scans: Vec<_> =
        shards.into_iter().map(|shard| scan_groups(manager, all_groups_key_prefix(), shard)).collect();
    let mut records: Vec<(GroupId, GroupRecord)> = try_join_all(scans).await?.into_iter().flatten().collect();
    records.retain(|(id, record)| !catalog.has_unused_copy(record.shard, id.tenant, &id.name));
    records.sort_by_key(|(_, record)| record.precedence());
    let mut groups: BTreeMap<GroupId, v1::StoredGroup> = BTreeMap::new();
    groups.extend(records.into_iter().map(|(id, record)| (id, record.stored_group)));
    groups.retain(|id, group| !group.deleted && catalog.domain_of(id.stream).is_none());
    Ok(groups)
}

/// Describes the tenant's groups and queues that a failover domain cannot adopt, as far as this region has mirrored them.
///
/// # Errors
/// This region does not store the tenant, or a shard that may store a group cannot be read.
pub async fn conflicting_groups(
    manager: &GroupManager,
    tenant: TenantId,
    excluded: &BTreeSet<StreamId>,
) -> Result<Vec<String>, ApiError> {
    manager.check_stores_tenant(tenant)?;
    // A region that only a dry run has added has no mirrors to read.
    manager.reads().check_stores_tenant(tenant)?;
    let catalog = manager.catalog().state();
    let scans: Vec<_> = catalog
        .regions()
        .flat_map(|region| catalog.group_state_shards(region.id, tenant))
        .map(|shard| scan_groups(manager, tenant_groups_key_prefix(tenant), shard))
        .collect();
    let mut groups: BTreeMap<GroupId, Vec<GroupRecord>> = BTreeMap::new();
    for (id, record) in try_join_all(scans).await?.into_iter().flatten() {
        groups.entry(id).or_default().push(record);
    }
    let (mut conflicts, mut kafka_groups) = (Vec::new(), BTreeSet::new());
    for (id, records) in &groups {
        let Some(stream) = catalog.stream(id.stream) else { continue };
        let (is_excluded, name) = (excluded.contains(&id.stream), id.name.as_str());
        let live = records.iter().filter(|record| {
            !record.stored_group.deleted
                && record.is_served(&catalog, id.stream)
                && !is_group_record_superseded(record, records)
        });
        if !is_excluded && live.clone().count() > 1 {
            conflicts.push(format!("{}/{name} exists separately in several regions", stream.name));
        }
        let mut members = live.flat_map(|record| &record.stored_group.members);
        if members.any(|member| member.instance == PROXY_MEMBER_INSTANCE_ID)
            && kafka_groups.insert((name, is_excluded))
            && kafka_groups.contains(&(name, !is_excluded))
        {
            conflicts.push(format!("Kafka group {name} reads both excluded and covered streams"));
        }
    }
    Ok(conflicts)
}

/// Describes the Kafka groups of an ordinary stream that have members, except those in `exempt` that read only its lanes.
///
/// # Errors
/// A shard that may store a group cannot be read.
pub async fn running_kafka_groups(
    manager: &GroupManager,
    stream: &StreamRow,
    exempt: Option<Origin>,
) -> Result<Vec<String>, ApiError> {
    let catalog = manager.catalog().state();
    let scans: Vec<_> = catalog
        .regions()
        .flat_map(|region| catalog.group_state_shards(region.id, stream.tenant))
        .filter(|shard| !catalog.shard_has_ended(*shard))
        .map(|shard| scan_groups(manager, tenant_groups_key_prefix(stream.tenant), shard))
        .collect();
    let mut groups = Vec::new();
    for (id, record) in try_join_all(scans).await?.into_iter().flatten() {
        let (group, origin) = (&record.stored_group, record.shard.origin);
        let subscribed =
            group.subscription.as_ref().map_or(&[][..], |subscription| subscription.origins.as_slice());
        if id.stream == stream.id
            && !group.deleted
            && group.members.iter().any(|member| member.instance == PROXY_MEMBER_INSTANCE_ID)
            && (Some(origin) != exempt || subscribed.iter().any(|other| *other != v1::Origin::from(origin)))
        {
            groups.push(format!("{} (region {})", id.name, catalog.origin_name(origin)));
        }
    }
    Ok(groups)
}

/// Asks `region` to abort a listed transaction, unless it has been decided since. A later list shows the result.
pub async fn request_abort(
    manager: &GroupManager,
    region: RegionId,
    tenant: TenantId,
    listed: &v1::StoredTransaction,
) {
    let id = GroupId { tenant, name: TRANSACTION_COORDINATOR_GROUP_NAME.to_owned(), stream: StreamId(0) };
    let abort = v1::TransactionRequest {
        id: listed.id.clone(),
        producer: listed.producer,
        ask: Some(v1::transaction_request::Ask::AbortForFailover(listed.number)),
        ..Default::default()
    };
    let request = build_coordinator_request(&id, v1::ask_group_request::Ask::Transaction(abort));
    if region == manager.shard_host().local_origin().region {
        let call = Box::pin(manager.send_to_coordinator(&id, request));
        let _ = tokio::time::timeout(ABORT_REQUEST_TIMEOUT, call).await;
    } else {
        Box::pin(manager.ask_region(region, request, ABORT_REQUEST_TIMEOUT)).await;
    }
}

/// Asks `origin` to abort its open transactions that have offsets for a group, as far as they are mirrored.
pub(crate) async fn abort_transactions_of_group(
    manager: &GroupManager,
    origin: Origin,
    group: &GroupId,
) -> Result<(), ApiError> {
    for (tenant, stored) in list_unfinished_transactions(manager, origin).await? {
        let has_offsets = stored.positions.iter().any(|positions| {
            let lane = positions.lanes.first().and_then(|first| first.lane);
            positions.group == group.name && lane.is_some_and(|lane| lane.stream_id == group.stream.0)
        });
        if has_offsets {
            request_abort(manager, origin.region, tenant, &stored).await;
        }
    }
    Ok(())
}

/// Returns the transactions of `origin` that are open, or whose outcome has not reached all their lanes and groups.
///
/// # Errors
/// SHARD_UNREACHABLE if a shard that may store a transaction cannot be read.
pub async fn list_unfinished_transactions(
    manager: &GroupManager,
    origin: Origin,
) -> Result<Vec<(TenantId, v1::StoredTransaction)>, ApiError> {
    let catalog = manager.catalog().state();
    let shards: BTreeSet<ShardId> = locally_stored_tenants(manager)
        .into_iter()
        .filter_map(|tenant| catalog.shard_of_group(origin, tenant, TRANSACTION_COORDINATOR_GROUP_NAME))
        .collect();
    let mut transactions = Vec::new();
    for shard in shards {
        let mut query = StateRowQuery {
            key_prefix: TRANSACTION_KEY_PREFIX.to_vec(),
            after_key: None,
            max_rows_per_shard: TRANSACTION_ROWS_PER_PAGE,
        };
        loop {
            let page = manager.reads().read_rows_from_leaders([shard].into(), &query).await?.pop();
            let (_, rows) = page.ok_or_else(|| manager.reads().shard_unreachable_error(shard))?;
            transactions.extend(rows.iter().filter_map(|row| {
                let tenant = u32::from_be_bytes(*row.key.get(TRANSACTION_KEY_PREFIX.len()..)?.first_chunk()?);
                let stored = v1::StoredTransaction::decode(&row.value[..]).ok()?;
                let is_unfinished =
                    matches!(stored.state(), State::Open | State::Committing | State::Aborting);
                let is_current =
                    !catalog.has_unused_copy(shard, TenantId(tenant), TRANSACTION_COORDINATOR_GROUP_NAME);
                (is_unfinished && is_current).then_some((TenantId(tenant), stored))
            }));
            let Some(last_row) = rows.get(TRANSACTION_ROWS_PER_PAGE - 1) else { break };
            query.after_key = Some(last_row.key.to_vec());
        }
    }
    Ok(transactions)
}
