//! Index operations for repairs. They answer from the index what a damaged file can no longer tell.

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::{Seq, ShardId, Timestamp};

use super::key_rows::shard_row_key;
use super::keys::{FORMAT_VERSION_WITH_COMPACTION, Family, KEY_PAGE_TAG};
use super::state_rows::{split_seq_and_value, state_row_key};
use super::{Index, IndexError, KeyRange, KvBatch, ScanDirection};
use crate::FrameLocation;

const ROWS_PER_LOOKUP: usize = 4096;
const KEY_PAGES_PER_LOOKUP: usize = 64;

impl Index {
    /// Returns the applied frames in the selected files. Reads the locations of all frames, and may miss some if a
    /// compaction runs at the same time.
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn frames_in_files(
        &self,
        is_selected: &dyn Fn(u64) -> bool,
    ) -> Result<Vec<(ShardId, Seq, FrameLocation)>, IndexError> {
        let mut frames = Vec::new();
        for (shard, mark) in self.last_applied_frames()? {
            let mut next_seq = Seq::ZERO.next();
            while next_seq <= mark.seq {
                let locations = self.frame_locations(shard, next_seq, ROWS_PER_LOOKUP)?;
                let Some(&(seq, _)) = locations.last() else { break };
                next_seq = self.entry_bounds(shard, seq)?.1.next();
                let selected =
                    locations.into_iter().filter(|(_, location)| is_selected(location.file_number));
                frames.extend(selected.map(|(seq, location)| (shard, seq, location)));
            }
        }
        Ok(frames)
    }

    /// Returns the first and last seq of the checkpoint that replaces frame `seq`, or else `seq` twice.
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn entry_bounds(&self, shard: ShardId, seq: Seq) -> Result<(Seq, Seq), IndexError> {
        Ok(self.dropped_seq_range(shard, seq)?.map_or((seq, seq), |(first, last, _)| (first, last)))
    }

    /// Returns the frames of a shard that have a live state row or key page.
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn seqs_with_live_state_rows(&self, shard: ShardId) -> Result<BTreeSet<Seq>, IndexError> {
        let mut seqs = BTreeSet::new();
        for (prefix, limit) in [
            (state_row_key(shard, &[]), ROWS_PER_LOOKUP),
            (shard_row_key(KEY_PAGE_TAG, shard, &[]), KEY_PAGES_PER_LOOKUP),
        ] {
            let mut range = KeyRange::prefix(&prefix);
            loop {
                let rows = self.kv.scan(Family::Cursors, &range, ScanDirection::Forward, limit)?;
                let Some((last_key, _)) = rows.last() else { break };
                range.start_key.clone_from(last_key);
                range.start_key.push(0);
                for (key, value) in &rows {
                    seqs.insert(split_seq_and_value(key, value)?.0);
                }
            }
        }
        Ok(seqs)
    }

    /// Counts bytes of volume files as dead, so that compaction removes them.
    ///
    /// # Errors
    /// Fails if the index cannot be written.
    pub fn record_dead_bytes(
        &self,
        bytes_by_file: BTreeMap<u64, u64>,
        dead_since: Timestamp,
    ) -> Result<(), IndexError> {
        if bytes_by_file.is_empty() {
            return Ok(());
        }
        self.upgrade_format(FORMAT_VERSION_WITH_COMPACTION)?;
        let mut batch = KvBatch::default();
        self.add_dead_bytes(bytes_by_file, dead_since, &mut batch);
        Ok(self.kv.write(batch)?)
    }
}
