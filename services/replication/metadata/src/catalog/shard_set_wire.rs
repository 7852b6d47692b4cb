//! The commands that change shard sets, and the protobuf form of the commands and the sets.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use meridian_types::{NodeId, Priority, RegionId, RegionName, ShardNo, StreamId, StreamName, TenantId};
use meridian_wire::v1;
use meridian_wire::v1::catalog_shard_set_change::Change as WireChange;
use meridian_wire::v1::stream_region::State;

use super::domains::{log_ends_from_wire, log_ends_to_wire};
use super::error::{CatalogError, malformed_error};
use super::fields::{field_to_u16, invalid_name_error, shard_range_from_wire, shard_range_to_wire};
use super::rows::StreamSettings;
use super::shard_set_rows::{ShardSetMembership, ShardSetOwner, ShardSetRow, ShardSets};
use super::tenant_move_rows::{TenantMove, TenantMoves};

/// A change to shard sets. A stream's own regions and priority are not changed here, but by a stream update.
#[derive(Clone, Debug, PartialEq)]
pub enum ShardSetChange {
    /// Sets the regions that may store a tenant's data. No regions means all.
    RestrictTenant { tenant: TenantId, regions: BTreeSet<RegionName> },
    /// Continues the move that precedes the first restriction of a tenant that has streams.
    AdvanceTenantMove(v1::CatalogAdvanceTenantMove),
    /// Locks or unlocks a restricted tenant's regions.
    SetRegionLock { tenant: TenantId, locked: bool },
    /// Increases the number of shards over which new streams are spread.
    SetDefaultShardCount(u16),
    /// Creates a stream in the tenant of `source`, with the regions and priority of `source`.
    CreateDeadLetterStream { source: StreamId, name: StreamName, settings: StreamSettings },
    /// Records that the active regions have a draining region's events. Ignored unless the set is at `expected_version`.
    FinishDraining { set: ShardNo, region: RegionId, expected_version: u64 },
    /// Records that a node's disk no longer holds any data of these sets.
    ConfirmErased { node: NodeId, sets: Vec<ShardNo> },
    /// Records that a node cannot erase these sets, because a volume file is corrupt.
    ReportCorruptVolume { node: NodeId, sets: Vec<ShardNo> },
}

impl From<&ShardSetChange> for v1::CatalogShardSetChange {
    fn from(change: &ShardSetChange) -> Self {
        let change = match change {
            ShardSetChange::RestrictTenant { tenant, regions } => {
                let regions = regions.iter().map(ToString::to_string).collect();
                WireChange::RestrictTenant(v1::CatalogRestrictTenant { tenant_id: tenant.0, regions })
            }
            ShardSetChange::AdvanceTenantMove(command) => WireChange::AdvanceTenantMove(command.clone()),
            &ShardSetChange::SetRegionLock { tenant, locked } => {
                WireChange::SetRegionLock(v1::CatalogSetRegionLock { tenant_id: tenant.0, locked })
            }
            ShardSetChange::SetDefaultShardCount(count) => WireChange::SetDefaultShardCount((*count).into()),
            ShardSetChange::CreateDeadLetterStream { source, name, settings } => {
                WireChange::CreateDeadLetterStream(v1::CatalogCreateDeadLetterStream {
                    source_stream_id: source.0,
                    name: name.to_string(),
                    settings: Some(settings.into()),
                })
            }
            &ShardSetChange::FinishDraining { set, region, expected_version: version } => {
                WireChange::FinishDraining(v1::CatalogFinishDraining {
                    set: set.0.into(),
                    region: region.0.into(),
                    version,
                })
            }
            ShardSetChange::ConfirmErased { node, sets } => {
                let sets = sets.iter().map(|set| set.0.into()).collect();
                WireChange::ConfirmErased(v1::CatalogConfirmErased { node: node.0, sets })
            }
            ShardSetChange::ReportCorruptVolume { node, sets } => {
                let sets = sets.iter().map(|set| set.0.into()).collect();
                WireChange::ReportCorrupt(v1::CatalogConfirmErased { node: node.0, sets })
            }
        };
        Self { change: Some(change) }
    }
}

impl TryFrom<v1::CatalogShardSetChange> for ShardSetChange {
    type Error = CatalogError;

