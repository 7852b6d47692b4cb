//! Dispatches each placement change to its handler. Handlers validate first and mutate afterwards, so a rejected change
//! leaves the state unchanged.

use meridian_types::{NodeId, ShardId};

use super::command::{Command, PlacementChange};
use super::reply::{ChangeOutcome, PlacementError, PlacementErrorCode as Code, Reply, placement_error};
use super::rows::{NodeRow, ShardRow};
use super::state::Placement;

impl Placement {
    /// Applies a command. Deterministic: the same commands in the same order produce the same state on every node.
    pub fn apply(&mut self, command: Command) -> Reply {
        command.changes.into_iter().map(|change| self.apply_change(change)).collect()
    }

    /// Applies one change.
    ///
    /// # Errors
    /// [`PlacementError`] if the change is rejected. The state is then unchanged.
    pub fn apply_change(&mut self, change: PlacementChange) -> ChangeOutcome {
        if self.region_info.is_none() && !matches!(change, PlacementChange::Bootstrap(_)) {
            return Err(placement_error(
                Code::NotFounded,
                "the region is not bootstrapped yet; wait for its first nodes to start",
            ));
        }
        match change {
            PlacementChange::Bootstrap(bootstrap) => self.bootstrap(bootstrap),
            PlacementChange::JoinNode(join) => self.join(join),
            PlacementChange::DrainNode { node } => self.drain(node),
            PlacementChange::UndrainNode { node } => self.undrain(node),
            PlacementChange::RecordBoot { node, boot_number } => {
                let row = self.require_node(node)?;
                row.last_boot = row.last_boot.max(boot_number);
                Ok(())
            }
            PlacementChange::SetNodeZone(report) => {
                self.require_node(report.node)?;
                self.zones.set(report);
                Ok(())
            }
            PlacementChange::RemoveNode { node } => self.remove_node(node),
            PlacementChange::SetReplicationFactor { replicas } => self.set_replication_factor(replicas),
            PlacementChange::CreateShard { shard, members } => self.create_shard(shard, members),
            PlacementChange::RemoveShard(shard) => {
                self.shards.remove(&shard);
                self.pinned_shards.remove(&shard);
                Ok(())
            }
            PlacementChange::BeginEpoch { shard, epoch } => self.begin_epoch(shard, epoch),
            PlacementChange::Elect { shard, epoch, node, boot_number } => {
                self.elect(shard, epoch, node, boot_number)
            }
            PlacementChange::SetLearner { shard, replica_set_version, node } => {
                self.set_learner(shard, replica_set_version, node)
            }
            PlacementChange::ChangeReplicaSet { shard, replica_set_version, members } => {
                self.change_replica_set(shard, replica_set_version, members)
            }
            PlacementChange::FinishReplicaSetChange { shard, epoch } => {
                self.finish_replica_set_change(shard, epoch)
            }
            PlacementChange::RestoreShard { shard, latest_epoch, members, restorer } => {
                self.restore_shard(shard, latest_epoch, members, restorer)
            }
            PlacementChange::MoveReplica { shard, from_node, to_node } => {
                self.begin_replica_move(shard, from_node, to_node)
            }
            PlacementChange::CancelReplicaMove { shard } => self.cancel_replica_move(shard),
            PlacementChange::Balancing(change) => self.apply_balancing_change(change),
            PlacementChange::PutSkippedTransaction(skip) => {
                self.put_skipped_transaction(skip);
                Ok(())
            }
            PlacementChange::RemoveSkippedTransaction(skip) => {
                self.skipped_transactions.remove(&(skip.lane, skip.first_offset));
                Ok(())
            }
        }
    }

    pub(super) fn require_node(&mut self, id: NodeId) -> Result<&mut NodeRow, PlacementError> {
        self.nodes.get_mut(&id).ok_or_else(|| node_not_found_error(id))
    }

    pub(super) fn require_shard(&self, id: ShardId) -> Result<&ShardRow, PlacementError> {
        self.shards.get(&id).ok_or_else(|| shard_not_found_error(id))
    }

    /// Returns a shard's row for mutation. Call this only after validating the change, so that a rejection changes
    /// nothing.
    pub(super) fn shard_mut(&mut self, id: ShardId) -> Result<&mut ShardRow, PlacementError> {
        self.shards.get_mut(&id).ok_or_else(|| shard_not_found_error(id))
    }
}

pub(super) fn node_not_found_error(id: NodeId) -> PlacementError {
    placement_error(
        Code::NodeNotFound,
        format!("node {id} is not in this region: add it first, or choose a node from `meridian node list`"),
    )
}

pub(crate) fn shard_not_found_error(id: ShardId) -> PlacementError {
    placement_error(
        Code::ShardNotFound,
        format!("shard {id} does not exist in this region; see `meridian shard list`"),
    )
}
