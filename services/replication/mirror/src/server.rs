//! The gRPC service from which other regions mirror this node's shards. [`Feed`] decides what to send, and this service
//! sends it.

use std::collections::{HashMap, VecDeque};
use std::ops::RangeInclusive;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt as _, future, stream};
use meridian_shard::histories::expected_chain_hash;
use meridian_shard::{LogReader, ReplicaProgress, ShardHandle, ShardHost, ShardTotals};
use meridian_storage::{ChainHash, Frame, VolumeReader};
use meridian_types::{Hlc, LeaderEpoch, NodeId, Priority, RegionName, Seq, ShardId, ShardNo};
use meridian_wire::{ApiError, Reason, v1};
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Extensions, Request, Response, Status, Streaming};
use v1::link_request::Request as In;
use v1::link_response::Response as Out;
use v1::peer_service_server::PeerServiceServer;

use crate::budget::{Budget, Reservation, Reservations};
use crate::compression::Compressor;
use crate::encoder::{
    EncodedMessages, EncodedMessagesMiddleware, MessageEncoder, ProtobufFieldPath, TARGET_BYTES_PER_WRITE,
};
use crate::frames::join_frames;
use crate::hello::{NodeIdentity, PeerHello, PeerValidator};
use crate::history::HistoryLimit;
use crate::memory::{LinkMemory, MAX_READ_BYTES};
use crate::protocol::{FetchRejectReason, MAX_MESSAGE_BYTES, SourcePosition};
use crate::schemas::KnownSchemas;
use crate::{DurableMark, DurableMarks, Feed, FeedEffect, FeedInput};

/// Interval at which the shard positions that have changed are sent to the mirror. At every tenth interval, the
/// unchanged positions are sent too.
const POSITION_REPORT_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of responses queued for a peer. At this limit, the server stops reading the peer's requests.
const MAX_PENDING_RESPONSES: usize = 64;
/// Requests are not read while this many disk reads are in flight for a peer.
const MAX_CONCURRENT_READS: usize = 64;
/// How long a leader may take to confirm its leadership.
const LEADERSHIP_CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);
/// Capacity of the channel for shard updates and read results.
const INBOX_CAPACITY: usize = 64;
/// Messages larger than this are compressed on the blocking pool.
const MAX_INLINE_COMPRESSION_BYTES: usize = 64 * 1024;

/// An input to the feed, with the memory of any frames in it.
type ReservedInput = (FeedInput, Option<Reservation>);

/// Serves links, pushing this node's frames to the regions that mirror them.
#[derive(Clone)]
pub struct PeerServer {
    identity: NodeIdentity,
    /// Set once this node has opened its shards.
    shard_host: Arc<OnceLock<Arc<ShardHost>>>,
    peer_validator: PeerValidator,
    durable_marks: Arc<DurableMarks>,
    region_peers: Arc<dyn RegionPeers>,
    memory: Arc<LinkMemory>,
}

/// The server's view of the other nodes of this region.
pub trait RegionPeers: Send + Sync + 'static {
    /// Tells the other nodes of this region how far `region` has durably stored the shard. Each link reports this
    /// position to only one node.
    fn share_durable_mark(&self, shard: ShardId, region: &RegionName, mark: DurableMark);

    /// Whether only other nodes have replicas of the shard.
    fn is_placed_elsewhere(&self, shard: ShardId) -> bool;

    /// Returns the other nodes of this region that are known to have a replica of the shard.
    fn replica_nodes(&self, shard: ShardId) -> Vec<NodeId>;

    /// Whether this node has every frame that the shard's origin has acknowledged, apart from frames in flight.
    fn is_up_to_date(&self, shard: ShardId) -> bool;

    /// Whether `region` may store the shard. False if this node does not know the region or the shard.
    fn may_send(&self, region: &RegionName, shard: ShardId) -> bool;

    /// Whether `region` is still joining, so that no acknowledgement waits for it.
    fn is_joining(&self, region: &RegionName) -> bool;

    /// Returns the limit on the history that `region` copies, if it has one.
    fn history_limit(&self, region: &RegionName) -> Option<HistoryLimit>;

    /// Returns the schemas to send to mirrors that lack them, or `None` while the node is starting.
    fn schemas(&self) -> Option<Arc<dyn KnownSchemas>>;
}

