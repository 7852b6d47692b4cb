//! Tests that a forced move keeps or excludes each Kafka transaction whole, together with its offset commit.

mod purge;

use std::collections::BTreeSet;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestTopic;
use kafka_protocol::messages::txn_offset_commit_request::{
    TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};
use kafka_protocol::messages::{
    AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, EndTxnRequest, FetchRequest, GroupId,
    InitProducerIdRequest, OffsetFetchRequest, ProducerId, TransactionalId, TxnOffsetCommitRequest,
};
use kafka_protocol::records::RecordBatchDecoder;
use meridian_batch::{BatchView, layout, set_transactional_flag};
use meridian_node::config::NodeConfig;
use meridian_types::{Partition, ShardNo, StreamId, TenantId, shard_of, shard_of_group};
use meridian_wire::v1;
use meridian_wire::v1::group_service_client::GroupServiceClient;
use meridian_wire::v1::subscribe_response::Response;

use crate::kafka_client::{KafkaClient, add_kafka_listener, to_topic_name};
use crate::link_controls::{pause, resume, update};
use crate::subscribe::{AMPLE_CREDIT_BYTES, SubscriptionReader, from_earliest};
use crate::support::*;

const SHARD_COUNT: u16 = 4;
/// An ordinary stream with a partition in every shard.
const FILLER: &str = "filler";
const FILLER_PARTITIONS: u32 = 32;
const LONG_TIMEOUT_MS: i32 = 600_000;
const READ_COMMITTED: i8 = 1;
const ABORT_MARKER_KEY: &[u8] = &[0; 4];

/// The contents of each shard. The requests share the shard of the debits.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Shard {
    Journal,
    Group,
    Debits,
    Credits,
}

impl Shard {
    const ALL: [Self; 4] = [Self::Journal, Self::Group, Self::Debits, Self::Credits];

    fn number(self) -> ShardNo {
        let journal = shard_of_group(TenantId::DEFAULT, "transactions", SHARD_COUNT);
        ShardNo((journal.0 + self as u16) % SHARD_COUNT)
    }
}

/// Three home streams and a global group, in the regions us and eu.
pub struct Bank {
    nodes: Vec<TestNode>,
    requests: &'static str,
    /// The debits and the credits.
    pub outputs: [&'static str; 2],
    group: String,
    filler: StreamId,
}

/// Creates streams until the id of one maps to `shard`, and returns its name.
async fn create_stream_in(node: &TestNode, shard: Shard, prefix: &str, min_regions: u32) -> &'static str {
    for attempt in 0..100 {
        let name = format!("{prefix}-{attempt}");
        let home =
            Some(v1::HomeSettings { region: node.config.node.region.to_string(), ..Default::default() });
        let settings = Some(v1::StreamSettings { partitions: 1, min_regions, home, ..Default::default() });
        let request = v1::CreateStreamRequest { stream: Some(stream_ref(&name)), settings, timeout_ms: 0 };
        let id = node.streams().create_stream(request).await.unwrap().into_inner().stream.unwrap().id;
        if shard_of(StreamId(id), Partition(0), SHARD_COUNT) == shard.number() {
            return name.leak();
        }
    }
    panic!("no stream id maps to the shard of the {prefix}");
}

impl Bank {
    pub async fn start(home: &str, min_regions: u32, feature_level: Option<u32>) -> Self {
        Box::pin(Self::start_in(&["us", "eu"], home, min_regions, feature_level)).await
    }

    async fn start_in(regions: &[&str], home: &str, min_regions: u32, feature_level: Option<u32>) -> Self {
        let configure = |config: &mut NodeConfig| config.raft.test_feature_level = feature_level;
        Box::pin(Self::start_with(regions, home, min_regions, configure)).await
    }

    async fn start_with(
        regions: &[&str],
        home: &str,
        min_regions: u32,
        configure: impl Fn(&mut NodeConfig),
    ) -> Self {
        let nodes = Box::pin(TestNode::start_regions(regions, |config| {
            add_kafka_listener(config);
            configure(config);
            config.cluster.regions.iter_mut().for_each(|region| region.shards = SHARD_COUNT);
        }))
        .await;
        let node = &nodes[usize::from(home == "eu")];
        let filler = StreamId(node.create_stream(FILLER, FILLER_PARTITIONS).await.id);
        let requests = create_stream_in(node, Shard::Debits, "requests", min_regions).await;
        let debits = create_stream_in(node, Shard::Debits, "debits", min_regions).await;
        let credits = create_stream_in(node, Shard::Credits, "credits", min_regions).await;
        let mut names = (0..100).map(|attempt| format!("processor-{attempt}"));
        let group = names
            .find(|name| shard_of_group(TenantId::DEFAULT, name, SHARD_COUNT) == Shard::Group.number())
            .unwrap();
        let (stream, scope) = (Some(stream_ref(requests)), v1::GroupScope::Global.into());
        let request = v1::CreateGroupRequest { stream, group: group.clone(), scope, ..Default::default() };
        GroupServiceClient::new(node.channel.clone()).create_group(request).await.unwrap();
        node.publish_values(requests, 0, &["request"; 5]).await;
        let bank = Self { nodes, requests, outputs: [debits, credits], group, filler };
        bank.wait_for_term(1).await;
        bank
    }

