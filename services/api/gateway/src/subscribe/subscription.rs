//! Runs a subscription, which reads all lanes of a stream within the reader's credit. Shards without a local replica
//! are read from other nodes under the same budget, so a slow reader blocks nothing on those nodes.

mod deliver;
mod learn;
mod merge;
mod quota;
pub mod stalls;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use meridian_metadata::catalog::StreamRow;
use meridian_types::{Cursor, Lane, NodeId, Offset, Partition, ShardId, StreamId, Timestamp};
use meridian_wire::{ApiError, Reason, v1};
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use v1::subscribe_request::Request as In;
use v1::subscribe_response::Response as Out;
use v1::subscribe_start::From;

use self::learn::KnownKeys;
use self::merge::Merge;
use crate::admission::admit::recreated;
use crate::gateway::Gateway;
use crate::gateway::audience::Audience;
use crate::gateway::quota_table::account::Turn;
use crate::gateway::quota_table::limit::Limit;
use crate::gateway::subscriber_places::SubscriberPlace;
use crate::quotas::counting::count_read;
use crate::quotas::holding::GRACE;
use crate::subscribe::awaited_repairs::AwaitedRepairs;
use crate::subscribe::credits::{Credits, unreadable};
use crate::subscribe::delivered::Delivered;
use crate::subscribe::delivery_format::DeliveryFormat;
use crate::subscribe::newest_by_key::NewestByKey;
use crate::subscribe::packing::{Answers, Packing};
use crate::subscribe::read_plan::{Moved, ReadPlan};
use crate::subscribe::rest::rest;
use crate::subscribe::uneven_drops::unevenly_dropped;
use meridian_reads::elsewhere::Lacking;
use meridian_reads::extents::Extent;
use meridian_reads::gap_search::LocalGap;
use meridian_reads::lane_reader::HoldingsCache;
use meridian_reads::lane_watch::{Grown, GrowthWatch};
use meridian_reads::peers::{LaneUpdates, Upstream};
use meridian_reads::read_source::ReadSource;
use meridian_transport::byte_budget::BytePermit;
use meridian_transport::exchange::Reset;
use meridian_transport::request_messages::RequestStream;
use meridian_transport::response_stream::{ResponseStream, StreamEnd, response_stream};

/// How often the catalog is checked for new partitions and deletion.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How often to retry finding a source for shards that have none.
const SEEK_EVERY: Duration = Duration::from_millis(100);
/// Minimum time between two caught-up marks.
const MARK_EVERY: Duration = Duration::from_millis(100);
/// A cursor up to this size needs no permit, because the fixed allowance per subscription covers it.
const FREE_CURSOR: usize = 64 * 1024;
/// Bytes of memory per byte of cursor, covering its received, decoded and re-encoded forms.
const CURSOR_MEMORY: u64 = 6;

/// The reason that a subscription ends.
enum End {
    Gone,
    /// The reader stopped consuming responses.
    Slow,
    Error(ApiError),
}

impl std::convert::From<ApiError> for End {
    fn from(error: ApiError) -> Self {
        Self::Error(error)
    }
}

fn stopping() -> End {
    ApiError::new(Reason::NotReady, "this node is stopping; resume from your cursor on another node").into()
}

fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

/// The response stream of a subscription and its final status.
pub(crate) type Opened = (ReceiverStream<Answers>, StreamEnd);

/// The ordering guarantee of a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// Each key's events from one region stay in order, even across lanes.
    ByKey,
    /// Like `ByKey`, but only for events from other regions, and without waiting for open transactions. For readers
    /// that merge this region's stored events themselves.
    MirroredByKey,
    /// Events are ordered only within each lane.
    ByLane,
}

