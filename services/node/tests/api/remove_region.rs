//! Tests of removing a region from a running cluster.

use std::collections::BTreeSet;
use std::time::Duration;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use kafka_protocol::messages::{
    AddPartitionsToTxnRequest, EndTxnRequest, InitProducerIdRequest, TransactionalId,
};
use kafka_protocol::protocol::StrBytes;
use meridian_batch::set_transactional_flag;
use meridian_node::config::ByteSize;
use meridian_sdk::residency::active_regions;
use meridian_sdk::{Client, ClientOptions, Event, Failover, PublisherOptions};
use meridian_types::{Cursor, Offset, Origin, Partition, RegionId, StreamId, TenantName};
use meridian_wire::v1::group_service_client::GroupServiceClient;
use meridian_wire::v1::link_service_client::LinkServiceClient;
use meridian_wire::v1::queue_service_client::QueueServiceClient;
use meridian_wire::{ApiError, Reason, v1};

use crate::kafka_client::{KafkaClient, add_kafka_listener, to_topic_name};
use crate::link_controls::{pause, resume};
use crate::mirror_retention::{enable_fast_retention, wait_for_offset_range};
use crate::support::*;

fn removal(name: &str) -> v1::RemoveRegionRequest {
    v1::RemoveRegionRequest { name: name.into(), ..Default::default() }
}

async fn remove(node: &TestNode, request: v1::RemoveRegionRequest) -> Result<v1::RegionRemoval, ApiError> {
    node.topology().remove_region(request).await.map(|response| response.into_inner()).map_err(api_error)
}

/// Repeats the request while the catalog's votes or its leader are moving.
async fn remove_when_ready(node: &TestNode, request: v1::RemoveRegionRequest) -> v1::RegionRemoval {
    let mut result = None;
    wait_until("the catalog accepts the request", async || {
        result = remove(node, request.clone()).await.ok();
        result.is_some()
    })
    .await;
    result.unwrap()
}

async fn status(node: &TestNode, name: &str, preview_force: bool) -> v1::RegionRemoval {
    let request = v1::GetRegionRemovalRequest { name: name.into(), preview_force };
    node.topology()
        .get_region_removal(request)
        .await
        .map(|response| response.into_inner())
        .unwrap_or_default()
}

/// Pauses or resumes the link from eu to us. The call goes to us, which then obeys it.
async fn set_paused(us: &TestNode, paused: bool) {
    let update = Some(v1::LinkUpdate { paused: Some(paused), ..Default::default() });
    let request = v1::UpdateLinkRequest { origin: "eu".into(), region: "us".into(), update };
    let control = if paused { v1::link::Control::Paused } else { v1::link::Control::Unspecified };
    wait_until("the link's state has changed", async || {
        let _ = LinkServiceClient::new(us.channel.clone()).update_link(request.clone()).await;
        let lag = us.cluster().get_lag(v1::GetLagRequest::default()).await.unwrap().into_inner();
        lag.inbound.iter().any(|link| link.origin == "eu" && link.control() == control)
    })
    .await;
}

/// Returns the number of events of stream `a` from `origin` that the node stores.
async fn events_from(node: &TestNode, origin: &str) -> u64 {
    let request = v1::ListLanesRequest { stream: Some(stream_ref("a")), this_node_only: false };
    let lanes = node
        .cluster()
        .list_lanes(request)
        .await
        .map(|response| response.into_inner().lanes)
        .unwrap_or_default();
    lanes.iter().filter(|lane| lane.origin_region == origin).map(|lane| lane.end).sum()
}

