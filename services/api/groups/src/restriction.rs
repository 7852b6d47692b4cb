//! Encrypts the existing group state of a stream that has left a region, and erases its old rows and keys. This is part
//! of a move's cleanup (docs/internals/groups-and-queues.md#restricting-a-stream).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use meridian_coordination::content_key::ContentKey;
use meridian_coordination::stored::GroupId;
use meridian_metadata::catalog::{Catalog, StreamRow};
use meridian_reads::residency::{stores_stream, stores_tenant};
use meridian_reads::state_rows::StateRowQuery;
use meridian_shard::ShardHandle;
use meridian_storage::StateRow;
use meridian_types::{RegionId, Seq, ShardId, ShardNo, StreamId};
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::{Instant, sleep};

use crate::compaction::rewrite_group_rows;
use crate::content_keys::{copy_to_other_regions, encryption_key, encrypts_content};
use crate::domain::wait_for_catalog;
use crate::errors::{commit_error_to_api, not_leader_error};
use crate::manager::GroupManager;

/// Key of the row that holds the highest cleanup revision for which a shard's rows have been rewritten.
const REWRITE_MARKER_KEY: &[u8] = &[12];
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a node waits for the rewrites before it reports which shard is late.
const REWRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the stream of a cleanup that needs a rewrite now.
fn restricted_stream<'a>(catalog: &'a Catalog, cleanup: &v1::CatalogMoveCleanup) -> Option<&'a StreamRow> {
    let row: &StreamRow = catalog.stream(StreamId(cleanup.stream_id))?;
    let is_purging = cleanup.kept_generations.is_empty() && cleanup.needs_purge;
    (is_purging && encrypts_content(catalog, row)).then_some(row)
}

/// Whether a region stores the stream, or did before the move. No other has written its state, so none is waited for.
fn is_involved(
    catalog: &Catalog,
    cleanup: &v1::CatalogMoveCleanup,
    row: &StreamRow,
    region: RegionId,
) -> bool {
    cleanup.excluded_regions.contains(&u32::from(region.0)) || stores_stream(catalog, region, row)
}

fn due_cleanups(catalog: &Catalog) -> Vec<v1::CatalogMoveCleanup> {
    catalog
        .moves()
        .cleanups()
        .filter(|cleanup| restricted_stream(catalog, cleanup).is_some())
        .cloned()
        .collect()
}

/// Returns this region's logs and mirrors that can have the streams' group state or former keys, each with the revision
/// that its marker must reach. A log that has ended cannot be rewritten.
fn required_markers(
    manager: &GroupManager,
    catalog: &Catalog,
    cleanups: &[v1::CatalogMoveCleanup],
) -> BTreeMap<ShardId, u64> {
    let (local, mut markers) = (manager.shard_host().local_origin().region, BTreeMap::<ShardId, u64>::new());
    let regions: Vec<_> = catalog
        .event_storing_regions()
        .filter(|region| catalog.nodes().any(|node| node.region == region.id))
        .collect();
    for cleanup in cleanups {
        let Some(row) = restricted_stream(catalog, cleanup) else { continue };
        for region in regions.iter().filter(|region| is_involved(catalog, cleanup, row, region.id)) {
            let key_shards =
                cleanup.sets.iter().map(|set| ShardId { origin: region.origin(), no: ShardNo(*set as u16) });
            for shard in catalog.group_state_shards(region.id, row.tenant).into_iter().chain(key_shards) {
                let revision = markers.entry(shard).or_default();
                *revision = cleanup.revision.max(*revision);
            }
        }
    }
    markers.retain(|shard, _| {
        regions.iter().any(|region| region.id == local)
            && !catalog.shard_has_ended(*shard)
            && catalog.may_store_shard(shard.origin.region, shard.no)
            && catalog.may_store_shard(local, shard.no)
    });
    markers
}

/// Reads this node's replica if there is one, because that must have the marker before its files are purged.
async fn read_marker(manager: &GroupManager, shard: ShardId) -> Result<u64, ApiError> {
    let query =
        StateRowQuery { key_prefix: REWRITE_MARKER_KEY.to_vec(), after_key: None, max_rows_per_shard: 1 };
    // A replica that has moved to another node gets no marker. It is empty once this node has deleted it.
    let has_replica = manager
        .shard_host()
        .get(shard)
        .is_some_and(|replica| replica.progress().applied_seq > Seq::ZERO)
        || manager.region().readable_replicas(shard).replica_set_members.contains(&manager.local_node().node);
    let pages = if has_replica {
        let replicas = manager.reads().read_local_replicas(vec![shard], query).await?;
        // An incomplete replica defers the purge that precedes the marker.
        replicas
            .into_iter()
            .filter(|replica| replica.is_complete)
            .map(|replica| (shard, replica.rows))
            .collect()
    } else {
        Box::pin(manager.reads().read_rows(vec![shard], &query)).await?
    };
    let value = pages.first().and_then(|(_, rows)| rows.first()?.value.first_chunk::<8>().copied());
    Ok(value.map_or(0, u64::from_be_bytes))
}

