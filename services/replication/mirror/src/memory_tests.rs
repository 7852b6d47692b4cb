//! Tests that links stay within the node's budgets, and that stalled peers do not starve the others.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use futures::{FutureExt as _, Stream, StreamExt as _, stream};
use http_body::Frame;
use http_body_util::StreamBody;
use meridian_types::NodeId;
use meridian_wire::v1;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::{sleep, timeout};
use tonic::body::Body;
use tonic::codegen::http::HeaderMap;
use tonic::{Code, Status};

use super::*;
use crate::budget::{PRIVATE_BYTES, Reservations};
use crate::decoder::ResponseDecoder;
use crate::{MessageEncoder, ProtobufFieldPath};

const CREDIT_BYTES: usize = 16 << 20;
const DEADLOCK_TIMEOUT: Duration = Duration::from_secs(3600);

fn region(number: usize) -> RegionName {
    RegionName::new(format!("r{number}")).unwrap()
}

fn frames_response(wire_bytes: usize, uncompressed_bytes: usize) -> v1::LinkResponse {
    let frames: Bytes = (0..wire_bytes).map(|index| index as u8).collect();
    let frames =
        v1::Frames { frames, uncompressed_bytes: uncompressed_bytes as u64, ..v1::Frames::default() };
    v1::LinkResponse { response: Some(v1::link_response::Response::Frames(frames)) }
}

fn encode(responses: &[v1::LinkResponse]) -> Vec<u8> {
    let mut encoder = MessageEncoder::default();
    for response in responses {
        encoder.push_frames(response, ProtobufFieldPath::LINK_FRAMES, &[]);
    }
    encoder.finish().concat()
}

fn data(bytes: &[u8]) -> Frame<Bytes> {
    Frame::data(Bytes::copy_from_slice(bytes))
}

fn decoder(frames: impl Stream<Item = Frame<Bytes>> + Send + 'static) -> ResponseDecoder {
    ResponseDecoder::new(Body::new(StreamBody::new(frames.map(Ok::<_, Status>))))
}

fn random_size(rng: &mut StdRng) -> usize {
    [1000, 2 << 20, MAX_READ_BYTES][rng.random_range(0..3_usize)]
}

