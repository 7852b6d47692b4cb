//! The background task that moves stream homes to this region. It completes requested moves, takes over homes from
//! restored or removed regions, and appends late events. Runs on the region's placement leader.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _};
use meridian_groups::home_failover::take_over_groups;
use meridian_metadata::catalog::{
    Catalog, CatalogChange, CommandOutcome, FeatureLevel, HomeChange, StreamRow, possible_homes,
    require_stream_home,
};
use meridian_types::home::{Move, StreamHome};
use meridian_types::mutant::NodeMutant;
use meridian_types::{Cursor, Origin, RegionId, StreamId, TenantId};
use meridian_wire::{ApiError, Reason, v1};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::cut::{choose_cut_offsets, find_planned_cut, stored_lane_offset_ranges};
use super::dry_run::finish_home_moves;
use super::forced_cut::find_forced_cut;
use super::voters::{OutdatedVoterDetector, find_cut_and_next_voters};
use crate::admin::Admin;

/// A move that has not finished after this time is cancelled, so that the old home can continue.
pub(crate) const MOVE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long after [`MOVE_TIMEOUT`] a request still waits for the move to be cancelled.
pub(super) const MOVE_CANCEL_TIMEOUT: Duration = Duration::from_secs(3);
pub(crate) const MAX_CONCURRENT_MOVES: usize = 32;
pub(super) const HOME_MOVE_POLL_INTERVAL: Duration = Duration::from_secs(1);
pub(super) const MOVE_RETRY_DELAY: Duration = Duration::from_millis(200);
/// Number of streams that are checked for late events per [`HOME_MOVE_POLL_INTERVAL`].
const STREAMS_PER_LATE_EVENT_CHECK: usize = 100;

pub(crate) fn is_placement_leader(admin: &Admin) -> bool {
    admin.is_ready() && admin.region().placement_group_status().1 == Some(admin.local_node().node)
}

/// The homes that begin and end a move in one catalog command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum MoveUnit {
    /// A transaction can span a tenant's home streams, so they need one cut.
    Tenant(TenantId, Origin),
    Stream(StreamId),
}

fn move_unit(catalog: &Catalog, stream: &StreamRow, requested: Move) -> MoveUnit {
    match catalog.homes().get(stream.id).filter(|_| catalog.has_feature_level(FeatureLevel::V0_4)) {
        Some(home) if requested.is_forced || requested.to != home.origin.region => {
            MoveUnit::Tenant(stream.tenant, home.origin)
        }
        _ => MoveUnit::Stream(stream.id),
    }
}

/// Returns whether the command had an effect.
async fn propose(
    admin: &Admin,
    begin: Vec<v1::CatalogBeginMove>,
    end: Vec<v1::CatalogEndMove>,
) -> Result<bool, ApiError> {
    let change = match (&begin[..], &end[..]) {
        ([only], []) => HomeChange::BeginMove(*only),
        ([], [only]) if only.transactions.is_none() => HomeChange::EndMove(only.clone()),
        _ => HomeChange::MoveTogether(v1::CatalogMoveTogether { begin, end }),
    };
    Ok(admin.gateway().propose_change(CatalogChange::from_home_change(change)).await?
        == CommandOutcome::HomesChanged(true))
}

/// Starts moving the homes of one [`MoveUnit`]. Does nothing if a given revision is no longer that of its home.
///
/// # Errors
/// The catalog rejects the move or is unavailable.
async fn begin_move(
    admin: &Admin,
    streams: &[(StreamId, Option<u64>)],
    requested: Move,
) -> Result<(), ApiError> {
    let (region, forced) = (requested.to.0.into(), requested.is_forced);
    let begin = streams
        .iter()
        .map(|&(stream, revision)| v1::CatalogBeginMove {
            stream_id: stream.0,
            region,
            forced,
            revision,
            alone: false,
        })
        .collect();
    propose(admin, begin, Vec::new()).await.map(drop)
}

/// Explains that the failure of one of two regions also stops the catalog.
pub(crate) fn explain_catalog_unavailable(error: ApiError) -> ApiError {
    if error.reason != Reason::CatalogUnavailable {
        return error;
    }
    let message = "cannot move a home: the catalog has no reachable leader. A move needs a majority of the catalog's voters, \
         so a cluster with two regions needs a witness to fail over. Restart the failed region, or wait for the election and try again";
    ApiError { message: message.to_owned(), ..error }
}

/// Moves a home, and waits until this node knows the outcome.
///
/// # Errors
/// The catalog rejects the move or is unavailable, or the move was cancelled or replaced.
pub(crate) async fn move_and_wait(
    admin: &Admin,
    stream: &StreamRow,
    requested: Move,
    revision: Option<u64>,
) -> Result<(), ApiError> {
    begin_move_and_wait(admin, &[(stream.id, revision)], requested).await?;
    check_moved(admin, stream, requested)
}

