//! Implements the Kafka listener's backend on top of the gateway, the catalog and the region.
//!
//! This module makes no authorization decisions and knows nothing of the Kafka wire protocol.

mod backend;
mod forwarding;
mod reachability;
mod view_cache;

use std::sync::Arc;

use meridian_metadata::CatalogHandle;
use meridian_mirror::NodeIdentity;
use meridian_reads::reads::ReadRouter;
use meridian_region::Region;
use meridian_sessions::ProtocolSessionFactory;
use meridian_shard::ShardHost;

pub(crate) use self::backend::NodeBackend;
pub(crate) use self::reachability::Reachability;

/// The node components that the Kafka backend uses.
pub(crate) struct BackendComponents {
    pub local_node: NodeIdentity,
    pub catalog: CatalogHandle,
    pub region: Region,
    pub shard_host: Arc<ShardHost>,
    pub reads: ReadRouter,
    pub reachability: Arc<Reachability>,
    /// Authenticates clients and opens their sessions.
    pub sessions: ProtocolSessionFactory,
    /// Whether to create a topic when a client refers to one that does not exist.
    pub auto_create_topics: bool,
    /// The `kafka.max_transaction_timeout` setting, in milliseconds.
    pub max_transaction_timeout_ms: u32,
}
