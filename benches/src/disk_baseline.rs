//! Measures raw disk speed, as the baseline for benchmarks of the real workload.

use std::fs::{File, OpenOptions};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use rustix::fs::{Advice, fadvise, syncfs};

use crate::error::{BenchError, wrap_io_error};
use crate::latency::Latencies;
use crate::plan::{DiskWriteMode, VALUE_BYTES};
use crate::record::CaseOutcome;

/// Bytes that [`warm_up_page_cache`] should write. In a virtual machine, the first access to each memory page is slow.
pub const PAGE_CACHE_WARM_UP_BYTES: u64 = 3 << 30;
const BASELINE_FILE_NAME: &str = "file";
const FILE_IO_CHUNK_BYTES: usize = 1 << 20;
/// Bytes per read and write when copying.
const COPY_CHUNK_BYTES: usize = 4 << 20;
/// Size of the file that [`measure_writes`] fills with zeros and then overwrites repeatedly.
const OVERWRITTEN_FILE_BYTES: usize = 256 << 20;
/// The file size at which a measurement of appending writes ends early.
const MAX_APPENDED_FILE_BYTES: usize = 2 << 30;

/// Measures sequential writes of `block_bytes` bytes by one thread, with an fdatasync after each. The outcome's
/// `ack_latency` is the time of one write and its sync.
///
/// # Errors
/// Fails on an I/O error.
pub async fn measure_writes(
    dir: &Path,
    block_bytes: usize,
    space: DiskWriteMode,
    duration: Duration,
) -> Result<CaseOutcome, BenchError> {
    with_temp_file(dir, move |path| {
        let is_fresh = space == DiskWriteMode::Append;
        write_file(path, if is_fresh { 0 } else { OVERWRITTEN_FILE_BYTES as u64 }, false)?;
        let file = OpenOptions::new().write(true).open(path)?;
        let (block, mut latencies) = (random_bytes(block_bytes), Latencies::new());
        let (started, mut written) = (Instant::now(), 0);
        while written == 0
            || (started.elapsed() < duration && !(is_fresh && written >= MAX_APPENDED_FILE_BYTES))
        {
            let write_started = Instant::now();
            let offset = if is_fresh { written } else { written % OVERWRITTEN_FILE_BYTES };
            file.write_all_at(&block, offset as u64)?;
            file.sync_data()?;
            latencies.record(write_started.elapsed());
            written += block_bytes;
        }
        let value_bytes_per_sec = written as f64 / started.elapsed().as_secs_f64();
        Ok(CaseOutcome {
            value_bytes_per_sec,
            stored_bytes_per_sec: Some(value_bytes_per_sec),
            ack_latency: latencies.quantiles(),
            ..CaseOutcome::default()
        })
    })
    .await
}

/// Writes a file of `bytes` bytes, evicts it from the page cache and times one sequential read. The read is buffered, because
/// read-ahead is faster than direct I/O on one thread.
///
/// # Errors
/// Fails on an I/O error.
pub async fn measure_cold_read(dir: &Path, bytes: u64) -> Result<CaseOutcome, BenchError> {
    with_temp_file(dir, move |path| {
        write_file(path, bytes, true)?;
        evict_from_page_cache(path)?;
        let mut file = File::open(path)?;
        let (mut buffer, started) = (vec![0; FILE_IO_CHUNK_BYTES], Instant::now());
        while file.read(&mut buffer)? > 0 {}
        let elapsed_secs = started.elapsed().as_secs_f64();
        let (bytes, disk_bytes_read) = (bytes as f64 / elapsed_secs, Some(bytes));
        Ok(CaseOutcome {
            value_bytes_per_sec: bytes,
            elapsed_secs: Some(elapsed_secs),
            disk_bytes_read,
            ..CaseOutcome::default()
        })
    })
    .await
}

