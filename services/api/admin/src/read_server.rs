//! Implements `ReadService`, which serves this node's replicas to other nodes.
//!
//! Reads are never forwarded, because two nodes with different views of placement could forward to each other forever.
//! The exception is `ReadOriginEnds`, which is forwarded at most once. Nodes of other regions may read events and
//! extents, but only of streams that their region may store.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::{Pin, pin};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::{FutureExt as _, Stream, StreamExt as _};
use meridian_groups::peer_requests::handle_peer_group_request;
use meridian_reads::log_ends::{local_applied_ends, local_stored_ends};
use meridian_region::Region;
use meridian_shard::LaneRange;
use meridian_storage::index::key_page::HASHED_KEY_BYTES;
use meridian_types::{Lane, NodeId, Offset, ShardId, StreamId, TenantId, Timestamp};
use meridian_wire::{ApiError, MAX_PUBLISH_EVENTS, Reason, v1};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Extensions, Request, Response, Status, Streaming};

use crate::admin::Admin;
use crate::digest_stream::{DigestResponses, stream_digests};
use crate::homes::cut::{has_local_keys, local_fenced_end_offsets};
use crate::peer_access::{
    check_may_mirror, check_may_read_stream, is_cutting_commits_of, may_read_stream,
    region_may_not_store_error,
};
use crate::stream_moves::steps::handle_step;
use crate::stream_restore::lane_ends::local_settled_extents;
use meridian_gateway::publish::forwarded::{MAX_PENDING_FORWARDED_BATCHES, store_forwarded_batches};
use meridian_gateway::publish::once::route::handle_key_step;
use meridian_groups::content_keys::may_store_key;
use meridian_reads::backlog::local_data_at_risk;
use meridian_reads::digest_progress::DigestProgress;
use meridian_reads::digests::parse_ranges;
use meridian_reads::extents::extents_to_wire;
use meridian_reads::generations::{check_call, split_by_whole_copy};
use meridian_reads::lane_index::query_local_lane_index;
use meridian_reads::lane_read::{LaneBatch, read_with_permit, transaction_status_to_wire};
use meridian_reads::lane_watch::{ALL_ORDERED_STREAMS, LaneWatch, LanesWithNewEvents};
use meridian_reads::local_replicas::run_blocking;
use meridian_reads::node_report::node_report;
use meridian_reads::receipt_exchange::send_receipts;
use meridian_reads::residency::stores_tenant;
use meridian_reads::seals::handle_seal_lanes;
use meridian_reads::shard_copies::local_shard_copies;
use meridian_reads::stale_values::{is_lane_stale, is_replica_of, remove_stale_values, wait_for_purge};
use meridian_reads::state_rows::{query_from_wire, rows_to_wire};
use meridian_reads::tier::bucket_wait::unless_waiting_for_bucket;
use meridian_reads::tier::errors::loading_error;
use meridian_reads::visibility::domain_term;
use meridian_transport::byte_budget::{ByteBudget, BytePermit};
use meridian_transport::call_limits::MAX_MESSAGE_BYTES;

/// Maximum bytes of read responses in flight to one peer. The budget is per peer, so that a peer that stops reading
/// blocks no others and nodes cannot deadlock on each other's memory.
pub const MAX_IN_FLIGHT_BYTES_PER_PEER: u64 = 16 << 20;
/// How often to check that this node still serves the shards that a peer is watching.
const SERVED_SHARDS_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of changed lanes listed in one watch response. If more lanes have changed, the response lists their
/// shards instead.
const MAX_LANES_PER_WATCH_RESPONSE: usize = 512;

/// Serves read requests from other nodes. Requests are rejected until `admin` is set during startup.
#[derive(Clone)]
pub struct ReadServer {
    admin: Arc<OnceLock<Admin>>,
    peer_read_budgets: Arc<Mutex<BTreeMap<NodeId, Arc<ByteBudget>>>>,
}

impl ReadServer {
    /// Creates a server that starts serving once `admin` is set.
    pub fn new(admin: Arc<OnceLock<Admin>>) -> Self {
        Self { admin, peer_read_budgets: Arc::default() }
    }

    /// Returns the tonic service, with message limits large enough for a batch and its idempotency keys.
    pub fn into_service(self) -> v1::read_service_server::ReadServiceServer<Self> {
        v1::read_service_server::ReadServiceServer::new(self)
            .max_decoding_message_size(MAX_MESSAGE_BYTES + MAX_PUBLISH_EVENTS * HASHED_KEY_BYTES)
            .max_encoding_message_size(2 * MAX_MESSAGE_BYTES)
    }

