//! Backs up and restores the stored settings of a tenant's Kafka share groups.

use std::collections::BTreeMap;

use meridian_resources::{JsonMessage, empty_if_unsupported};
use meridian_sdk::{Admin, SdkError, v1};

use crate::billing::to_rejection_message;

/// The settings of one tenant's share groups, by group name. Releases before 0.4.0 write the name only in the key.
pub(crate) type ShareGroups = BTreeMap<String, JsonMessage<v1::ShareGroupSettings>>;

/// Reads the share group settings of the client's tenant. The result is empty if the node runs an older release that
/// lacks the call.
pub(crate) async fn read_share_group_settings(admin: &Admin) -> Result<ShareGroups, SdkError> {
    let group_settings = empty_if_unsupported(admin.list_share_group_settings().await)?;
    Ok(group_settings.into_iter().map(|row| (row.group.clone(), JsonMessage(row))).collect())
}

/// Restores the settings of each share group that has no settings in the cluster. Returns a message for each group that
/// the cluster rejects.
pub(crate) async fn restore_share_group_settings(
    admin: &Admin,
    groups: &ShareGroups,
) -> Result<Vec<String>, SdkError> {
    let (existing_groups, mut rejections) = (read_share_group_settings(admin).await?, Vec::new());
    for (group, entry) in groups.iter().filter(|(group, _)| !existing_groups.contains_key(*group)) {
        let settings = v1::ShareGroupSettings { group: group.clone(), ..entry.0.clone() };
        let result = admin.put_share_group_settings(settings).await;
        rejections.extend(to_rejection_message(&format!("the settings of share group {group}"), result)?);
    }
    Ok(rejections)
}
