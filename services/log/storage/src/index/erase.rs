//! Removes a whole shard from the index.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use meridian_types::{Lane, Offset, ShardId, Timestamp};

use super::dead_bytes::DeadBytes;
use super::key_rows::shard_row_key;
use super::keys::{self, Family};
use super::rows::FrameLocationsRow;
use super::state_rows::state_row_key;
use super::typed::lock_stripe_index;
use super::{Index, IndexError, KeyRange, KvBatch, LaneState, ScanDirection};

/// Number of rows deleted in one write.
const ROWS_DELETED_PER_WRITE: usize = 4096;

impl Index {
    /// Deletes all rows of a shard and of its `lanes`, and schedules the compaction of the files that hold its frames.
    /// The caller must not apply any more frames to the shard. The shard's last applied seq is deleted last, so an
    /// interrupted call is noticed after a restart.
    ///
    /// # Errors
    /// Fails if the index cannot be read or written.
    pub fn erase_shard(
        &self,
        shard: ShardId,
        lanes: &[(Lane, LaneState)],
        now: Timestamp,
    ) -> Result<(), IndexError> {
        for &(lane, state) in lanes {
            // Trim first, because that counts each event's dead bytes exactly once.
            while self.trim(lane, Offset(u64::MAX), now)?.has_more_to_trim {}
            self.delete_prefix(Family::Offsets, &keys::lane_key(lane))?;
            self.erase_lane_metadata(lane)?;
            self.delete_prefix(Family::Usage, &keys::usage_key(state.tenant, lane.stream, shard))?;
            self.delete_prefix(Family::Lanes, &keys::lane_key(lane))?;
        }
        self.delete_prefix(Family::Cursors, &state_row_key(shard, &[]))?;
        for tag in [
            keys::LAST_KEYED_BATCH_TAG,
            keys::IDEMPOTENCY_KEY_TAG,
            keys::KEY_PAGE_TAG,
            keys::SUPERSEDED_ROWS_TAG,
            keys::INCOMPLETE_STATE_TAG,
        ] {
            self.delete_prefix(Family::Cursors, &shard_row_key(tag, shard, &[]))?;
        }
        let mut range = KeyRange::prefix(&keys::shard_key(shard));
        loop {
            let rows = self.scan_rows::<FrameLocationsRow, _>(
                &range,
                ScanDirection::Forward,
                ROWS_DELETED_PER_WRITE,
                |key| Ok(key.to_vec()),
            )?;
            let (mut batch, mut files) = (KvBatch::default(), BTreeMap::new());
            let Some((last_key, _)) = rows.last() else { break };
            range.start_key.clone_from(last_key);
            for (key, row) in rows {
                files.extend(row.locations.iter().map(|location| (location.file_number, 0)));
                batch.delete(Family::Places, key);
            }
            self.add_dead_bytes(files, now, &mut batch);
            self.kv.write(batch)?;
        }
        self.row_cache_stripes[lock_stripe_index(shard)].lock().clear();
        self.lane_changes().unwatch(shard);
        self.delete_prefix(Family::Marks, &keys::shard_key(shard))
    }

    /// Deletes the producers, transactions, time index and compaction progress of a lane that is never read again. The
    /// lane's offsets stay, because a lagging replica can still receive frames that continue it.
    ///
    /// # Errors
    /// Fails if the index cannot be read or written.
    pub fn erase_lane_metadata(&self, lane: Lane) -> Result<(), IndexError> {
        for family in [Family::Times, Family::Producers] {
            self.delete_prefix(family, &keys::lane_key(lane))?;
        }
        self.delete_prefix(Family::Cursors, &keys::open_transactions_key(lane))?;
        self.delete_prefix(Family::Cursors, &keys::aborted_transaction_prefix(lane))?;
        self.clear_compaction_progress(lane)
    }

    /// Erases a shard, so that its frames can be applied again from the first one. Nothing may apply or compact its frames
    /// during the call.
    ///
    /// # Errors
    /// Fails if the index cannot be read or written.
    pub fn reset_shard(&self, shard: ShardId, now: Timestamp) -> Result<(), IndexError> {
        let mut lanes = self.all_lanes()?;
        lanes.retain(|(_, state)| state.shard == shard);
        self.erase_shard(shard, &lanes, now)?;
        let mut durable_frames = self.last_durable_frames.lock();
        self.shard_reset_count.fetch_add(1, Ordering::SeqCst);
        durable_frames.remove(&shard);
        Ok(())
    }

    /// Rewrites the index files that hold a shard's deleted state rows, so that the rows leave the disk. State rows are
    /// the only user data in the index.
    ///
    /// # Errors
    /// Fails if the index cannot be written.
    pub fn purge_state_rows(&self, shard: ShardId) -> Result<(), IndexError> {
        Ok(self.kv.compact(Family::Cursors, &KeyRange::prefix(&state_row_key(shard, &[])))?)
    }

    /// Rewrites the index files that hold the rows that purges have removed since the last call.
    ///
    /// # Errors
    /// Fails if the index cannot be written. The call can be repeated.
    pub fn compact_purged_state_rows(&self) -> Result<(), IndexError> {
        let range = KeyRange::prefix(&[keys::PURGE_TAG]);
        let purges = self.kv.scan(Family::Cursors, &range, ScanDirection::Forward, usize::MAX)?;
        let Some(((first, _), (last, _))) = purges.first().zip(purges.last()) else { return Ok(()) };
        let rows_of = |purge: &[u8]| {
            let shard = purge.iter().skip(1).take(keys::SHARD_KEY_BYTES).copied();
            KeyRange::prefix(&std::iter::once(keys::STATE_ROW_KEY_TAG).chain(shard).collect::<Vec<_>>())
        };
        self.kv.compact(Family::Cursors, &KeyRange { end_key: rows_of(last).end_key, ..rows_of(first) })?;
        let mut batch = KvBatch::default();
        purges.into_iter().for_each(|(key, _)| batch.delete(Family::Cursors, key));
        Ok(self.kv.write(batch)?)
    }

    /// Makes a volume file overdue for compaction, however little of it is dead.
    ///
    /// # Errors
    /// Fails if the index cannot be written.
    pub fn mark_file_compaction_overdue(&self, file: u64) -> Result<(), IndexError> {
        let mut dead_bytes_by_file = self.dead_bytes.lock();
        let bytes = dead_bytes_by_file.get(&file).map_or(0, |dead| dead.bytes);
        let dead = DeadBytes { bytes, dead_since: DeadBytes::URGENT_COMPACTION_TIMESTAMP };
        dead_bytes_by_file.insert(file, dead);
        let mut batch = KvBatch::default();
        batch.put(
            Family::Cursors,
            keys::metadata_row_key(keys::DEAD_BYTES_KEY_TAG, &file.to_be_bytes()),
            dead.encode(),
        );
        Ok(self.kv.write(batch)?)
    }

    fn delete_prefix(&self, family: Family, prefix: &[u8]) -> Result<(), IndexError> {
        let mut range = KeyRange::prefix(prefix);
        loop {
            let rows = self.kv.scan(family, &range, ScanDirection::Forward, ROWS_DELETED_PER_WRITE)?;
            let Some((last_key, _)) = rows.last() else { return Ok(()) };
            range.start_key.clone_from(last_key);
            let mut batch = KvBatch::default();
            rows.into_iter().for_each(|(key, _)| batch.delete(family, key));
            self.kv.write(batch)?;
        }
    }
}
