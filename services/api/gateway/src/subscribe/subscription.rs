//! Runs a subscription, which reads all lanes of a stream and sends only as much as the reader's credit allows. The
//! credit also limits reads from other nodes, for shards without a local replica, so a slow reader blocks nothing on
//! those nodes.

mod deliver;
mod delivery_order;
mod filtered;
mod hole_reports;
mod key_scan;
mod merge;
mod order;
mod quota;
mod sources;
pub mod stalls;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::OptionFuture;
use meridian_metadata::catalog::StreamRow;
use meridian_sequencer::reader::ReadableRange;
use meridian_sequencer::{OrderedStream, StreamOrder};
use meridian_types::{Cursor, Lane, NodeId, Offset, Partition, StreamId, Timestamp};
use meridian_wire::{ApiError, Reason, v1};
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use v1::subscribe_request::Request as RequestKind;
use v1::subscribe_response::Response as ResponseKind;
use v1::subscribe_start::From;

pub use self::delivery_order::DeliveryOrder;
use self::filtered::FilterState;
use self::hole_reports::HoleReports;
pub use self::hole_reports::{GAP_REASON_REMOVED, may_be_compacted};
use self::key_scan::KeyIndex;
use self::merge::KeyOrderMergeState;
use self::order::OrderState;
use crate::admission::resolve::stream_recreated_error;
use crate::cursors::{check_cursor_eras, translate_start};
use crate::gateway::Gateway;
use crate::gateway::observed_clients::ClientRole;
use crate::gateway::quota_table::account::ThrottleWait;
use crate::gateway::quota_table::limit::QuotaLimitKind;
use crate::gateway::shared_readers::StreamResponseCache;
use crate::gateway::subscriber_slots::SubscriberSlot;
use crate::quorum::{IDLE_TIMEOUT_WITHOUT_QUORUM, no_quorum_error_for};
use crate::quotas::accounting::charge_for_read;
use crate::quotas::throttle::UNARY_CALL_QUOTA_GRACE_PERIOD;
use crate::subscribe::credits::{CreditSource, request_status_to_api_error};
use crate::subscribe::delivery_format::DeliveryFormat;
use crate::subscribe::delivery_tracker::DeliveryTracker;
use crate::subscribe::event_filter::{FilterRunner, compile_filter};
use crate::subscribe::latest::{advance_to_end_of_order, check_not_converting};
use crate::subscribe::linger::batching_delay_for_readers;
use crate::subscribe::newest_by_key::NewestEventByKey;
use crate::subscribe::pending_repairs::PendingRepairs;
use crate::subscribe::read_plan::ReadPlan;
use crate::subscribe::response_packer::{ResponseChunk, ResponsePacker};
use crate::subscribe::uneven_drops::lanes_with_newer_dropped_events;
use meridian_reads::acknowledged_ends::extents_for_seek;
use meridian_reads::extents::StoredLaneExtent;
use meridian_reads::gap_search::LocalGap;
use meridian_reads::generations::ReadGeneration;
use meridian_reads::lane_reader::RemoteRangesCache;
use meridian_reads::lane_watch::{LaneWatch, LanesWithNewEvents};
use meridian_reads::peers::{LaneUpdates, PeerLaneWatch};
use meridian_reads::read_source::ReadSource;
use meridian_reads::remote_ranges::MissingOlderEvents;
use meridian_transport::byte_budget::BytePermit;
use meridian_transport::exchange::CallResetHandle;
use meridian_transport::request_messages::RequestStream;
use meridian_transport::response_stream::{FinalStatusStream, ResponseStream, response_stream};

/// How often the catalog is checked for new partitions and deletion.
const CATALOG_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often to retry finding a source for shards that have none.
const READ_SOURCE_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Minimum time between two messages (marks) that tell the reader that it has caught up.
const MIN_MARK_INTERVAL: Duration = Duration::from_millis(100);
/// A cursor up to this size needs no memory reservation, because the fixed allowance per subscription covers it.
const MAX_CURSOR_BYTES_WITHOUT_PERMIT: usize = 64 * 1024;
/// Estimated memory use of a cursor, as a multiple of its encoded size. Covers the received, decoded and re-encoded
/// forms.
const MEMORY_PER_CURSOR_BYTE: u64 = 6;

/// The reason that a subscription ends.
enum CloseReason {
    Disconnected,
    /// The reader stopped consuming responses.
    SlowReader,
    Error(ApiError),
}

