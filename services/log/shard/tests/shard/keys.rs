//! Tests that a leader stores each idempotency key once, after a crash or a lost index, and until the key expires.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use meridian_batch::{BatchBuilder, Codec, Event};
use meridian_shard::{LaneRetention, PublishAck, PublishKeys, ShardPublishRequest, lane_keys};
use meridian_storage::StateRow;
use meridian_storage::index::MemoryKeyValueStore;
use meridian_storage::index::key_page::{HashedKey, HashedKeys, KeyPage};
use meridian_types::settings::IdempotencyWindow;
use meridian_types::{Hlc, Lane, Offset, TenantId, Timestamp};

use crate::cleaner::clean_until;
use crate::node::{
    LOCAL_ORIGIN, NodeProcess, STREAM, SimNode, build_publish, local_shard, partition_in_shard, runtime,
};

fn lane() -> Lane {
    Lane { stream: STREAM, partition: partition_in_shard(0), origin: LOCAL_ORIGIN }
}

fn hashed(key: &str, content: &str) -> HashedKeys {
    [HashedKey::new(key, content.as_bytes())].into_iter().collect()
}

fn request(keys: HashedKeys, is_claim: bool) -> ShardPublishRequest {
    let (mut builder, event_count) = (BatchBuilder::new(Codec::None), if is_claim { 0 } else { keys.len() });
    for _ in 0..event_count {
        builder.push(&Event::default()).unwrap();
    }
    ShardPublishRequest {
        batch: if is_claim { Bytes::new() } else { builder.build().unwrap() },
        event_count: event_count as u32,
        producer: None,
        keys: Some(Box::new(PublishKeys { keys, write_revision: 0, not_before: Timestamp(0), is_claim })),
        ..build_publish(lane().partition, 0, 1, 0)
    }
}

async fn publish(process: &NodeProcess, request: ShardPublishRequest) -> PublishAck {
    process.host.get(local_shard(0)).unwrap().publish(request).await.unwrap()
}

/// Returns the event's offset, or `None` if it was not stored.
async fn store(process: &NodeProcess, key: &str, content: &str) -> Option<u64> {
    let ack = publish(process, request(hashed(key, content), false)).await;
    (!ack.is_duplicate).then_some(ack.base_offset.0)
}

/// Starts the node, runs `test`, and stops the node. The index reverts to its last flush.
fn with_process(node: &mut SimNode, test: impl AsyncFnOnce(&NodeProcess)) {
    let runtime = runtime();
    let process = runtime.block_on(async {
        let process = node.start().unwrap();
        assert!(process.wait_ready().await);
        test(&process).await;
        process
    });
    drop(runtime);
    node.shut_down(process);
}

#[test]
fn key_is_stored_once_and_only_with_its_claimed_content() {
    let mut node = SimNode::new(1);
    with_process(&mut node, async |process| {
        // The second request arrives before the first is applied.
        assert_eq!(tokio::join!(store(process, "a", "1"), store(process, "a", "1")), (Some(0), None));
        for is_duplicate in [false, true] {
            assert_eq!(publish(process, request(hashed("b", "1"), true)).await.is_duplicate, is_duplicate);
        }
    });
    node.kv = Arc::new(MemoryKeyValueStore::new());
    with_process(&mut node, async |process| {
        for (key, content, offset) in
            [("a", "1", None), ("b", "2", None), ("b", "1", Some(1)), ("b", "1", None)]
        {
            assert_eq!(store(process, key, content).await, offset, "{key} {content}");
        }
    });
}

#[test]
fn page_without_its_batch_does_not_name_a_later_event() {
    let mut node = SimNode::new(2);
    with_process(&mut node, async |process| {
        let (base_offset, keys) = (Some(Offset::ZERO), hashed("a", "1"));
        let page = KeyPage {
            lane: lane(),
            number: 1,
            hlc: Hlc(1),
            write_revision: 0,
            base_offset,
            is_copy: false,
            keys,
        };
        let (shard, payload) =
            (process.host.get(local_shard(0)).unwrap(), StateRow::encode_all(&[page.to_row()]));
        shard.store_state_rows(TenantId::DEFAULT, payload).await.unwrap();
    });
    with_process(&mut node, async |process| {
        assert_eq!(
            publish(process, build_publish(lane().partition, 0, 1, 0)).await.base_offset,
            Offset::ZERO
        );
    });
    node.kv = Arc::new(MemoryKeyValueStore::new());
    with_process(&mut node, async |process| assert_eq!(store(process, "a", "1").await, Some(1)));
}

#[test]
fn keys_outlive_their_events_and_free_their_space_when_they_expire() {
    let mut node = SimNode::new(3);
    let retention = |idempotency_window| -> meridian_shard::RetentionLookup {
        Arc::new(move |_| {
            Some(LaneRetention {
                max_retained_bytes: Some(0),
                idempotency_window,
                ..LaneRetention::default()
            })
        })
    };
    with_process(&mut node, async |process| {
        let mut seqs = Vec::new();
        for batch in 0..100 {
            let keys = (0..100).map(|index| HashedKey::new(&format!("{batch}-{index}"), b"")).collect();
            seqs.push(publish(process, request(keys, false)).await.seq);
        }
        let is_first_batch_dropped = |process: &NodeProcess| {
            process.index.dropped_seq_range(local_shard(0), seqs[0]).unwrap().is_some()
        };
        clean_until(process, retention(None), is_first_batch_dropped).await;
    });
    node.kv = Arc::new(MemoryKeyValueStore::new());
    with_process(&mut node, async |process| {
        assert_eq!(store(process, "0-0", "").await, None);
        let (reader, initial_bytes) = (process.host.reader(), process.host.stored_bytes());
        clean_until(process, retention(Some(IdempotencyWindow(Duration::ZERO))), |process| {
            process.host.stored_bytes() < initial_bytes / 2
                && lane_keys(&reader, local_shard(0), lane()).last_page_number().unwrap() == 0
        })
        .await;
        assert_eq!(store(process, "0-0", "").await, Some(10_000));
    });
}
