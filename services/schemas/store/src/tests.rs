//! Tests of the commands, the indexes and the snapshot.

use std::sync::Arc;

use bytes::Bytes;
use meridian_types::{StreamId, TenantId, Timestamp};
use meridian_wire::v1::{self, SchemaCompatibility, SchemaMode, schema_command::Change};

use crate::*;

const TENANT: TenantId = TenantId::DEFAULT;

fn subject(text: &str) -> Subject {
    Subject::parse(text).unwrap()
}

/// Builds a schema whose digests are `key` repeated. Each reference is named after its subject.
fn schema(key: u8, references: &[(&str, u32)]) -> v1::StoredSchema {
    let to_wire = |(subject, version): &(&str, u32)| v1::SchemaReference {
        name: (*subject).to_owned(),
        subject: (*subject).to_owned(),
        version: *version,
    };
    v1::StoredSchema {
        format: v1::SchemaFormat::Avro.into(),
        text: format!("schema {key}").into(),
        references: references.iter().map(to_wire).collect(),
        fingerprint: vec![key; 16].into(),
        guid: vec![key; 16].into(),
        ..Default::default()
    }
}

fn row(subject: &str, version: u32, id: u32, schema: v1::StoredSchema) -> v1::StoredSchemaVersion {
    v1::StoredSchemaVersion {
        subject: subject.into(),
        version,
        id,
        schema: Some(schema),
        ..Default::default()
    }
}

fn command(tenant: TenantId, change: Change) -> v1::SchemaCommand {
    v1::SchemaCommand { tenant_id: tenant.0, change: Some(change) }
}

fn import(versions: Vec<v1::StoredSchemaVersion>) -> Change {
    Change::ImportVersions(v1::SchemaImport { versions })
}

fn mode(mode: SchemaMode) -> v1::SchemaSettings {
    v1::SchemaSettings { mode: mode.into(), ..Default::default() }
}

fn compatibility(compatibility: SchemaCompatibility) -> v1::SchemaSettings {
    v1::SchemaSettings { compatibility: compatibility.into(), ..Default::default() }
}

/// Builds commands as a node does.
#[derive(Default)]
struct Registry(SchemaStore);

impl Registry {
    fn schemas(&self) -> &TenantSchemas {
        self.0.tenant(TENANT)
    }

    /// Also checks that a rejection changes nothing, and that a snapshot restores all indexes and sizes.
    fn apply(&mut self, change: Change) -> Result<v1::SchemaReply, ErrorCode> {
        let before = self.0.clone();
        let result = self.0.apply(command(TENANT, change), Timestamp(7));
        assert!(result.is_ok() || self.0 == before);
        assert_eq!(SchemaStore::from_snapshot(self.0.to_snapshot()).unwrap(), self.0);
        result.map_err(|error| error.code)
    }

    fn registration(&self, name: &str, schema: v1::StoredSchema) -> v1::SchemaRegistration {
        let (schemas, parsed) = (self.schemas(), subject(name));
        let revision_of = |wire: &v1::SchemaReference| {
            let reference = Reference::from_wire(parsed.context(), wire.clone()).unwrap();
            schemas.version(&reference.subject, reference.version).unwrap().revision
        };
        v1::SchemaRegistration {
            subject: name.into(),
            expected_settings: Some(schemas.effective_settings(&SettingsLevel::Subject(parsed.clone()))),
            expected_latest_revision: Some(
                schemas.latest_version(&parsed).map_or(0, |latest| latest.revision),
            ),
            expected_reference_revisions: schema.references.iter().map(revision_of).collect(),
            schema: Some(schema),
            ..Default::default()
        }
    }

    /// Returns the version and the id.
    fn propose(&mut self, registration: v1::SchemaRegistration) -> Result<(u32, u32), ErrorCode> {
        let subject = subject(&registration.subject);
        let number = self.apply(Change::Register(registration))?.version;
        Ok((number, self.schemas().version(&subject, number).unwrap().schema.id))
    }

    fn register(&mut self, name: &str, schema: v1::StoredSchema) -> Result<(u32, u32), ErrorCode> {
        self.propose(self.registration(name, schema))
    }