impl std::convert::From<ApiError> for CloseReason {
    fn from(error: ApiError) -> Self {
        Self::Error(error)
    }
}

fn node_stopping_error() -> CloseReason {
    ApiError::new(Reason::NotReady, "this node is stopping; resume from your cursor on another node").into()
}

fn saturating_i64(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

/// The response stream of a subscription and its final status.
pub type SubscriptionOutput = (ReceiverStream<(bytes::Bytes, BytePermit)>, FinalStatusStream);

/// Opens a subscription whose first request specifies where to start.
pub(crate) async fn open_subscription(
    gateway: Gateway,
    mut requests: RequestStream<v1::SubscribeRequest>,
    reset_handle: Option<CallResetHandle>,
) -> Result<SubscriptionOutput, ApiError> {
    gateway.check_serves_reads()?;
    let first_request = match requests.message().await {
        // Keep the permit, so that the message counts against the memory budget until the message has been decoded.
        Ok(message) => message.and_then(|(message, permit)| Some((message.request?, permit))),
        Err(status) => return Err(request_status_to_api_error(&status)),
    };
    let (first_request, _permit) = first_request.unzip();
    let Some(RequestKind::Start(start) | RequestKind::FilteredStart(start)) = first_request else {
        return Err(ApiError::new(
            Reason::InvalidArgument,
            "the first message of a subscription must be `start`",
        ));
    };
    spawn_subscription(
        gateway,
        start,
        DeliveryOrder::ByKey,
        CreditSource::GrantedByClient(Box::new(requests)),
        reset_handle,
        Reader::Client,
    )
    .await
}

/// Opens a subscription for a reader that cannot send further requests. Such a reader cannot grant flow-control credit,
/// so the subscription renews the credit automatically.
pub async fn open_auto_credit_subscription(
    gateway: Gateway,
    start: v1::SubscribeStart,
    order: DeliveryOrder,
    reset_handle: Option<CallResetHandle>,
) -> Result<SubscriptionOutput, ApiError> {
    gateway.check_serves_reads()?;
    let credit_bytes = match start.credit_bytes {
        0 => gateway.config().subscriber_buffer_bytes as u64,
        credit_bytes => credit_bytes,
    };
    let start = v1::SubscribeStart { credit_bytes, ..start };
    spawn_subscription(
        gateway,
        start,
        order,
        CreditSource::Automatic(saturating_i64(credit_bytes)),
        reset_handle,
        Reader::Client,
    )
    .await
}

/// Opens the subscription of a work queue, which renews `start.credit_bytes` automatically. It reports the offsets that log
/// compaction has removed as gaps, with the reason [`GAP_REASON_REMOVED`].
pub async fn open_queue_subscription(
    gateway: Gateway,
    start: v1::SubscribeStart,
    order: DeliveryOrder,
) -> Result<SubscriptionOutput, ApiError> {
    gateway.check_serves_reads()?;
    let credits = CreditSource::Automatic(saturating_i64(start.credit_bytes));
    spawn_subscription(gateway, start, order, credits, None, Reader::Queue).await
}

/// Opens the subscription that a search scans. Unlike other subscriptions to individual events, it reports skipped
/// offsets. Its reads count against the egress quota, but are neither billed nor counted as deliveries.
pub async fn open_search_subscription(
    gateway: Gateway,
    start: v1::SubscribeStart,
) -> Result<SubscriptionOutput, ApiError> {
    gateway.check_serves_reads()?;
    let credit_bytes = gateway.config().subscriber_buffer_bytes as u64;
    let start = v1::SubscribeStart { credit_bytes, ..start };
    let credits = CreditSource::Automatic(saturating_i64(credit_bytes));
    spawn_subscription(gateway, start, DeliveryOrder::ByKey, credits, None, Reader::Search).await
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Reader {
    Client,
    Search,
    Queue,
}

async fn spawn_subscription(
    gateway: Gateway,
    mut start: v1::SubscribeStart,
    order: DeliveryOrder,
    credits: CreditSource,
    reset_handle: Option<CallResetHandle>,
    reader: Reader,
) -> Result<SubscriptionOutput, ApiError> {
    let is_cursor_translated = translate_start(&gateway, &mut start).is_some();
    let format = DeliveryFormat::from_request(&start)?;
    let newest_by_key =
        NewestEventByKey::from_request(&start, &gateway.memory_budgets().latest_by_key_memory)?;
    let stream = match start.deleted {
        true => gateway.resolve_named_deleted_stream(start.stream.as_ref(), StreamId(start.stream_id))?,
        false => gateway.resolve_locally_stored_stream(start.stream.as_ref(), start.stream_id).await?,
    };
    gateway.check_quotas(
        &gateway.caller_quotas(stream.tenant),
        &[QuotaLimitKind::RequestRate],
        UNARY_CALL_QUOTA_GRACE_PERIOD,
    )?;
    let subscriber_slot = gateway.subscriber_slots().try_acquire()?;
    let filter = Box::pin(compile_filter(&gateway, &start.filter)).await?;
    let mut subscription = Subscription {
        plan: ReadPlan::new(Cursor::start(stream.id)),
        stream: stream.id,
        has_explicit_stream_id: start.stream_id > 0,
        is_cursor_translated,
        reads_deleted_stream: start.deleted,
        is_search: reader == Reader::Search,
        hole_reports: match reader {
            Reader::Queue => HoleReports::Exact(Default::default()),
            Reader::Client | Reader::Search => HoleReports::new(&gateway, stream.id, &start),
        },
        awaits_restore: false,
        knows_of_restore: start.deleted || gateway.catalog().state().restores().source(stream.id).is_some(),
        partition_count_at_assignment: start.assigned_stream_partitions,
        stream_row: stream.clone(),
        generation: None,
        format,
        order_state: OrderState::new(&gateway, &stream, order),
        delivery_order: order,
        current_range: None,
        merge_state: (order != DeliveryOrder::ByLane && newest_by_key.is_none())
            .then(|| KeyOrderMergeState::new(order)),
        key_index: newest_by_key.map(|newest| {
            let resumed_generation = if is_cursor_translated { 0 } else { start.initial_purge_generation };
            KeyIndex::new(newest, gateway.catalog().state().compaction_horizon(stream.id), resumed_generation)
        }),
        filter_state: filter.map(|filter| {
            Box::new(FilterState::new(FilterRunner::new(gateway.clone(), stream.clone(), filter)))
        }),
        credit_bytes: saturating_i64(start.credit_bytes),
        local_lane_watch: LaneWatch::new(stream.id, gateway.reads()),
        peer_watches: BTreeMap::new(),
        remote_update_notify: Arc::default(),
        pending_repairs: PendingRepairs::default(),
        gaps_read_remotely: BTreeMap::new(),
        remote_ranges: Arc::default(),
        reported_stalled_transactions: Vec::new(),
        has_sent_caught_up_mark: false,
        last_caught_up_at: None,
        response_cache: gateway.shared_response_caches().register_reader(stream.id),
        response_packer: ResponsePacker::default(),
        delivery_trackers: Vec::new(),
        started_at: gateway.clock().now(),
        last_mark_at: Instant::now(),
        last_sent_at: Instant::now(),
        cursor_permit: BytePermit::default(),
        quota_throttle: None,
        _slot: subscriber_slot,
        gateway,
    };
    subscription.awaits_restore = subscription.is_restoring();
    subscription.plan.set_partitions(start.only_partitions.iter().copied().map(Partition));
    subscription.seek_start(&stream, start.from).await?;
    if !subscription.awaits_restore {
        Box::pin(subscription.check_start_in_order()).await?;
    }
    subscription.update_lanes(&stream);
    charge_for_read(&subscription.gateway, (stream.tenant, stream.id), 0, 1);
    subscription.gateway.observe_client(stream.id, ClientRole::Consumer);
    // The response queue has one slot: one message waits for the connection while the next is read. A longer queue
    // would only take memory.
    let slow_reader_timeout = subscription.gateway.config().slow_reader_timeout;
    let (out, response_rx, final_status) =
        response_stream::<ResponseChunk>(1, reset_handle, slow_reader_timeout);
    tokio::spawn(subscription.run(credits, out, stream.settings.partitions));
    Ok((response_rx, final_status))
}

struct Subscription {
    gateway: Gateway,
    stream: StreamId,
    /// Whether the request specified the stream's ID.
    has_explicit_stream_id: bool,
    is_cursor_translated: bool,
    /// Whether the request is for a deleted stream.
    reads_deleted_stream: bool,
    /// Whether [`open_search_subscription`] opened the subscription.
    is_search: bool,
    hole_reports: HoleReports,
    /// Whether the subscription has found its stream being restored.
    awaits_restore: bool,
    /// False if the subscription must reopen before it delivers batches from a backup.
    knows_of_restore: bool,
    /// The partition count that the stream had when a consumer group assigned this subscription's partitions. 0 if the
    /// subscription is not part of a group.
    partition_count_at_assignment: u32,
    /// The stream's catalog row when the subscription started.
    stream_row: Arc<StreamRow>,
    /// The generation whose shards `plan` reads, once it has any.
    generation: Option<ReadGeneration>,
    plan: ReadPlan,
    format: DeliveryFormat,
    delivery_order: DeliveryOrder,
    /// Set for a home stream or an ordered stream.
    order_state: Option<OrderState>,
    /// For such a stream, the range of the lane that is being delivered.
    current_range: Option<ReadableRange>,
    /// Keeps the events of each key in order across lanes. `None` if the reader or `key_index` handles that ordering.
    merge_state: Option<KeyOrderMergeState>,
    /// Set if the reader wants only the latest event of each key.
    key_index: Option<KeyIndex>,
    filter_state: Option<Box<FilterState>>,
    /// Remaining flow-control credit in bytes. A batch larger than the credit makes the value negative until the reader
    /// grants more. The value is not clamped at zero, because each oversized batch would then permanently increase the
    /// bytes allowed in flight.
    credit_bytes: i64,
    /// Watches the local replicas for new events.
    local_lane_watch: LaneWatch,
    /// A watch for lane updates on each other node from which this subscription reads.
    peer_watches: BTreeMap<NodeId, PeerLaneWatch>,
    /// Notified when a peer watch has updates or an origin has reported its end offsets.
    remote_update_notify: Arc<Notify>,
    pending_repairs: PendingRepairs,
    /// Lanes that are temporarily read from another region.
    gaps_read_remotely: BTreeMap<Lane, LocalGap>,
    remote_ranges: Arc<RemoteRangesCache>,
    /// The stalled transactions reported in the last mark (progress message) sent to the reader.
    reported_stalled_transactions: Vec<v1::StalledTransaction>,
    /// Whether the reader was told that it has caught up, and no events were sent since.
    has_sent_caught_up_mark: bool,
    last_caught_up_at: Option<Instant>,
    /// State shared by all readers of this stream on this node.
    response_cache: Arc<StreamResponseCache>,
    /// Holds the responses that are waiting to be sent.
    response_packer: ResponsePacker,
    /// Latency trackers for the batches whose last response is waiting in `response_packer`. Each batch's delivery latency is
    /// recorded when that response is sent.
    delivery_trackers: Vec<DeliveryTracker>,
    started_at: Timestamp,
    /// When the reader was last sent a mark (a progress message with its cursor).
    last_mark_at: Instant,
    last_sent_at: Instant,
    /// The memory reservation for a large cursor.
    cursor_permit: BytePermit,
    /// The subscription's current wait while it is over a quota.
    quota_throttle: Option<ThrottleWait>,
    _slot: SubscriberSlot,
}

impl Subscription {
    /// Queues the lanes that have new events in local replicas.
    fn on_local_append(&mut self, appended: LanesWithNewEvents) {
        match appended {
            LanesWithNewEvents::Listed(lanes) => {
                for lane in lanes {
                    self.plan.on_append(lane, ReadSource::Local);
                }
            }
            LanesWithNewEvents::AnyInShard(shard) => self.plan.on_source_confirmed(shard, ReadSource::Local),
        }
    }

    /// Applies all pending append notifications from local replicas.
    fn drain_local_appends(&mut self) {
        while let Some(Some(appended)) = self.local_lane_watch.next().now_or_never() {
            self.on_local_append(appended);
        }
    }

    /// Whether the reader has caught up and has not yet been told so. Always false on a node that is cut off from its
    /// region, because that node's data may be stale.
    fn needs_caught_up_mark(&self) -> bool {
        !self.has_sent_caught_up_mark
            && self.has_sent_deliverable_events()
            && self.gateway.is_ready()
            && self.order_state.as_ref().is_none_or(OrderState::has_caught_up)
    }

    /// Returns the earliest time at which the reader may next be told that it has caught up. That message (a mark)
    /// lists every lane, so it is too large to send with each batch.
    fn next_mark_at(&self) -> Instant {
        self.last_caught_up_at.map_or_else(Instant::now, |at| at + MIN_MARK_INTERVAL)
    }

    /// Whether the reader waits for events that cannot arrive on this node, and should try its other endpoints.
    fn is_idle_without_quorum(&self) -> bool {
        self.credit_bytes > 0
            && self.last_sent_at.elapsed() >= IDLE_TIMEOUT_WITHOUT_QUORUM
            && self.gateway.is_ready()
            && (self.gateway.region().has_lost_quorum() || self.gateway.is_cut_off(self.stream))
    }

    /// Applies the pending updates of all peer watches.
    fn apply_peer_lane_updates(&mut self) {
        let updates: Vec<(NodeId, LaneUpdates)> =
            self.peer_watches.iter().map(|(node, watch)| (*node, watch.take_updates())).collect();
        let mut sources_changed = false;
        for (node, peer_updates) in updates {
            for shard in peer_updates.served_shards {
                self.plan.on_source_confirmed(shard, ReadSource::Peer(node));
            }
            for lane in peer_updates.appended_lanes {
                self.plan.on_append(lane, ReadSource::Peer(node));
            }
            sources_changed |= peer_updates.is_disconnected || !peer_updates.unserved_shards.is_empty();
            for shard in peer_updates.unserved_shards {
                self.plan.on_shard_not_served(shard, node);
            }
            if peer_updates.is_disconnected {
                self.on_node_lost(node);
            }
        }
        if sources_changed {
            self.update_read_sources();
        }
    }

    fn on_node_lost(&mut self, node: NodeId) {
        self.peer_watches.remove(&node);
        self.plan.on_node_lost(node);
    }

    /// Sets the cursor to the requested start.
    async fn seek_start(&mut self, row: &StreamRow, from: Option<From>) -> Result<(), ApiError> {
        match from {
            None | Some(From::Earliest(_)) if self.reads_deleted_stream => {
                self.plan.start_at(self.gateway.cursor_before_stray_events(self.stream).await?);
            }
            None | Some(From::Earliest(_)) => self.seek_earliest(row).await,
            Some(From::Cursor(bytes)) => {
                self.cursor_permit = self.acquire_cursor_permit(bytes.len()).await?;
                let cursor = Cursor::from_bytes(&bytes)
                    .map_err(|error| ApiError::new(Reason::BadCursor, error.to_string()))?;
                if cursor.stream != self.stream {
                    return Err(self.cursor_stream_mismatch_error(row, cursor.stream));
                }
                check_cursor_eras(&self.gateway, &cursor).await?;
                self.plan.start_at(cursor);
            }
            Some(From::Latest(_)) => self.seek_time_or_end(row, None).await?,
            Some(From::TimeMs(time)) => self.seek_time_or_end(row, Some(Timestamp(time))).await?,
        }
        Ok(())
    }

    /// Builds the error for a cursor that belongs to another stream.
    fn cursor_stream_mismatch_error(&self, row: &StreamRow, cursor_stream: StreamId) -> ApiError {
        let catalog_state = self.gateway.catalog().state();
        let hint =
            if catalog_state.deleted_streams_with_same_name(row).any(|earlier| earlier == cursor_stream) {
                ". The stream was deleted and created again; read the new stream from the start"
            } else {
                ""
            };
        let message = format!("the cursor belongs to stream {cursor_stream}, not to stream {}{hint}", row.id);
        ApiError::new(Reason::BadCursor, message)
    }

    /// Builds the error for a stream that was deleted while being read.
    fn stream_deleted_error(&self) -> ApiError {
        let catalog_state = self.gateway.catalog().state();
        match catalog_state.stream_by_name(self.stream_row.tenant, &self.stream_row.name) {
            Some(row) if self.has_explicit_stream_id => stream_recreated_error(row, self.stream),
            Some(row) => ApiError::new(Reason::StreamNotFound, "the stream was deleted and created again")
                .with("stream_id", row.id),
            None => ApiError::new(Reason::StreamNotFound, "the stream was deleted"),
        }
    }

    async fn acquire_cursor_permit(&self, bytes: usize) -> Result<BytePermit, ApiError> {
        if bytes <= MAX_CURSOR_BYTES_WITHOUT_PERMIT {
            return Ok(BytePermit::default());
        }
        self.gateway
            .memory_budgets()
            .cursor_memory
            .acquire_with_timeout(bytes as u64 * MEMORY_PER_CURSOR_BYTE, "large cursors")
            .await
    }

    /// Sets the cursor to the first retained offset of each lane. For lanes that cannot be queried now, the reader gets
    /// a gap when they are read.
    async fn seek_earliest(&mut self, row: &StreamRow) {
        if self.gateway.check_ready().is_err() {
            return;
        }
        let reads = self.gateway.reads();
        let mut extents = loop {
            let generation = ReadGeneration::current(reads, self.stream);
            let extents = reads.lane_extents(self.stream, reads.shards_of_stream(row), None).await;
            if generation.check(reads).is_ok() {
                break extents.unwrap_or_default();
            }
        };
        if self.key_index.is_some() {
            // A latest-by-key read could return a stale value if one lane has dropped a key's newest event while
            // another lane still has an older event. Start each lane that may have done so at offset 0, so that the
            // reader is told of the gap. If the check fails, start all lanes at 0.
            let unevenly_dropped =
                Box::pin(lanes_with_newer_dropped_events(&self.gateway, row, &extents)).await;
            extents
                .retain(|extent| unevenly_dropped.as_ref().is_ok_and(|lanes| !lanes.contains(&extent.lane)));
        }
        // A latest-by-key reader reads only local events, so it gets a gap for these.
        let missing_history = self.gateway.reads().missing_older_events(self.stream, None).await;
        let mut cursor = Cursor::start(self.stream);
        for StoredLaneExtent { lane, start_offset, .. } in
            extents.iter().copied().filter(|extent| extent.start_offset > Offset::ZERO)
        {
            cursor.set(lane.origin, lane.partition, missing_history.reader_start_offset(lane, start_offset));
        }
        if let Err(error) = Box::pin(self.rewind_to_partition_starts(&extents, &mut cursor)).await {
            tracing::debug!(%error, "failed to find the start of an ordered stream; reading it from offset 0");
            cursor = Cursor::start(self.stream);
        }
        self.start_in_stream_order(cursor);
    }

    /// Sets the cursor to `time`, or to the end if `time` is `None`.
    async fn seek_time_or_end(&mut self, row: &StreamRow, time: Option<Timestamp>) -> Result<(), ApiError> {
        // Require a ready node, because a node that is cut off from its region may not know the offsets at `time` or
        // at the end.
        self.gateway.check_ready()?;
        let mut cursor = Cursor::start(self.stream);
        let extents = extents_for_seek(self.gateway.reads(), row, time).await?;
        check_not_converting(&self.gateway, row)?;
        let missing_history = if time.is_some() {
            self.gateway.reads().missing_older_events(self.stream, time).await
        } else {
            MissingOlderEvents::default()
        };
        for StoredLaneExtent { lane, start_offset: start, offset_at_time, .. } in extents {
            // If the requested time maps to the lane's first local offset, other regions may have earlier events that
            // also match, so include those. A later offset means that this region has all matching events.
            let start_offset = if offset_at_time == start {
                missing_history.reader_start_offset(lane, start)
            } else {
                offset_at_time
            };
            cursor.set(lane.origin, lane.partition, start_offset);
        }
        if time.is_none() {
            Box::pin(advance_to_end_of_order(&self.gateway, &mut cursor)).await?;
        }
        self.start_in_stream_order(cursor);
        self.plan.allow_any_start_offset();
        Ok(())
    }

    async fn run(mut self, mut credits: CreditSource, out: ResponseStream<ResponseChunk>, partitions: u32) {
        let reason = self.serve(&mut credits, &out, partitions).await;
        let gateway = self.gateway.clone();
        if let Some(keys) = self.key_index.take() {
            // Free the keys on a blocking thread, because there can be millions of them.
            drop(tokio::task::spawn_blocking(move || drop(keys)));
        }
        // Release the subscriber slot first, so that a reader can reconnect immediately.
        drop(self);
        match reason {
            CloseReason::Disconnected => {}
            CloseReason::SlowReader => {
                out.end_as_slow_reader(gateway.config().slow_reader_timeout, gateway.metrics())
            }
            CloseReason::Error(error) => {
                gateway.record_rejection(&error);
                out.end_with_error(error);
            }
        }
    }

    async fn serve(
        &mut self,
        credits: &mut CreditSource,
        out: &ResponseStream<ResponseChunk>,
        partitions: u32,
    ) -> CloseReason {
        let started = v1::SubscribeStarted {
            stream_id: self.stream.0,
            partitions,
            cursor: self.plan.cursor().to_bytes().into(),
            latest_by_key: self.key_index.is_some(),
            filtered: self.filter_state.is_some(),
            cursor_translated: self.is_cursor_translated,
            initial_purge_generation: self
                .key_index
                .as_ref()
                .map_or(0, |index| index.initial_purge_generation),
        };
        if let Err(reason) = self.send(out, ResponseKind::Started(started)).await {
            return reason;
        }
        let gateway = self.gateway.clone();
        let drain_started = gateway.wait_until_draining();
        let reconnect_needed = gateway.wait_until_reconnect_needed();
        tokio::pin!(drain_started, reconnect_needed);
        let mut catalog_ticker = tokio::time::interval(CATALOG_POLL_INTERVAL);
        catalog_ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut source_retry_ticker = tokio::time::interval(READ_SOURCE_RETRY_INTERVAL);
        source_retry_ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut placement_rx = self.gateway.region().watch_placement();
        let mut catalog_rx = self.gateway.catalog().watch_applied_entry_count();
        catalog_rx.mark_changed();
        // A client that has closed its side still reads until its credit is used up.
        let mut requests_closed = false;
        let mut is_moving = false;
        let mut linger_until: Option<Instant> = None;
        let mut order_watch: Option<OrderedStream> = None;
        loop {
            // A conversion changes both of these.
            let has_order = self.order_state.is_some();
            let ordered_stream = self.order().and_then(StreamOrder::ordered_stream);
            if order_watch.is_some() != ordered_stream.is_some() {
                order_watch = ordered_stream.cloned();
            }
            if self.awaits_restore {
                return tokio::select! {
                    biased;
                    () = &mut drain_started => node_stopping_error(),
                    error = &mut reconnect_needed => error.into(),
                    reason = Box::pin(self.wait_for_restore(out)) => reason,
                };
            }
            if self.key_index.as_ref().is_some_and(KeyIndex::needs_scan) {
                tokio::select! {
                    biased;
                    () = &mut drain_started => return node_stopping_error(),
                    error = &mut reconnect_needed => return error.into(),
                    result = self.scan_keys(out) => if let Err(reason) = result {
                        return reason;
                    },
                }
            }
            if self.order_state.as_ref().is_some_and(|state| state.reader.needs_ranges()) {
                if let Err(error) = Box::pin(self.load_ranges()).await {
                    return error.into();
                }
                linger_until = None;
            }
            let lacks_events = self.order_state.as_ref().is_some_and(|state| state.region_lacks_events);
            let is_lingering = linger_until.is_some();
            let wants_to_read = !is_lingering && self.credit_bytes > 0 && self.plan.has_lanes_to_read();
            let throttled_until = if wants_to_read { self.throttled_until() } else { None };
            let can_read = wants_to_read && throttled_until.is_none();
            if requests_closed && self.credit_bytes <= 0 {
                return CloseReason::Disconnected;
            }
            let (needs_mark, mark_at) = (!is_lingering && self.needs_caught_up_mark(), self.next_mark_at());
            let (notify, needs_source) =
                (self.remote_update_notify.clone(), self.plan.has_shard_without_source());
            let retry_at = self.pending_repairs.next_retry_at();
            tokio::select! {
                biased;
                () = &mut drain_started => return node_stopping_error(),
                error = &mut reconnect_needed => return error.into(),
                credit = credits.next_credit(), if !requests_closed => match credit {
                    Ok(Some(bytes)) => self.credit_bytes = self.credit_bytes.saturating_add(saturating_i64(bytes)),
                    Ok(None) => requests_closed = true,
                    Err(error) => return error.into(),
                },
                _ = catalog_ticker.tick() => {
                    is_moving = gateway.catalog().state().moves().get(self.stream).is_some();
                    self.awaits_restore = self.is_restoring();
                    match self.gateway.readable_stream(self.stream, self.reads_deleted_stream) {
                        Some(row) => match self.gateway.check_stores_stream(&row) {
                            Ok(()) => self.update_lanes(&row),
                            Err(error) => return error.into(),
                        },
                        None => return self.stream_deleted_error().into(),
                    }
                    if let Err(error) = self.caller_quotas().admit_connection(gateway.caller().connection()) {
                        return error.into();
                    }
                    if matches!(credits, CreditSource::GrantedByClient(_)) && self.is_idle_without_quorum() {
                        // The mark counts as progress, so a client that has no other node does not time out.
                        let cursor_mark = self.build_mark();
                        let result = self.send(out, cursor_mark).await;
                        return result.err().unwrap_or_else(|| no_quorum_error_for(&self.gateway, self.stream).into());
                    }
                    self.resume_after_skipped_transactions();
                    Box::pin(self.record_stall_ends()).await;
                    let warning = self.order_state.as_mut().and_then(|state| state.unsent_warning.take());
                    if warning.is_some() || self.reported_stalled_transactions != self.stalled_transactions() {
                        let mut cursor_mark = self.build_mark();
                        if let ResponseKind::Mark(mark) = &mut cursor_mark {
                            mark.warning = warning.unwrap_or_default();
                        }
                        if let Err(reason) = self.send(out, cursor_mark).await {
                            return reason;
                        }
                    }
                }
                Ok(()) = catalog_rx.changed(), if has_order || is_moving => {
                    if let Err(error) = self.follow_move().and_then(|_| self.refresh_home()) {
                        return error.into();
                    }
                }
                Ok(()) = placement_rx.changed() => self.update_read_sources(),
                Some(()) = OptionFuture::from(order_watch.as_mut().map(OrderedStream::changed)) => {
                    self.order_state.iter_mut().for_each(|state| state.reader.may_have_more_ranges = true);
                }
                _ = source_retry_ticker.tick(), if needs_source || lacks_events => {
                    self.update_read_sources();
                    self.retry_loaded_ranges();
                }
                () = notify.notified() => {
                    self.apply_peer_lane_updates();
                    self.refresh_origin_end_offsets();
                }
                () = out.sender.closed() => return CloseReason::Disconnected,
                () = tokio::time::sleep_until(retry_at.unwrap_or_else(Instant::now)), if retry_at.is_some() => {
                    for lane in self.pending_repairs.take_due(Instant::now()) {
                        self.plan.requeue_lane(lane);
                    }
                }
                () = tokio::time::sleep_until(linger_until.unwrap_or_else(Instant::now)), if is_lingering => {
                    linger_until = None;
                    // Apply pending appends first, or the reader could wrongly be reported as caught up.
                    self.drain_local_appends();
                }
                () = tokio::time::sleep_until(throttled_until.unwrap_or_else(Instant::now)), if throttled_until.is_some() => {}
                // Reading takes priority over append notifications, which never stop on a busy stream.
                () = std::future::ready(()), if can_read => {
                    self.quota_throttle = None;
                    let linger = batching_delay_for_readers(self.response_cache.reader_count());
                    let send_future = self.deliver_queued_lanes(out);
                    let send_result = match linger {
                        Some(_) => Box::pin(gateway.delivery_scheduler().run(send_future)).await,
                        None => send_future.await,
                    };
                    if let Err(reason) = send_result {
                        return reason;
                    }
                    // If a caught-up message (mark) is due, send it before pausing, because a busy stream always has
                    // more events after the pause.
                    let is_mark_due = self.needs_caught_up_mark() && self.next_mark_at() <= Instant::now();
                    let linger = linger.max(self.filter_state.as_mut().and_then(|state| state.take_linger()));
                    if !is_mark_due && !self.plan.has_lanes_to_read() {
                        linger_until = linger.map(|linger| Instant::now() + linger);
                    }
                    if let CreditSource::Automatic(bytes) = credits {
                        if let Err(reason) = self.wait_for_response_capacity(out).await {
                            return reason;
                        }
                        self.credit_bytes = *bytes;
                    }
                }
                () = tokio::time::sleep_until(mark_at), if needs_mark => {
                    (self.has_sent_caught_up_mark, self.last_caught_up_at) = (true, Some(Instant::now()));
                    let cursor_mark = self.build_mark();
                    if let Err(reason) = self.send(out, cursor_mark).await {
                        return reason;
                    }
                }
                () = tokio::time::sleep_until(self.next_keepalive_at()) => {
                    let cursor_mark = self.build_mark();
                    self.send_keepalive(out, cursor_mark);
                }
                Some(appended) = self.local_lane_watch.next(), if !is_lingering => self.on_local_append(appended),
            }
        }
    }
}
