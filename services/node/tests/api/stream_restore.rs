//! Tests the calls that restore a stream's lanes at their original offsets.

use bytes::Bytes;
use meridian_sdk::{Client, ClientOptions, ConsumerOptions, Item, SdkError, StartFrom};
use meridian_types::{Cursor, Hlc, Lane, Offset, Origin, Partition, RegionId, StreamId, Timestamp};
use meridian_wire::{Reason, v1};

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
    for (start, expected) in [(4, 7), (100, Offset::ERA_LENGTH + 8)] {
        let from = StartFrom::Cursor(cursor_at(old_stream, old_origin, start));
        let mut consumer =
            client.consumer("orders", ConsumerOptions { from, ..ConsumerOptions::default() }).unwrap();
        while !matches!(consumer.next().await.unwrap(), Item::Event(_)) {}
        assert_eq!(consumer.cursor().unwrap().next(lane.origin, lane.partition), Offset(expected + 1));
    }
}