    fn deletion(&self, name: &str, version: Option<u32>, permanent: bool) -> Result<Change, ErrorCode> {
        let versions = versions_to_delete(self.schemas(), &subject(name), version, permanent)
            .map_err(|error| error.code)?;
        Ok(Change::Delete(v1::SchemaDeletion {
            subject: name.into(),
            version,
            permanent,
            expected_revisions: versions.iter().map(|version| version.revision).collect(),
            expected_removals: Some(schemas_used_only_by(self.schemas(), &versions).len() as u64),
        }))
    }

    /// Returns the number of deleted versions.
    fn delete(&mut self, name: &str, version: Option<u32>, permanent: bool) -> Result<u32, ErrorCode> {
        let change = self.deletion(name, version, permanent)?;
        Ok(self.apply(change)?.changes)
    }

    fn purge(&mut self, name: &str) {
        self.delete(name, None, false).unwrap();
        self.delete(name, None, true).unwrap();
    }

    fn configure(&mut self, level: &str, settings: v1::SchemaSettings) -> Result<u32, ErrorCode> {
        let update = v1::UpdateSchemaSettingsRequest {
            subject: level.into(),
            settings: Some(settings),
            ..Default::default()
        };
        Ok(self.apply(Change::UpdateSettings(update))?.changes)
    }

    fn effective(&self, level: &str) -> v1::SchemaSettings {
        self.schemas().effective_settings(&SettingsLevel::parse(level).unwrap())
    }
}

#[test]
fn equal_schemas_share_an_id_within_a_context() {
    let mut registry = Registry::default();
    assert_eq!(registry.register("a", schema(1, &[])), Ok((1, 1)));
    assert_eq!(registry.register("a", schema(2, &[])), Ok((2, 2)));
    assert_eq!(registry.register("a", schema(1, &[])), Ok((1, 1)));
    assert_eq!(registry.register("b", schema(2, &[])), Ok((1, 2)));
    assert_eq!(registry.register(":.x:a", schema(2, &[])), Ok((1, 1)));

    let schemas = registry.schemas();
    let (in_a, in_b) =
        (schemas.latest_version(&subject("a")).unwrap(), schemas.latest_version(&subject("b")).unwrap());
    assert!(Arc::ptr_eq(&in_a.schema, &in_b.schema));
    assert!(
        schemas.subject_has_schema_id(&subject("b"), 2) && !schemas.subject_has_schema_id(&subject("b"), 1)
    );
    let id_by_guid = |context: &str| schemas.schema_by_guid(context, &[2; 16]).unwrap().id;
    assert_eq!([".", ".x", ".other"].map(id_by_guid), [2, 1, 2]);
    assert_eq!(schemas.contexts().collect::<Vec<_>>(), [".", ".x"]);
    assert!(registry.0.tenant(TenantId(2)).schema(".", 1).is_none());
}

#[test]
fn registration_is_rejected_if_the_checked_state_changed() {
    let mut registry = Registry::default();
    let [first, same, different] = [1, 1, 2].map(|key| registry.registration("a", schema(key, &[])));
    assert_eq!(registry.propose(first), Ok((1, 1)));
    assert_eq!(registry.propose(same), Ok((1, 1)));
    assert_eq!(registry.propose(different), Err(ErrorCode::Conflict));

    let before_settings = registry.registration("a", schema(2, &[]));
    registry.configure("", compatibility(SchemaCompatibility::Full)).unwrap();
    assert_eq!(registry.propose(before_settings), Err(ErrorCode::Conflict));

    let before_replacement = registry.registration("b", schema(3, &[("a", 1)]));
    registry.purge("a");
    assert_eq!(registry.register("a", schema(4, &[])), Ok((1, 2)));
    assert_eq!(registry.propose(before_replacement), Err(ErrorCode::Conflict));
}

