//! Caches the index rows that the next applied frames are likely to update.

use std::collections::HashMap;
use std::hash::Hash;

use meridian_types::{Lane, ProducerId, ShardId, StreamId, TenantId};

use super::incomplete_state::IncompleteState;
use super::rows::{IndexRow, LaneRow, read_row};
use super::{IndexError, KeyValueStore, LaneState, LastAppliedFrame, ProducerState, UsageRow, keys};

/// Maximum number of entries in each of the cache's maps. A map that exceeds the limit is cleared.
const MAX_CACHED_ROWS: usize = 128;

/// A cache of the most recently written index rows. The cache never goes stale, because code that writes such rows
/// without updating the cache must clear it.
#[derive(Default)]
pub(super) struct RowCache {
    last_applied_frames: HashMap<ShardId, LastAppliedFrame>,
    incomplete_states: HashMap<ShardId, IncompleteState>,
    lanes: HashMap<Lane, LaneState>,
    producers: HashMap<(Lane, ProducerId), ProducerState>,
    usage: HashMap<(TenantId, StreamId, ShardId), UsageRow>,
}

impl RowCache {
    pub fn last_applied_frame(
        &self,
        kv: &dyn KeyValueStore,
        shard: ShardId,
    ) -> Result<Option<LastAppliedFrame>, IndexError> {
        read_through_cache(&self.last_applied_frames, &shard, || read_stored_row(kv, &keys::shard_key(shard)))
    }

    pub fn incomplete_state(
        &self,
        kv: &dyn KeyValueStore,
        shard: ShardId,
    ) -> Result<IncompleteState, IndexError> {
        self.incomplete_states
            .get(&shard)
            .map_or_else(|| IncompleteState::read(kv, shard), |state| Ok(*state))
    }

    pub fn lane_state(&self, kv: &dyn KeyValueStore, lane: Lane) -> Result<Option<LaneState>, IndexError> {
        read_through_cache(&self.lanes, &lane, || {
            Ok(read_stored_row::<LaneRow>(kv, &keys::lane_key(lane))?.map(|row| row.into_state(lane)))
        })
    }

    pub fn producer_state(
        &self,
        kv: &dyn KeyValueStore,
        key: (Lane, ProducerId),
    ) -> Result<Option<ProducerState>, IndexError> {
        read_through_cache(&self.producers, &key, || read_stored_row(kv, &keys::producer_key(key.0, key.1)))
    }

    pub fn usage(
        &self,
        kv: &dyn KeyValueStore,
        key: (TenantId, StreamId, ShardId),
    ) -> Result<Option<UsageRow>, IndexError> {
        read_through_cache(&self.usage, &key, || read_stored_row(kv, &keys::usage_key(key.0, key.1, key.2)))
    }

    /// Caches rows that were just written.
    pub fn update(
        &mut self,
        (shard, mark, incomplete_state): (ShardId, LastAppliedFrame, IncompleteState),
        lanes: impl IntoIterator<Item = (Lane, LaneState)>,
        producers: impl IntoIterator<Item = ((Lane, ProducerId), ProducerState)>,
        usage: impl IntoIterator<Item = ((TenantId, StreamId, ShardId), UsageRow)>,
    ) {
        insert_into_cache(&mut self.last_applied_frames, [(shard, mark)]);
        insert_into_cache(&mut self.incomplete_states, [(shard, incomplete_state)]);
        insert_into_cache(&mut self.lanes, lanes);
        insert_into_cache(&mut self.producers, producers);
        insert_into_cache(&mut self.usage, usage);
    }

    /// Clears the cache. Call this whenever the cached rows may no longer match the store.
    pub fn clear(&mut self) {
        *self = Self::default();
    }
}

fn read_through_cache<K: Eq + Hash, V: Clone>(
    cache: &HashMap<K, V>,
    key: &K,
    read_from_store: impl FnOnce() -> Result<Option<V>, IndexError>,
) -> Result<Option<V>, IndexError> {
    cache.get(key).map_or_else(read_from_store, |value| Ok(Some(value.clone())))
}

fn read_stored_row<R: IndexRow>(kv: &dyn KeyValueStore, key: &[u8]) -> Result<Option<R>, IndexError> {
    read_row(kv, key)
}

fn insert_into_cache<K: Eq + Hash, V>(cache: &mut HashMap<K, V>, rows: impl IntoIterator<Item = (K, V)>) {
    for (key, value) in rows {
        if cache.len() >= MAX_CACHED_ROWS && !cache.contains_key(&key) {
            cache.clear();
        }
        cache.insert(key, value);
    }
}
