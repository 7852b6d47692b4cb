//! Tests that key order across added partitions does not depend on clocks.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use meridian_types::{Clock, SystemClock, Timestamp};
use meridian_wire::v1;
use meridian_wire::v1::subscribe_response::Response;

use crate::add_partitions::increase_partitions;
use crate::subscribe::{AMPLE_CREDIT_BYTES, SubscriptionReader, from_earliest};
use crate::support::*;

const KEY_COUNT: usize = 16;

/// A clock that is ahead by this number of milliseconds.
struct SkewedClock(AtomicU64);

impl Clock for SkewedClock {
    fn now(&self) -> Timestamp {
        Timestamp(SystemClock.now().0 + self.0.load(Ordering::Relaxed))
    }
}

async fn publish_to_each_key(node: &TestNode, stream: &str, value: &str) {
    let keyed = |key: usize| v1::Event { key: Some(key.to_string().into()), ..event_with_value(value) };
    let results = node.publish(publish_request(stream, (0..KEY_COUNT).map(keyed).collect())).await.unwrap();
    assert!(results.iter().all(|result| published_position(result).is_some()), "{results:?}");
}

async fn assert_values(node: &TestNode, stream: &str, latest_by_key: bool, expected: &[&str]) {
    let start = v1::SubscribeStart {
        stream: Some(stream_ref(stream)),
        from: Some(from_earliest()),
        credit_bytes: AMPLE_CREDIT_BYTES,
        format: v1::subscribe_start::Format::Events.into(),
        latest_by_key,
        ..Default::default()
    };
    let (mut reader, mut values) = (SubscriptionReader::start(node, start).await, Vec::<bytes::Bytes>::new());
    while values.len() < expected.len() {
        let Response::Events(response) = reader.next().await.unwrap() else { continue };
        values.extend(response.events.into_iter().filter_map(|event| event.value));
    }
    assert_eq!(values, expected, "{stream} in region {}", node.config.node.region);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moved_keys_stay_in_order_when_the_clock_goes_back() {
    simulate!();
    let clock = Arc::new(SkewedClock(AtomicU64::new(0)));
    let nodes = TestNode::start_with_clock(&["us", "eu", "ap"], clock.clone(), |_| {}).await;
    let us = &nodes[0];
    for (name, global_order, skew_ms) in
        [("ordinary", None, 60_000), ("home", Some(false), 120_000), ("ordered", Some(true), 180_000)]
    {
        let home = global_order.map(|global_order| v1::HomeSettings {
            region: "us".into(),
            global_order,
            ..Default::default()
        });
        let settings = Some(v1::StreamSettings { partitions: 1, home, ..Default::default() });
        let request = v1::CreateStreamRequest { stream: Some(stream_ref(name)), settings, timeout_ms: 0 };
        us.streams().create_stream(request).await.unwrap();
        clock.0.store(skew_ms, Ordering::Relaxed);
        publish_to_each_key(us, name, "old").await;
        clock.0.store(0, Ordering::Relaxed);
        increase_partitions(us, name, 8).await;
        publish_to_each_key(us, name, "new").await;
        for node in &nodes {
            assert_values(node, name, false, &[["old"; KEY_COUNT], ["new"; KEY_COUNT]].concat()).await;
            assert_values(node, name, true, &["new"; KEY_COUNT]).await;
        }
    }
}
