//! Interns the worker names and failure reasons of a work queue's jobs. Each string is stored once and
//! reference-counted.

use std::collections::HashMap;
use std::sync::Arc;

/// Memory limit of the pool. Once the limit is reached, new strings are replaced by the empty string, which is
/// acceptable because they are only informational.
const MAX_STRING_POOL_BYTES: usize = 16 << 20;
/// Memory that an entry uses in all indexes, in addition to the string's bytes.
const POOL_ENTRY_OVERHEAD_BYTES: usize = 200;

/// Separates a worker's name from the id of its process.
const WORKER_ID_SEPARATOR: char = '\u{1f}';

/// Returns the key that identifies a worker: its name, plus its `id` if not empty. The id distinguishes worker
/// processes that share a name.
pub fn worker_key(name: &str, id: &str) -> Arc<str> {
    if id.is_empty() { name.into() } else { format!("{name}{WORKER_ID_SEPARATOR}{id}").into() }
}

/// Returns the worker's name from a key built by [`worker_key`], without the ID suffix.
pub fn worker_name_from_key(key: &str) -> &str {
    key.split_once(WORKER_ID_SEPARATOR).map_or(key, |(name, _)| name)
}

/// The id of an interned string. The default id stands for the empty string.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct StringId(u32);

#[derive(Debug)]
struct StringPoolEntry {
    text: Arc<str>,
    /// Number of references from jobs.
    ref_count: u32,
}

/// A reference-counted string interner with a memory limit.
#[derive(Debug, Default)]
pub struct StringPool {
    ids_by_text: HashMap<Arc<str>, StringId>,
    /// Entries indexed by id minus 1.
    entries: Vec<Option<StringPoolEntry>>,
    /// Ids that can be reused.
    free_ids: Vec<StringId>,
    used_bytes: usize,
}

impl StringPool {
    /// Interns a string. The caller must then pass the returned id to [`StringPool::add_reference`].
    pub fn intern(&mut self, text: &str) -> StringId {
        if let Some(id) = self.ids_by_text.get(text) {
            return *id;
        }
        let new_used_bytes = self.used_bytes + text.len() + POOL_ENTRY_OVERHEAD_BYTES;
        if text.is_empty() || new_used_bytes > MAX_STRING_POOL_BYTES {
            return StringId::default();
        }
        self.used_bytes = new_used_bytes;
        let text: Arc<str> = text.into();
        let entry = Some(StringPoolEntry { text: text.clone(), ref_count: 0 });
        let new_id = match self.free_ids.pop() {
            Some(new_id) => {
                self.entries[new_id.0 as usize - 1] = entry;
                new_id
            }
            None => {
                self.entries.push(entry);
                StringId(self.entries.len() as u32)
            }
        };
        self.ids_by_text.insert(text, new_id);
        new_id
    }

    /// Returns the id of a string, if it is interned.
    pub fn find(&self, text: &str) -> Option<StringId> {
        if text.is_empty() { Some(StringId::default()) } else { self.ids_by_text.get(text).copied() }
    }

    pub fn get(&self, id: StringId) -> &str {
        let entry = (id.0 as usize).checked_sub(1).and_then(|index| self.entries.get(index)?.as_ref());
        entry.map_or("", |entry| &*entry.text)
    }

    /// Increments a string's reference count.
    pub fn add_reference(&mut self, id: StringId) {
        if let Some(entry) = self.entry_mut(id) {
            entry.ref_count += 1;
        }
    }

    /// Decrements a string's reference count, and frees the string at zero.
    pub fn release(&mut self, id: StringId) {
        let Some(entry) = self.entry_mut(id) else { return };
        entry.ref_count -= 1;
        if entry.ref_count > 0 {
            return;
        }
        let removed_text = entry.text.clone();
        self.entries[id.0 as usize - 1] = None;
        self.free_ids.push(id);
        self.used_bytes -= removed_text.len() + POOL_ENTRY_OVERHEAD_BYTES;
        self.ids_by_text.remove(&removed_text);
    }

    /// Returns the estimated memory use in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.used_bytes
    }

    fn entry_mut(&mut self, id: StringId) -> Option<&mut StringPoolEntry> {
        self.entries.get_mut((id.0 as usize).checked_sub(1)?)?.as_mut()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interns_string_until_last_release() {
        let mut pool = StringPool::default();
        let busy_string_id = pool.intern("busy");
        pool.add_reference(busy_string_id);
        pool.add_reference(busy_string_id);
        let late_id = pool.intern("late");
        pool.add_reference(late_id);
        assert_eq!(
            (pool.intern("busy"), pool.get(busy_string_id), pool.get(late_id)),
            (busy_string_id, "busy", "late")
        );
        pool.release(busy_string_id);
        assert_eq!(pool.get(busy_string_id), "busy");
        pool.release(busy_string_id);
        assert_eq!(pool.memory_bytes(), "late".len() + POOL_ENTRY_OVERHEAD_BYTES);
        assert_eq!(
            (pool.intern("new"), pool.get(late_id)),
            (busy_string_id, "late"),
            "its number is used again"
        );
        let empty_id = pool.intern("");
        pool.add_reference(empty_id);
        pool.release(empty_id);
        assert_eq!((empty_id, pool.get(empty_id)), (StringId::default(), ""));
    }

    #[test]
    fn limits_pool_memory() {
        let mut pool = StringPool::default();
        let large_text = "x".repeat(1 << 20);
        let ids = (0..20).map(|number| pool.intern(&format!("{number}{large_text}")));
        assert_eq!(ids.filter(|text| *text != StringId::default()).count(), 15);
        assert!(pool.memory_bytes() <= MAX_STRING_POOL_BYTES);
    }
}
