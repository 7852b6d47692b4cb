//! The error type of the chaos harness. It distinguishes a skipped scenario, a failure of the harness and a violated
//! guarantee.

use std::fmt;
use std::io;

/// An error that ends a scenario early.
#[derive(Debug, thiserror::Error)]
pub enum ChaosError {
    /// The scenario was skipped, because the host lacks root access, a program or a kernel feature. A skip is always
    /// reported.
    #[error("{0}")]
    ScenarioSkipped(String),
    /// The harness itself failed, which says nothing about Meridian.
    #[error("{0}")]
    HarnessFailure(String),
    /// Meridian violated a guarantee.
    #[error("{0}")]
    GuaranteeViolation(String),
}

impl ChaosError {
    pub fn harness_failure(message: impl fmt::Display) -> Self {
        Self::HarnessFailure(message.to_string())
    }

    pub fn violation(message: impl fmt::Display) -> Self {
        Self::GuaranteeViolation(message.to_string())
    }
}

/// Adds context to an error of the harness.
pub trait Context<T> {
    /// Prefixes the error with the action that failed.
    ///
    /// # Errors
    /// Returns [`ChaosError::HarnessFailure`].
    fn context(self, action: impl fmt::Display) -> Result<T, ChaosError>;
}

impl<T, E: fmt::Display> Context<T> for Result<T, E> {
    fn context(self, action: impl fmt::Display) -> Result<T, ChaosError> {
        self.map_err(|error| ChaosError::HarnessFailure(format!("{action}: {error}")))
    }
}

impl From<io::Error> for ChaosError {
    fn from(error: io::Error) -> Self {
        Self::HarnessFailure(error.to_string())
    }
}
