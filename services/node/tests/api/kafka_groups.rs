//! Kafka consumer groups: IDs that several teams use, rejected joins, and coordinator restarts.

use bytes::{BufMut as _, Bytes, BytesMut};
use futures::future::join_all;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::consumer_protocol_assignment::TopicPartition;
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::sync_group_request::SyncGroupRequestAssignment;
use kafka_protocol::messages::{
    ConsumerGroupHeartbeatRequest, ConsumerProtocolAssignment, ConsumerProtocolSubscription,
    DescribeGroupsRequest, GroupId, HeartbeatRequest, JoinGroupRequest, JoinGroupResponse, LeaveGroupRequest,
    OffsetCommitRequest, SaslAuthenticateRequest, SaslHandshakeRequest, SyncGroupRequest,
};
use kafka_protocol::protocol::{Encodable as _, StrBytes};
use meridian_access::{AUDIT_STREAM_NAME, AuditEvent, AuditStage};
use meridian_sdk::{Client, ClientOptions, ConsumerOptions, Item};
use meridian_types::TenantName;
use meridian_wire::v1;

use crate::access::{create_service_account, owner_admin, read_owner_key, stream_settings};
use crate::kafka_client::{KafkaClient, add_kafka_listener, to_topic_name};
use crate::support::*;

pub fn app_group() -> GroupId {
    GroupId(StrBytes::from_static_str("app"))
}

/// A node with authentication and the streams `orders` and `logs`.
async fn start_kafka_node() -> TestNode {
    let node = TestNode::start_with(|config| {
        config.auth.required = true;
        add_kafka_listener(config);
    })
    .await;
    for stream in ["orders", "logs"] {
        owner_admin(&node).create_stream(stream, stream_settings(1)).await.unwrap();
    }
    node
}

pub async fn connect(node: &TestNode, key: &str) -> KafkaClient {
    let mut client = KafkaClient::connect(node).await;
    let handshake = SaslHandshakeRequest::default().with_mechanism(StrBytes::from_static_str("PLAIN"));
    assert_eq!(client.call(1, handshake).await.error_code, 0);
    let authenticate_request =
        SaslAuthenticateRequest::default().with_auth_bytes(format!("\0user\0{key}").into());
    assert_eq!(client.call(1, authenticate_request).await.error_code, 0);
    client
}

/// Connects as a new service account that may consume this resource.
async fn connect_as_service(node: &TestNode, name: &str, resource: &str) -> KafkaClient {
    connect(node, &create_service_account(&owner_admin(node), name, &[("consumer", resource)]).await).await
}

/// Joins the group `app` with JoinGroup version 3, which needs no second request for a member id.
pub async fn join_group(client: &mut KafkaClient, topic: &'static str) -> JoinGroupResponse {
    join_group_with_topics(client, &[topic]).await
}