impl PeerServer {
    /// Creates a server for peers that pass `peer_validator`, and records their durability reports in `durable_marks`.
    /// Until `shard_host` is set, it answers only `Hello` handshakes.
    pub fn new(
        identity: NodeIdentity,
        shard_host: Arc<OnceLock<Arc<ShardHost>>>,
        peer_validator: PeerValidator,
        durable_marks: Arc<DurableMarks>,
        region_peers: Arc<dyn RegionPeers>,
        memory: Arc<LinkMemory>,
    ) -> Self {
        Self { identity, shard_host, peer_validator, durable_marks, region_peers, memory }
    }

    /// Returns the tonic service, with a message size limit that fits a batch.
    pub fn into_service(self) -> EncodedMessagesMiddleware<PeerServiceServer<Self>> {
        EncodedMessagesMiddleware(PeerServiceServer::new(self).max_decoding_message_size(MAX_MESSAGE_BYTES))
    }

    fn validate_peer(&self, hello: &v1::Hello, extensions: &Extensions) -> Result<PeerHello, ApiError> {
        let peer = PeerHello::from_inbound(hello, extensions)?;
        peer.check_compatible(&self.identity)?;
        (self.peer_validator)(&peer)?;
        Ok(peer)
    }
}

#[tonic::async_trait]
impl v1::peer_service_server::PeerService for PeerServer {
    type LinkStream = Pin<Box<dyn Stream<Item = Result<v1::LinkResponse, Status>> + Send>>;

    async fn link(
        &self,
        request: Request<Streaming<v1::LinkRequest>>,
    ) -> Result<Response<Self::LinkStream>, Status> {
        let (_, extensions, mut requests) = request.into_parts();
        let first_request = requests.message().await?.and_then(|message| message.request);
        let Some(In::Hello(hello)) = first_request else {
            return Err(ApiError::new(
                Reason::InvalidArgument,
                "the first message on a replication link must be a Hello",
            )
            .into());
        };
        let peer = self.validate_peer(&hello, &extensions)?;
        let shard_host = self.shard_host.get().cloned().ok_or_else(|| {
            ApiError::new(Reason::NotReady, "this node has not opened its shards yet")
                .retry_after(POSITION_REPORT_INTERVAL)
        })?;
        tracing::info!(node = %peer.identity.node, region = %peer.identity.region, "a mirror connected");

        let (responses, writes) = mpsc::channel(2);
        let (inbox_sender, inbox) = mpsc::channel(INBOX_CAPACITY);
        let session = FeedSession {
            reader: shard_host.reader(),
            shard_host,
            durable_marks: self.durable_marks.clone(),
            region_peers: self.region_peers.clone(),
            feed: Feed::default().with_history_limit(self.region_peers.history_limit(&peer.identity.region)),
            budget: self.memory.budget_for_feed(&peer.identity.region),
            range_budget: self.memory.budget_for_ranges(),
            pending_memory: Reservations::default(),
            peer_region: peer.identity.region,
            shard_watch_tasks: HashMap::new(),
            inbox_sender,
            pending_responses: vec![(Out::Hello(self.identity.to_hello()), Vec::new())],
            remaining_write_bytes: TARGET_BYTES_PER_WRITE,
            cached_read_results: VecDeque::new(),
            in_flight_read_counter: Arc::new(()),
            is_compression_requested: false,
            peer_schema_revision: None,
            peer_applied_frames: HashMap::new(),
            seqs_below_volume_mark: HashMap::new(),
        };
        let outcome = stream::once(tokio::spawn(session.run(requests, inbox, responses)));
        // The responses are sent already encoded, through `EncodedMessages`. The stream that tonic encodes carries only
        // the error that ends the session, if any.
        let errors = outcome.filter_map(|error| future::ready(error.ok().flatten()));
        let errors: Self::LinkStream = Box::pin(errors.map(|error| Err(Status::from(error))));
        let mut response = Response::new(errors);
        response.extensions_mut().insert(EncodedMessages::new(ReceiverStream::new(writes)));
        Ok(response)
    }

