//! Tests of multi-region durability, against a fake region whose mirroring state the tests control.

use std::time::Duration;

use crate::support::{FakeServer, client, small_batches};
use meridian_sdk::v1::StreamSettings;
use meridian_sdk::{Client, ClientOptions, Event, Reason, SdkError};

const SHORTLY: Duration = Duration::from_millis(200);
const IN_TIME: Duration = Duration::from_secs(60);

/// Marks all stored events as mirrored to `eu`.
fn mirror(server: &FakeServer) {
    server.control.lock().mirrored_to = vec!["eu".to_owned()];
    server.notify();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_event_is_stored_here_first_and_then_there() {
    let server = FakeServer::start(1, 1);
    let client = client(&[server.endpoint()]);
    let publisher = client.publisher("s", small_batches()).await.unwrap().in_regions(2, SHORTLY);
    let mut delivery = publisher.send(Event::new("1")).await.unwrap();
    assert_eq!(delivery.missing_regions(), 0, "nothing is known yet");
    let ack = (&mut delivery).await.unwrap();
    assert_eq!((ack.regions.to_vec(), delivery.missing_regions()), (vec!["us".to_owned()], 1));
    assert_eq!(client.await_durable("s", &ack, 2, SHORTLY).await.unwrap(), ["us"], "the time has passed");

    let waits = tokio::spawn({
        let (client, ack) = (client.clone(), ack.clone());
        async move { client.await_durable("s", &ack, 2, IN_TIME).await }
    });
    server.until(|control| control.awaited.len() > 1).await;
    mirror(&server);
    assert_eq!(waits.await.unwrap().unwrap(), ["us", "eu"]);
    let mut next = publisher.send(Event::new("2")).await.unwrap();
    assert_eq!((&mut next).await.unwrap().regions.to_vec(), ["us", "eu"]);
    assert_eq!(next.missing_regions(), 0);

    let elsewhere = client.await_durable("nowhere", &ack, 2, SHORTLY).await;
    assert!(
        matches!(&elsewhere, Err(SdkError::Refused(error)) if error.reason == Reason::StreamNotFound),
        "{elsewhere:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_waits_for_longer_than_a_call_may_take_asks_again() {
    let server = FakeServer::start(2, 1);
    let options = ClientOptions { retry_for: Duration::from_secs(2), ..ClientOptions::default() };
    let client = Client::connect(vec![server.endpoint()], options).unwrap();
    let publisher = client.publisher("s", small_batches()).await.unwrap();
    let ack = publisher.send(Event::new("1")).await.unwrap().await.unwrap();
    let waits = tokio::spawn(async move { client.await_durable("s", &ack, 2, Duration::MAX).await });
    server.until(|control| control.awaited.len() > 2).await;
    mirror(&server);
    assert_eq!(waits.await.unwrap().unwrap(), ["us", "eu"]);
    let awaited = server.control.lock().awaited.clone();
    assert!(awaited.iter().all(|asked| *asked == (2, 1000)), "{awaited:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_publisher_hears_of_regions_that_only_its_stream_asks_for() {
    let server = FakeServer::start(3, 1);
    let client = client(&[server.endpoint()]);
    let settings = StreamSettings { partitions: 1, min_regions: 2, ..StreamSettings::default() };
    client.admin().update_stream("s", settings, 0).await.unwrap();
    let publisher = client.publisher("s", small_batches()).await.unwrap().in_regions(1, SHORTLY);
    let mut delivery = publisher.send(Event::new("1")).await.unwrap();
    (&mut delivery).await.unwrap();
    assert_eq!(delivery.missing_regions(), 1);
}
