//! Clients that record their requests and responses, and readers of the final state.
//!
//! The history is the input of the invariant checks, and is also written as JSON Lines for debugging failed runs. Every
//! response is recorded, and an event without one never counts as acknowledged.

mod asker;
mod consumer;
mod entry;
mod finals;
mod publisher;
mod recorder;
mod value;

pub use asker::Asking;
pub use consumer::Consuming;
pub use entry::{Entry, What};
pub use finals::{Finals, Reading, Row, read_finals, read_lanes, read_node};
pub use publisher::{Load, Publishing};
pub use recorder::Recorder;

pub(crate) use consumer::lane_name;
pub(crate) use value::RAW;