#[tokio::test(start_paused = true)]
async fn links_receive_within_the_node_budget_while_three_regions_stall() {
    let limit_bytes = REGION_SHARES * (CREDIT_BYTES + MAX_MESSAGE_BYTES);
    for seed in 0..10 {
        let (mut rng, memory) = (StdRng::seed_from_u64(seed), LinkMemory::new(CREDIT_BYTES));
        let (mut stalled, mut receivers) = (Vec::new(), Vec::new());
        let held_bytes = Arc::new(Mutex::new(0_usize));
        for link in 0..12 {
            let budgets = memory.budgets_for_link();
            for _ in 0..9 {
                if link < 3 {
                    // The source announces 16 MiB, and sends nothing more.
                    let prefix = stream::iter([data(&[0, 1, 0, 0, 0])]).chain(stream::pending());
                    let mut responses = decoder(prefix).within(budgets.clone());
                    stalled.push(tokio::spawn(async move { responses.next().await.is_some() }));
                    continue;
                }
                let sizes: Vec<usize> = (0..5).map(|_| random_size(&mut rng)).collect();
                let sent: Vec<_> = sizes.iter().map(|size| frames_response(100, *size)).collect();
                let chunks: Vec<_> = encode(&sent).chunks(rng.random_range(1..300)).map(data).collect();
                let mut responses = decoder(stream::iter(chunks)).within(budgets.clone());
                let (held_bytes, disk_delay) =
                    (held_bytes.clone(), Duration::from_millis(rng.random_range(1..50)));
                receivers.push(tokio::spawn(async move {
                    let mut peak_bytes = 0_usize;
                    for (expected, size) in sent.into_iter().zip(sizes) {
                        let (response, _reservation) = responses.next().await.unwrap().unwrap().unwrap();
                        assert_eq!(response, expected);
                        *held_bytes.lock() += size;
                        peak_bytes = peak_bytes.max(*held_bytes.lock());
                        sleep(disk_delay).await;
                        *held_bytes.lock() -= size;
                    }
                    assert!(responses.next().await.unwrap().unwrap().is_none());
                    peak_bytes
                }));
            }
        }
        let peaks = timeout(DEADLOCK_TIMEOUT, join_all(receivers)).await.expect("no link starves");
        let peak_bytes = peaks.into_iter().map(Result::unwrap).max().unwrap();
        let expected_bytes = limit_bytes / 2..=limit_bytes + 9 * PRIVATE_BYTES;
        assert!(expected_bytes.contains(&peak_bytes), "seed {seed}: {peak_bytes}");
        assert_eq!(memory.reserved_bytes(), 3 * MAX_MESSAGE_BYTES, "seed {seed}");
        assert!(memory.budgets_for_link().decoding.try_reserve(MAX_MESSAGE_BYTES).is_some());
        for task in stalled {
            task.abort();
            assert!(task.await.is_err());
        }
        assert_eq!(memory.reserved_bytes(), 0, "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn feeds_send_within_the_node_budget_while_two_regions_and_a_node_stall() {
    for seed in 0..10 {
        let (mut rng, memory) = (StdRng::seed_from_u64(seed), Arc::new(LinkMemory::new(CREDIT_BYTES)));
        let mut senders = Vec::new();
        for node in 0..81 {
            let budget = memory.budget_for_feed(&region(node / 9));
            for _ in 0..6 {
                let (budget, memory, size) = (budget.clone(), memory.clone(), random_size(&mut rng));
                let is_stalled = node <= 18;
                let write_time = Duration::from_millis(rng.random_range(1..50));
                let task = tokio::spawn(async move {
                    let mut reservation = budget.reserve(MAX_READ_BYTES).await;
                    assert!(memory.reserved_bytes() <= REGION_SHARES * SEND_BYTES_PER_REGION, "seed {seed}");
                    reservation.shrink_to(size);
                    sleep(if is_stalled { 2 * DEADLOCK_TIMEOUT } else { write_time }).await;
                });
                senders.extend((!is_stalled).then_some(task));
            }
        }
        let results = timeout(DEADLOCK_TIMEOUT, join_all(senders)).await.expect("no feed starves");
        assert!(results.iter().all(Result::is_ok), "seed {seed}");
    }
}

#[test]
fn small_messages_and_searches_pass_an_exhausted_budget() {
    let memory = LinkMemory::new(CREDIT_BYTES);
    let held: Vec<_> =
        (0..20).filter_map(|number| memory.budget_for_feed(&region(number)).try_reserve(32 << 20)).collect();
    assert_eq!(held.len(), 12);
    let budget = memory.budget_for_feed(&region(21));
    let small = budget.try_reserve(PRIVATE_BYTES).unwrap();
    let mut next = budget.reserve(1).boxed();
    assert!((&mut next).now_or_never().is_none());
    drop(small);
    assert!(next.now_or_never().is_some());
    assert!(memory.budget_for_ranges().try_reserve(MAX_READ_BYTES).is_some());
}

#[test]
fn memory_is_freed_as_frames_are_stored_or_written() {
    let (budget, mut reservations) = (Budget::new(3 << 20), Reservations::default());
    for _ in 0..3 {
        reservations.push(budget.try_reserve(1 << 20).unwrap());
    }
    reservations.shrink_to(1536 << 10);
    assert!(budget.try_reserve(1537 << 10).is_none() && budget.try_reserve(1536 << 10).is_some());
    let mut chunks = reservations.attach_to(vec![Bytes::from("a"), Bytes::from("b")]);
    assert_eq!(chunks.remove(0), "a");
    assert_eq!((budget.reserved_bytes(), &chunks[0][..]), (1536 << 10, &b"b"[..]));
    drop(chunks);
    assert_eq!(budget.reserved_bytes(), 0);
}

#[test]
fn windows_shrink_only_in_large_clusters() {
    let memory = LinkMemory::new(64 << 20);
    let windows_kib = [(0, 0), (2, 3), (3, 3), (9, 9), (19, 30)].map(|(regions, size): (usize, usize)| {
        let nodes: Vec<_> = (0..regions * size)
            .map(|id| SourceNode { region: region(id / size), node: NodeId(id as u32) })
            .collect();
        assert!(nodes.len() * memory.window_bytes(&nodes) <= 512 << 20);
        memory.window_bytes(&nodes) >> 10
    });
    assert_eq!(windows_kib, [65_536, 65_536, 32_768, 4096, 512]);
}

#[tokio::test]
async fn decoder_reports_statuses_and_invalid_messages() {
    let mut trailers = HeaderMap::new();
    Status::not_found("gone").add_header(&mut trailers).unwrap();
    for (frame, code) in [
        (Frame::trailers(trailers), Code::NotFound),
        (data(&[0, 2, 0, 0, 1]), Code::OutOfRange),
        (data(&[1, 0, 0, 0, 0]), Code::OutOfRange),
        (data(&[0, 0]), Code::Internal),
        (data(&[0, 0, 0, 0, 2, 8]), Code::Internal),
        (data(&[0, 0, 0, 0, 1, 255]), Code::Internal),
    ] {
        let mut decoder = decoder(stream::iter([data(&encode(&[frames_response(9, 0)])), frame]));
        assert_eq!(decoder.message().await.unwrap(), Some(frames_response(9, 0)));
        assert_eq!(decoder.message().await.unwrap_err().code(), code);
    }
}
