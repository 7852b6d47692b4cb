//! The error type for decoding index keys and values.

/// An error from decoding an index row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RowError {
    /// The key has the wrong length or layout for its family.
    #[error("its key is malformed")]
    MalformedKey,
    /// The value is truncated.
    #[error("its value is too short")]
    ValueTooShort,
    /// The value has trailing bytes.
    #[error("its value is too long")]
    ValueTooLong,
    /// The value has an unsupported version.
    #[error("its value has version {0}, which this release does not support")]
    UnsupportedVersion(u8),
    /// A field has an invalid value.
    #[error("its value is invalid: {0}")]
    InvalidValue(&'static str),
}
