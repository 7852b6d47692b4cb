//! Finds what a failover leaves in the old region: regional groups and queues, and open transactions.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use meridian_coordination::stored::GroupId;
use meridian_groups::region_inventory::{list_unfinished_transactions, request_abort};
use meridian_metadata::catalog::{Catalog, FeatureLevel, RegionRow};
use meridian_reads::extents::extents_from_wire;
use meridian_reads::residency::{stores_stream, stores_tenant};
use meridian_types::home::{Segment, SegmentKind, StreamHome};
use meridian_types::{Lane, NodeId, Offset, Partition, RegionId, ShardId, StreamId, TenantId};
use meridian_wire::v1::left_behind::Kind;
use meridian_wire::{ApiError, v1};
use tokio::time::{Instant, sleep};

use crate::admin::Admin;

/// How long a planned failover waits for open transactions to end.
const OPEN_TRANSACTION_TIMEOUT: Duration = Duration::from_secs(3);
/// How long it then waits for their aborts, and again for their markers to be mirrored.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_CONCURRENT_ABORTS: usize = 256;
const MAX_CONCURRENT_STREAM_CHECKS: usize = 64;
const TRANSACTION_POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(super) fn tenant_name(catalog: &Catalog, tenant: TenantId) -> String {
    catalog.tenant(tenant).map(|tenant| tenant.name.to_string()).unwrap_or_default()
}

/// Returns the regional groups and queues of `streams`, or of all streams. Those of a stream that has left `region` have
/// ended.
pub(super) fn regional_groups(
    catalog: &Catalog,
    region: RegionId,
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
                stream: catalog
                    .stream(id.stream)
                    .filter(|row| stores_stream(catalog, region, row))?
                    .name
                    .to_string(),
                name: id.name.clone(),
            })
        })
        .collect()
}

/// Returns the open transactions of `region` that wrote to `streams`, or all of them. Except in a dry run, first waits
/// briefly for them to end, and ignores those that begin meanwhile. It then aborts those with offsets that wrote to a stream
/// whose home has left, because the readers in the new home would depend on `region` to end them.
pub(super) async fn open_transactions(
    admin: &Admin,
    region: &RegionRow,
    streams: Option<&BTreeSet<StreamId>>,
    dry_run: bool,
) -> Result<Vec<v1::LeftBehind>, ApiError> {
    let deadline = Instant::now() + OPEN_TRANSACTION_TIMEOUT;
    let mut open = unfinished_transactions(admin, region, streams).await?;
    while !dry_run && !open.is_empty() && Instant::now() < deadline + COMPLETION_TIMEOUT {
        if Instant::now() >= deadline {
            let (catalog, mut aborts) = (admin.catalog().state(), Vec::new());
            for ((tenant, ..), stored) in &open {
                // Only a transaction with offsets is sure to be repeated. Another may belong to a completed Flink checkpoint.
                if !stored.positions.is_empty() && wrote_to_other_home(&catalog, region.id, stored) {
                    aborts.push(request_abort(admin.groups(), region.id, *tenant, stored));
                }
            }
            if aborts.is_empty() || !catalog.has_feature_level(FeatureLevel::V0_4) {
                break;
            }
            futures::stream::iter(aborts).buffer_unordered(MAX_CONCURRENT_ABORTS).collect::<()>().await;
        }
        sleep(TRANSACTION_POLL_INTERVAL).await;
        let still_open = unfinished_transactions(admin, region, streams).await?;
        open.retain(|key, _| still_open.contains_key(key));
    }
    let catalog = admin.catalog().state();
    let entries = open.into_keys().map(|(tenant, name, _)| v1::LeftBehind {
        kind: Kind::Transaction.into(),
        tenant: tenant_name(&catalog, tenant),
        stream: String::new(),
        name,
    });
    Ok(entries.collect())
}

fn wrote_to_other_home(catalog: &Catalog, region: RegionId, transaction: &v1::StoredTransaction) -> bool {
    let mut homes = transaction.lanes.iter().filter_map(|lane| catalog.homes().get(StreamId(lane.stream_id)));
    homes.any(|home| home.origin.region != region)
}

