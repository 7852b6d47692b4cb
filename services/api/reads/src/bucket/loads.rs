//! Runs reads of the bucket in their own tasks, shares them between readers, and caches their results. Running and
//! finished loads count against one memory limit.
//!
//! A finished *lookup* is exempt, and stays until its reader is done or gone. An interrupted read starts again with its
//! lookups, so it would never finish if its own loads could evict them.

use std::any::Any;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use meridian_segments::ObjectName;
use meridian_types::{Lane, Offset, Timestamp};
use meridian_wire::ApiError;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::bucket_wait::{BucketWait, wait_for_bucket};
use super::errors::unavailable_error;

/// The least that a load counts against the limit. This bounds the number of loads.
const MIN_LOAD_BYTES: u64 = 16 << 10;
/// How long a failure is remembered, and how long an unread result is protected from eviction.
const RESULT_HOLD_TIME: Duration = Duration::from_secs(1);
/// If a load is this old and none has succeeded for as long, readers get an error, so that they try other regions.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
const IDLE_LOOKUP_LIFETIME: Duration = Duration::from_secs(5);
const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(250);
const FULL_CACHE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The source of a load, without its offsets. All loads of one source have the same type of result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Source {
    pub lane: Lane,
    /// The segment, or the manifest's root for a lookup.
    pub object: ObjectName,
    /// Set for a lookup by time.
    pub time: Option<Timestamp>,
}

pub(crate) struct Request<T> {
    pub offsets: Range<Offset>,
    /// Zero for a lookup.
    pub bytes: u64,
    pub read: BoxFuture<'static, Result<T, ApiError>>,
}

type Outcome = Result<Arc<dyn Any + Send + Sync>, ApiError>;

/// In the order of eviction.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Usage {
    Consumed,
    PartlyRead,
    Unread,
}

struct Load {
    start: Offset,
    bytes: u64,
    outcome: Option<Outcome>,
    /// Closes when the outcome is set.
    running: watch::Receiver<()>,
    usage: Usage,
    /// When the load started, finished, or was last read.
    touched_at: Instant,
}

#[derive(Default)]
struct Table {
    /// By source and end offset.
    loads: BTreeMap<(Source, Offset), Load>,
    used_bytes: u64,
    last_success_at: Option<Instant>,
    pruned_at: Option<Instant>,
}

impl Table {
    /// Returns the end of the load that contains `offset`, and that load.
    fn find(&mut self, source: Source, offset: Offset) -> Option<(Offset, &mut Load)> {
        let mut later = self.loads.range_mut((source, offset.plus(1))..=(source, Offset(u64::MAX)));
        later.find(|(_, load)| load.start <= offset).map(|((_, end), load)| (*end, load))
    }

    fn remove(&mut self, key: (Source, Offset)) {
        self.used_bytes -= self.loads.remove(&key).map_or(0, |load| load.bytes);
    }

    /// Evicts results until at most `max_bytes` are used, and returns whether that was possible. Results that were
    /// touched recently are evicted only up to `max_usage`.
    fn shrink_to(&mut self, max_bytes: u64, max_usage: Usage) -> bool {
        let now = Instant::now();
        if self.pruned_at.is_none_or(|pruned_at| now - pruned_at > RESULT_HOLD_TIME) {
            self.loads.retain(|_, load| load.bytes > 0 || now - load.touched_at < IDLE_LOOKUP_LIFETIME);
            self.pruned_at = Some(now);
        }
        while self.used_bytes > max_bytes {
            let finished = self.loads.iter().filter(|(_, load)| load.outcome.is_some() && load.bytes > 0);
            let candidates = finished.map(|(key, load)| {
                let is_idle = now - load.touched_at > RESULT_HOLD_TIME;
                (load.usage <= max_usage || is_idle, (load.usage != Usage::Consumed, load.touched_at, *key))
            });
            let first = candidates.filter_map(|(is_evictable, rank)| is_evictable.then_some(rank)).min();
            let Some((.., key)) = first else { return false };
            self.remove(key);
        }
        true
    }

    fn is_stalled(&self) -> bool {
        let is_old = |time: Instant| time.elapsed() >= STALL_TIMEOUT;
        self.last_success_at.is_none_or(is_old)
            && self.loads.values().any(|load| load.outcome.is_none() && is_old(load.touched_at))
    }
}

pub(crate) struct SharedLoads {
    table: Arc<Mutex<Table>>,
    max_bytes: u64,
}

impl SharedLoads {
    pub fn new(max_bytes: u64) -> Self {
        Self { table: Arc::default(), max_bytes }
    }

