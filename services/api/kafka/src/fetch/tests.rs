//! Tests of Fetch against the in-memory backend.

use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::fetch_response::PartitionData;
use meridian_batch::layout::{BATCH_LENGTH, LEADER_EPOCH};
use meridian_batch::{Limits, decode};
use meridian_types::{Lane, Partition};

use super::*;
use crate::fake::{FakeBackend, FakeCaller, LOCAL_ORIGIN, REMOTE_ORIGIN, batch};

/// A client of the stream `orders`, which has three partitions.
struct Client {
    backend: FakeBackend,
    caller: FakeCaller,
    sessions: Mutex<FetchSessions>,
    lane: Lane,
}

/// One decoded partition of a fetch response.
#[derive(Debug, PartialEq)]
struct FetchedPartition {
    partition: i32,
    error: Option<ResponseError>,
    end: i64,
    offsets: Vec<u64>,
}

impl Client {
    fn new() -> Self {
        let backend = FakeBackend::default();
        let stream = backend.stream("orders", 3);
        let lane = Lane { stream: stream.id, partition: Partition(0), origin: LOCAL_ORIGIN };
        Self { caller: backend.caller(), backend, sessions: Mutex::default(), lane }
    }

    fn append(&self, partition: u32, values: &[&str]) {
        self.backend.append(Lane { partition: Partition(partition), ..self.lane }, batch(values)).unwrap();
    }

    async fn fetch(&self, request: FetchRequest) -> FetchResponse {
        handle_fetch(&self.caller, &self.sessions, &GapNotices::default(), 12, request).await.0
    }

    async fn decode_partition(&self, request: FetchRequest) -> Vec<FetchedPartition> {
        let response = self.fetch(request).await;
        assert_eq!(response.error_code, 0);
        response.responses.into_iter().flat_map(|topic| topic.partitions).map(decode_partition).collect()
    }
}

fn decode_partition(data: PartitionData) -> FetchedPartition {
    let (mut records, mut offsets) = (data.records.unwrap(), Vec::new());
    while !records.is_empty() {
        let length = u32::from_be_bytes(records[BATCH_LENGTH..LEADER_EPOCH].try_into().unwrap());
        let batch = decode(records.split_to(LEADER_EPOCH + length as usize), &Limits::DEFAULT).unwrap();
        offsets.extend(batch.map(|record| record.offset.0));
    }
    let error = ResponseError::try_from_code(data.error_code);
    FetchedPartition { partition: data.partition_index, error, end: data.high_watermark, offsets }
}

/// Builds a request for these partitions and offsets that waits up to ten seconds for one byte.
fn request(topic: &'static str, partitions: &[(i32, i64)]) -> FetchRequest {
    let partition = |(partition, offset): &(i32, i64)| {
        FetchPartition::default()
            .with_partition(*partition)
            .with_fetch_offset(*offset)
            .with_partition_max_bytes(1 << 20)
    };
    let topic = FetchTopic::default()
        .with_topic(TopicName(StrBytes::from_static_str(topic)))
        .with_partitions(partitions.iter().map(partition).collect());
    FetchRequest::default().with_min_bytes(1).with_max_wait_ms(10_000).with_topics(vec![topic])
}

#[tokio::test(start_paused = true)]
async fn returns_whole_batch_for_offset_inside_it() {
    let client = Client::new();
    client.append(1, &["a", "b", "c"]);
    let fetched = client.decode_partition(request("orders", &[(0, 0), (1, 2)])).await;
    let idle = FetchedPartition { partition: 0, error: None, end: 0, offsets: vec![] };
    assert_eq!(
        fetched,
        [idle, FetchedPartition { partition: 1, error: None, end: 3, offsets: vec![0, 1, 2] }]
    );
}

