//! A subscription: reads all lanes of a stream within the reader's credit. Shards without a replica here are read
//! from other nodes, within the same budget, so that a slow reader blocks nobody there.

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
/// How often a source is looked for, for shards without one.
const SEEK_EVERY: Duration = Duration::from_millis(100);
/// The shortest time between two marks that say that the reader has caught up.
const MARK_EVERY: Duration = Duration::from_millis(100);
/// Up to this size the bound for each subscription covers a cursor.
const FREE_CURSOR: usize = 64 * 1024;
/// Memory for each byte of a cursor: as received, decoded, and encoded in marks.
const CURSOR_MEMORY: u64 = 6;

/// Why a subscription ends.
enum End {
    /// The reader has left.
    Gone,
    /// It does not read.
    Slow,
    /// Something else.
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

/// What the reader gets: answers, then the status.
pub(crate) type Opened = (ReceiverStream<Answers>, StreamEnd);

/// The order that a subscription keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// That of each key's events from one region, also across lanes.
    ByKey,
    /// The same for other regions' events alone, without waiting for open transactions: for readers that merge what this region holds.
    MirroredByKey,
    /// Only that of each lane.
    ByLane,
}

/// Opens a subscription: its first message says where to start.
pub(crate) async fn open(
    gateway: Gateway,
    mut requests: RequestStream<v1::SubscribeRequest>,
    reset: Option<Reset>,
) -> Result<Opened, ApiError> {
    gateway.check_readable()?;
    let first = match requests.message().await {
        // Its permit is held until it was decoded.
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

/// Opens a subscription for a reader that says nothing more.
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
    /// The reader named the stream's id.
    is_meant: bool,
    /// The reader asked for a deleted stream.
    is_deleted: bool,
    /// The partition count for which a group assigned the partitions that are read; 0: no group did.
    assigned_stream_partitions: u32,
    /// The stream when reading began.
    row: Arc<StreamRow>,
    plan: ReadPlan,
    format: DeliveryFormat,
    /// Keeps each key's order across lanes; none: the reader or `keys` does that.
    merge: Option<Merge>,
    /// Where only the latest event of each key is wanted.
    keys: Option<KnownKeys>,
    /// Negative after a batch that was larger than what was left, until the reader returns it: otherwise each such
    /// batch would widen the window for good.
    credit: i64,
    /// New events in this node's replicas.
    growth: GrowthWatch,
    /// Watches of the other nodes that are read from.
    upstreams: BTreeMap<NodeId, Upstream>,
    /// Notified when an upstream has updates, or an origin has reported its ends.
    woken: Arc<Notify>,
    /// Lanes that wait for a repair.
    repairs: AwaitedRepairs,
    /// Lanes that are read in another region for now.
    gaps: BTreeMap<Lane, LocalGap>,
    holdings: Arc<HoldingsCache>,
    /// The stalled transactions that the last mark named.
    stalled: Vec<v1::StalledTransaction>,
    /// The last mark said that the reader has caught up.
    marked: bool,
    /// The time of that mark.
    marked_at: Option<Instant>,
    /// All readers of the stream here.
    audience: Arc<Audience>,
    /// What is sent next.
    packing: Packing,
    /// The batches of which all or the end is in there: how old they are is measured once it is sent.
    delivered: Vec<Delivered>,
    /// When it began.
    came: Timestamp,
    /// The time of the last cursor.
    placed_at: Instant,
    /// The time of the last response.
    said_at: Instant,
    /// The permit for a large cursor.
    cursor_room: BytePermit,
    /// What it waits for, where it is over a quota.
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

    /// This node's replicas have new events.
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

    /// Takes all that this node's replicas have told by now.
    fn hear_all(&mut self) {
        while let Some(Some(grown)) = self.growth.next().now_or_never() {
            self.heard(grown);
        }
    }

    /// Whether the reader has everything and was not told so. Without its region a node may hold old data only.
    fn has_caught_up(&self) -> bool {
        self.plan.has_caught_up() && !self.marked && self.gateway.is_ready()
    }

    /// When it may be told. Marks name every lane, and are too large for each batch.
    fn mark_at(&self) -> Instant {
        self.marked_at.map_or_else(Instant::now, |at| at + MARK_EVERY)
    }

    /// Takes the upstreams' updates.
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

    /// The error for another stream's cursor.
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

    /// The error when the stream was deleted.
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

    /// Sets the cursor to where lanes begin that have lost their beginnings. Of those that cannot be asked the reader is told when they are read.
    async fn begin_at_the_first(&mut self, row: &StreamRow) {
        if self.gateway.check_ready().is_err() {
            return;
        }
        let shards = self.gateway.reads().shards_of_stream(row);
        let mut extents = self.gateway.reads().extents(self.stream, shards, None).await.unwrap_or_default();
        if self.keys.is_some() {
            // These lanes are read from offset 0, so the reader gets a gap. So are all, if that cannot be decided.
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

    /// Sets the cursor to a time, or to the end.
    async fn begin_at(&mut self, row: &StreamRow, time: Option<Timestamp>) -> Result<(), ApiError> {
        // Without its region a node may know neither.
        self.gateway.check_ready()?;
        let shards = self.gateway.reads().shards_of_stream(row);
        let mut cursor = Cursor::start(self.stream);
        let extents = self.gateway.reads().extents(self.stream, shards, time).await?;
        let lacking = if time.is_some() { self.lacking(time).await } else { Lacking::default() };
        for Extent { lane, start, at, .. } in extents {
            // Else this region has events from before that time.
            let first = if at == start { lacking.begin(lane, start) } else { at };
            cursor.set(lane.origin, lane.partition, first);
        }
        self.plan.start_at(cursor);
        self.plan.begin_anywhere();
        Ok(())
    }

    /// Whoever wants the latest event of each key gets that of what is here.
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
            // Millions take a while.
            drop(tokio::task::spawn_blocking(move || drop(keys)));
        }
        // A reader that comes again at once finds its place free.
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
                    // Else it might be told that it has everything.
                    self.hear_all();
                }
                () = tokio::time::sleep_until(held_until.unwrap_or_else(Instant::now)), if held_until.is_some() => {}
                // Before new events, which never end while others publish.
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
                    // A mark goes before a rest: while others publish there is always more after it.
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
