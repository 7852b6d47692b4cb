//! Tests that a client is given the addresses of the listener that it connects through.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::{DescribeClusterRequest, FindCoordinatorRequest, MetadataRequest};
use meridian_node::config::{ExtraListener, NodeConfig};
use meridian_wire::v1::cluster_service_client::ClusterServiceClient;
use meridian_wire::{NODE_METADATA_KEY, v1};
use tonic::Request;
use tonic::transport::{Channel, Endpoint};

use crate::kafka_client::{KafkaClient, add_kafka_listener, to_topic_name};
use crate::support::*;

/// Gives a node a Kafka listener, and an extra listener named `external` for both protocols.
pub fn add_external_listener(config: &mut NodeConfig) {
    add_kafka_listener(config);
    let ports = meridian_node::ports::reserve_free_ports(2).unwrap();
    let [client, kafka] = [ports[0], ports[1]].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
    config.listen.extra = vec![ExtraListener {
        name: "external".to_owned(),
        client: Some(client),
        advertise_client: Some(format!("http://localhost:{}", client.port())),
        kafka: Some(kafka),
        advertise_kafka: Some(format!("localhost:{}", kafka.port()).parse().unwrap()),
    }];
}

fn external(node: &TestNode) -> &ExtraListener {
    &node.config.listen.extra[0]
}

async fn add_node(first: &TestNode, configure: fn(&mut NodeConfig)) -> TestNode {
    let mut node = first.format_node_in("us");
    configure(&mut node.config);
    first.admit(&node).await;
    node.restart().await;
    node
}

/// Returns each node's endpoint, as reported by node `responder` through `channel`.
async fn endpoints(channel: &Channel, responder: &TestNode) -> BTreeMap<u32, String> {
    let mut request = Request::new(v1::GetTopologyRequest {});
    request.metadata_mut().insert(NODE_METADATA_KEY, responder.config.node.id.0.into());
    let topology = ClusterServiceClient::new(channel.clone()).get_topology(request).await.unwrap();
    topology.into_inner().nodes.into_iter().map(|node| (node.id, node.endpoint)).collect()
}

/// Returns each broker's address, as reported by Metadata.
async fn brokers(client: &mut KafkaClient) -> BTreeMap<i32, String> {
    let brokers = client.call(12, MetadataRequest::default()).await.brokers.into_iter();
    brokers.map(|broker| (broker.node_id.0, format!("{}:{}", broker.host.as_str(), broker.port))).collect()
}

fn broker_id(node: &TestNode) -> i32 {
    i32::try_from(node.config.node.id.0).unwrap()
}

async fn check_grpc(us: [&TestNode; 3], eu: &TestNode) {
    let [first, second, without_listener] = us;
    let nodes = [first, second, without_listener, eu];
    let default_endpoints =
        BTreeMap::from(nodes.map(|node| (node.config.node.id.0, node.config.advertised_addresses().1)));
    let mut external_endpoints = default_endpoints.clone();
    for node in [first, second, eu] {
        external_endpoints.insert(node.config.node.id.0, external(node).advertise_client.clone().unwrap());
    }
    let url = format!("http://{}", external(first).client.unwrap());
    let channel = Endpoint::from_shared(url).unwrap().connect_lazy();
    // The calls for the other two responders are forwarded.
    for responder in [first, second, eu] {
        wait_until("the external addresses are known", async || {
            endpoints(&channel, responder).await == external_endpoints
        })
        .await;
        assert_eq!(endpoints(&first.channel, responder).await, default_endpoints);
    }
}

async fn check_kafka(us: [&TestNode; 3]) {
    let [first, second, _] = us;
    let default_brokers =
        BTreeMap::from(us.map(|node| (broker_id(node), node.config.kafka_address().unwrap().to_string())));
    let external_brokers = BTreeMap::from(
        [first, second]
            .map(|node| (broker_id(node), external(node).advertise_kafka.as_ref().unwrap().to_string())),
    );
    let mut inside = KafkaClient::connect(first).await;
    let mut outside = KafkaClient::connect_to(external(first).kafka.unwrap()).await;
    wait_until("all brokers are listed", async || brokers(&mut inside).await == default_brokers).await;
    wait_until("the external brokers are listed", async || brokers(&mut outside).await == external_brokers)
        .await;

    let described = outside.call(0, DescribeClusterRequest::default()).await.brokers.into_iter();
    let described: BTreeMap<i32, String> = described
        .map(|broker| (broker.broker_id.0, format!("{}:{}", broker.host.as_str(), broker.port)))
        .collect();
    assert_eq!(described, external_brokers);

    let topic = MetadataRequestTopic::default().with_name(Some(to_topic_name("orders")));
    let metadata = outside.call(12, MetadataRequest::default().with_topics(Some(vec![topic]))).await;
    let partitions = &metadata.topics[0].partitions;
    assert_eq!(partitions.len(), 8);
    assert!(partitions.iter().all(|partition| external_brokers.contains_key(&partition.leader_id.0)));

    // Both listeners must name the same coordinator. Shards can move between the two requests.
    for group in ["a", "b", "c", "d"] {
        let request = FindCoordinatorRequest::default().with_key(group.into());
        wait_until("both listeners agree on the coordinator", async || {
            let expected = inside.call(3, request.clone()).await;
            let found = outside.call(3, request.clone()).await;
            let address = format!("{}:{}", found.host.as_str(), found.port);
            expected.error_code == 0
                && match external_brokers.get(&expected.node_id.0) {
                    Some(external_address) => {
                        found.node_id == expected.node_id && address == *external_address
                    }
                    None => found.error_code == ResponseError::CoordinatorNotAvailable.code(),
                }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_get_the_addresses_of_their_listener() {
    let founders = TestNode::start_regions(&["us", "eu"], add_external_listener).await;
    let (first, eu) = (&founders[0], &founders[1]);
    first.create_stream("orders", 8).await;
    let second = add_node(first, add_external_listener).await;
    let without_listener = add_node(first, |config| config.listen.extra.clear()).await;
    Box::pin(check_grpc([first, &second, &without_listener], eu)).await;
    Box::pin(check_kafka([first, &second, &without_listener])).await;
}
