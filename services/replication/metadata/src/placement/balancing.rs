//! Stores an operator's control over automatic balancing: the pause, and the pinned shards.

use std::collections::BTreeSet;

use meridian_types::{NodeId, ShardId};
use meridian_wire::v1;
use meridian_wire::v1::placement_balancing::Change as Wire;

use super::command::BalancingChange;
use super::convert::shard_from_wire_ref;
use super::reply::{
    ChangeOutcome, PlacementError, PlacementErrorCode as Code, malformed_error, placement_error,
};
use super::rows::ReplicaMove;
use super::state::Placement;

impl Placement {
    pub fn is_balancing_paused(&self) -> bool {
        self.is_balancing_paused
    }

    /// Returns the shards whose replicas the balancer must not move.
    pub fn pinned_shards(&self) -> &BTreeSet<ShardId> {
        &self.pinned_shards
    }

    /// Returns the shard's pending move, unless the shard is pinned. The balancer may cancel such a move.
    pub fn automatic_move(&self, shard: ShardId) -> Option<ReplicaMove> {
        self.shard(shard)?.pending_move.filter(|_| !self.pinned_shards.contains(&shard))
    }

    pub(super) fn apply_balancing_change(&mut self, change: BalancingChange) -> ChangeOutcome {
        match change {
            BalancingChange::SetPaused(is_paused) => self.is_balancing_paused = is_paused,
            BalancingChange::UnpinAll => self.pinned_shards.clear(),
            BalancingChange::AutomaticMove(shard, requested) => {
                if self.is_balancing_paused || self.pinned_shards.contains(&shard) {
                    let message =
                        format!("cannot balance shard {shard}: it is pinned, or balancing is paused");
                    return Err(placement_error(Code::Busy, message));
                }
                self.begin_replica_move(shard, requested.from_node, requested.to_node)?;
            }
            BalancingChange::PinnedMove(shard, requested) => {
                let previous_move = self.require_shard(shard)?.pending_move;
                if self.automatic_move(shard).is_some_and(|pending| pending != requested) {
                    self.cancel_replica_move(shard)?;
                }
                if let Err(error) = self.begin_replica_move(shard, requested.from_node, requested.to_node) {
                    self.shard_mut(shard)?.pending_move = previous_move;
                    return Err(error);
                }
                self.pinned_shards.insert(shard);
            }
        }
        Ok(())
    }
}

impl From<BalancingChange> for v1::PlacementBalancing {
    fn from(change: BalancingChange) -> Self {
        let encode = |shard: ShardId, requested: ReplicaMove| v1::PlacementMove {
            shard: Some(shard.into()),
            from: requested.from_node.0,
            to: requested.to_node.0,
        };
        let change = match change {
            BalancingChange::SetPaused(is_paused) => Wire::SetPaused(is_paused),
            BalancingChange::AutomaticMove(shard, requested) => Wire::AutomaticMove(encode(shard, requested)),
            BalancingChange::PinnedMove(shard, requested) => Wire::PinnedMove(encode(shard, requested)),
            BalancingChange::UnpinAll => Wire::UnpinAll(true),
        };
        Self { change: Some(change) }
    }
}

impl TryFrom<v1::PlacementBalancing> for BalancingChange {
    type Error = PlacementError;

    fn try_from(wire: v1::PlacementBalancing) -> Result<Self, PlacementError> {
        let decode = |from, to| ReplicaMove { from_node: NodeId(from), to_node: NodeId(to) };
        Ok(match wire.change.ok_or_else(|| malformed_error("the balancing change is empty"))? {
            Wire::SetPaused(is_paused) => Self::SetPaused(is_paused),
            Wire::AutomaticMove(wire) => {
                Self::AutomaticMove(shard_from_wire_ref(wire.shard)?, decode(wire.from, wire.to))
            }
            Wire::PinnedMove(wire) => {
                Self::PinnedMove(shard_from_wire_ref(wire.shard)?, decode(wire.from, wire.to))
            }
            Wire::UnpinAll(_) => Self::UnpinAll,
        })
    }
}
