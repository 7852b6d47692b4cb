//! The gateway's interface for clients of other protocols, such as Kafka. The protocols themselves are implemented in
//! other crates.
//!
//! These clients pass the same authentication, authorization and memory budgets as native clients, and get the same
//! results.

pub mod arrivals;
pub mod guest;
mod kafka_membership;
mod lane_index;
pub mod publish;
pub mod quotas;
pub mod read;
pub mod transact;

pub use arrivals::{AcceptedConnection, handshakes};
pub use guest::{ProtocolSession, ProtocolSessions};
pub use quotas::Traffic;
pub use read::{FetchedLane, LaneExtent, LaneFetch};
