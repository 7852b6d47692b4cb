//! A byte-counting semaphore that bounds the memory a node uses for its clients.

use std::sync::Arc;
use std::time::Duration;

use meridian_wire::{ApiError, Reason};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// How long a request waits for room in the memory budget before it is rejected.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(1);
/// The retry delay suggested to a rejected client.
pub(crate) const SUGGESTED_RETRY_DELAY: Duration = Duration::from_millis(250);

/// A fixed number of bytes to acquire permits from. Waiters are served in FIFO order, so that small requests cannot
/// starve large ones.
#[derive(Debug)]
pub struct ByteBudget {
    capacity_bytes: u64,
    semaphore: Arc<Semaphore>,
    /// The sub-budget's limit in bytes and the semaphore that enforces it. `None` for a top-level budget.
    sub_budget_limit: Option<(u32, Arc<Semaphore>)>,
}

impl ByteBudget {
    pub fn new(capacity: u64) -> Arc<Self> {
        let permits = usize::try_from(capacity).unwrap_or(usize::MAX).min(Semaphore::MAX_PERMITS);
        Arc::new(Self {
            capacity_bytes: permits as u64,
            semaphore: Arc::new(Semaphore::new(permits)),
            sub_budget_limit: None,
        })
    }

    /// Returns a sub-budget, which lets its users together hold at most `bytes` of this budget. One permit may exceed
    /// `bytes` if it is the only permit held.
    ///
    /// A user waits for the sub-budget before it waits for the parent budget, so that it does not block the parent's
    /// other users.
    pub fn sub_budget(&self, bytes: u64) -> Arc<Self> {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX).max(1);
        let sub_budget = Some((bytes, Arc::new(Semaphore::new(bytes as usize))));
        Arc::new(Self {
            capacity_bytes: self.capacity_bytes,
            semaphore: self.semaphore.clone(),
            sub_budget_limit: sub_budget,
        })
    }

    pub fn capacity_bytes(&self) -> u64 {
        self.capacity_bytes
    }

    /// Returns the bytes in use, including the bytes already set aside for the first request that is waiting for a
    /// permit.
    pub fn used_bytes(&self) -> u64 {
        self.capacity_bytes - self.semaphore.available_permits() as u64
    }

    /// Acquires `bytes` without waiting. Returns `None` if too few are free.
    pub fn try_acquire(&self, bytes: u64) -> Option<BytePermit> {
        let bytes = u32::try_from(bytes).ok()?;
        let sub_budget = match &self.sub_budget_limit {
            Some((limit, sub_budget)) => {
                Some(sub_budget.clone().try_acquire_many_owned(bytes.min(*limit)).ok()?)
            }
            None => None,
        };
        self.semaphore
            .clone()
            .try_acquire_many_owned(bytes)
            .ok()
            .map(|permit| BytePermit(Some(permit), sub_budget))
    }

    /// Waits until `bytes` bytes of the budget are free, and returns a permit for them. Returns `None` if `bytes`
    /// exceeds the budget's capacity. Cancel safe.
    pub async fn acquire(&self, bytes: u64) -> Option<BytePermit> {
        let permits = u32::try_from(bytes).ok().filter(|_| bytes <= self.capacity_bytes)?;
        let sub_budget = match &self.sub_budget_limit {
            Some((limit, sub_budget)) => {
                Some(sub_budget.clone().acquire_many_owned(permits.min(*limit)).await.ok()?)
            }
            None => None,
        };
        self.semaphore
            .clone()
            .acquire_many_owned(permits)
            .await
            .ok()
            .map(|permit| BytePermit(Some(permit), sub_budget))
    }

    /// Waits up to `ACQUIRE_TIMEOUT` for `bytes`. `purpose` is used in the error message.
    ///
    /// # Errors
    /// OVERLOADED if the bytes are not available in time.
    pub async fn acquire_with_timeout(&self, bytes: u64, purpose: &str) -> Result<BytePermit, ApiError> {
        let result = tokio::time::timeout(ACQUIRE_TIMEOUT, self.acquire(bytes)).await;
        result.ok().flatten().ok_or_else(|| {
            let limit_bytes = self.capacity_bytes;
            let message = format!(
                "this node has reached its limit of {limit_bytes} bytes for {purpose} in flight; try again"
            );
            ApiError::new(Reason::Overloaded, message)
                .with("limit_bytes", limit_bytes)
                .retry_after(SUGGESTED_RETRY_DELAY)
        })
    }
}

