//! What all services of a node share: its parts, its readiness, and the bounds over all clients.
//!
//! Flows in: the parts that a node is composed of. Flows out: the same, to every service. Must never answer a request.

pub(crate) mod audience;
pub(crate) mod bookkeeping;
pub(crate) mod budgets;
pub(crate) mod busiest_streams;
pub(crate) mod caller;
mod delivery_turns;
mod erased_arc;
pub(crate) mod gap_holders;
pub(crate) mod grown_streams;
pub(crate) mod incoming;
pub(crate) mod origin_ends_cache;
pub(crate) mod producer_ids;
pub(crate) mod quota_table;
pub(crate) mod refusals;
pub(crate) mod shard_ages;
pub(crate) mod silent_nodes;
pub(crate) mod stream_counts;
pub(crate) mod subscriber_places;
pub(crate) mod surroundings;
pub(crate) mod tally;
pub(crate) mod transaction_log;
pub(crate) mod unreached_addresses;
pub(crate) mod used_keys;
pub(crate) mod world_notes;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use meridian_batch::{MaybeTraces, Traces};
use meridian_metadata::{CatalogHandle, PeerChannels};
use meridian_mirror::{DurableBoard, Links, Neighbours as _, NodeIdentity};
use meridian_region::Region;
use meridian_shard::ShardHost;
use meridian_types::{Clock, ShardId};
use meridian_wire::{ApiError, Reason};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::{Response, Status};

use self::audience::Audiences;
use self::bookkeeping::Bookkeeping;
use self::budgets::Budgets;
use self::caller::Caller;
use self::delivery_turns::DeliveryTurns;
use self::erased_arc::ErasedArc;
use self::gap_holders::GapHolders;
use self::grown_streams::GrownStreams;
use self::incoming::Incoming;
use self::origin_ends_cache::OriginEndsCache;
use self::producer_ids::ProducerIds;
use self::quota_table::QuotaTable;
use self::refusals::Refusals;
use self::shard_ages::ShardAges;
use self::silent_nodes::SilentNodes;
use self::stream_counts::StreamCounts;
use self::subscriber_places::SubscriberPlaces;
use self::surroundings::Surroundings;
use self::tally::Tally;
use self::transaction_log::TransactionLog;
use self::unreached_addresses::UnreachedAddresses;
use self::used_keys::UsedKeys;
use self::world_notes::WorldNotes;
use crate::coordination::coordinator::Coordinators;
use crate::coordination::last_stored::LastStored;
use crate::coordination::outlooks::Outlooks;
use crate::metrics::{Metrics, NodeLabel};
use crate::transport::byte_budget::ByteBudget;
use crate::transport::metering::MeteringLayer;

/// What tells this cluster from others at a glance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Environment {
    /// As in `production`.
    pub name: String,
    /// `#rrggbb`.
    pub colour: String,
}

/// What is configured: bounds, above all.
#[derive(Clone, Debug)]
pub struct GatewayConfig {
    /// Bytes of requests that are taken in, until the shard is done with them.
    pub request_bytes: u64,
    /// Requests open at once, streams among them.
    pub requests: usize,
    /// Bytes of batches on their way to subscribers, until HTTP/2 has taken them.
    pub delivery_bytes: u64,
    /// Subscriptions open at once.
    pub subscribers: usize,
    /// Bytes read ahead for one subscription.
    pub subscriber_buffer_bytes: usize,
    /// Memory for the keys of readers that want the latest event of each, over all of them.
    pub latest_by_key_bytes: u64,
    /// Memory for the consumer groups and work queues that the node coordinates.
    pub group_bytes: u64,
    /// After how long a reader that takes nothing of what it has credit for is cut off.
    pub slow_reader: Duration,
    /// Whether callers must say who they are.
    pub authentication: bool,
    /// Whether clients can authenticate with a certificate.
    pub client_certificates: bool,
    /// Whether a full disk lets old events go before their time.
    pub drops_oldest: bool,
    /// None: the settings name none.
    pub environment: Option<Environment>,
}

