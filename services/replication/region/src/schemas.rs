//! Caches schema versions received from other nodes until this node's copy of the catalog has them.
//!
//! A region can receive events while it cannot reach the catalog's leader. The links therefore carry new schema versions
//! ahead of the events. These versions are committed in the catalog, so they cannot conflict with the local state.

use std::sync::Arc;
use std::time::Duration;

use meridian_mirror::{KnownSchemas, Links, SourceNode};
use meridian_schema_store::SchemaStore;
use meridian_wire::v1;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::time::Instant;

/// No more schema versions are added to an update message once it exceeds this size.
const TARGET_BYTES_PER_SCHEMA_UPDATE: usize = 1024 * 1024;
const SCHEMA_FETCH_TIMEOUT: Duration = Duration::from_secs(2);
/// Minimum interval between the end of one schema fetch and the start of the next, so that lookups of unknown schema
/// ids cannot flood other nodes.
const MIN_SCHEMA_FETCH_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the local catalog's current schemas.
pub type CatalogSchemasLookup = Box<dyn Fn() -> SchemaStore + Send + Sync>;
/// Writes the encoded mirrored schema versions to disk.
pub type SaveSchemasCallback = Box<dyn Fn(&[u8]) + Send + Sync>;

/// The schema versions that this node has received from other nodes, and that its catalog does not have yet.
pub struct MirroredSchemas {
    catalog_schemas: CatalogSchemasLookup,
    /// Held while an update is applied and saved.
    save_callback: Mutex<SaveSchemasCallback>,
    /// The mirrored versions that the catalog lacks, or `None` if the catalog has caught up.
    versions_ahead_of_catalog: Mutex<Option<Arc<SchemasAheadOfCatalog>>>,
    last_fetch_at: tokio::sync::Mutex<Option<Instant>>,
}

struct SchemasAheadOfCatalog {
    mirrored_versions: v1::SchemaUpdate,
    /// The catalog's schemas plus `mirrored_versions`.
    store: Arc<SchemaStore>,
}

impl MirroredSchemas {
    /// Restores the mirrored schema versions from `saved_bytes`, which `save` wrote in an earlier run.
    pub fn open(
        catalog_schemas: CatalogSchemasLookup,
        saved_bytes: &[u8],
        save: SaveSchemasCallback,
    ) -> Self {
        let saved = v1::SchemaUpdate::decode(saved_bytes).unwrap_or_else(|error| {
            tracing::warn!(%error, "ignored the unreadable file of mirrored schemas");
            v1::SchemaUpdate::default()
        });
        let ahead = merge_with_catalog_schemas(catalog_schemas(), saved).map(Arc::new);
        Self {
            catalog_schemas,
            save_callback: Mutex::new(save),
            versions_ahead_of_catalog: Mutex::new(ahead),
            last_fetch_at: tokio::sync::Mutex::default(),
        }
    }

    /// Returns a schema store that includes the mirrored versions, or `None` if the catalog lacks none. Use it only for
    /// lookups that fail in the catalog, because this store's settings, contracts and deletions may be out of date.
    pub fn store_with_mirrored_versions(&self) -> Option<Arc<SchemaStore>> {
        self.versions_ahead_of_catalog().map(|ahead| ahead.store.clone())
    }

    /// Asks `sources` for newer versions, unless a fetch has just ended.
    pub(crate) async fn fetch_newer_versions(&self, links: &Links, sources: Vec<SourceNode>) {
        let mut last_fetch_at = self.last_fetch_at.lock().await;
        if last_fetch_at.is_none_or(|ended_at| ended_at.elapsed() >= MIN_SCHEMA_FETCH_INTERVAL) {
            let _ = tokio::time::timeout(SCHEMA_FETCH_TIMEOUT, links.fetch_schemas(sources)).await;
            *last_fetch_at = Some(Instant::now());
        }
    }

    fn versions_ahead_of_catalog(&self) -> Option<Arc<SchemasAheadOfCatalog>> {
        let mut ahead = self.versions_ahead_of_catalog.lock();
        ahead.take_if(|ahead| ahead.mirrored_versions.revision <= (self.catalog_schemas)().revision());
        ahead.clone()
    }
}

impl KnownSchemas for MirroredSchemas {
    fn revision(&self) -> u64 {
        self.versions_ahead_of_catalog()
            .map_or_else(|| (self.catalog_schemas)().revision(), |ahead| ahead.mirrored_versions.revision)
    }

    fn updates_after(&self, revision: u64) -> Vec<v1::SchemaUpdate> {
        match self.versions_ahead_of_catalog() {
            Some(ahead) => {
                split_into_schema_updates(&ahead.store, revision, ahead.mirrored_versions.revision)
            }
            None => {
                let store = (self.catalog_schemas)();
                split_into_schema_updates(&store, revision, store.revision())
            }
        }
    }

    fn apply(&self, update: v1::SchemaUpdate) {
        let save = self.save_callback.lock();
        let mut copies =
            self.versions_ahead_of_catalog().map(|ahead| ahead.mirrored_versions.clone()).unwrap_or_default();
        // Skip versions that are already known, because several links may deliver the same ones.
        let known_revision = copies.revision;
        copies.versions.extend(update.versions.into_iter().filter(|row| row.revision > known_revision));
        copies.revision = known_revision.max(update.revision);
        if let Some(ahead) = merge_with_catalog_schemas((self.catalog_schemas)(), copies) {
            save(&ahead.mirrored_versions.encode_to_vec());
            *self.versions_ahead_of_catalog.lock() = Some(Arc::new(ahead));
        }
    }
}

