//! Converts placement commands and replies to and from protobuf.

use meridian_types::{Boot, ClusterUuid, DiskUuid, LeaderEpoch, NodeId, RegionId, SetVersion, ShardId};
use meridian_wire::v1;
use meridian_wire::v1::placement_change::Change as Wire;
use uuid::Uuid;

use super::command::{BootstrapPlacement, Command, JoinRequest, PlacementChange};
use super::reply::{PlacementError, PlacementErrorCode, Reply, malformed_error};

pub(super) fn parse_uuid(field: &str, text: &str) -> Result<Uuid, PlacementError> {
    match Uuid::parse_str(text) {
        Ok(uuid) if !uuid.is_nil() => Ok(uuid),
        _ => Err(malformed_error(format!("{field} {text:?} is not a valid UUID"))),
    }
}

pub(super) fn narrow_int_field<T: TryFrom<u32>>(field: &str, value: u32) -> Result<T, PlacementError> {
    T::try_from(value).map_err(|_| malformed_error(format!("{field} {value} is out of range")))
}

pub(super) fn shard_from_wire_ref(shard_ref: Option<v1::ShardRef>) -> Result<ShardId, PlacementError> {
    let shard_ref = shard_ref
        .ok_or_else(|| malformed_error("invalid shard placement change: it does not specify a shard"))?;
    ShardId::try_from(&shard_ref).map_err(|error| malformed_error(error.to_string()))
}

pub(super) fn nodes_from_wire(wire: Vec<u32>) -> Vec<NodeId> {
    wire.into_iter().map(NodeId).collect()
}

pub(super) fn nodes_to_wire(nodes: &[NodeId]) -> Vec<u32> {
    nodes.iter().map(|node| node.0).collect()
}

impl From<&Command> for v1::PlacementCommand {
    fn from(command: &Command) -> Self {
        Self { changes: command.changes.iter().map(Into::into).collect() }
    }
}

impl From<&PlacementChange> for v1::PlacementChange {
    fn from(change: &PlacementChange) -> Self {
        let change = match change {
            PlacementChange::Bootstrap(bootstrap) => Wire::Found(bootstrap.into()),
            PlacementChange::JoinNode(join) => Wire::Join(join.into()),
            PlacementChange::DrainNode { node } => Wire::Drain(v1::PlacementDrain { node: node.0 }),
            PlacementChange::UndrainNode { node } => Wire::Undrain(v1::PlacementUndrain { node: node.0 }),
            PlacementChange::RecordBoot { node, boot_number } => {
                Wire::RecordBoot(v1::PlacementBoot { node: node.0, boot: boot_number.0 })
            }
            PlacementChange::SetNodeZone(report) => Wire::SetNodeZone(report.into()),
            PlacementChange::RemoveNode { node } => Wire::Remove(v1::PlacementRemove { node: node.0 }),
            PlacementChange::SetReplicationFactor { replicas } => {
                Wire::SetReplication(v1::PlacementSetReplication { replicas: u32::from(*replicas) })
            }
            PlacementChange::CreateShard { shard, members } => Wire::Create(v1::PlacementCreate {
                shard: Some((*shard).into()),
                members: nodes_to_wire(members),
            }),
            PlacementChange::BeginEpoch { shard, epoch } => {
                Wire::Begin(v1::PlacementBegin { shard: Some((*shard).into()), epoch: epoch.0 })
            }
            PlacementChange::Elect { shard, epoch, node, boot_number } => Wire::Elect(v1::PlacementElect {
                shard: Some((*shard).into()),
                epoch: epoch.0,
                node: node.0,
                boot: boot_number.0,
            }),
            PlacementChange::SetLearner { shard, replica_set_version, node } => {
                Wire::Learner(v1::PlacementLearner {
                    shard: Some((*shard).into()),
                    version: replica_set_version.0,
                    node: node.map(|node| node.0),
                })
            }
            PlacementChange::ChangeReplicaSet { shard, replica_set_version, members } => {
                Wire::ChangeSet(v1::PlacementChangeSet {
                    shard: Some((*shard).into()),
                    version: replica_set_version.0,
                    members: nodes_to_wire(members),
                })
            }
            PlacementChange::FinishReplicaSetChange { shard, epoch } => {
                Wire::Settle(v1::PlacementSettle { shard: Some((*shard).into()), epoch: epoch.0 })
            }
            PlacementChange::MoveReplica { shard, from_node, to_node } => Wire::Move(v1::PlacementMove {
                shard: Some((*shard).into()),
                from: from_node.0,
                to: to_node.0,
            }),
            PlacementChange::CancelReplicaMove { shard } => {
                Wire::CancelMove(v1::PlacementCancelMove { shard: Some((*shard).into()) })
            }
            PlacementChange::RestoreShard { shard, latest_epoch, members, restorer } => {
                Wire::RestoreShard(v1::PlacementRestoreShard {
                    shard: Some((*shard).into()),
                    latest_epoch: latest_epoch.0,
                    members: nodes_to_wire(members),
                    restorer: restorer.0,
                })
            }
            PlacementChange::Balancing(change) => Wire::Balancing((*change).into()),
            PlacementChange::RemoveShard(shard) => Wire::RemoveShard((*shard).into()),
            PlacementChange::PutSkippedTransaction(skip) => Wire::PutSkip(skip.into()),
            PlacementChange::RemoveSkippedTransaction(skip) => Wire::ForgetSkip(skip.into()),
        };
        Self { change: Some(change) }
    }
}

