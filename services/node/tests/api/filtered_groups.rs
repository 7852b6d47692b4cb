//! Tests of the filter that a consumer group or work queue stores.

use kafka_protocol::ResponseError;
use meridian_sdk::{GroupOptions, GroupScope, StartFrom};
use meridian_wire::v1::backup_service_client::BackupServiceClient;
use meridian_wire::v1::group_service_client::GroupServiceClient;
use meridian_wire::{ApiError, Reason, v1};
use tonic::transport::Channel;

use crate::homes::{client, next_group_value};
use crate::kafka_client::{KafkaClient, add_kafka_listener};
use crate::kafka_groups::join_group_with_topics;
use crate::residency::is_on_disk;
use crate::stream_moves::{set_regions, wait_until_moved};
use crate::support::*;

const STREAM: &str = "orders";
/// The name that the Kafka test client uses.
const GROUP: &str = "app";
const FILTER: &str = "value.amount > 100";
const OTHER_FILTER: &str = "value.amount > 200";

fn groups(node: &TestNode) -> GroupServiceClient<Channel> {
    GroupServiceClient::new(node.channel.clone())
}

fn join_request(member: &str, filter: &str) -> v1::HeartbeatRequest {
    v1::HeartbeatRequest {
        stream: Some(stream_ref(STREAM)),
        group: GROUP.into(),
        member: member.into(),
        filter: filter.into(),
        applies_filter: true,
        ..Default::default()
    }
}

async fn heartbeat(
    node: &TestNode,
    request: v1::HeartbeatRequest,
) -> Result<v1::HeartbeatResponse, ApiError> {
    Box::pin(groups(node).heartbeat(request)).await.map(tonic::Response::into_inner).map_err(api_error)
}

/// Joins until a partition is assigned, leaves again, and returns the filter that the member was given.
async fn member_filter(node: &TestNode, member: &str) -> String {
    let mut filter = String::new();
    wait_until("the member has a partition", async || {
        let response = heartbeat(node, join_request(member, "")).await.unwrap_or_default();
        filter = response.filter;
        !response.partitions.is_empty()
    })
    .await;
    heartbeat(node, v1::HeartbeatRequest { leaves: true, ..join_request(member, "") }).await.unwrap();
    filter
}

async fn create(node: &TestNode, filter: &str) -> Result<bool, ApiError> {
    let (stream, group, filter) = (Some(stream_ref(STREAM)), GROUP.into(), filter.into());
    let request = v1::CreateGroupRequest { stream, group, filter, ..Default::default() };
    Ok(Box::pin(groups(node).create_group(request)).await.map_err(api_error)?.into_inner().existed)
}

fn update_request(filter: &str) -> v1::UpdateGroupRequest {
    let (stream, group, filter) = (Some(stream_ref(STREAM)), GROUP.into(), Some(filter.into()));
    v1::UpdateGroupRequest { stream, group, filter, ..Default::default() }
}

async fn update(node: &TestNode, filter: &str) -> Result<bool, ApiError> {
    Ok(Box::pin(groups(node).update_group(update_request(filter)))
        .await
        .map_err(api_error)?
        .into_inner()
        .changed)
}

async fn get_group(node: &TestNode) -> v1::Group {
    Box::pin(client(node).admin().get_group(STREAM, GROUP)).await.unwrap()
}

