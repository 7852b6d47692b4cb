//! Stores a home stream's order as cuts in all regions, before the catalog makes it an ordered stream.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use meridian_gateway::publish::saved_order::store_segments_as_cuts;
use meridian_metadata::catalog::{StreamRow, check_history, possible_homes};
use meridian_reads::log_ends::{SURVEY_TIMEOUT, log_ends_in};
use meridian_types::home::{ORDER_PARTITION, StreamHome};
use meridian_types::{Cursor, Lane, Offset, Partition, RegionId, Seq, ShardId};
use meridian_wire::{ApiError, v1};

use super::cut::{has_commits, shards_of_stream};
use crate::admin::Admin;

const MIRROR_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Returns the cuts for the command that ends the conversion, or the reason to cancel it. `ends` are the fenced ends of
/// all lanes. Waits for the other regions without a timeout.
///
/// # Errors
/// A shard of this region is unreachable, or another attempt is writing the cuts.
pub(super) async fn write_history(
    admin: &Admin,
    stream: &StreamRow,
    home: &StreamHome,
    ends: &Cursor,
) -> Result<Result<v1::CatalogFrozenOrder, String>, ApiError> {
    let (catalog, mut closed) = (admin.catalog().state(), home.clone());
    // An earlier home may have late events that are in no segment yet.
    closed.finish_move(home.origin, ends, admin.gateway().clock().now());
    if let Err(error) = check_history(&catalog, stream, &closed) {
        return Ok(Err(error.message));
    }
    let (offsets, last_cut) = if admin.is_dry_run() {
        let frozen = catalog.homes().home_of_cuts(stream.id);
        let start = frozen.map_or(Offset::ZERO, |frozen| frozen.ordered_end(Partition(0), home.origin));
        (start..start.plus(home.segments.len() as u64 + 1), ends.clone())
    } else {
        let stored = Box::pin(store_segments_as_cuts(admin.gateway(), stream, home, ends)).await?;
        Box::pin(wait_for_voters(admin, stream, home)).await?;
        stored
    };
    let mut order_ends = Cursor::start(stream.id);
    order_ends.set(home.origin, Partition(0), offsets.end);
    Ok(Ok(v1::CatalogFrozenOrder {
        stream_id: stream.id.0,
        order_ends: order_ends.to_bytes().into(),
        last_cut: last_cut.to_bytes().into(),
        first_record: offsets.start.0,
    }))
}

/// Waits until every voter stores the cuts and their events. A majority would suffice to decide the cuts, but a region
/// also needs the events to recognise the retries of its producers.
async fn wait_for_voters(admin: &Admin, stream: &StreamRow, home: &StreamHome) -> Result<(), ApiError> {
    let (catalog, origins, local) = (&admin.catalog().state(), home.origins(), home.origin.region);
    let mut shards: BTreeSet<ShardId> = shards_of_stream(admin, stream, |origin| origins.contains(&origin));
    shards.extend(catalog.shard_of(Lane {
        stream: stream.id,
        partition: ORDER_PARTITION,
        origin: home.origin,
    }));
    if has_commits(admin, home.origin, stream.tenant).await? {
        // A forced move of another stream must not exclude a commit that this stream keeps.
        shards.extend(catalog.shards_of(home.origin));
    }
    shards.retain(|shard| catalog.may_store_shard(local, shard.no) && !catalog.shard_has_ended(*shard));
    let (shards, wanted) = (&shards, &log_ends_in(admin.reads(), local, &shards, SURVEY_TIMEOUT).await);
    if let Some(shard) = shards.difference(&wanted.confirmed).next() {
        return Err(admin.reads().shard_unreachable_error(*shard));
    }
    let wait_for = |region: RegionId| async move {
        loop {
            let stored = log_ends_in(admin.reads(), region, shards, SURVEY_TIMEOUT).await.ends;
            if wanted.ends.iter().all(|(shard, end)| {
                !catalog.may_store_shard(region, shard.no)
                    || stored.get(shard).copied().unwrap_or(Seq(0)) >= *end
            }) {
                return;
            }
            tokio::time::sleep(MIRROR_POLL_INTERVAL).await;
        }
    };
    let others: Vec<RegionId> =
        possible_homes(catalog, stream).map(|region| region.id).filter(|id| *id != local).collect();
    join_all(others.into_iter().map(wait_for)).await;
    Ok(())
}
