//! Tests `SetSurvival`, and how operators move and guard a tenant that survives the loss of a region.

use std::cell::Cell;
use std::fmt::Debug;

use meridian_sdk::{Admin, Client, ClientOptions, Event, PublisherOptions, SdkError};
use meridian_types::{Cursor, Lane, Offset, Origin, Partition, RegionId, StreamId};
use meridian_wire::v1;
use meridian_wire::v1::subscribe_response::Response;

use crate::link_controls::{pause, resume};
use crate::subscribe::{AMPLE_CREDIT_BYTES, SubscriptionReader, from_earliest};
use crate::support::*;

const STREAM: &str = "orders";
const OUT_OF_SYNC_METRIC: &str = "meridian_tenant_out_of_sync{tenant=\"default\"}";

/// Makes the default tenant survive the loss of a region. `address` is a client address, with or without `http://`.
pub async fn survive(address: &str, home: &str) {
    let url = format!("http://{}", address.trim_start_matches("http://"));
    let admin = Client::connect(vec![url], ClientOptions::default()).unwrap().admin();
    Box::pin(admin.set_survival(survival_request(home))).await.unwrap();
}

fn survival_request(home: &str) -> v1::SetSurvivalRequest {
    let survival = v1::Survival { goal: v1::survival::Goal::Region.into(), ..Default::default() };
    v1::SetSurvivalRequest { tenant: "default".into(), survival: Some(survival), home: home.into() }
}

fn client(node: &TestNode) -> Client {
    Client::connect(vec![format!("http://{}", node.config.listen.client)], ClientOptions::default()).unwrap()
}

fn admin(node: &TestNode) -> Admin {
    client(node).admin()
}

fn names(names: &[&str]) -> Vec<String> {
    names.iter().map(ToString::to_string).collect()
}

fn no_survival_request() -> v1::SetSurvivalRequest {
    v1::SetSurvivalRequest { survival: None, ..survival_request("") }
}

/// Returns whether anything changed.
async fn set(node: &TestNode, request: v1::SetSurvivalRequest) -> Result<bool, SdkError> {
    Ok(admin(node).set_survival(request).await?.changed)
}

#[track_caller]
fn assert_refused<T: Debug>(result: Result<T, SdkError>, expected: &str) {
    let message = result.unwrap_err().to_string();
    assert!(message.contains(expected), "{message}");
}

async fn wait_for_status(node: &TestNode, home: &str, moving_to: &str, in_sync: bool) {
    let (home, moving_to) = (home.to_owned(), moving_to.to_owned());
    wait_until_listed(node, v1::SurvivalStatus { home, moving_to, in_sync, awaits_majority: false }).await;
}

async fn wait_until_listed(node: &TestNode, status: v1::SurvivalStatus) {
    let expected = Some(status);
    let admin = admin(node);
    wait_until(&format!("{expected:?}"), async || {
        let tenants = Box::pin(admin.list_tenants()).await.unwrap();
        tenants.iter().any(|tenant| tenant.name == "default" && tenant.survival_status == expected)
    })
    .await;
}

async fn stop(node: &mut TestNode) {
    node.request_stop();
    node.wait_stopped().await;
}

async fn create_home_stream(node: &TestNode, region: &str) {
    let home = v1::HomeSettings { region: region.into(), ..Default::default() };
    let settings = v1::StreamSettings { partitions: 1, ..Default::default() };
    Box::pin(admin(node).create_home_stream(STREAM, home, settings)).await.unwrap();
}

/// Publishes an event whose value is `number`, with idempotent retries.
async fn publish(node: &TestNode, number: usize) {
    let client = client(node);
    let publisher = Box::pin(client.publisher(STREAM, PublisherOptions::default())).await.unwrap();
    publisher.send(Event::new(number.to_string())).await.unwrap().await.unwrap();
}

/// Checks that the stream starts with the numbers below `count`.
async fn assert_events(node: &TestNode, count: usize) {
    let mut reader = SubscriptionReader::open(node, STREAM, from_earliest(), AMPLE_CREDIT_BYTES).await;
    let mut next = 0;
    while next < count {
        let Response::Batch(batch) = reader.next().await.unwrap() else { continue };
        for record in
            meridian_batch::decode_batch(batch.batch, &meridian_batch::BatchLimits::DEFAULT).unwrap()
        {
            assert_eq!(record.event.value.unwrap(), next.to_string());
            next += 1;
        }
    }
}

