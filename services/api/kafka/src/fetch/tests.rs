//! Tests of Fetch against the in-memory backend.

use bytes::Bytes;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::fetch_response::PartitionData;
use kafka_protocol::messages::{ApiKey, ResponseHeader};
use kafka_protocol::protocol::Decodable as _;
use meridian_batch::layout::{BATCH_LENGTH_POSITION, LEADER_EPOCH_POSITION};
use meridian_batch::{BatchLimits, decode_batch};
use meridian_types::{Lane, Partition};

use super::*;
use crate::fake::{FakeBackend, FakeCaller, LOCAL_ORIGIN, REMOTE_ORIGIN, build_batch};
use crate::messages::LENGTH_PREFIX_BYTES;
use crate::redirects::{MIN_REDIRECT_BACKOFF, OTHER_ZONES_PERIOD};

/// A client of the stream `orders`, which has three partitions.
struct TestClient {
    backend: FakeBackend,
    caller: FakeCaller,
    sessions: Mutex<FetchSessions>,
    redirects: RecentRedirects,
    lane: Lane,
}

/// One decoded partition of a fetch response.
#[derive(Debug, PartialEq)]
struct FetchedPartition {
    partition: i32,
    error: Option<ResponseError>,
    high_watermark: i64,
    offsets: Vec<u64>,
}

impl TestClient {
    fn new() -> Self {
        let backend = FakeBackend::default();
        let stream = backend.create_stream("orders", 3);
        let lane = Lane { stream: stream.id, partition: Partition(0), origin: LOCAL_ORIGIN };
        Self {
            caller: backend.caller(),
            backend,
            sessions: Mutex::default(),
            redirects: RecentRedirects::default(),
            lane,
        }
    }

    fn append(&self, partition: u32, values: &[&str]) {
        self.backend
            .append(Lane { partition: Partition(partition), ..self.lane }, build_batch(values))
            .unwrap();
    }

    async fn fetch(&self, request: FetchRequest) -> FetchResponse {
        self.fetch_with(&Notices::default(), 12, request).await
    }

    /// Returns the response as a client decodes it.
    async fn fetch_with(&self, notices: &Notices, version: i16, request: FetchRequest) -> FetchResponse {
        let (response, _) =
            handle_fetch(&self.caller, &self.sessions, &self.redirects, notices, version, request).await;
        let mut bytes =
            Bytes::from(response.encode(version, 7).unwrap().concat()).slice(LENGTH_PREFIX_BYTES..);
        ResponseHeader::decode(&mut bytes, ApiKey::Fetch.response_header_version(version)).unwrap();
        FetchResponse::decode(&mut bytes, version).unwrap()
    }

    async fn fetch_partitions(&self, request: FetchRequest) -> Vec<FetchedPartition> {
        let response = self.fetch(request).await;
        assert_eq!(response.error_code, 0);
        response.responses.into_iter().flat_map(|topic| topic.partitions).map(decode_partition).collect()
    }
}

fn decode_partition(partition_data: PartitionData) -> FetchedPartition {
    let (mut records, mut offsets) = (partition_data.records.unwrap(), Vec::new());
    while !records.is_empty() {
        let batch_length =
            u32::from_be_bytes(records[BATCH_LENGTH_POSITION..LEADER_EPOCH_POSITION].try_into().unwrap());
        let batch = decode_batch(
            records.split_to(LEADER_EPOCH_POSITION + batch_length as usize),
            &BatchLimits::DEFAULT,
        )
        .unwrap();
        offsets.extend(batch.map(|record| record.offset.0));
    }
    let error = ResponseError::try_from_code(partition_data.error_code);
    FetchedPartition {
        partition: partition_data.partition_index,
        error,
        high_watermark: partition_data.high_watermark,
        offsets,
    }
}

