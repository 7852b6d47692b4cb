//! Runs the gateway: the client, Kafka and schema registry listeners, and their background tasks.
//!
//! Publishes and reads are rejected until the node is the leader or a follower of each of its shards. Reads are also
//! accepted once the node has given up waiting for the shards' leaders. At shutdown the gateway stops once the node has
//! handed over its shards: it rejects new requests and gives in-flight requests five seconds. If a listener fails, the
//! node stops.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::future::OptionFuture;
use meridian_admin::access::new_key::{enable_scram, try_enable_scram};
use meridian_admin::admin::Admin;
use meridian_admin::operate::joining::activate_region_when_caught_up;
use meridian_admin::operate::overview::samples::run_overview_sampler;
use meridian_gateway::admission::key_usage::run_key_usage_writer;
use meridian_gateway::grpc_web::GrpcWebHandler;
use meridian_gateway::{EnvironmentBadge, Gateway, GatewayConfig};
use meridian_groups::compaction::run_group_compaction;
use meridian_groups::home_failover::run_home_follower;
use meridian_groups::manager::GroupManager;
use meridian_groups::queue::resume::run_queue_resumer;
use meridian_groups::tenant_move::run_tenant_mover;
use meridian_http::{ClientService, serve_http1};
use meridian_metering::billing::gauges::run_billing_gauge_updates;
use meridian_metering::billing::state::BillingManager;
use meridian_metering::quota_task::run_quota_sync;
use meridian_metering::usage::meter::UsageMeteringService;
use meridian_mirror::Links;
use meridian_reads::context::{NodeComponents, NodeContext};
use meridian_reads::reads::ReadRouter;
use meridian_sessions::ProtocolSessionFactory;
use meridian_shard::ShardHost;
use meridian_stats::StatsCollector;
use meridian_transport::connections::ConnectionSlots;
use meridian_transport::listener::{HttpLimits, serve as serve_clients};
use tokio::task::{JoinHandle, JoinSet};
use tokio_util::sync::CancellationToken;

use super::error::ServeError;
use super::listeners::{ClientListeners, accept_connections, wait_for_listener_failure};
use super::node_info::LocalNodeInfo;
use super::routes::{HealthService, build_routes};
use super::tiering::open_tier;
use super::{ApiServicesSlot, Node, kafka, schema_registry};
use crate::config::{ConsoleSection, DiskFullAction};
use crate::owner_key;

const MAX_REQUESTS_PER_CONNECTION: u32 = 256;
/// Maximum HTTP/2 frame size accepted from clients. Larger than the 16 KiB default, so that most batches need only one
/// or two system calls, at the cost of more memory per connection.
const MAX_CLIENT_HTTP2_FRAME_BYTES: u32 = 128 * 1024;
/// How long a starting node waits for its shards' leaders before it serves reads from local data, which may be stale. A
/// node usually starts in less time than this.
const DELAY_BEFORE_STALE_READS: Duration = Duration::from_secs(5);
/// How long startup waits for the catalog to register a pending owner key.
const OWNER_KEY_REGISTRATION_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a stopping node waits for in-flight requests.
const REQUEST_DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Builds the API services, which are all reachable through the returned `Admin`.
pub(super) fn build_api_services(
    node: &Node,
    shard_host: &Arc<ShardHost>,
    links: &Arc<Links>,
    serving_slot: &ApiServicesSlot,
) -> Admin {
    let limits = &node.config.limits;
    let context = NodeContext::new(NodeComponents {
        local_node: node.local_node.clone(),
        catalog: node.catalog.clone(),
        shard_host: shard_host.clone(),
        links: links.clone(),
        region: node.region.clone(),
        peer_channels: node.client_request_dialer.clone(),
        mirrored_positions: node.durable_marks.clone(),
        clock: node.clock.clone(),
        metrics: node.metrics.clone(),
        step_tracer: node.step_tracer.clone(),
        node_info: Arc::new(LocalNodeInfo::new(node, serving_slot)),
    });
    let gateway = Gateway::new(
        ReadRouter::new(
            context,
            node.config.storage.when_full == DiskFullAction::DropOldest,
            open_tier(node),
        ),
        GatewayConfig {
            request_budget_bytes: limits.publish_bytes_in_flight.0,
            max_concurrent_requests: limits.requests,
            delivery_budget_bytes: limits.delivery_bytes_in_flight.0,
            max_subscribers: limits.subscribers,
            subscriber_buffer_bytes: limits.subscriber_buffer_bytes.0 as usize,
            latest_by_key_budget_bytes: limits.latest_by_key_bytes.0,
            internal_memory_limits: limits.internal.gateway_memory_limits,
            slow_reader_timeout: limits.slow_reader.into(),
            auth_required: node.config.auth.required,
            token_verifier: node.token_verifier.clone(),
            login_config: node.config.login_provider().map(|provider| provider.config),
            accepts_client_certificates: node.config.tls.client_ca.is_some(),
            rejects_older_certificates: node.config.auth.reject_older_certificates == Some(true),
            environment: console_environment(&node.config.console),
        },
    );
    let groups = GroupManager::new(gateway.clone(), limits.group_bytes.0);
    Admin::new(groups, BillingManager::new(UsageMeteringService::new(gateway, node.config.data_dir())))
}

