//! Tests that `ClusterService` calls are forwarded to the node that they name, so a client needs only one working
//! address.

use std::net::SocketAddr;

use meridian_sdk::verify::{RemoteCopy, verify};
use meridian_sdk::{Client, ClientOptions, Event, PublisherOptions, SdkError};
use meridian_types::NodeId;
use meridian_wire::v1::cluster_service_client::ClusterServiceClient;
use meridian_wire::{CLUSTER_KEY, NODE_KEY, Reason, v1};
use tokio::net::TcpSocket;
use tonic::Request;
use tonic::metadata::MetadataMap;
use tonic::transport::Endpoint;

use crate::support::*;

/// Reserves a port on which nothing listens.
fn nowhere() -> (TcpSocket, SocketAddr) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = socket.local_addr().unwrap();
    (socket, address)
}

/// Starts two regions whose advertised client addresses are unreachable, as behind a port mapping.
async fn mapped() -> (Vec<TestNode>, Vec<TcpSocket>) {
    let (held, dead): (Vec<_>, Vec<_>) = (0..2).map(|_| nowhere()).unzip();
    let nodes = TestNode::start_regions(&["us", "eu"], |config| {
        for (node, dead) in config.cluster.nodes.iter_mut().zip(&dead) {
            node.client = format!("http://{dead}");
        }
    });
    (nodes.await, held)
}

fn to<T>(node: &'static str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(NODE_KEY, node.parse().unwrap());
    request
}

fn answered_by(metadata: &MetadataMap) -> &str {
    metadata.get(NODE_KEY).expect("every response names its node").to_str().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_is_passed_on_to_the_node_that_it_names_and_its_answer_comes_back_as_it_is() {
    let (mut nodes, _held) = mapped().await;
    let mut us = nodes[0].cluster();
    let own = us.get_topology(v1::GetTopologyRequest {}).await.unwrap();
    assert_eq!((own.get_ref().node, answered_by(own.metadata())), (1, "1"));
    for (named, region) in [("1", "us"), ("2", "eu")] {
        let answer = us.get_topology(to(named, v1::GetTopologyRequest {})).await.unwrap();
        assert_eq!((answer.get_ref().region.as_str(), answered_by(answer.metadata())), (region, named));
    }
    // Errors come from the target node, with their reason intact.
    let lanes = v1::ListLanesRequest { stream: Some(named("nothing")) };
    let status = us.list_lanes(to("2", lanes)).await.unwrap_err();
    assert_eq!(answered_by(status.metadata()), "2");
    assert_eq!(refusal(status).reason, Reason::StreamNotFound);

    for (named, reason) in [("7", Reason::NodeNotFound), ("eu", Reason::InvalidArgument)] {
        let status = us.get_lag(to(named, v1::GetLagRequest {})).await.unwrap_err();
        assert_eq!(answered_by(status.metadata()), "1");
        assert_eq!(refusal(status).reason, reason);
    }
    // The peer listener does not forward a second time, and rejects requests from other clusters.
    let peer = format!("http://{}", nodes[1].config.listen.peer);
    let mut peer = ClusterServiceClient::new(Endpoint::from_shared(peer).unwrap().connect_lazy());
    let cluster = own.get_ref().cluster_uuid.clone();
    for (named, cluster, reason) in [
        ("2", Some(cluster.as_str()), None),
        ("1", Some(cluster.as_str()), Some(Reason::PeerRefused)),
        ("2", Some("00000000-0000-4000-8000-00000000000c"), Some(Reason::PeerRefused)),
        ("2", None, Some(Reason::PeerRefused)),
    ] {
        let mut request = to(named, v1::GetTopologyRequest {});
        if let Some(cluster) = cluster {
            request.metadata_mut().insert(CLUSTER_KEY, cluster.parse().unwrap());
        }
        let refused = peer.get_topology(request).await.err().map(|status| refusal(status).reason);
        assert_eq!(refused, reason, "{named} {cluster:?}");
    }

    nodes[1].tell_to_stop();
    nodes[1].stopped().await;
    let status = us.get_lag(to("2", v1::GetLagRequest {})).await.unwrap_err();
    let error = refusal(status);
    assert_eq!(error.reason, Reason::NodeUnreachable);
    let address = format!("http://{}", nodes[1].config.listen.peer);
    assert_eq!(error.metadata["address"], address);
    assert!(error.message.contains(&address) && error.message.contains("refused"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_client_reaches_every_region_through_the_address_that_it_was_given() {
    let (nodes, _held) = mapped().await;
    nodes[0].create("orders", 2).await;
    let options = ClientOptions { retry_for: WITHIN, ..ClientOptions::default() };
    let client = Client::connect(vec![nodes[0].config.listen.client.to_string()], options).unwrap();
    let publisher = client.publisher("orders", PublisherOptions::default()).await.unwrap();
    for number in 0..100 {
        publisher.send(Event::new(number.to_string())).await.unwrap().await.unwrap();
    }
    let admin = client.admin();
    let copy = |region: &str, node| RemoteCopy::at(region, "orders", admin.at([NodeId(node)]));
    let copies = [copy("us", 1), copy("eu", 2)];
    until("both regions hold the same", async || {
        let report = verify("orders", &copies).await;
        report.agree && report.events == 100
    })
    .await;
    // Any one of several nodes may respond. An unknown node is a final error.
    assert_eq!(admin.at([2, 1].map(NodeId)).list_shards().await.unwrap().region, "eu");
    let unknown = admin.at([NodeId(7)]).lag().await;
    assert!(
        matches!(&unknown, Err(SdkError::Refused(error)) if error.reason == Reason::NodeNotFound),
        "{unknown:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_address_at_which_nobody_reaches_a_node_is_named_at_both_ends() {
    let (nodes, _held) = mapped().await;
    for (node, of) in [(0, 1), (0, 0), (1, 0), (1, 1)] {
        let unreached = async || {
            let topology = nodes[node].cluster().get_topology(v1::GetTopologyRequest {}).await.unwrap();
            topology.into_inner().nodes.swap_remove(of).unreached
        };
        until("it is known", async || !unreached().await.is_empty()).await;
        let [unreached] = &unreached().await[..] else { panic!("only the client address should be unreachable") };
        assert_eq!(unreached.address, nodes[node].config.cluster.nodes[of].client);
        assert!(unreached.why.contains("refused"), "{}", unreached.why);
        let metric = format!("meridian_unreached_addresses{{node=\"{}\",listener=\"client\"}}", of + 1);
        assert_eq!(nodes[node].metric(&metric).await, 1);
    }
}
