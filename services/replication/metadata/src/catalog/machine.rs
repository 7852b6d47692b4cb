//! Implements [`StateMachine`] for the catalog, with commands and replies encoded as protobuf.

use bytes::Bytes;
use meridian_types::{ClusterUuid, DiskUuid, NodeId, Timestamp};
use meridian_wire::v1;
use meridian_wire::v1::catalog_command::Change;
use prost::Message as _;

use super::command::{Command, HomeChange};
use super::convert::{reply_from_wire, reply_to_wire};
use super::reply::Reply;
use super::state::Catalog;
use super::{MAX_BILLING_COMMAND_BYTES, MAX_FEATURE_LEVEL, MAX_SCHEMA_COMMAND_BYTES};
use crate::machine::{MAX_COMMAND_BYTES, StateMachine, UnsupportedDataError};

/// A cut takes about 20 bytes for each partition.
const MAX_MOVE_COMMAND_BYTES: usize = 8 << 20;
/// A list of log ends takes about 20 bytes for each shard and origin.
const MAX_LOG_ENDS_COMMAND_BYTES: usize = 8 << 20;
/// A cursor with the maximum number of lanes takes just over 1 MiB.
const MAX_HORIZON_COMMAND_BYTES: usize = 2 << 20;
/// A commit takes about 70 bytes for each lane that it changes.
const MAX_TIER_COMMAND_BYTES: usize = 8 << 20;

impl Command {
    /// Encodes the command for the Raft log.
    pub fn to_bytes(&self) -> Bytes {
        v1::CatalogCommand::from(self).encode_to_vec().into()
    }
}

/// Decodes a reply of [`StateMachine::apply`].
pub(crate) fn reply_from_bytes(bytes: &[u8]) -> Result<Reply, UnsupportedDataError> {
    let wire_reply = v1::CatalogReply::decode(bytes)
        .map_err(|e| UnsupportedDataError(format!("cannot decode the catalog leader's reply: {e}")))?;
    reply_from_wire(wire_reply).map_err(|error| {
        UnsupportedDataError(format!("this release does not understand the catalog leader's reply: {error}"))
    })
}

fn decode_command(command: &[u8]) -> Result<v1::CatalogCommand, UnsupportedDataError> {
    let command = v1::CatalogCommand::decode(command).map_err(|e| {
        UnsupportedDataError(format!("cannot decode a catalog command: {e}; upgrade this node"))
    })?;
    let is_known_change = match &command.change {
        Some(Change::ChangeAccess(access)) => access.change.is_some(),
        Some(Change::Audit(audit)) => audit.change.is_some(),
        Some(Change::Billing(billing)) => billing.change.is_some(),
        Some(Change::ChangeSchemas(schemas)) => schemas.change.is_some(),
        Some(Change::ChangeTiers(tiers)) => tiers.change.is_some(),
        change => change.is_some(),
    };
    if !is_known_change {
        // A command that only a newer release knows decodes as `None`. Such a command is proposed only if the
        // cluster's feature level allows it, so this node must be upgraded.
        return Err(UnsupportedDataError("unknown catalog command; upgrade this node".into()));
    }
    Ok(command)
}

impl StateMachine for Catalog {
    const RAFT_GROUP_NAME: &'static str = "catalog";

    fn check_supported(command: &[u8]) -> Result<(), UnsupportedDataError> {
        decode_command(command).map(|_| ())
    }

    fn max_command_bytes(command: &[u8]) -> usize {
        match decode_command(command).map(|command| command.change) {
            Ok(Some(Change::Billing(_))) => MAX_BILLING_COMMAND_BYTES,
            Ok(Some(Change::ChangeSchemas(_))) => MAX_SCHEMA_COMMAND_BYTES,
            Ok(Some(Change::AdvanceHorizons(_))) => MAX_HORIZON_COMMAND_BYTES,
            Ok(Some(Change::ChangeTiers(_))) => MAX_TIER_COMMAND_BYTES,
            Ok(Some(
                Change::MoveStream(_)
                | Change::BeginRegionRestore(_)
                | Change::RestoreRegion(_)
                | Change::RemoveRegion(_),
            )) => MAX_LOG_ENDS_COMMAND_BYTES,
            Ok(Some(Change::ChangeHomes(v1::CatalogHomeChange {
                change:
                    Some(
                        HomeChange::MoveTogether(_)
                        | HomeChange::CoupleStreams(_)
                        | HomeChange::Domain(_)
                        | HomeChange::EndConversion(_)
                        | HomeChange::ResetOrder(_),
                    ),
            }))) => MAX_MOVE_COMMAND_BYTES,
            _ => MAX_COMMAND_BYTES,
        }
    }

    fn apply(&mut self, command: &[u8]) -> Result<Bytes, UnsupportedDataError> {
        let reply = match Command::try_from(decode_command(command)?) {
            Ok(command) => Catalog::apply(self, command),
            Err(error) => Err(error),
        };
        if self.feature_level > MAX_FEATURE_LEVEL {
            return Err(UnsupportedDataError(format!(
                "the cluster is at feature level {}, but this release supports only level \
                 {MAX_FEATURE_LEVEL}; upgrade this node",
                self.feature_level
            )));
        }
        Ok(reply_to_wire(&reply).encode_to_vec().into())
    }

    fn snapshot(&self) -> Bytes {
        self.to_bytes()
    }

    fn restore(snapshot: &[u8]) -> Result<Self, UnsupportedDataError> {
        let catalog = Self::from_bytes(snapshot)?;
        if catalog.feature_level > MAX_FEATURE_LEVEL {
            return Err(UnsupportedDataError(format!(
                "the cluster is at feature level {}, but this release supports only level \
                 {MAX_FEATURE_LEVEL}; upgrade this node",
                catalog.feature_level
            )));
        }
        Ok(catalog)
    }

    fn cluster(&self) -> Option<ClusterUuid> {
        Catalog::cluster(self)
    }

    fn bootstrapped_at(&self) -> Option<Timestamp> {
        Catalog::bootstrapped_at(self)
    }

    fn disk_of(&self, node: NodeId) -> Option<DiskUuid> {
        self.node(node).map(|row| row.disk).or_else(|| self.removed_nodes.get(&node).copied())
    }

    fn is_node_removed(&self, node: NodeId) -> bool {
        Catalog::is_node_removed(self, node)
    }
}