    fn authenticate(
        &self,
        call: Option<&v1::ReadCall>,
        extensions: &Extensions,
    ) -> Result<(Admin, NodeId), ApiError> {
        let (admin, node) =
            self.authenticate_with_validator(call, extensions, Region::validate_region_peer)?;
        check_call(&admin, call).map(|()| (admin, node))
    }

    /// Like `authenticate`, but accepts nodes of any region.
    fn authenticate_any_region(
        &self,
        call: Option<&v1::ReadCall>,
        extensions: &Extensions,
    ) -> Result<(Admin, NodeId), ApiError> {
        let (admin, node) =
            self.authenticate_with_validator(call, extensions, Region::validate_cluster_peer)?;
        check_call(&admin, call).map(|()| (admin, node))
    }

    fn authenticate_with_validator(
        &self,
        call: Option<&v1::ReadCall>,
        extensions: &Extensions,
        validate_peer: fn(&Region, &v1::Hello, &Extensions) -> Result<NodeId, ApiError>,
    ) -> Result<(Admin, NodeId), ApiError> {
        let not_ready_error = || ApiError::new(Reason::NotReady, "this node has not opened its shards yet");
        let admin = self.admin.get().cloned().ok_or_else(not_ready_error)?;
        let call = call.ok_or_else(|| {
            peer_refused_error("the request does not identify the sending and receiving nodes")
        })?;
        let hello = call.from.as_ref().ok_or_else(|| {
            peer_refused_error("the request does not identify the sending node (no Hello message)")
        })?;
        let node = validate_peer(admin.region(), hello, extensions)?;
        if call.to_node != admin.local_node().node.0 {
            return Err(peer_refused_error(format!(
                "this is node {}, not node {}",
                admin.local_node().node,
                call.to_node
            )));
        }
        admin.check_serves_reads()?;
        Ok((admin, node))
    }

    fn peer_read_budget(&self, node: NodeId) -> Arc<ByteBudget> {
        self.peer_read_budgets
            .lock()
            .entry(node)
            .or_insert_with(|| ByteBudget::new(MAX_IN_FLIGHT_BYTES_PER_PEER))
            .clone()
    }
}

/// Ends a call that would wait for the bucket. The other node repeats it.
async fn unless_loading<T>(read: impl Future<Output = Result<T, ApiError>> + Unpin) -> Result<T, ApiError> {
    unless_waiting_for_bucket(read).await.unwrap_or_else(|_| Err(loading_error()))
}

fn peer_refused_error(message: impl Into<String>) -> ApiError {
    ApiError::new(Reason::PeerRefused, message)
}

fn shard_not_served_error(shard: ShardId) -> ApiError {
    ApiError::new(Reason::ShardUnreachable, format!("this node does not serve shard {shard}"))
}

fn parse_shards(shards: &[v1::ShardRef]) -> Result<Vec<ShardId>, ApiError> {
    Ok(shards.iter().map(ShardId::try_from).collect::<Result<_, _>>()?)
}

/// Splits `shards` into those that this node serves reads for and those that it does not.
fn split_served_and_unserved_shards(
    admin: &Admin,
    shards: Vec<ShardId>,
) -> (Vec<ShardId>, Vec<v1::ShardRef>) {
    let (served_shards, not_here): (Vec<_>, Vec<_>) =
        shards.into_iter().partition(|shard| admin.region().serves_reads(*shard));
    (served_shards, not_here.into_iter().map(v1::ShardRef::from).collect())
}

/// Parses a request's lane and checks that this node serves reads for it.
fn parse_served_lane(admin: &Admin, lane: Option<&v1::Lane>) -> Result<Lane, ApiError> {
    let lane =
        lane.ok_or_else(|| ApiError::new(Reason::InvalidArgument, "the request does not specify a lane"))?;
    let lane = Lane::try_from(lane)?;
    // An unknown origin is a retryable error, because this node's catalog may be behind.
    let unknown_origin_error = || {
        ApiError::new(
            Reason::NotReady,
            format!("cannot read lane {lane}: this node does not know the lane's origin region yet"),
        )
    };
    let shard = admin.reads().shard_of(lane).ok_or_else(unknown_origin_error)?;
    if admin.region().serves_reads(shard) { Ok(lane) } else { Err(shard_not_served_error(shard)) }
}

