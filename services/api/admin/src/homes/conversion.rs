//! Changes the kind of a stream (docs/internals/conversions.md). A request begins the conversion, and the placement
//! leader of the stream's home finishes it. Any region cancels one that takes too long.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::join_all;
use meridian_groups::region_inventory::running_kafka_groups;
use meridian_groups::transactions::drain::{drain_transactions, resume_transactions};
use meridian_metadata::catalog::{
    Catalog, CatalogChange, CommandOutcome, HomeChange, StreamRow, check_may_order, possible_homes,
};
use meridian_reads::extents::StoredLaneExtent;
use meridian_reads::log_ends::{stored_ends_on, wait_for_replicas};
use meridian_types::home::StreamHome;
use meridian_types::{Cursor, Lane, Offset, Origin, RegionId, ShardId, StreamId, listed};
use meridian_wire::{ApiError, Reason, v1};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::cut::{fetch_fenced_end_offsets, has_reached_end_offsets};
use super::domain_cut::{fenced_log_ends, freeze_order};
use super::dry_run::MoveSources;
use super::mover::{
    HOME_MOVE_POLL_INTERVAL, MOVE_CANCEL_TIMEOUT, MOVE_RETRY_DELAY, MOVE_TIMEOUT, is_placement_leader,
};
use super::ordered_conversion::write_history;
use crate::admin::Admin;

/// How long a conversion keeps publishers paused, so that open transactions can end.
const OPEN_TRANSACTION_TIMEOUT: Duration = Duration::from_secs(1);
/// How long new transactions wait for the open ones before a conversion. Other publishers continue meanwhile.
const TRANSACTION_DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
const BACKGROUND_MOVE_TIMEOUT: Duration = Duration::from_secs(2);
const MIRROR_POLL_INTERVAL: Duration = Duration::from_millis(20);
const MAX_GROUPS_IN_MESSAGE: usize = 10;
const TIMEOUT_FAILURE: &str = "its home did not mirror the events of all regions in time, so its kind is unchanged; \
                               check `meridian lag`, and try again";

/// Returns whether the command had an effect.
async fn propose(admin: &Admin, change: HomeChange) -> Result<bool, ApiError> {
    let outcome = admin.gateway().propose_change(CatalogChange::from_home_change(change)).boxed().await?;
    Ok(outcome == CommandOutcome::HomesChanged(true))
}

/// Converts a stream to a home stream or an ordered stream, and waits until this node knows the outcome.
///
/// # Errors
/// CATALOG_REFUSED if the conversion is rejected or cancelled, DEADLINE_EXCEEDED, CATALOG_UNAVAILABLE.
pub(crate) async fn convert_stream(
    admin: &Admin,
    row: &Arc<StreamRow>,
    home: RegionId,
    ordered: bool,
) -> Result<(), ApiError> {
    check_mirrors(admin, row, home, ordered).boxed().await?;
    let result = convert_in_stages(admin, row, home, ordered).boxed().await;
    if !admin.is_dry_run() {
        Box::pin(resume_transactions(admin.groups(), row)).await;
    }
    result
}

async fn convert_in_stages(
    admin: &Admin,
    row: &StreamRow,
    home: RegionId,
    ordered: bool,
) -> Result<(), ApiError> {
    let catalog = admin.catalog().state();
    if !ordered || catalog.homes().home_of_any_stream(row.id).is_some() {
        return convert_and_wait(admin, row, home, ordered).boxed().await;
    }
    check_may_order(&catalog, row)?;
    convert_and_wait(admin, row, home, false).boxed().await?;
    convert_and_wait(admin, row, home, true).boxed().await.map_err(|error| match admin.is_dry_run() {
        true => error,
        false => ApiError { message: format!("{}. Until then, it is a home stream", error.message), ..error },
    })
}

