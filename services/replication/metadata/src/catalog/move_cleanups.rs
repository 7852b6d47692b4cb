//! Discards the copies that moves leave behind, and tracks their deletion.

use meridian_types::{RegionId, StreamId};
use meridian_wire::v1;

use super::move_rows::{MovePhase, StreamMove};
use super::rows::StreamRow;
use super::shard_set_rows::ShardSetMembership;
use super::state::Catalog;

pub(super) fn is_tier_erasing(catalog: &Catalog, stream: StreamId, region: RegionId) -> bool {
    catalog
        .tiers
        .regions
        .get(&region)
        .and_then(|tiers| tiers.streams.get(&stream))
        .is_some_and(|tier| tier.is_erasing)
}

/// Ends the pause of a move's writes, unless a change of the home has already raised the revision.
pub(super) fn lift_fence(catalog: &mut Catalog, pending: &StreamMove) {
    if pending.phase == (MovePhase::Switching { revision: catalog.homes.write_revision(pending.stream) }) {
        catalog.homes.raise_write_revision(pending.stream);
    }
}

/// Removes a stream's move, and schedules the deletion of its copy.
pub(super) fn discard_move(catalog: &mut Catalog, row: &StreamRow) -> Option<StreamMove> {
    if let Some(target) = catalog.target_row(row.id) {
        schedule_cleanup(catalog, &target, row);
    }
    let pending = catalog.moves.remove(row.id)?;
    lift_fence(catalog, &pending);
    Some(pending)
}

/// Adds a copy to the stream's cleanup, which all nodes must then confirm again.
pub(super) fn schedule_cleanup(catalog: &mut Catalog, obsolete: &StreamRow, current: &StreamRow) {
    let v1::CatalogMoveCleanup {
        mut sets, mut excluded_regions, mut kept_generations, mut needs_purge, ..
    } = catalog.moves.cleanup(current.id).cloned().unwrap_or_default();
    if obsolete.generation() < current.generation() {
        kept_generations.push(obsolete.generation());
    }
    sets.push(obsolete.first_shard().0.into());
    for region in catalog.event_storing_regions() {
        // A draining region erases only the current set by itself.
        if catalog.shard_set_membership(region.id, current.first_shard()) == Some(ShardSetMembership::Active)
        {
            excluded_regions.retain(|id| *id != u32::from(region.id.0));
        } else if catalog.may_store_shard(region.id, obsolete.first_shard()) {
            excluded_regions.push(region.id.0.into());
        }
    }
    needs_purge |= !excluded_regions.is_empty() || may_gain_excluded_region(catalog, obsolete, current);
    for list in [&mut sets, &mut excluded_regions] {
        list.sort_unstable();
        list.dedup();
    }
    let (stream_id, revision, confirmed_nodes) = (current.id.0, catalog.revision + 1, Vec::new());
    catalog.moves.insert_cleanup(v1::CatalogMoveCleanup {
        stream_id,
        revision,
        sets,
        excluded_regions,
        confirmed_nodes,
        kept_generations,
        needs_purge,
    });
}

/// Whether a region that joins the cluster or the tenant later would mirror the obsolete copy, but not the current one.
fn may_gain_excluded_region(catalog: &Catalog, obsolete: &StreamRow, current: &StreamRow) -> bool {
    let [old, new] =
        [obsolete, current].map(|row| catalog.shard_set_of(row).filter(|set| set.regions.is_some()));
    new.is_some_and(|new| old.is_none_or(|old| old.follows_tenant() && !new.follows_tenant()))
}

/// Purges what other shards may have of a stream whose set `region` leaves: earlier copies, and unencrypted group state.
pub(super) fn purge_earlier_copies(catalog: &mut Catalog, stream: StreamId, region: RegionId) {
    let mut cleanup = next_purge(catalog, stream);
    cleanup.excluded_regions.push(region.0.into());
    catalog.moves.insert_cleanup(cleanup);
}

