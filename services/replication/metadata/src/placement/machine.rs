//! Implements [`StateMachine`] for placement, with commands and replies encoded as protobuf.

use bytes::Bytes;
use meridian_types::{ClusterUuid, DiskUuid, NodeId};
use meridian_wire::v1;
use prost::Message as _;

use super::command::{Command, PlacementChange};
use super::convert::{reply_from_wire, reply_to_wire};
use super::reply::Reply;
use super::state::Placement;
use crate::machine::{StateMachine, UnsupportedDataError};

impl Command {
    /// Encodes the command for the Raft log.
    pub fn to_bytes(&self) -> Bytes {
        v1::PlacementCommand::from(self).encode_to_vec().into()
    }
}

/// Decodes a reply of [`StateMachine::apply`].
///
/// # Errors
/// [`UnsupportedDataError`] if the bytes are not a reply.
pub fn reply_from_bytes(bytes: &[u8]) -> Result<Reply, UnsupportedDataError> {
    let wire_reply = v1::PlacementReply::decode(bytes)
        .map_err(|e| UnsupportedDataError(format!("cannot decode the placement leader's reply: {e}")))?;
    Ok(reply_from_wire(wire_reply))
}

fn decode_command(command: &[u8]) -> Result<v1::PlacementCommand, UnsupportedDataError> {
    let command = v1::PlacementCommand::decode(command).map_err(|e| {
        UnsupportedDataError(format!("cannot decode a placement command: {e}; upgrade this node"))
    })?;
    if command.changes.iter().any(|change| change.change.is_none()) {
        // A change from a newer build decodes as `None`. Skipping it would make the replicas diverge.
        return Err(UnsupportedDataError("unknown placement change; upgrade this node".into()));
    }
    Ok(command)
}

impl StateMachine for Placement {
    const RAFT_GROUP_NAME: &'static str = "placement";

    fn check_supported(command: &[u8]) -> Result<(), UnsupportedDataError> {
        decode_command(command).map(|_| ())
    }

    fn apply(&mut self, command: &[u8]) -> Result<Bytes, UnsupportedDataError> {
        let reply: Reply = decode_command(command)?
            .changes
            .into_iter()
            .map(|change| PlacementChange::try_from(change).and_then(|change| self.apply_change(change)))
            .collect();
        Ok(reply_to_wire(&reply).encode_to_vec().into())
    }

    fn snapshot(&self) -> Bytes {
        self.to_bytes()
    }

    fn restore(snapshot: &[u8]) -> Result<Self, UnsupportedDataError> {
        Self::from_bytes(snapshot)
    }

    fn cluster(&self) -> Option<ClusterUuid> {
        Placement::cluster(self)
    }

    fn disk_of(&self, node: NodeId) -> Option<DiskUuid> {
        self.node(node).map(|row| row.disk)
    }

    fn is_node_removed(&self, node: NodeId) -> bool {
        Placement::is_node_removed(self, node)
    }
}
