//! Confirms that this node no longer uses the discarded copies of moved streams. If a stream has left a region, every
//! node first purges those copies from its files, so that none can send them there again.

use std::collections::BTreeSet;
use std::error::Error;
use std::time::Duration;

use meridian_metadata::catalog::{Catalog, CatalogChange, MoveChange};
use meridian_reads::local_replicas::run_blocking;
use meridian_types::{Lane, RegionId, ShardId, StreamId};
use meridian_wire::{ApiError, v1};

use crate::admin::Admin;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_DELAY: Duration = Duration::from_secs(3);
/// Each attempt reads the whole volume.
const CORRUPT_VOLUME_RETRY_DELAY: Duration = Duration::from_secs(3600);
const MAX_CLEANUPS_PER_COMMAND: usize = 512;

/// Never returns. A slow purge does not delay the cleanups that need none.
pub async fn run_move_cleanups(admin: Admin) {
    tokio::join!(run_cleanups(&admin, false), run_cleanups(&admin, true));
}

async fn run_cleanups(admin: &Admin, purges: bool) {
    let mut last_error = String::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Err(error) = Box::pin(confirm_due_cleanups(admin, purges)).await else { continue };
        if std::mem::replace(&mut last_error, error.to_string()) != last_error {
            tracing::warn!(%error, "cannot finish deleting the old copies of moved streams; will retry");
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn confirm_due_cleanups(admin: &Admin, purges: bool) -> Result<(), Box<dyn Error + Send + Sync>> {
    let (node, catalog) = (admin.local_node().node.0, admin.catalog().state());
    let due: Vec<v1::CatalogMoveCleanup> = catalog
        .moves()
        .cleanups()
        .filter(|cleanup| needs_purge(cleanup) == purges && !cleanup.confirmed_nodes.contains(&node))
        .take(MAX_CLEANUPS_PER_COMMAND)
        .cloned()
        .collect();
    if due.is_empty() {
        return Ok(());
    }
    if purges {
        let shards = shards_with_copies(&catalog, admin.shard_host().local_origin().region, &due);
        meridian_region::wait_for_committed_frames(admin.region(), &shards).await?;
        let tails = admin.region().prune_saved_tails(Vec::new()).await?;
        if let Some(tail) = tails.iter().find(|tail| shards.contains(&tail.shard)) {
            return Err(format!("the file volume/{} has not been recovered yet", tail.file_name()).into());
        }
        let region = u32::from(admin.shard_host().local_origin().region.0);
        for cleanup in &due {
            if cleanup.excluded_regions.contains(&region)
                && let Some(file) =
                    admin.region().find_rewound_events_file(StreamId(cleanup.stream_id)).await?
            {
                return Err(format!("the file volume/{file} has not been deleted yet").into());
            }
        }
        let streams = due.iter().map(|cleanup| StreamId(cleanup.stream_id)).collect();
        if let Some(file) = admin.shard_host().purge_discarded_copies(streams).await? {
            tracing::error!(
                file,
                "cannot erase the old copies of restricted streams: a volume file may hold their events, and is \
                 corrupt. Replace this node, and destroy its disk"
            );
            tokio::time::sleep(CORRUPT_VOLUME_RETRY_DELAY).await;
            return Ok(());
        }
    }
    let revisions = due.iter().map(|cleanup| (cleanup.stream_id, cleanup.revision)).collect();
    let confirmation = MoveChange::ConfirmCleanups(v1::CatalogConfirmCleanups { node, revisions });
    admin.gateway().propose_change(CatalogChange::from_move_change(StreamId(0), confirmation)).await?;
    Ok(())
}

/// While a replaced copy is kept, nodes confirm only that they know of the switch.
fn needs_purge(cleanup: &v1::CatalogMoveCleanup) -> bool {
    cleanup.kept_generations.is_empty() && !cleanup.excluded_regions.is_empty()
}

/// Returns the shards of the cleanups' sets that `region` stores.
fn shards_with_copies(
    catalog: &Catalog,
    region: RegionId,
    cleanups: &[v1::CatalogMoveCleanup],
) -> BTreeSet<ShardId> {
    let sets: BTreeSet<u32> = cleanups.iter().flat_map(|cleanup| &cleanup.sets).copied().collect();
    let set_of = |shard: &ShardId| catalog.shard_set(shard.no).map_or(0, |set| u32::from(set.id().0));
    let shards = catalog.regions().flat_map(|row| row.origins()).flat_map(|origin| catalog.shards_of(origin));
    shards
        .filter(|shard| sets.contains(&set_of(shard)) && catalog.may_store_shard(region, shard.no))
        .collect()
}

/// Lists the lanes of a stream's discarded copies whose events this node has not deleted yet. Reads hide them, but
/// `meridian verify` must find them in an excluded region.
pub(super) async fn discarded_lanes(admin: &Admin, stream: StreamId) -> Result<Vec<v1::LaneEnds>, ApiError> {
    let (reader, catalog) = (admin.shard_host().reader(), admin.catalog().state());
    let mut lanes = run_blocking(move || reader.stored().lanes_of(stream)).await?;
    lanes.retain(|(lane, state)| {
        state.start_offset < state.end_offset
            && (lane.partition.generation() < catalog.active_generation(stream).number
                || catalog.is_generation_discarded(stream, lane.partition.generation()))
    });
    let rows = lanes.into_iter().map(|(lane, state)| v1::LaneEnds {
        lane: Some(Lane { partition: lane.partition.logical(), ..lane }.into()),
        origin_region: catalog.region(lane.origin.region).map(|row| row.name.to_string()).unwrap_or_default(),
        start: state.start_offset.0,
        end: state.end_offset.0,
        bytes: state.total_bytes.saturating_sub(state.dropped_bytes),
    });
    Ok(rows.collect())
}
