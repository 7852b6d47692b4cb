//! The errors that a publisher returns for events that were not acknowledged.

use std::sync::Arc;
use std::time::Duration;

use meridian_batch::BatchError;
use meridian_types::{Partition, counted};
use meridian_wire::ApiError;

use crate::SdkError;

/// Whether an unacknowledged event may still have been stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(alias = "PersistenceStatus")]
pub enum Stored {
    /// The event was not stored.
    No,
    /// The event may have been stored. Publishing it again can create a duplicate.
    Unknown,
}

/// The reason why an event was not acknowledged. The publisher has already retried transient failures.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PublishError {
    /// The stream lookup failed.
    #[error(transparent)]
    Client(#[from] SdkError),
    /// The event exceeds a limit and was not sent.
    #[error(transparent)]
    Event(BatchError),
    /// The event names a partition beyond the stream's last known partition count, and was not sent.
    #[error("partition {partition} does not exist: the stream has {}, numbered from 0", counted(*partitions, "partition"))]
    NoSuchPartition {
        /// The requested partition.
        partition: Partition,
        /// The number of partitions in the stream.
        partitions: u32,
    },
    /// The producer session expired on the server. An event that had already been sent may have been stored.
    #[error(
        "the producer session for partition {partition} has expired ({message}). Some events may already \
         be stored: check the partition's latest events before you publish them again"
    )]
    ProducerExpired {
        /// The affected partition.
        partition: Partition,
        /// The server's error message.
        message: String,
        /// Whether the event may have been stored.
        stored: Stored,
    },
    /// Another publisher took over the producer id. This publisher has stopped.
    #[error(
        "this producer was fenced by a newer epoch ({message}); only one publisher can use a producer id at a time"
    )]
    ProducerFenced {
        /// The server's error message.
        message: String,
    },
    /// The server expects a different sequence number, although no earlier batch was pending. The client or the server
    /// has lost state.
    #[error(
        "unexpected sequence number for partition {partition} ({message}). Some events may already be \
         stored: check the partition's latest events before you publish them again"
    )]
    OutOfSequence {
        /// The affected partition.
        partition: Partition,
        /// The server's error message.
        message: String,
        /// Whether the event may have been stored.
        stored: Stored,
    },
    /// The server rejected the batch.
    #[error("{error}")]
    Refused {
        /// The server's error.
        error: ApiError,
        /// Whether the event may have been stored.
        stored: Stored,
    },
    /// An earlier event in the same partition failed. To preserve order, all events that were queued behind it at that
    /// time fail too.
    #[error("not published, because an earlier event of the same partition failed: {earlier}")]
    Abandoned {
        /// The earlier event's error.
        earlier: Arc<PublishError>,
        /// Whether the event may have been stored.
        stored: Stored,
    },
    /// No event was acknowledged within the timeout. The publisher has stopped, unless it fails over to another region
    /// (see [`Failover`](crate::Failover)).
    #[error(
        "no acknowledgement for {:.1} s (last error: {last}); {}. Unacknowledged: {} ({sent} sent, the \
         rest still queued)",
        waited.as_secs_f64(),
        describe_whether_stored(*stored),
        counted(*events, "event")
    )]
    Stalled {
        /// The time without an acknowledgement.
        waited: Duration,
        /// The number of unacknowledged events.
        events: u64,
        /// The number of unacknowledged events that were sent at least once.
        sent: u64,
        /// A description of the most recent error.
        last: String,
        /// Whether this event may have been stored.
        stored: Stored,
    },
    /// The server's response violates the protocol. The publisher has stopped.
    #[error("invalid response from the server: {0}; check that the client and node versions are compatible")]
    Protocol(String),
    /// The publisher was closed or dropped before the event was acknowledged.
    #[error("the publisher was closed before the event was acknowledged")]
    Closed,
}

fn describe_whether_stored(stored: Stored) -> &'static str {
    match stored {
        Stored::No => "this event was not sent",
        Stored::Unknown => "it is unknown whether this event is stored",
    }
}

impl PublishError {
    /// Returns whether the event may have been stored despite this error.
    pub fn stored(&self) -> Stored {
        match self {
            Self::Client(_) | Self::Event(_) | Self::NoSuchPartition { .. } => Stored::No,
            Self::ProducerExpired { stored, .. }
            | Self::OutOfSequence { stored, .. }
            | Self::Refused { stored, .. }
            | Self::Abandoned { stored, .. }
            | Self::Stalled { stored, .. } => *stored,
            Self::ProducerFenced { .. } | Self::Protocol(_) | Self::Closed => Stored::Unknown,
        }
    }

    /// Returns the error to report for an event that is submitted after the publisher has stopped.
    pub(super) fn for_event_after_stop(&self) -> Self {
        match self.clone() {
            Self::Stalled { waited, events, sent, last, .. } => {
                Self::Stalled { waited, events, sent, last, stored: Stored::No }
            }
            error => error,
        }
    }
}
