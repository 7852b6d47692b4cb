//! Tests Produce and InitProducerId against an in-memory backend.

use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{InitProducerIdRequest, TopicName, TransactionalId};
use meridian_types::{NodeId, Partition, TenantName, Timestamp};
use meridian_wire::{Rpc, v1};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::*;
use crate::bus::{Extent, Given, Names, Sight, Wanted, World};
use crate::fake::{FakeBus, FakeCaller, HERE, batch};

/// Builds a Produce request for some partitions of a topic.
fn request(topic: &'static str, partitions: Vec<(i32, Bytes)>) -> ProduceRequest {
    let partition =
        |(index, records)| PartitionProduceData::default().with_index(index).with_records(Some(records));
    let topic = TopicProduceData::default()
        .with_name(TopicName(StrBytes::from_static_str(topic)))
        .with_partition_data(partitions.into_iter().map(partition).collect());
    ProduceRequest::default().with_acks(-1).with_topic_data(vec![topic])
}

/// Returns each partition's index, error and base offset.
async fn told<C: Caller>(caller: &C, request: ProduceRequest) -> Vec<(i32, Option<ResponseError>, i64)> {
    let response = answer(caller, request).await.unwrap();
    let partitions = response.responses.into_iter().flat_map(|topic| topic.partition_responses);
    let outcome = |told: PartitionProduceResponse| {
        (told.index, ResponseError::try_from_code(told.error_code), told.base_offset)
    };
    partitions.map(outcome).collect()
}

#[tokio::test]
async fn each_partition_is_told_where_its_events_are() {
    let bus = FakeBus::default();
    bus.stream("orders", 3);
    let caller = bus.caller();
    let two = [&batch(&["a", "b"])[..], &batch(&["c"])[..]].concat();
    let sent = vec![(2, two.into()), (0, batch(&["d"]))];
    assert_eq!(told(&caller, request("orders", sent)).await, [(2, None, 0), (0, None, 0)]);
    assert_eq!(told(&caller, request("orders", vec![(2, batch(&["e"]))])).await, [(2, None, 3)]);

    let unanswered = request("orders", vec![(2, batch(&["f"]))]).with_acks(0);
    assert_eq!(answer(&caller, unanswered).await, None);
    assert_eq!(told(&caller, request("orders", vec![(2, batch(&["g"]))])).await, [(2, None, 5)]);
}

#[tokio::test]
async fn a_producer_is_told_where_the_partition_begins() {
    let bus = FakeBus::default();
    let lane = Lane { stream: bus.stream("orders", 1).id, partition: Partition(0), origin: HERE };
    for start in [0_i64, 2] {
        bus.trim(lane, Offset(start.cast_unsigned()));
        let response = answer(&bus.caller(), request("orders", vec![(0, batch(&["a", "b"]))])).await;
        assert_eq!(response.unwrap().responses[0].partition_responses[0].log_start_offset, start);
    }
}

#[tokio::test]
async fn what_cannot_be_stored_is_refused_by_itself() {
    let bus = FakeBus::default();
    bus.stream("orders", 1);
    let caller = bus.caller();
    let mut damaged = batch(&["a"]).to_vec();
    *damaged.last_mut().unwrap() ^= 1;
    let sent = vec![(1, batch(&["b"])), (0, damaged.into()), (0, batch(&["c"]))];
    let unknown = Some(ResponseError::UnknownTopicOrPartition);
    let expected = [(1, unknown, -1), (0, Some(ResponseError::CorruptMessage), -1), (0, None, 0)];
    assert_eq!(told(&caller, request("orders", sent)).await, expected);

    let one = |topic| request(topic, vec![(0, batch(&["d"]))]);
    assert_eq!(told(&caller, one("clicks")).await, [(0, unknown, -1)]);
    let response = answer(&caller, one("eu.orders")).await.unwrap();
    let elsewhere = &response.responses[0].partition_responses[0];
    assert_eq!(elsewhere.error_code, ResponseError::InvalidTopicException.code());
    assert!(elsewhere.error_message.as_ref().unwrap().ends_with("publish to topic orders"));
    let internal = Some(ResponseError::InvalidTopicException);
    assert_eq!(told(&caller, one("__consumer_offsets")).await, [(0, internal, -1)]);
    let acks = Some(ResponseError::InvalidRequiredAcks);
    assert_eq!(told(&caller, one("orders").with_acks(2)).await, [(0, acks, -1)]);
}

#[tokio::test]
async fn a_compacted_topic_takes_no_event_without_a_key() {
    let bus = FakeBus::default();
    bus.stream("users", 1);
    bus.compact("users");
    let response = answer(&bus.caller(), request("users", vec![(0, batch(&["a", "b"]))])).await.unwrap();
    let refused = &response.responses[0].partition_responses[0];
    let named: Vec<i32> = refused.record_errors.iter().map(|event| event.batch_index).collect();
    assert_eq!((refused.error_code, named), (ResponseError::InvalidRecord.code(), vec![0, 1]));
}

/// A caller that records the partition of each publish, and blocks the publish until `gate` is closed.
#[derive(Clone)]
struct Slow {
    bus: FakeCaller,
    asked: Arc<Mutex<Vec<u32>>>,
    gate: Arc<Semaphore>,
    refuses: Option<Reason>,
}

impl Caller for Slow {
    fn tenant(&self) -> Result<TenantName, ApiError> {
        self.bus.tenant()
    }

