//! The volume: a node's append-only store, shared by all its shards, and the source of truth.
//!
//! It has a single synchronous writer and no threads, and reads the clock only to time the disk, so the simulation can
//! drive it directly. It writes in rounds (one write and fsync each). It never writes round n+2 before round n is
//! synced, never rewrites a block with acknowledged bytes, and never continues after a failed sync.

mod buffer_pool;
mod density;
mod end_marker;
mod error;
mod extent;
mod file_cache;
mod file_group;
mod file_header;
mod file_loader;
mod file_pool;
mod fill_rate;
mod frame_cache;
mod frame_prefixes;
mod integrity;
mod mark;
mod reader;
mod recovery;
mod released;
mod replay;
mod replay_point;
mod reserve;
mod reserve_loan;
mod rewinds;
mod rollover;
mod round_write;
mod rounds;
mod scan;
mod scan_window;
mod scrub;
mod shared_frames;
mod span_cache;
mod span_reader;
mod survey;
mod zeroing;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::io;
use std::sync::Arc;

use meridian_types::{Seq, ShardId};
use parking_lot::Mutex;

pub use density::FileDensity;
pub use error::{ReadError, VolumeError, WriteError};
pub use extent::BufferedFileRange;
pub use file_group::FileGroup;
pub use file_header::{FileHeader, FileHeaderError, parse_volume_file_number, volume_file_name};
pub(crate) use file_pool::SpareFilePool;
pub use frame_cache::ReadPurpose;
pub use frame_prefixes::FramePrefixes;
pub use mark::VolumeMarkFile;
pub use reader::VolumeReader;
pub use recovery::{DamageKind, RecoveredVolume, TornTail, UnsureShards, VolumeDamage};
pub use released::ReleasedFiles;
pub use replay::RecoveredShard;
pub use replay_point::{PendingReplayPoints, ReplayPoint};
pub use reserve::release_reserve_for_startup;
pub use rewinds::{prepare_rewinds, request_rewinds};
pub use round_write::{RoundTiming, RoundWrite};
pub(crate) use rounds::entry_count_and_bytes_that_fit;
pub use scan::{ScannedEntry, ScannedFile, ScannedRound};
pub use scrub::{FileScrub, ScrubError};
pub use span_reader::FileSpanReader;
pub use survey::{
    find_missing_file, list_file_numbers, read_released_files, recover_volume_read_only, scan_file,
};

use crate::aligned::BLOCK_BYTES;
use crate::disk::{Disk, is_disk_full_error};
use crate::identity::DiskIdentity;
use crate::location::FrameLocation;
use crate::record::EpochPromise;
use crate::round::{CrcSeed, RoundBuilder};
use end_marker::clear_durably;
use file_cache::VolumeFiles;
use reader::ReadCaches;
use recovery::{VolumeRecovery, WritePosition, max_round_len, padded_round_len};
use reserve_loan::ReserveBorrowState;
use rounds::RoundInFlight;
use survey::VolumeDirListing;

/// The marker file shows that the directory once had volume files, which distinguishes data loss from a new volume.
use crate::identity::VOLUME_CREATED_MARKER_FILE;

/// Maximum number of metadata records rewritten in one write when files are released.
const MAX_METADATA_RECORDS_PER_ROUND: usize = 1024;

/// Size settings of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VolumeConfig {
    /// Size of a new volume file; a multiple of the block size. Up to three blocks are overhead.
    pub file_bytes: u64,
    /// Maximum bytes batched into one round (one write and fsync). A larger entry is written alone.
    pub max_round_bytes: usize,
    /// Number of prewritten (zeroed or recycled) files to keep ready.
    pub spare_file_count: usize,
    /// Disk space that is never used for volume files, so that index flushes and Raft can still write. Most of this
    /// space is held in reserve files.
    pub disk_reserve_bytes: u64,
}

impl Default for VolumeConfig {
    fn default() -> Self {
        Self {
            file_bytes: 64 * 1024 * 1024,
            max_round_bytes: 4 * 1024 * 1024,
            spare_file_count: 2,
            disk_reserve_bytes: 256 * 1024 * 1024,
        }
    }
}

