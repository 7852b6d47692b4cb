//! Defines the log positions (appended, flushed, committed and applied) that track a replica's progress, and checks
//! their order.

use meridian_types::Seq;

use crate::invariants;

/// The positions up to which a replica's log has been appended, flushed, committed and applied. The index tracks the
/// trimmed and checkpointed positions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogPositions {
    /// The last frame handed to the volume.
    pub appended_seq: Seq,
    /// The last frame that is synced to this node's disk.
    pub flushed_seq: Seq,
    /// The last frame that a majority of the replicas has on disk. As in Raft, it advances only once a majority has a
    /// frame of the current leader's epoch.
    pub committed_seq: Seq,
    /// The last frame whose effects are in the index.
    pub applied_seq: Seq,
}

impl LogPositions {
    /// Returns the last frame that may be applied. It must be flushed locally, or a power loss could leave an index
    /// that points past the end of the volume.
    pub fn last_applicable_seq(&self) -> Seq {
        invariants::last_applicable_seq(self.committed_seq, self.flushed_seq)
    }

    /// Checks the order of the log positions. A violation is a bug, and ends the process before anything is
    /// acknowledged.
    ///
    /// # Panics
    /// Panics if the positions are out of order.
    pub fn assert_ordered(&self) {
        assert!(
            self.applied_seq <= self.last_applicable_seq(),
            "applied ≤ min(committed, flushed): {self:?}"
        );
        assert!(
            self.committed_seq.max(self.flushed_seq) <= self.appended_seq,
            "max(committed, flushed) ≤ appended: {self:?}"
        );
    }
}
