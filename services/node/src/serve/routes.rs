//! Assembles the gRPC services of the client listener.

use std::sync::Arc;
use std::sync::atomic::AtomicU32;

use meridian_wire::v1::access_service_server::AccessServiceServer;
use meridian_wire::v1::backup_service_server::BackupServiceServer;
use meridian_wire::v1::billing_service_server::BillingServiceServer;
use meridian_wire::v1::dry_run_service_server::DryRunServiceServer;
use meridian_wire::v1::event_service_server::EventServiceServer;
use meridian_wire::v1::group_service_server::GroupServiceServer;
use meridian_wire::v1::link_service_server::LinkServiceServer;
use meridian_wire::v1::queue_service_server::QueueServiceServer;
use meridian_wire::v1::schema_service_server::SchemaServiceServer;
use meridian_wire::v1::search_service_server::SearchServiceServer;
use meridian_wire::v1::stats_service_server::StatsServiceServer;
use meridian_wire::v1::stream_service_server::StreamServiceServer;
use meridian_wire::v1::tiering_service_server::TieringServiceServer;
use meridian_wire::v1::topology_service_server::TopologyServiceServer;
use meridian_wire::{CLIENT_DESCRIPTORS, v1};
use tonic::service::Routes;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use meridian_admin::access::access_service::AccessApi;
use meridian_admin::admin::Admin;
use meridian_admin::backup_service::BackupApi;
use meridian_admin::operate::dry_run_service::DryRunApi;
use meridian_admin::operate::link_service::LinkApi;
use meridian_admin::operate::node_proxy::{NodeProxy, cluster_service};
use meridian_admin::operate::topology_service::TopologyApi;
use meridian_admin::streams::stream_service::StreamApi;
use meridian_admin::tiering_service::TieringApi;
use meridian_gateway::Gateway;
use meridian_gateway::admission::auth_service::AuthService;
use meridian_gateway::event_service::EventApi;
use meridian_groups::group_service::GroupApi;
use meridian_groups::queue_service::QueueApi;
use meridian_metering::billing::billing_service::BillingApi;
use meridian_registry::SchemaApi;
use meridian_search::{SearchApi, SearchLimiter};
use meridian_stats::{StatsApi, StatsCollector};
use meridian_transport::call_limits::MAX_MESSAGE_BYTES;

/// Service names for health checks. The empty name stands for the whole server.
const HEALTH_SERVICE_NAMES: [&str; 19] = [
    "",
    v1::event_service_server::SERVICE_NAME,
    v1::group_service_server::SERVICE_NAME,
    v1::queue_service_server::SERVICE_NAME,
    v1::stream_service_server::SERVICE_NAME,
    v1::cluster_service_server::SERVICE_NAME,
    v1::topology_service_server::SERVICE_NAME,
    v1::link_service_server::SERVICE_NAME,
    v1::tiering_service_server::SERVICE_NAME,
    v1::access_service_server::SERVICE_NAME,
    v1::billing_service_server::SERVICE_NAME,
    v1::backup_service_server::SERVICE_NAME,
    v1::schema_service_server::SERVICE_NAME,
    v1::search_service_server::SERVICE_NAME,
    v1::stats_service_server::SERVICE_NAME,
    v1::dry_run_service_server::SERVICE_NAME,
    "grpc.health.v1.Health",
    "grpc.reflection.v1.ServerReflection",
    "grpc.reflection.v1alpha.ServerReflection",
];

/// The gRPC health service.
pub struct HealthService(HealthReporter);

impl HealthService {
    /// Sets the status of all services.
    pub async fn set_serving(&self, is_serving: bool) {
        let status = if is_serving { ServingStatus::Serving } else { ServingStatus::NotServing };
        for service in HEALTH_SERVICE_NAMES {
            self.0.set_service_status(service, status).await;
        }
    }
}

