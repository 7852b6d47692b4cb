//! Client for the `ReadService` of other nodes, in this region or another. Used to read shards that have no local
//! replica.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use meridian_shard::{DigestTotals, LaneRange};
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

use crate::bucket::bucket_wait::wait_for_bucket;
use crate::bucket::errors::{is_loading_error, is_tier_error};
use crate::compaction_progress::LanePurge;
use crate::digest_progress::{DigestPartIndex, DigestProgress};
use crate::generations::call_header;
use crate::lane_read::{LaneBatch, transaction_status_from_wire};
pub use crate::lane_updates::LaneUpdates;
use crate::reads::ReadRouter;
use meridian_transport::call_limits::MAX_MESSAGE_BYTES;
use meridian_types::RegionId;

/// How often a peer's heartbeat is checked during a call. The connection alone is no proof of life, because a suspended
/// process keeps its connections open.
const LIVENESS_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for calls that read little data.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for an entire call to a node in another region. Such a node sends no heartbeats to this node, so only a
/// timeout can detect its failure.
const CROSS_REGION_RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a call is repeated while the other node waits for its bucket.
const LOADING_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Client for calls to other nodes.
#[derive(Clone, Copy)]
pub struct PeerReadClient<'a>(&'a ReadRouter);

impl ReadRouter {
    /// Returns a client for calls to other nodes.
    pub fn peers(&self) -> PeerReadClient<'_> {
        PeerReadClient(self)
    }

    pub fn nodes_in(&self, region_filter: impl Fn(RegionId) -> bool) -> Vec<NodeId> {
        let catalog_state = self.catalog().state();
        catalog_state.nodes().filter(|node| region_filter(node.region)).map(|node| node.id).collect()
    }
}

/// A failed call to another node.
#[derive(Debug)]
pub enum PeerError {
    /// The node is unreachable or not ready. Another node may succeed.
    Unreachable(String),
    /// An error to pass on to the client.
    Rejected(ApiError),
}

impl From<Status> for PeerError {
    fn from(status: Status) -> Self {
        match ApiError::from_status(&status) {
            // Pass only DAMAGED, INVALID_ARGUMENT and the bucket's errors on to the client. Any other error is internal
            // to the cluster, so another node may succeed.
            Some(error)
                if matches!(error.reason, Reason::Damaged | Reason::InvalidArgument)
                    || is_tier_error(&error) =>
            {
                Self::Rejected(error)
            }
            _ => Self::Unreachable(status.message().to_owned()),
        }
    }
}

