//! Loads a node's `node.toml`, then starts, connects and stops the node's components.
//!
//! This crate makes no decisions about stored data.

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
pub use meridian_overview as overview;
pub use meridian_transport::metrics::{MetricDescription, list_metrics};
pub use serve::{ServeError, batch_to_json_lines, serve, serve_with_environment};
pub use tls::{check_certificates, hosts_missing_from_certificate};
