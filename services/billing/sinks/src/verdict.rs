//! The outcomes of offering records to a receiver.

use std::time::Duration;

use crate::position::Position;

/// Whether a record can be sent to a receiver, as far as is known without a request.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Fit {
    Yes,
    /// The record does not apply to this receiver.
    NotItsOwn,
    /// The receiver needs a customer, but no organisation owns the tenant on that day yet.
    Unassigned,
    /// The record applies to this receiver but cannot be sent, for the given reason.
    No(String),
}

/// The reason that a receiver did not accept records.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum NotTaken {
    /// The receiver is down, busy or misconfigured, so any other record would fail too.
    Later { why: String, after: Option<Duration> },
    /// The receiver permanently rejects at least one of the records.
    Refused(String),
    /// The receiver stores the position itself, and it differs from the sink's.
    Elsewhere(Position),
}

impl NotTaken {
    pub fn later(why: impl Into<String>) -> Self {
        Self::Later { why: why.into(), after: None }
    }
}
