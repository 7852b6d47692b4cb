//! Tests the Kafka offsets of a home stream after a forced move, with a client that ignores leader epochs.

use kafka_protocol::ResponseError;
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumer_past_a_forced_cut_skips_no_event() {
    simulate!();
    let nodes = TestNode::start_regions(&["us", "eu"], add_kafka_listener).await;
    let (us, eu) = (&nodes[0], &nodes[1]);
    let home = Some(v1::HomeSettings { region: "us".into(), ..Default::default() });
    let settings = Some(v1::StreamSettings { partitions: 1, home, ..Default::default() });
    let request = v1::CreateStreamRequest { stream: Some(stream_ref(STREAM)), settings, timeout_ms: 0 };
    eu.streams().create_stream(request).await.unwrap();
    wait_for_term(&nodes, 1).await;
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
