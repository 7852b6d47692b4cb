//! Describes the moves of streams between shards in the API's messages.
//!
//! A region is never reported as erased, or left out, while any copy may remain there.

use std::collections::BTreeMap;

use meridian_metadata::catalog::{
    Catalog, MovePhase, ShardSetMembership, StreamRow, TenantMovePhase, TenantRow, is_placed_as_configured,
};
use meridian_reads::residency::first_shard_in_range;
use meridian_types::{RegionId, ShardRange, StreamId, TenantId, listed};
use meridian_wire::v1;
use meridian_wire::v1::stream_move::State as MoveState;
use meridian_wire::v1::stream_region::State;

pub(crate) fn shards_to_wire(shards: ShardRange) -> v1::ShardRange {
    v1::ShardRange { first: shards.first.into(), count: shards.count.into() }
}

/// Returns the shards that a stream has once any move has finished.
pub(crate) fn destination_shards(catalog: &Catalog, row: &StreamRow) -> Option<ShardRange> {
    catalog.moves().get(row.id).map_or(row.shard_set_shards, |pending| pending.shards)
}

pub(crate) fn move_status(catalog: &Catalog, row: &StreamRow) -> Option<v1::StreamMove> {
    let target = destination_shards(catalog, row).map(shards_to_wire);
    let Some(pending) = catalog.moves().get(row.id) else {
        let cleanup = catalog.moves().cleanup(row.id)?;
        let pending_nodes = catalog.unconfirmed_nodes_of_cleanup(cleanup).iter().map(|node| node.0).collect();
        let step = match (cleanup.kept_generations.is_empty(), cleanup.needs_purge) {
            (false, _) => "the nodes are confirming the switch",
            (true, true) => "the nodes are rewriting their files, which can take minutes",
            (true, false) => "",
        };
        return Some(v1::StreamMove {
            state: MoveState::CleaningUp.into(),
            target,
            pending_nodes,
            waiting_for: step.to_owned(),
            ..Default::default()
        });
    };
    let state = match pending.phase {
        MovePhase::Queued => MoveState::Queued,
        MovePhase::Copying => MoveState::Copying,
        MovePhase::Switching { .. } => MoveState::Switching,
    };
    Some(v1::StreamMove {
        state: state.into(),
        target,
        copied_bytes: pending.progress.copied_bytes,
        total_bytes: pending.progress.total_bytes,
        waiting_for: pending.progress.waiting_for.clone(),
        pending_nodes: Vec::new(),
        joining_regions: catalog
            .event_storing_regions()
            .filter(|region| catalog.is_joining_stream(row.id, region.id))
            .map(|region| region.name.to_string())
            .collect(),
    })
}

/// Lists the regions of a stream's destination, and those that still have a copy or once had one.
pub(crate) fn stream_regions(catalog: &Catalog, row: &StreamRow) -> Vec<v1::StreamRegion> {
    let members = regions_to_wire(catalog, destination_shards(catalog, row));
    with_remaining_copies(catalog, members, |region| state_of_copy(catalog, row, region))
}

/// Iterates over a tenant's streams that are not yet, or not only, where they should be.
fn misplaced_streams(catalog: &Catalog, tenant: TenantId) -> impl Iterator<Item = &StreamRow> {
    let moving = catalog.moves().iter().filter_map(move |pending| catalog.stream(pending.stream));
    let erasing = catalog.moves().cleanups().filter(|cleanup| !cleanup.excluded_regions.is_empty());
    moving
        .filter(move |row| row.tenant == tenant && !is_placed_as_configured(catalog, row))
        .chain(erasing.filter_map(move |cleanup| catalog.stream(StreamId(cleanup.stream_id))))
        .filter(move |row| row.tenant == tenant)
        .map(|row| &**row)
}

/// Whether a region still erases a deleted stream that may be the tenant's. A cleanup can outlast the record of its owner.
fn may_erase_deleted_stream(catalog: &Catalog, tenant: TenantId, region: RegionId) -> bool {
    catalog.moves().cleanups().any(|cleanup| {
        let id = StreamId(cleanup.stream_id);
        cleanup.excluded_regions.contains(&region.0.into())
            && catalog.stream(id).is_none()
            && !catalog.stream_deletions().any(|row| row.stream.id == id && row.stream.tenant != tenant)
    })
}

