//! Limits how many subscriptions deliver events at once, so that a stream with many readers does not slow down
//! publishing.
//!
//! Without the limit, the readers' tasks would fill the runtime's queues, and each step of a publish would wait behind
//! those tasks. Despite the limit, a slow reader never blocks another reader.

use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Admits deliveries, and expensive filters, in arrival order.
#[derive(Debug)]
pub(crate) struct DeliveryScheduler {
    deliveries: Semaphore,
    filter_threads: Arc<Semaphore>,
}

impl Default for DeliveryScheduler {
    /// Allows one concurrent delivery per two CPU cores. The other half of the cores is left for the connections, which
    /// need about as much CPU to send the data.
    fn default() -> Self {
        Self::new(std::thread::available_parallelism().map_or(1, |cores| cores.get().div_ceil(2)))
    }
}

impl DeliveryScheduler {
    fn new(concurrency: usize) -> Self {
        Self {
            deliveries: Semaphore::new(concurrency),
            filter_threads: Arc::new(Semaphore::new(concurrency)),
        }
    }

    /// Waits for the right to compile or evaluate a filter on a blocking thread. Never returns `None`, because the
    /// semaphore is never closed.
    pub async fn acquire_filter_thread(&self) -> Option<OwnedSemaphorePermit> {
        self.filter_threads.clone().acquire_owned().await.ok()
    }

    /// Runs `delivery` after the deliveries queued before it. The next delivery may start as soon as this one has to
    /// wait for its reader, the disk or another node.
    pub async fn run<T>(&self, delivery: impl Future<Output = T>) -> T {
        let mut delivery = pin!(delivery);
        let permit = self.deliveries.acquire().await;
        // Let the worker thread run its other tasks and poll its sockets first.
        tokio::task::yield_now().await;
        let first_poll = futures::poll!(&mut delivery);
        drop(permit);
        match first_poll {
            Poll::Ready(delivered) => delivered,
            Poll::Pending => delivery.await,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;

    use super::*;

    #[tokio::test]
    async fn many_readers_or_a_stuck_one_do_not_block_other_tasks() {
        let (scheduler, finished_readers) =
            (Arc::new(DeliveryScheduler::new(1)), Arc::new(Mutex::new(Vec::new())));
        let spawn_reader = |reader_index: u32| {
            let (scheduler, finished_readers) = (scheduler.clone(), finished_readers.clone());
            tokio::spawn(async move {
                let delivery = async {
                    if reader_index == 0 {
                        std::future::pending::<()>().await;
                    }
                    finished_readers.lock().push(reader_index);
                };
                scheduler.run(delivery).await;
            })
        };
        let mut readers: Vec<_> = (0..100).map(spawn_reader).collect();
        let finished_readers_handle = finished_readers.clone();
        let completed_count =
            tokio::spawn(async move { finished_readers_handle.lock().len() }).await.unwrap();
        assert!(completed_count < 5, "{completed_count} readers came before what was spawned behind them");
        readers.pop().unwrap().await.unwrap();
        assert_eq!(*finished_readers.lock(), (1..100).collect::<Vec<_>>());
    }
}