#[test]
fn deletion_is_soft_then_permanent_and_ids_are_not_reused() {
    let mut registry = Registry::default();
    assert_eq!(registry.delete("a", None, false), Err(ErrorCode::SubjectNotFound));
    for key in 1..=3 {
        registry.register("a", schema(key, &[])).unwrap();
    }
    assert_eq!(registry.delete("a", Some(4), false), Err(ErrorCode::VersionNotFound));
    assert_eq!(registry.delete("a", Some(3), true), Err(ErrorCode::VersionNotSoftDeleted));
    assert_eq!(registry.delete("a", Some(0), false), Ok(1));
    assert_eq!(registry.delete("a", Some(3), false), Err(ErrorCode::VersionSoftDeleted));
    assert_eq!(registry.schemas().latest_version(&subject("a")).unwrap().number, 2);
    assert!(registry.schemas().schema(".", 3).is_some());
    assert_eq!(registry.register("a", schema(3, &[])), Ok((4, 3)));

    registry.configure("a", compatibility(SchemaCompatibility::None)).unwrap();
    assert_eq!(registry.delete("a", None, true), Err(ErrorCode::SubjectNotSoftDeleted));
    assert_eq!(registry.delete("a", None, false), Ok(3));
    assert_eq!(registry.effective("a").compatibility(), SchemaCompatibility::Backward);
    assert_eq!(registry.delete("a", None, false), Err(ErrorCode::SubjectSoftDeleted));
    assert_eq!(registry.delete("a", None, true), Ok(4));
    assert!(registry.schemas().schema(".", 1).is_none());
    assert!(registry.schemas().schema_by_guid(".", &[1; 16]).is_none());
    assert_eq!(registry.register("a", schema(1, &[])), Ok((1, 4)));
}

#[test]
fn concurrent_deletions_cannot_remove_a_schema_that_neither_checked() {
    let mut registry = Registry::default();
    for name in ["a", "b"] {
        registry.register(name, schema(1, &[])).unwrap();
        registry.delete(name, None, false).unwrap();
    }
    let [first, second] = ["a", "b"].map(|name| registry.deletion(name, None, true).unwrap());
    registry.apply(first).unwrap();
    assert_eq!(registry.apply(second), Err(ErrorCode::Conflict));
}

#[test]
fn referenced_versions_cannot_be_deleted() {
    let mut registry = Registry::default();
    registry.register("a", schema(1, &[])).unwrap();
    registry.register("a", schema(2, &[("a", 1)])).unwrap();
    registry.register("b", schema(3, &[("a", 2)])).unwrap();
    assert_eq!(registry.delete("a", Some(1), false), Err(ErrorCode::VersionReferenced));
    assert_eq!(registry.delete("a", None, false), Err(ErrorCode::VersionReferenced));
    registry.delete("b", None, false).unwrap();
    assert_eq!(registry.delete("a", None, false), Ok(2));
    assert_eq!(registry.delete("a", None, true), Err(ErrorCode::VersionReferenced));
    registry.delete("b", None, true).unwrap();
    assert_eq!(registry.delete("a", None, true), Ok(2));
}

#[test]
fn dependencies_are_listed_once_and_after_their_own() {
    let mut registry = Registry::default();
    registry.register("base", schema(1, &[])).unwrap();
    registry.register(":.x:left", schema(2, &[(":.:base", 1)])).unwrap();
    registry.register(":.x:right", schema(3, &[(":.:base", 1), ("left", 1)])).unwrap();
    let (_, id) = registry.register(":.x:top", schema(4, &[("right", 1), ("left", 1)])).unwrap();
    let schemas = registry.schemas();
    let dependencies = schemas.dependencies(&schemas.schema(".x", id).unwrap().references);
    let texts: Vec<(&str, &str)> =
        dependencies.into_iter().map(|(name, schema)| (name, &*schema.text)).collect();
    assert_eq!(texts, [(":.:base", "schema 1"), ("left", "schema 2"), ("right", "schema 3")]);
}