async fn convert_and_wait(
    admin: &Admin,
    row: &StreamRow,
    home: RegionId,
    ordered: bool,
) -> Result<(), ApiError> {
    let mut applied = admin.catalog().watch_applied_entry_count();
    // The home moves to itself in the background, to append late events or to change the voters.
    let is_idle = |_: &u64| {
        let catalog = admin.catalog().state();
        let pending_move = catalog.homes().home_of_any_stream(row.id).and_then(|old| old.pending_move);
        pending_move.is_none_or(|pending| pending.to != home)
            || catalog.homes().pending_conversion(row.id).is_some()
    };
    let _ = timeout(BACKGROUND_MOVE_TIMEOUT, applied.wait_for(is_idle)).await;
    if !admin.is_dry_run() {
        Box::pin(drain_transactions(admin.groups(), row, TRANSACTION_DRAIN_TIMEOUT)).await;
    }
    let begin = v1::CatalogBeginConversion { stream_id: row.id.0, region: home.0.into(), ordered };
    propose(admin, HomeChange::BeginConversion(begin)).await?;
    if admin.is_dry_run() {
        finish_dry_run(admin, row).boxed().await?;
    } else {
        let has_ended = |_: &u64| admin.catalog().state().homes().pending_conversion(row.id).is_none();
        let _ = timeout(MOVE_TIMEOUT + MOVE_CANCEL_TIMEOUT, applied.wait_for(has_ended)).await;
    }
    let catalog = admin.catalog().state();
    let (homes, last) = (catalog.homes(), catalog.homes().last_conversion(row.id));
    if homes
        .home_of_any_stream(row.id)
        .is_some_and(|new| new.is_ordered() == ordered && new.origin.region == home)
    {
        return Ok(());
    }
    let (reason, problem) = match last {
        _ if catalog.stream(row.id).is_none() => (Reason::StreamNotFound, "it was deleted"),
        Some(last) if last.failure == TIMEOUT_FAILURE => (Reason::DeadlineExceeded, TIMEOUT_FAILURE),
        Some(last) if !last.failure.is_empty() => (Reason::CatalogRefused, last.failure.as_str()),
        _ => (Reason::DeadlineExceeded, "the outcome is not known yet; run the command again"),
    };
    Err(ApiError::new(reason, format!("cannot convert stream {}: {problem}", row.name)))
}

/// Fails before publishers are paused if the home cannot mirror a region.
async fn check_mirrors(
    admin: &Admin,
    row: &StreamRow,
    home: RegionId,
    ordered: bool,
) -> Result<(), ApiError> {
    let (catalog, action) = (admin.catalog().state(), format!("convert stream {}", row.name));
    let mut links = BTreeSet::new();
    for region in possible_homes(&catalog, row) {
        links.insert((region.id, home));
        // All regions must store an ordered stream's first cuts.
        links.extend(ordered.then_some((home, region.id)));
    }
    for (source, target) in links {
        let result = MoveSources::old_home(source, target).check_available(admin).await;
        result.map_err(|error| ApiError::new(error.reason, format!("cannot {action}: {}", error.message)))?;
    }
    Ok(())
}

/// Ends the conversion in a dry run's fork, with the events that this region has.
async fn finish_dry_run(admin: &Admin, row: &StreamRow) -> Result<(), ApiError> {
    let Some(pending) = admin.catalog().state().homes().pending_conversion(row.id).cloned() else {
        return Ok(());
    };
    let real = admin.outside_dry_run();
    let stored_row = real.catalog().state().stream(row.id).cloned();
    let extents = match stored_row.filter(|_| !admin.gateway().is_proposed_stream(row.id)) {
        Some(stored_row) => stored_extents(&real, &stored_row).await?,
        None => Vec::new(),
    };
    let mut end = build_end_command(admin, row, &pending, &extents).await?;
    let (order_ends, last_cut) = (Cursor::start(row.id).to_bytes().into(), end.ends.clone());
    end.frozen_order.get_or_insert(v1::CatalogFrozenOrder {
        stream_id: row.id.0,
        order_ends,
        last_cut,
        first_record: 0,
    });
    propose(admin, HomeChange::EndConversion(end)).await.map(drop)
}

/// Carries out this region's part in conversions. Never returns.
pub async fn run_conversions(admin: Admin) {
    let (mut applied, mut tasks) =
        (admin.catalog().watch_applied_entry_count(), JoinSet::<(u64, u64)>::new());
    let mut running: BTreeSet<(u64, u64)> = BTreeSet::new();
    loop {
        tokio::select! {
            biased;
            Some(Ok(key)) = tasks.join_next() => running.retain(|other| *other != key),
            Ok(()) = applied.changed() => {}
            () = sleep(HOME_MOVE_POLL_INTERVAL) => {}
        }
        let catalog = admin.catalog().state();
        for pending in catalog.homes().pending_conversions() {
            let key = (pending.stream_id, pending.revision);
            if is_placement_leader(&admin) && running.insert(key) {
                tasks.spawn(drive_conversion(admin.clone(), pending.clone()).map(move |()| key));
            }
        }
    }
}

