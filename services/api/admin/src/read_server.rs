//! Implements `ReadService`, which serves this node's replicas to other nodes.
//!
//! Reads are never forwarded, because two nodes with different views of placement could forward to each other forever.
//! The exception is `ReadOriginEnds`, which is forwarded at most once. Nodes of other regions may read events and
//! extents.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::{Stream, StreamExt as _};
use meridian_region::Region;
use meridian_shard::LaneRange;
use meridian_types::{Lane, NodeId, Offset, ShardId, StreamId, Timestamp};
use meridian_wire::{ApiError, Reason, v1};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Extensions, Request, Response, Status, Streaming};

use crate::admin::Admin;
use crate::digest_stream::{DigestAnswers, tell_digests};
use meridian_reads::backlog::at_risk_here;
use meridian_reads::digest_progress::DigestProgress;
use meridian_reads::digests::ranges_of;
use meridian_reads::extents::lanes_of;
use meridian_reads::kept_rows::{rows_of, wanted_by};
use meridian_reads::lane_index::lane_index_here;
use meridian_reads::lane_read::{LaneBatch, fate_to_wire, read_with_room};
use meridian_reads::lane_watch::{Grown, GrowthWatch};
use meridian_reads::node_word::node_word;
use meridian_transport::byte_budget::{ByteBudget, BytePermit};
use meridian_transport::call_limits::MESSAGE_BYTES;

/// Maximum bytes in flight to one peer. Each peer has its own budget, so a peer that stops reading blocks no others,
/// and no holder of this memory waits for another node's.
pub const READ_BYTES: u64 = 16 << 20;
/// How often to check that watched shards are still served locally.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// More changed lanes than this are reported as whole shards.
const GROWN_MAX: usize = 512;

/// Serves reads for other nodes. Rejects them until the gateway is ready.
#[derive(Clone)]
pub struct ReadServer {
    admin: Arc<OnceLock<Admin>>,
    budgets: Arc<Mutex<BTreeMap<NodeId, Arc<ByteBudget>>>>,
}

impl ReadServer {
    /// Creates a server that starts serving once `gateway` is set.
    pub fn new(admin: Arc<OnceLock<Admin>>) -> Self {
        Self { admin, budgets: Arc::default() }
    }

    /// Returns the tonic service, with message limits large enough for a batch.
    pub fn into_service(self) -> v1::read_service_server::ReadServiceServer<Self> {
        v1::read_service_server::ReadServiceServer::new(self)
            .max_decoding_message_size(MESSAGE_BYTES)
            .max_encoding_message_size(2 * MESSAGE_BYTES)
    }

    fn meet(
        &self,
        call: Option<&v1::ReadCall>,
        extensions: &Extensions,
    ) -> Result<(Admin, NodeId), ApiError> {
        self.meet_by(call, extensions, Region::meet)
    }

    /// Like `authenticate`, but accepts nodes of any region.
    fn meet_anyone(
        &self,
        call: Option<&v1::ReadCall>,
        extensions: &Extensions,
    ) -> Result<(Admin, NodeId), ApiError> {
        self.meet_by(call, extensions, Region::meet_anyone)
    }

    fn meet_by(
        &self,
        call: Option<&v1::ReadCall>,
        extensions: &Extensions,
        meet: fn(&Region, &v1::Hello, &Extensions) -> Result<NodeId, ApiError>,
    ) -> Result<(Admin, NodeId), ApiError> {
        let not_ready = || ApiError::new(Reason::NotReady, "this node has not opened its shards yet");
        let admin = self.admin.get().cloned().ok_or_else(not_ready)?;
        let call =
            call.ok_or_else(|| refused("the request does not identify the sending and receiving nodes"))?;
        let hello = call
            .from
            .as_ref()
            .ok_or_else(|| refused("the request does not identify the sending node (no Hello message)"))?;
        let node = meet(admin.region(), hello, extensions)?;
        if call.to_node != admin.me().node.0 {
            return Err(refused(format!("this is node {}, not node {}", admin.me().node, call.to_node)));
        }
        admin.check_readable()?;
        Ok((admin, node))
    }

    fn budget(&self, node: NodeId) -> Arc<ByteBudget> {
        self.budgets.lock().entry(node).or_insert_with(|| ByteBudget::new(READ_BYTES)).clone()
    }
}

fn refused(message: impl Into<String>) -> ApiError {
    ApiError::new(Reason::PeerRefused, message)
}

fn not_served(shard: ShardId) -> ApiError {
    ApiError::new(Reason::ShardUnreachable, format!("this node does not serve shard {shard}"))
}

