//! Tests of the services that load balancers and tools use: health, reflection and topology.

use std::collections::BTreeSet;

use meridian_wire::v1;
use tonic::Status;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;
use tonic_reflection::pb::v1::{ServerReflectionRequest, ServerReflectionResponse};

use crate::support::*;

async fn query_reflection(
    node: &TestNode,
    query: MessageRequest,
) -> Result<ServerReflectionResponse, Status> {
    let request = ServerReflectionRequest { host: String::new(), message_request: Some(query) };
    let mut client = ServerReflectionClient::new(node.channel.clone());
    let mut responses =
        client.server_reflection_info(tokio_stream::once(request)).await.unwrap().into_inner();
    responses.message().await.map(|response| response.expect("an answer"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_listener_serves_reflection_health_and_topology() {
    let node = TestNode::start().await;
    assert_eq!(node.health().await, Some(ServingStatus::Serving));

    let response = query_reflection(&node, MessageRequest::ListServices(String::new())).await.unwrap();
    let Some(MessageResponse::ListServicesResponse(list)) = response.message_response else {
        panic!("{response:?}")
    };
    let service_names: BTreeSet<&str> = list.service.iter().map(|service| service.name.as_str()).collect();
    let expected_services = [
        "grpc.health.v1.Health",
        "grpc.reflection.v1.ServerReflection",
        "grpc.reflection.v1alpha.ServerReflection",
        "meridian.v1.AccessService",
        "meridian.v1.BackupService",
        "meridian.v1.BillingService",
        "meridian.v1.ClusterService",
        "meridian.v1.DryRunService",
        "meridian.v1.EventService",
        "meridian.v1.GroupService",
        "meridian.v1.LinkService",
        "meridian.v1.QueueService",
        "meridian.v1.SchemaService",
        "meridian.v1.SearchService",
        "meridian.v1.StatsService",
        "meridian.v1.StreamService",
        "meridian.v1.TieringService",
        "meridian.v1.TopologyService",
    ];
    assert_eq!(service_names, BTreeSet::from(expected_services));
    // The health service reports each expected service as serving, and does not know the peer service.
    let mut health_client = HealthClient::new(node.channel.clone());
    for service in expected_services {
        let request = HealthCheckRequest { service: service.to_owned() };
        assert_eq!(
            health_client.check(request).await.unwrap().into_inner().status(),
            ServingStatus::Serving,
            "{service}"
        );
    }
    let request = HealthCheckRequest { service: "meridian.v1.PeerService".to_owned() };
    assert_eq!(health_client.check(request).await.unwrap_err().code(), tonic::Code::NotFound);
    for peer_service in ["meridian.v1.PeerService", "meridian.v1.RaftService"] {
        let request = http::Uri::try_from(format!("/{peer_service}/Greet")).unwrap();
        let mut grpc = tonic::client::Grpc::new(node.channel.clone());
        grpc.ready().await.unwrap();
        let codec = meridian_wire::BoundedCodec::<v1::Hello, v1::Hello>::default();
        let path = request.path_and_query().unwrap().clone();
        let response = grpc.unary(tonic::Request::new(v1::Hello::default()), path, codec).await;
        assert_eq!(
            response.unwrap_err().code(),
            tonic::Code::Unimplemented,
            "{peer_service} is not for clients"
        );
    }
    let symbol_request = MessageRequest::FileContainingSymbol("meridian.v1.PublishRequest".into());
    let response = query_reflection(&node, symbol_request).await.unwrap();
    let Some(MessageResponse::FileDescriptorResponse(files)) = response.message_response else {
        panic!("{response:?}")
    };
    assert!(!files.file_descriptor_proto.is_empty());
    let symbol_request = MessageRequest::FileContainingSymbol("meridian.v1.RaftAppendRequest".into());
    let not_found_status = query_reflection(&node, symbol_request).await.expect_err("that is between nodes");
    assert_eq!(not_found_status.code(), tonic::Code::NotFound);

    let topology = node.cluster().get_topology(v1::GetTopologyRequest {}).await.unwrap().into_inner();
    assert_eq!(topology.cluster_uuid, node.config.cluster.uuid.to_string());
    assert_eq!((topology.region.as_str(), topology.node, topology.catalog_leader), ("us", 1, Some(1)));
    assert_eq!((topology.regions[0].shards, topology.regions[0].incarnation), (4, 1));
    assert_eq!(topology.nodes[0].endpoint, node.config.cluster.nodes[0].client);
    let lag = node.cluster().get_lag(v1::GetLagRequest {}).await.unwrap().into_inner();
    assert!(lag.inbound.is_empty() && lag.outbound.is_empty(), "one region has no links");
}
