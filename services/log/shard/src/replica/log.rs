//! Tracks the log metadata that the replica needs: the log end, each lane's next offset, and the details needed to
//! truncate each unapplied frame.

use std::collections::{BTreeMap, VecDeque};

use meridian_batch::IdempotentProducer;
use meridian_storage::{ChainHash, DroppedFrameRun, Frame, FrameHeader, FrameKind};
use meridian_types::{Hlc, LogEpoch, Offset, Partition, Seq, ShardId, StreamId};

use crate::message::LogPoint;
use crate::{AppendContext, BatchPosition, PublishRejection, ReplicationError, invariants};

/// The position ([`LogPoint`]) and HLC timestamp of a log's last frame.
#[derive(Clone, Copy, Debug)]
pub(super) struct TimestampedLogPoint {
    pub point: LogPoint,
    pub hlc: Hlc,
}

/// A frame that is in the log but not yet applied to the index.
#[derive(Clone, Copy, Debug)]
pub(super) struct UnappliedFrameMetadata {
    pub timestamped_point: TimestampedLogPoint,
    /// The lane of an Events frame. `None` for other frame kinds.
    pub lane: Option<(StreamId, Partition)>,
    pub previous_end: Offset,
    pub event_hlc: Hlc,
    pub base_offset: Offset,
    pub event_count: u32,
    pub producer: Option<IdempotentProducer>,
}

#[derive(Debug)]
pub(super) struct LogMetadata {
    shard: ShardId,
    /// The last applied frame. It is committed, so it is never truncated.
    applied_tip: TimestampedLogPoint,
    unapplied_frames: VecDeque<UnappliedFrameMetadata>,
    next_offsets: BTreeMap<(StreamId, Partition), Offset>,
}

impl LogMetadata {
    pub fn new(
        shard: ShardId,
        applied_tip: TimestampedLogPoint,
        next_offsets: BTreeMap<(StreamId, Partition), Offset>,
    ) -> Self {
        Self { shard, applied_tip, unapplied_frames: VecDeque::new(), next_offsets }
    }

    pub fn tip(&self) -> TimestampedLogPoint {
        self.unapplied_frames.back().map_or(self.applied_tip, |last_frame| last_frame.timestamped_point)
    }

    /// Returns the last applied frame.
    pub fn applied_point(&self) -> LogPoint {
        self.applied_tip.point
    }

    pub fn next_offset(&self, lane: (StreamId, Partition)) -> Offset {
        self.next_offsets.get(&lane).copied().unwrap_or(Offset::ZERO)
    }

    /// Returns the frame at `seq`, if it is the last applied frame or a later one.
    pub fn point_at(&self, seq: Seq) -> Option<LogPoint> {
        if seq == self.applied_tip.point.seq {
            return Some(self.applied_tip.point);
        }
        let unapplied_index = usize::try_from(seq.0.checked_sub(self.applied_tip.point.seq.0 + 1)?).ok()?;
        self.unapplied_frames.get(unapplied_index).map(|frame| frame.timestamped_point.point)
    }

    /// Returns the position of the newest frame at or below `seq` whose epoch is at most `epoch`. Searches only the
    /// last applied frame and later frames, and returns `None` if none of them qualifies.
    pub fn newest_log_point_up_to(&self, seq: Seq, epoch: LogEpoch) -> Option<LogPoint> {
        let is_within_bounds = |point: &LogPoint| point.seq <= seq && point.epoch <= epoch;
        let unapplied_points = self.unapplied_frames.iter().rev().map(|frame| frame.timestamped_point.point);
        unapplied_points.chain([self.applied_tip.point]).find(is_within_bounds)
    }

    pub fn unapplied_frames(&self) -> impl Iterator<Item = &UnappliedFrameMetadata> {
        self.unapplied_frames.iter()
    }

    /// Checks that a placed batch can be the next frame, whose own HLC would be `frame_hlc`.
    pub fn check_position(
        &self,
        lane: (StreamId, Partition),
        position: BatchPosition,
        context: AppendContext,
        frame_hlc: Hlc,
    ) -> Result<(), PublishRejection> {
        let lane_end = self.next_offset(lane);
        if position.previous_end != lane_end {
            return Err(PublishRejection::LaneEndMismatch { lane_end });
        }
        let era = position.offset.era();
        let is_era_valid =
            if context.era.is_restoring { era <= Offset::MAX_ERA } else { era == context.era.number };
        if position.offset < lane_end || !is_era_valid {
            return Err(PublishRejection::InvalidPosition);
        }
        let Some(original_hlc) = position.original_hlc else { return Ok(()) };
        let last_unapplied = self.unapplied_frames.iter().rfind(|frame| frame.lane == Some(lane));
        if original_hlc <= last_unapplied.map_or(context.last_applied_hlc, |frame| frame.event_hlc) {
            return Err(PublishRejection::InvalidPosition);
        }
        // Advancing the shard's clock instead would let one tenant change the times of the others.
        if original_hlc >= frame_hlc { Err(PublishRejection::HlcInFuture) } else { Ok(()) }
    }

