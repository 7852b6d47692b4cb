//! Dispatches each placement change to its handler. Handlers validate first and mutate afterwards, so a rejected change
//! leaves the state unchanged.

use meridian_types::{NodeId, ShardId};

use super::command::{Change, Command};
use super::reply::{Outcome, Refusal, RefusalCode as Code, Reply, refuse};
use super::rows::{NodeRow, ShardRow};
use super::state::Placement;

impl Placement {
    /// Applies a command. Deterministic: the same commands in the same order produce the same state on every node.
    pub fn apply(&mut self, command: Command) -> Reply {
        command.changes.into_iter().map(|change| self.change(change)).collect()
    }

    /// Applies one change.
    ///
    /// # Errors
    /// [`PlacementError`] if the change is rejected. The state is then unchanged.
    pub fn change(&mut self, change: Change) -> Outcome {
        if self.founded.is_none() && !matches!(change, Change::Found(_)) {
            return Err(refuse(
                Code::NotFounded,
                "the region is not bootstrapped yet; wait for its first nodes to start",
            ));
        }
        match change {
            Change::Found(found) => self.found(found),
            Change::Join(join) => self.join(join),
            Change::Drain { node } => self.drain(node),
            Change::Undrain { node } => self.undrain(node),
            Change::Remove { node } => self.remove(node),
            Change::SetReplication { replicas } => self.set_replication(replicas),
            Change::Create { shard, members } => self.create(shard, members),
            Change::Begin { shard, epoch } => self.begin(shard, epoch),
            Change::Elect { shard, epoch, node, boot } => self.elect(shard, epoch, node, boot),
            Change::Learner { shard, version, node } => self.learn(shard, version, node),
            Change::Change { shard, version, members } => self.change_set(shard, version, members),
            Change::Settle { shard, epoch } => self.settle(shard, epoch),
            Change::Move { shard, from, to } => self.begin_move(shard, from, to),
            Change::CancelMove { shard } => self.cancel_move(shard),
            Change::PutSkip(skip) => {
                self.put_skip(skip);
                Ok(())
            }
            Change::ForgetSkip(skip) => {
                self.skips.remove(&(skip.lane, skip.first));
                Ok(())
            }
        }
    }

    pub(super) fn known_node(&mut self, id: NodeId) -> Result<&mut NodeRow, Refusal> {
        self.nodes.get_mut(&id).ok_or_else(|| no_node(id))
    }

    pub(super) fn known_shard(&self, id: ShardId) -> Result<&ShardRow, Refusal> {
        self.shards.get(&id).ok_or_else(|| no_shard(id))
    }

    /// Returns the row for mutation. Call it only after validation.
    pub(super) fn shard_mut(&mut self, id: ShardId) -> Result<&mut ShardRow, Refusal> {
        self.shards.get_mut(&id).ok_or_else(|| no_shard(id))
    }
}

pub(super) fn no_node(id: NodeId) -> Refusal {
    refuse(
        Code::NodeNotFound,
        format!("node {id} is not in this region: add it first, or choose a node from `meridian node list`"),
    )
}

pub(crate) fn no_shard(id: ShardId) -> Refusal {
    refuse(
        Code::ShardNotFound,
        format!("shard {id} does not exist in this region; see `meridian shard list`"),
    )
}
