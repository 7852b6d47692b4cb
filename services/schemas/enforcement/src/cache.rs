//! A bounded cache of compiled schemas.
//!
//! The cache has two generations, and a schema moves to the current generation when it is used. A full current
//! generation replaces the previous one, which evicts the schemas that were not used in between.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use meridian_schema::{Dependency, Format, Schema, SchemaError};
use meridian_schema_store::{StoredSchema, TenantSchemas};
use meridian_wire::v1;
use parking_lot::Mutex;

/// Maximum total source size of the schemas in one cache generation. A compiled schema needs several times as much
/// memory.
const MAX_TEXT_BYTES_PER_CACHE_GENERATION: usize = 4 * 1024 * 1024;
/// Added to the source size of each cached schema, to limit the number of small schemas.
const ENTRY_OVERHEAD_BYTES: usize = 1024;

type CompileResult = Result<Arc<Schema>, SchemaError>;

/// Compiled schemas of all tenants.
#[derive(Default)]
pub struct SchemaCache(Mutex<CacheGenerations>);

/// The cache's two generations. They are keyed by [`StoredSchema::revision`], because a schema id can be reused after a
/// permanent deletion.
#[derive(Default)]
struct CacheGenerations {
    current: HashMap<u64, Arc<SchemaCacheEntry>>,
    current_schema_text_bytes: usize,
    previous: HashMap<u64, Arc<SchemaCacheEntry>>,
}

struct SchemaCacheEntry {
    /// Concurrent callers wait for one compilation.
    compile_result: OnceLock<CompileResult>,
    schema_text_bytes: usize,
}

impl SchemaCache {
    /// Returns the outcome of an earlier [`SchemaCache::compile`], without blocking.
    pub fn get(&self, schema: &StoredSchema) -> Option<CompileResult> {
        self.0.lock().get(schema.revision)?.compile_result.get().cloned()
    }

    /// Compiles one of `schemas`, unless it is cached. A large schema takes long, so call this on a blocking thread.
    ///
    /// # Errors
    /// The schema cannot be parsed.
    pub fn compile(&self, schemas: &TenantSchemas, schema: &StoredSchema) -> CompileResult {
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
        let parse = || {
            Schema::parse(schema_format_from_wire(schema.format), &schema.text, &dependencies).map(Arc::new)
        };
        entry.compile_result.get_or_init(parse).clone()
    }
}

impl CacheGenerations {
    fn get(&mut self, revision: u64) -> Option<Arc<SchemaCacheEntry>> {
        if let Some(entry) = self.current.get(&revision) {
            return Some(entry.clone());
        }
        let entry = self.previous.remove(&revision)?;
        Some(self.insert(revision, entry))
    }

    fn get_or_insert(&mut self, revision: u64, schema_text_bytes: usize) -> Arc<SchemaCacheEntry> {
        self.get(revision).unwrap_or_else(|| {
            self.insert(
                revision,
                Arc::new(SchemaCacheEntry { compile_result: OnceLock::new(), schema_text_bytes }),
            )
        })
    }

    fn insert(&mut self, revision: u64, entry: Arc<SchemaCacheEntry>) -> Arc<SchemaCacheEntry> {
        if self.current_schema_text_bytes + entry.schema_text_bytes > MAX_TEXT_BYTES_PER_CACHE_GENERATION {
            (self.previous, self.current_schema_text_bytes) = (std::mem::take(&mut self.current), 0);
        }
        self.current_schema_text_bytes += entry.schema_text_bytes;
        self.current.insert(revision, entry.clone());
        entry
    }
}

/// Converts the API's schema format. An unspecified format is Avro.
pub fn schema_format_from_wire(format: v1::SchemaFormat) -> Format {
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
        let mut generations = CacheGenerations::default();
        let in_use = generations.get_or_insert(0, 1000);
        for revision in 1..100 {
            generations.get_or_insert(revision, MAX_TEXT_BYTES_PER_CACHE_GENERATION / 10);
            assert!(generations.get(0).is_some_and(|entry| Arc::ptr_eq(&entry, &in_use)), "{revision}");
            assert!(generations.current.len() + generations.previous.len() <= 22);
        }
        assert!(generations.get(1).is_none() && generations.get(99).is_some());
    }
}