fn client(node: &TestNode) -> Client {
    Client::connect(vec![format!("http://{}", node.config.listen.client)], ClientOptions::default()).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn planned_removal_waits_for_the_mirror_and_moves_publishers_and_groups() {
    simulate!();
    let nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    let (us, eu) = (&nodes[0], &nodes[1]);
    let stream = eu.create_stream("a", 1).await.id;
    set_paused(us, true).await;
    let failover = Failover::to([client(us)]).after(Duration::from_secs(3600));
    let publisher = client(eu).failover_publisher("a", PublisherOptions::default(), failover).await.unwrap();
    let publish = async || publisher.send(Event::new("x")).await.unwrap().await.unwrap();
    publish().await;
    let create = v1::CreateGroupRequest {
        stream: Some(stream_ref("a")),
        group: "mails".into(),

        scope: v1::GroupScope::Global.into(),
        ..Default::default()
    };
    GroupServiceClient::new(eu.channel.clone()).create_group(create).await.unwrap();

    // A cancelled removal leaves the region as it was.
    remove_when_ready(eu, removal("eu")).await;
    let batch = batch_request("a", 0, batch_of(&["x"], None));
    assert_reason(eu.publish_batch(batch).await, Reason::NotReady, "eu is draining");
    assert_reason(remove(eu, removal("us")).await, Reason::CatalogRefused, "us is the last active region");
    remove_when_ready(eu, v1::RemoveRegionRequest { cancel: true, ..removal("eu") }).await;
    publish().await;

    remove_when_ready(eu, removal("eu")).await;
    publish().await;
    assert_eq!((events_from(eu, "eu").await, events_from(us, "us").await), (2, 1));
    let mut position = Cursor::start(StreamId(stream));
    position.set(Origin::first(RegionId(2)), Partition(0), Offset(1));
    let reset = v1::ResetGroupRequest {
        stream: Some(stream_ref("a")),
        group: "mails".into(),
        to: Some(v1::GroupStart { from: Some(v1::group_start::From::Cursor(position.to_bytes().into())) }),
        dry_run: false,
    };
    GroupServiceClient::new(eu.channel.clone()).reset_group(reset.clone()).await.unwrap();
    wait_until("the removal waits for the link", async || {
        let waiting_for = status(us, "eu", false).await.waiting_for;
        waiting_for.contains("region us to mirror") && waiting_for.contains("the link may be paused")
    })
    .await;
    let removal = status(us, "eu", false).await;
    assert!(
        !removal.closed && !removal.removed && events_from(us, "eu").await < 2,
        "a drain obeys the pause"
    );
    set_paused(us, false).await;
    us.wait_for_region_state("eu", v1::RegionState::Removed).await;

    assert_eq!(events_from(us, "eu").await, 2);
    let preview = v1::ResetGroupRequest { dry_run: true, ..reset };
    let response =
        GroupServiceClient::new(us.channel.clone()).reset_group(preview).await.unwrap().into_inner();
    let committed = Cursor::from_bytes(&response.before).unwrap();
    assert_eq!(committed.next(Origin::first(RegionId(2)), Partition(0)), Offset(1));
    let topology = client(us).admin().topology().await.unwrap();
    assert_eq!((topology.regions.len(), topology.removed_regions.len(), topology.nodes.len()), (1, 1, 1));
    us.create_stream("b", 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forced_removal_reports_the_events_that_only_the_region_has() {
    let nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    let (us, eu) = (&nodes[0], &nodes[1]);
    eu.create_stream("a", 1).await;
    // Both settings rule out a planned removal.
    let home = Some(v1::HomeSettings { region: "eu".into(), ..Default::default() });
    let settings = v1::StreamSettings { partitions: 1, min_regions: 2, home, ..Default::default() };
    client(eu).admin().create_stream("ledger", settings).await.unwrap();
    assert_reason(remove(us, removal("mars")).await, Reason::CatalogRefused, "no such region");
    eu.publish_values("a", 0, &["1"]).await;
    wait_until("us has the first event", async || events_from(us, "eu").await == 1).await;
    set_paused(us, true).await;
    eu.publish_values("a", 0, &["2", "3"]).await;

    wait_until("both regions respond to the preview", async || {
        let losses = status(us, "eu", true).await.losses.unwrap_or_default();
        let lanes = losses.lanes.iter().map(|lane| (lane.stream.as_str(), lane.first_offset, lane.events));
        losses.events == 2 && lanes.eq([("a", 1, 2)])
    })
    .await;
    let result = remove_when_ready(us, v1::RemoveRegionRequest { force: true, ..removal("eu") }).await;
    assert!(result.removed && result.forced);
    assert_eq!(client(us).admin().get_stream("ledger").await.unwrap().settings.unwrap().min_regions, 1);
    assert_eq!(events_from(us, "eu").await, 1);
    wait_until("the catalog works without eu", async || {
        let overview = client(us).admin().world(Duration::ZERO).await.unwrap();
        overview.catalog_voters == [1] && overview.regions.len() == 1 && overview.links.is_empty()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn remaining_regions_share_the_longest_copy_of_a_lost_region() {
    let mut nodes = TestNode::start_regions(&["us", "ap", "eu"], |_| {}).await;
    let (mut eu, us, ap) = (nodes.pop().unwrap(), &nodes[0], &nodes[1]);
    eu.create_stream("a", 1).await;
    set_paused(us, true).await;
    eu.publish_values("a", 0, &["1", "2"]).await;
    wait_until("ap has the events", async || events_from(ap, "eu").await == 2).await;
    eu.request_stop();
    eu.wait_stopped().await;

    wait_until("the preview lists where the lane ends", async || {
        let losses = status(us, "eu", true).await.losses.unwrap_or_default();
        losses.unreachable_nodes == [3] && losses.lanes.iter().map(|lane| lane.first_offset).eq([2])
    })
    .await;
    remove_when_ready(us, v1::RemoveRegionRequest { force: true, ..removal("eu") }).await;
    wait_until("us has copied the events from ap", async || events_from(us, "eu").await == 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn planned_removal_lets_an_open_transaction_commit() {
    simulate!();
    let nodes = TestNode::start_regions(&["us", "eu"], |config| {
        if config.node.region.as_str() == "eu" {
            add_kafka_listener(config);
        }
    })
    .await;
    let (us, eu) = (&nodes[0], &nodes[1]);
    eu.create_stream("a", 1).await;
    eu.publish_values("a", 0, &["plain"]).await;
    let mut kafka = KafkaClient::connect(eu).await;
    let id = TransactionalId(StrBytes::from_static_str("sink"));
    let init = InitProducerIdRequest::default()
        .with_transactional_id(Some(id.clone()))
        .with_transaction_timeout_ms(600_000);
    let mut session = None;
    wait_until("the producer is initialised", async || {
        session = Some(kafka.call(4, init.clone()).await).filter(|response| response.error_code == 0);
        session.is_some()
    })
    .await;
    let (producer, epoch) = session.map(|response| (response.producer_id, response.producer_epoch)).unwrap();
    let topic = AddPartitionsToTxnTopic::default().with_name(to_topic_name("a")).with_partitions(vec![0]);
    let add_partitions = AddPartitionsToTxnRequest::default()
        .with_v3_and_below_transactional_id(id.clone())
        .with_v3_and_below_producer_id(producer)
        .with_v3_and_below_producer_epoch(epoch)
        .with_v3_and_below_topics(vec![topic]);
    kafka.call(3, add_partitions).await;
    let batch = |sequence| set_transactional_flag(batch_of(&["x"], Some((producer.0, epoch, sequence))));
    assert_eq!(kafka.produce("a", batch(0), 60_000).await, Ok(1));

    remove_when_ready(eu, removal("eu")).await;
    assert_eq!(kafka.produce("a", batch(0), 60_000).await, Ok(1), "a retry is acknowledged");
    assert_eq!(kafka.produce("a", batch(1), 60_000).await, Err(ResponseError::NotLeaderOrFollower));
    wait_until("the removal waits for the transaction", async || {
        status(us, "eu", false).await.waiting_for.contains("open transactions")
    })
    .await;
    let commit = EndTxnRequest::default()
        .with_transactional_id(id)
        .with_producer_id(producer)
        .with_producer_epoch(epoch)
        .with_committed(true);
    assert_eq!(kafka.call(3, commit).await.error_code, 0);
    us.wait_for_region_state("eu", v1::RegionState::Removed).await;
    assert_eq!(events_from(us, "eu").await, 3, "two events and the commit marker");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forced_removal_reports_restricted_streams_and_keeps_their_restriction() {
    let mut nodes = TestNode::start_regions(&["us", "ap", "eu"], |_| {}).await;
    let (mut eu, us) = (nodes.pop().unwrap(), &nodes[0]);
    let regions = Some(v1::StreamRegions { names: vec!["eu".into(), "ap".into()] });
    let settings = v1::StreamSettings { partitions: 1, regions, ..Default::default() };
    client(us).admin().create_stream("solo", settings).await.unwrap();
    client(us).admin().create_restricted_tenant("clinic", &["eu".to_owned()]).await.unwrap();
    let options = ClientOptions { tenant: TenantName::new("clinic").unwrap(), ..ClientOptions::default() };
    let clinic = client(us).with_options(options).unwrap().admin();
    clinic
        .create_stream("patients", v1::StreamSettings { partitions: 1, ..Default::default() })
        .await
        .unwrap();
    eu.request_stop();
    eu.wait_stopped().await;

    wait_until("the preview lists the stream from its first offset", async || {
        let losses = status(us, "eu", true).await.losses.unwrap_or_default();
        losses.lanes.iter().any(|lane| lane.stream == "solo" && lane.origin == "eu" && lane.first_offset == 0)
            && losses.consequences.iter().any(|row| {
                row.kind() == v1::consequence::Kind::DataErased && row.object == "stream clinic/patients"
            })
    })
    .await;

    remove_when_ready(us, v1::RemoveRegionRequest { force: true, ..removal("eu") }).await;
    assert_eq!(active_regions(&clinic.tenant_regions("clinic").await.unwrap()), ["eu"]);
    assert_eq!(active_regions(&clinic.get_stream("patients").await.unwrap().regions), ["eu"]);
    clinic.delete_stream("patients").await.unwrap();
    wait_until("the tenant is deleted", async || clinic.delete_tenant("clinic").await.is_ok()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forced_removal_reports_the_events_that_only_an_archive_retains() {
    simulate!();
    let mut nodes = TestNode::start_regions(&["us", "eu", "ap"], enable_fast_retention).await;
    let [us, eu, ap] = &mut nodes[..] else { unreachable!() };
    let one_byte = v1::RegionRetention { retention_ms: None, retention_bytes: Some(1) };
    let region_retention = ["us", "eu"].map(|name| (name.to_owned(), one_byte)).into();
    let settings = Some(v1::StreamSettings { partitions: 1, region_retention, ..Default::default() });
    let request = v1::CreateStreamRequest { stream: Some(stream_ref("a")), settings, timeout_ms: 0 };
    us.streams().create_stream(request).await.unwrap();
    for _ in 0..10 {
        us.publish_values("a", 0, &["x"]).await;
    }
    wait_for_offset_range(ap, "a", 0, 10).await;
    for node in [&*us, &*eu] {
        wait_for_offset_range(node, "a", 9, 10).await;
    }
    let lost = async |name| {
        let lanes = status(us, name, true).await.losses.unwrap().lanes.into_iter();
        let lanes = lanes.filter(|lane| lane.stream == "a");
        Vec::from_iter(lanes.map(|lane| (lane.origin, lane.first_offset, lane.end_offset, lane.events)))
    };
    assert_eq!(lost("eu").await, []);
    assert_eq!(lost("ap").await, [("us".to_owned(), 0, Some(9), 9)]);
    ap.request_stop();
    ap.wait_stopped().await;
    assert_eq!(lost("ap").await, [("us".to_owned(), 0, Some(9), 0)], "the number is unknown");
}

/// Receives from the queue `jobs` of stream `a`, without acknowledging, until it has delivered `count` different events.
async fn receive_jobs(node: &TestNode, count: usize) {
    let mut offsets = BTreeSet::new();
    wait_until("the queue delivers every job", async || {
        let request = v1::ReceiveRequest {
            stream: Some(stream_ref("a")),
            group: "jobs".into(),
            max_events: 100,
            lease_ms: 5000,
            ..Default::default()
        };
        let response = QueueServiceClient::new(node.channel.clone()).receive(request).await;
        let jobs = response.into_iter().flat_map(|response| response.into_inner().events);
        offsets.extend(jobs.map(|job| job.event.unwrap().offset));
        offsets.len() == count
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn region_with_the_only_copy_of_missed_events_serves_them_and_cannot_leave() {
    simulate!();
    let mut nodes = TestNode::start_regions(&["us", "eu", "ap", "sa"], |config| {
        enable_fast_retention(config);
        config.storage.held_for_regions = ByteSize(0);
    })
    .await;
    let mut sa = nodes.pop().unwrap();
    let [us, eu_node, ap] = &mut nodes[..] else { unreachable!() };
    let (eu, ap) = (&*eu_node, &*ap);
    let one_byte = v1::RegionRetention { retention_ms: None, retention_bytes: Some(1) };
    let region_retention = [("us".to_owned(), one_byte)].into();
    let base = v1::StreamSettings { partitions: 1, region_retention, ..Default::default() };
    let stored_in = |names: &[&str]| {
        let regions = Some(v1::StreamRegions { names: names.iter().map(ToString::to_string).collect() });
        Some(v1::StreamSettings { regions, ..base.clone() })
    };
    let (stream, settings) = (Some(stream_ref("a")), stored_in(&["us", "eu", "ap", "sa"]));
    let request = v1::CreateStreamRequest { stream: stream.clone(), settings, timeout_ms: 0 };
    us.streams().create_stream(request).await.unwrap();
    us.publish_values("a", 0, &["x"]).await;
    for node in [eu, ap] {
        wait_for_offset_range(node, "a", 0, 1).await;
        pause(node).await;
    }
    for _ in 0..10 {
        us.publish_values("a", 0, &["y"]).await;
    }
    wait_for_offset_range(&sa, "a", 0, 11).await;
    sa.request_stop();
    sa.wait_stopped().await;
    wait_for_offset_range(us, "a", 10, 11).await;
    // Mirrors can read an expired event until it has left the volume's files and the node's memory.
    tokio::time::sleep(Duration::from_secs(15)).await;
    us.request_stop();
    us.wait_stopped().await;
    us.restart().await;
    for node in [eu, ap] {
        resume(node).await;
    }
    tokio::time::sleep(Duration::from_secs(30)).await;

    // Both regions have the same gap inside their lane, so neither holds the other's events.
    let holders = async || {
        let gaps = eu.cluster().list_gaps(v1::ListGapsRequest::default()).await.unwrap().into_inner().gaps;
        Vec::from_iter(gaps.into_iter().map(|gap| (gap.first, gap.next, gap.held_by.join(","))))
    };
    assert_eq!(holders().await, [(1, 10, String::new())]);
    assert_eq!(eu.read_metric("meridian_gap_events{region=\"eu\"}").await, 9);
    assert_reason(remove(eu, removal("sa")).await, Reason::CatalogRefused, "sa has not answered");

    sa.restart().await;
    wait_until("eu finds its events", async || holders().await == [(1, 10, "sa".to_owned())]).await;
    assert_reason(remove(eu, removal("sa")).await, Reason::CatalogRefused, "sa has the only copy");
    tokio::time::sleep(Duration::from_secs(11)).await;
    assert_eq!(status(eu, "sa", true).await.losses.unwrap().events, 9, "ap's gap has the same events");

    // After a restart, a queue fetches its leased jobs again. It asks ap first.
    let settings = Some(v1::QueueSettings::default());
    let request =
        v1::PutQueueRequest { stream: stream.clone(), group: "jobs".into(), settings, ..Default::default() };
    QueueServiceClient::new(eu.channel.clone()).put_queue(request).await.unwrap();
    receive_jobs(eu, 11).await;
    eu_node.request_stop();
    eu_node.wait_stopped().await;
    eu_node.restart().await;
    let eu = &*eu_node;
    receive_jobs(eu, 11).await;

    let request =
        v1::UpdateStreamRequest { stream, settings: stored_in(&["us", "eu", "ap"]), ..Default::default() };
    Box::pin(us.streams().update_stream(request)).await.unwrap();
    tokio::time::sleep(Duration::from_secs(15)).await;
    let regions = client(eu).admin().get_stream("a").await.unwrap().regions;
    assert!(
        regions.iter().any(|row| row.name == "sa" && row.state() == v1::stream_region::State::Draining),
        "{regions:?}"
    );

    remove_when_ready(eu, v1::RemoveRegionRequest { discard_history: true, ..removal("sa") }).await;
    eu.wait_for_region_state("sa", v1::RegionState::Removed).await;
}