/// Like [`move_and_wait`] for many streams, each with an optional revision. The home streams of one tenant and region
/// move at one cut, or not at all. Returns the results in the order of `streams`.
pub(crate) async fn move_together(
    admin: &Admin,
    streams: &[(Arc<StreamRow>, Option<u64>)],
    requested: Move,
) -> Vec<Result<(), ApiError>> {
    let catalog = admin.catalog().state();
    let mut units: BTreeMap<MoveUnit, Vec<(StreamId, Option<u64>)>> = BTreeMap::new();
    for (stream, revision) in streams {
        units.entry(move_unit(&catalog, stream, requested)).or_default().push((stream.id, *revision));
    }
    let run = |(unit, members): (MoveUnit, Vec<_>)| async move {
        (unit, begin_move_and_wait(admin, &members, requested).await)
    };
    let mut moves = futures::stream::iter(units).map(run).buffer_unordered(MAX_CONCURRENT_MOVES);
    let (mut results, mut outage) = (BTreeMap::new(), Ok(()));
    while let Some((unit, result)) = moves.next().await {
        if result.as_ref().is_err_and(|error| error.reason == Reason::CatalogUnavailable) {
            outage = result;
            break;
        }
        results.insert(unit, result);
    }
    let result_of = |(stream, _): &(Arc<StreamRow>, _)| {
        results.get(&move_unit(&catalog, stream, requested)).unwrap_or(&outage).clone()?;
        check_moved(admin, stream, requested)
    };
    streams.iter().map(result_of).collect()
}

async fn begin_move_and_wait(
    admin: &Admin,
    streams: &[(StreamId, Option<u64>)],
    requested: Move,
) -> Result<(), ApiError> {
    begin_move(admin, streams, requested).await.map_err(explain_catalog_unavailable)?;
    if admin.is_dry_run() {
        let ids: BTreeSet<StreamId> = streams.iter().map(|(stream, _)| *stream).collect();
        return finish_home_moves(admin, ids).boxed().await;
    }
    let has_ended = |_: &u64| {
        let catalog = admin.catalog().state();
        streams
            .iter()
            .filter_map(|(stream, _)| catalog.homes().home_of_any_stream(*stream))
            .all(|home| home.pending_move.is_none())
    };
    let mut applied = admin.catalog().watch_applied_entry_count();
    let _ = tokio::time::timeout(MOVE_TIMEOUT + MOVE_CANCEL_TIMEOUT, applied.wait_for(has_ended)).await;
    Ok(())
}

fn check_moved(admin: &Admin, stream: &StreamRow, requested: Move) -> Result<(), ApiError> {
    let catalog = admin.catalog().state();
    let (_, home) = require_stream_home(&catalog, stream.id)?;
    if home.origin.region == requested.to {
        return Ok(());
    }
    let condition = match home.is_ordered() {
        true if home.voters.len() == 1 => {
            "so must the old home, because it is the only voter and only it knows the order"
        }
        true => "it must be able to mirror from a majority of the stream's regions",
        false if requested.is_forced => {
            "it must reach half of the stream's regions, counting itself, and mirror what they have"
        }
        false => "unless the move is forced, it must have mirrored all events of the old home",
    };
    let message = format!(
        "the move of the home of stream {} did not finish, so its home is region {}. The new home must be running, and \
         {condition}; check `meridian lag`",
        stream.name,
        catalog.origin_name(home.origin)
    );
    Err(ApiError::new(Reason::DeadlineExceeded, message))
}

/// The next step that this region takes in the move of a stream's home.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum HomeMoveStep {
    Finish,
    Cancel,
    /// Force the home to this region, because the old home was restored or removed.
    TakeOver,
}

fn next_move_step(
    catalog: &Catalog,
    region: RegionId,
    stream: StreamId,
    home: &StreamHome,
    pending_for: Duration,
) -> Option<HomeMoveStep> {
    match home.pending_move {
        Some(_) if pending_for >= MOVE_TIMEOUT => Some(HomeMoveStep::Cancel),
        Some(pending_move) => (pending_move.to == region).then_some(HomeMoveStep::Finish),
        None if catalog.origin_has_ended(home.origin) => {
            let candidates = possible_homes(catalog, catalog.stream(stream)?).map(|candidate| candidate.id);
            let successor = candidates.min_by_key(|candidate| *candidate != home.origin.region)?;
            (successor == region).then_some(HomeMoveStep::TakeOver)
        }
        None => None,
    }
}

