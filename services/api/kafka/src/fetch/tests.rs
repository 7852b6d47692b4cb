//! Tests of Fetch against the in-memory backend.

use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::fetch_response::PartitionData;
use meridian_batch::layout::{BATCH_LENGTH, LEADER_EPOCH};
use meridian_batch::{Limits, decode};
use meridian_types::{Lane, Partition};

use super::*;
use crate::fake::{ELSEWHERE, FakeBus, FakeCaller, HERE, batch};

/// A client of the stream `orders`, which has three partitions.
struct Client {
    bus: FakeBus,
    caller: FakeCaller,
    sessions: Mutex<Sessions>,
    lane: Lane,
}

/// One decoded partition of a fetch response.
#[derive(Debug, PartialEq)]
struct Got {
    partition: i32,
    error: Option<ResponseError>,
    end: i64,
    offsets: Vec<u64>,
}

impl Client {
    fn new() -> Self {
        let bus = FakeBus::default();
        let stream = bus.stream("orders", 3);
        let lane = Lane { stream: stream.id, partition: Partition(0), origin: HERE };
        Self { caller: bus.caller(), bus, sessions: Mutex::default(), lane }
    }

    fn append(&self, partition: u32, values: &[&str]) {
        self.bus.append(Lane { partition: Partition(partition), ..self.lane }, batch(values)).unwrap();
    }

    async fn fetch(&self, request: FetchRequest) -> FetchResponse {
        answer(&self.caller, &self.sessions, &GapNotices::default(), 12, request).await.0
    }

    async fn got(&self, request: FetchRequest) -> Vec<Got> {
        let response = self.fetch(request).await;
        assert_eq!(response.error_code, 0);
        response.responses.into_iter().flat_map(|topic| topic.partitions).map(got).collect()
    }
}

