//! Tests of stream administration and verification, over real sockets to fake regions.

use std::time::Duration;

use crate::support::{CutProxy, FakeServer, client};
use bytes::Bytes;
use meridian_batch::{BatchBuilder, Codec};
use meridian_sdk::types::{NodeId, Timestamp};
use meridian_sdk::v1::StreamSettings;
use meridian_sdk::verify::{CopyStatus, Progress, RemoteCopy, verify, verify_telling};
use meridian_sdk::{Client, ClientOptions, Reason, SdkError};
use parking_lot::Mutex;

fn settings(partitions: u32) -> StreamSettings {
    StreamSettings { partitions, ..StreamSettings::default() }
}

#[tokio::test]
async fn creates_lists_updates_and_deletes_streams() {
    let server = FakeServer::start(1, 1);
    let admin = client(&[server.endpoint()]).admin();
    for name in ["a", "b", "c", "d"] {
        assert!(admin.create_stream(name, settings(2)).await.unwrap().1);
    }
    assert!(!admin.create_stream("a", settings(2)).await.unwrap().1);
    let conflicting_create = admin.create_stream("a", settings(3)).await;
    assert!(matches!(conflicting_create, Err(SdkError::Refused(e)) if e.reason == Reason::StreamExists));
    let stream_names: Vec<String> = admin
        .list_streams()
        .await
        .unwrap()
        .into_iter()
        .map(|stream| stream.name.unwrap_or_default().stream)
        .collect();
    assert_eq!(stream_names, ["a", "b", "c", "d", "s"]);
    let updated_stream = admin.update_stream("a", settings(4), 1).await.unwrap();
    assert_eq!(updated_stream.version, 2);
    let stale_update_result = admin.update_stream("a", settings(5), 1).await;
    assert!(matches!(stale_update_result, Err(SdkError::Refused(e)) if e.reason == Reason::VersionConflict));
    admin.delete_stream("a").await.unwrap();
    let second_delete = admin.delete_stream("a").await;
    assert!(matches!(second_delete, Err(SdkError::Refused(e)) if e.reason == Reason::StreamNotFound));
}

/// The fake node reports no feature level, like release 0.2.0.
#[tokio::test]
async fn does_not_send_regions_to_a_node_that_would_ignore_them() {
    let server = FakeServer::start(1, 1);
    let admin = client(&[server.endpoint()]).admin();
    let regions = Some(meridian_sdk::v1::StreamRegions { names: vec!["us".to_owned()] });
    let restricted = StreamSettings { regions, ..settings(1) };
    let create_error = admin.create_stream("a", restricted.clone()).await.unwrap_err();
    for error in [create_error, admin.update_stream("s", restricted, 0).await.unwrap_err()] {
        assert!(error.to_string().contains("older than 0.3.0"), "{error}");
    }
    assert_eq!(admin.list_streams().await.unwrap().len(), 1, "no unrestricted stream is left behind");
}

#[tokio::test]
async fn home_calls_to_an_older_node_fail_with_a_remedy() {
    let server = FakeServer::start(1, 1);
    let admin = client(&[server.endpoint()]).admin();
    for error in [
        admin.create_home_stream("a", Default::default(), settings(1)).await.unwrap_err(),
        admin.move_home("s", "eu", false).await.unwrap_err(),
        admin.fail_over_region(Default::default()).await.unwrap_err(),
    ] {
        assert!(error.to_string().contains("older than 0.3.0; upgrade all nodes"), "{error}");
    }
    assert_eq!(admin.list_streams().await.unwrap().len(), 1, "no stream without a home is left behind");
}

