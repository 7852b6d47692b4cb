//! Tests that the simulated WAN delivers every byte in order, half a round trip later, with bounded buffering.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::net::TcpListener;
use tokio::time::{Instant, timeout};

use super::delay::add_delay_with_window;
use super::*;

const ONE_WAY_DELAY: Duration = Duration::from_millis(40);

/// A local and a remote end, [`ONE_WAY_DELAY`] apart.
fn delayed_pair(window_bytes: usize) -> (DuplexStream, DuplexStream) {
    let (remote_inner, remote) = tokio::io::duplex(1 << 20);
    (add_delay_with_window(remote_inner, ONE_WAY_DELAY, window_bytes), remote)
}

#[tokio::test(start_paused = true)]
async fn bytes_arrive_half_a_round_trip_later_in_each_direction() {
    let (mut local, mut remote) = delayed_pair(MAX_IN_FLIGHT_BYTES);
    let started_at = Instant::now();
    let mut buffer = [0; 4];
    local.write_all(b"ping").await.unwrap();
    remote.read_exact(&mut buffer).await.unwrap();
    let one_way_time = started_at.elapsed();
    assert!(
        one_way_time >= ONE_WAY_DELAY && one_way_time <= ONE_WAY_DELAY + Duration::from_millis(2),
        "{one_way_time:?}"
    );
    remote.write_all(b"pong").await.unwrap();
    local.read_exact(&mut buffer).await.unwrap();
    let round_trip = started_at.elapsed();
    assert!(
        round_trip >= 2 * ONE_WAY_DELAY && round_trip <= 2 * ONE_WAY_DELAY + Duration::from_millis(4),
        "{round_trip:?}"
    );
    assert_eq!(&buffer, b"pong");
}

