//! Restores schemas with their ids before the events, and each stream's contract after its events.
//!
//! Existing versions, settings and contracts are never replaced.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::Duration;

use meridian_batch::{BatchLimits, decode_batch};
use meridian_schema::framing::{KEY_SCHEMA_ID_HEADER, Payload, SchemaId, VALUE_SCHEMA_ID_HEADER};
use meridian_schema_store::{
    DEFAULT_CONTEXT, SchemaTransferPlan, StreamSubject, referenced_versions, select_with_references,
    split_context_and_name, split_into_import_batches,
};
use meridian_sdk::{Client, SdkError, v1};
use uuid::Uuid;

use crate::BackupError;
use crate::archive::Archive;
use crate::clients::tenant_client;
use crate::cut_reader::CutReader;
use crate::manifest::{Base64Protobuf, Manifest, SchemaRegistry, StreamEntry};
use crate::merge::MergedBatches;
use crate::schema_conflicts::subject_deletion_commands;
use crate::schema_id_shift::{SchemaIdShift, shift_error};
use crate::schemas::{read_contract, read_schema_registry};

/// Maximum number of conflicting ids that are listed for a tenant.
const MAX_LISTED_CONFLICTS: usize = 10;

/// The schemas and settings that a restore would add.
#[derive(Debug, Default)]
pub struct SchemaRestorePlan {
    /// The reasons why the schemas cannot be restored. Any of them fails the whole restore.
    pub conflicts: Vec<String>,
    /// If the schemas are skipped, the reasons why consumers may decode the restored events with the wrong schema.
    pub decoding_risks: Vec<String>,
    /// The commands that free the conflicting ids.
    subject_deletion_commands: Vec<String>,
    pub(crate) id_shift: Option<SchemaIdShift>,
    missing_by_tenant: BTreeMap<String, SchemaRegistry>,
}

impl SchemaRestorePlan {
    /// Returns the number of schema versions to restore.
    pub fn version_count(&self) -> usize {
        self.missing_by_tenant.values().map(|missing| missing.versions.len()).sum()
    }

    /// Returns a message that lists the conflicts and the remedies, if there are any conflicts.
    pub fn conflict_message(&self) -> Option<String> {
        if self.conflicts.is_empty() {
            return None;
        }
        let remedy = if self.subject_deletion_commands.is_empty() {
            "Add --skip-schemas to restore the events without their schemas".to_owned()
        } else {
            format!(
                "If the cluster's schemas were only registered again, for example by `meridian apply`: stop the Kubernetes \
                 operator and all clients, which cache ids; run these commands; restore; and apply the files again.\n\
                 {}\nOtherwise restore each stream with --stream and --shift-schema-ids, by a number that gives free ids. With \
                 --skip-schemas, consumers would decode the restored events with the wrong schemas",
                self.subject_deletion_commands.join("\n")
            )
        };
        let conflicts = self.conflicts.join("\n");
        Some(format!("cannot restore the backup's schemas; nothing was changed.\n{conflicts}\n{remedy}"))
    }

    /// Plans to add `increment` to the ids, after checking that every event of the selected stream can be rewritten.
    pub(crate) async fn shift_ids(
        &mut self,
        increment: u32,
        archive: &Archive,
        manifest: &Manifest,
    ) -> Result<(), BackupError> {
        let [entry] = &manifest.streams[..] else { return Err(shift_error("no single stream is selected")) };
        let versions = manifest.schemas.get(&entry.tenant).into_iter().flat_map(|saved| &saved.versions);
        let shift = SchemaIdShift { increment, saved_ids: versions.map(|version| version.id).collect() };
        if shift.saved_ids.last().is_some_and(|id| i32::try_from(id.saturating_add(increment)).is_err()) {
            return Err(shift_error(format!("an id would exceed {}", i32::MAX)));
        }
        let mut reader = CutReader::new(archive, entry);
        reader.id_shift = Some(&*self.id_shift.insert(shift));
        while reader.next_pack().await?.is_some() {}
        Ok(())
    }

    pub(crate) fn changes_tenant(&self, tenant: &str) -> bool {
        self.missing_by_tenant.contains_key(tenant)
    }