    pub fn us(&self) -> &TestNode {
        &self.nodes[0]
    }

    pub fn eu(&self) -> &TestNode {
        &self.nodes[1]
    }

    async fn wait_for_term(&self, term: u32) {
        for node in &self.nodes {
            for stream in self.outputs.into_iter().chain([self.requests]) {
                wait_until(&format!("the home of {stream} reaches term {term}"), async || {
                    let request = v1::GetStreamRequest { stream: Some(stream_ref(stream)) };
                    let response = node.streams().get_stream(request).await.ok();
                    response
                        .and_then(|response| response.into_inner().stream?.home)
                        .is_some_and(|home| home.term >= term)
                })
                .await;
            }
        }
    }

    fn filler_partition(&self, shard: Shard) -> u32 {
        (0..FILLER_PARTITIONS)
            .find(|index| shard_of(self.filler, Partition(*index), SHARD_COUNT) == shard.number())
            .unwrap()
    }

    async fn is_filler_mirrored(&self, shard: Shard) -> bool {
        let (partition, mut counts) = (self.filler_partition(shard), Vec::<u64>::new());
        for node in &self.nodes {
            let request = v1::ListLanesRequest { stream: Some(stream_ref(FILLER)), this_node_only: true };
            let lanes = node.cluster().list_lanes(request).await.unwrap().into_inner().lanes;
            counts.push(
                lanes
                    .iter()
                    .filter(|ends| ends.lane.unwrap().partition == partition)
                    .map(|ends| ends.end)
                    .sum(),
            );
        }
        counts[0] == counts[1]
    }

    /// Waits until the other region has everything that `origin` has written to `shards`.
    async fn wait_until_mirrored(&self, origin: &TestNode, shards: impl IntoIterator<Item = Shard>) {
        for shard in shards {
            origin.publish_values(FILLER, self.filler_partition(shard), &["last"]).await;
            wait_until("the shard is mirrored", async || self.is_filler_mirrored(shard).await).await;
        }
    }

    /// Commits three transfers in us, and pauses the link to eu when only `lagging` lacks the last two.
    pub async fn commit_with_lag(&self, lagging: Shard, [first, second, third]: [i64; 3]) {
        let (us, eu) = (self.us(), self.eu());
        let mut producer = Producer::init(self, us, "processor").await;
        producer.transfer(first).await;
        self.wait_until_mirrored(us, Shard::ALL).await;
        pause(eu).await;
        // The backlog needs 32 s at this limit. Shards take turns on a link, so the others overtake it.
        update(eu, v1::LinkUpdate { max_bytes_per_second: Some(16 << 10), ..Default::default() }).await;
        let batch = batch_of(&[&"x".repeat(4 << 10)], None);
        for _ in 0..128 {
            us.publish_batch(batch_request(FILLER, self.filler_partition(lagging), batch.clone()))
                .await
                .unwrap();
        }
        producer.transfer(second).await;
        producer.transfer(third).await;
        resume(eu).await;
        self.wait_until_mirrored(us, Shard::ALL.into_iter().filter(|shard| *shard != lagging)).await;
        pause(eu).await;
        update(eu, v1::LinkUpdate { remove_limit: true, ..Default::default() }).await;
        assert!(!self.is_filler_mirrored(lagging).await, "the backlog was mirrored too early");
    }

    pub async fn force_failover(&self, from: &str, new_home: &TestNode, new_term: u32) {
        let to = new_home.config.node.region.to_string();
        let request = v1::FailOverRegionRequest { from: from.into(), to, force: true, dry_run: false };
        let response = new_home.topology().fail_over_region(request).await.unwrap().into_inner();
        assert_eq!(
            (response.failed_count, response.failed_group_count, response.pending_group_count),
            (0, 0, 0),
            "{response:?}"
        );
        self.wait_for_term(new_term).await;
    }

