//! Why a row of the index cannot be read: said by the keys and by the values.

/// Why bytes of the index are no row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RowError {
    /// The key has not the length or the form of its family.
    #[error("its key is malformed")]
    Key,
    /// The value ends early.
    #[error("its value is too short")]
    Short,
    /// The value goes on.
    #[error("its value is too long")]
    Long,
    /// The value has a version that this code does not know.
    #[error("its value has version {0}, which this release does not support")]
    Version(u8),
    /// A field cannot be.
    #[error("its value is invalid: {0}")]
    Value(&'static str),
}