/// The environment label for the console, if one is configured.
fn console_environment(console: &ConsoleSection) -> Option<EnvironmentBadge> {
    let (name, colour) = (console.environment.clone(), console.colour.clone());
    (!name.is_empty()).then_some(EnvironmentBadge { name, colour })
}

/// The running client, Kafka and schema registry listeners, and the gateway's background tasks.
pub(super) struct ClientServers {
    admin_api: Admin,
    grpc_web: GrpcWebHandler,
    health: HealthService,
    grpc_task: JoinHandle<Result<(), Infallible>>,
    kafka_task: JoinHandle<Result<(), Infallible>>,
    registry_task: JoinHandle<Result<(), Infallible>>,
    /// A start signal: the Kafka and schema registry listeners begin serving when this token is cancelled.
    start_serving_token: CancellationToken,
    shutdown_token: CancellationToken,
    _tasks: JoinSet<()>,
}

impl ClientServers {
    /// Starts the listeners and the background tasks.
    ///
    /// # Errors
    /// The gRPC routes cannot be built, which indicates a broken build.
    pub async fn start(
        node: &Node,
        admin_api: Admin,
        stats: &StatsCollector,
        listeners: ClientListeners,
    ) -> Result<Self, ServeError> {
        let mut tasks = JoinSet::new();
        let (gateway, groups, billing) = (admin_api.gateway(), admin_api.groups(), admin_api.billing());
        tasks.spawn(gateway.clone().run_audit_tasks());
        tasks.spawn(groups.clone().run_transaction_monitor());
        tasks.spawn(run_queue_resumer(groups.clone()));
        tasks.spawn(run_home_follower(groups.clone()));
        tasks.spawn(run_tenant_mover(groups.clone()));
        tasks.spawn(meridian_groups::restriction::run_state_encryption(groups.clone()));
        tasks.spawn(run_group_compaction(groups.clone(), node.config.storage.dropped_leaves_within.get()));
        tasks.spawn(run_quota_sync(billing.metering_service().clone()));
        tasks.spawn(billing.metering_service().clone().run_metering());
        tasks.spawn(run_billing_gauge_updates(billing.clone()));
        tasks.spawn(admin_api.clone().run_shard_end_sampler());
        tasks.spawn(meridian_reads::sole_copies::run_sole_copy_surveys(admin_api.reads().clone()));
        tasks.spawn(meridian_reads::written_bytes::run_written_bytes_snapshots(admin_api.reads().clone()));
        tasks.spawn(admin_api.clone().watch_deletions());
        tasks.spawn(meridian_admin::operate::set_draining::run_shard_set_draining(admin_api.clone()));
        tasks.spawn(meridian_admin::operate::set_erasure::run_shard_set_erasure(admin_api.clone()));
        tasks.spawn(meridian_admin::operate::move_cleanup::run_move_cleanups(admin_api.clone()));
        tasks.spawn(meridian_admin::stream_moves::coordinator::run_stream_moves(admin_api.clone()));
        tasks.spawn(gateway.sequencer().clone().run_loss_marking());
        let known_ends = meridian_admin::homes::known_ends::known_ends_lookup(admin_api.clone());
        let tiered_hlcs = || meridian_reads::tier::extents::tiered_hlc_lookup(admin_api.reads().clone());
        tasks.spawn(meridian_region::run_shard_restores(node.region.clone(), known_ends, tiered_hlcs()));
        tasks.spawn(meridian_region::run_late_frame_recovery(node.region.clone(), tiered_hlcs()));
        tasks.spawn(meridian_admin::homes::mover::run_home_moves(admin_api.clone()));
        tasks.spawn(meridian_admin::homes::mover::run_late_event_appender(admin_api.clone()));
        tasks.spawn(meridian_admin::homes::conversion::run_conversions(admin_api.clone()));
        tasks.spawn(meridian_admin::homes::mover::run_voter_changes(admin_api.clone()));
        tasks.spawn(meridian_admin::homes::domain_mover::run_domain_moves(admin_api.clone()));
        tasks.spawn(meridian_admin::homes::automatic_failover::run_domain_failover(admin_api.clone()));
        tasks.spawn(meridian_admin::homes::catalog_leader::run_catalog_leader_placement(admin_api.clone()));
        tasks.spawn(meridian_reads::receipt_exchange::run_receipt_exchange(gateway.reads().clone()));
        tasks.spawn(gateway.clone().run_sequencer());
        tasks.spawn(meridian_reads::lane_index::run_producer_lookups(gateway.reads().clone()));
        tasks.spawn(meridian_reads::tier::monitor::run_tier_monitor(gateway.reads().clone()));
        tasks.spawn(meridian_reads::seals::run_barrier_requests(gateway.reads().clone()));
        tasks.spawn(meridian_admin::homes::automatic_failover::run_automatic_failover(admin_api.clone()));
        tasks.spawn(meridian_admin::operate::failover::operation::resume_interrupted_failovers(
            admin_api.clone(),
        ));
        tasks.spawn(admin_api.clone().poll_regions_storing_gaps());
        tasks.spawn(meridian_admin::homes::excluded_commits::run_excluded_commit_counter(admin_api.clone()));
        tasks.spawn(admin_api.clone().watch_stalled_transactions());
        tasks.spawn(meridian_admin::operate::remove_region::run_region_removals(admin_api.clone()));
        tasks.spawn(meridian_admin::operate::extra_listeners::poll_remote_listener_addresses(
            admin_api.clone(),
        ));
        tasks.spawn(run_overview_sampler(admin_api.clone()));
        tasks.spawn(activate_region_when_caught_up(admin_api.clone()));
        let (routes, health) = build_routes(&admin_api, stats)
            .await
            .map_err(|error| ServeError::ListenerFailed(error.to_string()))?;
        let (start_serving_token, shutdown_token) = (CancellationToken::new(), CancellationToken::new());
        let limits = &node.config.limits;
        let flow_control_window_bytes = u32::try_from(limits.connection_window_bytes.0).unwrap_or(u32::MAX);
        let max_connection_age = node.config.tls.connection_age.into();
        let tls = node.tls.client_listener_tls.clone();
        let http_limits = HttpLimits {
            flow_control_window_bytes,
            max_frame_bytes: MAX_CLIENT_HTTP2_FRAME_BYTES,
            max_concurrent_requests: MAX_REQUESTS_PER_CONNECTION,
            max_connection_age,
        };
        let connection_slots = ConnectionSlots::new(limits.connections);
        let kafka_task = kafka::serve(
            node,
            listeners.kafka_listeners,
            (groups, routes.clone()),
            &connection_slots,
            [start_serving_token.clone(), shutdown_token.clone()],
        );
        let registry_task = schema_registry::serve(
            node,
            listeners.registry_listeners,
            ProtocolSessionFactory::new(groups, routes.clone()),
            [start_serving_token.clone(), shutdown_token.clone()],
        );
        let incoming =
            accept_connections(listeners.grpc_listeners, "client", &connection_slots, &node.metrics);
        let grpc_web = GrpcWebHandler::new(gateway, routes.clone());
        let (services, kafka_port) =
            (ClientService::new(gateway, routes), node.config.listen.kafka.map(|address| address.port()));
        let serve_future = serve_clients(
            incoming,
            tls,
            services,
            serve_http1,
            http_limits,
            kafka_port,
            shutdown_token.clone(),
        );
        let grpc_task = tokio::spawn(async {
            serve_future.await;
            Ok(())
        });
        Ok(Self {
            admin_api,
            grpc_web,
            health,
            grpc_task,
            kafka_task,
            registry_task,
            start_serving_token,
            shutdown_token,
            _tasks: tasks,
        })
    }

