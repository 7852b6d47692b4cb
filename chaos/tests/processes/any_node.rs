//! Tests reads in a region with more nodes than replicas. Any node serves every lane, each event once and in order,
//! while replicas move and nodes die. An unavailable lane is reported and never skipped.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use meridian_batch::{BatchLimits, decode_batch};
use meridian_chaos::{
    AckedEvent, ClusterSetup, LoadGenerator, ShardRow, TestCluster, numbered_events, print_uncaptured_line,
    wait_until,
};
use meridian_sdk::types::Cursor;
use meridian_sdk::v1::cluster_service_client::ClusterServiceClient;
use meridian_sdk::v1::event_service_client::EventServiceClient;
use meridian_sdk::v1::subscribe_request::Request;
use meridian_sdk::v1::subscribe_response::Response;
use meridian_sdk::v1::subscribe_start::From;
use meridian_sdk::{ApiError, Reason, v1};
use tokio::runtime::Runtime;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

const STREAM: &str = "any-node";
/// More partitions than shards, so that every node has to fetch some lanes from other nodes.
const PARTITIONS: u32 = 24;
const EVENTS_PER_SEC: u32 = 400;
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// A small flow-control window, so that the serving node has to poll every replica repeatedly.
const SMALL_CREDIT_BYTES: u64 = 64 * 1024;

fn new_runtime() -> Runtime {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(2).enable_all().build().expect("a runtime")
}

fn one_region_setup() -> ClusterSetup<'static> {
    ClusterSetup { regions: &["us"], wan_rtts: "", edit_settings: None }
}

fn stream_ref() -> Option<v1::StreamRef> {
    Some(v1::StreamRef { tenant: "default".to_owned(), stream: STREAM.to_owned() })
}

fn connect_channel(runtime: &Runtime, endpoint: &str) -> Channel {
    let _guard = runtime.enter();
    Endpoint::from_shared(endpoint.to_owned()).expect("an endpoint").connect_lazy()
}

/// Event values by partition.
type ValuesByPartition = BTreeMap<u32, Vec<String>>;

/// How many events a subscription has received, and whether it has caught up.
#[derive(Clone, Debug, Default)]
struct ReaderProgress {
    event_count: u64,
    /// Event count at the latest mark, if that mark said the reader was caught up.
    event_count_when_current: Option<u64>,
}

/// A subscription that reads from the start of the stream through one node. The node must keep the subscription open
/// until the test ends it.
struct Subscriber {
    progress: watch::Receiver<ReaderProgress>,
    task: JoinHandle<ValuesByPartition>,
    expected_events: watch::Sender<Option<u64>>,
}

impl Subscriber {
    fn start(runtime: &Runtime, cluster: &TestCluster, node: &str) -> Self {
        let channel = connect_channel(runtime, cluster.endpoint(node));
        let (expected_events, expected_count) = watch::channel(None);
        let (progress_sender, progress) = watch::channel(ReaderProgress::default());
        let task = runtime.spawn(run_subscription(node.to_owned(), channel, expected_count, progress_sender));
        Self { progress, task, expected_events }
    }

    fn progress(&self) -> ReaderProgress {
        self.progress.borrow().clone()
    }

    /// Waits until the subscriber has received the expected number of `events` and has caught up, and returns the
    /// values that it received.
    fn finish(self, runtime: &Runtime, events: u64) -> ValuesByPartition {
        self.expected_events.send_replace(Some(events));
        let result = runtime.block_on(async { tokio::time::timeout(WAIT_TIMEOUT, self.task).await });
        let progress = self.progress.borrow().clone();
        result
            .unwrap_or_else(|_| panic!("timed out at {progress:?} of {events} events"))
            .expect("the reader task succeeds")
    }
}

