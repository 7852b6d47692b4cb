//! The memory of share groups: members, sessions, leases and answers on their way. It counts with that of all groups of the node.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

/// See the module. Clones are one.
#[derive(Clone, Debug)]
pub(crate) struct Room {
    taken: Arc<AtomicUsize>,
    most: usize,
}

impl Room {
    /// Nothing more is given once so much is taken, by whomever.
    pub fn new(taken: Arc<AtomicUsize>, most: usize) -> Self {
        Self { taken, most }
    }

    /// So many bytes; none: they are not there now.
    pub fn take(&self, bytes: usize) -> Option<Taken> {
        let mut taken = Taken { room: self.clone(), bytes: 0 };
        taken.resize(bytes).then_some(taken)
    }
}

/// Some of it, until this is dropped.
#[derive(Debug)]
pub(crate) struct Taken {
    room: Room,
    bytes: usize,
}

impl Taken {
    /// Has it be so many bytes. False: that is more than there is, and nothing has changed.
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
