//! Consumer group members that read and discard events. Each is an SDK consumer with its own connection, like a
//! separate process.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use meridian_sdk::{Client, ClientOptions, GroupConsumer, GroupOptions, Stopper};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::DEFAULT_STEP_TIMEOUT;
use crate::error::BenchError;

const CONDITION_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A set of group members and the total number of partitions that they report as assigned. Dropping the set aborts the
/// members' tasks, so the members send no request to leave the group.
#[derive(Default)]
pub struct RunningGroupMembers {
    assigned_partition_count: Arc<AtomicUsize>,
    stoppers: Vec<Stopper>,
    tasks: JoinSet<Result<(), BenchError>>,
}

impl RunningGroupMembers {
    /// Adds a member that connects to `endpoint`.
    pub async fn join(
        &mut self,
        endpoint: &str,
        (stream, group): (&str, &str),
        options: GroupOptions,
    ) -> Result<(), BenchError> {
        let counter_handles = [(); 3].map(|()| Arc::clone(&self.assigned_partition_count));
        let [assign_counter, revoke_counter, loss_counter] = counter_handles;
        let options = options
            .on_assigned(move |partitions| {
                assign_counter.fetch_add(partitions.len(), Ordering::Relaxed);
            })
            .on_revoked(move |partitions| {
                revoke_counter.fetch_sub(partitions.len(), Ordering::Relaxed);
            })
            .on_lost(move |partitions| {
                loss_counter.fetch_sub(partitions.len(), Ordering::Relaxed);
            });
        let client = Client::connect(vec![endpoint.to_owned()], ClientOptions::default())?;
        let consumer = client.group_consumer(stream, group, options).await?;
        self.stoppers.push(consumer.stopper());
        self.tasks.spawn(consume_and_discard_events(consumer));
        Ok(())
    }

    pub fn assigned_partition_count(&self) -> usize {
        self.assigned_partition_count.load(Ordering::Relaxed)
    }

    /// Asks all members to leave, without waiting.
    pub fn stop(&self) {
        self.stoppers.iter().for_each(Stopper::stop);
    }

    /// Waits until all members have left after `stop`.
    ///
    /// # Errors
    /// Returns the first error of any member.
    pub async fn wait_until_all_left(mut self) -> Result<(), BenchError> {
        while let Some(result) = self.tasks.join_next().await {
            result??;
        }
        Ok(())
    }
}

async fn consume_and_discard_events(mut consumer: GroupConsumer) -> Result<(), BenchError> {
    while consumer.next().await?.is_some() {}
    Ok(consumer.close().await?)
}

/// Polls until `condition` holds and returns the time since `started`.
///
/// # Errors
/// Fails on timeout.
pub async fn wait_until(
    description: &str,
    started: Instant,
    condition: impl Fn() -> bool,
) -> Result<Duration, BenchError> {
    while !condition() {
        if started.elapsed() > DEFAULT_STEP_TIMEOUT {
            return Err(BenchError::other(format!("{description}: not within {DEFAULT_STEP_TIMEOUT:?}")));
        }
        sleep(CONDITION_POLL_INTERVAL).await;
    }
    Ok(started.elapsed())
}
