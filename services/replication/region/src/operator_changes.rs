//! Validates and proposes placement changes that an operator requests, including checks that the placement state
//! machine cannot make.

use std::time::Duration;

use meridian_metadata::catalog::FeatureLevel;
use meridian_metadata::placement::{
    BalancingChange, Command, PlacementChange, ReplicaMove, reply_from_bytes,
};
use meridian_metadata::reconcile::check_node_removal_loses_no_data;
use meridian_metadata::{PlacementHandle, ProposeError};
use meridian_types::{NodeId, Origin, ShardId};

use crate::Region;
use crate::blocked_drains::has_unrecovered_frames;

/// How long an operator's placement change waits for a response from the placement Raft group.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The reason why a requested placement change was not made.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlacementChangeError {
    /// The placement state or a node's status does not allow the change.
    #[error("{0}")]
    Rejected(String),
    /// The placement group did not respond.
    #[error(transparent)]
    ProposeFailed(#[from] ProposeError),
}

/// The locally known status of the node that a replica is to be moved to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MoveTargetStatus {
    /// The placement does not list the node. The placement state machine itself rejects a move to an unlisted node.
    Unknown,
    Unreachable,
    DiskFull,
    Ready,
}

impl Region {
    pub fn placement_group(&self) -> &PlacementHandle {
        &self.0.placement
    }

    /// Validates one placement change, and applies it to `placement`: this region's group, or a fork of it.
    ///
    /// # Errors
    /// Returns a [`PlacementChangeError`] if the change is rejected or cannot be applied.
    pub async fn request_placement_change(
        &self,
        placement: &PlacementHandle,
        change: PlacementChange,
    ) -> Result<(), PlacementChangeError> {
        self.check_move_keeps_spread(&placement.state(), &change).map_err(PlacementChangeError::Rejected)?;
        let has_balancing = self
            .0
            .cluster
            .get()
            .is_some_and(|cluster| cluster.catalog.state().has_feature_level(FeatureLevel::V0_4));
        // While a manual move is pending, the placement accepts its repetition and refuses any other, whatever the target's state.
        if let PlacementChange::MoveReplica { to_node: target_node, shard, .. } = change
            && (placement.state().shard(shard).is_none_or(|row| row.pending_move.is_none())
                || (has_balancing && placement.state().automatic_move(shard).is_some()))
        {
            check_replica_move(
                shard,
                self.0.local_origin(),
                target_node,
                self.move_target_status(target_node),
            )
            .map_err(PlacementChangeError::Rejected)?;
        }
        if let PlacementChange::RemoveNode { node } = change
            && !self.is_dead_past_rebuild_delay(node)
        {
            check_node_removal_loses_no_data(
                &self.0.shard_catalog.past_incarnation_replicas(),
                &placement.state(),
                node,
            )
            .map_err(|rejection| PlacementChangeError::Rejected(rejection.message))?;
            if Box::pin(has_unrecovered_frames(self, node)).await {
                return Err(PlacementChangeError::Rejected(format!(
                    "node {node} may have the only copy of events from before a region restore. Start or remove \
                     the cluster's unreachable nodes, resume paused links, and run `meridian node drain {node} --wait`. \
                     To abandon the events, stop node {node} and wait for placement.grace to pass"
                )));
            }
        }
        let change = match change {
            PlacementChange::MoveReplica { shard, from_node, to_node } if has_balancing => {
                PlacementChange::Balancing(BalancingChange::PinnedMove(
                    shard,
                    ReplicaMove { from_node, to_node },
                ))
            }
            change => change,
        };
        Self::apply_placement_changes(placement, vec![change]).await
    }

    /// Applies several placement changes in one command.
    ///
    /// # Errors
    /// [`PlacementChangeError`] for the first rejected change.
    pub fn request_placement_changes(
        &self,
        changes: Vec<PlacementChange>,
    ) -> impl Future<Output = Result<(), PlacementChangeError>> {
        Self::apply_placement_changes(&self.0.placement, changes)
    }

