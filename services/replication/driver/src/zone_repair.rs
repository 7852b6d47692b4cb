//! Spreads replica sets over zones, and keeps a shard writable if a zone fails while one of its replicas moves.

use meridian_metadata::placement::{PlacementChange, majority_size};
use meridian_types::NodeId;

use super::core::PlacementDriver;
use super::tracker::{ShardContext, ShardTracker, StepPlan};

/// A zone repair starts only while fewer shards than this are changing, which leaves room for more urgent repairs.
pub(super) const MAX_CONCURRENT_ZONE_REPAIRS: usize = 2;

impl PlacementDriver {
    /// Returns the node to add to a complete replica set, so that a member of its largest zone can leave.
    pub(super) fn zone_repair_target(&self, ctx: ShardContext<'_>, plan: &mut StepPlan) -> Option<NodeId> {
        let ShardContext { placement, shard, row, now } = ctx;
        let zones = placement.zones();
        if let Some(learner) = row.learner {
            return zones.improves_spread(&row.members, learner).then_some(learner);
        }
        let is_running =
            |node: NodeId| self.is_live(placement, node, now) && !self.liveness.is_stopping(node);
        if plan.changing_shard_count >= MAX_CONCURRENT_ZONE_REPAIRS
            || zones.is_spread(&row.members, placement.nodes().map(|(node, _)| node))
            || !row.members.iter().all(|node| is_running(*node))
        {
            return None;
        }
        self.best_new_member(ctx, plan, |node| {
            is_running(node)
                && self.balancer.has_room_for(shard, node)
                && zones.improves_spread(&row.members, node)
        })
    }

    /// Removes a dead member from an oversized set of which exactly half is live. Returns whether it is doing so.
    ///
    /// A move within one of three zones passes through four members, two of them in that zone. The other two cannot
    /// commit. But one of them has every committed frame, so they can elect the leader of a set of three.
    pub(super) fn shrink_to_live_majority(
        &self,
        ctx: ShardContext<'_>,
        tracker: &mut ShardTracker,
        plan: &mut StepPlan,
    ) -> bool {
        let ShardContext { placement, shard, row, now } = ctx;
        let is_live = |node: &NodeId| self.is_live(placement, *node, now);
        let live_count = |set: &[NodeId]| set.iter().filter(|node| is_live(node)).count();
        // A dead node may have the only copy of frames from before a region restore.
        if !placement.can_shrink_with_half(row)
            || 2 * live_count(&row.members) != row.members.len()
            || self.current_incarnation_shard(shard).is_some()
            || self.config.past_shard_seqs_by_node.contains_key(&shard)
        {
            return false;
        }
        let members = match &row.previous_members {
            Some(previous) if live_count(previous) < majority_size(previous) => return false,
            // An unfinished change can only be reverted, and only during an election.
            Some(_) if row.leader().is_some() => {
                self.begin_epoch(ctx, row.latest_epoch, tracker, plan);
                return true;
            }
            Some(previous) => previous.clone(),
            None => {
                let removed = row.members.iter().filter(|node| !is_live(node)).max_by_key(|node| {
                    let is_moving_away = row.pending_move.is_some_and(|pending| pending.from_node == **node);
                    (
                        !placement.is_node_active(**node),
                        is_moving_away,
                        placement.zones().peer_count(&row.members, **node),
                    )
                });
                row.members.iter().filter(|node| Some(*node) != removed).copied().collect()
            }
        };
        let replica_set_version = row.replica_set_version;
        plan.propose(
            tracker,
            Some(row),
            now,
            PlacementChange::ChangeReplicaSet { shard, replica_set_version, members },
        );
        true
    }
}
