//! Tells whoever traces events which batches this node, as a leader, has stored.

use std::time::SystemTime;

use meridian_batch::{Step, TakenStep, Traces};
use meridian_storage::{Frame, FrameKind};

use crate::Home;

/// A frame of events that is on its way to the disk, where somebody traces.
pub(crate) struct Traced {
    frame: Frame,
    since: SystemTime,
}

impl Traced {
    /// A frame that is appended now.
    pub fn new(frame: &Frame) -> Option<Box<Self>> {
        let is_batch = frame.header.kind == FrameKind::Events;
        is_batch.then(|| Box::new(Self { frame: frame.clone(), since: SystemTime::now() }))
    }

    /// It is committed, and on disk at `now`.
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
