//! Tests Produce and InitProducerId against an in-memory backend.

use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{InitProducerIdRequest, TopicName, TransactionalId};
use meridian_types::{NodeId, Partition, TenantName, Timestamp};
use meridian_wire::{Rpc, v1};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::*;
use crate::backend::{
    ClusterInfo, LaneOffsets, ReadRequest, ReadResult, StreamVisibilityKey, VisibleStreamNames,
};
use crate::fake::{FakeBackend, FakeCaller, LOCAL_ORIGIN, build_batch};

/// Builds a Produce request for some partitions of a topic.
fn produce_request(topic: &'static str, partitions: Vec<(i32, Bytes)>) -> ProduceRequest {
    let partition =
        |(index, records)| PartitionProduceData::default().with_index(index).with_records(Some(records));
    let topic = TopicProduceData::default()
        .with_name(TopicName(StrBytes::from_static_str(topic)))
        .with_partition_data(partitions.into_iter().map(partition).collect());
    ProduceRequest::default().with_acks(-1).with_topic_data(vec![topic])
}

/// Returns each partition's index, error and base offset.
async fn produce_and_collect_outcomes<C: Caller>(
    caller: &C,
    request: ProduceRequest,
) -> Vec<(i32, Option<ResponseError>, i64)> {
    let response = handle_produce(caller, request).await.unwrap();
    let partitions = response.responses.into_iter().flat_map(|topic| topic.partition_responses);
    let to_outcome = |partition: PartitionProduceResponse| {
        (partition.index, ResponseError::try_from_code(partition.error_code), partition.base_offset)
    };
    partitions.map(to_outcome).collect()
}

#[tokio::test]
async fn returns_base_offset_per_partition() {
    let backend = FakeBackend::default();
    backend.create_stream("orders", 3);
    let caller = backend.caller();
    let two_batches = [&build_batch(&["a", "b"])[..], &build_batch(&["c"])[..]].concat();
    let batches = vec![(2, two_batches.into()), (0, build_batch(&["d"]))];
    assert_eq!(
        produce_and_collect_outcomes(&caller, produce_request("orders", batches)).await,
        [(2, None, 0), (0, None, 0)]
    );
    assert_eq!(
        produce_and_collect_outcomes(&caller, produce_request("orders", vec![(2, build_batch(&["e"]))]))
            .await,
        [(2, None, 3)]
    );

    let no_acks_request = produce_request("orders", vec![(2, build_batch(&["f"]))]).with_acks(0);
    assert_eq!(handle_produce(&caller, no_acks_request).await, None);
    assert_eq!(
        produce_and_collect_outcomes(&caller, produce_request("orders", vec![(2, build_batch(&["g"]))]))
            .await,
        [(2, None, 5)]
    );
}

#[tokio::test]
async fn returns_log_start_offset() {
    let backend = FakeBackend::default();
    let lane =
        Lane { stream: backend.create_stream("orders", 1).id, partition: Partition(0), origin: LOCAL_ORIGIN };
    for log_start_offset in [0_i64, 2] {
        backend.trim(lane, Offset(log_start_offset.cast_unsigned()));
        let response =
            handle_produce(&backend.caller(), produce_request("orders", vec![(0, build_batch(&["a", "b"]))]))
                .await;
        assert_eq!(response.unwrap().responses[0].partition_responses[0].log_start_offset, log_start_offset);
    }
}

#[tokio::test]
async fn rejects_invalid_partitions_independently() {
    let backend = FakeBackend::default();
    backend.create_stream("orders", 1);
    let caller = backend.caller();
    let mut corrupt_batch = build_batch(&["a"]).to_vec();
    *corrupt_batch.last_mut().unwrap() ^= 1;
    let batches = vec![(1, build_batch(&["b"])), (0, corrupt_batch.into()), (0, build_batch(&["c"]))];
    let unknown_topic_error = Some(ResponseError::UnknownTopicOrPartition);
    let expected_outcomes =
        [(1, unknown_topic_error, -1), (0, Some(ResponseError::CorruptMessage), -1), (0, None, 0)];
    assert_eq!(
        produce_and_collect_outcomes(&caller, produce_request("orders", batches)).await,
        expected_outcomes
    );

    let single_batch_request = |topic| produce_request(topic, vec![(0, build_batch(&["d"]))]);
    assert_eq!(
        produce_and_collect_outcomes(&caller, single_batch_request("clicks")).await,
        [(0, unknown_topic_error, -1)]
    );
    let response = handle_produce(&caller, single_batch_request("eu.orders")).await.unwrap();
    let remote_topic_response = &response.responses[0].partition_responses[0];
    assert_eq!(remote_topic_response.error_code, ResponseError::InvalidTopicException.code());
    assert!(remote_topic_response.error_message.as_ref().unwrap().ends_with("publish to topic orders"));
    let internal_topic_error = Some(ResponseError::InvalidTopicException);
    assert_eq!(
        produce_and_collect_outcomes(&caller, single_batch_request("__consumer_offsets")).await,
        [(0, internal_topic_error, -1)]
    );
    let invalid_acks_error = Some(ResponseError::InvalidRequiredAcks);
    assert_eq!(
        produce_and_collect_outcomes(&caller, single_batch_request("orders").with_acks(2)).await,
        [(0, invalid_acks_error, -1)]
    );
}

