//! Measures how much of a sealed volume file is padding and local records. Only the file headers are read, unless the
//! file may be sparse.

use std::collections::BTreeSet;

use super::file_header::FileHeader;
use super::reader::VolumeReader;
use super::scan::ScannedEntry;
use crate::aligned::{AlignedBuf, BLOCK_BYTES};
use crate::record::VOLUME_RECORD_BYTES;

const BLOCK_LEN: u64 = BLOCK_BYTES as u64;
/// A file is worth rewriting if that frees at least its size divided by this number.
const MIN_GAIN_DIVISOR: u64 = 5;
/// Compaction's own padding and empty rounds take at most the rewritten bytes divided by this number.
const REWRITE_OVERHEAD_DIVISOR: u64 = 16;
/// Allowance for the padding of a shard's last rewritten round, and for the empty round after it.
const REWRITE_OVERHEAD_BYTES_PER_SHARD: u64 = 2 * BLOCK_LEN;
/// Allowance for a file header and the records of a release.
const REWRITE_OVERHEAD_BYTES_PER_FILE: u64 = 6 * BLOCK_LEN;

/// The space that compacting a sealed file would free if all its frames were live.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileDensity {
    Dense,
    /// Much of the file is padding and local records. `reclaimable_bytes` is net of compaction's own overhead.
    Padded {
        reclaimable_bytes: u64,
    },
    /// The file's rounds are dense, but it was sealed early.
    Underfilled {
        written_bytes: u64,
    },
}

impl FileDensity {
    /// Classifies a file from its number of rounds. Returns `None` if that takes a [scan](FileDensity::scan).
    /// `next_file` is the next file that exists.
    pub fn estimate(volume: &VolumeReader, file: u64, next_file: u64) -> Option<Self> {
        let header = read_file_header(volume, file)?;
        let mut end_round = read_file_header(volume, next_file)?.first_round_number;
        if next_file != file + 1 {
            let released = read_file_header(volume, volume.write_position().0)?.released_files;
            end_round = end_round.min(released.next_released_round(header.first_round_number)?);
        }
        let (file_len, synced_len) = (header.file_len_bytes, volume.file(file)?.synced_len());
        let min_gain = file_len / MIN_GAIN_DIVISOR;
        if end_round.saturating_sub(header.first_round_number) * BLOCK_LEN >= min_gain {
            return None;
        }
        // If recovery skipped the file, its length includes the zeros after its last round.
        if synced_len >= file_len {
            let probe = read_two_blocks(volume, file, (file_len - min_gain) / BLOCK_LEN * BLOCK_LEN)?;
            if probe.bytes().iter().all(|byte| *byte == 0) {
                return None;
            }
        }
        Some(Self::classify(file_len, synced_len, 0))
    }

    /// Classifies a file by reading all of it. Returns `None` if it cannot be read.
    pub fn scan(volume: &VolumeReader, file: u64) -> Option<Self> {
        let scanned = volume.scan(file).ok()??;
        let (mut moved_bytes, mut shards) = (0_u64, BTreeSet::new());
        for entry in scanned.rounds.iter().flat_map(|round| &round.entries) {
            if let ScannedEntry::Frame { header, location, .. } = entry {
                moved_bytes += u64::from(location.len) + VOLUME_RECORD_BYTES as u64;
                shards.insert(header.shard_id());
            }
        }
        let rewritten_bytes = moved_bytes
            + moved_bytes / REWRITE_OVERHEAD_DIVISOR
            + shards.len() as u64 * REWRITE_OVERHEAD_BYTES_PER_SHARD
            + REWRITE_OVERHEAD_BYTES_PER_FILE;
        let written_bytes = scanned.rounds.last().map_or(0, |round| round.end_byte());
        let file_len = scanned.header.ok()?.file_len_bytes;
        Some(Self::classify(file_len, written_bytes, written_bytes.saturating_sub(rewritten_bytes)))
    }

    fn classify(file_len: u64, written_bytes: u64, reclaimable_bytes: u64) -> Self {
        let min_gain = file_len / MIN_GAIN_DIVISOR;
        if reclaimable_bytes >= min_gain {
            Self::Padded { reclaimable_bytes }
        } else if file_len.saturating_sub(written_bytes) + reclaimable_bytes >= min_gain {
            Self::Underfilled { written_bytes }
        } else {
            Self::Dense
        }
    }
}

fn read_two_blocks(volume: &VolumeReader, file: u64, byte_offset: u64) -> Option<AlignedBuf> {
    let mut blocks = AlignedBuf::zeroed(2 * BLOCK_BYTES);
    volume.file(file)?.read_at_uncached(blocks.bytes_mut(), byte_offset).ok()?;
    Some(blocks)
}

fn read_file_header(volume: &VolumeReader, file: u64) -> Option<FileHeader> {
    FileHeader::decode_first_valid_copy(read_two_blocks(volume, file, 0)?.bytes(), &volume.crc_secret, file)
        .ok()
}