/// The parts of a gateway.
pub struct GatewayParts {
    /// This node.
    pub me: NodeIdentity,
    /// The catalog.
    pub catalog: CatalogHandle,
    /// The shards.
    pub host: Arc<ShardHost>,
    /// The links into this region.
    pub links: Arc<Links>,
    /// The other nodes of this region.
    pub region: Region,
    /// Channels to those, for reads.
    pub channels: Arc<dyn PeerChannels>,
    /// What other regions have stored of this one.
    pub board: Arc<DurableBoard>,
    /// The system clock.
    pub clock: Arc<dyn Clock>,
    /// The node's metrics.
    pub metrics: Arc<Metrics>,
    /// Who traces events, if somebody does.
    pub traces: MaybeTraces,
    /// What the node around it knows.
    pub surroundings: Arc<dyn Surroundings>,
}

struct Inner {
    addresses: UnreachedAddresses,
    parts: GatewayParts,
    config: GatewayConfig,
    budgets: Budgets,
    metering: MeteringLayer,
    ready: AtomicBool,
    readable: AtomicBool,
    draining: watch::Sender<bool>,
    producers: ProducerIds,
    subscribers: SubscriberPlaces,
    audiences: Audiences,
    delivery_turns: DeliveryTurns,
    grown_streams: GrownStreams,
    origin_ends: OriginEndsCache,
    shard_ages: ShardAges,
    stream_counts: StreamCounts,
    used_keys: UsedKeys,
    world_notes: WorldNotes,
    refusals: Mutex<Refusals>,
    silent_nodes: SilentNodes,
    gap_holders: GapHolders,
    coordinators: Coordinators,
    group_outlooks: Outlooks,
    transaction_log: TransactionLog,
    quota_table: QuotaTable,
    tally: Tally,
    bookkeeping: Bookkeeping,
}

/// The gateway of a node, on whose behalf it acts, and for which call. Cheap to clone.
#[derive(Clone)]
pub struct Gateway(ErasedArc<Inner>, Caller, Option<Arc<Incoming>>, Option<Instant>);

impl Gateway {
    /// A gateway that answers NOT_READY until [`Gateway::set_ready`], or to readers until [`Gateway::set_readable`].
    pub fn new(parts: GatewayParts, config: GatewayConfig) -> Self {
        let budgets = Budgets::new(config.request_bytes, config.delivery_bytes, config.latest_by_key_bytes);
        let metrics = &parts.metrics;
        let me = NodeLabel { region: parts.me.region.to_string(), node: parts.me.node.0 };
        metrics.node_info.get_or_create(&me).set(1);
        let last_stored = LastStored::new(parts.host.clone(), parts.catalog.clone());
        let coordinators = Coordinators::new(parts.clock.clone(), last_stored, config.group_bytes);
        let inner = Inner {
            addresses: UnreachedAddresses::default(),
            metering: MeteringLayer::new(config.requests, budgets.requests.clone(), metrics.clone()),
            budgets,
            producers: ProducerIds::new(parts.me.node, parts.me.boot),
            subscribers: SubscriberPlaces::new(config.subscribers, metrics.clone()),
            audiences: Audiences::default(),
            delivery_turns: DeliveryTurns::default(),
            parts,
            config,
            ready: AtomicBool::new(false),
            readable: AtomicBool::new(false),
            draining: watch::Sender::new(false),
            grown_streams: GrownStreams::default(),
            origin_ends: OriginEndsCache::default(),
            shard_ages: ShardAges::default(),
            stream_counts: StreamCounts::default(),
            used_keys: UsedKeys::default(),
            world_notes: WorldNotes::default(),
            refusals: Mutex::default(),
            silent_nodes: SilentNodes::default(),
            gap_holders: GapHolders::default(),
            coordinators,
            group_outlooks: Outlooks::default(),
            transaction_log: TransactionLog::default(),
            quota_table: QuotaTable::default(),
            tally: Tally::default(),
            bookkeeping: Bookkeeping::default(),
        };
        Self(ErasedArc::new(inner), Caller::Nobody, None, None)
    }

    /// The same gateway for a caller.
    pub(crate) fn on_behalf_of(&self, caller: Caller) -> Self {
        Self(self.0.clone(), caller, self.2.clone(), self.3)
    }

    /// The same gateway for a call of a client; none: what it refuses is not recorded as a refusal.
    pub(crate) fn with_incoming(&self, call: Option<Incoming>) -> Self {
        Self(self.0.clone(), self.1.clone(), call.map(Arc::new), self.3)
    }

