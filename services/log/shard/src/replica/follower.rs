//! Implements the follower role: find the last frame in common with the leader, truncate after it, append the leader's
//! frames, and report flushes.

use meridian_storage::Frame;
use meridian_types::{LeaderEpoch, NodeId, Seq, SetVersion};

use super::{Replica, ReplicaRole, ShardKind};
use crate::message::{LogPoint, ReplicaMessage};
use crate::{ReplicaEffect, ReplicationError, ShardElectionResult, invariants};

#[derive(Debug)]
pub(super) struct Follower {
    pub epoch: LeaderEpoch,
    pub leader: NodeId,
    replica_set_version: SetVersion,
    match_state: LogMatchState,
    /// The last frame known to match the leader's log. It never decreases within an epoch, because a leader never
    /// truncates.
    matched_seq: Seq,
    reported_flushed_seq: Seq,
    /// The highest committed seq that the leader has reported.
    leader_committed_seq: Seq,
    /// The leader's last seq when this follower's log first matched the leader's, in the current epoch and since this
    /// node started. A follower that reaches this seq has regained every frame that it may have lost.
    pub catch_up_target_seq: Option<Seq>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LogMatchState {
    /// The follower has asked whether the leader's log contains `probed_point`, and is waiting for the response.
    Probing {
        probe_attempt: u32,
        probed_point: LogPoint,
    },
    Matched,
}

impl Follower {
    /// Returns whether the leader has confirmed where the two logs match.
    pub fn has_matched_leader_log(&self) -> bool {
        self.match_state == LogMatchState::Matched
    }

    pub fn has_matched_through(&self, seq: Seq) -> bool {
        self.has_matched_leader_log() && seq <= self.matched_seq
    }

    /// Records that the log matches the leader's up to `seq`.
    pub fn advance_matched_seq(&mut self, seq: Seq) {
        self.matched_seq = self.matched_seq.max(seq);
    }
}

impl Replica {
    pub(super) fn follow(&mut self, election: &ShardElectionResult, out: &mut Vec<ReplicaEffect>) {
        if let ReplicaRole::Follower(follower) = &mut self.role
            && follower.epoch == election.epoch
        {
            return;
        }
        self.step_down(out);
        self.last_active_epoch = election.epoch;
        self.role = ReplicaRole::Follower(Follower {
            epoch: election.epoch,
            leader: election.leader,
            replica_set_version: election.replica_set.version,
            match_state: LogMatchState::Matched,
            matched_seq: Seq::ZERO,
            reported_flushed_seq: Seq::ZERO,
            leader_committed_seq: Seq::ZERO,
            catch_up_target_seq: None,
        });
        self.send_log_match_probe(self.log_end(), out);
    }

    /// Asks the leader again where their logs match, after a reconnect. The leader streams frames to a follower only
    /// after such a probe.
    pub(super) fn restart_log_match_probe(&mut self, out: &mut Vec<ReplicaEffect>) {
        if matches!(self.role, ReplicaRole::Follower(_)) {
            self.send_log_match_probe(self.log_end(), out);
        }
    }

    /// Handles a leader's announcement by resending the log-matching probe, in case an earlier probe or its response
    /// was lost. No probe is needed if the logs already match and this follower knows the leader's log end.
    pub(super) fn on_new_leader(&mut self, leader: NodeId, epoch: LeaderEpoch, out: &mut Vec<ReplicaEffect>) {
        if let ReplicaRole::Follower(follower) = &self.role
            && (follower.leader, follower.epoch) == (leader, epoch)
            && (follower.match_state != LogMatchState::Matched || follower.catch_up_target_seq.is_none())
        {
            self.send_log_match_probe(self.log_end(), out);
        }
    }

    fn send_log_match_probe(&mut self, probed_point: LogPoint, out: &mut Vec<ReplicaEffect>) {
        self.log_match_probe_attempts = self.log_match_probe_attempts.wrapping_add(1);
        let (probe_attempt, in_doubt) =
            (self.log_match_probe_attempts, self.in_doubt_state.is_some() || self.is_unsure());
        if let ReplicaRole::Follower(follower) = &mut self.role {
            follower.match_state = LogMatchState::Probing { probe_attempt, probed_point };
            // Frames received from this leader are known to match its log, even if the leader has since deleted them.
            let is_known_to_match =
                probed_point.seq <= self.log_positions.committed_seq.max(follower.matched_seq);
            let message = ReplicaMessage::ProbeLogMatch {
                epoch: follower.epoch,
                probe_attempt,
                probed_point,
                in_doubt,
                is_known_to_match,
            };
            out.push(ReplicaEffect::Send { to: follower.leader, message });
        }
    }

    /// Returns the log position that this follower sent in probe number `attempt` of `epoch`, if the follower is still
    /// waiting for the response to that probe.
    fn point_of_pending_probe(&self, epoch: LeaderEpoch, attempt: u32) -> Option<LogPoint> {
        match &self.role {
            ReplicaRole::Follower(Follower {
                epoch: current_epoch,
                match_state: LogMatchState::Probing { probe_attempt: current_attempt, probed_point },
                ..
            }) if *current_epoch == epoch && *current_attempt == attempt => Some(*probed_point),
            _ => None,
        }
    }

