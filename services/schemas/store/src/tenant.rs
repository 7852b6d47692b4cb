//! One tenant's schemas, settings and contracts, with their indexes.
//!
//! A schema is stored for as long as any version uses it. A version is stored for as long as another version references
//! it.

use std::collections::BTreeSet;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use meridian_types::{StreamId, TenantId, Timestamp};
use meridian_wire::{Message as _, v1};
use rpds::RedBlackTreeMapSync as Map;

use crate::error::{ErrorCode, RegistryError};
use crate::rows::{Digest, ROW_OVERHEAD_BYTES, Reference, StoredSchema, Version};
use crate::settings::{DEFAULT_SETTINGS, SettingsLevel, fill_unset_settings};
use crate::subject::Subject;

/// A subject and a version number.
type VersionKey = (Subject, u32);
type VersionIndex<K> = Map<K, Arc<Version>>;

/// One tenant's part of the registry. Lookups include soft-deleted versions unless they say otherwise, because retained
/// events may still use them.
///
/// The indexes have composite keys, because nested maps need twice the memory for a subject with one version.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TenantSchemas {
    versions_by_subject: VersionIndex<VersionKey>,
    contexts: Map<Arc<str>, SchemaIdsInContext>,
    /// Schemas indexed by both GUID and fingerprint. The two keys are equal unless the GUID was imported. Each list is
    /// ordered by revision.
    schemas_by_digest: Map<Digest, Vec<Arc<StoredSchema>>>,
    versions_by_revision: VersionIndex<u64>,
    /// For each referenced version, the versions that reference it, by revision.
    referencing_versions: VersionIndex<(VersionKey, u64)>,
    settings_by_level: Map<String, v1::SchemaSettings>,
    contracts: Map<StreamId, Arc<v1::StreamContract>>,
    stored_bytes: usize,
}

/// The schema ids of one context. This entry is kept after the context's schemas are deleted, so that their ids are not
/// assigned again.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct SchemaIdsInContext {
    max_id: u32,
    versions_by_id: VersionIndex<(u32, VersionKey)>,
}

impl TenantSchemas {
    pub fn schema(&self, context: &str, id: u32) -> Option<&Arc<StoredSchema>> {
        self.versions_with_id(context, id).next().map(|version| &version.schema)
    }

    /// Finds a schema in any context. If several contexts have it, returns the one in `preferred_context`.
    pub fn schema_by_guid(&self, preferred_context: &str, guid: &Digest) -> Option<&Arc<StoredSchema>> {
        self.schemas_with_guid(guid).min_by_key(|schema| *schema.context != *preferred_context)
    }