    /// Checks that all readers receive exactly the transfers 1 to `last`, and that the group continues after them.
    /// `end` is a new value, which is published so that the readers know where to stop.
    async fn assert_transfers(&self, home: &TestNode, last: i64, end: &str) {
        let expected: Vec<i64> = (1..=last).collect();
        for stream in self.outputs {
            let request = batch_request(stream, 0, batch_of(&[end], None));
            wait_until("the home accepts events", async || home.publish_batch(request.clone()).await.is_ok())
                .await;
            for node in &self.nodes {
                let place = format!("{stream} in {}, {end}", node.config.node.region);
                assert_eq!(read_with_kafka(node, stream, end).await, expected, "Kafka: {place}");
                let mut reader = subscribe(node, stream).await;
                assert_eq!(read_natively(&mut reader, end).await, expected, "gRPC: {place}");
            }
        }
        let topic = OffsetFetchRequestTopic::default()
            .with_name(to_topic_name(self.requests))
            .with_partition_indexes(vec![0]);
        let request = OffsetFetchRequest::default()
            .with_group_id(GroupId(self.group.clone().into()))
            .with_topics(Some(vec![topic]));
        let response = KafkaClient::connect(home).await.call(7, request).await;
        assert_eq!(response.error_code, 0);
        assert_eq!(response.topics[0].partitions[0].committed_offset, last, "the group's offset, {end}");
    }

    /// Checks the cut of a move to eu, before and after the link resumes. `excluded` has the numbers that the producer's
    /// coordinator gave to the excluded commits.
    pub async fn assert_cut(&self, last: i64, excluded: &[i32]) {
        Box::pin(self.assert_transfers(self.eu(), last, "after the move")).await;
        resume(self.eu()).await;
        for stream in self.outputs {
            let mut listed = None;
            wait_until("the list of excluded commits is complete", async || {
                listed = list_excluded_commits(self.eu(), stream).await;
                listed.is_some()
            })
            .await;
            assert_eq!(listed.unwrap(), excluded, "{stream}");
        }
        self.wait_until_mirrored(self.us(), Shard::ALL).await;
        Box::pin(self.assert_transfers(self.eu(), last, "after the late events")).await;
    }
}

/// Returns the transaction numbers, or `None` while the list is incomplete.
async fn list_excluded_commits(node: &TestNode, stream: &str) -> Option<Vec<i32>> {
    let (mut numbers, mut page_token) = (Vec::new(), String::new());
    loop {
        let request = v1::ListExcludedCommitsRequest { stream: Some(stream_ref(stream)), page_token };
        let page = node.topology().list_excluded_commits(request).await.unwrap().into_inner();
        if !page.incomplete_origins.is_empty() {
            return None;
        }
        numbers.extend(page.parts.iter().map(|part| part.transaction_number));
        page_token = page.next_page_token;
        if page_token.is_empty() {
            return Some(numbers);
        }
    }
}

pub async fn subscribe(node: &TestNode, stream: &str) -> SubscriptionReader {
    let start = v1::SubscribeStart {
        stream: Some(stream_ref(stream)),
        from: Some(from_earliest()),
        credit_bytes: AMPLE_CREDIT_BYTES,
        format: v1::subscribe_start::Format::Events.into(),
        ..Default::default()
    };
    SubscriptionReader::start(node, start).await
}

fn transfer_numbers(values: &[bytes::Bytes]) -> Vec<i64> {
    values.iter().filter_map(|value| String::from_utf8_lossy(value).parse().ok()).collect()
}

/// Reads up to the value `end`, and returns the transfers.
pub async fn read_natively(reader: &mut SubscriptionReader, end: &str) -> Vec<i64> {
    let mut values: Vec<bytes::Bytes> = Vec::new();
    wait_until(&format!("a gRPC reader receives {end:?}"), async || {
        if let Response::Events(response) = reader.next().await.unwrap() {
            values.extend(response.events.into_iter().filter_map(|event| event.value));
        }
        values.iter().any(|value| value == end)
    })
    .await;
    transfer_numbers(&values)
}

