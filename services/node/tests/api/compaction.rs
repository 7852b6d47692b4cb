//! Tests of log compaction, as clients see it. `a1` is a value of the key `a`, `a` is its tombstone, and `3:a1` includes
//! the offset in the lane.

use std::time::{Duration, Instant};

use meridian_batch::{BatchBuilder, Codec, Event};
use meridian_sdk::{Client, ClientOptions, ConsumerOptions, GroupOptions, Item, StartFrom};
use meridian_wire::v1::home_segment::Kind;
use meridian_wire::v1::log_compaction_status::State;
use meridian_wire::v1::queue_service_client::QueueServiceClient;
use meridian_wire::v1::subscribe_response::Response;
use meridian_wire::v1::subscribe_start::From;
use meridian_wire::{Reason, v1};
use tokio::time::{sleep, timeout};

use crate::kafka_client::{KafkaClient, add_kafka_listener};
use crate::late_events::{STREAM, wait_for_segment};
use crate::link_controls::{pause, resume};
use crate::mirror_retention::enable_fast_retention;
use crate::residency::{is_on_disk, paths_under};
use crate::stream_moves::move_to_shards;
use crate::subscribe::{AMPLE_CREDIT_BYTES, SubscriptionReader, from_earliest, values_by_partition};
use crate::support::*;
use crate::survival::survive;
use crate::survival_publish::{move_home, wait_for_home};
use crate::tiering::verify_regions;

/// Long enough for a pass and a purge, if nothing prevents them.
const COMPACTION_TIME: Duration = Duration::from_secs(5);

pub fn compacted() -> v1::StreamSettings {
    v1::StreamSettings {
        partitions: 1,
        cleanup_policy: v1::CleanupPolicy::Compact.into(),
        delete_retention_ms: Some(100),
        max_compaction_lag_ms: Some(100),
        ..Default::default()
    }
}

fn not_compacted() -> v1::StreamSettings {
    v1::StreamSettings { cleanup_policy: v1::CleanupPolicy::Delete.into(), ..compacted() }
}

async fn stop(node: &mut TestNode) {
    node.request_stop();
    node.wait_stopped().await;
}

async fn wait_until_erased(node: &TestNode, value: &str) {
    wait_until("the value is erased", async || {
        // Each check reads all of the node's files.
        sleep(Duration::from_secs(1)).await;
        !is_on_disk(node, value)
    })
    .await;
}

/// One tenant's stream, through one node.
struct Table<'a> {
    node: &'a TestNode,
    tenant: &'static str,
}

fn table(node: &TestNode) -> Table<'_> {
    Table { node, tenant: "default" }
}