async fn run_subscription(
    node: String,
    channel: Channel,
    mut expected_count: watch::Receiver<Option<u64>>,
    progress_sender: watch::Sender<ReaderProgress>,
) -> ValuesByPartition {
    let (requests, request_receiver) = mpsc::channel(16);
    let start = v1::SubscribeStart {
        stream: stream_ref(),
        from: Some(From::Earliest(v1::Earliest {})),
        credit_bytes: SMALL_CREDIT_BYTES,
        ..v1::SubscribeStart::default()
    };
    let wrap_request = |request| v1::SubscribeRequest { request: Some(request) };
    requests.send(wrap_request(Request::Start(start))).await.expect("the request channel is open");
    let response = EventServiceClient::new(channel).subscribe(ReceiverStream::new(request_receiver)).await;
    let mut responses = response.unwrap_or_else(|status| panic!("{node}: {status}")).into_inner();
    let (mut lanes, mut progress) = (ValuesByPartition::new(), ReaderProgress::default());
    loop {
        let expected_total = *expected_count.borrow();
        if expected_total.is_some_and(|expected_total| {
            progress.event_count >= expected_total
                && progress.event_count_when_current == Some(progress.event_count)
        }) {
            return lanes;
        }
        let message = tokio::select! {
            message = responses.message() => message,
            _ = expected_count.changed(), if expected_total.is_none() => continue,
        };
        let message = message.unwrap_or_else(|status| panic!("{node} ended a subscription: {status:?}"));
        match message
            .and_then(|message| message.response)
            .unwrap_or_else(|| panic!("{node} closed the subscription"))
        {
            Response::Started(_) => {}
            Response::Batch(batch) => {
                let partition = batch.lane.expect("a lane").partition;
                let lane = lanes.entry(partition).or_default();
                assert_eq!(batch.first_wanted, lane.len() as u64, "{node}, partition {partition}");
                let bytes = batch.batch.len() as u64;
                for record in decode_batch(batch.batch, &BatchLimits::DEFAULT).expect("a batch") {
                    if record.offset.0 >= batch.first_wanted {
                        assert_eq!(record.offset.0, lane.len() as u64, "{node}, partition {partition}");
                        let value = record.event.value.expect("every event has a value");
                        lane.push(String::from_utf8(value.to_vec()).expect("text"));
                        progress.event_count += 1;
                    }
                }
                let credit = wrap_request(Request::Credit(v1::Credit { bytes }));
                requests.send(credit).await.expect("the subscription stays open");
            }
            Response::Mark(mark) => {
                let cursor = Cursor::from_bytes(&mark.cursor).expect("a cursor");
                let events_before_mark: u64 = cursor.lanes().map(|(_, next)| next.0).sum();
                assert_eq!(
                    events_before_mark, progress.event_count,
                    "{node}: a mark is behind what it marks"
                );
                progress.event_count_when_current = mark.caught_up.then_some(progress.event_count);
            }
            other => panic!("{node} sent a gap or an unexpected response: {other:?}"),
        }
        progress_sender.send_replace(progress.clone());
    }
}

/// Groups acknowledged values by partition.
fn values_by_partition(acked: &[AckedEvent]) -> ValuesByPartition {
    let mut lanes = ValuesByPartition::new();
    for event in acked {
        let lane = lanes.entry(event.partition).or_default();
        assert_eq!(event.offset, lane.len() as u64, "{}", event.value);
        lane.push(event.value.clone());
    }
    lanes
}

fn list_lanes(runtime: &Runtime, channel: &Channel) -> Result<v1::ListLanesResponse, Status> {
    let mut client = ClusterServiceClient::new(channel.clone());
    let request = v1::ListLanesRequest { stream: stream_ref(), this_node_only: false };
    runtime.block_on(async { Ok(client.list_lanes(request).await?.into_inner()) })
}

/// Asserts that all nodes list the same lanes, with every acknowledged event and identical digests.
fn assert_nodes_agree(runtime: &Runtime, cluster: &TestCluster, lanes: &ValuesByPartition) {
    let mut first_node_result: Option<(v1::ListLanesResponse, Vec<v1::DigestLaneResponse>)> = None;
    for node in cluster.node_names() {
        let channel = connect_channel(runtime, cluster.endpoint(&node));
        let listing = wait_until(&format!("{node} lists everything"), WAIT_TIMEOUT, || {
            // Retry the listing, because a follower applies events shortly after its leader acknowledges them.
            let listing = list_lanes(runtime, &channel).map_err(|status| format!("{status:?}"))?;
            let ends: BTreeMap<u32, u64> = listing
                .lanes
                .iter()
                .map(|extent| (extent.lane.expect("a lane").partition, extent.end))
                .collect();
            let has_all_events =
                lanes.iter().all(|(partition, lane)| ends.get(partition) == Some(&(lane.len() as u64)));
            if has_all_events && ends.len() == lanes.len() { Ok(listing) } else { Err(format!("{ends:?}")) }
        });
        let mut client = ClusterServiceClient::new(channel);
        let digests: Vec<v1::DigestLaneResponse> = listing
            .lanes
            .iter()
            .map(|extent| {
                let (lane, start, end) = (extent.lane, extent.start, extent.end);
                let request = v1::DigestLaneRequest { stream: stream_ref(), lane, start, end };
                let digest = runtime.block_on(client.digest_lane(request));
                digest.unwrap_or_else(|status| panic!("{node}: {status:?}")).into_inner()
            })
            .collect();
        for (extent, digest) in listing.lanes.iter().zip(&digests) {
            assert_eq!(
                (digest.events, digest.damaged_at),
                (extent.end - extent.start, None),
                "{node}: {extent:?}"
            );
        }
        match &first_node_result {
            None => first_node_result = Some((listing, digests)),
            Some(first_node_result) => {
                assert!(
                    *first_node_result == (listing, digests),
                    "{node} lists other lanes or bytes: {first_node_result:?}"
                )
            }
        }
    }
}

