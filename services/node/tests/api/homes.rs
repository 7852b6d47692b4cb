//! Tests of home streams in two regions: forwarding, planned and forced moves, and the order that readers see.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use meridian_sdk::{Client, ClientOptions, Event, GroupConsumer, GroupOptions, PublisherOptions};
use meridian_types::home::LATE_HEADER;
use meridian_types::{Cursor, Offset, Origin, Partition, RegionId};
use meridian_wire::v1::home_segment::Kind;
use meridian_wire::v1::queue_service_client::QueueServiceClient;
use meridian_wire::v1::subscribe_response::Response;
use meridian_wire::v1::subscribe_start::From;
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::timeout;

use crate::add_partitions::increase_partitions;
use crate::link_controls::{pause, resume};
use crate::subscribe::{AMPLE_CREDIT_BYTES, SubscriptionReader, from_earliest};
use crate::support::*;

const STREAM: &str = "orders";
const US: Origin = Origin::first(RegionId(1));
const EU: Origin = Origin::first(RegionId(2));

/// Two regions, and a stream with one partition whose first home is us.
struct Regions {
    us: TestNode,
    eu: TestNode,
}

impl Regions {
    async fn start(min_regions: u32) -> Self {
        let mut nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
        let regions = Self { us: nodes.remove(0), eu: nodes.remove(0) };
        let home = Some(v1::HomeSettings { region: "us".into(), ..Default::default() });
        let settings = Some(v1::StreamSettings { partitions: 1, min_regions, home, ..Default::default() });
        let request = v1::CreateStreamRequest { stream: Some(stream_ref(STREAM)), settings, timeout_ms: 0 };
        regions.eu.streams().create_stream(request).await.unwrap();
        regions.wait_for_home("us").await;
        regions
    }

    /// Waits until both nodes know that `region` is the home, and that no move is in progress.
    async fn wait_for_home(&self, region: &str) {
        for node in [&self.us, &self.eu] {
            wait_until(&format!("the home is {region}"), async || {
                get_stream(node).await.is_some_and(|stream| {
                    stream.settings.unwrap().home.unwrap().region == region
                        && stream.home.unwrap().moving_to.is_empty()
                })
            })
            .await;
        }
    }

    async fn move_home(&self, region: &str, force: bool) {
        let stream = Some(stream_ref(STREAM));
        let request = v1::MoveHomeRequest { stream, region: region.into(), force, automatic_failover: None };
        assert!(self.eu.topology().move_home(request).await.unwrap().into_inner().changed);
        self.wait_for_home(region).await;
    }

    /// Returns the region, the kind and the number of events of each finished segment.
    async fn segments(&self) -> Vec<(String, Kind, u64)> {
        let segments = get_stream(&self.eu).await.unwrap().home.unwrap().segments;
        segments.iter().map(|segment| (segment.region.clone(), segment.kind(), segment.events)).collect()
    }

    /// Checks that a new reader in each region receives these values, by partition.
    async fn assert_order(&self, partitions: &[&[&str]]) {
        let count = partitions.iter().map(|values| values.len()).sum();
        for node in [&self.us, &self.eu] {
            let values = read(&mut subscribe(node, from_earliest()).await, count).await;
            assert_eq!(values, partitions, "in region {}", node.config.node.region);
        }
    }
}

pub async fn get_stream(node: &TestNode) -> Option<v1::Stream> {
    let request = v1::GetStreamRequest { stream: Some(stream_ref(STREAM)) };
    node.streams().get_stream(request).await.ok()?.into_inner().stream
}

pub fn client(node: &TestNode) -> Client {
    Client::connect(vec![format!("http://{}", node.config.listen.client)], ClientOptions::default()).unwrap()
}

fn text(value: Option<&[u8]>) -> String {
    String::from_utf8(value.unwrap().to_vec()).unwrap()
}

pub async fn subscribe(node: &TestNode, from: From) -> SubscriptionReader {
    SubscriptionReader::open(node, STREAM, from, AMPLE_CREDIT_BYTES).await
}

