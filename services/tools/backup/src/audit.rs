//! Backs up the audit log, and reads it from a backup.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt as _;
use meridian_sdk::{Client, v1};
use meridian_types::{RegionId, StreamId, TenantName};

use crate::archive::{Archive, PacksByStream};
use crate::manifest::StreamEntry;
use crate::merge::decode_records;
use crate::stream_copier::StreamCopier;
use crate::{BackupError, BackupLocation};

pub(crate) const AUDIT_STREAM: &str = "audit";

/// Copies the audit records that `base` lacks.
pub(crate) async fn copy_audit_log(
    (archive, stored_packs): (&Archive, &PacksByStream),
    (system_client, stream): (&Client, v1::Stream),
    backup_number: u64,
    base: Option<&StreamEntry>,
    regions: &BTreeMap<RegionId, String>,
    idle_timeout: Duration,
) -> Result<StreamEntry, BackupError> {
    let name = stream.name.unwrap_or_default().stream;
    let end = system_client.latest(&name).await?.cursor;
    let mut copier =
        StreamCopier::new(archive, StreamId(stream.id), backup_number, base, stored_packs).await?;
    copier.copy_until(system_client, &name, &end, regions, idle_timeout, &mut |_, _| {}).await?;
    copier.finish(TenantName::system().as_str(), &name, &stream.settings.unwrap_or_default()).await
}

/// The source of a backup's audit records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuditLogSource {
    pub backup_number: u64,
    pub cluster_uuid: String,
    /// Descriptions of the records that the backup lacks.
    pub omissions: Vec<String>,
}

/// Visits the JSON text of each audit record of a backup, by default the latest.
///
/// # Errors
/// [`BackupError`] if the backup cannot be read, or has no audit log.
pub async fn read_audit_log_from_backup(
    location: &BackupLocation,
    backup_number: Option<u64>,
    visit_record: &mut (dyn FnMut(&[u8]) + Send),
) -> Result<AuditLogSource, BackupError> {
    let archive = Archive::open(location).await?;
    let manifest = archive.require_backup(backup_number).await?;
    let Some(entry) = &manifest.audit else {
        return Err(BackupError::InvalidInput(format!(
            "backup {} in {} contains no audit log. Possible causes: authentication was not enabled, the \
             credentials could not read system/audit, or a release before 0.4.0 wrote the backup",
            manifest.backup_number,
            location.name()
        )));
    };
    visit_audit_records(&archive, entry, visit_record).await?;
    let stale = entry.carried_over_from_backup.map(|number| format!("audit records since backup {number}"));
    let omissions = entry.omissions(0, &manifest.regions).chain(stale).collect();
    Ok(AuditLogSource { backup_number: manifest.backup_number, cluster_uuid: manifest.cluster_id, omissions })
}

pub(crate) async fn visit_audit_records(
    archive: &Archive,
    entry: &StreamEntry,
    visit_record: &mut (dyn FnMut(&[u8]) + Send),
) -> Result<(), BackupError> {
    let mut packs = std::pin::pin!(archive.read_packs(entry));
    while let Some(pack) = packs.next().await {
        for batch in pack?.map_err(BackupError::Damaged)?.batches() {
            for record in decode_records(batch.map_err(BackupError::Damaged)?)? {
                visit_record(record.event.value.as_deref().unwrap_or_default());
            }
        }
    }
    Ok(())
}