#[tokio::test]
async fn compacted_topic_rejects_keyless_events() {
    let backend = FakeBackend::default();
    backend.create_stream("users", 1);
    backend.enable_compaction("users");
    let response =
        handle_produce(&backend.caller(), produce_request("users", vec![(0, build_batch(&["a", "b"]))]))
            .await
            .unwrap();
    let rejection = &response.responses[0].partition_responses[0];
    let invalid_event_indexes: Vec<i32> =
        rejection.record_errors.iter().map(|event| event.batch_index).collect();
    assert_eq!(
        (rejection.error_code, invalid_event_indexes),
        (ResponseError::InvalidRecord.code(), vec![0, 1])
    );
}

/// A caller that records the partition of each publish, and blocks the publish until `publish_gate` is closed.
#[derive(Clone)]
struct GatedCaller {
    inner: FakeCaller,
    published_partitions: Arc<Mutex<Vec<u32>>>,
    publish_gate: Arc<Semaphore>,
    reject_with: Option<Reason>,
}

impl Caller for GatedCaller {
    fn tenant(&self) -> Result<TenantName, ApiError> {
        self.inner.tenant()
    }

    async fn publish(&self, batch: PublishRequest) -> Result<PublishResult, ApiError> {
        self.published_partitions.lock().push(batch.partition.0);
        // The semaphore has no permits, so this returns only when it is closed.
        let _ = self.publish_gate.acquire().await;
        match self.reject_with {
            Some(reason) => Err(ApiError::new(reason, "as the test says")),
            None => self.inner.publish(batch).await,
        }
    }

    fn check_credentials(&self) -> Result<(), ApiError> {
        self.inner.check_credentials()
    }

    fn cluster_info(&self) -> ClusterInfo {
        self.inner.cluster_info()
    }

    async fn call_rpc<R: Rpc>(&self, request: R) -> Result<R::Response, ApiError> {
        self.inner.call_rpc(request).await
    }

    fn streams(&self) -> Vec<Arc<StreamView>> {
        self.inner.streams()
    }

    fn visible_stream_names(&self) -> VisibleStreamNames {
        self.inner.visible_stream_names()
    }

    fn stream_visibility_key(&self) -> StreamVisibilityKey {
        self.inner.stream_visibility_key()
    }

    fn can_publish(&self, stream: meridian_types::StreamId) -> bool {
        self.inner.can_publish(stream)
    }

    async fn send_transaction_request(
        &self,
        request: v1::TransactionRequest,
    ) -> Result<v1::TransactionResponse, ApiError> {
        self.inner.send_transaction_request(request).await
    }

    async fn stream(&self, name: &str) -> Result<Arc<StreamView>, ApiError> {
        self.inner.stream(name).await
    }

    async fn lane_offsets(
        &self,
        stream: &Arc<StreamView>,
        since: Option<Timestamp>,
    ) -> Result<Vec<LaneOffsets>, ApiError> {
        self.inner.lane_offsets(stream, since).await
    }

    async fn offset_for_time(&self, lane: Lane, time: Option<Timestamp>) -> Result<Option<Offset>, ApiError> {
        self.inner.offset_for_time(lane, time).await
    }

    async fn producers(&self, lane: Lane) -> Result<Vec<v1::LaneProducer>, ApiError> {
        self.inner.producers(lane).await
    }

