//! Defines the handle through which other components use a shard, and the requests that the handle sends to the shard's
//! task.

use std::sync::Arc;

use bytes::Bytes;
use meridian_storage::Frame;
use meridian_storage::partition_barrier::PartitionBarrier;
use meridian_types::{Lane, LeaderEpoch, NodeId, Seq, ShardId, StreamId, TenantId};
use tokio::sync::{mpsc, oneshot, watch};

use crate::pending_requests::{PublishError, PublishReply};
use crate::producer_lookups::{LaneProducerState, LookupContext};
use crate::producers::ProducerKey;
use crate::replica::{LogCopy, LogOutline, RefillError, RefillStep};
use crate::{
    FenceResponse, FrameQuarantine, PublishAck, PublishRejection, ReplicaMessage, ReplicaProgress,
    ShardElectionResult, ShardPublishRequest,
};

/// A reserved slot in a shard's request queue.
pub struct QueuePermit<'a>(mpsc::Permit<'a, ShardRequest>);

impl QueuePermit<'_> {
    /// Enqueues a batch in the reserved slot.
    pub fn publish(self, publish: ShardPublishRequest, reply: Box<dyn PublishReply>) {
        self.0.send(ShardRequest::Publish(publish, reply));
    }
}

pub(crate) enum ShardRequest {
    Publish(ShardPublishRequest, Box<dyn PublishReply>),
    /// The result of a producer lookup. `None` if it failed.
    ProducerLookedUp(ProducerKey, LookupContext, Option<Vec<LaneProducerState>>),
    AppendCopy(Lane, Vec<Frame>, Box<dyn PublishReply>),
    /// Has the stream's write revision.
    StoreCopiedRows(TenantId, StreamId, u64, Bytes, Box<dyn PublishReply>),
    SealLanes(StreamId, u32),
    FenceEra(StreamId, u32),
    /// The result of a barrier request. `None` if it failed.
    BarrierCollected(StreamId, Option<PartitionBarrier>),
    StoreStateRows(TenantId, Bytes, Box<dyn PublishReply>),
    ReadCommittedSeq(oneshot::Sender<Result<Seq, PublishRejection>>),
    AppendMirrored(LeaderEpoch, Vec<Frame>),
    Fence(LeaderEpoch, oneshot::Sender<FenceResponse>),
    LatestEpoch(LeaderEpoch, bool),
    Elected(ShardElectionResult),
    CatalogSynced(LeaderEpoch),
    RemovedFromReplicaSet(LeaderEpoch),
    /// See [`crate::ShardHost::delete_former_replica`].
    BeginLogDeletion(LeaderEpoch, Seq, oneshot::Sender<bool>),
    EndLogDeletion,
    PeerMessage(NodeId, ReplicaMessage),
    PeerConnected(NodeId),
    GetSeqFlushedBy(NodeId, oneshot::Sender<Option<Seq>>),
    GetLogEnd(oneshot::Sender<Seq>),
    DescribeLog(oneshot::Sender<LogCopy>),
    SealLog(oneshot::Sender<Option<LogOutline>>),
    Refill(LeaderEpoch, RefillStep, oneshot::Sender<Result<(), RefillError>>),
}

/// A handle for sending requests to a shard's task.
#[derive(Clone)]
pub struct ShardHandle {
    pub id: ShardId,
    pub(crate) requests: mpsc::Sender<ShardRequest>,
    pub(crate) progress: watch::Receiver<ReplicaProgress>,
    pub(crate) quarantine: Arc<FrameQuarantine>,
}

impl ShardHandle {
    /// Publishes a batch and waits until it is committed. Dropping the future does not cancel the publish. The shard's
    /// task overwrites `publish.request` with its own ID.
    ///
    /// # Errors
    /// [`PublishError`].
    pub async fn publish(&self, publish: ShardPublishRequest) -> Result<PublishAck, PublishError> {
        let response = self.begin_publish(publish).await?;
        response.await.map_err(|_| PublishError::NodeStopping)?.map_err(PublishError::from)
    }

    /// Enqueues a batch without waiting for the commit. Its order among this caller's batches is fixed once this
    /// returns.
    ///
    /// # Errors
    /// Fails if the node is stopping.
    pub async fn begin_publish(
        &self,
        publish: ShardPublishRequest,
    ) -> Result<oneshot::Receiver<Result<PublishAck, PublishRejection>>, PublishError> {
        let (reply, response) = oneshot::channel();
        self.reserve_queue_slot().await?.publish(publish, Box::new(reply));
        Ok(response)
    }