/// Adds the mirrored versions that `store` lacks. Returns `None` if `store` already has them all.
fn merge_with_catalog_schemas(
    mut store: SchemaStore,
    mut mirrored_versions: v1::SchemaUpdate,
) -> Option<SchemasAheadOfCatalog> {
    let catalog_revision = store.revision();
    mirrored_versions.versions.retain(|row| row.revision > catalog_revision);
    for row in &mirrored_versions.versions {
        if let Err(error) = store.insert_mirrored_version(row.clone()) {
            tracing::warn!(subject = row.subject, version = row.version, %error, "ignored a mirrored schema");
        }
    }
    (mirrored_versions.revision > catalog_revision)
        .then(|| SchemasAheadOfCatalog { mirrored_versions, store: Arc::new(store) })
}

/// Returns the versions after `from_revision` in messages of bounded size.
fn split_into_schema_updates(
    store: &SchemaStore,
    from_revision: u64,
    last_revision: u64,
) -> Vec<v1::SchemaUpdate> {
    if from_revision >= last_revision {
        return Vec::new();
    }
    let (mut updates, mut versions, mut bytes) = (Vec::new(), Vec::new(), 0);
    for row in store.versions_added_after(from_revision) {
        let revision = row.revision;
        bytes += row.encoded_len();
        versions.push(row);
        if bytes > TARGET_BYTES_PER_SCHEMA_UPDATE && revision < last_revision {
            updates.push(v1::SchemaUpdate { revision, versions: std::mem::take(&mut versions) });
            bytes = 0;
        }
    }
    updates.push(v1::SchemaUpdate { revision: last_revision, versions });
    updates
}

#[cfg(test)]
mod tests {
    use meridian_types::TenantId;

    use super::*;

    /// Returns a store with the schemas 1 to `count`, each with `text_bytes` of source.
    fn store_with(count: u8, text_bytes: usize) -> SchemaStore {
        let mut store = SchemaStore::default();
        for number in 1..=count {
            let schema = v1::StoredSchema {
                format: v1::SchemaFormat::Json.into(),
                text: vec![b' '; text_bytes].into(),
                fingerprint: vec![number; 16].into(),
                guid: vec![number; 16].into(),
                revision: number.into(),
                ..Default::default()
            };
            let row = v1::StoredSchemaVersion {
                tenant_id: 1,
                subject: "orders-value".to_owned(),
                version: number.into(),
                id: number.into(),
                schema: Some(schema),
                revision: number.into(),
                ..Default::default()
            };
            store.insert_mirrored_version(row).unwrap();
        }
        store
    }

    struct TestNode {
        catalog: Arc<Mutex<SchemaStore>>,
        file: Arc<Mutex<Vec<u8>>>,
    }

    impl TestNode {
        fn new(catalog: SchemaStore) -> Self {
            Self { catalog: Arc::new(Mutex::new(catalog)), file: Arc::default() }
        }

        fn start(&self) -> MirroredSchemas {
            let (catalog, file, saved_bytes) =
                (self.catalog.clone(), self.file.clone(), self.file.lock().clone());
            let save = move |bytes: &[u8]| *file.lock() = bytes.to_vec();
            MirroredSchemas::open(Box::new(move || catalog.lock().clone()), &saved_bytes, Box::new(save))
        }
    }

    fn has_schema(copies: &MirroredSchemas, id: u32) -> bool {
        copies
            .store_with_mirrored_versions()
            .is_some_and(|store| store.tenant(TenantId(1)).schema(".", id).is_some())
    }

    #[test]
    fn keeps_copies_across_restart_until_catalog_catches_up() {
        let (source, mirror) = (TestNode::new(store_with(3, 10)).start(), TestNode::new(store_with(1, 10)));
        let copies = mirror.start();
        for update in [source.updates_after(1), source.updates_after(1)].concat() {
            copies.apply(update);
        }
        let copies = mirror.start();
        assert!(copies.revision() == 3 && (1..=3).all(|id| has_schema(&copies, id)));
        assert_eq!(copies.updates_after(0), source.updates_after(0), "a relay forwards its copies");

        *mirror.catalog.lock() = store_with(4, 10);
        assert!(
            copies.revision() == 4
                && copies.store_with_mirrored_versions().is_none()
                && mirror.start().store_with_mirrored_versions().is_none()
        );
    }

    #[test]
    fn opens_file_of_format_1() {
        let node = TestNode::new(SchemaStore::default());
        let version = b"\x08\x01\x12J\x08\x01\x12\x0corders-value\x18\x01\x20\x05";
        let schema = b"\x2a\x32\x08\x01\x12\x08\"string\"\x2a\x10";
        *node.file.lock() =
            [&version[..], schema, &[7; 16], b"\x32\x10", &[9; 16], b"\x38\x01\x40\x01"].concat();
        let copies = node.start();
        assert!(copies.revision() == 1 && has_schema(&copies, 5));
    }

    #[test]
    fn splits_a_large_backlog_into_bounded_messages() {
        let source = TestNode::new(store_with(9, 600_000)).start();
        let updates = source.updates_after(0);
        assert_eq!(updates.iter().map(|update| update.revision).collect::<Vec<_>>(), [2, 4, 6, 8, 9]);
        assert!(source.updates_after(9).is_empty());

        let copies = TestNode::new(SchemaStore::default()).start();
        updates.into_iter().for_each(|update| copies.apply(update));
        assert!((1..=9).all(|id| has_schema(&copies, id)));
    }
}
