//! The bus as the Kafka listener wants it.
//!
//! Flows in: what clients of Kafka want, as that crate says it. Flows out: requests of the gateway, and what the catalog and the region know of
//! streams and nodes. Must never decide what a client may do, or know Kafka's protocol.

mod bus;
mod views;

use std::sync::Arc;

use meridian_metadata::CatalogHandle;
use meridian_mirror::NodeIdentity;
use meridian_region::Region;
use meridian_sessions::Guests;
use meridian_shard::ShardHost;

pub(crate) use self::bus::NodeBus;

/// What the node has for it.
pub(crate) struct Parts {
    /// This node.
    pub me: NodeIdentity,
    pub catalog: CatalogHandle,
    pub region: Region,
    pub host: Arc<ShardHost>,
    /// Whoever lets clients in.
    pub guests: Guests,
    /// Topics are made that clients name.
    pub creates_topics: bool,
    /// `kafka.max_transaction_timeout`
    pub max_transaction_timeout_ms: u32,
}
