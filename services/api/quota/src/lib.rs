//! Lock-free rate and connection limits, shared between the nodes of a region.
//!
//! The caller passes in the time and the other nodes' reported debt. This crate never reads a clock or takes a lock.

mod connection_limit;
mod rate;
mod share;

pub use connection_limit::{ConnectionLimiter, ConnectionPermit, node_connection_limit};
pub use rate::{RateCounter, RateCounterSnapshot, RateExceeded, RateRefillClock};
pub use share::{BURST_WINDOW, NodeRateShare, QUOTA_DEBT_REPORT_INTERVAL, QUOTA_DEBT_REPORT_TTL};
