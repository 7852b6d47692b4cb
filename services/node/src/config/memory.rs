//! Computes the upper bound on a node's memory use from its configured limits.

use meridian_admin::read_server::MAX_IN_FLIGHT_BYTES_PER_PEER;
use meridian_gateway::gateway::budgets::USAGE_METERING_BUDGET_BYTES;
use meridian_gateway::gateway::quota_table::THROTTLED_PUBLISH_BUDGET_BYTES;
use meridian_groups::runtime::memory::MAX_MEMORY_OVERSHOOT_BYTES;
use meridian_mirror::LinkMemory;
use meridian_reads::reads::TOTAL_DIGEST_MEMORY_BYTES;
use meridian_transport::connections::MAX_OPEN_REJECTED_CONNECTIONS;

use super::telemetry::MAX_TRACE_QUEUE_BYTES;
use super::{ByteSize, NodeConfig, TieringSection};

/// Fixed overhead: code, threads, the catalog, RocksDB's internal structures and memory retained by the allocator.
const BASE_MEMORY_BYTES: u64 = 192 << 20;
/// Memory for the shard placement Raft group: two memtables, its log cache, threads and channels.
const PLACEMENT_MEMORY_BYTES: u64 = 48 << 20;
/// Memory needed for each of the region's other nodes, excluding outbound replication. Covers the flow-control windows
/// of the connections to and from that peer, plus two copies of the data that the peer is reading from this node.
const MEMORY_BYTES_PER_REGION_PEER: u64 = 2 * MAX_IN_FLIGHT_BYTES_PER_PEER + (24 << 20);
/// Memory for each lane watch: a gRPC stream through which a subscription on another node of the region learns of
/// changes to this node's lanes.
const MEMORY_BYTES_PER_LANE_WATCH: u64 = 32 << 10;
pub(super) const DEFAULT_MAX_CACHED_PRODUCERS: u64 = 10_000;
/// Memory per shard for the state of `DEFAULT_MAX_CACHED_PRODUCERS` idempotent producers.
const PRODUCER_MEMORY_BYTES_PER_SHARD: u64 = 4 << 20;
/// Memory per client connection for one incoming HTTP/2 frame, excluding the flow-control window.
const MEMORY_BYTES_PER_CONNECTION: u64 = 192 << 10;
/// TLS overhead per connection: the read-ahead buffer, one decrypted record and the encrypted send buffer.
const TLS_MEMORY_BYTES_PER_CONNECTION: u64 = 256 << 10;
/// Memory per request. It covers the headers, a small decoded message, a frame that is waiting for capacity, and the
/// response that HTTP/2 buffers until the client reads it.
const MEMORY_BYTES_PER_REQUEST: u64 = 768 << 10;
/// Memory per subscription, excluding its request. Covers its cursor, the state of each lane of a maximum-size stream
/// in three regions, and the lanes reported by other nodes.
const MEMORY_BYTES_PER_SUBSCRIPTION: u64 = 768 << 10;
/// Memory for volume reads: the cached spans of volume files, the cached large frames, and unused read buffers.
const VOLUME_READ_MEMORY_BYTES: u64 = (12 + 20 + 12) << 20;
/// Memory for repairing one chunk of damaged frames: the received frames, one more maximum-size message, and the write
/// buffer.
const REPAIR_MEMORY_BYTES: u64 = 64 << 20;
/// Memory for event tracing: batches queued for inspection, one decompressed batch, and spans queued for export.
const TRACING_MEMORY_BYTES: u64 = MAX_TRACE_QUEUE_BYTES as u64 + (40 << 20);

/// The memory limit that `meridian_kafka` enforces for Kafka group members and share sessions.
const KAFKA_GROUP_MEMORY_BYTES: u64 = 64 << 20;
/// Memory for the schema registry's REST listener: its connections, and the large requests that it serves at a time.
const SCHEMA_REGISTRY_MEMORY_BYTES: u64 = 384 << 20;

/// The dimensions of the cluster that a node's memory use depends on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterSize {
    /// Number of other nodes in this node's region.
    pub region_peer_count: usize,
    pub remote_region_count: usize,
    pub remote_node_count: usize,
    /// Number of shards that this node's region stores, including mirrors.
    pub shard_count: usize,
}

