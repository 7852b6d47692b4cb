//! Limits the number of concurrent subscriptions.

use std::sync::Arc;
use std::time::Duration;

use meridian_wire::{ApiError, Reason};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use meridian_transport::metrics::Metrics;

/// A pool with one slot per allowed subscription.
pub(crate) struct SubscriberSlots {
    max_subscribers: usize,
    semaphore: Arc<Semaphore>,
    metrics: Arc<Metrics>,
}

/// A slot for one subscription, released on drop.
pub(crate) struct SubscriberSlot {
    metrics: Arc<Metrics>,
    _permit: OwnedSemaphorePermit,
}

impl SubscriberSlots {
    pub fn new(max_subscribers: usize, metrics: Arc<Metrics>) -> Self {
        Self {
            max_subscribers,
            semaphore: Arc::new(Semaphore::new(max_subscribers.min(Semaphore::MAX_PERMITS))),
            metrics,
        }
    }

    /// Acquires a slot without waiting.
    ///
    /// # Errors
    /// OVERLOADED if all slots are in use.
    pub fn try_acquire(&self) -> Result<SubscriberSlot, ApiError> {
        let permit = self.semaphore.clone().try_acquire_owned().map_err(|_| {
            let max_subscribers = self.max_subscribers;
            ApiError::new(
                Reason::Overloaded,
                format!("this node has reached its limit of {max_subscribers} subscribers"),
            )
            .with("limit", max_subscribers)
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
