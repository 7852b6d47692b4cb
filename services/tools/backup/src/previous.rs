//! Carries the streams that the current credentials cannot access over from the previous backup to the next one.
//!
//! A stream that the credentials cannot see may still exist, and [`execute_prune`](crate::prune) would remove its data once no
//! retained backup refers to that data. A stream is therefore left out of the next backup only if it was certainly
//! deleted.

use meridian_sdk::v1;
use meridian_types::StreamId;

use crate::BackupError;
use crate::manifest::StreamEntry;

/// Carries a stream that is missing from the cluster's listing over into the next backup. Returns the stream's new
/// entry, or `None` if `lookup` shows that the stream was deleted.
pub(crate) fn carry_forward_stream(
    previous_number: u64,
    entry: StreamEntry,
    lookup: Result<v1::Stream, BackupError>,
) -> Result<Option<StreamEntry>, BackupError> {
    Ok((!is_stream_deleted(entry.id, lookup)?).then(|| entry.mark_carried_over_from(previous_number)))
}

/// Returns whether stream `id` was deleted. `lookup` is the result of looking up that stream's name in the cluster.
pub(crate) fn is_stream_deleted(
    id: StreamId,
    lookup: Result<v1::Stream, BackupError>,
) -> Result<bool, BackupError> {
    match lookup {
        // Ids increase, so a higher id means that a newer stream has taken the name.
        Ok(stream) => Ok(stream.id > id.0),
        Err(error) if error.is_not_found() => Ok(true),
        Err(error) if error.is_permission_denied() => Ok(false),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use meridian_sdk::{ApiError, Reason, SdkError};

    use super::*;

    #[test]
    fn stream_is_deleted_only_if_cluster_confirms_it() {
        let rejected_lookup = |reason| Err(SdkError::Refused(ApiError::new(reason, "no")).into());
        let found_stream_with_id = |id| Ok(v1::Stream { id, ..v1::Stream::default() });
        let classify_as_deleted = |lookup| is_stream_deleted(StreamId(7), lookup).ok();
        assert_eq!(classify_as_deleted(rejected_lookup(Reason::StreamNotFound)), Some(true));
        assert_eq!(classify_as_deleted(rejected_lookup(Reason::TenantNotFound)), Some(true));
        assert_eq!(classify_as_deleted(found_stream_with_id(8)), Some(true), "its name is another's");
        assert_eq!(
            classify_as_deleted(rejected_lookup(Reason::PermissionDenied)),
            Some(false),
            "deletion cannot be confirmed"
        );
        assert_eq!(
            classify_as_deleted(found_stream_with_id(7)),
            Some(false),
            "the stream has just become visible"
        );
        assert_eq!(classify_as_deleted(rejected_lookup(Reason::NotReady)), None, "the error is inconclusive");
    }
}
