//! Tests of how nodes direct clients away from a region without a quorum, and back to the region of their group.

use std::time::Duration;

use meridian_sdk::{Client, ClientOptions, StartFrom};
use meridian_wire::v1::group_service_client::GroupServiceClient;
use meridian_wire::v1::queue_service_client::QueueServiceClient;
use meridian_wire::{FALLBACK_METADATA_KEY, Reason, v1};

use crate::support::*;

fn receive_request() -> v1::ReceiveRequest {
    v1::ReceiveRequest { stream: Some(stream_ref("a")), group: "jobs".into(), ..Default::default() }
}

fn from_unknown_endpoint<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.metadata_mut().insert(FALLBACK_METADATA_KEY, "alias.invalid:7700".parse().unwrap());
    request
}

fn client_of(nodes: &[&TestNode], retry_for: Duration) -> Client {
    let endpoints = nodes.iter().map(|node| format!("http://{}", node.config.listen.client)).collect();
    Client::connect(endpoints, ClientOptions { retry_for, ..ClientOptions::default() }).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_redirects_clients_only_while_it_has_no_quorum() {
    simulate!();
    let mut others = TestNode::start_regions(&["us"; 3], |config| config.cluster.regions.truncate(1)).await;
    let node = others.remove(0);
    node.create_stream("a", 1).await;
    let batch = batch_request("a", 0, batch_of(&["x"], None));
    let no_requests = tokio_stream::pending::<v1::PublishBatchesRequest>();
    let mut publishes = node.events().publish_batches(no_requests).await.unwrap().into_inner();
    let start =
        v1::SubscribeStart { stream: Some(stream_ref("a")), credit_bytes: 1 << 20, ..Default::default() };
    let start = v1::SubscribeRequest { request: Some(v1::subscribe_request::Request::Start(start)) };
    let mut subscription = node.events().subscribe(tokio_stream::once(start)).await.unwrap().into_inner();

    others[0].request_stop();
    others[0].wait_stopped().await;
    let early_end = tokio::time::timeout(Duration::from_secs(7), publishes.message()).await;
    assert!(early_end.is_err(), "two of three nodes are a quorum: {early_end:?}");

    others[1].request_stop();
    others[1].wait_stopped().await;
    assert_reason(publishes.message().await.map_err(api_error), Reason::NotReady, "an open call ends");
    assert_reason(node.publish_batch(batch.clone()).await, Reason::NotReady, "a new batch is rejected");
    let received = QueueServiceClient::new(node.channel.clone()).receive(receive_request()).await;
    assert_reason(received.map_err(api_error), Reason::NotReady, "a worker is rejected");
    let mut response = subscription.message().await;
    while matches!(response, Ok(Some(_))) {
        response = subscription.message().await;
    }
    assert_reason(response.map_err(api_error), Reason::NotReady, "an idle subscription ends");

    others[1].restart().await;
    wait_until("the node accepts batches again", async || node.publish_batch(batch.clone()).await.is_ok())
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_that_fell_back_neither_creates_nor_uses_a_second_queue() {
    simulate!();
    let mut nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    let (eu, mut us) = (nodes.remove(1), nodes.remove(0));
    us.create_stream("a", 1).await;
    let admin = client_of(&[&us], Duration::MAX).admin();
    admin.put_queue("a", "jobs", Default::default(), StartFrom::Start).await.unwrap();
    admin.put_queue("a", "mails", Default::default(), StartFrom::Start).await.unwrap();
    admin.create_group("a", "billing", StartFrom::Start, None).await.unwrap();
    wait_until("eu has mirrored the group and the queues", async || {
        let request = v1::ListGroupsRequest { region: "us".into(), ..Default::default() };
        let response = GroupServiceClient::new(eu.channel.clone()).list_groups(request).await;
        response.is_ok_and(|response| response.get_ref().groups.len() == 3)
    })
    .await;
    us.request_stop();
    us.wait_stopped().await;

    let admin = client_of(&[&us, &eu], Duration::from_secs(3)).admin();
    let error = admin.put_queue("a", "jobs", Default::default(), StartFrom::Start).await.unwrap_err();
    assert!(error.to_string().contains("belongs to region us"), "{error}");
    let error = admin.create_group("a", "billing", StartFrom::Start, None).await.unwrap_err();
    assert!(error.to_string().contains("belongs to region us"), "{error}");

    // An endpoint that no node advertises may belong to eu.
    let create = v1::CreateGroupRequest {
        stream: Some(stream_ref("a")),
        group: "billing".into(),
        ..Default::default()
    };
    GroupServiceClient::new(eu.channel.clone()).create_group(from_unknown_endpoint(create)).await.unwrap();
    let put =
        v1::PutQueueRequest { stream: Some(stream_ref("a")), group: "mails".into(), ..Default::default() };
    QueueServiceClient::new(eu.channel.clone()).put_queue(from_unknown_endpoint(put)).await.unwrap();

    // A client that prefers eu gets a separate queue, which only such clients use.
    let admin = client_of(&[&eu, &us], Duration::from_secs(30)).admin();
    assert!(admin.put_queue("a", "jobs", Default::default(), StartFrom::Start).await.unwrap().1);
    for (first, expected) in [(&us, Some(Reason::NotLeader)), (&eu, None)] {
        let mut request = tonic::Request::new(receive_request());
        let address = first.config.listen.client.to_string();
        request.metadata_mut().insert(FALLBACK_METADATA_KEY, address.parse().unwrap());
        let result = QueueServiceClient::new(eu.channel.clone()).receive(request).await;
        assert_eq!(result.err().map(|status| api_error(status).reason), expected);
    }
}