    async fn read(&self, requests: Vec<ReadRequest>) -> Vec<Result<ReadResult, ApiError>> {
        self.inner.read(requests).await
    }

    async fn wait_for_events(&self, lanes: &[ReadRequest]) {
        self.inner.wait_for_events(lanes).await;
    }

    fn coordinator(&self, group: &str) -> Option<NodeId> {
        self.inner.coordinator(group)
    }
}

fn gated_caller(reject_with: Option<Reason>) -> GatedCaller {
    let backend = FakeBackend::default();
    backend.create_stream("orders", 200);
    GatedCaller {
        inner: backend.caller(),
        published_partitions: Arc::default(),
        publish_gate: Arc::new(Semaphore::new(0)),
        reject_with,
    }
}

#[tokio::test]
async fn submits_all_batches_on_first_poll() {
    let caller = gated_caller(None);
    let batches = (0..200).map(|partition| (partition, build_batch(&["a"]))).collect();
    let mut first_produce = Box::pin(handle_produce(&caller, produce_request("orders", batches)));
    assert!(futures::poll!(&mut first_produce).is_pending());
    assert_eq!(*caller.published_partitions.lock(), (0..200).collect::<Vec<_>>());
    caller.publish_gate.close();
    let second_produce =
        produce_and_collect_outcomes(&caller, produce_request("orders", vec![(63, build_batch(&["b"]))]));
    let (first_produce, second_produce) = tokio::join!(first_produce, second_produce);
    assert_eq!(
        (first_produce.unwrap().responses[0].partition_responses.len(), second_produce.len()),
        (200, 1)
    );
}

/// The error response must include the log start offset. Otherwise the Java client resends the batch until its timeout
/// expires.
#[tokio::test]
async fn expired_producer_gets_log_start_offset() {
    for (reason, log_start_offset) in [(Reason::ProducerExpired, 0), (Reason::OutOfSequence, -1)] {
        let caller = gated_caller(Some(reason));
        caller.publish_gate.close();
        let response =
            handle_produce(&caller, produce_request("orders", vec![(7, build_batch(&["a"]))])).await;
        let partition = &response.unwrap().responses[0].partition_responses[0];
        let error = error_codes::to_kafka_error(&ApiError::new(reason, ""));
        assert_eq!((partition.error_code, partition.log_start_offset), (error.code(), log_start_offset));
    }
}

#[test]
fn too_few_regions_are_reported_as_too_few_replicas() {
    let durability_error = ApiError::new(Reason::DurabilityUnavailable, "");
    assert_eq!(to_kafka_error(&durability_error), ResponseError::NotEnoughReplicas);
    assert_eq!(
        to_kafka_error(&durability_error.with("offset", 7)),
        ResponseError::NotEnoughReplicasAfterAppend
    );
}

/// Sends InitProducerId and returns the error code, producer id and epoch.
async fn init_producer(backend: &FakeBackend, transactional_id: Option<&'static str>) -> (i16, i64, i16) {
    let transactional_id = transactional_id.map(|id| TransactionalId(StrBytes::from_static_str(id)));
    let request = InitProducerIdRequest::default().with_transactional_id(transactional_id);
    let session = Session::new(backend.caller(), [127, 0, 0, 1].into(), Arc::default());
    let response = init_producer_id(&session, 4, request).await;
    (response.error_code, response.producer_id.0, response.producer_epoch)
}

#[tokio::test]
async fn assigns_new_or_transactional_producer_id() {
    let backend = FakeBackend::default();
    backend.on_rpc(|_: v1::InitProducerRequest| Ok(v1::InitProducerResponse { id: 7, epoch: 0 }));
    assert_eq!(init_producer(&backend, None).await, (0, 7, 0));
    backend.on_transaction(|transaction_request: v1::TransactionRequest| {
        assert_eq!((transaction_request.id.as_str(), transaction_request.producer), ("t", None));
        let producer = Some(v1::TransactionProducer { id: 3, epoch: 9 });
        Ok(v1::TransactionResponse { producer, ..v1::TransactionResponse::default() })
    });
    assert_eq!(init_producer(&backend, Some("t")).await, (0, 3, 9));
    backend.on_rpc(|_: v1::InitProducerRequest| Err(ApiError::new(Reason::NotReady, "starting")));
    assert_eq!(
        init_producer(&backend, None).await,
        (ResponseError::CoordinatorLoadInProgress.code(), -1, -1)
    );
}
