//! Marks a stream whose deleted events were published again, so that the next backup does not contain them twice.

use meridian_sdk::{Admin, SdkError, v1};

use crate::manifest::StreamEntry;

/// The label's value is the number of events that preceded the restored ones, which differs for each restore.
const RESTORED_IN_PLACE_LABEL: &str = "meridian.restored-in-place";

pub(crate) async fn mark_restored(
    admin: &Admin,
    name: &str,
    deleted_event_count: u64,
) -> Result<(), SdkError> {
    let stream = admin.get_stream(name).await?;
    let mut settings = stream.settings.unwrap_or_default();
    settings.labels.insert(RESTORED_IN_PLACE_LABEL.to_owned(), deleted_event_count.to_string());
    admin.update_stream(name, settings, stream.version).await.map(drop)
}

/// Returns whether the stream was restored in place after the backup that contains `previous`.
pub(crate) fn was_restored_since(previous: &StreamEntry, current: &v1::StreamSettings) -> bool {
    let mark = current.labels.get(RESTORED_IN_PLACE_LABEL);
    mark.is_some()
        && previous.settings().is_ok_and(|settings| settings.labels.get(RESTORED_IN_PLACE_LABEL) != mark)
}
