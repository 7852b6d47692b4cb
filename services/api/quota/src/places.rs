//! Connection limits shared by a region's nodes. A node admits as many connections as the others leave free. If the
//! region exceeds the limit, through concurrent admissions or a lowered limit, each node revokes the permits beyond its
//! share.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};

/// Returns the connection limit of the node at `node_index`. `open` holds each node's connection count, in an order
/// that all nodes agree on.
pub fn places_of(limit: u64, open: &[u64], at: usize) -> u64 {
    let own = open.get(at).copied().unwrap_or(0);
    let all = open.iter().fold(0, |all: u64, open| all.saturating_add(*open));
    if all <= limit {
        return limit - (all - own);
    }
    let mut nodes: Vec<(u64, usize)> = open.iter().copied().zip(0..).collect();
    nodes.sort_unstable();
    let mut left = limit;
    for (served, (open, node)) in nodes.iter().enumerate() {
        let part = (left / (nodes.len() - served) as u64).min(*open);
        if *node == at {
            return part;
        }
        left -= part;
    }
    0
}

/// Counts a node's connections against one limit.
#[derive(Debug, Default)]
pub struct Places {
    open: AtomicU64,
    allowed: AtomicU64,
}

/// One connection's slot in a [`ConnectionLimiter`], released on drop.
#[derive(Debug)]
pub struct Seat(Weak<Places>);

impl Places {
    /// Sets the number of connections that this node may have.
    pub fn allow(&self, places: u64) {
        self.allowed.store(places, Relaxed);
    }

    /// Returns the number of permits in use.
    pub fn open(&self) -> u64 {
        self.open.load(Relaxed)
    }

    /// Ensures that a connection's `permits` include one from this limiter. Returns `false` if none is available, or if
    /// its permit was revoked because the node is over its limit.
    pub fn seat(self: &Arc<Self>, seats: &mut Vec<Seat>) -> bool {
        let allowed = self.allowed.load(Relaxed);
        if let Some(at) = seats.iter().position(|seat| seat.0.as_ptr() == Arc::as_ptr(self)) {
            // A single atomic update ensures that no more permits are revoked than necessary.
            let leaves = self.open.fetch_update(Relaxed, Relaxed, |open| (open > allowed).then(|| open - 1));
            if leaves.is_ok() {
                seats.swap_remove(at).0 = Weak::new();
            }
            return leaves.is_err();
        }
        seats.retain(|seat| seat.0.strong_count() > 0);
        let taken = self.open.fetch_update(Relaxed, Relaxed, |open| (open < allowed).then(|| open + 1));
        if taken.is_ok() {
            seats.push(Seat(Arc::downgrade(self)));
        }
        taken.is_ok()
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        if let Some(places) = self.0.upgrade() {
            places.open.fetch_sub(1, Relaxed);
        }
    }
}
