//! Tests of deletion protection for groups and queues.

use kafka_protocol::ResponseError;
use kafka_protocol::messages::{DeleteGroupsRequest, GroupId};
use kafka_protocol::protocol::StrBytes;
use meridian_wire::v1::group_service_client::GroupServiceClient;
use meridian_wire::v1::queue_service_client::QueueServiceClient;
use meridian_wire::{ApiError, Reason, v1};
use tonic::transport::Channel;

use crate::kafka_client::{KafkaClient, with_kafka};
use crate::support::*;

const GROUP: &str = "billing";

fn groups(node: &TestNode) -> GroupServiceClient<Channel> {
    GroupServiceClient::new(node.channel.clone())
}

async fn create(node: &TestNode, stream: &str, scope: v1::GroupScope) {
    let (stream, scope) = (Some(named(stream)), scope.into());
    let request = v1::CreateGroupRequest { stream, group: GROUP.into(), scope, ..Default::default() };
    until("the group is created", async || groups(node).create_group(request.clone()).await.is_ok()).await;
}

/// Returns whether the setting changed.
async fn protect(node: &TestNode, stream: &str, deletion_protection: Option<bool>) -> bool {
    let (stream, group) = (Some(named(stream)), GROUP.into());
    let request = v1::UpdateGroupRequest { stream, group, deletion_protection, ..Default::default() };
    groups(node).update_group(request).await.unwrap().into_inner().changed
}

/// Returns `None` if the group cannot be read.
async fn is_protected(node: &TestNode, stream: &str) -> Option<bool> {
    let request = v1::GetGroupRequest { stream: Some(named(stream)), group: GROUP.into() };
    Some(groups(node).get_group(request).await.ok()?.into_inner().group?.deletion_protection)
}

async fn delete_group(node: &TestNode) -> Result<(), ApiError> {
    let request = v1::DeleteGroupRequest { stream: Some(named("a")), group: GROUP.into() };
    groups(node).delete_group(request).await.map(drop).map_err(refusal)
}

async fn delete_stream(node: &TestNode, stream: &str) -> Result<(), ApiError> {
    let request = v1::DeleteStreamRequest { stream: Some(named(stream)), ..Default::default() };
    node.streams().delete_stream(request).await.map(drop).map_err(refusal)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queue_stays_protected_through_updates_a_reset_and_a_restart() {
    let mut node = TestNode::start().await;
    node.create("a", 1).await;
    node.create("other", 1).await;
    let put = v1::PutQueueRequest { stream: Some(named("a")), group: GROUP.into(), ..Default::default() };
    let mut queues = QueueServiceClient::new(node.channel.clone());
    queues.put_queue(put.clone()).await.unwrap();
    assert!(protect(&node, "a", Some(true)).await);
    assert!(!protect(&node, "a", Some(true)).await);

    assert!(!protect(&node, "a", None).await);
    queues.put_queue(put).await.unwrap();
    let reset = v1::ResetGroupRequest {
        stream: Some(named("a")),
        group: GROUP.into(),
        to: Some(v1::GroupStart { from: Some(v1::group_start::From::Earliest(v1::Earliest {})) }),
        dry_run: false,
    };
    groups(&node).reset_group(reset).await.unwrap();
    node.tell_to_stop();
    node.stopped().await;
    node.again().await;
    until("it is still protected", async || is_protected(&node, "a").await == Some(true)).await;

    for answer in [delete_group(&node).await, delete_stream(&node, "a").await] {
        let error = assert_reason(answer, Reason::CatalogRefused, "it is protected");
        assert!(error.message.contains("meridian queue update a billing --tenant default"), "{error}");
    }
    delete_stream(&node, "other").await.unwrap();
    assert!(protect(&node, "a", Some(false)).await);
    delete_group(&node).await.unwrap();
    delete_stream(&node, "a").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kafka_deletes_nothing_of_a_group_that_is_protected_on_one_topic() {
    let node = TestNode::start_with(with_kafka).await;
    for stream in ["a", "b"] {
        node.create(stream, 1).await;
        create(&node, stream, v1::GroupScope::Region).await;
    }
    let mut client = KafkaClient::connect(&node).await;
    let id = GroupId(StrBytes::from_static_str(GROUP));
    let request = DeleteGroupsRequest::default().with_groups_names(vec![id]);
    for (protected, other) in [("a", "b"), ("b", "a")] {
        protect(&node, protected, Some(true)).await;
        let answer = client.call(2, request.clone()).await;
        assert_eq!(answer.results[0].error_code, ResponseError::PolicyViolation.code());
        assert_eq!(is_protected(&node, other).await, Some(false));
        protect(&node, protected, Some(false)).await;
    }
    assert_eq!(client.call(2, request).await.results[0].error_code, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_protects_its_stream_in_other_regions() {
    let mut nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    let (eu, mut us) = (nodes.remove(1), nodes.remove(0));
    for (stream, scope) in [("a", v1::GroupScope::Global), ("b", v1::GroupScope::Region)] {
        us.create(stream, 1).await;
        create(&us, stream, scope).await;
        protect(&us, stream, Some(true)).await;
        let request = v1::GetGroupStateRequest {
            stream: Some(named(stream)),
            group: GROUP.into(),
            region: "us".into(),
            ..Default::default()
        };
        until("the protection is replicated", async || {
            let mut backups = v1::backup_service_client::BackupServiceClient::new(eu.channel.clone());
            let answer = backups.get_group_state(request.clone()).await.ok();
            let settings = answer.and_then(|answer| answer.into_inner().state?.settings);
            settings.is_some_and(|settings| settings.deletion_protection)
        })
        .await;
        let error = assert_reason(delete_stream(&eu, stream).await, Reason::CatalogRefused, stream);
        assert!(error.message.contains("--region us"), "{error}");
    }
    protect(&us, "b", Some(false)).await;
    delete_stream(&eu, "b").await.unwrap();

    us.tell_to_stop();
    us.stopped().await;
    until("the standby region shows it", async || is_protected(&eu, "a").await == Some(true)).await;
    assert_reason(delete_stream(&eu, "a").await, Reason::CatalogRefused, "its region is down");
}