impl NodeConfig {
    /// Returns an upper bound on the process's memory use, whatever clients and peers do. The bound includes:
    ///
    /// - the process, the index, and each shard's newest frames and producer state;
    /// - three copies of in-flight publishes (received, stored and written), and a fourth with a Kafka listener, which
    ///   copies requests;
    /// - decoded events and responses of large publishes, large cursors, and digests of many lanes;
    /// - two copies of in-flight deliveries (read and sent), the excess of batches delivered in parts, and responses
    ///   cached for other readers of the same stream;
    /// - the first batches of publishers that are waiting for quota;
    /// - usage frames being written to and read from the log. The running node adds the ledger's size to its metric;
    /// - the keys of latest-by-key readers;
    /// - consumer groups and work queues, with their pending log writes;
    /// - each connection's window (also while it is being rejected), each request's HTTP/2 response buffer, and each
    ///   subscription's lane state;
    /// - the placement Raft group and, for each other node in the region, data in flight in both directions and its
    ///   subscriptions' reads;
    /// - the budgets that all links share, and the connections to each node of another region;
    /// - the caches of volume reads;
    /// - frames fetched to repair damaged ones;
    /// - log compaction's key table;
    /// - with a bucket, its cache and the segments being read and written;
    /// - with tracing enabled, batches and spans queued for the collector.
    pub fn memory_upper_bound(&self) -> ByteSize {
        self.memory_upper_bound_for(self.configured_cluster_size())
    }

    /// The size of the cluster as `[cluster]` describes it, which excludes later changes.
    pub fn configured_cluster_size(&self) -> ClusterSize {
        let (regions, nodes) = (&self.cluster.regions, &self.cluster.nodes);
        ClusterSize {
            region_peer_count: self.region_peer_count(),
            remote_region_count: regions.iter().filter(|region| region.name != self.node.region).count(),
            remote_node_count: nodes.iter().filter(|node| node.region != self.node.region).count(),
            shard_count: regions.iter().map(|region| usize::from(region.shards)).sum(),
        }
    }

    /// Like [`Self::memory_upper_bound`], for a cluster whose size has changed since it was bootstrapped.
    pub fn memory_upper_bound_for(&self, size: ClusterSize) -> ByteSize {
        let limits = &self.limits;
        let (region_peer_count, shard_count) = (size.region_peer_count as u64, size.shard_count as u64);
        let link_bytes = LinkMemory::upper_bound_bytes(
            limits.link_credit_bytes_usize(),
            size.remote_region_count,
            size.remote_node_count,
        );
        let bytes_per_connection = match self.tls.effective_client_mode() {
            Some(_) => MEMORY_BYTES_PER_CONNECTION + TLS_MEMORY_BYTES_PER_CONNECTION,
            None => MEMORY_BYTES_PER_CONNECTION,
        };
        let producer_bytes_per_shard = PRODUCER_MEMORY_BYTES_PER_SHARD * limits.internal.max_cached_producers
            / DEFAULT_MAX_CACHED_PRODUCERS;
        let memory_bytes_by_component = [
            BASE_MEMORY_BYTES,
            PLACEMENT_MEMORY_BYTES,
            region_peer_count
                .saturating_mul(limits.replication_bytes.0.saturating_add(MEMORY_BYTES_PER_REGION_PEER)),
            region_peer_count
                .saturating_mul(limits.subscribers as u64)
                .saturating_mul(MEMORY_BYTES_PER_LANE_WATCH),
            limits.index_memory_bytes.0,
            limits.tail_bytes.0,
            shard_count.saturating_mul(producer_bytes_per_shard),
            limits.publish_bytes_in_flight.0.saturating_mul(if self.listen.kafka.is_some() { 4 } else { 3 }),
            limits.internal.gateway_memory_limits.total_bytes(),
            TOTAL_DIGEST_MEMORY_BYTES,
            THROTTLED_PUBLISH_BUDGET_BYTES,
            USAGE_METERING_BUDGET_BYTES,
            limits.delivery_bytes_in_flight.0.saturating_mul(2),
            limits.latest_by_key_bytes.0,
            self.listen.kafka.map_or(0, |_| KAFKA_GROUP_MEMORY_BYTES),
            self.listen.schema_registry.map_or(0, |_| SCHEMA_REGISTRY_MEMORY_BYTES),
            limits.group_bytes.0.saturating_add(MAX_MEMORY_OVERSHOOT_BYTES),
            (limits.connections as u64)
                .saturating_add(MAX_OPEN_REJECTED_CONNECTIONS as u64)
                .saturating_mul(limits.connection_window_bytes.0.saturating_add(bytes_per_connection)),
            (limits.requests as u64).saturating_mul(MEMORY_BYTES_PER_REQUEST),
            (limits.subscribers as u64).saturating_mul(MEMORY_BYTES_PER_SUBSCRIPTION),
            link_bytes as u64,
            VOLUME_READ_MEMORY_BYTES,
            self.storage.max_round_bytes.0.saturating_mul(2),
            REPAIR_MEMORY_BYTES,
            limits.internal.key_table_bytes,
            tiering_memory_bytes(&self.tiering),
            if self.telemetry.traces { TRACING_MEMORY_BYTES } else { 0 },
        ];
        ByteSize(memory_bytes_by_component.into_iter().fold(0, u64::saturating_add))
    }
}

