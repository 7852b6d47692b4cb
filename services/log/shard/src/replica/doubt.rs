//! Handles a replica that is *in doubt*: the end of its log may be lost, through damage above the applied mark or
//! unreadable rounds.
//!
//! Such a replica may have lost frames that it reported as flushed, and that were acknowledged as a result. So it does
//! not lead, and reports its doubt at every fence, which keeps elections from counting it.
//!
//! Its promises may be lost too, so it follows only after placement has reported the latest epoch in this boot. It then
//! truncates everything after its last good frame and persists the doubt, which survives crashes. The doubt ends when
//! it has flushed everything that the leader had when their logs first matched. That covers all it may have lost,
//! because a leader elected without this replica has every committed frame and never truncates. The end of the doubt
//! takes effect only after it is synced.
//!
//! A shard that never had a leader cannot lack frames, so its doubt ends as soon as placement reports that. Otherwise a
//! region that is bootstrapped again on once-damaged disks could never elect a leader.
//!
//! If the log is intact and only a promise may be lost, the replica is not in doubt. It acts in no epoch and answers no
//! fence until placement reports the latest epoch, which it then promises and writes again.

use meridian_types::{LeaderEpoch, Seq};

use super::{Home, Replica, Role};
use crate::Effect;

/// The first seq that is in doubt, and the progress of recovery.
#[derive(Clone, Copy, Debug)]
pub(super) struct Doubt {
    from: Seq,
    /// Whether placement has reported the latest epoch.
    begun: bool,
    stage: Stage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The doubt is not persisted yet. The damage in the volume still implies it.
    Unwritten,
    /// The doubt record has been submitted to the volume.
    Written,
    /// The record that clears the doubt is submitted, but not yet synced.
    Ending,
}

impl Replica {
    /// Marks the frames starting at `from` as possibly missing or stale.
    pub fn set_unsure(&mut self, from: Seq) {
        let doubt = self.doubt.get_or_insert(Doubt { from, begun: false, stage: Stage::Unwritten });
        doubt.from = doubt.from.min(from);
    }

    /// Records that damage may hide a promise of this replica, although its log is intact.
    pub fn set_promise_hidden(&mut self) {
        self.promise_hidden = true;
    }

    /// Returns the first seq that damage may have destroyed.
    pub fn unsure_from(&self) -> Option<Seq> {
        self.doubt.map(|doubt| doubt.from)
    }

    /// Returns the doubt to write with every frame, so that losing a single round cannot lose the doubt record.
    pub fn doubt_to_write(&self) -> Option<Seq> {
        self.doubt.filter(|doubt| doubt.stage == Stage::Written).map(|doubt| doubt.from)
    }

    /// Returns whether a damaged replica still needs [`crate::Input::LatestEpoch`].
    pub fn awaits_begun(&self) -> bool {
        !self.may_follow()
    }

    pub(super) fn may_follow(&self) -> bool {
        !self.promise_hidden && self.doubt.is_none_or(|doubt| doubt.begun)
    }

    /// Promises and persists the latest epoch again. Any lost promise was for this epoch or an earlier one.
    pub(super) fn begun(&mut self, epoch: LeaderEpoch, untouched: bool, out: &mut Vec<Effect>) {
        let was_hidden = std::mem::take(&mut self.promise_hidden);
        let Some(doubt) = &mut self.doubt else {
            if was_hidden {
                self.promise_again(epoch, out);
            }
            return;
        };
        doubt.begun = true;
        // A mirror may still have lost frames that were written under another placement group.
        if untouched && self.home == Home::Origin && self.end().seq == Seq::ZERO {
            self.go_on_without(out);
        }
        self.promise_again(epoch, out);
    }

    fn promise_again(&mut self, epoch: LeaderEpoch, out: &mut Vec<Effect>) {
        if epoch > self.promised {
            self.promise(epoch, out);
        } else {
            self.write_promise(out);
        }
        if let Some(fence) = self.fenced.take() {
            self.fence(fence, out);
        }
    }

    /// Persists the doubt and truncates everything after the last good frame, before the replica first follows.
    pub(super) fn doubt_in_writing(&mut self, out: &mut Vec<Effect>) {
        if let Some(doubt) = self.doubt.as_mut().filter(|doubt| doubt.stage == Stage::Unwritten) {
            doubt.stage = Stage::Written;
            out.push(Effect::Doubt { from: Some(doubt.from) });
            out.push(Effect::Truncate { after: self.end() });
        }
    }

    /// Truncates after the last good frame and clears the doubt immediately. This is safe for a mirror's leader, which
    /// refetches from the origin, and for a shard that never had a leader.
    pub(super) fn go_on_without(&mut self, out: &mut Vec<Effect>) {
        if self.doubt.is_some() {
            self.doubt_in_writing(out);
            self.doubt = None;
            out.push(Effect::Doubt { from: None });
        }
    }

    /// Starts to clear the doubt once no frame can be missing.
    pub(super) fn mend(&mut self, out: &mut Vec<Effect>) {
        let follows = matches!(self.role, Role::Follower(_));
        let caught_up = follows && self.has_caught_up();
        if let Some(doubt) = self.doubt.as_mut().filter(|doubt| doubt.stage == Stage::Written)
            && caught_up
        {
            doubt.stage = Stage::Ending;
            out.push(Effect::Doubt { from: None });
        }
    }

    /// Ends the doubt after the clearing record is synced.
    pub(super) fn sure(&mut self) {
        self.doubt = self.doubt.filter(|doubt| doubt.stage != Stage::Ending);
    }
}
