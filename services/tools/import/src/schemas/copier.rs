//! Copies the schemas of the source registry into the client's tenant. Copying runs at the start, periodically, and
//! before storing events that use a new schema id.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use meridian_batch::{BatchLimits, decode_batch};
use meridian_schema::framing::{KEY_SCHEMA_ID_HEADER, Payload, SchemaId, VALUE_SCHEMA_ID_HEADER};
use meridian_schema_store::{SchemaTransferPlan, split_into_import_batches, version_key};
use meridian_sdk::{Client, SdkError, v1};
use parking_lot::Mutex;
use serde::Deserialize;

use super::client::{RegistryClient, RegistrySettings};
use super::id_tracker::SchemaIdTracker;
use super::snapshot::{RegistrySnapshot, describe_config_level};
use crate::ImportError;
use crate::convert::ConvertedBatch;

/// Interval between periodic copies of the registry, which pick up schemas that no event uses yet.
const SCHEMA_COPY_INTERVAL: Duration = Duration::from_secs(30);
/// Minimum time between attempts to read a registry that is unreachable.
const REGISTRY_RETRY_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct SchemaCopier {
    registry: RegistryClient,
    client: Client,
    /// Locked while the registry is copied, so that partitions waiting for the same schema trigger only one copy.
    state: tokio::sync::Mutex<SchemaCopyState>,
    id_tracker: Mutex<SchemaIdTracker>,
    warnings: Mutex<Vec<String>>,
}

#[derive(Default)]
struct SchemaCopyState {
    snapshot: RegistrySnapshot,
    /// Whether Meridian has everything in `snapshot`.
    is_snapshot_copied: bool,
    /// When the last successful copy started.
    copied_as_of: Option<Instant>,
    /// When and why the registry was last unreachable.
    last_failure: Option<(Instant, String)>,
}

/// An item of `/schemas/ids/ID/versions`.
#[derive(Deserialize)]
struct SubjectVersion {
    subject: String,
    version: u32,
}

impl SchemaCopier {
    /// Reads the registry and checks it for conflicting ids, without changing anything. Also returns the number of
    /// versions to copy.
    pub async fn prepare(settings: RegistrySettings, client: Client) -> Result<(Self, usize), ImportError> {
        let registry = RegistryClient::new(settings);
        let snapshot = RegistrySnapshot::default().reread_from(&registry).await?;
        let source: Vec<v1::SchemaVersion> = snapshot.versions.values().cloned().collect();
        let state = tokio::sync::Mutex::new(SchemaCopyState { snapshot, ..SchemaCopyState::default() });
        let copier =
            Self { registry, client, state, id_tracker: Mutex::default(), warnings: Mutex::default() };
        let missing_count = copier.find_missing_versions(&source).await?.len();
        Ok((copier, missing_count))
    }

    pub fn take_warnings(&self) -> Vec<String> {
        std::mem::take(&mut self.warnings.lock())
    }

    /// Copies the registry periodically until a non-retryable error occurs, and returns that error.
    pub async fn copy_periodically(&self) -> ImportError {
        loop {
            tokio::time::sleep(SCHEMA_COPY_INTERVAL).await;
            match self.copy(&[]).await {
                Ok(()) => {}
                Err(ImportError::Unreachable(reason)) => {
                    self.warnings.lock().push(format!("{reason}; retrying"));
                }
                Err(error) => return error,
            }
        }
    }

    /// Returns once Meridian has the schemas that the events in `batches` use.
    pub async fn copy_schemas_used_by(
        &self,
        topic: &str,
        batches: &[ConvertedBatch],
    ) -> Result<(), ImportError> {
        for (index, ids) in key_and_value_schema_ids(batches).into_iter().enumerate() {
            let part = (topic.to_owned(), index);
            let unchecked = self.id_tracker.lock().select_unchecked_ids(&part, ids);
            if !unchecked.is_empty() {
                Box::pin(self.copy(&unchecked)).await?;
                self.id_tracker.lock().mark_checked(part, unchecked);
            }
        }
        Ok(())
    }

