//! Converts placement rows to and from their protobuf form in snapshots.

use meridian_types::{Boot, DiskUuid, LeaderEpoch, NodeId, SetVersion, ShardId};
use meridian_wire::v1;
use meridian_wire::v1::placement_node::State as WireState;

use super::convert::{nodes_from_wire, nodes_to_wire, parse_uuid, shard_from_wire_ref};
use super::reply::{PlacementError, malformed_error};
use super::rows::{ElectedLeader, NodeRow, NodeState, ReplicaMove, ShardRow};

pub(super) fn node_to_wire(id: NodeId, row: &NodeRow) -> v1::PlacementNode {
    let state = match row.state {
        NodeState::Active => WireState::Active,
        NodeState::Draining => WireState::Draining,
    };
    v1::PlacementNode {
        id: id.0,
        disk_uuid: row.disk.to_string(),
        peer_address: row.peer_address.clone(),
        client_address: row.client_address.clone(),
        state: state.into(),
        boot: row.last_boot.0,
    }
}

pub(super) fn node_from_wire(wire: v1::PlacementNode) -> Result<(NodeId, NodeRow), PlacementError> {
    let state = match WireState::try_from(wire.state) {
        Ok(WireState::Active) => NodeState::Active,
        Ok(WireState::Draining) => NodeState::Draining,
        Ok(WireState::Unspecified) | Err(_) => {
            return Err(malformed_error(format!(
                "node {} is in state {}, which this release does not support",
                wire.id, wire.state
            )));
        }
    };
    let row = NodeRow {
        disk: DiskUuid(parse_uuid("disk uuid", &wire.disk_uuid)?),
        peer_address: wire.peer_address,
        client_address: wire.client_address,
        last_boot: Boot(wire.boot),
        state,
    };
    Ok((NodeId(wire.id), row))
}

pub(super) fn shard_to_wire(id: ShardId, row: &ShardRow) -> v1::PlacementShard {
    v1::PlacementShard {
        shard: Some(id.into()),
        version: row.replica_set_version.0,
        members: nodes_to_wire(&row.members),
        learner: row.learner.map(|node| node.0),
        previous: row.previous_members.as_deref().map(nodes_to_wire).unwrap_or_default(),
        changed_in: row.replica_set_change_epoch.0,
        restorer: row.restorer.map(|node| node.0),
        begun: row.latest_epoch.0,
        elected: row.last_elected_leader.map(|elected| v1::PlacementElected {
            epoch: elected.epoch.0,
            node: elected.node.0,
            boot: elected.boot_number.0,
        }),
        moving: row.pending_move.map(|requested_move| v1::PlacementMoving {
            from: requested_move.from_node.0,
            to: requested_move.to_node.0,
        }),
    }
}

pub(super) fn shard_from_wire(wire: v1::PlacementShard) -> Result<(ShardId, ShardRow), PlacementError> {
    let id = shard_from_wire_ref(wire.shard)?;
    let decode_replica_set = |wire: Vec<u32>| {
        let replica_set = nodes_from_wire(wire);
        if replica_set.is_sorted_by(|a, b| a < b) {
            Ok(replica_set)
        } else {
            Err(malformed_error(format!(
                "the placement record of shard {id} is invalid: its replica node ids are repeated or out of order"
            )))
        }
    };
    let members = decode_replica_set(wire.members)?;
    let previous_members = decode_replica_set(wire.previous)?;
    if members.is_empty() {
        return Err(malformed_error(format!("shard {id} has no members")));
    }
    let row = ShardRow {
        replica_set_version: SetVersion(wire.version),
        members,
        learner: wire.learner.map(NodeId),
        previous_members: (!previous_members.is_empty()).then_some(previous_members),
        replica_set_change_epoch: LeaderEpoch(wire.changed_in),
        restorer: wire.restorer.map(NodeId),
        latest_epoch: LeaderEpoch(wire.begun),
        last_elected_leader: wire.elected.map(|elected| ElectedLeader {
            epoch: LeaderEpoch(elected.epoch),
            node: NodeId(elected.node),
            boot_number: Boot(elected.boot),
        }),
        pending_move: wire.moving.map(|requested_move| ReplicaMove {
            from_node: NodeId(requested_move.from),
            to_node: NodeId(requested_move.to),
        }),
    };
    Ok((id, row))
}