    pub(super) fn on_log_mismatch(
        &mut self,
        epoch: LeaderEpoch,
        attempt: u32,
        leader_point: LogPoint,
        out: &mut Vec<ReplicaEffect>,
    ) {
        if matches!(&self.role, ReplicaRole::Follower(follower) if follower.epoch == epoch && follower.has_matched_leader_log())
        {
            // An outdated probe has reached the leader late. If it reported a doubt, the leader no longer counts this
            // follower's flushes.
            return self.send_log_match_probe(self.log_end(), out);
        }
        let Some(probed_point) = self.point_of_pending_probe(epoch, attempt) else { return };
        let next_probe_point = match self.kind {
            // Next, probe the newest local frame that the leader may have. It is always below the last probe, so
            // probing terminates.
            ShardKind::Origin => {
                let newest_point = self.log.newest_log_point_up_to(
                    leader_point.seq.min(probed_point.seq.prev()),
                    leader_point.epoch,
                );
                newest_point.filter(|point| point.seq >= self.log_positions.committed_seq)
            }
            // A mirror has only frames that its origin committed, so a leader with a shorter log is merely behind. Any
            // other mismatch is a fault.
            ShardKind::Mirror if leader_point.seq < probed_point.seq => {
                match self.log.point_at(leader_point.seq) {
                    None => return self.report_applied_seq(out),
                    next_probe_point => next_probe_point,
                }
            }
            ShardKind::Mirror => None,
        };
        match next_probe_point {
            Some(next_probe_point) => self.send_log_match_probe(next_probe_point, out),
            // Probe with the last committed frame instead. The leader accepts a committed frame without comparing it,
            // so the probe succeeds even if the leader has deleted its own copy of the frame.
            None if self.kind == ShardKind::Origin && probed_point.seq > self.log_positions.committed_seq => {
                let committed_point =
                    self.log.point_at(self.log_positions.committed_seq).unwrap_or(self.log.applied_point());
                self.send_log_match_probe(committed_point, out);
            }
            None => self.enter_faulted_state(
                ReplicationError::LeaderMissingFrame {
                    seq: self.log_positions.committed_seq.min(probed_point.seq),
                },
                out,
            ),
        }
    }

    /// Reports this follower's applied seq to a mirror's leader that has fewer frames. The follower's log stays
    /// unchanged, and the leader either steps down or catches up with the origin.
    fn report_applied_seq(&self, out: &mut Vec<ReplicaEffect>) {
        if let ReplicaRole::Follower(follower) = &self.role {
            let (epoch, replica_set_version, seq) =
                (follower.epoch, follower.replica_set_version, self.log.applied_point().seq);
            out.push(ReplicaEffect::Send {
                to: follower.leader,
                message: ReplicaMessage::Flushed { epoch, replica_set_version, seq },
            });
        }
    }

    pub(super) fn on_log_match(
        &mut self,
        epoch: LeaderEpoch,
        attempt: u32,
        point: LogPoint,
        leader_end: Option<Seq>,
        out: &mut Vec<ReplicaEffect>,
    ) {
        if let ReplicaRole::Follower(follower) = &mut self.role
            && follower.epoch == epoch
        {
            follower.catch_up_target_seq = follower.catch_up_target_seq.or(leader_end);
            if follower.match_state == LogMatchState::Matched {
                // Frames that arrived before this response already proved that the logs match. Report the flushed seq
                // again, because the probe may have made the leader discard the previous report.
                self.report_flushed_seq(true, out);
                return self.clear_doubt_if_caught_up(out);
            }
        }
        let Some(probed_point) = self.point_of_pending_probe(epoch, attempt) else { return };
        if probed_point != point {
            return;
        }
        if self.kind == ShardKind::Origin && point.seq < self.log_positions.committed_seq {
            return self.enter_faulted_state(
                ReplicationError::LeaderMissingFrame { seq: self.log_positions.committed_seq },
                out,
            );
        }
        if self.kind == ShardKind::Origin && invariants::follower_must_truncate(self.log_end().seq, point.seq)
        {
            self.log.truncate(point.seq);
            self.log_positions.appended_seq = point.seq;
            self.log_positions.flushed_seq = self.log_positions.flushed_seq.min(point.seq);
            out.push(ReplicaEffect::Truncate { last_kept_point: point });
        }
        if let ReplicaRole::Follower(follower) = &mut self.role {
            follower.match_state = LogMatchState::Matched;
            follower.matched_seq = follower.matched_seq.max(point.seq);
        }
        self.report_flushed_seq(true, out);
        self.clear_doubt_if_caught_up(out);
        self.advance_committed_seq(out);
    }

    /// Returns whether this replica has flushed everything that the leader had when their logs first matched.
    pub(super) fn has_caught_up(&self) -> bool {
        matches!(&self.role, ReplicaRole::Follower(Follower { match_state: LogMatchState::Matched, catch_up_target_seq: Some(catch_up_target), matched_seq, .. })
            if self.log_positions.flushed_seq.min(*matched_seq) >= *catch_up_target)
    }

