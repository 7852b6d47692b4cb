//! Lets a Prometheus counter be set to a total that is maintained elsewhere.

use std::sync::atomic::{AtomicU64, Ordering};

use prometheus_client::metrics::counter::Counter;

/// A counter that can be set to an externally maintained total.
pub trait SettableCounter<N> {
    /// Sets the total, which must not decrease unless its source restarted.
    fn set(&self, total: N);
}

impl SettableCounter<u64> for Counter<u64, AtomicU64> {
    fn set(&self, total: u64) {
        self.inner().store(total, Ordering::Relaxed);
    }
}

impl SettableCounter<f64> for Counter<f64, AtomicU64> {
    fn set(&self, total: f64) {
        self.inner().store(total.to_bits(), Ordering::Relaxed);
    }
}