/// Opens a subscription whose first request specifies where to start.
pub(crate) async fn open(
    gateway: Gateway,
    mut requests: RequestStream<v1::SubscribeRequest>,
    reset: Option<Reset>,
) -> Result<Opened, ApiError> {
    gateway.check_readable()?;
    let first = match requests.message().await {
        // Hold the message's permit until it has been decoded.
        Ok(message) => message.and_then(|(message, taken)| Some((message.request?, taken))),
        Err(status) => return Err(unreadable(&status)),
    };
    let (first, _room) = first.unzip();
    let Some(In::Start(start)) = first else {
        return Err(ApiError::new(
            Reason::InvalidArgument,
            "the first message of a subscription must be `start`",
        ));
    };
    begin(gateway, start, Order::ByKey, Credits::Given(Box::new(requests)), reset).await
}

/// Opens a subscription for a reader that sends no further requests, and therefore no credit.
pub async fn open_at_once(
    gateway: Gateway,
    start: v1::SubscribeStart,
    order: Order,
    reset: Option<Reset>,
) -> Result<Opened, ApiError> {
    gateway.check_readable()?;
    let bytes = match start.credit_bytes {
        0 => gateway.config().subscriber_buffer_bytes as u64,
        bytes => bytes,
    };
    let start = v1::SubscribeStart { credit_bytes: bytes, ..start };
    begin(gateway, start, order, Credits::AsTaken(signed(bytes)), reset).await
}

async fn begin(
    gateway: Gateway,
    start: v1::SubscribeStart,
    order: Order,
    credits: Credits,
    reset: Option<Reset>,
) -> Result<Opened, ApiError> {
    let format = DeliveryFormat::of(&start)?;
    let newest = NewestByKey::of(&start, &gateway.budgets().keys)?;
    let stream = match start.deleted {
        true => gateway.deleted_stream_named(start.stream.as_ref(), StreamId(start.stream_id))?,
        false => gateway.stream_meant(start.stream.as_ref(), start.stream_id).await?.1,
    };
    gateway.check_quotas(&gateway.payer(stream.tenant), &[Limit::Requests], GRACE)?;
    let place = gateway.subscribers().take()?;
    let mut subscription = Subscription {
        plan: ReadPlan::new(Cursor::start(stream.id)),
        stream: stream.id,
        is_meant: start.stream_id > 0,
        is_deleted: start.deleted,
        assigned_stream_partitions: start.assigned_stream_partitions,
        row: stream.clone(),
        format,
        merge: (order != Order::ByLane && newest.is_none()).then(|| Merge::new(order)),
        keys: newest.map(KnownKeys::new),
        credit: signed(start.credit_bytes),
        growth: GrowthWatch::new(stream.id, gateway.host()),
        upstreams: BTreeMap::new(),
        woken: Arc::default(),
        repairs: AwaitedRepairs::default(),
        gaps: BTreeMap::new(),
        holdings: Arc::default(),
        stalled: Vec::new(),
        marked: false,
        marked_at: None,
        audience: gateway.audiences().join(stream.id),
        packing: Packing::default(),
        delivered: Vec::new(),
        came: gateway.clock().now(),
        placed_at: Instant::now(),
        said_at: Instant::now(),
        cursor_room: BytePermit::default(),
        turn: None,
        _place: place,
        gateway,
    };
    subscription.plan.read_only(start.only_partitions.iter().copied().map(Partition));
    subscription.begin(&stream, start.from).await?;
    subscription.follow_lanes(&stream);
    count_read(&subscription.gateway, (stream.tenant, stream.id), 0, 1);
    // One message waits for the connection while the next is read. A longer queue would only take memory.
    let patience = subscription.gateway.config().slow_reader;
    let (out, queued, end) = response_stream::<Answers>(1, reset, patience);
    tokio::spawn(subscription.run(credits, out, stream.settings.partitions));
    Ok((queued, end))
}

