//! Decides whether a stream must move, and to which shards. A stream's settings say where it should be, and its shard set
//! says where it is. Functions that fail may have changed the catalog, so callers pass a copy.

use std::collections::BTreeSet;
use std::sync::Arc;

use meridian_types::feature_level::FeatureLevel;
use meridian_types::generation::{MAX_ADOPTED_ORIGINS, MAX_GENERATION};
use meridian_types::limits::SET_SHARDS;
use meridian_types::{ShardNo, ShardRange, StreamId, Timestamp};
use meridian_wire::v1;

use super::domain_changes::check_covered_stream;
use super::error::CatalogError;
use super::fields::field_to_u16;
use super::move_cleanups::discard_move;
use super::move_rows::{MovePhase, StreamMove};
use super::pools::find_or_create_pool;
use super::rows::StreamRow;
use super::shard_set_rows::ShardSetOwner;
use super::shard_set_rules::{
    RegionRestriction, active_regions_of_shard_set, check_min_regions, check_stream_keeps_home_and_history,
    configured_regions, has_regions_and_priority, is_placed_as_configured, is_stored_nowhere,
    resolve_regions, resolve_stream_regions, shard_set_error, tenant_restriction, tenant_shard_set,
};
use super::state::Catalog;

/// Whether a shard set, or 0 for the regions' own shards, can be the target of a stream's move.
pub fn may_move_to(catalog: &Catalog, row: &StreamRow, set: ShardNo) -> bool {
    let is_open = match catalog.shard_set(set).filter(|found| found.id() == set).map(|found| &found.owner) {
        None => set == ShardNo(0),
        Some(ShardSetOwner::Pool | ShardSetOwner::Shared { .. }) => true,
        Some(ShardSetOwner::Tenant(_)) => {
            !row.settings.needs_own_shards()
                && tenant_shard_set(catalog, row.tenant).is_some_and(|own| own.id() == set)
        }
        Some(ShardSetOwner::TenantPool(tenant)) => *tenant == row.tenant && row.settings.regions.is_empty(),
        Some(ShardSetOwner::Streams(_) | ShardSetOwner::Retired) => false,
    };
    is_open
        && set != row.first_shard()
        && has_regions_and_priority(catalog, set, &configured_regions(catalog, row), row.settings.priority)
}

/// Whether a stream's new `regions` are applied to its shard set, instead of by a move.
pub(super) fn can_change_in_place(catalog: &Catalog, row: &StreamRow, regions: &RegionRestriction) -> bool {
    if !catalog.has_feature_level(FeatureLevel::V0_4) {
        return true;
    }
    let Some(set) = catalog.shard_set_of(row) else { return false };
    let ShardSetOwner::Streams(ids) = &set.owner else { return false };
    let has_returning_region = catalog.event_storing_regions().any(|region| {
        catalog.must_erase_shard(region.id, set.id())
            && regions.as_ref().is_none_or(|ids| ids.contains(&region.id))
    });
    let is_self_contained = ids.iter().filter_map(|id| catalog.stream(*id)).all(|member| {
        member.shard_set_shards == row.shard_set_shards
            && catalog.moves.get(member.id).is_none()
            && catalog.moves.source_of(member.id).is_none_or(|source| ids.contains(&source))
            && catalog.moves.dead_letter_streams_of(member.id).iter().all(|id| ids.contains(id))
    });
    is_stored_nowhere(catalog, set) || (is_self_contained && !has_returning_region)
}

/// Applies new regions or a new priority to a stream and its dead-letter streams. The caller stores the stream's row.
pub(super) fn update_by_moving(
    catalog: &mut Catalog,
    old: &StreamRow,
    updated: StreamRow,
    now: Timestamp,
) -> Result<(), CatalogError> {
    if let Some(source) = catalog.dead_letter_source(old) {
        return Err(shard_set_error(format!(
            "stream {} has the regions and priority of stream {1}, whose dead letters it stores; update {1} instead",
            old.name, source.name
        )));
    }
    if updated.settings.regions != old.settings.regions {
        let requested = resolve_regions(catalog, &updated.settings.regions)?;
        resolve_stream_regions(catalog, old.name.as_str(), requested, &tenant_restriction(catalog, old))?;
    }
    record_dead_letter_streams(catalog, old);
    for stream in catalog.moves.dead_letter_streams_of(old.id) {
        follow_source(catalog, stream, &updated, now)?;
    }
    check_and_plan(catalog, &updated, now)
}