/// Carries out this region's part in the moves of homes. Never returns.
pub async fn run_home_moves(admin: Admin) {
    let region = admin.shard_host().local_origin().region;
    let (mut applied, mut tasks) = (admin.catalog().watch_applied_entry_count(), JoinSet::new());
    // `running` and `pending_since` are keyed by the home's revision as well as the stream, so that a new move does not
    // wait for the move that it replaced.
    let mut running: BTreeSet<(StreamId, u64)> = BTreeSet::new();
    let mut pending_since: BTreeMap<(StreamId, u64), Instant> = BTreeMap::new();
    loop {
        tokio::select! {
            Ok(()) = applied.changed() => {}
            Some(Ok(keys)) = tasks.join_next() => running.retain(|key| !BTreeSet::contains(&keys, key)),
            () = tokio::time::sleep(HOME_MOVE_POLL_INTERVAL) => {}
        }
        let (catalog, previously_pending) = (admin.catalog().state(), std::mem::take(&mut pending_since));
        if !is_placement_leader(&admin) {
            continue;
        }
        // This loop runs after every catalog command, so it must not scan all homes without a reason.
        let mut origins = catalog.regions().flat_map(|row| row.origins());
        if !catalog.homes().has_moving_streams() && !origins.any(|origin| catalog.origin_has_ended(origin)) {
            continue;
        }
        let now = Instant::now();
        let mut steps: BTreeMap<_, (Duration, Vec<_>)> = BTreeMap::new();
        for (stream, home) in catalog.homes().iter() {
            if catalog.domain_of(stream).is_some() || catalog.homes().pending_conversion(stream).is_some() {
                continue;
            }
            let key = (stream, home.revision);
            let mut pending_for = Duration::ZERO;
            if home.pending_move.is_some() {
                let since = previously_pending.get(&key).copied().unwrap_or(now);
                pending_since.insert(key, since);
                pending_for = now - since;
            }
            if let Some(task) = next_move_step(&catalog, region, stream, home, pending_for)
                && let Some(row) = catalog.stream(stream)
                && !running.contains(&key)
            {
                let requested = home.pending_move.unwrap_or(Move { to: region, is_forced: true });
                let (age, streams) = steps
                    .entry((task, move_unit(&catalog, row, requested), requested.is_forced))
                    .or_default();
                *age = pending_for.max(*age);
                streams.push((row.clone(), home.clone()));
            }
        }
        for ((step, ..), (pending_for, streams)) in steps {
            if step == HomeMoveStep::TakeOver
                && running.len() + previously_pending.len() >= MAX_CONCURRENT_MOVES
            {
                continue;
            }
            let keys: BTreeSet<_> = streams.iter().map(|(row, home)| (row.id, home.revision)).collect();
            running.extend(&keys);
            let admin = admin.clone();
            tasks.spawn(async move {
                let time_left = MOVE_TIMEOUT.saturating_sub(pending_for);
                if let Err(error) = Box::pin(run_move_step(&admin, step, &streams, time_left)).await {
                    tracing::debug!(stream = %streams[0].0.name, %error, "failed to move a stream's home; retrying");
                    tokio::time::sleep(MOVE_RETRY_DELAY).await;
                }
                keys
            });
        }
    }
}

/// Takes one step for the streams of one [`MoveUnit`].
async fn run_move_step(
    admin: &Admin,
    step: HomeMoveStep,
    streams: &[(Arc<StreamRow>, Arc<StreamHome>)],
    time_left: Duration,
) -> Result<(), ApiError> {
    if step == HomeMoveStep::TakeOver {
        let revisions: Vec<_> = streams.iter().map(|(row, home)| (row.id, Some(home.revision))).collect();
        return begin_move(
            admin,
            &revisions,
            Move { to: admin.shard_host().local_origin().region, is_forced: true },
        )
        .await;
    }
    let (first, home) = &streams[0];
    let is_forced = home.pending_move.is_some_and(|pending_move| pending_move.is_forced);
    // A command without ends cancels its move.
    let mut commands: Vec<_> = streams
        .iter()
        .map(|(row, home)| v1::CatalogEndMove {
            stream_id: row.id.0,
            revision: home.revision,
            ..Default::default()
        })
        .collect();
    let find_cut = async {
        if !home.is_ordered() {
            commands = match is_forced {
                true => Box::pin(find_forced_cut(admin, streams)).await?,
                false => Box::pin(find_planned_cut(admin, streams)).await?,
            };
        } else if let Some((ends, voters)) = Box::pin(find_cut_and_next_voters(admin, first, home)).await {
            commands[0].ends = ends.to_bytes().into();
            commands[0].voters = voters.into_iter().map(v1::Origin::from).collect();
        }
        Ok::<_, ApiError>(())
    };
    if step == HomeMoveStep::Finish {
        tokio::time::timeout(time_left, find_cut).await.unwrap_or(Ok(()))?;
    } else {
        drop(find_cut);
    }
    let is_cancelled = commands[0].ends.is_empty();
    if propose(admin, Vec::new(), commands).await? {
        streams.iter().for_each(|(row, home)| on_move_ended(admin, row, home, is_forced, is_cancelled));
    }
    Ok(())
}