fn got(answer: PartitionData) -> Got {
    let (mut records, mut offsets) = (answer.records.unwrap(), Vec::new());
    while !records.is_empty() {
        let length = u32::from_be_bytes(records[BATCH_LENGTH..LEADER_EPOCH].try_into().unwrap());
        let batch = decode(records.split_to(LEADER_EPOCH + length as usize), &Limits::DEFAULT).unwrap();
        offsets.extend(batch.map(|record| record.offset.0));
    }
    let error = ResponseError::try_from_code(answer.error_code);
    Got { partition: answer.partition_index, error, end: answer.high_watermark, offsets }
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
async fn a_batch_comes_whole_for_an_offset_in_its_middle() {
    let client = Client::new();
    client.append(1, &["a", "b", "c"]);
    let got = client.got(request("orders", &[(0, 0), (1, 2)])).await;
    let idle = Got { partition: 0, error: None, end: 0, offsets: vec![] };
    assert_eq!(got, [idle, Got { partition: 1, error: None, end: 3, offsets: vec![0, 1, 2] }]);
}

#[tokio::test(start_paused = true)]
async fn a_client_waits_until_there_is_as_much_as_it_wants() {
    let client = Client::new();
    let began = Instant::now();
    let late = async {
        sleep(Duration::from_secs(1)).await;
        client.append(2, &["a"]);
        sleep(Duration::from_secs(1)).await;
        client.append(2, &["b"]);
    };
    let two = request("orders", &[(2, 0)]).with_min_bytes(batch(&["a"]).len() as i32 + 1);
    let (got, ()) = tokio::join!(client.got(two), late);
    assert_eq!((&got[0].offsets[..], began.elapsed().as_secs()), (&[0, 1][..], 2));

    let began = Instant::now();
    let nothing = client.got(request("orders", &[(2, 2)])).await;
    assert_eq!((nothing[0].offsets.len(), began.elapsed().as_secs()), (0, 10));
    let began = Instant::now();
    client.got(request("orders", &[(2, 2)]).with_min_bytes(0)).await;
    client.got(request("orders", &[])).await;
    assert_eq!(began.elapsed().as_secs(), 0, "who wants nothing does not wait");
}

#[tokio::test(start_paused = true)]
async fn an_offset_that_there_is_not_is_refused_unless_it_may_still_come() {
    let client = Client::new();
    client.append(0, &["a", "b"]);
    client.bus.append(Lane { origin: ELSEWHERE, ..client.lane }, batch(&["c"])).unwrap();
    client.bus.trim(client.lane, Offset(1));
    let errors = client.got(request("orders", &[(0, 0), (0, 3), (0, -1)])).await;
    assert!(errors.iter().all(|got| got.error == Some(ResponseError::OffsetOutOfRange)), "{errors:?}");

    // The client may have read further in `eu` than this mirror has replicated.
    let began = Instant::now();
    let ahead = client.got(request("eu.orders", &[(0, 5)])).await;
    assert_eq!(ahead, [Got { partition: 0, error: None, end: 1, offsets: vec![] }]);
    assert_eq!(began.elapsed().as_secs(), 10);
}

#[tokio::test(start_paused = true)]
async fn what_is_not_there_is_told_at_once_beside_what_is() {
    let client = Client::new();
    client.append(0, &["a"]);
    let mut both = request("orders", &[(0, 0), (3, 0)]);
    both.topics.extend(request("clicks", &[(0, 0)]).topics);
    let got = client.got(both).await;
    let unknown = Some(ResponseError::UnknownTopicOrPartition);
    let errors: Vec<_> = got.iter().map(|got| (got.partition, got.error)).collect();
    assert_eq!(errors, [(0, None), (3, unknown), (0, unknown)]);
    assert_eq!(got[0].offsets, [0]);

    for (epoch, error) in [(0, ResponseError::FencedLeaderEpoch), (2, ResponseError::UnknownLeaderEpoch)] {
        let mut request = request("orders", &[(0, 0)]);
        request.topics[0].partitions[0].current_leader_epoch = epoch;
        assert_eq!(client.got(request).await[0].error, Some(error));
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
        let notices = node.of_client([127, 0, 0, 1].into(), StrBytes::from_static_str(id));
        let request = request("orders", &[(0, from), (1, 0)]).with_isolation_level(1);
        let (response, _) = answer(&client.caller, &client.sessions, &notices, version, request).await;
        let mut all: Vec<Got> =
            response.responses.into_iter().flat_map(|topic| topic.partitions).map(got).collect();
        assert_eq!(all[1].offsets, [0], "the other partition is served");
        let first = all.remove(0);
        (first.error, first.offsets)
    };
    let reported = (Some(ResponseError::UnknownServerError), vec![]);
    for (state, from, offsets) in
        [(State::Stalled, 2, vec![]), (State::Skipped, 0, vec![0, 1]), (State::Committed, 1, vec![1])]
    {
        client.bus.report_transaction(client.lane, state, Offset::ZERO);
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
async fn topics_are_found_by_their_ids() {
    let client = Client::new();
    client.append(0, &["a"]);
    let id = Topic::own(client.caller.stream("orders").await.unwrap()).unwrap().id();
    for (id, error) in [(id, None), (uuid::Uuid::max(), Some(ResponseError::UnknownTopicId))] {
        let mut request = request("", &[(0, 0)]);
        request.topics[0].topic_id = id;
        let (mut response, _) =
            answer(&client.caller, &client.sessions, &GapNotices::default(), 13, request).await;
        assert_eq!(response.responses[0].topic_id, id);
        assert_eq!(got(response.responses[0].partitions.remove(0)).error, error);
    }
}

#[tokio::test(start_paused = true)]
async fn in_a_session_every_partition_has_its_turn() {
    let client = Client::new();
    for partition in 0..3 {
        client.append(partition, &["a"]);
        client.append(partition, &["b"]);
    }
    // Only one batch fits in each response.
    let first = request("orders", &[(0, 0), (1, 0), (2, 0)]).with_max_bytes(1).with_session_epoch(0);
    let response = client.fetch(first).await;
    let session = response.session_id;
    let got: Vec<Got> = response.responses.into_iter().flat_map(|topic| topic.partitions).map(got).collect();
    assert!(session > 0 && got.len() == 3 && got[0].offsets == [0], "{got:?}");
    let mut turns = Vec::new();
    for (epoch, changed) in [(1, (0, 1)), (2, (1, 1)), (3, (2, 1))] {
        let next = request("orders", &[changed]).with_max_bytes(1);
        let got = client.got(next.with_session_id(session).with_session_epoch(epoch)).await;
        turns.extend(got.iter().filter(|got| !got.offsets.is_empty()).map(|got| got.partition));
    }
    assert_eq!(turns, [1, 2, 0]);
    let stale = request("orders", &[]).with_session_id(session).with_session_epoch(3);
    assert_eq!(client.fetch(stale).await.error_code, ResponseError::InvalidFetchSessionEpoch.code());
}

#[tokio::test(start_paused = true)]
async fn of_the_internal_topic_nothing_comes_after_the_wait() {
    let (client, begun) = (Client::new(), Instant::now());
    let got = client.got(request("__consumer_offsets", &[(0, 0)])).await;
    assert_eq!(got, [Got { partition: 0, error: None, end: 0, offsets: vec![] }]);
    assert!(begun.elapsed() >= Duration::from_secs(10));
    let ahead = client.got(request("__consumer_offsets", &[(0, 1)])).await;
    assert_eq!(ahead[0].error, Some(ResponseError::OffsetOutOfRange));
}

#[tokio::test(start_paused = true)]
async fn an_answer_counts_once_for_what_it_gives_and_says_how_long_to_wait() {
    let client = Client::new();
    let all = || request("orders", &[(0, 0), (1, 0)]);
    assert_eq!((client.fetch(all()).await.throttle_time_ms, client.bus.answered()), (0, vec![]));
    client.append(0, &["a"]);
    client.append(1, &["b"]);
    client.bus.throttle_reading(std::time::Duration::from_secs(2));
    assert_eq!(client.fetch(all()).await.throttle_time_ms, 2000);
    assert_eq!(client.bus.answered(), [(client.lane.stream, 2 * batch(&["a"]).len() as u64)]);
}