    /// Copies everything that the source registry has now. `new_ids` are ids that events use.
    pub async fn copy(&self, new_ids: &[SchemaId]) -> Result<(), ImportError> {
        let requested_at = Instant::now();
        let mut state = self.state.lock().await;
        match &state.last_failure {
            Some((failed_at, reason)) if *failed_at > requested_at => {
                return Err(ImportError::Unreachable(reason.clone()));
            }
            Some((failed_at, _)) => {
                tokio::time::sleep_until((*failed_at + REGISTRY_RETRY_INTERVAL).into()).await
            }
            None => {}
        }
        let result = Box::pin(self.refresh_and_copy(&mut state, requested_at, new_ids)).await;
        if let Err(ImportError::Unreachable(reason)) = &result {
            state.last_failure = Some((Instant::now(), reason.clone()));
        }
        result
    }

    async fn refresh_and_copy(
        &self,
        state: &mut SchemaCopyState,
        requested_at: Instant,
        new_ids: &[SchemaId],
    ) -> Result<(), ImportError> {
        // Discard cached versions whose id has changed. After a permanent deletion, the registry can reuse a version
        // number for a new schema.
        for id in new_ids {
            let SchemaId::Number(id @ 1..=0x7fff_ffff) = *id else { continue };
            let users: Option<Vec<SubjectVersion>> =
                self.registry.get(&format!("/schemas/ids/{id}/versions?deleted=true")).await?;
            for SubjectVersion { subject, version } in users.unwrap_or_default() {
                let key = (subject, version);
                if state.snapshot.versions.get(&key).is_some_and(|known| known.id != id) {
                    state.snapshot.versions.remove(&key);
                    state.copied_as_of = None;
                }
            }
        }
        if state.copied_as_of > Some(requested_at) {
            return Ok(());
        }
        let started_at = Instant::now();
        let snapshot = state.snapshot.reread_from(&self.registry).await?;
        state.is_snapshot_copied &= snapshot == state.snapshot;
        state.snapshot = snapshot;
        if !state.is_snapshot_copied {
            self.copy_versions(&state.snapshot).await?;
            self.copy_settings(&state.snapshot).await?;
        }
        (state.is_snapshot_copied, state.copied_as_of) = (true, Some(started_at));
        Ok(())
    }

    /// Returns the versions that Meridian lacks. Fails if it uses one of the source's ids for a different schema.
    async fn find_missing_versions(
        &self,
        source: &[v1::SchemaVersion],
    ) -> Result<Vec<v1::SchemaVersion>, ImportError> {
        let request = v1::ListSchemaVersionsRequest {
            subject_prefix: ":*:".to_owned(),
            include_deleted: true,
            ..Default::default()
        };
        let existing = self.client.admin().list_schema_versions(request).await?;
        let SchemaTransferPlan { versions_to_import, mismatched_versions } =
            SchemaTransferPlan::plan(source, &existing);
        // Try to import the mismatched versions, because only the node can tell whether two different texts define the
        // same schema.
        if self.try_import_versions(&mismatched_versions).await?.is_some() {
            for version in &mismatched_versions {
                if self.try_import_versions(std::slice::from_ref(version)).await?.is_some() {
                    return Err(ImportError::InvalidInput(format!(
                        "cannot copy the schema registry: Meridian already uses id {} for a different schema, version \
                         {} of subject {:?}. Delete that version permanently, or import into another tenant with \
                         --tenant",
                        version.id, version.version, version.subject
                    )));
                }
            }
        }
        Ok(versions_to_import)
    }