struct Subscription {
    gateway: Gateway,
    stream: StreamId,
    /// Whether the request specified the stream's ID.
    is_meant: bool,
    /// Whether the request is for a deleted stream.
    is_deleted: bool,
    /// The stream's partition count when a group assigned the partitions being read. 0 if there is no group.
    assigned_stream_partitions: u32,
    /// The stream's catalog row when the subscription started.
    row: Arc<StreamRow>,
    plan: ReadPlan,
    format: DeliveryFormat,
    /// Keeps each key's order across lanes. `None` if the reader or `keys` does that.
    merge: Option<Merge>,
    /// Set if the reader wants only the latest event of each key.
    keys: Option<KnownKeys>,
    /// Remaining credit in bytes. An oversized batch makes it negative until the reader repays it. Otherwise each such
    /// batch would widen the window permanently.
    credit: i64,
    /// Watches the local replicas for new events.
    growth: GrowthWatch,
    /// Watches of the other nodes that are read from.
    upstreams: BTreeMap<NodeId, Upstream>,
    /// Notified when a peer watch has updates or an origin has reported its end offsets.
    woken: Arc<Notify>,
    repairs: AwaitedRepairs,
    /// Lanes that are temporarily read from another region.
    gaps: BTreeMap<Lane, LocalGap>,
    holdings: Arc<HoldingsCache>,
    /// The stalled transactions reported in the last mark.
    stalled: Vec<v1::StalledTransaction>,
    /// Whether a caught-up mark was sent and no events have followed it.
    marked: bool,
    marked_at: Option<Instant>,
    /// State shared by all readers of this stream on this node.
    audience: Arc<Audience>,
    /// Responses waiting to be sent.
    packing: Packing,
    /// Batches whose last response is in `packer`. Their latency is recorded once it is sent.
    delivered: Vec<Delivered>,
    came: Timestamp,
    /// When a cursor was last sent in a mark.
    placed_at: Instant,
    said_at: Instant,
    /// The permit for a large cursor.
    cursor_room: BytePermit,
    /// The subscription's position in the wait queue while it is over a quota.
    turn: Option<Turn>,
    _place: SubscriberPlace,
}

impl Subscription {
    /// Adds new partitions, and origins of regions that were restored.
    fn follow_lanes(&mut self, row: &StreamRow) {
        let state = self.gateway.catalog().state();
        let mut origins = Vec::new();
        for region in state.regions() {
            for origin in region.origins() {
                self.plan.follow(origin, region.shards, row.settings.partitions);
                origins.push(origin);
            }
        }
        self.follow_merge(row, &origins);
        self.look();
    }

    /// Chooses each shard's source.
    fn look(&mut self) {
        for shard in self.plan.shards() {
            let holders = self.gateway.region().holders(shard);
            if let Some(moved) = self.plan.look(shard, &holders) {
                self.read_from(shard, moved);
            }
        }
        let nodes = self.plan.nodes();
        self.upstreams.retain(|node, _| nodes.contains(node));
    }

    /// Moves a shard's watch to its new source.
    fn read_from(&mut self, shard: ShardId, moved: Moved) {
        match moved.from {
            ReadSource::Here => self.growth.leave(shard),
            ReadSource::At(node) => {
                if let Some(upstream) = self.upstreams.get(&node) {
                    upstream.leave(shard);
                }
            }
            ReadSource::Nowhere => {}
        }
        match moved.to {
            ReadSource::Here => {
                if let Some(handle) = self.gateway.host().get(shard) {
                    self.growth.watch(&handle);
                    self.plan.served(shard, ReadSource::Here);
                }
            }
            ReadSource::At(node) => {
                let (gateway, stream, woken) = (&self.gateway, self.stream, &self.woken);
                let upstream = self
                    .upstreams
                    .entry(node)
                    .or_insert_with(|| gateway.reads().peers().watch(node, stream, woken.clone()));
                upstream.add(shard);
            }
            ReadSource::Nowhere => {
                tracing::debug!(%shard, "a subscription is waiting: no reachable node serves the shard");
            }
        }
    }

    /// Queues the lanes that have new events in local replicas.
    fn heard(&mut self, grown: Grown) {
        match grown {
            Grown::Lanes(lanes) => {
                for lane in lanes {
                    self.plan.grown(lane, ReadSource::Here);
                }
            }
            Grown::AnyOf(shard) => self.plan.served(shard, ReadSource::Here),
        }
    }