/// Bytes acquired from a budget and, if applicable, a sub-budget. They are released on drop.
#[derive(Debug, Default)]
pub struct BytePermit(Option<OwnedSemaphorePermit>, Option<OwnedSemaphorePermit>);

impl BytePermit {
    pub fn bytes(&self) -> u64 {
        self.0.as_ref().map_or(0, |permit| permit.num_permits() as u64)
    }

    /// Merges another permit from the same budget into this permit.
    pub fn merge(&mut self, extra_permit: Self) {
        for (current, extra_permit) in [(&mut self.0, extra_permit.0), (&mut self.1, extra_permit.1)] {
            let Some(extra_permit) = extra_permit else { continue };
            match current {
                Some(permit) if Arc::ptr_eq(permit.semaphore(), extra_permit.semaphore()) => {
                    permit.merge(extra_permit)
                }
                // Replace the current permit: either there is none, or it belongs to a sub-budget that is no longer
                // used.
                other => *other = Some(extra_permit),
            }
        }
    }

    /// Moves up to `bytes` from this permit into a new permit.
    #[must_use]
    pub fn split(&mut self, bytes: u64) -> Self {
        let bytes = usize::try_from(bytes.min(self.bytes())).unwrap_or(usize::MAX);
        let split_permit = |permit: &mut OwnedSemaphorePermit| permit.split(bytes.min(permit.num_permits()));
        Self(self.0.as_mut().and_then(split_permit), self.1.as_mut().and_then(split_permit))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn enforces_capacity_and_releases_on_drop() {
        let budget = ByteBudget::new(100);
        let mut first_permit = budget.try_acquire(60).unwrap();
        assert!(budget.try_acquire(41).is_none());
        let second_permit = budget.try_acquire(40).unwrap();
        assert_eq!(budget.used_bytes(), 100);
        let split_permit = first_permit.split(30);
        assert_eq!((first_permit.bytes(), split_permit.bytes()), (30, 30));
        drop(first_permit);
        assert_eq!(budget.used_bytes(), 70);
        let mut split_permit = split_permit;
        let remaining_permit = split_permit.split(1000);
        assert_eq!(
            (split_permit.bytes(), remaining_permit.bytes(), BytePermit::default().split(5).bytes()),
            (0, 30, 0)
        );
        split_permit.merge(second_permit);
        split_permit.merge(BytePermit::default());
        assert_eq!(split_permit.bytes(), 40);
        drop(split_permit);
        assert_eq!(budget.used_bytes(), 30);
        drop(remaining_permit);
        assert_eq!(budget.used_bytes(), 0);
        assert!(budget.try_acquire(u64::MAX).is_none() && budget.try_acquire(101).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn sub_budget_waiters_do_not_block_others() {
        let budget = ByteBudget::new(100);
        let sub_budget = budget.sub_budget(10);
        let mut permit = sub_budget.try_acquire(6).unwrap();
        permit.merge(sub_budget.try_acquire(4).unwrap());
        let mut waiter = std::pin::pin!(sub_budget.acquire(30));
        assert!(futures::poll!(&mut waiter).is_pending());
        assert!(budget.try_acquire(90).is_some());
        drop(permit.split(3));
        assert!(futures::poll!(&mut waiter).is_pending() && budget.used_bytes() == 7);
        drop(permit);
        let oversized_permit = waiter.await.unwrap();
        assert_eq!((oversized_permit.bytes(), budget.used_bytes()), (30, 30));
        assert!(sub_budget.try_acquire(1).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn waiters_are_fifo_and_cancel_safe() {
        let budget = ByteBudget::new(100);
        let permit = budget.try_acquire(90).unwrap();
        let large_request = tokio::spawn({
            let budget = budget.clone();
            async move { budget.acquire(80).await }
        });
        tokio::task::yield_now().await;
        assert!(budget.try_acquire(5).is_none(), "nobody overtakes");
        let timeout_result = tokio::time::timeout(Duration::from_secs(1), budget.acquire(50)).await;
        assert!(timeout_result.is_err());
        drop(permit);
        let large_request = large_request.await.unwrap().unwrap();
        assert_eq!((large_request.bytes(), budget.used_bytes()), (80, 80));
        drop(large_request);
        assert_eq!(budget.used_bytes(), 0);
        assert!(budget.acquire(101).await.is_none(), "it would wait for ever");
    }
}
