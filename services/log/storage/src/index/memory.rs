//! An in-memory [`KeyValueStore`] for simulations and tests.

use std::collections::BTreeMap;
use std::ops::Bound;

use parking_lot::Mutex;

use super::keys::Family;
use super::{KeyRange, KeyValuePair, KeyValueStore, KvBatch, KvChange, KvError, ScanDirection};

/// An in-memory [`KeyValueStore`] whose [`crash`](Self::crash) loses exactly the writes since the last flush.
#[derive(Debug, Default)]
pub struct MemoryKeyValueStore(Mutex<MemoryStoreState>);

type RowsByFamily = BTreeMap<Family, BTreeMap<Vec<u8>, Vec<u8>>>;

#[derive(Debug, Default)]
struct MemoryStoreState {
    live_rows: RowsByFamily,
    durable_rows: RowsByFamily,
    /// Changes since the last flush, kept so that a flush takes time proportional to the writes, not to the store size.
    unflushed_changes: Vec<KvChange>,
}

impl MemoryKeyValueStore {
    pub fn new() -> Self {
        Self::default()
    }

    /// Simulates a crash by rolling all families back to the last flush.
    pub fn crash(&self) {
        let mut state = self.0.lock();
        state.unflushed_changes.clear();
        state.live_rows = state.durable_rows.clone();
    }
}

fn apply_change(rows: &mut RowsByFamily, change: KvChange) {
    match change {
        KvChange::Put { family, key, value } => {
            rows.entry(family).or_default().insert(key, value);
        }
        KvChange::Delete { family, key } => {
            rows.entry(family).or_default().remove(&key);
        }
    }
}

impl KeyValueStore for MemoryKeyValueStore {
    fn write(&self, batch: KvBatch) -> Result<(), KvError> {
        let mut state = self.0.lock();
        for change in batch.changes {
            state.unflushed_changes.push(change.clone());
            apply_change(&mut state.live_rows, change);
        }
        Ok(())
    }

    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Vec<u8>>, KvError> {
        Ok(self.0.lock().live_rows.get(&family).and_then(|rows| rows.get(key)).cloned())
    }

    fn scan(
        &self,
        family: Family,
        range: &KeyRange,
        direction: ScanDirection,
        limit: usize,
    ) -> Result<Vec<KeyValuePair>, KvError> {
        if range.is_empty() {
            return Ok(Vec::new());
        }
        let state = self.0.lock();
        let Some(rows) = state.live_rows.get(&family) else { return Ok(Vec::new()) };
        let upper_bound = range.end_key.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let rows = rows.range::<[u8], _>((Bound::Included(range.start_key.as_slice()), upper_bound));
        let clone_pair = |(key, value): (&Vec<u8>, &Vec<u8>)| (key.clone(), value.clone());
        Ok(match direction {
            ScanDirection::Forward => rows.take(limit).map(clone_pair).collect(),
            ScanDirection::Reverse => rows.rev().take(limit).map(clone_pair).collect(),
        })
    }

    fn flush(&self) -> Result<(), KvError> {
        let state = &mut *self.0.lock();
        for change in state.unflushed_changes.drain(..) {
            apply_change(&mut state.durable_rows, change);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::super::conformance::{self, TestStore};
    use super::*;

    impl TestStore for Arc<MemoryKeyValueStore> {
        fn kv(&self) -> &dyn KeyValueStore {
            &**self
        }

        fn crash(self) -> Self {
            MemoryKeyValueStore::crash(&self);
            self
        }
    }

    #[test]
    fn passes_conformance_suite() {
        conformance::run_suite(Arc::<MemoryKeyValueStore>::default);
    }
}