impl VolumeConfig {
    fn validate(&self) -> Result<(), VolumeError> {
        if !self.file_bytes.is_multiple_of(BLOCK_BYTES as u64) || self.file_bytes < 8 * BLOCK_BYTES as u64 {
            return Err(VolumeError::InvalidConfig(
                "file_bytes must be a multiple of 4 KiB and at least 32 KiB",
            ));
        }
        if self.max_round_bytes == 0
            || padded_round_len(self.max_round_bytes as u64) > max_round_len(self.file_bytes)
        {
            return Err(VolumeError::InvalidConfig(
                "max_round_bytes must be greater than 0 and fit in file_bytes",
            ));
        }
        Ok(())
    }
}

/// The end of a shard's log.
#[derive(Clone, Copy, Debug)]
struct ShardLogEnd {
    seq: Seq,
    /// Location of the last frame; `None` if unknown, as after a truncation.
    location: Option<FrameLocation>,
}

/// The single writer of a node's volume.
pub struct Volume {
    disk: Arc<dyn Disk>,
    config: VolumeConfig,
    identity: DiskIdentity,
    files: Arc<VolumeFiles>,
    file_pool: Arc<SpareFilePool>,
    /// The end of the last synced round. `None` until a file is open for writing.
    write_position: Option<WritePosition>,
    next_file_number: u64,
    next_round_number: u64,
    last_round_empty: bool,
    /// Whether the current file uses disk space borrowed from the reserve.
    reserve_borrow_state: ReserveBorrowState,
    /// The last frame of each shard that has frames here.
    log_ends: HashMap<ShardId, ShardLogEnd>,
    epoch_promises: BTreeMap<ShardId, EpochPromise>,
    /// Shards whose last election promise may have been lost to disk damage. A shard leaves the set when it writes a
    /// new promise.
    shards_that_may_have_lost_promise: BTreeSet<ShardId>,
    /// For each shard that may have lost flushed frames to damage, the first such seq.
    doubt_start_seqs: BTreeMap<ShardId, Seq>,
    first_file_number: u64,
    /// The number of each file's first write round, where it is known.
    first_round_by_file: BTreeMap<u64, u64>,
    released_files: ReleasedFiles,
    /// Whether the volume has no damage and no possibly lost frames.
    is_undamaged: bool,
    replay_points: PendingReplayPoints,
    mark_file: Arc<VolumeMarkFile>,
    read_caches: Arc<ReadCaches>,
    /// The rounds that have begun and are not yet reported as synced, oldest first. At most two.
    rounds_in_flight: VecDeque<RoundInFlight>,
    writes_end_markers: bool,
    /// Shared with each [`RoundWrite`].
    last_started_round: Arc<Mutex<u64>>,
    /// Round buffers that are not in use.
    spare_round_builders: Vec<RoundBuilder>,
    /// Called with the timing of each non-empty round.
    round_observer: Option<Box<dyn Fn(RoundTiming) + Send>>,
    /// The first fatal error. Once set, all writes fail.
    fatal_error: Option<(io::ErrorKind, String)>,
}

impl std::fmt::Debug for Volume {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Volume").field("next_round", &self.next_round_number).finish_non_exhaustive()
    }
}

impl Volume {
    /// Opens and recovers the volume in a formatted directory ([`DiskIdentity::format_disk`]), creating the volume if
    /// needed. `applied_seq_of` returns a shard's last applied seq; the result may omit the shard's frames up to that
    /// seq.
    ///
    /// On return, everything in [`RecoveredVolume`] is durable, and any other unacknowledged data is permanently gone.
    ///
    /// # Errors
    /// Returns a [`VolumeError`] if the volume cannot be opened or recovered. A directory written by a newer version is
    /// left unchanged.
    pub fn open(
        disk: Arc<dyn Disk>,
        config: VolumeConfig,
        applied_seq_of: &dyn Fn(ShardId) -> Seq,
    ) -> Result<(Self, RecoveredVolume), VolumeError> {
        Self::open_from_replay_point(disk, config, None, applied_seq_of)
    }

