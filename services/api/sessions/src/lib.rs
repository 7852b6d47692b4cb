//! Authenticated sessions through which a node serves protocols other than gRPC, such as Kafka. A [`ProtocolSession`]
//! publishes, reads and reaches the group coordinators on behalf of one client. Wire formats are in other crates.
//!
//! These clients pass the same authentication, authorization and memory budgets as native clients, and get the same
//! results.

pub mod accept;
mod home_reads;
mod home_view;
mod kafka_membership;
mod lane_index;
mod ordered_reads;
pub mod publish;
pub mod quotas;
pub mod read;
pub mod session;
pub mod transactions;

pub use accept::{AcceptedConnection, handshake_futures};
pub use quotas::TrafficDirection;
pub use read::{FetchedLane, LaneExtent, LaneFetch};
pub use session::{ProtocolSession, ProtocolSessionFactory};