/// Like [`read_natively`], as a Kafka consumer with `isolation.level=read_committed`.
pub async fn read_with_kafka(node: &TestNode, stream: &'static str, end: &str) -> Vec<i64> {
    let (mut client, mut position) = (KafkaClient::connect(node).await, 0_i64);
    let mut values: Vec<bytes::Bytes> = Vec::new();
    wait_until(&format!("a Kafka consumer receives {end:?}"), async || {
        let partition =
            FetchPartition::default().with_fetch_offset(position).with_partition_max_bytes(1 << 20);
        let topic = FetchTopic::default().with_topic(to_topic_name(stream)).with_partitions(vec![partition]);
        let request = FetchRequest::default().with_isolation_level(READ_COMMITTED).with_topics(vec![topic]);
        let data = client.call(12, request).await.responses.remove(0).partitions.remove(0);
        let error = ResponseError::try_from_code(data.error_code);
        assert!(error.is_none_or(|error| error.is_retriable()), "{error:?} at offset {position}");
        let (mut batches, mut aborted) =
            (data.records.unwrap_or_default(), data.aborted_transactions.unwrap_or_default());
        let mut aborted_producers: BTreeSet<i64> = BTreeSet::new();
        while !batches.is_empty() {
            let length = u32::from_be_bytes(
                batches[layout::BATCH_LENGTH_POSITION..layout::LEADER_EPOCH_POSITION].try_into().unwrap(),
            );
            let mut batch = batches.split_to(layout::LEADER_EPOCH_POSITION + length as usize);
            let view = BatchView::new(&batch).unwrap();
            position = view.base_offset().0.cast_signed() + i64::from(view.last_offset_delta()) + 1;
            let started = aborted.extract_if(.., |transaction| transaction.first_offset < position);
            aborted_producers.extend(started.map(|transaction| transaction.producer_id.0));
            for record in RecordBatchDecoder::decode(&mut batch).unwrap().records {
                let is_aborted = record.transactional && aborted_producers.contains(&record.producer_id);
                if record.control && record.key.as_deref() == Some(ABORT_MARKER_KEY) {
                    aborted_producers.remove(&record.producer_id);
                } else if !record.control && !is_aborted {
                    values.extend(record.value);
                }
            }
        }
        values.iter().any(|value| value == end)
    })
    .await;
    transfer_numbers(&values)
}

/// A transactional producer. Transfer N writes N to both outputs, and commits N as the group's offset.
struct Producer<'a> {
    bank: &'a Bank,
    outputs: [&'static str; 2],
    client: KafkaClient,
    name: TransactionalId,
    id: ProducerId,
    epoch: i16,
    sequence: i32,
}

impl<'a> Producer<'a> {
    async fn init(bank: &'a Bank, node: &TestNode, name: &'static str) -> Self {
        let (mut client, name) = (KafkaClient::connect(node).await, TransactionalId(name.into()));
        let request = InitProducerIdRequest::default()
            .with_transactional_id(Some(name.clone()))
            .with_transaction_timeout_ms(LONG_TIMEOUT_MS);
        let response = client.call(4, request).await;
        assert_eq!(response.error_code, 0);
        Self {
            bank,
            outputs: bank.outputs,
            client,
            name,
            id: response.producer_id,
            epoch: response.producer_epoch,
            sequence: 0,
        }
    }

    async fn send_events(&mut self, number: i64) {
        let topics = self.outputs.map(|stream| {
            AddPartitionsToTxnTopic::default().with_name(to_topic_name(stream)).with_partitions(vec![0])
        });
        let request = AddPartitionsToTxnRequest::default()
            .with_v3_and_below_transactional_id(self.name.clone())
            .with_v3_and_below_producer_id(self.id)
            .with_v3_and_below_producer_epoch(self.epoch)
            .with_v3_and_below_topics(topics.to_vec());
        for topic in self.client.call(3, request).await.results_by_topic_v3_and_below {
            assert_eq!(topic.results_by_partition[0].partition_error_code, 0);
        }
        for stream in self.outputs {
            let batch = batch_of(&[&number.to_string()], Some((self.id.0, self.epoch, self.sequence)));
            self.client.produce(stream, set_transactional_flag(batch), 30_000).await.unwrap();
        }
        self.sequence += 1;
    }

    async fn send_offset(&mut self, offset: i64) {
        let group = GroupId(self.bank.group.clone().into());
        let request = AddOffsetsToTxnRequest::default()
            .with_transactional_id(self.name.clone())
            .with_producer_id(self.id)
            .with_producer_epoch(self.epoch)
            .with_group_id(group);
        assert_eq!(self.client.call(3, request).await.error_code, 0);
        assert_eq!(self.try_offset(offset).await, 0);
    }