/// Measures how fast the disk copies a file of `bytes` bytes, which is not in the page cache. The copy overwrites a
/// zero-filled file. One thread reads ahead while another writes and syncs.
///
/// # Errors
/// Fails on an I/O error.
pub async fn measure_file_copy(dir: &Path, bytes: u64) -> Result<CaseOutcome, BenchError> {
    with_temp_file(dir, move |path| {
        let copy_path = path.with_extension("copy");
        write_file(path, bytes, true)?;
        write_file(&copy_path, bytes, false)?;
        evict_from_page_cache(path)?;
        let started = Instant::now();
        let (sender, receiver) = std::sync::mpsc::sync_channel::<Vec<u8>>(2);
        let mut source_file = File::open(path)?;
        let reader_thread = std::thread::spawn(move || -> std::io::Result<()> {
            loop {
                let mut chunk = vec![0; COPY_CHUNK_BYTES];
                let bytes_read = source_file.read(&mut chunk)?;
                chunk.truncate(bytes_read);
                if bytes_read == 0 || sender.send(chunk).is_err() {
                    return Ok(());
                }
            }
        });
        let mut file = OpenOptions::new().write(true).open(&copy_path)?;
        for chunk in receiver {
            file.write_all(&chunk)?;
            file.sync_data()?;
        }
        reader_thread.join().unwrap_or_else(|_| Err(std::io::ErrorKind::Other.into()))?;
        let elapsed_secs = started.elapsed().as_secs_f64();
        std::fs::remove_file(&copy_path)?;
        let total_events = bytes / VALUE_BYTES as u64;
        let events_per_sec = total_events as f64 / elapsed_secs;
        Ok(CaseOutcome {
            total_events,
            acked_events_per_sec: events_per_sec,
            value_bytes_per_sec: bytes as f64 / elapsed_secs,
            ..CaseOutcome::default()
        })
    })
    .await
}

/// Removes a file, or all files under a directory, from the page cache.
///
/// # Errors
/// Fails on an I/O error.
pub fn evict_from_page_cache(path: &Path) -> std::io::Result<()> {
    if path.is_dir() {
        return std::fs::read_dir(path)?.try_for_each(|entry| evict_from_page_cache(&entry?.path()));
    }
    let file = File::open(path)?;
    file.sync_all()?;
    Ok(fadvise(&file, 0, None, Advice::DontNeed)?)
}

/// Writes out the dirty pages of the file system that holds `dir`, so that they do not compete with later syncs.
///
/// # Errors
/// Fails on an I/O error.
pub async fn sync_file_system(dir: &Path) -> Result<(), BenchError> {
    let dir = File::open(dir).map_err(wrap_io_error(format!("open {}", dir.display())))?;
    let result = tokio::task::spawn_blocking(move || syncfs(dir)).await?;
    result.map_err(|error| wrap_io_error("write out the page cache")(error.into()))
}

/// Writes and deletes a large file, so that the first system measured does not get a colder page cache than the others.
///
/// # Errors
/// Fails on an I/O error.
pub async fn warm_up_page_cache(dir: &Path, bytes: u64) -> Result<(), BenchError> {
    with_temp_file(dir, move |path| write_file(path, bytes, true)).await
}

async fn with_temp_file<T: Send + 'static>(
    dir: &Path,
    work: impl FnOnce(&PathBuf) -> std::io::Result<T> + Send + 'static,
) -> Result<T, BenchError> {
    let dir = dir.to_owned();
    let outcome = tokio::task::spawn_blocking(move || {
        std::fs::create_dir_all(&dir)?;
        let path = dir.join(BASELINE_FILE_NAME);
        let outcome = work(&path);
        std::fs::remove_file(&path)?;
        outcome
    });
    outcome.await?.map_err(wrap_io_error("measure the disk"))
}

fn write_file(path: &Path, bytes: u64, is_random: bool) -> std::io::Result<()> {
    let mut file = File::create(path)?;
    let chunk = if is_random { random_bytes(FILE_IO_CHUNK_BYTES) } else { vec![0; FILE_IO_CHUNK_BYTES] };
    for _ in 0..bytes / FILE_IO_CHUNK_BYTES as u64 {
        file.write_all(&chunk)?;
    }
    file.sync_all()
}

fn random_bytes(bytes: usize) -> Vec<u8> {
    let mut data = vec![0; bytes];
    StdRng::seed_from_u64(2).fill_bytes(&mut data);
    data
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn measures_disk_and_cleans_up() {
        let dir = tempfile::tempdir().unwrap();
        for space in [DiskWriteMode::Overwrite, DiskWriteMode::Append] {
            let outcome =
                measure_writes(dir.path(), 1 << 16, space, Duration::from_millis(20)).await.unwrap();
            assert!(outcome.value_bytes_per_sec > 0.0 && outcome.ack_latency.is_some());
        }
        let read_outcome = measure_cold_read(dir.path(), 8 << 20).await.unwrap();
        assert_eq!(read_outcome.disk_bytes_read, Some(8 << 20));
        let copy_outcome = measure_file_copy(dir.path(), 8 << 20).await.unwrap();
        assert_eq!(copy_outcome.total_events, 8 << 10);
        warm_up_page_cache(dir.path(), 1 << 20).await.unwrap();
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