impl Table<'_> {
    fn client(&self) -> Client {
        let options = ClientOptions { tenant: self.tenant.parse().unwrap(), ..ClientOptions::default() };
        Client::connect(vec![format!("http://{}", self.node.config.listen.client)], options).unwrap()
    }

    async fn create(&self, settings: v1::StreamSettings) {
        Box::pin(self.client().admin().create_stream(STREAM, settings)).await.unwrap();
    }

    async fn describe(&self) -> v1::Stream {
        Box::pin(self.client().admin().get_stream(STREAM)).await.unwrap()
    }

    async fn update(&self, settings: v1::StreamSettings) {
        let version = self.describe().await.version;
        Box::pin(self.client().admin().update_stream(STREAM, settings, version)).await.unwrap();
    }

    /// Spaces separate events, and commas separate batches.
    async fn write(&self, batches: &'static str) {
        for batch in batches.split(',') {
            let mut builder = BatchBuilder::new(Codec::Lz4);
            for text in batch.split_whitespace() {
                let value = (text.len() > 1).then(|| text.into());
                builder.push(&Event { key: Some(text[..1].to_owned().into()), value, ..event("") }).unwrap();
            }
            let mut request = batch_request(STREAM, 0, builder.build().unwrap());
            request.stream = Some(v1::StreamRef { tenant: self.tenant.into(), stream: STREAM.into() });
            self.node.publish_batch(request).await.unwrap();
        }
    }

    /// Reads from the start to the region's end, and fails on a gap.
    async fn read(&self) -> String {
        let (client, mut events) = (self.client(), Vec::new());
        let end = Box::pin(client.latest(STREAM)).await.unwrap().cursor;
        let options = ConsumerOptions { from: StartFrom::Start, ..ConsumerOptions::default() };
        let mut consumer = client.consumer(STREAM, options).unwrap();
        while !consumer.cursor().is_some_and(|cursor| cursor.has_reached(&end)) {
            match timeout(TEST_TIMEOUT, Box::pin(consumer.next()))
                .await
                .expect("the reader advances")
                .unwrap()
            {
                Item::Event(event) => {
                    let text = event.value.or(event.key).unwrap();
                    events.push(format!("{}:{}", event.offset, String::from_utf8_lossy(&text)));
                }
                Item::Gap(gap) => panic!("{gap:?}"),
                Item::Mark(_) => {}
            }
        }
        events.join(" ")
    }

    async fn wait_for(&self, expected: &str) {
        let (start, node) = (Instant::now(), self.node.config.node.id);
        loop {
            let events = Box::pin(self.read()).await;
            if events == expected {
                return;
            }
            assert!(start.elapsed() < TEST_TIMEOUT, "node {node} has {events:?} instead of {expected:?}");
            sleep(Duration::from_millis(300)).await;
        }
    }

    /// Waits until two regions have an event of this region's lane.
    async fn await_durable(&self, offset: u64) -> Result<(), Reason> {
        let (stream, region) = (Some(stream_ref(STREAM)), self.node.config.node.region.to_string());
        let request = v1::ListLanesRequest { stream: stream.clone(), this_node_only: true };
        let lanes = self.node.cluster().list_lanes(request).await.unwrap().into_inner().lanes;
        let lane = lanes.into_iter().find(|ends| ends.origin_region == region).unwrap().lane;
        let position = Some(v1::Position { lane, offset, ..Default::default() });
        let request = v1::AwaitDurableRequest { stream, position, regions: 2, deadline_ms: 10_000 };
        self.node.events().await_durable(request).await.map(drop).map_err(|status| api_error(status).reason)
    }

    async fn assert_keeps(&self, expected: &str) {
        sleep(COMPACTION_TIME).await;
        assert_eq!(Box::pin(self.read()).await, expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleting_every_key_keeps_the_end_offset_and_spares_another_tenant() {
    simulate!();
    let mut node = TestNode::start_with(enable_fast_retention).await;
    table(&node).client().admin().create_tenant("other").await.unwrap();
    let (own, other) = (table(&node), Table { node: &node, tenant: "other" });
    for table in [&own, &other] {
        table.create(compacted()).await;
        table.write("a1 b1, a2").await;
    }
    own.write("a, b").await;
    own.wait_for("").await;
    other.wait_for("1:b1 2:a2").await;

    stop(&mut node).await;
    node.restart().await;
    table(&node).write("a3").await;
    assert_eq!(table(&node).read().await, "5:a3");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn policy_can_change_back_and_forth() {
    simulate!();
    let node = TestNode::start_with(enable_fast_retention).await;
    let table = table(&node);
    table.create(compacted()).await;
    table.write("a1 b1 a2").await;
    table.wait_for("1:b1 2:a2").await;
    table.update(not_compacted()).await;
    table.write("a3, b").await;
    table.assert_keeps("1:b1 2:a2 3:a3 4:b").await;
    table.update(compacted()).await;
    table.wait_for("3:a3").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_of_an_earlier_feature_level_must_opt_in() {
    simulate!();
    let node = TestNode::start_with(|config| {
        enable_fast_retention(config);
        config.raft.test_feature_level = Some(13);
    })
    .await;
    let table = table(&node);
    table.create(v1::StreamSettings { max_compaction_lag_ms: None, ..compacted() }).await;
    table.write("a1 a2").await;
    node.cluster().finalize_upgrade(v1::FinalizeUpgradeRequest::default()).await.unwrap();
    table.update(compacted()).await;
    table.assert_keeps("0:a1 1:a2").await;
    assert_eq!(table.describe().await.compaction.unwrap().state(), State::AwaitingOptIn);
    table.update(v1::StreamSettings { log_compaction: Some(true), ..compacted() }).await;
    table.wait_for("1:a2").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn converted_stream_never_delivers_a_value_after_its_successor() {
    simulate!();
    let nodes = TestNode::start_regions(&["us", "eu", "ap"], |config| {
        enable_fast_retention(config);
        add_kafka_listener(config);
    })
    .await;
    let (us, eu) = (table(&nodes[0]), table(&nodes[1]));
    us.create(v1::StreamSettings { log_compaction: Some(false), ..compacted() }).await;
    for (table, batches) in [(&us, "c1"), (&eu, "a1 c2 b1 d1, a2"), (&us, "a3, b")] {
        table.write(batches).await;
        // The next events get a later time.
        sleep(Duration::from_millis(5)).await;
    }
    for kind in [v1::StreamKind::Home, v1::StreamKind::Ordered] {
        Box::pin(us.client().admin().convert_stream(STREAM, kind, "us")).await.unwrap();
        assert_eq!(us.read().await, "0:c1 1:a3 2:b 1:c2 3:d1", "{kind:?}");
        // Offset 7 is the marker that ends a hole.
        assert_eq!(
            KafkaClient::connect(&nodes[1]).await.fetch(STREAM, 3).await,
            Ok(vec![4, 6, 7]),
            "{kind:?}"
        );
    }
    us.update(v1::StreamSettings { log_compaction: Some(true), ..compacted() }).await;
    for node in &nodes {
        table(node).wait_for("1:a3 1:c2 3:d1").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_tombstone_deletes_another_regions_value_after_a_conversion() {
    simulate!();
    let nodes = TestNode::start_regions(&["us", "eu"], enable_fast_retention).await;
    let (us, eu) = (table(&nodes[0]), table(&nodes[1]));
    us.create(compacted()).await;
    eu.write("a1 b1").await;
    us.wait_for("0:a1 1:b1").await;
    us.write("a").await;
    sleep(COMPACTION_TIME).await;
    Box::pin(us.client().admin().convert_stream(STREAM, v1::StreamKind::Home, "us")).await.unwrap();
    us.wait_for("1:b1").await;
    // Without the policy, reads hide nothing.
    us.update(not_compacted()).await;
    eu.wait_for("1:b1").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn region_that_is_away_pauses_compaction() {
    simulate!();
    let mut nodes = TestNode::start_regions(&["us", "eu", "ap"], enable_fast_retention).await;
    table(&nodes[0]).create(compacted()).await;
    table(&nodes[0]).write("a1 b1").await;
    table(&nodes[2]).wait_for("0:a1 1:b1").await;
    stop(&mut nodes[2]).await;
    table(&nodes[0]).write("a").await;
    table(&nodes[0]).assert_keeps("0:a1 1:b1 2:a").await;
    nodes[2].restart().await;
    for node in &nodes {
        table(node).wait_for("1:b1").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_replicas_get_the_survivors_and_a_tombstone_waits_for_one_that_is_away() {
    simulate!();
    let first = TestNode::start_with(enable_fast_retention).await;
    table(&first).create(compacted()).await;
    table(&first).write("a1, a2 c1 b1, c2, c").await;
    table(&first).wait_for("1:a2 3:b1").await;
    let mut added = [first.format_node_in("us"), first.format_node_in("us")];
    for node in &mut added {
        first.admit(node).await;
        node.restart().await;
        wait_until("the new node stores the lane", async || {
            let request = v1::ListLanesRequest { stream: Some(stream_ref(STREAM)), this_node_only: true };
            let response = node.cluster().list_lanes(request).await;
            response.is_ok_and(|response| response.into_inner().lanes.iter().any(|lane| lane.end == 6))
        })
        .await;
        table(node).assert_keeps("1:a2 3:b1").await;
    }

    stop(&mut added[1]).await;
    table(&first).write("a").await;
    table(&first).wait_for("3:b1 6:a").await;
    table(&first).assert_keeps("3:b1 6:a").await;
    added[1].restart().await;
    for node in added.iter().chain([&first]) {
        table(node).wait_for("3:b1").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tombstone_erases_a_value_from_a_former_replica() {
    simulate!();
    let former = TestNode::start_with(enable_fast_retention).await;
    former.cluster().set_replication(v1::SetReplicationRequest { replicas: 1 }).await.unwrap();
    table(&former).create(compacted()).await;
    table(&former).write("a-deleted-value b1").await;
    let mut current = former.format_node_in("us");
    former.admit(&current).await;
    current.restart().await;
    let node = former.config.node.id.0;
    wait_until("the new node can take the replicas", async || {
        former.cluster().drain_node(v1::DrainNodeRequest { node, undo: false }).await.is_ok()
    })
    .await;
    wait_until("the replicas have moved", async || {
        let response = former.cluster().list_shards(v1::ListShardsRequest::default()).await.unwrap();
        let shards = response.into_inner().shards;
        shards.iter().all(|shard| shard.members == [current.config.node.id.0] && !shard.changing)
    })
    .await;
    table(&current).assert_keeps("0:a-deleted-value 1:b1").await;
    assert!(is_on_disk(&former, "deleted-value"));

    table(&current).write("a").await;
    table(&current).wait_for("1:b1").await;
    wait_until_erased(&former, "deleted-value").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_events_neither_revive_nor_replace_a_key_of_the_new_home() {
    simulate!();
    let mut nodes = TestNode::start_regions(&["us", "eu"], enable_fast_retention).await;
    let (us, eu) = (table(&nodes[0]), table(&nodes[1]));
    let home = Some(v1::HomeSettings { region: "us".into(), ..Default::default() });
    us.create(v1::StreamSettings { home, ..compacted() }).await;
    us.write("a0 a1 b1 c1").await;
    eu.wait_for("1:a1 2:b1 3:c1").await;
    pause(eu.node).await;
    us.write("a2 b2 c2").await;
    let stream = Some(stream_ref(STREAM));
    let request = v1::MoveHomeRequest { stream, region: "eu".into(), force: true, ..Default::default() };
    eu.node.topology().move_home(request).await.unwrap();
    eu.write("a b3").await;
    eu.assert_keeps("1:a1 2:b1 3:c1 0:a 1:b3").await;
    resume(eu.node).await;
    wait_for_segment(&nodes, Some(Kind::Late)).await;
    for node in &nodes {
        table(node).wait_for("1:b3 6:c2").await;
    }
    // A restarted node decides again which late events to hide, now without the tombstone.
    stop(&mut nodes[1]).await;
    nodes[1].restart().await;
    assert_eq!(table(&nodes[1]).read().await, "1:b3 6:c2");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_and_queue_finish_after_their_pending_events_are_compacted() {
    simulate!();
    let node = TestNode::start_with(enable_fast_retention).await;
    let (table, queues) = (table(&node), || QueueServiceClient::new(node.channel.clone()));
    let (client, stream) = (table.client(), || Some(stream_ref(STREAM)));
    let admin = client.admin();
    table.create(not_compacted()).await;
    table.write("a1 b1 a2, b2 c1 d1, d").await;
    Box::pin(admin.put_queue(STREAM, "queue", Default::default(), StartFrom::Start)).await.unwrap();
    let receive = async || {
        let (group, worker, max_events, wait_ms) = ("queue".to_owned(), "w".to_owned(), 1, 3000);
        let request =
            v1::ReceiveRequest { stream: stream(), group, worker, max_events, wait_ms, ..Default::default() };
        queues().receive(request).await.unwrap().into_inner().events.pop()
    };
    let settle = async |lease, outcome| {
        let settlements = vec![v1::Settlement { lease, outcome: Some(outcome) }];
        let request =
            v1::SettleRequest { stream: stream(), group: "queue".into(), settlements, ..Default::default() };
        queues().settle(request).await.unwrap();
    };
    let join =
        async || Box::pin(client.group_consumer(STREAM, "group", GroupOptions::default())).await.unwrap();
    let (leased, mut member) = (receive().await.unwrap(), join().await);
    member.next().await.unwrap();
    member.commit().await.unwrap();
    member.close().await.unwrap();

    table.update(compacted()).await;
    table.wait_for("2:a2 3:b2 4:c1").await;
    let retry = v1::GiveBack { delay_ms: Some(0), ..Default::default() };
    settle(leased.lease, v1::settlement::Outcome::GiveBack(retry)).await;
    // A queue may still deliver the events that it had read before the pass.
    let mut jobs = Vec::new();
    while let Some(job) = receive().await {
        jobs.push(job.event.unwrap().offset);
        settle(job.lease, v1::settlement::Outcome::Done(true)).await;
    }
    assert!((2..5).all(|offset| jobs.contains(&offset)), "{jobs:?}");
    let counts = Box::pin(admin.get_group(STREAM, "queue")).await.unwrap().queue_counts.unwrap();
    assert_eq!(counts.dropped + jobs.len() as u64, 7, "every event is finished or lost: {jobs:?}");
    let (mut member, mut offsets) = (join().await, Vec::new());
    while let Ok(event) = timeout(COMPACTION_TIME, Box::pin(member.next())).await {
        offsets.push(event.unwrap().unwrap().offset.0);
    }
    assert_eq!(offsets, [2, 3, 4]);
    member.close().await.unwrap();
    for name in ["group", "queue"] {
        wait_until(&format!("the {name} has no lag"), async || {
            Box::pin(admin.get_group(STREAM, name)).await.unwrap().lag.is_some_and(|lag| lag.events == 0)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_that_a_failover_hides_is_erased_before_the_home_returns() {
    simulate!();
    let nodes = Box::pin(TestNode::start_regions(&["us", "eu", "ap"], |config| {
        enable_fast_retention(config);
        add_kafka_listener(config);
    }))
    .await;
    let (us, eu) = (table(&nodes[0]), table(&nodes[1]));
    survive(&us.node.config.listen.client.to_string(), "us").await;
    us.node.create_stream("orders", 1).await;
    us.create(compacted()).await;
    wait_for_home(&nodes, "us").await;
    us.write("a1 b1").await;
    for node in nodes[1..].iter().rev() {
        table(node).wait_for("0:a1 1:b1").await;
        pause(node).await;
    }
    for end in [3, 4] {
        let (mut kafka, mut batch) = (KafkaClient::connect(us.node).await, BatchBuilder::new(Codec::None));
        batch.push(&Event { key: Some("a".into()), ..event("hidden-value") }).unwrap();
        kafka.send_produce(STREAM, batch.build().unwrap(), -1, 30_000).await;
        wait_until("us stores the event", async || us.node.end_offset(STREAM, 0).await == end).await;
    }
    move_home(&nodes, "eu", true).await;
    assert!(is_on_disk(us.node, "hidden-value"));
    eu.write("a").await;
    resume(&nodes[1]).await;
    resume(&nodes[2]).await;
    for node in &nodes {
        table(node).wait_for("1:b1").await;
        wait_until_erased(node, "hidden-value").await;
    }
    wait_until("the regions agree", async || verify_regions(&nodes, STREAM).await.agree).await;

    // Offsets 0 to 3 end up compacted, but only the first two were ever confirmed.
    let assert_hidden_writes_are_unconfirmed = async || {
        for offset in 0..4 {
            let expected = if offset < 2 { Ok(()) } else { Err(Reason::NotLeader) };
            assert_eq!(Box::pin(us.await_durable(offset)).await, expected, "offset {offset}");
        }
    };
    assert_hidden_writes_are_unconfirmed().await;
    move_home(&nodes, "us", false).await;
    us.write("b2").await;
    eu.wait_for("4:b2").await;
    us.wait_for("4:b2").await;
    assert_hidden_writes_are_unconfirmed().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_catalog_majority_only_a_rolled_back_node_refuses_reads() {
    simulate!();
    let mut nodes = TestNode::start_regions(&["us", "eu", "ap", "sa"], enable_fast_retention).await;
    table(&nodes[0]).create(compacted()).await;
    table(&nodes[0]).write("a1 b1").await;
    table(&nodes[3]).wait_for("0:a1 1:b1").await;
    stop(&mut nodes[3]).await;
    let data_dir = nodes[3].config.data_dir().canonicalize().unwrap();
    let snapshot = data_dir.with_extension("snapshot");
    std::fs::create_dir(&snapshot).unwrap();
    for path in paths_under(&data_dir) {
        let copy = snapshot.join(path.strip_prefix(&data_dir).unwrap());
        match path.is_dir() {
            true => std::fs::create_dir(copy).unwrap(),
            false => std::fs::write(copy, std::fs::read(path).unwrap()).unwrap(),
        }
    }
    nodes[3].restart().await;
    table(&nodes[0]).write("a").await;
    table(&nodes[2]).wait_for("1:b1").await;
    for node in &mut nodes {
        stop(node).await;
    }
    std::fs::remove_dir_all(&data_dir).unwrap();
    std::fs::rename(snapshot, data_dir).unwrap();

    let mut results = Vec::new();
    for node in &mut nodes[2..] {
        node.restart().await;
        let mut reader = SubscriptionReader::open(node, STREAM, from_earliest(), AMPLE_CREDIT_BYTES).await;
        results.push(loop {
            match reader.next().await {
                Ok(Response::Batch(batch)) => break Ok(values_by_partition(&[batch])[&0].concat()),
                Ok(_) => {}
                Err(error) => break Err(error.message.contains("last log compaction")),
            }
        });
    }
    assert_eq!(results, [Ok("b1".to_owned()), Err(true)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reconnecting_latest_by_key_reader_gets_a_gap_only_for_a_later_purge() {
    simulate!();
    let node = TestNode::start_with(enable_fast_retention).await;
    let table = table(&node);
    table.create(compacted()).await;
    table.write("a1 b1 b c1").await;
    table.wait_for("0:a1 3:c1").await;
    let mut start = v1::SubscribeStart {
        stream: Some(stream_ref(STREAM)),
        credit_bytes: AMPLE_CREDIT_BYTES,
        latest_by_key: true,
        ..Default::default()
    };
    let started = SubscriptionReader::start(&node, start.clone()).await.started_response;
    let mut cursor = Box::pin(table.client().latest(STREAM)).await.unwrap().cursor;
    let (lane, _) = cursor.lanes().next().unwrap();
    cursor.set(lane.origin, lane.partition, meridian_types::Offset(1));
    start.from = Some(From::Cursor(cursor.to_bytes().into()));
    start.initial_purge_generation = started.initial_purge_generation;
    let resumes_with_gap = async || {
        let mut reader = SubscriptionReader::start(&node, start.clone()).await;
        loop {
            match reader.next().await.unwrap() {
                Response::Gap(_) => return true,
                Response::Mark(mark) if mark.caught_up => return false,
                _ => {}
            }
        }
    };
    assert!(!resumes_with_gap().await);
    table.write("a").await;
    table.wait_for("3:c1").await;
    assert!(resumes_with_gap().await);
}

/// Subscribes like the backup command of releases 0.2.0 and 0.3.0. Returns the values and gaps, and the final cursor.
async fn read_as_earlier_backup(node: &TestNode, from: From) -> (String, From) {
    let start = v1::SubscribeStart {
        stream: Some(stream_ref(STREAM)),
        from: Some(from),
        credit_bytes: 8 << 20,
        max_message_bytes: 9 << 20,
        ..Default::default()
    };
    let (mut reader, mut items) = (SubscriptionReader::start(node, start).await, Vec::new());
    loop {
        match reader.next().await.unwrap() {
            Response::Batch(batch) => items.push(values_by_partition(&[batch])[&0].concat()),
            Response::Gap(gap) => {
                // `backup verify` recognises this text.
                assert!(gap.reason.starts_with("log compaction may have purged unread tombstones,"));
                items.push(format!("gap:{}", gap.first));
            }
            Response::Mark(mark) if mark.caught_up => return (items.join(" "), From::Cursor(mark.cursor)),
            _ => {}
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn earlier_backup_command_gets_a_gap_only_if_it_resumes_before_a_purge() {
    simulate!();
    let node = TestNode::start_with(enable_fast_retention).await;
    let table = table(&node);
    table.create(compacted()).await;
    table.write("a1 b1").await;
    table.wait_for("0:a1 1:b1").await;
    let (_, first_end) = read_as_earlier_backup(&node, from_earliest()).await;
    table.write("a c1 b").await;
    table.wait_for("3:c1").await;
    table.update(not_compacted()).await;

    assert_eq!(read_as_earlier_backup(&node, first_end).await.0, "gap:2 c1");
    let (full, full_end) = read_as_earlier_backup(&node, from_earliest()).await;
    assert_eq!(full, "c1");
    table.write("d1").await;
    table.wait_for("3:c1 5:d1").await;
    assert_eq!(read_as_earlier_backup(&node, full_end).await.0, "d1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_rust_client_gets_a_batch_or_a_gap_for_every_offset() {
    simulate!();
    let node = TestNode::start_with(enable_fast_retention).await;
    let table = table(&node);
    table.create(compacted()).await;
    table.write("a1, b1 a2 c1 a").await;
    table.wait_for("1:b1 3:c1").await;
    let mut reader = SubscriptionReader::open(&node, STREAM, from_earliest(), AMPLE_CREDIT_BYTES).await;
    let mut offsets = Vec::new();
    while offsets.len() < 5 {
        match reader.next().await.unwrap() {
            Response::Batch(batch) => offsets.push(Ok(batch.base_offset)),
            Response::Gap(gap) => offsets.extend((gap.first..gap.next).map(Err)),
            Response::Mark(_) => {}
            other => panic!("release 0.1.0 ignores {other:?}"),
        }
    }
    assert_eq!(offsets, [Err(0), Ok(1), Err(2), Ok(3), Err(4)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_move_keeps_the_holes_and_compaction_continues() {
    simulate!();
    let node = TestNode::start_with(enable_fast_retention).await;
    let table = table(&node);
    table.create(compacted()).await;
    table.write("a0, a1 b1, c1, a2, c").await;
    table.wait_for("2:b1 4:a2").await;
    move_to_shards(&node, STREAM, 2).await;
    assert_eq!(table.read().await, "2:b1 4:a2");
    table.write("b2").await;
    table.wait_for("4:a2 6:b2").await;
}