pub(super) fn confirm_cleanups(catalog: &mut Catalog, confirmation: v1::CatalogConfirmCleanups) -> bool {
    let (node, mut changed) = (confirmation.node, false);
    for (stream, revision) in confirmation.revisions {
        let cleanup = catalog.moves.cleanup(StreamId(stream));
        if let Some(mut cleanup) =
            cleanup.filter(|row| row.revision == revision && !row.confirmed_nodes.contains(&node)).cloned()
        {
            cleanup.confirmed_nodes.push(node);
            catalog.moves.insert_cleanup(cleanup.clone());
            finish_cleanup_if_done(catalog, &cleanup);
            changed = true;
        }
    }
    changed
}

/// Nodes that were added meanwhile count too, because they may have received the frames from one that still had them.
pub(super) fn finish_cleanup_if_done(catalog: &mut Catalog, cleanup: &v1::CatalogMoveCleanup) {
    let stream = StreamId(cleanup.stream_id);
    // A deleted stream's stray events stay until its deletion is settled.
    let is_copy_needed = catalog
        .stream_deletion(stream)
        .is_some_and(|deletion| cleanup.kept_generations.contains(&deletion.stream.generation()));
    if is_copy_needed || !catalog.unconfirmed_nodes_of_cleanup(cleanup).is_empty() {
        return;
    }
    if !cleanup.kept_generations.is_empty() {
        let (revision, confirmed_nodes, kept_generations) = (catalog.revision + 1, Vec::new(), Vec::new());
        catalog.moves.insert_cleanup(v1::CatalogMoveCleanup {
            revision,
            confirmed_nodes,
            kept_generations,
            ..cleanup.clone()
        });
    } else if !cleanup
        .excluded_regions
        .iter()
        .any(|id| is_tier_erasing(catalog, stream, RegionId(*id as u16)))
    {
        catalog.moves.remove_cleanup(stream);
        forget_generations_if_unused(catalog, stream);
    }
}

/// Ends the move of a stream that is being deleted. The regions that its or its tenant's move excludes still purge it.
pub(super) fn forget_stream(catalog: &mut Catalog, row: &StreamRow) {
    let tenant_move = catalog.tenant_move(row.tenant).filter(|pending| !pending.regions.is_empty());
    let regions = catalog.event_storing_regions().filter(|region| {
        let is_leaving_tenant = tenant_move.is_some_and(|pending| !pending.regions.contains(&region.name));
        catalog.is_leaving_stream(row.id, region.id)
            || (is_leaving_tenant && catalog.may_store_shard(region.id, row.first_shard()))
    });
    let excluded: Vec<u32> = regions.map(|region| region.id.0.into()).collect();
    discard_move(catalog, row);
    for stream in catalog.moves.dead_letter_streams_of(row.id).into_iter().chain([row.id]) {
        catalog.moves.set_source(stream, None);
    }
    if excluded.is_empty() {
        return;
    }
    let mut cleanup = next_purge(catalog, row.id);
    cleanup.sets.push(row.first_shard().0.into());
    cleanup.excluded_regions.extend(excluded);
    cleanup.kept_generations.push(row.generation());
    catalog.moves.insert_cleanup(cleanup);
    if !catalog.moves.last_generations.contains_key(&row.id) {
        catalog.moves.last_generations.insert_mut(row.id, 0);
    }
}

pub(super) fn forget_generations_if_unused(catalog: &mut Catalog, stream: StreamId) {
    if catalog.stream(stream).is_none()
        && catalog.stream_deletion(stream).is_none()
        && catalog.moves.cleanup(stream).is_none()
    {
        catalog.moves.last_generations.remove_mut(&stream);
    }
}

/// Returns the stream's cleanup, or an empty one, as a purge that no node has confirmed.
fn next_purge(catalog: &Catalog, stream: StreamId) -> v1::CatalogMoveCleanup {
    v1::CatalogMoveCleanup {
        stream_id: stream.0,
        revision: catalog.revision + 1,
        confirmed_nodes: Vec::new(),
        needs_purge: true,
        ..catalog.moves.cleanup(stream).cloned().unwrap_or_default()
    }
}
