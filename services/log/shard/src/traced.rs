//! Emits trace steps for the batches that this node stores as leader.

use std::time::SystemTime;

use meridian_batch::{Step, TakenStep, Traces};
use meridian_storage::{Frame, FrameKind};

use crate::Home;

/// An Events frame that is being written while tracing is enabled.
pub(crate) struct Traced {
    frame: Frame,
    since: SystemTime,
}

impl Traced {
    /// Starts timing a frame that was just appended. Returns `None` unless it is an Events frame.
    pub fn new(frame: &Frame) -> Option<Box<Self>> {
        let is_batch = frame.header.kind == FrameKind::Events;
        is_batch.then(|| Box::new(Self { frame: frame.clone(), since: SystemTime::now() }))
    }

    /// Emits the trace step for the frame, which was committed and on disk at `now`.
    pub fn stored(self, home: Home, now: SystemTime, traces: &dyn Traces) {
        let header = self.frame.header;
        traces.take(TakenStep {
            step: if home == Home::Origin { Step::Commit } else { Step::Mirror },
            lane: header.lane(),
            base: header.base_offset,
            events: header.events,
            batch: self.frame.payload,
            from: header.base_offset,
            not_before: None,
            began: self.since,
            took: now.duration_since(self.since).unwrap_or_default(),
            latency: None,
        });
    }
}
