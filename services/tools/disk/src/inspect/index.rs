//! Reads a node's index from disk for inspection. Only flushed data is visible, as it would be to a starting node.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use meridian_storage::index::keys::{FORMAT_VERSION_KEY, LATEST_FORMAT_VERSION};
use meridian_storage::index::{
    Family, Index, IndexError, KeyRange, KeyValuePair, KeyValueStore, KvBatch, KvError, LaneState,
    LastAppliedFrame, RocksKeyValueStore, ScanDirection,
};
use meridian_storage::volume::ReplayPoint;
use meridian_types::{Lane, ShardId};

/// A snapshot of an on-disk index. The default represents a missing index, which the next start rebuilds.
#[derive(Debug, Default)]
pub struct InspectedIndex {
    /// The format number; `None` if there is no index.
    pub format_version: Option<u32>,
    /// The last applied frame of each shard.
    pub last_applied_frames: BTreeMap<ShardId, LastAppliedFrame>,
    pub lanes: BTreeMap<Lane, LaneState>,
    /// The point at which recovery starts; `None` to start at the first file.
    pub replay_point: Option<ReplayPoint>,
}

impl InspectedIndex {
    /// Reads the index in `dir` as of its last flush.
    ///
    /// # Errors
    /// Fails if the index has a problem that would also prevent the node from starting.
    pub fn read(dir: &Path) -> Result<Self, IndexError> {
        // RocksDB creates `CURRENT` on first open, so without it there is no index.
        if !dir.join("CURRENT").exists() {
            return Ok(Self::default());
        }
        let read_only_store = ReadOnlyKeyValueStore(RocksKeyValueStore::open_read_only(dir)?);
        let format = read_only_store.get(Family::Default, FORMAT_VERSION_KEY)?;
        let format =
            format.and_then(|value| value.try_into().ok()).map_or(LATEST_FORMAT_VERSION, u32::from_le_bytes);
        let index = Index::open(Arc::new(read_only_store))?;
        Ok(Self {
            format_version: Some(format),
            last_applied_frames: index.last_applied_frames()?.into_iter().collect(),
            lanes: index.all_lanes()?.into_iter().collect(),
            replay_point: ReplayPoint::load(&index)?,
        })
    }
}

/// A wrapper that discards all writes. Opening an index may write its format version, which must happen only when the
/// node really starts, not during an inspection.
struct ReadOnlyKeyValueStore(RocksKeyValueStore);

impl KeyValueStore for ReadOnlyKeyValueStore {
    fn write(&self, _: KvBatch) -> Result<(), KvError> {
        Ok(())
    }

    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Vec<u8>>, KvError> {
        self.0.get(family, key)
    }

    fn scan(
        &self,
        family: Family,
        range: &KeyRange,
        direction: ScanDirection,
        limit: usize,
    ) -> Result<Vec<KeyValuePair>, KvError> {
        self.0.scan(family, range, direction, limit)
    }

    fn flush(&self) -> Result<(), KvError> {
        Ok(())
    }
}
