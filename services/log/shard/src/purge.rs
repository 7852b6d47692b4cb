//! Waits until erased events have left a node's files.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use meridian_storage::FrameKind;
use meridian_types::{ShardId, StreamId};
use tokio::time::Instant;

use crate::{ShardHost, erase};

/// Initial and maximum delay between cleaner passes while files with an erased shard's frames remain.
const PURGE_POLL_DELAY_BOUNDS: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(4));
/// Interval between warnings that a volume file still holds frames of an erased shard.
const PURGE_WARNING_INTERVAL: Duration = Duration::from_secs(120);
/// How long a purge of state rows waits for other regions before it reports which shard is late.
const MIRRORING_TIMEOUT: Duration = Duration::from_secs(10);

impl ShardHost {
    /// Waits until no file of this node holds a frame or state row of `shards`, which must be erased already.
    /// [`ShardHost::run_cleaner`] must be running. The wait continues for as long as damage prevents the compaction of
    /// one of the files.
    ///
    /// # Errors
    /// The volume or the index cannot be read or written. The call can be repeated.
    /// If a corrupt volume file makes the purge impossible, the result is `Ok` with the file's number.
    pub async fn purge_erased_shards(&self, shards: BTreeSet<ShardId>) -> io::Result<Option<u64>> {
        let (index, volume) = (self.shared.index.clone(), self.shared.volume.clone());
        let find_files = move || {
            shards.iter().try_for_each(|shard| index.purge_state_rows(*shard)).map_err(io::Error::other)?;
            erase::find_files_to_purge(&volume, |header| shards.contains(&header.shard_id()))
        };
        self.purge_files(tokio::task::spawn_blocking(find_files).await??).await
    }

    /// Like [`ShardHost::purge_erased_shards`], for the frames of `shards` whose state rows are no longer live.
    /// Fails while another region has not mirrored them, because it would then skip them.
    pub async fn purge_dead_state_rows(&self, shards: BTreeSet<ShardId>) -> io::Result<Option<u64>> {
        let (reader, deadline) = (self.reader(), Instant::now() + MIRRORING_TIMEOUT);
        for shard in shards.iter().filter_map(|shard| self.get(*shard)) {
            let seq = shard.progress().applied_seq;
            while !reader.retention_holds().end_state_hold(shard.id, seq) {
                if Instant::now() >= deadline {
                    return Err(io::Error::other(format!(
                        "a region has not mirrored the group state in shard {}; find it with `meridian lag`",
                        shard.id
                    )));
                }
                tokio::time::sleep(PURGE_POLL_DELAY_BOUNDS.0).await;
            }
        }
        // A pass that is under way could still move a held frame to a file that the scan has passed.
        drop(self.cleaner_lock.lock().await);
        let (index, volume) = (self.shared.index.clone(), self.shared.volume.clone());
        let find_files = move || {
            shards.iter().try_for_each(|shard| index.purge_state_rows(*shard)).map_err(io::Error::other)?;
            erase::find_files_to_purge(&volume, |header| {
                header.kind == FrameKind::CursorCommit && shards.contains(&header.shard_id())
            })
        };
        self.purge_files(tokio::task::spawn_blocking(find_files).await??).await
    }

    /// Waits until no file of this node holds events of the discarded generations of `streams`. This node's replicas must
    /// have received all frames of those generations. Otherwise like [`Self::purge_erased_shards`].
    pub async fn purge_discarded_copies(&self, streams: BTreeSet<StreamId>) -> io::Result<Option<u64>> {
        loop {
            self.wait_until_copies_deleted(&streams).await?;
            let (reader, streams) = (self.reader(), streams.clone());
            let find_files = move || {
                erase::find_files_to_purge(reader.volume(), |header| {
                    header.kind == FrameKind::Events
                        && streams.contains(&header.stream)
                        && reader.is_discarded(header.stored_lane())
                })
            };
            let found = tokio::task::spawn_blocking(find_files).await??;
            // Scan again afterwards, because a frame that was applied or repaired meanwhile can be in a newer file.
            let is_clean = !found.has_erased_frames;
            let corrupt_file = self.purge_files(found).await?;
            if is_clean || corrupt_file.is_some() {
                return Ok(corrupt_file);
            }
        }
    }

    /// Until the copies are deleted from the index, compaction can move their frames to a file that a scan has passed.
    async fn wait_until_copies_deleted(&self, streams: &BTreeSet<StreamId>) -> io::Result<()> {
        let (mut delay, max_delay) = PURGE_POLL_DELAY_BOUNDS;
        loop {
            let (reader, streams) = (self.reader(), streams.clone());
            let are_deleted = move || -> io::Result<bool> {
                for stream in streams {
                    let lanes = reader.index().lanes_of(stream).map_err(io::Error::other)?;
                    if lanes.iter().any(|(lane, state)| {
                        state.start_offset < state.end_offset && reader.is_discarded(*lane)
                    }) {
                        return Ok(false);
                    }
                }
                Ok(true)
            };
            if tokio::task::spawn_blocking(are_deleted).await?? {
                return Ok(());
            }
            self.trigger_cleanup();
            tokio::time::sleep(delay).await;
            delay = max_delay.min(delay * 2);
        }
    }

    async fn purge_files(&self, found: erase::FilesToPurge) -> io::Result<Option<u64>> {
        let erase::FilesToPurge { files, corrupt_file, possibly_corrupt_file, .. } = found;
        let remaining_files = || -> Vec<u64> {
            let existing = self.shared.volume.file_numbers_and_lengths().into_iter().map(|(file, _)| file);
            existing.filter(|file| files.contains(file)).collect()
        };
        let guard = self.cleaner_lock.lock().await;
        for file in remaining_files().into_iter().filter(|file| Some(*file) != corrupt_file) {
            self.shared.index.mark_file_compaction_overdue(file).map_err(io::Error::other)?;
        }
        drop(guard);
        if corrupt_file.is_some() {
            return Ok(corrupt_file);
        }
        let (mut delay, max_delay) = PURGE_POLL_DELAY_BOUNDS;
        let mut warn_at = Instant::now() + PURGE_WARNING_INTERVAL;
        while let Some(file) = remaining_files().pop() {
            if Instant::now() >= warn_at {
                if let Some(file) =
                    possibly_corrupt_file.filter(|file| erase::volume_file_exists(&self.shared.volume, *file))
                {
                    return Err(io::Error::other(format!("volume file {file} must be scanned again")));
                }
                warn_at = Instant::now() + PURGE_WARNING_INTERVAL;
                tracing::warn!(
                    file,
                    "a volume file still holds events that this region must erase, and may be corrupt. Run \
                     `meridian verify` on the other streams to repair their events. If the file remains and \
                     `meridian disk check` reports it as damaged, replace the node"
                );
            }
            self.trigger_cleanup();
            tokio::time::sleep(delay).await;
            delay = max_delay.min(delay * 2);
        }
        // Wait for the end of the pass that is removing the last file.
        drop(self.cleaner_lock.lock().await);
        let writer = self.shared.writer.clone();
        tokio::task::spawn_blocking(move || writer.erase_recycled_data()).await?.map(|()| None)
    }
}
