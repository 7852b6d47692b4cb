//! A consumer that records every event it receives.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use meridian_sdk::{ConsumerOptions, Item};
use meridian_types::Lane;
use tokio::task::JoinHandle;

use crate::cluster::LiveCluster;
use crate::error::ChaosError;
use crate::record::value::event_id_from_value;
use crate::record::{HistoryEntryKind, HistoryRecorder};

/// Returns the lane's name in the history: `PARTITION@ORIGIN`.
pub(crate) fn lane_name(lane: &Lane) -> String {
    format!("{}@{}", lane.partition, lane.origin)
}

/// A background task that reads all lanes in one region from the start.
#[derive(Debug)]
pub struct RecordingConsumer {
    stop_requested: Arc<AtomicBool>,
    task: JoinHandle<()>,
}

impl RecordingConsumer {
    /// Starts consuming in `region`.
    ///
    /// # Errors
    /// Fails if the cluster has shut down.
    pub fn start(
        cluster: &LiveCluster,
        recorder: &HistoryRecorder,
        region: u8,
        stream: &str,
    ) -> Result<Self, ChaosError> {
        let stop_requested = Arc::new(AtomicBool::new(false));
        let name = cluster.regions()[usize::from(region) - 1].clone();
        let consume_future = consume(
            cluster.endpoints(region),
            stream.to_owned(),
            name,
            recorder.clone(),
            Arc::clone(&stop_requested),
        );
        Ok(Self { stop_requested, task: cluster.client_runtime.spawn(consume_future)? })
    }

    /// Stops the task and waits for it.
    ///
    /// # Errors
    /// Fails if the task panicked.
    pub fn stop(self, cluster: &LiveCluster) -> Result<(), ChaosError> {
        self.stop_requested.store(true, Ordering::Release);
        cluster.client_runtime.join(self.task)
    }
}

async fn consume(
    endpoints: Vec<String>,
    stream: String,
    name: String,
    recorder: HistoryRecorder,
    stop_requested: Arc<AtomicBool>,
) {
    let timeout = Duration::from_secs(300);
    let client = match crate::cluster::build_client(endpoints, timeout) {
        Ok(client) => client,
        Err(connect_error) => {
            return recorder.record(HistoryEntryKind::ConsumerGapOrError {
                consumer: name,
                reason: connect_error.to_string(),
            });
        }
    };
    let options = ConsumerOptions { timeout, ..ConsumerOptions::default() };
    let mut consumer = match client.consumer(&stream, options) {
        Ok(consumer) => consumer,
        Err(error) => {
            return recorder
                .record(HistoryEntryKind::ConsumerGapOrError { consumer: name, reason: error.to_string() });
        }
    };
    while !stop_requested.load(Ordering::Acquire) {
        let Ok(item) = tokio::time::timeout(Duration::from_millis(200), consumer.next()).await else {
            continue;
        };
        match item {
            Ok(Item::Event(event)) => recorder.record(HistoryEntryKind::EventConsumed {
                consumer: name.clone(),
                lane: lane_name(&event.lane),
                offset: event.offset.0,
                event_id: event_id_from_value(event.value.as_ref()),
            }),
            Ok(Item::Gap(gap)) => {
                let reason = format!("gap {}..{} of {}: {}", gap.first, gap.next, gap.lane, gap.reason);
                recorder.record(HistoryEntryKind::ConsumerGapOrError { consumer: name.clone(), reason });
            }
            Ok(Item::Mark(_)) => {}
            Err(error) => {
                return recorder.record(HistoryEntryKind::ConsumerGapOrError {
                    consumer: name,
                    reason: error.to_string(),
                });
            }
        }
    }
}
