//! How many subscriptions may be open at once.

use std::sync::Arc;
use std::time::Duration;

use meridian_wire::{ApiError, Reason};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use meridian_transport::metrics::Metrics;

/// The places for subscribers.
pub(crate) struct SubscriberPlaces {
    limit: usize,
    free: Arc<Semaphore>,
    metrics: Arc<Metrics>,
}

/// One of them; dropping gives it back.
pub(crate) struct SubscriberPlace {
    metrics: Arc<Metrics>,
    _place: OwnedSemaphorePermit,
}

impl SubscriberPlaces {
    /// So many.
    pub fn new(limit: usize, metrics: Arc<Metrics>) -> Self {
        Self { limit, free: Arc::new(Semaphore::new(limit.min(Semaphore::MAX_PERMITS))), metrics }
    }

    /// Takes one.
    ///
    /// # Errors
    /// All places are taken.
    pub fn take(&self) -> Result<SubscriberPlace, ApiError> {
        let place = self.free.clone().try_acquire_owned().map_err(|_| {
            let limit = self.limit;
            ApiError::new(
                Reason::Overloaded,
                format!("this node has reached its limit of {limit} subscribers"),
            )
            .with("limit", limit)
            .retry_after(Duration::from_secs(5))
        })?;
        self.metrics.subscribers.inc();
        Ok(SubscriberPlace { metrics: self.metrics.clone(), _place: place })
    }
}

impl Drop for SubscriberPlace {
    fn drop(&mut self) {
        self.metrics.subscribers.dec();
    }
}
