//! Places for connections. A node gives out what the others have left. Where several did so at once, or the limit was lowered, each takes back
//! what is beyond its part.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};

/// How many places a node may give out, if the region's nodes have so many `open`, in an order that all agree on, and it is the one `at` there.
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

/// A node's places of one limit.
#[derive(Debug, Default)]
pub struct Places {
    open: AtomicU64,
    allowed: AtomicU64,
}

/// One of them, until it is dropped.
#[derive(Debug)]
pub struct Seat(Weak<Places>);

impl Places {
    /// So many may be taken from now on.
    pub fn allow(&self, places: u64) {
        self.allowed.store(places, Relaxed);
    }

    /// How many are taken.
    pub fn open(&self) -> u64 {
        self.open.load(Relaxed)
    }

    /// Sees to it that a connection with these seats has one here. False: there is none for it, or none any more.
    pub fn seat(self: &Arc<Self>, seats: &mut Vec<Seat>) -> bool {
        let allowed = self.allowed.load(Relaxed);
        if let Some(at) = seats.iter().position(|seat| seat.0.as_ptr() == Arc::as_ptr(self)) {
            // In one step, so that no more leave than must.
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
