//! Tests of metering with one-second windows: which usage is counted, and that it survives a restart.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_node::config::Span;
use meridian_sdk::{Admin, Client, ClientOptions, SdkError};
use meridian_types::{Clock as _, Cursor};
use meridian_wire::v1::subscribe_response::Response;
use meridian_wire::v1::usage_frame::Frame;
use meridian_wire::{Message as _, Reason, v1};

use crate::access::{self, one, owner, owners_key, service, with_key};
use crate::subscribe::{PLENTY, Reader, earliest};
use crate::support::*;

const WINDOW: Duration = Duration::from_secs(1);

/// An admin client for a node without authentication.
fn admin(node: &TestNode) -> Admin {
    let endpoints = vec![format!("http://{}", node.config.listen.client)];
    Client::connect(endpoints, ClientOptions::default()).unwrap().admin()
}

/// Starts metering and waits until every shard has been read.
async fn start_metering(admin: &Admin) {
    until("metering begins", async || admin.start_metering(WINDOW).await.is_ok()).await;
    sealed(admin).await;
}

/// Waits until the current and the next window are sealed in all regions, so that all usage so far has been reported.
async fn sealed(admin: &Admin) {
    let through = MidMonthClock.now().0 + 1000;
    until("the windows are sealed", async || {
        let regions = admin.metering().await.unwrap().regions;
        !regions.is_empty() && regions.iter().all(|region| region.through_ms > through)
    })
    .await;
}

/// A stream's usage of `meter`, grouped by the dimension `by`.
async fn used_by(admin: &Admin, stream: &str, meter: &str, by: &str) -> BTreeMap<String, u64> {
    let (tenant, stream, by) = ("default".to_owned(), stream.to_owned(), vec![by.to_owned()]);
    let rows =
        admin.usage(v1::GetUsageRequest { tenant, stream, by, ..Default::default() }).await.unwrap().rows;
    let counted = |row: v1::UsageRow| Some((row.keys[0].clone(), row.counted.get(meter)?.parse().unwrap()));
    rows.into_iter().filter_map(counted).collect()
}

async fn used(admin: &Admin, stream: &str, meter: &str) -> u64 {
    used_by(admin, stream, meter, "region").await.values().sum()
}

/// Total size of a stream's lanes.
async fn stored(admin: &Admin, stream: &str) -> u64 {
    admin.list_lanes(stream).await.unwrap().iter().map(|lane| lane.bytes).sum()
}

/// Reads a stream from the start and returns the number of bytes received.
async fn read_all(node: &TestNode, stream: &str) -> u64 {
    let (batches, _) = Reader::open(node, stream, earliest(), PLENTY).await.all().await;
    batches.iter().map(|batch| batch.batch.len() as u64).sum()
}

