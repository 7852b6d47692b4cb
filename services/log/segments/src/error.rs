//! The errors of reading and writing tiered objects.

use meridian_bucket::BucketError;

/// The reason why stored bytes cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    #[error("its contents do not match their authentication tag")]
    NotAuthentic,
    #[error("its contents are malformed")]
    Malformed,
    #[error("it has format {0}, which needs a later release")]
    UnknownVersion(u8),
}

impl From<bytes::TryGetError> for FormatError {
    fn from(_: bytes::TryGetError) -> Self {
        Self::Malformed
    }
}

#[derive(Clone, Debug, thiserror::Error)]
pub enum SegmentError {
    #[error(transparent)]
    Bucket(#[from] BucketError),
    #[error("cannot read object {path} of the tiering bucket: {cause}; restore it from a copy of the bucket")]
    Corrupt { path: String, cause: FormatError },
    #[error("the node is stopping")]
    NodeStopping,
}

impl SegmentError {
    /// Whether the object does not exist. It is either lost, or has been replaced by a later version of the manifest.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Bucket(error) if error.is_not_found())
    }

    /// Whether the object is missing or corrupt, so that a retry will not help.
    pub fn is_damage(&self) -> bool {
        self.is_not_found()
            || matches!(self, Self::Corrupt { cause: FormatError::NotAuthentic | FormatError::Malformed, .. })
    }
}
