//! Memory accounting for share groups: members, sessions, leases and in-flight responses. The counter is shared with
//! the node's consumer groups.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

/// A memory limit in bytes. Clones share one counter.
#[derive(Clone, Debug)]
pub struct MemoryBudget {
    used_bytes: Arc<AtomicUsize>,
    limit_bytes: usize,
}

impl MemoryBudget {
    /// Creates a budget that limits the shared `used_bytes` counter to `limit_bytes`.
    pub fn new(used_bytes: Arc<AtomicUsize>, limit_bytes: usize) -> Self {
        Self { used_bytes, limit_bytes }
    }

    /// Reserves `bytes`. Returns `None` if that would exceed the limit.
    pub fn reserve(&self, bytes: usize) -> Option<MemoryReservation> {
        let mut reservation = MemoryReservation { budget: self.clone(), reserved_bytes: 0 };
        reservation.resize(bytes).then_some(reservation)
    }
}

/// Bytes reserved from a [`MemoryBudget`], released on drop.
#[derive(Debug)]
pub struct MemoryReservation {
    budget: MemoryBudget,
    reserved_bytes: usize,
}

impl MemoryReservation {
    /// Changes the reserved size. Returns `false` and changes nothing if that would exceed the limit.
    pub fn resize(&mut self, bytes: usize) -> bool {
        let total_after_resize = |total: usize| {
            Some(total - self.reserved_bytes + bytes)
                .filter(|total| bytes <= self.reserved_bytes || *total <= self.budget.limit_bytes)
        };
        let fits_budget = self.budget.used_bytes.try_update(Relaxed, Relaxed, total_after_resize).is_ok();
        if fits_budget {
            self.reserved_bytes = bytes;
        }
        fits_budget
    }
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        self.resize(0);
    }
}