    /// Compares one tenant's registry with the cluster's. If `only_for` is set, selects only the schemas of those streams.
    pub(crate) async fn add_tenant(
        &mut self,
        client: &Client,
        tenant: &str,
        mut saved: SchemaRegistry,
        archive: &Archive,
        only_for: Option<Vec<&StreamEntry>>,
    ) -> Result<(), BackupError> {
        let existing = match read_schema_registry(&client.admin()).await {
            Err(error) if error.is_not_found() => Some(SchemaRegistry::default()),
            existing => existing?,
        };
        let Some(existing) = existing else {
            self.conflicts
                .push(format!("{tenant}: the cluster has no schema registry; upgrade it to release 0.3.0"));
            return Ok(());
        };
        let mut transfer = SchemaTransferPlan::plan(&saved.versions, &existing.versions);
        if let Some(streams) = only_for {
            // Scan the backed-up events for schema ids only if the cluster lacks some of the tenant's schemas.
            if transfer != SchemaTransferPlan::default() || self.id_shift.is_some() {
                let mut selected = schema_versions_for_streams(&saved.versions, archive, &streams).await?;
                if let Some(shift) = &self.id_shift {
                    selected.iter_mut().for_each(|version| version.id += shift.increment);
                }
                transfer = SchemaTransferPlan::plan(&selected, &existing.versions);
            }
            let subjects: BTreeSet<&String> =
                transfer.versions_to_import.iter().map(|version| &version.subject).collect();
            saved.settings.retain(|level, _| subjects.contains(level));
        }
        // The registry rejects a schema whose references were redirected, if it has the original under that GUID.
        for version in transfer.versions_to_import.iter().filter(|_| self.id_shift.is_some()) {
            if existing.versions.iter().any(|other| {
                other.guid == version.guid && referenced_versions(other) != referenced_versions(version)
            }) {
                return Err(shift_error(format!(
                    "the cluster has the schema of subject {} with other references",
                    version.subject
                )));
            }
        }
        self.conflicts.extend(transfer.mismatched_versions.iter().take(MAX_LISTED_CONFLICTS).map(
            |version| {
                format!(
                    "{tenant}: the cluster uses id {} for a different schema, version {} of subject {}",
                    version.id, version.version, version.subject
                )
            },
        ));
        self.subject_deletion_commands.extend(subject_deletion_commands(
            tenant,
            &saved.versions,
            &existing.versions,
            &transfer.mismatched_versions,
        ));
        saved.settings.retain(|level, _| !existing.settings.contains_key(level));
        let missing = SchemaRegistry { versions: transfer.versions_to_import, settings: saved.settings };
        if missing != SchemaRegistry::default() {
            self.missing_by_tenant.insert(tenant.to_owned(), missing);
        }
        Ok(())
    }

    /// Checks that the cluster already has the schemas of `streams`, with the same ids.
    pub(crate) async fn check_skipped_tenant(
        &mut self,
        client: &Client,
        tenant: &str,
        saved: SchemaRegistry,
        archive: &Archive,
        streams: Vec<&StreamEntry>,
    ) {
        if streams.is_empty() || saved.versions.is_empty() {
            return;
        }
        let mut skipped = Self::default();
        if let Err(error) = Box::pin(skipped.add_tenant(client, tenant, saved, archive, Some(streams))).await
        {
            self.decoding_risks.push(format!("{tenant}: cannot compare the schemas: {error}"));
        }
        if skipped.version_count() > 0 {
            self.decoding_risks.push(format!(
                "{tenant}: the cluster lacks some of the streams' schemas, and may give their ids to other schemas"
            ));
        }
        self.decoding_risks.extend(skipped.conflicts);
    }

    /// Adds the versions and the settings. Returns a message for each setting that the cluster rejects.
    pub(crate) async fn run(
        &self,
        client: &Client,
        idle_timeout: Duration,
    ) -> Result<Vec<String>, BackupError> {
        let mut rejections = Vec::new();
        for (tenant, missing) in &self.missing_by_tenant {
            let admin = tenant_client(client, tenant, idle_timeout)?.admin();
            for versions in split_into_import_batches(&missing.versions) {
                admin.import_schemas(v1::ImportSchemasRequest { versions, ..Default::default() }).await?;
            }
            // Iterate in reverse, so that a subject is updated before its context and tenant. Their read-only mode
            // would block the subject's update.
            for (level, Base64Protobuf(settings)) in missing.settings.iter().rev() {
                let request = v1::UpdateSchemaSettingsRequest {
                    subject: level.clone(),
                    settings: Some(*settings),
                    force: true,
                    ..Default::default()
                };
                match admin.update_schema_settings(request).await {
                    Err(SdkError::Refused(reason)) => {
                        rejections
                            .push(format!("cannot restore a schema setting of tenant {tenant}: {reason}"));
                    }
                    Err(error) => return Err(error.into()),
                    Ok(_) => {}
                }
            }
        }
        Ok(rejections)
    }
}

/// Returns the schema versions that `streams` need: those of their subjects, those whose ids appear in their events,
/// and all versions that these reference.
async fn schema_versions_for_streams(
    versions: &[v1::SchemaVersion],
    archive: &Archive,
    streams: &[&StreamEntry],
) -> Result<Vec<v1::SchemaVersion>, BackupError> {
    let registered_ids: HashSet<SchemaId> = versions.iter().flat_map(ids_of).collect();
    let mut uses = Vec::new();
    for entry in streams {
        let mut used_ids = [HashSet::new(), HashSet::new()];
        match collect_used_ids(&mut used_ids, &registered_ids, archive, entry).await {
            // Ignore damage here. It is reported when the stream is restored.
            Err(BackupError::Damaged(_)) => {}
            result => result?,
        }
        let (stream, contract) = (entry.name.to_string(), entry.contract.clone().unwrap_or_default().0);
        let subjects =
            [StreamSubject::of_keys(&stream, &contract), StreamSubject::of_values(&stream, &contract)];
        uses.extend(subjects.into_iter().zip(used_ids));
    }
    Ok(select_used_versions(versions, &uses))
}

