//! Encodes and decodes placement snapshots, each a single protobuf message.

use bytes::Bytes;
use meridian_types::{ClusterUuid, DiskUuid, NodeId, RegionId};
use meridian_wire::v1;
use prost::Message as _;

use super::convert::{narrow_int_field, parse_uuid, shard_from_wire_ref};
use super::convert_rows::{node_from_wire, node_to_wire, shard_from_wire, shard_to_wire};
use super::reply::PlacementError;
use super::rows::{RegionInfo, SkippedTransaction};
use super::state::Placement;
use crate::machine::UnsupportedDataError;
use crate::zones::Zones;

/// Version of the [`v1::PlacementState`] layout. Adding a field keeps the version; changing a field's meaning
/// increments it.
const SNAPSHOT_LAYOUT_VERSION: u32 = 1;

impl Placement {
    /// Encodes the placement. Equal states produce equal bytes, because lists are sorted by key.
    pub fn to_bytes(&self) -> Bytes {
        let wire_state = v1::PlacementState {
            version: SNAPSHOT_LAYOUT_VERSION,
            cluster_uuid: self.cluster().map_or_else(String::new, |cluster| cluster.to_string()),
            region: self.region_info.map_or(0, |info| u32::from(info.region.0)),
            replication: self.region_info.map_or(0, |info| u32::from(info.replication_factor)),
            nodes: self.nodes().map(|(id, row)| node_to_wire(id, row)).collect(),
            removed_nodes: self.removed_nodes.iter().map(|node| node.0).collect(),
            removed_disks: self.removed_disks.iter().map(ToString::to_string).collect(),
            shards: self.shards().map(|(id, row)| shard_to_wire(id, row)).collect(),
            skips: self.skipped_transactions().map(Into::into).collect(),
            zones: self.zones.to_wire(),
            has_skipped: self.has_ever_skipped_transactions,
            balancing_paused: self.is_balancing_paused,
            pinned_shards: self.pinned_shards.iter().map(|shard| (*shard).into()).collect(),
        };
        wire_state.encode_to_vec().into()
    }

    /// The inverse of [`Placement::to_bytes`].
    ///
    /// # Errors
    /// [`UnsupportedDataError`] if the bytes are damaged or have a newer layout.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, UnsupportedDataError> {
        let damaged_error = |reason: &str| {
            UnsupportedDataError(format!(
                "the placement snapshot is damaged or was written by a newer release: {reason}"
            ))
        };
        let wire_state = v1::PlacementState::decode(bytes).map_err(|e| damaged_error(&e.to_string()))?;
        if wire_state.version != SNAPSHOT_LAYOUT_VERSION {
            return Err(UnsupportedDataError(format!(
                "the placement snapshot has layout {}, but this release supports layout {SNAPSHOT_LAYOUT_VERSION}; run \
                 the newer release",
                wire_state.version
            )));
        }
        let to_unsupported_error = |error: PlacementError| damaged_error(&error.message);
        let region_info = if wire_state.cluster_uuid.is_empty() {
            None
        } else {
            Some(RegionInfo {
                cluster: ClusterUuid(
                    parse_uuid("cluster uuid", &wire_state.cluster_uuid).map_err(to_unsupported_error)?,
                ),
                region: RegionId(
                    narrow_int_field("region", wire_state.region).map_err(to_unsupported_error)?,
                ),
                replication_factor: narrow_int_field("replication", wire_state.replication)
                    .map_err(to_unsupported_error)?,
            })
        };
        Ok(Self {
            region_info,
            nodes: wire_state
                .nodes
                .into_iter()
                .map(node_from_wire)
                .collect::<Result<_, _>>()
                .map_err(to_unsupported_error)?,
            zones: Zones::from_wire(&wire_state.zones).map_err(|e| damaged_error(&e.to_string()))?,
            removed_nodes: wire_state.removed_nodes.into_iter().map(NodeId).collect(),
            removed_disks: wire_state
                .removed_disks
                .iter()
                .map(|disk| parse_uuid("disk uuid", disk).map(DiskUuid))
                .collect::<Result<_, _>>()
                .map_err(to_unsupported_error)?,
            shards: wire_state
                .shards
                .into_iter()
                .map(shard_from_wire)
                .collect::<Result<_, _>>()
                .map_err(to_unsupported_error)?,
            is_balancing_paused: wire_state.balancing_paused,
            pinned_shards: wire_state
                .pinned_shards
                .into_iter()
                .map(|shard| shard_from_wire_ref(Some(shard)))
                .collect::<Result<_, _>>()
                .map_err(to_unsupported_error)?,
            has_ever_skipped_transactions: wire_state.has_skipped || !wire_state.skips.is_empty(),
            skipped_transactions: wire_state
                .skips
                .into_iter()
                .map(|wire| {
                    SkippedTransaction::try_from(wire).map(|skip| ((skip.lane, skip.first_offset), skip))
                })
                .collect::<Result<_, _>>()
                .map_err(to_unsupported_error)?,
        })
    }
}