#[tokio::test(start_paused = true)]
async fn preserves_spacing_between_writes() {
    let (mut local, mut remote) = delayed_pair(MAX_IN_FLIGHT_BYTES);
    let started_at = Instant::now();
    local.write_all(b"a").await.unwrap();
    tokio::time::sleep(Duration::from_millis(10)).await;
    local.write_all(b"b").await.unwrap();
    assert_eq!(remote.read_u8().await.unwrap(), b'a');
    let first_arrival = started_at.elapsed();
    assert_eq!(remote.read_u8().await.unwrap(), b'b');
    let second_arrival = started_at.elapsed();
    assert!(
        second_arrival - first_arrival >= Duration::from_millis(9),
        "{first_arrival:?} {second_arrival:?}"
    );
    assert!(
        second_arrival <= ONE_WAY_DELAY + Duration::from_millis(13),
        "the second waited for the first: {second_arrival:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn streams_at_full_throughput_in_order() {
    let (mut local, mut remote) = delayed_pair(MAX_IN_FLIGHT_BYTES);
    const TOTAL_BYTES: usize = 24 << 20;
    let payload: Vec<u8> = (0..TOTAL_BYTES).map(|i| (i / 3 % 251) as u8).collect();
    let expected_payload = payload.clone();
    let started_at = Instant::now();
    let writer_task = tokio::spawn(async move {
        local.write_all(&payload).await.unwrap();
        local.shutdown().await.unwrap();
        local
    });
    let mut received_bytes = Vec::new();
    remote.read_to_end(&mut received_bytes).await.unwrap();
    assert!(received_bytes == expected_payload, "the bytes differ");
    // The whole transfer takes about one `ONE_WAY_DELAY`. If the sender waited for each chunk to arrive, the transfer
    // would take many times as long.
    assert!(started_at.elapsed() < 2 * ONE_WAY_DELAY, "{:?}", started_at.elapsed());
    writer_task.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn applies_backpressure_at_window_limit() {
    let window_bytes = 1 << 20;
    let (mut local, remote) = delayed_pair(window_bytes);
    let chunk = vec![7; 64 << 10];
    let mut accepted_bytes = 0;
    while timeout(Duration::from_secs(5), local.write_all(&chunk)).await.is_ok() {
        accepted_bytes += chunk.len();
        assert!(accepted_bytes < 4 * window_bytes, "no back pressure");
    }
    // Besides the window, the connection can hold the contents of the local pipe, the remote buffer and one chunk that
    // was read as the window filled.
    assert!(
        accepted_bytes >= window_bytes
            && accepted_bytes <= window_bytes + (256 << 10) + (1 << 20) + (128 << 10),
        "{accepted_bytes}"
    );
    drop(remote);
}

#[tokio::test(start_paused = true)]
async fn delays_eof_until_after_data() {
    let (mut local, mut remote) = delayed_pair(MAX_IN_FLIGHT_BYTES);
    let started_at = Instant::now();
    local.write_all(b"last words").await.unwrap();
    drop(local);
    let mut received_bytes = Vec::new();
    remote.read_to_end(&mut received_bytes).await.unwrap();
    assert_eq!(received_bytes, b"last words");
    assert!(started_at.elapsed() >= ONE_WAY_DELAY, "{:?}", started_at.elapsed());
}

#[tokio::test(start_paused = true)]
async fn supports_half_close() {
    let (mut local, mut remote) = delayed_pair(MAX_IN_FLIGHT_BYTES);
    local.shutdown().await.unwrap();
    assert_eq!(remote.read(&mut [0; 1]).await.unwrap(), 0);
    remote.write_all(b"still here").await.unwrap();
    let mut buffer = [0; 10];
    local.read_exact(&mut buffer).await.unwrap();
    assert_eq!(&buffer, b"still here");
}

#[tokio::test(start_paused = true)]
async fn detects_closed_remote_end() {
    let (mut local, remote) = delayed_pair(MAX_IN_FLIGHT_BYTES);
    drop(remote);
    assert_eq!(local.read(&mut [0; 1]).await.unwrap(), 0, "its end arrives");
    // The first write succeeds locally. The error surfaces on a later one.
    let mut write_failed = false;
    for _ in 0..4 {
        write_failed |= local.write_all(b"x").await.is_err();
        tokio::time::sleep(2 * ONE_WAY_DELAY).await;
    }
    assert!(write_failed);
}

#[tokio::test]
async fn adds_configured_latency_over_real_sockets() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let echo_task = tokio::spawn(async move {
        let (mut socket, _) = listener.accept().await.unwrap();
        let (mut read, mut write) = socket.split();
        tokio::io::copy(&mut read, &mut write).await.unwrap();
    });
    let round_trip = Duration::from_millis(80);
    let started_at = Instant::now();
    let mut stream = WanConnector::new(round_trip).connect(&address, None).await.unwrap();
    assert!(started_at.elapsed() >= round_trip, "the handshake crosses the WAN too");
    // On a loaded machine most round trips are slower, so check only the fastest.
    let max_round_trip = round_trip + Duration::from_millis(60);
    let mut shortest_round_trip = Duration::MAX;
    for i in 0..100u8 {
        let started_at = Instant::now();
        stream.write_all(&[i]).await.unwrap();
        assert_eq!(stream.read_u8().await.unwrap(), i);
        shortest_round_trip = shortest_round_trip.min(started_at.elapsed());
        if i >= 4 && shortest_round_trip < max_round_trip {
            break;
        }
    }
    assert!(
        shortest_round_trip >= round_trip && shortest_round_trip < max_round_trip,
        "{shortest_round_trip:?}"
    );
    stream.shutdown().await.unwrap();
    assert_eq!(stream.read(&mut [0; 1]).await.unwrap(), 0);
    echo_task.await.unwrap();
}

#[tokio::test]
async fn refused_connection_fails_after_round_trip() {
    let address = {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        listener.local_addr().unwrap().to_string()
    };
    let round_trip = Duration::from_millis(30);
    let started_at = Instant::now();
    let error = WanConnector::new(round_trip).connect(&address, Some(1 << 20)).await.unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::ConnectionRefused);
    assert!(started_at.elapsed() >= round_trip);
}
