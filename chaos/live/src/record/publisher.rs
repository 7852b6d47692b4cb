//! A publisher that records every event it sends and every response.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use meridian_sdk::{Codec, Event, PublisherOptions};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{MissedTickBehavior, interval, timeout};

use crate::cluster::LiveCluster;
use crate::error::ChaosError;
use crate::record::value::event_value;
use crate::record::{HistoryEntryKind, HistoryRecorder};

/// The workload of one publisher.
#[derive(Clone, Copy, Debug)]
pub struct PublishLoad {
    pub events_per_sec: u32,
    /// Number of distinct keys.
    pub key_count: u64,
    /// Bytes of padding after each event's ID.
    pub padding_bytes: usize,
    /// Compression codec. Scenarios that search the disk for event bytes use `None`.
    pub codec: Codec,
    /// Time without an ack after which the publisher gives up.
    pub ack_timeout: Duration,
}

impl Default for PublishLoad {
    fn default() -> Self {
        Self {
            events_per_sec: 200,
            key_count: 16,
            padding_bytes: 64,
            codec: Codec::Lz4,
            ack_timeout: Duration::from_secs(180),
        }
    }
}

/// A background task that publishes and records events.
#[derive(Debug)]
pub struct RecordingPublisher {
    stop_requested: Arc<AtomicBool>,
    task: JoinHandle<()>,
}

impl RecordingPublisher {
    /// Starts publishing in `region` under the name `REGION/NUMBER`.
    ///
    /// # Errors
    /// Fails if the cluster has shut down.
    pub fn start(
        cluster: &LiveCluster,
        recorder: &HistoryRecorder,
        region: u8,
        number: u32,
        stream: &str,
        load: PublishLoad,
    ) -> Result<Self, ChaosError> {
        let name = format!("{}/{number}", cluster.regions()[usize::from(region) - 1]);
        let stop_requested = Arc::new(AtomicBool::new(false));
        let publisher = PublishTask {
            endpoints: cluster.endpoints(region),
            stream: stream.to_owned(),
            name,
            load,
            recorder: recorder.clone(),
            stop_requested: Arc::clone(&stop_requested),
        };
        Ok(Self { stop_requested, task: cluster.client_runtime.spawn(publisher.run())? })
    }

    /// Stops sending and waits for the in-flight events.
    ///
    /// # Errors
    /// Fails if the task panicked.
    pub fn stop(self, cluster: &LiveCluster) -> Result<(), ChaosError> {
        self.stop_requested.store(true, Ordering::Release);
        cluster.client_runtime.join(self.task)
    }
}

struct PublishTask {
    endpoints: Vec<String>,
    stream: String,
    name: String,
    load: PublishLoad,
    recorder: HistoryRecorder,
    stop_requested: Arc<AtomicBool>,
}

impl PublishTask {
    async fn run(self) {
        let mut next_event_number = 0;
        // Replace a failed publisher with a new one. Each failure is recorded as an error entry.
        while !self.stop_requested.load(Ordering::Acquire) {
            if let Err(error) = self.publish(&mut next_event_number).await {
                let event_id = format!("{}/-", self.name);
                self.recorder.record(HistoryEntryKind::PublishFailed { event_id, error });
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
        }
    }

    async fn publish(&self, next_event_number: &mut u64) -> Result<(), String> {
        let client = crate::cluster::build_client(self.endpoints.clone(), self.load.ack_timeout)
            .map_err(|connect_error| connect_error.to_string())?;
        let options =
            // Use small batches, so that many are in flight when a fault occurs.
            PublisherOptions {
                batch_bytes: 2048,
                codec: self.load.codec,
                progress_timeout: self.load.ack_timeout,
                ..PublisherOptions::default()
            };
        let publisher = client.publisher(&self.stream, options).await.map_err(|error| error.to_string())?;
        let mut ticks = interval(Duration::from_secs_f64(1.0 / f64::from(self.load.events_per_sec.max(1))));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut deliveries = JoinSet::new();
        let mut failure = None;
        while !self.stop_requested.load(Ordering::Acquire) && failure.is_none() {
            ticks.tick().await;
            let (id, key) = (
                format!("{}/{next_event_number}", self.name),
                format!("key-{}", *next_event_number % self.load.key_count),
            );
            *next_event_number += 1;
            self.recorder
                .record(HistoryEntryKind::PublishRequested { event_id: id.clone(), key: key.clone() });
            let value = event_value(&id, self.load.padding_bytes);
            // Use a timeout, because `send` blocks while the publisher's buffer is full and would delay `stop`
            // forever.
            let send_result =
                timeout(self.load.ack_timeout, publisher.send(Event::new(value).with_key(key))).await;
            match send_result {
                Ok(Ok(delivery)) => {
                    let recorder = self.recorder.clone();
                    deliveries
                        .spawn(async move { recorder.record(publish_result_to_entry(id, delivery.await)) });
                }
                Ok(Err(error)) => failure = Some((id, error.to_string())),
                Err(_) => failure = Some((id, "send did not return".to_owned())),
            }
        }
        if let Some((id, error)) = failure {
            self.recorder.record(HistoryEntryKind::PublishFailed { event_id: id, error });
        }
        if timeout(self.load.ack_timeout, publisher.flush()).await.is_err() {
            // Dropping the publisher resolves all remaining deliveries.
            drop(publisher);
        }
        while deliveries.join_next().await.is_some() {}
        Ok(())
    }
}

fn publish_result_to_entry(
    event_id: String,
    result: Result<meridian_sdk::Ack, meridian_sdk::PublishError>,
) -> HistoryEntryKind {
    match result {
        Ok(ack) => HistoryEntryKind::PublishAcked {
            event_id,
            lane: crate::record::lane_name(&ack.lane),
            offset: ack.offset.0,
            hlc: ack.hlc.0,
            duplicate: ack.duplicate,
        },
        Err(error) => HistoryEntryKind::PublishFailed { event_id, error: error.to_string() },
    }
}