/// Builds a request for these partitions and offsets that waits up to ten seconds for one byte.
fn fetch_request(topic: &'static str, partitions: &[(i32, i64)]) -> FetchRequest {
    let to_fetch_partition = |(partition, offset): &(i32, i64)| {
        FetchPartition::default()
            .with_partition(*partition)
            .with_fetch_offset(*offset)
            .with_partition_max_bytes(1 << 20)
    };
    let topic = FetchTopic::default()
        .with_topic(TopicName(StrBytes::from_static_str(topic)))
        .with_partitions(partitions.iter().map(to_fetch_partition).collect());
    FetchRequest::default().with_min_bytes(1).with_max_wait_ms(10_000).with_topics(vec![topic])
}

#[tokio::test(start_paused = true)]
async fn returns_whole_batch_for_offset_inside_it() {
    let client = TestClient::new();
    client.append(1, &["a", "b", "c"]);
    let fetched_partitions = client.fetch_partitions(fetch_request("orders", &[(0, 0), (1, 2)])).await;
    let idle_partition = FetchedPartition { partition: 0, error: None, high_watermark: 0, offsets: vec![] };
    assert_eq!(
        fetched_partitions,
        [
            idle_partition,
            FetchedPartition { partition: 1, error: None, high_watermark: 3, offsets: vec![0, 1, 2] }
        ]
    );
}

#[tokio::test(start_paused = true)]
async fn retries_of_a_hung_bucket_end_at_max_wait() {
    let (client, started_at) = (TestClient::new(), Instant::now());
    client.append(0, &["a"]);
    client.backend.hang_bucket(Duration::from_millis(250));
    let fetched = client.fetch_partitions(fetch_request("orders", &[(0, 0)]).with_max_wait_ms(350)).await;
    assert_eq!(fetched, [FetchedPartition { partition: 0, error: None, high_watermark: 1, offsets: vec![] }]);
    assert_eq!(started_at.elapsed(), Duration::from_millis(350));
}

#[tokio::test(start_paused = true)]
async fn waits_for_min_bytes() {
    let client = TestClient::new();
    let started_at = Instant::now();
    let delayed_appends = async {
        sleep(Duration::from_secs(1)).await;
        client.append(2, &["a"]);
        sleep(Duration::from_secs(1)).await;
        client.append(2, &["b"]);
    };
    let request_for_two_batches =
        fetch_request("orders", &[(2, 0)]).with_min_bytes(build_batch(&["a"]).len() as i32 + 1);
    let (fetched_partitions, ()) =
        tokio::join!(client.fetch_partitions(request_for_two_batches), delayed_appends);
    assert_eq!((&fetched_partitions[0].offsets[..], started_at.elapsed().as_secs()), (&[0, 1][..], 2));

    let started_at = Instant::now();
    let empty_response = client.fetch_partitions(fetch_request("orders", &[(2, 2)])).await;
    assert_eq!((empty_response[0].offsets.len(), started_at.elapsed().as_secs()), (0, 10));
    let started_at = Instant::now();
    client.fetch_partitions(fetch_request("orders", &[(2, 2)]).with_min_bytes(0)).await;
    client.fetch_partitions(fetch_request("orders", &[])).await;
    assert_eq!(started_at.elapsed().as_secs(), 0, "who wants nothing does not wait");
}

#[tokio::test(start_paused = true)]
async fn rejects_out_of_range_offset_unless_mirror_may_lag() {
    let client = TestClient::new();
    client.append(0, &["a", "b"]);
    client.backend.append(Lane { origin: REMOTE_ORIGIN, ..client.lane }, build_batch(&["c"])).unwrap();
    client.backend.trim(client.lane, Offset(1));
    let rejected_partitions =
        client.fetch_partitions(fetch_request("orders", &[(0, 0), (0, 3), (0, -1)])).await;
    assert!(
        rejected_partitions
            .iter()
            .all(|fetched_partitions| fetched_partitions.error == Some(ResponseError::OffsetOutOfRange)),
        "{rejected_partitions:?}"
    );

    // The client may have read further in `eu` than this mirror has replicated.
    let started_at = Instant::now();
    let past_end_response = client.fetch_partitions(fetch_request("eu.orders", &[(0, 5)])).await;
    assert_eq!(
        past_end_response,
        [FetchedPartition { partition: 0, error: None, high_watermark: 1, offsets: vec![] }]
    );
    assert_eq!(started_at.elapsed().as_secs(), 10);
}

