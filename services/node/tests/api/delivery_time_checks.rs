//! Tests which delivery times a node accepts on publish.

use bytes::Bytes;
use kafka_protocol::ResponseError;
use meridian_batch::{
    BatchBuilder, Codec, DELIVER_AT_HEADER, Event, Header, IdempotentProducer, ProducerSequence,
};
use meridian_types::{Clock as _, ProducerEpoch, ProducerId, SystemClock};
use meridian_wire::{Reason, v1};

use crate::kafka_client::{KafkaClient, add_kafka_listener};
use crate::support::*;

const PRODUCE_TIMEOUT_MS: i32 = 60_000;
const HOUR_MS: u64 = 3_600_000;

/// Builds a batch of an ordinary event and an event with a delivery time.
pub fn batch_with_time(time: impl ToString, producer: Option<i64>) -> Bytes {
    let mut batch = BatchBuilder::new(Codec::Lz4);
    if let Some(id) = producer.map(ProducerId) {
        batch = batch.with_producer(IdempotentProducer {
            id,
            epoch: ProducerEpoch(0),
            base_sequence: ProducerSequence::ZERO,
        });
    }
    let headers = vec![Header { key: DELIVER_AT_HEADER.into(), value: Some(time.to_string().into()) }];
    batch.push(&event("now")).unwrap();
    batch.push(&Event { headers, ..event("later") }).unwrap();
    batch.build().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refuses_bad_times_but_not_the_retry_of_a_stored_batch() {
    let node = TestNode::start_with(add_kafka_listener).await;
    node.create_stream("jobs", 1).await;
    let request = |batch| v1::PublishBatchesRequest {
        batch_with_delivery_times: batch,
        ..batch_request("jobs", 0, Bytes::new())
    };
    let now = SystemClock.now().0;
    let stored = request(batch_with_time(now + 2 * HOUR_MS, Some(node.init_producer().await)));
    assert!(!node.publish_batch(stored.clone()).await.unwrap().duplicate);

    let settings = v1::StreamSettings { partitions: 1, retention_ms: Some(HOUR_MS), ..Default::default() };
    let update = v1::UpdateStreamRequest {
        stream: Some(stream_ref("jobs")),
        settings: Some(settings),
        ..Default::default()
    };
    node.streams().update_stream(update).await.unwrap();
    assert!(node.publish_batch(stored.clone()).await.unwrap().duplicate);
    let ambiguous = v1::PublishBatchesRequest { batch: batch_of(&["a"], None), ..stored };
    assert_eq!(node.publish_batch(ambiguous).await.unwrap_err().reason, Reason::InvalidArgument);

    let mut kafka = KafkaClient::connect(&node).await;
    for (time, fault) in
        [(now + 2 * HOUR_MS, "retention of 1h"), (now + 744 * HOUR_MS, "30 days"), (now / 1000, "seconds")]
    {
        let error = node.publish_batch(request(batch_with_time(time, None))).await.unwrap_err();
        assert_eq!((error.reason, error.metadata["event_index"].as_str()), (Reason::BadBatch, "1"));
        assert!(error.message.contains(fault), "{error}");
        let result = kafka.produce("jobs", batch_with_time(time, None), PRODUCE_TIMEOUT_MS).await;
        assert_eq!(result, Err(ResponseError::InvalidRecord));
    }
    assert_eq!(
        kafka.produce("jobs", batch_with_time("2020-01-01T00:00:00Z", None), PRODUCE_TIMEOUT_MS).await,
        Ok(2)
    );
}
