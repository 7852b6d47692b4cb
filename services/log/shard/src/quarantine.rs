//! The quarantine: a list of each shard's applied frames that are damaged on disk. These frames are not served until
//! they are repaired.
//!
//! Recovery, failed reads and the scrub add frames. They are listed only in memory. The damaged files are also listed in
//! the index, so unrepaired frames are found again after a restart.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use meridian_storage::SeqRanges;
use meridian_storage::index::{Index, IndexError, MetadataRowKind};
use meridian_types::{Seq, ShardId, Timestamp};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The index row with the big-endian numbers of the damaged files.
const DAMAGED_FILES_ROW_NAME: &[u8] = b"damaged";

/// How recently the whole volume was checked for damage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScrubStatus {
    pub has_completed_pass: bool,
    /// The end of the last full pass, or else the start of the first.
    pub since: Timestamp,
    /// The configured time between passes.
    pub interval: Duration,
}

/// The damaged frames of all shards on a node.
#[derive(Debug, Default)]
pub struct FrameQuarantine {
    damage_by_shard: Mutex<BTreeMap<ShardId, ShardDamage>>,
    damage_found_signal: Notify,
    /// Also locks the index row of the damaged files.
    damaged_file_count: Mutex<u64>,
    damaged_file_signal: Notify,
    /// Held from the write of repaired frames until the index has their locations.
    pub(crate) repair_write_lock: tokio::sync::Mutex<()>,
    scrub_status: Mutex<Option<ScrubStatus>>,
    scrubbed_bytes: AtomicU64,
}

#[derive(Debug, Default)]
struct ShardDamage {
    damaged_seqs: SeqRanges,
    repaired_count: u64,
}

impl FrameQuarantine {
    /// Quarantines a range of frames.
    pub fn add(&self, shard: ShardId, range: RangeInclusive<Seq>) {
        let mut shards = self.damage_by_shard.lock();
        let damaged_seqs = &mut shards.entry(shard).or_default().damaged_seqs;
        let previous_damaged_count = damaged_seqs.count();
        damaged_seqs.insert(range.clone());
        if damaged_seqs.count() > previous_damaged_count {
            tracing::error!(%shard, first = %range.start(), last = %range.end(), "found damaged frames and quarantined them");
            self.damage_found_signal.notify_one();
        }
    }

    /// Removes a range of frames that were repaired, and counts them.
    pub fn mark_repaired(&self, shard: ShardId, range: RangeInclusive<Seq>) {
        let mut shards = self.damage_by_shard.lock();
        let shard_damage = shards.entry(shard).or_default();
        shard_damage.repaired_count += range.end().0 - range.start().0 + 1;
        shard_damage.damaged_seqs.remove(range);
    }

    /// Releases a range of frames from quarantine, because the frames turned out to be intact.
    pub fn mark_intact(&self, shard: ShardId, range: RangeInclusive<Seq>) {
        if let Some(shard_damage) = self.damage_by_shard.lock().get_mut(&shard) {
            shard_damage.damaged_seqs.remove(range);
        }
    }

    /// Returns the first damaged frame of each shard that has any.
    pub fn first_damaged_seq_per_shard(&self) -> Vec<(ShardId, Seq)> {
        let shards = self.damage_by_shard.lock();
        shards
            .iter()
            .filter_map(|(&shard, shard_damage)| Some((shard, shard_damage.damaged_seqs.first()?)))
            .collect()
    }

    /// Returns the first damaged frame of a shard at or after `from`.
    pub fn first_damaged_seq_from(&self, shard: ShardId, from: Seq) -> Option<Seq> {
        self.damage_by_shard.lock().get(&shard)?.damaged_seqs.first_at_or_after(from)
    }

    /// Returns the number of damaged frames of a shard, and the number repaired since startup.
    pub fn damaged_and_repaired_counts(&self, shard: ShardId) -> (u64, u64) {
        self.damage_by_shard
            .lock()
            .get(&shard)
            .map_or((0, 0), |shard_damage| (shard_damage.damaged_seqs.count(), shard_damage.repaired_count))
    }

    /// Marks a volume file as damaged, and prompts an attempt to retire it.
    pub(crate) fn add_damaged_file(&self, index: &Index, file: u64) -> Result<(), IndexError> {
        self.update_damaged_files(index, |files| _ = files.insert(file))?;
        self.damaged_file_signal.notify_one();
        Ok(())
    }

    /// Changes the list of damaged files, and returns it.
    pub(crate) fn update_damaged_files(
        &self,
        index: &Index,
        change: impl FnOnce(&mut BTreeSet<u64>),
    ) -> Result<BTreeSet<u64>, IndexError> {
        let mut count = self.damaged_file_count.lock();
        let row = index.metadata_row(MetadataRowKind::Scrub, DAMAGED_FILES_ROW_NAME)?.unwrap_or_default();
        let mut files: BTreeSet<u64> =
            row.as_chunks::<8>().0.iter().copied().map(u64::from_be_bytes).collect();
        change(&mut files);
        let new_row: Vec<u8> = files.iter().flat_map(|file| file.to_be_bytes()).collect();
        if new_row != row {
            index.put_metadata_row(MetadataRowKind::Scrub, DAMAGED_FILES_ROW_NAME, &new_row)?;
        }
        *count = files.len() as u64;
        Ok(files)
    }

    pub(crate) async fn wait_for_damaged_file(&self) {
        self.damaged_file_signal.notified().await;
    }

    /// Returns the number of damaged volume files that are not retired yet.
    pub fn damaged_file_count(&self) -> u64 {
        *self.damaged_file_count.lock()
    }

    /// Returns `None` if scrubbing is off.
    pub fn scrub_status(&self) -> Option<ScrubStatus> {
        *self.scrub_status.lock()
    }

    pub(crate) fn set_scrub_status(&self, status: ScrubStatus) {
        *self.scrub_status.lock() = Some(status);
    }

    /// Returns the bytes that the scrub has read since startup.
    pub fn scrubbed_bytes(&self) -> u64 {
        self.scrubbed_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn add_scrubbed_bytes(&self, bytes: u64) {
        self.scrubbed_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Waits until a frame is newly quarantined.
    pub async fn wait_for_damage(&self) {
        self.damage_found_signal.notified().await;
    }
}
