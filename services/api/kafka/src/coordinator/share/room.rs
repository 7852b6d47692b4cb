//! Memory accounting for share groups: members, sessions, leases and in-flight responses. The counter is shared with
//! the node's consumer groups.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

/// A memory limit in bytes. Clones share one counter.
#[derive(Clone, Debug)]
pub(crate) struct Room {
    taken: Arc<AtomicUsize>,
    most: usize,
}

impl Room {
    /// Creates a budget that rejects reservations that would raise the shared `used` counter above `limit`.
    pub fn new(taken: Arc<AtomicUsize>, most: usize) -> Self {
        Self { taken, most }
    }

    /// Returns `None` if `bytes` would exceed the limit.
    pub fn take(&self, bytes: usize) -> Option<Taken> {
        let mut taken = Taken { room: self.clone(), bytes: 0 };
        taken.resize(bytes).then_some(taken)
    }
}

/// Bytes reserved from a [`MemoryBudget`], released on drop.
#[derive(Debug)]
pub(crate) struct Taken {
    room: Room,
    bytes: usize,
}

impl Taken {
    /// Changes the reserved size. Returns `false` and changes nothing if that would exceed the limit.
    pub fn resize(&mut self, bytes: usize) -> bool {
        let resized = |all: usize| {
            Some(all - self.bytes + bytes).filter(|all| bytes <= self.bytes || *all <= self.room.most)
        };
        let fits = self.room.taken.fetch_update(Relaxed, Relaxed, resized).is_ok();
        if fits {
            self.bytes = bytes;
        }
        fits
    }
}

impl Drop for Taken {
    fn drop(&mut self) {
        self.resize(0);
    }
}
