//! Builds the API's `Region` and `Node` messages from the catalog and this node's liveness data.

use meridian_metadata::catalog::{Catalog, NodeRow, RegionRow};
use meridian_region::NodeLiveness;
use meridian_wire::v1;
use tokio::time::Instant;

use crate::admin::Admin;

impl Admin {
    pub(crate) fn regions_to_wire(&self) -> Vec<v1::Region> {
        self.catalog().state().event_storing_regions().map(|row| region_to_wire(row)).collect()
    }

    pub(crate) fn removed_regions_to_wire(&self) -> Vec<v1::Region> {
        self.catalog()
            .state()
            .regions()
            .filter(|row| row.is_removed())
            .map(|row| region_to_wire(row))
            .collect()
    }

    pub(crate) fn nodes_to_wire(&self) -> Vec<v1::Node> {
        let state = self.catalog().state();
        state.nodes().map(|row| self.node_to_wire(&state, row)).collect()
    }

    pub(crate) fn witnesses_to_wire(&self) -> Vec<v1::Node> {
        let state = self.catalog().state();
        state.witness_nodes().map(|row| self.node_to_wire(&state, row)).collect()
    }

    fn node_to_wire(&self, state: &Catalog, row: &NodeRow) -> v1::Node {
        let region = state.region(row.region).map(|region| region.name.to_string()).unwrap_or_default();
        let presence = self.node_liveness(row);
        let mut unreachable_addresses = self.unreachable_addresses().for_node(row.id, Instant::now());
        // Ignore addresses that the node no longer advertises.
        unreachable_addresses
            .retain(|entry| [&row.peer_address, &row.client_address].contains(&&entry.address));
        v1::Node {
            id: row.id.0,
            region,
            endpoint: row.client_address.clone(),
            disk_uuid: row.disk.to_string(),
            draining: self.is_draining_node(row.id),
            joined: self.is_joined_node(row),
            joining: presence == Some(NodeLiveness::Joining),
            live: presence.and_then(|presence| match presence {
                NodeLiveness::Live => Some(true),
                NodeLiveness::Dead | NodeLiveness::NeverConnected => Some(false),
                NodeLiveness::Joining | NodeLiveness::Unknown => None,
            }),
            unreached: unreachable_addresses,
            replaces: row.replaced_node.map_or(0, |node| node.0),
            zone: state.zones().of(row.id).map(ToString::to_string).unwrap_or_default(),
            cut_off: row.id == self.local_node().node && self.catalog().leader().is_none(),
        }
    }
}

pub(super) fn region_to_wire(row: &RegionRow) -> v1::Region {
    v1::Region {
        id: u32::from(row.id.0),
        name: row.name.to_string(),
        incarnation: u32::from(row.incarnation.0),
        shards: u32::from(row.shard_count),
        state: v1::RegionState::from(row.state).into(),
        added_at_ms: row.added_at.map_or(0, |time| time.0),
        history_from_ms: row.copy_history_from.map_or(0, |time| time.0),
        founders: row.founders.iter().map(|node| node.0).collect(),
    }
}
