//! A replica whose node has no part in the shard any more: the replica set has settled without it.
//!
//! A majority of those that elect now holds all that was ever committed, so whatever is not applied here can count for nothing. It would lie on
//! this node's disk for ever, with the files around it.

use meridian_types::LeaderEpoch;

use super::{Replica, Role};
use crate::Effect;

impl Replica {
    /// `epoch` was begun last, as far as this node knows. Whoever has promised or follows a later one is in a set that this node has not heard
    /// of yet, and a learner follows without being in any.
    pub(super) fn removed(&mut self, epoch: LeaderEpoch, out: &mut Vec<Effect>) {
        // What may be damaged is left as it is.
        let is_sound = self.doubt.is_none() && !self.promise_hidden && !self.faulted;
        if self.is_all_applied() || !is_sound {
            return;
        }
        if epoch > self.promised {
            self.promise(epoch, out);
        }
        let is_idle = matches!(self.role, Role::Idle) && self.awaited.is_none();
        if epoch < self.promised || !is_idle {
            return;
        }
        // Its log is another now than a fence of this epoch was told, or will be.
        self.acted = epoch;
        // A mirror truncates too. Applied frames count as held by the region, but nobody can fetch them from outside the replica set.
        let last = self.log.point(self.marks.committed).unwrap_or_else(|| self.log.base());
        if last.seq < self.marks.appended {
            self.log.truncate(last.seq);
            self.marks.appended = last.seq;
            self.marks.flushed = self.marks.flushed.min(last.seq);
            out.push(Effect::Truncate { after: last });
        }
    }
}