    /// Like [`Region::request_placement_changes`], for a placement group or a fork of one.
    pub async fn apply_placement_changes(
        placement: &PlacementHandle,
        changes: Vec<PlacementChange>,
    ) -> Result<(), PlacementChangeError> {
        let command = Command { changes }.to_bytes();
        let reply = placement.propose_bytes(command, PROPOSE_TIMEOUT).await?;
        let outcomes = reply_from_bytes(&reply).map_err(ProposeError::from)?;
        match outcomes.into_iter().find_map(Result::err) {
            Some(rejection) => Err(PlacementChangeError::Rejected(rejection.to_string())),
            None => Ok(()),
        }
    }

    /// Whether a node has been down for so long that an operator may give up the data that only it holds.
    pub(crate) fn is_dead_past_rebuild_delay(&self, node: NodeId) -> bool {
        let down_for = self.heartbeat_age(node).unwrap_or_else(|| self.0.started_at.elapsed());
        !self.is_live(node) && down_for >= self.0.config.replica_rebuild_delay
    }

    fn move_target_status(&self, node: NodeId) -> MoveTargetStatus {
        if self.placement().node(node).is_none() {
            MoveTargetStatus::Unknown
        } else if !self.is_live(node) {
            MoveTargetStatus::Unreachable
        } else if self.is_disk_full(node) {
            MoveTargetStatus::DiskFull
        } else {
            MoveTargetStatus::Ready
        }
    }
}

/// Checks what the placement state machine cannot know: that the target is live and has space, and that the shard is
/// not from a past incarnation of this region.
fn check_replica_move(
    shard: ShardId,
    local_origin: Option<Origin>,
    target_node: NodeId,
    target_status: MoveTargetStatus,
) -> Result<(), String> {
    if let Some(local_origin) = local_origin.filter(|local_origin| shard.origin.is_past(*local_origin)) {
        let current_shard = ShardId { origin: local_origin, ..shard };
        return Err(format!(
            "cannot move shard {shard} on its own: it holds data from before a region restore, and \
             always moves together with shard {current_shard}; move shard {current_shard} instead"
        ));
    }
    match target_status {
        MoveTargetStatus::Unreachable => Err(format!(
            "node {target_node} is unreachable; start it, or choose another node for shard {shard}"
        )),
        MoveTargetStatus::DiskFull => Err(format!(
            "the disk of node {target_node} is full (free space is at its reserve); free some space, or choose \
             another node for shard {shard}"
        )),
        MoveTargetStatus::Unknown | MoveTargetStatus::Ready => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{Incarnation, RegionId, ShardNo};

    use super::*;

    fn origin(region: u16, incarnation: u16) -> Origin {
        Origin { region: RegionId(region), incarnation: Incarnation(incarnation) }
    }

    #[test]
    fn move_requires_live_target_with_space_and_current_shard() {
        let (local_origin, target_node) = (Some(origin(1, 2)), NodeId(4));
        let move_error = |origin, target| {
            check_replica_move(ShardId { origin, no: ShardNo(3) }, local_origin, target_node, target).err()
        };
        assert_eq!(move_error(origin(1, 2), MoveTargetStatus::Ready), None);
        assert_eq!(
            move_error(origin(1, 2), MoveTargetStatus::Unknown),
            None,
            "placement says what it knows of it"
        );
        assert!(
            move_error(origin(1, 2), MoveTargetStatus::Unreachable)
                .expect("refused")
                .contains("node 4 is unreachable")
        );
        assert!(
            move_error(origin(1, 2), MoveTargetStatus::DiskFull).expect("refused").contains("at its reserve")
        );
        let past_shard_error = move_error(origin(1, 1), MoveTargetStatus::Ready).expect("refused");
        let current_shard = ShardId { origin: origin(1, 2), no: ShardNo(3) };
        assert!(
            past_shard_error.contains(&current_shard.to_string()),
            "it says which to move: {past_shard_error}"
        );
        // A shard from an earlier incarnation of another region is an ordinary mirror in this region, so its replicas
        // can be moved.
        assert_eq!(move_error(origin(2, 1), MoveTargetStatus::Ready), None);
    }
}
