//! The way to a shard's task: what may be asked of it, and a handle that asks.

use std::sync::Arc;

use bytes::Bytes;
use meridian_storage::Frame;
use meridian_types::{LeaderEpoch, NodeId, Seq, ShardId, TenantId};
use tokio::sync::{mpsc, oneshot, watch};

use crate::answers::{PublishError, Reply};
use crate::{Ack, Election, FenceAnswer, Message, Progress, Publish, Quarantine, Reject};

/// A place in a shard's queue.
pub struct QueuePlace<'a>(mpsc::Permit<'a, Request>);

impl QueuePlace<'_> {
    /// Takes the place with a batch.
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

/// Talks to a shard's task.
#[derive(Clone)]
pub struct ShardHandle {
    /// Which shard.
    pub id: ShardId,
    pub(crate) requests: mpsc::Sender<Request>,
    pub(crate) progress: watch::Receiver<Progress>,
    pub(crate) quarantine: Arc<Quarantine>,
}

impl ShardHandle {
    /// Publishes a batch and waits until it is committed. Dropping the future takes nothing back. `request` is chosen
    /// by the task.
    ///
    /// # Errors
    /// [`PublishError`].
    pub async fn publish(&self, publish: Publish) -> Result<Ack, PublishError> {
        let answer = self.begin_publish(publish).await?;
        answer.await.map_err(|_| PublishError::Stopped)?.map_err(PublishError::from)
    }

    /// Puts a batch into the shard's queue; its place among this caller's batches is settled once this returns.
    ///
    /// # Errors
    /// The node stops.
    pub async fn begin_publish(
        &self,
        publish: Publish,
    ) -> Result<oneshot::Receiver<Result<Ack, Reject>>, PublishError> {
        let (reply, answer) = oneshot::channel();
        self.queue_place().await?.publish(publish, Box::new(reply));
        Ok(answer)
    }

    /// Waits for a place in the shard's queue. Batches of one caller keep the order in which they take their places.
    ///
    /// # Errors
    /// The node stops.
    pub async fn queue_place(&self) -> Result<QueuePlace<'_>, PublishError> {
        self.requests.reserve().await.map(QueuePlace).map_err(|_| PublishError::Stopped)
    }

    /// Has the log keep rows, as [`KeptRow::payload`](meridian_storage::KeptRow::payload) says them, and waits until they are committed. Those who
    /// read the index may find them a moment later.
    ///
    /// # Errors
    /// [`PublishError`].
    pub async fn keep(&self, tenant: TenantId, payload: Bytes) -> Result<Ack, PublishError> {
        let (reply, answer) = oneshot::channel();
        let request = Request::Keep(tenant, payload, Box::new(reply));
        self.requests.send(request).await.map_err(|_| PublishError::Stopped)?;
        answer.await.map_err(|_| PublishError::Stopped)?.map_err(PublishError::from)
    }

    /// Hands over frames that the origin committed, in order, to this leadership of the copy. Returns false once the node stops.
    pub async fn copy(&self, epoch: LeaderEpoch, frames: Vec<Frame>) -> bool {
        self.requests.send(Request::Copy(epoch, frames)).await.is_ok()
    }

    /// What is committed: everything that was acknowledged, anywhere, before this was called is at or below it.
    ///
    /// # Errors
    /// [`PublishError`]: this node does not lead, or stops.
    pub async fn read(&self) -> Result<Seq, PublishError> {
        let (reply, answer) = oneshot::channel();
        self.requests.send(Request::Read(reply)).await.map_err(|_| PublishError::Stopped)?;
        answer.await.map_err(|_| PublishError::Stopped)?.map_err(PublishError::from)
    }

    /// Has the replica promise to do nothing below `epoch`, and say how far its log is. None once the node stops.
    pub async fn fence(&self, epoch: LeaderEpoch) -> Option<FenceAnswer> {
        let (reply, answer) = oneshot::channel();
        self.requests.send(Request::Fence(epoch, reply)).await.ok()?;
        answer.await.ok()
    }

    /// Tells a damaged replica that placement, asked since this process began, has begun nothing above this epoch, and whether it
    /// has never elected anybody. Returns false once the node stops.
    pub async fn begun(&self, epoch: LeaderEpoch, untouched: bool) -> bool {
        self.requests.send(Request::Begun(epoch, untouched)).await.is_ok()
    }

    /// Tells the replica whom placement has elected. Returns false once the node stops.
    pub async fn elected(&self, election: Election) -> bool {
        self.requests.send(Request::Elected(election)).await.is_ok()
    }

    /// Tells the replica that its set has settled without this node, and which epoch was begun last. Returns false once the node stops.
    pub async fn removed(&self, epoch: LeaderEpoch) -> bool {
        self.requests.send(Request::Removed(epoch)).await.is_ok()
    }

    /// Hands over what another replica says. Returns false once the node stops.
    pub async fn said(&self, node: NodeId, message: Message) -> bool {
        self.requests.send(Request::From(node, message)).await.is_ok()
    }

    /// The connection to a node is new: if it leads the shard, the replica asks it again where they agree. Returns false once
    /// this node stops.
    pub async fn connected(&self, node: NodeId) -> bool {
        self.requests.send(Request::Connected(node)).await.is_ok()
    }

    /// How far a node that follows this leader has flushed; none: it does not, or this is no leader.
    pub async fn flushed_by(&self, node: NodeId) -> Option<Seq> {
        let (reply, answer) = oneshot::channel();
        self.requests.send(Request::FlushedBy(node, reply)).await.ok()?;
        answer.await.ok().flatten()
    }

    /// What the shard shows now.
    pub fn progress(&self) -> Progress {
        self.progress.borrow().clone()
    }

    /// How many of its applied frames are damaged here, and how many were repaired since the start.
    pub fn quarantined(&self) -> (u64, u64) {
        self.quarantine.counts(self.id)
    }

    /// Follows what the shard shows.
    pub fn watch(&self) -> watch::Receiver<Progress> {
        self.progress.clone()
    }
}