fn tiering_memory_bytes(tiering: &TieringSection) -> u64 {
    if tiering.url.is_none() {
        return 0;
    }
    // Reads count towards the cache, and hold both the ciphertext and the plaintext while they decrypt.
    let read_bytes = tiering.cache_bytes.0.saturating_mul(2);
    // Each of four workers holds four copies of a segment that it rewrites, and one batch of the maximum size.
    read_bytes.saturating_add(4 * (4 * tiering.segment_bytes.0 + (8 << 20)))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::config::tests_support::{node_config, node_entry};

    #[test]
    fn every_limit_adds_to_memory_bound() {
        let config = node_config(1, Path::new("x"));
        let baseline_bytes = config.memory_upper_bound().0;
        let memory_bound_increase = |change: &dyn Fn(&mut NodeConfig)| {
            let mut config = config.clone();
            change(&mut config);
            config.memory_upper_bound().0 - baseline_bytes
        };
        assert_eq!(memory_bound_increase(&|c| c.limits.publish_bytes_in_flight.0 += 10), 30);
        assert_eq!(memory_bound_increase(&|c| c.limits.delivery_bytes_in_flight.0 += 10), 20);
        assert_eq!(memory_bound_increase(&|c| c.limits.latest_by_key_bytes.0 += 10), 10);
        assert_eq!(memory_bound_increase(&|c| c.limits.group_bytes.0 += 10), 10);
        assert_eq!(memory_bound_increase(&|c| c.limits.internal.key_table_bytes += 10), 10);
        assert_eq!(memory_bound_increase(&|c| c.tiering.url = Some("x".into())), 416 << 20);
        assert_eq!(memory_bound_increase(&|c| c.limits.tail_bytes.0 += 10), 10);
        assert_eq!(memory_bound_increase(&|c| c.limits.index_memory_bytes.0 += 10), 10);
        assert_eq!(
            memory_bound_increase(&|c| c.limits.connections += 1),
            MEMORY_BYTES_PER_CONNECTION + (1 << 20)
        );
        assert_eq!(
            memory_bound_increase(&|c| c.limits.connection_window_bytes.0 += 1),
            1024 + MAX_OPEN_REJECTED_CONNECTIONS as u64
        );
        let connection_count = (config.limits.connections + MAX_OPEN_REJECTED_CONNECTIONS) as u64;
        assert_eq!(
            memory_bound_increase(&|c| c.tls.client_cert = Some("x".into())),
            connection_count * TLS_MEMORY_BYTES_PER_CONNECTION
        );
        let kafka_address = Some(std::net::SocketAddr::from(([127, 0, 0, 1], 9092)));
        assert_eq!(
            memory_bound_increase(&|c| c.listen.kafka = kafka_address),
            config.limits.publish_bytes_in_flight.0 + KAFKA_GROUP_MEMORY_BYTES
        );
        assert_eq!(memory_bound_increase(&|c| c.limits.requests += 1), MEMORY_BYTES_PER_REQUEST);
        assert_eq!(memory_bound_increase(&|c| c.telemetry.traces = true), TRACING_MEMORY_BYTES);
        assert_eq!(memory_bound_increase(&|c| c.limits.subscribers += 1), MEMORY_BYTES_PER_SUBSCRIPTION);
        assert_eq!(memory_bound_increase(&|c| c.limits.link_credit_bytes.0 += 10), 30);
        assert_eq!(
            memory_bound_increase(&|c| c.cluster.regions[0].shards += 1),
            PRODUCER_MEMORY_BYTES_PER_SHARD
        );
        assert_eq!(memory_bound_increase(&|c| c.limits.replication_bytes.0 += 10), 0, "alone in its region");
        let mut three_node_config = config.clone();
        for id in [3, 4] {
            three_node_config.cluster.nodes.push(node_entry(id, "us"));
        }
        three_node_config.validate().unwrap();
        let lane_watch_bytes = three_node_config.limits.subscribers as u64 * MEMORY_BYTES_PER_LANE_WATCH;
        let peer_bytes = 2
            * (three_node_config.limits.replication_bytes.0
                + MEMORY_BYTES_PER_REGION_PEER
                + lane_watch_bytes);
        assert_eq!(
            three_node_config.memory_upper_bound().0 - baseline_bytes,
            peer_bytes,
            "only those of its own region"
        );
        let link_mib = [(2, 6), (9, 81), (19, 570)].map(|(remote_region_count, remote_node_count)| {
            let alone = ClusterSize {
                remote_region_count: 0,
                remote_node_count: 0,
                ..config.configured_cluster_size()
            };
            let linked = ClusterSize { remote_region_count, remote_node_count, ..alone };
            (config.memory_upper_bound_for(linked).0 - config.memory_upper_bound_for(alone).0) >> 20
        });
        assert_eq!(link_mib, [1038, 1728 + 81 * 5, 1728 + 570 * 5]);
        let mut max_requests_config = config;
        max_requests_config.limits.requests = usize::MAX;
        assert_eq!(max_requests_config.memory_upper_bound(), ByteSize(u64::MAX), "no overflow");
    }
}
