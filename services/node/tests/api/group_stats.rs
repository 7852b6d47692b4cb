//! Tests of the lag, members and health that `ListGroupStats` reports for each kind of group.

use kafka_protocol::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use kafka_protocol::messages::{
    AddPartitionsToTxnRequest, ConsumerGroupHeartbeatRequest, EndTxnRequest, GroupId, InitProducerIdRequest,
    TransactionalId,
};
use kafka_protocol::protocol::StrBytes;
use meridian_batch::set_transactional_flag;
use meridian_types::{Cursor, Offset, Origin, Partition, RegionId, StreamId};
use meridian_wire::v1;
use meridian_wire::v1::group_service_client::GroupServiceClient;
use meridian_wire::v1::queue_service_client::QueueServiceClient;
use meridian_wire::v1::settlement::Outcome;
use meridian_wire::v1::stats_service_client::StatsServiceClient;
use tonic::transport::Channel;

use crate::kafka_client::{KafkaClient, add_kafka_listener, to_topic_name};
use crate::kafka_groups::{self, join_group, sync_group};
use crate::support::*;

fn group_client(node: &TestNode) -> GroupServiceClient<Channel> {
    GroupServiceClient::new(node.channel.clone())
}

fn queue_client(node: &TestNode) -> QueueServiceClient<Channel> {
    QueueServiceClient::new(node.channel.clone())
}

fn summary(stats: &v1::GroupStats) -> String {
    let lag = stats.lag.map_or_else(|| "unknown".to_owned(), |lag| lag.events.to_string());
    format!("{} {:?} members={} lag={lag}", stats.group, stats.health(), stats.members)
}

/// Waits until the summaries of a stream's groups are `expected`, and returns the groups. An empty stream name selects
/// all streams.
async fn wait_for_stats(node: &TestNode, stream: &str, expected: &[&str]) -> Vec<v1::GroupStats> {
    let request = v1::ListGroupStatsRequest { stream: Some(stream_ref(stream)), ..Default::default() };
    let (mut groups, mut last_summaries) = (Vec::new(), Vec::new());
    wait_until(&format!("the groups are {expected:?}"), async || {
        let response = StatsServiceClient::new(node.channel.clone()).list_group_stats(request.clone()).await;
        let Ok(response) = response else { return false };
        groups = response.into_inner().groups;
        let summaries: Vec<String> = groups.iter().map(summary).collect();
        let is_expected = summaries == expected;
        if summaries != last_summaries {
            eprintln!("groups: {summaries:?}");
            last_summaries = summaries;
        }
        is_expected
    })
    .await;
    groups
}

async fn create_group(node: &TestNode, stream: &str, group: &str, scope: v1::GroupScope) {
    let (stream, group) = (Some(stream_ref(stream)), group.to_owned());
    let request = v1::CreateGroupRequest { stream, group, scope: scope.into(), ..Default::default() };
    wait_until("the group is created", async || {
        group_client(node).create_group(request.clone()).await.is_ok()
    })
    .await;
}

fn join_request(group: &str, member: &str) -> v1::HeartbeatRequest {
    v1::HeartbeatRequest {
        stream: Some(stream_ref("orders")),
        group: group.into(),
        member: member.into(),
        session_timeout_ms: 60_000,
        ..Default::default()
    }
}

/// Returns a position in partition 0 of the first region.
fn cursor_at(stream: u64, offset: u64) -> Vec<u8> {
    let mut cursor = Cursor::start(StreamId(stream));
    cursor.set(Origin::first(RegionId(1)), Partition(0), Offset(offset));
    cursor.to_bytes()
}

/// Commits a position on `orders` for a group without members.
async fn commit(node: &TestNode, group: &str, cursor: Vec<u8>) {
    let request = v1::CommitRequest {
        stream: Some(stream_ref("orders")),
        group: group.into(),
        holds: vec![v1::HeldPartition::default()],
        cursor: cursor.into(),
        ..Default::default()
    };
    assert!(group_client(node).commit(request).await.unwrap().into_inner().lost.is_empty());
}

