//! The errors of compiling a filter, and of evaluating it on one event.

use std::io;

use meridian_wire::{ApiError, Reason};

use crate::schema_decoder::DecodeError;

/// The reason that an expression was not compiled.
#[derive(Debug, thiserror::Error)]
pub enum FilterError {
    /// `position` is the line and the column of the fault, both counted from 1.
    #[error("invalid filter{}: {fault}", describe_position(*.position))]
    Invalid { position: Option<(usize, usize)>, fault: String },
    #[error("cannot start a thread to compile the filter: {0}; try again")]
    NoThread(io::Error),
}

fn describe_position(position: Option<(usize, usize)>) -> String {
    position.map_or_else(String::new, |(line, column)| format!(" at line {line}, column {column}"))
}

impl From<FilterError> for ApiError {
    fn from(error: FilterError) -> Self {
        let reason = match error {
            FilterError::Invalid { .. } => Reason::InvalidArgument,
            FilterError::NoThread(_) => Reason::Overloaded,
        };
        Self::new(reason, error.to_string())
    }
}

/// The reason that a filter has no result for an event.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EvaluationError {
    #[error("the filter exceeds the cost limit on this event; simplify it, or test a header first")]
    CostLimit,
    #[error(transparent)]
    Decode(#[from] DecodeError),
    /// An operation does not apply to its operands.
    #[error("{0}")]
    Operation(String),
}

/// The reason that a part of an expression has no value.
#[derive(Debug)]
pub(crate) enum NoValue {
    /// It needs a header, field or element that is absent or null.
    Missing,
    Failed(EvaluationError),
}

impl NoValue {
    pub fn invalid(message: impl Into<String>) -> Self {
        Self::Failed(EvaluationError::Operation(message.into()))
    }
}

impl From<EvaluationError> for NoValue {
    fn from(error: EvaluationError) -> Self {
        Self::Failed(error)
    }
}
