//! Creates shards, starts and completes their elections, and finishes replica set changes.
//!
//! The replicas' promises for epoch `e` are always counted over the replica sets with which the election began. The
//! sets cannot change between `BeginEpoch(e)` and `Elect(e)`, because starting a replica set change begins a new epoch,
//! and finishing a change needs an elected leader.

use meridian_types::{Boot, LeaderEpoch, NodeId, SetVersion, ShardId, counted};

use super::apply::node_not_found_error;
use super::reply::{ChangeOutcome, PlacementErrorCode as Code, placement_error};
use super::rows::{ElectedLeader, ShardRow};
use super::sets::sorted_members;
use super::state::Placement;

impl Placement {
    pub(super) fn create_shard(&mut self, shard: ShardId, members: Vec<NodeId>) -> ChangeOutcome {
        if self.shards.contains_key(&shard) {
            return Err(placement_error(
                Code::AlreadyThere,
                format!("shard {shard} is already placed; nothing to do"),
            ));
        }
        let members = sorted_members(shard, members)?;
        if members.len() > self.replication_factor() {
            return Err(placement_error(
                Code::BadSet,
                format!(
                    "too many replicas: shard {shard} can have at most {}, not {}",
                    counted(self.replication_factor(), "replica"),
                    members.len()
                ),
            ));
        }
        if let Some(unknown_node) = members.iter().find(|node| !self.nodes.contains_key(node)) {
            return Err(node_not_found_error(*unknown_node));
        }
        let row = ShardRow {
            replica_set_version: SetVersion(1),
            members,
            learner: None,
            previous_members: None,
            replica_set_change_epoch: LeaderEpoch(0),
            latest_epoch: LeaderEpoch(0),
            last_elected_leader: None,
            pending_move: None,
            restorer: None,
        };
        self.shards.insert(shard, row);
        Ok(())
    }

    pub(super) fn begin_epoch(&mut self, shard: ShardId, epoch: LeaderEpoch) -> ChangeOutcome {
        let row = self.shard_mut(shard)?;
        if epoch <= row.latest_epoch {
            return Err(placement_error(
                Code::StaleEpoch,
                format!(
                    "cannot start epoch {epoch} of shard {shard}: the epoch must be higher than the \
                     current epoch, {}",
                    row.latest_epoch
                ),
            ));
        }
        row.latest_epoch = epoch;
        Ok(())
    }

    pub(super) fn elect(
        &mut self,
        shard: ShardId,
        epoch: LeaderEpoch,
        node: NodeId,
        boot_number: Boot,
    ) -> ChangeOutcome {
        let row = self.shard_mut(shard)?;
        if epoch != row.latest_epoch || epoch == LeaderEpoch(0) {
            return Err(placement_error(
                Code::StaleEpoch,
                format!(
                    "cannot elect a leader of shard {shard} in epoch {epoch}: the current epoch is {}",
                    row.latest_epoch
                ),
            ));
        }
        let elected = ElectedLeader { epoch, node, boot_number };
        match row.leader() {
            Some(leader) if leader == elected => return Ok(()),
            Some(leader) => {
                return Err(placement_error(
                    Code::AlreadyElected,
                    format!(
                        "cannot elect another leader: node {} was already elected for shard {shard} in \
                         epoch {epoch}; start an election in the next epoch",
                        leader.node
                    ),
                ));
            }
            None => {}
        }
        if !row.members.contains(&node) {
            return Err(placement_error(
                Code::NotMember,
                format!("node {node} has no replica of shard {shard} and cannot lead it; elect a member"),
            ));
        }
        if let Some(restorer) = row.restorer.filter(|restorer| *restorer != node) {
            return Err(placement_error(
                Code::Busy,
                format!("node {node} cannot lead shard {shard} until node {restorer} has restored it"),
            ));
        }
        row.last_elected_leader = Some(elected);
        Ok(())
    }

    pub(super) fn finish_replica_set_change(&mut self, shard: ShardId, epoch: LeaderEpoch) -> ChangeOutcome {
        let row = self.shard_mut(shard)?;
        if row.leader().is_none_or(|leader| leader.epoch != epoch) || epoch < row.replica_set_change_epoch {
            return Err(placement_error(
                Code::StaleEpoch,
                format!(
                    "cannot confirm the replica set of shard {shard}: the request is from leader epoch \
                     {epoch}, but the current epoch is {}",
                    row.latest_epoch
                ),
            ));
        }
        row.previous_members = None;
        row.restorer = None;
        Ok(())
    }
}
