//! Defines the handle to a shard's task, and the requests that it sends.

use std::sync::Arc;

use bytes::Bytes;
use meridian_storage::Frame;
use meridian_types::{LeaderEpoch, NodeId, Seq, ShardId, TenantId};
use tokio::sync::{mpsc, oneshot, watch};

use crate::pending_requests::{PublishError, PublishReply};
use crate::{Ack, Election, FenceResponse, Message, Publish, PublishRejection, Quarantine, ReplicaProgress};

/// A reserved slot in a shard's request queue.
pub struct QueuePermit<'a>(mpsc::Permit<'a, Request>);

impl QueuePermit<'_> {
    /// Enqueues a batch in the reserved slot.
    pub fn publish(self, publish: Publish, reply: Box<dyn PublishReply>) {
        self.0.send(Request::Publish(publish, reply));
    }
}

pub(crate) enum Request {
    Publish(Publish, Box<dyn PublishReply>),
    StoreRows(TenantId, Bytes, Box<dyn PublishReply>),
    Read(oneshot::Sender<Result<Seq, PublishRejection>>),
    Mirror(LeaderEpoch, Vec<Frame>),
    Fence(LeaderEpoch, oneshot::Sender<FenceResponse>),
    LatestEpoch(LeaderEpoch, bool),
    Elected(Election),
    Removed(LeaderEpoch),
    PeerMessage(NodeId, Message),
    Connected(NodeId),
    FlushedBy(NodeId, oneshot::Sender<Option<Seq>>),
    LogEnd(oneshot::Sender<Seq>),
}

/// A handle for sending requests to a shard's task.
#[derive(Clone)]
pub struct ShardHandle {
    pub id: ShardId,
    pub(crate) requests: mpsc::Sender<Request>,
    pub(crate) progress: watch::Receiver<ReplicaProgress>,
    pub(crate) quarantine: Arc<Quarantine>,
}

impl ShardHandle {
    /// Publishes a batch and waits until it is committed. Dropping the future does not cancel the publish. The shard's
    /// task overwrites `publish.request` with its own ID.
    ///
    /// # Errors
    /// [`PublishError`].
    pub async fn publish(&self, publish: Publish) -> Result<Ack, PublishError> {
        let response = self.begin_publish(publish).await?;
        response.await.map_err(|_| PublishError::Stopped)?.map_err(PublishError::from)
    }

    /// Enqueues a batch without waiting for the commit. Its order among this caller's batches is fixed once this
    /// returns.
    ///
    /// # Errors
    /// Fails if the node is stopping.
    pub async fn begin_publish(
        &self,
        publish: Publish,
    ) -> Result<oneshot::Receiver<Result<Ack, PublishRejection>>, PublishError> {
        let (reply, response) = oneshot::channel();
        self.reserve().await?.publish(publish, Box::new(reply));
        Ok(response)
    }

