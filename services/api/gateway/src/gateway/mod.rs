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

/// A name and colour that distinguish this cluster from others at a glance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Environment {
    /// For example `production`.
    pub name: String,
    /// Formatted as `#rrggbb`.
    pub colour: String,
}

/// Limits and other settings of the gateway.
#[derive(Clone, Debug)]
pub struct GatewayConfig {
    /// Memory for accepted requests, held until the shard has processed them.
    pub request_bytes: u64,
    /// Maximum number of concurrent requests, including streaming calls.
    pub requests: usize,
    /// Memory for batches being sent to subscribers, held until HTTP/2 has taken them.
    pub delivery_bytes: u64,
    /// Maximum number of concurrent subscriptions.
    pub subscribers: usize,
    /// Bytes read ahead for one subscription.
    pub subscriber_buffer_bytes: usize,
    /// Total memory for the keys of all latest-by-key reads.
    pub latest_by_key_bytes: u64,
    /// A subscriber that has credit but reads nothing for this long is disconnected.
    pub slow_reader: Duration,
    /// Whether callers must authenticate.
    pub authentication: bool,
    /// Whether clients can authenticate with a certificate.
    pub client_certificates: bool,
    /// `None` if no environment is configured.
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

/// A handle to the node's shared state, with the caller, audit context and deadline of the current call. Cheap to
/// clone.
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

    /// Returns a handle that acts for `caller`.
    pub fn on_behalf_of(&self, caller: Caller) -> Self {
        Self { shared: self.shared.clone(), caller, incoming: self.incoming.clone(), deadline: self.deadline }
    }

    /// Returns a handle with the given audit context. With `None`, rejections are not audited as denials.
    pub fn with_incoming(&self, call: Option<Incoming>) -> Self {
        Self { incoming: call.map(Arc::new), ..self.clone() }
    }

    /// Sets the deadline for the call's optional waits, so that the client gets its response in time.
    pub fn with_deadline(mut self, deadline: Option<Instant>) -> Self {
        self.deadline = deadline;
        self
    }

    /// See [`Gateway::with_deadline`].
    pub(crate) fn call_deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Returns the audit context of the current call, if calls are audited.
    pub(crate) fn incoming(&self) -> Option<&Incoming> {
        self.incoming.as_deref()
    }

    /// Denials that are not in the audit stream yet.
    pub(crate) fn refusals(&self) -> &Mutex<Refusals> {
        &self.shared.refusals
    }

    pub fn caller(&self) -> &Caller {
        &self.caller
    }

    /// API key uses that are not recorded in the catalog yet.
    pub fn used_keys(&self) -> &UsedKeys {
        &self.shared.used_keys
    }

    /// The layer that meters the requests of all services.
    pub fn metering(&self) -> &MeteringLayer {
        &self.shared.metering
    }

    /// The memory budget for request messages.
    pub fn request_budget(&self) -> &ByteBudget {
        &self.shared.budgets.requests
    }

    pub fn budgets(&self) -> &Budgets {
        &self.shared.budgets
    }

    pub fn producers(&self) -> &ProducerIds {
        &self.shared.producers
    }

    pub(crate) fn subscribers(&self) -> &SubscriberPlaces {
        &self.shared.subscribers
    }

    /// The state shared by the readers of each stream.
    pub(crate) fn audiences(&self) -> &Audiences {
        &self.shared.audiences
    }

    /// Schedules deliveries for streams with many readers.
    pub(crate) fn delivery_turns(&self) -> &DeliveryTurns {
        &self.shared.delivery_turns
    }

    /// The streams whose partition count was increased.
    pub(crate) fn grown_streams(&self) -> &GrownStreams {
        &self.shared.grown_streams
    }

    /// The quotas as this node enforces them.
    pub fn quota_table(&self) -> &QuotaTable {
        &self.shared.quota_table
    }

    /// Usage counted since the last usage report.
    pub fn tally(&self) -> &Tally {
        &self.shared.tally
    }

    /// Per-stream throughput counters.
    pub fn stream_counts(&self) -> &StreamCounts {
        &self.shared.stream_counts
    }

    pub fn config(&self) -> &GatewayConfig {
        &self.shared.config
    }

    /// Converts the result of a unary call into a gRPC response, and records errors.
    pub fn answer<T>(&self, answer: Result<T, ApiError>) -> Result<Response<T>, Status> {
        answer.map(Response::new).map_err(|error| {
            self.refused(&error);
            error.into()
        })
    }

    /// Counts a rejected request in the metrics, and queues it for the audit stream if it is a denial.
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