    async fn copy_versions(&self, snapshot: &RegistrySnapshot) -> Result<(), ImportError> {
        let source: Vec<v1::SchemaVersion> = snapshot.versions.values().cloned().collect();
        let missing = self.find_missing_versions(&source).await?;
        if let Some(reason) = self.try_import_versions(&missing).await? {
            return Err(ImportError::InvalidInput(format!(
                "{reason}. To skip a subject, add --exclude-subjects"
            )));
        }
        self.id_tracker.lock().set_copied_versions(&source);
        let mut warnings = self.warnings.lock();
        if !missing.is_empty() {
            let plural = if missing.len() == 1 { "" } else { "s" };
            warnings.push(format!("copied {} schema version{plural}", missing.len()));
        }
        for version in missing.iter().filter(|version| !snapshot.versions.contains_key(&version_key(version)))
        {
            warnings.push(format!(
                "copied schema {} to subject {:?}, because its own subject already has another version {} in Meridian",
                version.id, version.subject, version.version
            ));
        }
        Ok(())
    }

    /// Imports `versions`. If the registry rejects one, stops and returns the reason.
    async fn try_import_versions(
        &self,
        versions: &[v1::SchemaVersion],
    ) -> Result<Option<String>, ImportError> {
        let admin = self.client.admin();
        for versions in split_into_import_batches(versions) {
            let request = v1::ImportSchemasRequest { versions, ..Default::default() };
            if let Err(error) = admin.import_schemas(request).await {
                return rejection_reason(error).map(Some);
            }
        }
        Ok(None)
    }

    /// Copies the settings that are not set in Meridian.
    async fn copy_settings(&self, snapshot: &RegistrySnapshot) -> Result<(), ImportError> {
        let admin = self.client.admin();
        let existing = admin.list_schema_settings(v1::ListSchemaSettingsRequest::default()).await?.settings;
        for (level, config) in &snapshot.configs {
            let (own, source) = (existing.get(level).copied().unwrap_or_default(), config.settings);
            let if_unset = |own: i32, source: i32| if own == 0 { source } else { 0 };
            let settings = v1::SchemaSettings {
                compatibility: if_unset(own.compatibility, source.compatibility),
                compatibility_policy: if_unset(own.compatibility_policy, source.compatibility_policy),
                normalize: source.normalize.filter(|_| own.normalize.is_none()),
                ..Default::default()
            };
            if settings != v1::SchemaSettings::default() {
                let request = v1::UpdateSchemaSettingsRequest {
                    subject: level.clone(),
                    settings: Some(settings),
                    ..Default::default()
                };
                if let Err(error) = admin.update_schema_settings(request).await {
                    let reason = rejection_reason(error)?;
                    self.warnings
                        .lock()
                        .push(format!("skipped the settings of {}: {reason}", describe_config_level(level)));
                }
            }
            for name in &config.unsupported_settings {
                self.warnings.lock().push(format!(
                    "skipped the unsupported setting {name} of {}",
                    describe_config_level(level)
                ));
            }
        }
        Ok(())
    }
}

/// Returns the message of a rejection by the registry, and fails for any other error.
fn rejection_reason(error: SdkError) -> Result<String, ImportError> {
    match &error {
        SdkError::Refused(refusal) if error.registry_code().is_some() => Ok(refusal.message.clone()),
        _ => Err(error.into()),
    }
}

/// Returns the schema ids of the events' keys, and those of their values.
fn key_and_value_schema_ids(batches: &[ConvertedBatch]) -> [HashSet<SchemaId>; 2] {
    let mut ids = [HashSet::new(), HashSet::new()];
    for records in batches
        .iter()
        .filter_map(|converted| decode_batch(converted.batch.clone(), &BatchLimits::FOR_STORED_BATCHES).ok())
    {
        for event in records.borrowed_events([KEY_SCHEMA_ID_HEADER, VALUE_SCHEMA_ID_HEADER]) {
            for (index, data) in [event.key, event.value].into_iter().enumerate() {
                let payload = Payload::parse(data.unwrap_or_default(), event.headers[index]);
                ids[index].extend(payload.ok().and_then(|payload| payload.schema_id));
            }
        }
    }
    ids
}