/// Rewrites the shards that this node leads, while a cleanup requires it. Never returns.
pub async fn run_state_encryption(manager: GroupManager) {
    let manager = &manager;
    let keys = manager.coordinators().rewrite_keys();
    loop {
        let has_work = || !keys.lock().is_empty() || !due_cleanups(&manager.catalog().state()).is_empty();
        wait_for_catalog(manager, has_work).await;
        if manager.is_ready()
            && let Err(error) = Box::pin(encrypt_led_shards(manager)).await
        {
            tracing::debug!(%error, "cannot encrypt the group state of a restricted stream; will retry");
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn encrypt_led_shards(manager: &GroupManager) -> Result<(), ApiError> {
    let (catalog, origin) = (manager.catalog().state(), manager.shard_host().local_origin());
    let (cleanups, keys) = (due_cleanups(&catalog), manager.coordinators().rewrite_keys());
    let streams: BTreeSet<StreamId> = cleanups.iter().map(|cleanup| StreamId(cleanup.stream_id)).collect();
    reload_encrypted_state(manager);
    keys.lock().retain(|stream, _| streams.contains(stream));
    let markers = required_markers(manager, &catalog, &cleanups);
    if markers.is_empty() {
        return Ok(());
    }
    for cleanup in &cleanups {
        let Some(row) = restricted_stream(&catalog, cleanup) else { continue };
        let has_key = keys.lock().contains_key(&row.id);
        if !has_key
            && is_involved(&catalog, cleanup, row, origin.region)
            && stores_tenant(&catalog, origin.region, row.tenant)
        {
            let key = rewrite_key(manager, &catalog, row).await?;
            keys.lock().insert(row.id, key);
        }
    }
    for (shard, revision) in markers {
        if shard.origin == origin
            && let Some(leader) = manager.shard_host().get(shard)
            && leader.progress().leader_epoch.is_some()
            && read_marker(manager, shard).await? < revision
        {
            rewrite_shard(manager, &leader, revision).await?;
            reload_encrypted_state(manager);
        }
    }
    Ok(())
}

/// Replaces the coordinators that still have readable content in memory, and would write or forward it later.
fn reload_encrypted_state(manager: &GroupManager) {
    for coordinator in manager.coordinators().all() {
        if coordinator.row_writer.has_encrypted_rows() {
            coordinator.row_writer.close();
        }
    }
}

/// An excluded region must not receive a key. It creates one, has the stream's regions store it, and later forgets it.
async fn rewrite_key(
    manager: &GroupManager,
    catalog: &Catalog,
    row: &StreamRow,
) -> Result<ContentKey, ApiError> {
    // A request for a key must name a group, but concerns only the stream.
    let id = GroupId { tenant: row.tenant, name: "restriction".to_owned(), stream: row.id };
    if manager.check_stores_stream(row).is_ok() {
        return encryption_key(manager, &id).await?.ok_or_else(not_leader_error);
    }
    let key = ContentKey::for_excluded_region(rand::random(), rand::random());
    let shard = ShardId { origin: manager.shard_host().local_origin(), no: row.first_shard() };
    let is_stored = Box::pin(copy_to_other_regions(manager, &id, shard, key.to_row(row.id).value)).await;
    if is_stored || catalog.regions_of(row).is_empty() {
        return Ok(key);
    }
    Err(ApiError::new(
        Reason::NotReady,
        format!("no region of stream {} has stored its content key", row.name),
    ))
}

/// Rewrites all rows, because a frame stays on disk, with its replaced rows, for as long as one of its rows is current.
async fn rewrite_shard(manager: &GroupManager, leader: &ShardHandle, revision: u64) -> Result<(), ApiError> {
    let coordinator = manager.coordinators().for_shard(leader).ok_or_else(not_leader_error)?;
    let writer = &coordinator.row_writer;
    // A frame in flight may be readable, so it must precede the compaction's cutoff.
    writer.wait_committed(writer.last_queued_ticket()).await.map_err(commit_error_to_api)?;
    Box::pin(rewrite_group_rows(manager, leader.id)).await?;
    let marker = StateRow {
        key: Bytes::from_static(REWRITE_MARKER_KEY),
        value: revision.to_be_bytes().to_vec().into(),
    };
    writer.wait_committed(writer.enqueue(vec![marker])).await.map_err(commit_error_to_api)
}

/// Waits until all regions have rewritten the group state of the cleanups' streams. Returns the shards whose replaced
/// rows this node must then purge from its files.
///
/// # Errors
/// NOT_READY if a shard's rewrite has not reached this node in time, or the tenant is moving.
pub async fn wait_for_encrypted_state(
    manager: &GroupManager,
    cleanups: &[v1::CatalogMoveCleanup],
) -> Result<BTreeSet<ShardId>, ApiError> {
    let (catalog, deadline) = (manager.catalog().state(), Instant::now() + REWRITE_TIMEOUT);
    let markers = required_markers(manager, &catalog, cleanups);
    for (&shard, &revision) in &markers {
        while read_marker(manager, shard).await? < revision {
            if Instant::now() >= deadline {
                let message = format!(
                    "the group state in shard {} has not been encrypted and mirrored yet; check `meridian lag`",
                    catalog.shard_name(shard)
                );
                return Err(ApiError::new(Reason::NotReady, message));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
    // A tenant move may have copied the rows before their rewrite. Its target is rewritten once it is in use.
    let current = manager.catalog().state();
    let mut streams = cleanups.iter().filter_map(|cleanup| restricted_stream(&current, cleanup));
    if streams.any(|row| current.tenant_move(row.tenant).is_some_and(|pending| pending.blocked_by.is_empty()))
        || required_markers(manager, &current, cleanups) != markers
    {
        return Err(ApiError::new(Reason::NotReady, "the tenant's group state is moving to other shards"));
    }
    Ok(markers.into_keys().collect())
}
