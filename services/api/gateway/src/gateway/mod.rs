//! The state of the gateway: limits shared by all clients, quotas, and the context of the current call.

pub mod budgets;
pub(crate) mod busiest_streams;
pub(crate) mod call_context;
pub mod caller;
mod delivery_scheduler;
pub(crate) mod denials;
pub mod dry_run;
mod history_cache;
mod history_scan;
pub(crate) mod home_forwarder;
pub(crate) mod key_history;
pub(crate) mod late_filters;
pub mod observed_clients;
pub(crate) mod partition_increases;
pub mod producer_ids;
pub mod quota_table;
pub(crate) mod shared_readers;
pub mod stream_counts;
pub(crate) mod subscriber_slots;
pub mod usage_counters;
pub mod used_keys;

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use meridian_enforcement::SchemaCache;
use meridian_oidc::{LoginConfig, TokenVerifier};
use meridian_reads::context::NodeContext;
use meridian_reads::erased_arc::ErasedArc;
use meridian_reads::reads::ReadRouter;
use meridian_sequencer::{Sequencer, run_order_retention, run_order_watcher};
use meridian_types::StreamId;
use meridian_wire::ApiError;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tonic::{Response, Status};

use self::budgets::{InternalMemoryLimits, MemoryBudgets};
use self::call_context::CallContext;
use self::caller::Caller;
use self::delivery_scheduler::DeliveryScheduler;
use self::denials::DenialAggregator;
use self::dry_run::DryRun;
use self::history_cache::RegionalHistoryCache;
use self::home_forwarder::HomeForwarder;
use self::key_history::KeyHistory;
use self::late_filters::LateFilterCache;
use self::observed_clients::{ClientObservation, ClientRole, ClientSoftware, ObservedClients};
use self::partition_increases::PartitionIncreaseTracker;
use self::producer_ids::ProducerIdAllocator;
use self::quota_table::QuotaTable;
use self::shared_readers::SharedResponseCaches;
use self::stream_counts::StreamCounterTable;
use self::subscriber_slots::SubscriberSlots;
use self::usage_counters::UsageCounters;
use self::used_keys::UsedApiKeys;
use meridian_transport::byte_budget::ByteBudget;
use meridian_transport::metering::RequestLimitLayer;

/// Maximum number of blocking threads that compile schemas, or check or decode events with them.
const MAX_SCHEMA_THREADS: usize = 8;

/// A name and colour that distinguish this cluster from others at a glance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EnvironmentBadge {
    /// The environment's name, for example `production`.
    pub name: String,
    /// The environment's colour, formatted as `#rrggbb`.
    pub colour: String,
}

/// Limits and other settings of the gateway.
#[derive(Clone, Debug)]
pub struct GatewayConfig {
    /// Memory for accepted requests, held until the shard has processed them.
    pub request_budget_bytes: u64,
    /// Maximum number of concurrent requests, including streaming calls.
    pub max_concurrent_requests: usize,
    /// Memory for batches being sent to subscribers, held until HTTP/2 has taken them.
    pub delivery_budget_bytes: u64,
    /// Maximum number of concurrent subscriptions.
    pub max_subscribers: usize,
    /// The maximum number of bytes to read ahead for one subscription.
    pub subscriber_buffer_bytes: usize,
    /// Total bytes of memory for the event keys tracked by all latest-by-key reads.
    pub latest_by_key_budget_bytes: u64,
    pub internal_memory_limits: InternalMemoryLimits,
    /// A subscriber that has credit but reads nothing for this long is disconnected.
    pub slow_reader_timeout: Duration,
    /// Whether callers must authenticate.
    pub auth_required: bool,
    pub token_verifier: TokenVerifier,
    /// The settings that a client without credentials needs to log in, if single sign-on is configured.
    pub login_config: Option<LoginConfig>,
    /// Whether clients can authenticate with a certificate.
    pub accepts_client_certificates: bool,
    /// Whether a certificate is rejected if it is older than its service account.
    pub rejects_older_certificates: bool,
    /// The name and colour that distinguish this cluster from others, if configured.
    pub environment: Option<EnvironmentBadge>,
}

struct Inner {
    reads: ReadRouter,
    sequencer: Sequencer,
    config: GatewayConfig,
    memory_budgets: MemoryBudgets,
    metering: RequestLimitLayer,
    producer_id_allocator: ProducerIdAllocator,
    subscriber_slots: SubscriberSlots,
    shared_response_caches: SharedResponseCaches,
    delivery_scheduler: DeliveryScheduler,
    partition_increases: PartitionIncreaseTracker,
    home_forwarder: HomeForwarder,
    key_history: KeyHistory,
    late_filters: LateFilterCache,
    regional_history: RegionalHistoryCache,
    stream_counter_table: StreamCounterTable,
    observed_clients: ObservedClients,
    schema_cache: SchemaCache,
    schema_thread_permits: Arc<Semaphore>,
    used_api_keys: UsedApiKeys,
    denial_aggregator: Mutex<DenialAggregator>,
    quota_table: QuotaTable,
    usage_counters: UsageCounters,
}

