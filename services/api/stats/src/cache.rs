//! Caches one value that is expensive to load, and keeps serving it while a single task reloads it.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// Time to live of a value that is cheap to load.
pub const MIN_TTL: Duration = Duration::from_secs(2);
/// How long a caller waits for the reload of a cheap value before it takes the expired one.
const MAX_WAIT_FOR_CHEAP_RELOAD: Duration = Duration::from_millis(200);
/// How long a value may be served after it has expired.
const MAX_STALENESS: Duration = Duration::from_secs(30);

struct Entry<T> {
    value: Arc<T>,
    expires_at: Instant,
    is_cheap_to_reload: bool,
}

pub struct Cache<T> {
    entry: Mutex<Option<Entry<T>>>,
    /// Allows one load at a time: the task that loads the value holds the only permit.
    load_permit: Arc<Semaphore>,
}

impl<T> Default for Cache<T> {
    fn default() -> Self {
        Self { entry: Mutex::new(None), load_permit: Arc::new(Semaphore::new(1)) }
    }
}

impl<T: Send + Sync + 'static> Cache<T> {
    /// Returns the value if it is recent enough to be served.
    pub fn peek(&self) -> Option<Arc<T>> {
        let entry = self.entry.lock();
        let usable = entry.as_ref().filter(|entry| Instant::now() < entry.expires_at + MAX_STALENESS);
        usable.map(|entry| entry.value.clone())
    }

    /// Frees a value that is too old to be served.
    pub fn drop_if_stale(&self) {
        self.entry.lock().take_if(|entry| Instant::now() >= entry.expires_at + MAX_STALENESS);
    }

    /// Returns the value. If it has expired, runs `load`, which returns a new value and its time to live. Returns
    /// `None` if there is no usable value and loading fails.
    pub async fn get(
        self: Arc<Self>,
        load: impl Future<Output = Option<(T, Duration)>> + Send + 'static,
    ) -> Option<Arc<T>> {
        let (is_fresh, is_cheap) = (self.entry.lock().as_ref())
            .map_or((false, false), |entry| (Instant::now() < entry.expires_at, entry.is_cheap_to_reload));
        if is_fresh {
            return self.peek();
        }
        if let Ok(permit) = self.load_permit.clone().try_acquire_owned() {
            let cache = self.clone();
            // Load in a separate task, so that the load finishes even if the caller is cancelled.
            tokio::spawn(async move {
                if let Some((value, ttl)) = load.await {
                    let (expires_at, is_cheap) = (Instant::now() + ttl, ttl < 2 * MIN_TTL);
                    *cache.entry.lock() =
                        Some(Entry { value: Arc::new(value), expires_at, is_cheap_to_reload: is_cheap });
                }
                drop(permit);
            });
        }
        let stale_value = self.peek();
        if stale_value.is_none() {
            drop(self.load_permit.acquire().await);
        } else if is_cheap {
            drop(tokio::time::timeout(MAX_WAIT_FOR_CHEAP_RELOAD, self.load_permit.acquire()).await);
        }
        self.peek().or(stale_value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn get(cache: &Arc<Cache<u32>>, value: u32, load_ms: u64) -> u32 {
        let load = async move {
            tokio::time::sleep(Duration::from_millis(load_ms)).await;
            Some((value, MIN_TTL))
        };
        *cache.clone().get(load).await.unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn loads_once_and_serves_expired_value_during_a_slow_reload() {
        let cache = Arc::default();
        let (first, second) = tokio::join!(get(&cache, 1, 1_000), get(&cache, 2, 1_000));
        assert_eq!((first, second, get(&cache, 3, 0).await), (1, 1, 1));
        tokio::time::sleep(MIN_TTL).await;
        assert_eq!(get(&cache, 4, 10).await, 4, "a quick reload is awaited");
        tokio::time::sleep(MIN_TTL).await;
        assert_eq!((get(&cache, 5, 1_000).await, get(&cache, 6, 0).await), (4, 4));
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(get(&cache, 7, 0).await, 5);
        tokio::time::sleep(MIN_TTL + MAX_STALENESS).await;
        assert_eq!(get(&cache, 8, 1_000).await, 8, "an old value is not served");
    }
}
