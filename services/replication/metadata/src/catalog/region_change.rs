//! The commands that add and remove regions, and their protobuf form.

use meridian_types::{NodeId, RegionId, RegionName, Timestamp};
use meridian_wire::v1;
use meridian_wire::v1::catalog_change_region::Change as WireChange;

use super::error::{CatalogError, malformed_error};
use super::fields::{field_to_u16, invalid_name_error};

/// A change to the cluster's set of regions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RegionChange {
    /// Adds a region, or returns the existing one if it was added with the same settings.
    Add(AddRegion),
    /// Makes a joining region active. Has no effect on a region in another state.
    Activate(RegionId),
}

/// The command that adds a region. The catalog assigns the region's id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddRegion {
    pub name: RegionName,
    pub shard_count: u16,
    /// The nodes that will bootstrap the region's placement group. They are registered afterwards.
    pub founders: Vec<NodeId>,
    /// The region copies only the events that were received from this time on. `None` copies all events.
    pub copy_history_from: Option<Timestamp>,
    /// Whether the region is a witness.
    pub is_witness: bool,
    /// Whether to replace the settings of an earlier command whose founders are not all registered yet.
    pub replaces_incomplete_region: bool,
}

impl From<&RegionChange> for v1::CatalogChangeRegion {
    fn from(change: &RegionChange) -> Self {
        let change = match change {
            RegionChange::Add(add) => WireChange::Add(v1::CatalogAddRegion {
                name: add.name.to_string(),
                shards: add.shard_count.into(),
                founders: add.founders.iter().map(|node| node.0).collect(),
                history_from_ms: add.copy_history_from.map(|time| time.0),
                witness: add.is_witness,
                replace: add.replaces_incomplete_region,
            }),
            RegionChange::Activate(region) => WireChange::Activate(region.0.into()),
        };
        Self { change: Some(change) }
    }
}

impl TryFrom<v1::CatalogChangeRegion> for RegionChange {
    type Error = CatalogError;

    fn try_from(wire: v1::CatalogChangeRegion) -> Result<Self, CatalogError> {
        Ok(match wire.change.ok_or_else(|| malformed_error("the command contains no change"))? {
            WireChange::Add(add) => Self::Add(AddRegion {
                name: RegionName::new(add.name).map_err(|error| invalid_name_error(&error))?,
                shard_count: field_to_u16("shards", add.shards)?,
                founders: add.founders.into_iter().map(NodeId).collect(),
                copy_history_from: add.history_from_ms.map(Timestamp),
                is_witness: add.witness,
                replaces_incomplete_region: add.replace,
            }),
            WireChange::Activate(region) => Self::Activate(RegionId(field_to_u16("region", region)?)),
        })
    }
}
