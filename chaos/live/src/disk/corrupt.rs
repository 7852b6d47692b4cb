//! Corrupts the files of a running or stopped node by flipping bits, overwriting bytes or truncating.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use rand::{Rng, RngExt as _};

use crate::error::{ChaosError, Context as _};

/// Flips one bit of the byte at `byte_offset`.
///
/// # Errors
/// Fails if the offset is out of range or the file cannot be written.
pub fn flip_bit_at(path: &Path, byte_offset: u64, bit: u8) -> Result<(), ChaosError> {
    let file = open_read_write(path)?;
    let mut byte = [0];
    file.read_exact_at(&mut byte, byte_offset).context(path.display())?;
    file.write_all_at(&[byte[0] ^ (1 << (bit % 8))], byte_offset).context(path.display())?;
    file.sync_all().context(path.display())
}

/// Flips a random bit in the file and returns the offset of the changed byte.
///
/// # Errors
/// Fails if the file is empty, or cannot be read or written.
pub fn flip_bit(path: &Path, rng: &mut impl Rng) -> Result<u64, ChaosError> {
    let len = open_read_write(path)?.metadata().context(path.display())?.len();
    if len == 0 {
        return Err(ChaosError::harness_failure(format!(
            "{} is empty: it has no bit to flip",
            path.display()
        )));
    }
    let byte_offset = rng.random_range(0..len);
    flip_bit_at(path, byte_offset, rng.random_range(0..8))?;
    Ok(byte_offset)
}

/// Removes the last `bytes` bytes of the file.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn truncate_tail(path: &Path, bytes: u64) -> Result<(), ChaosError> {
    let file = open_read_write(path)?;
    let len = file.metadata().context(path.display())?.len();
    file.set_len(len.saturating_sub(bytes)).context(path.display())?;
    file.sync_all().context(path.display())
}

/// Finds the space-terminated words that start with `prefix` in the files of `dir`.
///
/// # Errors
/// Fails if the directory cannot be read.
pub fn find_words_with_prefix(dir: &Path, prefix: &[u8]) -> Result<FileLocationsByWord, ChaosError> {
    let mut locations_by_word = FileLocationsByWord::new();
    for entry in std::fs::read_dir(dir).context(dir.display())? {
        let path = entry.context(dir.display())?.path();
        // Skip a newly created file that was renamed since the listing.
        let Ok(content) = std::fs::read(&path) else { continue };
        for (byte_offset, _) in
            content.windows(prefix.len()).enumerate().filter(|(_, window)| *window == prefix)
        {
            let word_bytes = content[byte_offset..].split(|byte| *byte == b' ').next().unwrap_or_default();
            let word =
                word_bytes.get(..MAX_MATCHED_WORD_BYTES.min(word_bytes.len())).map(String::from_utf8_lossy);
            let locations = locations_by_word.entry(word.unwrap_or_default().into_owned()).or_default();
            locations.push((path.clone(), byte_offset as u64));
        }
    }
    Ok(locations_by_word)
}

/// Maps each word to the file and byte offset of each of its occurrences.
pub type FileLocationsByWord = BTreeMap<String, Vec<(PathBuf, u64)>>;

const MAX_MATCHED_WORD_BYTES: usize = 64;

/// Overwrites `byte_count` bytes at `byte_offset` with random data.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn overwrite_with_random_bytes(
    path: &Path,
    byte_offset: u64,
    byte_count: usize,
    rng: &mut impl Rng,
) -> Result<(), ChaosError> {
    let file = open_read_write(path)?;
    let mut random_bytes = vec![0; byte_count];
    rng.fill(&mut random_bytes[..]);
    file.write_all_at(&random_bytes, byte_offset).context(path.display())?;
    file.sync_all().context(path.display())
}

fn open_read_write(path: &Path) -> Result<File, ChaosError> {
    OpenOptions::new().read(true).write(true).open(path).context(path.display())
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;
    use rand::rngs::StdRng;

    use super::*;

    #[test]
    fn corruption_helpers_flip_truncate_find_and_overwrite_file_bytes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        std::fs::write(&path, b"some bytes of a frame").unwrap();
        let byte_offset = flip_bit(&path, &mut StdRng::seed_from_u64(3)).unwrap();
        let flipped = std::fs::read(&path).unwrap();
        let changed_bits =
            flipped.iter().zip(b"some bytes of a frame").map(|(a, b)| (a ^ b).count_ones()).sum::<u32>();
        assert!(changed_bits == 1 && byte_offset < 21);
        truncate_tail(&path, 6).unwrap();
        assert_eq!(std::fs::metadata(&path).unwrap().len(), 15);
        std::fs::write(&path, b"xx us/0/1 us/0/22 us/1/3 us/0/1 us/0/").unwrap();
        let locations_by_word = find_words_with_prefix(dir.path(), b"us/0/").unwrap();
        let byte_offsets_of = |word: &str| {
            locations_by_word[word].iter().map(|(_, byte_offset)| *byte_offset).collect::<Vec<_>>()
        };
        assert_eq!(
            (byte_offsets_of("us/0/1"), byte_offsets_of("us/0/22"), locations_by_word.len()),
            (vec![3, 25], vec![10], 3)
        );
        overwrite_with_random_bytes(&path, 4, 9, &mut StdRng::seed_from_u64(3)).unwrap();
        let corrupted_bytes = std::fs::read(&path).unwrap();
        assert_eq!((&corrupted_bytes[..4], &corrupted_bytes[13..17]), (&b"xx u"[..], &b"0/22"[..]));
    }
}