/// Returns once the conversion has ended, or this node is no longer the placement leader.
async fn drive_conversion(admin: Admin, pending: v1::CatalogConversion) {
    let (stream, deadline) = (StreamId(pending.stream_id), Instant::now() + MOVE_TIMEOUT);
    let is_home = u32::from(admin.shard_host().local_origin().region.0) == pending.region;
    while is_placement_leader(&admin) {
        let catalog = admin.catalog().state();
        let is_pending = catalog.homes().pending_conversion(stream) == Some(&pending);
        let Some(row) = catalog.stream(stream).filter(|_| is_pending) else { return };
        let end = if Instant::now() >= deadline {
            Some(Ok(cancellation(&pending, TIMEOUT_FAILURE.to_owned())))
        } else if is_home {
            timeout_at(deadline, find_cut(&admin, &catalog, row, &pending).boxed()).await.ok()
        } else {
            None
        };
        let result = match end {
            Some(Ok(end)) => propose(&admin, HomeChange::EndConversion(end)).await,
            Some(Err(error)) => Err(error),
            None => Ok(false),
        };
        match result {
            Ok(true) => log_outcome(&admin.catalog().state(), row),
            Ok(false) => {}
            Err(error) => tracing::debug!(stream = %row.name, %error, "failed to convert a stream; retrying"),
        }
        sleep(MOVE_RETRY_DELAY).await;
    }
}

fn log_step(row: &StreamRow, step: &str) {
    tracing::info!(stream = %row.name, step, "conversion step");
}

fn log_outcome(catalog: &Catalog, row: &StreamRow) {
    let Some(last) = catalog.homes().last_conversion(row.id) else { return };
    match last.failure.as_str() {
        "" => log_step(row, "ended"),
        reason => tracing::warn!(stream = %row.name, reason, "cancelled the conversion of a stream"),
    }
}

fn cancellation(pending: &v1::CatalogConversion, failure: String) -> v1::CatalogEndConversion {
    v1::CatalogEndConversion {
        stream_id: pending.stream_id,
        revision: pending.revision,
        failure,
        ..Default::default()
    }
}

async fn stored_extents(admin: &Admin, row: &StreamRow) -> Result<Vec<StoredLaneExtent>, ApiError> {
    Box::pin(admin.reads().stored_lane_extents(row.id, admin.reads().shards_of_stream(row), None)).await
}

/// Fences all regions, and waits without a timeout until this region has their events.
async fn find_cut(
    admin: &Admin,
    catalog: &Catalog,
    row: &StreamRow,
    pending: &v1::CatalogConversion,
) -> Result<v1::CatalogEndConversion, ApiError> {
    log_step(row, "begun");
    let mut shards = admin.reads().shards_of_stream(row);
    shards.retain(|shard| {
        !catalog.shard_has_ended(*shard) && catalog.nodes().any(|node| node.region == shard.origin.region)
    });
    let writers: BTreeSet<Origin> = shards.iter().map(|shard| shard.origin).collect();
    let mut fences = Vec::new();
    for writer in writers {
        fences.push(fence_region(admin, catalog, row, writer, pending.revision).boxed());
    }
    let final_ends = join_all(fences).await.into_iter().collect::<Result<Vec<_>, _>>()?;
    log_step(row, "fenced");
    let frozen_order = match catalog.homes().home_of_ordered_stream(row.id) {
        Some(home) => Box::pin(freeze_order(admin, row, StreamHome::clone(home))).await?,
        None => None,
    };
    let mut mirrored_at = None;
    loop {
        let extents = stored_extents(admin, row).await?;
        if final_ends.iter().all(|ends| has_reached_end_offsets(&extents, ends))
            && (lane_with_open_transaction(admin, &extents).is_none()
                || mirrored_at.get_or_insert_with(Instant::now).elapsed() >= OPEN_TRANSACTION_TIMEOUT)
        {
            log_step(row, "mirrored");
            let end = build_end_command(admin, row, pending, &extents).await?;
            log_step(row, "prepared");
            return Ok(v1::CatalogEndConversion { frozen_order: end.frozen_order.or(frozen_order), ..end });
        }
        sleep(MIRROR_POLL_INTERVAL).await;
    }
}