/// Like [`stream_regions`], for a tenant's state and all its streams.
pub(crate) fn tenant_regions(catalog: &Catalog, tenant: &TenantRow) -> Vec<v1::StreamRegion> {
    let members = match catalog.tenant_move(tenant.id) {
        Some(pending) if pending.regions.is_empty() => Vec::new(),
        Some(pending) => {
            let shard = first_shard_in_range(tenant.shard_set_shards);
            let regions = catalog.event_storing_regions().filter_map(|region| {
                let state = match pending.regions.contains(&region.name) {
                    true => State::Active,
                    false => {
                        State::from(catalog.shard_set_membership(region.id, shard)?).max(State::Draining)
                    }
                };
                Some(v1::StreamRegion {
                    name: region.name.to_string(),
                    state: state.into(),
                    corrupt_nodes: Vec::new(),
                })
            });
            regions.collect()
        }
        None => regions_to_wire(catalog, tenant.shard_set_shards),
    };
    with_remaining_copies(catalog, members, |region| {
        misplaced_streams(catalog, tenant.id)
            .filter_map(|row| state_of_copy(catalog, row, region))
            .chain(may_erase_deleted_stream(catalog, tenant.id, region).then_some(State::Erasing))
            .min()
    })
}

pub(crate) fn tenant_move_progress(catalog: &Catalog, tenant: &TenantRow) -> String {
    match catalog.tenant_move(tenant.id) {
        Some(pending) if !pending.blocked_by.is_empty() => pending.blocked_by.clone(),
        Some(pending) => {
            let step = match pending.phase {
                TenantMovePhase::Preparing => "preparing to copy the state of its groups",
                TenantMovePhase::Copying => "copying the state of its groups",
                _ => "erasing the old state of its groups",
            };
            format!("{step}; unconfirmed nodes: {}", listed(catalog.unconfirmed_nodes_of(pending)))
        }
        None if tenant.shard_set_shards.is_none() => String::new(),
        None => match misplaced_streams(catalog, tenant.id).count() {
            0 => String::new(),
            count => format!("streams left to move or erase: {count}; see `meridian stream show`"),
        },
    }
}

/// Returns the state of a region that the stream's destination excludes.
fn state_of_copy(catalog: &Catalog, row: &StreamRow, region: RegionId) -> Option<State> {
    let current = catalog.shard_set_membership(region, row.first_shard()).map(State::from);
    let cleanup = catalog.moves().cleanup(row.id);
    match current {
        Some(State::Active | State::Draining) => Some(State::Draining),
        _ if cleanup.is_some_and(|cleanup| cleanup.excluded_regions.contains(&region.0.into())) => {
            Some(State::Erasing)
        }
        None => catalog.origins_of(row).any(|origin| origin.region == region).then_some(State::Erased),
        state => state,
    }
}

/// Adds the regions that have a `state` to a restriction's list. The earlier of two states applies.
fn with_remaining_copies(
    catalog: &Catalog,
    members: Vec<v1::StreamRegion>,
    state: impl Fn(RegionId) -> Option<State>,
) -> Vec<v1::StreamRegion> {
    if members.is_empty() {
        return members;
    }
    let mut by_name: BTreeMap<String, v1::StreamRegion> =
        members.into_iter().map(|row| (row.name.clone(), row)).collect();
    let regions = catalog.regions().filter_map(|region| {
        let row = by_name.remove(region.name.as_str());
        let copy = state(region.id).filter(|_| !region.is_removed());
        let state = row.iter().map(v1::StreamRegion::state).chain(copy).min()?;
        Some(v1::StreamRegion {
            name: region.name.to_string(),
            state: state.into(),
            ..row.unwrap_or_default()
        })
    });
    regions.collect()
}

/// Lists the regions that store a stream's or tenant's shards, with the state of each. Empty if the shards are not
/// restricted to certain regions.
fn regions_to_wire(catalog: &Catalog, shards: Option<ShardRange>) -> Vec<v1::StreamRegion> {
    let set = catalog.shard_set(first_shard_in_range(shards));
    let Some((set, members)) = set.and_then(|set| Some((set, set.regions.as_ref()?))) else {
        return Vec::new();
    };
    // Clients read a list without an active region as "all regions", so a set that has lost its last one still lists it.
    let is_active = |id: RegionId| members.get(&id) == Some(&ShardSetMembership::Active);
    let is_lost = !catalog.event_storing_regions().any(|row| is_active(row.id));
    let listed_regions = catalog.regions().filter(|row| !row.is_removed() || (is_lost && is_active(row.id)));
    let regions = listed_regions.filter_map(|region| {
        let state = v1::stream_region::State::from(*members.get(&region.id)?);
        let nodes = set.nodes_with_corrupt_volume.iter().filter_map(|id| catalog.node(*id));
        let corrupt_nodes = nodes.filter(|node| node.region == region.id).map(|node| node.id.0).collect();
        Some(v1::StreamRegion { name: region.name.to_string(), state: state.into(), corrupt_nodes })
    });
    regions.collect()
}