    /// Applies all pending append notifications from local replicas.
    fn hear_all(&mut self) {
        while let Some(Some(grown)) = self.growth.next().now_or_never() {
            self.heard(grown);
        }
    }

    /// Returns whether the reader has caught up but has not been notified. A node that is cut off from its region never
    /// reports this, because its data may be stale.
    fn has_caught_up(&self) -> bool {
        self.plan.has_caught_up() && !self.marked && self.gateway.is_ready()
    }

    /// Returns the earliest time for the next caught-up mark. Marks list every lane and are too large to send with each
    /// batch.
    fn mark_at(&self) -> Instant {
        self.marked_at.map_or_else(Instant::now, |at| at + MARK_EVERY)
    }

    /// Applies the pending updates of all peer watches.
    fn hear_upstreams(&mut self) {
        let told: Vec<(NodeId, LaneUpdates)> =
            self.upstreams.iter().map(|(node, upstream)| (*node, upstream.told())).collect();
        let mut must_look = false;
        for (node, told) in told {
            for shard in told.here {
                self.plan.served(shard, ReadSource::At(node));
            }
            for lane in told.grown {
                self.plan.grown(lane, ReadSource::At(node));
            }
            must_look |= told.is_lost || !told.not_here.is_empty();
            for shard in told.not_here {
                self.plan.left(shard, node);
            }
            if told.is_lost {
                self.lose(node);
            }
        }
        if must_look {
            self.look();
        }
    }

    fn lose(&mut self, node: NodeId) {
        self.upstreams.remove(&node);
        self.plan.lost(node);
    }

    /// Sets the cursor to the requested start.
    async fn begin(&mut self, row: &StreamRow, from: Option<From>) -> Result<(), ApiError> {
        match from {
            None | Some(From::Earliest(_)) if self.is_deleted => {
                self.plan.start_at(self.gateway.before_strays(self.stream).await?);
            }
            None | Some(From::Earliest(_)) => self.begin_at_the_first(row).await,
            Some(From::Cursor(bytes)) => {
                self.cursor_room = self.room_for_cursor(bytes.len()).await?;
                let cursor = Cursor::from_bytes(&bytes)
                    .map_err(|error| ApiError::new(Reason::BadCursor, error.to_string()))?;
                if cursor.stream != self.stream {
                    return Err(self.foreign_cursor(row, cursor.stream));
                }
                self.plan.start_at(cursor);
            }
            Some(From::Latest(_)) => self.begin_at(row, None).await?,
            Some(From::TimeMs(time)) => self.begin_at(row, Some(Timestamp(time))).await?,
        }
        Ok(())
    }

    /// Builds the error for a cursor that belongs to another stream.
    fn foreign_cursor(&self, row: &StreamRow, of: StreamId) -> ApiError {
        let state = self.gateway.catalog().state();
        let why = if state.deleted_namesakes(row).any(|before| before == of) {
            ". The stream was deleted and created again; read the new stream from the start"
        } else {
            ""
        };
        let message = format!("the cursor belongs to stream {of}, not to stream {}{why}", row.id);
        ApiError::new(Reason::BadCursor, message)
    }

    /// Builds the error for a stream that was deleted while being read.
    fn deleted(&self) -> ApiError {
        let state = self.gateway.catalog().state();
        match state.stream_named(self.row.tenant, &self.row.name) {
            Some(row) if self.is_meant => recreated(row, self.stream),
            Some(row) => ApiError::new(Reason::StreamNotFound, "the stream was deleted and created again")
                .with("stream_id", row.id),
            None => ApiError::new(Reason::StreamNotFound, "the stream was deleted"),
        }
    }

    async fn room_for_cursor(&self, bytes: usize) -> Result<BytePermit, ApiError> {
        if bytes <= FREE_CURSOR {
            return Ok(BytePermit::default());
        }
        self.gateway.budgets().cursors.acquire_soon(bytes as u64 * CURSOR_MEMORY, "large cursors").await
    }