    /// The same gateway for a call whose optional waits must end by `deadline`, so that the client gets its answer in time.
    pub(crate) fn with_deadline(mut self, deadline: Option<Instant>) -> Self {
        self.3 = deadline;
        self
    }

    /// See [`Gateway::with_deadline`].
    pub(crate) fn call_deadline(&self) -> Option<Instant> {
        self.3
    }

    /// The call of a client that it acts for, where calls are recorded.
    pub(crate) fn incoming(&self) -> Option<&Incoming> {
        self.2.as_deref()
    }

    /// Refusals that are not in the audit stream yet.
    pub(crate) fn refusals(&self) -> &Mutex<Refusals> {
        &self.0.refusals
    }

    /// On whose behalf it acts.
    pub(crate) fn caller(&self) -> &Caller {
        &self.1
    }

    /// Nodes of other regions that did not answer lately.
    pub(crate) fn silent_nodes(&self) -> &SilentNodes {
        &self.0.silent_nodes
    }

    /// Who has what this region misses.
    pub(crate) fn gap_holders(&self) -> &GapHolders {
        &self.0.gap_holders
    }

    /// The consumer groups that this node coordinates.
    pub(crate) fn coordinators(&self) -> &Coordinators {
        &self.0.coordinators
    }

    /// When groups will have caught up.
    pub(crate) fn group_outlooks(&self) -> &Outlooks {
        &self.0.group_outlooks
    }

    /// API keys that were seen.
    pub(crate) fn used_keys(&self) -> &UsedKeys {
        &self.0.used_keys
    }

    /// The node has recovered, is part of its cluster, and leads its shards.
    pub fn set_ready(&self) {
        self.0.ready.store(true, Ordering::Release);
    }

    /// The node has recovered, but does not find its shards' leaders: it serves reads of what it holds, which is
    /// committed, and refuses publishes. It never tells readers that they have caught up, and does not answer where a
    /// lane ends or a time begins.
    pub fn set_readable(&self) {
        self.0.readable.store(true, Ordering::Release);
    }

    /// Refuses new requests from now on; open ones are answered.
    pub fn drain(&self) {
        self.0.draining.send_replace(true);
    }

    /// Whether requests are taken.
    pub fn is_ready(&self) -> bool {
        self.0.ready.load(Ordering::Acquire) && !self.is_draining()
    }

    pub(crate) fn is_draining(&self) -> bool {
        *self.0.draining.borrow()
    }

    /// Resolves when the node begins to stop.
    pub(crate) async fn until_draining(&self) {
        // It cannot fail: the sender lives as long as this.
        let _ = self.0.draining.subscribe().wait_for(|draining| *draining).await;
    }

    /// What meters the requests of all services.
    pub fn metering(&self) -> &MeteringLayer {
        &self.0.metering
    }

    /// The budget of request bytes.
    pub fn request_budget(&self) -> &ByteBudget {
        &self.0.budgets.requests
    }

    /// The byte budgets.
    pub(crate) fn budgets(&self) -> &Budgets {
        &self.0.budgets
    }

    /// The ids of producers.
    pub(crate) fn producers(&self) -> &ProducerIds {
        &self.0.producers
    }

    /// The places for subscribers.
    pub(crate) fn subscribers(&self) -> &SubscriberPlaces {
        &self.0.subscribers
    }

    /// What the readers of each stream share.
    pub(crate) fn audiences(&self) -> &Audiences {
        &self.0.audiences
    }

    /// The turns of readers that are many.
    pub(crate) fn delivery_turns(&self) -> &DeliveryTurns {
        &self.0.delivery_turns
    }

    pub(crate) fn check_ready(&self) -> Result<(), ApiError> {
        if self.is_ready() { Ok(()) } else { Err(self.not_ready()) }
    }

    /// Checks that reads are served.
    ///
    /// # Errors
    /// NOT_READY: the node is stopping, or has just started.
    pub(crate) fn check_readable(&self) -> Result<(), ApiError> {
        let is_readable = self.is_ready() || self.reads_alone();
        if is_readable { Ok(()) } else { Err(self.not_ready()) }
    }

    /// Whether reads are served and publishes are not.
    fn reads_alone(&self) -> bool {
        self.0.readable.load(Ordering::Acquire) && !self.is_ready() && !self.is_draining()
    }

