//! Validates and proposes placement changes that an operator requests, including checks that the placement state
//! machine cannot make.

use std::time::Duration;

use meridian_metadata::ProposeError;
use meridian_metadata::placement::{Change, Command, reply_from_bytes};
use meridian_metadata::reconcile::check_removal;
use meridian_types::{NodeId, Origin, ShardId};

use crate::Region;

/// How long an operator waits for the placement group.
const WISH_WITHIN: Duration = Duration::from_secs(10);

/// The reason why a requested placement change was not made.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WishError {
    /// The placement state or a node's status does not allow the change.
    #[error("{0}")]
    Refused(String),
    /// The placement group did not respond.
    #[error(transparent)]
    Group(#[from] ProposeError),
}

/// The locally known status of the node that a replica is to be moved to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Target {
    /// The node is not in placement, which rejects the move itself.
    Unknown,
    Silent,
    Full,
    Ready,
}

impl Region {
    /// Validates and applies one placement change.
    ///
    /// # Errors
    /// [`PlacementChangeError`] gives the reason.
    pub async fn wish(&self, change: Change) -> Result<(), WishError> {
        if let Change::Move { to, shard, .. } = change {
            check_move(shard, self.0.home(), to, self.target(to)).map_err(WishError::Refused)?;
        }
        if let Change::Remove { node } = change
            && !self.is_dead_beyond_grace(node)
        {
            check_removal(&self.0.shards.holders(), &self.placement(), node)
                .map_err(|refusal| WishError::Refused(refusal.message))?;
        }
        self.wish_all(vec![change]).await
    }

    /// Applies several placement changes in one command.
    ///
    /// # Errors
    /// [`PlacementChangeError`] for the first rejected change.
    pub async fn wish_all(&self, changes: Vec<Change>) -> Result<(), WishError> {
        let command = Command { changes }.to_bytes();
        let reply = self.0.placement.propose_bytes(command, WISH_WITHIN).await?;
        let outcomes = reply_from_bytes(&reply).map_err(ProposeError::from)?;
        match outcomes.into_iter().find_map(Result::err) {
            Some(refusal) => Err(WishError::Refused(refusal.to_string())),
            None => Ok(()),
        }
    }

    /// Whether a node has been down for so long that an operator may give up the data that only it holds.
    fn is_dead_beyond_grace(&self, node: NodeId) -> bool {
        let silent = self.silent_for(node).unwrap_or_else(|| self.0.started.elapsed());
        !self.is_live(node) && silent >= self.0.config.grace
    }

    fn target(&self, node: NodeId) -> Target {
        if self.placement().node(node).is_none() {
            Target::Unknown
        } else if !self.is_live(node) {
            Target::Silent
        } else if self.is_full(node) {
            Target::Full
        } else {
            Target::Ready
        }
    }
}

/// Checks what the placement state machine cannot know: that the target is live and has space, and that the shard is
/// not from a past incarnation of this region.
fn check_move(shard: ShardId, home: Option<Origin>, to: NodeId, target: Target) -> Result<(), String> {
    if let Some(home) = home.filter(|home| shard.origin.is_past(*home)) {
        let present = ShardId { origin: home, ..shard };
        return Err(format!(
            "shard {shard} belongs to a past incarnation of this region and is always placed on the same \
             nodes as shard {present}; move shard {present} instead"
        ));
    }
    match target {
        Target::Silent => {
            Err(format!("node {to} is unreachable; start it, or choose another node for shard {shard}"))
        }
        Target::Full => Err(format!(
            "the disk of node {to} is full (free space is at its reserve); free some space, or choose \
             another node for shard {shard}"
        )),
        Target::Unknown | Target::Ready => Ok(()),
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
    fn a_move_needs_a_node_that_is_there_and_has_room_and_a_shard_that_is_not_over() {
        let (home, to) = (Some(origin(1, 2)), NodeId(4));
        let check = |origin, target| check_move(ShardId { origin, no: ShardNo(3) }, home, to, target).err();
        assert_eq!(check(origin(1, 2), Target::Ready), None);
        assert_eq!(check(origin(1, 2), Target::Unknown), None, "placement says what it knows of it");
        assert!(check(origin(1, 2), Target::Silent).expect("refused").contains("node 4 is unreachable"));
        assert!(check(origin(1, 2), Target::Full).expect("refused").contains("at its reserve"));
        let past = check(origin(1, 1), Target::Ready).expect("refused");
        let present = ShardId { origin: origin(1, 2), no: ShardNo(3) };
        assert!(past.contains(&present.to_string()), "it says which to move: {past}");
        // Another region's past shard is an ordinary mirror here.
        assert_eq!(check(origin(2, 1), Target::Ready), None);
    }
}
