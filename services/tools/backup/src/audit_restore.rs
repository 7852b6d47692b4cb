//! Copies a backup's audit log to `system/audit-restored`. Anyone can write a backup, so its records never enter the
//! cluster's own log.

use std::collections::HashSet;
use std::time::Duration;

use meridian_sdk::{Client, ConsumerOptions, Item};
use tokio::time::timeout;

use crate::BackupError;
use crate::archive::Archive;
use crate::cut_reader::CutReader;
use crate::manifest::StreamEntry;
use crate::merge::decode_records;

pub(crate) const RESTORED_AUDIT_STREAM: &str = "audit-restored";
const FULL_REQUEST_BYTES: usize = 256 * 1024;

/// Stores the records that the cluster does not have yet.
pub(crate) async fn restore_audit_log(
    archive: &Archive,
    entry: &StreamEntry,
    source_cluster: &str,
    system_client: &Client,
    idle_timeout: Duration,
) -> Result<(), BackupError> {
    let stored = Box::pin(hash_stored_records(system_client, idle_timeout)).await?;
    let (admin, mut reader) = (system_client.admin(), CutReader::new(archive, entry));
    let (mut records, mut bytes) = (Vec::new(), 0);
    while let Some(batches) = reader.next_pack().await? {
        for batch in batches {
            for record in decode_records(batch)? {
                let Some(json) = record.event.value.filter(|json| !stored.contains(&blake3::hash(json)))
                else {
                    continue;
                };
                bytes += json.len();
                records.push(json);
                if bytes >= FULL_REQUEST_BYTES {
                    Box::pin(admin.restore_audit_records(source_cluster, std::mem::take(&mut records)))
                        .await?;
                    bytes = 0;
                }
            }
        }
    }
    if !records.is_empty() {
        Box::pin(admin.restore_audit_records(source_cluster, records)).await?;
    }
    reader.damage.map_or(Ok(()), |reason| Err(BackupError::Damaged(reason)))
}

async fn hash_stored_records(
    client: &Client,
    idle_timeout: Duration,
) -> Result<HashSet<blake3::Hash>, BackupError> {
    let mut hashes = HashSet::new();
    match Box::pin(client.admin().get_stream(RESTORED_AUDIT_STREAM)).await.map_err(BackupError::from) {
        Err(error) if error.is_not_found() => return Ok(hashes),
        result => result?,
    };
    let options = ConsumerOptions { timeout: idle_timeout, ..ConsumerOptions::default() };
    let mut consumer = client.consumer(RESTORED_AUDIT_STREAM, options)?;
    // After a timeout, records are stored twice, which readers of an audit log must expect anyway.
    while let Ok(item) = timeout(idle_timeout, consumer.next()).await {
        match item? {
            Item::Event(event) => hashes.extend(event.value.as_deref().map(blake3::hash)),
            Item::Mark(mark) if mark.caught_up => break,
            Item::Mark(_) | Item::Gap(_) => {}
        }
    }
    Ok(hashes)
}