#[tokio::test(start_paused = true)]
async fn waits_for_min_bytes() {
    let client = Client::new();
    let started = Instant::now();
    let delayed_appends = async {
        sleep(Duration::from_secs(1)).await;
        client.append(2, &["a"]);
        sleep(Duration::from_secs(1)).await;
        client.append(2, &["b"]);
    };
    let two_batches = request("orders", &[(2, 0)]).with_min_bytes(batch(&["a"]).len() as i32 + 1);
    let (fetched, ()) = tokio::join!(client.decode_partition(two_batches), delayed_appends);
    assert_eq!((&fetched[0].offsets[..], started.elapsed().as_secs()), (&[0, 1][..], 2));

    let started = Instant::now();
    let empty = client.decode_partition(request("orders", &[(2, 2)])).await;
    assert_eq!((empty[0].offsets.len(), started.elapsed().as_secs()), (0, 10));
    let started = Instant::now();
    client.decode_partition(request("orders", &[(2, 2)]).with_min_bytes(0)).await;
    client.decode_partition(request("orders", &[])).await;
    assert_eq!(started.elapsed().as_secs(), 0, "who wants nothing does not wait");
}

#[tokio::test(start_paused = true)]
async fn rejects_out_of_range_offset_unless_mirror_may_lag() {
    let client = Client::new();
    client.append(0, &["a", "b"]);
    client.backend.append(Lane { origin: REMOTE_ORIGIN, ..client.lane }, batch(&["c"])).unwrap();
    client.backend.trim(client.lane, Offset(1));
    let errors = client.decode_partition(request("orders", &[(0, 0), (0, 3), (0, -1)])).await;
    assert!(
        errors.iter().all(|fetched| fetched.error == Some(ResponseError::OffsetOutOfRange)),
        "{errors:?}"
    );

    // The client may have read further in `eu` than this mirror has replicated.
    let started = Instant::now();
    let ahead = client.decode_partition(request("eu.orders", &[(0, 5)])).await;
    assert_eq!(ahead, [FetchedPartition { partition: 0, error: None, end: 1, offsets: vec![] }]);
    assert_eq!(started.elapsed().as_secs(), 10);
}

#[tokio::test(start_paused = true)]
async fn returns_partition_errors_immediately_alongside_data() {
    let client = Client::new();
    client.append(0, &["a"]);
    let mut both = request("orders", &[(0, 0), (3, 0)]);
    both.topics.extend(request("clicks", &[(0, 0)]).topics);
    let fetched = client.decode_partition(both).await;
    let unknown = Some(ResponseError::UnknownTopicOrPartition);
    let errors: Vec<_> = fetched.iter().map(|fetched| (fetched.partition, fetched.error)).collect();
    assert_eq!(errors, [(0, None), (3, unknown), (0, unknown)]);
    assert_eq!(fetched[0].offsets, [0]);

    for (epoch, error) in [(0, ResponseError::FencedLeaderEpoch), (2, ResponseError::UnknownLeaderEpoch)] {
        let mut request = request("orders", &[(0, 0)]);
        request.topics[0].partitions[0].current_leader_epoch = epoch;
        assert_eq!(client.decode_partition(request).await[0].error, Some(error));
    }
}

#[tokio::test(start_paused = true)]
async fn a_stalled_or_skipped_transaction_is_reported_once_and_costs_no_events() {
    use meridian_wire::v1::stalled_transaction::State;

    let (client, node) = (Client::new(), GapNotices::default());
    client.append(0, &["a"]);
    client.append(0, &["b"]);
    client.append(1, &["other"]);
    // Fetches and returns the error and the offsets of partition 0.
    let fetch = async |id: &'static str, version: i16, from: i64| {
        let notices = node.for_client([127, 0, 0, 1].into(), StrBytes::from_static_str(id));
        let request = request("orders", &[(0, from), (1, 0)]).with_isolation_level(1);
        let (response, _) = handle_fetch(&client.caller, &client.sessions, &notices, version, request).await;
        let mut all: Vec<FetchedPartition> =
            response.responses.into_iter().flat_map(|topic| topic.partitions).map(decode_partition).collect();
        assert_eq!(all[1].offsets, [0], "the other partition is served");
        let first = all.remove(0);
        (first.error, first.offsets)
    };
    let reported = (Some(ResponseError::UnknownServerError), vec![]);
    for (state, from, offsets) in
        [(State::Stalled, 2, vec![]), (State::Skipped, 0, vec![0, 1]), (State::Committed, 1, vec![1])]
    {
        client.backend.report_transaction(client.lane, state, Offset::ZERO);
        let served = (None, offsets);
        assert_eq!(fetch("a", 11, from).await, served, "an old client would stop");
        assert_eq!(fetch("a", 12, from).await, reported, "{state:?}");
        assert_eq!(fetch("a", 12, from).await, served, "{state:?}");
        assert_eq!(fetch("b", 12, from).await, reported, "{state:?}");
    }
    for from in [0, 1] {
        assert_eq!(fetch("c", 12, from).await.0, None, "it read the transaction after the commit");
    }
}

