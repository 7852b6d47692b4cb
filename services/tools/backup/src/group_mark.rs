//! Labels a stream with the group that is being recreated, which takes several calls. After a kill, the next run can
//! then tell that group from one that a user has configured.

use meridian_sdk::{Admin, SdkError, v1};

use crate::manifest::GroupEntry;

const LABEL: &str = "meridian.restoring-group";
/// Starts the mark while none of the stream's existing groups can be assumed to have its restored position.
pub(crate) const ALL_GROUPS_MARK: &str = "all";

pub(crate) fn has_pending_groups(settings: &v1::StreamSettings) -> bool {
    settings.labels.get(LABEL).is_some_and(|mark| mark.starts_with(ALL_GROUPS_MARK))
}

/// A hash, because a label cannot hold every name.
pub(crate) fn mark_of(group: &GroupEntry) -> String {
    blake3::hash(format!("{}/{}", group.region, group.name).as_bytes()).to_hex().chars().take(32).collect()
}

pub(crate) async fn read_mark(admin: &Admin, stream: &str) -> Result<Option<String>, SdkError> {
    Ok(admin.get_stream(stream).await?.settings.unwrap_or_default().labels.remove(LABEL))
}

/// Sets or removes the label. A rejection is ignored, because restoring groups needs no permission to manage streams.
pub(crate) async fn write_mark(admin: &Admin, name: &str, mark: Option<String>) -> Result<(), SdkError> {
    let stream = admin.get_stream(name).await?;
    let mut settings = stream.settings.unwrap_or_default();
    if settings.labels.remove(LABEL) == mark {
        return Ok(());
    }
    settings.labels.extend(mark.map(|mark| (LABEL.to_owned(), mark)));
    match admin.update_stream(name, settings, stream.version).await {
        Ok(_) | Err(SdkError::Refused(_)) => Ok(()),
        Err(error) => Err(error),
    }
}
