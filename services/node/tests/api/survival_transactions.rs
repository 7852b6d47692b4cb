//! Tests that Kafka transactions stay whole, and that their producers continue, when a failover domain moves.

use kafka_protocol::ResponseError;
use kafka_protocol::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestTopic;
use kafka_protocol::messages::txn_offset_commit_request::{
    TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};
use kafka_protocol::messages::{
    AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, EndTxnRequest, GroupId, InitProducerIdRequest,
    OffsetFetchRequest, ProducerId, TransactionalId, TxnOffsetCommitRequest,
};
use meridian_batch::{
    BatchBuilder, Codec, Event, IdempotentProducer, ProducerSequence, set_transactional_flag,
};
use meridian_sdk::{Client, ClientOptions};
use meridian_wire::v1;

use crate::kafka_client::{KafkaClient, add_kafka_listener, to_topic_name};
use crate::link_controls::{pause, resume};
use crate::stream_moves::{move_to_shards, set_regions, wait_for_obstacle, wait_until_moved};
use crate::support::*;
use crate::survival::survive;
use crate::transaction_cuts::{read_natively, read_with_kafka, subscribe};

const STREAM: &str = "transfers";
const GROUP: &str = "processor";
const LONG_TIMEOUT_MS: i32 = 600_000;

/// Starts three regions, with a home stream or an ordered stream in us.
async fn start(global_order: bool) -> Vec<TestNode> {
    let nodes = Box::pin(TestNode::start_regions(&["us", "eu", "ap"], add_kafka_listener)).await;
    let home = Some(v1::HomeSettings { region: "us".into(), global_order, ..Default::default() });
    let settings = Some(v1::StreamSettings { partitions: 1, home, ..Default::default() });
    let request = v1::CreateStreamRequest { stream: Some(stream_ref(STREAM)), settings, timeout_ms: 0 };
    nodes[0].streams().create_stream(request).await.unwrap();
    nodes
}

async fn make_home(node: &TestNode) {
    Box::pin(survive(&node.config.listen.client.to_string(), node.config.node.region.as_str())).await;
}

async fn set_survival(node: &TestNode, survival: Option<v1::Survival>) -> Result<(), String> {
    let url = format!("http://{}", node.config.listen.client);
    let admin = Client::connect(vec![url], ClientOptions::default()).unwrap().admin();
    let request = v1::SetSurvivalRequest { tenant: "default".into(), survival, home: String::new() };
    Box::pin(admin.set_survival(request)).await.map(drop).map_err(|error| error.to_string())
}

async fn force_failover_to_eu(eu: &TestNode) {
    let request =
        v1::FailOverRegionRequest { from: "us".into(), to: "eu".into(), force: true, dry_run: false };
    assert_eq!(eu.topology().fail_over_region(request).await.unwrap().into_inner().failed_count, 0);
}

/// Checks what the readers of both protocols receive, up to the last expected value.
async fn assert_committed(nodes: &[TestNode], expected: &[i64]) {
    let end = expected.last().unwrap().to_string();
    for node in nodes {
        let region = &node.config.node.region;
        assert_eq!(read_with_kafka(node, STREAM, &end).await, expected, "Kafka in {region}");
        assert_eq!(
            read_natively(&mut subscribe(node, STREAM).await, &end).await,
            expected,
            "gRPC in {region}"
        );
    }
}

/// Repeats a request for as long as a Kafka client would. `request` returns the error code.
async fn retry(
    node: &TestNode,
    mut request: impl AsyncFnMut(&mut KafkaClient) -> i16,
) -> Result<(), ResponseError> {
    let (mut client, mut error) = (KafkaClient::connect(node).await, None::<ResponseError>);
    wait_until("the request has a final result", async || {
        error = ResponseError::try_from_code(request(&mut client).await);
        error.is_none_or(|error| !error.is_retriable() && error != ResponseError::ConcurrentTransactions)
    })
    .await;
    error.map_or(Ok(()), Err)
}

pub struct Producer<'a> {
    node: &'a TestNode,
    name: TransactionalId,
    id: ProducerId,
    epoch: i16,
    sequence: i32,
}

impl<'a> Producer<'a> {
    pub async fn init(node: &'a TestNode, name: &'static str) -> Self {
        let (name, mut id, mut epoch) = (TransactionalId(name.into()), ProducerId(-1), -1);
        let request = InitProducerIdRequest::default()
            .with_transactional_id(Some(name.clone()))
            .with_transaction_timeout_ms(LONG_TIMEOUT_MS);
        let init = async |client: &mut KafkaClient| {
            let response = client.call(4, request.clone()).await;
            (id, epoch) = (response.producer_id, response.producer_epoch);
            response.error_code
        };
        retry(node, init).await.unwrap();
        Self { node, name, id, epoch, sequence: 0 }
    }

