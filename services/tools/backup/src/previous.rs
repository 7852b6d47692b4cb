//! Carries the contents of the previous backup over to the next one, including entries that the current credentials
//! cannot access.
//!
//! A stream that the credentials cannot see may still exist, and [`execute_prune`](crate::prune) would remove its data once no
//! retained backup refers to that data. A stream is therefore left out of the next backup only if it was certainly
//! deleted.

use std::collections::{BTreeMap, BTreeSet};

use meridian_sdk::v1;
use meridian_types::StreamId;

use crate::BackupError;
use crate::billing::BillingConfig;
use crate::manifest::{AccessControl, Manifest, SchemaRegistry, StreamEntry, TenantRegions, TenantSettings};
use crate::share_groups::ShareGroups;
use crate::staleness::ItemReaders;

/// The parts of the latest manifest that the next backup needs.
#[derive(Default)]
pub(crate) struct PreviousBackup {
    /// The backup's number, or 0 if there is no backup yet.
    pub number: u64,
    pub tenants: Vec<String>,
    pub tenant_regions: TenantRegions,
    pub tenant_settings: TenantSettings,
    /// The access control entries, and the number of the backup that read them.
    pub access_control_and_source_backup: Option<(AccessControl, u64)>,
    /// The organisations, quotas, budgets and rate cards.
    pub billing_config: Option<BillingConfig>,
    /// The Kafka share group settings, by tenant.
    pub share_groups: BTreeMap<String, ShareGroups>,
    pub schemas: BTreeMap<String, SchemaRegistry>,
    pub streams: BTreeMap<StreamId, StreamEntry>,
    pub audit: Option<StreamEntry>,
    pub restored_audit: Option<StreamEntry>,
    pub links: Vec<v1::LinkSettings>,
    pub readers: ItemReaders,
}

impl PreviousBackup {
    /// Loads what the previous backup contained from `latest_manifest`. The result is empty if there is no previous
    /// backup.
    pub fn new(latest_manifest: Option<Manifest>) -> Self {
        let Some(latest_manifest) = latest_manifest else { return Self::default() };
        let access_backup_number =
            latest_manifest.access_control_source_backup.unwrap_or(latest_manifest.backup_number);
        Self {
            number: latest_manifest.backup_number,
            tenants: latest_manifest.tenants,
            tenant_regions: latest_manifest.tenant_regions,
            tenant_settings: latest_manifest.tenant_settings,
            access_control_and_source_backup: latest_manifest
                .access_control
                .map(|access| (access, access_backup_number)),
            billing_config: latest_manifest.billing_config,
            share_groups: latest_manifest.share_groups,
            schemas: latest_manifest.schemas,
            audit: latest_manifest.audit,
            restored_audit: latest_manifest.restored_audit,
            links: latest_manifest.cluster_settings.links,
            readers: latest_manifest.readers,
            streams: latest_manifest.streams.into_iter().map(|entry| (entry.id, entry)).collect(),
        }
    }

    /// Removes and returns the streams that the cluster did not list.
    pub fn take_unlisted_streams(&mut self, listed_ids: &BTreeSet<StreamId>) -> Vec<StreamEntry> {
        self.streams.extract_if(.., |id, _| !listed_ids.contains(id)).map(|(_, entry)| entry).collect()
    }

    /// Carries a stream that is missing from the cluster's listing over into the next backup. Returns the stream's new
    /// entry, or `None` if `lookup` shows that the stream was deleted.
    pub fn carry_forward_stream(
        previous_number: u64,
        entry: StreamEntry,
        lookup: Result<v1::Stream, BackupError>,
    ) -> Result<Option<StreamEntry>, BackupError> {
        Ok((!is_stream_deleted(entry.id, lookup)?).then(|| entry.mark_carried_over_from(previous_number)))
    }
}

/// Returns whether stream `id` was deleted. `lookup` is the result of looking up that stream's name in the cluster.
fn is_stream_deleted(id: StreamId, lookup: Result<v1::Stream, BackupError>) -> Result<bool, BackupError> {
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
