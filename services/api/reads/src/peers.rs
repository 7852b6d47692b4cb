//! Client for the `ReadService` of other nodes, in this region or another. Used to read shards that have no local
//! replica.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use meridian_shard::{Digested, LaneRange};
use meridian_types::{Hlc, Lane, NodeId, Offset, Seq, ShardId, StreamId};
use meridian_wire::v1::range_digest::Outcome;
use meridian_wire::v1::read_service_client::ReadServiceClient;
use meridian_wire::{ApiError, Reason, v1};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio::task::AbortHandle;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::digest_progress::{DigestProgress, PartNo};
use crate::lane_read::{LaneBatch, fate_of};
use crate::reads::Reads;
use meridian_transport::call_limits::MESSAGE_BYTES;
use meridian_types::RegionId;

/// How often a peer's heartbeat is checked during a call. A stopped process keeps its connections open.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// Timeout for calls that read little data.
pub(crate) const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// Timeout for an entire call to another region, whose nodes send no heartbeats here.
const FAR_ANSWER_WITHIN: Duration = Duration::from_secs(10);

/// Client for calls to other nodes.
#[derive(Clone, Copy)]
pub struct Peers<'a>(&'a Reads);

impl Reads {
    /// Returns a client for calls to other nodes.
    pub fn peers(&self) -> Peers<'_> {
        Peers(self)
    }

    pub fn nodes_in(&self, is_wanted: impl Fn(RegionId) -> bool) -> Vec<NodeId> {
        let state = self.catalog().state();
        state.nodes().filter(|node| is_wanted(node.region)).map(|node| node.id).collect()
    }
}

/// A failed call to another node.
#[derive(Debug)]
pub enum PeerError {
    /// The node is unreachable or not ready. Another node may succeed.
    Unreachable(String),
    /// An error to pass on to the client.
    Refused(ApiError),
}

impl From<Status> for PeerError {
    fn from(status: Status) -> Self {
        match ApiError::from_status(&status) {
            // Only these reasons concern the client. All others are internal to the cluster.
            Some(error) if matches!(error.reason, Reason::Damaged | Reason::InvalidArgument) => {
                Self::Refused(error)
            }
            _ => Self::Unreachable(status.message().to_owned()),
        }
    }
}

