//! Tests of multi-region durability, against a fake region whose mirroring state the tests control.

use std::time::Duration;

use crate::support::{FakeServer, client, small_batch_options};
use meridian_sdk::v1::StreamSettings;
use meridian_sdk::{Client, ClientOptions, Event, Reason, SdkError};

const SHORT_TIMEOUT: Duration = Duration::from_millis(200);
const LONG_DURABILITY_TIMEOUT: Duration = Duration::from_secs(60);

/// Marks all stored events as mirrored to `eu`.
fn mark_mirrored_to_eu(server: &FakeServer) {
    server.control.lock().mirrored_to = vec!["eu".to_owned()];
    server.wake_waiting_calls();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acks_locally_then_awaits_second_region() {
    let server = FakeServer::start(1, 1);
    let client = client(&[server.endpoint()]);
    let publisher = client.publisher("s", small_batch_options()).await.unwrap().in_regions(2, SHORT_TIMEOUT);
    let mut delivery = publisher.send(Event::new("1")).await.unwrap();
    assert_eq!(delivery.missing_regions(), 0, "nothing is known yet");
    let ack = (&mut delivery).await.unwrap();
    assert_eq!((ack.regions.to_vec(), delivery.missing_regions()), (vec!["us".to_owned()], 1));
    assert_eq!(
        client.await_durable("s", &ack, 2, SHORT_TIMEOUT).await.unwrap(),
        ["us"],
        "the time has passed"
    );

    let waiter = tokio::spawn({
        let (client, ack) = (client.clone(), ack.clone());
        async move { client.await_durable("s", &ack, 2, LONG_DURABILITY_TIMEOUT).await }
    });
    server.wait_until(|control| control.await_durable_calls.len() > 1).await;
    mark_mirrored_to_eu(&server);
    assert_eq!(waiter.await.unwrap().unwrap(), ["us", "eu"]);
    let mut next_delivery = publisher.send(Event::new("2")).await.unwrap();
    assert_eq!((&mut next_delivery).await.unwrap().regions.to_vec(), ["us", "eu"]);
    assert_eq!(next_delivery.missing_regions(), 0);

    let missing_stream_result = client.await_durable("nowhere", &ack, 2, SHORT_TIMEOUT).await;
    assert!(
        matches!(&missing_stream_result, Err(SdkError::Refused(error)) if error.reason == Reason::StreamNotFound),
        "{missing_stream_result:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn await_durable_splits_long_wait_into_several_calls() {
    let server = FakeServer::start(2, 1);
    let options = ClientOptions { retry_for: Duration::from_secs(2), ..ClientOptions::default() };
    let client = Client::connect(vec![server.endpoint()], options).unwrap();
    let publisher = client.publisher("s", small_batch_options()).await.unwrap();
    let ack = publisher.send(Event::new("1")).await.unwrap().await.unwrap();
    let waiter = tokio::spawn(async move { client.await_durable("s", &ack, 2, Duration::MAX).await });
    server.wait_until(|control| control.await_durable_calls.len() > 2).await;
    mark_mirrored_to_eu(&server);
    assert_eq!(waiter.await.unwrap().unwrap(), ["us", "eu"]);
    let await_durable_calls = server.control.lock().await_durable_calls.clone();
    assert!(await_durable_calls.iter().all(|request| *request == (2, 1000)), "{await_durable_calls:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reports_missing_regions_required_by_stream_settings() {
    let server = FakeServer::start(3, 1);
    let client = client(&[server.endpoint()]);
    let settings = StreamSettings { partitions: 1, min_regions: 2, ..StreamSettings::default() };
    client.admin().update_stream("s", settings, 0).await.unwrap();
    let publisher = client.publisher("s", small_batch_options()).await.unwrap().in_regions(1, SHORT_TIMEOUT);
    let mut delivery = publisher.send(Event::new("1")).await.unwrap();
    (&mut delivery).await.unwrap();
    assert_eq!(delivery.missing_regions(), 1);
}
