//! Runs reads of the index and the volume on blocking threads.

use std::time::Duration;

use meridian_shard::ReadError;
use meridian_wire::{ApiError, Reason};

const NOT_READY_RETRY_AFTER: Duration = Duration::from_millis(500);

/// Converts a read error to NOT_READY if it is transient, and to DAMAGED otherwise.
pub(crate) fn to_api_error(error: &ReadError) -> ApiError {
    if error.is_transient() {
        let message = format!("this node cannot read its files at the moment ({error}); use another node");
        return ApiError::new(Reason::NotReady, message).retry_after(NOT_READY_RETRY_AFTER);
    }
    ApiError::new(Reason::Damaged, error.to_string())
}

/// Runs an index or disk read on a blocking thread.
///
/// # Errors
/// DAMAGED if the stored data is bad. NOT_READY if the failure is transient or the node is stopping.
pub async fn run_blocking<T: Send + 'static>(
    read: impl FnOnce() -> Result<T, ReadError> + Send + 'static,
) -> Result<T, ApiError> {
    match tokio::task::spawn_blocking(read).await {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(error)) => Err(to_api_error(&error)),
        Err(_) => Err(ApiError::new(Reason::NotReady, "the node is stopping")),
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use meridian_storage::disk::DirectoryMovedError;
    use meridian_storage::{FrameLocation, ReadError as VolumeReadError};

    use super::*;

    #[test]
    fn moved_directory_is_not_reported_as_damage() {
        let reason = |source| {
            let location = FrameLocation { file_number: 1, byte_offset: 4096, len: 100 };
            to_api_error(&ReadError::Volume(VolumeReadError::Io { location, source })).reason
        };
        let directory_moved_error = DirectoryMovedError("volume".into());
        assert_eq!(reason(io::Error::new(io::ErrorKind::NotFound, directory_moved_error)), Reason::NotReady);
        assert_eq!(reason(io::ErrorKind::NotFound.into()), Reason::Damaged, "a file of it is gone");
    }
}
