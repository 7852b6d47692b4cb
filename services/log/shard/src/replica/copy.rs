//! Appends the frames that a stream's move copies from another shard.

use meridian_storage::{
    CopySource, Frame, FrameHeader, FrameKind, HeaderExtension, MAX_FRAME_HEADER_BYTES,
    MAX_FRAME_PAYLOAD_BYTES,
};
use meridian_types::{Lane, Timestamp};

use super::{Replica, ReplicaRole, ShardKind};
use crate::{PublishAck, PublishRejection, ReplicaEffect, RequestId};

impl Replica {
    /// Appends all of `frames` to the stored lane `target`, or none. The lane has had no publishes yet, so no producer
    /// of it is cached.
    pub(crate) fn append_copy(
        &mut self,
        request_id: RequestId,
        target: Lane,
        frames: Vec<Frame>,
        now: Timestamp,
        out: &mut Vec<ReplicaEffect>,
    ) {
        if let Err(reason) = self.check_copy(target, &frames) {
            return out.push(ReplicaEffect::Reject { request_id, reason });
        }
        let mut ack = None;
        for Frame { header, payload } in frames {
            let (lane, base_offset) = (header.lane(), header.base_offset);
            let source =
                CopySource { hlc: header.received_hlc(), origin: lane.origin, is_gap: header.is_gap() };
            let fields = FrameHeader {
                kind: FrameKind::Events,
                tenant: header.tenant,
                stream: target.stream,
                partition: target.partition,
                base_offset,
                event_count: header.event_count,
                extension: HeaderExtension { source: Some(source), ..header.original().extension },
                // The lane's later events must follow the copied ones, even if this node's clock is behind.
                ..self.frame_header_template(now.max(Timestamp(source.hlc.time().0 + 1)))
            };
            let mut frame = Frame::build(fields, self.log_end().chain_hash, payload);
            if header.is_compacted() {
                frame = frame.compacted(frame.payload.clone()).expect("the size was checked");
            }
            ack =
                Some(PublishAck { lane, base_offset, seq: fields.seq, hlc: fields.hlc, is_duplicate: false });
            self.append(frame, out);
        }
        if let (ReplicaRole::Leader(leader), Some(ack)) = (&mut self.role, ack) {
            leader.await_commit(request_id, ack);
        }
    }

    fn check_copy(&self, target: Lane, frames: &[Frame]) -> Result<(), PublishRejection> {
        if !self.accepts_writes() || self.kind != ShardKind::Origin {
            return Err(PublishRejection::NotLeader);
        }
        let is_valid = |Frame { header, payload }: &Frame| {
            header.kind == FrameKind::Events
                && (header.stream, header.partition.logical()) == (target.stream, target.partition.logical())
                && header.extension.hole_len <= header.base_offset.0
                && header.event_count > 0
                && header.next_offset().0 < u64::MAX
                && payload.len() + MAX_FRAME_HEADER_BYTES <= MAX_FRAME_PAYLOAD_BYTES
        };
        let is_valid = target.partition.generation() > 0
            && target.origin == self.shard.origin
            && frames.iter().all(is_valid)
            && frames.windows(2).all(|pair| pair[0].header.next_offset() == pair[1].header.previous_end());
        let first = frames.first().filter(|_| is_valid).ok_or(PublishRejection::InvalidPosition)?;
        let lane_end = self.next_offset(target.stream, target.partition);
        if first.header.previous_end() == lane_end {
            Ok(())
        } else {
            Err(PublishRejection::LaneEndMismatch { lane_end })
        }
    }
}