fn shards_of(shards: &[v1::ShardRef]) -> Result<Vec<ShardId>, ApiError> {
    Ok(shards.iter().map(ShardId::try_from).collect::<Result<_, _>>()?)
}

/// Splits shards into those that are served here and the others.
fn split_served(admin: &Admin, shards: Vec<ShardId>) -> (Vec<ShardId>, Vec<v1::ShardRef>) {
    let (here, not_here): (Vec<_>, Vec<_>) =
        shards.into_iter().partition(|shard| admin.region().serves(*shard));
    (here, not_here.into_iter().map(v1::ShardRef::from).collect())
}

/// Checks that a lane is served here.
fn served_lane(admin: &Admin, lane: Option<&v1::Lane>) -> Result<Lane, ApiError> {
    let lane =
        lane.ok_or_else(|| ApiError::new(Reason::InvalidArgument, "the request does not specify a lane"))?;
    let lane = Lane::try_from(lane)?;
    // This node's catalog may be behind.
    let unknown =
        || ApiError::new(Reason::NotReady, format!("this node does not know the origin of lane {lane}"));
    let shard = admin.reads().shard_of(lane).ok_or_else(unknown)?;
    if admin.region().serves(shard) { Ok(lane) } else { Err(not_served(shard)) }
}

#[tonic::async_trait]
impl v1::read_service_server::ReadService for ReadServer {
    type WatchLanesStream = Pin<Box<dyn Stream<Item = Result<v1::WatchLanesResponse, Status>> + Send>>;
    type ReadLaneStream = Pin<Box<dyn Stream<Item = Result<v1::ReadLaneResponse, Status>> + Send>>;
    type ReadDigestsStream = DigestAnswers;

    async fn watch_lanes(
        &self,
        request: Request<Streaming<v1::WatchLanesRequest>>,
    ) -> Result<Response<Self::WatchLanesStream>, Status> {
        let (_, extensions, mut requests) = request.into_parts();
        let first = requests.message().await?.unwrap_or_default();
        let (admin, node) = self.meet(first.call.as_ref(), &extensions)?;
        let stream = StreamId(first.stream_id);
        let (answers, queued) = mpsc::channel(1);
        let watching = Watching {
            growth: GrowthWatch::new(stream, admin.host()),
            admin,
            here: BTreeSet::new(),
            not_here: BTreeSet::new(),
            grown: BTreeSet::new(),
        };
        tokio::spawn(async move {
            if let Err(error) = watching.run(first, requests, &answers).await {
                tracing::debug!(%node, %error, "another node's lane watch ended");
                let _ = answers.send(Err(error.into())).await;
            }
        });
        Ok(Response::new(ReceiverStream::new(queued).boxed()))
    }

    async fn read_lane(
        &self,
        request: Request<v1::ReadLaneRequest>,
    ) -> Result<Response<Self::ReadLaneStream>, Status> {
        let (_, extensions, request) = request.into_parts();
        let (admin, node) = self.meet_anyone(request.call.as_ref(), &extensions)?;
        let lane = served_lane(&admin, request.lane.as_ref())?;
        let budget = self.budget(node);
        let most = request.max_bytes.min(admin.gateway().config().subscriber_buffer_bytes as u64).max(1);
        let limit = usize::try_from(most.min(budget.capacity())).unwrap_or(usize::MAX);
        let from = Offset(request.from);
        let read = || admin.reads().read_here(lane, from, limit);
        let (batches, end, room) = read_with_room(&budget, limit, read).await?;
        Ok(Response::new(futures::stream::iter(answers(batches, end, room)).boxed()))
    }