    fn try_from(wire: v1::CatalogShardSetChange) -> Result<Self, CatalogError> {
        let set_id = |set| field_to_u16("shard set", set).map(ShardNo);
        Ok(
            match wire
                .change
                .ok_or_else(|| malformed_error("the command contains no change to shard sets"))?
            {
                WireChange::RestrictTenant(restrict) => Self::RestrictTenant {
                    tenant: TenantId(restrict.tenant_id),
                    regions: region_names_from_wire(restrict.regions)?,
                },
                WireChange::AdvanceTenantMove(command) => Self::AdvanceTenantMove(command),
                WireChange::SetRegionLock(lock) => {
                    Self::SetRegionLock { tenant: TenantId(lock.tenant_id), locked: lock.locked }
                }
                WireChange::SetDefaultShardCount(count) => {
                    Self::SetDefaultShardCount(field_to_u16("shards", count)?)
                }
                WireChange::CreateDeadLetterStream(create) => Self::CreateDeadLetterStream {
                    source: StreamId(create.source_stream_id),
                    name: StreamName::new(create.name).map_err(|error| invalid_name_error(&error))?,
                    settings: create.settings.unwrap_or_default().try_into()?,
                },
                WireChange::FinishDraining(finish) => Self::FinishDraining {
                    set: set_id(finish.set)?,
                    region: RegionId(field_to_u16("region", finish.region)?),
                    expected_version: finish.version,
                },
                WireChange::ReportCorrupt(report) => Self::ReportCorruptVolume {
                    node: NodeId(report.node),
                    sets: report.sets.into_iter().map(set_id).collect::<Result<_, _>>()?,
                },
                WireChange::ConfirmErased(confirm) => Self::ConfirmErased {
                    node: NodeId(confirm.node),
                    sets: confirm.sets.into_iter().map(set_id).collect::<Result<_, _>>()?,
                },
            },
        )
    }
}

pub(super) fn region_names_from_wire(names: Vec<String>) -> Result<BTreeSet<RegionName>, CatalogError> {
    names.into_iter().map(|name| RegionName::new(name).map_err(|error| invalid_name_error(&error))).collect()
}

/// Leaves the default priority unspecified, so that streams without a priority are encoded as they always were.
pub(super) fn priority_to_wire(priority: Priority) -> i32 {
    i32::from(match priority {
        Priority::Low => v1::StreamPriority::Low,
        Priority::Normal => v1::StreamPriority::Unspecified,
        Priority::High => v1::StreamPriority::High,
    })
}

pub(super) fn priority_from_wire(priority: i32) -> Result<Priority, CatalogError> {
    match v1::StreamPriority::try_from(priority) {
        Ok(v1::StreamPriority::Low) => Ok(Priority::Low),
        Ok(v1::StreamPriority::Unspecified | v1::StreamPriority::Normal) => Ok(Priority::Normal),
        Ok(v1::StreamPriority::High) => Ok(Priority::High),
        Err(_) => Err(malformed_error(format!(
            "invalid value {priority} for priority: expected LOW, NORMAL or HIGH"
        ))),
    }
}

impl From<ShardSetMembership> for State {
    fn from(membership: ShardSetMembership) -> Self {
        match membership {
            ShardSetMembership::Active => Self::Active,
            ShardSetMembership::Draining => Self::Draining,
            ShardSetMembership::Erasing => Self::Erasing,
            ShardSetMembership::Erased => Self::Erased,
        }
    }
}

fn region_membership_from_wire(
    (region, state): (u32, i32),
) -> Result<(RegionId, ShardSetMembership), CatalogError> {
    let membership = match State::try_from(state) {
        Ok(State::Active) => ShardSetMembership::Active,
        Ok(State::Draining) => ShardSetMembership::Draining,
        Ok(State::Erasing) => ShardSetMembership::Erasing,
        Ok(State::Erased) => ShardSetMembership::Erased,
        _ => {
            return Err(malformed_error(format!(
                "region {region} has the unknown state {state} in a shard set"
            )));
        }
    };
    Ok((RegionId(field_to_u16("region", region)?), membership))
}

fn shard_set_to_wire(set: &ShardSetRow) -> v1::CatalogShardSet {
    let members = set.regions.iter().flatten();
    let mut wire = v1::CatalogShardSet {
        shards: Some(shard_range_to_wire(set.shards)),
        regions: members.map(|(id, state)| (u32::from(id.0), i32::from(State::from(*state)))).collect(),
        priority: priority_to_wire(set.priority),
        version: set.version,
        erased_nodes: set.nodes_done_erasing.iter().map(|node| node.0).collect(),
        corrupt_nodes: set.nodes_with_corrupt_volume.iter().map(|node| node.0).collect(),
        ..Default::default()
    };
    match &set.owner {
        ShardSetOwner::Streams(ids) => wire.stream_ids = ids.iter().map(|id| id.0).collect(),
        ShardSetOwner::Tenant(tenant) => wire.tenant_id = Some(tenant.0),
        ShardSetOwner::Shared { min_stream_id } => wire.shared_from_stream_id = Some(min_stream_id.0),
        ShardSetOwner::Pool => wire.is_pool = true,
        ShardSetOwner::TenantPool(tenant) => (wire.tenant_id, wire.is_pool) = (Some(tenant.0), true),
        ShardSetOwner::Retired => {}
    }
    wire
}

