//! Adds regions to a running cluster. A region's row is never deleted, so its id and its name are never reused.

use std::sync::Arc;

use meridian_types::limits::{NODE_IDS, SHARDS};
use meridian_types::{NodeId, RegionId, Timestamp, listed};

use super::error::{CatalogError, CatalogErrorCode as Code, catalog_error, malformed_error};
use super::region_change::{AddRegion, RegionChange};
use super::region_state::RegionState;
use super::reply::{CommandOutcome, Reply};
use super::rows::RegionRow;
use super::state::Catalog;

pub(super) fn change_region(catalog: &mut Catalog, change: RegionChange, now: Timestamp) -> Reply {
    let row = match change {
        RegionChange::Add(add) => add_region(catalog, add, now)?,
        RegionChange::Activate(id) => activate_region(catalog, id, now)?,
    };
    let row = Arc::new(row);
    catalog.regions.insert_mut(row.id, Arc::clone(&row));
    Ok(CommandOutcome::RegionChanged(row))
}

impl AddRegion {
    /// Checks the command against `catalog` without applying it.
    ///
    /// # Errors
    /// The error with which the catalog would reject the command.
    pub fn check(&self, catalog: &Catalog) -> Result<(), CatalogError> {
        add_region(catalog, self.clone(), Timestamp(0)).map(drop)
    }
}

impl RegionRow {
    /// Returns the time from which the region mirrors other regions' events, or `None` if it mirrors all. System tenant
    /// events are always mirrored. The time is never after the region was added, because others count on the region to
    /// store every later event.
    pub fn history_start(&self) -> Option<Timestamp> {
        self.copy_history_from.zip(self.added_at).map(|(from, added_at)| from.min(added_at))
    }
}

fn add_region(catalog: &Catalog, mut add: AddRegion, now: Timestamp) -> Result<RegionRow, CatalogError> {
    add.founders.sort_unstable();
    check_region_settings(&add)?;
    let id = match catalog.region_by_name(&add.name) {
        Some(existing) if existing.is_removed() => return Err(region_exists_error(catalog, existing, &add)),
        Some(existing) if was_region_added_by_command(existing, &add) => {
            return Ok(RegionRow::clone(existing));
        }
        Some(existing)
            if add.replaces_incomplete_region && can_replace_incomplete_region(catalog, existing, &add) =>
        {
            existing.id
        }
        Some(existing) => return Err(region_exists_error(catalog, existing, &add)),
        None => {
            let last_id = catalog.regions_and_witnesses().map(|region| region.id.0).max().unwrap_or(0);
            RegionId(last_id.checked_add(1).ok_or_else(|| {
                malformed_error(format!("cannot add region {}: all region ids are used", add.name))
            })?)
        }
    };
    for &founder in &add.founders {
        check_node_id(catalog, id, founder)?;
    }
    Ok(RegionRow {
        state: if add.is_witness { RegionState::Witness } else { RegionState::Joining },
        added_at: Some(now),
        copy_history_from: add.copy_history_from,
        founders: add.founders,
        ..RegionRow::at_first_incarnation(id, add.name, add.shard_count)
    })
}

fn check_region_settings(add: &AddRegion) -> Result<(), CatalogError> {
    let problem = if !(1..=SHARDS).contains(&add.shard_count) {
        format!("it must have 1 to {SHARDS} shards, not {}", add.shard_count)
    } else if add.founders.is_empty() {
        "it needs at least one founder; list the ids of its first nodes".to_owned()
    } else if add.is_witness && add.founders.len() > 1 {
        "a witness has exactly one node".to_owned()
    } else if add.is_witness && add.copy_history_from.is_some() {
        "a witness stores no events, so its history cannot be limited".to_owned()
    } else if let Some(node) = add.founders.iter().find(|node| !(1..=NODE_IDS).contains(&node.0)) {
        format!("invalid node id {node}: expected 1 to {NODE_IDS}")
    } else if let Some(pair) = add.founders.windows(2).find(|pair| pair[0] == pair[1]) {
        format!("node {} is listed twice", pair[0])
    } else {
        return Ok(());
    };
    Err(malformed_error(format!("cannot add region {}: {problem}", add.name)))
}

/// Whether `add` repeats the command that added `region`. A restore changes a region's founders, so they are compared
/// only in the first incarnation.
fn was_region_added_by_command(region: &RegionRow, add: &AddRegion) -> bool {
    let is_same_kind = match region.state {
        RegionState::Joining | RegionState::Active => !add.is_witness,
        RegionState::Witness => add.is_witness,
        RegionState::Draining | RegionState::Removed => false,
    };
    is_same_kind
        && region.added_at.is_some()
        && (region.shard_count, region.copy_history_from) == (add.shard_count, add.copy_history_from)
        && (region.incarnation.0 > 1 || region.founders == add.founders)
}

/// Whether `add` may replace the settings of `region`. A region cannot start until all its founders are registered. The
/// shard count is fixed, because the other regions have already created mirrors of the shards.
fn can_replace_incomplete_region(catalog: &Catalog, region: &RegionRow, add: &AddRegion) -> bool {
    let expected_state = if add.is_witness { RegionState::Witness } else { RegionState::Joining };
    region.state == expected_state
        && region.shard_count == add.shard_count
        && region.founders.iter().any(|node| catalog.node(*node).is_none() && !catalog.is_node_removed(*node))
}

fn region_exists_error(catalog: &Catalog, region: &RegionRow, add: &AddRegion) -> CatalogError {
    let name = &region.name;
    let message = match region.state {
        _ if region.is_removed() => {
            format!("region {name} was removed, and a region's name cannot be reused; choose another name")
        }
        RegionState::Draining => format!("region {name} exists and is being removed; choose another name"),
        _ if region.added_at.is_none() => format!("region {name} already exists; choose another name"),
        state => format!(
            "region {name} already exists with different settings ({state}; founders: {}; shards: {}; \
             history: {}); {}",
            listed(&region.founders),
            region.shard_count,
            if region.copy_history_from.is_some() { "limited by --from" } else { "all" },
            if can_replace_incomplete_region(catalog, region, add) {
                "it has not started yet, so you can change them with --replace"
            } else {
                "choose another name"
            }
        ),
    };
    catalog_error(Code::RegionExists, message)
}

/// Checks that a node of `region` can have this id. The ids of another region's founders are reserved.
pub(super) fn check_node_id(catalog: &Catalog, region: RegionId, id: NodeId) -> Result<(), CatalogError> {
    if catalog.is_node_removed(id) {
        let message = format!("node {id} was permanently removed; give the new node an unused id");
        return Err(catalog_error(Code::NodeRemoved, message));
    }
    let has_node = |other: &RegionRow| match catalog.node(id) {
        Some(node) => node.region == other.id,
        None => !other.is_removed() && other.founders.contains(&id),
    };
    match catalog.regions_and_witnesses().find(|other| other.id != region && has_node(other)) {
        Some(other) => Err(catalog_error(
            Code::NodeChanged,
            format!("node id {id} belongs to region {}; give the new node an unused id", other.name),
        )),
        None => Ok(()),
    }
}

fn activate_region(catalog: &Catalog, id: RegionId, now: Timestamp) -> Result<RegionRow, CatalogError> {
    let region = catalog
        .region(id)
        .ok_or_else(|| catalog_error(Code::RegionNotFound, format!("region {id} does not exist")))?;
    let mut region = RegionRow::clone(region);
    if region.state == RegionState::Joining {
        (region.state, region.activated_at) = (RegionState::Active, Some(now));
    }
    Ok(region)
}

#[cfg(test)]
#[path = "regions_tests.rs"]
mod tests;
