//! Replies and errors of the placement state machine.

use meridian_wire::v1;

/// The result of a command: one outcome per change, in order.
pub type Reply = Vec<ChangeOutcome>;

/// The result of one change.
pub type ChangeOutcome = Result<(), PlacementError>;

/// Machine-readable reason for a rejected change.
pub type PlacementErrorCode = v1::placement_refused::Code;

/// A rejected change. The placement is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct PlacementError {
    pub code: PlacementErrorCode,
    /// Human-readable description of the problem and its remedy.
    pub message: String,
}

impl PlacementError {
    pub(crate) fn new(code: PlacementErrorCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }
}

pub(crate) fn placement_error(code: PlacementErrorCode, message: impl Into<String>) -> PlacementError {
    PlacementError::new(code, message)
}

pub(crate) fn malformed_error(message: impl Into<String>) -> PlacementError {
    PlacementError::new(PlacementErrorCode::Malformed, message)
}
