//! Configuration and composition of one node.
//!
//! Flows in: a `node.toml`. Flows out: a running node, or an error that says what to do. Must never decide anything
//! about data: it only reads settings, starts things, wires them to each other and ends them.

pub mod certificates;
pub mod config;
mod connection_limit;
pub mod data_dir;
mod disk_syncs;
mod fatal;
mod fd_limit;
mod kafka;
pub mod lock;
pub mod log;
mod machine_memory;
pub mod owner_key;
mod peer_dialer;
mod peer_stream;
pub mod ports;
mod process;
mod recent_warnings;
mod serve;
mod telemetry;
mod tls;

pub use fatal::abort_on_panic;
pub use meridian_mirror::FaultReason;
pub use meridian_overview as world;
pub use meridian_transport::metrics::{MetricRow, list_metrics};
pub use serve::{ServeError, serve, serve_on};
pub use tls::check_certificates;
