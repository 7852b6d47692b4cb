//! Handles a replica that is *in doubt*, which means that disk damage may have destroyed the end of its log. The damage
//! is either in unapplied frames or in unreadable write rounds.
//!
//! Such a replica may have lost frames that it reported as flushed, and that were acknowledged as a result. It
//! therefore does not lead. It reports its doubt in every fence response, so that elections do not count it.
//!
//! The replica's epoch promises may be lost too, so after each start it follows a leader only once placement has
//! reported the latest epoch. It then truncates everything after its last good frame, and records the doubt in the
//! volume. The doubt ends when the replica has flushed everything that the leader had when their logs first matched,
//! and has synced a record of that. This restores all lost frames, because a leader elected without this replica has
//! every committed frame and never truncates.
//!
//! A shard that never had a leader cannot lack frames, so its doubt ends as soon as placement reports that. Otherwise a
//! region that is bootstrapped again on once-damaged disks could never elect a leader.
//!
//! If the log is intact and only a promise may be lost, the replica is not in doubt. It neither leads, follows nor
//! answers fence requests until placement reports the latest epoch. It then promises that epoch and writes the promise
//! to the volume.
//!
//! A replica is *unsure* if recovery discarded the volume's last writes. Its log is then a valid earlier state, which
//! lacks acknowledged frames only if the disk is corrupt. It recovers like a replica in doubt, but can also be elected.
//! While it is unsure, its promises carry boot number zero, from which the next recovery learns that it still is.

use meridian_types::{LeaderEpoch, Seq};

use super::{Replica, ReplicaRole, ShardKind};
use crate::ReplicaEffect;

/// The state of a replica that is in doubt: disk damage may have destroyed its frames from `first_seq` onwards. Also
/// tracks the progress of recovery.
#[derive(Clone, Copy, Debug)]
pub(super) struct InDoubtState {
    first_seq: Seq,
    /// Whether placement has reported the latest epoch.
    knows_latest_epoch: bool,
    record_stage: DoubtRecordStage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DoubtRecordStage {
    /// The volume has no record yet that frames may be missing, but recovery would find the same damage again after a
    /// restart.
    Unwritten,
    /// An entry that marks the replica as in doubt has been submitted to the volume.
    Written,
    /// The record that ends the doubt has been submitted to the volume, but is not yet synced.
    Clearing,
}

/// The state of a replica whose last writes were discarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum UnsureState {
    AwaitingLatestEpoch,
    CatchingUp,
}

impl Replica {
    /// Records that recovery discarded writes which this replica may have reported as synced.
    pub fn mark_unsure(&mut self) {
        self.unsure_state = Some(UnsureState::AwaitingLatestEpoch);
    }

    /// Returns whether the replica has neither led nor caught up since [`Replica::mark_unsure`].
    pub fn is_unsure(&self) -> bool {
        self.unsure_state.is_some()
    }

    /// Returns whether the replica has neither led nor caught up since it was opened. Until then, nothing shows that
    /// its disk has not lost the last writes without a trace.
    pub fn has_just_restarted(&self) -> bool {
        self.has_just_restarted
    }

    /// Called once the synced log has every committed frame that the replica may have lost.
    pub(super) fn clear_unsure_state(&mut self, out: &mut Vec<ReplicaEffect>) {
        self.has_just_restarted = false;
        if self.unsure_state.take().is_some() {
            self.write_epoch_promise(out);
        }
    }

    /// Marks the frames from `first_seq` onwards as possibly missing or stale.
    pub fn mark_in_doubt_from(&mut self, first_seq: Seq) {
        let log_doubt = self.in_doubt_state.get_or_insert(InDoubtState {
            first_seq,
            knows_latest_epoch: false,
            record_stage: DoubtRecordStage::Unwritten,
        });
        log_doubt.first_seq = log_doubt.first_seq.min(first_seq);
    }

    /// Records that disk damage may have destroyed this replica's promise to reject leaders of earlier epochs, although
    /// the replica's log is intact.
    pub fn set_epoch_promise_maybe_lost(&mut self) {
        self.epoch_promise_maybe_lost = true;
    }

    /// Returns the first seq that damage may have destroyed.
    pub fn doubt_start_seq(&self) -> Option<Seq> {
        self.in_doubt_state.map(|doubt| doubt.first_seq)
    }

    /// Returns the first seq that this replica may have lost, if that seq must be recorded in the volume. The record is
    /// written again with every frame, so that one lost disk write cannot erase it.
    pub fn doubt_start_seq_to_rewrite(&self) -> Option<Seq> {
        self.in_doubt_state
            .filter(|doubt| doubt.record_stage == DoubtRecordStage::Written)
            .map(|doubt| doubt.first_seq)
    }