#[test]
fn settings_are_inherited_field_by_field() {
    let mut registry = Registry::default();
    assert_eq!(registry.configure("", compatibility(SchemaCompatibility::Full)), Ok(1));
    assert_eq!(registry.configure(":.:", compatibility(SchemaCompatibility::Full)), Ok(0));
    registry.configure(":.x:", v1::SchemaSettings { normalize: Some(true), ..Default::default() }).unwrap();
    registry.configure(":.x:a", compatibility(SchemaCompatibility::None)).unwrap();
    let summary =
        |level: &str| (registry.effective(level).compatibility(), registry.effective(level).normalize());
    assert_eq!(summary("a"), (SchemaCompatibility::Full, false));
    assert_eq!(summary(":.x:b"), (SchemaCompatibility::Full, true));
    assert_eq!(summary(":.x:a"), (SchemaCompatibility::None, true));

    let clear =
        v1::UpdateSchemaSettingsRequest { subject: ":.x:a".into(), clear_config: true, ..Default::default() };
    let reply = registry.apply(Change::UpdateSettings(clear)).unwrap();
    assert_eq!(reply.previous_settings, Some(compatibility(SchemaCompatibility::None)));
    assert_eq!(registry.schemas().all_settings().map(|(key, _)| key).collect::<Vec<_>>(), ["", ":.x:"]);
    let unknown_mode = v1::SchemaSettings { mode: 99, ..Default::default() };
    assert_eq!(registry.configure("", unknown_mode), Err(ErrorCode::InvalidMode));
}

#[test]
fn read_only_modes_block_changes() {
    let mut registry = Registry::default();
    registry.register("a", schema(1, &[])).unwrap();
    registry.configure("", mode(SchemaMode::ReadOnly)).unwrap();
    assert_eq!(registry.register("a", schema(1, &[])), Ok((1, 1)));
    assert_eq!(registry.register("a", schema(2, &[])), Err(ErrorCode::OperationNotPermitted));
    assert_eq!(registry.delete("a", None, false), Err(ErrorCode::OperationNotPermitted));
    assert_eq!(
        registry.configure("a", compatibility(SchemaCompatibility::None)),
        Err(ErrorCode::OperationNotPermitted)
    );

    registry.configure("a", mode(SchemaMode::ReadWrite)).unwrap();
    assert_eq!(registry.register("a", schema(2, &[])), Ok((2, 2)));
    registry.configure("", mode(SchemaMode::ReadOnlyOverride)).unwrap();
    assert_eq!(registry.register("a", schema(3, &[])), Err(ErrorCode::OperationNotPermitted));
}

#[test]
fn only_import_mode_accepts_an_id() {
    let mut registry = Registry::default();
    let register_with = |registry: &mut Registry, key: u8, id: u32, version: u32| {
        let registration =
            v1::SchemaRegistration { id, version, ..registry.registration("b", schema(key, &[])) };
        registry.propose(registration)
    };
    registry.register("a", schema(1, &[])).unwrap();
    assert_eq!(register_with(&mut registry, 2, 50, 0), Err(ErrorCode::OperationNotPermitted));
    assert_eq!(register_with(&mut registry, 2, 0, 5), Err(ErrorCode::InvalidSchema));
    assert_eq!(registry.configure("", mode(SchemaMode::Import)), Err(ErrorCode::OperationNotPermitted));

    registry.configure("b", mode(SchemaMode::Import)).unwrap();
    assert_eq!(register_with(&mut registry, 2, 0, 0), Err(ErrorCode::OperationNotPermitted));
    assert_eq!(register_with(&mut registry, 2, 1, 0), Err(ErrorCode::OperationNotPermitted));
    assert_eq!(register_with(&mut registry, 2, 50, 5), Ok((5, 50)));
    assert_eq!(registry.register("a", schema(3, &[])), Ok((2, 51)));
    let assigned_at = |id: u32| registry.schemas().schema(".", id).unwrap().id_assigned_at;
    assert_eq!([50, 51].map(assigned_at), [Timestamp(0), Timestamp(7)]);
}