/// Asserts that every node immediately reports a stream end that covers all acknowledged events, although followers
/// apply them later and nodes without replicas never do.
fn assert_latest_on_all_nodes(runtime: &Runtime, cluster: &TestCluster, lanes: &ValuesByPartition) {
    for node in cluster.node_names() {
        let mut client = EventServiceClient::new(connect_channel(runtime, cluster.endpoint(&node)));
        let latest_response = runtime.block_on(client.latest(v1::LatestRequest { stream: stream_ref() }));
        let latest_response =
            latest_response.unwrap_or_else(|status| panic!("{node}: {status:?}")).into_inner();
        let cursor = Cursor::from_bytes(&latest_response.cursor).expect("a cursor");
        let end_offsets: BTreeMap<u32, u64> =
            cursor.lanes().map(|(lane, next)| (lane.partition.0, next.0)).collect();
        let acked_counts: BTreeMap<u32, u64> =
            lanes.iter().map(|(partition, lane)| (*partition, lane.len() as u64)).collect();
        assert_eq!(end_offsets, acked_counts, "{node}");
    }
}

/// Waits until `load` gets a new acknowledgement and `subscriber` receives a new event. Returns the time spent waiting.
fn wait_for_progress(
    runtime: &Runtime,
    description: &str,
    load: &mut LoadGenerator,
    subscriber: &Subscriber,
) -> Duration {
    let started_at = Instant::now();
    let events_before = subscriber.progress().event_count;
    let _ = load.wait_for_ack(runtime);
    wait_until(description, WAIT_TIMEOUT, || {
        let events = subscriber.progress().event_count;
        if events > events_before { Ok(()) } else { Err(format!("{events} events")) }
    });
    started_at.elapsed()
}

fn shards_on_node(cluster: &TestCluster, node: &str) -> Vec<ShardRow> {
    let id = cluster.node_id(node);
    cluster.shards("us").into_iter().filter(|row| row.involves_node(id)).collect()
}

