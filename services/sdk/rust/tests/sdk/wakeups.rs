//! Tests that the publisher loses no wake-ups: waiting events are eventually sent, unresponsive nodes are detected, and
//! dropped publishers leak no connections.

use std::time::Duration;

use crate::support::{FakeServer, Faults, client, small_batch_options};
use meridian_sdk::types::Partition;
use meridian_sdk::{Event, PublishError, PublisherOptions};
use tokio::time::{sleep, timeout};

/// Longer than any step takes, but shorter than the timers that would mask a missed wake-up.
const WAKE_TIMEOUT: Duration = Duration::from_secs(5);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn starts_new_session_after_server_forgets_producer() {
    let server = FakeServer::start(6, 1);
    let options = PublisherOptions { progress_timeout: Duration::from_secs(1), ..small_batch_options() };
    let publisher = client(&[server.endpoint()]).publisher("s", options).await.unwrap();
    publisher.send(Event::new("1")).await.unwrap().await.unwrap();
    server.bus.expire_producers();
    let expired_result = publisher.send(Event::new("2")).await.unwrap().await;
    assert!(matches!(expired_result, Err(PublishError::ProducerExpired { .. })), "{expired_result:?}");
    publisher.flush().await.unwrap_err();
    // Wait until every pending timer has fired.
    sleep(Duration::from_secs(3)).await;
    let delivery = publisher.send(Event::new("2")).await.unwrap();
    timeout(WAKE_TIMEOUT, delivery).await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn starts_new_session_after_long_idle() {
    let server = FakeServer::start(6, 1);
    let one_second = Duration::from_secs(1);
    let options =
        PublisherOptions { progress_timeout: one_second, session_idle: one_second, ..small_batch_options() };
    let publisher = client(&[server.endpoint()]).publisher("s", options).await.unwrap();
    publisher.send(Event::new("1")).await.unwrap().await.unwrap();
    sleep(3 * one_second).await;
    let delivery = publisher.send(Event::new("2")).await.unwrap();
    timeout(WAKE_TIMEOUT, delivery).await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn detects_unresponsive_node_while_other_partition_backs_off() {
    let server = FakeServer::start(6, 2);
    let options = PublisherOptions { answer_timeout: Duration::from_millis(500), ..small_batch_options() };
    let publisher = client(&[server.endpoint()]).publisher("s", options).await.unwrap();
    let event_for_partition = |partition| Event::new("x").to_partition(Partition(partition));
    publisher.send(event_for_partition(0)).await.unwrap().await.unwrap();
    publisher.send(event_for_partition(1)).await.unwrap().await.unwrap();
    let partition_zero_retry_delay = Some(Duration::from_secs(30));
    server.set_faults(Faults { partition_zero_retry_delay, drop_requests: true, ..Faults::default() });
    let _rejected_delivery = publisher.send(event_for_partition(0)).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    let unanswered_delivery = publisher.send(event_for_partition(1)).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    server.set_faults(Faults { partition_zero_retry_delay, ..Faults::default() });
    timeout(WAKE_TIMEOUT, unanswered_delivery).await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn detects_unresponsive_node_after_new_session() {
    for seed in 0..8 {
        let server = FakeServer::start(seed, 1);
        let options =
            PublisherOptions { answer_timeout: Duration::from_millis(500), ..small_batch_options() };
        let publisher = client(&[server.endpoint()]).publisher("s", options).await.unwrap();
        publisher.send(Event::new("1")).await.unwrap().await.unwrap();
        server.bus.expire_producers();
        publisher.send(Event::new("2")).await.unwrap().await.unwrap_err();
        server.set_faults(Faults { drop_requests: true, ..Faults::default() });
        let delivery = publisher.send(Event::new("2")).await.unwrap();
        sleep(Duration::from_millis(700)).await;
        server.set_faults(Faults::default());
        timeout(WAKE_TIMEOUT, delivery)
            .await
            .unwrap_or_else(|_| panic!("seed {seed}: the unresponsive node was not detected"))
            .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropped_publishers_leave_no_connection() {
    let server = FakeServer::start(6, 1);
    let client = client(&[server.endpoint()]);
    for _ in 0..10 {
        let publisher = client.publisher("s", small_batch_options()).await.unwrap();
        publisher.send(Event::new("1")).await.unwrap().await.unwrap();
    }
    let all_closed = async {
        while established_connections(server.address.port()) > 1 {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(WAKE_TIMEOUT, all_closed).await.expect("only the client's own connection should remain");
}

/// Counts the established TCP connections to a loopback port.
fn established_connections(port: u16) -> usize {
    let tcp_table = std::fs::read_to_string("/proc/net/tcp").unwrap();
    let remote_address = format!("0100007F:{port:04X}");
    let is_established_to_port = |line: &&str| {
        let mut columns = line.split_whitespace().skip(2);
        columns.next() == Some(&remote_address) && columns.next() == Some("01")
    };
    tcp_table.lines().filter(is_established_to_port).count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn accepts_unlimited_batch_size_option() {
    let server = FakeServer::start(6, 1);
    let options = PublisherOptions { batch_bytes: usize::MAX, ..small_batch_options() };
    let publisher = client(&[server.endpoint()]).publisher("s", options).await.unwrap();
    publisher.send(Event::new(vec![1; 20_000])).await.unwrap().await.unwrap();
}