    /// Like [`Volume::open`], but skips the data before `replay_point`, provided that the point belongs to this volume
    /// and all frames before the point are applied.
    ///
    /// # Errors
    /// Same as [`Volume::open`].
    pub fn open_from_replay_point(
        disk: Arc<dyn Disk>,
        config: VolumeConfig,
        replay_point: Option<&ReplayPoint>,
        applied_seq_of: &dyn Fn(ShardId) -> Seq,
    ) -> Result<(Self, RecoveredVolume), VolumeError> {
        config.validate()?;
        let dir_error_mapper =
            |action| move |source| VolumeError::Io { action, file_name: "the data directory".into(), source };
        let VolumeDirListing {
            identity,
            has_volume_marker,
            file_numbers,
            files_awaiting_removal,
            released_files,
        } = VolumeDirListing::read(&*disk)?;
        // Recovery relies on the file names, so make them durable first.
        disk.sync_dir().map_err(dir_error_mapper("sync"))?;
        let recovery_outcome = VolumeRecovery::run(
            &disk,
            &identity.crc_secret,
            &file_numbers,
            &released_files,
            replay_point,
            applied_seq_of,
            &|_, _| {},
        )?;
        let mark_file = Arc::new(VolumeMarkFile::new(Arc::clone(&disk), recovery_outcome.mark));
        let has_discarded_tail = recovery_outcome.recovered_volume.has_discarded_tail;
        // Remove files that an earlier process released but did not get to delete.
        for number in files_awaiting_removal {
            let file_name = volume_file_name(number);
            disk.erase(&file_name).map_err(|source| VolumeError::Io {
                action: "remove",
                file_name,
                source,
            })?;
        }

        if has_discarded_tail {
            // Store this fact before any write destroys the evidence.
            mark_file.store().map_err(|source| {
                if is_disk_full_error(&source) {
                    return VolumeError::NoSpace;
                }
                VolumeError::Io { action: "write", file_name: mark::MARK_FILE.into(), source }
            })?;
        }
        let pool = SpareFilePool::open(
            Arc::clone(&disk),
            config.file_bytes,
            config.disk_reserve_bytes,
            config.spare_file_count,
        )
        .map_err(dir_error_mapper("tidy"))?;
        let reserve_borrow_state =
            ReserveBorrowState::detect(recovery_outcome.has_new_frames, pool.space_reserve())
                .map_err(dir_error_mapper("measure"))?;
        // A shard's log ends at the highest seq ever applied or rewritten on this node, even if that frame has since
        // been lost.
        let to_log_end = |(id, recovered_shard): (&ShardId, &RecoveredShard)| {
            let last_seq = recovered_shard.last_header.map_or(Seq::ZERO, |header| header.last_seq());
            let last_listed_seq = recovered_shard.unapplied_frames.last().map_or(Seq::ZERO, |(seq, _)| *seq);
            let seq = last_seq.max(last_listed_seq).max(applied_seq_of(*id));
            (*id, ShardLogEnd { seq, location: recovered_shard.last_location.filter(|_| last_seq == seq) })
        };
        let recovered = &recovery_outcome.recovered_volume;
        let log_ends = recovered.shards.iter().map(to_log_end).collect();
        let shards_with_uncertain_promise =
            recovered.shards.iter().filter(|(_, recovered_shard)| recovered_shard.epoch_promise_maybe_lost);
        let shards_with_uncertain_promise = shards_with_uncertain_promise.map(|(shard, _)| *shard).collect();
        let doubt_start_seqs = recovered
            .shards
            .iter()
            .filter_map(|(shard, recovered_shard)| Some((*shard, recovered_shard.recorded_doubt_start_seq?)))
            .collect();
        let is_undamaged = recovered.damage.is_empty()
            && recovered.shards.values().all(RecoveredShard::is_complete_and_undamaged);
        let mut volume = Self {
            disk,
            config,
            identity,
            files: recovery_outcome.files,
            file_pool: Arc::new(pool),
            write_position: recovery_outcome.next_write_position,
            next_file_number: file_numbers
                .last()
                .copied()
                .unwrap_or(0)
                .max(recovery_outcome.mark.file_number)
                + 1,
            next_round_number: recovery_outcome.next_round_number,
            last_round_empty: recovery_outcome.last_round_empty,
            reserve_borrow_state,
            log_ends,
            epoch_promises: recovered.epoch_promises.clone(),
            shards_that_may_have_lost_promise: shards_with_uncertain_promise,
            doubt_start_seqs,
            first_file_number: file_numbers.first().copied().unwrap_or(1),
            first_round_by_file: recovery_outcome.first_round_by_file,
            released_files: recovery_outcome.released_files,
            is_undamaged,
            replay_points: PendingReplayPoints::default(),
            mark_file,
            read_caches: Arc::new(ReadCaches::new(config.file_bytes)),
            rounds_in_flight: VecDeque::new(),
            writes_end_markers: recovery_outcome.mark.requires_end_marker,
            last_started_round: Arc::default(),
            spare_round_builders: Vec::new(),
            round_observer: None,
            fatal_error: None,
        };
        let (is_rewinding, first_new_file) =
            (recovery_outcome.rewinds.has_pending(), volume.next_file_number);
        volume.perform_startup_writes(has_volume_marker, has_discarded_tail, is_rewinding)?;
        if is_rewinding {
            recovery_outcome.rewinds.finish(&*volume.disk, first_new_file)?;
        }
        Ok((volume, recovery_outcome.recovered_volume))
    }