impl TryFrom<v1::PlacementChange> for PlacementChange {
    type Error = PlacementError;

    fn try_from(wire: v1::PlacementChange) -> Result<Self, PlacementError> {
        Ok(match wire.change.ok_or_else(|| malformed_error("the change is empty"))? {
            Wire::Found(bootstrap) => Self::Bootstrap(bootstrap.try_into()?),
            Wire::Join(join) => Self::JoinNode(join.try_into()?),
            Wire::Drain(drain) => Self::DrainNode { node: NodeId(drain.node) },
            Wire::Undrain(undrain) => Self::UndrainNode { node: NodeId(undrain.node) },
            Wire::RecordBoot(record) => {
                Self::RecordBoot { node: NodeId(record.node), boot_number: Boot(record.boot) }
            }
            Wire::SetNodeZone(report) => Self::SetNodeZone(
                crate::zones::NodeZone::try_from(report)
                    .map_err(|error| malformed_error(error.to_string()))?,
            ),
            Wire::Remove(remove) => Self::RemoveNode { node: NodeId(remove.node) },
            Wire::SetReplication(set) => {
                Self::SetReplicationFactor { replicas: narrow_int_field("replicas", set.replicas)? }
            }
            Wire::Create(create) => Self::CreateShard {
                shard: shard_from_wire_ref(create.shard)?,
                members: nodes_from_wire(create.members),
            },
            Wire::Begin(begin) => {
                Self::BeginEpoch { shard: shard_from_wire_ref(begin.shard)?, epoch: LeaderEpoch(begin.epoch) }
            }
            Wire::Elect(elect) => Self::Elect {
                shard: shard_from_wire_ref(elect.shard)?,
                epoch: LeaderEpoch(elect.epoch),
                node: NodeId(elect.node),
                boot_number: Boot(elect.boot),
            },
            Wire::Learner(learner) => Self::SetLearner {
                shard: shard_from_wire_ref(learner.shard)?,
                replica_set_version: SetVersion(learner.version),
                node: learner.node.map(NodeId),
            },
            Wire::ChangeSet(change) => Self::ChangeReplicaSet {
                shard: shard_from_wire_ref(change.shard)?,
                replica_set_version: SetVersion(change.version),
                members: nodes_from_wire(change.members),
            },
            Wire::Settle(settle) => Self::FinishReplicaSetChange {
                shard: shard_from_wire_ref(settle.shard)?,
                epoch: LeaderEpoch(settle.epoch),
            },
            Wire::Move(move_request) => Self::MoveReplica {
                shard: shard_from_wire_ref(move_request.shard)?,
                from_node: NodeId(move_request.from),
                to_node: NodeId(move_request.to),
            },
            Wire::CancelMove(cancel) => Self::CancelReplicaMove { shard: shard_from_wire_ref(cancel.shard)? },
            Wire::RestoreShard(restore) => Self::RestoreShard {
                shard: shard_from_wire_ref(restore.shard)?,
                latest_epoch: LeaderEpoch(restore.latest_epoch),
                members: nodes_from_wire(restore.members),
                restorer: NodeId(restore.restorer),
            },
            Wire::Balancing(change) => Self::Balancing(change.try_into()?),
            Wire::RemoveShard(shard) => Self::RemoveShard(shard_from_wire_ref(Some(shard))?),
            Wire::PutSkip(skip) => Self::PutSkippedTransaction(skip.try_into()?),
            Wire::ForgetSkip(skip) => Self::RemoveSkippedTransaction(skip.try_into()?),
        })
    }
}