impl Peers<'_> {
    fn client(self, node: NodeId) -> Result<ReadServiceClient<Channel>, PeerError> {
        let channel =
            self.0.channels().channel(node).map_err(|error| PeerError::Unreachable(error.to_string()))?;
        Ok(ReadServiceClient::new(channel).max_decoding_message_size(MESSAGE_BYTES))
    }

    fn call(self, node: NodeId) -> Option<v1::ReadCall> {
        Some(v1::ReadCall { from: Some(self.0.me().to_hello()), to_node: node.0 })
    }

    /// Awaits `response` while the node sends heartbeats, or until `REMOTE_RESPONSE_TIMEOUT` if it is in another
    /// region.
    async fn while_heard<T>(
        self,
        node: NodeId,
        answer: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, PeerError> {
        tokio::select! {
            answer = answer => Ok(answer?),
            () = self.until_silent(node) => Err(PeerError::Unreachable(format!("node {node} is not sending heartbeats"))),
        }
    }

    async fn until_silent(self, node: NodeId) {
        if self.0.is_elsewhere(node) {
            return tokio::time::sleep(FAR_ANSWER_WITHIN).await;
        }
        let mut looks = tokio::time::interval(LOOK_EVERY);
        looks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            looks.tick().await;
            if !self.0.region().is_live(node) {
                return;
            }
        }
    }

    /// Reads consecutive batches of a lane from `node`. Also returns the lane's end offset on that node.
    pub async fn read_lane(
        self,
        node: NodeId,
        lane: Lane,
        from: Offset,
        max_bytes: u64,
    ) -> Result<(Vec<LaneBatch>, Offset), PeerError> {
        let request =
            v1::ReadLaneRequest { call: self.call(node), lane: Some(lane.into()), from: from.0, max_bytes };
        let mut client = self.client(node)?;
        self.while_heard(node, async {
            let mut answers = client.read_lane(request).await?.into_inner();
            let mut batches = Vec::new();
            while let Some(answer) = answers.message().await? {
                if let Some(end) = answer.end {
                    return Ok((batches, Offset(end)));
                }
                let (base, events, fate) =
                    (Offset(answer.base_offset), answer.events, fate_of(answer.fate()));
                batches.push(LaneBatch { base, events, hlc: answer.hlc, batch: answer.batch, fate });
            }
            Err(Status::unavailable("the response was interrupted"))
        })
        .await
    }

    /// Returns the seq and HLC of the frame that contains the event at `offset`.
    pub async fn find_frame(
        self,
        node: NodeId,
        lane: Lane,
        offset: Offset,
    ) -> Result<Option<(Seq, Hlc)>, PeerError> {
        let request =
            v1::FindFrameRequest { call: self.call(node), lane: Some(lane.into()), offset: offset.0 };
        let mut client = self.client(node)?;
        let answer = in_time(async { Ok(client.find_frame(request).await?.into_inner()) });
        let found = self.while_heard(node, answer).await?;
        Ok((found.seq > 0).then_some((Seq(found.seq), Hlc(found.hlc))))
    }

    /// Queries another node's index of a lane.
    pub async fn lane_index(
        self,
        node: NodeId,
        lane: Lane,
        wanted: &v1::ReadLaneIndexRequest,
    ) -> Result<v1::ReadLaneIndexResponse, PeerError> {
        let (time_ms, with_producers) = (wanted.time_ms, wanted.with_producers);
        let request = v1::ReadLaneIndexRequest {
            call: self.call(node),
            lane: Some(lane.into()),
            time_ms,
            with_producers,
        };
        let mut client = self.client(node)?;
        let answer = in_time(async { Ok(client.read_lane_index(request).await?.into_inner()) });
        self.while_heard(node, answer).await
    }

    /// Reads the rows stored in the logs of `shards`.
    pub async fn kept(
        self,
        node: NodeId,
        shards: &[ShardId],
        wanted: v1::ReadKeptRequest,
    ) -> Result<v1::ReadKeptResponse, PeerError> {
        let shards = shards.iter().map(|shard| (*shard).into()).collect();
        let request = v1::ReadKeptRequest { call: self.call(node), shards, ..wanted };
        let mut client = self.client(node)?;
        let answer = in_time(async { Ok(client.read_kept(request).await?.into_inner()) });
        self.while_heard(node, answer).await
    }

    /// Reports this node's quota usage to `node`.
    pub async fn tell_demand(self, node: NodeId, demands: Vec<v1::QuotaDemand>) -> Result<(), PeerError> {
        let request = v1::TellDemandRequest { call: self.call(node), demands };
        let mut client = self.client(node)?;
        self.while_heard(node, in_time(async { client.tell_demand(request).await.map(drop) })).await
    }

    /// Queries `node` about a consumer group. The node may long-poll for as long as the request allows.
    pub async fn ask_group(
        self,
        node: NodeId,
        request: v1::AskGroupRequest,
    ) -> Result<v1::AskGroupResponse, PeerError> {
        let request = v1::AskGroupRequest { call: self.call(node), ..request };
        let mut client = self.client(node)?;
        self.while_heard(node, async { Ok(client.ask_group(request).await?.into_inner()) }).await
    }

    /// Returns the extents of a stream's lanes in `shards`.
    pub async fn extents(
        self,
        node: NodeId,
        stream: StreamId,
        shards: &[ShardId],
        time_ms: Option<u64>,
    ) -> Result<v1::ReadExtentsResponse, PeerError> {
        let request = v1::ReadExtentsRequest {
            call: self.call(node),
            stream_id: stream.0,
            shards: shards.iter().map(|shard| (*shard).into()).collect(),
            time_ms,
        };
        let mut client = self.client(node)?;
        let answer = in_time(async { Ok(client.read_extents(request).await?.into_inner()) });
        self.while_heard(node, answer).await
    }

    /// Returns the extents of a stream's lanes in shards that `node` leads, confirmed after the call arrives.
    pub async fn latest(
        self,
        node: NodeId,
        stream: StreamId,
        shards: &[ShardId],
    ) -> Result<v1::ReadExtentsResponse, PeerError> {
        let shards = shards.iter().map(|shard| (*shard).into()).collect();
        let request = v1::ReadLatestRequest { call: self.call(node), stream_id: stream.0, shards };
        let mut client = self.client(node)?;
        let answer = in_time(async { Ok(client.read_latest(request).await?.into_inner()) });
        self.while_heard(node, answer).await
    }

    /// Fetches an origin's lane end offsets from a node in another region. Returns `None` if it runs release 0.2.0,
    /// which lacks the call.
    pub async fn origin_ends(
        self,
        node: NodeId,
        wanted: &v1::ReadOriginEndsRequest,
    ) -> Result<Option<v1::ReadOriginEndsResponse>, PeerError> {
        let (stream_id, origin, forwarded) = (wanted.stream_id, wanted.origin, wanted.forwarded);
        let request = v1::ReadOriginEndsRequest { call: self.call(node), stream_id, origin, forwarded };
        let mut client = self.client(node)?;
        match in_time(client.read_origin_ends(request)).await {
            Err(status) if status.code() == Code::Unimplemented => Ok(None),
            answer => Ok(Some(answer?.into_inner())),
        }
    }

    /// Returns the digest of a lane range.
    pub async fn digest(self, node: NodeId, range: LaneRange) -> Result<v1::DigestLaneResponse, PeerError> {
        let request = v1::ReadDigestRequest {
            call: self.call(node),
            lane: Some(range.lane.into()),
            start: range.start.0,
            end: range.end.0,
        };
        let mut client = self.client(node)?;
        // No timeout, because the whole range is read from disk.
        self.while_heard(node, async { Ok(client.read_digest(request).await?.into_inner()) }).await
    }

    /// Returns the digests of `ranges`, in the same order.
    pub async fn digests(
        self,
        node: NodeId,
        ranges: &[LaneRange],
        tally: &DigestProgress,
    ) -> Result<Vec<Outcome>, PeerError> {
        let part = tally.begin();
        let outcomes = match self.digests_at_once(node, ranges, tally, part).await {
            Ok(Some(outcomes)) => Ok(outcomes),
            Ok(None) => self.digests_in_turn(node, ranges, tally, part).await,
            Err(failed) => Err(failed),
        };
        if outcomes.is_err() {
            tally.count(part, Digested::default());
        }
        outcomes
    }

    /// Digests all ranges in one call. Returns `None` if the node is too old to support that.
    async fn digests_at_once(
        self,
        node: NodeId,
        ranges: &[LaneRange],
        tally: &DigestProgress,
        part: PartNo,
    ) -> Result<Option<Vec<Outcome>>, PeerError> {
        let range = |range: &LaneRange| v1::LaneRange {
            lane: Some(range.lane.into()),
            start: range.start.0,
            end: range.end.0,
            of_batches: range.of_batches,
        };
        let request =
            v1::ReadDigestsRequest { call: self.call(node), ranges: ranges.iter().map(range).collect() };
        let mut client = self.client(node)?;
        self.while_heard(node, async {
            let mut answers = match client.read_digests(request).await {
                Err(status) if status.code() == Code::Unimplemented => return Ok(None),
                answers => answers?.into_inner(),
            };
            let mut outcomes = vec![None; ranges.len()];
            while let Some(answer) = answers.message().await? {
                tally.count(part, Digested { events: answer.events, bytes: answer.bytes });
                for digest in answer.digests {
                    if let Some(outcome) = outcomes.get_mut(digest.range as usize) {
                        *outcome = digest.outcome;
                    }
                }
            }
            let all = outcomes.into_iter().collect::<Option<Vec<_>>>();
            all.map(Some).ok_or_else(|| Status::unavailable("the response was interrupted"))
        })
        .await
    }

    async fn digests_in_turn(
        self,
        node: NodeId,
        ranges: &[LaneRange],
        tally: &DigestProgress,
        part: PartNo,
    ) -> Result<Vec<Outcome>, PeerError> {
        let mut outcomes = Vec::with_capacity(ranges.len());
        let mut so_far = Digested::default();
        for range in ranges {
            outcomes.push(match tally.while_waiting(self.digest(node, *range)).await {
                Ok(digest) => {
                    so_far.events += digest.events;
                    so_far.bytes += digest.bytes;
                    Outcome::Digest(digest)
                }
                Err(PeerError::Refused(error)) if error.reason == Reason::Damaged => {
                    Outcome::Damaged(error.message)
                }
                Err(failed) => return Err(failed),
            });
            tally.count(part, so_far);
        }
        Ok(outcomes)
    }

    /// Returns the data in `shards` that other regions have not mirrored yet.
    pub async fn at_risk(
        self,
        node: NodeId,
        shards: &[ShardId],
    ) -> Result<v1::ReadAtRiskResponse, PeerError> {
        let shards = shards.iter().map(|shard| (*shard).into()).collect();
        let request = v1::ReadAtRiskRequest { call: self.call(node), shards };
        let mut client = self.client(node)?;
        let answer = in_time(async { Ok(client.read_at_risk(request).await?.into_inner()) });
        self.while_heard(node, answer).await
    }

    /// Returns a node's status report, or `None` if it runs release 0.1.0, which lacks the call.
    pub async fn node_word(self, node: NodeId) -> Result<Option<v1::NodeWord>, PeerError> {
        let request = v1::ReadNodeRequest { call: self.call(node) };
        let mut client = self.client(node)?;
        let answer = in_time(async {
            match client.read_node(request).await {
                Err(status) if status.code() == Code::Unimplemented => Ok(None),
                answer => Ok(Some(answer?.into_inner())),
            }
        });
        self.while_heard(node, answer).await
    }

    /// Starts watching `node` for new events of a stream. `notify` is signalled on each update.
    pub fn watch(self, node: NodeId, stream: StreamId, woken: Arc<Notify>) -> Upstream {
        let (requests, queued) = mpsc::unbounded_channel();
        let inbox = Arc::new(Mutex::new(LaneUpdates::default()));
        let first = v1::WatchLanesRequest {
            call: self.call(node),
            stream_id: stream.0,
            ..v1::WatchLanesRequest::default()
        };
        let _ = requests.send(first);
        let (reads, told) = (self.0.clone(), inbox.clone());
        let task = tokio::spawn(async move {
            let failed = reads.peers().listen(node, queued, &told, &woken).await;
            if let Err(PeerError::Unreachable(why)) = failed {
                tracing::debug!(%node, why, "a node stopped reporting its lanes");
            }
            told.lock().is_lost = true;
            woken.notify_one();
        });
        Upstream { requests, inbox, task: task.abort_handle() }
    }

    /// Reads updates as they arrive: a slow subscription must not block the connection for others.
    async fn listen(
        self,
        node: NodeId,
        requests: mpsc::UnboundedReceiver<v1::WatchLanesRequest>,
        inbox: &Mutex<LaneUpdates>,
        woken: &Notify,
    ) -> Result<(), PeerError> {
        let mut client = self.client(node)?;
        let opening = client.watch_lanes(UnboundedReceiverStream::new(requests));
        let answer = in_time(async { Ok(opening.await?.into_inner()) });
        let mut answers = self.while_heard(node, answer).await?;
        self.while_heard(node, async {
            while let Some(answer) = answers.next().await {
                inbox.lock().take_up(&answer?)?;
                woken.notify_one();
            }
            Ok(())
        })
        .await
    }
}