/// A handle to the node's shared state, with the caller, audit context and deadline of the current call. Cheap to
/// clone.
#[derive(Clone)]
pub struct Gateway {
    shared: ErasedArc<Inner>,
    caller: Caller,
    call_context: Option<Arc<CallContext>>,
    deadline: Option<Instant>,
    client_software: Option<Arc<ClientSoftware>>,
    dry_run: Option<ErasedArc<DryRun>>,
}

impl Gateway {
    pub fn new(reads: ReadRouter, config: GatewayConfig) -> Self {
        let memory_budgets = MemoryBudgets::new(
            config.request_budget_bytes,
            config.delivery_budget_bytes,
            config.latest_by_key_budget_bytes,
            config.internal_memory_limits,
        );
        let inner = Inner {
            metering: RequestLimitLayer::new(
                config.max_concurrent_requests,
                memory_budgets.request_message_memory.clone(),
                reads.metrics().clone(),
            ),
            memory_budgets,
            producer_id_allocator: ProducerIdAllocator::new(
                reads.local_node().node,
                reads.local_node().boot_number,
            ),
            subscriber_slots: SubscriberSlots::new(config.max_subscribers, reads.metrics().clone()),
            shared_response_caches: SharedResponseCaches::new(
                config.internal_memory_limits.response_cache_bytes,
            ),
            delivery_scheduler: DeliveryScheduler::default(),
            sequencer: Sequencer::new(reads.clone()),
            home_forwarder: HomeForwarder::new(config.request_budget_bytes),
            reads,
            config,
            partition_increases: PartitionIncreaseTracker::default(),
            key_history: KeyHistory::default(),
            late_filters: LateFilterCache::default(),
            regional_history: RegionalHistoryCache::default(),
            stream_counter_table: StreamCounterTable::default(),
            observed_clients: ObservedClients::default(),
            schema_cache: SchemaCache::default(),
            schema_thread_permits: Arc::new(Semaphore::new(MAX_SCHEMA_THREADS)),
            used_api_keys: UsedApiKeys::default(),
            denial_aggregator: Mutex::default(),
            quota_table: QuotaTable::default(),
            usage_counters: UsageCounters::default(),
        };
        Self {
            shared: ErasedArc::new(inner),
            caller: Caller::Internal,
            call_context: None,
            deadline: None,
            client_software: None,
            dry_run: None,
        }
    }

    /// Returns a gateway that reads and changes the forks of `dry_run`, as do all handles that are derived from it.
    pub fn with_dry_run(&self, dry_run: DryRun) -> Self {
        Self { dry_run: Some(ErasedArc::new(dry_run)), ..self.clone() }
    }

    pub fn dry_run(&self) -> Option<&DryRun> {
        self.dry_run.as_deref()
    }

    /// Returns a gateway for the real cluster. A dry run must only read through it.
    pub fn outside_dry_run(&self) -> Self {
        Self { dry_run: None, ..self.clone() }
    }

    /// Whether a stream exists only in this gateway's dry run. Its data must not be read, because a real stream of any
    /// tenant can get the same id.
    pub fn is_proposed_stream(&self, stream: StreamId) -> bool {
        self.dry_run().is_some_and(|dry_run| dry_run.initial_stream(stream).is_none())
    }

    /// The router always has the real catalog, so a dry run cannot affect its caches.
    pub fn reads(&self) -> &ReadRouter {
        &self.shared.reads
    }

    pub fn sequencer(&self) -> &Sequencer {
        &self.shared.sequencer
    }

    /// Runs the order protocol of the ordered streams. Never returns.
    pub async fn run_sequencer(self) {
        tokio::join!(
            run_order_watcher(self.sequencer().clone()),
            run_order_retention(self.sequencer().clone())
        );
    }

    pub(crate) fn home_forwarder(&self) -> &HomeForwarder {
        &self.shared.home_forwarder
    }

    pub(crate) fn key_history(&self) -> &KeyHistory {
        &self.shared.key_history
    }

    pub(crate) fn late_filters(&self) -> &LateFilterCache {
        &self.shared.late_filters
    }

    pub(crate) fn regional_history(&self) -> &RegionalHistoryCache {
        &self.shared.regional_history
    }

    /// Returns a gateway for the node's own work, which needs no permission and is not audited.
    pub fn for_internal_caller(&self) -> Self {
        Self { caller: Caller::Internal, call_context: None, client_software: None, ..self.clone() }
    }

    /// Returns a handle that acts for `caller`.
    pub fn on_behalf_of(&self, caller: Caller) -> Self {
        Self {
            shared: self.shared.clone(),
            caller,
            call_context: self.call_context.clone(),
            deadline: self.deadline,
            client_software: self.client_software.clone(),
            dry_run: self.dry_run.clone(),
        }
    }

    /// Returns a copy of this gateway that audits with the context `call`. If `call` is `None`, rejected requests are
    /// not audited as denials.
    pub fn with_call_context(&self, call: Option<CallContext>) -> Self {
        Self { call_context: call.map(Arc::new), ..self.clone() }
    }