#[tokio::test(start_paused = true)]
async fn returns_partition_errors_immediately_alongside_data() {
    let client = TestClient::new();
    client.append(0, &["a"]);
    let mut two_topic_request = fetch_request("orders", &[(0, 0), (3, 0)]);
    two_topic_request.topics.extend(fetch_request("clicks", &[(0, 0)]).topics);
    let fetched_partitions = client.fetch_partitions(two_topic_request).await;
    let unknown_topic_error = Some(ResponseError::UnknownTopicOrPartition);
    let errors: Vec<_> = fetched_partitions
        .iter()
        .map(|fetched_partitions| (fetched_partitions.partition, fetched_partitions.error))
        .collect();
    assert_eq!(errors, [(0, None), (3, unknown_topic_error), (0, unknown_topic_error)]);
    assert_eq!(fetched_partitions[0].offsets, [0]);

    for (epoch, error) in [(0, ResponseError::FencedLeaderEpoch), (2, ResponseError::UnknownLeaderEpoch)] {
        let mut request = fetch_request("orders", &[(0, 0)]);
        request.topics[0].partitions[0].current_leader_epoch = epoch;
        assert_eq!(client.fetch_partitions(request).await[0].error, Some(error));
    }
}

#[tokio::test(start_paused = true)]
async fn reports_stalled_or_skipped_transaction_once_without_losing_events() {
    use meridian_wire::v1::stalled_transaction::State;

    let (client, node) = (TestClient::new(), Notices::default());
    client.append(0, &["a"]);
    client.append(0, &["b"]);
    client.append(1, &["other"]);
    // Fetches and returns the error and the offsets of partition 0.
    let fetch = async |id: &'static str, version: i16, fetch_offset: i64| {
        let notices = node.for_client([127, 0, 0, 1].into(), StrBytes::from_static_str(id));
        let request = fetch_request("orders", &[(0, fetch_offset), (1, 0)]).with_isolation_level(1);
        let response = client.fetch_with(&notices, version, request).await;
        let mut partitions: Vec<FetchedPartition> =
            response.responses.into_iter().flat_map(|topic| topic.partitions).map(decode_partition).collect();
        assert_eq!(partitions[1].offsets, [0], "the other partition is served");
        let first_partition = partitions.remove(0);
        (first_partition.error, first_partition.offsets)
    };
    let error_response = (Some(ResponseError::UnknownServerError), vec![]);
    for (state, fetch_offset, offsets) in
        [(State::Stalled, 2, vec![]), (State::Skipped, 0, vec![0, 1]), (State::Committed, 1, vec![1])]
    {
        client.backend.report_stalled_transaction(client.lane, state, Offset::ZERO);
        let error_free_response = (None, offsets);
        assert_eq!(fetch("a", 11, fetch_offset).await, error_free_response, "an old client would stop");
        assert_eq!(fetch("a", 12, fetch_offset).await, error_response, "{state:?}");
        assert_eq!(fetch("a", 12, fetch_offset).await, error_free_response, "{state:?}");
        assert_eq!(fetch("b", 12, fetch_offset).await, error_response, "{state:?}");
    }
    for fetch_offset in [0, 1] {
        assert_eq!(fetch("c", 12, fetch_offset).await.0, None, "it read the transaction after the commit");
    }
}

#[tokio::test(start_paused = true)]
async fn alias_has_the_offsets_of_the_local_topic() {
    let client = TestClient::new();
    client.append(0, &["a", "b"]);
    for name in ["us.orders", "us-v1.orders"] {
        assert_eq!(client.fetch_partitions(fetch_request(name, &[(0, 0)])).await[0].offsets, [0, 1]);
        let past_end = client.fetch_partitions(fetch_request(name, &[(0, 3)])).await;
        assert_eq!(past_end[0].error, Some(ResponseError::OffsetOutOfRange));
        let mut request = fetch_request("", &[(0, 0)]);
        request.topics[0].topic_id = find::find_topic_in_local_catalog(&client.caller, name).unwrap().id();
        let mut response = client.fetch_with(&Notices::default(), 13, request).await;
        assert_eq!(decode_partition(response.responses[0].partitions.remove(0)).offsets, [0, 1]);
    }
}