async fn put_queue(node: &TestNode, queue: &str, delay_ms: u64) {
    let request = v1::PutQueueRequest {
        stream: Some(stream_ref("jobs")),
        group: queue.into(),
        settings: Some(v1::QueueSettings { delay_ms, ..Default::default() }),
        ..Default::default()
    };
    wait_until("the queue is created", async || queue_client(node).put_queue(request.clone()).await.is_ok())
        .await;
}

/// Leases the next event of the queue `billing` and settles it.
async fn handle_job(node: &TestNode, worker: &str, outcome: Outcome) {
    let request = v1::ReceiveRequest {
        stream: Some(stream_ref("jobs")),
        group: "billing".into(),
        worker: worker.into(),
        max_events: 1,
        wait_ms: 20_000,
        ..Default::default()
    };
    let lease = queue_client(node).receive(request).await.unwrap().into_inner().events.remove(0).lease;
    let request = v1::SettleRequest {
        stream: Some(stream_ref("jobs")),
        group: "billing".into(),
        settlements: vec![v1::Settlement { lease, outcome: Some(outcome) }],
        ..Default::default()
    };
    queue_client(node).settle(request).await.unwrap();
}

fn retry_much_later() -> Outcome {
    Outcome::GiveBack(v1::GiveBack { delay_ms: Some(600_000), ..Default::default() })
}

