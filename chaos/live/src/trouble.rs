//! The error type of the chaos harness. Its three variants are all that the runner needs to distinguish.

use std::fmt;
use std::io;

/// An error that ends a scenario early.
#[derive(Debug, thiserror::Error)]
pub enum Trouble {
    /// The host lacks root, a program or a kernel feature. Skips are always reported.
    #[error("{0}")]
    Skip(String),
    /// The harness itself failed, which says nothing about Meridian.
    #[error("{0}")]
    Tool(String),
    /// Meridian violated a guarantee.
    #[error("{0}")]
    Broken(String),
}

impl Trouble {
    pub fn tool(what: impl fmt::Display) -> Self {
        Self::Tool(what.to_string())
    }

    pub fn broken(what: impl fmt::Display) -> Self {
        Self::Broken(what.to_string())
    }
}

/// Adds context to an error of the harness.
pub trait Context<T> {
    /// Prefixes the error with the action that failed.
    ///
    /// # Errors
    /// Returns [`ChaosError::Tool`].
    fn context(self, what: impl fmt::Display) -> Result<T, Trouble>;
}

impl<T, E: fmt::Display> Context<T> for Result<T, E> {
    fn context(self, what: impl fmt::Display) -> Result<T, Trouble> {
        self.map_err(|error| Trouble::Tool(format!("{what}: {error}")))
    }
}

impl From<io::Error> for Trouble {
    fn from(error: io::Error) -> Self {
        Self::Tool(error.to_string())
    }
}