#[tokio::test(start_paused = true)]
async fn resolves_topics_by_id() {
    let client = TestClient::new();
    client.append(0, &["a"]);
    let id = Topic::for_local_region(client.caller.stream("orders").await.unwrap()).unwrap().id();
    for (id, error) in [(id, None), (uuid::Uuid::max(), Some(ResponseError::UnknownTopicId))] {
        let mut request = fetch_request("", &[(0, 0)]);
        request.topics[0].topic_id = id;
        let mut response = client.fetch_with(&Notices::default(), 13, request).await;
        assert_eq!(response.responses[0].topic_id, id);
        assert_eq!(decode_partition(response.responses[0].partitions.remove(0)).error, error);
    }
}

#[tokio::test(start_paused = true)]
async fn session_serves_partitions_round_robin() {
    let client = TestClient::new();
    for partition in 0..3 {
        client.append(partition, &["a"]);
        client.append(partition, &["b"]);
    }
    // Only one batch fits in each response.
    let first_request =
        fetch_request("orders", &[(0, 0), (1, 0), (2, 0)]).with_max_bytes(1).with_session_epoch(0);
    let response = client.fetch(first_request).await;
    let session_id = response.session_id;
    let fetched_partitions: Vec<FetchedPartition> =
        response.responses.into_iter().flat_map(|topic| topic.partitions).map(decode_partition).collect();
    assert!(
        session_id > 0 && fetched_partitions.len() == 3 && fetched_partitions[0].offsets == [0],
        "{fetched_partitions:?}"
    );
    let mut served_order = Vec::new();
    for (epoch, changed) in [(1, (0, 1)), (2, (1, 1)), (3, (2, 1))] {
        let next_request = fetch_request("orders", &[changed]).with_max_bytes(1);
        let fetched_partitions =
            client.fetch_partitions(next_request.with_session_id(session_id).with_session_epoch(epoch)).await;
        served_order.extend(
            fetched_partitions
                .iter()
                .filter(|fetched_partitions| !fetched_partitions.offsets.is_empty())
                .map(|fetched_partitions| fetched_partitions.partition),
        );
    }
    assert_eq!(served_order, [1, 2, 0]);
    let stale_request = fetch_request("orders", &[]).with_session_id(session_id).with_session_epoch(3);
    assert_eq!(client.fetch(stale_request).await.error_code, ResponseError::InvalidFetchSessionEpoch.code());
}

#[tokio::test(start_paused = true)]
async fn internal_topic_returns_empty_after_max_wait() {
    let (client, started_at) = (TestClient::new(), Instant::now());
    let fetched_partitions = client.fetch_partitions(fetch_request("__consumer_offsets", &[(0, 0)])).await;
    assert_eq!(
        fetched_partitions,
        [FetchedPartition { partition: 0, error: None, high_watermark: 0, offsets: vec![] }]
    );
    assert!(started_at.elapsed() >= Duration::from_secs(10));
    let past_end_response = client.fetch_partitions(fetch_request("__consumer_offsets", &[(0, 1)])).await;
    assert_eq!(past_end_response[0].error, Some(ResponseError::OffsetOutOfRange));
}

#[tokio::test(start_paused = true)]
async fn counts_response_bytes_once_and_reports_throttle_time() {
    let client = TestClient::new();
    let build_two_partition_fetch = || fetch_request("orders", &[(0, 0), (1, 0)]);
    assert_eq!(
        (client.fetch(build_two_partition_fetch()).await.throttle_time_ms, client.backend.recorded_egress()),
        (0, vec![])
    );
    client.append(0, &["a"]);
    client.append(1, &["b"]);
    client.backend.exhaust_read_quota_for(std::time::Duration::from_secs(2));
    assert_eq!(client.fetch(build_two_partition_fetch()).await.throttle_time_ms, 2000);
    assert_eq!(
        client.backend.recorded_egress(),
        [(client.lane.stream, 2 * build_batch(&["a"]).len() as u64)]
    );
}