    /// Sets the cursor to the first retained offset of each lane. For lanes that cannot be queried now, the reader gets
    /// a gap when they are read.
    async fn begin_at_the_first(&mut self, row: &StreamRow) {
        if self.gateway.check_ready().is_err() {
            return;
        }
        let shards = self.gateway.reads().shards_of_stream(row);
        let mut extents = self.gateway.reads().extents(self.stream, shards, None).await.unwrap_or_default();
        if self.keys.is_some() {
            // Unevenly dropped lanes are read from offset 0, so the reader gets a gap. If the check fails, all lanes
            // are.
            let uneven = Box::pin(unevenly_dropped(&self.gateway, row, &extents)).await;
            extents.retain(|extent| uneven.as_ref().is_ok_and(|lanes| !lanes.contains(&extent.lane)));
        }
        let lacking = self.lacking(None).await;
        let mut cursor = Cursor::start(self.stream);
        for Extent { lane, start, .. } in extents.into_iter().filter(|extent| extent.start > Offset::ZERO) {
            cursor.set(lane.origin, lane.partition, lacking.begin(lane, start));
        }
        self.plan.start_at(cursor);
    }

    /// Sets the cursor to `time`, or to the end if `time` is `None`.
    async fn begin_at(&mut self, row: &StreamRow, time: Option<Timestamp>) -> Result<(), ApiError> {
        // A node that is cut off from its region may not know either position.
        self.gateway.check_ready()?;
        let shards = self.gateway.reads().shards_of_stream(row);
        let mut cursor = Cursor::start(self.stream);
        let extents = self.gateway.reads().extents(self.stream, shards, time).await?;
        let lacking = if time.is_some() { self.lacking(time).await } else { Lacking::default() };
        for Extent { lane, start, at, .. } in extents {
            // If the offset is past the lane's start, this region has older events and need not look elsewhere.
            let first = if at == start { lacking.begin(lane, start) } else { at };
            cursor.set(lane.origin, lane.partition, first);
        }
        self.plan.start_at(cursor);
        self.plan.begin_anywhere();
        Ok(())
    }

    /// Finds events that only other regions have. A latest-by-key reader uses local events only.
    async fn lacking(&self, time: Option<Timestamp>) -> Lacking {
        match &self.keys {
            Some(_) => Lacking::default(),
            None => self.gateway.reads().lacking_since(self.stream, time).await,
        }
    }

    async fn run(mut self, mut credits: Credits, out: ResponseStream<Answers>, partitions: u32) {
        let end = self.serve(&mut credits, &out, partitions).await;
        let gateway = self.gateway.clone();
        if let Some(keys) = self.keys.take() {
            // Freeing millions of keys is slow.
            drop(tokio::task::spawn_blocking(move || drop(keys)));
        }
        // Release the subscriber slot first, so that a reader can reconnect immediately.
        drop(self);
        match end {
            End::Gone => {}
            End::Slow => out.cut_off(gateway.config().slow_reader, gateway.metrics()),
            End::Error(error) => {
                gateway.refused(&error);
                out.end(error);
            }
        }
    }

