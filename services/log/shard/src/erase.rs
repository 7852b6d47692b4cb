//! Removes shards from a node's volume and index for good. The functions block on the disk.
//!
//! A shard is erased by truncating its whole log, after which compaction drops its frames without leaving checkpoints.
//! Every step can be repeated, so nothing records how far an interrupted erasure got.

use std::collections::BTreeSet;
use std::io;

use meridian_storage::index::IndexError;
use meridian_storage::{
    EpochPromise, FrameHeader, RecoveredShard, ReplayPoint, ScannedEntry, VolumeEntry, VolumeReader,
    lower_thread_priority,
};
use meridian_types::{Boot, LeaderEpoch, Seq, ShardId, Timestamp};

use crate::LogReader;

/// Returns whether recovery found any frames or damage state of the shard, which erasing the shard would remove.
pub(crate) fn has_data_to_erase(shard: &RecoveredShard) -> bool {
    shard.end_seq > Seq::ZERO || shard.epoch_promise_maybe_lost || shard.recorded_doubt_start_seq.is_some()
}

/// Returns the volume records that close a shard's log permanently. They include a promise of the highest possible
/// epoch, so the replica takes part in no election, even if a node with an outdated catalog opens it again.
pub(crate) fn entries_to_close_log(shard: ShardId, boot_count: Boot, is_in_doubt: bool) -> Vec<VolumeEntry> {
    let promise = EpochPromise { shard, epoch: LeaderEpoch(u32::MAX), boot_count };
    let entries = [
        VolumeEntry::EpochPromise(promise),
        VolumeEntry::Truncation { shard, first_dropped_seq: Seq::ZERO.next() },
    ];
    entries
        .into_iter()
        .chain(is_in_doubt.then_some(VolumeEntry::InDoubtStateChange { shard, doubt_start_seq: None }))
        .collect()
}

/// Removes shards from the index and from the reader's memory. Their logs must be truncated already.
pub(crate) fn erase_from_index(
    reader: &LogReader,
    shards: &BTreeSet<ShardId>,
    now: Timestamp,
) -> Result<(), IndexError> {
    let index = reader.index();
    let mut lanes = index.all_lanes()?;
    for &shard in shards {
        reader.remove_tail(shard);
        reader.quarantine().mark_intact(shard, Seq::ZERO..=Seq(u64::MAX));
        ReplayPoint::record_erased_shard(index, shard)?;
        let shard_lanes: Vec<_> = lanes.extract_if(.., |(_, state)| state.shard == shard).collect();
        index.erase_shard(shard, &shard_lanes, now)?;
    }
    Ok(())
}

/// The volume files that may hold frames of erased shards.
#[derive(Default)]
pub(crate) struct FilesToPurge {
    pub files: Vec<u64>,
    /// False if the files are listed only because they could not be scanned completely.
    pub has_erased_frames: bool,
    /// A sealed file whose headers or records are corrupt. Compaction cannot list all of its entries, so it cannot tell
    /// whether the file holds frames of the erased shards, or data that is still needed.
    pub corrupt_file: Option<u64>,
    /// The file that was being written, if it seemed corrupt. The file may be intact, because the scan may have
    /// overlapped with a write.
    pub possibly_corrupt_file: Option<u64>,
}

/// Returns the volume files that may hold a frame that `is_erased`. Reads the whole volume, because the index does not list
/// frames that were truncated or never applied. The scan runs at low priority.
pub(crate) fn find_files_to_purge(
    volume: &VolumeReader,
    is_erased: impl Fn(&FrameHeader) -> bool + Sync,
) -> io::Result<FilesToPurge> {
    let is_erased_frame =
        |entry: &ScannedEntry| matches!(entry, ScannedEntry::Frame { header, .. } if is_erased(header));
    let scan_all = || -> io::Result<FilesToPurge> {
        lower_thread_priority();
        let (active_file, _) = volume.write_position();
        let mut found = FilesToPurge::default();
        // The number and first round of the previously scanned (newer) file. That round shows whether the file being
        // scanned has lost its last rounds.
        let mut later_file: Option<(u64, u64)> = None;
        for (file, _) in volume.file_numbers_and_lengths().into_iter().rev() {
            let Some(scanned) = volume.scan(file)? else { continue };
            let is_complete = scanned.next_round_number().is_some_and(|next_round| {
                later_file.is_none_or(|(later, first_round)| later != file + 1 || first_round == next_round)
            });
            later_file = scanned.header.as_ref().ok().map(|header| (file, header.first_round_number));
            let has_erased_frames =
                scanned.rounds.iter().flat_map(|round| &round.entries).any(is_erased_frame);
            found.has_erased_frames |= has_erased_frames;
            if !is_complete || has_erased_frames {
                found.files.push(file);
            }
            if !is_complete && file >= active_file {
                found.possibly_corrupt_file = Some(file);
            } else if !is_complete && volume_file_exists(volume, file) {
                found.corrupt_file = Some(file);
            }
        }
        Ok(found)
    };
    // Scan on a new thread, because a thread's lowered priority cannot be raised again.
    std::thread::scope(|scope| scope.spawn(scan_all).join())
        .unwrap_or_else(|_| Err(io::Error::other("the scan of the volume panicked")))
}

/// Returns whether a file is still part of the volume. A file that was recycled during its scan seems corrupt, but is
/// not.
pub(crate) fn volume_file_exists(volume: &VolumeReader, file: u64) -> bool {
    volume.file_numbers_and_lengths().iter().any(|(number, _)| *number == file)
}