    /// Enqueues frames from [`LogReader::frames_to_copy`](crate::LogReader::frames_to_copy) or [`gap_frame`](crate::gap_frame)
    /// for the stored lane `target`. They are appended only if they all continue it. The last one is acknowledged.
    ///
    /// # Errors
    /// Fails if the node is stopping.
    pub async fn begin_copy(
        &self,
        target: Lane,
        frames: Vec<Frame>,
    ) -> Result<oneshot::Receiver<Result<PublishAck, PublishRejection>>, PublishError> {
        let (reply, response) = oneshot::channel::<Result<PublishAck, PublishRejection>>();
        self.reserve_queue_slot().await?.0.send(ShardRequest::AppendCopy(target, frames, Box::new(reply)));
        Ok(response)
    }

    /// Waits for a slot in the shard's queue. A caller's batches are stored in the order in which it uses its permits.
    ///
    /// # Errors
    /// Fails if the node is stopping.
    pub async fn reserve_queue_slot(&self) -> Result<QueuePermit<'_>, PublishError> {
        self.requests.reserve().await.map(QueuePermit).map_err(|_| PublishError::NodeStopping)
    }

    /// Writes state rows (such as consumer group state) to the shard log, and waits until they are committed. The rows
    /// may appear in the index slightly later. `payload` comes from
    /// [`StateRow::encode_all`](meridian_storage::StateRow::encode_all).
    ///
    /// # Errors
    /// [`PublishError`] if the shard rejects the write or has stopped.
    pub async fn store_state_rows(
        &self,
        tenant: TenantId,
        payload: Bytes,
    ) -> Result<PublishAck, PublishError> {
        let (reply, response) = oneshot::channel();
        let request = ShardRequest::StoreStateRows(tenant, payload, Box::new(reply));
        self.requests.send(request).await.map_err(|_| PublishError::NodeStopping)?;
        response.await.map_err(|_| PublishError::NodeStopping)?.map_err(PublishError::from)
    }

    /// Like [`Self::store_state_rows`], for the rows of a move. They are stored only while the stream has `write_revision`,
    /// so that a delayed step cannot overwrite the rows of a later one.
    ///
    /// # Errors
    /// [`PublishError`].
    pub async fn store_copied_rows(
        &self,
        tenant: TenantId,
        stream: StreamId,
        write_revision: u64,
        payload: Bytes,
    ) -> Result<PublishAck, PublishError> {
        let (reply, response) = oneshot::channel::<Result<PublishAck, PublishRejection>>();
        let request = ShardRequest::StoreCopiedRows(tenant, stream, write_revision, payload, Box::new(reply));
        self.requests.send(request).await.map_err(|_| PublishError::NodeStopping)?;
        response.await.map_err(|_| PublishError::NodeStopping)?.map_err(PublishError::from)
    }

    /// Asks the leader to seal a stream's lanes for a new partition count, and waits until its log is applied. The seal is
    /// then in the index, unless this replica could not write it. Returns `None` if the node is stopping.
    pub async fn seal_lanes(&self, stream: StreamId, partition_count: u32) -> Option<()> {
        self.requests.send(ShardRequest::SealLanes(stream, partition_count)).await.ok()?;
        let appended = self.appended_seq().await?;
        self.watch_progress().wait_for(|progress| progress.applied_seq >= appended).await.ok().map(drop)
    }

    /// Asks the leader to append the fence of a backup's restore. Returns `None` if the node is stopping.
    pub async fn fence_era(&self, stream: StreamId, era: u32) -> Option<()> {
        self.requests.send(ShardRequest::FenceEra(stream, era)).await.ok()
    }

    /// Passes frames from the origin region to this mirror's leader in `epoch`. The frames must be committed and in
    /// order. Returns `false` if the node is stopping.
    pub async fn append_mirrored(&self, epoch: LeaderEpoch, frames: Vec<Frame>) -> bool {
        self.requests.send(ShardRequest::AppendMirrored(epoch, frames)).await.is_ok()
    }

    /// Returns the seq of the last committed frame, as a linearizable read: the result covers every publish that any
    /// node acknowledged before this call.
    ///
    /// # Errors
    /// [`PublishError`] if this node is not the leader, or is stopping.
    pub async fn read_committed_seq(&self) -> Result<Seq, PublishError> {
        let (reply, response) = oneshot::channel();
        self.requests
            .send(ShardRequest::ReadCommittedSeq(reply))
            .await
            .map_err(|_| PublishError::NodeStopping)?;
        response.await.map_err(|_| PublishError::NodeStopping)?.map_err(PublishError::from)
    }

    /// Asks the replica to promise not to act in any epoch below `epoch`, and to report its log end. Returns `None` if
    /// the node is stopping.
    pub async fn fence(&self, epoch: LeaderEpoch) -> Option<FenceResponse> {
        let (reply, response) = oneshot::channel();
        self.requests.send(ShardRequest::Fence(epoch, reply)).await.ok()?;
        response.await.ok()
    }

    /// Tells a damaged replica the epoch of the shard's latest election, and whether the shard has never had a leader.
    /// The caller must have fetched `epoch` and `never_led` from the placement group after this process started.
    /// Returns `false` if the node is stopping.
    pub async fn notify_latest_epoch(&self, epoch: LeaderEpoch, never_led: bool) -> bool {
        self.requests.send(ShardRequest::LatestEpoch(epoch, never_led)).await.is_ok()
    }

    /// Tells the replica the result of an election. Returns `false` if the node is stopping.
    pub async fn notify_elected(&self, election: ShardElectionResult) -> bool {
        self.requests.send(ShardRequest::Elected(election)).await.is_ok()
    }

    /// Tells the leader in `epoch` that this node's catalog has every change from before its election. Until then, it
    /// rejects idempotent batches of a failover domain's home streams. Returns `false` if the node is stopping.
    pub async fn notify_catalog_synced(&self, epoch: LeaderEpoch) -> bool {
        self.requests.send(ShardRequest::CatalogSynced(epoch)).await.is_ok()
    }

    /// Tells the replica that this node has been removed from the shard's replica set. `epoch` is that of the latest
    /// election. Returns `false` if the node is stopping.
    pub async fn notify_removed(&self, epoch: LeaderEpoch) -> bool {
        self.requests.send(ShardRequest::RemovedFromReplicaSet(epoch)).await.is_ok()
    }

    /// Delivers a message from another replica. Returns `false` if the node is stopping.
    pub async fn deliver_peer_message(&self, node: NodeId, message: ReplicaMessage) -> bool {
        self.requests.send(ShardRequest::PeerMessage(node, message)).await.is_ok()
    }

    /// Reports a new connection to `node`. If `node` leads the shard, this replica again asks the leader for the point
    /// up to which their logs match. Returns `false` if this node is stopping.
    pub async fn notify_peer_connected(&self, node: NodeId) -> bool {
        self.requests.send(ShardRequest::PeerConnected(node)).await.is_ok()
    }

    /// Returns the seq up to which a follower has synced the log. `None` if `node` is not a follower, or this node is
    /// not the leader.
    pub async fn seq_flushed_by(&self, node: NodeId) -> Option<Seq> {
        let (reply, response) = oneshot::channel();
        self.requests.send(ShardRequest::GetSeqFlushedBy(node, reply)).await.ok()?;
        response.await.ok().flatten()
    }

    /// Returns the last appended seq, once the task has handled all earlier requests. `None` if the node is stopping.
    pub async fn appended_seq(&self) -> Option<Seq> {
        let (reply, response) = oneshot::channel();
        self.requests.send(ShardRequest::GetLogEnd(reply)).await.ok()?;
        response.await.ok()
    }

    /// Describes the log, once the task has handled all earlier requests. `None` if the node is stopping.
    pub async fn describe_log(&self) -> Option<LogCopy> {
        let (reply, response) = oneshot::channel();
        self.requests.send(ShardRequest::DescribeLog(reply)).await.ok()?;
        response.await.ok()
    }

    /// Outlines the log for a region restore. An origin's replica is first sealed, which ends its writes permanently.
    /// Returns `None` until the seal is synced, or if the node is stopping.
    pub async fn seal_log(&self) -> Option<LogOutline> {
        let (reply, response) = oneshot::channel();
        self.requests.send(ShardRequest::SealLog(reply)).await.ok()?;
        response.await.ok().flatten()
    }

    /// Takes one step in refilling a replica that is fenced in `epoch`. No other replica may be electable.
    ///
    /// # Errors
    /// [`RefillError`].
    pub async fn refill(&self, epoch: LeaderEpoch, step: RefillStep) -> Result<(), RefillError> {
        let (reply, response) = oneshot::channel();
        let request = ShardRequest::Refill(epoch, step, reply);
        self.requests.send(request).await.map_err(|_| RefillError::Interrupted)?;
        response.await.map_err(|_| RefillError::Interrupted)?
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
