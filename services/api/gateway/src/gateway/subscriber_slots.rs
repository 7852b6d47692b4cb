//! Limits the number of concurrent subscriptions.

use std::sync::Arc;
use std::time::Duration;

use meridian_wire::{ApiError, Reason};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use meridian_transport::metrics::Metrics;

/// A pool with one slot per allowed subscription.
pub(crate) struct SubscriberSlots {
    limit: usize,
    semaphore: Arc<Semaphore>,
    metrics: Arc<Metrics>,
}

/// A slot for one subscription, released on drop.
pub(crate) struct SubscriberSlot {
    metrics: Arc<Metrics>,
    _permit: OwnedSemaphorePermit,
}

impl SubscriberSlots {
    pub fn new(limit: usize, metrics: Arc<Metrics>) -> Self {
        Self { limit, semaphore: Arc::new(Semaphore::new(limit.min(Semaphore::MAX_PERMITS))), metrics }
    }

    /// Acquires a slot without waiting.
    ///
    /// # Errors
    /// OVERLOADED if all slots are in use.
    pub fn try_acquire(&self) -> Result<SubscriberSlot, ApiError> {
        let permit = self.semaphore.clone().try_acquire_owned().map_err(|_| {
            let limit = self.limit;
            ApiError::new(
                Reason::Overloaded,
                format!("this node has reached its limit of {limit} subscribers"),
            )
            .with("limit", limit)
            .retry_after(Duration::from_secs(5))
        })?;
        self.metrics.subscribers.inc();
        Ok(SubscriberSlot { metrics: self.metrics.clone(), _permit: permit })
    }
}

impl Drop for SubscriberSlot {
    fn drop(&mut self) {
        self.metrics.subscribers.dec();
    }
}