    /// Waits for a slot in the shard's queue. A caller's batches are stored in the order in which it uses its permits.
    ///
    /// # Errors
    /// Fails if the node is stopping.
    pub async fn reserve(&self) -> Result<QueuePermit<'_>, PublishError> {
        self.requests.reserve().await.map(QueuePermit).map_err(|_| PublishError::Stopped)
    }

    /// Writes state rows (such as consumer group state) to the shard log, and waits until they are committed. The rows
    /// may appear in the index slightly later. `payload` comes from
    /// [`KeptRow::payload`](meridian_storage::KeptRow::payload).
    ///
    /// # Errors
    /// [`PublishError`] if the shard rejects the write or has stopped.
    pub async fn store_rows(&self, tenant: TenantId, payload: Bytes) -> Result<Ack, PublishError> {
        let (reply, response) = oneshot::channel();
        let request = Request::StoreRows(tenant, payload, Box::new(reply));
        self.requests.send(request).await.map_err(|_| PublishError::Stopped)?;
        response.await.map_err(|_| PublishError::Stopped)?.map_err(PublishError::from)
    }

    /// Passes frames from the origin region to this mirror's leader in `epoch`. The frames must be committed and in
    /// order. Returns `false` if the node is stopping.
    pub async fn append_mirrored(&self, epoch: LeaderEpoch, frames: Vec<Frame>) -> bool {
        self.requests.send(Request::Mirror(epoch, frames)).await.is_ok()
    }

    /// Returns the seq of the last committed frame, as a linearizable read: the result covers every publish that any
    /// node acknowledged before this call.
    ///
    /// # Errors
    /// [`PublishError`] if this node is not the leader, or is stopping.
    pub async fn read_committed_mark(&self) -> Result<Seq, PublishError> {
        let (reply, response) = oneshot::channel();
        self.requests.send(Request::Read(reply)).await.map_err(|_| PublishError::Stopped)?;
        response.await.map_err(|_| PublishError::Stopped)?.map_err(PublishError::from)
    }

    /// Asks the replica to promise not to act in any epoch below `epoch`, and to report its log end. Returns `None` if
    /// the node is stopping.
    pub async fn fence(&self, epoch: LeaderEpoch) -> Option<FenceResponse> {
        let (reply, response) = oneshot::channel();
        self.requests.send(Request::Fence(epoch, reply)).await.ok()?;
        response.await.ok()
    }

    /// Tells a damaged replica the epoch of the shard's latest election, and whether the shard has never had a leader.
    /// The caller must have fetched `epoch` and `never_led` from the placement group after this process started.
    /// Returns `false` if the node is stopping.
    pub async fn notify_latest_epoch(&self, epoch: LeaderEpoch, never_led: bool) -> bool {
        self.requests.send(Request::LatestEpoch(epoch, never_led)).await.is_ok()
    }

    /// Tells the replica the result of an election. Returns `false` if the node is stopping.
    pub async fn notify_elected(&self, election: Election) -> bool {
        self.requests.send(Request::Elected(election)).await.is_ok()
    }

    /// Tells the replica that this node has been removed from the shard's replica set. `epoch` is that of the latest
    /// election. Returns `false` if the node is stopping.
    pub async fn notify_removed(&self, epoch: LeaderEpoch) -> bool {
        self.requests.send(Request::Removed(epoch)).await.is_ok()
    }

    /// Delivers a message from another replica. Returns `false` if the node is stopping.
    pub async fn deliver_peer_message(&self, node: NodeId, message: Message) -> bool {
        self.requests.send(Request::PeerMessage(node, message)).await.is_ok()
    }

    /// Reports a new connection to `node`. If `node` leads the shard, this replica again asks the leader for the point
    /// up to which their logs match. Returns `false` if this node is stopping.
    pub async fn notify_peer_connected(&self, node: NodeId) -> bool {
        self.requests.send(Request::Connected(node)).await.is_ok()
    }

    /// Returns the seq up to which a follower has synced the log. `None` if `node` is not a follower, or this node is
    /// not the leader.
    pub async fn seq_flushed_by(&self, node: NodeId) -> Option<Seq> {
        let (reply, response) = oneshot::channel();
        self.requests.send(Request::FlushedBy(node, reply)).await.ok()?;
        response.await.ok().flatten()
    }

    /// Returns the last appended seq, once the task has handled all earlier requests. `None` if the node is stopping.
    pub async fn appended_seq(&self) -> Option<Seq> {
        let (reply, response) = oneshot::channel();
        self.requests.send(Request::LogEnd(reply)).await.ok()?;
        response.await.ok()
    }

    /// Returns a snapshot of the shard's progress.
    pub fn progress(&self) -> ReplicaProgress {
        self.progress.borrow().clone()
    }

    /// Returns the number of damaged applied frames on this node, and the number repaired since startup.
    pub fn damaged_and_repaired_counts(&self) -> (u64, u64) {
        self.quarantine.damaged_and_repaired_counts(self.id)
    }

    /// Subscribes to changes in the shard's progress.
    pub fn watch_progress(&self) -> watch::Receiver<ReplicaProgress> {
        self.progress.clone()
    }
}
