//! The index as it lies on a disk: what a start would go by.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use meridian_types::{Lane, ShardId};

use crate::index::keys::{FORMAT, FORMAT_KEY};
use crate::index::{
    AppliedMark, Batch, Direction, Family, Index, IndexError, KeyRange, KeyValue, KvError, LaneState, Pair,
    RocksKeyValue,
};
use crate::volume::ReplayPoint;

/// See the module. The default is that of a node that has none: its next start makes it anew.
#[derive(Debug, Default)]
pub struct StoredIndex {
    /// Its format; none: there is no index.
    pub format: Option<u32>,
    /// How far each shard is applied.
    pub marks: BTreeMap<ShardId, AppliedMark>,
    /// What each lane adds up to.
    pub lanes: BTreeMap<Lane, LaneState>,
    /// Where a start begins to read the volume; none: with its first file.
    pub replay_point: Option<ReplayPoint>,
}

impl StoredIndex {
    /// Reads the index of a folder as it was flushed last.
    ///
    /// # Errors
    /// Those for which a start would refuse it.
    pub fn read(folder: &Path) -> Result<Self, IndexError> {
        // RocksDB names its current manifest in this file, from the first open on.
        if !folder.join("CURRENT").exists() {
            return Ok(Self::default());
        }
        let rocks = ReadOnly(RocksKeyValue::open_read_only(folder)?);
        let format = rocks.get(Family::Default, FORMAT_KEY)?;
        let format = format.and_then(|value| value.try_into().ok()).map_or(FORMAT, u32::from_le_bytes);
        let index = Index::open(Arc::new(rocks))?;
        Ok(Self {
            format: Some(format),
            marks: index.shards()?.into_iter().collect(),
            lanes: index.all_lanes()?.into_iter().collect(),
            replay_point: ReplayPoint::of(&index)?,
        })
    }
}

/// Opening an index may write its format. Here that is forgotten: whoever starts the node does it.
struct ReadOnly(RocksKeyValue);

impl KeyValue for ReadOnly {
    fn write(&self, _: Batch) -> Result<(), KvError> {
        Ok(())
    }

    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Vec<u8>>, KvError> {
        self.0.get(family, key)
    }

    fn scan(
        &self,
        family: Family,
        range: &KeyRange,
        direction: Direction,
        limit: usize,
    ) -> Result<Vec<Pair>, KvError> {
        self.0.scan(family, range, direction, limit)
    }

    fn flush(&self) -> Result<(), KvError> {
        Ok(())
    }
}
