//! Handles a replica whose node was removed from the shard's replica set.
//!
//! A majority of the new set has every committed frame, so the uncommitted frames on this node are obsolete. They are
//! truncated, because they would otherwise pin their volume files permanently.

use meridian_types::LeaderEpoch;

use super::{Replica, Role};
use crate::Effect;

impl Replica {
    /// Truncates the uncommitted frames after this node has left the replica set. `epoch` is the latest epoch that this
    /// node knows.
    ///
    /// Does nothing if the replica has promised a later epoch, because it then belongs to a newer replica set. Also
    /// does nothing for a learner, which follows without being in any set.
    pub(super) fn on_removed(&mut self, epoch: LeaderEpoch, out: &mut Vec<Effect>) {
        // Leave a log that may be damaged untouched.
        let is_intact = self.doubt.is_none() && !self.promise_maybe_lost && !self.is_faulted;
        if self.is_all_applied() || !is_intact {
            return;
        }
        if epoch > self.promised_epoch {
            self.promise_epoch(epoch, out);
        }
        let is_idle = matches!(self.role, Role::Idle) && self.pending_election.is_none();
        if epoch < self.promised_epoch || !is_idle {
            return;
        }
        // The log end is about to change, so election (fence) requests for this epoch must be rejected from now on.
        self.last_active_epoch = epoch;
        // Truncate a mirror's uncommitted frames too, although its origin committed them. If applied, they would count
        // as stored by the region, yet nobody can fetch them from a node outside the replica set.
        let last_committed =
            self.log.point_at(self.marks.committed).unwrap_or_else(|| self.log.applied_point());
        if last_committed.seq < self.marks.appended {
            self.log.truncate(last_committed.seq);
            self.marks.appended = last_committed.seq;
            self.marks.flushed = self.marks.flushed.min(last_committed.seq);
            out.push(Effect::Truncate { after: last_committed });
        }
    }
}
