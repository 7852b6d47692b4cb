//! Changes a shard's replica set. Each change adds a caught-up learner or removes one member, and starts a new epoch.
//! Only a restore replaces the whole set.

use meridian_types::{LeaderEpoch, NodeId, SetVersion, ShardId};

use super::apply::node_not_found_error;
use super::reply::{
    ChangeOutcome, PlacementError, PlacementErrorCode as Code, malformed_error, placement_error,
};
use super::rows::{NodeState, ReplicaMove, ShardRow};
use super::state::Placement;

impl Placement {
    /// Whether the driver removes a surplus member from this replica set even if only half of the members are live.
    pub fn can_shrink_with_half(&self, row: &ShardRow) -> bool {
        !self.zones.is_empty()
            && row.restorer.is_none()
            && row.members.len() > self.replication_factor().max(3)
    }

    pub(super) fn set_learner(
        &mut self,
        shard: ShardId,
        version: SetVersion,
        node: Option<NodeId>,
    ) -> ChangeOutcome {
        let row = self.require_shard(shard)?;
        check_replica_set_version(shard, row, version)?;
        if let Some(node) = node {
            self.check_new_member(shard, row, node)?;
        }
        self.shard_mut(shard)?.learner = node;
        Ok(())
    }

    pub(super) fn change_replica_set(
        &mut self,
        shard: ShardId,
        version: SetVersion,
        members: Vec<NodeId>,
    ) -> ChangeOutcome {
        let members = sorted_members(shard, members)?;
        let row = self.require_shard(shard)?;
        check_replica_set_version(shard, row, version)?;
        // While the shard has no leader, allow a revert to the previous replica set, because that set may be the only
        // one with an electable member. This is safe because an election needs a majority of both sets, before and
        // after the revert.
        let is_revert = row.previous_members.as_ref() == Some(&members)
            && row.leader().is_none()
            && row.restorer.is_none();
        if row.previous_members.is_some() && !is_revert {
            return Err(placement_error(
                Code::Busy,
                format!(
                    "the previous replica change of shard {shard} is still in progress; wait until it completes"
                ),
            ));
        }
        let added_members: Vec<NodeId> =
            members.iter().filter(|node| !row.members.contains(node)).copied().collect();
        let removed_members: Vec<NodeId> =
            row.members.iter().filter(|node| !members.contains(node)).copied().collect();
        if added_members.len() + removed_members.len() != 1 {
            return Err(placement_error(
                Code::BadSet,
                format!(
                    "a change must add or remove exactly one replica; this change to shard {shard} adds \
                     {} and removes {}",
                    added_members.len(),
                    removed_members.len()
                ),
            ));
        }
        if let Some(added_members) = added_members.first() {
            if row.learner != Some(*added_members) && !is_revert {
                return Err(placement_error(
                    Code::BadSet,
                    format!(
                        "cannot make node {added_members} a replica of shard {shard}: the node must first copy the \
                     shard's data as a learner (a non-voting replica); add it as the learner first"
                    ),
                ));
            }
            if is_revert {
                self.node(*added_members).ok_or_else(|| node_not_found_error(*added_members))?;
            } else {
                self.check_new_member(shard, row, *added_members)?;
            }
        }
        if row.latest_epoch.0 == u32::MAX || row.replica_set_version.0 == u32::MAX {
            return Err(malformed_error(format!(
                "shard {shard} has reached the maximum leader epoch; restore the region to start a new \
                 incarnation"
            )));
        }
        let row = self.shard_mut(shard)?;
        row.replica_set_version = row.replica_set_version.next();
        row.latest_epoch = LeaderEpoch(row.latest_epoch.0 + 1);
        row.replica_set_change_epoch = row.latest_epoch;
        row.previous_members = Some(std::mem::replace(&mut row.members, members));
        row.learner = row.learner.filter(|learner| !added_members.contains(learner));
        row.pending_move =
            row.pending_move.filter(|requested_move| !removed_members.contains(&requested_move.from_node));
        Ok(())
    }