    async fn greet(&self, request: Request<v1::Hello>) -> Result<Response<v1::Hello>, Status> {
        self.validate_peer(request.get_ref(), request.extensions())?;
        Ok(Response::new(self.identity.to_hello()))
    }
}

struct FeedSession {
    shard_host: Arc<ShardHost>,
    reader: LogReader,
    durable_marks: Arc<DurableMarks>,
    region_peers: Arc<dyn RegionPeers>,
    peer_region: RegionName,
    feed: Feed,
    shard_watch_tasks: HashMap<ShardId, AbortHandle>,
    inbox_sender: mpsc::Sender<ReservedInput>,
    /// Covers frames from their read until the connection has written them.
    budget: Budget,
    /// Replaces `budget` once the peer fetches a fixed range.
    range_budget: Budget,
    /// The memory of the frames in `pending_responses`.
    pending_memory: Reservations,
    /// The responses for the next write to the connection, each with the frames that it carries.
    pending_responses: Vec<(Out, Vec<Frame>)>,
    /// How many more bytes of frames fit in the next write to the connection.
    remaining_write_bytes: usize,
    /// Results of reads served from memory. Each result is processed only while [`FeedSession::can_queue_more_frames`]; otherwise a
    /// whole credit's worth of frames would be queued for sending at once.
    cached_read_results: VecDeque<ReservedInput>,
    /// Each read in flight holds a clone of this `Arc`, so the reference count shows how many reads are in flight.
    in_flight_read_counter: Arc<()>,
    /// Whether the mirror has asked for compressed frames.
    is_compression_requested: bool,
    /// The newest schema revision that the mirror has or has been sent. `None` if it has not asked for schemas.
    peer_schema_revision: Option<u64>,
    /// The seq and HLC of the mirror's last applied frame, as of each shard's last fetch.
    peer_applied_frames: HashMap<ShardId, (Seq, Hlc)>,
    /// Each shard's applied seq from before this session last stored the volume's high-water mark.
    seqs_below_volume_mark: HashMap<ShardId, Seq>,
}

impl FeedSession {
    /// Serves the mirror until the connection ends. Returns the error to send it, if its request was invalid.
    async fn run(
        mut self,
        mut requests: Streaming<v1::LinkRequest>,
        mut inbox: mpsc::Receiver<ReservedInput>,
        responses: mpsc::Sender<Vec<Bytes>>,
    ) -> Option<ApiError> {
        let mut mark_timer = tokio::time::interval(POSITION_REPORT_INTERVAL);
        mark_timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut tick_count = 0u64;
        let mut compressor = Compressor::default();
        let request_error = loop {
            // Handle the inbox first, so that a long run of cached frames cannot delay its inputs indefinitely.
            for _ in 0..INBOX_CAPACITY {
                let Some(input) = self.can_queue_more_frames().then(|| inbox.try_recv().ok()).flatten()
                else {
                    break;
                };
                self.handle_inbox(input);
            }
            while self.can_queue_more_frames()
                && let Some(input) = self.cached_read_results.pop_front()
            {
                self.step_reserved(input);
            }
            let (has_responses, has_room) =
                (!self.pending_responses.is_empty(), self.can_queue_more_frames());
            let accepts_requests = self.pending_responses.len() < MAX_PENDING_RESPONSES
                && self.reads_in_flight() < MAX_CONCURRENT_READS;
            tokio::select! {
                permit = responses.reserve(), if has_responses => {
                    let Ok(permit) = permit else { break None };
                    self.store_volume_mark_for_sole_replicas().await;
                    self.remaining_write_bytes = TARGET_BYTES_PER_WRITE;
                    let pending_responses = std::mem::take(&mut self.pending_responses);
                    match encode_link_responses(pending_responses, self.is_compression_requested.then_some(&mut compressor)).await {
                        Ok(chunks) => permit.send(std::mem::take(&mut self.pending_memory).attach_to(chunks)),
                        Err(error) => {
                            tracing::error!(region = %self.peer_region, %error, "failed to compress frames for a mirror; closing its connection");
                            break None;
                        }
                    }
                }
                message = requests.message(), if accepts_requests => match message {
                    Ok(Some(v1::LinkRequest { request: Some(request) })) => {
                        if let Err(error) = self.handle_request(request) {
                            break Some(error);
                        }
                    }
                    Ok(Some(_)) => {}
                    Ok(None) => break None,
                    Err(status) => {
                        tracing::info!(region = %self.peer_region, %status, "a mirror disconnected");
                        break None;
                    }
                },
                Some(input) = inbox.recv(), if has_room => self.handle_inbox(input),
                _ = mark_timer.tick(), if accepts_requests => {
                    tick_count += 1;
                    self.reject_moved_shard_fetches();
                    self.step(FeedInput::SendPositions { include_unchanged: tick_count.is_multiple_of(10) });
                }
            }
        };
        for watcher in self.shard_watch_tasks.into_values() {
            watcher.abort();
        }
        request_error
    }

