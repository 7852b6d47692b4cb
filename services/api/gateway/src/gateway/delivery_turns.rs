//! Many readers of a stream take turns at the node's threads. Else all of them would stand in the threads' queues at once, and each step of a publish
//! would wait behind them all. Must never have one reader wait for another that is slow.

use std::pin::pin;
use std::task::Poll;

use tokio::sync::Semaphore;

/// See the module.
#[derive(Debug)]
pub(crate) struct DeliveryTurns(Semaphore);

impl Default for DeliveryTurns {
    /// One for two cores: connections need as much to send what was read.
    fn default() -> Self {
        Self(Semaphore::new(std::thread::available_parallelism().map_or(1, |cores| cores.get().div_ceil(2))))
    }
}

impl DeliveryTurns {
    /// Delivers once those that came before have had their turns. A turn ends where the delivery waits: for its reader, the disk or another node.
    pub async fn take<T>(&self, delivery: impl Future<Output = T>) -> T {
        let mut delivery = pin!(delivery);
        let turn = self.0.acquire().await;
        // The thread first does what else it has to, and looks at its sockets.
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