    /// The gateway's services, for gRPC-Web calls from browsers.
    pub fn grpc_web_handler(&self) -> GrpcWebHandler {
        self.grpc_web.clone()
    }

    /// Marks the gateway as ready once the shards are ready, and runs until a listener fails.
    pub async fn serve(&mut self, node: &Node, host: &ShardHost) -> ServeError {
        let Self {
            admin_api: admin, health, grpc_task, kafka_task, registry_task, start_serving_token, ..
        } = self;
        let gateway = admin.gateway();
        let serve_future = async {
            let shards_ready = node.region.wait_until_ready(host);
            tokio::pin!(shards_ready);
            if tokio::time::timeout(DELAY_BEFORE_STALE_READS, &mut shards_ready).await.is_err() {
                gateway.start_serving_reads();
                start_serving_token.cancel();
                tracing::warn!(
                    "this node is read-only for now: some shards have no reachable leader or are still \
                     catching up. Reads use local data, and publishes are rejected"
                );
                shards_ready.await;
            }
            // Register the owner API key before serving, because the first client may be the owner, possibly using
            // SCRAM.
            let needs_scram = node.config.auth.required && node.config.listen.kafka.is_some();
            let register_owner_key = async {
                if needs_scram && owner_key::has_pending_owner_key(&node.config) {
                    try_enable_scram(gateway).await;
                }
                owner_key::register_pending_owner_keys(&node.config, gateway).await;
            };
            let _ = tokio::time::timeout(OWNER_KEY_REGISTRATION_TIMEOUT, register_owner_key).await;
            gateway.set_ready();
            start_serving_token.cancel();
            health.set_serving(true).await;
            tracing::info!(client = %node.config.listen.client, "ready");
            tokio::join!(
                admin.clone().run_address_checks(),
                run_key_usage_writer(gateway.clone()),
                owner_key::run_owner_key_registration_loop(&node.config, gateway),
                OptionFuture::from(needs_scram.then(|| enable_scram(gateway))),
            );
        };
        tokio::select! {
            () = serve_future => std::future::pending().await,
            error = wait_for_listener_failure("client", grpc_task) => error,
            error = wait_for_listener_failure("kafka", kafka_task) => error,
            error = wait_for_listener_failure("schema_registry", registry_task) => error,
        }
    }

    /// Fails gRPC health checks from now on. Requests are still served.
    pub async fn report_not_serving(&mut self) {
        self.health.set_serving(false).await;
    }

    /// Rejects new requests and waits for in-flight ones.
    pub async fn drain(mut self) {
        self.admin_api.start_draining();
        self.shutdown_token.cancel();
        tokio::join!(
            wait_for_listener_shutdown(&mut self.grpc_task),
            wait_for_listener_shutdown(&mut self.kafka_task),
            wait_for_listener_shutdown(&mut self.registry_task)
        );
        let (gateway, meter) = (self.admin_api.gateway(), self.admin_api.billing().metering_service());
        tokio::join!(Box::pin(gateway.flush_audit()), Box::pin(meter.finish_metering()));
    }
}

/// Waits for a closing listener, and aborts it after [`REQUEST_DRAIN_TIMEOUT`].
async fn wait_for_listener_shutdown(listener: &mut JoinHandle<Result<(), Infallible>>) {
    if !listener.is_finished() && tokio::time::timeout(REQUEST_DRAIN_TIMEOUT, &mut *listener).await.is_err() {
        listener.abort();
    }
}