    /// Raises the volume's high-water mark above the pending frames that no other node of this region has. Recovery
    /// could otherwise take a damaged one for a torn write, and reuse offsets that the mirror already has.
    async fn store_volume_mark_for_sole_replicas(&mut self) {
        let is_needed = self.pending_responses.iter().filter_map(|(_, frames)| frames.last()).any(|frame| {
            let shard = frame.header.shard_id();
            self.seqs_below_volume_mark.get(&shard).is_none_or(|seq| *seq < frame.header.last_seq())
                && self.region_peers.replica_nodes(shard).is_empty()
        });
        if !is_needed {
            return;
        }
        let applied_seqs: HashMap<ShardId, Seq> = self
            .shard_host
            .all_shards()
            .iter()
            .map(|shard| (shard.id, shard.progress().applied_seq))
            .collect();
        let mark_file = self.reader.volume().mark_file();
        // Send the frames even if this fails, because a failing disk makes a second copy more urgent.
        if let Ok(Ok(())) = tokio::task::spawn_blocking(move || mark_file.store()).await {
            self.seqs_below_volume_mark = applied_seqs;
        }
    }

    /// Whether more frames fit in the next write to the connection. Combining writes lets small messages of different
    /// shards share a system call.
    fn can_queue_more_frames(&self) -> bool {
        self.remaining_write_bytes > 0 && self.pending_responses.len() < MAX_PENDING_RESPONSES / 2
    }

    fn step_reserved(&mut self, (input, reservation): ReservedInput) {
        let response_count = self.pending_responses.len();
        self.step(input);
        // The feed discards the frames of a cancelled fetch.
        if let Some(reservation) = reservation.filter(|_| self.pending_responses.len() > response_count) {
            self.pending_memory.push(reservation);
        }
    }

    fn handle_inbox(&mut self, input: ReservedInput) {
        let is_disk_read = matches!(input.0, FeedInput::ReadCompleted { .. });
        self.step_reserved(input);
        if is_disk_read && !self.pending_responses.is_empty() {
            // Queue nothing more, because even a few frames keep the whole buffer of their disk read in memory.
            self.remaining_write_bytes = 0;
        }
    }

    fn respond(&mut self, response: Out) {
        self.pending_responses.push((response, Vec::new()));
    }

    /// Sends the schema versions that this node knows and the mirror does not.
    fn send_new_schemas(&mut self) {
        let Some((schemas, revision)) = self.region_peers.schemas().zip(self.peer_schema_revision) else {
            return;
        };
        for update in schemas.updates_after(revision) {
            self.peer_schema_revision = Some(update.revision);
            self.respond(Out::Schemas(update));
        }
    }