    /// Returns the result of the load that contains `offset`, and whether the caller is its first reader. Starts
    /// `request` if there is no such load. A request that needs no I/O is answered at once, and is not cached.
    pub async fn get<T: Send + Sync + 'static>(
        &self,
        source: Source,
        offset: Offset,
        request: impl Fn() -> Request<T>,
    ) -> Result<(Arc<T>, bool), ApiError> {
        loop {
            match self.try_get(source, offset, &request) {
                Ok((outcome, is_first)) => {
                    return Ok((outcome?.downcast().expect("a source has one type of result"), is_first));
                }
                Err(_) if self.table.lock().is_stalled() => {
                    return Err(unavailable_error(format!(
                        "the bucket has not responded for {STALL_TIMEOUT:?}; check the object store and the network"
                    )));
                }
                Err(wait) => wait_for_bucket(wait).await,
            }
        }
    }

    fn try_get<T: Send + Sync + 'static>(
        &self,
        source: Source,
        offset: Offset,
        request: &impl Fn() -> Request<T>,
    ) -> Result<(Outcome, bool), BucketWait> {
        let mut table = self.table.lock();
        while let Some((end, load)) = table.find(source, offset) {
            match load.outcome.clone() {
                None => return Err(wait_for_load(load)),
                Some(Err(_)) if load.touched_at.elapsed() > RESULT_HOLD_TIME => table.remove((source, end)),
                Some(Err(error)) => return Ok((Err(error), false)),
                Some(outcome) => {
                    load.touched_at = Instant::now();
                    let usage = std::mem::replace(&mut load.usage, Usage::PartlyRead);
                    return Ok((outcome, usage == Usage::Unread));
                }
            }
        }
        drop(table);
        let mut request = request();
        if request.bytes == 0
            && let Some(result) = request.read.as_mut().now_or_never()
        {
            return Ok((to_outcome(result), true));
        }
        self.start(source, request, Usage::PartlyRead);
        Err(match self.table.lock().find(source, offset) {
            Some((_, load)) => wait_for_load(load),
            None => sleep(FULL_CACHE_POLL_INTERVAL).boxed(),
        })
    }

    /// Starts a load that no reader needs yet. Returns the end of the load that contains the request's first offset,
    /// or `None` if there is no room.
    pub fn prefetch<T: Send + Sync + 'static>(&self, source: Source, request: Request<T>) -> Option<Offset> {
        let existing_end = self.table.lock().find(source, request.offsets.start).map(|(end, _)| end);
        // Only a reader may exceed the limit: an unread result would block all other loads while it is protected.
        let fits = request.bytes.max(MIN_LOAD_BYTES) <= self.max_bytes;
        existing_end.or_else(|| fits.then(|| self.start(source, request, Usage::Consumed))?)
    }

    fn start<T: Send + Sync + 'static>(
        &self,
        source: Source,
        Request { offsets, bytes, read }: Request<T>,
        max_evicted_usage: Usage,
    ) -> Option<Offset> {
        let (key, is_lookup, bytes) = ((source, offsets.end), bytes == 0, bytes.max(MIN_LOAD_BYTES));
        let mut table = self.table.lock();
        if table.loads.get(&key).is_some_and(|load| load.outcome.is_none() || load.start <= offsets.start) {
            return Some(offsets.end);
        }
        table.remove(key);
        if !table.shrink_to(self.max_bytes.saturating_sub(bytes), max_evicted_usage) {
            return None;
        }
        let ((finished, running), touched_at) = (watch::channel(()), Instant::now());
        let load =
            Load { start: offsets.start, bytes, outcome: None, running, usage: Usage::Unread, touched_at };
        table.loads.insert(key, load);
        table.used_bytes += bytes;
        drop(table);
        let table = self.table.clone();
        tokio::spawn(async move {
            let outcome = to_outcome(read.await);
            let (mut table, now) = (table.lock(), Instant::now());
            table.last_success_at = table.last_success_at.max(outcome.is_ok().then_some(now));
            if let Some(load) = table.loads.get_mut(&key) {
                (load.outcome, load.touched_at) = (Some(outcome), now);
                if is_lookup {
                    load.bytes = 0;
                    table.used_bytes -= bytes;
                }
            }
            drop(finished);
        });
        Some(offsets.end)
    }

    /// Records that a reader has finished with the load that contains `offset`.
    pub fn mark_consumed(&self, source: Source, offset: Offset) {
        let mut table = self.table.lock();
        match table.find(source, offset) {
            Some((end, load)) if load.bytes == 0 => table.remove((source, end)),
            Some((_, load)) if load.outcome.is_some() => load.usage = Usage::Consumed,
            _ => {}
        }
    }

    /// Divides half of the memory among the lanes that are being read.
    pub fn bytes_per_lane(&self) -> u64 {
        let (table, now) = (self.table.lock(), Instant::now());
        let active = table
            .loads
            .iter()
            .filter(|(_, load)| load.usage != Usage::Consumed && now - load.touched_at < STALL_TIMEOUT);
        let mut lanes: Vec<Lane> = active.map(|((source, _), _)| source.lane).collect();
        lanes.dedup();
        self.max_bytes / 2 / lanes.len().max(1) as u64
    }
}