/// Returns the final ends of a region's lanes, and ends that cover what it has of ended origins. Its group coordinators
/// then know of the conversion too, and this region has their rows.
async fn fence_region(
    admin: &Admin,
    catalog: &Catalog,
    row: &StreamRow,
    writer: Origin,
    revision: u64,
) -> Result<BTreeMap<Lane, Offset>, ApiError> {
    let local_region = admin.shard_host().local_origin().region;
    let mut ended: BTreeSet<ShardId> = admin.reads().shards_of_stream(row);
    ended.retain(|shard| catalog.shard_has_ended(*shard));
    let mut shards = ended.clone();
    shards.extend(catalog.group_state_shards(writer.region, row.tenant));
    shards.retain(|shard| {
        catalog.may_store_shard(writer.region, shard.no) && catalog.may_store_shard(local_region, shard.no)
    });
    let ((mut ends, _), log_ends) = tokio::join!(
        Box::pin(fetch_fenced_end_offsets(admin, row, writer, revision, false)),
        Box::pin(fenced_log_ends(admin, writer.region, &shards))
    );
    for (shard, node) in wait_for_replicas(admin.reads(), &log_ends).await {
        if ended.contains(&shard) {
            for stored in stored_ends_on(admin.reads(), node, &[row.id], &[shard]).await? {
                ends.extend(stored.lanes());
            }
        }
    }
    Ok(ends)
}

fn lane_with_open_transaction(admin: &Admin, extents: &[StoredLaneExtent]) -> Option<Lane> {
    extents
        .iter()
        .find(|extent| admin.reads().transaction_blocking_offset(extent).is_some())
        .map(|extent| extent.lane)
}

/// Returns the command that finishes the conversion at the ends of `extents`, or that cancels it if that is unsafe.
async fn build_end_command(
    admin: &Admin,
    row: &StreamRow,
    pending: &v1::CatalogConversion,
    extents: &[StoredLaneExtent],
) -> Result<v1::CatalogEndConversion, ApiError> {
    let (catalog, mut ends) = (admin.catalog().state(), Cursor::start(row.id));
    // A real conversion would first wait for the transactions that are open during a dry run.
    if let Some(lane) = lane_with_open_transaction(admin, extents).filter(|_| !admin.is_dry_run()) {
        let failure = format!(
            "a Kafka transaction is open in partition {} of region {}, and did not end in time; pause its producer or \
             shorten its transactions, and try again",
            lane.partition,
            catalog.origin_name(lane.origin)
        );
        return Ok(cancellation(pending, failure));
    }
    for extent in extents.iter().filter(|extent| extent.end_offset > Offset::ZERO) {
        ends.set(extent.lane.origin, extent.lane.partition, extent.end_offset);
    }
    let home = catalog
        .regions()
        .find(|region| u32::from(region.id.0) == pending.region)
        .map(|region| region.origin());
    if catalog.homes().home_of_any_stream(row.id).is_none() && ends.lanes().next().is_some() {
        let keeps_offsets = home.filter(|home| !ends.lanes().any(|(lane, _)| lane.origin.is_past(*home)));
        let real = admin.outside_dry_run();
        let groups = Box::pin(running_kafka_groups(real.groups(), row, keeps_offsets)).await?;
        if !groups.is_empty() {
            let failure = format!(
                "its Kafka topics would change under the running consumer groups {}; stop them, convert the stream, and \
                 start them again without the topics that have a region prefix",
                listed(groups.iter().take(MAX_GROUPS_IN_MESSAGE))
            );
            return Ok(cancellation(pending, failure));
        }
    }
    let mut frozen_order = None;
    if let Some(home) = catalog.homes().get(row.id).filter(|home| home.revision == pending.revision) {
        match Box::pin(write_history(admin, row, home, &ends)).await? {
            Ok(order) => frozen_order = Some(order),
            Err(failure) => return Ok(cancellation(pending, failure)),
        }
    }
    let (stream_id, revision) = (pending.stream_id, pending.revision);
    Ok(v1::CatalogEndConversion {
        stream_id,
        revision,
        ends: ends.to_bytes().into(),
        frozen_order,
        failure: String::new(),
    })
}
