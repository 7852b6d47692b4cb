//! The services of the client listener.

use std::sync::Arc;
use std::sync::atomic::AtomicU32;

use meridian_wire::v1::access_service_server::AccessServiceServer;
use meridian_wire::v1::backup_service_server::BackupServiceServer;
use meridian_wire::v1::billing_service_server::BillingServiceServer;
use meridian_wire::v1::event_service_server::EventServiceServer;
use meridian_wire::v1::group_service_server::GroupServiceServer;
use meridian_wire::v1::queue_service_server::QueueServiceServer;
use meridian_wire::v1::stream_service_server::StreamServiceServer;
use meridian_wire::{CLIENT_DESCRIPTORS, v1};
use tonic::service::Routes;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use crate::access::access_service::AccessApi;
use crate::admission::door::Door;
use crate::billing::billing_service::BillingApi;
use crate::event_service::Events;
use crate::gateway::Gateway;
use crate::groups::backup_service::Backups;
use crate::groups::group_service::Groups;
use crate::groups::queue_service::Queues;
use crate::operate::node_proxy::NodeProxy;
use crate::streams::stream_service::Streams;
use crate::transport::call_limits::MESSAGE_BYTES;

/// Names for health checks; the first is the whole server.
const SERVICES: [&str; 12] = [
    "",
    v1::event_service_server::SERVICE_NAME,
    v1::group_service_server::SERVICE_NAME,
    v1::queue_service_server::SERVICE_NAME,
    v1::stream_service_server::SERVICE_NAME,
    v1::cluster_service_server::SERVICE_NAME,
    v1::access_service_server::SERVICE_NAME,
    v1::billing_service_server::SERVICE_NAME,
    v1::backup_service_server::SERVICE_NAME,
    "grpc.health.v1.Health",
    "grpc.reflection.v1.ServerReflection",
    "grpc.reflection.v1alpha.ServerReflection",
];

/// The gRPC health service.
pub struct Health(HealthReporter);

impl Health {
    /// Sets the status of all services.
    pub async fn set_serving(&self, is_serving: bool) {
        let status = if is_serving { ServingStatus::Serving } else { ServingStatus::NotServing };
        for service in SERVICES {
            self.0.set_service_status(service, status).await;
        }
    }
}

/// All services of the client listener, with reflection and health. Health says NOT_SERVING until told otherwise.
///
/// # Errors
/// The descriptors cannot be read: a build that is broken.
pub async fn routes(gateway: &Gateway) -> Result<(Routes, Health), tonic_reflection::server::Error> {
    let (health, health_service) = tonic_health::server::health_reporter();
    let health = Health(health);
    health.set_serving(false).await;
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(CLIENT_DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            // Otherwise each of its two versions would list only itself.
            .include_reflection_service(false)
            .register_encoded_file_descriptor_set(tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET)
    };
    let round_robin = Arc::<AtomicU32>::default();
    let events = Door::new(gateway, move |gateway| {
        EventServiceServer::new(Events::new(gateway, round_robin.clone()))
            .max_decoding_message_size(MESSAGE_BYTES)
            .max_encoding_message_size(2 * MESSAGE_BYTES)
    });
    let streams = Door::new(gateway, |gateway| StreamServiceServer::new(Streams(gateway)));
    let access = Door::new(gateway, |gateway| AccessServiceServer::new(AccessApi(gateway)));
    let billing = Door::new(gateway, |gateway| BillingServiceServer::new(BillingApi(gateway)));
    let groups = Door::new(gateway, |gateway| GroupServiceServer::new(Groups(gateway)));
    let queues = Door::new(gateway, |gateway| QueueServiceServer::new(Queues(gateway)));
    let routes = Routes::new(health_service)
        .add_service(reflection().build_v1()?)
        .add_service(reflection().build_v1alpha()?)
        .add_service(events)
        .add_service(groups)
        .add_service(queues)
        .add_service(streams)
        .add_service(access)
        .add_service(billing)
        .add_service(Door::new(gateway, |gateway| BackupServiceServer::new(Backups(gateway))))
        .add_service(Door::new(gateway, NodeProxy::for_clients));
    Ok((routes.prepare(), health))
}