#[tonic::async_trait]
impl v1::read_service_server::ReadService for ReadServer {
    type WatchLanesStream = Pin<Box<dyn Stream<Item = Result<v1::WatchLanesResponse, Status>> + Send>>;
    type ReadLaneStream = Pin<Box<dyn Stream<Item = Result<v1::ReadLaneResponse, Status>> + Send>>;
    type ReadDigestsStream = DigestResponses;
    type PublishAtHomeStream = ReceiverStream<Result<v1::PublishAtHomeResponse, Status>>;

    async fn publish_at_home(
        &self,
        request: Request<Streaming<v1::PublishAtHomeRequest>>,
    ) -> Result<Response<Self::PublishAtHomeStream>, Status> {
        let (_, extensions, mut requests) = request.into_parts();
        let first_request = requests.message().await?.unwrap_or_default();
        let (admin, _) = self.authenticate_any_region(first_request.call.as_ref(), &extensions)?;
        admin.check_ready()?;
        let (responses, response_rx) = mpsc::channel(MAX_PENDING_FORWARDED_BATCHES);
        tokio::spawn(store_forwarded_batches(admin.gateway().clone(), requests, responses));
        Ok(Response::new(ReceiverStream::new(response_rx)))
    }

    async fn run_key_step(
        &self,
        request: Request<v1::RunKeyStepRequest>,
    ) -> Result<Response<v1::KeyStepResult>, Status> {
        let (_, extensions, request) = request.into_parts();
        let (admin, node) = self.authenticate_any_region(request.call.as_ref(), &extensions)?;
        let step = request.step.unwrap_or_default();
        check_may_read_stream(&admin, node, StreamId(step.lane.unwrap_or_default().stream_id))?;
        Ok(Response::new(Box::pin(handle_key_step(admin.gateway(), step)).await))
    }

    async fn copy_stream(
        &self,
        request: Request<v1::CopyStreamRequest>,
    ) -> Result<Response<v1::CopyResult>, Status> {
        let (_, extensions, request) = request.into_parts();
        let (admin, node) = self.authenticate_any_region(request.call.as_ref(), &extensions)?;
        Ok(Response::new(handle_step(&admin, node, request.step.unwrap_or_default()).await))
    }

