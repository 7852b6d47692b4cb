//! Validates and applies each schema registry command, following the rules of Confluent's Schema Registry.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use meridian_types::{StreamId, Timestamp};
use meridian_wire::v1::{self, SchemaMode, schema_command::Change};

use crate::error::{ErrorCode, RegistryError};
use crate::rows::{StoredSchema, Version};
use crate::settings::{SettingsLevel, check_settings, fill_unset_settings};
use crate::subject::{ANY_SUBJECT, Subject};
use crate::tenant::TenantSchemas;

/// The highest id and version number. Clients read both as signed integers.
const MAX_ID_OR_VERSION: u32 = i32::MAX as u32;
const MAX_CONTRACT_OWNER_BYTES: usize = 256;
const MAX_CONTRACT_DESCRIPTION_BYTES: usize = 4096;

/// A copy of a tenant's state to which one command is applied. It is discarded if the command is rejected.
pub(crate) struct TenantSchemasDraft {
    pub schemas: TenantSchemas,
    /// The revision of the last version that was added to any tenant.
    pub revision: u64,
    pub now: Timestamp,
}

impl TenantSchemasDraft {
    pub fn apply(&mut self, change: Change) -> Result<v1::SchemaReply, RegistryError> {
        match change {
            Change::Register(registration) => self.register(registration),
            Change::ImportVersions(import) => self.import(import.versions),
            Change::Delete(deletion) => self.delete(&deletion),
            Change::UpdateSettings(update) => self.update_settings(&update),
            Change::PutContract(row) => {
                self.put_contract(StreamId(row.stream_id), row.contract.unwrap_or_default())
            }
        }
    }

    fn register(&mut self, registration: v1::SchemaRegistration) -> Result<v1::SchemaReply, RegistryError> {
        let subject = Subject::parse(&registration.subject)?;
        let (id, number) = (registration.id, registration.version);
        let schema = StoredSchema::from_wire(subject.context(), id, registration.schema.unwrap_or_default())?;
        let existing = self.schemas.version_with_fingerprint(&subject, &schema.fingerprint);
        if let Some(existing) = existing.filter(|existing| existing.is_live_with_id_and_number(id, number)) {
            return Ok(v1::SchemaReply { version: existing.number, ..Default::default() });
        }

        let settings = self.schemas.effective_settings(&SettingsLevel::Subject(subject.clone()));
        check_registration_mode(&subject, settings.mode(), id)?;
        let latest_revision = self.schemas.latest_version(&subject).map_or(0, |latest| latest.revision);
        let reference_revisions = schema.references.iter().filter_map(|reference| {
            let target = self.schemas.version(&reference.subject, reference.version)?;
            (id != 0 || !target.deleted).then_some(target.revision)
        });
        if registration.expected_settings != Some(settings)
            || registration.expected_latest_revision.is_some_and(|expected| expected != latest_revision)
            || !reference_revisions.eq(registration.expected_reference_revisions)
        {
            return Err(concurrent_change_error(&subject));
        }

        let next_number = self.schemas.versions(&subject).next_back().map_or(1, |last| last.number + 1);
        if id == 0 && number != 0 && number != next_number {
            return Err(ErrorCode::InvalidSchema.error(format!(
                "cannot register version {number} of subject {subject}: its next version is {next_number}"
            )));
        }
        let number = if number == 0 { next_number } else { number };
        let (id, id_assigned_at) =
            if id == 0 { (self.choose_schema_id(&subject, &schema), self.now) } else { (id, Timestamp(0)) };
        let added = self.add_version(
            subject,
            number,
            StoredSchema { id, id_assigned_at, ..schema },
            false,
            self.now,
        )?;
        Ok(v1::SchemaReply { changes: added.into(), version: number, ..Default::default() })
    }

    /// Returns the id that the schema already has in the subject or in its context, or else a new id.
    fn choose_schema_id(&self, subject: &Subject, schema: &StoredSchema) -> u32 {
        let in_subject = self.schemas.version_with_fingerprint(subject, &schema.fingerprint);
        let in_context = self.schemas.schemas_with_fingerprint(subject.context(), &schema.fingerprint);
        let stored = in_subject.map(|version| &version.schema).or(in_context.first().copied());
        stored.map_or(self.schemas.max_id(subject.context()) + 1, |stored| stored.id)
    }

