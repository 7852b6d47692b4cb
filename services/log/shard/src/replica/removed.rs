//! Handles a replica whose node was removed from the shard's replica set.
//!
//! A majority of the new set has every committed frame, so the uncommitted frames on this node are obsolete. They are
//! truncated, because they would otherwise pin their volume files permanently.

use meridian_types::{LeaderEpoch, Seq};

use super::{Replica, ReplicaRole};
use crate::{RecoveredReplicaState, ReplicaEffect};

impl Replica {
    /// Empties the log but keeps the promise, if the node was outside the replica set in `epoch`. Returns false if the log
    /// does not end at `end_seq`, or if the replica may be needed: it promises a later epoch before it counts again.
    pub(crate) fn clear_former_log(&mut self, epoch: LeaderEpoch, end_seq: Seq) -> bool {
        let promised_epoch = self.promised_epoch;
        let is_obsolete = promised_epoch <= epoch
            && promised_epoch == self.synced_promised_epoch
            && Some(promised_epoch) != self.shard.origin.seal_epoch()
            && self.leader_epoch().is_none()
            && self.are_all_frames_applied()
            && self.log_positions.applied_seq == end_seq
            && self.is_log_intact();
        if is_obsolete {
            let state = RecoveredReplicaState {
                last_applied_frame: None,
                next_offsets: Default::default(),
                promised_epoch,
            };
            *self = Self {
                // An election result up to this epoch would refer to the deleted log.
                last_led_epoch: epoch,
                log_match_probe_attempts: self.log_match_probe_attempts,
                ..Self::recover(
                    self.shard,
                    self.local_node,
                    self.boot_number,
                    self.kind,
                    state,
                    self.max_cached_producers,
                )
            };
        }
        is_obsolete
    }

    fn is_log_intact(&self) -> bool {
        self.in_doubt_state.is_none() && !self.epoch_promise_maybe_lost && !self.is_faulted
    }

    /// Truncates the uncommitted frames after this node has left the replica set. `epoch` is the latest epoch that this
    /// node knows.
    ///
    /// Does nothing if the replica has promised a later epoch, because the replica then belongs to a newer replica set.
    /// Also does nothing for a learner, which follows the leader without being a member of the replica set.
    pub(super) fn on_removed(&mut self, epoch: LeaderEpoch, out: &mut Vec<ReplicaEffect>) {
        // If the log may be damaged, do not change it.
        if self.are_all_frames_applied() || !self.is_log_intact() {
            return;
        }
        if epoch > self.promised_epoch {
            self.promise_epoch(epoch, out);
        }
        let is_idle = matches!(self.role, ReplicaRole::Idle) && self.pending_election.is_none();
        if epoch < self.promised_epoch || !is_idle {
            return;
        }
        // Reject further fence requests for this epoch, because the truncation below changes the log end that this
        // replica would report to the election.
        self.last_active_epoch = epoch;
        // In a mirror too, truncate the frames that this region has not committed, although the origin has committed
        // them. If applied, these frames would count as stored by the region, but they cannot be fetched from a node
        // outside the replica set.
        let last_committed =
            self.log.point_at(self.log_positions.committed_seq).unwrap_or_else(|| self.log.applied_point());
        if last_committed.seq < self.log_positions.appended_seq {
            self.log.truncate(last_committed.seq);
            self.log_positions.appended_seq = last_committed.seq;
            self.log_positions.flushed_seq = self.log_positions.flushed_seq.min(last_committed.seq);
            out.push(ReplicaEffect::Truncate { last_kept_point: last_committed });
        }
    }
}
