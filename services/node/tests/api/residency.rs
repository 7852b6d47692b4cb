//! Tests of data residency: errors in excluded regions, checks at the source, dead letters, tenants and Kafka topics.

mod tenant_moves;

use std::io::BufRead as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{MetadataRequest, ProduceRequest};
use meridian_sdk::{
    Admin, Client, ClientOptions, ConsumerOptions, Event, Failover, GroupScope, Item, PublisherOptions,
    SdkError, StartFrom,
};
use meridian_types::{
    Cursor, Lane, Offset, Origin, Partition, RegionId, ShardId, ShardNo, StreamId, TenantName,
};
use meridian_wire::v1::queue_service_client::QueueServiceClient;
use meridian_wire::v1::stream_region::State;
use meridian_wire::{Reason, v1};

use crate::access::{client_with_key, create_service_account, read_owner_key};
use crate::kafka_client::{KafkaClient, add_kafka_listener, to_topic_name};
use crate::kafka_groups::connect;
use crate::peer_reads::{read_client, valid_read_call};
use crate::stream_moves::{move_to_shards, set_regions, wait_until_moved};
use crate::support::*;
use crate::survival_transactions::Producer;

fn names(regions: &[&str]) -> Vec<String> {
    regions.iter().map(ToString::to_string).collect()
}

fn stored_in(regions: &[&str]) -> v1::StreamSettings {
    let regions = Some(v1::StreamRegions { names: names(regions) });
    v1::StreamSettings { partitions: 1, regions, ..v1::StreamSettings::default() }
}

fn client(node: &TestNode) -> Client {
    Client::connect(vec![format!("http://{}", node.config.listen.client)], ClientOptions::default()).unwrap()
}

pub fn in_shop(client: &Client) -> Client {
    let tenant = TenantName::new("shop").unwrap();
    client.with_options(ClientOptions { tenant, ..ClientOptions::default() }).unwrap()
}

/// Creates the stream `orders`, and waits until the nodes of all clients know it.
async fn create_orders(clients: &[Client], settings: v1::StreamSettings) -> v1::Stream {
    let (stream, _) = clients[0].admin().create_stream("orders", settings).await.unwrap();
    for client in clients {
        wait_until("the stream is known", async || client.admin().get_stream("orders").await.is_ok()).await;
    }
    stream
}

/// Publishes to `orders`, with one batch per event.
async fn publish(client: &Client, count: usize) {
    let publisher = client.publisher("orders", PublisherOptions::default()).await.unwrap();
    for _ in 0..count {
        publisher.send(Event::new("secret")).await.unwrap().await.unwrap();
    }
}

async fn wait_for_event(client: &Client, stream: &str) {
    let mut consumer = client.consumer(stream, ConsumerOptions::default()).unwrap();
    while !matches!(consumer.next().await.unwrap(), Item::Event(_)) {}
}

async fn wait_until_left(admin: &Admin, region: &str) {
    wait_until("the region has left the stream", async || {
        let regions = admin.get_stream("orders").await.unwrap().regions;
        regions.iter().any(|row| row.name == region && matches!(row.state(), State::Erasing | State::Erased))
    })
    .await;
}