    async fn add(&self, stream: &'static str) -> Result<(), ResponseError> {
        let topic =
            AddPartitionsToTxnTopic::default().with_name(to_topic_name(stream)).with_partitions(vec![0]);
        let request = AddPartitionsToTxnRequest::default()
            .with_v3_and_below_transactional_id(self.name.clone())
            .with_v3_and_below_producer_id(self.id)
            .with_v3_and_below_producer_epoch(self.epoch)
            .with_v3_and_below_topics(vec![topic]);
        let add = async |client: &mut KafkaClient| {
            let topics = client.call(3, request.clone()).await.results_by_topic_v3_and_below;
            topics[0].results_by_partition[0].partition_error_code
        };
        retry(self.node, add).await
    }

    fn batch(&self, event: &Event) -> bytes::Bytes {
        let mut batch = BatchBuilder::new(Codec::None).with_producer(IdempotentProducer {
            id: meridian_types::ProducerId(self.id.0),
            epoch: meridian_types::ProducerEpoch(self.epoch),
            base_sequence: ProducerSequence::new(self.sequence).unwrap(),
        });
        batch.push(event).unwrap();
        set_transactional_flag(batch.build().unwrap())
    }

    async fn produce(&self, stream: &'static str, event: &Event) -> Result<(), ResponseError> {
        let produce = async |client: &mut KafkaClient| {
            client
                .produce(stream, self.batch(event), 5000)
                .await
                .err()
                .as_ref()
                .map_or(0, ResponseError::code)
        };
        retry(self.node, produce).await
    }

    async fn send(&mut self, value: i64) {
        self.send_event(STREAM, &event(value.to_string())).await;
    }

    pub async fn send_event(&mut self, stream: &'static str, event: &Event) {
        self.add(stream).await.unwrap();
        self.produce(stream, event).await.unwrap();
        self.sequence += 1;
    }

    pub async fn add_offsets(&self) {
        let request = AddOffsetsToTxnRequest::default()
            .with_transactional_id(self.name.clone())
            .with_producer_id(self.id)
            .with_producer_epoch(self.epoch)
            .with_group_id(GroupId(GROUP.into()));
        let add = async |client: &mut KafkaClient| client.call(3, request.clone()).await.error_code;
        retry(self.node, add).await.unwrap();
    }

    async fn send_offset(&self, offset: i64) {
        self.send_offset_with_metadata(STREAM, offset, "").await;
    }

    pub async fn send_offset_with_metadata(&self, stream: &'static str, offset: i64, metadata: &'static str) {
        let partition = TxnOffsetCommitRequestPartition::default()
            .with_committed_offset(offset)
            .with_committed_metadata(Some(metadata.into()));
        let topic = TxnOffsetCommitRequestTopic::default()
            .with_name(to_topic_name(stream))
            .with_partitions(vec![partition]);
        let request = TxnOffsetCommitRequest::default()
            .with_transactional_id(self.name.clone())
            .with_producer_id(self.id)
            .with_producer_epoch(self.epoch)
            .with_group_id(GroupId(GROUP.into()))
            .with_generation_id_or_member_epoch(-1)
            .with_topics(vec![topic]);
        let commit = async |client: &mut KafkaClient| {
            client.call(3, request.clone()).await.topics[0].partitions[0].error_code
        };
        retry(self.node, commit).await.unwrap();
    }

    fn end_request(&self, commits: bool) -> EndTxnRequest {
        EndTxnRequest::default()
            .with_transactional_id(self.name.clone())
            .with_producer_id(self.id)
            .with_producer_epoch(self.epoch)
            .with_committed(commits)
    }

    pub async fn end(&self, commits: bool) -> Result<(), ResponseError> {
        let request = self.end_request(commits);
        retry(self.node, async |client: &mut KafkaClient| client.call(3, request.clone()).await.error_code)
            .await
    }

    async fn commit(&mut self, value: i64) {
        self.send(value).await;
        self.end(true).await.unwrap();
    }
}

