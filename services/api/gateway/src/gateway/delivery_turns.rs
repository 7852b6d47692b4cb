//! Limits how many deliveries are runnable at once when a stream has many readers.
//!
//! Otherwise all readers would fill the runtime's queues, and each step of a publish would wait behind them. A slow
//! reader never blocks another.

use std::pin::pin;
use std::task::Poll;

use tokio::sync::Semaphore;

/// A semaphore that admits deliveries in arrival order.
#[derive(Debug)]
pub(crate) struct DeliveryTurns(Semaphore);

impl Default for DeliveryTurns {
    /// Allows one delivery per two cores, because connections need as much CPU to send the data.
    fn default() -> Self {
        Self(Semaphore::new(std::thread::available_parallelism().map_or(1, |cores| cores.get().div_ceil(2))))
    }
}

impl DeliveryTurns {
    /// Runs `delivery` after the earlier ones. The permit is released as soon as the delivery waits for its reader, the
    /// disk or another node.
    pub async fn take<T>(&self, delivery: impl Future<Output = T>) -> T {
        let mut delivery = pin!(delivery);
        let turn = self.0.acquire().await;
        // Let the worker thread run its other tasks and poll its sockets first.
        tokio::task::yield_now().await;
        let begun = futures::poll!(&mut delivery);
        drop(turn);
        match begun {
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
    async fn other_work_passes_a_crowd_and_a_stuck_reader_holds_up_nobody() {
        let (turns, done) = (Arc::new(DeliveryTurns(Semaphore::new(1))), Arc::new(Mutex::new(Vec::new())));
        let reader = |number: u32| {
            let (turns, done) = (turns.clone(), done.clone());
            tokio::spawn(async move {
                let delivery = async {
                    if number == 0 {
                        std::future::pending::<()>().await;
                    }
                    done.lock().push(number);
                };
                turns.take(delivery).await;
            })
        };
        let mut readers: Vec<_> = (0..100).map(reader).collect();
        let done_before = done.clone();
        let passed = tokio::spawn(async move { done_before.lock().len() }).await.unwrap();
        assert!(passed < 5, "{passed} readers came before what was spawned behind them");
        readers.pop().unwrap().await.unwrap();
        assert_eq!(*done.lock(), (1..100).collect::<Vec<_>>());
    }
}