fn check_and_plan(catalog: &mut Catalog, row: &StreamRow, now: Timestamp) -> Result<(), CatalogError> {
    let regions = configured_regions(catalog, row);
    check_min_regions(catalog, row.name.as_str(), &row.settings, &regions)?;
    check_stream_keeps_home_and_history(catalog, row, &regions, now)?;
    plan_required_move(catalog, row)
}

fn follow_source(
    catalog: &mut Catalog,
    stream: StreamId,
    source: &StreamRow,
    now: Timestamp,
) -> Result<(), CatalogError> {
    let old = catalog.require_non_system_stream(stream)?;
    let settings = old.settings.clone().with_regions_and_priority_of(&source.settings);
    if catalog.domain_of(stream).is_some() {
        check_covered_stream(old.name.as_str(), &settings)?;
    }
    let version = old.version + u64::from(settings != old.settings);
    let row = Arc::new(StreamRow { settings, version, ..StreamRow::clone(&old) });
    catalog.streams.insert_mut(stream, row.clone());
    check_and_plan(catalog, &row, now)
}

/// Makes an existing stream follow `source`. Returns false if it does already, or has a placement of its own.
pub(super) fn adopt_dead_letter_stream(
    catalog: &mut Catalog,
    source: &StreamRow,
    stream: StreamId,
    now: Timestamp,
) -> Result<bool, CatalogError> {
    let row = catalog.require_non_system_stream(stream)?;
    let root = catalog.dead_letter_source(source).map_or(source.id, |root| root.id);
    if row.tenant != source.tenant
        || root == stream
        || row.settings.needs_own_shards()
        || catalog.dead_letter_source(&row).is_some()
    {
        return Ok(false);
    }
    record_dead_letter_streams(catalog, &row);
    for follower in catalog.moves.dead_letter_streams_of(stream).into_iter().chain([stream]) {
        catalog.moves.set_source(follower, Some(root));
        follow_source(catalog, follower, source, now)?;
    }
    Ok(true)
}

/// Records the dead-letter streams that a stream's own set lists, because they may leave the set.
fn record_dead_letter_streams(catalog: &mut Catalog, row: &StreamRow) {
    let Some(ShardSetOwner::Streams(mut ids)) = catalog.shard_set_of(row).map(|set| set.owner.clone()) else {
        return;
    };
    ids.retain(|id| catalog.stream(*id).is_some());
    if let [first, others @ ..] = &ids[..] {
        let source = catalog.moves.source_of(*first).unwrap_or(*first);
        others.iter().for_each(|stream| catalog.moves.set_source(*stream, Some(source)));
    }
}

/// Starts, replaces or cancels a stream's move, so that the stream ends up where its settings and its tenant say.
pub(super) fn plan_required_move(catalog: &mut Catalog, row: &StreamRow) -> Result<(), CatalogError> {
    if catalog.moves.get(row.id).is_some_and(|pending| may_move_to(catalog, row, pending.target_set())) {
        return Ok(());
    }
    discard_move(catalog, row);
    let regions = configured_regions(catalog, row);
    // The tenant's set can gain regions, which a stream with its own must not.
    let must_leave_tenant_set =
        !row.settings.regions.is_empty() && catalog.shard_set_of(row).is_some_and(|set| set.follows_tenant());
    if (is_placed_as_configured(catalog, row) && !must_leave_tenant_set)
        || regions.as_ref().is_some_and(BTreeSet::is_empty)
    {
        return Ok(());
    }
    let mut shards = shared_shards(catalog, row);
    if !may_move_to(catalog, row, ShardNo(shards.map_or(0, |shards| shards.first))) {
        shards = Some(find_or_create_pool(catalog, row, regions, None)?);
    }
    queue_move(catalog, row, shards)
}

/// Returns the shards of the tenant's new streams that have neither regions nor a priority.
fn shared_shards(catalog: &Catalog, row: &StreamRow) -> Option<ShardRange> {
    tenant_shard_set(catalog, row.tenant).map(|set| set.shards).or(catalog.default_shards())
}