async fn fail_over(node: &TestNode, from: &str, to: &str, dry_run: bool) -> v1::FailOverRegionResponse {
    let request = v1::FailOverRegionRequest { from: from.into(), to: to.into(), force: false, dry_run };
    Box::pin(admin(node).fail_over_region(request)).await.unwrap()
}

/// Returns whether anything moved.
async fn fail_back(node: &TestNode, region: &str) -> bool {
    let request = v1::FailBackRegionRequest { region: region.into(), dry_run: false };
    Box::pin(admin(node).fail_back_region(request)).await.unwrap().changed
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_input_is_refused_with_a_remedy() {
    simulate!();
    let nodes = TestNode::start_regions(&["us", "eu", "ap"], |_| {}).await;
    let (us, admin) = (&nodes[0], admin(&nodes[0]));
    let of_shop = v1::SetSurvivalRequest { tenant: "shop".into(), ..survival_request("us") };
    Box::pin(admin.create_restricted_tenant("shop", &names(&["us"]))).await.unwrap();
    assert_refused(set(us, of_shop.clone()).await, "only one region stores it");
    admin.set_tenant_regions("shop", &names(&["us", "eu"])).await.unwrap();
    assert!(set(us, of_shop).await.unwrap());
    assert_refused(admin.set_tenant_regions("shop", &names(&["us"])).await, "two regions must store it");
    assert_refused(admin.set_tenant_regions("shop", &names(&["eu", "ap"])).await, "region us is its home");

    us.create_stream("clicks", 1).await;
    create_home_stream(us, "eu").await;
    let excluding = |stream: &str| {
        let mut request = survival_request("us");
        request.survival.as_mut().unwrap().excluded_streams = names(&[stream]);
        request
    };
    assert_refused(set(us, survival_request("mars")).await, "not one of its active regions: us, eu, ap");
    assert_refused(set(us, survival_request("us")).await, "clicks");
    assert_refused(set(us, excluding("typo")).await, "does not exist");
    let only_home = v1::SetSurvivalRequest { home: "us".into(), ..no_survival_request() };
    assert_refused(set(us, only_home).await, "--survive region");
    assert_eq!(admin.home_region(STREAM).await.unwrap().unwrap(), "eu");

    assert!(set(us, excluding("clicks")).await.unwrap());
    assert!(!set(us, excluding("clicks")).await.unwrap());
    assert_eq!(admin.home_region(STREAM).await.unwrap().unwrap(), "us");
    let settings =
        v1::StreamSettings { partitions: 1, dead_letters_of: "clicks".into(), ..Default::default() };
    let request = v1::CreateStreamRequest {
        stream: Some(stream_ref("failed")),
        settings: Some(settings),
        ..Default::default()
    };
    us.streams().create_stream(request).await.unwrap();
    assert!(admin.home_region("failed").await.unwrap().is_none(), "the dead letters are excluded too");
    assert_refused(set(us, excluding(STREAM)).await, "already covered");
    assert_refused(
        Box::pin(admin.move_home(STREAM, "eu", false)).await,
        "meridian tenant update default --home",
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn setting_requires_a_finalised_upgrade() {
    simulate!();
    let us = TestNode::start_with(|config| config.raft.test_feature_level = Some(13)).await;
    assert_refused(set(&us, survival_request("us")).await, "meridian upgrade finalize");
    assert!(!set(&us, no_survival_request()).await.unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_regions_with_a_witness_fall_out_of_sync_and_recover() {
    simulate!();
    let mut us = TestNode::start().await;
    let eu = us.add_region("eu").await;
    assert_refused(set(&us, survival_request("us")).await, "add a region or a witness");
    let request = v1::AddRegionRequest { name: "tiebreak".into(), witness: true, ..Default::default() };
    let witness = us.add_region_with(request).await;
    crate::witness::wait_for_voters(&us, &[&us, &eu, &witness]).await;
    survive(&us.config.listen.client.to_string(), "us").await;
    us.create_stream(STREAM, 1).await;
    let removal = v1::RemoveRegionRequest { name: "tiebreak".into(), ..Default::default() };
    assert!(us.topology().remove_region(removal).await.unwrap_err().message().contains("--survive none"));
    let update = v1::LinkUpdate { paused: Some(true), ..Default::default() };
    let preview = admin(&us).preview_link_update("us", "eu", update).await.unwrap();
    assert_eq!(
        preview.tenant_warnings,
        ["during the pause, tenant default is out of sync and cannot fail over"]
    );
    let witness_leads = format!("leader: Some({:?})", witness.config.node.id);
    wait_until(&witness_leads, async || us.admin_request("GET", "/raft").await.contains(&witness_leads))
        .await;

    // The link flaps. The home acknowledges alone only after the catalog has recorded that.
    for number in 0..2 {
        pause(&eu).await;
        publish(&us, number).await;
        assert_eq!(us.read_metric(OUT_OF_SYNC_METRIC).await, 1);
        resume(&eu).await;
        wait_for_status(&us, "us", "", true).await;
        assert_eq!(us.read_metric(OUT_OF_SYNC_METRIC).await, 0);
    }

    pause(&eu).await;
    publish(&us, 2).await;
    stop(&mut us).await;
    let response = fail_over(&eu, "us", "eu", false).await;
    assert!(response.tenant_moves[0].error.contains("--survive none"), "{response:?}");
    assert_eq!((response.moved_count, response.failed_count), (0, 1));
    assert!(set(&eu, no_survival_request()).await.unwrap());
    assert_eq!(fail_over(&eu, "us", "eu", false).await.failed_count, 0);
    assert_events(&eu, 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_in_the_home_alone_survives_once_the_other_region_returns() {
    simulate!();
    let mut us = TestNode::start().await;
    let mut eu = us.add_region("eu").await;
    let request = v1::AddRegionRequest { name: "tiebreak".into(), witness: true, ..Default::default() };
    let witness = us.add_region_with(request).await;
    crate::witness::wait_for_voters(&us, &[&us, &eu, &witness]).await;
    survive(&us.config.listen.client.to_string(), "us").await;
    let (stream, origin) = (StreamId(us.create_stream(STREAM, 1).await.id), Origin::first(RegionId(1)));
    stop(&mut eu).await;

    let source = v1::StreamSource {
        cluster_uuid: "00000000-0000-0000-0000-000000000007".to_owned(),
        stream_id: stream.0,
        origins: vec![v1::OriginMapping { source: Some(origin.into()), target: Some(origin.into()) }],
        era: 1,
        ..Default::default()
    };
    let (admin, lane) = (admin(&us), Lane { stream, partition: Partition(0), origin });
    admin.begin_stream_restore(STREAM, source).await.unwrap();
    let batch = v1::PlacedBatch { offset: 0, hlc: 1, batch: batch_of(&["0"], None), ends_gap: false };
    admin.place_batches(STREAM, lane, Offset::ZERO, vec![batch]).await.unwrap();
    let mut ends = Cursor::start(stream);
    ends.set(origin, Partition(0), Offset(1));
    admin.end_stream_restore(STREAM, &ends, Default::default()).await.unwrap();
    assert_eq!(us.read_metric(OUT_OF_SYNC_METRIC).await, 1);
    publish(&us, 1).await;

    eu.restart().await;
    wait_for_status(&us, "us", "", true).await;
    stop(&mut us).await;
    wait_for_status(&eu, "eu", "", false).await;
    assert_events(&eu, 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn preferred_region_takes_over_until_the_failback() {
    simulate!();
    let mut nodes = TestNode::start_regions(&["us", "eu", "ap"], |_| {}).await;
    let (mut us, eu) = (nodes.remove(0), nodes.remove(0));
    let mut request = survival_request("");
    request.survival.as_mut().unwrap().preferred_regions = names(&["us", "ap"]);
    set(&eu, request).await.unwrap();
    wait_for_status(&eu, "us", "", true).await;
    us.create_stream(STREAM, 1).await;
    publish(&eu, 0).await;
    stop(&mut us).await;
    wait_for_status(&eu, "ap", "", true).await;
    publish(&eu, 1).await;

    // The old home returns with a catalog in which it is still the home.
    us.restart().await;
    publish(&us, 2).await;
    wait_for_status(&us, "ap", "", true).await;
    assert!(fail_back(&us, "us").await);
    wait_for_status(&us, "us", "", true).await;
    publish(&eu, 3).await;
    assert_events(&us, 4).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tenant_without_streams_fails_over_and_back() {
    simulate!();
    let nodes = TestNode::start_regions(&["us", "eu", "ap"], |_| {}).await;
    let us = &nodes[0];
    set(us, survival_request("us")).await.unwrap();
    assert_refused(admin(us).set_tenant_regions("default", &names(&["us", "eu"])).await, "--survive none");
    for (dry_run, home) in [(true, "us"), (false, "eu")] {
        let response = fail_over(us, "us", "eu", dry_run).await;
        assert_eq!((response.tenant_moves.len(), response.changed), (1, !dry_run), "{response:?}");
        wait_for_status(us, home, "", true).await;
    }
    assert!(fail_back(us, "us").await);
    assert!(set(us, v1::SetSurvivalRequest { home: "ap".into(), ..no_survival_request() }).await.unwrap());
    assert!(!fail_back(us, "us").await, "a failback does not undo --home");
    wait_for_status(us, "ap", "", true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tenant_without_a_majority_is_out_of_sync() {
    simulate!();
    let mut nodes = TestNode::start_regions(&["us", "eu", "ap"], |_| {}).await;
    set(&nodes[0], survival_request("us")).await.unwrap();
    stop(&mut nodes[1]).await;
    stop(&mut nodes[2]).await;
    let status = v1::SurvivalStatus { home: "us".into(), awaits_majority: true, ..Default::default() };
    wait_until_listed(&nodes[0], status).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn home_moves_between_the_last_two_regions() {
    simulate!();
    let mut nodes = TestNode::start_regions(&["us", "eu", "ap"], |_| {}).await;
    set(&nodes[0], survival_request("us")).await.unwrap();
    stop(&mut nodes[2]).await;
    let removal = v1::RemoveRegionRequest { name: "ap".into(), force: true, ..Default::default() };
    Box::pin(meridian_sdk::topology::remove_region(&admin(&nodes[0]), removal)).await.unwrap();
    let only_home = v1::SetSurvivalRequest { home: "eu".into(), ..no_survival_request() };
    assert!(set(&nodes[0], only_home).await.unwrap());
    wait_for_status(&nodes[0], "eu", "", false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn home_stays_if_its_successor_fails_during_the_move() {
    simulate!();
    let mut nodes = TestNode::start_regions(&["us", "eu", "ap"], |_| {}).await;
    let (us, mut eu) = (nodes.remove(0), nodes.remove(0));
    set(&us, survival_request("us")).await.unwrap();
    us.create_stream(STREAM, 1).await;
    // The move cannot finish while eu lacks this event.
    pause(&eu).await;
    publish(&us, 0).await;
    let stop_successor = async {
        wait_for_status(&us, "us", "eu", true).await;
        stop(&mut eu).await;
    };
    let (result, ()) = tokio::join!(Box::pin(set(&us, survival_request("eu"))), Box::pin(stop_successor));
    assert_refused(result, "did not finish");
    wait_for_status(&us, "us", "", true).await;
    publish(&us, 1).await;
    assert_events(&nodes[0], 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn setting_changes_under_load() {
    simulate!();
    let nodes = TestNode::start_regions(&["us", "eu", "ap"], |_| {}).await;
    create_home_stream(&nodes[0], "eu").await;
    let (count, is_done) = (Cell::new(0_usize), Cell::new(false));
    let load = async {
        while !is_done.get() {
            publish(&nodes[count.get() % 3], count.get()).await;
            count.set(count.get() + 1);
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    };
    let changes = async {
        for request in
            [survival_request("us"), survival_request("ap"), no_survival_request(), survival_request("eu")]
        {
            assert!(set(&nodes[0], request).await.unwrap());
            let earlier = count.get();
            wait_until("publishes continue", async || count.get() > earlier + 1).await;
        }
        is_done.set(true);
    };
    tokio::join!(Box::pin(load), Box::pin(changes));
    assert_events(&nodes[2], count.get()).await;
}
