//! Confirms that this node no longer uses the discarded copies of moved streams. If a stream has left a region, every
//! node first purges those copies from its files, so that none can send them there again.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::slice;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use meridian_groups::restriction::wait_for_encrypted_state;
use meridian_metadata::catalog::{Catalog, CatalogChange, MoveChange};
use meridian_reads::local_replicas::run_blocking;
use meridian_types::mutant::NodeMutant;
use meridian_types::{Lane, RegionId, ShardId, StreamId};
use meridian_wire::{ApiError, v1};
use tokio::time::{Instant, sleep};

use crate::admin::Admin;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_DELAY: Duration = Duration::from_secs(3);
/// Each attempt reads the whole volume.
const CORRUPT_VOLUME_RETRY_DELAY: Duration = Duration::from_secs(3600);
/// Cleanups share a scan of the volume. Later ones wait this long for each running batch, and then start their own.
const BATCH_WAIT: Duration = Duration::from_secs(60);
const MAX_RUNNING_BATCHES: u32 = 4;
const MAX_CLEANUPS_PER_BATCH: usize = 512;

type CleanupError = Box<dyn Error + Send + Sync>;

/// Never returns. A slow purge does not delay the cleanups that need none.
pub async fn run_move_cleanups(admin: Admin) {
    tokio::join!(run_cleanups(&admin, false), run_cleanups(&admin, true));
}

async fn run_cleanups(admin: &Admin, purges: bool) {
    let mut batches = FuturesUnordered::<BoxFuture<'_, (Vec<u64>, Option<String>)>>::new();
    let (mut busy_streams, mut last_stream) = (BTreeSet::new(), 0);
    let (mut started_at, mut last_error) = (Instant::now(), None);
    loop {
        tokio::select! {
            biased;
            Some((streams, error)) = batches.next() => {
                busy_streams.retain(|stream| !streams.contains(stream));
                if error.is_some() && error != last_error {
                    tracing::warn!(error, "cannot finish deleting the old copies of moved streams; will retry");
                }
                last_error = error;
                continue;
            }
            () = sleep(POLL_INTERVAL) => {}
        }
        let running = batches.len() as u32;
        if running >= MAX_RUNNING_BATCHES || started_at.elapsed() < BATCH_WAIT * running {
            continue;
        }
        let mut due = due_cleanups(admin, purges);
        due.retain(|cleanup| !busy_streams.contains(&cleanup.stream_id));
        // Blocked cleanups must not fill every batch.
        due.sort_by_key(|cleanup| cleanup.stream_id <= last_stream);
        due.truncate(MAX_CLEANUPS_PER_BATCH);
        let streams: Vec<u64> = due.iter().map(|cleanup| cleanup.stream_id).collect();
        let Some(&last) = streams.last() else { continue };
        (last_stream, started_at) = (last, Instant::now());
        busy_streams.extend(streams.iter().copied());
        let batch = async move {
            let result = if purges { purge(admin, due).await } else { confirm(admin, &due).await };
            if result.is_err() {
                sleep(RETRY_DELAY).await;
            }
            (streams, result.err().map(|error| error.to_string()))
        };
        batches.push(batch.boxed());
    }
}

fn due_cleanups(admin: &Admin, purges: bool) -> Vec<v1::CatalogMoveCleanup> {
    let (node, catalog) = (admin.local_node().node, admin.catalog().state());
    let is_due = |cleanup: &&v1::CatalogMoveCleanup| {
        // While a replaced copy is kept, nodes confirm only that they know of the switch.
        purges == (cleanup.needs_purge && cleanup.kept_generations.is_empty())
            && !cleanup.confirmed_nodes.contains(&node.0)
            && catalog.unconfirmed_nodes_of_cleanup(cleanup).contains(&node)
    };
    catalog.moves().cleanups().filter(is_due).cloned().collect()
}

async fn confirm(admin: &Admin, cleanups: &[v1::CatalogMoveCleanup]) -> Result<(), CleanupError> {
    tracing::info!(step = "cleaned", streams = cleanups.len(), "stream move step");
    let revisions = cleanups.iter().map(|cleanup| (cleanup.stream_id, cleanup.revision)).collect();
    let confirmation = MoveChange::ConfirmCleanups(v1::CatalogConfirmCleanups {
        node: admin.local_node().node.0,
        revisions,
    });
    Box::pin(admin.gateway().propose_change(CatalogChange::from_move_change(StreamId(0), confirmation)))
        .await?;
    Ok(())
}