fn on_move_ended(
    admin: &Admin,
    row: &Arc<StreamRow>,
    old_home: &StreamHome,
    is_forced: bool,
    is_cancelled: bool,
) {
    let (stream, from, local_origin) =
        (&row.name, admin.catalog().state().origin_name(old_home.origin), admin.shard_host().local_origin());
    if is_cancelled {
        return tracing::warn!(%stream, home = from, "cancelled the move of a stream's home, because it timed out");
    }
    match old_home.origin == local_origin {
        true if old_home.is_ordered() => {
            tracing::info!(%stream, "changed the regions that vote on an ordered stream's order")
        }
        true => tracing::info!(%stream, "appended late events to a home stream"),
        false => tracing::info!(%stream, from, forced = is_forced, "this region is now the stream's home"),
    }
    if is_forced && !old_home.is_ordered() && old_home.origin.region != local_origin.region {
        let (groups, stream, old_home) = (admin.groups().clone(), row.clone(), old_home.origin.region);
        tokio::spawn(async move {
            if let Err(error) = take_over_groups(&groups, &stream, old_home).await {
                tracing::warn!(stream = %stream.name, %error, "failed to take over a stream's consumer groups after a forced move");
            }
        });
    }
}

/// Changes the voters of this region's ordered streams when their regions change. Never returns.
pub async fn run_voter_changes(admin: Admin) {
    let (to_self, mut check) = (
        Move { to: admin.shard_host().local_origin().region, is_forced: false },
        OutdatedVoterDetector::default(),
    );
    loop {
        tokio::time::sleep(HOME_MOVE_POLL_INTERVAL).await;
        if !is_placement_leader(&admin) {
            check = OutdatedVoterDetector::default();
            continue;
        }
        let (outdated, admin) = (Box::pin(check.streams_with_outdated_voters(&admin)).await, &admin);
        let change = |(stream, revision): (StreamId, u64)| async move {
            let Some(row) = admin.catalog().state().stream(stream).cloned() else { return };
            if let Err(error) = move_and_wait(admin, &row, to_self, Some(revision)).await {
                tracing::debug!(stream = %row.name, %error, "failed to change an ordered stream's voters; retrying");
            }
        };
        futures::stream::iter(outdated).for_each_concurrent(MAX_CONCURRENT_MOVES, change).await;
    }
}

/// Appends late events to the streams whose home is this region. Never returns.
pub async fn run_late_event_appender(admin: Admin) {
    let mut last_checked = StreamId(0);
    let mut last_seen: BTreeMap<StreamId, Cursor> = BTreeMap::new();
    loop {
        tokio::time::sleep(HOME_MOVE_POLL_INTERVAL).await;
        let (catalog, origin) = (admin.catalog().state(), admin.shard_host().local_origin());
        if !is_placement_leader(&admin) || NodeMutant::LateEventsNotAppended.is_enabled() {
            continue;
        }
        // After an upgrade, a move to the same region also starts the stream's commit journal.
        let lacks_journal =
            |stream| catalog.has_feature_level(FeatureLevel::V0_4) && !catalog.homes().has_journal(stream);
        let is_due = |(stream, home): &(StreamId, &Arc<StreamHome>)| {
            *stream > last_checked
                && (home.term > 1 || lacks_journal(*stream))
                && !catalog.is_restoring(*stream)
                && !home.is_ordered()
                && catalog.domain_of(*stream).is_none()
                && home.accepts_events_from(origin)
        };
        let due: Vec<_> = catalog.homes().iter().filter(is_due).take(STREAMS_PER_LATE_EVENT_CHECK).collect();
        last_checked = due.get(STREAMS_PER_LATE_EVENT_CHECK - 1).map_or(StreamId(0), |(stream, _)| *stream);
        last_seen.retain(|stream, _| catalog.homes().get(*stream).is_some());
        for (stream, home) in due {
            let (previous, Some(row)) = (last_seen.remove(&stream), catalog.stream(stream)) else { continue };
            let Ok(mut extents) = stored_lane_offset_ranges(&admin, row, home).await else { continue };
            extents.retain(|extent| extent.lane.origin != origin);
            let late_ends = choose_cut_offsets(stream, home, false, &extents);
            if previous.as_ref() == Some(&late_ends) || lacks_journal(stream) {
                // Late events are appended by moving the home to its current region. A move pauses publishers, so start
                // it only once late events stop arriving.
                let to_self = Move { to: origin.region, is_forced: false };
                if let Err(error) = begin_move(&admin, &[(stream, Some(home.revision))], to_self).await {
                    tracing::debug!(stream = %row.name, %error, "failed to append late events; retrying");
                    break;
                }
            } else if late_ends.lanes().next().is_some() {
                last_seen.insert(stream, late_ends);
            }
        }
    }
}
