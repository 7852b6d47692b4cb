//! Tests of metering with one-second windows: which usage is counted, and that it survives a restart.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_ledger::{Ledger, LedgerArchive, SnapshotError};
use meridian_node::config::ConfigDuration;
use meridian_sdk::{Admin, Client, ClientOptions, SdkError};
use meridian_types::{Clock as _, Cursor, Offset, Origin, RegionId};
use meridian_wire::v1::subscribe_response::Response;
use meridian_wire::v1::usage_frame::Frame;
use meridian_wire::{Message as _, Reason, v1};

use crate::access::{
    self, create_service_account, owner_admin, read_owner_key, stream_settings, with_api_key,
};
use crate::homes::{client, complete_jobs};
use crate::http_publish::post;
use crate::messaging_combinations::{create_queue, matching_offsets};
use crate::subscribe::{AMPLE_CREDIT_BYTES, SubscriptionReader, from_earliest};
use crate::support::*;

const METERING_WINDOW: Duration = Duration::from_secs(1);

/// An admin client for a node without authentication.
fn admin_client(node: &TestNode) -> Admin {
    let endpoints = vec![format!("http://{}", node.config.listen.client)];
    Client::connect(endpoints, ClientOptions::default()).unwrap().admin()
}

/// Starts metering and waits until every shard's usage has been measured.
async fn start_metering(admin: &Admin) {
    wait_until("metering begins", async || admin.start_metering(METERING_WINDOW).await.is_ok()).await;
    wait_until_sealed(admin).await;
}

/// Waits until the current and next metering windows are sealed in all regions, so that all usage so far has been
/// reported.
async fn wait_until_sealed(admin: &Admin) {
    let seal_target_ms = MidMonthClock.now().0 + 1000;
    wait_until("the windows are sealed", async || {
        let regions = admin.metering().await.unwrap().regions;
        !regions.is_empty() && regions.iter().all(|region| region.through_ms > seal_target_ms)
    })
    .await;
}

/// A stream's usage of `meter`, grouped by the dimension `by`.
async fn usage_by_dimension(admin: &Admin, stream: &str, meter: &str, by: &str) -> BTreeMap<String, u64> {
    let (tenant, stream, by) = ("default".to_owned(), stream.to_owned(), vec![by.to_owned()]);
    let rows =
        admin.usage(v1::GetUsageRequest { tenant, stream, by, ..Default::default() }).await.unwrap().rows;
    let parse_row = |row: v1::UsageRow| Some((row.keys[0].clone(), row.counted.get(meter)?.parse().unwrap()));
    rows.into_iter().filter_map(parse_row).collect()
}

async fn total_usage(admin: &Admin, stream: &str, meter: &str) -> u64 {
    usage_by_dimension(admin, stream, meter, "region").await.values().sum()
}

/// Total size of a stream's lanes.
async fn stored_bytes(admin: &Admin, stream: &str) -> u64 {
    admin.list_lanes(stream).await.unwrap().iter().map(|lane| lane.bytes).sum()
}

/// Reads a stream from the start and returns the number of bytes received.
async fn read_stream_bytes(node: &TestNode, stream: &str) -> u64 {
    let (batches, _) = SubscriptionReader::open(node, stream, from_earliest(), AMPLE_CREDIT_BYTES)
        .await
        .read_until_caught_up()
        .await;
    batches.iter().map(|batch| batch.batch.len() as u64).sum()
}

