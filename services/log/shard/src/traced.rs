//! Times the batches that this node stores as leader, from append to commit, and reports the timings for distributed
//! tracing.

use std::time::SystemTime;

use meridian_batch::{BatchStage, BatchStageTracer, CompletedBatchStage};
use meridian_storage::{Frame, FrameKind};

use crate::ShardKind;

/// An Events frame that is being written while tracing is enabled.
pub(crate) struct TracedFrame {
    frame: Frame,
    appended_at: SystemTime,
}

impl TracedFrame {
    /// Starts timing a frame that was just appended. Returns `None` unless it is an Events frame.
    pub fn new(frame: &Frame) -> Option<Box<Self>> {
        let is_batch = frame.header.kind == FrameKind::Events && !frame.header.is_copied();
        is_batch.then(|| Box::new(Self { frame: frame.clone(), appended_at: SystemTime::now() }))
    }

    /// Records the frame's commit (or, on a mirror, its mirroring) as a completed step in `traces`. `now` is when the
    /// frame was both committed and on disk.
    pub fn record_trace_step(self, kind: ShardKind, now: SystemTime, traces: &dyn BatchStageTracer) {
        let header = self.frame.header;
        traces.record(CompletedBatchStage {
            stage: if kind == ShardKind::Origin { BatchStage::Commit } else { BatchStage::Mirror },
            lane: header.lane(),
            base_offset: header.base_offset,
            event_count: header.event_count,
            batch: self.frame.payload,
            first_traced_offset: header.base_offset,
            min_traced_timestamp: None,
            started_at: self.appended_at,
            duration: now.duration_since(self.appended_at).unwrap_or_default(),
            latency: None,
        });
    }
}