/// Returns the home streams whose readers still need an earlier home, each with that home's region: it has a transaction
/// open before its planned cut, or the marker is not mirrored. The earlier home is `from`, or else the last one of each
/// stream of `to`. Earlier moves count too, so a repeated failover gives the same result, even with another target.
pub(super) async fn dependent_streams(
    admin: &Admin,
    from: Option<RegionId>,
    to: RegionId,
    waits: bool,
) -> BTreeMap<StreamId, RegionId> {
    let (catalog, deadline) = (admin.catalog().state(), Instant::now() + COMPLETION_TIMEOUT);
    let mut checks = Vec::new();
    for (stream, home) in catalog.homes().iter() {
        let region = home.origin.region;
        if (region == to || from.is_some())
            && admin.gateway().transactions_enabled()
            && catalog.homes().has_journal(stream)
            && catalog.domain_of(stream).is_none()
            && let Some(cut) = planned_cut(home, from)
            && !catalog.origin_has_ended(cut.origin)
            // Other regions report a stream's offsets only to the regions that store it.
            && catalog.stream(stream).is_some_and(|row| !admin.reads().shards_of_stream(row).is_empty())
        {
            checks.push(async move {
                while !Box::pin(is_stable_in(admin, [to, region], stream, cut)).await {
                    if !waits || Instant::now() >= deadline {
                        return Some((stream, cut.origin.region));
                    }
                    sleep(TRANSACTION_POLL_INTERVAL).await;
                }
                None
            });
        }
    }
    let results: Vec<Option<(StreamId, RegionId)>> =
        futures::stream::iter(checks).buffer_unordered(MAX_CONCURRENT_STREAM_CHECKS).collect().await;
    results.into_iter().flatten().collect()
}

/// Returns the segment with which the home last left `from`, or any region, unless that move was forced.
fn planned_cut(home: &StreamHome, from: Option<RegionId>) -> Option<&Segment> {
    let cut = home.segments.iter().rfind(|segment| {
        segment.kind != SegmentKind::Late
            && segment.origin.region != home.origin.region
            && from.is_none_or(|from| from == segment.origin.region)
    });
    cut.filter(|segment| segment.kind == SegmentKind::Planned)
}

/// Whether the nodes of `regions` confirm that they know the outcome of every transaction up to the end of `cut`.
async fn is_stable_in(admin: &Admin, regions: [RegionId; 2], stream: StreamId, cut: &Segment) -> bool {
    let (catalog, reads) = (admin.catalog().state(), admin.reads());
    let (mut unstable, mut shards) = (BTreeMap::<Lane, Offset>::new(), BTreeSet::<ShardId>::new());
    for (index, &end) in cut.ends.iter().enumerate() {
        let lane = Lane { stream, partition: Partition(index as u32), origin: cut.origin };
        if let Some(shard) = catalog.shard_of(lane).filter(|_| end > Offset::ZERO) {
            unstable.insert(lane, end);
            shards.insert(shard);
        }
    }
    let shards: &Vec<ShardId> = &shards.into_iter().collect();
    let query = |node: NodeId| async move {
        if node == reads.local_node().node {
            return reads.local_lane_extents(stream, shards.clone(), None).await.ok();
        }
        let response = reads.peers().lane_extents(node, stream, shards, None).await.ok()?;
        extents_from_wire(&response).ok()
    };
    let nodes = reads.nodes_in(|region| regions.contains(&region));
    let mut responses: FuturesUnordered<_> = nodes.into_iter().map(query).collect();
    while !unstable.is_empty()
        && let Some(extents) = responses.next().await
    {
        for extent in extents.unwrap_or_default() {
            if unstable.get(&extent.lane).is_some_and(|end| extent.last_stable_offset >= *end) {
                unstable.remove(&extent.lane);
            }
        }
    }
    unstable.is_empty()
}

/// Returns the transactions by tenant, transactional ID and start time.
async fn unfinished_transactions(
    admin: &Admin,
    region: &RegionRow,
    streams: Option<&BTreeSet<StreamId>>,
) -> Result<BTreeMap<(TenantId, String, u64), v1::StoredTransaction>, ApiError> {
    let mut transactions = Box::pin(list_unfinished_transactions(admin.groups(), region.origin())).await?;
    // The transactions of a failover domain move with it.
    transactions.retain(|(tenant, _)| admin.catalog().state().homes().domain(*tenant).is_none());
    if let Some(streams) = streams {
        let is_selected =
            |lane: &v1::Lane| Lane::try_from(lane).is_ok_and(|lane| streams.contains(&lane.stream));
        transactions.retain(|(_, stored)| stored.lanes.iter().any(is_selected));
    }
    Ok(transactions
        .into_iter()
        .map(|(tenant, stored)| ((tenant, stored.id.clone(), stored.began_ms), stored))
        .collect())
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
