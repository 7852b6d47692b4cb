//! The audit stream: who changed what, and who was refused.
//!
//! Flows in: calls that the door has let in, and refusals. Flows out: their records, then the change itself, then what it came to. Must
//! never let a change be made whose record is not stored.

pub mod changes;
pub mod journal;
pub mod request;