    /// Returns whether this replica, after disk damage, must still learn the epoch of the shard's latest election
    /// ([`crate::ReplicaInput::LatestEpoch`]) before it may follow a leader.
    pub fn awaits_latest_epoch(&self) -> bool {
        !self.may_follow_leader()
    }

    pub(super) fn may_follow_leader(&self) -> bool {
        !self.epoch_promise_maybe_lost
            && self.unsure_state != Some(UnsureState::AwaitingLatestEpoch)
            && self.in_doubt_state.is_none_or(|doubt| doubt.knows_latest_epoch)
    }

    /// Persists a promise to ignore leaders from before `epoch`, the epoch of the shard's latest election. This promise
    /// replaces any promise lost to volume damage, because no earlier promise can have a higher epoch.
    pub(super) fn on_latest_epoch(
        &mut self,
        epoch: LeaderEpoch,
        never_led: bool,
        out: &mut Vec<ReplicaEffect>,
    ) {
        let mut promise_was_maybe_lost = std::mem::take(&mut self.epoch_promise_maybe_lost);
        if self.is_unsure() {
            self.unsure_state = Some(UnsureState::CatchingUp);
            promise_was_maybe_lost |= epoch > self.promised_epoch;
        }
        let Some(doubt) = &mut self.in_doubt_state else {
            if promise_was_maybe_lost {
                self.renew_epoch_promise(epoch, out);
            }
            return;
        };
        doubt.knows_latest_epoch = true;
        // A shard that never had a leader cannot have lost frames. This does not hold for a mirror, which may have
        // been written under another placement group.
        if never_led && self.kind == ShardKind::Origin && self.log_end().seq == Seq::ZERO {
            self.discard_frames_in_doubt(out);
        }
        self.renew_epoch_promise(epoch, out);
    }

    fn renew_epoch_promise(&mut self, epoch: LeaderEpoch, out: &mut Vec<ReplicaEffect>) {
        if epoch > self.promised_epoch {
            self.promise_epoch(epoch, out);
        } else {
            self.write_epoch_promise(out);
        }
        if let Some(fence_epoch) = self.deferred_fence_epoch.take() {
            self.on_fence(fence_epoch, out);
        }
    }

    /// Records in the volume that frames may be missing, and truncates everything after the last good frame. Called
    /// before the replica first follows a leader.
    pub(super) fn persist_doubt(&mut self, out: &mut Vec<ReplicaEffect>) {
        if let Some(doubt) =
            self.in_doubt_state.as_mut().filter(|doubt| doubt.record_stage == DoubtRecordStage::Unwritten)
        {
            doubt.record_stage = DoubtRecordStage::Written;
            out.push(ReplicaEffect::WriteDoubtRecord { doubt_start_seq: Some(doubt.first_seq) });
            out.push(ReplicaEffect::Truncate { last_kept_point: self.log_end() });
        }
    }

    /// Truncates a damaged log after its last good frame, and immediately marks the replica as no longer in doubt. This
    /// is safe for a mirror's leader, which refetches the frames from the origin, and for a shard that never had a
    /// leader.
    pub(super) fn discard_frames_in_doubt(&mut self, out: &mut Vec<ReplicaEffect>) {
        if self.in_doubt_state.is_some() {
            self.persist_doubt(out);
            self.in_doubt_state = None;
            out.push(ReplicaEffect::WriteDoubtRecord { doubt_start_seq: None });
        }
    }

    /// Writes the record that a damaged log is complete again, once this follower has caught up with its leader.
    pub(super) fn clear_doubt_if_caught_up(&mut self, out: &mut Vec<ReplicaEffect>) {
        let is_follower = matches!(self.role, ReplicaRole::Follower(_));
        let is_caught_up = is_follower && self.has_caught_up();
        if is_caught_up {
            self.clear_unsure_state(out);
        }
        if let Some(doubt) =
            self.in_doubt_state.as_mut().filter(|doubt| doubt.record_stage == DoubtRecordStage::Written)
            && is_caught_up
        {
            doubt.record_stage = DoubtRecordStage::Clearing;
            out.push(ReplicaEffect::WriteDoubtRecord { doubt_start_seq: None });
        }
    }

    /// Ends the replica's in-doubt state. Called when the record that clears this state has been synced.
    pub(super) fn on_doubt_cleared(&mut self) {
        self.in_doubt_state =
            self.in_doubt_state.filter(|doubt| doubt.record_stage != DoubtRecordStage::Clearing);
    }
}
