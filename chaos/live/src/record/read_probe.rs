//! Polls a node for the end of the stream and records the responses. This exercises linearizable reads, including on a
//! deposed leader that does not know it yet.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use meridian_sdk::{Client, ClientOptions};
use tokio::task::JoinHandle;

use crate::cluster::LiveCluster;
use crate::error::{ChaosError, Context as _};
use crate::record::{HistoryEntryKind, HistoryRecorder, lane_name};

const READ_POLL_INTERVAL: Duration = Duration::from_millis(400);
/// Timeout of one linearizable read. It is short so that a paused node keeps receiving new reads. On resuming, the node
/// must then answer a read that was sent after the writes that it missed.
const LINEARIZABLE_READ_TIMEOUT: Duration = Duration::from_secs(1);

/// A background task that sends linearizable reads to one node.
#[derive(Debug)]
pub struct LinearizableReadPoller {
    stop_requested: Arc<AtomicBool>,
    task: JoinHandle<()>,
}

impl LinearizableReadPoller {
    /// Starts polling the node at `index`.
    ///
    /// # Errors
    /// Fails if the cluster has shut down.
    pub fn start(
        cluster: &LiveCluster,
        recorder: &HistoryRecorder,
        index: usize,
        stream: &str,
    ) -> Result<Self, ChaosError> {
        let stop_requested = Arc::new(AtomicBool::new(false));
        let options = ClientOptions {
            discover: false,
            connect_timeout: LINEARIZABLE_READ_TIMEOUT,
            attempt_timeout: LINEARIZABLE_READ_TIMEOUT,
            retry_for: LINEARIZABLE_READ_TIMEOUT,
            ..ClientOptions::default()
        };
        let client = Client::connect(vec![cluster.endpoint(index)], options).context("a client")?;
        let probe = ReadPollerTask {
            client,
            node_name: cluster.node(index).name.clone(),
            stream: stream.to_owned(),
            recorder: recorder.clone(),
            stop_requested: Arc::clone(&stop_requested),
        };
        Ok(Self { stop_requested, task: cluster.client_runtime.spawn(probe.run())? })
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

struct ReadPollerTask {
    client: Client,
    node_name: String,
    stream: String,
    recorder: HistoryRecorder,
    stop_requested: Arc<AtomicBool>,
}

impl ReadPollerTask {
    async fn run(self) {
        while !self.stop_requested.load(Ordering::Acquire) {
            self.recorder.record(HistoryEntryKind::LinearizableReadRequest { node: self.node_name.clone() });
            // An error or timeout is not recorded, because it violates no invariant.
            if let Ok(latest) = self.client.latest(&self.stream).await {
                let lane_ends =
                    latest.cursor.lanes().map(|(lane, next)| (lane_name(&lane), next.0)).collect();
                let region = latest.confirmed.region.0;
                self.recorder.record(HistoryEntryKind::LinearizableReadResponse {
                    node: self.node_name.clone(),
                    region,
                    lane_end_offsets: lane_ends,
                });
            }
            tokio::time::sleep(READ_POLL_INTERVAL).await;
        }
    }
}