/// Purges and confirms the cleanups that nothing blocks. Then fails with the obstacle of another one, if there is any.
async fn purge(admin: &Admin, due: Vec<v1::CatalogMoveCleanup>) -> Result<(), CleanupError> {
    let host = admin.shard_host();
    let shards = shards_with_copies(&admin.catalog().state(), host.local_origin().region, &due);
    let mut obstacles = Box::pin(meridian_region::find_lagging_replicas(admin.region(), &shards)).await?;
    for tail in admin.region().prune_saved_tails(Vec::new()).await? {
        obstacles
            .insert(tail.shard, format!("the file volume/{} has not been recovered yet", tail.file_name()));
    }
    let mut checks = Vec::new();
    for cleanup in &due {
        checks.push(check_ready(admin, cleanup, &obstacles));
    }
    let results = join_all(checks).await;
    let (mut ready, mut state_shards, mut outcome) = (Vec::new(), BTreeSet::new(), Ok(()));
    for (cleanup, result) in due.into_iter().zip(results) {
        match result {
            Ok(shards) => {
                state_shards.extend(shards);
                ready.push(cleanup);
            }
            Err(error) => outcome = Err(format!("stream {}: {error}", cleanup.stream_id).into()),
        }
    }
    if ready.is_empty() {
        return outcome;
    }
    if !NodeMutant::OldCopyNotPurged.is_enabled() {
        let streams = ready.iter().map(|cleanup| StreamId(cleanup.stream_id)).collect();
        let mut corrupt_file = host.purge_discarded_copies(streams).await?;
        if corrupt_file.is_none() && !state_shards.is_empty() {
            corrupt_file = host.purge_dead_state_rows(state_shards).await?;
        }
        if let Some(file) = corrupt_file {
            tracing::error!(
                file,
                "cannot erase the old copies of restricted streams: a volume file may hold their events, and is \
                 corrupt. Replace this node, and destroy its disk"
            );
            sleep(CORRUPT_VOLUME_RETRY_DELAY).await;
            return outcome;
        }
    }
    confirm(admin, &ready).await.and(outcome)
}

/// Fails while this node can still receive a discarded copy, or keeps it outside the volume. Returns the shards whose
/// replaced group state must be purged too.
async fn check_ready(
    admin: &Admin,
    cleanup: &v1::CatalogMoveCleanup,
    obstacles: &BTreeMap<ShardId, String>,
) -> Result<BTreeSet<ShardId>, CleanupError> {
    let (catalog, region) = (admin.catalog().state(), admin.shard_host().local_origin().region);
    if let Some((_, obstacle)) =
        obstacles.iter().find(|(shard, _)| cleanup.sets.contains(&set_of(&catalog, shard)))
    {
        return Err(obstacle.clone().into());
    }
    if cleanup.excluded_regions.contains(&u32::from(region.0))
        && let Some(file) = admin.region().find_rewound_events_file(StreamId(cleanup.stream_id)).await?
    {
        return Err(format!("the file volume/{file} has not been deleted yet").into());
    }
    Ok(Box::pin(wait_for_encrypted_state(admin.groups(), slice::from_ref(cleanup))).await?)
}

fn set_of(catalog: &Catalog, shard: &ShardId) -> u32 {
    catalog.shard_set(shard.no).map_or(0, |set| u32::from(set.id().0))
}

/// Returns the shards of the cleanups' sets that `region` stores.
fn shards_with_copies(
    catalog: &Catalog,
    region: RegionId,
    cleanups: &[v1::CatalogMoveCleanup],
) -> BTreeSet<ShardId> {
    let sets: BTreeSet<u32> = cleanups.iter().flat_map(|cleanup| &cleanup.sets).copied().collect();
    let shards = catalog.regions().flat_map(|row| row.origins()).flat_map(|origin| catalog.shards_of(origin));
    shards
        .filter(|shard| sets.contains(&set_of(catalog, shard)) && catalog.may_store_shard(region, shard.no))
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
