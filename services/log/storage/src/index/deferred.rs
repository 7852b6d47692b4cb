//! Keeps index changes in memory while the store rejects writes because the disk is full.
//!
//! Waiting instead would block the threads that serve reads. Deferred changes are no less durable than other unflushed
//! ones, and they stop accumulating when the volume runs out of space too.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::RwLock;

use super::{Family, KeyRange, KeyValuePair, KvBatch, KvChange, KvError, ScanDirection};

/// The latest value of each changed key, or `None` if the key was deleted.
type ChangedRows = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

#[derive(Default)]
pub(super) struct DeferredChanges {
    /// Lets reads and writes skip the lock while `families` is empty.
    is_active: AtomicBool,
    families: RwLock<BTreeMap<Family, ChangedRows>>,
}

impl DeferredChanges {
    /// Stores or defers `batch`. After one deferred batch all later ones are deferred too, so that the store always
    /// holds a prefix of the batches.
    pub fn write(
        &self,
        batch: KvBatch,
        store: impl FnOnce(&KvBatch) -> Result<(), KvError>,
    ) -> Result<(), KvError> {
        if !self.is_active.load(Ordering::Acquire) {
            match store(&batch) {
                Err(KvError::DiskFull { .. }) => {}
                result => return result,
            }
        }
        let mut families = self.families.write();
        for change in batch.changes {
            let (family, key, value) = match change {
                KvChange::Put { family, key, value } => (family, key, Some(value)),
                KvChange::Delete { family, key } => (family, key, None),
            };
            families.entry(family).or_default().insert(key, value);
        }
        self.is_active.store(true, Ordering::Release);
        Ok(())
    }

    /// Stores all deferred changes as one batch. Fails while the store rejects writes, even if there are no changes.
    pub fn drain(&self, store: impl Fn(&KvBatch) -> Result<(), KvError>) -> Result<(), KvError> {
        let mut batch = KvBatch::default();
        // Test with an empty batch first, because copying the changes blocks readers.
        store(&batch)?;
        let mut families = self.families.write();
        for (family, rows) in families.iter() {
            for (key, value) in rows {
                match value {
                    Some(value) => batch.put(*family, key.clone(), value.clone()),
                    None => batch.delete(*family, key.clone()),
                }
            }
        }
        store(&batch)?;
        families.clear();
        self.is_active.store(false, Ordering::Release);
        Ok(())
    }

    pub fn is_empty(&self) -> bool {
        !self.is_active.load(Ordering::Acquire)
    }

    /// Returns `None` if the key has no deferred change, and `Some(None)` if it was deleted.
    pub fn get(&self, family: Family, key: &[u8]) -> Option<Option<Vec<u8>>> {
        if !self.is_active.load(Ordering::Acquire) {
            return None;
        }
        self.families.read().get(&family)?.get(key).cloned()
    }

    /// Merges the deferred changes into a scan of a non-empty range. `scan_store` takes a row limit.
    pub fn scan(
        &self,
        family: Family,
        range: &KeyRange,
        direction: ScanDirection,
        limit: usize,
        scan_store: impl FnOnce(usize) -> Result<Vec<KeyValuePair>, KvError>,
    ) -> Result<Vec<KeyValuePair>, KvError> {
        if !self.is_active.load(Ordering::Acquire) {
            return scan_store(limit);
        }
        let families = self.families.read();
        let Some(rows) = families.get(&family) else { return scan_store(limit) };
        let end = range.end_key.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let rows = rows.range::<[u8], _>((Bound::Included(range.start_key.as_slice()), end));
        let (mut merged, mut deleted_count) = (ChangedRows::new(), 0);
        for (key, value) in in_direction(rows, direction) {
            if merged.len() - deleted_count == limit {
                break;
            }
            deleted_count += usize::from(value.is_none());
            merged.insert(key.clone(), value.clone());
        }
        for (key, value) in scan_store(limit.saturating_add(deleted_count))? {
            merged.entry(key).or_insert(Some(value));
        }
        let pairs = merged.into_iter().filter_map(|(key, value)| Some((key, value?)));
        Ok(in_direction(pairs, direction).take(limit).collect())
    }
}

fn in_direction<I: DoubleEndedIterator>(
    mut items: I,
    direction: ScanDirection,
) -> impl Iterator<Item = I::Item> {
    std::iter::from_fn(move || match direction {
        ScanDirection::Forward => items.next(),
        ScanDirection::Reverse => items.next_back(),
    })
}

#[cfg(test)]
mod tests {
    use super::super::{KeyValueStore as _, MemoryKeyValueStore};
    use super::*;

    #[test]
    fn reads_see_deferred_changes_and_store_keeps_prefix() {
        let (store, expected) = (MemoryKeyValueStore::new(), MemoryKeyValueStore::new());
        let (deferred, family) = (DeferredChanges::default(), Family::Marks);
        let accept = |batch: &KvBatch| store.write(batch.clone());
        let reject =
            |_: &KvBatch| -> Result<(), KvError> { Err(KvError::DiskFull { detail: String::new() }) };
        let rows_of = |store: &MemoryKeyValueStore| {
            store.scan(family, &KeyRange::all(), ScanDirection::Forward, usize::MAX).unwrap()
        };
        let range = KeyRange { start_key: vec![1], end_key: Some(vec![10]) };
        for step in 0..80u8 {
            let mut batch = KvBatch::default();
            batch.put(family, [step % 11], [step]);
            batch.delete(family, [step * 3 % 13]);
            expected.write(batch.clone()).unwrap();
            let rows_before = rows_of(&store);
            if step % 10 == 3 {
                deferred.write(batch, reject).unwrap();
                assert!(deferred.drain(reject).is_err());
            } else {
                deferred.write(batch, accept).unwrap();
            }
            assert_eq!(rows_of(&store), if step % 10 < 3 { rows_of(&expected) } else { rows_before });
            for key in 0..13u8 {
                let value =
                    deferred.get(family, &[key]).unwrap_or_else(|| store.get(family, &[key]).unwrap());
                assert_eq!(value, expected.get(family, &[key]).unwrap());
            }
            for direction in [ScanDirection::Forward, ScanDirection::Reverse] {
                for limit in [1, 2, 4, usize::MAX] {
                    let scan_store = |limit| store.scan(family, &range, direction, limit);
                    let rows = deferred.scan(family, &range, direction, limit, scan_store);
                    assert_eq!(rows, expected.scan(family, &range, direction, limit));
                }
            }
            if step % 10 == 9 {
                deferred.drain(accept).unwrap();
            }
        }
    }
}