#[test]
fn import_is_atomic_and_repeatable() {
    let mut registry = Registry::default();
    let with_own_guid = v1::StoredSchema { guid: vec![9; 16].into(), ..schema(2, &[("a", 3)]) };
    let rows = vec![
        v1::StoredSchemaVersion { deleted: true, ..row("a", 3, 10, schema(1, &[])) },
        row("b", 1, 20, with_own_guid),
    ];
    assert_eq!(registry.apply(import(rows.clone())).unwrap().changes, 2);
    assert_eq!(registry.apply(import(rows)).unwrap().changes, 0);
    assert!(registry.schemas().latest_version(&subject("a")).is_none());
    assert_eq!(registry.schemas().schema_by_guid(".", &[9; 16]).unwrap().id, 20);
    assert!(registry.schemas().schema_by_guid(".", &[2; 16]).is_none());

    for (rejected_row, code) in [
        (row("d", 1, 10, schema(4, &[])), ErrorCode::OperationNotPermitted),
        (row("b", 1, 40, schema(4, &[])), ErrorCode::OperationNotPermitted),
        (row("d", 1, 40, schema(9, &[])), ErrorCode::OperationNotPermitted),
        (row("d", 1, 40, schema(4, &[("d", 1)])), ErrorCode::InvalidSchema),
        (row("d", 0, 40, schema(4, &[])), ErrorCode::InvalidVersion),
        (row("d", 1, 1 << 31, schema(4, &[])), ErrorCode::InvalidSchema),
    ] {
        assert_eq!(registry.apply(import(vec![row("c", 1, 30, schema(3, &[])), rejected_row])), Err(code));
    }

    registry.purge("b");
    assert_eq!(registry.apply(import(vec![row("b", 1, 20, schema(5, &[]))])).unwrap().changes, 1);
}

#[test]
fn copied_versions_bring_an_older_store_up_to_date() {
    let mut registry = Registry::default();
    registry.register("a", schema(1, &[])).unwrap();
    let mut copy = registry.0.clone();
    registry
        .0
        .apply(command(TenantId(2), import(vec![row("x", 1, 1, schema(9, &[]))])), Timestamp(7))
        .unwrap();
    registry.purge("a");
    registry.apply(import(vec![row("a", 1, 1, schema(2, &[]))])).unwrap();
    registry.register("b", schema(3, &[("a", 1)])).unwrap();

    let rows: Vec<v1::StoredSchemaVersion> = registry.0.versions_added_after(copy.revision()).collect();
    assert_eq!(rows.iter().map(|row| row.revision).collect::<Vec<_>>(), [2, 3, 4]);
    for row in rows {
        copy.insert_mirrored_version(row).unwrap();
    }
    assert_eq!(copy, registry.0);
}

#[test]
fn contracts_are_validated_and_removed_with_their_stream() {
    let mut registry = Registry::default();
    let put =
        |contract| Change::PutContract(v1::StoredStreamContract { stream_id: 5, contract: Some(contract) });
    let contract =
        v1::StreamContract { owner: "shop".into(), value_subject: "*".into(), ..Default::default() };
    assert_eq!(registry.apply(put(contract.clone())).unwrap().changes, 1);
    assert_eq!(registry.apply(put(contract.clone())).unwrap().changes, 0);
    assert_eq!(**registry.schemas().contract(StreamId(5)).unwrap(), contract);
    for invalid in [
        v1::StreamContract { owner: "a\nb".into(), ..Default::default() },
        v1::StreamContract { description: "x".repeat(5000), ..Default::default() },
        v1::StreamContract { key_enforcement: 9, ..Default::default() },
        v1::StreamContract { key_subject: ":.x:".into(), ..Default::default() },
    ] {
        assert_eq!(
            registry.apply(put(invalid)).unwrap_err().reason(),
            meridian_wire::Reason::InvalidArgument
        );
    }
    registry.0.remove_stream(TENANT, StreamId(5));
    assert_eq!(registry.0, SchemaStore::default());
    assert_eq!(registry.0.to_snapshot(), None);
}

#[test]
fn size_is_limited_for_each_tenant_and_for_the_cluster() {
    let text = Bytes::from(vec![b' '; 60 << 20]);
    let mut store = SchemaStore::default();
    let add = |store: &mut SchemaStore, tenant: u32, key: u8| {
        let large = v1::StoredSchema { text: text.clone(), ..schema(key, &[]) };
        let change = import(vec![row("a", key.into(), key.into(), large)]);
        store.apply(command(TenantId(tenant), change), Timestamp(7)).map_err(|error| error.message)
    };
    for (tenant, count) in [(1, 4), (2, 4), (3, 2)] {
        for key in 1..=count {
            add(&mut store, tenant, key).unwrap();
        }
    }
    assert!(add(&mut store, 1, 5).unwrap_err().starts_with("the tenant's schemas have reached"));
    assert!(add(&mut store, 3, 3).unwrap_err().starts_with("the cluster's schemas have reached"));
    store.remove_tenant(TenantId(2));
    add(&mut store, 3, 3).unwrap();
}
