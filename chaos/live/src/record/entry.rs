//! The entries of the recorded history.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// One timestamped entry of the history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Microseconds since the history started, on a monotonic clock.
    pub at: u64,
    #[serde(flatten)]
    pub what: EntryKind,
}

/// A client request, a response or an injected fault.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum EntryKind {
    /// An event was passed to a publisher.
    Call {
        /// Unique event ID of the form `REGION/PUBLISHER/NUMBER`, where numbers rise in send order.
        id: String,
        key: String,
    },
    /// An event was acknowledged.
    Ack {
        id: String,
        lane: String,
        offset: u64,
        /// The event's hybrid logical time.
        hlc: u64,
        /// Whether an earlier attempt had already stored the event.
        duplicate: bool,
    },
    /// Publishing an event failed.
    Error { id: String, error: String },
    /// A consumer received an event.
    Seen { consumer: String, lane: String, offset: u64, id: String },
    /// A consumer received a gap or failed with an error.
    Missing { consumer: String, reason: String },
    /// A linearizable read of the stream's end was sent to a node.
    Asked { node: String },
    /// A node responded to a linearizable read.
    Told {
        node: String,
        /// The response is linearizable only for the lanes of this region.
        region: u16,
        /// The offset after the last event of each lane.
        ends: BTreeMap<String, u64>,
    },
    /// The scenario injected a fault or took another step, such as healing one.
    Fault {
        /// Description of the fault or step.
        what: String,
        /// Whether this entry is included in the run's count of injected faults.
        counts: bool,
    },
}