/// Reads `count` events, and returns the values of each partition that had any. A late event reads "VALUE late from
/// REGION".
pub async fn read(reader: &mut SubscriptionReader, count: usize) -> Vec<Vec<String>> {
    let mut values: BTreeMap<u32, Vec<String>> = BTreeMap::new();
    while values.values().map(Vec::len).sum::<usize>() < count {
        let batch = match reader.next().await.unwrap() {
            Response::Batch(batch) => batch,
            Response::Mark(_) => continue,
            other => panic!("{other:?}"),
        };
        let records =
            meridian_batch::decode_batch(batch.batch.clone(), &meridian_batch::BatchLimits::DEFAULT).unwrap();
        for record in records.filter(|record| record.offset.0 >= batch.first_wanted) {
            let mut value = text(record.event.value.as_deref());
            if let Some(header) = record.event.headers.iter().find(|header| header.key == LATE_HEADER) {
                value = format!("{value} late from {}", text(header.value.as_deref()));
            }
            values.entry(batch.lane.unwrap().partition).or_default().push(value);
        }
    }
    values.into_values().collect()
}

/// Returns the error with which a node rejects a subscription from `cursor`.
async fn rejection_of_cursor(node: &TestNode, cursor: Vec<u8>) -> ApiError {
    let (stream, from) = (Some(stream_ref(STREAM)), Some(From::Cursor(cursor.into())));
    match node.events().read(v1::SubscribeStart { stream, from, ..Default::default() }).await {
        Ok(responses) => api_error(responses.into_inner().message().await.unwrap_err()),
        Err(status) => api_error(status),
    }
}

/// Returns the cursor from which a BAD_CURSOR error tells the reader to resume.
fn suggested_cursor(error: &ApiError) -> Cursor {
    assert_eq!(error.reason, Reason::BadCursor, "{error}");
    error.metadata["cursor"].parse().unwrap()
}