/// Builds all services of the client listener, including reflection and health. Health starts as NOT_SERVING.
///
/// # Errors
/// Fails if the embedded descriptors cannot be decoded, which indicates a broken build.
pub async fn build_routes(
    admin: &Admin,
    stats: &StatsCollector,
) -> Result<(Routes, HealthService), tonic_reflection::server::Error> {
    let (health, health_service) = tonic_health::server::health_reporter();
    let health = HealthService(health);
    health.set_serving(false).await;
    let reflection_builder = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(CLIENT_DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            // Register both reflection versions explicitly, because by default each would list only itself.
            .include_reflection_service(false)
            .register_encoded_file_descriptor_set(tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET)
    };
    let gateway = admin.gateway();
    let round_robin_counter = Arc::<AtomicU32>::default();
    let events = AuthService::new(gateway, move |gateway| {
        EventServiceServer::new(EventApi::new(gateway, round_robin_counter.clone()))
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(2 * MAX_MESSAGE_BYTES)
    });
    let backup_service = wrap_with_auth(gateway, admin, |admin, caller_gateway| {
        BackupServiceServer::new(BackupApi(admin.with_gateway(caller_gateway)))
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
    });
    let search_service = wrap_with_auth(gateway, &SearchLimiter::default(), |limiter, caller_gateway| {
        SearchServiceServer::new(SearchApi { gateway: caller_gateway, limiter: limiter.clone() })
    });
    let stats_service = wrap_with_auth(gateway, stats, |stats, caller_gateway| {
        StatsServiceServer::new(StatsApi::new(stats.clone(), caller_gateway))
    });
    let dry_runs = wrap_with_auth(gateway, admin, |admin, caller_gateway| {
        NodeProxy::for_clients(admin.with_gateway(caller_gateway), dry_run_service)
    });
    let routes = routes_with_dry_runs(admin)
        .add_service(health_service)
        .add_service(reflection_builder().build_v1()?)
        .add_service(reflection_builder().build_v1alpha()?)
        .add_service(events)
        .add_service(backup_service)
        .add_service(search_service)
        .add_service(stats_service)
        .add_service(dry_runs);
    Ok((routes.prepare(), health))
}

pub(super) fn dry_run_service(admin: Admin) -> DryRunServiceServer<DryRunApi> {
    DryRunServiceServer::new(DryRunApi { admin, build_routes: routes_with_dry_runs })
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
}

/// Builds the services that have dry runs. Each dry run builds its own, from an `Admin` with forked state.
fn routes_with_dry_runs(admin: &Admin) -> Routes {
    let gateway = admin.gateway();
    let (group_manager, billing_service) = (admin.groups(), admin.billing());
    let group_service = wrap_with_auth(gateway, group_manager, |group_manager, caller_gateway| {
        GroupServiceServer::new(GroupApi(group_manager.with_gateway(caller_gateway)))
    });
    let queue_service = wrap_with_auth(gateway, group_manager, |group_manager, caller_gateway| {
        QueueServiceServer::new(QueueApi(group_manager.with_gateway(caller_gateway)))
    });
    let billing_service = wrap_with_auth(gateway, billing_service, |billing_service, caller_gateway| {
        BillingServiceServer::new(BillingApi(billing_service.with_gateway(caller_gateway)))
    });
    let streams = wrap_with_auth(gateway, admin, |admin, caller_gateway| {
        StreamServiceServer::new(StreamApi(admin.with_gateway(caller_gateway)))
    });
    let cluster = wrap_with_auth(gateway, admin, |admin, caller_gateway| {
        NodeProxy::for_clients(admin.with_gateway(caller_gateway), cluster_service)
    });
    let topology_service = wrap_with_auth(gateway, admin, |admin, caller_gateway| {
        TopologyServiceServer::new(TopologyApi(admin.with_gateway(caller_gateway)))
    });
    let link_service = wrap_with_auth(gateway, admin, |admin, caller_gateway| {
        LinkServiceServer::new(LinkApi(admin.with_gateway(caller_gateway)))
    });
    let tiering_service = wrap_with_auth(gateway, admin, |admin, caller_gateway| {
        TieringServiceServer::new(TieringApi(admin.with_gateway(caller_gateway)))
    });
    let access_service = wrap_with_auth(gateway, admin, |admin, caller_gateway| {
        AccessServiceServer::new(AccessApi(admin.with_gateway(caller_gateway)))
    });
    let schema_service = AuthService::new(gateway, |caller_gateway| {
        SchemaServiceServer::new(SchemaApi(caller_gateway)).max_decoding_message_size(MAX_MESSAGE_BYTES)
    });
    Routes::new(group_service)
        .add_service(queue_service)
        .add_service(streams)
        .add_service(access_service)
        .add_service(billing_service)
        .add_service(topology_service)
        .add_service(link_service)
        .add_service(tiering_service)
        .add_service(schema_service)
        .add_service(cluster)
}

/// Authenticates each call, and serves it with a server that `build_service` creates from `state` and the caller's
/// gateway.
fn wrap_with_auth<T: Clone, S>(
    gateway: &Gateway,
    state: &T,
    build_service: fn(&T, Gateway) -> S,
) -> AuthService<impl Fn(Gateway) -> S + Clone + use<T, S>> {
    let state = state.clone();
    AuthService::new(gateway, move |caller_gateway| build_service(&state, caller_gateway))
}
