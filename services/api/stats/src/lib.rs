//! Serves the size, traffic and consumer lag of streams and groups, with 24 hours of history.
//!
//! Each node samples only itself ([`StatsCollector`]) and serves its samples to other nodes ([`NodeStatsServer`]). The node that
//! receives a client's request collects and merges the samples of all nodes ([`StatsApi`]).
//!
//! The modules `series`, `summary`, `history`, `resample`, `merge` and `paging` perform no I/O.

mod cache;
mod collect;
mod history;
mod listing;
mod merge;
mod node_service;
mod paging;
mod peers;
mod resample;
mod series;
mod service;
mod slow_nodes;
mod stats;
mod summary;
mod tenant_cache;

pub use node_service::NodeStatsServer;
pub use service::StatsApi;
pub use stats::StatsCollector;