#[tokio::test]
async fn sends_replication_and_restore_requests() {
    let server = FakeServer::start(6, 1);
    client(std::slice::from_ref(&server.endpoint())).admin().set_replication(5).await.unwrap();
    let restore_request = meridian_sdk::v1::RestoreRegionRequest {
        region: "us".to_owned(),
        incarnation: 1,
        lost: vec![1, 2],
        ..Default::default()
    };
    let incarnation = client(std::slice::from_ref(&server.endpoint()))
        .admin()
        .restore_region(restore_request)
        .await
        .unwrap();
    assert_eq!(incarnation, 2);
    let requests = server.control.lock().placement.admin_requests.clone();
    assert_eq!(requests, ["replicas 5", "restore us 1 without [1, 2]"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dials_target_node_directly_without_forwarding() {
    let mut nodes = FakeServer::start_region(7, 1, 3);
    let admin = client(&[nodes[0].endpoint()]).admin();
    for id in 1..=3 {
        assert_eq!(admin.at([NodeId(id)]).topology().await.unwrap().node, id);
    }
    // Advertise node 1's address for node 3. The client must notice that it has reached the wrong node.
    let wrong_endpoint = nodes[0].endpoint();
    nodes[0].control.lock().placement.endpoints.insert(3, wrong_endpoint);
    let short_retry_options =
        ClientOptions { retry_for: Duration::from_millis(200), ..ClientOptions::default() };
    let short_retry_admin = Client::connect(vec![nodes[0].endpoint()], short_retry_options).unwrap().admin();
    let result = short_retry_admin.at([NodeId(3)]).drain_node(NodeId(2), false).await;
    let Err(SdkError::Unreachable { last, .. }) = result else { panic!("{result:?}") };
    assert!(last.contains("belongs to node 1"), "{last}");
    assert_eq!(nodes[0].control.lock().placement.admin_requests, [""; 0]);
    // With several candidates, the call falls back to the next node.
    nodes[1].kill();
    assert_eq!(admin.at([2, 1].map(NodeId)).topology().await.unwrap().node, 1);
}

#[tokio::test]
async fn stream_changes_succeed_despite_lost_responses() {
    for seed in 0..40 {
        let server = FakeServer::start(seed, 1);
        let proxy = CutProxy::start(server.address, seed, 600).await;
        let proxied_admin = client(std::slice::from_ref(&proxy.endpoint)).admin();
        // Make the proxy stop cutting connections after a moment, or no response would ever arrive.
        tokio::spawn(async move {
            tokio::time::sleep(std::time::Duration::from_millis(30)).await;
            proxy.heal();
            tokio::time::sleep(std::time::Duration::from_secs(10)).await;
        });
        proxied_admin.create_stream("x", settings(1)).await.unwrap();
        let updated_stream = proxied_admin.update_stream("x", settings(2), 1).await;
        assert_eq!(updated_stream.unwrap_or_else(|error| panic!("seed {seed}: {error}")).version, 2);
        proxied_admin.delete_stream("x").await.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
}

#[tokio::test]
async fn verifies_regions_over_the_network() {
    let (us, eu) = (FakeServer::start(1, 1), FakeServer::start(2, 1));
    for number in 0..50 {
        for server in [&us, &eu] {
            let value = Some(Bytes::from(format!("{number}")));
            let event = meridian_batch::Event { value, timestamp: Timestamp(1), ..Default::default() };
            let mut builder = BatchBuilder::new(Codec::None);
            builder.push(&event).unwrap();
            server.append_mirrored_batch(1, 0, builder.build().unwrap());
        }
    }
    let mirrors = [
        RemoteCopy::new("us", "s", &client(&[us.endpoint()])),
        RemoteCopy::new("eu", "s", &client(&[eu.endpoint()])),
    ];
    let report = verify("s", &mirrors).await;
    assert!(report.agree, "{report:?}");
    assert_eq!(report.events, 50);
    eu.bus.corrupt(|_, base| base.0 == 33);
    let report = verify("s", &mirrors).await;
    assert!(!report.agree);
    let differs_status = CopyStatus::Differs { differs_at: 33, from: "us".to_owned() };
    assert_eq!(report.lanes[0].copies[1].status, differs_status);

    // An older node that digests one lane at a time gives the same report, and progress is still reported.
    eu.control.lock().placement.is_old_version = true;
    let last_progress = Mutex::new(Progress::default());
    let second_report = verify_telling("s", &mirrors, &|progress| *last_progress.lock() = progress).await;
    assert_eq!(second_report, report);
    let last_progress = last_progress.into_inner();
    assert_eq!((last_progress.events, last_progress.of), (100, 100));
}
