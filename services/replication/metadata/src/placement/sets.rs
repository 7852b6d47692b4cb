//! Changes a shard's replica set. Each change adds a caught-up learner or removes one member, and starts a new epoch.

use meridian_types::{LeaderEpoch, NodeId, SetVersion, ShardId};

use super::apply::no_node;
use super::reply::{Outcome, Refusal, RefusalCode as Code, malformed, refuse};
use super::rows::{Move, NodeState, ShardRow};
use super::state::Placement;

impl Placement {
    pub(super) fn learn(&mut self, shard: ShardId, version: SetVersion, node: Option<NodeId>) -> Outcome {
        let row = self.known_shard(shard)?;
        check_version(shard, row, version)?;
        if let Some(node) = node {
            self.check_newcomer(shard, row, node)?;
        }
        self.shard_mut(shard)?.learner = node;
        Ok(())
    }

    pub(super) fn change_set(
        &mut self,
        shard: ShardId,
        version: SetVersion,
        members: Vec<NodeId>,
    ) -> Outcome {
        let members = sorted(shard, members)?;
        let row = self.known_shard(shard)?;
        check_version(shard, row, version)?;
        // Elections need both sets, whichever is current, so a change can safely be reverted. The previous set may
        // have an electable member when the new one has none.
        let is_taken_back = row.previous.as_ref() == Some(&members) && row.leader().is_none();
        if row.previous.is_some() && !is_taken_back {
            return Err(refuse(
                Code::Busy,
                format!(
                    "the previous replica change of shard {shard} is still in progress; wait until the \
                     shard's leader has committed that change"
                ),
            ));
        }
        let added: Vec<NodeId> = members.iter().filter(|node| !row.members.contains(node)).copied().collect();
        let gone: Vec<NodeId> = row.members.iter().filter(|node| !members.contains(node)).copied().collect();
        if added.len() + gone.len() != 1 {
            return Err(refuse(
                Code::BadSet,
                format!(
                    "a change must add or remove exactly one replica; this change to shard {shard} adds \
                     {} and removes {}",
                    added.len(),
                    gone.len()
                ),
            ));
        }
        if let Some(added) = added.first() {
            if row.learner != Some(*added) && !is_taken_back {
                return Err(refuse(
                    Code::BadSet,
                    format!("node {added} is not the learner of shard {shard}; add it as the learner first"),
                ));
            }
            if is_taken_back {
                self.node(*added).ok_or_else(|| no_node(*added))?;
            } else {
                self.check_newcomer(shard, row, *added)?;
            }
        }
        if row.begun.0 == u32::MAX || row.version.0 == u32::MAX {
            return Err(malformed(format!(
                "shard {shard} has no epochs left; restore the region to start a new incarnation"
            )));
        }
        let row = self.shard_mut(shard)?;
        row.version = row.version.next();
        row.begun = LeaderEpoch(row.begun.0 + 1);
        row.changed_in = row.begun;
        row.previous = Some(std::mem::replace(&mut row.members, members));
        row.learner = row.learner.filter(|learner| !added.contains(learner));
        row.moving = row.moving.filter(|moving| !gone.contains(&moving.from));
        Ok(())
    }

    pub(super) fn begin_move(&mut self, shard: ShardId, from: NodeId, to: NodeId) -> Outcome {
        let row = self.known_shard(shard)?;
        let moving = Some(Move { from, to });
        if row.moving == moving {
            return Ok(());
        }
        self.check_move(shard, from, to)?;
        self.shard_mut(shard)?.moving = moving;
        Ok(())
    }

    pub(super) fn cancel_move(&mut self, shard: ShardId) -> Outcome {
        self.shard_mut(shard)?.moving = None;
        Ok(())
    }

    /// Validates a move against the state. The driver checks that the target is live and has space.
    pub(crate) fn check_move(&self, shard: ShardId, from: NodeId, to: NodeId) -> Outcome {
        let row = self.known_shard(shard)?;
        if !row.members.contains(&from) {
            return Err(refuse(
                Code::NotMember,
                format!(
                    "node {from} has no replica of shard {shard}; choose a source node from {:?}",
                    bare(&row.members)
                ),
            ));
        }
        self.check_newcomer(shard, row, to)?;
        if let Some(other) = row.moving {
            return Err(refuse(
                Code::Busy,
                format!(
                    "shard {shard} is already being moved from node {} to {}; wait, or cancel that move",
                    other.from, other.to
                ),
            ));
        }
        if row.previous.is_some() {
            return Err(refuse(
                Code::Busy,
                format!(
                    "the previous replica change of shard {shard} is still in progress; try again shortly"
                ),
            ));
        }
        Ok(())
    }

    fn check_newcomer(&self, shard: ShardId, row: &ShardRow, node: NodeId) -> Outcome {
        let known = self.node(node).ok_or_else(|| no_node(node))?;
        if known.state != NodeState::Active {
            return Err(refuse(
                Code::Draining,
                format!(
                    "node {node} is draining and cannot receive a replica of shard {shard}; choose an active node"
                ),
            ));
        }
        if row.members.contains(&node) {
            return Err(refuse(
                Code::AlreadyMember,
                format!("node {node} already has a replica of shard {shard}; choose another node"),
            ));
        }
        Ok(())
    }
}

/// Sorts a replica set, and rejects it if it is empty or has duplicates.
pub(super) fn sorted(shard: ShardId, mut members: Vec<NodeId>) -> Result<Vec<NodeId>, Refusal> {
    let named = members.len();
    members.sort_unstable();
    members.dedup();
    if members.is_empty() || members.len() != named {
        return Err(refuse(
            Code::BadSet,
            format!(
                "shard {shard} needs at least one replica, and at most one per node; list each node once"
            ),
        ));
    }
    Ok(members)
}

fn check_version(shard: ShardId, row: &ShardRow, version: SetVersion) -> Outcome {
    if row.version == version {
        return Ok(());
    }
    Err(refuse(
        Code::VersionConflict,
        format!(
            "the replica set of shard {shard} is at version {}, not {version}; fetch the current replica \
             set and retry",
            row.version
        ),
    ))
}

fn bare(nodes: &[NodeId]) -> Vec<u32> {
    nodes.iter().map(|node| node.0).collect()
}
