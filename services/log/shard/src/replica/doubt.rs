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

use super::{Replica, Role, ShardKind};
use crate::Effect;

/// Records that damage may have destroyed the log's frames from some seq on, and how far recovery has got.
#[derive(Clone, Copy, Debug)]
pub(super) struct LogDoubt {
    first_seq: Seq,
    /// Whether placement has reported the latest epoch.
    knows_latest_epoch: bool,
    stage: DoubtStage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DoubtStage {
    /// The volume has no record yet that frames may be missing, but recovery would find the same damage again after a
    /// restart.
    Unwritten,
    /// The record that frames may be missing has been submitted to the volume.
    Written,
    /// The record that the log is complete again is submitted, but not yet synced.
    Clearing,
}

impl Replica {
    /// Marks the frames starting at `from` as possibly missing or stale.
    pub fn set_doubt(&mut self, first_seq: Seq) {
        let doubt = self.doubt.get_or_insert(LogDoubt {
            first_seq,
            knows_latest_epoch: false,
            stage: DoubtStage::Unwritten,
        });
        doubt.first_seq = doubt.first_seq.min(first_seq);
    }

    /// Records that damage may hide a promise of this replica, although its log is intact.
    pub fn set_promise_maybe_lost(&mut self) {
        self.promise_maybe_lost = true;
    }

    /// Returns the first seq that damage may have destroyed.
    pub fn doubt_from(&self) -> Option<Seq> {
        self.doubt.map(|doubt| doubt.first_seq)
    }

    /// Returns the first seq that may be missing, if the volume must record it. It is written again with every frame,
    /// so that one lost disk write cannot erase the record.
    pub fn doubt_to_write(&self) -> Option<Seq> {
        self.doubt.filter(|doubt| doubt.stage == DoubtStage::Written).map(|doubt| doubt.first_seq)
    }

    /// Returns whether a damaged replica still needs [`crate::Input::LatestEpoch`].
    pub fn awaits_latest_epoch(&self) -> bool {
        !self.may_follow()
    }

    pub(super) fn may_follow(&self) -> bool {
        !self.promise_maybe_lost && self.doubt.is_none_or(|doubt| doubt.knows_latest_epoch)
    }

    /// Persists a promise for the epoch of the shard's latest election. This replaces any promise lost to damage,
    /// because no earlier promise can be higher.
    pub(super) fn on_latest_epoch(&mut self, epoch: LeaderEpoch, never_led: bool, out: &mut Vec<Effect>) {
        let promise_was_maybe_lost = std::mem::take(&mut self.promise_maybe_lost);
        let Some(doubt) = &mut self.doubt else {
            if promise_was_maybe_lost {
                self.renew_promise(epoch, out);
            }
            return;
        };
        doubt.knows_latest_epoch = true;
        // A shard that never had a leader cannot have lost frames. This does not hold for a mirror, which may have
        // been written under another placement group.
        if never_led && self.kind == ShardKind::Origin && self.log_end().seq == Seq::ZERO {
            self.discard_doubtful_frames(out);
        }
        self.renew_promise(epoch, out);
    }

    fn renew_promise(&mut self, epoch: LeaderEpoch, out: &mut Vec<Effect>) {
        if epoch > self.promised_epoch {
            self.promise_epoch(epoch, out);
        } else {
            self.write_promise(out);
        }
        if let Some(fence_epoch) = self.deferred_fence_epoch.take() {
            self.on_fence(fence_epoch, out);
        }
    }

    /// Records in the volume that frames may be missing, and truncates everything after the last good frame. Called
    /// before the replica first follows a leader.
    pub(super) fn persist_doubt(&mut self, out: &mut Vec<Effect>) {
        if let Some(doubt) = self.doubt.as_mut().filter(|doubt| doubt.stage == DoubtStage::Unwritten) {
            doubt.stage = DoubtStage::Written;
            out.push(Effect::WriteDoubt { from: Some(doubt.first_seq) });
            out.push(Effect::Truncate { after: self.log_end() });
        }
    }

    /// Truncates a damaged log after its last good frame, and trusts the log again immediately. This is safe for a
    /// mirror's leader, which refetches from the origin, and for a shard that never had a leader.
    pub(super) fn discard_doubtful_frames(&mut self, out: &mut Vec<Effect>) {
        if self.doubt.is_some() {
            self.persist_doubt(out);
            self.doubt = None;
            out.push(Effect::WriteDoubt { from: None });
        }
    }

    /// Writes the record that a damaged log is complete again, once this follower has caught up with its leader.
    pub(super) fn clear_doubt_if_caught_up(&mut self, out: &mut Vec<Effect>) {
        let is_follower = matches!(self.role, Role::Follower(_));
        let is_caught_up = is_follower && self.has_caught_up();
        if let Some(doubt) = self.doubt.as_mut().filter(|doubt| doubt.stage == DoubtStage::Written)
            && is_caught_up
        {
            doubt.stage = DoubtStage::Clearing;
            out.push(Effect::WriteDoubt { from: None });
        }
    }

    /// Marks a damaged log as trustworthy again, once the record of its recovery is synced.
    pub(super) fn on_doubt_cleared(&mut self) {
        self.doubt = self.doubt.filter(|doubt| doubt.stage != DoubtStage::Clearing);
    }
}