    /// Checks that `frame` is a valid successor of the last frame.
    pub fn check_next_frame(&self, frame: &Frame) -> Result<(), ReplicationError> {
        let header = &frame.header;
        let TimestampedLogPoint { point: last_point, hlc } = self.tip();
        let out_of_order_error = |reason| Err(ReplicationError::OutOfOrder { seq: header.seq, reason });
        if header.shard_id() != self.shard {
            return out_of_order_error("it belongs to another shard");
        }
        if header.seq != last_point.seq.next() {
            return invariants::enforce_seq_gap_rejection(out_of_order_error(
                "its sequence number is not the next one",
            ));
        }
        if !frame.directly_follows(last_point.chain_hash) {
            return Err(ReplicationError::ChainMismatch { seq: header.seq, last_local_seq: last_point.seq });
        }
        if header.log_epoch < last_point.epoch {
            return out_of_order_error("its log epoch is lower than the previous frame's");
        }
        if header.log_epoch == LogEpoch(u32::MAX) {
            // Reject the maximum epoch, because no later leader could follow it.
            return out_of_order_error("its log epoch is the maximum value");
        }
        if header.hlc <= hlc {
            return out_of_order_error("its timestamp (HLC) is not later than the previous frame's");
        }
        if header.kind == FrameKind::Events {
            let lane_end = self.next_offset((header.stream, header.partition));
            if header.base_offset.0.checked_sub(header.extension.hole_len) != Some(lane_end.0) {
                return out_of_order_error("its base offset is not the lane's next offset");
            }
            // Reject an empty or overflowing event count here, because the index would reject it and crash the process
            // at every start.
            if header.event_count == 0
                || header.base_offset.0.checked_add(u64::from(header.event_count)).is_none()
            {
                return out_of_order_error("its event count is invalid");
            }
        }
        Ok(())
    }

    /// Counts the leading `frames` that continue the log without a gap, up to and including the last checkpoint among
    /// them.
    pub fn count_frames_through_last_checkpoint<'a>(&self, frames: impl Iterator<Item = &'a Frame>) -> usize {
        let mut log = Self::new(self.shard, self.tip(), self.next_offsets.clone());
        let mut count = 0;
        for (index, frame) in frames.enumerate() {
            let header = &frame.header;
            if header.kind != FrameKind::Checkpoint && log.check_next_frame(frame).is_ok() {
                log.append(header, None);
                log.mark_applied(header.seq);
                continue;
            }
            let covers_next_frame = (header.seq..=header.last_seq()).contains(&log.tip().point.seq.next());
            let Some(run) = DroppedFrameRun::from_checkpoint(frame).ok().filter(|_| covers_next_frame) else {
                break;
            };
            let point =
                LogPoint { seq: header.last_seq(), epoch: header.log_epoch, chain_hash: header.chain_hash };
            let lane_end_offsets =
                run.lanes().map(|(stream, partition, lane)| ((stream, partition), lane.end_offset));
            log.skip_to(TimestampedLogPoint { point, hlc: header.hlc }, lane_end_offsets);
            count = index + 1;
        }
        count
    }

    pub fn append(&mut self, header: &FrameHeader, producer: Option<IdempotentProducer>) {
        let lane = (header.kind == FrameKind::Events).then_some((header.stream, header.partition));
        if let Some(lane) = lane {
            self.next_offsets.insert(lane, header.next_offset());
        }
        let point = LogPoint { seq: header.seq, epoch: header.log_epoch, chain_hash: header.chain_hash };
        self.unapplied_frames.push_back(UnappliedFrameMetadata {
            timestamped_point: TimestampedLogPoint { point, hlc: header.hlc },
            lane,
            previous_end: header.previous_end(),
            event_hlc: header.event_hlc(),
            base_offset: header.base_offset,
            event_count: header.event_count,
            producer,
        });
    }

    /// Removes every frame after `seq`, which must not be below the last applied seq.
    pub fn truncate(&mut self, seq: Seq) {
        assert!(
            seq >= self.applied_tip.point.seq,
            "internal error: truncating the log after frame {seq} would delete frames that are already applied"
        );
        while let Some(frame) =
            self.unapplied_frames.pop_back_if(|frame| frame.timestamped_point.point.seq > seq)
        {
            match frame.lane {
                Some(lane) if frame.previous_end == Offset::ZERO => drop(self.next_offsets.remove(&lane)),
                Some(lane) => drop(self.next_offsets.insert(lane, frame.previous_end)),
                None => {}
            }
        }
    }

    /// Advances the log past dropped frames. All earlier frames must be applied.
    pub fn skip_to(
        &mut self,
        base: TimestampedLogPoint,
        lane_end_offsets: impl Iterator<Item = ((StreamId, Partition), Offset)>,
    ) {
        debug_assert!(self.unapplied_frames.is_empty(), "what comes before is applied");
        self.applied_tip = base;
        for (lane, end) in lane_end_offsets {
            let next_offset = self.next_offsets.entry(lane).or_insert(end);
            *next_offset = end.max(*next_offset);
        }
    }

    pub fn mark_applied(&mut self, seq: Seq) {
        while let Some(frame) =
            self.unapplied_frames.pop_front_if(|frame| frame.timestamped_point.point.seq <= seq)
        {
            self.applied_tip = frame.timestamped_point;
        }
    }
}

/// The position before the first frame, which is the end of an empty log.
impl Default for TimestampedLogPoint {
    fn default() -> Self {
        Self { point: LogPoint::START, hlc: Hlc::ZERO }
    }
}

impl LogPoint {
    /// Returns whether this point identifies the frame with `seq` and `chain`.
    pub(super) fn matches(&self, seq: Seq, chain: ChainHash) -> bool {
        self.seq == seq && self.chain_hash == chain
    }
}
