//! Prepares a tenant's transactions for the cut of its failover domain. Runs in the new home.

use std::collections::{BTreeMap, BTreeSet};

use meridian_coordination::transactions::TRANSACTION_COORDINATOR_GROUP_NAME;
use meridian_metadata::catalog::{Catalog, CutTransaction, FailoverDomain};
use meridian_reads::lane_index::query_local_lane_index;
use meridian_types::{Lane, NodeId, Offset, Origin, Partition, ProducerId, ShardId, StreamId, TenantId};
use meridian_wire::{ApiError, Reason, v1};

use super::adoption::{any_replica, read_transactions, read_version};
use super::markers::{OpenInLane, write_missing_markers};
use crate::manager::GroupManager;

/// Whether `origin` has sealed its transactions for the domain's first move.
///
/// # Errors
/// PLACEMENT_REFUSED if an unfinished transaction uses a stream in which the home could not complete it.
pub async fn is_sealed(
    manager: &GroupManager,
    catalog: &Catalog,
    domain: &FailoverDomain,
    origin: Origin,
) -> Result<bool, ApiError> {
    let shard = catalog.shard_of_group(origin, domain.tenant, TRANSACTION_COORDINATOR_GROUP_NAME);
    let is_written = |shard: &ShardId| {
        catalog.may_store_shard(origin.region, shard.no) && !catalog.shard_has_ended(*shard)
    };
    let Some(shard) = shard.filter(is_written) else { return Ok(true) };
    let log = any_replica(manager, shard).await?;
    if read_version(manager, domain.tenant, log).await?.revision < domain.revision {
        return Ok(false);
    }
    for row in read_transactions(manager, domain.tenant, log).await? {
        check_streams_move_with_domain(catalog, domain, &row.id, &row.lanes, &row.positions)?;
    }
    Ok(true)
}

pub(super) fn check_streams_move_with_domain(
    catalog: &Catalog,
    domain: &FailoverDomain,
    transactional_id: &str,
    lanes: &[v1::Lane],
    positions: &[v1::TransactionPositions],
) -> Result<(), ApiError> {
    let inputs = positions.iter().filter_map(|positions| positions.lanes.first()?.lane);
    let stream_of = |lane: v1::Lane| catalog.stream(StreamId(lane.stream_id));
    let mut streams = lanes.iter().copied().chain(inputs).filter_map(stream_of);
    let Some(row) = streams.find(|row| domain.excluded_streams.contains(&row.id)) else { return Ok(()) };
    let message = format!(
        "the transaction of {transactional_id:?} uses the excluded stream {}, so `--survive region` cannot keep it whole; \
         use a covered stream, or move the application to another tenant",
        row.name
    );
    Err(ApiError::new(Reason::PlacementRefused, message))
}

/// Lists a tenant's open transactions in a shard. `lane` is any of the tenant's lanes there.
pub(crate) async fn open_transactions_on(
    manager: &GroupManager,
    replicas: &BTreeMap<ShardId, NodeId>,
    shard: ShardId,
    lane: Lane,
) -> Result<Vec<v1::OpenLaneTransaction>, ApiError> {
    let reads = manager.reads();
    let request = v1::ReadLaneIndexRequest { lists_open_transactions: true, ..Default::default() };
    let node = *replicas.get(&shard).ok_or_else(|| reads.shard_unreachable_error(shard))?;
    let response = if node == reads.local_node().node {
        query_local_lane_index(reads, lane, &request).await?
    } else {
        let query = Box::pin(reads.peers().query_lane_index(node, lane, &request));
        query.await.map_err(|_| reads.shard_unreachable_error(shard))?
    };
    Ok(response.open_transactions)
}

/// Returns the open transactions in the home streams' lanes of `origins`, each with an end up to which the list is
/// complete.
async fn open_transactions(
    manager: &GroupManager,
    catalog: &Catalog,
    tenant: TenantId,
    origins: &BTreeSet<Origin>,
    replicas: &BTreeMap<ShardId, NodeId>,
) -> Result<Vec<(OpenInLane, u64)>, ApiError> {
    let mut lane_by_shard: BTreeMap<ShardId, Lane> = BTreeMap::new();
    for (row, _) in catalog.home_streams_of_domain(tenant) {
        for partition in (0..row.settings.partitions).map(Partition) {
            let lanes = origins.iter().map(|&origin| Lane { stream: row.id, partition, origin });
            lane_by_shard.extend(lanes.filter_map(|lane| Some((catalog.shard_of(lane)?, lane))));
        }
    }
    let mut transactions = Vec::new();
    for (shard, lane) in lane_by_shard {
        for open in open_transactions_on(manager, replicas, shard, lane).await? {
            let lane = Lane::try_from(&open.lane.unwrap_or_default())?;
            if origins.contains(&lane.origin) && catalog.domain_of(lane.stream).is_some() {
                transactions.push(((lane, ProducerId(open.producer_id), Offset(open.first)), open.lane_end));
            }
        }
    }
    Ok(transactions)
}

/// Writes the markers that this region's lanes lack, before it becomes the home. A producer's next marker would
/// otherwise decide those batches.
///
/// # Errors
/// A shard of this region, or the catalog, is unreachable.
pub async fn end_outdated_transactions(
    manager: &GroupManager,
    catalog: &Catalog,
    tenant: TenantId,
    replicas: &BTreeMap<ShardId, NodeId>,
) -> Result<(), ApiError> {
    let local = BTreeSet::from([manager.shard_host().local_origin()]);
    let open = open_transactions(manager, catalog, tenant, &local, replicas).await?;
    write_missing_markers(manager, &open).await
}

/// Lists the lanes of `origins` that have open transactions. Must be called after the lanes have been cut.
///
/// # Errors
/// A shard of this region is unreachable.
pub async fn find_cut_lanes(
    manager: &GroupManager,
    catalog: &Catalog,
    tenant: TenantId,
    origins: &BTreeSet<Origin>,
    replicas: &BTreeMap<ShardId, NodeId>,
) -> Result<Vec<v1::CatalogCutLane>, ApiError> {
    let mut rows: BTreeMap<Lane, v1::CatalogCutLane> = BTreeMap::new();
    for ((lane, producer, first), end) in
        open_transactions(manager, catalog, tenant, origins, replicas).await?
    {
        let row = rows.entry(lane).or_default();
        (row.lane, row.end) = (Some(lane.into()), end);
        row.first_offsets.insert(producer.0, first.0);
        match catalog.homes().cut_lanes().transaction(lane, producer, first) {
            Some((CutTransaction::Committed, _)) => row.committed.push(producer.0),
            Some((CutTransaction::Aborted, _)) => row.aborted.push(producer.0),
            Some((CutTransaction::Undecided, _)) | None => row.undecided.push(producer.0),
        }
    }
    Ok(rows.into_values().collect())
}