    fn handle_request(&mut self, request: In) -> Result<(), ApiError> {
        match request {
            In::Hello(_) => return Err(ApiError::new(Reason::InvalidArgument, "received a second Hello")),
            In::Fetch(fetch) => {
                let shard = parse_shard(fetch.shard.as_ref())?;
                let chain_hash_bytes: [u8; 16] = fetch.chain_before[..]
                    .try_into()
                    .map_err(|_| ApiError::new(Reason::InvalidArgument, "chain_before must have 16 bytes"))?;
                let from_seq = Seq(fetch.from_seq.max(1));
                let shard_handle = self.shard_host.get(shard);
                if fetch.through_seq > 0 {
                    self.fetch_range(
                        shard,
                        from_seq..=Seq(fetch.through_seq),
                        ChainHash(chain_hash_bytes),
                        shard_handle,
                    );
                    return Ok(());
                }
                // Ignore a local replica that has left the replica set, because it gets no new frames.
                let shard_handle = shard_handle.filter(|_| !self.region_peers.is_placed_elsewhere(shard));
                let mark = shard_handle
                    .as_ref()
                    .map(|shard_handle| current_source_position(shard_handle, &self.shard_host));
                if let Some(shard_handle) = &shard_handle {
                    self.watch_shard(shard_handle.clone());
                    self.peer_applied_frames.insert(shard, (Seq(fetch.applied_seq), Hlc(fetch.applied_hlc)));
                }
                let to_fetch_input = move |mark| FeedInput::Fetch {
                    shard,
                    from_seq,
                    through_seq: None,
                    prev_chain_hash: ChainHash(chain_hash_bytes),
                    source_position: mark,
                };
                match (shard_handle, mark) {
                    (Some(shard_handle), Some(mark))
                        if mark.is_origin_leader && from_seq.prev() > mark.last_readable_seq =>
                    {
                        self.confirm_leadership(shard_handle, mark, from_seq.prev(), to_fetch_input);
                    }
                    _ => self.step(to_fetch_input(mark)),
                }
            }
            In::Stop(stop) => {
                let shard = parse_shard(stop.shard.as_ref())?;
                self.unwatch_shard(shard);
                self.step(FeedInput::CancelFetch(shard));
            }
            In::Credit(credit) => self.step(FeedInput::CreditGranted(credit.bytes)),
            In::Withdraw(credit) => self.step(FeedInput::WithdrawCredit(credit.bytes)),
            In::Durable(mark) => {
                let shard = parse_shard(mark.shard.as_ref())?;
                let totals = ShardTotals { event_count: mark.events, payload_bytes: mark.bytes };
                let incarnation_and_epoch = (mark.hosting_incarnation, LeaderEpoch(mark.leader_epoch));
                if self.shard_host.get(shard).is_none() {
                    // Ignore reports for unknown shards, so that a peer cannot make this node store an unbounded
                    // number of them.
                    return Ok(());
                }
                let mark = DurableMark { seq: Seq(mark.seq), totals, incarnation_and_epoch };
                self.feed.hold_report(shard, mark);
                self.record_verified_report(shard);
            }
            In::Options(options) => {
                self.is_compression_requested = options.compression;
                self.peer_schema_revision = self.peer_schema_revision.max(options.schema_revision);
                self.send_new_schemas();
                self.feed.set_max_message_bytes(options.max_message_bytes);
                let high = options.high_priority_shards.into_iter().map(|number| (number, Priority::High));
                let low = options.low_priority_shards.into_iter().map(|number| (number, Priority::Low));
                let parse = |(number, priority): (u32, Priority)| {
                    Some((ShardNo(u16::try_from(number).ok()?), priority))
                };
                self.feed.set_priorities(high.chain(low).filter_map(parse).collect());
            }
            In::Ping(ping) => self.respond(Out::Pong(ping)),
        }
        Ok(())
    }

    fn record_verified_report(&mut self, shard: ShardId) {
        if let Some(mark) = self.feed.take_verified_report(shard)
            && self.durable_marks.record_report(shard, &self.peer_region, mark)
        {
            self.region_peers.share_durable_mark(shard, &self.peer_region, mark);
        }
    }

    /// Serves a fetch of a fixed seq range, as used for repairs. Applied frames stay valid even if the replica moves to
    /// another node. The shard is therefore not watched, and [`FeedSession::reject_moved_shard_fetches`] ignores it.
    fn fetch_range(
        &mut self,
        shard: ShardId,
        seq_range: RangeInclusive<Seq>,
        prev_chain_hash: ChainHash,
        handle: Option<ShardHandle>,
    ) {
        self.unwatch_shard(shard);
        self.budget = self.range_budget.clone();
        let source_mark = handle.map(|handle| current_source_position(&handle, &self.shard_host));
        let source_mark =
            source_mark.map(|source_mark| SourcePosition { is_origin_leader: false, ..source_mark });
        let (from_seq, through_seq) = (*seq_range.start(), Some(*seq_range.end()));
        self.step(FeedInput::Fetch {
            shard,
            from_seq,
            through_seq,
            prev_chain_hash,
            source_position: source_mark,
        });
    }