async fn stable_offset(node: &TestNode) -> i64 {
    let topic =
        OffsetFetchRequestTopic::default().with_name(to_topic_name(STREAM)).with_partition_indexes(vec![0]);
    let request = OffsetFetchRequest::default()
        .with_group_id(GroupId(GROUP.into()))
        .with_require_stable(true)
        .with_topics(Some(vec![topic]));
    let mut offset = -1;
    let fetch = async |client: &mut KafkaClient| {
        let response = client.call(7, request.clone()).await;
        if response.error_code != 0 {
            return response.error_code;
        }
        offset = response.topics[0].partitions[0].committed_offset;
        response.topics[0].partitions[0].error_code
    };
    retry(node, fetch).await.unwrap();
    offset
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_transactions_end_without_their_first_home_and_keep_their_outcomes_when_it_returns() {
    simulate!();
    let nodes = start(false).await;
    let (us, eu, ap) = (&nodes[0], &nodes[1], &nodes[2]);
    make_home(us).await;
    let mut commits = Producer::init(ap, "commits").await;
    let mut aborts = Producer::init(ap, "aborts").await;
    let mut unconfirmed = Producer::init(ap, "unconfirmed").await;
    commits.send(1).await;
    commits.send_offset(1).await;
    aborts.send(90).await;
    unconfirmed.add(STREAM).await.unwrap();
    // Pause ap first, because eu could not fetch what only ap has.
    pause(ap).await;
    pause(eu).await;
    assert!(
        KafkaClient::connect(us).await.produce(STREAM, unconfirmed.batch(&event("3")), 200).await.is_err()
    );

    force_failover_to_eu(eu).await;
    commits.commit(2).await;
    aborts.end(false).await.unwrap();
    unconfirmed.commit(3).await;
    aborts.commit(4).await;
    Box::pin(assert_committed(&nodes[1..2], &[1, 2, 3, 4])).await;
    assert_eq!(stable_offset(ap).await, 1);

    resume(eu).await;
    resume(ap).await;
    make_home(us).await;
    assert_eq!(commits.end(true).await, Ok(()), "a retry has the original outcome");
    commits.send(91).await;
    commits.end(false).await.unwrap();
    aborts.commit(5).await;
    Box::pin(assert_committed(&nodes, &[1, 2, 3, 4, 5])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transaction_spans_the_start_and_several_moves_and_its_commit_outlives_the_domain() {
    simulate!();
    let nodes = start(false).await;
    let (us, eu, ap) = (&nodes[0], &nodes[1], &nodes[2]);
    let mut producer = Producer::init(us, "long").await;
    for (value, home) in [(1, us), (2, eu), (3, ap), (4, us)] {
        producer.send(value).await;
        make_home(home).await;
    }
    assert!(set_survival(us, None).await.unwrap_err().contains("has been open since before"));
    producer.commit(5).await;
    producer.commit(6).await;
    Box::pin(assert_committed(&nodes, &[1, 2, 3, 4, 5, 6])).await;

    set_survival(us, None).await.unwrap();
    force_failover_to_eu(eu).await;
    Producer::init(eu, "long").await.commit(7).await;
    Box::pin(assert_committed(&nodes, &[1, 2, 3, 4, 5, 6, 7])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_transaction_aborts_whole_if_its_out_of_sync_home_is_removed() {
    simulate!();
    let mut us = TestNode::start_with(add_kafka_listener).await;
    let eu = us.add_region("eu").await;
    let request = v1::AddRegionRequest { name: "tiebreak".into(), witness: true, ..Default::default() };
    let witness = us.add_region_with(request).await;
    crate::witness::wait_for_voters(&us, &[&us, &eu, &witness]).await;
    make_home(&us).await;
    us.create_stream(STREAM, 1).await;
    let mut producer = Producer::init(&eu, "processor").await;
    producer.send(1).await;
    producer.send_offset(1).await;
    producer.end(true).await.unwrap();
    producer.send(90).await;
    producer.send_offset(2).await;
    pause(&eu).await;
    // The home acknowledges this batch once it is out of sync.
    let produce = async |client: &mut KafkaClient| {
        client
            .produce(STREAM, producer.batch(&event("91")), 5000)
            .await
            .err()
            .as_ref()
            .map_or(0, ResponseError::code)
    };
    retry(&us, produce).await.unwrap();
    us.request_stop();
    us.wait_stopped().await;

    let removal = v1::RemoveRegionRequest { name: "us".into(), force: true, ..Default::default() };
    wait_until("us is removed", async || eu.topology().remove_region(removal.clone()).await.is_ok()).await;
    let request = batch_request(STREAM, 0, batch_of(&["moved"], None));
    wait_until("eu is the home", async || eu.publish_batch(request.clone()).await.is_ok()).await;
    assert_eq!(producer.end(true).await, Err(ResponseError::ProducerFenced));
    Producer::init(&eu, "processor").await.commit(2).await;
    Box::pin(assert_committed(std::slice::from_ref(&eu), &[1, 2])).await;
    assert_eq!(stable_offset(&eu).await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn id_fences_across_regions_and_moves_and_excluded_streams_are_refused() {
    simulate!();
    let nodes = start(false).await;
    let (us, eu, ap) = (&nodes[0], &nodes[1], &nodes[2]);
    us.create_stream("clicks", 1).await;
    let (goal, excluded_streams) = (v1::survival::Goal::Region.into(), vec!["clicks".to_owned()]);
    set_survival(us, Some(v1::Survival { goal, excluded_streams, ..Default::default() })).await.unwrap();
    let mut zombie = Producer::init(ap, "processor").await;
    zombie.send(90).await;
    let mut successor = Producer::init(eu, "processor").await;
    force_failover_to_eu(eu).await;
    assert_eq!(zombie.end(true).await, Err(ResponseError::ProducerFenced));
    assert!(zombie.produce(STREAM, &event("91")).await.is_err());
    assert_eq!(successor.add("clicks").await, Err(ResponseError::PolicyViolation));
    successor.commit(1).await;
    Box::pin(assert_committed(&nodes, &[1])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn converted_ordered_stream_keeps_its_order_and_transactions_and_stores_a_retry_once() {
    simulate!();
    let nodes = start(true).await;
    let (us, eu, ap) = (&nodes[0], &nodes[1], &nodes[2]);
    let mut reader = subscribe(eu, STREAM).await;
    for (value, node, name) in [(1, eu, "first"), (2, us, "second"), (3, eu, "third")] {
        Producer::init(node, name).await.commit(value).await;
        assert_eq!(read_natively(&mut reader, &value.to_string()).await, [value]);
    }
    let mut producer = Producer::init(ap, "processor").await;
    producer.send(4).await;
    make_home(us).await;
    (producer.node, producer.sequence) = (eu, 0);
    producer.send(4).await;
    producer.send(5).await;
    force_failover_to_eu(eu).await;
    producer.send_offset(2).await;
    producer.commit(6).await;
    assert_eq!(read_natively(&mut reader, "6").await, [4, 5, 6]);
    assert_eq!(stable_offset(ap).await, 2);
    Box::pin(assert_committed(&nodes, &[1, 2, 3, 4, 5, 6])).await;

    set_survival(eu, None).await.unwrap();
    Producer::init(eu, "processor").await.commit(7).await;
    Box::pin(assert_committed(&nodes, &[1, 2, 3, 4, 5, 6, 7])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subscription_from_before_a_conversion_receives_each_event_without_a_further_write() {
    simulate!();
    let nodes = start(true).await;
    let us = &nodes[0];
    let mut reader = subscribe(us, STREAM).await;
    for value in 1..=4 {
        if value == 2 {
            make_home(us).await;
        }
        Producer::init(us, "processor").await.commit(value).await;
        assert_eq!(read_natively(&mut reader, &value.to_string()).await, [value]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delayed_request_from_another_region_does_not_end_the_next_transaction() {
    simulate!();
    let nodes = start(false).await;
    let (us, eu, ap) = (&nodes[0], &nodes[1], &nodes[2]);
    make_home(us).await;
    let mut producer = Producer::init(ap, "processor").await;
    producer.send(90).await;
    producer.send_offset(0).await;
    producer.node = eu;
    producer.send_offset(1).await;
    producer.end(false).await.unwrap();
    producer.send(1).await;
    producer.send_offset(2).await;
    for _ in 0..2 {
        let delayed = KafkaClient::connect(ap).await.call(3, producer.end_request(false)).await;
        assert_eq!(delayed.error_code, ResponseError::CoordinatorLoadInProgress.code());
    }
    producer.commit(2).await;
    set_survival(eu, None).await.unwrap();
    assert_eq!(stable_offset(us).await, 2);
    Box::pin(assert_committed(&nodes, &[1, 2])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_move_carries_open_transactions() {
    simulate!();
    let nodes = start(false).await;
    let us = &nodes[0];
    let (mut kept, mut aborted) = (Producer::init(us, "kept").await, Producer::init(us, "aborted").await);
    for (first, shards, is_in_domain) in [(1, 2, false), (4, 0, true)] {
        if is_in_domain {
            make_home(us).await;
        }
        kept.send(first).await;
        aborted.send(first + 1).await;
        move_to_shards(us, STREAM, shards).await;
        kept.commit(first + 2).await;
        aborted.end(false).await.unwrap();
    }
    assert_committed(&nodes, &[1, 3, 4, 6]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_move_waits_for_the_transactions_of_an_excluded_region() {
    simulate!();
    let nodes = Box::pin(TestNode::start_regions(&["us", "eu"], add_kafka_listener)).await;
    let (us, eu) = (&nodes[0], &nodes[1]);
    us.create_stream(STREAM, 1).await;
    let (mut writer, idle) = (Producer::init(us, "writer").await, Producer::init(us, "idle").await);
    writer.send(1).await;
    idle.add(STREAM).await.unwrap();
    set_regions(eu, STREAM, &["eu"]).await;
    wait_for_obstacle(eu, STREAM, "transaction is open in region us").await;
    writer.end(true).await.unwrap();
    wait_until_moved(eu, STREAM).await;
    idle.end(true).await.unwrap();
    assert_eq!(read_natively(&mut subscribe(eu, STREAM).await, "1").await, [1]);
}