    async fn read_fenced_ends(
        &self,
        request: Request<v1::ReadFencedEndsRequest>,
    ) -> Result<Response<v1::ReadExtentsResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let (admin, node) = self.authenticate_any_region(request.call.as_ref(), &extensions)?;
        let stream = StreamId(request.stream_id);
        check_may_read_stream(&admin, node, stream)?;
        let (extents, other_shards) = if request.for_restore {
            local_settled_extents(&admin, stream, request.revision).await?
        } else {
            local_fenced_end_offsets(&admin, stream, request.revision, request.divides_coupled_set).await?
        };
        let not_here = other_shards.into_iter().map(v1::ShardRef::from).collect();
        Ok(Response::new(v1::ReadExtentsResponse {
            lanes: extents_to_wire(extents),
            not_here,
            barrier_partitions: 0,
            has_idempotency_keys: !request.for_restore && has_local_keys(&admin, stream).await?,
            gaps: Vec::new(),
        }))
    }

    async fn watch_lanes(
        &self,
        request: Request<Streaming<v1::WatchLanesRequest>>,
    ) -> Result<Response<Self::WatchLanesStream>, Status> {
        let (_, extensions, mut requests) = request.into_parts();
        let first_request = requests.message().await?.unwrap_or_default();
        let (admin, node) = self.authenticate(first_request.call.as_ref(), &extensions)?;
        let stream = StreamId(first_request.stream_id);
        let (responses, response_rx) = mpsc::channel(1);
        let task = LaneWatchTask {
            lane_watch: match stream {
                ALL_ORDERED_STREAMS => LaneWatch::for_ordered_streams(&admin),
                stream => LaneWatch::new(stream, &admin),
            },
            admin,
            served_shards: BTreeSet::new(),
            unserved_shards: BTreeSet::new(),
            lanes_with_new_events: BTreeSet::new(),
        };
        tokio::spawn(async move {
            if let Err(error) = task.run(first_request, requests, &responses).await {
                tracing::debug!(%node, %error, "stopped notifying another node of new events");
                let _ = responses.send(Err(error.into())).await;
            }
        });
        Ok(Response::new(ReceiverStream::new(response_rx).boxed()))
    }

    async fn read_lane(
        &self,
        request: Request<v1::ReadLaneRequest>,
    ) -> Result<Response<Self::ReadLaneStream>, Status> {
        let (_, extensions, request) = request.into_parts();
        let (admin, node) = self.authenticate_any_region(request.call.as_ref(), &extensions)?;
        let includes_stale_values = request.includes_stale_values;
        if includes_stale_values
            && !is_replica_of(
                admin.reads(),
                Lane::try_from(&request.lane.unwrap_or_default()).map_err(ApiError::from)?,
            )
        {
            let empty = v1::ReadLaneResponse { end: Some(0), ..Default::default() };
            return Ok(Response::new(futures::stream::iter([Ok(empty)]).boxed()));
        }
        let lane = parse_served_lane(&admin, request.lane.as_ref())?;
        if request.purge_generation > 0 {
            wait_for_purge(admin.reads(), lane, request.purge_generation).await?;
        }
        if request.removes_stale_values {
            check_may_read_stream(&admin, node, lane.stream)?;
            Box::pin(remove_stale_values(admin.reads(), lane)).await?;
        }
        let is_stale = includes_stale_values && is_lane_stale(admin.reads(), lane).await?;
        let budget = self.peer_read_budget(node);
        let max_bytes = request.max_bytes.min(admin.gateway().config().subscriber_buffer_bytes as u64).max(1);
        let limit_bytes = usize::try_from(max_bytes.min(budget.capacity_bytes())).unwrap_or(usize::MAX);
        let start_offset = Offset(request.from);
        let read_batches = || match includes_stale_values {
            true => admin.reads().read_stored(lane, start_offset, limit_bytes).left_future(),
            false => admin.reads().read_local(lane, start_offset, limit_bytes).right_future(),
        };
        let (batches, end, permit) =
            unless_loading(pin!(read_with_permit(&budget, limit_bytes, read_batches))).await?;
        // Check after the read, which may have waited for memory while the node's region left the stream.
        check_may_read_stream(&admin, node, lane.stream)?;
        let term = domain_term(&admin.catalog().state(), lane.stream);
        let barrier_partitions = admin.reads().barrier_counts().get(lane.stream);
        let responses = build_read_responses(batches, end, term, barrier_partitions, is_stale, permit);
        Ok(Response::new(futures::stream::iter(responses).boxed()))
    }

    async fn read_extents(
        &self,
        request: Request<v1::ReadExtentsRequest>,
    ) -> Result<Response<v1::ReadExtentsResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let (admin, node) = self.authenticate_with_validator(
            request.call.as_ref(),
            &extensions,
            Region::validate_cluster_peer,
        )?;
        if !may_read_stream(&admin, node, StreamId(request.stream_id))
            || check_call(&admin, request.call.as_ref()).is_err()
        {
            // Report the shards as not served here. An error would make the caller avoid this node for all streams.
            return Ok(Response::new(v1::ReadExtentsResponse {
                not_here: request.shards,
                ..Default::default()
            }));
        }
        let (served_shards, not_here) =
            split_by_whole_copy(admin.reads(), StreamId(request.stream_id), parse_shards(&request.shards)?);
        let seek_time = request.time_ms.map(Timestamp);
        let lookup = admin.reads().local_lane_extents(StreamId(request.stream_id), served_shards, seek_time);
        let extents = unless_loading(pin!(lookup)).await?;
        let barrier_partitions = admin.reads().barrier_counts().get(StreamId(request.stream_id));
        let is_remote = admin.reads().is_node_in_other_region(node);
        let gaps = is_remote.then(|| admin.reads().gaps_of_streams(|stream| stream.0 == request.stream_id));
        Ok(Response::new(v1::ReadExtentsResponse {
            lanes: extents_to_wire(extents),
            not_here,
            barrier_partitions,
            gaps: gaps.iter().flatten().map(|(gap, _)| gap.to_wire()).collect(),
            ..Default::default()
        }))
    }

    async fn read_stored_ends(
        &self,
        request: Request<v1::ReadStoredEndsRequest>,
    ) -> Result<Response<v1::ReadStoredEndsResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let (admin, node) = self.authenticate_any_region(request.call.as_ref(), &extensions)?;
        let shards = parse_shards(&request.shards)?;
        if self.authenticate(request.call.as_ref(), &extensions).is_err()
            && !is_cutting_commits_of(&admin, node, &request.stream_ids)
        {
            check_may_mirror(&admin, node, &shards)?;
        }
        let streams = request.stream_ids.into_iter().map(StreamId).collect();
        let ends = local_stored_ends(admin.reads(), streams, &shards).await?;
        check_call(&admin, request.call.as_ref())?;
        let cursors = ends.iter().map(|cursor| cursor.to_bytes().into()).collect();
        Ok(Response::new(v1::ReadStoredEndsResponse { cursors }))
    }

    async fn read_latest(
        &self,
        request: Request<v1::ReadLatestRequest>,
    ) -> Result<Response<v1::ReadExtentsResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let (admin, _) = self.authenticate(request.call.as_ref(), &extensions)?;
        let shards = parse_shards(&request.shards)?;
        let (extents, unserved_shards) =
            admin.reads().confirm_local_extents(StreamId(request.stream_id), &shards).await?;
        let unserved_shard_refs = unserved_shards.into_iter().map(v1::ShardRef::from).collect();
        Ok(Response::new(v1::ReadExtentsResponse {
            lanes: extents_to_wire(extents),
            not_here: unserved_shard_refs,
            ..Default::default()
        }))
    }

    async fn read_origin_ends(
        &self,
        request: Request<v1::ReadOriginEndsRequest>,
    ) -> Result<Response<v1::ReadOriginEndsResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let (admin, node) = self.authenticate_any_region(request.call.as_ref(), &extensions)?;
        check_may_read_stream(&admin, node, StreamId(request.stream_id))?;
        let call = request.call.clone();
        let response = admin.reads().handle_origin_ends(request).await?;
        check_call(&admin, call.as_ref())?;
        response.map(Response::new).ok_or_else(|| Status::unimplemented("the stream's origin region runs Meridian 0.2.0, which cannot report the stream's end offsets to \
         other regions"))
    }

    async fn read_digest(
        &self,
        request: Request<v1::ReadDigestRequest>,
    ) -> Result<Response<v1::DigestLaneResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let (admin, _) = self.authenticate(request.call.as_ref(), &extensions)?;
        let lane = parse_served_lane(&admin, request.lane.as_ref())?;
        let range = LaneRange {
            lane,
            start_offset: Offset(request.start),
            end_offset: Offset(request.end),
            hashes_batches_only: false,
        };
        Ok(Response::new(admin.reads().local_digest(range).await?))
    }

    async fn read_digests(
        &self,
        request: Request<v1::ReadDigestsRequest>,
    ) -> Result<Response<Self::ReadDigestsStream>, Status> {
        let (_, extensions, request) = request.into_parts();
        let (admin, _) = self.authenticate(request.call.as_ref(), &extensions)?;
        let ranges = parse_ranges(&request.ranges)?;
        let (reader, progress) = (admin.clone(), Arc::new(DigestProgress::default()));
        let task_progress = progress.clone();
        let digests_future =
            async move { reader.reads().compute_digests_for_peer(&ranges, &task_progress).await };
        Ok(Response::new(stream_digests(&admin, progress, digests_future)))
    }

    async fn read_at_risk(
        &self,
        request: Request<v1::ReadAtRiskRequest>,
    ) -> Result<Response<v1::ReadAtRiskResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let (admin, _) = self.authenticate(request.call.as_ref(), &extensions)?;
        let shards = parse_shards(&[request.shards, request.mirrored_shards].concat())?;
        let (served_shards, not_here) = split_served_and_unserved_shards(&admin, shards);
        let (outbound, at_risk) = local_data_at_risk(admin.reads(), served_shards).await?;
        Ok(Response::new(v1::ReadAtRiskResponse { outbound, at_risk: Some(at_risk), not_here }))
    }

    async fn read_copies(
        &self,
        request: Request<v1::ReadCopiesRequest>,
    ) -> Result<Response<v1::ReadCopiesResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let (admin, node) = self.authenticate_any_region(request.call.as_ref(), &extensions)?;
        let shards = run_blocking(move || local_shard_copies(admin.reads(), node, request.shards)).await?;
        Ok(Response::new(v1::ReadCopiesResponse { shards }))
    }

    async fn read_node(
        &self,
        request: Request<v1::ReadNodeRequest>,
    ) -> Result<Response<v1::NodeWord>, Status> {
        let (_, extensions, request) = request.into_parts();
        let (admin, _) = self.authenticate(request.call.as_ref(), &extensions)?;
        Ok(Response::new(node_report(admin.reads())))
    }

    async fn read_clients(
        &self,
        request: Request<v1::ReadClientsRequest>,
    ) -> Result<Response<v1::ListStreamClientsResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let (admin, node) = self.authenticate_any_region(request.call.as_ref(), &extensions)?;
        let stream = StreamId(request.stream_id);
        let mut clients = admin.gateway().observed_clients().for_stream(stream);
        if !may_read_stream(&admin, node, stream) {
            // Clear the schema violations, because their text can contain property names from events that the caller's
            // region may not store.
            clients.iter_mut().for_each(|client| client.last_violation.clear());
        }
        Ok(Response::new(v1::ListStreamClientsResponse { clients, unreachable_nodes: Vec::new() }))
    }

    async fn read_log_ends(
        &self,
        request: Request<v1::ReadLogEndsRequest>,
    ) -> Result<Response<v1::ReadLogEndsResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let (admin, _) = self.authenticate_any_region(request.call.as_ref(), &extensions)?;
        if !request.shards.is_empty() {
            let shards = local_applied_ends(
                admin.reads(),
                &parse_shards(&request.shards)?.into_iter().collect(),
                request.domain_revision,
            )
            .await;
            return Ok(Response::new(v1::ReadLogEndsResponse { shards, ..Default::default() }));
        }
        let region = request.lanes_of_region.and_then(|id| u16::try_from(id).ok());
        let lanes_of = region.map(meridian_types::RegionId);
        Ok(Response::new(crate::operate::drain::local_log_ends(&admin, lanes_of).await?))
    }

    type WatchReceiptsStream = ReceiverStream<Result<v1::WatchReceiptsResponse, Status>>;

    async fn watch_receipts(
        &self,
        request: Request<v1::WatchReceiptsRequest>,
    ) -> Result<Response<Self::WatchReceiptsStream>, Status> {
        let (admin, _) =
            self.authenticate_any_region(request.get_ref().call.as_ref(), request.extensions())?;
        let (responses, response_rx) = mpsc::channel(1);
        tokio::spawn(send_receipts(admin.reads().clone(), responses));
        Ok(Response::new(ReceiverStream::new(response_rx)))
    }

    async fn seal_lanes(
        &self,
        request: Request<v1::SealLanesRequest>,
    ) -> Result<Response<v1::SealLanesResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let (admin, _) = self.authenticate(request.call.as_ref(), &extensions)?;
        let (shards, stream) = (parse_shards(&request.shards)?, StreamId(request.stream_id));
        Ok(Response::new(handle_seal_lanes(admin.reads(), shards, stream, request.partitions).await?))
    }

    async fn find_frame(
        &self,
        request: Request<v1::FindFrameRequest>,
    ) -> Result<Response<v1::FindFrameResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let (admin, _) = self.authenticate(request.call.as_ref(), &extensions)?;
        let lane = parse_served_lane(&admin, request.lane.as_ref())?;
        let frame = admin.gateway().find_local_frame(lane, Offset(request.offset)).await?;
        check_call(&admin, request.call.as_ref())?;
        let (seq, hlc) = frame.map_or((0, 0), |(seq, hlc)| (seq.0, hlc.0));
        Ok(Response::new(v1::FindFrameResponse { seq, hlc }))
    }

    async fn read_lane_index(
        &self,
        request: Request<v1::ReadLaneIndexRequest>,
    ) -> Result<Response<v1::ReadLaneIndexResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let (admin, node) = self.authenticate_any_region(request.call.as_ref(), &extensions)?;
        let lane = parse_served_lane(&admin, request.lane.as_ref())?;
        if self.authenticate(request.call.as_ref(), &extensions).is_err() {
            check_may_read_stream(&admin, node, lane.stream)?;
            check_may_mirror(&admin, node, admin.reads().shard_of(lane).as_slice())?;
        }
        Ok(Response::new(unless_loading(pin!(query_local_lane_index(admin.reads(), lane, &request))).await?))
    }

    async fn ask_group(
        &self,
        request: Request<v1::AskGroupRequest>,
    ) -> Result<Response<v1::AskGroupResponse>, Status> {
        let (_, extensions, mut request) = request.into_parts();
        let call = request.call.take();
        let (admin, node) = self.authenticate_any_region(call.as_ref(), &extensions)?;
        let (state, is_same_region) = (admin.catalog().state(), !admin.reads().is_node_in_other_region(node));
        // The calling node's region must store the tenant. This also applies to a node that only relays the request for
        // another region.
        if state.node(node).is_some_and(|row| !stores_tenant(&state, row.region, TenantId(request.tenant))) {
            return Err(region_may_not_store_error(node).into());
        }
        let stream = StreamId(request.stream_id);
        if let Some(v1::ask_group_request::Ask::ContentKey(key)) = &request.ask
            && !is_same_region
            && !state.node(node).is_some_and(|row| may_store_key(&state, row.region, stream, key))
        {
            return Err(region_may_not_store_error(node).into());
        }
        Ok(Response::new(handle_peer_group_request(admin.groups(), request, is_same_region).await))
    }

    async fn forward_kafka(
        &self,
        request: Request<v1::ForwardKafkaRequest>,
    ) -> Result<Response<v1::ForwardKafkaResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let (admin, node) = self.authenticate_any_region(request.call.as_ref(), &extensions)?;
        let (catalog, tenant) = (admin.catalog().state(), TenantId(request.tenant));
        if !catalog.node(node).is_some_and(|row| stores_tenant(&catalog, row.region, tenant)) {
            return Err(region_may_not_store_error(node).into());
        }
        Ok(Response::new(v1::ForwardKafkaResponse { frames: admin.handle_kafka_request(request).await? }))
    }

    async fn read_kafka_addresses(
        &self,
        request: Request<v1::ReadKafkaAddressesRequest>,
    ) -> Result<Response<v1::ReadKafkaAddressesResponse>, Status> {
        let (admin, _) =
            self.authenticate_any_region(request.get_ref().call.as_ref(), request.extensions())?;
        admin.check_ready()?;
        let default_address = admin.region().kafka_addresses().remove(&admin.local_node().node);
        let listeners = admin.region().extra_listeners().iter().filter(|listener| !listener.kafka.is_empty());
        let addresses = listeners
            .map(|listener| (listener.name.clone(), listener.kafka.clone()))
            .chain(default_address.map(|address| (String::new(), address)))
            .collect();
        Ok(Response::new(v1::ReadKafkaAddressesResponse { addresses }))
    }

    async fn tell_demand(
        &self,
        request: Request<v1::TellDemandRequest>,
    ) -> Result<Response<v1::TellDemandResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let (admin, node) = self.authenticate(request.call.as_ref(), &extensions)?;
        admin.gateway().quota_table().record_peer_demands(node, request.demands);
        Ok(Response::new(v1::TellDemandResponse {}))
    }

    async fn read_kept(
        &self,
        request: Request<v1::ReadKeptRequest>,
    ) -> Result<Response<v1::ReadKeptResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let (admin, node) = self.authenticate_any_region(request.call.as_ref(), &extensions)?;
        let shards = parse_shards(&request.shards)?;
        if self.authenticate(request.call.as_ref(), &extensions).is_err() {
            check_may_mirror(&admin, node, &shards)?;
        }
        let (served_shards, not_here) = split_served_and_unserved_shards(&admin, shards);
        let rows_by_shard =
            rows_to_wire(admin.reads().read_local_replicas(served_shards, query_from_wire(&request)).await?);
        Ok(Response::new(v1::ReadKeptResponse { shards: rows_by_shard, not_here }))
    }
}

