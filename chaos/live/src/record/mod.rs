//! Clients that record their requests and responses, and readers of the final state.
//!
//! The history is the input of the invariant checks, and is also written as JSON Lines for debugging failed runs. Every
//! response is recorded, and an event without one never counts as acknowledged.

mod consumer;
mod entry;
mod final_state;
mod publisher;
mod read_probe;
mod recorder;
mod value;

pub use consumer::RecordingConsumer;
pub use entry::{HistoryEntry, HistoryEntryKind};
pub use final_state::{
    FinalState, NodeReadResult, StoredEvent, read_final_state, read_stream_from_node, read_stream_from_region,
};
pub use publisher::{PublishLoad, RecordingPublisher};
pub use read_probe::LinearizableReadPoller;
pub use recorder::HistoryRecorder;

pub(crate) use consumer::lane_name;
pub(crate) use value::RAW_CLIENT_VALUE_PADDING;
