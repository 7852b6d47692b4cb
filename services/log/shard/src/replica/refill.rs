//! Refills a fenced replica with frames from other copies of its log, before the replica leads.
//!
//! The caller must ensure that no other replica can be elected. Refilled frames count as committed, and replace the
//! uncommitted frames that contradict them. A replica that is in doubt stays so until the refill is finished.

use bytes::Bytes;
use meridian_batch::{TransactionMarker, epoch_for_home_revision, with_offset_and_epoch};
use meridian_storage::{Frame, FrameHeader, FrameKind, HeaderExtension, StateRow};
use meridian_types::{Lane, LeaderEpoch, LogEnd, Offset, Seq, TenantId, Timestamp};

use super::{Replica, ReplicaRole, ShardKind};
use crate::ReplicaEffect;
use crate::message::LogPoint;

const MAX_FENCES_PER_FRAME: usize = 4096;

/// A marker that a restore appends to a lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LaneMarker {
    pub tenant: TenantId,
    /// A stored lane.
    pub lane: Lane,
    /// The marker follows a hole if the lane ends before this offset.
    pub min_offset: Offset,
    pub marker: TransactionMarker,
    /// Set if the stream's home has ever moved.
    pub home_revision: Option<u64>,
}

#[derive(Debug)]
pub enum RefillStep {
    /// Starts the refill. With `commits_log`, no frame of the present log can be replaced.
    Begin { commits_log: bool },
    /// Consecutive frames, from the one after the last committed frame. Either none is a checkpoint, or the first and
    /// the last are. Frames may follow a checkpoint only if it extends the log.
    Frames(Vec<Frame>),
    /// Commits or drops the frames that are still uncommitted.
    SettleTail { is_kept: bool },
    /// Appends and commits the first frames of the refill's epoch, so that they precede every leader's.
    OpenEra { fences: Vec<StateRow>, markers: Vec<LaneMarker>, now: Timestamp },
    /// Appends and commits empty frames up to `last_seq`.
    Pad { last_seq: Seq, now: Timestamp },
    /// Accepts the log as complete, which ends the replica's doubt.
    Finish,
}

