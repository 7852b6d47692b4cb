//! Kafka clients of a tenant that survives the loss of a region: groups across regions, and redirects.

use kafka_protocol::ResponseError;
use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestTopic;
use kafka_protocol::messages::{
    ConsumerGroupHeartbeatRequest, CreateTopicsRequest, DeleteGroupsRequest, FindCoordinatorRequest, GroupId,
    JoinGroupResponse, LeaveGroupRequest, ListGroupsRequest, MetadataRequest, OffsetFetchRequest,
};
use kafka_protocol::protocol::StrBytes;
use meridian_sdk::{Client, ClientOptions};
use meridian_wire::v1;

use crate::kafka_client::{KafkaClient, add_kafka_listener, to_topic_name};
use crate::kafka_groups::{
    app_group, commit, join_group, retry_while_not_coordinator, send_heartbeat, sync_group, visible_members,
};
use crate::support::*;
use crate::survival::survive;

/// Starts three regions with the home `us`. A Kafka client in `eu` then creates the topic `orders`.
async fn start_domain(excluded_stream: Option<&str>) -> (Vec<TestNode>, [KafkaClient; 3]) {
    let nodes = TestNode::start_regions(&["us", "eu", "ap"], add_kafka_listener).await;
    let mut survival = v1::Survival { goal: v1::survival::Goal::Region.into(), ..Default::default() };
    if let Some(stream) = excluded_stream {
        nodes[0].create_stream(stream, 1).await;
        survival.excluded_streams.push(stream.into());
    }
    let url = format!("http://{}", nodes[0].config.listen.client);
    let admin = Client::connect(vec![url], ClientOptions::default()).unwrap().admin();
    let request =
        v1::SetSurvivalRequest { tenant: "default".into(), survival: Some(survival), home: "us".into() };
    Box::pin(admin.set_survival(request)).await.unwrap();

    let mut clients = [
        KafkaClient::connect(&nodes[0]).await,
        KafkaClient::connect(&nodes[1]).await,
        KafkaClient::connect(&nodes[2]).await,
    ];
    let topic = CreatableTopic::default()
        .with_name(to_topic_name("orders"))
        .with_num_partitions(1)
        .with_replication_factor(-1);
    let created =
        clients[1].call(7, CreateTopicsRequest::default().with_topics(vec![topic])).await.topics.remove(0);
    assert_eq!(created.error_code, 0);
    for client in &mut clients {
        wait_until("the topic has one name and ID in all regions", async || {
            let topics = client.call(12, all_topics()).await.topics;
            topics
                .iter()
                .any(|topic| topic.topic_id == created.topic_id && topic.name.as_ref() == Some(&created.name))
        })
        .await;
    }
    (nodes, clients)
}

fn all_topics() -> MetadataRequest {
    MetadataRequest::default().with_topics(None)
}

async fn join_alone(client: &mut KafkaClient, topic: &'static str) -> JoinGroupResponse {
    let member = join_group(client, topic).await;
    assert_eq!((member.error_code, member.members.len()), (0, 1));
    sync_group(client, &member, "assignment").await;
    member
}

async fn stable_offset(client: &mut KafkaClient, topic: &'static str) -> i64 {
    let topic =
        OffsetFetchRequestTopic::default().with_name(to_topic_name(topic)).with_partition_indexes(vec![0]);
    let request = OffsetFetchRequest::default()
        .with_group_id(app_group())
        .with_require_stable(true)
        .with_topics(Some(vec![topic]));
    let response = client.call(7, request).await;
    assert_eq!((response.error_code, response.topics[0].partitions[0].error_code), (0, 0));
    response.topics[0].partitions[0].committed_offset
}