    async fn serve(&mut self, credits: &mut Credits, out: &ResponseStream<Answers>, partitions: u32) -> End {
        let started = v1::SubscribeStarted {
            stream_id: self.stream.0,
            partitions,
            cursor: self.plan.cursor().to_bytes().into(),
            latest_by_key: self.keys.is_some(),
        };
        if let Err(end) = self.send(out, Out::Started(started)).await {
            return end;
        }
        let gateway = self.gateway.clone();
        let draining = gateway.until_draining();
        let refused = gateway.until_moved();
        tokio::pin!(draining, refused);
        let mut look = tokio::time::interval(LOOK_EVERY);
        look.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut seeks = tokio::time::interval(SEEK_EVERY);
        seeks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut placed = self.gateway.region().changed();
        // A client that has closed its side still reads until its credit is used up.
        let mut heard_all = false;
        let mut rests_until: Option<Instant> = None;
        loop {
            if self.keys.as_ref().is_some_and(KnownKeys::must_learn) {
                tokio::select! {
                    biased;
                    () = &mut draining => return stopping(),
                    error = &mut refused => return error.into(),
                    learned = self.learn(out) => if let Err(end) = learned {
                        return end;
                    },
                }
            }
            let rests = rests_until.is_some();
            let wants_to_read = !rests && self.credit > 0 && self.plan.has_due();
            let held_until = if wants_to_read { self.held_until() } else { None };
            let can_read = wants_to_read && held_until.is_none();
            if heard_all && self.credit <= 0 {
                return End::Gone;
            }
            let (has_caught_up, mark_at) = (!rests && self.has_caught_up(), self.mark_at());
            let (woken, seeks_source) = (self.woken.clone(), self.plan.seeks());
            let mend_at = self.repairs.next_at();
            tokio::select! {
                biased;
                () = &mut draining => return stopping(),
                error = &mut refused => return error.into(),
                credit = credits.next(), if !heard_all => match credit {
                    Ok(Some(bytes)) => self.credit = self.credit.saturating_add(signed(bytes)),
                    Ok(None) => heard_all = true,
                    Err(error) => return error.into(),
                },
                _ = look.tick() => {
                    match self.gateway.row_to_read(self.stream, self.is_deleted) {
                        Some(row) => self.follow_lanes(&row),
                        None => return self.deleted().into(),
                    }
                    if let Err(error) = self.payer().seat(gateway.caller().connection()) {
                        return error.into();
                    }
                    self.resume_skipped();
                    if self.stalled != self.stalled_now() {
                        let mark = self.mark();
                        if let Err(end) = self.send(out, mark).await {
                            return end;
                        }
                    }
                }
                Ok(()) = placed.changed() => self.look(),
                _ = seeks.tick(), if seeks_source => self.look(),
                () = woken.notified() => {
                    self.hear_upstreams();
                    self.hear_origins();
                }
                () = out.answers.closed() => return End::Gone,
                () = tokio::time::sleep_until(mend_at.unwrap_or_else(Instant::now)), if mend_at.is_some() => {
                    for lane in self.repairs.due(Instant::now()) {
                        self.plan.again(lane);
                    }
                }
                () = tokio::time::sleep_until(rests_until.unwrap_or_else(Instant::now)), if rests => {
                    rests_until = None;
                    // Apply pending appends first, or the reader could wrongly be reported as caught up.
                    self.hear_all();
                }
                () = tokio::time::sleep_until(held_until.unwrap_or_else(Instant::now)), if held_until.is_some() => {}
                // Takes priority over append notifications, which never stop on a busy stream.
                () = std::future::ready(()), if can_read => {
                    self.turn = None;
                    let rest = rest(self.audience.readers());
                    let sending = self.send_due(out);
                    let sent = match rest {
                        Some(_) => Box::pin(gateway.delivery_turns().take(sending)).await,
                        None => sending.await,
                    };
                    if let Err(end) = sent {
                        return end;
                    }
                    // Send a due mark before lingering, because a busy stream always has more events afterwards.
                    let is_marked_now = self.has_caught_up() && self.mark_at() <= Instant::now();
                    if !is_marked_now && !self.plan.has_due() {
                        rests_until = rest.map(|rest| Instant::now() + rest);
                    }
                    if let Credits::AsTaken(bytes) = credits {
                        if let Err(end) = self.until_taken(out).await {
                            return end;
                        }
                        self.credit = *bytes;
                    }
                }
                () = tokio::time::sleep_until(mark_at), if has_caught_up => {
                    (self.marked, self.marked_at) = (true, Some(Instant::now()));
                    let mark = self.mark();
                    if let Err(end) = self.send(out, mark).await {
                        return end;
                    }
                }
                () = tokio::time::sleep_until(self.quiet_until()) => {
                    let mark = self.mark();
                    self.give_sign_of_life(out, mark);
                }
                Some(grown) = self.growth.next(), if !rests => self.heard(grown),
            }
        }
    }
}