    /// Returns the error code.
    async fn try_offset(&mut self, offset: i64) -> i16 {
        let group = GroupId(self.bank.group.clone().into());
        let topic = TxnOffsetCommitRequestTopic::default()
            .with_name(to_topic_name(self.bank.requests))
            .with_partitions(vec![TxnOffsetCommitRequestPartition::default().with_committed_offset(offset)]);
        let request = TxnOffsetCommitRequest::default()
            .with_transactional_id(self.name.clone())
            .with_producer_id(self.id)
            .with_producer_epoch(self.epoch)
            .with_group_id(group)
            .with_generation_id_or_member_epoch(-1)
            .with_topics(vec![topic]);
        self.client.call(3, request).await.topics[0].partitions[0].error_code
    }

    async fn commit(&mut self) -> Result<(), ResponseError> {
        let request = EndTxnRequest::default()
            .with_transactional_id(self.name.clone())
            .with_producer_id(self.id)
            .with_producer_epoch(self.epoch)
            .with_committed(true);
        ResponseError::try_from_code(self.client.call(3, request).await.error_code).map_or(Ok(()), Err)
    }

    async fn transfer(&mut self, number: i64) {
        self.send_events(number).await;
        self.send_offset(number).await;
        self.commit().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commits_behind_an_open_transaction_survive() {
    simulate!();
    let bank = Box::pin(Bank::start("us", 1, None)).await;
    let mut producer = Producer::init(&bank, bank.us(), "processor").await;
    let mut slow = Producer::init(&bank, bank.us(), "slow").await;
    producer.transfer(1).await;
    slow.send_events(99).await;
    producer.transfer(2).await;
    producer.transfer(3).await;
    bank.wait_until_mirrored(bank.us(), Shard::ALL).await;
    let mut blocked_reader = subscribe(bank.eu(), bank.outputs[0]).await;
    assert_eq!(read_natively(&mut blocked_reader, "1").await, [1]);

    pause(bank.eu()).await;
    bank.force_failover("us", bank.eu(), 2).await;
    assert_eq!(read_natively(&mut blocked_reader, "3").await, [2, 3]);
    assert!(!slow.commit().await.unwrap_err().is_retriable());
    Box::pin(bank.assert_transfers(bank.eu(), 3, "after the move")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commit_needs_its_group_but_not_the_catalog() {
    simulate!();
    let mut bank = Box::pin(Bank::start("us", 1, None)).await;
    bank.nodes[1].request_stop();
    bank.nodes[1].wait_stopped().await;
    Producer::init(&bank, bank.us(), "processor").await.transfer(1).await;
    bank.nodes[1].restart().await;

    // A transaction that writes to no home stream has no record in the journal.
    let mut producer = Producer::init(&bank, bank.us(), "processor").await;
    producer.send_offset(2).await;
    bank.wait_until_mirrored(bank.us(), Shard::ALL).await;
    pause(bank.eu()).await;
    bank.force_failover("us", bank.eu(), 2).await;
    wait_until("the old region knows that the group has moved", async || producer.try_offset(2).await != 0)
        .await;
    assert_eq!(producer.commit().await, Err(ResponseError::PolicyViolation));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn planned_failover_aborts_a_transaction_that_stays_open() {
    simulate!();
    let bank = Box::pin(Bank::start("us", 1, None)).await;
    let mut producer = Producer::init(&bank, bank.us(), "processor").await;
    producer.transfer(1).await;
    producer.send_events(2).await;
    producer.send_offset(2).await;
    let request = v1::FailOverRegionRequest { from: "us".into(), to: "eu".into(), ..Default::default() };
    let response = bank.eu().topology().fail_over_region(request).await.unwrap().into_inner();
    assert_eq!((response.left_behind_count, response.moved_group_count), (0, 1), "{response:?}");

    pause(bank.eu()).await;
    assert_eq!(producer.commit().await, Err(ResponseError::ProducerFenced));
    Box::pin(bank.assert_transfers(bank.eu(), 1, "after the move")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn planned_failover_fails_until_a_transaction_without_offsets_has_ended() {
    simulate!();
    let bank = Box::pin(Bank::start("us", 1, None)).await;
    let mut producer = Producer::init(&bank, bank.us(), "sink").await;
    producer.send_events(1).await;
    let failed_count = async |dry_run: bool| {
        let request = v1::FailOverRegionRequest { from: "us".into(), to: "eu".into(), force: false, dry_run };
        bank.us().topology().fail_over_region(request).await.unwrap().into_inner().failed_count
    };
    assert_eq!(failed_count(false).await, 2);
    pause(bank.eu()).await;
    producer.commit().await.unwrap();
    assert_eq!(failed_count(true).await, 2, "the markers are not mirrored");
    resume(bank.eu()).await;
    assert_eq!(failed_count(false).await, 0);
    pause(bank.eu()).await;
    for stream in bank.outputs {
        assert_eq!(read_with_kafka(bank.eu(), stream, "1").await, [1], "{stream}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_failover_reports_an_open_transaction_with_another_target_or_force() {
    simulate!();
    let bank = Box::pin(Bank::start_in(&["us", "eu", "ap"], "us", 1, None)).await;
    Producer::init(&bank, bank.us(), "sink").await.send_events(1).await;
    let fail_over = async |to: &str, force: bool, dry_run: bool| {
        let request = v1::FailOverRegionRequest { from: "us".into(), to: to.into(), force, dry_run };
        bank.eu().topology().fail_over_region(request).await.unwrap().into_inner()
    };
    assert_eq!(fail_over("eu", false, false).await.failed_count, 2);
    assert_eq!(fail_over("ap", false, true).await.failed_count, 2);
    assert_eq!(fail_over("eu", false, true).await.awaiting_transactions_count, 2);
    let forced = fail_over("eu", true, false).await;
    assert_eq!(forced.failed_count, 0);
    assert!(forced.warnings.iter().any(|warning| warning.contains("streams: 2")), "{forced:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forced_takeover_of_a_reachable_group_aborts_its_transaction() {
    simulate!();
    let bank = Box::pin(Bank::start("us", 1, None)).await;
    // The group would follow a forced move of its stream without asking us.
    let stream = Some(stream_ref(bank.requests));
    let request = v1::MoveHomeRequest { stream, region: "eu".into(), ..Default::default() };
    let mut producer = Producer::init(&bank, bank.us(), "processor").await;
    producer.send_offset(1).await;
    bank.eu().topology().move_home(request).await.unwrap();
    bank.wait_until_mirrored(bank.us(), Shard::ALL).await;
    bank.force_failover("us", bank.eu(), 2).await;
    assert_eq!(producer.commit().await, Err(ResponseError::ProducerFenced));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unmirrored_commit_with_min_regions_is_not_confirmed_and_is_aborted() {
    simulate!();
    let bank = Box::pin(Bank::start("us", 2, None)).await;
    let mut producer = Producer::init(&bank, bank.us(), "processor").await;
    producer.transfer(1).await;
    producer.send_events(2).await;
    producer.send_offset(2).await;
    pause(bank.eu()).await;
    assert_eq!(producer.commit().await, Err(ResponseError::CoordinatorLoadInProgress));

    bank.force_failover("us", bank.eu(), 2).await;
    wait_until("the old home aborts the transaction", async || {
        producer.commit().await.unwrap_err() == ResponseError::ProducerFenced
    })
    .await;
    // The list is complete and empty only if the excluded events have abort markers.
    Box::pin(bank.assert_cut(1, &[])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn excluded_commit_aborts_in_its_ordinary_stream_too() {
    simulate!();
    let bank = Box::pin(Bank::start_in(&["us", "eu", "ap"], "us", 1, None)).await;
    let mut producer = Producer::init(&bank, bank.us(), "processor").await;
    producer.outputs[1] = FILLER;
    producer.transfer(1).await;
    pause(bank.eu()).await;
    pause(&bank.nodes[2]).await;
    producer.send_events(2).await;
    assert_eq!(producer.commit().await, Err(ResponseError::CoordinatorLoadInProgress));

    bank.force_failover("us", bank.eu(), 2).await;
    for (node, stream) in [(bank.eu(), bank.outputs[0]), (bank.us(), FILLER)] {
        let request = batch_request(stream, 0, batch_of(&["end"], None));
        wait_until("the stream accepts events", async || node.publish_batch(request.clone()).await.is_ok())
            .await;
        assert_eq!(read_with_kafka(node, stream, "end").await, [1], "{stream}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cut_off_region_commits_to_ordinary_streams_but_not_to_uncoupled_homes() {
    simulate!();
    let mut bank = Box::pin(Bank::start_in(&["us", "eu", "ap"], "us", 1, None)).await;
    bank.us().create_stream("audit", 1).await;
    for node in &mut bank.nodes[1..] {
        node.request_stop();
        node.wait_stopped().await;
    }
    let unconfirmed = Err(ResponseError::CoordinatorLoadInProgress);
    for (name, outputs, result) in
        [("ordinary", [FILLER, "audit"], Ok(())), ("homes", bank.outputs, unconfirmed)]
    {
        let mut producer = Producer::init(&bank, bank.us(), name).await;
        producer.outputs = outputs;
        producer.send_events(1).await;
        assert_eq!(producer.commit().await, result, "{name}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn planned_move_of_one_output_waits_until_a_majority_has_its_commits() {
    simulate!();
    let bank = Box::pin(Bank::start_in(&["us", "eu", "ap", "sa"], "us", 1, None)).await;
    let mut producer = Producer::init(&bank, bank.us(), "sink").await;
    pause(&bank.nodes[2]).await;
    pause(&bank.nodes[3]).await;
    producer.send_events(1).await;
    producer.commit().await.unwrap();

    let (mut topology, stream) = (bank.eu().topology(), Some(stream_ref(bank.outputs[0])));
    let request = v1::MoveHomeRequest { stream, region: "eu".into(), ..Default::default() };
    let mut moving = Box::pin(topology.move_home(request));
    let early = tokio::time::timeout(std::time::Duration::from_secs(1), &mut moving).await;
    assert!(early.is_err(), "ap and sa could still exclude the commit from the other output: {early:?}");

    let (mut other_topology, stream) = (bank.eu().topology(), Some(stream_ref(bank.outputs[1])));
    let request = v1::MoveHomeRequest { stream, region: "eu".into(), ..Default::default() };
    let mut other = Box::pin(other_topology.move_home(request));
    tokio::select! {
        early = &mut moving => panic!("the second move could still be cancelled: {early:?}"),
        early = &mut other => panic!("the first move could still be cancelled: {early:?}"),
        () = tokio::time::sleep(std::time::Duration::from_secs(1)) => {}
    }
    resume(&bank.nodes[2]).await;
    moving.await.unwrap();
    other.await.unwrap();
}

/// In four regions, confirms transfer 1, and mirrors the commit of transfer 2 only to eu. Returns the request that forces
/// the debits there.
async fn leave_commit_unconfirmed(bank: &Bank) -> v1::MoveHomeRequest {
    let mut producer = Producer::init(bank, bank.us(), "sink").await;
    producer.send_events(1).await;
    wait_until("the commit is confirmed", async || producer.commit().await.is_ok()).await;
    pause(&bank.nodes[2]).await;
    pause(&bank.nodes[3]).await;
    producer.send_events(2).await;
    assert_eq!(producer.commit().await, Err(ResponseError::CoordinatorLoadInProgress));
    bank.wait_until_mirrored(bank.us(), Shard::ALL).await;
    let stream = Some(stream_ref(bank.outputs[0]));
    v1::MoveHomeRequest { stream, region: "eu".into(), force: true, ..Default::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forced_move_of_one_output_keeps_a_commit_only_once_a_majority_has_it() {
    simulate!();
    let bank = Box::pin(Bank::start_in(&["us", "eu", "ap", "sa"], "us", 2, None)).await;
    let request = Box::pin(leave_commit_unconfirmed(&bank)).await;
    let mut topology = bank.eu().topology();
    let mut moving = Box::pin(topology.move_home(request));
    let early = tokio::time::timeout(std::time::Duration::from_secs(1), &mut moving).await;
    assert!(early.is_err(), "ap and sa could still exclude the commit from the other output: {early:?}");
    resume(&bank.nodes[2]).await;
    moving.await.unwrap();
    for stream in bank.outputs {
        assert_eq!(read_with_kafka(bank.eu(), stream, "2").await, [1, 2], "{stream}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forced_move_excludes_a_commit_that_the_regions_of_its_other_output_lack() {
    simulate!();
    let mut bank = Box::pin(Bank::start_in(&["us", "eu", "ap", "sa"], "us", 1, None)).await;
    bank.outputs[1] = "restricted";
    let settings = Some(v1::StreamSettings {
        partitions: 1,
        home: Some(v1::HomeSettings { region: "us".into(), ..Default::default() }),
        regions: Some(v1::StreamRegions { names: ["us", "ap", "sa"].map(String::from).to_vec() }),
        ..Default::default()
    });
    let request = v1::CreateStreamRequest { stream: Some(stream_ref("restricted")), settings, timeout_ms: 0 };
    bank.us().streams().create_stream(request).await.unwrap();
    let publish = async |node: &TestNode, stream: &str, value: &str| {
        let request = batch_request(stream, 0, batch_of(&[value], None));
        wait_until("the stream accepts events", async || node.publish_batch(request.clone()).await.is_ok())
            .await;
    };
    publish(bank.us(), "restricted", "start").await;

    let request = Box::pin(leave_commit_unconfirmed(&bank)).await;
    bank.eu().topology().move_home(request).await.unwrap();
    for (node, stream) in [(bank.eu(), bank.outputs[0]), (bank.us(), bank.outputs[1])] {
        publish(node, stream, "end").await;
        assert_eq!(read_with_kafka(node, stream, "end").await, [1], "{stream}");
    }
}

async fn assert_cut_with_lag(lagging: Shard, last: i64, excluded: &[i32]) {
    let bank = Box::pin(Bank::start("us", 1, None)).await;
    Box::pin(bank.commit_with_lag(lagging, [1, 2, 3])).await;
    bank.force_failover("us", bank.eu(), 2).await;
    Box::pin(bank.assert_cut(last, excluded)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commits_whose_events_lag_are_excluded_whole() {
    simulate!();
    Box::pin(assert_cut_with_lag(Shard::Credits, 1, &[2, 3])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forced_move_of_one_output_excludes_commits_whole() {
    simulate!();
    let bank = Box::pin(Bank::start("us", 1, None)).await;
    let mut producer = Producer::init(&bank, bank.us(), "processor").await;
    producer.transfer(1).await;
    bank.wait_until_mirrored(bank.us(), Shard::ALL).await;
    pause(bank.eu()).await;
    producer.transfer(2).await;
    let [debits, credits] = bank.outputs;
    let request = v1::MoveHomeRequest {
        stream: Some(stream_ref(credits)),
        region: "eu".into(),
        force: true,
        ..Default::default()
    };
    bank.eu().topology().move_home(request).await.unwrap();
    resume(bank.eu()).await;
    for stream in [debits, credits] {
        let request = batch_request(stream, 0, batch_of(&["end"], None));
        wait_until("the home accepts events", async || {
            bank.eu().publish_batch(request.clone()).await.is_ok()
        })
        .await;
        assert_eq!(read_with_kafka(bank.eu(), stream, "end").await, [1], "{stream}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commits_whose_journal_lags_are_excluded_whole() {
    simulate!();
    Box::pin(assert_cut_with_lag(Shard::Journal, 1, &[2, 3])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_group_gets_its_offsets_from_the_journal() {
    simulate!();
    Box::pin(assert_cut_with_lag(Shard::Group, 3, &[])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upgraded_cluster_fails_over_before_and_after_finalisation() {
    simulate!();
    let bank = Box::pin(Bank::start("eu", 1, Some(13))).await;
    Producer::init(&bank, bank.eu(), "processor").await.transfer(1).await;
    bank.wait_until_mirrored(bank.eu(), Shard::ALL).await;
    bank.force_failover("eu", bank.us(), 2).await;
    // This commit has no journal record, but is in the lanes that the next move cuts.
    Producer::init(&bank, bank.us(), "earlier").await.transfer(2).await;
    Box::pin(bank.assert_transfers(bank.us(), 2, "before the finalisation")).await;

    let request = v1::FinalizeUpgradeRequest { dry_run: false };
    assert!(bank.us().cluster().finalize_upgrade(request).await.unwrap().into_inner().changed);
    // Each stream starts its journal with a new term.
    bank.wait_for_term(3).await;
    Box::pin(bank.commit_with_lag(Shard::Credits, [3, 4, 5])).await;
    bank.force_failover("us", bank.eu(), 4).await;
    Box::pin(bank.assert_cut(3, &[2, 3])).await;
}

/// `meridian consume --group G --until-caught-up` waits for this, because members commit only the events they receive.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_transactions_do_not_count_as_lag() {
    simulate!();
    let bank = Box::pin(Bank::start("us", 0, None)).await;
    let (us, eu, stream) = (bank.us(), bank.eu(), Some(stream_ref(bank.outputs[0])));
    let mut producer = Producer::init(&bank, us, "processor").await;
    bank.wait_until_mirrored(us, Shard::ALL).await;
    pause(eu).await;
    producer.transfer(1).await;
    bank.force_failover("us", eu, 2).await;
    resume(eu).await;

    let (mut groups, group) = (GroupServiceClient::new(us.channel.clone()), "audit".to_owned());
    let scope = v1::GroupScope::Region.into();
    let request =
        v1::CreateGroupRequest { stream: stream.clone(), group: group.clone(), scope, ..Default::default() };
    groups.create_group(request).await.unwrap();
    let request = v1::GetGroupRequest { stream, group };
    wait_until("the group has no lag", async || {
        let group = groups.get_group(request.clone()).await.unwrap().into_inner().group.unwrap();
        group.partitions[0].lag.is_some_and(|lag| lag.events == 0)
    })
    .await;
}
