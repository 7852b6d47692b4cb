//! The state of the gateway: limits shared by all clients, quotas, and the context of the current call.

pub mod audience;
pub mod budgets;
pub(crate) mod busiest_streams;
pub mod caller;
mod delivery_turns;
pub(crate) mod grown_streams;
pub(crate) mod incoming;
pub mod producer_ids;
pub mod quota_table;
pub(crate) mod refusals;
pub mod stream_counts;
pub(crate) mod subscriber_places;
pub mod tally;
pub mod used_keys;

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use meridian_reads::context::NodeContext;
use meridian_reads::erased_arc::ErasedArc;
use meridian_reads::reads::Reads;
use meridian_wire::ApiError;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::{Response, Status};

use self::audience::Audiences;
use self::budgets::Budgets;
use self::caller::Caller;
use self::delivery_turns::DeliveryTurns;
use self::grown_streams::GrownStreams;
use self::incoming::Incoming;
use self::producer_ids::ProducerIds;
use self::quota_table::QuotaTable;
use self::refusals::Refusals;
use self::stream_counts::StreamCounts;
use self::subscriber_places::SubscriberPlaces;
use self::tally::Tally;
use self::used_keys::UsedKeys;
use meridian_transport::byte_budget::ByteBudget;
use meridian_transport::metering::MeteringLayer;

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
    /// After how long a reader that takes nothing of what it has credit for is cut off.
    pub slow_reader: Duration,
    /// Whether callers must say who they are.
    pub authentication: bool,
    /// Whether clients can authenticate with a certificate.
    pub client_certificates: bool,
    /// None: the settings name none.
    pub environment: Option<Environment>,
}

struct Inner {
    reads: Reads,
    config: GatewayConfig,
    budgets: Budgets,
    metering: MeteringLayer,
    producers: ProducerIds,
    subscribers: SubscriberPlaces,
    audiences: Audiences,
    delivery_turns: DeliveryTurns,
    grown_streams: GrownStreams,
    stream_counts: StreamCounts,
    used_keys: UsedKeys,
    refusals: Mutex<Refusals>,
    quota_table: QuotaTable,
    tally: Tally,
}

/// The gateway of a node, on whose behalf it acts, and for which call. Cheap to clone.
#[derive(Clone)]
pub struct Gateway {
    shared: ErasedArc<Inner>,
    caller: Caller,
    incoming: Option<Arc<Incoming>>,
    deadline: Option<Instant>,
}

impl Gateway {
    pub fn new(reads: Reads, config: GatewayConfig) -> Self {
        let budgets = Budgets::new(config.request_bytes, config.delivery_bytes, config.latest_by_key_bytes);
        let inner = Inner {
            metering: MeteringLayer::new(config.requests, budgets.requests.clone(), reads.metrics().clone()),
            budgets,
            producers: ProducerIds::new(reads.me().node, reads.me().boot),
            subscribers: SubscriberPlaces::new(config.subscribers, reads.metrics().clone()),
            audiences: Audiences::default(),
            delivery_turns: DeliveryTurns::default(),
            reads,
            config,
            grown_streams: GrownStreams::default(),
            stream_counts: StreamCounts::default(),
            used_keys: UsedKeys::default(),
            refusals: Mutex::default(),
            quota_table: QuotaTable::default(),
            tally: Tally::default(),
        };
        Self { shared: ErasedArc::new(inner), caller: Caller::Nobody, incoming: None, deadline: None }
    }

    pub fn reads(&self) -> &Reads {
        &self.shared.reads
    }

    /// Returns a gateway for the node's own work, which needs no permission and is not audited.
    pub fn as_node(&self) -> Self {
        Self { caller: Caller::Nobody, incoming: None, ..self.clone() }
    }

    /// The same gateway for a caller.
    pub fn on_behalf_of(&self, caller: Caller) -> Self {
        Self { shared: self.shared.clone(), caller, incoming: self.incoming.clone(), deadline: self.deadline }
    }

    /// The same gateway for a call of a client; none: what it refuses is not recorded as a refusal.
    pub fn with_incoming(&self, call: Option<Incoming>) -> Self {
        Self { incoming: call.map(Arc::new), ..self.clone() }
    }

    /// The same gateway for a call whose optional waits must end by `deadline`, so that the client gets its answer in time.
    pub fn with_deadline(mut self, deadline: Option<Instant>) -> Self {
        self.deadline = deadline;
        self
    }

    /// See [`Gateway::with_deadline`].
    pub(crate) fn call_deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// The call of a client that it acts for, where calls are recorded.
    pub(crate) fn incoming(&self) -> Option<&Incoming> {
        self.incoming.as_deref()
    }

    /// Refusals that are not in the audit stream yet.
    pub(crate) fn refusals(&self) -> &Mutex<Refusals> {
        &self.shared.refusals
    }

    /// On whose behalf it acts.
    pub fn caller(&self) -> &Caller {
        &self.caller
    }

    /// API keys that were seen.
    pub fn used_keys(&self) -> &UsedKeys {
        &self.shared.used_keys
    }

    /// What meters the requests of all services.
    pub fn metering(&self) -> &MeteringLayer {
        &self.shared.metering
    }

    /// The budget of request bytes.
    pub fn request_budget(&self) -> &ByteBudget {
        &self.shared.budgets.requests
    }

    /// The byte budgets.
    pub fn budgets(&self) -> &Budgets {
        &self.shared.budgets
    }

    /// The ids of producers.
    pub fn producers(&self) -> &ProducerIds {
        &self.shared.producers
    }

    /// The places for subscribers.
    pub(crate) fn subscribers(&self) -> &SubscriberPlaces {
        &self.shared.subscribers
    }

    /// What the readers of each stream share.
    pub(crate) fn audiences(&self) -> &Audiences {
        &self.shared.audiences
    }

    /// The turns of readers that are many.
    pub(crate) fn delivery_turns(&self) -> &DeliveryTurns {
        &self.shared.delivery_turns
    }

    /// The streams that grew.
    pub(crate) fn grown_streams(&self) -> &GrownStreams {
        &self.shared.grown_streams
    }

    /// What is left of each quota at this node.
    pub fn quota_table(&self) -> &QuotaTable {
        &self.shared.quota_table
    }

    /// What callers have used since it was last reported.
    pub fn tally(&self) -> &Tally {
        &self.shared.tally
    }

    /// What passes through each stream.
    pub fn stream_counts(&self) -> &StreamCounts {
        &self.shared.stream_counts
    }

    pub fn config(&self) -> &GatewayConfig {
        &self.shared.config
    }

    /// The response of a unary call; errors are counted.
    pub fn answer<T>(&self, answer: Result<T, ApiError>) -> Result<Response<T>, Status> {
        answer.map(Response::new).map_err(|error| {
            self.refused(&error);
            error.into()
        })
    }

    /// Counts a refusal, and notes it for the audit stream.
    pub fn refused(&self, error: &ApiError) {
        self.metrics().count_refusal(error);
        self.note_refusal(error);
    }
}

impl Deref for Gateway {
    type Target = NodeContext;

    fn deref(&self) -> &NodeContext {
        self.reads()
    }
}
