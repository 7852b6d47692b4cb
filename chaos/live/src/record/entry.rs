//! Defines the entries of a scenario's history: client requests, responses and injected faults.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// One timestamped entry of the history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryEntry {
    /// Microseconds since the history started, on a monotonic clock.
    #[serde(rename = "at")]
    pub elapsed_micros: u64,
    #[serde(flatten)]
    pub kind: HistoryEntryKind,
}

/// A client request, a response or an injected fault.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum HistoryEntryKind {
    /// An event was passed to a publisher.
    #[serde(rename = "call")]
    PublishRequested {
        /// Unique event ID of the form `REGION/PUBLISHER/NUMBER`, where numbers rise in send order.
        #[serde(rename = "id")]
        event_id: String,
        key: String,
    },
    /// An event was acknowledged.
    #[serde(rename = "ack")]
    PublishAcked {
        #[serde(rename = "id")]
        event_id: String,
        lane: String,
        offset: u64,
        /// The event's hybrid logical time.
        hlc: u64,
        /// Whether an earlier attempt had already stored the event.
        duplicate: bool,
    },
    /// Publishing an event failed.
    #[serde(rename = "error")]
    PublishFailed {
        #[serde(rename = "id")]
        event_id: String,
        error: String,
    },
    /// A consumer received an event.
    #[serde(rename = "seen")]
    EventConsumed {
        consumer: String,
        lane: String,
        offset: u64,
        #[serde(rename = "id")]
        event_id: String,
    },
    /// A consumer received a gap or failed with an error.
    #[serde(rename = "missing")]
    ConsumerGapOrError { consumer: String, reason: String },
    /// A linearizable read of the stream's end was sent to a node.
    #[serde(rename = "asked")]
    LinearizableReadRequest { node: String },
    /// A node responded to a linearizable read.
    #[serde(rename = "told")]
    LinearizableReadResponse {
        node: String,
        /// The responding node's region. The response is linearizable only for the lanes that this region writes.
        region: u16,
        /// The offset after the last event of each lane.
        #[serde(rename = "ends")]
        lane_end_offsets: BTreeMap<String, u64>,
    },
    /// The scenario injected a fault or took another step, such as healing one.
    #[serde(rename = "fault")]
    FaultOrScenarioStep {
        /// Description of the fault or step.
        #[serde(rename = "what")]
        description: String,
        /// Whether this entry is included in the run's count of injected faults.
        #[serde(rename = "counts")]
        counts_as_fault: bool,
    },
}
