//! A cache that is limited by the total size of its values.

use std::collections::BTreeMap;

struct Entry<V> {
    value: V,
    bytes: u64,
    last_use: u64,
}

/// Evicts the least recently used values. The newest value stays, even if it exceeds the limit by itself.
pub struct LruCache<K, V> {
    entries: BTreeMap<K, Entry<V>>,
    keys_by_last_use: BTreeMap<u64, K>,
    use_count: u64,
    bytes: u64,
    max_bytes: u64,
}

impl<K: Copy + Ord, V: Clone> LruCache<K, V> {
    pub fn new(max_bytes: u64) -> Self {
        Self {
            entries: BTreeMap::new(),
            keys_by_last_use: BTreeMap::new(),
            use_count: 0,
            bytes: 0,
            max_bytes,
        }
    }

    /// Returns the cached value, or else adds one whose size is `bytes`.
    pub fn get_or_insert_with(&mut self, key: K, bytes: u64, new_value: impl FnOnce() -> V) -> V {
        self.use_count += 1;
        let entry = self.entries.entry(key).or_insert_with(|| {
            self.bytes += bytes;
            Entry { value: new_value(), bytes, last_use: 0 }
        });
        self.keys_by_last_use.remove(&entry.last_use);
        self.keys_by_last_use.insert(self.use_count, key);
        entry.last_use = self.use_count;
        let value = entry.value.clone();
        while self.bytes > self.max_bytes
            && self.entries.len() > 1
            && let Some((_, oldest)) = self.keys_by_last_use.pop_first()
        {
            self.bytes -= self.entries.remove(&oldest).map_or(0, |entry| entry.bytes);
        }
        value
    }
}