async fn assert_no_alarm(admin: &Admin) {
    let found = admin.reconciliation("").await.unwrap();
    assert!(!found.sums.is_empty() && found.differences.iter().all(|odd| !odd.alarm), "{found:#?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ingress_is_what_was_stored_since_metering_began_and_a_retry_counts_once() {
    let node = TestNode::start_mid_month(|_| {}).await;
    let admin = admin(&node);
    node.create("old", 2).await;
    node.fill("old", 0, &["before", "metering"]).await;
    let before = stored(&admin, "old").await;
    let refused = admin.usage(Default::default()).await.unwrap_err();
    assert!(matches!(&refused, SdkError::Refused(error) if error.reason == Reason::NotMetered), "{refused}");
    start_metering(&admin).await;
    assert_eq!(used(&admin, "old", "ingress").await, 0);

    for partition in 0..2 {
        node.fill("old", partition, &["after"]).await;
    }
    node.create("new", 1).await;
    let batch = batch_of(&["one", "two"], Some((node.producer().await, 0, 0)));
    for is_retry in [false, true, true] {
        assert_eq!(node.batch(batch_request("new", 0, batch.clone())).await.unwrap().duplicate, is_retry);
    }
    sealed(&admin).await;
    assert_eq!(used(&admin, "old", "ingress").await, stored(&admin, "old").await - before);
    assert_eq!(used(&admin, "new", "ingress").await, batch.len() as u64);
    assert_eq!(used(&admin, "new", "transfer").await, 0);
    // Events from before metering started still count as storage.
    assert!(used(&admin, "old", "storage").await >= before);
    assert!(used(&admin, "old", "streams").await > 0);
    assert_no_alarm(&admin).await;
    assert_eq!(node.metric("meridian_usage_reports_waiting").await, 0);
    assert!(node.metric("meridian_usage_unsealed_seconds").await < WITHIN.as_secs());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_goes_in_and_out_is_its_principals() {
    let node = TestNode::start_mid_month(|config| config.auth.required = true).await;
    let owner = owner(&node);
    start_metering(&owner).await;
    owner.create_stream("orders", one(1)).await.unwrap();
    let shop = service(&owner, "shop", &[("publisher", "default/orders")]).await;
    let depot = service(&owner, "depot", &[("consumer", "default/orders")]).await;
    let mut readers = Vec::new();
    for key in [&depot, &depot, &owners_key(&node)] {
        readers.push(access::subscribe(&node.channel, "orders", Some(key)).await);
    }
    let request = with_key(publish_of("orders", vec![value_event("a parcel")]), &shop);
    node.events().publish(request).await.unwrap();
    for (_, answers) in &mut readers {
        while !matches!(answers.message().await.unwrap().unwrap().response, Some(Response::Batch(_))) {}
    }
    sealed(&owner).await;

    let bytes = stored(&owner, "orders").await;
    let by_principal = async |meter| used_by(&owner, "orders", meter, "principal").await;
    assert_eq!(by_principal("ingress").await, [("service:shop".to_owned(), bytes)].into());
    let read = [("service:depot".to_owned(), 2 * bytes), ("user:owner".to_owned(), bytes)];
    assert_eq!(by_principal("egress").await, read.into());
    assert_eq!(by_principal("requests").await["service:shop"], 1);
    // The audit and usage streams have grown too, but are not billed.
    let all = v1::GetUsageRequest { by: vec!["tenant".into()], ..Default::default() };
    let rows = owner.usage(all).await.unwrap().rows;
    assert_eq!(rows.iter().map(|row| row.keys[0].as_str()).collect::<Vec<_>>(), ["default"]);
    assert_no_alarm(&owner).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_that_is_made_filled_and_deleted_at_once_is_billed_and_then_no_more() {
    let nodes = TestNode::start_regions_mid_month(&["us", "eu"]).await;
    let (us, eu) = (admin(&nodes[0]), admin(&nodes[1]));
    start_metering(&us).await;
    nodes[0].create("brief", 1).await;
    let batch = batch_of(&["here", "and gone"], None);
    nodes[0].batch(batch_request("brief", 0, batch.clone())).await.unwrap();
    until("eu has it", async || {
        eu.list_lanes("brief").await.is_ok_and(|lanes| lanes.iter().any(|lane| lane.bytes > 0))
    })
    .await;
    us.delete_stream("brief").await.unwrap();

    for admin in [&us, &eu] {
        sealed(admin).await;
        let of = |region: &str| BTreeMap::from([(region.to_owned(), batch.len() as u64)]);
        assert_eq!(used_by(admin, "brief", "ingress", "region").await, of("us"));
        assert_eq!(used_by(admin, "brief", "transfer", "region").await, of("eu"));
    }
    let held = async || (used(&us, "brief", "storage").await, used(&us, "brief", "streams").await);
    let at_its_end = held().await;
    sealed(&us).await;
    assert_eq!(held().await, at_its_end);
    assert_no_alarm(&eu).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_trimmed_stays_billed_and_takes_no_more_room() {
    let node = TestNode::start_mid_month(|config| {
        config.storage.retention_check_every = Span::millis(100);
    })
    .await;
    let admin = admin(&node);
    start_metering(&admin).await;
    node.create("orders", 1).await;
    node.fill("orders", 0, &["one", "two"]).await;
    sealed(&admin).await;
    let bytes = stored(&admin, "orders").await;
    let (_, end) = Reader::open(&node, "orders", earliest(), PLENTY).await.all().await;
    admin.trim_stream("orders", &Cursor::from_bytes(&end).unwrap()).await.unwrap();
    until("it is dropped", async || stored(&admin, "orders").await == 0).await;
    sealed(&admin).await;
    let storage = used(&admin, "orders", "storage").await;
    sealed(&admin).await;
    assert!(storage > 0);
    assert_eq!(
        (used(&admin, "orders", "storage").await, used(&admin, "orders", "ingress").await),
        (storage, bytes)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_loses_nothing_and_counts_nothing_twice() {
    let mut nodes = TestNode::start_regions_mid_month(&["us", "eu"]).await;
    let us = admin(&nodes[0]);
    start_metering(&us).await;
    nodes[0].create("orders", 1).await;
    // No second region has the last report, so the next start sends it again.
    nodes[1].tell_to_stop();
    nodes[1].stopped().await;
    nodes[0].fill("orders", 0, &["one", "two"]).await;
    let mut read = read_all(&nodes[0], "orders").await;
    nodes[0].tell_to_stop();
    nodes[0].stopped().await;
    let saved = nodes[0].config.file.with_file_name("usage-reports");
    assert!(saved.exists());

    futures::future::join_all(nodes.iter_mut().map(TestNode::again)).await;
    nodes[0].fill("orders", 0, &["three"]).await;
    read += read_all(&nodes[0], "orders").await;
    sealed(&us).await;
    assert_eq!(used(&us, "orders", "ingress").await, stored(&us, "orders").await);
    assert_eq!(used(&us, "orders", "egress").await, read);
    until("the other region has what was saved", async || !saved.exists()).await;
    assert_no_alarm(&us).await;
}

/// The time of the first reading in `system/usage` that shows a lane of `bytes` bytes.
async fn first_read_at(node: &TestNode, bytes: u64) -> Option<u64> {
    let stream =
        Some(v1::StreamRef { tenant: "system".into(), stream: meridian_access::USAGE_STREAM.into() });
    let start =
        v1::SubscribeStart { stream, from: Some(earliest()), credit_bytes: PLENTY, ..Default::default() };
    let (batches, _) = Reader::start(node, start).await.all().await;
    let records =
        |batch: v1::Batch| meridian_batch::decode(batch.batch, &meridian_batch::Limits::DEFAULT).unwrap();
    batches.into_iter().flat_map(records).find_map(|record| {
        let Frame::Readings(read) = v1::UsageFrame::decode(record.event.value?).ok()?.frame? else {
            return None;
        };
        read.lanes.iter().any(|lane| lane.bytes == bytes).then_some(read.at_ms)
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_comes_just_before_a_stop_is_read_before_it() {
    let mut node = TestNode::start_mid_month(|_| {}).await;
    let admin = admin(&node);
    until("metering begins", async || admin.start_metering(Duration::from_secs(3600)).await.is_ok()).await;
    node.create("orders", 1).await;
    node.fill("orders", 0, &["one"]).await;
    let bytes = stored(&admin, "orders").await;
    until("the shard is read", async || first_read_at(&node, bytes).await.is_some()).await;
    node.fill("orders", 0, &["two"]).await;
    let bytes = stored(&admin, "orders").await;
    node.tell_to_stop();
    node.stopped().await;
    let stopped = MidMonthClock.now().0;

    node.again().await;
    until("it is told", async || first_read_at(&node, bytes).await.is_some()).await;
    assert!(first_read_at(&node, bytes).await <= Some(stopped));
}