    pub(super) fn on_frames(&mut self, epoch: LeaderEpoch, frames: Vec<Frame>, out: &mut Vec<ReplicaEffect>) {
        if let ReplicaRole::Follower(Follower {
            epoch: current_epoch,
            match_state: LogMatchState::Probing { probe_attempt, probed_point },
            ..
        }) = self.role
            && current_epoch == epoch
            && frames.first().is_some_and(|first_frame| {
                first_frame.header.seq == probed_point.seq.next()
                    && first_frame.directly_follows(probed_point.chain_hash)
            })
        {
            // Treat these frames as a successful response to the probe, which has not been answered yet. Their hash
            // chain proves that the leader's log contains the probed point.
            self.on_log_match(epoch, probe_attempt, probed_point, None, out);
        }
        for frame in frames {
            let ReplicaRole::Follower(follower) = &mut self.role else { return };
            if follower.epoch != epoch || follower.match_state != LogMatchState::Matched || self.is_faulted {
                return;
            }
            let (seq, chain) = (frame.header.seq, frame.header.chain_hash);
            if seq <= self.log_positions.appended_seq {
                match self.log.point_at(seq) {
                    // The frame is already applied, and was verified on arrival.
                    None => {}
                    Some(existing_point)
                        if invariants::follower_may_keep_frame(existing_point.matches(seq, chain)) =>
                    {
                        follower.matched_seq = follower.matched_seq.max(seq);
                    }
                    Some(_) => {
                        return self.enter_faulted_state(
                            ReplicationError::ChainMismatch { seq, last_local_seq: self.log_end().seq },
                            out,
                        );
                    }
                }
                continue;
            }
            if seq > self.log_positions.appended_seq.next() {
                // Frames before this one were lost in transit, so send the leader a new probe to find where the two
                // logs match.
                return self.send_log_match_probe(self.log_end(), out);
            }
            if self.kind == ShardKind::Origin && frame.header.log_epoch > epoch.in_origin() {
                // Ignore a frame that was written in a later epoch than the sender's, because the sender is then no
                // longer the shard's leader.
                return;
            }
            if let Err(error) = self.log.check_next_frame(&frame) {
                return self.enter_faulted_state(error, out);
            }
            follower.matched_seq = seq;
            self.append(frame, out);
        }
        // Report the flushed position now, because frames just found to match the leader's log may already be flushed.
        self.report_flushed_seq(false, out);
        self.clear_doubt_if_caught_up(out);
    }

    pub(super) fn on_committed(&mut self, epoch: LeaderEpoch, seq: Seq, out: &mut Vec<ReplicaEffect>) {
        if let ReplicaRole::Follower(follower) = &mut self.role
            && follower.epoch == epoch
        {
            follower.leader_committed_seq = follower.leader_committed_seq.max(seq);
            self.advance_committed_seq(out);
        }
    }

    /// Advances the commit position to the leader's, but only over frames that are known to match the leader's log.
    /// Later local frames may never have been committed.
    fn advance_committed_seq(&mut self, out: &mut Vec<ReplicaEffect>) {
        let ReplicaRole::Follower(follower) = &self.role else { return };
        let seq = follower.leader_committed_seq.min(follower.matched_seq);
        if follower.match_state == LogMatchState::Matched && seq > self.log_positions.committed_seq {
            self.log_positions.committed_seq = seq;
            self.commit_and_apply(out);
        }
    }

    pub(super) fn on_confirm_leadership(
        &mut self,
        leader: NodeId,
        epoch: LeaderEpoch,
        confirmation_round: u64,
        out: &mut Vec<ReplicaEffect>,
    ) {
        let is_following = self.followed_leader() == Some((leader, epoch));
        if is_following && epoch == self.promised_epoch {
            out.push(ReplicaEffect::Send {
                to: leader,
                message: ReplicaMessage::LeadershipConfirmed { epoch, confirmation_round },
            });
        }
    }

    /// Reports the last flushed seq to the leader if the seq has advanced, or always if `force` is set.
    pub(super) fn report_flushed_seq(&mut self, force: bool, out: &mut Vec<ReplicaEffect>) {
        let flushed_seq = self.log_positions.flushed_seq;
        let ReplicaRole::Follower(follower) = &mut self.role else { return };
        if follower.match_state != LogMatchState::Matched {
            return;
        }
        let seq = flushed_seq.min(follower.matched_seq);
        if force || seq > follower.reported_flushed_seq {
            follower.reported_flushed_seq = seq;
            let message = ReplicaMessage::Flushed {
                epoch: follower.epoch,
                replica_set_version: follower.replica_set_version,
                seq,
            };
            out.push(ReplicaEffect::Send { to: follower.leader, message });
        }
    }

    fn enter_faulted_state(&mut self, error: ReplicationError, out: &mut Vec<ReplicaEffect>) {
        self.is_faulted = true;
        self.step_down(out);
        out.push(ReplicaEffect::Fault(error));
    }
}