    /// Performs the startup writes: creates a file if needed and appends an empty round.
    fn perform_startup_writes(
        &mut self,
        has_marker: bool,
        has_discarded_tail: bool,
        needs_new_file: bool,
    ) -> Result<(), VolumeError> {
        let to_volume_error = |error| match error {
            WriteError::NoSpace => VolumeError::NoSpace,
            WriteError::Fatal(source) => {
                VolumeError::Io { action: "write to", file_name: "the volume".into(), source }
            }
            other => VolumeError::Io {
                action: "write to",
                file_name: "the volume".into(),
                source: io::Error::other(other),
            },
        };
        if has_discarded_tail {
            // The next recovery would take any remains for another discarded tail.
            self.erase_discarded_rounds().and_then(|()| self.zero_unused_space()).map_err(to_volume_error)?;
        }
        if needs_new_file || self.write_position.is_none() {
            self.file_pool.ensure_one_spare_file().map_err(to_volume_error)?;
            self.roll_file().map_err(to_volume_error)?;
        }
        if !has_marker {
            let result = self.disk.create(VOLUME_CREATED_MARKER_FILE).and_then(|_| self.disk.sync_dir());
            result.map_err(|source| VolumeError::Io {
                action: "create",
                file_name: VOLUME_CREATED_MARKER_FILE.into(),
                source,
            })?;
        }
        self.write_empty_round().map_err(to_volume_error)?;
        Ok(())
    }

    /// Writes an end marker now and after every later round. No round may be in flight. Recovery relies on the markers
    /// only after [`VolumeMarkFile::require_end_marker`].
    ///
    /// # Errors
    /// [`VolumeError::Io`] if the disk fails.
    pub fn enable_end_markers(&mut self) -> Result<(), VolumeError> {
        assert!(!self.has_round_in_flight(), "a round is in flight");
        let was_enabled = std::mem::replace(&mut self.writes_end_markers, true);
        let Some(position) = self.write_position.as_ref().filter(|_| !was_enabled) else { return Ok(()) };
        let len = position.file_len.saturating_sub(position.byte_offset).min(BLOCK_BYTES as u64);
        match clear_durably(&*position.file, self.end_marker_seed(), position.byte_offset, len) {
            Err(source) if !is_disk_full_error(&source) => {
                Err(VolumeError::Io { action: "write to", file_name: "the volume".into(), source })
            }
            _ => Ok(()),
        }
    }

    fn end_marker_seed(&self) -> Option<CrcSeed> {
        let position = self.write_position.as_ref().filter(|_| self.writes_end_markers)?;
        Some(CrcSeed::new(&self.identity.crc_secret, position.file_generation))
    }

    pub fn identity(&self) -> &DiskIdentity {
        &self.identity
    }

    pub fn config(&self) -> &VolumeConfig {
        &self.config
    }

    /// Returns a reader that can be used from any thread.
    pub fn reader(&self) -> VolumeReader {
        VolumeReader::new(
            Arc::clone(&self.files),
            Arc::clone(&self.read_caches),
            self.identity.crc_secret,
            self.mark_file(),
        )
    }

    /// Returns a handle to the replay points that the volume produces as it grows. A replay point is a position from
    /// which recovery can start reading the volume.
    pub fn replay_points(&self) -> PendingReplayPoints {
        self.replay_points.clone()
    }