fn to_outcome<T: Send + Sync + 'static>(result: Result<T, ApiError>) -> Outcome {
    Ok(Arc::new(result?))
}

fn wait_for_load(load: &Load) -> BucketWait {
    let mut running = load.running.clone();
    Box::pin(async move {
        let _ = timeout(STALL_CHECK_INTERVAL, running.changed()).await;
    })
}

#[cfg(test)]
mod tests {
    use meridian_types::StreamId;

    use super::*;
    use crate::bucket::bucket_wait::unless_waiting_for_bucket;

    const LATENCY: Duration = Duration::from_millis(100);

    fn source() -> Source {
        let object = ObjectName { stream: StreamId(1), version: 1, id: 1 };
        Source { lane: Lane::default(), object, time: None }
    }

    /// Loads ten offsets. The result is the first of them.
    fn request(start: u64, latency: Duration) -> Request<u64> {
        let read = sleep(latency).map(move |()| Ok(start)).boxed();
        Request { offsets: Offset(start)..Offset(start + 10), bytes: MIN_LOAD_BYTES, read }
    }

    async fn get(loads: &SharedLoads, offset: u64, latency: Duration) -> Result<u64, ApiError> {
        Ok(*loads.get(source(), Offset(offset), || request(offset, latency)).await?.0)
    }

    #[tokio::test(start_paused = true)]
    async fn readers_share_loads_within_the_memory_limit() {
        let (loads, start) = (SharedLoads::new(MIN_LOAD_BYTES), Instant::now());
        let results = futures::future::join_all([0, 5, 10].map(|offset| get(&loads, offset, LATENCY))).await;
        assert_eq!(results, [Ok(0), Ok(0), Ok(10)]);
        assert!((2 * LATENCY..3 * LATENCY).contains(&start.elapsed()));
        assert_eq!(loads.prefetch(source(), request(20, LATENCY)), None, "a reader is using the memory");
        loads.mark_consumed(source(), Offset(10));
        assert_eq!(loads.prefetch(source(), request(20, LATENCY)), Some(Offset(30)));
        assert_eq!(get(&loads, 25, LATENCY).await, Ok(20));
    }

    #[tokio::test(start_paused = true)]
    async fn prefetch_does_not_delay_readers_without_a_cache() {
        let (loads, start) = (SharedLoads::new(0), Instant::now());
        assert_eq!(loads.prefetch(source(), request(20, LATENCY)), None);
        assert_eq!(get(&loads, 0, LATENCY).await, Ok(0));
        assert!(start.elapsed() < 2 * LATENCY);
    }

    #[tokio::test(start_paused = true)]
    async fn interrupted_read_finishes_without_a_cache() {
        let (loads, start) = (SharedLoads::new(0), Instant::now());
        let read = || async {
            for offset in [0, 10] {
                loads
                    .get(source(), Offset(offset), || Request { bytes: 0, ..request(offset, LATENCY) })
                    .await
                    .unwrap();
            }
            assert_eq!(get(&loads, 20, LATENCY).await, Ok(20));
        };
        while let Err(wait) = unless_waiting_for_bucket(Box::pin(read())).await {
            wait.await;
            assert!(start.elapsed() < 4 * LATENCY, "a request was repeated");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn hung_bucket_delays_only_the_first_reader() {
        let (loads, start) = (SharedLoads::new(1 << 20), Instant::now());
        get(&loads, 0, 10 * STALL_TIMEOUT).await.unwrap_err();
        get(&loads, 10, LATENCY).await.unwrap_err();
        assert!(start.elapsed() <= STALL_TIMEOUT + STALL_CHECK_INTERVAL);
        sleep(2 * LATENCY).await;
        assert_eq!(get(&loads, 20, LATENCY).await, Ok(20), "a success ends the stall");
    }
}
