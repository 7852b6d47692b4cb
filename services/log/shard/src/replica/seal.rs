//! Seals an origin's replica for a region restore.
//!
//! The seal is the promise of [`meridian_types::Origin::seal_epoch`], so it survives a restart. A sealed replica never
//! changes its log. It does not even reject fences, because placement would then start a still higher epoch.

use meridian_types::{LogEnd, Seq};

use super::{Replica, ShardKind};
use crate::ReplicaEffect;

/// Identifies the intact frames at the end of a log, so that logs can be compared without reading them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogOutline {
    /// In ascending order: the last applied frame, and after it the last committed one and the last one of each epoch.
    pub points: Vec<LogEnd>,
    /// The last frame that the origin is known to have committed.
    pub committed_seq: Seq,
    pub may_have_lost_frames: bool,
    /// Whether this replica leads a mirror, and has received frames that it has not applied yet.
    pub is_busy: bool,
}

impl LogOutline {
    pub fn applied_seq(&self) -> Seq {
        self.points.first().map_or(Seq::ZERO, |point| point.seq)
    }

    pub fn end(&self) -> LogEnd {
        self.points.last().copied().unwrap_or_default()
    }

    /// Returns how far this log is known to equal a log that contains `points`. An epoch has one leader, so two logs
    /// with frames of one epoch are equal up to the earlier of those frames.
    pub fn common_seq(&self, points: &[LogEnd]) -> Seq {
        let common_seqs = self.points.iter().flat_map(|own| {
            points
                .iter()
                .filter(move |other| other.epoch == own.epoch)
                .map(move |other| other.seq.min(own.seq))
        });
        common_seqs.max().unwrap_or_default()
    }
}

impl Replica {
    pub(super) fn is_sealed(&self) -> bool {
        self.kind == ShardKind::Origin && self.shard.origin.seal_epoch() == Some(self.promised_epoch)
    }

    /// Seals the replica, unless it is a mirror. Returns `None` until the seal, and with it the whole log, is synced.
    pub(crate) fn seal(
        &mut self,
        has_queued_frames: bool,
        out: &mut Vec<ReplicaEffect>,
    ) -> Option<LogOutline> {
        if self.kind == ShardKind::Origin {
            let epoch = self.shard.origin.seal_epoch()?;
            if self.promised_epoch < epoch {
                self.promise_epoch(epoch, out);
            }
            if self.synced_promised_epoch != epoch {
                return None;
            }
        }
        let (copy, applied) = (self.describe_log(has_queued_frames), self.log.applied_point().to_log_end());
        let intact_seq = self.doubt_start_seq().map_or(copy.end.seq, |from| copy.end.seq.min(from.prev()));
        let committed_seq = copy.committed_seq.min(intact_seq).max(applied.seq);
        let mut points = vec![applied];
        let unapplied = self.log.unapplied_frames().map(|frame| frame.timestamped_point.point.to_log_end());
        for point in unapplied.take_while(|point| point.seq <= intact_seq) {
            points.pop_if(|last| {
                last.epoch == point.epoch && last.seq != applied.seq && last.seq != committed_seq
            });
            points.push(point);
        }
        Some(LogOutline {
            points,
            committed_seq,
            may_have_lost_frames: copy.is_in_doubt || copy.is_unsure,
            is_busy: copy.has_queued_frames
                || (self.leader_epoch().is_some() && !self.are_all_frames_applied()),
        })
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{Boot, LeaderEpoch, NodeId, Timestamp};

    use super::*;
    use crate::tests_support::{TEST_SHARD, log_with_epochs};
    use crate::{RecoveredReplicaState, ReplicaInput};

    fn open(promised_epoch: LeaderEpoch) -> Replica {
        let state = RecoveredReplicaState { promised_epoch, ..RecoveredReplicaState::default() };
        let mut replica = Replica::recover(TEST_SHARD, NodeId(1), Boot(1), ShardKind::Origin, state, 1);
        log_with_epochs(&[1, 1, 1, 3, 3]).iter().for_each(|frame| replica.replay(frame).unwrap());
        replica
    }

    fn seal(replica: &mut Replica) -> Option<Vec<(u32, u64)>> {
        let outline = replica.seal(false, &mut Vec::new())?;
        Some(outline.points.iter().map(|point| (point.epoch.0, point.seq.0)).collect())
    }

    #[test]
    fn outlines_the_intact_log_once_the_seal_is_synced() {
        let (mut replica, epoch) = (open(LeaderEpoch(3)), TEST_SHARD.origin.seal_epoch().unwrap());
        replica.step(ReplicaInput::RecoveredAppliedSeq(Seq(1)), Timestamp(0), &mut Vec::new());
        assert_eq!(seal(&mut replica), None);
        replica.step(ReplicaInput::PromiseSynced { epoch }, Timestamp(0), &mut Vec::new());
        assert_eq!(seal(&mut replica), Some(vec![(0, 0), (1, 1), (1, 3), (3, 5)]));
        replica.mark_in_doubt_from(Seq(3));
        assert_eq!(seal(&mut replica), Some(vec![(0, 0), (1, 1), (1, 2)]));
    }

    #[test]
    fn sealed_replica_ignores_placement_after_a_restart() {
        let seal_epoch = TEST_SHARD.origin.seal_epoch().unwrap();
        let (mut replica, mut effects) = (open(seal_epoch), Vec::new());
        for epoch in [LeaderEpoch(4), seal_epoch.next()] {
            replica.step(ReplicaInput::Fence { epoch }, Timestamp(0), &mut effects);
            replica.step(ReplicaInput::RemovedFromReplicaSet { epoch }, Timestamp(0), &mut effects);
        }
        assert!(effects.is_empty());
        assert_eq!(seal(&mut replica), Some(vec![(0, 0), (1, 3), (3, 5)]));
    }
}