    /// Iterates over the schemas with a GUID in all contexts, oldest first.
    pub fn schemas_with_guid<'a>(
        &'a self,
        guid: &Digest,
    ) -> impl Iterator<Item = &'a Arc<StoredSchema>> + use<'a> {
        let guid = *guid;
        self.schemas_by_digest.get(&guid).into_iter().flatten().filter(move |schema| schema.guid == guid)
    }

    /// Iterates over a context's schemas with a fingerprint, oldest first. Only an import creates more than one.
    pub(crate) fn schemas_with_fingerprint(
        &self,
        context: &str,
        fingerprint: &Digest,
    ) -> Vec<&Arc<StoredSchema>> {
        let schemas = self.schemas_by_digest.get(fingerprint).into_iter().flatten();
        schemas.filter(|schema| schema.fingerprint == *fingerprint && *schema.context == *context).collect()
    }

    /// The highest id that the context ever had.
    pub fn max_id(&self, context: &str) -> u32 {
        self.contexts.get(context).map_or(0, |context| context.max_id)
    }

    /// Iterates over the contexts that have schemas, in name order.
    pub fn contexts(&self) -> impl Iterator<Item = &str> {
        self.contexts
            .iter()
            .filter(|(_, context)| !context.versions_by_id.is_empty())
            .map(|(name, _)| &**name)
    }

    /// Iterates over the subjects in name order, starting at `start`.
    pub fn subjects_from<'a>(&'a self, start: &str) -> impl Iterator<Item = &'a Subject> + use<'a> {
        let first_from = |bound: Bound<VersionKey>| {
            let mut versions = self.versions_by_subject.range::<VersionKey, _>((bound, Bound::Unbounded));
            versions.next().map(|((subject, _), _)| subject)
        };
        let first = first_from(Bound::Included((Subject::range_bound(start), 0)));
        std::iter::successors(first, move |subject| {
            first_from(Bound::Excluded(((*subject).clone(), u32::MAX)))
        })
    }

    /// Iterates over a subject's versions in ascending order.
    pub fn versions<'a>(
        &'a self,
        subject: &Subject,
    ) -> impl DoubleEndedIterator<Item = &'a Arc<Version>> + use<'a> {
        versions_in_key_range(&self.versions_by_subject, (subject.clone(), 0)..=(subject.clone(), u32::MAX))
    }

    /// Iterates over all versions, ordered by subject and number.
    pub fn all_versions(&self) -> impl Iterator<Item = &Arc<Version>> {
        self.versions_by_subject.values()
    }

    pub fn version(&self, subject: &Subject, number: u32) -> Option<&Arc<Version>> {
        self.versions_by_subject.get(&(subject.clone(), number))
    }

    /// The subject's highest version that is not soft-deleted.
    pub fn latest_version(&self, subject: &Subject) -> Option<&Arc<Version>> {
        self.versions(subject).rfind(|version| !version.deleted)
    }

    /// Returns a version, or the latest if `number` is 0.
    ///
    /// # Errors
    /// The subject or the version does not exist.
    pub fn require_version(
        &self,
        subject: &Subject,
        number: u32,
        include_deleted: bool,
    ) -> Result<&Arc<Version>, RegistryError> {
        let is_visible = |version: &&Arc<Version>| include_deleted || !version.deleted;
        let Some(latest) = self.versions(subject).rfind(is_visible) else {
            let hint = if self.versions(subject).next().is_some() {
                "all its versions are soft-deleted"
            } else {
                "`meridian schema list` shows the existing subjects"
            };
            return Err(ErrorCode::SubjectNotFound.error(format!("subject {subject} not found; {hint}")));
        };
        if number == 0 {
            return Ok(latest);
        }
        self.version(subject, number).filter(is_visible).ok_or_else(|| {
            let fault = if self.version(subject, number).is_some() { "is soft-deleted" } else { "not found" };
            ErrorCode::VersionNotFound.error(format!(
                "version {number} of subject {subject} {fault}; its latest version is {}",
                latest.number
            ))
        })
    }

    /// Finds the subject's highest version with a fingerprint. Prefers versions that are not soft-deleted.
    pub fn version_with_fingerprint(&self, subject: &Subject, fingerprint: &Digest) -> Option<&Arc<Version>> {
        let schemas = self.schemas_with_fingerprint(subject.context(), fingerprint);
        let versions =
            schemas.into_iter().flat_map(|schema| self.subject_versions_with_id(subject, schema.id));
        versions.max_by_key(|version| (!version.deleted, version.number))
    }

    /// Whether a version of the subject has the schema with this id in the subject's context.
    pub fn subject_has_schema_id(&self, subject: &Subject, id: u32) -> bool {
        self.subject_versions_with_id(subject, id).next().is_some()
    }

    /// Iterates over the subject's versions with a schema id, in ascending order.
    pub fn subject_versions_with_id<'a>(
        &'a self,
        subject: &Subject,
        id: u32,
    ) -> impl Iterator<Item = &'a Arc<Version>> + use<'a> {
        let keys = (id, (subject.clone(), 0))..=(id, (subject.clone(), u32::MAX));
        let context = self.contexts.get(subject.context());
        context.map(|context| versions_in_key_range(&context.versions_by_id, keys)).into_iter().flatten()
    }

    /// Iterates over the versions that have a schema, ordered by subject and version.
    pub fn versions_with_schema<'a>(
        &'a self,
        schema: &StoredSchema,
    ) -> impl Iterator<Item = &'a Arc<Version>> + use<'a> {
        self.versions_with_id(&schema.context, schema.id)
    }

    fn versions_with_id<'a>(
        &'a self,
        context: &str,
        id: u32,
    ) -> impl Iterator<Item = &'a Arc<Version>> + use<'a> {
        let keys = (id, (Subject::range_bound(""), 0))..;
        let versions =
            self.contexts.get(context).map(|context| versions_in_key_range(&context.versions_by_id, keys));
        versions.into_iter().flatten().take_while(move |version| version.schema.id == id)
    }

    /// Iterates over the versions whose schemas reference `version`, oldest first.
    pub fn referencing_versions<'a>(
        &'a self,
        version: &Version,
    ) -> impl Iterator<Item = &'a Arc<Version>> + use<'a> {
        let target = (version.subject.clone(), version.number);
        versions_in_key_range(&self.referencing_versions, (target.clone(), 0)..=(target, u64::MAX))
    }

    /// Returns the schemas that `references` lead to, directly or indirectly, with the names by which they are
    /// referenced. Each comes after its own dependencies. Of several references with one name, the first is followed.
    pub fn dependencies<'a>(&'a self, references: &'a [Reference]) -> Vec<(&'a str, &'a Arc<StoredSchema>)> {
        let mut dependencies = Vec::new();
        let mut seen_names = BTreeSet::new();
        // Each entry says whether the reference's own dependencies have been listed.
        let mut stack: Vec<(&Reference, bool)> =
            references.iter().rev().map(|reference| (reference, false)).collect();
        while let Some((reference, is_expanded)) = stack.pop() {
            let Some(version) = self.version(&reference.subject, reference.version) else { continue };
            if is_expanded {
                dependencies.push((reference.name.as_str(), &version.schema));
            } else if seen_names.insert(reference.name.as_str()) {
                stack.push((reference, true));
                stack.extend(version.schema.references.iter().rev().map(|reference| (reference, false)));
            }
        }
        dependencies
    }

    /// The fields that are set at a level.
    pub fn own_settings(&self, level: &SettingsLevel) -> v1::SchemaSettings {
        self.settings_by_level.get(&level.key()).copied().unwrap_or_default()
    }

    /// A level's settings after inheritance, with every field set.
    pub fn effective_settings(&self, level: &SettingsLevel) -> v1::SchemaSettings {
        let inherited = level.parent().map_or(DEFAULT_SETTINGS, |parent| self.effective_settings(&parent));
        let settings = fill_unset_settings(self.own_settings(level), inherited);
        match inherited.mode() {
            v1::SchemaMode::ReadOnlyOverride => v1::SchemaSettings { mode: inherited.mode, ..settings },
            _ => settings,
        }
    }

    /// Iterates over the settings of all levels that have any, keyed as [`SettingsLevel::parse`] expects.
    pub fn all_settings(&self) -> impl Iterator<Item = (String, v1::SchemaSettings)> {
        self.settings_by_level.iter().map(|(key, settings)| (key.clone(), *settings))
    }

    /// A stream's contract, unless it is empty.
    pub fn contract(&self, stream: StreamId) -> Option<&Arc<v1::StreamContract>> {
        self.contracts.get(&stream)
    }

    pub fn contracts(&self) -> impl Iterator<Item = (StreamId, &Arc<v1::StreamContract>)> {
        self.contracts.iter().map(|(stream, contract)| (*stream, contract))
    }

    /// The approximate memory that the tenant uses, which is more than its size in a snapshot.
    pub(crate) fn stored_bytes(&self) -> usize {
        self.stored_bytes
    }

    pub(crate) fn versions_added_after(&self, revision: u64) -> impl Iterator<Item = &Arc<Version>> {
        let revisions = (Bound::Excluded(revision), Bound::Unbounded);
        self.versions_by_revision.range::<u64, _>(revisions).map(|(_, version)| version)
    }

    /// Adds a version whose number is free, and whose id is either free or has the same schema.
    pub(crate) fn insert(&mut self, version: Version) {
        let version = Arc::new(version);
        let schema = &version.schema;
        self.reserve_schema_id(&schema.context, schema.id);
        if self.schema(&schema.context, schema.id).is_none() {
            self.stored_bytes += schema.stored_bytes();
            self.update_digest_index(schema, |schemas| {
                let position = schemas.partition_point(|other| other.revision < schema.revision);
                schemas.reserve_exact(1);
                schemas.insert(position, Arc::clone(schema));
            });
        }
        let key = (version.subject.clone(), version.number);
        if let Some(context) = self.contexts.get_mut(&*schema.context) {
            context.versions_by_id.insert_mut((schema.id, key.clone()), Arc::clone(&version));
        }
        for reference in &schema.references {
            let target = (reference.subject.clone(), reference.version);
            self.referencing_versions.insert_mut((target, version.revision), Arc::clone(&version));
        }
        self.versions_by_subject.insert_mut(key, Arc::clone(&version));
        self.versions_by_revision.insert_mut(version.revision, Arc::clone(&version));
        self.stored_bytes += version.stored_bytes();
    }

    /// Removes a stored version, and its schema if no other version has it.
    pub(crate) fn remove(&mut self, version: &Version) {
        let schema = &version.schema;
        let key = (version.subject.clone(), version.number);
        if let Some(context) = self.contexts.get_mut(&*schema.context) {
            context.versions_by_id.remove_mut(&(schema.id, key.clone()));
        }
        if self.schema(&schema.context, schema.id).is_none() {
            self.stored_bytes -= schema.stored_bytes();
            self.update_digest_index(schema, |schemas| schemas.retain(|other| !Arc::ptr_eq(other, schema)));
        }
        for reference in &schema.references {
            let target = (reference.subject.clone(), reference.version);
            self.referencing_versions.remove_mut(&(target, version.revision));
        }
        self.versions_by_subject.remove_mut(&key);
        self.versions_by_revision.remove_mut(&version.revision);
        self.stored_bytes -= version.stored_bytes();
    }

    fn update_digest_index(&mut self, schema: &StoredSchema, update: impl Fn(&mut Vec<Arc<StoredSchema>>)) {
        for digest in BTreeSet::from([schema.guid, schema.fingerprint]) {
            let mut schemas = self.schemas_by_digest.get(&digest).cloned().unwrap_or_default();
            update(&mut schemas);
            if schemas.is_empty() {
                self.schemas_by_digest.remove_mut(&digest);
            } else {
                self.schemas_by_digest.insert_mut(digest, schemas);
            }
        }
    }

    fn reserve_schema_id(&mut self, name: &str, id: u32) {
        if let Some(context) = self.contexts.get_mut(name) {
            context.max_id = context.max_id.max(id);
        } else {
            self.contexts
                .insert_mut(name.into(), SchemaIdsInContext { max_id: id, ..SchemaIdsInContext::default() });
            self.stored_bytes += ROW_OVERHEAD_BYTES + name.len();
        }
    }

    pub(crate) fn set_settings(&mut self, key: String, settings: v1::SchemaSettings) {
        let bytes = ROW_OVERHEAD_BYTES + key.len();
        if self.settings_by_level.remove_mut(&key) {
            self.stored_bytes -= bytes;
        }
        if settings != v1::SchemaSettings::default() {
            self.settings_by_level.insert_mut(key, settings);
            self.stored_bytes += bytes;
        }
    }

    pub(crate) fn set_contract(&mut self, stream: StreamId, contract: v1::StreamContract) {
        if let Some(previous) = self.contracts.get(&stream) {
            self.stored_bytes -= ROW_OVERHEAD_BYTES + v1::StreamContract::encoded_len(previous);
            self.contracts.remove_mut(&stream);
        }
        if contract != v1::StreamContract::default() {
            self.stored_bytes += ROW_OVERHEAD_BYTES + contract.encoded_len();
            self.contracts.insert_mut(stream, Arc::new(contract));
        }
    }

    /// Adds a version from a snapshot or from another node. Replaces stored versions that contradict it.
    pub(crate) fn insert_row(&mut self, row: v1::StoredSchemaVersion) -> Result<(), RegistryError> {
        let subject = Subject::parse(&row.subject)?;
        let stored_schema = self.schema(subject.context(), row.id).cloned();
        let schema = match (row.schema, stored_schema) {
            (None, Some(stored)) => stored,
            (Some(wire), Some(stored)) if wire.revision == stored.revision => stored,
            (wire, stored) => {
                let schema = StoredSchema::from_wire(subject.context(), row.id, wire.unwrap_or_default())?;
                let outdated: Vec<Arc<Version>> =
                    stored.iter().flat_map(|stored| self.versions_with_schema(stored)).cloned().collect();
                for version in outdated {
                    self.remove(&version);
                }
                Arc::new(schema)
            }
        };
        if let Some(outdated) = self.version(&subject, row.version).cloned() {
            self.remove(&outdated);
        }
        self.insert(Version {
            subject,
            number: row.version,
            schema,
            deleted: row.deleted,
            registered_at: Timestamp(row.registered_at_ms),
            revision: row.revision,
        });
        Ok(())
    }

    pub(crate) fn to_wire(&self, tenant: TenantId) -> v1::TenantSchemaState {
        let mut written_schemas = BTreeSet::new();
        let versions = self.versions_by_revision.values();
        let contracts = self.contracts().map(|(stream, contract)| v1::StoredStreamContract {
            stream_id: stream.0,
            contract: Some(v1::StreamContract::clone(contract)),
        });
        v1::TenantSchemaState {
            tenant_id: tenant.0,
            versions: versions
                .map(|version| version.to_wire(tenant, written_schemas.insert(version.schema.revision)))
                .collect(),
            max_ids: self.contexts.iter().map(|(name, context)| (name.to_string(), context.max_id)).collect(),
            settings: self.all_settings().collect(),
            contracts: contracts.collect(),
        }
    }

    pub(crate) fn from_wire(wire: v1::TenantSchemaState) -> Result<Self, RegistryError> {
        let mut schemas = Self::default();
        for (context, max_id) in wire.max_ids {
            schemas.reserve_schema_id(&context, max_id);
        }
        for row in wire.versions {
            schemas.insert_row(row)?;
        }
        for (key, settings) in wire.settings {
            schemas.set_settings(key, settings);
        }
        for row in wire.contracts {
            schemas.set_contract(StreamId(row.stream_id), row.contract.unwrap_or_default());
        }
        Ok(schemas)
    }
}

fn versions_in_key_range<K: Ord, R: RangeBounds<K>>(
    index: &VersionIndex<K>,
    keys: R,
) -> impl DoubleEndedIterator<Item = &Arc<Version>> {
    index.range::<K, R>(keys).map(|(_, version)| version)
}