/// Builds the response messages of a read. The memory `permit` is released when the iterator yields the final message.
fn build_read_responses(
    batches: Vec<LaneBatch>,
    end: Offset,
    term: u64,
    barrier_partitions: u32,
    is_stale: bool,
    permit: BytePermit,
) -> impl Iterator<Item = Result<v1::ReadLaneResponse, Status>> + Send {
    let batches = batches.into_iter().map(|batch| v1::ReadLaneResponse {
        base_offset: batch.base_offset.0,
        events: batch.event_count,
        hole_len: batch.hole_len,
        hlc: batch.hlc,
        batch: batch.batch,
        end: None,
        domain_term: 0,
        barrier_partitions: 0,
        is_stale: false,
        fate: transaction_status_to_wire(batch.transaction_status).into(),
    });
    let final_response = std::iter::once_with(move || {
        drop(permit);
        v1::ReadLaneResponse {
            end: Some(end.0),
            domain_term: term,
            barrier_partitions,
            is_stale,
            ..v1::ReadLaneResponse::default()
        }
    });
    batches.chain(final_response).map(Ok)
}

/// Serves one peer's watch on the lanes of a stream.
struct LaneWatchTask {
    admin: Admin,
    lane_watch: LaneWatch,
    /// The shards that the next watch response will report as served by this node. Shards accumulate here until the
    /// peer has read the previous response.
    served_shards: BTreeSet<ShardId>,
    unserved_shards: BTreeSet<ShardId>,
    lanes_with_new_events: BTreeSet<Lane>,
}

