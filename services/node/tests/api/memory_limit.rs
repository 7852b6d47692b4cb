//! Tests that a cluster still carries the largest batches when a memory limit has lowered all limits to their minimums.

use meridian_node::config::{ByteSize, NodeConfig, RaftSection};
use meridian_types::limits::{BATCH_BYTES, DEFAULT_SHARDS, EVENT_BYTES};
use meridian_wire::v1::subscribe_response::Response;

use crate::mirror_retention::wait_for_offset_range;
use crate::subscribe::{AMPLE_CREDIT_BYTES, SubscriptionReader, from_earliest, values_by_partition};
use crate::support::*;

const EVENTS_PER_BATCH: usize = BATCH_BYTES / EVENT_BYTES;

/// Configures a node of a cluster of two regions with the default number of shards, and limits it to 512 MiB.
fn configure_small_node(config: &mut NodeConfig) {
    // The harness lists one region per node.
    config.cluster.regions.truncate(2);
    for region in &mut config.cluster.regions {
        region.shards = DEFAULT_SHARDS;
    }
    config.raft = RaftSection::default();
    config.runtime.workers = 1;
    // Only a parsed configuration knows which limits were left at their defaults.
    *config = NodeConfig::parse(&config.file, &config.to_toml().unwrap()).unwrap();
    config.limits.memory = Some(ByteSize::from_mib(512));
}

async fn read_values(node: &TestNode, count: usize) -> Vec<String> {
    let mut reader = SubscriptionReader::open(node, "a", from_earliest(), AMPLE_CREDIT_BYTES).await;
    let mut values = Vec::new();
    while values.len() < count {
        if let Response::Batch(batch) = reader.next().await.unwrap() {
            values.extend(values_by_partition(&[batch]).into_values().flatten());
        }
    }
    values
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn largest_batches_are_replicated_mirrored_and_read_at_the_minimum_limits() {
    let nodes = TestNode::start_regions(&["us", "eu", "us", "eu", "us", "eu"], configure_small_node).await;
    nodes[0].create_stream("a", 1).await;
    let producer_id = nodes[0].init_producer().await;

    // Publish through each node of `us`, so that two of the batches are forwarded to the shard's leader.
    let mut published_values = Vec::new();
    for (node, letter) in nodes.iter().step_by(2).zip(["x", "y", "z"]) {
        let value = letter.repeat(EVENT_BYTES - 32);
        let sequence = i32::try_from(published_values.len()).unwrap();
        let batch = batch_of(&[value.as_str(); EVENTS_PER_BATCH], Some((producer_id, 0, sequence)));
        assert!(BATCH_BYTES - batch.len() < 256, "the batch has only {} bytes", batch.len());
        // The node may not know the stream yet. Retries are safe, because the producer is idempotent.
        wait_until("the batch is published", async || {
            node.publish_batch(batch_request("a", 0, batch.clone())).await.is_ok()
        })
        .await;
        published_values.extend(vec![value; EVENTS_PER_BATCH]);
    }

    for node in &nodes {
        let id = node.config.node.id;
        wait_for_offset_range(node, "a", 0, published_values.len() as u64).await;
        let has_same_values = read_values(node, published_values.len()).await == published_values;
        assert!(has_same_values, "node {id} delivered different events");
        // With the default limits, the bound is over 5 GiB.
        let bound_mib = node.read_metric("meridian_memory_bound_bytes").await >> 20;
        assert!(bound_mib <= 1280, "node {id} has a memory bound of {bound_mib} MiB");
    }
}
