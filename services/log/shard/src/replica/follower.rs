//! Implements the follower role: find the last frame in common with the leader, truncate after it, append the leader's
//! frames, and report flushes.

use meridian_storage::Frame;
use meridian_types::{LeaderEpoch, NodeId, Seq, SetVersion};

use super::{Home, Replica, Role};
use crate::message::{LogPoint, Message};
use crate::{CopyFault, Effect, Election, rules};

#[derive(Debug)]
pub(super) struct Follower {
    pub epoch: LeaderEpoch,
    pub leader: NodeId,
    set: SetVersion,
    state: State,
    /// The last frame known to match the leader's log. It never decreases within an epoch, because a leader never
    /// truncates.
    common: Seq,
    reported: Seq,
    /// The highest committed mark received from the leader.
    told: Seq,
    /// The leader's log end when the logs first matched in this epoch and boot. Any counted frame that this node may
    /// have lost is at or below it.
    pub goal: Option<Seq>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// Waiting for the leader's response to a probe for `point`.
    Asking {
        attempt: u32,
        at: LogPoint,
    },
    Matched,
}

impl Follower {
    /// Returns whether the leader has confirmed where the two logs match.
    pub fn is_matched(&self) -> bool {
        self.state == State::Matched
    }

    /// Records that the log matches the leader's up to `seq`.
    pub fn has_in_common(&mut self, seq: Seq) {
        self.common = self.common.max(seq);
    }
}

impl Replica {
    pub(super) fn follow(&mut self, election: &Election, out: &mut Vec<Effect>) {
        if let Role::Follower(follower) = &mut self.role
            && follower.epoch == election.epoch
        {
            return;
        }
        self.step_down(out);
        self.acted = election.epoch;
        self.role = Role::Follower(Follower {
            epoch: election.epoch,
            leader: election.leader,
            set: election.set.version,
            state: State::Matched,
            common: Seq::ZERO,
            reported: Seq::ZERO,
            told: Seq::ZERO,
            goal: None,
        });
        self.ask(self.end(), out);
    }

    /// Probes the leader after a reconnect, because it feeds a follower only after a probe.
    pub(super) fn probe_again(&mut self, out: &mut Vec<Effect>) {
        if matches!(self.role, Role::Follower(_)) {
            self.ask(self.end(), out);
        }
    }

    /// Probes again when the leader announces itself: it ignored probes sent before it led, or its response was lost
    /// with a connection. A follower that was matched by frames alone also still needs the leader's log end.
    pub(super) fn on_leads(&mut self, leader: NodeId, epoch: LeaderEpoch, out: &mut Vec<Effect>) {
        if let Role::Follower(follower) = &self.role
            && (follower.leader, follower.epoch) == (leader, epoch)
            && (follower.state != State::Matched || follower.goal.is_none())
        {
            self.ask(self.end(), out);
        }
    }

    fn ask(&mut self, at: LogPoint, out: &mut Vec<Effect>) {
        self.attempts = self.attempts.wrapping_add(1);
        let (attempt, doubt) = (self.attempts, self.doubt.is_some());
        if let Role::Follower(follower) = &mut self.role {
            follower.state = State::Asking { attempt, at };
            // Frames from this leader are known to match, even if it has dropped them since.
            let applied = at.seq <= self.marks.committed.max(follower.common);
            let message = Message::Probe { epoch: follower.epoch, attempt, at, doubt, applied };
            out.push(Effect::Send { to: follower.leader, message });
        }
    }

    /// Returns the probed point, if this replica is waiting for the response to `attempt` in `epoch`.
    fn asking(&self, epoch: LeaderEpoch, attempt: u32) -> Option<LogPoint> {
        match &self.role {
            Role::Follower(Follower { epoch: mine, state: State::Asking { attempt: asked, at }, .. })
                if *mine == epoch && *asked == attempt =>
            {
                Some(*at)
            }
            _ => None,
        }
    }

    pub(super) fn on_mismatch(
        &mut self,
        epoch: LeaderEpoch,
        attempt: u32,
        mine: LogPoint,
        out: &mut Vec<Effect>,
    ) {
        let Some(asked) = self.asking(epoch, attempt) else { return };
        let next = match self.home {
            // Next, probe the newest local frame that the leader may have. It is always below the last probe, so
            // probing terminates.
            Home::Origin => {
                let newest = self.log.newest(mine.seq.min(asked.seq.prev()), mine.epoch);
                newest.filter(|point| point.seq >= self.marks.committed)
            }
            // A mirror has only frames that its origin committed. A shorter leader is merely behind, and any other
            // difference is a fault.
            Home::Copy if mine.seq < asked.seq => match self.log.point(mine.seq) {
                None => return self.say_what_is_applied(out),
                next => next,
            },
            Home::Copy => None,
        };
        match next {
            Some(next) => self.ask(next, out),
            // The leader may have dropped the frame to compare. A committed point needs no comparison, so probe that.
            None if self.home == Home::Origin && asked.seq > self.marks.committed => {
                let committed = self.log.point(self.marks.committed).unwrap_or(self.log.base());
                self.ask(committed, out);
            }
            None => self.fault(CopyFault::LeaderLacks { seq: self.marks.committed.min(asked.seq) }, out),
        }
    }

    /// Tells a mirror's leader that this replica has applied more than the leader has. Nothing is truncated or matched.
    /// The leader either steps down or catches up with the origin.
    fn say_what_is_applied(&self, out: &mut Vec<Effect>) {
        if let Role::Follower(follower) = &self.role {
            let (epoch, set, seq) = (follower.epoch, follower.set, self.log.base().seq);
            out.push(Effect::Send { to: follower.leader, message: Message::Flushed { epoch, set, seq } });
        }
    }