    fn import(&mut self, rows: Vec<v1::StoredSchemaVersion>) -> Result<v1::SchemaReply, RegistryError> {
        let mut changes = 0;
        for row in rows {
            let subject = Subject::parse(&row.subject)?;
            let schema = StoredSchema::from_wire(subject.context(), row.id, row.schema.unwrap_or_default())?;
            let schema = StoredSchema { id_assigned_at: Timestamp(0), ..schema };
            let registered_at =
                if row.registered_at_ms == 0 { self.now } else { Timestamp(row.registered_at_ms) };
            changes +=
                u32::from(self.add_version(subject, row.version, schema, row.deleted, registered_at)?);
        }
        Ok(v1::SchemaReply { changes, ..Default::default() })
    }

    /// Adds a version. Returns false if the subject already has it.
    fn add_version(
        &mut self,
        subject: Subject,
        number: u32,
        schema: StoredSchema,
        deleted: bool,
        registered_at: Timestamp,
    ) -> Result<bool, RegistryError> {
        let id = schema.id;
        let error = |code: ErrorCode, fault: String| {
            Err(code.error(format!("cannot add version {number} with id {id} to subject {subject}: {fault}")))
        };
        if !(1..=MAX_ID_OR_VERSION).contains(&number) {
            return error(
                ErrorCode::InvalidVersion,
                format!("a version must be between 1 and {MAX_ID_OR_VERSION}"),
            );
        }
        if !(1..=MAX_ID_OR_VERSION).contains(&id) {
            return error(
                ErrorCode::InvalidSchema,
                format!("an id must be between 1 and {MAX_ID_OR_VERSION}"),
            );
        }
        let stored = self.schemas.schema(subject.context(), id).cloned();
        let is_different = |other: &Arc<StoredSchema>| other.fingerprint != schema.fingerprint;
        let taken = |what: &str| {
            let fault = format!("a different schema has this {what}; import into another context instead");
            error(ErrorCode::OperationNotPermitted, fault)
        };
        if stored.as_ref().is_some_and(is_different) {
            return taken("id");
        }
        if self.schemas.schemas_with_guid(&schema.guid).any(is_different) {
            return error(
                ErrorCode::OperationNotPermitted,
                "a different schema has its GUID; import it without one".into(),
            );
        }
        if let Some(existing) = self.schemas.version(&subject, number) {
            return if existing.schema.id == id { Ok(false) } else { taken("version") };
        }
        for reference in &schema.references {
            if self.schemas.version(&reference.subject, reference.version).is_none() {
                let fault = format!(
                    "it references version {} of subject {}, which must be added first",
                    reference.version, reference.subject
                );
                return error(ErrorCode::InvalidSchema, fault);
            }
        }
        self.revision += 1;
        let revision = self.revision;
        let schema = stored.unwrap_or_else(|| Arc::new(StoredSchema { revision, ..schema }));
        self.schemas.insert(Version { subject, number, schema, deleted, registered_at, revision });
        Ok(true)
    }

    fn delete(&mut self, deletion: &v1::SchemaDeletion) -> Result<v1::SchemaReply, RegistryError> {
        let subject = Subject::parse(&deletion.subject)?;
        let versions = versions_to_delete(&self.schemas, &subject, deletion.version, deletion.permanent)?;
        if !versions.iter().map(|version| &version.revision).eq(&deletion.expected_revisions)
            || deletion.expected_removals.is_some_and(|expected| {
                expected != schemas_used_only_by(&self.schemas, &versions).len() as u64
            })
        {
            return Err(concurrent_change_error(&subject));
        }
        for version in &versions {
            self.schemas.remove(version);
            if !deletion.permanent {
                self.schemas.insert(Version { deleted: true, ..Version::clone(version) });
            }
        }
        if !deletion.permanent && self.schemas.latest_version(&subject).is_none() {
            self.schemas.set_settings(subject.to_string(), v1::SchemaSettings::default());
        }
        Ok(v1::SchemaReply {
            changes: u32::try_from(versions.len()).unwrap_or(u32::MAX),
            ..Default::default()
        })
    }

