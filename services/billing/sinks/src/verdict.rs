//! What a receiver makes of records.

use std::time::Duration;

use crate::position::Position;

/// Whether a record is for a receiver, as far as can be told without asking.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Fit {
    Yes,
    /// It has no use for such.
    NotItsOwn,
    /// It needs a customer, and no organisation has the tenant on that day yet.
    Unassigned,
    /// It should have it, and cannot take it.
    No(String),
}

/// Why records were not taken.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum NotTaken {
    /// The receiver is down, busy, or wrongly set up: no other record would do better.
    Later { why: String, after: Option<Duration> },
    /// One of these is wrong in its eyes, and will stay so.
    Refused(String),
    /// It keeps the position itself, and has another.
    Elsewhere(Position),
}

impl NotTaken {
    pub fn later(why: impl Into<String>) -> Self {
        Self::Later { why: why.into(), after: None }
    }
}