#[test]
fn every_node_serves_all_lanes_during_moves_and_kills() {
    let runtime = new_runtime();
    let mut cluster = TestCluster::start_with_node_count(one_region_setup(), 5);
    let shard_rows = cluster.wait_for_stable_shards("us");
    assert!(shard_rows.iter().all(|row| row.members.len() == 3), "nobody has all: {shard_rows:?}");
    cluster.create_stream(STREAM, PARTITIONS);
    let mut load = LoadGenerator::start(&runtime, &cluster, "us", STREAM, EVENTS_PER_SEC, numbered_events());
    let _ = load.wait_for_ack(&runtime);

    // Drain the fifth node while it serves a subscription.
    let drained_node_subscriber = Subscriber::start(&runtime, &cluster, "us-5");
    let _ =
        wait_for_progress(&runtime, "the subscription at us-5 begins", &mut load, &drained_node_subscriber);
    let drained_id = cluster.node_id("us-5").to_string();
    let _ = cluster.run_cli(&["node", "drain", &drained_id]).assert_success();
    wait_until("us-5 is empty", WAIT_TIMEOUT, || {
        let remaining_shards = shards_on_node(&cluster, "us-5");
        if remaining_shards.is_empty() { Ok(()) } else { Err(format!("{remaining_shards:?}")) }
    });
    let _ = wait_for_progress(
        &runtime,
        "the subscription continues while us-5 holds nothing",
        &mut load,
        &drained_node_subscriber,
    );
    // Open more subscriptions, on the drained node and on three others. The following faults must interrupt none of
    // them.
    let other_readers: Vec<(String, Subscriber)> = ["us-1", "us-3", "us-4", "us-5"]
        .map(|node| (node.to_owned(), Subscriber::start(&runtime, &cluster, node)))
        .into();

    // Kill a node that leads some shards, which the subscription reads through other nodes.
    cluster.kill_with_sigkill("us-2");
    let stall_after_kill = wait_for_progress(
        &runtime,
        "the subscription continues without us-2",
        &mut load,
        &drained_node_subscriber,
    );
    cluster.start_node("us-2");
    let shard_rows = cluster.wait_for_stable_shards("us");
    let _ = wait_for_progress(
        &runtime,
        "the subscription continues with us-2",
        &mut load,
        &drained_node_subscriber,
    );

    // Move a shard's replica away from its leader.
    let id = |node: &str| cluster.node_id(node);
    let row = shard_rows.iter().find(|row| row.leader.is_some_and(|leader| leader != id("us-5")));
    let row = row.expect("a shard has a leader").clone();
    let from = row.leader.expect("the shard has a leader");
    let target_node =
        ["us-1", "us-2", "us-3", "us-4"].map(id).into_iter().find(|node| !row.members.contains(node));
    let target_node = target_node.expect("one of the four nodes has no replica");
    let (shard, from_text, to_text) = (row.name(), from.to_string(), target_node.to_string());
    let _ = cluster
        .run_cli(&["shard", "move", "--shard", &shard, "--from", &from_text, "--to", &to_text])
        .assert_success();
    wait_until("the replica is moved", WAIT_TIMEOUT, || {
        let row =
            cluster.shards("us").into_iter().find(|row| row.name() == shard).expect("the shard is listed");
        let is_moved =
            row.members.contains(&target_node) && !row.involves_node(from) && !row.is_membership_changing;
        if is_moved { Ok(()) } else { Err(format!("{row:?}")) }
    });
    let resume_time_after_move = wait_for_progress(
        &runtime,
        "the subscription continues after a leader change",
        &mut load,
        &drained_node_subscriber,
    );

    let acked_events = load.finish(&runtime);
    let (lanes, events) = (values_by_partition(&acked_events), acked_events.len() as u64);
    assert_latest_on_all_nodes(&runtime, &cluster, &lanes);
    assert!(lanes.len() > 16, "not all of 64 keys are in few partitions: {}", lanes.len());
    assert!(drained_node_subscriber.finish(&runtime, events) == lanes, "the long reader at us-5 got others");
    for (node, subscriber) in other_readers {
        assert!(subscriber.finish(&runtime, events) == lanes, "the reader at {node} got others");
    }
    // Read from the start on each node while the cluster is idle.
    for node in cluster.node_names() {
        let subscriber = Subscriber::start(&runtime, &cluster, &node);
        assert!(subscriber.finish(&runtime, events) == lanes, "{node} gives others");
    }
    assert_nodes_agree(&runtime, &cluster, &lanes);
    print_uncaptured_line(&format!(
        "any_node: {events} events at each of 5 nodes; a reader at one without replicas had its next event {stall_after_kill:.2?} after \
         a kill, {resume_time_after_move:.2?} after a move"
    ));
}