pub fn origin_and_offset(position: &v1::Position) -> (Origin, u64) {
    (meridian_wire::parse_origin(position.lane.unwrap().origin.as_ref()).unwrap(), position.offset)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarded_publish_waits_for_the_minimum_number_of_regions() {
    simulate!();
    let regions = Regions::start(2).await;
    let publish_in_eu = async |value: &str, deadline_ms| {
        let events = vec![event_with_value(value)];
        let request = v1::PublishRequest { deadline_ms, ..publish_request(STREAM, events) };
        published_position(&regions.eu.publish(request).await.unwrap()[0]).unwrap().clone()
    };
    regions.us.publish_values(STREAM, 0, &["local"]).await;
    let position = publish_in_eu("forwarded", 60_000).await;
    assert_eq!((origin_and_offset(&position), position.missing_regions), ((US, 1), 0));
    assert_eq!(position.regions, ["us", "eu"]);

    // The forwarding region does not count until it has mirrored the event.
    pause(&regions.eu).await;
    let position = publish_in_eu("not mirrored", 2000).await;
    assert_eq!((origin_and_offset(&position), position.missing_regions), ((US, 2), 1));
    assert_eq!(position.regions, ["us"]);
    resume(&regions.eu).await;
    regions.assert_order(&[&["local", "forwarded", "not mirrored"]]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retry_after_a_planned_move_or_a_failback_is_a_duplicate() {
    let regions = Regions::start(0).await;
    let (us, eu, id) = (&regions.us, &regions.eu, regions.us.init_producer().await);
    let publish = async |node: &TestNode, sequence: i32| {
        let batch = batch_of(&[sequence.to_string().as_str()], Some((id, 0, sequence)));
        let published = node.publish_batch(batch_request(STREAM, 0, batch)).await.unwrap();
        (origin_and_offset(&published.first.unwrap()), published.duplicate)
    };
    assert_eq!(publish(us, 0).await, ((US, 0), false));
    regions.move_home("eu", false).await;
    for node in [us, eu] {
        assert_eq!(publish(node, 0).await, ((US, 0), true));
    }
    assert_eq!(publish(us, 1).await, ((EU, 0), false));

    let failback = v1::FailOverRegionRequest { from: "eu".into(), to: "us".into(), ..Default::default() };
    let response = eu.topology().fail_over_region(failback).await.unwrap().into_inner();
    assert_eq!((response.moved_count, response.failed_count, response.forced), (1, 0, false));
    regions.wait_for_home("us").await;
    for node in [us, eu] {
        assert_eq!(publish(node, 1).await, ((EU, 0), true));
    }
    assert_eq!(publish(eu, 2).await, ((US, 1), false));
    regions.assert_order(&[&["0", "1", "2"]]).await;
    assert_eq!(regions.segments().await, [("us".into(), Kind::Planned, 1), ("eu".into(), Kind::Planned, 1)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn running_publisher_stores_each_event_once_during_planned_moves() {
    simulate!();
    let regions = Regions::start(0).await;
    let publisher = client(&regions.us).publisher(STREAM, PublisherOptions::default()).await.unwrap();
    let (acknowledged, is_finished) = (Cell::new(0_usize), Cell::new(false));
    let publish = async {
        while !is_finished.get() {
            publisher.send(Event::new(acknowledged.get().to_string())).await.unwrap().await.unwrap();
            acknowledged.set(acknowledged.get() + 1);
        }
    };
    let wait_for_progress = async || {
        let goal = acknowledged.get() + 3;
        wait_until("the publisher continues", async || acknowledged.get() >= goal).await;
    };
    let move_and_fail_back = async {
        for region in ["eu", "us"] {
            wait_for_progress().await;
            regions.move_home(region, false).await;
        }
        wait_for_progress().await;
        is_finished.set(true);
    };
    tokio::join!(Box::pin(publish), Box::pin(move_and_fail_back));
    let values: Vec<String> = (0..acknowledged.get()).map(|number| number.to_string()).collect();
    let values: Vec<&str> = values.iter().map(String::as_str).collect();
    regions.assert_order(&[&values]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forced_move_rejects_readers_past_the_cut_and_appends_late_events() {
    simulate!();
    let regions = Regions::start(0).await;
    let (us, eu) = (&regions.us, &regions.eu);
    let mut eu_reader = subscribe(eu, from_earliest()).await;
    us.publish_values(STREAM, 0, &["mirrored"]).await;
    assert_eq!(read(&mut eu_reader, 1).await, [["mirrored"]]);
    pause(eu).await;
    us.publish_values(STREAM, 0, &["stranded"]).await;
    let mut us_reader = subscribe(us, from_earliest()).await;
    let (batches, cursor_past_cut) = us_reader.read_until_caught_up().await;
    assert_eq!(batches.len(), 2);

    regions.move_home("eu", true).await;
    let error = loop {
        match us_reader.next().await {
            Ok(response) => assert!(matches!(response, Response::Mark(_)), "{response:?}"),
            Err(error) => break error,
        }
    };
    let cut = suggested_cursor(&error);
    assert_eq!((cut.next(US, Partition(0)), cut.next(EU, Partition(0))), (Offset(1), Offset(0)));
    us.publish_values(STREAM, 0, &["new"]).await;
    for node in [us, eu] {
        assert_eq!(suggested_cursor(&rejection_of_cursor(node, cursor_past_cut.clone()).await), cut);
    }
    // A group member continues, with a warning.
    let (stream, from) = (Some(stream_ref(STREAM)), Some(From::Cursor(cursor_past_cut.into())));
    let start = v1::SubscribeStart { stream, from, assigned_stream_partitions: 1, ..Default::default() };
    let mut member = us.events().read(start).await.unwrap().into_inner();
    loop {
        let response = member.message().await.unwrap().unwrap().response;
        if matches!(response, Some(Response::Mark(mark)) if mark.warning.contains("from offset 1 of")) {
            break;
        }
    }
    drop(member);

    resume(eu).await;
    let mut us_reader = subscribe(us, From::Cursor(cut.to_bytes().into())).await;
    for reader in [&mut us_reader, &mut eu_reader] {
        assert_eq!(read(reader, 2).await, [["new", "stranded late from us"]]);
    }
    regions.wait_for_home("eu").await;
    eu.publish_values(STREAM, 0, &["last"]).await;
    regions.assert_order(&[&["mirrored", "new", "stranded late from us", "last"]]).await;
    assert_eq!(
        regions.segments().await,
        [("us".into(), Kind::Forced, 1), ("eu".into(), Kind::Planned, 1), ("us".into(), Kind::Late, 1)]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitions_added_between_moves_have_one_order() {
    let regions = Regions::start(0).await;
    let mut running_reader = subscribe(&regions.eu, from_earliest()).await;
    regions.us.publish_values(STREAM, 0, &["a"]).await;
    for (home, partitions, value) in [("eu", 2, "b"), ("us", 3, "c")] {
        regions.move_home(home, false).await;
        increase_partitions(&regions.us, STREAM, partitions).await;
        wait_until("eu knows the partitions", async || {
            get_stream(&regions.eu).await.unwrap().settings.unwrap().partitions == partitions
        })
        .await;
        for partition in 0..partitions {
            regions.us.publish_values(STREAM, partition, &[value]).await;
        }
    }
    let expected: &[&[&str]] = &[&["a", "b", "c"], &["b", "c"], &["c"]];
    assert_eq!(read(&mut running_reader, 6).await, expected);
    regions.assert_order(expected).await;
}

pub async fn next_group_value(member: &mut GroupConsumer) -> String {
    let event = timeout(TEST_TIMEOUT, member.next()).await.unwrap().unwrap().unwrap();
    text(event.value.as_deref())
}

/// Receives and completes `count` jobs of the queue `workers`, and returns their values.
pub async fn complete_jobs(node: &TestNode, count: usize) -> BTreeSet<String> {
    let (mut queues, mut values) = (QueueServiceClient::new(node.channel.clone()), BTreeSet::new());
    while values.len() < count {
        let (stream, group) = (Some(stream_ref(STREAM)), "workers".to_owned());
        let request = v1::ReceiveRequest {
            stream: stream.clone(),
            group: group.clone(),
            worker: "w".into(),
            max_events: 1,
            wait_ms: 20_000,
            ..Default::default()
        };
        let job = queues.receive(request).await.unwrap().into_inner().events.pop().expect("a job in time");
        assert!(values.insert(text(job.event.unwrap().value.as_deref())), "a job is delivered twice");
        let outcome = Some(v1::settlement::Outcome::Done(true));
        let settlements = vec![v1::Settlement { lease: job.lease, outcome }];
        let request = v1::SettleRequest { stream, group, settlements, ..Default::default() };
        assert_eq!(queues.settle(request).await.unwrap().into_inner().leases[0].error, None);
    }
    values
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_and_queue_continue_after_moves() {
    simulate!();
    let regions = Regions::start(0).await;
    let (us, us_client) = (&regions.us, client(&regions.us));
    let join = async || us_client.group_consumer(STREAM, "billing", GroupOptions::default()).await.unwrap();
    let mut member = join().await;
    us.publish_values(STREAM, 0, &["a"]).await;
    assert_eq!(next_group_value(&mut member).await, "a");
    assert_eq!(Vec::from_iter(complete_jobs(us, 1).await), ["a"]);

    regions.move_home("eu", false).await;
    us.publish_values(STREAM, 0, &["b"]).await;
    assert_eq!(next_group_value(&mut member).await, "b");
    member.commit().await.unwrap();
    member.close().await.unwrap();

    // The next member starts from the committed position, with a backlog in the lanes of both homes.
    us.publish_values(STREAM, 0, &["c"]).await;
    regions.move_home("us", false).await;
    us.publish_values(STREAM, 0, &["d"]).await;
    let mut member = join().await;
    for value in ["c", "d"] {
        assert_eq!(next_group_value(&mut member).await, value);
    }
    assert_eq!(Vec::from_iter(complete_jobs(us, 3).await), ["b", "c", "d"]);
}