    /// Confirms with a majority that this node still leads the shard, when a mirror appears to be ahead of this node.
    ///
    /// A mirror that is ahead of the true leader is a serious fault. If the confirmation fails, this node may have been
    /// deposed, so the mirror is told only that this node is behind.
    fn confirm_leadership(
        &self,
        handle: ShardHandle,
        mark: SourcePosition,
        mirror_end_seq: Seq,
        fetch: impl FnOnce(Option<SourcePosition>) -> FeedInput + Send + 'static,
    ) {
        let (inputs, read_guard) = (self.inbox_sender.clone(), self.in_flight_read_counter.clone());
        tokio::spawn(async move {
            let confirmation =
                tokio::time::timeout(LEADERSHIP_CONFIRM_TIMEOUT, handle.read_committed_seq()).await;
            let is_origin_leader =
                matches!(confirmation, Ok(Ok(committed_seq)) if committed_seq < mirror_end_seq);
            let _ = inputs.send((fetch(Some(SourcePosition { is_origin_leader, ..mark })), None)).await;
            drop(read_guard);
        });
    }

    /// Forwards each change of a shard's position to the feed, coalescing changes while the inbox is full.
    fn watch_shard(&mut self, handle: ShardHandle) {
        let shard = handle.id;
        let (inputs, host) = (self.inbox_sender.clone(), self.shard_host.clone());
        let mut progress_rx = handle.watch_progress();
        let watcher = tokio::spawn(async move {
            let mut last_sent_mark = None;
            while progress_rx.changed().await.is_ok() {
                let mark =
                    source_position_from_progress(&progress_rx.borrow_and_update().clone(), shard, &host);
                if last_sent_mark == Some(mark) {
                    continue;
                }
                last_sent_mark = Some(mark);
                if inputs.send((FeedInput::PositionAdvanced(shard, mark), None)).await.is_err() {
                    return;
                }
            }
        });
        if let Some(previous_watcher) = self.shard_watch_tasks.insert(shard, watcher.abort_handle()) {
            previous_watcher.abort();
        }
    }

    fn unwatch_shard(&mut self, shard: ShardId) {
        if let Some(watcher) = self.shard_watch_tasks.remove(&shard) {
            watcher.abort();
        }
    }

    /// Rejects the fetches of shards whose replica has left this node, so that the link moves to a node that has one.
    fn reject_moved_shard_fetches(&mut self) {
        let watched_shards =
            self.feed.fetched_shards().filter(|shard| self.shard_watch_tasks.contains_key(shard));
        let moved_shards = watched_shards.filter(|shard| self.region_peers.is_placed_elsewhere(*shard));
        for shard in moved_shards.collect::<Vec<_>>() {
            self.unwatch_shard(shard);
            self.step(FeedInput::ReplicaRemoved(shard));
        }
    }

    fn step(&mut self, input: FeedInput) {
        let mut effects = Vec::new();
        self.feed.step(input, &|shard| self.region_peers.may_send(&self.peer_region, shard), &mut effects);
        for effect in effects {
            // The feed sends a position as soon as it has verified a fetch.
            if let FeedEffect::SendPosition(shard, _) = &effect {
                self.record_verified_report(*shard);
            }
            self.execute(effect);
        }
    }