    async fn read_extents(
        &self,
        request: Request<v1::ReadExtentsRequest>,
    ) -> Result<Response<v1::ReadExtentsResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let (admin, _) = self.meet_anyone(request.call.as_ref(), &extensions)?;
        let (here, not_here) = split_served(&admin, shards_of(&request.shards)?);
        let time = request.time_ms.map(Timestamp);
        let extents = admin.reads().extents_here(StreamId(request.stream_id), here, time).await?;
        Ok(Response::new(v1::ReadExtentsResponse { lanes: lanes_of(extents), not_here }))
    }

    async fn read_latest(
        &self,
        request: Request<v1::ReadLatestRequest>,
    ) -> Result<Response<v1::ReadExtentsResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let (admin, _) = self.meet(request.call.as_ref(), &extensions)?;
        let shards = shards_of(&request.shards)?;
        let (extents, others) = admin.reads().confirmed_here(StreamId(request.stream_id), &shards).await?;
        let not_here = others.into_iter().map(v1::ShardRef::from).collect();
        Ok(Response::new(v1::ReadExtentsResponse { lanes: lanes_of(extents), not_here }))
    }

    async fn read_origin_ends(
        &self,
        request: Request<v1::ReadOriginEndsRequest>,
    ) -> Result<Response<v1::ReadOriginEndsResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let (admin, _) = self.meet_anyone(request.call.as_ref(), &extensions)?;
        let answer = admin.reads().answer_origin_ends(request).await?;
        answer.map(Response::new).ok_or_else(|| Status::unimplemented("the origin runs release 0.2.0"))
    }

    async fn read_digest(
        &self,
        request: Request<v1::ReadDigestRequest>,
    ) -> Result<Response<v1::DigestLaneResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let (admin, _) = self.meet(request.call.as_ref(), &extensions)?;
        let lane = served_lane(&admin, request.lane.as_ref())?;
        let range =
            LaneRange { lane, start: Offset(request.start), end: Offset(request.end), of_batches: false };
        Ok(Response::new(admin.reads().digest_here(range).await?))
    }

    async fn read_digests(
        &self,
        request: Request<v1::ReadDigestsRequest>,
    ) -> Result<Response<Self::ReadDigestsStream>, Status> {
        let (_, extensions, request) = request.into_parts();
        let (admin, _) = self.meet(request.call.as_ref(), &extensions)?;
        let ranges = ranges_of(&request.ranges)?;
        let (reader, tally) = (admin.clone(), Arc::new(DigestProgress::default()));
        let counted = tally.clone();
        let work = async move { reader.reads().served_digests(&ranges, &counted).await };
        Ok(Response::new(tell_digests(&admin, tally, work)))
    }

    async fn read_at_risk(
        &self,
        request: Request<v1::ReadAtRiskRequest>,
    ) -> Result<Response<v1::ReadAtRiskResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let (admin, _) = self.meet(request.call.as_ref(), &extensions)?;
        let (here, not_here) = split_served(&admin, shards_of(&request.shards)?);
        let (outbound, at_risk) = at_risk_here(admin.reads(), here).await?;
        Ok(Response::new(v1::ReadAtRiskResponse { outbound, at_risk: Some(at_risk), not_here }))
    }

    async fn read_node(
        &self,
        request: Request<v1::ReadNodeRequest>,
    ) -> Result<Response<v1::NodeWord>, Status> {
        let (_, extensions, request) = request.into_parts();
        let (admin, _) = self.meet(request.call.as_ref(), &extensions)?;
        Ok(Response::new(node_word(admin.reads())))
    }

    async fn find_frame(
        &self,
        request: Request<v1::FindFrameRequest>,
    ) -> Result<Response<v1::FindFrameResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let (admin, _) = self.meet(request.call.as_ref(), &extensions)?;
        let lane = served_lane(&admin, request.lane.as_ref())?;
        let found = admin.gateway().find_frame_here(lane, Offset(request.offset)).await?;
        let (seq, hlc) = found.map_or((0, 0), |(seq, hlc)| (seq.0, hlc.0));
        Ok(Response::new(v1::FindFrameResponse { seq, hlc }))
    }

    async fn read_lane_index(
        &self,
        request: Request<v1::ReadLaneIndexRequest>,
    ) -> Result<Response<v1::ReadLaneIndexResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let (admin, _) = self.meet(request.call.as_ref(), &extensions)?;
        let lane = served_lane(&admin, request.lane.as_ref())?;
        Ok(Response::new(lane_index_here(admin.reads(), lane, &request).await?))
    }

    async fn ask_group(
        &self,
        request: Request<v1::AskGroupRequest>,
    ) -> Result<Response<v1::AskGroupResponse>, Status> {
        let (_, extensions, mut request) = request.into_parts();
        let call = request.call.take();
        let (admin, node) = self.meet_anyone(call.as_ref(), &extensions)?;
        let is_neighbour = !admin.reads().is_elsewhere(node);
        Ok(Response::new(admin.groups().answer_about_group(request, is_neighbour).await))
    }

    async fn tell_demand(
        &self,
        request: Request<v1::TellDemandRequest>,
    ) -> Result<Response<v1::TellDemandResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let (admin, node) = self.meet(request.call.as_ref(), &extensions)?;
        admin.gateway().quota_table().hear(node, request.demands);
        Ok(Response::new(v1::TellDemandResponse {}))
    }

    async fn read_kept(
        &self,
        request: Request<v1::ReadKeptRequest>,
    ) -> Result<Response<v1::ReadKeptResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let (admin, _) = self.meet(request.call.as_ref(), &extensions)?;
        let (here, not_here) = split_served(&admin, shards_of(&request.shards)?);
        let shards = rows_of(admin.reads().kept_here(here, wanted_by(&request)).await?);
        Ok(Response::new(v1::ReadKeptResponse { shards, not_here }))
    }
}

