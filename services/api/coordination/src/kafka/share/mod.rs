//! The state machines of Kafka's share groups (KIP-932): membership, share sessions, and the memory budget for both.

pub mod budget;
pub mod members;
pub mod session_state;