    fn update_settings(
        &mut self,
        update: &v1::UpdateSchemaSettingsRequest,
    ) -> Result<v1::SchemaReply, RegistryError> {
        let level = SettingsLevel::parse(&update.subject)?;
        let requested = update.settings.unwrap_or_default();
        check_settings(requested)?;
        let previous = self.schemas.own_settings(&level);
        let previous_mode = self.schemas.effective_settings(&level).mode();
        let kept_config = if update.clear_config { v1::SchemaSettings::default() } else { previous };
        let kept =
            v1::SchemaSettings { mode: if update.clear_mode { 0 } else { previous.mode }, ..kept_config };
        let settings = fill_unset_settings(requested, kept);
        self.schemas.set_settings(level.key(), settings);

        // Other settings may change if the mode is writable before or after this request, so one request can both
        // change them and set or clear read-only mode.
        let changes_config = v1::SchemaSettings { mode: previous.mode, ..settings } != previous;
        if changes_config && is_read_only(previous_mode) {
            check_writable(&level, self.schemas.effective_settings(&level).mode())?;
        }
        let starts_import = requested.mode() == SchemaMode::Import && previous_mode != SchemaMode::Import;
        if starts_import && !update.force && self.has_versions(&level) {
            return Err(ErrorCode::OperationNotPermitted.error(format!(
                "cannot set {level} to import mode, because it has schemas; set `force` to import anyway"
            )));
        }
        Ok(v1::SchemaReply {
            changes: (settings != previous).into(),
            version: 0,
            previous_settings: Some(previous),
            settings: Some(settings),
        })
    }

    /// Whether there is a version at the level that is not soft-deleted.
    fn has_versions(&self, level: &SettingsLevel) -> bool {
        if let SettingsLevel::Subject(subject) = level {
            return self.schemas.latest_version(subject).is_some();
        }
        let prefix = level.key();
        self.schemas
            .subjects_from(&prefix)
            .take_while(|subject| subject.as_str().starts_with(&prefix))
            .any(|subject| self.schemas.latest_version(subject).is_some())
    }

    fn put_contract(
        &mut self,
        stream: StreamId,
        contract: v1::StreamContract,
    ) -> Result<v1::SchemaReply, RegistryError> {
        check_contract(&contract)?;
        let previous = self.schemas.contract(stream).cloned().unwrap_or_default();
        let changed = *previous != contract;
        if changed {
            self.schemas.set_contract(stream, contract);
        }
        Ok(v1::SchemaReply { changes: changed.into(), ..Default::default() })
    }
}

/// Returns the versions that a deletion affects, in ascending order. `number` is as in `DeleteSchemaVersionsRequest`.
///
/// # Errors
/// The versions do not exist, are in the wrong state, are read-only or are referenced.
pub fn versions_to_delete(
    schemas: &TenantSchemas,
    subject: &Subject,
    number: Option<u32>,
    permanent: bool,
) -> Result<Vec<Arc<Version>>, RegistryError> {
    let selected = schemas.require_version(subject, number.unwrap_or(0), permanent || number != Some(0))?;
    let (mut versions, target, codes): (Vec<Arc<Version>>, _, _) = match number {
        Some(_) => (
            vec![Arc::clone(selected)],
            format!("version {} of subject {subject}", selected.number),
            (ErrorCode::VersionNotSoftDeleted, ErrorCode::VersionSoftDeleted),
        ),
        None => (
            schemas.versions(subject).cloned().collect(),
            format!("subject {subject}"),
            (ErrorCode::SubjectNotSoftDeleted, ErrorCode::SubjectSoftDeleted),
        ),
    };
    let (not_soft_deleted, soft_deleted) = codes;
    if permanent && versions.iter().any(|version| !version.deleted) {
        return Err(
            not_soft_deleted.error(format!("{target} must be soft-deleted before it is deleted permanently"))
        );
    }
    versions.retain(|version| version.deleted == permanent);
    if versions.is_empty() {
        return Err(soft_deleted
            .error(format!("{target} is already soft-deleted; delete it permanently to remove it")));
    }
    let level = SettingsLevel::Subject(subject.clone());
    check_writable(&level, schemas.effective_settings(&level).mode())?;

    let revisions: BTreeSet<u64> = versions.iter().map(|version| version.revision).collect();
    let blocking_referrer = versions
        .iter()
        .flat_map(|version| schemas.referencing_versions(version))
        .find(|referrer| (permanent || !referrer.deleted) && !revisions.contains(&referrer.revision));
    if let Some(referrer) = blocking_referrer {
        return Err(ErrorCode::VersionReferenced.error(format!(
            "cannot delete {target}: version {} of subject {} references it; {} that version first",
            referrer.number,
            referrer.subject,
            if permanent { "permanently delete" } else { "delete" }
        )));
    }
    Ok(versions)
}