async fn heartbeat(client: &mut KafkaClient, member: &JoinGroupResponse) -> i16 {
    retry_while_not_coordinator(async || send_heartbeat(client, member).await).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_keeps_its_generation_in_a_move_and_does_not_return_with_the_old_home() {
    simulate!();
    let (nodes, [mut us, mut eu, mut ap]) = Box::pin(start_domain(None)).await;
    let address = nodes[0].config.listen.client.to_string();
    let member = join_alone(&mut ap, "orders").await;
    let (id, generation) = (&member.member_id, member.generation_id);
    assert_eq!(stable_offset(&mut ap, "orders").await, -1, "`auto.offset.reset` applies");

    survive(&address, "eu").await;
    for client in [&mut eu, &mut us, &mut ap] {
        assert_eq!(heartbeat(client, &member).await, 0);
        assert_eq!(commit(client, "orders", id, generation).await, 0);
        assert_eq!(
            commit(client, "orders", id, generation - 1).await,
            ResponseError::IllegalGeneration.code()
        );
    }
    let leave = LeaveGroupRequest::default().with_group_id(app_group()).with_member_id(id.clone());
    assert_eq!(ap.call(2, leave).await.error_code, 0);

    survive(&address, "us").await;
    assert_eq!(heartbeat(&mut us, &member).await, ResponseError::UnknownMemberId.code());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_in_all_regions_form_one_group() {
    simulate!();
    let (_nodes, mut clients) = Box::pin(start_domain(None)).await;
    for (client, member) in clients.iter_mut().zip(["us", "eu", "ap"]) {
        let join = ConsumerGroupHeartbeatRequest::default()
            .with_group_id(app_group())
            .with_member_id(StrBytes::from_static_str(member))
            .with_rebalance_timeout_ms(60_000)
            .with_subscribed_topic_names(Some(vec![to_topic_name("orders")]))
            .with_topic_partitions(Some(Vec::new()));
        assert_eq!(
            retry_while_not_coordinator(async || client.call(1, join.clone()).await.error_code).await,
            0
        );
    }
    for client in &mut clients {
        assert_eq!(visible_members(client).await, 3);
        let groups = client.call(5, ListGroupsRequest::default()).await.groups;
        let listed: Vec<_> =
            groups.iter().map(|group| (group.group_id.as_str(), group.group_type.as_str())).collect();
        assert_eq!(listed, [("app", "consumer")]);
        let names = vec![app_group(), GroupId(StrBytes::from_static_str("missing"))];
        let results = client.call(2, DeleteGroupsRequest::default().with_groups_names(names)).await.results;
        let codes: Vec<i16> = results.iter().map(|result| result.error_code).collect();
        assert_eq!(codes, [ResponseError::NonEmptyGroup.code(), ResponseError::GroupIdNotFound.code()]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_on_an_excluded_stream_stays_in_its_region() {
    simulate!();
    let (mut nodes, mut clients) = Box::pin(start_domain(Some("logs"))).await;
    for client in &mut clients {
        let member = join_alone(client, "logs").await;
        assert_eq!(commit(client, "logs", &member.member_id, member.generation_id).await, 0);
        assert_eq!(visible_members(client).await, 1);
        assert_eq!(
            join_group(client, "orders").await.error_code,
            ResponseError::InconsistentGroupProtocol.code()
        );
    }
    for index in [0, 2] {
        nodes[index].request_stop();
    }
    for index in [0, 2] {
        nodes[index].wait_stopped().await;
    }
    assert!(stable_offset(&mut clients[1], "logs").await >= 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn isolated_region_sends_its_clients_to_the_home() {
    simulate!();
    let (mut nodes, [mut us, mut eu, _]) = Box::pin(start_domain(None)).await;
    let home = us.call(12, all_topics()).await;
    assert_eq!(eu.call(12, all_topics()).await.cluster_id, home.cluster_id);
    // Two polls of the other regions' addresses.
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    for index in [0, 2] {
        nodes[index].request_stop();
    }
    for index in [0, 2] {
        nodes[index].wait_stopped().await;
    }
    wait_until("the partitions' leader is in the home", async || {
        let topics = eu.call(12, all_topics()).await.topics;
        topics.iter().all(|topic| topic.partitions[0].leader_id == home.controller_id)
    })
    .await;
    let coordinator = eu.call(3, FindCoordinatorRequest::default().with_key(app_group().0)).await;
    assert_eq!((coordinator.node_id, coordinator.port), (home.controller_id, home.brokers[0].port));
    eu.send_produce("orders", batch_of(&["a"], None), -1, 30_000).await;
    assert!(eu.is_closed().await);
}