impl PeerReadClient<'_> {
    fn client(self, node: NodeId) -> Result<ReadServiceClient<Channel>, PeerError> {
        let channel = self
            .0
            .peer_channels()
            .channel(node)
            .map_err(|error| PeerError::Unreachable(error.to_string()))?;
        Ok(ReadServiceClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES))
    }

    fn call_header(self, node: NodeId) -> Option<v1::ReadCall> {
        call_header(self.0, node.0, &[])
    }

    /// Awaits `response`, but gives up if `node` stops sending heartbeats. A node in another region sends no heartbeats
    /// to this node, so that wait ends after `CROSS_REGION_RESPONSE_TIMEOUT` instead.
    async fn await_unless_unreachable<T>(
        self,
        node: NodeId,
        response: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, PeerError> {
        tokio::select! {
            response = response => Ok(response?),
            () = self.wait_until_unreachable(node) => Err(PeerError::Unreachable(format!("node {node} is not sending heartbeats"))),
        }
    }

    async fn wait_until_unreachable(self, node: NodeId) {
        if self.0.is_node_in_other_region(node) {
            return tokio::time::sleep(CROSS_REGION_RESPONSE_TIMEOUT).await;
        }
        let mut ticker = tokio::time::interval(LIVENESS_POLL_INTERVAL);
        ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticker.tick().await;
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
        let read = repeat_while_loading(|| self.read_lane_once(node, lane, from, max_bytes, false)).await;
        read.map(|(batches, end, _)| (batches, end))
    }

    /// Like [`Self::read_lane`], but includes [stale values](crate::stale_values). Also returns whether there may be any.
    pub async fn read_stored_lane(
        self,
        node: NodeId,
        lane: Lane,
        from: Offset,
        max_bytes: u64,
    ) -> Result<(Vec<LaneBatch>, bool), PeerError> {
        let read = repeat_while_loading(|| self.read_lane_once(node, lane, from, max_bytes, true)).await;
        read.map(|(batches, _, is_stale)| (batches, is_stale))
    }

    /// Makes a node of this region remove its replica's [stale values](crate::stale_values).
    pub async fn remove_stale_values(
        self,
        node: NodeId,
        lane: Lane,
        purge_generation: u64,
    ) -> Result<(), PeerError> {
        let request = v1::ReadLaneRequest {
            call: self.call_header(node),
            lane: Some(lane.into()),
            from: u64::MAX,
            purge_generation,
            removes_stale_values: true,
            ..Default::default()
        };
        self.await_unless_unreachable(node, self.client(node)?.read_lane(request)).await.map(drop)
    }

    async fn read_lane_once(
        self,
        node: NodeId,
        lane: Lane,
        from: Offset,
        max_bytes: u64,
        includes_stale_values: bool,
    ) -> Result<(Vec<LaneBatch>, Offset, bool), PeerError> {
        // Any generation has the same events, but a node reports new ones only for its own.
        let watched_stream = (!self.0.is_node_in_other_region(node)).then_some(lane.stream);
        let request = v1::ReadLaneRequest {
            call: call_header(self.0, node.0, watched_stream.as_slice()),
            lane: Some(lane.into()),
            from: from.0,
            max_bytes,
            purge_generation: LanePurge::covering(&self.0.catalog().state(), lane, from)
                .map_or(0, |purge| purge.generation),
            includes_stale_values,
            removes_stale_values: false,
        };
        let mut client = self.client(node)?;
        self.await_unless_unreachable(node, async {
            let mut responses = client.read_lane(request).await?.into_inner();
            let mut batches = Vec::new();
            while let Some(response) = responses.message().await? {
                if let Some(end) = response.end {
                    self.0.count_cross_zone_read(node, &batches);
                    // After a failback, the lane continues past segments that this node would skip.
                    if response.domain_term > self.0.catalog().state().homes().domain_revision() {
                        return Err(Status::unavailable(
                            "this node has not applied the last move of the home yet",
                        ));
                    }
                    self.0.barrier_counts().record(lane.stream, response.barrier_partitions);
                    self.0.apply_transaction_cuts(lane, &mut batches, Offset(end));
                    return Ok((batches, Offset(end), response.is_stale));
                }
                let (base_offset, event_count, transaction_status) = (
                    Offset(response.base_offset),
                    response.events,
                    transaction_status_from_wire(response.fate()),
                );
                batches.push(LaneBatch {
                    hole_len: response.hole_len,
                    base_offset,
                    event_count,
                    hlc: response.hlc,
                    batch: response.batch,
                    transaction_status,
                });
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
        let request = v1::FindFrameRequest {
            call: call_header(self.0, node.0, &[lane.stream]),
            lane: Some(lane.into()),
            offset: offset.0,
        };
        let mut client = self.client(node)?;
        let response = with_timeout(async { Ok(client.find_frame(request).await?.into_inner()) });
        let frame = self.await_unless_unreachable(node, response).await?;
        Ok((frame.seq > 0).then_some((Seq(frame.seq), Hlc(frame.hlc))))
    }

    /// Seals a stream in shards that `node` leads, and returns their combined seal in encoded form.
    pub(crate) async fn seal_lanes(
        self,
        node: NodeId,
        shards: &[ShardId],
        stream: StreamId,
        partitions: u32,
    ) -> Result<Bytes, PeerError> {
        let shards = shards.iter().copied().map(v1::ShardRef::from).collect();
        let request =
            v1::SealLanesRequest { call: self.call_header(node), stream_id: stream.0, shards, partitions };
        let mut client = self.client(node)?;
        let response = with_timeout(async { Ok(client.seal_lanes(request).await?.into_inner()) });
        Ok(self.await_unless_unreachable(node, response).await?.seal)
    }

    /// Queries a lane in the storage index of `node`.
    pub async fn query_lane_index(
        self,
        node: NodeId,
        lane: Lane,
        query: &v1::ReadLaneIndexRequest,
    ) -> Result<v1::ReadLaneIndexResponse, PeerError> {
        let (time_ms, with_producers) = (query.time_ms, query.with_producers);
        let request = v1::ReadLaneIndexRequest {
            call: call_header(self.0, node.0, &[lane.stream]),
            lane: Some(lane.into()),
            time_ms,
            with_producers,
            lists_open_transactions: query.lists_open_transactions,
            producer_id: query.producer_id,
            producer_epoch: query.producer_epoch,
            excluded_ranges: query.excluded_ranges.clone(),
        };
        repeat_while_loading(|| async {
            let mut client = self.client(node)?;
            let response =
                with_timeout(async { Ok(client.read_lane_index(request.clone()).await?.into_inner()) });
            self.await_unless_unreachable(node, response).await
        })
        .await
    }

    /// Reads the rows stored in the logs of `shards`.
    pub async fn read_state_rows(
        self,
        node: NodeId,
        shards: &[ShardId],
        query: v1::ReadKeptRequest,
    ) -> Result<v1::ReadKeptResponse, PeerError> {
        let shards = shards.iter().map(|shard| (*shard).into()).collect();
        let request = v1::ReadKeptRequest { call: self.call_header(node), shards, ..query };
        let mut client = self.client(node)?;
        let response = with_timeout(async { Ok(client.read_kept(request).await?.into_inner()) });
        self.await_unless_unreachable(node, response).await
    }

    /// Reports this node's quota usage to `node`.
    pub async fn report_quota_demand(
        self,
        node: NodeId,
        demands: Vec<v1::QuotaDemand>,
    ) -> Result<(), PeerError> {
        let request = v1::TellDemandRequest { call: self.call_header(node), demands };
        let mut client = self.client(node)?;
        self.await_unless_unreachable(
            node,
            with_timeout(async { client.tell_demand(request).await.map(drop) }),
        )
        .await
    }

    /// Queries `node` about a consumer group. The node may long-poll for as long as the request allows.
    pub async fn query_group(
        self,
        node: NodeId,
        request: v1::AskGroupRequest,
    ) -> Result<v1::AskGroupResponse, PeerError> {
        let request = v1::AskGroupRequest { call: self.call_header(node), ..request };
        let mut client = self.client(node)?;
        self.await_unless_unreachable(node, async { Ok(client.ask_group(request).await?.into_inner()) }).await
    }

    /// Returns the stored ends of the lanes of `streams` in `shards`.
    pub async fn stored_ends(
        self,
        node: NodeId,
        streams: &[StreamId],
        shards: &[ShardId],
    ) -> Result<v1::ReadStoredEndsResponse, PeerError> {
        let request = v1::ReadStoredEndsRequest {
            call: call_header(self.0, node.0, streams),
            stream_ids: streams.iter().map(|stream| stream.0).collect(),
            shards: shards.iter().map(|shard| (*shard).into()).collect(),
        };
        let mut client = self.client(node)?;
        let response = with_timeout(async { Ok(client.read_stored_ends(request).await?.into_inner()) });
        self.await_unless_unreachable(node, response).await
    }

    /// Returns the extents of a stream's lanes in `shards`. Without shards, `node` chooses those of its own generation.
    pub async fn lane_extents(
        self,
        node: NodeId,
        stream: StreamId,
        shards: &[ShardId],
        time_ms: Option<u64>,
    ) -> Result<v1::ReadExtentsResponse, PeerError> {
        let placed_stream = (!shards.is_empty()).then_some(stream);
        let request = v1::ReadExtentsRequest {
            call: call_header(self.0, node.0, placed_stream.as_slice()),
            stream_id: stream.0,
            shards: shards.iter().map(|shard| (*shard).into()).collect(),
            time_ms,
        };
        let response: v1::ReadExtentsResponse = repeat_while_loading(|| async {
            let mut client = self.client(node)?;
            let response =
                with_timeout(async { Ok(client.read_extents(request.clone()).await?.into_inner()) });
            self.await_unless_unreachable(node, response).await
        })
        .await?;
        self.0.barrier_counts().record(stream, response.barrier_partitions);
        Ok(response)
    }

    /// Returns the extents of a stream's lanes in shards that `node` leads. The node confirms its leadership after
    /// receiving the call, so the extents are up to date.
    pub async fn leader_confirmed_extents(
        self,
        node: NodeId,
        stream: StreamId,
        shards: &[ShardId],
    ) -> Result<v1::ReadExtentsResponse, PeerError> {
        let shards = shards.iter().map(|shard| (*shard).into()).collect();
        let request = v1::ReadLatestRequest {
            call: call_header(self.0, node.0, &[stream]),
            stream_id: stream.0,
            shards,
        };
        let mut client = self.client(node)?;
        let response = with_timeout(async { Ok(client.read_latest(request).await?.into_inner()) });
        self.await_unless_unreachable(node, response).await
    }

    /// Fetches an origin's lane end offsets from a node in another region. Returns `None` if that node runs release
    /// 0.2.0, which lacks the call.
    pub async fn origin_ends(
        self,
        node: NodeId,
        query: &v1::ReadOriginEndsRequest,
    ) -> Result<Option<v1::ReadOriginEndsResponse>, PeerError> {
        let request = v1::ReadOriginEndsRequest {
            call: call_header(self.0, node.0, &[StreamId(query.stream_id)]),
            ..*query
        };
        let mut client = self.client(node)?;
        match with_timeout(client.read_origin_ends(request)).await {
            Err(status) if status.code() == Code::Unimplemented => Ok(None),
            response => Ok(Some(response?.into_inner())),
        }
    }

    /// While a stream's home is being moved, returns the final offset ranges of the old home's lanes, in the shards
    /// that `node` leads.
    pub async fn final_extents_of_old_home(
        self,
        node: NodeId,
        stream: StreamId,
        revision: u64,
        divides_coupled_set: bool,
    ) -> Result<v1::ReadExtentsResponse, PeerError> {
        let request = v1::ReadFencedEndsRequest {
            call: self.call_header(node),
            stream_id: stream.0,
            revision,
            for_restore: false,
            divides_coupled_set,
        };
        let mut client = self.client(node)?;
        Ok(with_timeout(client.read_fenced_ends(request)).await?.into_inner())
    }

    /// Runs one step of a stream's move on `node`.
    pub async fn copy_stream(self, node: NodeId, step: v1::CopyStep) -> Result<v1::CopyResult, PeerError> {
        let request = v1::CopyStreamRequest { call: self.call_header(node), step: Some(step) };
        let mut client = self.client(node)?;
        Ok(self.await_unless_unreachable(node, client.copy_stream(request)).await?.into_inner())
    }

    /// Has no timeout, because the step may wait for other regions.
    pub async fn run_key_step(self, node: NodeId, step: v1::KeyStep) -> Result<v1::KeyStepResult, PeerError> {
        let request = v1::RunKeyStepRequest { call: self.call_header(node), step: Some(step) };
        let mut client = self.client(node)?;
        let response = match self.0.is_node_in_other_region(node) {
            true => client.run_key_step(request).await?,
            false => self.await_unless_unreachable(node, client.run_key_step(request)).await?,
        };
        Ok(response.into_inner())
    }

    /// Returns a stream's extents in the shards that `node` leads, once it has applied this catalog revision.
    pub async fn extents_for_restore(
        self,
        node: NodeId,
        stream: StreamId,
        revision: u64,
    ) -> Result<v1::ReadExtentsResponse, PeerError> {
        let call = self.call_header(node);
        let request = v1::ReadFencedEndsRequest {
            call,
            stream_id: stream.0,
            revision,
            for_restore: true,
            divides_coupled_set: false,
        };
        let mut client = self.client(node)?;
        Ok(with_timeout(client.read_fenced_ends(request)).await?.into_inner())
    }

    /// Opens a call that forwards batches to `node`, a node of their streams' home region.
    pub async fn open_home_publish_call(
        self,
        node: NodeId,
    ) -> Result<
        (mpsc::UnboundedSender<v1::PublishAtHomeRequest>, tonic::Streaming<v1::PublishAtHomeResponse>),
        PeerError,
    > {
        let (requests, request_rx) = mpsc::unbounded_channel();
        let _ =
            requests.send(v1::PublishAtHomeRequest { call: self.call_header(node), ..Default::default() });
        let mut client = self.client(node)?;
        let responses =
            with_timeout(client.publish_at_home(UnboundedReceiverStream::new(request_rx))).await?;
        Ok((requests, responses.into_inner()))
    }

    /// Returns the digest of a lane range.
    pub async fn fetch_digest(
        self,
        node: NodeId,
        range: LaneRange,
    ) -> Result<v1::DigestLaneResponse, PeerError> {
        let request = v1::ReadDigestRequest {
            call: self.call_header(node),
            lane: Some(range.lane.into()),
            start: range.start_offset.0,
            end: range.end_offset.0,
        };
        let mut client = self.client(node)?;
        // No timeout, because the whole range is read from disk.
        self.await_unless_unreachable(node, async { Ok(client.read_digest(request).await?.into_inner()) })
            .await
    }

    /// Returns the digests of `ranges`, in the same order.
    pub async fn fetch_digests(
        self,
        node: NodeId,
        ranges: &[LaneRange],
        progress: &DigestProgress,
    ) -> Result<Vec<Outcome>, PeerError> {
        let progress_part = progress.add_part();
        let outcomes = match self.digest_in_one_call(node, ranges, progress, progress_part).await {
            Ok(Some(outcomes)) => Ok(outcomes),
            Ok(None) => self.fetch_digests_sequentially(node, ranges, progress, progress_part).await,
            Err(error) => Err(error),
        };
        if outcomes.is_err() {
            progress.set_progress(progress_part, DigestTotals::default());
        }
        outcomes
    }

    /// Asks `node` for the digests of all `ranges` in one call. Returns `None` if the node's version does not support
    /// that call.
    async fn digest_in_one_call(
        self,
        node: NodeId,
        ranges: &[LaneRange],
        progress: &DigestProgress,
        part: DigestPartIndex,
    ) -> Result<Option<Vec<Outcome>>, PeerError> {
        let encode_range = |range: &LaneRange| v1::LaneRange {
            lane: Some(range.lane.into()),
            start: range.start_offset.0,
            end: range.end_offset.0,
            of_batches: range.hashes_batches_only,
        };
        let request = v1::ReadDigestsRequest {
            call: self.call_header(node),
            ranges: ranges.iter().map(encode_range).collect(),
        };
        let mut client = self.client(node)?;
        self.await_unless_unreachable(node, async {
            let mut responses = match client.read_digests(request).await {
                Err(status) if status.code() == Code::Unimplemented => return Ok(None),
                responses => responses?.into_inner(),
            };
            let mut outcomes = vec![None; ranges.len()];
            while let Some(response) = responses.message().await? {
                progress
                    .set_progress(part, DigestTotals { event_count: response.events, bytes: response.bytes });
                for digest in response.digests {
                    if let Some(outcome) = outcomes.get_mut(digest.range as usize) {
                        *outcome = digest.outcome;
                    }
                }
            }
            let complete_outcomes = outcomes.into_iter().collect::<Option<Vec<_>>>();
            complete_outcomes.map(Some).ok_or_else(|| Status::unavailable("the response was interrupted"))
        })
        .await
    }

    async fn fetch_digests_sequentially(
        self,
        node: NodeId,
        ranges: &[LaneRange],
        progress: &DigestProgress,
        part: DigestPartIndex,
    ) -> Result<Vec<Outcome>, PeerError> {
        let mut outcomes = Vec::with_capacity(ranges.len());
        let mut digested_totals = DigestTotals::default();
        for range in ranges {
            outcomes.push(match progress.report_progress_during(self.fetch_digest(node, *range)).await {
                Ok(digest) => {
                    digested_totals.event_count += digest.events;
                    digested_totals.bytes += digest.bytes;
                    Outcome::Digest(digest)
                }
                Err(PeerError::Rejected(error)) if error.reason == Reason::Damaged => {
                    Outcome::Damaged(error.message)
                }
                Err(peer_error) => return Err(peer_error),
            });
            progress.set_progress(part, digested_totals);
        }
        Ok(outcomes)
    }

    /// Returns the data in `shards` that other regions have not mirrored yet.
    pub async fn query_data_at_risk(
        self,
        node: NodeId,
        shards: &[ShardId],
    ) -> Result<v1::ReadAtRiskResponse, PeerError> {
        let mut request = v1::ReadAtRiskRequest { call: self.call_header(node), ..Default::default() };
        for &shard in shards {
            if shard.origin == self.0.shard_host().local_origin() {
                request.shards.push(shard.into());
            } else {
                request.mirrored_shards.push(shard.into());
            }
        }
        let mut client = self.client(node)?;
        let response = with_timeout(async { Ok(client.read_at_risk(request).await?.into_inner()) });
        self.await_unless_unreachable(node, response).await
    }

    /// Returns what the region of `node` stores of those `shards` that the node leads.
    pub(crate) async fn shard_copies(
        self,
        node: NodeId,
        shards: Vec<v1::ShardCopy>,
    ) -> Result<Vec<v1::ShardCopy>, PeerError> {
        let request = v1::ReadCopiesRequest { call: self.call_header(node), shards };
        let mut client = self.client(node)?.max_decoding_message_size(2 * MAX_MESSAGE_BYTES);
        self.await_unless_unreachable(node, async {
            Ok(client.read_copies(request).await?.into_inner().shards)
        })
        .await
    }

    /// Returns a node's status report, or `None` if it runs release 0.1.0, which lacks the call.
    pub async fn node_status(self, node: NodeId) -> Result<Option<v1::NodeWord>, PeerError> {
        let request = v1::ReadNodeRequest { call: self.call_header(node) };
        let mut client = self.client(node)?;
        let response = with_timeout(async {
            match client.read_node(request).await {
                Err(status) if status.code() == Code::Unimplemented => Ok(None),
                response => Ok(Some(response?.into_inner())),
            }
        });
        self.await_unless_unreachable(node, response).await
    }

    /// Returns the clients of a stream that `node` has observed.
    pub async fn stream_clients(
        self,
        node: NodeId,
        stream: StreamId,
    ) -> Result<Vec<v1::StreamClient>, PeerError> {
        let request = v1::ReadClientsRequest { call: self.call_header(node), stream_id: stream.0 };
        let mut client = self.client(node)?;
        let response = with_timeout(async { Ok(client.read_clients(request).await?.into_inner().clients) });
        self.await_unless_unreachable(node, response).await
    }

    /// Returns the end positions of a node's logs. If `lanes_of` is set, also returns the ends of the lanes that would
    /// be lost if that region were destroyed.
    pub async fn log_end_positions(
        self,
        node: NodeId,
        lanes_of: Option<RegionId>,
        only_shards: &BTreeSet<ShardId>,
    ) -> Result<v1::ReadLogEndsResponse, PeerError> {
        let lanes_of_region = lanes_of.map(|region| region.0.into());
        let shards = only_shards.iter().copied().map(v1::ShardRef::from).collect();
        let domain_revision = self.0.catalog().state().homes().domain_revision();
        let request =
            v1::ReadLogEndsRequest { call: self.call_header(node), lanes_of_region, shards, domain_revision };
        let mut client = self.client(node)?;
        self.await_unless_unreachable(node, async { Ok(client.read_log_ends(request).await?.into_inner()) })
            .await
    }

    pub(crate) async fn watch_receipts(
        self,
        node: NodeId,
    ) -> Result<tonic::Streaming<v1::WatchReceiptsResponse>, PeerError> {
        let request = v1::WatchReceiptsRequest { call: self.call_header(node) };
        Ok(self.client(node)?.watch_receipts(request).await?.into_inner())
    }

    /// Forwards a Kafka group request. If `node` is in another region, the caller must detect its failure.
    pub async fn forward_kafka(
        self,
        node: NodeId,
        request: v1::ForwardKafkaRequest,
    ) -> Result<Vec<Bytes>, ApiError> {
        let request = v1::ForwardKafkaRequest { call: self.call_header(node), ..request };
        let call = async {
            let mut client = self.client(node)?;
            let response = Box::pin(client.forward_kafka(request));
            if self.0.is_node_in_other_region(node) {
                return response.await.map_err(PeerError::from);
            }
            self.await_unless_unreachable(node, response).await
        };
        match call.await {
            Ok(response) => Ok(response.into_inner().frames),
            Err(PeerError::Rejected(error)) => Err(error),
            Err(PeerError::Unreachable(reason)) => Err(ApiError::new(Reason::NodeUnreachable, reason)),
        }
    }

    /// Returns a node's Kafka addresses by listener name. The default listener's name is empty.
    pub async fn kafka_addresses(self, node: NodeId) -> Result<BTreeMap<String, String>, PeerError> {
        let request = v1::ReadKafkaAddressesRequest { call: self.call_header(node) };
        let mut client = self.client(node)?;
        Ok(with_timeout(client.read_kafka_addresses(request)).await?.into_inner().addresses)
    }

    /// Starts watching `node` for new events of a stream. `notify` is signalled on each update.
    pub fn watch_lanes(self, node: NodeId, stream: StreamId, notify: Arc<Notify>) -> PeerLaneWatch {
        let (requests, request_rx) = mpsc::unbounded_channel();
        let pending_updates = Arc::new(Mutex::new(LaneUpdates::default()));
        let first_request = v1::WatchLanesRequest {
            call: self.call_header(node),
            stream_id: stream.0,
            ..v1::WatchLanesRequest::default()
        };
        let _ = requests.send(first_request);
        let (reads, task_inbox) = (self.0.clone(), pending_updates.clone());
        let task = tokio::spawn(async move {
            let result = reads.peers().receive_updates(node, request_rx, &task_inbox, &notify).await;
            if let Err(PeerError::Unreachable(reason)) = result {
                tracing::debug!(%node, reason, "stopped receiving notifications of new events from another node");
            }
            task_inbox.lock().is_disconnected = true;
            notify.notify_one();
        });
        PeerLaneWatch { requests, pending_updates, task: task.abort_handle() }
    }

    /// Reads updates as they arrive: a slow subscription must not block the connection for others.
    async fn receive_updates(
        self,
        node: NodeId,
        requests: mpsc::UnboundedReceiver<v1::WatchLanesRequest>,
        pending_updates: &Mutex<LaneUpdates>,
        notify: &Notify,
    ) -> Result<(), PeerError> {
        let mut client = self.client(node)?;
        let pending_call = client.watch_lanes(UnboundedReceiverStream::new(requests));
        let response = with_timeout(async { Ok(pending_call.await?.into_inner()) });
        let mut responses = self.await_unless_unreachable(node, response).await?;
        self.await_unless_unreachable(node, async {
            while let Some(response) = responses.next().await {
                pending_updates.lock().merge(&response?)?;
                notify.notify_one();
            }
            Ok(())
        })
        .await
    }
}

async fn repeat_while_loading<T, F>(call: impl Fn() -> F) -> Result<T, PeerError>
where
    F: Future<Output = Result<T, PeerError>>,
{
    loop {
        match call().await {
            Err(PeerError::Rejected(error)) if is_loading_error(&error) => {}
            result => return result,
        }
        wait_for_bucket(Box::pin(tokio::time::sleep(LOADING_POLL_INTERVAL))).await;
    }
}

async fn with_timeout<T>(response: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let timeout_error = |_| Err(Status::unavailable("timed out waiting for a response"));
    tokio::time::timeout(RESPONSE_TIMEOUT, response).await.unwrap_or_else(timeout_error)
}

/// A lane watch on another node. Dropping it cancels the watch.
pub struct PeerLaneWatch {
    requests: mpsc::UnboundedSender<v1::WatchLanesRequest>,
    pending_updates: Arc<Mutex<LaneUpdates>>,
    task: AbortHandle,
}

impl PeerLaneWatch {
    pub fn add_shard(&self, shard: ShardId) {
        let shards_to_watch = vec![shard.into()];
        // A lost connection is reported through `is_disconnected`.
        let _ = self
            .requests
            .send(v1::WatchLanesRequest { watch: shards_to_watch, ..v1::WatchLanesRequest::default() });
    }

    pub fn remove_shard(&self, shard: ShardId) {
        let shards_to_leave = vec![shard.into()];
        let _ = self
            .requests
            .send(v1::WatchLanesRequest { leave: shards_to_leave, ..v1::WatchLanesRequest::default() });
    }

    /// Takes the updates since the last call.
    pub fn take_updates(&self) -> LaneUpdates {
        let mut pending_updates = self.pending_updates.lock();
        let is_disconnected = pending_updates.is_disconnected;
        std::mem::replace(&mut *pending_updates, LaneUpdates { is_disconnected, ..LaneUpdates::default() })
    }
}

impl Drop for PeerLaneWatch {
    fn drop(&mut self) {
        self.task.abort();
    }
}
