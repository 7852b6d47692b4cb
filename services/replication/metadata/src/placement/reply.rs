//! Replies and errors of the placement state machine.

use meridian_wire::v1;

/// The result of a command: one outcome per change, in order.
pub type Reply = Vec<Outcome>;

/// The result of one change.
pub type Outcome = Result<(), Refusal>;

/// Machine-readable reason for a rejected change.
pub type RefusalCode = v1::placement_refused::Code;

/// A rejected change. The placement is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Refusal {
    pub code: RefusalCode,
    /// Human-readable description of the problem and its remedy.
    pub message: String,
}

impl Refusal {
    pub(crate) fn new(code: RefusalCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }
}

pub(crate) fn refuse(code: RefusalCode, message: impl Into<String>) -> Refusal {
    Refusal::new(code, message)
}

pub(crate) fn malformed(message: impl Into<String>) -> Refusal {
    Refusal::new(RefusalCode::Malformed, message)
}
