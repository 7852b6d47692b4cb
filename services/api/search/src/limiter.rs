//! Limits the number of searches on a node, and the CPU that they use together.

use std::sync::Arc;
use std::time::Duration;

use meridian_types::TenantId;
use meridian_wire::{ApiError, Reason};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::JoinError;

const MAX_SEARCHES_PER_NODE: usize = 16;
const MAX_SEARCHES_PER_TENANT: usize = 8;
const CLIENT_RETRY_DELAY: Duration = Duration::from_secs(2);

/// The limits that all searches of a node share. Clones share their state.
#[derive(Clone)]
pub struct SearchLimiter {
    /// The tenant of each running search.
    running_search_tenants: Arc<Mutex<Vec<TenantId>>>,
    thread_permits: Arc<Semaphore>,
}

/// The slot of one running search, released on drop.
pub(crate) struct SearchPermit {
    limiter: SearchLimiter,
    tenant: TenantId,
}

impl Default for SearchLimiter {
    /// Allows searches to use half of the CPU cores for matching events.
    fn default() -> Self {
        let threads = std::thread::available_parallelism().map_or(1, |cores| cores.get().div_ceil(2));
        Self { running_search_tenants: Arc::default(), thread_permits: Arc::new(Semaphore::new(threads)) }
    }
}

impl SearchLimiter {
    /// # Errors
    /// OVERLOADED if the node or the tenant has no free slot.
    pub(crate) fn try_acquire(&self, tenant: TenantId) -> Result<SearchPermit, ApiError> {
        let mut running = self.running_search_tenants.lock();
        let tenant_count = running.iter().filter(|other| **other == tenant).count();
        for (count, limit, scope) in [
            (tenant_count, MAX_SEARCHES_PER_TENANT, " per tenant"),
            (running.len(), MAX_SEARCHES_PER_NODE, ""),
        ] {
            if count >= limit {
                let message = format!(
                    "this node has reached its limit of {limit} concurrent searches{scope}; try again when one has ended"
                );
                return Err(ApiError::new(Reason::Overloaded, message)
                    .with("limit", limit)
                    .retry_after(CLIENT_RETRY_DELAY));
            }
        }
        running.push(tenant);
        Ok(SearchPermit { limiter: self.clone(), tenant })
    }
}

impl SearchPermit {
    /// Runs `work` on a blocking thread, once one of the threads that all searches share is free.
    pub async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, JoinError> {
        let permit = self.limiter.thread_permits.clone().acquire_owned().await;
        tokio::task::spawn_blocking(move || {
            let result = work();
            drop(permit);
            result
        })
        .await
    }
}

impl Drop for SearchPermit {
    fn drop(&mut self) {
        let mut running = self.limiter.running_search_tenants.lock();
        if let Some(index) = running.iter().position(|tenant| *tenant == self.tenant) {
            running.swap_remove(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_searches_per_tenant_and_per_node() {
        let (limiter, mut slots) = (SearchLimiter::default(), Vec::<SearchPermit>::new());
        for tenant in [TenantId(1), TenantId(2)] {
            slots.extend((0..MAX_SEARCHES_PER_TENANT).map(|_| limiter.try_acquire(tenant).unwrap()));
            assert!(limiter.try_acquire(tenant).is_err_and(|error| error.message.contains("per tenant")));
        }
        assert!(limiter.try_acquire(TenantId(3)).is_err_and(|error| error.reason == Reason::Overloaded));
        slots.pop();
        assert!(limiter.try_acquire(TenantId(1)).is_err());
        assert!(limiter.try_acquire(TenantId(3)).is_ok());
    }
}