    pub(super) fn restore_shard(
        &mut self,
        shard: ShardId,
        latest_epoch: LeaderEpoch,
        members: Vec<NodeId>,
        restorer: NodeId,
    ) -> ChangeOutcome {
        let members = sorted_members(shard, members)?;
        if let Some(node) = members.iter().find(|node| self.node(**node).is_none()) {
            return Err(node_not_found_error(*node));
        }
        let row = self.shard_mut(shard)?;
        if row.latest_epoch != latest_epoch {
            return Err(placement_error(
                Code::StaleEpoch,
                format!("shard {shard} changed while its restore was planned; try again"),
            ));
        }
        if !members.contains(&restorer) || latest_epoch.0 == u32::MAX || row.replica_set_version.0 == u32::MAX
        {
            return Err(malformed_error(format!(
                "cannot restore shard {shard}: node {restorer} is not a member, or the shard has no epoch left"
            )));
        }
        // Keep the old replicas involved, because a replica that has left truncates its unapplied frames.
        let mut previous_members = row.voters();
        previous_members.extend(row.learner.take());
        previous_members.sort_unstable();
        previous_members.dedup();
        row.previous_members = Some(previous_members);
        row.replica_set_version = row.replica_set_version.next();
        row.latest_epoch = latest_epoch.next();
        row.replica_set_change_epoch = row.latest_epoch;
        (row.members, row.restorer, row.pending_move) = (members, Some(restorer), None);
        Ok(())
    }

    pub(super) fn begin_replica_move(
        &mut self,
        shard: ShardId,
        from_node: NodeId,
        to_node: NodeId,
    ) -> ChangeOutcome {
        let row = self.require_shard(shard)?;
        let requested_move = Some(ReplicaMove { from_node, to_node });
        if row.pending_move == requested_move {
            return Ok(());
        }
        self.check_replica_move(shard, from_node, to_node)?;
        self.shard_mut(shard)?.pending_move = requested_move;
        Ok(())
    }

    pub(super) fn cancel_replica_move(&mut self, shard: ShardId) -> ChangeOutcome {
        self.shard_mut(shard)?.pending_move = None;
        Ok(())
    }

    /// Validates a replica move against the placement. Whether the target is live and has disk space is left to the
    /// driver.
    pub(crate) fn check_replica_move(&self, shard: ShardId, from: NodeId, to: NodeId) -> ChangeOutcome {
        let row = self.require_shard(shard)?;
        if !row.members.contains(&from) {
            return Err(placement_error(
                Code::NotMember,
                format!(
                    "node {from} has no replica of shard {shard}; choose a source node from {:?}",
                    raw_node_ids(&row.members)
                ),
            ));
        }
        self.check_new_member(shard, row, to)?;
        if let Some(pending_move) = row.pending_move {
            return Err(placement_error(
                Code::Busy,
                format!(
                    "shard {shard} is already being moved from node {} to {}; wait, or cancel that move",
                    pending_move.from_node, pending_move.to_node
                ),
            ));
        }
        if row.previous_members.is_some() {
            return Err(placement_error(
                Code::Busy,
                format!(
                    "the previous replica change of shard {shard} is still in progress; try again shortly"
                ),
            ));
        }
        Ok(())
    }

    fn check_new_member(&self, shard: ShardId, row: &ShardRow, node: NodeId) -> ChangeOutcome {
        let node_row = self.node(node).ok_or_else(|| node_not_found_error(node))?;
        if node_row.state != NodeState::Active {
            return Err(placement_error(
                Code::Draining,
                format!(
                    "node {node} is draining and cannot receive a replica of shard {shard}; choose an active node"
                ),
            ));
        }
        if row.members.contains(&node) {
            return Err(placement_error(
                Code::AlreadyMember,
                format!("node {node} already has a replica of shard {shard}; choose another node"),
            ));
        }
        Ok(())
    }
}

/// Sorts a replica set, and rejects it if it is empty or has duplicates.
pub(super) fn sorted_members(
    shard: ShardId,
    mut members: Vec<NodeId>,
) -> Result<Vec<NodeId>, PlacementError> {
    let count_before_dedup = members.len();
    members.sort_unstable();
    members.dedup();
    if members.is_empty() || members.len() != count_before_dedup {
        return Err(placement_error(
            Code::BadSet,
            format!(
                "shard {shard} needs at least one replica, and at most one per node; list each node once"
            ),
        ));
    }
    Ok(members)
}

fn check_replica_set_version(shard: ShardId, row: &ShardRow, version: SetVersion) -> ChangeOutcome {
    if row.replica_set_version == version {
        return Ok(());
    }
    Err(placement_error(
        Code::VersionConflict,
        format!(
            "the replica set of shard {shard} is at version {}, not {version}; fetch the current replica \
             set and retry",
            row.replica_set_version
        ),
    ))
}

fn raw_node_ids(nodes: &[NodeId]) -> Vec<u32> {
    nodes.iter().map(|node| node.0).collect()
}