    /// The error while the node starts or stops.
    pub(crate) fn not_ready(&self) -> ApiError {
        let message = if self.is_draining() {
            "this node is stopping; try again, or use another node"
        } else if self.reads_alone() {
            "this node cannot find its shard leaders, or is still catching up. The node rejects writes, \
             and serves only reads from the start or from a cursor. Try again, or use another node. For \
             this node to recover, a majority of the region's nodes must be running and connected"
        } else {
            "this node is starting; try again, or use another node"
        };
        ApiError::new(Reason::NotReady, message).retry_after(Duration::from_millis(500))
    }

    /// The streams that grew.
    pub(crate) fn grown_streams(&self) -> &GrownStreams {
        &self.0.grown_streams
    }

    /// Where the lanes of grown streams end in other regions.
    pub(crate) fn origin_ends(&self) -> &OriginEndsCache {
        &self.0.origin_ends
    }

    /// When this region's shards grew.
    pub(crate) fn shard_ages(&self) -> &ShardAges {
        &self.0.shard_ages
    }

    /// Where it is said why producers of transactions are refused or fenced.
    pub(crate) fn transaction_log(&self) -> &TransactionLog {
        &self.0.transaction_log
    }

    /// What is left of each quota at this node.
    pub(crate) fn quota_table(&self) -> &QuotaTable {
        &self.0.quota_table
    }

    /// What callers have used since it was last reported.
    pub(crate) fn tally(&self) -> &Tally {
        &self.0.tally
    }

    /// What this node has read of the usage stream, and has to write to it.
    pub(crate) fn bookkeeping(&self) -> &Bookkeeping {
        &self.0.bookkeeping
    }

    /// What is noted for the view of the whole cluster.
    pub(crate) fn world_notes(&self) -> &WorldNotes {
        &self.0.world_notes
    }

    /// What the node around it knows.
    pub(crate) fn surroundings(&self) -> &dyn Surroundings {
        &*self.0.parts.surroundings
    }

    /// What passes through each stream.
    pub(crate) fn stream_counts(&self) -> &StreamCounts {
        &self.0.stream_counts
    }

    pub(crate) fn me(&self) -> &NodeIdentity {
        &self.0.parts.me
    }

    pub(crate) fn catalog(&self) -> &CatalogHandle {
        &self.0.parts.catalog
    }

    /// The shards that it serves.
    pub fn host(&self) -> &Arc<ShardHost> {
        &self.0.parts.host
    }

    /// Whether a shard's replicas are all on other nodes of the region.
    pub fn is_placed_elsewhere(&self, shard: ShardId) -> bool {
        self.0.parts.region.is_placed_elsewhere(shard)
    }

    pub(crate) fn links(&self) -> &Links {
        &self.0.parts.links
    }

    pub(crate) fn region(&self) -> &Region {
        &self.0.parts.region
    }

    /// Channels to the peer listeners of all nodes of the cluster.
    pub(crate) fn channels(&self) -> &dyn PeerChannels {
        &*self.0.parts.channels
    }

    /// Advertised addresses that do not work.
    pub(crate) fn addresses(&self) -> &UnreachedAddresses {
        &self.0.addresses
    }

    pub(crate) fn board(&self) -> &DurableBoard {
        &self.0.parts.board
    }

    pub(crate) fn clock(&self) -> &dyn Clock {
        &*self.0.parts.clock
    }

    pub(crate) fn metrics(&self) -> &Metrics {
        &self.0.parts.metrics
    }

    /// Who traces events, if somebody does.
    pub(crate) fn traces(&self) -> Option<&Arc<dyn Traces>> {
        self.0.parts.traces.as_ref()
    }

    pub(crate) fn config(&self) -> &GatewayConfig {
        &self.0.config
    }

    /// The response of a unary call; errors are counted.
    pub(crate) fn answer<T>(&self, answer: Result<T, ApiError>) -> Result<Response<T>, Status> {
        answer.map(Response::new).map_err(|error| {
            self.refused(&error);
            error.into()
        })
    }

    /// Counts a refusal, and notes it for the audit stream.
    pub(crate) fn refused(&self, error: &ApiError) {
        self.metrics().count_refusal(error);
        self.note_refusal(error);
    }
}