    async fn publish(&self, batch: Publish) -> Result<Published, ApiError> {
        self.asked.lock().push(batch.partition.0);
        // The semaphore has no permits, so this returns only when it is closed.
        let _ = self.gate.acquire().await;
        match self.refuses {
            Some(reason) => Err(ApiError::new(reason, "as the test says")),
            None => self.bus.publish(batch).await,
        }
    }

    fn check_known(&self) -> Result<(), ApiError> {
        self.bus.check_known()
    }

    fn world(&self) -> World {
        self.bus.world()
    }

    async fn call<R: Rpc>(&self, request: R) -> Result<R::Response, ApiError> {
        self.bus.call(request).await
    }

    fn streams(&self) -> Vec<Arc<StreamView>> {
        self.bus.streams()
    }

    fn names(&self) -> Names {
        self.bus.names()
    }

    fn sight(&self) -> Sight {
        self.bus.sight()
    }

    fn may_publish(&self, stream: meridian_types::StreamId) -> bool {
        self.bus.may_publish(stream)
    }

    async fn transact(&self, request: v1::TransactionRequest) -> Result<v1::TransactionResponse, ApiError> {
        self.bus.transact(request).await
    }

    async fn stream(&self, name: &str) -> Result<Arc<StreamView>, ApiError> {
        self.bus.stream(name).await
    }

    async fn extents(
        &self,
        stream: &Arc<StreamView>,
        since: Option<Timestamp>,
    ) -> Result<Vec<Extent>, ApiError> {
        self.bus.extents(stream, since).await
    }

    async fn offset_at(&self, lane: Lane, time: Option<Timestamp>) -> Result<Option<Offset>, ApiError> {
        self.bus.offset_at(lane, time).await
    }

    async fn producers(&self, lane: Lane) -> Result<Vec<v1::LaneProducer>, ApiError> {
        self.bus.producers(lane).await
    }

    async fn read(&self, wanted: Vec<Wanted>) -> Vec<Result<Given, ApiError>> {
        self.bus.read(wanted).await
    }

    async fn until_grown(&self, lanes: &[Wanted]) {
        self.bus.until_grown(lanes).await;
    }

    fn coordinator(&self, group: &str) -> Option<NodeId> {
        self.bus.coordinator(group)
    }
}

fn slow(refuses: Option<Reason>) -> Slow {
    let bus = FakeBus::default();
    bus.stream("orders", 200);
    Slow { bus: bus.caller(), asked: Arc::default(), gate: Arc::new(Semaphore::new(0)), refuses }
}

#[tokio::test]
async fn a_request_hands_over_all_it_has_before_the_next_one_comes() {
    let caller = slow(None);
    let all = (0..200).map(|partition| (partition, batch(&["a"]))).collect();
    let mut first = Box::pin(answer(&caller, request("orders", all)));
    assert!(futures::poll!(&mut first).is_pending());
    assert_eq!(*caller.asked.lock(), (0..200).collect::<Vec<_>>());
    caller.gate.close();
    let next = told(&caller, request("orders", vec![(63, batch(&["b"]))]));
    let (first, next) = tokio::join!(first, next);
    assert_eq!((first.unwrap().responses[0].partition_responses.len(), next.len()), (200, 1));
}

/// Without the start offset, the Java client resends the batch until its timeout expires.
#[tokio::test]
async fn a_producer_that_is_unknown_is_told_where_the_partition_begins() {
    for (reason, start) in [(Reason::ProducerExpired, 0), (Reason::OutOfSequence, -1)] {
        let caller = slow(Some(reason));
        caller.gate.close();
        let response = answer(&caller, request("orders", vec![(7, batch(&["a"]))])).await;
        let told = &response.unwrap().responses[0].partition_responses[0];
        let error = refusals::error(&ApiError::new(reason, ""));
        assert_eq!((told.error_code, told.log_start_offset), (error.code(), start));
    }
}

#[test]
fn too_few_regions_are_reported_as_too_few_replicas() {
    let not_stored = ApiError::new(Reason::DurabilityUnavailable, "");
    assert_eq!(refused(&not_stored, &[]), ResponseError::NotEnoughReplicas);
    assert_eq!(refused(&not_stored.with("offset", 7), &[]), ResponseError::NotEnoughReplicasAfterAppend);
}

/// Sends InitProducerId and returns the error code, producer id and epoch.
async fn begun(bus: &FakeBus, transactional_id: Option<&'static str>) -> (i16, i64, i16) {
    let transactional_id = transactional_id.map(|id| TransactionalId(StrBytes::from_static_str(id)));
    let request = InitProducerIdRequest::default().with_transactional_id(transactional_id);
    let response = producer_id::answer(&bus.caller(), 4, request).await;
    (response.error_code, response.producer_id.0, response.producer_epoch)
}

#[tokio::test]
async fn producers_are_given_new_ids_or_those_that_their_transactional_ids_have() {
    let bus = FakeBus::default();
    bus.on(|_: v1::InitProducerRequest| Ok(v1::InitProducerResponse { id: 7, epoch: 0 }));
    assert_eq!(begun(&bus, None).await, (0, 7, 0));
    bus.on_transaction(|asked: v1::TransactionRequest| {
        assert_eq!((asked.id.as_str(), asked.producer), ("t", None));
        let producer = Some(v1::TransactionProducer { id: 3, epoch: 9 });
        Ok(v1::TransactionResponse { producer, ..v1::TransactionResponse::default() })
    });
    assert_eq!(begun(&bus, Some("t")).await, (0, 3, 9));
    bus.on(|_: v1::InitProducerRequest| Err(ApiError::new(Reason::NotReady, "starting")));
    assert_eq!(begun(&bus, None).await, (ResponseError::CoordinatorLoadInProgress.code(), -1, -1));
}