/// Plans a move that changes neither the regions nor the priority. Returns whether anything changed.
pub(super) fn plan_requested_move(
    catalog: &mut Catalog,
    row: &StreamRow,
    plan: v1::CatalogPlanMove,
) -> Result<bool, CatalogError> {
    let count = Some(field_to_u16("shards", plan.shard_count)?).filter(|count| *count > 0);
    if count > Some(SET_SHARDS) {
        return Err(move_error(row, &format!("it can use at most {SET_SHARDS} shards")));
    }
    if configured_regions(catalog, row).as_ref().is_some_and(BTreeSet::is_empty) {
        return Err(move_error(
            row,
            "its regions were removed from the cluster; update its regions, or delete it",
        ));
    }
    let set = match plan.set {
        Some(set) => ShardNo(field_to_u16("shard set", set)?),
        None if count.is_none() && !row.settings.needs_own_shards() => {
            ShardNo(shared_shards(catalog, row).map_or(0, |shards| shards.first))
        }
        None => {
            // The current pool counts, so that a repeated request changes nothing.
            let (unplaced, regions) =
                (StreamRow { shard_set_shards: None, ..row.clone() }, configured_regions(catalog, row));
            ShardNo(find_or_create_pool(catalog, &unplaced, regions, count)?.first)
        }
    };
    match catalog.moves.get(row.id).map(StreamMove::target_set) {
        target if target.unwrap_or(row.first_shard()) == set => Ok(false),
        Some(_) => Err(move_error(row, "another move is in progress; wait for it, or cancel it")),
        None if may_move_to(catalog, row, set) => {
            let shards = catalog.shard_set(set).map(|set| set.shards);
            queue_move(catalog, row, shards).map(|()| true)
        }
        None => Err(move_error(
            row,
            &format!(
                "shard set {} is not shared, or has other regions or another priority; omit the target",
                set.0
            ),
        )),
    }
}

/// Cancels a stream's move, and changes its regions and priority back to those of its shards.
pub(super) fn cancel_move(
    catalog: &mut Catalog,
    row: &StreamRow,
    now: Timestamp,
) -> Result<(), CatalogError> {
    discard_move(catalog, row);
    let (set, mut restored) = (catalog.shard_set_of(row).cloned(), row.clone());
    let actual = set.as_ref().and_then(|set| active_regions_of_shard_set(catalog, set));
    if actual.as_ref().is_some_and(BTreeSet::is_empty) {
        return Err(shard_set_error(format!(
            "cannot cancel the move of stream {}: its old shards have no active region; update its regions instead",
            row.name
        )));
    }
    restored.settings.priority = catalog.priority_of(row.first_shard());
    if set.is_some_and(|set| set.follows_tenant()) {
        restored.settings.regions.clear();
    } else if actual != configured_regions(catalog, row) {
        restored.settings.regions =
            actual.into_iter().flatten().filter_map(|id| Some(catalog.region(id)?.name.clone())).collect();
    }
    if !is_placed_as_configured(catalog, &restored)
        || (catalog.domain_of(row.id).is_some() && !restored.settings.regions.is_empty())
    {
        return Err(shard_set_error(format!(
            "cannot cancel the move of stream {}: its tenant's regions require it; change those back instead",
            row.name
        )));
    }
    if restored.settings != row.settings {
        restored.version += 1;
        update_by_moving(catalog, row, restored.clone(), now)?;
        catalog.streams.insert_mut(row.id, Arc::new(restored));
    }
    Ok(())
}

/// Plans a move to `shards`, which must pass [`may_move_to`]. The stream must not be moving.
pub(super) fn queue_move(
    catalog: &mut Catalog,
    row: &StreamRow,
    shards: Option<ShardRange>,
) -> Result<(), CatalogError> {
    debug_assert!(catalog.moves.get(row.id).is_none(), "the earlier move's copy would never be deleted");
    if catalog.moves.last_generations.get(&row.id) >= Some(&MAX_GENERATION)
        || catalog.origins_of(row).count() > MAX_ADOPTED_ORIGINS
    {
        return Err(move_error(
            row,
            "it has been moved, or its regions restored, too often; copy its events to a new stream",
        ));
    }
    record_dead_letter_streams(catalog, row);
    let (target, progress) = Default::default();
    catalog.moves.insert(StreamMove { stream: row.id, shards, target, phase: MovePhase::Queued, progress });
    Ok(())
}

pub(super) fn move_error(row: &StreamRow, problem: &str) -> CatalogError {
    shard_set_error(format!("cannot move stream {}: {problem}", row.name))
}
