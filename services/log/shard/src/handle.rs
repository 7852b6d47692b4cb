//! Defines the handle to a shard's task, and the requests that it sends.

use std::sync::Arc;

use bytes::Bytes;
use meridian_storage::Frame;
use meridian_types::{LeaderEpoch, NodeId, Seq, ShardId, TenantId};
use tokio::sync::{mpsc, oneshot, watch};

use crate::answers::{PublishError, Reply};
use crate::{Ack, Election, FenceAnswer, Message, Progress, Publish, Quarantine, Reject};

/// A reserved slot in a shard's request queue.
pub struct QueuePlace<'a>(mpsc::Permit<'a, Request>);

impl QueuePlace<'_> {
    /// Enqueues a batch in the reserved slot.
    pub fn publish(self, publish: Publish, reply: Box<dyn Reply>) {
        self.0.send(Request::Publish(publish, reply));
    }
}

pub(crate) enum Request {
    Publish(Publish, Box<dyn Reply>),
    Keep(TenantId, Bytes, Box<dyn Reply>),
    Read(oneshot::Sender<Result<Seq, Reject>>),
    Copy(LeaderEpoch, Vec<Frame>),
    Fence(LeaderEpoch, oneshot::Sender<FenceAnswer>),
    Begun(LeaderEpoch, bool),
    Elected(Election),
    Removed(LeaderEpoch),
    From(NodeId, Message),
    Connected(NodeId),
    FlushedBy(NodeId, oneshot::Sender<Option<Seq>>),
}

/// A handle for sending requests to a shard's task.
#[derive(Clone)]
pub struct ShardHandle {
    pub id: ShardId,
    pub(crate) requests: mpsc::Sender<Request>,
    pub(crate) progress: watch::Receiver<Progress>,
    pub(crate) quarantine: Arc<Quarantine>,
}

impl ShardHandle {
    /// Publishes a batch and waits until it is committed. Dropping the future does not cancel the publish. The task
    /// assigns `request`.
    ///
    /// # Errors
    /// [`PublishError`].
    pub async fn publish(&self, publish: Publish) -> Result<Ack, PublishError> {
        let answer = self.begin_publish(publish).await?;
        answer.await.map_err(|_| PublishError::Stopped)?.map_err(PublishError::from)
    }

    /// Enqueues a batch without waiting for the commit. Its order among this caller's batches is fixed once this
    /// returns.
    ///
    /// # Errors
    /// Fails if the node is stopping.
    pub async fn begin_publish(
        &self,
        publish: Publish,
    ) -> Result<oneshot::Receiver<Result<Ack, Reject>>, PublishError> {
        let (reply, answer) = oneshot::channel();
        self.queue_place().await?.publish(publish, Box::new(reply));
        Ok(answer)
    }

    /// Waits for a slot in the shard's queue. A caller's batches are stored in the order in which it uses its permits.
    ///
    /// # Errors
    /// Fails if the node is stopping.
    pub async fn queue_place(&self) -> Result<QueuePlace<'_>, PublishError> {
        self.requests.reserve().await.map(QueuePlace).map_err(|_| PublishError::Stopped)
    }

    /// Stores rows in the log, encoded by [`KeptRow::payload`](meridian_storage::KeptRow::payload), and waits until
    /// they are committed. They may appear in the index slightly later.
    ///
    /// # Errors
    /// [`PublishError`].
    pub async fn keep(&self, tenant: TenantId, payload: Bytes) -> Result<Ack, PublishError> {
        let (reply, answer) = oneshot::channel();
        let request = Request::Keep(tenant, payload, Box::new(reply));
        self.requests.send(request).await.map_err(|_| PublishError::Stopped)?;
        answer.await.map_err(|_| PublishError::Stopped)?.map_err(PublishError::from)
    }

    /// Passes frames that the origin committed, in order, to the mirror's leader in `epoch`. Returns `false` if the
    /// node is stopping.
    pub async fn copy(&self, epoch: LeaderEpoch, frames: Vec<Frame>) -> bool {
        self.requests.send(Request::Copy(epoch, frames)).await.is_ok()
    }

    /// Returns the committed mark. Every publish that was acknowledged on any node before this call is at or below it.
    ///
    /// # Errors
    /// [`PublishError`] if this node is not the leader, or is stopping.
    pub async fn read(&self) -> Result<Seq, PublishError> {
        let (reply, answer) = oneshot::channel();
        self.requests.send(Request::Read(reply)).await.map_err(|_| PublishError::Stopped)?;
        answer.await.map_err(|_| PublishError::Stopped)?.map_err(PublishError::from)
    }

    /// Asks the replica to promise not to act in any epoch below `epoch`, and to report its log end. Returns `None` if
    /// the node is stopping.
    pub async fn fence(&self, epoch: LeaderEpoch) -> Option<FenceAnswer> {
        let (reply, answer) = oneshot::channel();
        self.requests.send(Request::Fence(epoch, reply)).await.ok()?;
        answer.await.ok()
    }

    /// Tells a damaged replica the latest epoch that placement has started, and whether the shard has never had a
    /// leader. Placement must have been queried since this process started. Returns `false` if the node is stopping.
    pub async fn begun(&self, epoch: LeaderEpoch, untouched: bool) -> bool {
        self.requests.send(Request::Begun(epoch, untouched)).await.is_ok()
    }

    /// Tells the replica the result of an election. Returns `false` if the node is stopping.
    pub async fn elected(&self, election: Election) -> bool {
        self.requests.send(Request::Elected(election)).await.is_ok()
    }

    /// Tells the replica that the replica set has settled without this node. `epoch` is the latest epoch started.
    /// Returns `false` if the node is stopping.
    pub async fn removed(&self, epoch: LeaderEpoch) -> bool {
        self.requests.send(Request::Removed(epoch)).await.is_ok()
    }

    /// Delivers a message from another replica. Returns `false` if the node is stopping.
    pub async fn said(&self, node: NodeId, message: Message) -> bool {
        self.requests.send(Request::From(node, message)).await.is_ok()
    }

    /// Reports a new connection to `node`. If that node leads the shard, the replica probes it again. Returns `false`
    /// if this node is stopping.
    pub async fn connected(&self, node: NodeId) -> bool {
        self.requests.send(Request::Connected(node)).await.is_ok()
    }

    /// Returns the flushed mark of a follower. `None` if `node` is not a follower, or this node is not the leader.
    pub async fn flushed_by(&self, node: NodeId) -> Option<Seq> {
        let (reply, answer) = oneshot::channel();
        self.requests.send(Request::FlushedBy(node, reply)).await.ok()?;
        answer.await.ok().flatten()
    }

    /// Returns a snapshot of the shard's progress.
    pub fn progress(&self) -> Progress {
        self.progress.borrow().clone()
    }

    /// Returns the number of damaged applied frames on this node, and the number repaired since startup.
    pub fn quarantined(&self) -> (u64, u64) {
        self.quarantine.counts(self.id)
    }

    /// Subscribes to changes in the shard's progress.
    pub fn watch(&self) -> watch::Receiver<Progress> {
        self.progress.clone()
    }
}
