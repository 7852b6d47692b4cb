//! Tests the Kafka offsets of a home stream across moves, with a client that ignores leader epochs.

use kafka_protocol::ResponseError;
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::{ListOffsetsRequest, TopicName};
use meridian_types::home::HOLE_LENGTH;
use meridian_wire::v1;

use crate::kafka_client::{KafkaClient, add_kafka_listener};
use crate::link_controls::{pause, resume};
use crate::support::*;

const STREAM: &str = "orders";
const LATEST: i64 = -1;

async fn wait_for_term(nodes: &[TestNode], term: u32) {
    for node in nodes {
        wait_until(&format!("the home's term is {term}"), async || {
            let request = v1::GetStreamRequest { stream: Some(stream_ref(STREAM)) };
            let response = node.streams().get_stream(request).await;
            response.is_ok_and(|response| response.into_inner().stream.unwrap().home.unwrap().term == term)
        })
        .await;
    }
}

async fn start_with_home_in(region: &str) -> Vec<TestNode> {
    let nodes = TestNode::start_regions(&["us", "eu"], add_kafka_listener).await;
    let home = Some(v1::HomeSettings { region: region.into(), ..Default::default() });
    let settings = Some(v1::StreamSettings { partitions: 1, home, ..Default::default() });
    let request = v1::CreateStreamRequest { stream: Some(stream_ref(STREAM)), settings, timeout_ms: 0 };
    nodes[1].streams().create_stream(request).await.unwrap();
    wait_for_term(&nodes, 1).await;
    nodes
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fenced_lane_has_no_end_offset_until_the_move_ends() {
    simulate!();
    let nodes = start_with_home_in("us").await;
    let (us, eu) = (&nodes[0], &nodes[1]);
    let mut kafka = KafkaClient::connect(us).await;
    pause(eu).await;
    us.publish_values(STREAM, 0, &["unmirrored"]).await;
    let (mut topology, stream) = (eu.topology(), Some(stream_ref(STREAM)));
    let request = v1::MoveHomeRequest { stream, region: "eu".into(), ..Default::default() };
    let moving = tokio::spawn(async move { topology.move_home(request).await.is_ok() });
    wait_until("us withholds the end offset", async || {
        let topic = ListOffsetsTopic::default()
            .with_name(TopicName(STREAM.to_owned().into()))
            .with_partitions(vec![ListOffsetsPartition::default().with_timestamp(LATEST)]);
        let response = kafka.call(7, ListOffsetsRequest::default().with_topics(vec![topic])).await;
        response.topics[0].partitions[0].error_code == ResponseError::NotLeaderOrFollower.code()
    })
    .await;
    resume(eu).await;
    assert!(moving.await.unwrap());
    wait_for_term(&nodes, 2).await;
    assert_eq!(kafka.offset_at(STREAM, LATEST).await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn home_rejects_an_offset_past_the_end_without_a_majority() {
    simulate!();
    let mut nodes = start_with_home_in("eu").await;
    let mut kafka = KafkaClient::connect(&nodes[1]).await;
    nodes[1].publish_values(STREAM, 0, &["only"]).await;
    nodes[0].request_stop();
    nodes[0].wait_stopped().await;
    assert_eq!(kafka.fetch(STREAM, 5).await, Err(ResponseError::OffsetOutOfRange));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumer_past_a_forced_cut_skips_no_event() {
    simulate!();
    let nodes = start_with_home_in("us").await;
    let (us, eu) = (&nodes[0], &nodes[1]);
    let mut kafka = KafkaClient::connect(eu).await;
    us.publish_values(STREAM, 0, &["mirrored"]).await;
    wait_until("eu has the event", async || kafka.fetch(STREAM, 0).await == Ok(vec![0])).await;
    pause(eu).await;
    us.publish_values(STREAM, 0, &["late"]).await;

    let stream = Some(stream_ref(STREAM));
    let request = v1::MoveHomeRequest { stream, region: "eu".into(), force: true, ..Default::default() };
    eu.topology().move_home(request).await.unwrap();
    wait_for_term(&nodes, 2).await;
    // Until the new home writes, the partition ends at the cut, and a consumer that has read both events waits.
    let hole = HOLE_LENGTH.cast_signed();
    assert_eq!(kafka.offset_at(STREAM, LATEST).await, 1);
    assert_eq!(kafka.fetch(STREAM, 2).await, Ok(vec![]));
    assert_eq!(kafka.fetch(STREAM, hole + 2).await, Err(ResponseError::OffsetOutOfRange));

    eu.publish_values(STREAM, 0, &["new"]).await;
    for offset in [1, 2, hole + 1] {
        assert_eq!(kafka.fetch(STREAM, offset).await, Ok(vec![HOLE_LENGTH + 1]));
    }

    resume(eu).await;
    wait_for_term(&nodes, 3).await;
    assert_eq!(kafka.fetch(STREAM, hole + 2).await, Ok(vec![2 * HOLE_LENGTH + 2]));
    assert_eq!(kafka.offset_at(STREAM, LATEST).await, 2 * hole + 3);
}
