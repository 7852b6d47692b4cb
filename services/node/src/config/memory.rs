//! Computes the upper bound on a node's memory use from its configured limits.

use meridian_admin::read_server::PEER_READ_BUDGET_BYTES;
use meridian_gateway::gateway::budgets::{
    CURSOR_BUDGET_BYTES, DECODED_EVENTS_BUDGET_BYTES, UNPACK_BUDGET_BYTES, USAGE_METERING_BUDGET_BYTES,
};
use meridian_gateway::gateway::quota_table::THROTTLED_BATCH_BYTES;
use meridian_gateway::gateway::shared_readers::RESPONSE_CACHE_BYTES;
use meridian_groups::runtime::memory::MAX_GROUP_OVERSHOOT_BYTES;
use meridian_reads::reads::DIGEST_MEMORY_BYTES;
use meridian_transport::connections::MAX_REJECTED_CONNECTIONS;

use super::telemetry::MAX_TRACE_QUEUE_BYTES;
use super::{ByteSize, NodeConfig};

/// Fixed overhead: code, threads, the catalog, RocksDB's internal structures and memory retained by the allocator.
const BASE_MEMORY_BYTES: u64 = 192 << 20;
/// Memory for the shard placement Raft group: two memtables, its log cache, threads and channels.
const PLACEMENT_MEMORY_BYTES: u64 = 48 << 20;
/// Memory per other node in the region, excluding outbound replication. Covers the flow-control windows of the
/// connections to and from that node, plus two copies of the data that it is reading from this node.
const REGION_PEER_MEMORY_BYTES: u64 = 2 * PEER_READ_BUDGET_BYTES + (24 << 20);
/// Memory per subscription on another node of the region that watches this node's lanes.
const LANE_WATCH_MEMORY_BYTES: u64 = 32 << 10;
/// Memory per shard for idempotent producer state.
const SHARD_MEMORY_BYTES: u64 = 4 << 20;
/// Memory per client connection for one incoming HTTP/2 frame, excluding the flow-control window.
const CONNECTION_MEMORY_BYTES: u64 = 192 << 10;
/// TLS overhead per connection: two incoming records, one decrypted record and the encrypted send buffer.
const TLS_OVERHEAD_BYTES: u64 = 160 << 10;
/// Memory per request: its headers, a small decoded message, a frame waiting for capacity, and the unread response that
/// HTTP/2 buffers.
const REQUEST_MEMORY_BYTES: u64 = 768 << 10;
/// Memory per subscription, excluding its request. Covers its cursor, the state of each lane of a maximum-size stream
/// in three regions, and the lanes reported by other nodes.
const SUBSCRIPTION_MEMORY_BYTES: u64 = 768 << 10;
/// Memory per inter-region link, in addition to `link_credit_bytes`: 8 MiB of flow-control window for each of the
/// outbound and the inbound connection.
const LINK_MEMORY_BYTES: u64 = (8 + 8) << 20;
/// Memory for reading volume files for inter-region links: the cached file parts and an equal number of buffers.
const LINK_READ_MEMORY_BYTES: u64 = 24 << 20;
/// Memory for serving each node in another region: two concurrent reads (a contiguous range or the largest frame) and
/// the send buffer.
const REMOTE_NODE_MEMORY_BYTES: u64 = (2 * 16 + 4) << 20;
/// Memory per additional connection of an inter-region link, beyond its share of `link_credit_bytes`: the outbound and
/// inbound flow-control windows, plus one maximum-size frame.
const EXTRA_CONNECTION_MEMORY_BYTES: u64 = (8 + 8 + 16) << 20;
/// Memory for repairing one chunk of damaged frames: the received frames, one more maximum-size message, and the write
/// buffer.
const REPAIR_MEMORY_BYTES: u64 = 64 << 20;
/// Memory for event tracing: batches queued for inspection, one decompressed batch, and spans queued for export.
const TRACING_MEMORY_BYTES: u64 = MAX_TRACE_QUEUE_BYTES as u64 + (40 << 20);

