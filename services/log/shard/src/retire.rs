//! Retires damaged and missing volume files: quarantines their unreadable frames, waits for the repair, moves the other
//! frames, and releases the files.
//!
//! A damaged file cannot list its frames, so the index does. The index knows only applied frames, so a file is kept
//! until all that was written to it is applied or truncated. A file with an unrepaired frame is never released.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use meridian_storage::compaction::{CompactionError, FileCompactionPlan, FramesByShard};
use meridian_storage::index::IndexError;
use meridian_storage::volume::FileGroup;
use meridian_storage::{BackgroundStep, FrameLocation, SeqRanges, VolumeDamage, WriterHandle};
use meridian_types::{Clock, Seq, ShardId};

use crate::host::ShardHost;
use crate::scrub::file_groups;

/// Initial and maximum delay before an attempt. Each attempt reads all frame locations of the index.
const RETIREMENT_BACKOFF_BOUNDS: (Duration, Duration) =
    (Duration::from_millis(100), Duration::from_secs(600));
/// Bounds the memory for frame locations.
const FILE_GROUPS_PER_INDEX_SCAN: usize = 8;
/// Maximum bytes moved in one write. It is small because a publish may have to wait for that write.
const MAX_MOVED_BYTES_PER_WRITE: usize = 128 * 1024;

/// The background task that retires a node's damaged volume files.
#[derive(Clone)]
pub struct FileRetirer {
    pub host: Arc<ShardHost>,
    pub writer: WriterHandle,
    pub clock: Arc<dyn Clock>,
    /// Returns the shards in whose elections this node votes.
    pub voting_shards: Arc<dyn Fn() -> Vec<ShardId> + Send + Sync>,
    /// How long a released file stays readable before it is removed.
    pub file_removal_grace_period: Duration,
}

impl FileRetirer {
    /// Runs until the node stops, starting with the `damage` that recovery found.
    ///
    /// # Errors
    /// Fails if the index cannot be read or written.
    pub async fn run(self, damage: Vec<VolumeDamage>) -> Result<(), IndexError> {
        let reader = self.host.reader();
        let (index, quarantine) = (reader.index(), reader.quarantine());
        for group in file_groups(&self.writer).await.unwrap_or_default() {
            if damage.iter().any(|damage| group.contains_damage(damage)) {
                quarantine.add_damaged_file(index, group.first_file())?;
            }
        }
        let (min_delay, max_delay) = RETIREMENT_BACKOFF_BOUNDS;
        let mut delay = min_delay;
        loop {
            let files = quarantine.update_damaged_files(index, |_| {})?;
            if files.is_empty() {
                quarantine.wait_for_damaged_file().await;
                delay = min_delay;
                continue;
            }
            let retirer = self.clone();
            let seal = tokio::task::spawn_blocking(move || {
                if files.contains(&retirer.host.reader().volume().write_position().0) {
                    retirer.writer.seal_current_file();
                }
                let mut groups = retirer.writer.file_groups()?;
                groups.retain(|group| files.range(group.files.clone()).next().is_some());
                Some((files, groups, retirer.writer.log_ends()))
            });
            let Ok(Some((files, groups, log_ends))) = seal.await else { return Ok(()) };
            let is_released =
                |file: &u64| files.contains(file) && !groups.iter().any(|group| group.files.contains(file));
            quarantine.update_damaged_files(index, |damaged| damaged.retain(|file| !is_released(file)))?;
            // Repairs that wrote to the sealed files must reach the index before it is scanned.
            drop(quarantine.repair_write_lock.lock().await);
            tokio::time::sleep(min_delay).await;
            let mut released = Vec::new();
            for groups in groups.chunks(FILE_GROUPS_PER_INDEX_SCAN) {
                released.extend(self.try_release(groups.to_vec(), log_ends.clone()).await?);
            }
            if released.is_empty() {
                let has_news = tokio::time::timeout(delay, quarantine.wait_for_damaged_file()).await.is_ok();
                delay = if has_news { min_delay } else { max_delay.min(delay * 2) };
                continue;
            }
            tokio::time::sleep(self.file_removal_grace_period).await;
            for file in released {
                let (writer, volume) = (self.writer.clone(), reader.volume().clone());
                if let Ok(Err(error)) =
                    tokio::task::spawn_blocking(move || writer.remove_file(&volume, file)).await
                {
                    tracing::warn!(file, %error, "failed to delete a volume file; will retry at the next start");
                }
                index.remove_dead_bytes_row(file)?;
                tracing::warn!(file, "retired a damaged volume file; its data is now in other files");
            }
        }
    }