async fn stop(node: &mut TestNode) {
    node.request_stop();
    node.wait_stopped().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn abandoned_groups_are_stalled_after_a_restart() {
    simulate!();
    let mut node = TestNode::start().await;
    let stream = node.create_stream("orders", 1).await.id;
    node.publish(publish_request("orders", vec![event_with_value("x"); 370])).await.unwrap();
    for group in ["behind", "deleted", "done"] {
        create_group(&node, "orders", group, v1::GroupScope::Region).await;
    }
    commit(&node, "behind", cursor_at(stream, 70)).await;
    commit(&node, "done", cursor_at(stream, 370)).await;
    let delete = v1::DeleteGroupRequest { stream: Some(stream_ref("orders")), group: "deleted".into() };
    group_client(&node).delete_group(delete).await.unwrap();
    node.create_stream("old", 1).await;
    create_group(&node, "old", "orphan", v1::GroupScope::Region).await;
    let delete = v1::DeleteStreamRequest { stream: Some(stream_ref("old")), ..Default::default() };
    node.streams().delete_stream(delete).await.unwrap();
    let join = v1::HeartbeatRequest { session_timeout_ms: 2_000, ..join_request("crashed", "m") };
    group_client(&node).heartbeat(join).await.unwrap();

    stop(&mut node).await;
    node.restart().await;
    let expected = [
        "behind Stalled members=0 lag=300",
        "crashed Stalled members=0 lag=370",
        "done Empty members=0 lag=0",
    ];
    let groups = wait_for_stats(&node, "", &expected).await;
    let lag = groups[0].lag.unwrap();
    assert!(lag.bytes > 0 && lag.oldest_ms > 0 && groups[0].committed_ms > 0, "{groups:?}");
    assert_eq!((groups[0].queue_counts, groups[1].committed_ms), (None, 0));

    let trim =
        v1::TrimStreamRequest { stream: Some(stream_ref("orders")), before: cursor_at(stream, 370).into() };
    node.streams().trim_stream(trim).await.unwrap();
    let expected =
        ["behind Empty members=0 lag=0", "crashed Empty members=0 lag=0", "done Empty members=0 lag=0"];
    wait_for_stats(&node, "", &expected).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lists_groups_whose_rows_span_several_pages() {
    let mut node = TestNode::start().await;
    let stream = node.create_stream("orders", 70).await.id;
    let event_in = |partition| v1::Event { partition: Some(partition), ..event_with_value("x") };
    node.publish(publish_request("orders", (0..70).map(event_in).collect())).await.unwrap();
    let mut expected = Vec::new();
    for number in 0..10 {
        let group = format!("group-{number}");
        create_group(&node, "orders", &group, v1::GroupScope::Region).await;
        let mut cursor = Cursor::start(StreamId(stream));
        for partition in number..69 {
            cursor.set(Origin::first(RegionId(1)), Partition(partition), Offset(1));
        }
        let request = v1::CommitRequest {
            stream: Some(stream_ref("orders")),
            group: group.clone(),
            holds: (0..70).map(|partition| v1::HeldPartition { partition, epoch: 0 }).collect(),
            cursor: cursor.to_bytes().into(),
            ..Default::default()
        };
        group_client(&node).commit(request).await.unwrap();
        expected.push(format!("{group} Stalled members=0 lag={}", number + 1));
    }
    stop(&mut node).await;
    node.restart().await;
    wait_for_stats(&node, "orders", &expected.iter().map(String::as_str).collect::<Vec<_>>()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_with_new_events_is_stable_until_it_rebalances() {
    let node = TestNode::start().await;
    node.create_stream("orders", 2).await;
    group_client(&node).heartbeat(join_request("billing", "a")).await.unwrap();
    node.publish_values("orders", 0, &["x", "y"]).await;
    wait_for_stats(&node, "orders", &["billing Stable members=1 lag=2"]).await;
    group_client(&node).heartbeat(join_request("billing", "b")).await.unwrap();
    wait_for_stats(&node, "orders", &["billing Rebalancing members=2 lag=2"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queue_lag_excludes_settled_events_and_delayed_events_do_not_stall() {
    let mut node = TestNode::start().await;
    node.create_stream("jobs", 1).await;
    node.publish_values("jobs", 0, &["delayed", "dead", "done"]).await;
    for (queue, delay_ms) in [("billing", 0), ("later", 600_000), ("unattended", 0)] {
        put_queue(&node, queue, delay_ms).await;
    }
    handle_job(&node, "a", retry_much_later()).await;
    handle_job(&node, "a", Outcome::Reject("never".into())).await;
    handle_job(&node, "b", Outcome::Done(true)).await;
    let [later, unattended] = ["later Empty members=0 lag=3", "unattended Stalled members=0 lag=3"];
    wait_for_stats(&node, "jobs", &["billing Stable members=2 lag=1", later, unattended]).await;

    stop(&mut node).await;
    node.restart().await;
    let groups = wait_for_stats(&node, "jobs", &["billing Empty members=0 lag=1", later, unattended]).await;
    assert_eq!(groups[0].queue_counts, Some(v1::QueueCounts { delayed: 1, dead: 1, ..Default::default() }));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn counts_the_members_of_kafka_groups() {
    let node = TestNode::start_with(add_kafka_listener).await;
    node.create_stream("orders", 2).await;
    let mut client = KafkaClient::connect(&node).await;
    let join_response = join_group(&mut client, "orders").await;
    for member in ["a", "b"] {
        let request = ConsumerGroupHeartbeatRequest::default()
            .with_group_id(GroupId(StrBytes::from_static_str("modern")))
            .with_member_id(StrBytes::from_static_str(member))
            .with_rebalance_timeout_ms(60_000)
            .with_subscribed_topic_names(Some(vec![to_topic_name("orders")]))
            .with_topic_partitions(Some(Vec::new()));
        wait_until("the member joins", async || client.call(1, request.clone()).await.error_code == 0).await;
    }
    let modern = "modern Rebalancing members=2 lag=0";
    wait_for_stats(&node, "orders", &["app Rebalancing members=1 lag=0", modern]).await;
    sync_group(&mut client, &join_response, "all").await;
    wait_for_stats(&node, "orders", &["app Stable members=1 lag=0", modern]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kafka_groups_lag_only_on_their_topics() {
    simulate!();
    let mut nodes = TestNode::start_regions(&["us", "eu"], add_kafka_listener).await;
    let (eu, mut us) = (nodes.pop().unwrap(), nodes.pop().unwrap());
    let stream = us.create_stream("orders", 1).await.id;
    us.publish_values("orders", 0, &["x"]).await;
    eu.publish_values("orders", 0, &["y", "z"]).await;
    create_group(&us, "orders", "app", v1::GroupScope::Region).await;
    wait_for_stats(&us, "orders", &["app Stalled members=0 lag=3"]).await;
    let lag_of = async |group: &str| {
        let request = v1::GetGroupRequest { stream: Some(stream_ref("orders")), group: group.into() };
        group_client(&us).get_group(request).await.unwrap().into_inner().group.unwrap().lag.unwrap().events
    };

    let mut client = KafkaClient::connect(&us).await;
    assert_eq!(kafka_groups::commit(&mut client, "orders", &StrBytes::default(), -1).await, 0);
    assert_eq!(lag_of("app").await, 1, "a consumer that assigns its own partitions");
    commit(&us, "app", cursor_at(stream, 1)).await;

    let join = ConsumerGroupHeartbeatRequest::default()
        .with_group_id(GroupId(StrBytes::from_static_str("mirror")))
        .with_member_id(StrBytes::from_static_str("a"))
        .with_rebalance_timeout_ms(60_000)
        .with_subscribed_topic_names(Some(vec![to_topic_name("eu.orders")]))
        .with_topic_partitions(Some(Vec::new()));
    wait_until("the member joins", async || client.call(1, join.clone()).await.error_code == 0).await;
    assert_eq!(lag_of("mirror").await, 2, "a subscribed topic without commits");
    assert_eq!(client.call(1, join.with_member_epoch(-1)).await.error_code, 0);

    let origin = Some(Origin::first(RegionId(1)).into());
    let receive = v1::ReceiveRequest {
        stream: Some(stream_ref("orders")),
        group: "share".into(),
        lanes: vec![v1::Lane { stream_id: stream, partition: 0, origin }],
        by_topic: true,
        wait_ms: 20_000,
        ..Default::default()
    };
    let lease = queue_client(&us).receive(receive).await.unwrap().into_inner().events.remove(0).lease;
    assert_eq!(lag_of("share").await, 1);
    let settle = v1::SettleRequest {
        stream: Some(stream_ref("orders")),
        group: "share".into(),
        settlements: vec![v1::Settlement { lease, outcome: Some(Outcome::Done(true)) }],
        ..Default::default()
    };
    queue_client(&us).settle(settle).await.unwrap();

    let mut expected =
        ["app Empty members=0 lag=0", "mirror Stalled members=0 lag=2", "share Empty members=0 lag=0"];
    wait_for_stats(&us, "orders", &expected).await;
    drop(client);
    stop(&mut us).await;
    us.restart().await;
    wait_for_stats(&us, "orders", &expected).await;
    group_client(&us).heartbeat(join_request("app", "native")).await.unwrap();
    expected[0] = "app Stable members=1 lag=2";
    wait_for_stats(&us, "orders", &expected).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn aborted_transaction_leaves_no_lag() {
    simulate!();
    let node = TestNode::start_with(add_kafka_listener).await;
    node.create_stream("jobs", 1).await;
    create_group(&node, "jobs", "audit", v1::GroupScope::Region).await;
    put_queue(&node, "billing", 0).await;
    let mut client = KafkaClient::connect(&node).await;
    let id = TransactionalId(StrBytes::from_static_str("writer"));
    let init_request = InitProducerIdRequest::default().with_transactional_id(Some(id.clone()));
    let producer = client.call(4, init_request.with_transaction_timeout_ms(600_000)).await;
    let (producer, epoch) = (producer.producer_id, producer.producer_epoch);
    let partitions =
        AddPartitionsToTxnTopic::default().with_name(to_topic_name("jobs")).with_partitions(vec![0]);
    let add_request = AddPartitionsToTxnRequest::default()
        .with_v3_and_below_transactional_id(id.clone())
        .with_v3_and_below_producer_id(producer)
        .with_v3_and_below_producer_epoch(epoch)
        .with_v3_and_below_topics(vec![partitions]);
    client.call(3, add_request).await;
    let batch = set_transactional_flag(batch_of(&["x", "y"], Some((producer.0, epoch, 0))));
    assert_eq!(client.produce("jobs", batch, 60_000).await, Ok(0));
    wait_for_stats(&node, "jobs", &["audit Stalled members=0 lag=2", "billing Stalled members=0 lag=2"])
        .await;

    let end_request = EndTxnRequest::default().with_transactional_id(id).with_producer_id(producer);
    assert_eq!(
        client.call(3, end_request.with_producer_epoch(epoch).with_committed(false)).await.error_code,
        0
    );
    wait_for_stats(&node, "jobs", &["audit Empty members=0 lag=0", "billing Empty members=0 lag=0"]).await;
    node.publish_values("jobs", 0, &["visible"]).await;
    wait_for_stats(&node, "jobs", &["audit Stalled members=0 lag=1", "billing Stalled members=0 lag=1"])
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lag_on_an_ordered_stream_covers_all_regions() {
    let nodes = TestNode::start_regions(&["us", "eu", "ap"], |_| {}).await;
    let home = Some(v1::HomeSettings { region: "us".into(), global_order: true, ..Default::default() });
    let settings = Some(v1::StreamSettings { partitions: 1, home, ..Default::default() });
    let request = v1::CreateStreamRequest { stream: Some(stream_ref("orders")), settings, timeout_ms: 0 };
    nodes[0].streams().create_stream(request).await.unwrap();
    create_group(&nodes[1], "orders", "billing", v1::GroupScope::Region).await;
    for node in &nodes {
        node.publish_values("orders", 0, &["x"]).await;
    }
    wait_for_stats(&nodes[1], "orders", &["billing Stalled members=0 lag=3"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn global_group_is_listed_where_it_is_active_even_if_that_region_is_down() {
    simulate!();
    let mut nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    let (mut eu, us) = (nodes.pop().unwrap(), nodes.pop().unwrap());
    for stream in ["orders", "jobs"] {
        us.create_stream(stream, 1).await;
        us.publish_values(stream, 0, &["x", "y", "z"]).await;
    }
    create_group(&us, "orders", "billing", v1::GroupScope::Global).await;
    let groups = wait_for_stats(&eu, "orders", &["billing Stalled members=0 lag=3"]).await;
    assert_eq!((groups[0].region.as_str(), groups[0].scope()), ("us", v1::GroupScope::Global));

    // The queue has the group's name, so it is in the same shard, and is mirrored before the takeover is.
    put_queue(&eu, "billing", 0).await;
    handle_job(&eu, "a", retry_much_later()).await;
    handle_job(&eu, "a", Outcome::Done(true)).await;
    wait_until("eu takes the group over", async || {
        let response = group_client(&eu).heartbeat(join_request("billing", "m")).await;
        response.is_ok_and(|response| response.into_inner().partitions.len() == 1)
    })
    .await;
    assert_eq!(wait_for_stats(&us, "orders", &["billing Stable members=1 lag=3"]).await[0].region, "eu");
    let list_request = v1::ListGroupsRequest { stream: Some(stream_ref("orders")), ..Default::default() };
    wait_until("us has mirrored the member", async || {
        let groups = group_client(&us).list_groups(list_request.clone()).await.unwrap().into_inner().groups;
        groups[0].members == 1
    })
    .await;

    stop(&mut eu).await;
    assert_eq!(wait_for_stats(&us, "orders", &["billing Unspecified members=1 lag=3"]).await[0].region, "eu");
    let queues = wait_for_stats(&us, "jobs", &["billing Unspecified members=0 lag=2"]).await;
    assert_eq!(queues[0].queue_counts, Some(v1::QueueCounts { delayed: 1, ..Default::default() }));
}
