//! Tracks the old values of state rows until they have left the disk, because they can hold users' content.
//!
//! An old value stays in its frame for as long as another row of that frame is live, so only a purge removes it from the
//! volume. It also stays in the index's files until they are compacted. Earlier releases ignore these index rows.

use meridian_types::{Seq, ShardId, Timestamp};

use super::key_rows::shard_row_key;
use super::keys::{Family, PURGE_TAG, SUPERSEDED_ROWS_TAG};
use super::rows::{FieldReader, IndexRow, read_row};
use super::{IndexError, KeyValueStore, KvBatch, RowError};
use crate::partition_barrier::parse_barrier_key;

/// The old values that a shard's purges have not removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SupersededRows {
    /// The last frame that holds one.
    last_seq: Seq,
    /// When the first one was superseded, or the time of the last purge if that is later.
    since: Timestamp,
}

impl IndexRow for SupersededRows {
    const COLUMN_FAMILY: Family = Family::Cursors;

    fn encode_fields(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.last_seq.0.to_le_bytes());
        out.extend_from_slice(&self.since.0.to_le_bytes());
    }

    fn decode_fields(fields: &mut FieldReader<'_>) -> Result<Self, RowError> {
        Ok(Self { last_seq: Seq(fields.read_u64()?), since: Timestamp(fields.read_u64()?) })
    }
}

/// The state rows that a run of frames has superseded and purged. Each seq is zero if there are none.
#[derive(Clone, Copy, Default)]
pub(super) struct RowRemovals {
    /// The last frame with a value that the run has superseded.
    superseded_seq: Seq,
    /// State rows that were last written by a frame at or before this seq are deleted.
    pub purge_through_seq: Seq,
}

impl RowRemovals {
    /// Notes that the value that frame `old_seq` wrote has been replaced. Fences and barriers hold no users' content.
    pub fn supersede(&mut self, key: &[u8], old_seq: Seq, old_value: &[u8]) {
        if !old_value.is_empty() && parse_barrier_key(key).is_none() {
            self.superseded_seq = self.superseded_seq.max(old_seq);
        }
    }

    pub fn write(
        self,
        kv: &dyn KeyValueStore,
        shard: ShardId,
        now: Timestamp,
        batch: &mut KvBatch,
    ) -> Result<(), IndexError> {
        let is_purge = self.purge_through_seq > Seq::ZERO;
        if !is_purge && self.superseded_seq == Seq::ZERO {
            return Ok(());
        }
        let key = shard_row_key(SUPERSEDED_ROWS_TAG, shard, &[]);
        let stored = read_row::<SupersededRows>(kv, &key)?;
        let last_seq = self.superseded_seq.max(stored.map_or(Seq::ZERO, |rows| rows.last_seq));
        if last_seq > self.purge_through_seq {
            let since = stored.filter(|_| !is_purge).map_or(now, |rows| rows.since);
            batch.put(Family::Cursors, key, SupersededRows { last_seq, since }.encode());
        } else {
            batch.delete(Family::Cursors, key);
        }
        if is_purge {
            // Each purge has its own row, so that a compaction in progress cannot delete that of a later purge.
            let key = shard_row_key(PURGE_TAG, shard, &self.purge_through_seq.0.to_be_bytes());
            batch.put(Family::Cursors, key, []);
        }
        Ok(())
    }
}

pub(super) fn superseded_since(
    kv: &dyn KeyValueStore,
    shard: ShardId,
) -> Result<Option<Timestamp>, IndexError> {
    let rows = read_row::<SupersededRows>(kv, &shard_row_key(SUPERSEDED_ROWS_TAG, shard, &[]))?;
    Ok(rows.map(|rows| rows.since))
}