type ResponseSender = mpsc::Sender<Result<v1::WatchLanesResponse, Status>>;

impl LaneWatchTask {
    async fn run(
        mut self,
        first_request: v1::WatchLanesRequest,
        mut requests: Streaming<v1::WatchLanesRequest>,
        responses: &ResponseSender,
    ) -> Result<(), ApiError> {
        self.apply_request(&first_request)?;
        let admin = self.admin.clone();
        let drain_started = admin.wait_until_draining();
        tokio::pin!(drain_started);
        let mut ticker = tokio::time::interval(SERVED_SHARDS_CHECK_INTERVAL);
        ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            let has_updates = !(self.served_shards.is_empty()
                && self.unserved_shards.is_empty()
                && self.lanes_with_new_events.is_empty());
            tokio::select! {
                () = &mut drain_started => return Err(self.admin.not_ready_error()),
                () = responses.closed() => return Ok(()),
                message = requests.message() => match message {
                    Ok(Some(request)) => self.apply_request(&request)?,
                    Ok(None) => return Ok(()),
                    Err(status) => return Err(peer_refused_error(status.message())),
                },
                permit = responses.reserve(), if has_updates => {
                    let Ok(permit) = permit else { return Ok(()) };
                    permit.send(Ok(self.take_updates()));
                }
                Some(new_events) = self.lane_watch.next() => self.record_appends(new_events),
                _ = ticker.tick() => self.unwatch_unserved_shards(),
            }
        }
    }

    fn apply_request(&mut self, request: &v1::WatchLanesRequest) -> Result<(), ApiError> {
        for shard in parse_shards(&request.watch)? {
            let shard_handle = self.admin.shard_host().get(shard);
            match shard_handle.filter(|_| self.admin.region().serves_reads(shard)) {
                Some(shard_handle) => {
                    self.lane_watch.watch_shard(&shard_handle);
                    self.unserved_shards.remove(&shard);
                    self.served_shards.insert(shard);
                }
                None => self.mark_not_served(shard),
            }
        }
        for shard in parse_shards(&request.leave)? {
            self.lane_watch.unwatch(shard);
            self.served_shards.remove(&shard);
        }
        Ok(())
    }

    fn mark_not_served(&mut self, shard: ShardId) {
        self.lane_watch.unwatch(shard);
        self.served_shards.remove(&shard);
        self.unserved_shards.insert(shard);
    }

    fn record_appends(&mut self, new_events: LanesWithNewEvents) {
        match new_events {
            LanesWithNewEvents::AnyInShard(shard) => drop(self.served_shards.insert(shard)),
            LanesWithNewEvents::Listed(lanes) => self.lanes_with_new_events.extend(lanes),
        }
        if self.lanes_with_new_events.len() > MAX_LANES_PER_WATCH_RESPONSE {
            let lanes = std::mem::take(&mut self.lanes_with_new_events);
            self.served_shards.extend(lanes.into_iter().filter_map(|lane| self.admin.reads().shard_of(lane)));
        }
    }

    /// Stops watching shards whose replica has been moved away or found damaged.
    fn unwatch_unserved_shards(&mut self) {
        for shard in self.lane_watch.watched_shards() {
            if !self.admin.region().serves_reads(shard) {
                self.mark_not_served(shard);
            }
        }
    }

    fn take_updates(&mut self) -> v1::WatchLanesResponse {
        let take_shard_refs = |set: &mut BTreeSet<ShardId>| {
            std::mem::take(set).into_iter().map(v1::ShardRef::from).collect::<Vec<_>>()
        };
        v1::WatchLanesResponse {
            here: take_shard_refs(&mut self.served_shards),
            not_here: take_shard_refs(&mut self.unserved_shards),
            grown: std::mem::take(&mut self.lanes_with_new_events).into_iter().map(v1::Lane::from).collect(),
        }
    }
}