#[tokio::test(start_paused = true)]
async fn resolves_topics_by_id() {
    let client = Client::new();
    client.append(0, &["a"]);
    let id = Topic::local(client.caller.stream("orders").await.unwrap()).unwrap().id();
    for (id, error) in [(id, None), (uuid::Uuid::max(), Some(ResponseError::UnknownTopicId))] {
        let mut request = request("", &[(0, 0)]);
        request.topics[0].topic_id = id;
        let (mut response, _) =
            handle_fetch(&client.caller, &client.sessions, &GapNotices::default(), 13, request).await;
        assert_eq!(response.responses[0].topic_id, id);
        assert_eq!(decode_partition(response.responses[0].partitions.remove(0)).error, error);
    }
}

#[tokio::test(start_paused = true)]
async fn session_serves_partitions_round_robin() {
    let client = Client::new();
    for partition in 0..3 {
        client.append(partition, &["a"]);
        client.append(partition, &["b"]);
    }
    // Only one batch fits in each response.
    let first = request("orders", &[(0, 0), (1, 0), (2, 0)]).with_max_bytes(1).with_session_epoch(0);
    let response = client.fetch(first).await;
    let session = response.session_id;
    let fetched: Vec<FetchedPartition> =
        response.responses.into_iter().flat_map(|topic| topic.partitions).map(decode_partition).collect();
    assert!(session > 0 && fetched.len() == 3 && fetched[0].offsets == [0], "{fetched:?}");
    let mut served_order = Vec::new();
    for (epoch, changed) in [(1, (0, 1)), (2, (1, 1)), (3, (2, 1))] {
        let next = request("orders", &[changed]).with_max_bytes(1);
        let fetched = client.decode_partition(next.with_session_id(session).with_session_epoch(epoch)).await;
        served_order.extend(
            fetched.iter().filter(|fetched| !fetched.offsets.is_empty()).map(|fetched| fetched.partition),
        );
    }
    assert_eq!(served_order, [1, 2, 0]);
    let stale = request("orders", &[]).with_session_id(session).with_session_epoch(3);
    assert_eq!(client.fetch(stale).await.error_code, ResponseError::InvalidFetchSessionEpoch.code());
}

#[tokio::test(start_paused = true)]
async fn internal_topic_returns_empty_after_max_wait() {
    let (client, started) = (Client::new(), Instant::now());
    let fetched = client.decode_partition(request("__consumer_offsets", &[(0, 0)])).await;
    assert_eq!(fetched, [FetchedPartition { partition: 0, error: None, end: 0, offsets: vec![] }]);
    assert!(started.elapsed() >= Duration::from_secs(10));
    let ahead = client.decode_partition(request("__consumer_offsets", &[(0, 1)])).await;
    assert_eq!(ahead[0].error, Some(ResponseError::OffsetOutOfRange));
}

#[tokio::test(start_paused = true)]
async fn counts_response_bytes_once_and_reports_throttle_time() {
    let client = Client::new();
    let all = || request("orders", &[(0, 0), (1, 0)]);
    assert_eq!((client.fetch(all()).await.throttle_time_ms, client.backend.egress()), (0, vec![]));
    client.append(0, &["a"]);
    client.append(1, &["b"]);
    client.backend.throttle_reading(std::time::Duration::from_secs(2));
    assert_eq!(client.fetch(all()).await.throttle_time_ms, 2000);
    assert_eq!(client.backend.egress(), [(client.lane.stream, 2 * batch(&["a"]).len() as u64)]);
}