/// Returns the preferred replica, the high watermark and the offsets of each partition.
fn redirects_of(response: FetchResponse) -> Vec<(i32, i64, Vec<u64>)> {
    let partitions = response.responses.into_iter().flat_map(|topic| topic.partitions);
    partitions
        .map(|data| (data.preferred_read_replica.0, data.high_watermark, decode_partition(data).offsets))
        .collect()
}

#[tokio::test(start_paused = true)]
async fn redirects_at_once_but_serves_a_client_that_returns() {
    let (client, started_at) = (TestClient::new(), Instant::now());
    client.backend.set_zones(&["a", "b", "c"], &[3]);
    client.append(0, &["a"]);
    let fetch =
        |rack| client.fetch(fetch_request("orders", &[(0, 0)]).with_rack_id(StrBytes::from_static_str(rack)));
    for rack in ["", "a", "c", "us", "not a zone"] {
        assert_eq!(redirects_of(fetch(rack).await), [(-1, 1, vec![0])], "{rack}");
    }
    assert_eq!(redirects_of(fetch("b").await), [(2, 1, vec![])]);
    assert_eq!(redirects_of(fetch("b").await), [(-1, 1, vec![0])]);
    assert_eq!(started_at.elapsed(), Duration::ZERO);
    sleep(MIN_REDIRECT_BACKOFF).await;
    assert_eq!(redirects_of(fetch("b").await), [(2, 1, vec![])]);
    // The doubled backoff starts when the client returns, however long it has tried to connect.
    sleep(MIN_REDIRECT_BACKOFF * 15).await;
    for _ in 0..2 {
        assert_eq!(redirects_of(fetch("b").await), [(-1, 1, vec![0])]);
        sleep(MIN_REDIRECT_BACKOFF).await;
    }
    assert_eq!(redirects_of(fetch("b").await), [(2, 1, vec![])]);
}

#[tokio::test(start_paused = true)]
async fn node_without_other_zones_serves_its_events_and_sends_idle_clients_away_in_turns() {
    let client = TestClient::new();
    client.backend.set_zones(&["a", "b", "c"], &[]);
    client.backend.lose_other_zones();
    client.append(0, &["a"]);
    let not_leader = ResponseError::NotLeaderOrFollower.code();
    for (offset, error_code) in [(0, 0), (1, not_leader), (1, 0), (1, not_leader)] {
        let response = client.fetch(fetch_request("orders", &[(0, offset)]).with_max_wait_ms(0)).await;
        assert_eq!(response.responses[0].partitions[0].error_code, error_code);
        sleep(OTHER_ZONES_PERIOD).await;
    }
}

#[tokio::test(start_paused = true)]
async fn incremental_fetch_redirects_an_idle_partition_once_the_follower_is_in_sync() {
    let client = TestClient::new();
    client.backend.set_zones(&["a", "b"], &[2]);
    let request = fetch_request("orders", &[(0, 0)]).with_rack_id(StrBytes::from_static_str("b"));
    let response = client.fetch(request.clone().with_session_epoch(0)).await;
    let request = request.with_session_id(response.session_id).with_session_epoch(1).with_topics(Vec::new());
    assert_eq!(redirects_of(response), [(-1, 0, vec![])]);
    client.backend.set_zones(&["a", "b"], &[]);
    assert_eq!(redirects_of(client.fetch(request).await), [(2, 0, vec![])]);
}

#[tokio::test(start_paused = true)]
async fn invalid_offset_is_rejected_instead_of_redirected() {
    let client = TestClient::new();
    client.backend.set_zones(&["a", "b"], &[]);
    let response =
        client.fetch(fetch_request("orders", &[(0, 9)]).with_rack_id(StrBytes::from_static_str("b"))).await;
    let data = &response.responses[0].partitions[0];
    assert_eq!(
        (data.error_code, data.preferred_read_replica.0),
        (ResponseError::OffsetOutOfRange.code(), -1)
    );
}
