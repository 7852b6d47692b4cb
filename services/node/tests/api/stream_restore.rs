//! Tests the calls that restore a stream's lanes at their original offsets.

use bytes::Bytes;
use kafka_protocol::ResponseError::OffsetOutOfRange;
use meridian_sdk::{Client, ClientOptions, ConsumerOptions, Item, SdkError, StartFrom};
use meridian_types::{Cursor, Hlc, Lane, Offset, Origin, Partition, RegionId, StreamId, Timestamp};
use meridian_wire::{Reason, v1};

use crate::kafka_client::{KafkaClient, add_kafka_listener};
use crate::support::*;

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, SdkError>, reason: Reason) {
    assert!(matches!(&result, Err(SdkError::Refused(error)) if error.reason == reason), "{result:?}");
}

fn cursor_at(stream: StreamId, origin: Origin, next: u64) -> Cursor {
    let mut cursor = Cursor::start(stream);
    cursor.set(origin, Partition(0), Offset(next));
    cursor
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_lane_keeps_offsets_and_cursors() {
    let nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    let (us, eu) = (&nodes[0], &nodes[1]);
    let client =
        Client::connect(vec![format!("http://{}", us.config.listen.client)], ClientOptions::default())
            .unwrap();
    let (admin, stream) = (client.admin(), StreamId(us.create_stream("orders", 1).await.id));
    let lane = Lane { stream, partition: Partition(0), origin: Origin::first(RegionId(2)) };
    let (old_stream, old_origin) = (StreamId(stream.0 + 500), Origin::first(RegionId(1)));
    let source = v1::StreamSource {
        cluster_uuid: "00000000-0000-0000-0000-000000000007".to_owned(),
        stream_id: old_stream.0,
        origins: vec![v1::OriginMapping {
            source: Some(old_origin.into()),
            target: Some(lane.origin.into()),
        }],
        era: 1,
        ..Default::default()
    };
    admin.begin_stream_restore("orders", source.clone()).await.unwrap();
    assert!(admin.get_stream("orders").await.unwrap().restoring);

    // The backed-up cluster has issued the same producer id.
    let producer = eu.init_producer().await;
    let place = async |values: [&str; 2]| {
        let batches = [(0, 3), (1, 7)].map(|(index, offset): (usize, u64)| v1::PlacedBatch {
            offset,
            ends_gap: false,
            hlc: Hlc::at(Timestamp(offset)).0,
            batch: batch_of(&[values[index]], Some((producer, 0, index as i32))),
        });
        admin.place_batches("orders", lane, Offset::ZERO, batches.to_vec()).await
    };
    for _ in 0..2 {
        assert_eq!(place(["a", "b"]).await, Ok(Offset(8)));
    }
    assert_refused(place(["a", "other"]).await, Reason::OutOfSequence);
    assert_eq!(admin.place_batches("orders", lane, Offset::ZERO, Vec::new()).await, Ok(Offset(8)));
    let end_at = async |end: u64| {
        admin.end_stream_restore("orders", &cursor_at(stream, lane.origin, end), Bytes::new()).await
    };
    assert_refused(end_at(9).await, Reason::CatalogRefused);
    end_at(8).await.unwrap();

    eu.publish_batch(batch_request("orders", 0, batch_of(&["new"], Some((producer, 0, 0))))).await.unwrap();
    end_at(8).await.unwrap();
    assert_refused(admin.begin_stream_restore("orders", source).await, Reason::CatalogRefused);
    let first_new = Offset::ERA_LENGTH + 8;
    for (start, expected) in [(4, 7), (100, first_new), (first_new + 100, first_new)] {
        let from = StartFrom::Cursor(cursor_at(old_stream, old_origin, start));
        let mut consumer =
            client.consumer("orders", ConsumerOptions { from, ..ConsumerOptions::default() }).unwrap();
        while !matches!(consumer.next().await.unwrap(), Item::Event(_)) {}
        assert_eq!(consumer.cursor().unwrap().next(lane.origin, lane.partition), Offset(expected + 1));
    }
    let from = StartFrom::Cursor(cursor_at(stream, lane.origin, 2 * Offset::ERA_LENGTH));
    let mut consumer =
        client.consumer("orders", ConsumerOptions { from, ..ConsumerOptions::default() }).unwrap();
    let error = consumer.next().await.unwrap_err().to_string();
    assert!(error.contains("another copy of this restored stream"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kafka_fetch_crosses_holes_but_not_gaps() {
    let nodes = TestNode::start_regions(&["us"], add_kafka_listener).await;
    let (us, origin) = (&nodes[0], Origin::first(RegionId(1)));
    let client =
        Client::connect(vec![format!("http://{}", us.config.listen.client)], ClientOptions::default())
            .unwrap();
    let (admin, stream) = (client.admin(), StreamId(us.create_stream("orders", 1).await.id));
    let lane = Lane { stream, partition: Partition(0), origin };
    let source = v1::StreamSource {
        cluster_uuid: "00000000-0000-0000-0000-000000000007".to_owned(),
        stream_id: stream.0,
        origins: vec![v1::OriginMapping { source: Some(origin.into()), target: Some(origin.into()) }],
        era: 1,
        ..Default::default()
    };
    admin.begin_stream_restore("orders", source).await.unwrap();
    let placed = |offset: u64, hlc: u64| v1::PlacedBatch {
        offset,
        hlc,
        batch: batch_of(&["placed"], None),
        ends_gap: false,
    };
    let gap = v1::PlacedBatch { batch: Bytes::new(), ends_gap: true, ..placed(9, 3) };
    let batches = vec![placed(3, 1), placed(7, 2), gap, placed(12, 4)];
    for _ in 0..2 {
        assert_eq!(admin.place_batches("orders", lane, Offset::ZERO, batches.clone()).await, Ok(Offset(13)));
    }
    admin.end_stream_restore("orders", &cursor_at(stream, origin, 13), Bytes::new()).await.unwrap();

    let (mut kafka, new) = (KafkaClient::connect(us).await, Offset::ERA_LENGTH + 13);
    for (offset, expected) in
        [(0, Ok(vec![3, 7])), (5, Ok(vec![7])), (8, Err(OffsetOutOfRange)), (10, Ok(vec![12]))]
    {
        assert_eq!(kafka.fetch("orders", offset).await, expected, "offset {offset}");
    }
    // A position past the end waits for the next event.
    let publish = async {
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
        us.publish_values("orders", 0, &["new"]).await;
    };
    assert_eq!(tokio::join!(kafka.fetch("orders", 100), publish).0, Ok(vec![new]));
    assert_eq!(kafka.fetch("orders", (new + 5).cast_signed()).await, Err(OffsetOutOfRange));

    // The publish has taken the first batch's offset, so the second must not be stored.
    let late = vec![placed(new, 0), placed(new + 1, 0)];
    assert_refused(admin.place_batches("orders", lane, Offset(13), late).await, Reason::OutOfSequence);
    assert_eq!(admin.place_batches("orders", lane, Offset::ZERO, Vec::new()).await, Ok(Offset(new + 1)));

    // Offset 14 was lost, and is exactly one era before the lane's end.
    let lost = cursor_at(stream, origin, 14);
    admin.create_group("orders", "billing", StartFrom::Cursor(lost.clone()), None).await.unwrap();
    let end = StartFrom::Cursor(cursor_at(stream, origin, new + 1));
    assert_eq!(admin.reset_group("orders", "billing", end, true).await.unwrap().skipped, 1);

    // A trim at a lost offset stops at the restored end.
    let what_if = v1::get_retention_request::WhatIf::TrimmedBefore(lost.to_bytes().into());
    assert_eq!(admin.retention("orders", Some(what_if)).await.unwrap().lanes[0].kept_from, 13);
    admin.trim_stream("orders", &lost).await.unwrap();
    assert_eq!(kafka.fetch("orders", 12).await, Err(OffsetOutOfRange));
    assert_eq!(kafka.fetch("orders", 13).await, Ok(vec![new]));

    // Release 0.3.0 subtracts these offsets from that of the first event, to find events that a backup lacks.
    let kept = admin.retention("orders", None).await.unwrap().lanes.remove(0);
    assert_eq!((kept.first, kept.kept_from), (new, new));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn surviving_tenant_restores_lanes_outside_its_home() {
    let nodes = TestNode::start_regions(&["us", "eu", "ap"], |_| {}).await;
    let url = format!("http://{}", nodes[0].config.listen.client);
    crate::survival::survive(&url, "eu").await;
    let client = Client::connect(vec![url], ClientOptions::default()).unwrap();
    let admin = client.admin();
    let stream = StreamId(nodes[0].create_stream("orders", 1).await.id);
    // One lane is in the connected region, and the others' batches are forwarded.
    let origins = [1, 2, 3].map(|region| Origin::first(RegionId(region)));
    let mapping =
        |origin: Origin| v1::OriginMapping { source: Some(origin.into()), target: Some(origin.into()) };
    let source = v1::StreamSource {
        cluster_uuid: "00000000-0000-0000-0000-000000000007".to_owned(),
        stream_id: stream.0,
        origins: origins.map(mapping).to_vec(),
        era: 1,
        ..Default::default()
    };
    admin.begin_stream_restore("orders", source).await.unwrap();
    for origin in origins {
        let lane = Lane { stream, partition: Partition(0), origin };
        let batch =
            v1::PlacedBatch { offset: 0, hlc: 1, batch: batch_of(&["placed"], None), ends_gap: false };
        assert_eq!(admin.place_batches("orders", lane, Offset::ZERO, vec![batch]).await, Ok(Offset(1)));
    }
    // A backup and a resumed restore both look up the end.
    client.latest("orders").await.unwrap();
}
