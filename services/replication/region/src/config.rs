//! Defines [`RegionConfig`], the settings for communication among a region's nodes.

use std::time::Duration;

use meridian_wire::v1;

/// Settings for communication among a region's nodes.
#[derive(Clone, Debug)]
pub struct RegionConfig {
    pub heartbeat_interval: Duration,
    /// A node without a heartbeat for this long counts as dead.
    pub dead_node_timeout: Duration,
    /// The replicas of a node that is dead for longer than this are recreated elsewhere.
    pub replica_rebuild_delay: Duration,
    /// Maximum bytes of replicated frames that may wait to be written to this node's disk. At this limit, the node
    /// stops reading from its peers.
    pub max_queued_replication_bytes: u64,
    /// The `host:port` at which Kafka clients reach this node, or `None` if it does not serve them.
    pub kafka_address: Option<String>,
    /// The addresses that this node advertises to the clients of its extra listeners.
    pub extra_listeners: Vec<v1::ListenerAddresses>,
}
