//! Tests of deletion protection for groups and queues.

use kafka_protocol::ResponseError;
use kafka_protocol::messages::{DeleteGroupsRequest, GroupId};
use kafka_protocol::protocol::StrBytes;
use meridian_wire::v1::group_service_client::GroupServiceClient;
use meridian_wire::v1::queue_service_client::QueueServiceClient;
use meridian_wire::{ApiError, Reason, v1};
use tonic::transport::Channel;

use crate::kafka_client::{KafkaClient, add_kafka_listener};
use crate::support::*;

const GROUP: &str = "billing";

fn group_client(node: &TestNode) -> GroupServiceClient<Channel> {
    GroupServiceClient::new(node.channel.clone())
}

async fn create_group(node: &TestNode, stream: &str, scope: v1::GroupScope) {
    let (stream, scope) = (Some(stream_ref(stream)), scope.into());
    let request = v1::CreateGroupRequest { stream, group: GROUP.into(), scope, ..Default::default() };
    wait_until("the group is created", async || {
        group_client(node).create_group(request.clone()).await.is_ok()
    })
    .await;
}

/// Sets the group's deletion protection, and returns whether it changed.
async fn set_protection(node: &TestNode, stream: &str, deletion_protection: Option<bool>) -> bool {
    let (stream, group) = (Some(stream_ref(stream)), GROUP.into());
    let request = v1::UpdateGroupRequest { stream, group, deletion_protection, ..Default::default() };
    group_client(node).update_group(request).await.unwrap().into_inner().changed
}

/// Whether the group has deletion protection, or `None` if the group cannot be read.
async fn is_protected(node: &TestNode, stream: &str) -> Option<bool> {
    let request = v1::GetGroupRequest { stream: Some(stream_ref(stream)), group: GROUP.into() };
    Some(group_client(node).get_group(request).await.ok()?.into_inner().group?.deletion_protection)
}

async fn delete_group(node: &TestNode) -> Result<(), ApiError> {
    let request = v1::DeleteGroupRequest { stream: Some(stream_ref("a")), group: GROUP.into() };
    group_client(node).delete_group(request).await.map(drop).map_err(api_error)
}

async fn delete_stream(node: &TestNode, stream: &str) -> Result<(), ApiError> {
    let request = v1::DeleteStreamRequest { stream: Some(stream_ref(stream)), ..Default::default() };
    node.streams().delete_stream(request).await.map(drop).map_err(api_error)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn protection_survives_update_reset_and_restart() {
    simulate!();
    let mut node = TestNode::start().await;
    node.create_stream("a", 1).await;
    node.create_stream("other", 1).await;
    let put_request =
        v1::PutQueueRequest { stream: Some(stream_ref("a")), group: GROUP.into(), ..Default::default() };
    let mut queues = QueueServiceClient::new(node.channel.clone());
    queues.put_queue(put_request.clone()).await.unwrap();
    assert!(set_protection(&node, "a", Some(true)).await);
    assert!(!set_protection(&node, "a", Some(true)).await);

    assert!(!set_protection(&node, "a", None).await);
    queues.put_queue(put_request).await.unwrap();
    let reset_request = v1::ResetGroupRequest {
        stream: Some(stream_ref("a")),
        group: GROUP.into(),
        to: Some(v1::GroupStart { from: Some(v1::group_start::From::Earliest(v1::Earliest {})) }),
        dry_run: false,
    };
    group_client(&node).reset_group(reset_request).await.unwrap();
    node.request_stop();
    node.wait_stopped().await;
    node.restart().await;
    wait_until("it is still protected", async || is_protected(&node, "a").await == Some(true)).await;

    for response in [delete_group(&node).await, delete_stream(&node, "a").await] {
        let error = assert_reason(response, Reason::CatalogRefused, "it is protected");
        assert!(error.message.contains("meridian queue update a billing --tenant default"), "{error}");
    }
    delete_stream(&node, "other").await.unwrap();
    assert!(set_protection(&node, "a", Some(false)).await);
    delete_group(&node).await.unwrap();
    delete_stream(&node, "a").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kafka_cannot_delete_partly_protected_group() {
    let node = TestNode::start_with(add_kafka_listener).await;
    for stream in ["a", "b"] {
        node.create_stream(stream, 1).await;
        create_group(&node, stream, v1::GroupScope::Region).await;
    }
    let mut client = KafkaClient::connect(&node).await;
    let id = GroupId(StrBytes::from_static_str(GROUP));
    let request = DeleteGroupsRequest::default().with_groups_names(vec![id]);
    for (protected_stream, unprotected_stream) in [("a", "b"), ("b", "a")] {
        set_protection(&node, protected_stream, Some(true)).await;
        let response = client.call(2, request.clone()).await;
        assert_eq!(response.results[0].error_code, ResponseError::PolicyViolation.code());
        assert_eq!(is_protected(&node, unprotected_stream).await, Some(false));
        set_protection(&node, protected_stream, Some(false)).await;
    }
    assert_eq!(client.call(2, request).await.results[0].error_code, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn protected_group_blocks_stream_deletion_in_other_regions() {
    simulate!();
    let mut nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    let (eu, mut us) = (nodes.remove(1), nodes.remove(0));
    for (stream, scope) in [("a", v1::GroupScope::Global), ("b", v1::GroupScope::Region)] {
        us.create_stream(stream, 1).await;
        create_group(&us, stream, scope).await;
        set_protection(&us, stream, Some(true)).await;
        let request = v1::GetGroupStateRequest {
            stream: Some(stream_ref(stream)),
            group: GROUP.into(),
            region: "us".into(),
            ..Default::default()
        };
        wait_until("the protection is replicated", async || {
            let mut backup_client = v1::backup_service_client::BackupServiceClient::new(eu.channel.clone());
            let response = backup_client.get_group_state(request.clone()).await.ok();
            let settings = response.and_then(|response| response.into_inner().state?.settings);
            settings.is_some_and(|settings| settings.deletion_protection)
        })
        .await;
        let error = assert_reason(delete_stream(&eu, stream).await, Reason::CatalogRefused, stream);
        assert!(error.message.contains("--region us"), "{error}");
    }
    set_protection(&us, "b", Some(false)).await;
    delete_stream(&eu, "b").await.unwrap();

    us.request_stop();
    us.wait_stopped().await;
    wait_until("the standby region shows it", async || is_protected(&eu, "a").await == Some(true)).await;
    assert_reason(delete_stream(&eu, "a").await, Reason::CatalogRefused, "its region is down");
}