    fn execute(&mut self, effect: FeedEffect) {
        match effect {
            FeedEffect::LookUpChainHash { shard, fetch_id, seq } => {
                let mirror_chain_hash = self.feed.prev_chain_hash(shard);
                let applied = self.peer_applied_frames.get(&shard).copied();
                self.spawn_read(0, false, move |reader| {
                    let chain_hash = expected_chain_hash(reader, shard, seq, mirror_chain_hash, applied);
                    let chain_hash = chain_hash.map_err(|error| error.to_string());
                    (FeedInput::ChainHashLookedUp { shard, fetch_id, chain_hash }, 0)
                });
            }
            FeedEffect::ReadFrames { shard, fetch_id, from_seq, max_bytes } => {
                self.read_frames(shard, fetch_id, from_seq, usize::try_from(max_bytes).unwrap_or(usize::MAX));
            }
            FeedEffect::PushFrames { shard, frames } => {
                self.send_new_schemas();
                let first_seq = frames.first().map_or(0, |frame| frame.header.seq.0);
                let (shard, count) = (Some(shard.into()), frames.len() as u32);
                let message = v1::Frames { shard, first_seq, count, ..v1::Frames::default() };
                let frame_bytes = frames.iter().map(Frame::encoded_len).sum();
                self.remaining_write_bytes = self.remaining_write_bytes.saturating_sub(frame_bytes);
                self.pending_responses.push((Out::Frames(message), frames));
            }
            FeedEffect::ReturnCredit(bytes) => self.respond(Out::Withdrawn(v1::LinkCredit { bytes })),
            FeedEffect::SendPosition(shard, mark) => self.respond(Out::Mark(v1::ShardMark {
                shard: Some(shard.into()),
                committed_seq: mark.last_readable_seq.0,
                events: mark.totals.event_count,
                bytes: mark.totals.payload_bytes,
                hlc: mark.last_frame_hlc.0,
                is_all: Some(self.region_peers.is_up_to_date(shard)),
            })),
            FeedEffect::RejectFetch { shard, reason, source_last_seq, message } => {
                let is_unknown_shard = reason == FetchRejectReason::UnknownShard;
                let holders =
                    if is_unknown_shard { self.region_peers.replica_nodes(shard) } else { Vec::new() };
                let reason = match reason {
                    FetchRejectReason::ChainHashMismatch => v1::shard_refused::Reason::ChainDiffers,
                    FetchRejectReason::OriginLogShorter => v1::shard_refused::Reason::OriginShorter,
                    FetchRejectReason::SourceBehindMirror => v1::shard_refused::Reason::Behind,
                    FetchRejectReason::UnknownShard => v1::shard_refused::Reason::UnknownShard,
                    FetchRejectReason::SourceDamaged => v1::shard_refused::Reason::Damaged,
                };
                self.respond(Out::Refused(v1::ShardRefused {
                    shard: Some(shard.into()),
                    reason: reason.into(),
                    last_seq: source_last_seq.0,
                    message,
                    holders: holders.into_iter().map(|node| node.0).collect(),
                }));
            }
        }
    }

    fn read_frames(&mut self, shard: ShardId, fetch_id: u64, from_seq: Seq, max_bytes: usize) {
        // Compression holds its input and its output.
        let copies = 1 + usize::from(self.is_compression_requested);
        let memory_of = move |frames: &[Frame]| copies * frames.iter().map(Frame::encoded_len).sum::<usize>();
        if let Some(frames) = self.reader.cached_applied_frames(shard, from_seq, max_bytes)
            && let Some(reservation) = self.budget.try_reserve(memory_of(&frames))
        {
            let input = FeedInput::ReadCompleted { shard, fetch_id, frames: Ok(frames) };
            self.cached_read_results.push_back((input, Some(reservation)));
            return;
        }
        let is_background =
            self.feed.priority_of(shard) != Priority::High && self.region_peers.is_joining(&self.peer_region);
        self.spawn_read(copies * MAX_READ_BYTES, is_background, move |reader| {
            let frames =
                reader.read_applied_frames(shard, from_seq, max_bytes).map_err(|error| error.to_string());
            // Even a few frames keep the whole buffer of their disk read in memory.
            let bytes = memory_of(frames.as_deref().unwrap_or_default())
                .max(VolumeReader::MAX_FILE_SPAN_BYTES as usize);
            (FeedInput::ReadCompleted { shard, fetch_id, frames }, bytes)
        });
    }