#[track_caller]
fn assert_restricted_to<T>(result: Result<T, SdkError>, regions: &[&str]) {
    let error = result.err().expect("the request is rejected");
    assert_eq!(error.allowed_regions().as_deref(), Some(regions), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn excluded_region_names_the_allowed_regions() {
    let nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    let (us, eu) = (&nodes[0], &nodes[1]);
    create_orders(&[client(us), client(eu)], stored_in(&["eu"])).await;
    publish(&client(eu), 1).await;

    let request = publish_request("orders", vec![event_with_value("x")]);
    let error = assert_reason(us.publish(request.clone()).await, Reason::PlacementRefused, "Publish");
    assert!(error.message.contains("restricted to eu"), "{error}");
    let batch = batch_request("orders", 0, batch_of(&["x"], None));
    assert_restricted_to(us.publish_batch(batch).await.map_err(SdkError::from), &["eu"]);
    let start = v1::SubscribeStart { stream: Some(stream_ref("orders")), ..Default::default() };
    assert_restricted_to(us.events().read(start).await.map_err(|status| api_error(status).into()), &["eu"]);
    let admin = client(us).admin();
    assert_restricted_to(client(us).latest("orders").await, &["eu"]);
    assert_restricted_to(admin.list_lanes("orders").await, &["eu"]);
    assert_restricted_to(admin.retention("orders", None).await, &["eu"]);
    assert_restricted_to(admin.create_group("orders", "mails", StartFrom::Start, None).await, &["eu"]);
    assert_eq!(admin.list_node_lanes("orders").await.unwrap(), []);
    assert_eq!(client(eu).admin().list_node_lanes("orders").await.unwrap().len(), 1);

    let durability = Some(v1::Durability { level: v1::durability::Level::Regions.into(), regions: 2 });
    let result = eu.publish(v1::PublishRequest { durability, ..request }).await;
    assert_reason(result, Reason::DurabilityUnavailable, "the stream has one region");
    // The region that lacks the stream is not behind, and can delete the stream.
    let lag = eu.cluster().get_lag(v1::GetLagRequest::default()).await.unwrap().into_inner();
    assert_eq!((lag.at_risk.unwrap().events, lag.outbound[0].backlog.unwrap().events), (0, 0));
    admin.delete_stream("orders").await.unwrap();
}

/// An unmodified node never makes these calls, so the test makes them for the node of `us`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn source_sends_nothing_to_a_node_of_an_excluded_region() {
    let nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    let (us, eu) = (&nodes[0], &nodes[1]);
    let stream = create_orders(&[client(eu)], stored_in(&["eu"])).await;
    publish(&client(eu), 1).await;
    let call = Some(v1::ReadCall { to_node: 2, ..valid_read_call(us).await });
    let (origin, stream_id) = (Origin::first(RegionId(2)), stream.id);
    let lane = Some(Lane { stream: StreamId(stream_id), partition: Partition(0), origin }.into());
    let shard = ShardId { origin, no: ShardNo(stream.shards.unwrap().first.try_into().unwrap()) };
    let served_calls = async || {
        let (mut peer, call) = (read_client(eu), || call.clone());
        let events = peer
            .read_lane(v1::ReadLaneRequest {
                call: call(),
                lane,
                from: 0,
                max_bytes: 1024,
                ..Default::default()
            })
            .await;
        let shards = vec![shard.into()];
        let extents = peer
            .read_extents(v1::ReadExtentsRequest { call: call(), stream_id, shards, time_ms: None })
            .await;
        let origin = Some(origin.into());
        let ends = v1::ReadOriginEndsRequest { call: call(), stream_id, origin, ..Default::default() };
        let ends = peer.read_origin_ends(ends).await;
        let stored_ends = v1::ReadStoredEndsRequest {
            call: call(),
            stream_ids: vec![stream_id],
            shards: vec![shard.into()],
        };
        let index = v1::ReadLaneIndexRequest { call: call(), lane, ..Default::default() };
        let rows =
            v1::ReadKeptRequest { call: call(), shards: vec![shard.into()], limit: 1, ..Default::default() };
        let has_stored_ends = peer.read_stored_ends(stored_ends).await.is_ok();
        let has_index = peer.read_lane_index(index).await.is_ok();
        let has_rows = peer.read_kept(rows).await.is_ok();
        [
            events.is_ok(),
            !extents.unwrap().into_inner().lanes.is_empty(),
            ends.is_ok(),
            has_stored_ends,
            has_index,
            has_rows,
        ]
    };
    assert_eq!(served_calls().await, [false; 6]);
    client(eu).admin().update_stream("orders", stored_in(&["us", "eu"]), 0).await.unwrap();
    wait_until("the same calls are served", async || served_calls().await == [true; 6]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_letters_stay_in_the_regions_of_their_stream() {
    simulate!();
    let nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    let (us, eu) = (client(&nodes[0]), client(&nodes[1]));
    nodes[1].create_stream("everywhere", 1).await;
    create_orders(&[eu.clone(), us.clone()], stored_in(&["eu"])).await;
    publish(&eu, 1).await;
    let settings = v1::QueueSettings { dead_letters: "everywhere".into(), ..Default::default() };
    let error = eu.admin().put_queue("orders", "jobs", settings, StartFrom::Start).await.unwrap_err();
    assert!(error.to_string().contains("cannot use everywhere as the dead-letter stream"), "{error}");

    let mut queues = QueueServiceClient::new(nodes[1].channel.clone());
    let (stream, group) = (Some(stream_ref("orders")), "jobs".to_owned());
    let receive = v1::ReceiveRequest {
        stream: stream.clone(),
        group: group.clone(),
        worker: "a".into(),
        max_events: 1,
        wait_ms: 20_000,
        ..Default::default()
    };
    let lease = queues.receive(receive).await.unwrap().into_inner().events.remove(0).lease;
    let outcome = Some(v1::settlement::Outcome::Reject("no".into()));
    let settlements = vec![v1::Settlement { lease, outcome }];
    queues.settle(v1::SettleRequest { stream, group, settlements, ..Default::default() }).await.unwrap();
    for client in [&eu, &us] {
        wait_until("the dead-letter stream exists", async || {
            client.admin().get_stream("orders.jobs.dead").await.is_ok()
        })
        .await;
    }
    wait_for_event(&eu, "orders.jobs.dead").await;
    assert_restricted_to(us.latest("orders.jobs.dead").await, &["eu"]);

    // The settings of a dead-letter stream create another one that follows the same stream.
    let dead_letters = eu.admin().get_stream("orders.jobs.dead").await.unwrap();
    let settings = dead_letters.settings.unwrap();
    assert_eq!(settings.dead_letters_of, "orders");
    let elsewhere = v1::StreamSettings { regions: stored_in(&["us"]).regions, ..settings.clone() };
    let error = eu.admin().create_stream("copy", elsewhere).await.unwrap_err();
    assert!(error.to_string().contains("must have the regions of stream orders"), "{error}");
    assert_eq!(eu.admin().create_stream("copy", settings).await.unwrap().0.shards, dead_letters.shards);
}

async fn publish_with_key(node: &TestNode, stream: &str, key: &'static str) {
    let event = v1::Event { key: Some(key.into()), ..event_with_value("x") };
    let results = node.publish(publish_request(stream, vec![event])).await.unwrap();
    assert!(published_position(&results[0]).is_some(), "{results:?}");
}

/// Polls the queue `jobs` until it leases an event.
async fn receive_job(node: &TestNode, stream: &str) -> v1::LeasedEvent {
    let request = v1::ReceiveRequest {
        stream: Some(stream_ref(stream)),
        group: "jobs".into(),
        worker: "a".into(),
        max_events: 1,
        wait_ms: 1_000,
        ..Default::default()
    };
    let (mut queues, mut job) = (QueueServiceClient::new(node.channel.clone()), None);
    wait_until("the queue leases an event", async || {
        job = queues
            .receive(request.clone())
            .await
            .ok()
            .and_then(|response| response.into_inner().events.pop());
        job.is_some()
    })
    .await;
    job.unwrap()
}

/// Stores the error text `STREAM-error` in the queue `jobs`, and the metadata `STREAM-note` in the group `mails`.
async fn fail_first_job_and_commit(node: &TestNode, stream: &str) -> Lane {
    let admin = client(node).admin();
    publish_with_key(node, stream, "failing").await;
    let settings = v1::QueueSettings { ordered_by_key: true, ..Default::default() };
    admin.put_queue(stream, "jobs", settings, StartFrom::Start).await.unwrap();
    admin.set_group_scope(stream, "jobs", GroupScope::Global).await.unwrap();
    let job = receive_job(node, stream).await;
    let lane = Lane::try_from(&job.lane.unwrap()).unwrap();
    let retry = v1::GiveBack { delay_ms: Some(600_000), reason: format!("{stream}-error"), untried: false };
    let settlement =
        v1::Settlement { lease: job.lease, outcome: Some(v1::settlement::Outcome::GiveBack(retry)) };
    let request = v1::SettleRequest {
        stream: Some(stream_ref(stream)),
        group: "jobs".into(),
        settlements: vec![settlement],
        ..Default::default()
    };
    QueueServiceClient::new(node.channel.clone()).settle(request).await.unwrap();

    admin.create_group(stream, "mails", StartFrom::Start, Some(GroupScope::Global)).await.unwrap();
    let mut cursor = Cursor::start(lane.stream);
    cursor.set(lane.origin, lane.partition, Offset(1));
    let note = v1::LaneNote { lane: Some(lane.into()), note: format!("{stream}-note") };
    assert!(admin.set_positions(stream, "mails", &cursor, vec![note]).await.unwrap());
    lane
}

/// Lists a directory recursively, each directory before its contents.
pub fn paths_under(directory: &Path) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(directory).into_iter().flatten().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| [vec![path.clone()], paths_under(&path)].concat()).collect()
}

pub fn is_on_disk(node: &TestNode, text: &str) -> bool {
    let paths = paths_under(node.config.file.parent().unwrap());
    let mut contents = paths.iter().filter_map(|path| std::fs::read(path).ok());
    let (first, others) = text.as_bytes().split_first().unwrap();
    contents.any(|bytes| {
        // Unlike a search over windows, `skip_until` is fast in an unoptimised build.
        let mut rest = bytes.as_slice();
        while rest.skip_until(*first).unwrap() > 0 {
            if rest.starts_with(others) {
                return true;
            }
        }
        false
    })
}

async fn check_transactional_metadata(node: &TestNode) {
    let (admin, metadata) = (client(node).admin(), "orders-transactional-note");
    admin.create_group("orders", "processor", StartFrom::Start, None).await.unwrap();
    let producer = Producer::init(node, "writer").await;
    producer.add_offsets().await;
    producer.send_offset_with_metadata("orders", 1, metadata).await;
    producer.end(true).await.unwrap();
    wait_until("the transaction's metadata is committed", async || {
        let group = admin.get_group("orders", "processor").await;
        group.is_ok_and(|group| group.committed.iter().any(|position| position.note == metadata))
    })
    .await;
    assert!(!is_on_disk(node, metadata), "the logs that other regions mirror have only ciphertext");
}

/// Waits until the node shows the texts that `fail_first_job_and_commit` stored for `orders`, also to a backup.
async fn wait_for_texts(node: &TestNode, lane: Lane) {
    let admin = client(node).admin();
    wait_until("the texts are readable", async || {
        let Ok(event) = admin.queued_event("orders", "jobs", lane, Offset(0)).await else { return false };
        let Ok(group) = admin.get_group("orders", "mails").await else { return false };
        let Ok(jobs) = admin.group_state("orders", "jobs", "eu").await else { return false };
        let Ok(mails) = admin.group_state("orders", "mails", "eu").await else { return false };
        event.reason == "orders-error"
            && group.committed.iter().any(|position| position.note == "orders-note")
            && jobs.jobs.iter().any(|job| job.reason == "orders-error" && job.key.is_some())
            && mails.notes.iter().any(|entry| entry.note == "orders-note")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn error_texts_and_commit_metadata_are_readable_only_in_the_regions_of_their_stream() {
    let mut nodes = TestNode::start_regions(&["us", "eu", "uk"], add_kafka_listener).await;
    let clients: Vec<Client> = nodes.iter().map(client).collect();
    let (us, uk) = (clients[0].admin(), clients[2].admin());
    let priority = v1::StreamPriority::High.into();
    let restricted = v1::StreamSettings { priority, ..stored_in(&["eu", "uk"]) };
    us.create_stream("public", v1::StreamSettings { regions: None, ..restricted.clone() }).await.unwrap();
    create_orders(&clients, restricted).await;
    let lane = Box::pin(fail_first_job_and_commit(&nodes[1], "orders")).await;
    Box::pin(check_transactional_metadata(&nodes[1])).await;

    // Groups of the same name share a log, so these texts arrive after those of `orders`.
    Box::pin(fail_first_job_and_commit(&nodes[1], "public")).await;
    assert_eq!(us.stream_data_on_node("orders").await.unwrap().unencrypted_state_rows, Some(0));
    for kind in ["error", "note"] {
        let (public, secret) = (format!("public-{kind}"), format!("orders-{kind}"));
        wait_until("the public text is mirrored", async || {
            is_on_disk(&nodes[0], &public) && is_on_disk(&nodes[2], &public)
        })
        .await;
        assert!(!is_on_disk(&nodes[0], &secret), "{secret}");
    }

    // These events follow the content key in the stream's log.
    publish_with_key(&nodes[1], "orders", "failing").await;
    publish_with_key(&nodes[1], "orders", "other").await;
    wait_until("uk has the events", async || {
        uk.list_lanes("orders").await.is_ok_and(|lanes| lanes.iter().any(|lane| lane.end == Offset(3)))
    })
    .await;
    nodes[1].request_stop();
    nodes[1].wait_stopped().await;
    nodes[1].restart().await;
    Box::pin(wait_for_texts(&nodes[1], lane)).await;

    nodes[1].request_stop();
    nodes[1].wait_stopped().await;
    let job = receive_job(&nodes[2], "orders").await;
    assert_eq!(job.event.unwrap().offset, 2, "the failed job still blocks its key");
    Box::pin(wait_for_texts(&nodes[2], lane)).await;
}

#[track_caller]
fn assert_texts_erased(node: &TestNode) {
    for text in ["orders-note", "orders-error"] {
        assert!(!is_on_disk(node, text), "{text}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restriction_encrypts_the_state_of_groups_and_open_transactions() {
    simulate!();
    let nodes = Box::pin(TestNode::start_regions(&["us", "eu"], add_kafka_listener)).await;
    let (us, eu) = (&nodes[0], &nodes[1]);
    create_orders(&[client(us), client(eu)], stored_in(&[])).await;
    let lane = Box::pin(fail_first_job_and_commit(eu, "orders")).await;
    client(eu).admin().create_group("orders", "processor", StartFrom::Start, None).await.unwrap();
    let producer = Producer::init(eu, "writer").await;
    producer.add_offsets().await;
    producer.send_offset_with_metadata("orders", 1, "orders-note-2").await;
    wait_until("the text is mirrored", async || is_on_disk(us, "orders-note-2")).await;

    set_regions(eu, "orders", &["eu"]).await;
    wait_until_moved(eu, "orders").await;
    assert_texts_erased(us);
    producer.end(true).await.unwrap();
    wait_until("the transaction's metadata is committed", async || {
        let group = client(eu).admin().get_group("orders", "processor").await;
        group.is_ok_and(|group| group.committed.iter().any(|position| position.note == "orders-note-2"))
    })
    .await;
    Box::pin(wait_for_texts(eu, lane)).await;
    assert_texts_erased(eu);
}

/// Counts the content keys that a node has in the first shards of a set, for both regions.
async fn count_keys(node: &TestNode, shards: v1::ShardRange) -> usize {
    let no = ShardNo(shards.first.try_into().unwrap());
    let shards =
        [1, 2].map(|id| v1::ShardRef::from(ShardId { origin: Origin::first(RegionId(id)), no })).to_vec();
    let call = Some(valid_read_call(node).await);
    let request =
        v1::ReadKeptRequest { call, shards, prefix: vec![8_u8].into(), limit: 9, ..Default::default() };
    let shards = read_client(node).read_kept(request).await.unwrap().into_inner().shards;
    assert_eq!(shards.len(), 2);
    shards.iter().map(|shard| shard.rows.len()).sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn excluded_region_hands_over_its_groups_and_keeps_neither_texts_nor_keys() {
    simulate!();
    for is_pooled in [false, true] {
        let nodes = Box::pin(TestNode::start_regions(&["us", "eu"], |_| {})).await;
        let (us, eu, admin) = (&nodes[0], &nodes[1], client(&nodes[0]).admin());
        let settings = stored_in(if is_pooled { &["us", "eu"][..] } else { &[] });
        create_orders(&[client(us), client(eu)], settings.clone()).await;
        if is_pooled {
            admin.create_stream("neighbour", settings).await.unwrap();
            for stream in ["neighbour", "orders"] {
                move_to_shards(us, stream, 2).await;
            }
        }
        let pool = admin.get_stream("orders").await.unwrap().shards;
        let lane = Box::pin(fail_first_job_and_commit(us, "orders")).await;
        let mut keys_before = 0;
        if let Some(pool) = pool {
            keys_before = count_keys(us, pool).await;
        }
        set_regions(us, "orders", &["eu"]).await;
        wait_until_moved(us, "orders").await;
        assert_texts_erased(us);
        if let Some(pool) = pool {
            assert!(count_keys(us, pool).await == 0 && keys_before > 0);
        }
        publish_with_key(eu, "orders", "failing").await;
        publish_with_key(eu, "orders", "other").await;
        assert_eq!(
            receive_job(eu, "orders").await.event.unwrap().offset,
            1,
            "the failed job still blocks its key"
        );
        let event = client(eu).admin().queued_event("orders", "jobs", lane, Offset(0)).await.unwrap();
        let group = client(eu).admin().get_group("orders", "mails").await.unwrap();
        assert_eq!(
            (event.reason.as_str(), group.committed[0].note.as_str()),
            ("orders-error", "orders-note")
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn excluded_region_reports_readable_state_until_it_has_mirrored_the_rewrite() {
    simulate!();
    let nodes = Box::pin(TestNode::start_regions(&["us", "eu"], |_| {})).await;
    let (us, eu, priority) = (&nodes[0], &nodes[1], v1::StreamPriority::High.into());
    // A stream with a priority has its own shards, so it is restricted without a move.
    create_orders(&[client(us), client(eu)], v1::StreamSettings { priority, ..stored_in(&[]) }).await;
    Box::pin(fail_first_job_and_commit(us, "orders")).await;
    wait_until("the texts are mirrored", async || {
        is_on_disk(eu, "orders-error") && is_on_disk(eu, "orders-note")
    })
    .await;
    crate::link_controls::pause(eu).await;
    let admin = client(eu).admin();
    admin.update_stream("orders", v1::StreamSettings { priority, ..stored_in(&["us"]) }, 0).await.unwrap();
    let readable_rows = async || admin.stream_data_on_node("orders").await.ok()?.unencrypted_state_rows;
    wait_until("eu reports the job and the position", async || readable_rows().await == Some(2)).await;

    crate::link_controls::resume(eu).await;
    wait_until("eu has erased the stream", async || {
        admin.get_stream("orders").await.unwrap().regions.iter().any(|row| row.state() == State::Erased)
    })
    .await;
    assert_eq!(readable_rows().await, Some(0));
    assert_texts_erased(eu);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restricted_tenant_keeps_its_streams_and_groups() {
    simulate!();
    let nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    let admin = client(&nodes[0]).admin();
    assert!(admin.create_restricted_tenant("shop", &names(&["mars"])).await.is_err());
    assert!(admin.list_tenants().await.unwrap().iter().all(|tenant| tenant.name != "shop"));
    assert_eq!(admin.create_restricted_tenant("shop", &names(&["eu"])).await, Ok(true));
    assert_eq!(admin.create_restricted_tenant("shop", &names(&["eu"])).await, Ok(false));
    assert!(admin.create_restricted_tenant("shop", &names(&["us"])).await.is_err());

    let (us, eu) = (in_shop(&client(&nodes[0])), in_shop(&client(&nodes[1])));
    assert!(us.admin().create_stream("orders", stored_in(&["us"])).await.is_err());
    create_orders(&[us.clone(), eu.clone()], stored_in(&[])).await;
    publish(&eu, 1).await;
    eu.admin().create_group("orders", "mails", StartFrom::Start, Some(GroupScope::Global)).await.unwrap();
    assert_restricted_to(us.latest("orders").await, &["eu"]);
    assert_restricted_to(us.admin().list_groups(None).await, &["eu"]);
    assert_restricted_to(us.admin().delete_stream("orders").await, &["eu"]);
    let shards = admin.list_shards().await.unwrap().shards;
    assert!(shards.iter().all(|shard| shard.number < 1024), "{shards:?}");

    admin.set_tenant_regions_lock("shop", true).await.unwrap();
    let tenants = admin.list_tenants().await.unwrap();
    assert!(tenants.iter().all(|tenant| tenant.regions_locked == (tenant.name == "shop")), "{tenants:?}");
    let error = admin.set_tenant_regions("shop", &[]).await.unwrap_err();
    assert!(error.to_string().contains("its regions are locked"), "{error}");
    admin.set_tenant_regions_lock("shop", false).await.unwrap();

    admin.set_tenant_regions("shop", &names(&["us", "eu"])).await.unwrap();
    wait_for_event(&us, "orders").await;
    wait_until("the group is mirrored", async || {
        us.admin().list_groups(None).await.is_ok_and(|rows| rows.len() == 1)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_publisher_uses_only_the_regions_of_the_stream() {
    let nodes = TestNode::start_regions(&["us", "eu", "uk"], |_| {}).await;
    let clients: Vec<Client> = nodes.iter().map(client).collect();
    create_orders(&clients, stored_in(&["eu", "uk"])).await;
    let failover = Failover::to(clients[1..].iter().cloned()).after(Duration::from_secs(3600));
    let publisher =
        clients[0].failover_publisher("orders", PublisherOptions::default(), failover).await.unwrap();
    let publish = async || publisher.send(Event::new("x")).await.unwrap().await.unwrap().lane.origin.region;
    assert_eq!(publish().await, RegionId(2));
    // The publisher is idle while its region leaves.
    clients[0].admin().update_stream("orders", stored_in(&["uk"]), 0).await.unwrap();
    wait_until_left(&clients[1].admin(), "eu").await;
    assert_eq!(publish().await, RegionId(3));
}

/// Returns the sorted names of the topics that the node lists, without Kafka's internal ones.
async fn listed_topics(kafka: &mut KafkaClient) -> Vec<String> {
    let topics = kafka.call(12, MetadataRequest::default().with_topics(None)).await.topics;
    topics
        .into_iter()
        .filter(|topic| !topic.is_internal)
        .map(|topic| topic.name.unwrap().to_string())
        .collect()
}

async fn wait_for_batches(kafka: &mut KafkaClient, topic: &'static str, count: usize) {
    let description = format!("{topic} has {count} batches");
    wait_until(&description, async || {
        kafka.fetch(topic, 0).await.is_ok_and(|batches| batches.len() == count)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kafka_topics_follow_the_restrictions_of_two_tenants() {
    let nodes = TestNode::start_regions(&["us", "eu", "uk"], |config| {
        config.auth.required = true;
        add_kafka_listener(config);
    })
    .await;
    let owner_key = read_owner_key(&nodes[0]);
    let owners: Vec<Client> = nodes.iter().map(|node| client_with_key(node, &owner_key)).collect();
    owners[0].admin().create_restricted_tenant("shop", &names(&["us", "eu"])).await.unwrap();
    let shop_key = create_service_account(&owners[0].admin(), "shop", &[("developer", "shop/*")]).await;
    let shops: Vec<Client> = nodes.iter().map(|node| in_shop(&client_with_key(node, &shop_key))).collect();
    create_orders(&shops, stored_in(&[])).await;
    create_orders(&owners, stored_in(&["eu", "uk"])).await;
    // The number of batches identifies a lane.
    for (client, count) in [(&owners[1], 1), (&owners[2], 2), (&shops[0], 3), (&shops[1], 4)] {
        publish(client, count).await;
    }
    for (key, regions, topics, absent_topic) in [
        (&owner_key, [1, 2], [("eu.orders", 1), ("uk.orders", 2), ("eu-v1.orders", 1)], "us.orders"),
        (&shop_key, [0, 1], [("us.orders", 3), ("eu.orders", 4), ("eu-v1.orders", 4)], "uk.orders"),
    ] {
        for region in regions {
            let mut kafka = connect(&nodes[region], key).await;
            for (topic, count) in topics {
                wait_for_batches(&mut kafka, topic, count).await;
            }
            assert_eq!(kafka.fetch(absent_topic, 0).await, Err(ResponseError::UnknownTopicOrPartition));
        }
    }
    assert_eq!(listed_topics(&mut connect(&nodes[1], &owner_key).await).await, ["orders", "uk.orders"]);
    assert_eq!(listed_topics(&mut connect(&nodes[1], &shop_key).await).await, ["orders", "us.orders"]);

    for (node, key, allowed) in [(&nodes[0], &owner_key, "eu, uk"), (&nodes[2], &shop_key, "us, eu")] {
        let mut kafka = connect(node, key).await;
        assert_eq!(listed_topics(&mut kafka).await, [""; 0]);
        for topic in ["orders", "eu.orders", "eu-v1.orders"] {
            assert_eq!(kafka.fetch(topic, 0).await, Err(ResponseError::TopicAuthorizationFailed), "{topic}");
        }
        let partition = PartitionProduceData::default().with_records(Some(batch_of(&["x"], None)));
        let topic = TopicProduceData::default()
            .with_name(to_topic_name("orders"))
            .with_partition_data(vec![partition]);
        let response =
            kafka.call(9, ProduceRequest::default().with_acks(-1).with_topic_data(vec![topic])).await;
        let partition = &response.responses[0].partition_responses[0];
        assert_eq!(partition.error_code, ResponseError::PolicyViolation.code());
        assert!(partition.error_message.as_ref().unwrap().contains(allowed), "{partition:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kafka_topics_outlive_regions_that_leave_the_stream_or_the_cluster() {
    let nodes = TestNode::start_regions(&["us", "eu", "uk"], add_kafka_listener).await;
    let clients: Vec<Client> = nodes.iter().map(client).collect();
    create_orders(&clients, stored_in(&["eu", "uk"])).await;
    publish(&clients[1], 1).await;
    publish(&clients[2], 2).await;
    let admin = clients[0].admin();
    admin.update_stream("orders", stored_in(&["us", "uk"]), 0).await.unwrap();
    wait_until_left(&clients[1].admin(), "eu").await;
    let removal = v1::RemoveRegionRequest { name: "uk".into(), ..Default::default() };
    wait_until("the removal starts", async || {
        nodes[0].topology().remove_region(removal.clone()).await.is_ok()
    })
    .await;
    nodes[0].wait_for_region_state("uk", v1::RegionState::Removed).await;

    let mut kafka = KafkaClient::connect(&nodes[0]).await;
    for (topic, count) in [("eu.orders", 1), ("eu-v1.orders", 1), ("uk.orders", 2), ("uk-v1.orders", 2)] {
        wait_for_batches(&mut kafka, topic, count).await;
    }
    assert_eq!(listed_topics(&mut kafka).await, ["eu.orders", "orders", "uk.orders"]);
    let mut kafka = KafkaClient::connect(&nodes[1]).await;
    assert_eq!(kafka.fetch("eu.orders", 0).await, Err(ResponseError::TopicAuthorizationFailed));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_content_key_reaches_the_other_regions_without_mirroring() {
    let nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    let clients: Vec<Client> = nodes.iter().map(client).collect();
    let stream = create_orders(&clients, stored_in(&["us", "eu"])).await;
    publish(&clients[1], 1).await;
    crate::link_controls::pause(&nodes[1]).await;
    publish(&clients[0], 1).await;
    receive_job(&nodes[0], "orders").await;

    let no = ShardNo(stream.shards.unwrap().first.try_into().unwrap());
    let request = v1::ReadKeptRequest {
        call: Some(v1::ReadCall { to_node: 2, ..valid_read_call(&nodes[0]).await }),
        shards: vec![ShardId { origin: Origin::first(RegionId(2)), no }.into()],
        // The row kind of content keys.
        prefix: vec![8_u8].into(),
        limit: 1,
        ..Default::default()
    };
    wait_until("eu has the key in its own log", async || {
        let response = read_client(&nodes[1]).read_kept(request.clone()).await;
        response.is_ok_and(|response| response.get_ref().shards.iter().any(|shard| !shard.rows.is_empty()))
    })
    .await;
}