impl From<&BootstrapPlacement> for v1::PlacementFound {
    fn from(bootstrap: &BootstrapPlacement) -> Self {
        Self {
            cluster_uuid: bootstrap.cluster.to_string(),
            region: u32::from(bootstrap.region.0),
            replication: u32::from(bootstrap.replication_factor),
            nodes: bootstrap.nodes.iter().map(Into::into).collect(),
        }
    }
}

impl TryFrom<v1::PlacementFound> for BootstrapPlacement {
    type Error = PlacementError;

    fn try_from(wire: v1::PlacementFound) -> Result<Self, PlacementError> {
        Ok(Self {
            cluster: ClusterUuid(parse_uuid("cluster uuid", &wire.cluster_uuid)?),
            region: RegionId(narrow_int_field("region", wire.region)?),
            replication_factor: narrow_int_field("replication", wire.replication)?,
            nodes: wire.nodes.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?,
        })
    }
}

impl From<&JoinRequest> for v1::PlacementJoin {
    fn from(join: &JoinRequest) -> Self {
        Self {
            node: join.node.0,
            disk_uuid: join.disk.to_string(),
            peer_address: join.peer_address.clone(),
            client_address: join.client_address.clone(),
        }
    }
}

impl TryFrom<v1::PlacementJoin> for JoinRequest {
    type Error = PlacementError;

    fn try_from(wire: v1::PlacementJoin) -> Result<Self, PlacementError> {
        Ok(Self {
            node: NodeId(wire.node),
            disk: DiskUuid(parse_uuid("disk uuid", &wire.disk_uuid)?),
            peer_address: wire.peer_address,
            client_address: wire.client_address,
        })
    }
}

pub(super) fn reply_to_wire(reply: &Reply) -> v1::PlacementReply {
    let error_to_wire = |error: &PlacementError| v1::PlacementRefused {
        code: error.code.into(),
        message: error.message.clone(),
    };
    v1::PlacementReply {
        outcomes: reply
            .iter()
            .map(|result| v1::PlacementOutcome { refused: result.as_ref().err().map(error_to_wire) })
            .collect(),
    }
}

/// Decodes a placement reply. An unknown error code becomes `Unspecified`, and its message is kept.
pub(super) fn reply_from_wire(wire: v1::PlacementReply) -> Reply {
    let error_from_wire = |refused: v1::PlacementRefused| {
        let code = PlacementErrorCode::try_from(refused.code).unwrap_or(PlacementErrorCode::Unspecified);
        PlacementError::new(code, refused.message)
    };
    wire.outcomes
        .into_iter()
        .map(|outcome| outcome.refused.map_or(Ok(()), |refused| Err(error_from_wire(refused))))
        .collect()
}