    /// Reserves `max_memory_bytes`, runs a disk read on the blocking pool, and sends the result to the inbox. `read` also
    /// returns the memory that its result needs. If `is_background` is set, a read of a backlog yields to publishes.
    fn spawn_read(
        &self,
        max_memory_bytes: usize,
        is_background: bool,
        read: impl FnOnce(&LogReader) -> (FeedInput, usize) + Send + 'static,
    ) {
        let (inputs, reader, read_guard) =
            (self.inbox_sender.clone(), self.reader.clone(), self.in_flight_read_counter.clone());
        let budget = self.budget.clone();
        tokio::spawn(async move {
            let mut reservation = tokio::select! {
                biased;
                () = inputs.closed() => return,
                reservation = budget.reserve(max_memory_bytes) => reservation,
            };
            let prefetch_reader = reader.clone();
            let started_at = std::time::Instant::now();
            let Ok((input, bytes)) = tokio::task::spawn_blocking(move || read(&reader)).await else { return };
            reservation.shrink_to(bytes);
            let has_paused = match &input {
                FeedInput::ReadCompleted { frames: Ok(frames), .. } if is_background => {
                    prefetch_reader
                        .yield_after_read(frames.iter().map(Frame::encoded_len).sum(), started_at)
                        .await
                }
                _ => false,
            };
            if inputs.send((input, Some(reservation))).await.is_ok() && !has_paused {
                // Prefetch the following frames while these are being sent.
                let _ = tokio::task::spawn_blocking(move || prefetch_reader.read_ahead()).await;
            }
            drop(read_guard);
        });
    }

    fn reads_in_flight(&self) -> usize {
        Arc::strong_count(&self.in_flight_read_counter) - 1
    }
}

async fn encode_link_responses(
    responses: Vec<(Out, Vec<Frame>)>,
    mut compressor: Option<&mut Compressor>,
) -> std::io::Result<Vec<Bytes>> {
    let mut encoder = MessageEncoder::default();
    let wrap = |response| v1::LinkResponse { response: Some(response) };
    for (response, frames) in responses {
        match (response, compressor.as_deref_mut()) {
            (Out::Frames(mut message), Some(compressor)) => {
                message.frames = join_frames(&frames);
                drop(frames);
                let mut message = compress_frames(compressor, message).await?;
                let compressed = std::mem::take(&mut message.frames);
                encoder.push_bytes(&wrap(Out::Frames(message)), ProtobufFieldPath::LINK_FRAMES, &compressed);
            }
            (response, _) => encoder.push_frames(&wrap(response), ProtobufFieldPath::LINK_FRAMES, &frames),
        }
    }
    Ok(encoder.finish())
}

async fn compress_frames(
    compressor: &mut Compressor,
    mut message: v1::Frames,
) -> std::io::Result<v1::Frames> {
    if message.frames.len() <= MAX_INLINE_COMPRESSION_BYTES {
        compressor.compress(&mut message)?;
        return Ok(message);
    }
    let mut owned_compressor = std::mem::take(compressor);
    let job = tokio::task::spawn_blocking(move || {
        owned_compressor.compress(&mut message).map(|()| (owned_compressor, message))
    });
    let (returned_compressor, message) = job.await.map_err(std::io::Error::other)??;
    *compressor = returned_compressor;
    Ok(message)
}

fn parse_shard(shard: Option<&v1::ShardRef>) -> Result<ShardId, ApiError> {
    let shard = shard.ok_or_else(|| {
        ApiError::new(Reason::InvalidArgument, "invalid replication request: it does not specify a shard")
    })?;
    Ok(ShardId::try_from(shard)?)
}

fn current_source_position(handle: &ShardHandle, host: &ShardHost) -> SourcePosition {
    source_position_from_progress(&handle.progress(), handle.id, host)
}

fn source_position_from_progress(
    progress: &ReplicaProgress,
    shard: ShardId,
    host: &ShardHost,
) -> SourcePosition {
    SourcePosition {
        last_readable_seq: progress.applied_seq,
        totals: progress.totals,
        last_frame_hlc: progress.applied_hlc,
        is_origin_leader: shard.origin == host.local_origin() && progress.accepts_writes,
        // `is_up_to_date` is filled in when the position is sent. It cannot be derived from `progress`, because a node
        // that gets cut off from its peers produces no progress update.
        is_up_to_date: false,
    }
}
