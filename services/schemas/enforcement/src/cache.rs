//! A bounded cache of compiled schemas.
//!
//! The cache has two generations. A schema moves to the current one when it is used. When that is full, it replaces the
//! previous one, which evicts the schemas that were not used in between.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use meridian_schema::{Dependency, Format, Schema, SchemaError};
use meridian_schema_store::{StoredSchema, TenantSchemas};
use meridian_wire::v1;
use parking_lot::Mutex;

/// Total source size of the schemas in one generation. A compiled schema needs several times as much memory.
const GENERATION_BYTES: usize = 4 * 1024 * 1024;
/// Added to the source size of each schema, to limit the number of small ones.
const ENTRY_OVERHEAD_BYTES: usize = 1024;

type Compiled = Result<Arc<Schema>, SchemaError>;

/// Compiled schemas of all tenants.
#[derive(Default)]
pub struct SchemaCache(Mutex<Generations>);

/// The maps are keyed by [`StoredSchema::revision`], because an id can be reused after a permanent deletion.
#[derive(Default)]
struct Generations {
    current: HashMap<u64, Arc<Entry>>,
    current_bytes: usize,
    previous: HashMap<u64, Arc<Entry>>,
}

struct Entry {
    /// Concurrent callers wait for one compilation.
    compiled: OnceLock<Compiled>,
    source_bytes: usize,
}

impl SchemaCache {
    /// Returns the outcome of an earlier [`SchemaCache::compile`], without blocking.
    pub fn get(&self, schema: &StoredSchema) -> Option<Compiled> {
        self.0.lock().get(schema.revision)?.compiled.get().cloned()
    }

    /// Compiles one of `schemas`, unless it is cached. A large schema takes long, so call this on a blocking thread.
    ///
    /// # Errors
    /// The schema cannot be parsed.
    pub fn compile(&self, schemas: &TenantSchemas, schema: &StoredSchema) -> Compiled {
        if let Some(compiled) = self.get(schema) {
            return compiled;
        }
        let dependencies: Vec<Dependency<'_>> = schemas
            .dependencies(&schema.references)
            .into_iter()
            .map(|(name, dependency)| Dependency { name, text: &dependency.text })
            .collect();
        let dependency_bytes: usize = dependencies.iter().map(|dependency| dependency.text.len()).sum();
        let source_bytes = ENTRY_OVERHEAD_BYTES + schema.text.len() + dependency_bytes;
        let entry = self.0.lock().get_or_insert(schema.revision, source_bytes);
        let parse = || Schema::parse(to_format(schema.format), &schema.text, &dependencies).map(Arc::new);
        entry.compiled.get_or_init(parse).clone()
    }
}

impl Generations {
    fn get(&mut self, revision: u64) -> Option<Arc<Entry>> {
        if let Some(entry) = self.current.get(&revision) {
            return Some(entry.clone());
        }
        let entry = self.previous.remove(&revision)?;
        Some(self.insert(revision, entry))
    }

    fn get_or_insert(&mut self, revision: u64, source_bytes: usize) -> Arc<Entry> {
        self.get(revision).unwrap_or_else(|| {
            self.insert(revision, Arc::new(Entry { compiled: OnceLock::new(), source_bytes }))
        })
    }

    fn insert(&mut self, revision: u64, entry: Arc<Entry>) -> Arc<Entry> {
        if self.current_bytes + entry.source_bytes > GENERATION_BYTES {
            (self.previous, self.current_bytes) = (std::mem::take(&mut self.current), 0);
        }
        self.current_bytes += entry.source_bytes;
        self.current.insert(revision, entry.clone());
        entry
    }
}

/// Converts a format of the API. An unspecified format is Avro.
pub fn to_format(format: v1::SchemaFormat) -> Format {
    match format {
        v1::SchemaFormat::Unspecified | v1::SchemaFormat::Avro => Format::Avro,
        v1::SchemaFormat::Protobuf => Format::Protobuf,
        v1::SchemaFormat::Json => Format::Json,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicts_only_schemas_that_are_not_in_use() {
        let mut generations = Generations::default();
        let in_use = generations.get_or_insert(0, 1000);
        for revision in 1..100 {
            generations.get_or_insert(revision, GENERATION_BYTES / 10);
            assert!(generations.get(0).is_some_and(|entry| Arc::ptr_eq(&entry, &in_use)), "{revision}");
            assert!(generations.current.len() + generations.previous.len() <= 22);
        }
        assert!(generations.get(1).is_none() && generations.get(99).is_some());
    }
}