/// Returns the schemas that are used only by `versions`. Permanently deleting those versions removes these schemas.
pub fn schemas_used_only_by<'a>(
    schemas: &TenantSchemas,
    versions: &'a [Arc<Version>],
) -> Vec<&'a Arc<StoredSchema>> {
    let revisions: BTreeSet<u64> = versions.iter().map(|version| version.revision).collect();
    let distinct: BTreeMap<u64, &Arc<StoredSchema>> =
        versions.iter().map(|version| (version.schema.revision, &version.schema)).collect();
    distinct
        .into_values()
        .filter(|schema| {
            schemas.versions_with_schema(schema).all(|other| revisions.contains(&other.revision))
        })
        .collect()
}

/// Checks that the subject's mode allows a registration with this id, which is 0 if the registry is to assign one.
///
/// # Errors
/// The subject is read-only, or an id is given outside import mode, or no id is given in import mode.
pub fn check_registration_mode(subject: &Subject, mode: SchemaMode, id: u32) -> Result<(), RegistryError> {
    check_writable(&SettingsLevel::Subject(subject.clone()), mode)?;
    let fault = match (mode == SchemaMode::Import, id != 0) {
        (true, false) => "is in import mode; pass the schema's id, or set the mode to READWRITE",
        (false, true) => "is not in import mode; omit the schema's id, or set the mode to IMPORT",
        _ => return Ok(()),
    };
    Err(ErrorCode::OperationNotPermitted.error(format!("subject {subject} {fault}")))
}

fn is_read_only(mode: SchemaMode) -> bool {
    matches!(mode, SchemaMode::ReadOnly | SchemaMode::ReadOnlyOverride)
}

fn check_writable(level: &SettingsLevel, mode: SchemaMode) -> Result<(), RegistryError> {
    if is_read_only(mode) {
        return Err(ErrorCode::OperationNotPermitted
            .error(format!("{level} is in read-only mode; set the mode to READWRITE to change it")));
    }
    Ok(())
}

fn concurrent_change_error(subject: &Subject) -> RegistryError {
    ErrorCode::Conflict.error(format!("subject {subject} was changed by another request; try again"))
}

fn check_contract(contract: &v1::StreamContract) -> Result<(), RegistryError> {
    let invalid =
        |fault: String| Err(ErrorCode::InvalidSchema.error(format!("invalid stream contract: {fault}")));
    if contract.owner.len() > MAX_CONTRACT_OWNER_BYTES || contract.owner.contains(char::is_control) {
        return invalid(format!("the owner must be one line of at most {MAX_CONTRACT_OWNER_BYTES} bytes"));
    }
    let is_forbidden = |character: char| character.is_control() && !matches!(character, '\n' | '\r' | '\t');
    if contract.description.len() > MAX_CONTRACT_DESCRIPTION_BYTES
        || contract.description.contains(is_forbidden)
    {
        return invalid(format!(
            "the description must have at most {MAX_CONTRACT_DESCRIPTION_BYTES} bytes, and no control characters except \
             line breaks and tabs"
        ));
    }
    for enforcement in [contract.key_enforcement, contract.value_enforcement] {
        if v1::SchemaEnforcement::try_from(enforcement).is_err() {
            return invalid(format!(
                "unknown enforcement {enforcement}; use a value that schemas.proto lists"
            ));
        }
    }
    for subject in [contract.key_subject.as_str(), contract.value_subject.as_str()] {
        if !subject.is_empty() && subject != ANY_SUBJECT {
            Subject::parse(subject)?;
        }
    }
    Ok(())
}