/// The memory limit that `meridian_kafka` enforces for Kafka group members and share sessions.
const KAFKA_GROUP_MEMORY_BYTES: u64 = 64 << 20;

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
    /// - usage frames being written to and read from the log, but not the ledger;
    /// - the keys of latest-by-key readers;
    /// - consumer groups and work queues, with their pending log writes;
    /// - each connection's window (also while it is being rejected), each request's HTTP/2 response buffer, and each
    ///   subscription's lane state;
    /// - the placement Raft group and, for each other node in the region, data in flight in both directions and its
    ///   subscriptions' reads;
    /// - for each inbound link, twice its credit, its windows (one as wide as the credit), and the windows of an
    ///   additional connection to each other node of the source region;
    /// - volume reads for nodes in other regions;
    /// - frames fetched to repair damaged ones;
    /// - with tracing enabled, batches and spans queued for the collector.
    pub fn memory_bound(&self) -> ByteSize {
        let remote_node_count =
            self.cluster.nodes.iter().filter(|node| node.region != self.node.region).count();
        self.memory_bound_with(self.region_peer_count(), remote_node_count)
    }

    /// Like [`Self::memory_bound`], for the given numbers of other nodes in this region and in other regions.
    pub fn memory_bound_with(&self, region_peer_count: usize, remote_node_count: usize) -> ByteSize {
        let limits = &self.limits;
        let shard_count: u64 = self.cluster.regions.iter().map(|region| u64::from(region.shards)).sum();
        let link_count = self.cluster.regions.len().saturating_sub(1) as u64;
        let extra_connections = (remote_node_count as u64).saturating_sub(link_count);
        let region_peer_count = region_peer_count as u64;
        let bytes_per_connection = match self.tls.effective_client_mode() {
            Some(_) => CONNECTION_MEMORY_BYTES + TLS_OVERHEAD_BYTES,
            None => CONNECTION_MEMORY_BYTES,
        };
        let component_bytes = [
            BASE_MEMORY_BYTES,
            PLACEMENT_MEMORY_BYTES,
            region_peer_count
                .saturating_mul(limits.replication_bytes.0.saturating_add(REGION_PEER_MEMORY_BYTES)),
            region_peer_count
                .saturating_mul(limits.subscribers as u64)
                .saturating_mul(LANE_WATCH_MEMORY_BYTES),
            limits.index_memory_bytes.0,
            limits.tail_bytes.0,
            shard_count.saturating_mul(SHARD_MEMORY_BYTES),
            limits.publish_bytes_in_flight.0.saturating_mul(if self.listen.kafka.is_some() { 4 } else { 3 }),
            DECODED_EVENTS_BUDGET_BYTES,
            CURSOR_BUDGET_BYTES,
            DIGEST_MEMORY_BYTES,
            UNPACK_BUDGET_BYTES,
            THROTTLED_BATCH_BYTES,
            RESPONSE_CACHE_BYTES,
            USAGE_METERING_BUDGET_BYTES,
            limits.delivery_bytes_in_flight.0.saturating_mul(2),
            limits.latest_by_key_bytes.0,
            self.listen.kafka.map_or(0, |_| KAFKA_GROUP_MEMORY_BYTES),
            limits.group_bytes.0.saturating_add(MAX_GROUP_OVERSHOOT_BYTES),
            (limits.connections as u64)
                .saturating_add(MAX_REJECTED_CONNECTIONS as u64)
                .saturating_mul(limits.connection_window_bytes.0.saturating_add(bytes_per_connection)),
            (limits.requests as u64).saturating_mul(REQUEST_MEMORY_BYTES),
            (limits.subscribers as u64).saturating_mul(SUBSCRIPTION_MEMORY_BYTES),
            link_count.saturating_mul(
                limits.link_credit_bytes.0.saturating_mul(3).saturating_add(LINK_MEMORY_BYTES),
            ),
            extra_connections
                .saturating_mul(limits.link_credit_bytes.0.saturating_add(EXTRA_CONNECTION_MEMORY_BYTES)),
            LINK_READ_MEMORY_BYTES,
            (remote_node_count as u64).saturating_mul(REMOTE_NODE_MEMORY_BYTES),
            self.storage.max_round_bytes.0.saturating_mul(2),
            REPAIR_MEMORY_BYTES,
            if self.telemetry.traces { TRACING_MEMORY_BYTES } else { 0 },
        ];
        ByteSize(component_bytes.into_iter().fold(0, u64::saturating_add))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::config::tests_support::{node_config, node_entry};

    #[test]
    fn every_limit_adds_to_memory_bound() {
        let config = node_config(1, Path::new("x"));
        let baseline_bytes = config.memory_bound().0;
        let bound_increase = |change: &dyn Fn(&mut NodeConfig)| {
            let mut config = config.clone();
            change(&mut config);
            config.memory_bound().0 - baseline_bytes
        };
        assert_eq!(bound_increase(&|c| c.limits.publish_bytes_in_flight.0 += 10), 30);
        assert_eq!(bound_increase(&|c| c.limits.delivery_bytes_in_flight.0 += 10), 20);
        assert_eq!(bound_increase(&|c| c.limits.latest_by_key_bytes.0 += 10), 10);
        assert_eq!(bound_increase(&|c| c.limits.group_bytes.0 += 10), 10);
        assert_eq!(bound_increase(&|c| c.limits.tail_bytes.0 += 10), 10);
        assert_eq!(bound_increase(&|c| c.limits.index_memory_bytes.0 += 10), 10);
        assert_eq!(bound_increase(&|c| c.limits.connections += 1), CONNECTION_MEMORY_BYTES + (1 << 20));
        assert_eq!(
            bound_increase(&|c| c.limits.connection_window_bytes.0 += 1),
            1024 + MAX_REJECTED_CONNECTIONS as u64
        );
        let connection_count = (config.limits.connections + MAX_REJECTED_CONNECTIONS) as u64;
        assert_eq!(
            bound_increase(&|c| c.tls.client_cert = Some("x".into())),
            connection_count * TLS_OVERHEAD_BYTES
        );
        let kafka_address = Some(std::net::SocketAddr::from(([127, 0, 0, 1], 9092)));
        assert_eq!(
            bound_increase(&|c| c.listen.kafka = kafka_address),
            config.limits.publish_bytes_in_flight.0 + KAFKA_GROUP_MEMORY_BYTES
        );
        assert_eq!(bound_increase(&|c| c.limits.requests += 1), REQUEST_MEMORY_BYTES);
        assert_eq!(bound_increase(&|c| c.telemetry.traces = true), TRACING_MEMORY_BYTES);
        assert_eq!(bound_increase(&|c| c.limits.subscribers += 1), SUBSCRIPTION_MEMORY_BYTES);
        assert_eq!(bound_increase(&|c| c.limits.link_credit_bytes.0 += 10), 30);
        assert_eq!(bound_increase(&|c| c.cluster.regions[0].shards += 1), SHARD_MEMORY_BYTES);
        assert_eq!(bound_increase(&|c| c.limits.replication_bytes.0 += 10), 0, "alone in its region");
        let mut three_nodes = config.clone();
        for id in [3, 4] {
            three_nodes.cluster.nodes.push(node_entry(id, "us"));
        }
        three_nodes.check().unwrap();
        let watch_bytes = three_nodes.limits.subscribers as u64 * LANE_WATCH_MEMORY_BYTES;
        let peer_bytes =
            2 * (three_nodes.limits.replication_bytes.0 + REGION_PEER_MEMORY_BYTES + watch_bytes);
        assert_eq!(three_nodes.memory_bound().0 - baseline_bytes, peer_bytes, "only those of its own region");
        three_nodes.cluster.nodes.push(node_entry(5, "eu"));
        three_nodes.check().unwrap();
        assert_eq!(
            three_nodes.memory_bound().0 - baseline_bytes,
            peer_bytes
                + three_nodes.limits.link_credit_bytes.0
                + EXTRA_CONNECTION_MEMORY_BYTES
                + REMOTE_NODE_MEMORY_BYTES,
            "a second one elsewhere may get a connection"
        );
        let mut huge_config = config;
        huge_config.limits.requests = usize::MAX;
        assert_eq!(huge_config.memory_bound(), ByteSize(u64::MAX), "no overflow");
    }
}