pub async fn join_group_with_topics(client: &mut KafkaClient, topics: &[&'static str]) -> JoinGroupResponse {
    let mut metadata = BytesMut::new();
    metadata.put_i16(0);
    let topics = topics.iter().copied().map(StrBytes::from_static_str).collect();
    ConsumerProtocolSubscription::default().with_topics(topics).encode(&mut metadata, 0).unwrap();
    let range_protocol = JoinGroupRequestProtocol::default()
        .with_name(StrBytes::from_static_str("range"))
        .with_metadata(metadata.freeze());
    let request = JoinGroupRequest::default()
        .with_group_id(app_group())
        .with_session_timeout_ms(60_000)
        .with_rebalance_timeout_ms(60_000)
        .with_protocol_type(StrBytes::from_static_str("consumer"))
        .with_protocols(vec![range_protocol]);
    loop {
        let response = client.call(3, request.clone()).await;
        if response.error_code != ResponseError::NotCoordinator.code() {
            return response;
        }
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
}

pub async fn send_heartbeat(client: &mut KafkaClient, join_response: &JoinGroupResponse) -> i16 {
    let request = HeartbeatRequest::default()
        .with_group_id(app_group())
        .with_generation_id(join_response.generation_id)
        .with_member_id(join_response.member_id.clone());
    client.call(2, request).await.error_code
}

pub async fn visible_members(client: &mut KafkaClient) -> usize {
    let response = client.call(4, DescribeGroupsRequest::default().with_groups(vec![app_group()])).await;
    response.groups[0].members.len()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn same_group_id_is_isolated_unless_stream_is_shared() {
    simulate!();
    let node = start_kafka_node().await;
    let mut search_client = connect_as_service(&node, "search", "default/logs").await;
    let mut invoices_client = connect_as_service(&node, "invoices", "default/orders@app").await;
    let first_join = join_group(&mut search_client, "logs").await;
    let invoices_join_response = join_group(&mut invoices_client, "orders").await;
    for join_response in [&first_join, &invoices_join_response] {
        assert_eq!(
            (join_response.error_code, &join_response.leader, join_response.members.len()),
            (0, &join_response.member_id, 1)
        );
    }
    assert_eq!(
        send_heartbeat(&mut search_client, &first_join).await,
        0,
        "the other team causes no rebalance"
    );
    assert_eq!(visible_members(&mut search_client).await, 1);
    assert_eq!(visible_members(&mut connect(&node, &read_owner_key(&node)).await).await, 2);

    // A second account for the same service, as during a credential rotation.
    let mut rotated_client = connect_as_service(&node, "invoices-v2", "default/orders@app").await;
    let join_task = tokio::spawn(async move { join_group(&mut rotated_client, "orders").await });
    let rebalance_code = ResponseError::RebalanceInProgress.code();
    wait_until("it joins the group of its stream", async || {
        send_heartbeat(&mut invoices_client, &invoices_join_response).await == rebalance_code
    })
    .await;
    assert_eq!(send_heartbeat(&mut search_client, &first_join).await, 0);
    join_task.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn audits_rejected_join() {
    let node = start_kafka_node().await;
    let mut mails_client = connect_as_service(&node, "mails", "default/orders@mails").await;
    assert_eq!(
        join_group(&mut mails_client, "orders").await.error_code,
        ResponseError::GroupAuthorizationFailed.code()
    );

    let options = ClientOptions { tenant: TenantName::system(), ..ClientOptions::default() };
    let audit_client =
        Client::connect(vec![format!("http://{}", node.config.listen.client)], options).unwrap();
    let audit_client = audit_client.with_api_key(&read_owner_key(&node).parse().unwrap());
    let mut audit_consumer = audit_client.consumer(AUDIT_STREAM_NAME, ConsumerOptions::default()).unwrap();
    let find_rejection_event = async {
        loop {
            let Item::Event(event) = audit_consumer.next().await.unwrap() else { continue };
            let record: AuditEvent = serde_json::from_slice(&event.value.unwrap()).unwrap();
            if record.stage == AuditStage::Refused {
                return record;
            }
        }
    };
    let record =
        tokio::time::timeout(TEST_TIMEOUT, find_rejection_event).await.expect("the rejection is recorded");
    assert_eq!(record.principal.as_deref(), Some("service:mails"));
    assert_eq!(record.target.as_deref(), Some("default/orders@app"));
}

/// Repeats a request while it fails with NOT_COORDINATOR, as clients do. Returns the first other error code.
pub async fn retry_while_not_coordinator(mut request: impl AsyncFnMut() -> i16) -> i16 {
    let mut error_code = 0;
    wait_until("the node coordinates the group", async || {
        error_code = request().await;
        error_code != ResponseError::NotCoordinator.code()
    })
    .await;
    error_code
}

async fn restart(node: &mut TestNode) {
    node.request_stop();
    node.wait_stopped().await;
    node.restart().await;
}

/// Sends the leader's SyncGroup with `assignment` for itself, and returns the assignment in the response.
pub async fn sync_group(
    client: &mut KafkaClient,
    join_response: &JoinGroupResponse,
    assignment: impl Into<Bytes>,
) -> Vec<u8> {
    let own_assignment = SyncGroupRequestAssignment::default()
        .with_member_id(join_response.member_id.clone())
        .with_assignment(assignment.into());
    let request = SyncGroupRequest::default()
        .with_group_id(app_group())
        .with_generation_id(join_response.generation_id)
        .with_member_id(join_response.member_id.clone())
        .with_assignments(vec![own_assignment]);
    let response = client.call(2, request).await;
    assert_eq!(response.error_code, 0);
    response.assignment.to_vec()
}

pub async fn commit(
    client: &mut KafkaClient,
    stream: &'static str,
    member: &StrBytes,
    generation: i32,
) -> i16 {
    let partitions = vec![OffsetCommitRequestPartition::default()];
    let offsets =
        OffsetCommitRequestTopic::default().with_name(to_topic_name(stream)).with_partitions(partitions);
    let request = OffsetCommitRequest::default()
        .with_group_id(app_group())
        .with_generation_id_or_member_epoch(generation)
        .with_member_id(member.clone())
        .with_topics(vec![offsets]);
    retry_while_not_coordinator(async || {
        client.call(9, request.clone()).await.topics[0].partitions[0].error_code
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn alias_is_not_assigned_together_with_its_listed_topic() {
    let encode_assignment = |topics: &[&'static str]| {
        let partitions = topics.iter().copied().map(to_topic_name);
        let partitions =
            partitions.map(|name| TopicPartition::default().with_topic(name).with_partitions(vec![0]));
        let assignment = ConsumerProtocolAssignment::default().with_assigned_partitions(partitions.collect());
        let mut encoded = BytesMut::new();
        encoded.put_i16(1);
        assignment.encode(&mut encoded, 1).unwrap();
        encoded.to_vec()
    };
    let node = start_kafka_node().await;
    let mut client = connect(&node, &read_owner_key(&node)).await;
    let topics = ["orders", "us.orders", "us.logs"];
    let join_response = join_group_with_topics(&mut client, &topics).await;
    assert_eq!(join_response.error_code, 0);
    // Like KafkaJS, this leader assigns its own topics, and ignores the subscriptions in the response.
    let assignment = sync_group(&mut client, &join_response, encode_assignment(&topics)).await;
    assert_eq!(assignment, encode_assignment(&["orders", "us.logs"]));
    for topic in ["orders", "us.logs"] {
        assert_eq!(
            commit(&mut client, topic, &join_response.member_id, join_response.generation_id).await,
            0
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn classic_members_survive_a_coordinator_restart() {
    simulate!();
    let mut node = start_kafka_node().await;
    let mut members = Vec::new();
    for stream in ["orders", "logs"] {
        let resource = format!("default/{stream}");
        let key =
            create_service_account(&owner_admin(&node), stream, &[("consumer", resource.as_str())]).await;
        let mut client = connect(&node, &key).await;
        let join_response = join_group(&mut client, stream).await;
        sync_group(&mut client, &join_response, stream).await;
        members.push((stream, key, join_response));
    }

    restart(&mut node).await;
    for (stream, key, join_response) in members {
        let mut client = connect(&node, &key).await;
        assert_eq!(
            commit(&mut client, stream, &join_response.member_id, join_response.generation_id).await,
            0
        );
        assert_eq!(send_heartbeat(&mut client, &join_response).await, 0, "there is no rebalance");
        assert_eq!(sync_group(&mut client, &join_response, "ignored").await, stream.as_bytes());
        assert_eq!(visible_members(&mut client).await, 1, "the teams still have separate groups");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_that_left_is_not_restored() {
    simulate!();
    let mut node = start_kafka_node().await;
    let mut client = connect(&node, &read_owner_key(&node)).await;
    let join_response = join_group(&mut client, "orders").await;
    let leave_request = LeaveGroupRequest::default()
        .with_group_id(app_group())
        .with_member_id(join_response.member_id.clone());
    assert_eq!(client.call(2, leave_request).await.error_code, 0);
    drop(client);

    restart(&mut node).await;
    let mut client = connect(&node, &read_owner_key(&node)).await;
    let error_code =
        retry_while_not_coordinator(async || send_heartbeat(&mut client, &join_response).await).await;
    assert_eq!(error_code, ResponseError::UnknownMemberId.code());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumer_protocol_member_survives_a_coordinator_restart() {
    simulate!();
    let mut node = start_kafka_node().await;
    let member = StrBytes::from_static_str("member");
    let request =
        ConsumerGroupHeartbeatRequest::default().with_group_id(app_group()).with_member_id(member.clone());
    let first_join = request
        .clone()
        .with_rebalance_timeout_ms(60_000)
        .with_subscribed_topic_names(Some(vec![to_topic_name("orders"), to_topic_name("logs")]))
        .with_topic_partitions(Some(Vec::new()));
    let mut client = connect(&node, &read_owner_key(&node)).await;
    assert_eq!(
        retry_while_not_coordinator(async || client.call(1, first_join.clone()).await.error_code).await,
        0
    );
    let join_response = client.call(1, first_join).await;
    assert_eq!(join_response.assignment.as_ref().unwrap().topic_partitions.len(), 2);
    drop(client);

    restart(&mut node).await;
    let mut client = connect(&node, &read_owner_key(&node)).await;
    assert_eq!(commit(&mut client, "logs", &member, join_response.member_epoch).await, 0);
    let resume_response = client.call(1, request.with_member_epoch(join_response.member_epoch)).await;
    assert_eq!((resume_response.error_code, resume_response.member_epoch), (0, join_response.member_epoch));
    assert_eq!(resume_response.assignment, join_response.assignment);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_changes_of_many_groups_share_commits() {
    const GROUPS: u64 = 32;
    simulate!();
    let node = TestNode::start_with(|config| {
        config.cluster.regions[0].shards = 1;
        add_kafka_listener(config);
    })
    .await;
    node.create_stream("orders", 1).await;
    let mut members = Vec::new();
    for number in 0..GROUPS {
        let join = ConsumerGroupHeartbeatRequest::default()
            .with_group_id(GroupId(format!("app-{number}").into()))
            .with_member_id(StrBytes::from_static_str("member"))
            .with_rebalance_timeout_ms(60_000)
            .with_subscribed_topic_names(Some(vec![to_topic_name("orders")]))
            .with_topic_partitions(Some(Vec::new()));
        let mut client = KafkaClient::connect(&node).await;
        let code = retry_while_not_coordinator(async || client.call(1, join.clone()).await.error_code).await;
        assert_eq!(code, 0);
        members.push((client, join.with_rebalance_timeout_ms(30_000)));
    }

    let applied_frames = async || {
        let response = node.cluster().list_shards(v1::ListShardsRequest::default()).await.unwrap();
        response.into_inner().shards[0].applied
    };
    let before = applied_frames().await;
    let responses = join_all(members.iter_mut().map(|(client, change)| client.call(1, change.clone()))).await;
    assert!(responses.iter().all(|response| response.error_code == 0), "{responses:?}");
    let frames = applied_frames().await - before;
    assert!((1..GROUPS / 2).contains(&frames), "{frames} commits for {GROUPS} changes");
}
