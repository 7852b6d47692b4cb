//! Publishes the events of `meridian demo`, with one concurrent publisher per region.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use meridian_sdk::{Client, Delivery, PublishError, PublisherOptions};
use meridian_terminal::exit::{CommandExitCode, CommandFailure};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until};

use super::REGIONS;
use super::events::{DemoEventSource, RegionEventSource};

/// Number of acknowledged events in each region.
pub type AckCounters = Arc<[AtomicU64]>;

/// The running publisher tasks and their progress.
pub struct RegionPublishers {
    ack_counters: AckCounters,
    events_per_region: Vec<u64>,
    tasks: Vec<JoinHandle<Result<(), CommandFailure>>>,
}

impl RegionPublishers {
    /// Starts a publisher in each region. Each spreads its events evenly over `duration`.
    pub fn start(clients: &[Client], source: &DemoEventSource, stream: &str, duration: Duration) -> Self {
        let ack_counters: AckCounters = source.events_per_region.iter().map(|_| AtomicU64::new(0)).collect();
        let mut tasks = Vec::new();
        for (region, client) in clients.iter().enumerate() {
            let (client, source, stream) = (client.clone(), source.clone(), stream.to_owned());
            let ack_counters = Arc::clone(&ack_counters);
            tasks.push(tokio::spawn(async move {
                let events = source.open_for_region(region, REGIONS[region])?;
                let send_interval = duration.div_f64(source.events_per_region[region].max(1) as f64);
                publish_region_events(&client, &stream, events, send_interval, &ack_counters, region).await
            }));
        }
        Self { ack_counters, events_per_region: source.events_per_region.clone(), tasks }
    }

    /// Returns a shared handle to the acknowledgement counters.
    pub fn ack_counters(&self) -> AckCounters {
        Arc::clone(&self.ack_counters)
    }

    /// Returns the current number of acknowledged events in each region.
    pub fn acked_counts(&self) -> Vec<u64> {
        self.ack_counters.iter().map(|count| count.load(Ordering::Relaxed)).collect()
    }

    /// Returns the total number of events that each region publishes.
    pub fn events_per_region(&self) -> &[u64] {
        &self.events_per_region
    }

    /// Waits until the acknowledgement counts satisfy `condition`. Fails if publishing stalls or stops.
    pub async fn wait_until(
        &self,
        stall_timeout: Duration,
        condition: impl Fn(&[u64]) -> bool,
    ) -> Result<(), CommandFailure> {
        let mut last_progress = (self.acked_counts(), Instant::now());
        loop {
            let acked_counts = self.acked_counts();
            if condition(&acked_counts) {
                return Ok(());
            }
            if acked_counts != last_progress.0 {
                last_progress = (acked_counts, Instant::now());
            } else if last_progress.1.elapsed() > stall_timeout {
                let message = "publishing has stalled".to_owned();
                return Err(CommandFailure { exit_code: CommandExitCode::Unreachable, message });
            } else if self.tasks.iter().all(JoinHandle::is_finished) {
                let message = "publishing stopped unexpectedly".to_owned();
                return Err(CommandFailure { exit_code: CommandExitCode::CheckFailed, message });
            }
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits until all events are acknowledged.
    pub async fn finish(self) -> Result<(), CommandFailure> {
        for task in self.tasks {
            task.await.map_err(|error| CommandFailure {
                exit_code: CommandExitCode::CheckFailed,
                message: error.to_string(),
            })??;
        }
        let acked_counts: Vec<u64> =
            self.ack_counters.iter().map(|count| count.load(Ordering::Relaxed)).collect();
        if acked_counts != self.events_per_region {
            let message = format!("acknowledged {acked_counts:?} of {:?}", self.events_per_region);
            return Err(CommandFailure { exit_code: CommandExitCode::CheckFailed, message });
        }
        Ok(())
    }
}

async fn publish_region_events(
    client: &Client,
    stream: &str,
    mut events: RegionEventSource,
    send_interval: Duration,
    ack_counters: &AckCounters,
    region: usize,
) -> Result<(), CommandFailure> {
    let publisher = client.publisher(stream, PublisherOptions::default()).await?;
    let (delivery_tx, deliveries) = mpsc::unbounded_channel();
    let counter_task = tokio::spawn(count_acks(deliveries, Arc::clone(ack_counters), region));
    let mut next_send_at = Instant::now();
    while let Some(chunk) = events.next().await? {
        for line in chunk {
            next_send_at += send_interval;
            // Timers have millisecond resolution, so skip shorter sleeps. Late events are sent immediately to catch
            // up.
            if next_send_at > Instant::now() + Duration::from_millis(1) {
                sleep_until(next_send_at).await;
            }
            let delivery = publisher.send(line.event).await?;
            if delivery_tx.send(delivery).is_err() {
                break;
            }
        }
    }
    drop(delivery_tx);
    let result = counter_task.await.map_err(|error| CommandFailure {
        exit_code: CommandExitCode::CheckFailed,
        message: error.to_string(),
    })?;
    result.map_err(CommandFailure::from)
}

async fn count_acks(
    mut deliveries: mpsc::UnboundedReceiver<Delivery>,
    ack_counters: AckCounters,
    region: usize,
) -> Result<(), PublishError> {
    while let Some(delivery) = deliveries.recv().await {
        delivery.await?;
        ack_counters[region].fetch_add(1, Ordering::Relaxed);
    }
    Ok(())
}
