//! Tests publishes and their retries in a tenant that survives the loss of a region.

use meridian_wire::{ApiError, Reason, v1};

use crate::link_controls::{pause, resume};
use crate::support::*;
use crate::survival::survive;

const STREAM: &str = "orders";
const SHORT_DEADLINE_MS: u64 = 300;

/// Starts us, eu and ap, with a stream whose home is us.
async fn start() -> Vec<TestNode> {
    let nodes = TestNode::start_regions(&["us", "eu", "ap"], |_| {}).await;
    survive(&nodes[0].config.listen.client.to_string(), "us").await;
    nodes[0].create_stream(STREAM, 1).await;
    wait_for_home(&nodes, "us").await;
    nodes
}

pub async fn wait_for_home(nodes: &[TestNode], region: &str) {
    for node in nodes {
        wait_until(&format!("the home is {region}"), async || {
            let request = v1::GetStreamRequest { stream: Some(stream_ref(STREAM)) };
            let Ok(response) = node.streams().get_stream(request).await else { return false };
            let stream = response.into_inner().stream.unwrap();
            stream.settings.unwrap().home.unwrap().region == region
                && stream.home.unwrap().moving_to.is_empty()
        })
        .await;
    }
}

pub async fn move_home(nodes: &[TestNode], region: &str, force: bool) {
    let request = v1::GetStreamRequest { stream: Some(stream_ref(STREAM)) };
    let stream = nodes[1].streams().get_stream(request).await.unwrap().into_inner().stream.unwrap();
    let from = stream.settings.unwrap().home.unwrap().region;
    let request = v1::FailOverRegionRequest { from, to: region.into(), force, ..Default::default() };
    nodes[1].topology().fail_over_region(request).await.unwrap();
    wait_for_home(nodes, region).await;
}

async fn publish(
    node: &TestNode,
    producer: i64,
    sequence: i32,
    deadline_ms: u64,
) -> Result<v1::PublishedBatch, ApiError> {
    let request = batch_request(STREAM, 0, batch_of(&["event"], Some((producer, 0, sequence))));
    Box::pin(node.publish_batch(v1::PublishBatchesRequest { deadline_ms, ..request })).await
}

/// Returns the id of the region in whose lane the batch is, and whether it was a duplicate.
async fn store(node: &TestNode, producer: i64, sequence: i32) -> (u16, bool) {
    let published = publish(node, producer, sequence, 0).await.unwrap();
    let origin = published.first.unwrap().lane.unwrap().origin;
    (meridian_wire::parse_origin(origin.as_ref()).unwrap().region.0, published.duplicate)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publish_fails_on_every_path_until_a_majority_stores_it() {
    simulate!();
    let nodes = Box::pin(start()).await;
    let (us, eu, ap, id) = (&nodes[0], &nodes[1], &nodes[2], nodes[0].init_producer().await);
    pause(ap).await;
    let first = publish(ap, id, 0, 0).await.unwrap().first.unwrap();
    assert_eq!(first.regions, ["us", "eu"]);

    pause(eu).await;
    // The second and third attempts are duplicates, and the third is forwarded.
    for node in [us, us, eu] {
        assert_eq!(
            publish(node, id, 1, SHORT_DEADLINE_MS).await.unwrap_err().reason,
            Reason::DeadlineExceeded
        );
    }
    let unary = v1::PublishRequest {
        deadline_ms: SHORT_DEADLINE_MS,
        ..publish_request(STREAM, vec![event_with_value("unary")])
    };
    assert_eq!(us.publish(unary).await.unwrap_err().reason, Reason::DeadlineExceeded);
    let (stream, position) = (Some(stream_ref(STREAM)), Some(v1::Position { offset: 1, ..first }));
    let request = v1::AwaitDurableRequest { stream, position, regions: 1, deadline_ms: SHORT_DEADLINE_MS };
    assert_eq!(
        api_error(us.events().await_durable(request).await.unwrap_err()).reason,
        Reason::DeadlineExceeded
    );

    resume(eu).await;
    assert_eq!(store(us, id, 1).await, (1, true));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn isolated_home_rejects_waiting_and_new_publishes() {
    simulate!();
    let mut nodes = Box::pin(start()).await;
    let (us, mut eu, mut ap) = (nodes.remove(0), nodes.remove(0), nodes.remove(0));
    let id = us.init_producer().await;
    pause(&eu).await;
    pause(&ap).await;
    let isolate = Box::pin(async {
        eu.request_stop();
        ap.request_stop();
        eu.wait_stopped().await;
        ap.wait_stopped().await;
    });
    let (waiting, ()) = tokio::join!(publish(&us, id, 0, 60_000), isolate);
    assert_eq!(waiting.unwrap_err().reason, Reason::NotReady);
    assert_eq!(publish(&us, id, 0, 0).await.unwrap_err().reason, Reason::NotReady);
    let unary = publish_request(STREAM, vec![event_with_value("unary")]);
    assert_eq!(us.publish(unary).await.unwrap_err().reason, Reason::NotReady);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retries_are_checked_against_the_cut_in_every_later_home() {
    simulate!();
    let nodes = Box::pin(start()).await;
    let (us, eu, ap, id) = (&nodes[0], &nodes[1], &nodes[2], nodes[0].init_producer().await);
    // Pause ap first, so that eu has everything that ap has.
    pause(ap).await;
    assert_eq!(store(us, id, 0).await, (1, false));
    pause(eu).await;
    for sequence in 1..8 {
        assert_eq!(
            publish(us, id, sequence, SHORT_DEADLINE_MS).await.unwrap_err().reason,
            Reason::DeadlineExceeded
        );
    }
    move_home(&nodes, "eu", true).await;
    resume(eu).await;
    resume(ap).await;

    // The producer writes nothing in eu at first. From here on, each home has the whole tail.
    let mut lanes = vec![1];
    for (home, region_id) in [("us", 1), ("ap", 3), ("eu", 2), ("us", 1)] {
        move_home(&nodes, home, false).await;
        for (sequence, lane) in (0..).zip(&lanes) {
            assert_eq!(store(eu, id, sequence).await, (*lane, true), "in {home}");
        }
        assert_eq!(store(eu, id, lanes.len() as i32).await, (region_id, false), "in {home}");
        lanes.push(region_id);
    }
}