impl RefillStep {
    /// Removes and returns the frames that are installed together with a leading checkpoint.
    pub(crate) fn split_off_after_checkpoint(&mut self) -> Vec<Frame> {
        match self {
            Self::Frames(frames)
                if frames.first().is_some_and(|first| first.header.kind == FrameKind::Checkpoint) =>
            {
                frames.split_off(1)
            }
            _ => Vec::new(),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RefillError {
    #[error("the replica has left the epoch, has stopped or has failed; if this repeats, restart its node")]
    Interrupted,
    #[error("the frames do not continue the replica's committed log")]
    Diverged,
}

/// The extent and condition of one replica's log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogCopy {
    /// The last frame that the origin is known to have committed.
    pub committed_seq: Seq,
    pub end: LogEnd,
    pub is_in_doubt: bool,
    pub is_unsure: bool,
    /// Whether frames have arrived from another region that are not in the log yet.
    pub has_queued_frames: bool,
}

impl Replica {
    pub(crate) fn describe_log(&self, has_queued_frames: bool) -> LogCopy {
        let end = self.log_end().to_log_end();
        LogCopy {
            committed_seq: match self.kind {
                ShardKind::Origin => self.log_positions.committed_seq,
                ShardKind::Mirror => end.seq,
            },
            end,
            is_in_doubt: self.doubt_start_seq().is_some(),
            is_unsure: self.is_unsure(),
            has_queued_frames: has_queued_frames && self.leader_epoch().is_some(),
        }
    }

    /// Takes one step of a refill in `epoch`. Returns the checkpoint that the caller must install, if there is one.
    pub(crate) fn refill(
        &mut self,
        epoch: LeaderEpoch,
        step: RefillStep,
        out: &mut Vec<ReplicaEffect>,
    ) -> Result<Option<Frame>, RefillError> {
        if matches!(step, RefillStep::Begin { .. }) {
            self.refill_epoch = self.refill_epoch.max(Some(epoch));
        }
        if !self.is_refilling(epoch) {
            return Err(RefillError::Interrupted);
        }
        let mut result = Ok(None);
        match step {
            RefillStep::Begin { commits_log } => {
                self.persist_doubt(out);
                if commits_log || self.kind == ShardKind::Mirror {
                    self.log_positions.committed_seq = self.log_positions.appended_seq;
                }
            }
            RefillStep::Frames(frames) => {
                result = frames.into_iter().try_fold(None, |_, frame| self.refill_frame(frame, out));
            }
            RefillStep::SettleTail { is_kept: true } => {
                self.log_positions.committed_seq = self.log_positions.appended_seq;
            }
            RefillStep::SettleTail { is_kept: false } => {
                let committed = self.log.point_at(self.log_positions.committed_seq);
                self.drop_frames_after(committed.ok_or(RefillError::Interrupted)?, out);
            }
            RefillStep::OpenEra { fences, markers, now } => {
                result = self.open_era(epoch, &fences, markers, now, out).map(|()| None);
            }
            RefillStep::Pad { last_seq, now } => {
                while result.is_ok() && self.log_end().seq < last_seq {
                    let header =
                        FrameHeader { log_epoch: epoch.in_origin(), ..self.frame_header_template(now) };
                    let frame = Frame::build(header, self.log_end().chain_hash, Bytes::new());
                    result = self.refill_frame(frame, out);
                }
            }
            RefillStep::Finish => self.discard_frames_in_doubt(out),
        }
        self.commit_and_apply(out);
        self.log_positions.assert_ordered();
        result
    }

    pub(super) fn is_refilling(&self, epoch: LeaderEpoch) -> bool {
        self.refill_epoch == Some(epoch)
            && (self.promised_epoch, self.synced_promised_epoch) == (epoch, epoch)
            && self.last_led_epoch < epoch
            && matches!(self.role, ReplicaRole::Idle)
            && !self.is_faulted
    }

    fn drop_frames_after(&mut self, committed: LogPoint, out: &mut Vec<ReplicaEffect>) {
        if committed.seq < self.log_positions.appended_seq {
            self.log.truncate(committed.seq);
            self.log_positions.appended_seq = committed.seq;
            self.log_positions.flushed_seq = self.log_positions.flushed_seq.min(committed.seq);
            out.push(ReplicaEffect::Truncate { last_kept_point: committed });
        }
    }

    fn open_era(
        &mut self,
        epoch: LeaderEpoch,
        fences: &[StateRow],
        markers: Vec<LaneMarker>,
        now: Timestamp,
        out: &mut Vec<ReplicaEffect>,
    ) -> Result<(), RefillError> {
        let log_epoch = epoch.in_origin();
        let mut append = |replica: &mut Self, header: FrameHeader, payload: Bytes| {
            let frame =
                Frame::build(FrameHeader { log_epoch, ..header }, replica.log_end().chain_hash, payload);
            replica.refill_frame(frame, out).map(drop)
        };
        for rows in fences.chunks(MAX_FENCES_PER_FRAME) {
            let header = FrameHeader { kind: FrameKind::CursorCommit, ..self.frame_header_template(now) };
            append(self, header, StateRow::encode_all(rows))?;
        }
        for LaneMarker { tenant, lane, min_offset, marker, home_revision } in markers {
            let lane_end = self.log.next_offset((lane.stream, lane.partition));
            let base_offset = lane_end.max(min_offset);
            let header = FrameHeader {
                kind: FrameKind::Events,
                tenant,
                stream: lane.stream,
                partition: lane.partition,
                base_offset,
                event_count: 1,
                extension: HeaderExtension { hole_len: base_offset.0 - lane_end.0, ..Default::default() },
                ..self.frame_header_template(now)
            };
            let batch = marker.to_batch(now).map_err(|_| RefillError::Interrupted)?;
            let stamp = home_revision.map_or(log_epoch, epoch_for_home_revision);
            append(self, header, with_offset_and_epoch(batch, base_offset, stamp))?;
        }
        Ok(())
    }

    fn refill_frame(
        &mut self,
        frame: Frame,
        out: &mut Vec<ReplicaEffect>,
    ) -> Result<Option<Frame>, RefillError> {
        let (header, last_seq) = (frame.header, frame.header.last_seq());
        let committed =
            self.log.point_at(self.log_positions.committed_seq).ok_or(RefillError::Interrupted)?;
        if !(header.seq..=last_seq).contains(&committed.seq.next()) {
            return Err(RefillError::Interrupted);
        }
        if !self.log.point_at(last_seq).is_some_and(|point| point.matches(last_seq, header.chain_hash)) {
            let is_checkpoint = header.kind == FrameKind::Checkpoint;
            let is_chained = is_checkpoint || frame.directly_follows(committed.chain_hash);
            if !is_chained || header.log_epoch < committed.epoch {
                return Err(RefillError::Diverged);
            }
            self.drop_frames_after(committed, out);
            if is_checkpoint {
                return Ok(Some(frame));
            }
            self.log.check_next_frame(&frame).map_err(|_| RefillError::Diverged)?;
            self.append(frame, out);
        }
        self.log_positions.committed_seq = last_seq;
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use meridian_storage::DroppedFrameRun;
    use meridian_types::{Boot, LogEpoch, NodeId};

    use super::*;
    use crate::tests_support::{TEST_SHARD, log_with_epochs as log};
    use crate::{RecoveredReplicaState, ReplicaInput};

    const EPOCH: LeaderEpoch = LeaderEpoch(9);

    fn refilling_replica(epochs: &[u32], commits_log: bool) -> Replica {
        let state = RecoveredReplicaState { promised_epoch: EPOCH, ..RecoveredReplicaState::default() };
        let mut replica = Replica::recover(TEST_SHARD, NodeId(1), Boot(1), ShardKind::Origin, state, 1);
        log(epochs).iter().for_each(|frame| replica.replay(frame).unwrap());
        replica.mark_in_doubt_from(replica.log_end().seq.next());
        replica.refill(EPOCH, RefillStep::Begin { commits_log }, &mut Vec::new()).unwrap();
        replica
    }

    fn send(replica: &mut Replica, frames: &[Frame]) -> Result<Option<Frame>, RefillError> {
        replica.refill(EPOCH, RefillStep::Frames(frames.to_vec()), &mut Vec::new())
    }

    #[test]
    fn keeps_uncommitted_frames_unless_a_mirror_contradicts_them() {
        let mut replica = refilling_replica(&[1, 1, 3, 3], false);
        let mirror = log(&[1, 1, 2]);
        send(&mut replica, &mirror[..2]).unwrap();
        assert_eq!((replica.log_positions().committed_seq, replica.log_end().seq), (Seq(2), Seq(4)));
        send(&mut replica, &mirror[2..]).unwrap();
        assert_eq!(replica.chain_hash(), mirror[2].header.chain_hash);
        assert!(replica.doubt_start_seq().is_some());
        replica.refill(EPOCH, RefillStep::Finish, &mut Vec::new()).unwrap();
        assert_eq!(replica.doubt_start_seq(), None);
    }

    #[test]
    fn rejects_a_diverged_copy_and_an_old_epoch() {
        let mut replica = refilling_replica(&[1, 2], true);
        assert_eq!(send(&mut replica, &log(&[1, 1, 2])[2..]), Err(RefillError::Diverged));
        replica.step(ReplicaInput::Fence { epoch: EPOCH.next() }, Timestamp(0), &mut Vec::new());
        assert_eq!(send(&mut replica, &log(&[1, 2, 2])[2..]), Err(RefillError::Interrupted));
        assert_eq!(replica.log_end().seq, Seq(2));
    }

    #[test]
    fn pads_the_log_once() {
        let mut replica = refilling_replica(&[1, 1], true);
        for last_seq in [Seq(5), Seq(4)] {
            replica.refill(EPOCH, RefillStep::Pad { last_seq, now: Timestamp(9) }, &mut Vec::new()).unwrap();
            assert_eq!(replica.log_positions().committed_seq, Seq(5));
        }
    }

    #[test]
    fn installs_a_checkpoint_only_for_missing_frames() {
        let checkpoint = [DroppedFrameRun::new(&log(&[1])[0].header, Timestamp(0)).to_checkpoint()];
        assert_eq!(send(&mut refilling_replica(&[1], false), &checkpoint), Ok(None));
        let mut empty = refilling_replica(&[], false);
        assert!(send(&mut empty, &checkpoint).unwrap().is_some());
        assert_eq!(empty.may_install_checkpoint(EPOCH), Some(true));
    }

    #[test]
    fn opens_the_era_after_the_settled_tail() {
        let (lane, min_offset) = (Lane::default(), Offset::ZERO.advanced_to_era(1));
        let marker = LaneMarker {
            tenant: TenantId(1),
            lane,
            min_offset,
            marker: TransactionMarker::LOSS,
            home_revision: None,
        };
        for (is_kept, last_seq) in [(true, 5), (false, 3)] {
            let mut replica = refilling_replica(&[1, 1, 1], false);
            send(&mut replica, &log(&[1])).unwrap();
            let open =
                RefillStep::OpenEra { fences: Vec::new(), markers: vec![marker; 2], now: Timestamp(9) };
            for step in [RefillStep::SettleTail { is_kept }, open] {
                replica.refill(EPOCH, step, &mut Vec::new()).unwrap();
            }
            assert_eq!(
                (replica.log_positions().committed_seq, replica.log_end().epoch),
                (Seq(last_seq), LogEpoch(9))
            );
            assert_eq!(replica.next_offset(lane.stream, lane.partition), min_offset.plus(2));
        }
    }
}
