//! Counters of what is counted elsewhere, and only shown here.

use std::sync::atomic::{AtomicU64, Ordering};

use prometheus_client::metrics::counter::Counter;

/// Shows how far somebody else has counted.
pub trait SetCounter<N> {
    /// Only ever more, but for another beginning.
    fn set(&self, total: N);
}

impl SetCounter<u64> for Counter<u64, AtomicU64> {
    fn set(&self, total: u64) {
        self.inner().store(total, Ordering::Relaxed);
    }
}

impl SetCounter<f64> for Counter<f64, AtomicU64> {
    fn set(&self, total: f64) {
        self.inner().store(total.to_bits(), Ordering::Relaxed);
    }
}