    /// Sets the deadline for the call's optional waits, so that the client gets its response in time.
    pub fn with_deadline(mut self, deadline: Option<Instant>) -> Self {
        self.deadline = deadline;
        self
    }

    /// Sets the software that makes the call, for [`Gateway::observe_client`].
    pub fn with_client_software(mut self, client: Arc<ClientSoftware>) -> Self {
        self.client_software = Some(client);
        self
    }

    /// Records that the caller uses a stream. Cheap enough to call for every batch.
    pub fn observe_client(&self, stream: StreamId, role: ClientRole) {
        self.record_client_observation(stream, role, None);
    }

    /// Returns the caller's Kafka client id or gRPC user agent, or an empty string.
    pub(crate) fn client_software_id(&self) -> &str {
        self.client_software.as_deref().and_then(|client| client.client_id.get()).map_or("", String::as_str)
    }

    /// Like [`Gateway::observe_client`], but also takes a number of contract violations and the description of one.
    pub(crate) fn record_client_observation(
        &self,
        stream: StreamId,
        role: ClientRole,
        violation_count_and_example: Option<(u64, &str)>,
    ) {
        let Some(client) = self.client_software.as_deref() else { return };
        let time = self.clock().now();
        if violation_count_and_example.is_some() || client.is_observation_due(stream, role, time) {
            let principal = self.principal().map_or("", |principal| principal.as_str());
            self.observed_clients().record(&ClientObservation {
                stream,
                role,
                principal,
                client,
                time,
                violation_count_and_example,
            });
        }
    }

    pub fn observed_clients(&self) -> &ObservedClients {
        &self.shared.observed_clients
    }

    /// The deadline for the current call's optional waits, if there is one.
    pub fn call_deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Returns the audit context of the current call, if calls are audited.
    pub(crate) fn call_context(&self) -> Option<&CallContext> {
        self.call_context.as_deref()
    }

    /// Denied requests that are not written to the audit stream yet.
    pub(crate) fn denial_aggregator(&self) -> &Mutex<DenialAggregator> {
        &self.shared.denial_aggregator
    }

    pub fn caller(&self) -> &Caller {
        &self.caller
    }

    /// API key uses that are not recorded in the catalog yet.
    pub fn used_api_keys(&self) -> &UsedApiKeys {
        &self.shared.used_api_keys
    }

    /// The layer that meters the requests of all services.
    pub fn metering(&self) -> &RequestLimitLayer {
        &self.shared.metering
    }

    /// The memory budget for request messages.
    pub fn request_memory_budget(&self) -> &ByteBudget {
        &self.shared.memory_budgets.request_message_memory
    }

    pub fn memory_budgets(&self) -> &MemoryBudgets {
        &self.shared.memory_budgets
    }

    pub fn producer_id_allocator(&self) -> &ProducerIdAllocator {
        &self.shared.producer_id_allocator
    }

    pub(crate) fn subscriber_slots(&self) -> &SubscriberSlots {
        &self.shared.subscriber_slots
    }

    /// The state shared by the readers of each stream.
    pub(crate) fn shared_response_caches(&self) -> &SharedResponseCaches {
        &self.shared.shared_response_caches
    }

    /// Schedules deliveries for streams with many readers.
    pub(crate) fn delivery_scheduler(&self) -> &DeliveryScheduler {
        &self.shared.delivery_scheduler
    }

    /// The streams whose partition count was increased.
    pub(crate) fn partition_increases(&self) -> &PartitionIncreaseTracker {
        &self.shared.partition_increases
    }

    /// The quotas as this node enforces them.
    pub fn quota_table(&self) -> &QuotaTable {
        &self.shared.quota_table
    }

    /// Usage counted since the last usage report.
    pub fn usage_counters(&self) -> &UsageCounters {
        &self.shared.usage_counters
    }

    /// Per-stream throughput counters.
    pub fn stream_counter_table(&self) -> &StreamCounterTable {
        &self.shared.stream_counter_table
    }

    pub fn schema_cache(&self) -> &SchemaCache {
        self.dry_run().map_or(&self.shared.schema_cache, |dry_run| &dry_run.schema_cache)
    }

    pub(crate) fn schema_thread_permits(&self) -> &Arc<Semaphore> {
        &self.shared.schema_thread_permits
    }

    pub fn config(&self) -> &GatewayConfig {
        &self.shared.config
    }

    /// Converts the result of a unary call into a gRPC response, and records errors.
    pub fn to_grpc_response<T>(&self, result: Result<T, ApiError>) -> Result<Response<T>, Status> {
        result.map(Response::new).map_err(|error| {
            self.record_rejection(&error);
            error.into()
        })
    }

    /// Counts a rejected request in the metrics, and queues it for the audit stream if it is a denial.
    pub fn record_rejection(&self, error: &ApiError) {
        if self.dry_run.is_some() {
            return;
        }
        self.metrics().count_rejection(error);
        self.record_denial(error);
    }
}

impl Deref for Gateway {
    type Target = NodeContext;

    fn deref(&self) -> &NodeContext {
        if let Some(dry_run) = self.dry_run() {
            return &dry_run.context;
        }
        self.reads()
    }
}
