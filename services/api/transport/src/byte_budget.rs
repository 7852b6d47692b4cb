//! A byte-counting semaphore that bounds the memory a node uses for its clients.

use std::sync::Arc;
use std::time::Duration;

use meridian_wire::{ApiError, Reason};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// How long a request waits for bytes before it is rejected.
const PATIENCE: Duration = Duration::from_secs(1);
/// The retry delay suggested to a rejected client.
pub(crate) const RETRY_AFTER: Duration = Duration::from_millis(250);

/// A fixed number of bytes to acquire permits from. Waiters are served in FIFO order, so that small requests cannot
/// starve large ones.
#[derive(Debug)]
pub struct ByteBudget {
    capacity: u64,
    room: Arc<Semaphore>,
    /// For a sub-budget, its limit and the semaphore that enforces it.
    part: Option<(u32, Arc<Semaphore>)>,
}

impl ByteBudget {
    pub fn new(capacity: u64) -> Arc<Self> {
        let permits = usize::try_from(capacity).unwrap_or(usize::MAX).min(Semaphore::MAX_PERMITS);
        Arc::new(Self { capacity: permits as u64, room: Arc::new(Semaphore::new(permits)), part: None })
    }

    /// Returns a view of this budget whose users together hold at most `bytes`, or one larger permit. They queue among
    /// themselves first, so they do not block other users while waiting.
    pub fn part(&self, bytes: u64) -> Arc<Self> {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX).max(1);
        let part = Some((bytes, Arc::new(Semaphore::new(bytes as usize))));
        Arc::new(Self { capacity: self.capacity, room: self.room.clone(), part })
    }

    pub fn capacity(&self) -> u64 {
        self.capacity
    }

    /// Returns the bytes in use, including those reserved for the first waiter.
    pub fn taken(&self) -> u64 {
        self.capacity - self.room.available_permits() as u64
    }

    /// Acquires `bytes` without waiting. Returns `None` if too few are free.
    pub fn take(&self, bytes: u64) -> Option<BytePermit> {
        let bytes = u32::try_from(bytes).ok()?;
        let part = match &self.part {
            Some((most, part)) => Some(part.clone().try_acquire_many_owned(bytes.min(*most)).ok()?),
            None => None,
        };
        self.room.clone().try_acquire_many_owned(bytes).ok().map(|permit| BytePermit(Some(permit), part))
    }

    /// Waits for `bytes`. Returns `None` if that exceeds the capacity. Cancel safe.
    pub async fn acquire(&self, bytes: u64) -> Option<BytePermit> {
        let permits = u32::try_from(bytes).ok().filter(|_| bytes <= self.capacity)?;
        let part = match &self.part {
            Some((most, part)) => Some(part.clone().acquire_many_owned(permits.min(*most)).await.ok()?),
            None => None,
        };
        self.room.clone().acquire_many_owned(permits).await.ok().map(|permit| BytePermit(Some(permit), part))
    }

    /// Waits up to `ACQUIRE_TIMEOUT` for `bytes`. `purpose` is used in the error message.
    ///
    /// # Errors
    /// OVERLOADED if the bytes are not available in time.
    pub async fn acquire_soon(&self, bytes: u64, what: &str) -> Result<BytePermit, ApiError> {
        let taken = tokio::time::timeout(PATIENCE, self.acquire(bytes)).await;
        taken.ok().flatten().ok_or_else(|| {
            let limit = self.capacity;
            let message =
                format!("this node has reached its limit of {limit} bytes for {what} in flight; try again");
            ApiError::new(Reason::Overloaded, message).with("limit_bytes", limit).retry_after(RETRY_AFTER)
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

    /// Adds more bytes of the same budget.
    pub fn join(&mut self, more: Self) {
        for (own, more) in [(&mut self.0, more.0), (&mut self.1, more.1)] {
            let Some(more) = more else { continue };
            match own {
                Some(permit) if Arc::ptr_eq(permit.semaphore(), more.semaphore()) => permit.merge(more),
                // There is no permit yet, or it belongs to a sub-budget that is no longer used.
                other => *other = Some(more),
            }
        }
    }

    /// Splits off up to `bytes`.
    #[must_use]
    pub fn split(&mut self, bytes: u64) -> Self {
        let bytes = usize::try_from(bytes.min(self.bytes())).unwrap_or(usize::MAX);
        let split = |permit: &mut OwnedSemaphorePermit| permit.split(bytes.min(permit.num_permits()));
        Self(self.0.as_mut().and_then(split), self.1.as_mut().and_then(split))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn gives_no_more_than_it_has_and_takes_all_back() {
        let budget = ByteBudget::new(100);
        let mut first = budget.take(60).unwrap();
        assert!(budget.take(41).is_none());
        let second = budget.take(40).unwrap();
        assert_eq!(budget.taken(), 100);
        let half = first.split(30);
        assert_eq!((first.bytes(), half.bytes()), (30, 30));
        drop(first);
        assert_eq!(budget.taken(), 70);
        let mut half = half;
        let all = half.split(1000);
        assert_eq!((half.bytes(), all.bytes(), BytePermit::default().split(5).bytes()), (0, 30, 0));
        half.join(second);
        half.join(BytePermit::default());
        assert_eq!(half.bytes(), 40);
        drop(half);
        assert_eq!(budget.taken(), 30);
        drop(all);
        assert_eq!(budget.taken(), 0);
        assert!(budget.take(u64::MAX).is_none() && budget.take(101).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn those_who_wait_for_their_part_hold_up_nobody_else() {
        let budget = ByteBudget::new(100);
        let part = budget.part(10);
        let mut held = part.take(6).unwrap();
        held.join(part.take(4).unwrap());
        let mut more = std::pin::pin!(part.acquire(30));
        assert!(futures::poll!(&mut more).is_pending());
        assert!(budget.take(90).is_some());
        drop(held.split(3));
        assert!(futures::poll!(&mut more).is_pending() && budget.taken() == 7);
        drop(held);
        let larger = more.await.unwrap();
        assert_eq!((larger.bytes(), budget.taken()), (30, 30));
        assert!(part.take(1).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn who_waits_is_served_in_turn_and_who_gives_up_takes_nothing() {
        let budget = ByteBudget::new(100);
        let held = budget.take(90).unwrap();
        let large = tokio::spawn({
            let budget = budget.clone();
            async move { budget.acquire(80).await }
        });
        tokio::task::yield_now().await;
        assert!(budget.take(5).is_none(), "nobody overtakes");
        let impatient = tokio::time::timeout(Duration::from_secs(1), budget.acquire(50)).await;
        assert!(impatient.is_err());
        drop(held);
        let large = large.await.unwrap().unwrap();
        assert_eq!((large.bytes(), budget.taken()), (80, 80));
        drop(large);
        assert_eq!(budget.taken(), 0);
        assert!(budget.acquire(101).await.is_none(), "it would wait for ever");
    }
}