    pub(super) fn on_match(
        &mut self,
        epoch: LeaderEpoch,
        attempt: u32,
        at: LogPoint,
        end: Option<Seq>,
        out: &mut Vec<Effect>,
    ) {
        if let Role::Follower(follower) = &mut self.role
            && follower.epoch == epoch
        {
            follower.goal = follower.goal.or(end);
            if follower.state == State::Matched {
                // Frames already answered this probe. Report again, because the leader may have reset this node's
                // flushed mark.
                self.report(true, out);
                return self.mend(out);
            }
        }
        let Some(asked) = self.asking(epoch, attempt) else { return };
        if asked != at {
            return;
        }
        if self.home == Home::Origin && at.seq < self.marks.committed {
            return self.fault(CopyFault::LeaderLacks { seq: self.marks.committed }, out);
        }
        if self.home == Home::Origin && rules::must_truncate(self.end().seq, at.seq) {
            self.log.truncate(at.seq);
            self.marks.appended = at.seq;
            self.marks.flushed = self.marks.flushed.min(at.seq);
            out.push(Effect::Truncate { after: at });
        }
        if let Role::Follower(follower) = &mut self.role {
            follower.state = State::Matched;
            follower.common = follower.common.max(at.seq);
        }
        self.report(true, out);
        self.mend(out);
        self.count_committed(out);
    }

    /// Returns whether this replica has flushed everything that the leader had when their logs first matched.
    pub(super) fn has_caught_up(&self) -> bool {
        matches!(&self.role, Role::Follower(Follower { state: State::Matched, goal: Some(goal), common, .. })
            if self.marks.flushed.min(*common) >= *goal)
    }

    pub(super) fn on_frames(&mut self, epoch: LeaderEpoch, frames: Vec<Frame>, out: &mut Vec<Effect>) {
        if let Role::Follower(Follower { epoch: mine, state: State::Asking { attempt, at }, .. }) = self.role
            && mine == epoch
            && frames
                .first()
                .is_some_and(|first| first.header.seq == at.seq.next() && first.follows(at.chain))
        {
            // The frames overtook the probe response. Their chain proves that the leader has the probed point.
            self.on_match(epoch, attempt, at, None, out);
        }
        for frame in frames {
            let Role::Follower(follower) = &mut self.role else { return };
            if follower.epoch != epoch || follower.state != State::Matched || self.faulted {
                return;
            }
            let (seq, chain) = (frame.header.seq, frame.header.chain);
            if seq <= self.marks.appended {
                match self.log.point(seq) {
                    // The frame is already applied, and was verified on arrival.
                    None => {}
                    Some(held) if rules::may_stay(held.is(seq, chain)) => {
                        follower.common = follower.common.max(seq);
                    }
                    Some(_) => return self.fault(CopyFault::ChainDiffers { seq, last: self.end().seq }, out),
                }
                continue;
            }
            if seq > self.marks.appended.next() {
                // Earlier frames were lost in transit, so probe again.
                return self.ask(self.end(), out);
            }
            if self.home == Home::Origin && frame.header.log_epoch > epoch.in_origin() {
                // The frame is from a later epoch, so the sender no longer leads that log.
                return;
            }
            if let Err(fault) = self.log.check_next(&frame) {
                return self.fault(fault, out);
            }
            follower.common = seq;
            self.append(frame, out);
        }
        // Newly matched frames may already be flushed.
        self.report(false, out);
        self.mend(out);
    }

    pub(super) fn on_committed(&mut self, epoch: LeaderEpoch, seq: Seq, out: &mut Vec<Effect>) {
        if let Role::Follower(follower) = &mut self.role
            && follower.epoch == epoch
        {
            follower.told = follower.told.max(seq);
            self.count_committed(out);
        }
    }

    /// Advances the committed mark to the leader's, but not past the matched frames. Later local frames may never have
    /// been committed.
    fn count_committed(&mut self, out: &mut Vec<Effect>) {
        let Role::Follower(follower) = &self.role else { return };
        let seq = follower.told.min(follower.common);
        if follower.state == State::Matched && seq > self.marks.committed {
            self.marks.committed = seq;
            self.advance(out);
        }
    }

    pub(super) fn on_confirm(
        &mut self,
        leader: NodeId,
        epoch: LeaderEpoch,
        round: u64,
        out: &mut Vec<Effect>,
    ) {
        let follows = self.follows() == Some((leader, epoch));
        if follows && epoch == self.promised {
            out.push(Effect::Send { to: leader, message: Message::Confirmed { epoch, round } });
        }
    }

    /// Reports the flushed mark to the leader if it has advanced, or always if `force` is set.
    pub(super) fn report(&mut self, anew: bool, out: &mut Vec<Effect>) {
        let flushed = self.marks.flushed;
        let Role::Follower(follower) = &mut self.role else { return };
        if follower.state != State::Matched {
            return;
        }
        let seq = flushed.min(follower.common);
        if anew || seq > follower.reported {
            follower.reported = seq;
            let message = Message::Flushed { epoch: follower.epoch, set: follower.set, seq };
            out.push(Effect::Send { to: follower.leader, message });
        }
    }

    fn fault(&mut self, fault: CopyFault, out: &mut Vec<Effect>) {
        self.faulted = true;
        self.step_down(out);
        out.push(Effect::Fault(fault));
    }
}
