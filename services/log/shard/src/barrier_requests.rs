//! Lets a shard's leader request the barrier for a stream's new partition count. The node's read service answers,
//! because it can reach the leaders of the stream's other shards.

use std::time::Duration;

use meridian_storage::partition_barrier::PartitionBarrier;
use meridian_types::StreamId;
use tokio::sync::{Mutex, mpsc, oneshot};

/// How long batches wait for a barrier before they are rejected with a retriable error.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(4);

/// A request to seal a stream in all of this region's shards, and to combine the seals.
pub struct BarrierRequest {
    pub stream: StreamId,
    pub partition_count: u32,
    /// Dropped if the request fails.
    pub reply: oneshot::Sender<PartitionBarrier>,
}

/// The pending requests of a node. Each belongs to a batch, so the memory limit for publishes bounds their number.
pub struct BarrierRequestQueue {
    sender: mpsc::UnboundedSender<BarrierRequest>,
    receiver: Mutex<mpsc::UnboundedReceiver<BarrierRequest>>,
}

impl Default for BarrierRequestQueue {
    fn default() -> Self {
        let (sender, receiver) = mpsc::unbounded_channel();
        Self { sender, receiver: Mutex::new(receiver) }
    }
}

impl BarrierRequestQueue {
    /// Waits for the next request.
    pub async fn receive(&self) -> Option<BarrierRequest> {
        self.receiver.lock().await.recv().await
    }

    pub(crate) async fn request(&self, stream: StreamId, partition_count: u32) -> Option<PartitionBarrier> {
        let (reply, response) = oneshot::channel();
        self.sender.send(BarrierRequest { stream, partition_count, reply }).ok()?;
        tokio::time::timeout(BARRIER_TIMEOUT, response).await.ok()?.ok()
    }
}