#[test]
fn reader_waits_for_unavailable_lane() {
    let runtime = new_runtime();
    let mut cluster = TestCluster::start_with_node_count(one_region_setup(), 4);
    let _ = cluster.wait_for_stable_shards("us");
    let _ = cluster.run_cli(&["region", "set-replication", "1", "--region", "us"]).assert_success();
    wait_until("each shard has one replica", WAIT_TIMEOUT, || {
        let shard_rows = cluster.shards("us");
        let unsettled_shard =
            shard_rows.iter().find(|row| row.members.len() != 1 || row.is_membership_changing);
        unsettled_shard.map_or(Ok(()), |row| Err(format!("{row:?}")))
    });
    cluster.create_stream(STREAM, PARTITIONS);
    let load = LoadGenerator::start(
        &runtime,
        &cluster,
        "us",
        STREAM,
        4 * EVENTS_PER_SEC,
        numbered_events().take(3000),
    );
    let acked = load.wait_until_all_acked(&runtime);
    let (lanes, events) = (values_by_partition(&acked), acked.len() as u64);
    for node in cluster.node_names() {
        let subscriber = Subscriber::start(&runtime, &cluster, &node);
        assert!(subscriber.finish(&runtime, events) == lanes, "{node} gives others");
    }
    assert_nodes_agree(&runtime, &cluster, &lanes);

    // Kill the only replica of some lanes.
    let shard_rows = cluster.wait_for_stable_shards("us");
    let queried_node = "us-1";
    let replica_node_id = shard_rows
        .iter()
        .map(|row| row.members[0])
        .find(|id| *id != cluster.node_id(queried_node))
        .expect("another node holds a shard");
    let victim = cluster.node_name(replica_node_id);
    cluster.kill_with_sigkill(&victim);
    let subscriber = Subscriber::start(&runtime, &cluster, queried_node);
    let channel = connect_channel(&runtime, cluster.endpoint(queried_node));
    let status = list_lanes(&runtime, &channel).expect_err("a part of the lanes is no answer");
    let error = ApiError::from_status(&status).expect("a Meridian API error");
    assert_eq!(error.reason, Reason::ShardUnreachable, "{error}");
    assert!(error.message.contains(&format!("stored on node {replica_node_id}")), "{error}");
    assert!(error.retry_after.is_some(), "{error}");
    let partial_event_count = wait_until("the reader has what is there", WAIT_TIMEOUT, || {
        let progress = subscriber.progress();
        assert_eq!(
            progress.event_count_when_current, None,
            "the reader was wrongly reported as caught up: {progress:?}"
        );
        if progress.event_count > 0 { Ok(progress.event_count) } else { Err(format!("{progress:?}")) }
    });
    // Check that the subscriber is not told that it has caught up. Keep checking for longer than such a mark would
    // take to arrive.
    let wait_start = Instant::now();
    wait_until("some time passes", WAIT_TIMEOUT, || {
        let progress = subscriber.progress();
        assert!(
            progress.event_count_when_current.is_none() && progress.event_count < events,
            "{progress:?} of {events}"
        );
        if wait_start.elapsed() > Duration::from_secs(3) { Ok(()) } else { Err("not yet".to_owned()) }
    });
    cluster.start_node(&victim);
    let started_at = Instant::now();
    assert!(subscriber.finish(&runtime, events) == lanes, "it got others");
    print_uncaptured_line(&format!(
        "any_node: {events} events of single replicas; {partial_event_count} while one was gone, all {:.2?} after it was ready again",
        started_at.elapsed()
    ));
}

/// Returns the number of events that a node delivers before its first caught-up mark.
async fn count_until_caught_up(channel: Channel) -> u64 {
    let start_request = v1::SubscribeStart {
        stream: stream_ref(),
        from: Some(From::Earliest(v1::Earliest {})),
        credit_bytes: 64 << 20,
        ..v1::SubscribeStart::default()
    };
    let (requests, request_receiver) = mpsc::channel(1);
    let start_request = v1::SubscribeRequest { request: Some(Request::Start(start_request)) };
    requests.send(start_request).await.expect("the request channel is open");
    let response = EventServiceClient::new(channel).subscribe(ReceiverStream::new(request_receiver)).await;
    let mut responses = response.expect("the node is ready").into_inner();
    let mut events = 0;
    loop {
        match responses
            .message()
            .await
            .expect("the subscription stays open")
            .and_then(|message| message.response)
        {
            Some(Response::Batch(batch)) => events += u64::from(batch.events),
            Some(Response::Mark(mark)) if mark.caught_up => return events,
            Some(_) => {}
            None => panic!("the subscription ended"),
        }
    }
}

#[test]
fn restarted_node_serves_missed_events_once_ready() {
    let runtime = new_runtime();
    let mut cluster = TestCluster::start_with_node_count(one_region_setup(), 3);
    cluster.create_stream(STREAM, PARTITIONS);
    let _ = cluster.wait_for_stable_shards("us");
    let mut published_count = 0;
    for node in cluster.nodes_of("us") {
        cluster.kill_with_sigkill(&node);
        let lines: Vec<String> =
            (published_count..published_count + 3_000).map(|number| number.to_string()).collect();
        cluster.publish("us", STREAM, &lines, &[]);
        published_count += lines.len() as u64;
        cluster.start_node(&node);
        let delivered_count =
            runtime.block_on(count_until_caught_up(connect_channel(&runtime, cluster.endpoint(&node))));
        assert_eq!(delivered_count, published_count, "{node}");
    }
}