async fn assert_no_alarm(admin: &Admin) {
    let reconciliation = admin.reconciliation("").await.unwrap();
    assert!(
        !reconciliation.sums.is_empty()
            && reconciliation.differences.iter().all(|difference| !difference.alarm),
        "{reconciliation:#?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ingress_excludes_old_events_and_retries() {
    simulate!();
    let node = TestNode::start_mid_month(|_| {}).await;
    let admin = admin_client(&node);
    node.create_stream("old", 2).await;
    node.publish_values("old", 0, &["before", "metering"]).await;
    let bytes_before_metering = stored_bytes(&admin, "old").await;
    let not_metered_error = admin.usage(Default::default()).await.unwrap_err();
    assert!(
        matches!(&not_metered_error, SdkError::Refused(error) if error.reason == Reason::NotMetered),
        "{not_metered_error}"
    );
    start_metering(&admin).await;
    assert_eq!(total_usage(&admin, "old", "ingress").await, 0);

    for partition in 0..2 {
        node.publish_values("old", partition, &["after"]).await;
    }
    node.create_stream("new", 1).await;
    let batch = batch_of(&["one", "two"], Some((node.init_producer().await, 0, 0)));
    for is_retry in [false, true, true] {
        assert_eq!(
            node.publish_batch(batch_request("new", 0, batch.clone())).await.unwrap().duplicate,
            is_retry
        );
    }
    wait_until_sealed(&admin).await;
    assert_eq!(
        total_usage(&admin, "old", "ingress").await,
        stored_bytes(&admin, "old").await - bytes_before_metering
    );
    assert_eq!(total_usage(&admin, "new", "ingress").await, batch.len() as u64);
    assert_eq!(total_usage(&admin, "new", "transfer").await, 0);
    // Events from before metering started still count as storage.
    assert!(total_usage(&admin, "old", "storage").await >= bytes_before_metering);
    assert!(total_usage(&admin, "old", "streams").await > 0);
    assert_no_alarm(&admin).await;
    assert_eq!(node.read_metric("meridian_usage_reports_waiting").await, 0);
    assert!(node.read_metric("meridian_usage_unsealed_seconds").await < TEST_TIMEOUT.as_secs());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn usage_excludes_filtered_out_events_and_repeated_idempotency_keys() {
    const FILTER: &str = "value > 0";
    let node = TestNode::start_mid_month(|_| {}).await;
    let admin = admin_client(&node);
    start_metering(&admin).await;
    node.create_stream("orders", 1).await;
    let large_zero = format!("0.{}", "0".repeat(10_000));
    node.publish_batch(batch_request("orders", 0, batch_of(&[&large_zero, "1"], None))).await.unwrap();
    for _ in 0..2 {
        assert_eq!(post(&node, "", r#"{"idempotency_key":"a","value":2}"#).await.status, 200);
    }
    create_queue(&admin, FILTER, false).await;
    assert_eq!(Vec::from_iter(complete_jobs(&node, 2).await), ["1", "2"]);
    assert_eq!(matching_offsets(&client(&node), FILTER, 2).await, [1, 2]);
    wait_until_sealed(&admin).await;
    assert_eq!(total_usage(&admin, "orders", "ingress").await, stored_bytes(&admin, "orders").await);
    // The consumer's share of the first batch, the whole second batch, and the two jobs' values.
    assert_eq!(total_usage(&admin, "orders", "egress").await, 9 + 69 + 2);
    assert_no_alarm(&admin).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn attributes_traffic_to_principals() {
    simulate!();
    let node = TestNode::start_mid_month(|config| config.auth.required = true).await;
    let owner_client = owner_admin(&node);
    start_metering(&owner_client).await;
    owner_client.create_stream("orders", stream_settings(1)).await.unwrap();
    let publisher_key =
        create_service_account(&owner_client, "shop", &[("publisher", "default/orders")]).await;
    let consumer_key =
        create_service_account(&owner_client, "depot", &[("consumer", "default/orders")]).await;
    let mut readers = Vec::new();
    for key in [&consumer_key, &consumer_key, &read_owner_key(&node)] {
        readers.push(access::subscribe(&node.channel, "orders", Some(key)).await);
    }
    let request = with_api_key(publish_request("orders", vec![event_with_value("a parcel")]), &publisher_key);
    node.events().publish(request).await.unwrap();
    for (_, responses) in &mut readers {
        while !matches!(responses.message().await.unwrap().unwrap().response, Some(Response::Batch(_))) {}
    }
    wait_until_sealed(&owner_client).await;

    let orders_stored_bytes = stored_bytes(&owner_client, "orders").await;
    let usage_by_principal =
        async |meter| usage_by_dimension(&owner_client, "orders", meter, "principal").await;
    assert_eq!(
        usage_by_principal("ingress").await,
        [("service:shop".to_owned(), orders_stored_bytes)].into()
    );
    let expected_egress = [
        ("service:depot".to_owned(), 2 * orders_stored_bytes),
        ("user:owner".to_owned(), orders_stored_bytes),
    ];
    assert_eq!(usage_by_principal("egress").await, expected_egress.into());
    assert_eq!(usage_by_principal("requests").await["service:shop"], 1);
    // The audit and usage streams have grown too, but are not billed.
    let by_tenant_request = v1::GetUsageRequest { by: vec!["tenant".into()], ..Default::default() };
    let rows = owner_client.usage(by_tenant_request).await.unwrap().rows;
    assert_eq!(rows.iter().map(|row| row.keys[0].as_str()).collect::<Vec<_>>(), ["default"]);
    assert_no_alarm(&owner_client).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bills_short_lived_stream_until_deletion() {
    simulate!();
    let nodes = TestNode::start_regions_mid_month(&["us", "eu"]).await;
    let (us, eu) = (admin_client(&nodes[0]), admin_client(&nodes[1]));
    start_metering(&us).await;
    nodes[0].create_stream("brief", 1).await;
    let batch = batch_of(&["here", "and gone"], None);
    nodes[0].publish_batch(batch_request("brief", 0, batch.clone())).await.unwrap();
    wait_until("eu has it", async || {
        eu.list_lanes("brief").await.is_ok_and(|lanes| lanes.iter().any(|lane| lane.bytes > 0))
    })
    .await;
    us.delete_stream("brief").await.unwrap();

    for admin in [&us, &eu] {
        wait_until_sealed(admin).await;
        let expected_usage = |region: &str| BTreeMap::from([(region.to_owned(), batch.len() as u64)]);
        assert_eq!(usage_by_dimension(admin, "brief", "ingress", "region").await, expected_usage("us"));
        assert_eq!(usage_by_dimension(admin, "brief", "transfer", "region").await, expected_usage("eu"));
    }
    let query_storage_usage =
        async || (total_usage(&us, "brief", "storage").await, total_usage(&us, "brief", "streams").await);
    let usage_at_deletion = query_storage_usage().await;
    wait_until_sealed(&us).await;
    assert_eq!(query_storage_usage().await, usage_at_deletion);
    assert_no_alarm(&eu).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn trim_keeps_ingress_and_stops_storage_usage() {
    simulate!();
    let node = TestNode::start_mid_month(|config| {
        config.storage.retention_check_every = ConfigDuration::from_millis(100);
    })
    .await;
    let admin = admin_client(&node);
    start_metering(&admin).await;
    node.create_stream("orders", 1).await;
    node.publish_values("orders", 0, &["one", "two"]).await;
    wait_until_sealed(&admin).await;
    let stream_stored_bytes = stored_bytes(&admin, "orders").await;
    let (_, end) = SubscriptionReader::open(&node, "orders", from_earliest(), AMPLE_CREDIT_BYTES)
        .await
        .read_until_caught_up()
        .await;
    admin.trim_stream("orders", &Cursor::from_bytes(&end).unwrap()).await.unwrap();
    wait_until("it is dropped", async || stored_bytes(&admin, "orders").await == 0).await;
    wait_until_sealed(&admin).await;
    let storage_usage_total = total_usage(&admin, "orders", "storage").await;
    wait_until_sealed(&admin).await;
    assert!(storage_usage_total > 0);
    assert_eq!(
        (total_usage(&admin, "orders", "storage").await, total_usage(&admin, "orders", "ingress").await),
        (storage_usage_total, stream_stored_bytes)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_neither_loses_nor_duplicates_usage() {
    let mut nodes = TestNode::start_regions_mid_month(&["us", "eu"]).await;
    let us_admin = admin_client(&nodes[0]);
    start_metering(&us_admin).await;
    nodes[0].create_stream("orders", 1).await;
    // Stop the second region, so that the first must save its last usage report and resend it after restarting.
    nodes[1].request_stop();
    nodes[1].wait_stopped().await;
    nodes[0].publish_values("orders", 0, &["one", "two"]).await;
    let mut expected_egress = read_stream_bytes(&nodes[0], "orders").await;
    nodes[0].request_stop();
    nodes[0].wait_stopped().await;
    let saved_reports_path = nodes[0].config.file.with_file_name("usage-reports");
    assert!(saved_reports_path.exists());

    futures::future::join_all(nodes.iter_mut().map(TestNode::restart)).await;
    nodes[0].publish_values("orders", 0, &["three"]).await;
    expected_egress += read_stream_bytes(&nodes[0], "orders").await;
    wait_until_sealed(&us_admin).await;
    assert_eq!(total_usage(&us_admin, "orders", "ingress").await, stored_bytes(&us_admin, "orders").await);
    assert_eq!(total_usage(&us_admin, "orders", "egress").await, expected_egress);
    wait_until("the other region has what was saved", async || !saved_reports_path.exists()).await;
    assert_no_alarm(&us_admin).await;
}

/// Starts metering on a new node, and stops the node once it has saved a snapshot of its ledger.
async fn stopped_node_with_snapshot() -> TestNode {
    let mut node = TestNode::start_mid_month(|_| {}).await;
    let admin = admin_client(&node);
    wait_until("metering begins", async || admin.start_metering(METERING_WINDOW).await.is_ok()).await;
    wait_until("the snapshot is saved", async || node.config.file.with_file_name("ledger-snapshot").exists())
        .await;
    wait_until("the memory bound includes the ledger", async || {
        let ledger_bytes = node.read_metric("meridian_ledger_memory_bytes").await;
        let bound_bytes = node.read_metric("meridian_memory_bound_bytes").await;
        ledger_bytes > 0 && bound_bytes >= node.config.memory_upper_bound().0 + ledger_bytes
    })
    .await;
    node.request_stop();
    node.wait_stopped().await;
    node
}

/// Restarts the node, and returns the rows of its first usage response.
async fn usage_after_restart(node: &mut TestNode) -> Vec<v1::UsageRow> {
    node.restart().await;
    let (admin, mut rows) = (admin_client(node), None);
    wait_until("usage is served", async || {
        rows = admin.usage(Default::default()).await.ok().map(|response| response.rows);
        rows.is_some()
    })
    .await;
    rows.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_resumes_from_the_ledger_snapshot() {
    let mut node = stopped_node_with_snapshot().await;
    // A node that ignores its snapshot starts a new archive. One that uses it only appends.
    let archive_path = node.config.file.with_file_name("ledger-archive");
    let archive = [std::fs::read(&archive_path).unwrap(), b"appended before a crash".to_vec()].concat();
    std::fs::write(&archive_path, &archive).unwrap();
    usage_after_restart(&mut node).await;
    assert!(std::fs::read(&archive_path).unwrap().starts_with(&archive));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_of_other_usage_frames_is_ignored() {
    let mut node = stopped_node_with_snapshot().await;
    let [snapshot_path, archive_path] =
        ["ledger-snapshot", "ledger-archive"].map(|name| node.config.file.with_file_name(name));
    let archive =
        LedgerArchive::new(std::fs::File::options().read(true).write(true).open(archive_path).unwrap());
    let Err(SnapshotError::DifferentStreamOrRelease(source)) =
        Ledger::from_snapshot(&std::fs::read(&snapshot_path).unwrap(), "", &archive)
    else {
        panic!("the snapshot does not name its source");
    };
    let at_ms = MidMonthClock.now().0;
    let rows = vec![v1::CountedRow { tenant: 1, egress_bytes: 1 << 40, ..Default::default() }];
    let counts =
        v1::NodeCounts { node: 1, boot: 1, number: 1, window_ms: at_ms, at_ms, rows, ..Default::default() };
    let frame = v1::UsageFrame { frame: Some(Frame::Counts(counts)) }.encode_to_vec();
    let mut ledger = Ledger::with_archive(archive);
    ledger.apply(Origin::first(RegionId(1)), Offset::ZERO, &frame).unwrap();
    assert_eq!(ledger.tenants().len(), 1);
    std::fs::write(&snapshot_path, ledger.snapshot(&source).unwrap()).unwrap();

    let rows = usage_after_restart(&mut node).await;
    assert!(rows.iter().all(|row| !row.counted.contains_key("egress")), "{rows:?}");
}

/// The time of the first usage reading in `system/usage` that shows a lane of `bytes` bytes.
async fn first_reading_time(node: &TestNode, bytes: u64) -> Option<u64> {
    let stream =
        Some(v1::StreamRef { tenant: "system".into(), stream: meridian_access::USAGE_STREAM_NAME.into() });
    let subscribe_start = v1::SubscribeStart {
        stream,
        from: Some(from_earliest()),
        credit_bytes: AMPLE_CREDIT_BYTES,
        ..Default::default()
    };
    let (batches, _) = SubscriptionReader::start(node, subscribe_start).await.read_until_caught_up().await;
    let decode_records = |batch: v1::Batch| {
        meridian_batch::decode_batch(batch.batch, &meridian_batch::BatchLimits::DEFAULT).unwrap()
    };
    batches.into_iter().flat_map(decode_records).find_map(|record| {
        let Frame::Readings(readings) = v1::UsageFrame::decode(record.event.value?).ok()?.frame? else {
            return None;
        };
        readings.lanes.iter().any(|lane| lane.bytes == bytes).then_some(readings.at_ms)
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn takes_final_reading_before_stopping() {
    simulate!();
    let mut node = TestNode::start_mid_month(|_| {}).await;
    let admin = admin_client(&node);
    wait_until("metering begins", async || admin.start_metering(Duration::from_secs(3600)).await.is_ok())
        .await;
    node.create_stream("orders", 1).await;
    node.publish_values("orders", 0, &["one"]).await;
    let stream_stored_bytes = stored_bytes(&admin, "orders").await;
    wait_until("the shard is read", async || first_reading_time(&node, stream_stored_bytes).await.is_some())
        .await;
    node.publish_values("orders", 0, &["two"]).await;
    let stream_stored_bytes = stored_bytes(&admin, "orders").await;
    node.request_stop();
    node.wait_stopped().await;
    let stopped_at_ms = MidMonthClock.now().0;

    node.restart().await;
    wait_until("the usage is reported", async || {
        first_reading_time(&node, stream_stored_bytes).await.is_some()
    })
    .await;
    assert!(first_reading_time(&node, stream_stored_bytes).await <= Some(stopped_at_ms));
}