    /// Returns the released files. `log_ends` must have been read after `groups`.
    async fn try_release(
        &self,
        groups: Vec<FileGroup>,
        log_ends: BTreeMap<ShardId, Seq>,
    ) -> Result<Vec<u64>, IndexError> {
        let _guard = self.host.cleaner_lock.lock().await;
        self.host.flush_index().await;
        let retirer = self.clone();
        let emptying = tokio::task::spawn_blocking(move || retirer.empty_files(groups, &log_ends));
        let mut groups = emptying.await.unwrap_or(Ok(Vec::new()))?;
        if groups.is_empty() {
            return Ok(Vec::new());
        }
        self.host.flush_index().await;
        let marks = self.host.reader().index().last_applied_frames()?;
        let applied: Vec<(ShardId, Seq)> = marks.into_iter().map(|(shard, mark)| (shard, mark.seq)).collect();
        let writer = self.writer.clone();
        let release = tokio::task::spawn_blocking(move || {
            groups.retain(|group| writer.release_damaged_files(group, &applied));
            groups.into_iter().flat_map(|group| group.files).collect::<Vec<u64>>()
        });
        Ok(release.await.unwrap_or_default())
    }

    /// Returns the groups that hold no needed data any more.
    fn empty_files(
        &self,
        groups: Vec<FileGroup>,
        log_ends: &BTreeMap<ShardId, Seq>,
    ) -> Result<Vec<FileGroup>, IndexError> {
        let (reader, current_ends) = (self.host.reader(), self.writer.log_ends());
        let is_indexed = log_ends.iter().all(|(shard, end)| {
            let end = current_ends.get(shard).map_or(*end, |current_end| *current_end.min(end));
            reader.index().last_durable_frame(*shard).map_or(Seq::ZERO, |mark| mark.seq) >= end
        });
        // After a restart, the damage may be the only evidence that a replica has lost frames.
        let has_no_doubt = (self.voting_shards)().into_iter().all(|shard| {
            self.host
                .get(shard)
                .map(|handle| handle.progress())
                .is_some_and(|progress| !progress.is_in_doubt && !progress.is_unsure)
        });
        let frames =
            reader.index().frames_in_files(&|file| groups.iter().any(|group| group.files.contains(&file)))?;
        let mut emptied = Vec::new();
        for group in groups {
            let Some(frames) = self.read_or_quarantine(&group, &frames) else { continue };
            if !group.is_sealed || !is_indexed || !has_no_doubt {
                continue;
            }
            match self.move_frames(frames) {
                Ok(true) => emptied.push(group),
                Ok(false) => {}
                Err(CompactionError::Index(error)) => return Err(error),
                Err(error) => {
                    tracing::warn!(file = group.first_file(), %error, "cannot retire a damaged volume file; will retry")
                }
            }
        }
        Ok(emptied)
    }

    /// Returns the group's frames by file if all are readable, and otherwise quarantines those that are not. A copy in
    /// the page cache or in a deleted but open file is as good as any, because its checksums are verified.
    fn read_or_quarantine(
        &self,
        group: &FileGroup,
        frames: &[(ShardId, Seq, FrameLocation)],
    ) -> Option<BTreeMap<u64, FramesByShard>> {
        let reader = self.host.reader();
        let mut readable: BTreeMap<u64, FramesByShard> = BTreeMap::new();
        let mut damaged: BTreeMap<ShardId, SeqRanges> = BTreeMap::new();
        for &(shard, seq, location) in
            frames.iter().filter(|frame| group.files.contains(&frame.2.file_number))
        {
            match reader.volume().read_expected_frame(location, shard, seq) {
                Ok(frame) => {
                    let frames_of_file = readable.entry(location.file_number).or_default();
                    frames_of_file.entry(shard).or_default().insert(seq, (frame.header, location));
                }
                Err(error) if error.is_transient() => return None,
                Err(_) => damaged.entry(shard).or_default().insert(seq..=seq),
            }
        }
        for (shard, seqs) in &damaged {
            seqs.iter().for_each(|range| reader.quarantine().add(*shard, range));
        }
        damaged.is_empty().then_some(readable)
    }

    /// Compacts the frames into new files. Returns `false` if they cannot be written now.
    fn move_frames(&self, frames_by_file: BTreeMap<u64, FramesByShard>) -> Result<bool, CompactionError> {
        let reader = self.host.reader();
        let (index, volume) = (reader.index(), reader.volume());
        for (file, mut frames_by_shard) in frames_by_file {
            // Moving an earlier file may have merged some of this file's checkpoints.
            for (shard, frames) in &mut frames_by_shard {
                for (seq, (header, location)) in std::mem::take(frames) {
                    if index.frame_location(*shard, seq)? == Some(location) {
                        frames.insert(seq, (header, location));
                    }
                }
            }
            let held_after = |shard| reader.retention_holds().state_held_after(shard);
            let mut plan = FileCompactionPlan::for_frames(file, frames_by_shard, &held_after, index, volume)?;
            while let Some(step) = plan.next_step(volume, MAX_MOVED_BYTES_PER_WRITE)? {
                let start = Instant::now();
                let Ok(Some(locations)) = self.writer.write_priority_entries(&step.entries, false) else {
                    return Ok(false);
                };
                reader.retention_holds().apply_compaction_step(index, step, &locations, self.clock.now())?;
                volume
                    .scheduler()
                    .sleep_after(BackgroundStep::MustKeepUp(MAX_MOVED_BYTES_PER_WRITE as u64), start);
            }
        }
        Ok(true)
    }
}
