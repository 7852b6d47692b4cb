//! Consumer group members that read and discard events. Each is an SDK consumer with its own connection, like a
//! separate process.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use meridian_sdk::{Client, ClientOptions, GroupConsumer, GroupOptions, Stopper};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::PATIENCE;
use crate::error::BenchError;

const LOOK: Duration = Duration::from_millis(1);

/// A set of group members and the total number of partitions they report as assigned. Dropping it aborts them without
/// leaving the group.
#[derive(Default)]
pub struct Members {
    held: Arc<AtomicUsize>,
    stoppers: Vec<Stopper>,
    tasks: JoinSet<Result<(), BenchError>>,
}

impl Members {
    /// Adds a member that connects to `endpoint`.
    pub async fn join(
        &mut self,
        endpoint: &str,
        (stream, group): (&str, &str),
        options: GroupOptions,
    ) -> Result<(), BenchError> {
        let held = [(); 3].map(|()| Arc::clone(&self.held));
        let [more, revoked, lost] = held;
        let options = options
            .on_assigned(move |partitions| {
                more.fetch_add(partitions.len(), Ordering::Relaxed);
            })
            .on_revoked(move |partitions| {
                revoked.fetch_sub(partitions.len(), Ordering::Relaxed);
            })
            .on_lost(move |partitions| {
                lost.fetch_sub(partitions.len(), Ordering::Relaxed);
            });
        let client = Client::connect(vec![endpoint.to_owned()], ClientOptions::default())?;
        let consumer = client.group_consumer(stream, group, options).await?;
        self.stoppers.push(consumer.stopper());
        self.tasks.spawn(handle(consumer));
        Ok(())
    }

    pub fn held(&self) -> usize {
        self.held.load(Ordering::Relaxed)
    }

    /// Asks all members to leave, without waiting.
    pub fn stop(&self) {
        self.stoppers.iter().for_each(Stopper::stop);
    }

    /// Waits until all members have left after `stop`.
    ///
    /// # Errors
    /// Returns the first error of any member.
    pub async fn left(mut self) -> Result<(), BenchError> {
        while let Some(ended) = self.tasks.join_next().await {
            ended??;
        }
        Ok(())
    }
}

async fn handle(mut consumer: GroupConsumer) -> Result<(), BenchError> {
    while consumer.next().await?.is_some() {}
    Ok(consumer.close().await?)
}

/// Polls until `condition` holds and returns the time since `started`.
///
/// # Errors
/// Fails on timeout.
pub async fn until(what: &str, begun: Instant, is_so: impl Fn() -> bool) -> Result<Duration, BenchError> {
    while !is_so() {
        if begun.elapsed() > PATIENCE {
            return Err(BenchError::wrong(format!("{what}: not within {PATIENCE:?}")));
        }
        sleep(LOOK).await;
    }
    Ok(begun.elapsed())
}
