//! Keeps the small frames that several consumers read, so that they share one read and one verification.

use std::collections::HashMap;

use crate::frame::Frame;
use crate::location::FrameLocation;

/// Maximum memory of each of the two generations.
const GENERATION_BYTES: usize = 8 << 20;
/// Estimated memory of a frame beyond its bytes. A table that has just grown is half empty.
const OVERHEAD_BYTES_PER_FRAME: usize = 2 * size_of::<(FrameLocation, Frame)>() + 64;

/// The most recently inserted frames. A location is never reused, so an entry cannot become stale.
#[derive(Default)]
pub(super) struct SharedFrames {
    newer: HashMap<FrameLocation, Frame>,
    older: HashMap<FrameLocation, Frame>,
    newer_bytes: usize,
}

impl SharedFrames {
    pub fn get(&self, location: FrameLocation) -> Option<Frame> {
        self.newer.get(&location).or_else(|| self.older.get(&location)).cloned()
    }

    pub fn insert(&mut self, location: FrameLocation, frame: Frame) {
        let bytes = location.len as usize + OVERHEAD_BYTES_PER_FRAME;
        if self.newer_bytes + bytes > GENERATION_BYTES {
            self.evict_older();
        }
        if self.newer.insert(location, frame).is_none() {
            self.newer_bytes += bytes;
        }
    }

    /// Evicts the frames that were inserted before the previous call.
    pub fn evict_older(&mut self) {
        (self.older, self.newer_bytes) = (std::mem::take(&mut self.newer), 0);
    }
}
