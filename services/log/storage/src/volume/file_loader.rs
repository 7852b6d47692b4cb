//! Reads whole volume files for recovery, and overlaps reading each file with processing the previous one.

use std::sync::Arc;
use std::thread;

use super::error::VolumeError;
use super::file_cache::OpenFileCache;
use super::file_header::volume_file_name;
use crate::aligned::{AlignedBuf, BLOCK_BYTES};
use crate::disk::{DiskFile, read_around_bad_blocks};

/// Read-ahead starts only if at least this many bytes remain. It needs a second buffer, whose page faults take as long
/// as checking several files.
pub(super) const MIN_REMAINING_BYTES_FOR_READ_AHEAD: u64 = 384 * 1024 * 1024;

/// A volume file that is synced and in memory.
pub(super) struct LoadedFile {
    pub file_number: u64,
    pub file: Arc<dyn DiskFile>,
    pub file_len: u64,
    /// The file's whole blocks.
    pub buf: AlignedBuf,
}

/// Passes the files in `numbers` to `process`, in order, and stops at the first error. At most two files are in memory.
pub(super) fn load_files(
    cache: &OpenFileCache,
    numbers: &[u64],
    min_read_ahead_bytes: u64,
    mut process: impl FnMut(&LoadedFile) -> Result<(), VolumeError>,
) -> Result<(), VolumeError> {
    let Some((&first_number, later_numbers)) = numbers.split_first() else { return Ok(()) };
    let mut current = load_file(cache, first_number, AlignedBuf::with_capacity(0))?;
    let reads_ahead = current.file_len.saturating_mul(later_numbers.len() as u64) >= min_read_ahead_bytes;
    let mut spare_buf = AlignedBuf::with_capacity(0);
    for &number in later_numbers {
        let next = thread::scope(|scope| {
            let builder = thread::Builder::new().name("volume-recovery".into());
            let load_next = move || load_file(cache, number, spare_buf);
            let reader = reads_ahead.then(|| builder.spawn_scoped(scope, load_next).ok()).flatten();
            process(&current)?;
            let result = reader.map(|reader| reader.join());
            result.map(|result| result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))).transpose()
        })?;
        (current, spare_buf) = match next {
            Some(next) => (next, current.buf),
            None => (load_file(cache, number, current.buf)?, AlignedBuf::with_capacity(0)),
        };
    }
    process(&current)
}

fn load_file(
    cache: &OpenFileCache,
    file_number: u64,
    mut buf: AlignedBuf,
) -> Result<LoadedFile, VolumeError> {
    let wrap_io_error =
        |action| move |source| VolumeError::Io { action, file_name: volume_file_name(file_number), source };
    let file = cache.get(file_number).map_err(wrap_io_error("open"))?;
    // Sync before reading, because an earlier process may have died before its fsync and recovery must see only
    // durable data.
    file.sync_data().map_err(wrap_io_error("sync"))?;
    let file_len = file.len().map_err(wrap_io_error("read"))?;
    buf.clear();
    buf.set_len((file_len - file_len % BLOCK_BYTES as u64) as usize);
    read_around_bad_blocks(buf.bytes_mut(), 0, &|part, start| file.read_at_uncached(part, start))
        .map_err(wrap_io_error("read"))?;
    Ok(LoadedFile { file_number, file, file_len, buf })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{Disk, SimDisk};
    use crate::volume::file_cache::VolumeFiles;

    #[test]
    fn loads_files_in_order_until_an_error() {
        let contents = |number: u64| vec![number as u8; (1 + number as usize % 3) * BLOCK_BYTES];
        let disk = SimDisk::new(1);
        for number in 1..=6 {
            disk.create(&volume_file_name(number)).unwrap().write_at(&contents(number), 0).unwrap();
        }
        let files = VolumeFiles::new(Arc::new(disk));
        for min_read_ahead_bytes in [0, u64::MAX] {
            let load = |numbers: &[u64], rejected_number: u64| {
                let mut processed = Vec::new();
                let result = load_files(files.cache(), numbers, min_read_ahead_bytes, |loaded| {
                    assert_eq!(loaded.buf.bytes(), contents(loaded.file_number));
                    processed.push(loaded.file_number);
                    if loaded.file_number == rejected_number { Err(VolumeError::NoSpace) } else { Ok(()) }
                });
                (processed, result.is_ok())
            };
            assert_eq!(load(&[], 0), (vec![], true));
            assert_eq!(load(&[1, 2, 3, 4, 5, 6], 0), (vec![1, 2, 3, 4, 5, 6], true));
            assert_eq!(load(&[1, 2, 3], 2), (vec![1, 2], false));
            assert_eq!(load(&[1, 2, 9, 3], 0), (vec![1, 2], false), "file 9 does not exist");
        }
    }
}
