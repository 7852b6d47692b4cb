//! Backs up and restores the stored settings of a tenant's Kafka share groups.

use std::collections::BTreeMap;

use meridian_resources::empty_if_unsupported;
use meridian_sdk::{Admin, SdkError, v1};
use serde::{Deserialize, Serialize};

/// The settings of one tenant's share groups, by group name.
pub(crate) type ShareGroups = BTreeMap<String, ShareGroupEntry>;

/// The backed-up settings of one Kafka share group. See [`v1::ShareGroupSettings`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ShareGroupEntry {
    lease_ms: u64,
    #[serde(rename = "max_tries")]
    max_delivery_attempts: u32,
}

/// Reads the share group settings of the client's tenant. The result is empty if the node runs an older release that
/// lacks the call.
pub(crate) async fn read_share_group_settings(admin: &Admin) -> Result<ShareGroups, SdkError> {
    let group_settings = empty_if_unsupported(admin.list_share_group_settings().await)?;
    let to_named_entry = |v1::ShareGroupSettings { group, lease_ms, max_tries }| {
        (group, ShareGroupEntry { lease_ms, max_delivery_attempts: max_tries })
    };
    Ok(group_settings.into_iter().map(to_named_entry).collect())
}

/// Restores the settings of each share group that has no settings in the cluster. Returns a message for each group that
/// the cluster rejects.
pub(crate) async fn restore_share_group_settings(
    admin: &Admin,
    groups: &ShareGroups,
) -> Result<Vec<String>, SdkError> {
    let (existing_groups, mut rejections) = (read_share_group_settings(admin).await?, Vec::new());
    for (group, entry) in groups.iter().filter(|(group, _)| !existing_groups.contains_key(*group)) {
        let ShareGroupEntry { lease_ms, max_delivery_attempts: max_tries } = *entry;
        match admin
            .put_share_group_settings(v1::ShareGroupSettings { group: group.clone(), lease_ms, max_tries })
            .await
        {
            Err(SdkError::Refused(reason)) => {
                rejections.push(format!("cannot restore the settings of share group {group}: {reason}"));
            }
            result => result?,
        }
    }
    Ok(rejections)
}
