//! Advances compaction horizons. Each node's monitor finds the streams that are due. The coordinator queries all nodes
//! about only those streams, and proposes the result of the decision core.

pub mod coordinator;
pub mod decision;
mod erasure_delays;
pub mod monitor;
pub mod peers;
mod tiered_events;
mod unsettled_commits;
