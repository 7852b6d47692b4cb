//! Tests that `ClusterService` calls are forwarded to the node that they name, so a client needs only one working
//! address.

use std::net::SocketAddr;

use meridian_sdk::verify::{RemoteCopy, verify};
use meridian_sdk::{Client, ClientOptions, Event, PublisherOptions, SdkError};
use meridian_types::NodeId;
use meridian_wire::v1::cluster_service_client::ClusterServiceClient;
use meridian_wire::{CLUSTER_METADATA_KEY, NODE_METADATA_KEY, Reason, v1};
use tokio::net::TcpSocket;
use tonic::Request;
use tonic::metadata::MetadataMap;
use tonic::transport::Endpoint;

use crate::support::*;

/// Reserves a port on which nothing listens.
fn reserve_unused_address() -> (TcpSocket, SocketAddr) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = socket.local_addr().unwrap();
    (socket, address)
}

/// Starts two regions whose advertised client addresses are unreachable, as behind a port mapping.
async fn start_with_unreachable_addresses() -> (Vec<TestNode>, Vec<TcpSocket>) {
    let (sockets, unused_address): (Vec<_>, Vec<_>) = (0..2).map(|_| reserve_unused_address()).unzip();
    let nodes = TestNode::start_regions(&["us", "eu"], |config| {
        for (node, unused_address) in config.cluster.nodes.iter_mut().zip(&unused_address) {
            node.client = format!("http://{unused_address}");
        }
    });
    (nodes.await, sockets)
}

fn request_for_node<T>(node: &'static str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(NODE_METADATA_KEY, node.parse().unwrap());
    request
}

fn responding_node(metadata: &MetadataMap) -> &str {
    metadata.get(NODE_METADATA_KEY).expect("every response names its node").to_str().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwards_call_to_named_node() {
    let (mut nodes, _sockets) = start_with_unreachable_addresses().await;
    let mut us_cluster_client = nodes[0].cluster();
    let local_response = us_cluster_client.get_topology(v1::GetTopologyRequest {}).await.unwrap();
    assert_eq!((local_response.get_ref().node, responding_node(local_response.metadata())), (1, "1"));
    for (target, region) in [("1", "us"), ("2", "eu")] {
        let response = us_cluster_client
            .get_topology(request_for_node(target, v1::GetTopologyRequest {}))
            .await
            .unwrap();
        assert_eq!(
            (response.get_ref().region.as_str(), responding_node(response.metadata())),
            (region, target)
        );
    }
    // Errors come from the target node, with their reason intact.
    let list_lanes_request =
        v1::ListLanesRequest { stream: Some(stream_ref("nothing")), this_node_only: false };
    let status = us_cluster_client.list_lanes(request_for_node("2", list_lanes_request)).await.unwrap_err();
    assert_eq!(responding_node(status.metadata()), "2");
    assert_eq!(api_error(status).reason, Reason::StreamNotFound);

    for (target, reason) in [("7", Reason::NodeNotFound), ("eu", Reason::InvalidArgument)] {
        let status =
            us_cluster_client.get_lag(request_for_node(target, v1::GetLagRequest {})).await.unwrap_err();
        assert_eq!(responding_node(status.metadata()), "1");
        assert_eq!(api_error(status).reason, reason);
    }
    // The peer listener does not forward a second time, and rejects requests from other clusters.
    let peer_url = format!("http://{}", nodes[1].config.listen.peer);
    let mut peer_client = ClusterServiceClient::new(Endpoint::from_shared(peer_url).unwrap().connect_lazy());
    let cluster = local_response.get_ref().cluster_uuid.clone();
    for (target, cluster, reason) in [
        ("2", Some(cluster.as_str()), None),
        ("1", Some(cluster.as_str()), Some(Reason::PeerRefused)),
        ("2", Some("00000000-0000-4000-8000-00000000000c"), Some(Reason::PeerRefused)),
        ("2", None, Some(Reason::PeerRefused)),
    ] {
        let mut request = request_for_node(target, v1::GetTopologyRequest {});
        if let Some(cluster) = cluster {
            request.metadata_mut().insert(CLUSTER_METADATA_KEY, cluster.parse().unwrap());
        }
        let actual_reason =
            peer_client.get_topology(request).await.err().map(|status| api_error(status).reason);
        assert_eq!(actual_reason, reason, "{target} {cluster:?}");
    }

    nodes[1].request_stop();
    nodes[1].wait_stopped().await;
    let status = us_cluster_client.get_lag(request_for_node("2", v1::GetLagRequest {})).await.unwrap_err();
    let error = api_error(status);
    assert_eq!(error.reason, Reason::NodeUnreachable);
    let address = format!("http://{}", nodes[1].config.listen.peer);
    assert_eq!(error.metadata["address"], address);
    assert!(error.message.contains(&address) && error.message.contains("refused"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_reaches_all_regions_through_one_address() {
    let (nodes, _sockets) = start_with_unreachable_addresses().await;
    nodes[0].create_stream("orders", 2).await;
    let options = ClientOptions { retry_for: TEST_TIMEOUT, ..ClientOptions::default() };
    let client = Client::connect(vec![nodes[0].config.listen.client.to_string()], options).unwrap();
    let publisher = client.publisher("orders", PublisherOptions::default()).await.unwrap();
    for number in 0..100 {
        publisher.send(Event::new(number.to_string())).await.unwrap().await.unwrap();
    }
    let admin = client.admin();
    let remote_copy_at = |region: &str, node| RemoteCopy::at(region, "orders", admin.at([NodeId(node)]));
    let region_copies = [remote_copy_at("us", 1), remote_copy_at("eu", 2)];
    wait_until("both regions hold the same", async || {
        let report = verify("orders", &region_copies).await;
        report.agree && report.events == 100
    })
    .await;
    // When a call names several nodes, any of them may respond. Naming an unknown node fails without retries.
    assert_eq!(admin.at([2, 1].map(NodeId)).list_shards().await.unwrap().region, "eu");
    let unknown_node_result = admin.at([NodeId(7)]).lag().await;
    assert!(
        matches!(&unknown_node_result, Err(SdkError::Refused(error)) if error.reason == Reason::NodeNotFound),
        "{unknown_node_result:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_nodes_report_unreachable_address() {
    let (nodes, _sockets) = start_with_unreachable_addresses().await;
    for (node, checked_node) in [(0, 1), (0, 0), (1, 0), (1, 1)] {
        let list_unreached = async || {
            let topology = nodes[node].cluster().get_topology(v1::GetTopologyRequest {}).await.unwrap();
            topology.into_inner().nodes.swap_remove(checked_node).unreached
        };
        wait_until("it is known", async || !list_unreached().await.is_empty()).await;
        let [unreached] = &list_unreached().await[..] else {
            panic!("only the client address should be unreachable")
        };
        assert_eq!(unreached.address, nodes[node].config.cluster.nodes[checked_node].client);
        assert!(unreached.why.contains("refused"), "{}", unreached.why);
        let metric_name =
            format!("meridian_unreached_addresses{{node=\"{}\",listener=\"client\"}}", checked_node + 1);
        assert_eq!(nodes[node].read_metric(&metric_name).await, 1);
    }
}
