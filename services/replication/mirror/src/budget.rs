//! Nested memory budgets. A reservation counts against a budget and all of its ancestors, so a peer that stalls can
//! hold only its own part of the node's memory.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Each budget also has this much memory of its own, so that small messages flow while its ancestors are exhausted.
pub(crate) const PRIVATE_BYTES: usize = 256 << 10;

/// A number of bytes that tasks reserve in arrival order. Clones share the bytes.
#[derive(Clone)]
pub(crate) struct Budget {
    /// This budget's limit, followed by those of its ancestors. They are acquired in that order to prevent deadlocks.
    limits: Vec<Arc<Semaphore>>,
    limit_bytes: usize,
    private: Arc<Semaphore>,
    reserved_bytes: Arc<AtomicUsize>,
}

impl Budget {
    pub fn new(limit_bytes: usize) -> Self {
        Self {
            limits: vec![Arc::new(Semaphore::new(limit_bytes.min(Semaphore::MAX_PERMITS)))],
            limit_bytes,
            private: Arc::new(Semaphore::new(PRIVATE_BYTES)),
            reserved_bytes: Arc::default(),
        }
    }

    /// Creates a budget that may use up to `limit_bytes` of this one.
    pub fn child(&self, limit_bytes: usize) -> Self {
        assert!(limit_bytes <= self.limit_bytes, "a budget exceeds its parent");
        let mut child = Self { reserved_bytes: self.reserved_bytes.clone(), ..Self::new(limit_bytes) };
        child.limits.extend_from_slice(&self.limits);
        child
    }

    /// Returns the bytes that are reserved in the whole tree of budgets.
    pub fn reserved_bytes(&self) -> usize {
        self.reserved_bytes.load(Ordering::Relaxed)
    }

    pub fn try_reserve(&self, bytes: usize) -> Option<Reservation> {
        let count = u32::try_from(bytes).ok()?;
        let acquire = |limit: &Arc<Semaphore>| limit.clone().try_acquire_many_owned(count).ok();
        let permits = match acquire(&self.private) {
            Some(permit) => vec![permit],
            None => self.limits.iter().map(acquire).collect::<Option<Vec<_>>>()?,
        };
        Some(self.record(permits, bytes))
    }

    /// Waits until `bytes` are free. They must not exceed the budget's limit.
    pub async fn reserve(&self, bytes: usize) -> Reservation {
        assert!(bytes <= self.limit_bytes, "{bytes} bytes never fit a budget of {}", self.limit_bytes);
        if let Some(reservation) = self.try_reserve(bytes) {
            return reservation;
        }
        let count = u32::try_from(bytes).expect("messages are smaller than 4 GiB");
        let shared = async {
            let mut permits = Vec::new();
            for limit in &self.limits {
                permits.push(limit.clone().acquire_many_owned(count).await.expect("it is never closed"));
            }
            permits
        };
        let permits = tokio::select! {
            biased;
            Ok(permit) = self.private.clone().acquire_many_owned(count), if bytes <= PRIVATE_BYTES => vec![permit],
            permits = shared => permits,
        };
        self.record(permits, bytes)
    }

    fn record(&self, permits: Vec<OwnedSemaphorePermit>, bytes: usize) -> Reservation {
        self.reserved_bytes.fetch_add(bytes, Ordering::Relaxed);
        Reservation { permits, bytes, reserved_bytes: self.reserved_bytes.clone() }
    }
}

/// Bytes of a [`Budget`]. Dropping the reservation frees them.
pub(crate) struct Reservation {
    permits: Vec<OwnedSemaphorePermit>,
    bytes: usize,
    reserved_bytes: Arc<AtomicUsize>,
}

impl Reservation {
    pub fn shrink_to(&mut self, bytes: usize) {
        let excess_bytes = self.bytes.saturating_sub(bytes);
        self.bytes -= excess_bytes;
        self.reserved_bytes.fetch_sub(excess_bytes, Ordering::Relaxed);
        for permit in &mut self.permits {
            drop(permit.split(excess_bytes));
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.reserved_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// The reservations of a queue of messages, oldest first.
#[derive(Default)]
pub(crate) struct Reservations {
    queue: VecDeque<Reservation>,
    bytes: usize,
}

impl Reservations {
    pub fn push(&mut self, reservation: Reservation) {
        self.bytes += reservation.bytes;
        self.queue.push_back(reservation);
    }

    pub fn shrink_to(&mut self, bytes: usize) {
        while self.bytes > bytes
            && let Some(mut oldest) = self.queue.pop_front()
        {
            self.bytes -= oldest.bytes;
            if self.bytes < bytes {
                oldest.shrink_to(bytes - self.bytes);
                self.bytes = bytes;
                self.queue.push_front(oldest);
            }
        }
    }

    /// Keeps the memory reserved until the connection has written and dropped the last of `chunks`.
    pub fn attach_to(self, mut chunks: Vec<Bytes>) -> Vec<Bytes> {
        if let Some(last) = chunks.last_mut().filter(|_| self.bytes > 0) {
            *last = Bytes::from_owner(ReservedChunk { chunk: last.clone(), _reservations: self });
        }
        chunks
    }
}

struct ReservedChunk {
    chunk: Bytes,
    _reservations: Reservations,
}

impl AsRef<[u8]> for ReservedChunk {
    fn as_ref(&self) -> &[u8] {
        &self.chunk
    }
}