fn ids_of(version: &v1::SchemaVersion) -> [SchemaId; 2] {
    let guid = Uuid::try_parse(&version.guid).unwrap_or_default();
    [SchemaId::Number(version.id), SchemaId::Guid(guid.into_bytes())]
}

/// Selects what readers need to resolve the used ids of each subject as they did in the backed-up cluster.
fn select_used_versions(
    versions: &[v1::SchemaVersion],
    uses: &[(StreamSubject, HashSet<SchemaId>)],
) -> Vec<v1::SchemaVersion> {
    // Both sets hold pairs that start with a context.
    let (mut subjects, mut numbers) = (BTreeSet::new(), BTreeSet::new());
    let mut guids = HashSet::new();
    for (subject, ids) in uses {
        subjects.insert((subject.context(), subject.unqualified_name()));
        for &id in ids {
            let SchemaId::Number(number) = id else {
                guids.insert(id);
                continue;
            };
            // A deserializer can also look up an id without a subject, or in the context of the stream's other subject.
            numbers.insert((DEFAULT_CONTEXT, number));
            numbers.extend(uses.iter().map(|(other, _)| (other.context(), number)));
            let candidates = subject.candidates_among(versions, number);
            for version in candidates.eligible.into_iter().chain(candidates.rivals) {
                let (context, _) = split_context_and_name(&version.subject);
                numbers.insert((context, number));
                subjects.insert((context, subject.unqualified_name()));
            }
        }
    }
    select_with_references(versions, |version| {
        let ((context, name), [_, guid]) = (split_context_and_name(&version.subject), ids_of(version));
        subjects.contains(&(context, name))
            || numbers.contains(&(context, version.id))
            || guids.contains(&guid)
    })
}

/// Adds the registered ids in a stream's keys and values to `used_ids`.
async fn collect_used_ids(
    used_ids: &mut [HashSet<SchemaId>; 2],
    registered_ids: &HashSet<SchemaId>,
    archive: &Archive,
    entry: &StreamEntry,
) -> Result<(), BackupError> {
    let mut batches = MergedBatches::new(archive, entry);
    while let Some(batch) = batches.next().await? {
        let Ok(records) = decode_batch(batch.bytes, &BatchLimits::FOR_STORED_BATCHES) else { break };
        for event in records.borrowed_events([KEY_SCHEMA_ID_HEADER, VALUE_SCHEMA_ID_HEADER]) {
            let parts = [event.key, event.value].into_iter().zip(event.headers);
            for ((data, header), ids) in parts.zip(used_ids.iter_mut()) {
                let id = Payload::parse(data.unwrap_or_default(), header)
                    .ok()
                    .and_then(|payload| payload.schema_id);
                ids.extend(id.filter(|id| registered_ids.contains(id)));
            }
        }
    }
    Ok(())
}

/// Returns a stream's contract, with any unset subject replaced by its default, `STREAM-key` or `STREAM-value`.
fn contract_with_explicit_subjects(entry: &StreamEntry) -> v1::StreamContract {
    let mut contract = entry.contract.clone().unwrap_or_default().0;
    for (subject, part) in [(&mut contract.key_subject, "key"), (&mut contract.value_subject, "value")] {
        if subject.is_empty() {
            *subject = format!("{}-{part}", entry.name);
        }
    }
    contract
}

/// Restores the contract in `entry` to `stream`, unless the stream already has a contract. A renamed stream keeps its
/// original subjects. Returns a message if the cluster rejects the contract.
pub(crate) async fn restore_contract(
    client: &Client,
    entry: &StreamEntry,
    stream: &str,
) -> Result<Option<String>, BackupError> {
    let (admin, Some(Base64Protobuf(saved))) = (client.admin(), &entry.contract) else { return Ok(None) };
    if read_contract(&admin, stream).await? != v1::StreamContract::default() {
        return Ok(None);
    }
    let contract = if stream == entry.name { saved.clone() } else { contract_with_explicit_subjects(entry) };
    match admin.put_stream_contract(stream, contract).await {
        Ok(_) => Ok(None),
        Err(SdkError::Refused(reason)) => {
            Ok(Some(format!("cannot restore the contract of {}/{stream}: {reason}", entry.tenant)))
        }
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selects_the_contexts_in_which_readers_resolve_the_ids() {
        let versions = [
            ("payments-value", 1),
            ("unused-value", 2),
            (":.sensors:readings-value", 1),
            (":.sensors:unused-value", 2),
            (":.other:orders-value", 1),
        ]
        .map(|(subject, id)| v1::SchemaVersion {
            subject: subject.into(),
            id,
            version: 1,
            ..Default::default()
        });
        let subject = StreamSubject::of_values("readings", &v1::StreamContract::default());
        let selected = select_used_versions(&versions, &[(subject, HashSet::from([SchemaId::Number(1)]))]);
        let subjects: Vec<&str> = selected.iter().map(|version| version.subject.as_str()).collect();
        assert_eq!(subjects, [":.sensors:readings-value", "payments-value"]);
    }
}