fn shard_set_from_wire(wire: v1::CatalogShardSet) -> Result<ShardSetRow, CatalogError> {
    let owner = match (wire.tenant_id, wire.shared_from_stream_id) {
        (Some(tenant), _) if wire.is_pool => ShardSetOwner::TenantPool(TenantId(tenant)),
        (Some(tenant), _) => ShardSetOwner::Tenant(TenantId(tenant)),
        (_, Some(from)) => ShardSetOwner::Shared { min_stream_id: StreamId(from) },
        _ if wire.is_pool => ShardSetOwner::Pool,
        _ if wire.stream_ids.is_empty() => ShardSetOwner::Retired,
        _ => ShardSetOwner::Streams(wire.stream_ids.into_iter().map(StreamId).collect()),
    };
    let members = Some(wire.regions).filter(|members| !members.is_empty());
    Ok(ShardSetRow {
        shards: shard_range_from_wire(wire.shards.unwrap_or_default())?,
        regions: members
            .map(|members| members.into_iter().map(region_membership_from_wire).collect())
            .transpose()?,
        priority: priority_from_wire(wire.priority)?,
        owner,
        version: wire.version,
        nodes_with_corrupt_volume: wire.corrupt_nodes.into_iter().map(NodeId).collect(),
        nodes_done_erasing: wire.erased_nodes.into_iter().map(NodeId).collect(),
    })
}

/// Encodes the shard sets for a snapshot. Returns `None` if the cluster has never had one.
pub(super) fn shard_sets_to_wire(sets: &ShardSets) -> Option<v1::CatalogShardSets> {
    (sets.allocated_shard_count > 0).then(|| v1::CatalogShardSets {
        sets: sets.rows.values().map(|set| shard_set_to_wire(set)).collect(),
        allocated_shards: sets.allocated_shard_count.into(),
        tenant_moves: sets.tenant_moves.to_wire(),
        default_shards: sets.default_shards.map(shard_range_to_wire),
    })
}

pub(super) fn shard_sets_from_wire(wire: Option<v1::CatalogShardSets>) -> Result<ShardSets, CatalogError> {
    let wire = wire.unwrap_or_default();
    let entry = |set| shard_set_from_wire(set).map(|set| (set.id(), Arc::new(set)));
    Ok(ShardSets {
        rows: wire.sets.into_iter().map(entry).collect::<Result<_, _>>()?,
        allocated_shard_count: field_to_u16("allocated shards", wire.allocated_shards)?,
        tenant_moves: Arc::new(TenantMoves::from_wire(wire.tenant_moves.unwrap_or_default())?),
        default_shards: wire.default_shards.map(shard_range_from_wire).transpose()?,
    })
}

impl TenantMoves {
    fn to_wire(&self) -> Option<v1::CatalogTenantMoves> {
        let pending = self.pending.values().map(|row| v1::CatalogTenantMove {
            tenant_id: row.tenant.0,
            regions: row.regions.iter().map(ToString::to_string).collect(),
            target: Some(shard_range_to_wire(row.target)),
            phase: row.phase.into(),
            step: row.step,
            confirmed_nodes: row.confirmed_nodes.iter().map(|node| node.0).collect(),
            abandoned_copies: row.abandoned_copies,
            blocked_by: row.blocked_by.clone(),
            logs: Some(row.logs.clone()),
            source: row.source.map(shard_range_to_wire),
            copy_ends: log_ends_to_wire(&row.copy_ends),
        });
        (*self != Self::default()).then(|| v1::CatalogTenantMoves {
            pending: pending.collect(),
            moved: self.moved.clone(),
            joining_regions: self.joining_regions.clone(),
            last_step: self.last_step,
        })
    }

    fn from_wire(wire: v1::CatalogTenantMoves) -> Result<Self, CatalogError> {
        let mut pending = BTreeMap::new();
        for row in wire.pending {
            let row = TenantMove {
                tenant: TenantId(row.tenant_id),
                phase: row.phase(),
                regions: region_names_from_wire(row.regions)?,
                target: shard_range_from_wire(row.target.unwrap_or_default())?,
                step: row.step,
                confirmed_nodes: row.confirmed_nodes.into_iter().map(NodeId).collect(),
                abandoned_copies: row.abandoned_copies,
                blocked_by: row.blocked_by,
                logs: row.logs.unwrap_or_default(),
                source: row.source.map(shard_range_from_wire).transpose()?,
                copy_ends: log_ends_from_wire(&row.copy_ends)?,
            };
            pending.insert(row.tenant, row);
        }
        Ok(Self {
            pending,
            moved: wire.moved,
            joining_regions: wire.joining_regions,
            last_step: wire.last_step,
        })
    }
}