/// Builds the response messages of a read. `permit` is held until the last message is taken.
fn answers(
    batches: Vec<LaneBatch>,
    end: Offset,
    room: BytePermit,
) -> impl Iterator<Item = Result<v1::ReadLaneResponse, Status>> + Send {
    let batches = batches.into_iter().map(|batch| v1::ReadLaneResponse {
        base_offset: batch.base.0,
        events: batch.events,
        hlc: batch.hlc,
        batch: batch.batch,
        end: None,
        fate: fate_to_wire(batch.fate).into(),
    });
    let last = std::iter::once_with(move || {
        drop(room);
        v1::ReadLaneResponse { end: Some(end.0), ..v1::ReadLaneResponse::default() }
    });
    batches.chain(last).map(Ok)
}

/// Serves one peer's watch on the lanes of a stream.
struct Watching {
    admin: Admin,
    growth: GrowthWatch,
    /// This set and the next two accumulate updates until the peer has read the previous response.
    here: BTreeSet<ShardId>,
    not_here: BTreeSet<ShardId>,
    grown: BTreeSet<Lane>,
}

type Answers = mpsc::Sender<Result<v1::WatchLanesResponse, Status>>;

impl Watching {
    async fn run(
        mut self,
        first: v1::WatchLanesRequest,
        mut requests: Streaming<v1::WatchLanesRequest>,
        answers: &Answers,
    ) -> Result<(), ApiError> {
        self.hear(&first)?;
        let admin = self.admin.clone();
        let draining = admin.until_draining();
        tokio::pin!(draining);
        let mut looks = tokio::time::interval(LOOK_EVERY);
        looks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            let has_news = !(self.here.is_empty() && self.not_here.is_empty() && self.grown.is_empty());
            tokio::select! {
                () = &mut draining => return Err(self.admin.not_ready()),
                () = answers.closed() => return Ok(()),
                message = requests.message() => match message {
                    Ok(Some(request)) => self.hear(&request)?,
                    Ok(None) => return Ok(()),
                    Err(status) => return Err(refused(status.message())),
                },
                permit = answers.reserve(), if has_news => {
                    let Ok(permit) = permit else { return Ok(()) };
                    permit.send(Ok(self.told()));
                }
                Some(grown) = self.growth.next() => self.note(grown),
                _ = looks.tick() => self.look(),
            }
        }
    }

    fn hear(&mut self, request: &v1::WatchLanesRequest) -> Result<(), ApiError> {
        for shard in shards_of(&request.watch)? {
            let handle = self.admin.host().get(shard);
            match handle.filter(|_| self.admin.region().serves(shard)) {
                Some(handle) => {
                    self.growth.watch(&handle);
                    self.not_here.remove(&shard);
                    self.here.insert(shard);
                }
                None => self.leave(shard),
            }
        }
        for shard in shards_of(&request.leave)? {
            self.growth.leave(shard);
            self.here.remove(&shard);
        }
        Ok(())
    }

    fn leave(&mut self, shard: ShardId) {
        self.growth.leave(shard);
        self.here.remove(&shard);
        self.not_here.insert(shard);
    }

    fn note(&mut self, grown: Grown) {
        match grown {
            Grown::AnyOf(shard) => drop(self.here.insert(shard)),
            Grown::Lanes(lanes) => self.grown.extend(lanes),
        }
        if self.grown.len() > GROWN_MAX {
            let lanes = std::mem::take(&mut self.grown);
            self.here.extend(lanes.into_iter().filter_map(|lane| self.admin.reads().shard_of(lane)));
        }
    }

    /// Stops watching shards whose replica has been moved away or found damaged.
    fn look(&mut self) {
        for shard in self.growth.watched() {
            if !self.admin.region().serves(shard) {
                self.leave(shard);
            }
        }
    }

    fn told(&mut self) -> v1::WatchLanesResponse {
        let shards = |set: &mut BTreeSet<ShardId>| {
            std::mem::take(set).into_iter().map(v1::ShardRef::from).collect::<Vec<_>>()
        };
        v1::WatchLanesResponse {
            here: shards(&mut self.here),
            not_here: shards(&mut self.not_here),
            grown: std::mem::take(&mut self.grown).into_iter().map(v1::Lane::from).collect(),
        }
    }
}
