//! Writes one round to a volume file and syncs it. This step needs no access to the `Volume`, so it can run on any
//! thread.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::end_marker::clear_durably;
use super::error::WriteError;
use crate::aligned::BLOCK_BYTES;
use crate::disk::{DiskFile, is_disk_full_error};
use crate::round::{CrcSeed, RoundBuilder};

/// A larger round writes its end marker separately and first, so that an overlapping round need not wait for its data.
const MAX_ROUND_BYTES_WITH_ATTACHED_MARKER: usize = 256 * 1024;

/// The duration of a non-empty round (one write and fsync).
#[derive(Clone, Copy, Debug)]
pub struct RoundTiming {
    /// Time to write and sync the round.
    pub total_time: Duration,
    /// Time spent in the sync alone.
    pub sync_time: Duration,
}

/// An assembled round and its position in the volume. Run it, then pass it to
/// [`Volume::end_round`](super::Volume::end_round).
#[must_use = "the volume waits for this round"]
pub struct RoundWrite {
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) builder: RoundBuilder,
    pub(super) round_number: u64,
    pub(super) byte_offset: u64,
    /// `None` if the volume writes no end markers.
    pub(super) marker_seed: Option<CrcSeed>,
    /// The highest number among the rounds in flight that have started to run. A round's end marker and the next round's
    /// header share a block, so the marker is written under this lock, and only if the next round has not started.
    pub(super) last_started_round: Arc<Mutex<u64>>,
    /// `None` until the round has run.
    pub(super) result: Option<Result<RoundTiming, WriteError>>,
}

impl std::fmt::Debug for RoundWrite {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RoundWrite").field("number", &self.round_number).finish_non_exhaustive()
    }
}

impl RoundWrite {
    /// Writes and syncs the round. Further calls do nothing, so a failed sync is never retried.
    pub fn run(&mut self) {
        if self.result.is_none() {
            self.result = Some(self.write_and_sync());
        }
    }

    fn write_and_sync(&self) -> Result<RoundTiming, WriteError> {
        let bytes = self.builder.finalised_bytes();
        // Check the alignment, because a misaligned write would silently fall back to the page cache.
        debug_assert!(
            self.byte_offset.is_multiple_of(BLOCK_BYTES as u64)
                && bytes.as_ptr().align_offset(BLOCK_BYTES) == 0
        );
        let (round, marker) = bytes.split_at(self.builder.padded_len() as usize);
        let mut last_started_round = self.last_started_round.lock();
        *last_started_round = self.round_number.max(*last_started_round);
        let writes_marker = !marker.is_empty() && *last_started_round == self.round_number;
        let marker_guard = writes_marker.then_some(last_started_round);
        if self.builder.needs_zeroed_space() {
            clear_durably(&*self.file, self.marker_seed, self.byte_offset, round.len() as u64)
                .map_err(classify_write_error)?;
        }
        let started_at = Instant::now();
        let result = match marker_guard {
            None => self.file.write_at(round, self.byte_offset),
            Some(guard) if round.len() > MAX_ROUND_BYTES_WITH_ATTACHED_MARKER => {
                let result = self.file.write_untimed_at(marker, self.byte_offset + round.len() as u64);
                drop(guard);
                result.and_then(|()| self.file.write_at(round, self.byte_offset))
            }
            Some(_guard) => self.file.write_at(bytes, self.byte_offset),
        };
        result.map_err(classify_write_error)?;
        let write_time = started_at.elapsed();
        self.file.sync_data().map_err(WriteError::Fatal)?;
        let total_time = started_at.elapsed();
        Ok(RoundTiming { total_time, sync_time: total_time - write_time })
    }
}

/// Treats a full disk as non-fatal, because the blocks being written have no acknowledged data. On a copy-on-write file
/// system, even an overwrite can run out of space.
pub(super) fn classify_write_error(error: std::io::Error) -> WriteError {
    if is_disk_full_error(&error) { WriteError::NoSpace } else { WriteError::Fatal(error) }
}