    /// Returns the file with the high-water mark, which the caller should store regularly.
    pub fn mark_file(&self) -> Arc<VolumeMarkFile> {
        Arc::clone(&self.mark_file)
    }

    /// Sets a callback that receives the timing of each round. Writing is blocked while it runs.
    pub fn set_round_observer(&mut self, observer: impl Fn(RoundTiming) + Send + 'static) {
        self.round_observer = Some(Box::new(observer));
    }

    /// Returns the number of the first round that is not synced.
    pub fn next_round_number(&self) -> u64 {
        self.next_round_number
    }

    /// Whether the disk has no room for another volume file. The rest of the current file can still be written.
    pub fn is_disk_full(&self) -> bool {
        self.file_pool.is_exhausted()
    }

    pub(crate) fn file_pool(&self) -> Arc<SpareFilePool> {
        Arc::clone(&self.file_pool)
    }

    /// Reuses a released file as a spare, or deletes the file. Call this once no new reads of the file are expected.
    ///
    /// # Errors
    /// Fails on an I/O error. Recycling is then retried at the next startup.
    pub fn recycle_file(&self, file: u64) -> io::Result<()> {
        self.file_pool.recycle(file, self.files.remove(file))
    }

    /// Erases old data from recycled files, so that deleted events leave the disk. Call this when new writes will not
    /// overwrite the files soon.
    ///
    /// # Errors
    /// [`WriteError::Fatal`] if the disk fails.
    pub fn erase_recycled_data(&mut self) -> Result<(), WriteError> {
        self.erase_stale_data_in_current_file()?;
        self.file_pool.remove_recycled_files()
    }

    /// Zeroes the unused part of the current file, which may still contain data from before the file was recycled.
    /// Other files are not touched.
    pub(crate) fn erase_stale_data_in_current_file(&mut self) -> Result<(), WriteError> {
        self.check_no_fatal_error()?;
        let result = self.zero_unused_space();
        self.record_error_if_fatal(result)
    }

    fn zero_unused_space(&mut self) -> Result<(), WriteError> {
        let marker_seed = self.end_marker_seed();
        let Some(position) = self.write_position.as_mut().filter(|position| position.may_have_stale_data)
        else {
            return Ok(());
        };
        let unused_bytes = position.file_len.saturating_sub(position.byte_offset);
        match clear_durably(&*position.file, marker_seed, position.byte_offset, unused_bytes) {
            Ok(()) => position.may_have_stale_data = false,
            // Zeroing can itself need space. Ignore a full disk, so as not to block work that frees space.
            Err(error) if is_disk_full_error(&error) => {}
            Err(error) => return Err(WriteError::Fatal(error)),
        }
        Ok(())
    }

    /// Creates zeroed spare files until the pool is full.
    ///
    /// # Errors
    /// [`WriteError::NoSpace`] if the disk is full, which may be temporary, or [`WriteError::Fatal`] if the volume can
    /// no longer be written.
    pub fn fill_spare_file_pool(&mut self) -> Result<(), WriteError> {
        self.check_no_fatal_error()?;
        let result = self.file_pool.fill(100);
        self.record_error_if_fatal(result)
    }

    /// Returns whether the last write round is empty, which proves to recovery that the previous round was synced.
    pub(crate) fn last_round_is_empty(&self) -> bool {
        self.last_round_empty
    }

    /// Returns whether the current file has space for `bytes` more bytes.
    pub(crate) fn has_room_in_file(&self, bytes: u64) -> bool {
        self.write_position.as_ref().is_some_and(|position| position.byte_offset + bytes < position.file_len)
    }

    pub(crate) fn check_no_fatal_error(&self) -> Result<(), WriteError> {
        match &self.fatal_error {
            Some((kind, message)) => Err(WriteError::Fatal(io::Error::new(*kind, message.clone()))),
            None => Ok(()),
        }
    }

    fn record_error_if_fatal<T>(&mut self, result: Result<T, WriteError>) -> Result<T, WriteError> {
        if let Err(WriteError::Fatal(error)) = &result {
            self.fatal_error.get_or_insert((error.kind(), error.to_string()));
            self.rounds_in_flight.clear();
        }
        result
    }
}