async fn delete_stream(node: &TestNode) {
    let request = v1::DeleteStreamRequest { stream: Some(stream_ref(STREAM)), ..Default::default() };
    Box::pin(node.streams().delete_stream(request)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_share_one_filter_that_changes_only_while_the_group_is_empty() {
    let node = TestNode::start().await;
    node.create_stream(STREAM, 1).await;
    let check = v1::CheckFilterRequest { filter: "value.amount >".into() };
    for result in [
        groups(&node).check_filter(check.clone()).await.map(drop).map_err(api_error),
        create(&node, &check.filter).await.map(drop),
        heartbeat(&node, join_request("a", &check.filter)).await.map(drop),
    ] {
        let error = assert_reason(result, Reason::InvalidArgument, "the filter is incomplete");
        assert!(error.message.contains("invalid filter"), "{error}");
    }

    assert_eq!(heartbeat(&node, join_request("a", FILTER)).await.unwrap().filter, FILTER);
    assert!(create(&node, "").await.unwrap() && create(&node, FILTER).await.unwrap());
    assert_reason(create(&node, OTHER_FILTER).await, Reason::GroupExists, "another filter");
    let other = heartbeat(&node, join_request("b", OTHER_FILTER)).await;
    assert!(assert_reason(other, Reason::InvalidArgument, "another filter").message.contains(FILTER));
    let released = v1::HeartbeatRequest { applies_filter: false, ..join_request("c", "") };
    assert_reason(heartbeat(&node, released.clone()).await, Reason::InvalidArgument, "an older client");
    assert_eq!(get_group(&node).await.members.len(), 1);

    assert!(!update(&node, FILTER).await.unwrap());
    assert_reason(update(&node, OTHER_FILTER).await, Reason::GroupInUse, "it has a member");
    let (admin, change) = (client(&node).admin(), v1::ProposedChange::new(&update_request(OTHER_FILTER)));
    let dry_run =
        async || Box::pin(admin.validate_changes(vec![change.clone()])).await.unwrap().unwrap().remove(0);
    assert_eq!(dry_run().await.outcome().unwrap_err().reason, Reason::GroupInUse);

    heartbeat(&node, v1::HeartbeatRequest { leaves: true, ..join_request("a", FILTER) }).await.unwrap();
    assert_eq!(dry_run().await.consequences.len(), 1);
    assert_eq!(get_group(&node).await.filter, FILTER);
    assert_reason(update(&node, &check.filter).await, Reason::InvalidArgument, "the filter is incomplete");
    assert!(update(&node, OTHER_FILTER).await.unwrap());
    assert_eq!(member_filter(&node, "d").await, OTHER_FILTER);
    assert!(update(&node, "").await.unwrap());
    assert_eq!(heartbeat(&node, released).await.unwrap().partitions.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn caught_up_group_has_no_lag_although_its_last_events_do_not_match() {
    let node = TestNode::start().await;
    node.create_stream(STREAM, 1).await;
    let (small, large) = (r#"{"amount":1}"#, r#"{"amount":101}"#);
    node.publish_values(STREAM, 0, &[small, large, small, small]).await;
    create(&node, FILTER).await.unwrap();
    let options = GroupOptions::default().commit_every(std::time::Duration::from_millis(100));
    let mut member = Box::pin(client(&node).group_consumer(STREAM, GROUP, options)).await.unwrap();
    assert_eq!(Box::pin(next_group_value(&mut member)).await, large);
    node.publish_values(STREAM, 0, &[small]).await;
    let caught_up = wait_until("the lag is 0", async || get_group(&node).await.lag.unwrap().events == 0);
    tokio::select! {
        () = Box::pin(caught_up) => {}
        value = Box::pin(next_group_value(&mut member)) => panic!("received {value}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kafka_consumer_is_refused_whichever_of_its_topics_has_the_filter() {
    let node = TestNode::start_with(add_kafka_listener).await;
    for stream in ["earlier", STREAM] {
        node.create_stream(stream, 1).await;
    }
    create(&node, FILTER).await.unwrap();
    let mut kafka = KafkaClient::connect(&node).await;
    for topics in [&["earlier", STREAM][..], &[STREAM][..]] {
        let response = join_group_with_topics(&mut kafka, topics).await;
        assert_eq!(response.error_code, ResponseError::InconsistentGroupProtocol.code(), "{topics:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn filter_survives_reset_restart_and_a_recreated_stream_and_older_backups_are_refused() {
    simulate!();
    let mut node = TestNode::start().await;
    node.create_stream(STREAM, 1).await;
    create(&node, FILTER).await.unwrap();
    Box::pin(client(&node).admin().reset_group(STREAM, GROUP, StartFrom::Start, false)).await.unwrap();
    node.request_stop();
    node.wait_stopped().await;
    node.restart().await;
    assert_eq!(member_filter(&node, "a").await, FILTER);

    let saved = Box::pin(client(&node).admin().group_state(STREAM, GROUP, "")).await.unwrap();
    assert_eq!(saved.settings.unwrap().filter, FILTER);
    let older = v1::GetGroupStateRequest {
        stream: Some(stream_ref(STREAM)),
        group: GROUP.into(),
        ..Default::default()
    };
    let result = BackupServiceClient::new(node.channel.clone()).get_group_state(older).await;
    assert_reason(result.map_err(api_error), Reason::InvalidArgument, "it would drop the filter");

    delete_stream(&node).await;
    node.create_stream(STREAM, 1).await;
    assert_eq!(member_filter(&node, "b").await, FILTER);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn filter_follows_a_handover_a_takeover_a_conversion_and_a_failover_domain() {
    simulate!();
    let mut nodes = Box::pin(TestNode::start_regions(&["us", "eu", "ap"], |_| {})).await;
    nodes[0].create_stream(STREAM, 1).await;
    let admin = client(&nodes[0]).admin();
    let scope = Some(GroupScope::Global);
    Box::pin(admin.create_filtered_group(STREAM, GROUP, StartFrom::Start, scope, FILTER)).await.unwrap();
    assert_eq!(member_filter(&nodes[1], "a").await, FILTER);

    wait_until("ap has mirrored the handover", async || {
        Box::pin(client(&nodes[2]).admin().group_state(STREAM, GROUP, "eu")).await.is_ok()
    })
    .await;
    nodes[1].request_stop();
    nodes[1].wait_stopped().await;
    assert_eq!(member_filter(&nodes[2], "b").await, FILTER);

    nodes[1].restart().await;
    Box::pin(admin.convert_stream(STREAM, v1::StreamKind::Home, "us")).await.unwrap();
    Box::pin(crate::survival::survive(&nodes[0].config.listen.client.to_string(), "us")).await;
    assert_eq!(member_filter(&nodes[0], "c").await, FILTER);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn filter_of_a_restricted_stream_is_readable_only_in_its_regions() {
    let nodes = Box::pin(TestNode::start_regions(&["us", "eu"], |_| {})).await;
    let (us, eu) = (&nodes[0], &nodes[1]);
    eu.create_stream(STREAM, 1).await;
    create(eu, FILTER).await.unwrap();
    wait_until("the filter is mirrored", async || is_on_disk(us, FILTER)).await;
    set_regions(eu, STREAM, &["eu"]).await;
    wait_until_moved(eu, STREAM).await;
    assert!(!is_on_disk(us, FILTER));
    assert_eq!(member_filter(eu, "a").await, FILTER);

    assert!(!update(eu, FILTER).await.unwrap() && update(eu, OTHER_FILTER).await.unwrap());
    assert!(!is_on_disk(eu, OTHER_FILTER), "the log that us mirrors has only ciphertext");
    assert_eq!(get_group(eu).await.filter, OTHER_FILTER);
    let saved = Box::pin(client(eu).admin().group_state(STREAM, GROUP, "")).await.unwrap();
    assert_eq!(saved.settings.unwrap().filter, OTHER_FILTER);

    // The key is erased with the stream, which must not turn the group into an unfiltered one.
    delete_stream(eu).await;
    eu.create_stream(STREAM, 1).await;
    wait_until("the member is refused", async || {
        heartbeat(eu, join_request("b", "")).await.unwrap_err().message.contains("its key was lost")
    })
    .await;
    assert!(update(eu, FILTER).await.unwrap());
    assert_eq!(member_filter(eu, "b").await, FILTER);
}