async fn in_time<T>(answer: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let late = |_| Err(Status::unavailable("timed out waiting for a response"));
    tokio::time::timeout(ANSWER_WITHIN, answer).await.unwrap_or_else(late)
}

/// Pending updates from a watched node. Their size is bounded by the number of lanes.
#[derive(Debug, Default)]
pub struct LaneUpdates {
    /// Shards that the node serves and in which any lane may have new events.
    pub here: BTreeSet<ShardId>,
    /// Shards that the node does not serve.
    pub not_here: BTreeSet<ShardId>,
    /// Lanes with new events.
    pub grown: BTreeSet<Lane>,
    /// Whether the connection was lost.
    pub is_lost: bool,
}

impl LaneUpdates {
    fn take_up(&mut self, answer: &v1::WatchLanesResponse) -> Result<(), Status> {
        let error = |error: meridian_wire::WireError| Status::from(ApiError::from(error));
        for shard in &answer.here {
            let shard = ShardId::try_from(shard).map_err(error)?;
            self.not_here.remove(&shard);
            self.here.insert(shard);
        }
        for shard in &answer.not_here {
            let shard = ShardId::try_from(shard).map_err(error)?;
            self.here.remove(&shard);
            self.not_here.insert(shard);
        }
        for lane in &answer.grown {
            self.grown.insert(Lane::try_from(lane).map_err(error)?);
        }
        Ok(())
    }
}

/// A lane watch on another node. Dropping it cancels the watch.
pub struct Upstream {
    requests: mpsc::UnboundedSender<v1::WatchLanesRequest>,
    inbox: Arc<Mutex<LaneUpdates>>,
    task: AbortHandle,
}

impl Upstream {
    pub fn add(&self, shard: ShardId) {
        let watch = vec![shard.into()];
        // A lost connection is reported through `is_disconnected`.
        let _ = self.requests.send(v1::WatchLanesRequest { watch, ..v1::WatchLanesRequest::default() });
    }

    pub fn leave(&self, shard: ShardId) {
        let leave = vec![shard.into()];
        let _ = self.requests.send(v1::WatchLanesRequest { leave, ..v1::WatchLanesRequest::default() });
    }

    /// Takes the updates since the last call.
    pub fn told(&self) -> LaneUpdates {
        let mut inbox = self.inbox.lock();
        let is_lost = inbox.is_lost;
        std::mem::replace(&mut *inbox, LaneUpdates { is_lost, ..LaneUpdates::default() })
    }
}

impl Drop for Upstream {
    fn drop(&mut self) {
        self.task.abort();
    }
}
