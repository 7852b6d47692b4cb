//! Lets a shard's leader request a producer's state in a lane, if this node lacks that lane, lags behind its cut, or must
//! read it from disk. The node's read service answers, because it can reach the region's other nodes.

use std::time::Duration;

use futures::future::join_all;
use meridian_storage::index::ProducerState;
use meridian_types::{Lane, LeaderEpoch, Offset, Origin, ProducerEpoch, ProducerId};
use tokio::sync::{Mutex, mpsc, oneshot};

use crate::producer_scan::ProducerBatchFilter;

/// How long batches wait for a lookup before they are rejected with a retriable error.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(4);

/// The lane, cut and filter of a [`ProducerLookup`].
pub(crate) type LaneQuery = (Lane, Offset, ProducerBatchFilter);

/// The conditions under which a producer was looked up. The result is discarded if they have changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LookupContext {
    pub home_term: u16,
    pub is_in_domain: bool,
    pub leader_epoch: Option<LeaderEpoch>,
    pub producer_epoch: ProducerEpoch,
}

/// A request for a producer's state in a lane.
pub struct ProducerLookup {
    pub lane: Lane,
    pub producer: ProducerId,
    /// The offset up to which the lane is part of the stream's order.
    pub cut: Offset,
    pub filter: ProducerBatchFilter,
    /// Dropped if the lookup fails.
    pub reply: oneshot::Sender<LaneProducerState>,
}

/// A producer's state in the lane of one origin.
#[derive(Clone, Debug)]
pub struct LaneProducerState {
    pub origin: Origin,
    pub state: Option<ProducerState>,
    /// Whether `state` covers every batch before the cut.
    pub is_complete: bool,
}

/// The pending lookups of a node. Each belongs to a batch, so the memory limit for publishes bounds their number.
pub struct ProducerLookupQueue {
    sender: mpsc::UnboundedSender<ProducerLookup>,
    receiver: Mutex<mpsc::UnboundedReceiver<ProducerLookup>>,
}

impl Default for ProducerLookupQueue {
    fn default() -> Self {
        let (sender, receiver) = mpsc::unbounded_channel();
        Self { sender, receiver: Mutex::new(receiver) }
    }
}

impl ProducerLookupQueue {
    /// Waits for the next lookup.
    pub async fn receive(&self) -> Option<ProducerLookup> {
        self.receiver.lock().await.recv().await
    }

    /// Looks a producer up in each lane. Returns `None` if any lookup fails.
    pub(crate) async fn look_up(
        &self,
        producer: ProducerId,
        queries: Vec<LaneQuery>,
    ) -> Option<Vec<LaneProducerState>> {
        let mut responses = Vec::new();
        for (lane, cut, filter) in queries {
            let (reply, response) = oneshot::channel();
            self.sender.send(ProducerLookup { lane, producer, cut, filter, reply }).ok()?;
            responses.push(response);
        }
        let results = tokio::time::timeout(LOOKUP_TIMEOUT, join_all(responses)).await.ok()?;
        results.into_iter().map(Result::ok).collect()
    }
}
