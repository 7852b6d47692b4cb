//! Measures raw disk speed, as the baseline for benchmarks of the real workload.

use std::fs::{File, OpenOptions};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

use crate::error::{BenchError, wrap_io_error};
use crate::plan::VALUE_BYTES;
use crate::record::CaseOutcome;

const BASELINE_FILE_NAME: &str = "file";
const CHUNK_BYTES: usize = 1 << 20;
/// Bytes per read and write when copying.
const COPY_CHUNK_BYTES: usize = 4 << 20;
/// Size of the file that `measure_appends` fills with zeros and then overwrites repeatedly.
const APPEND_FILE_BYTES: usize = 256 << 20;

/// Measures sequential writes of `block_bytes` bytes over a zero-filled file, with an fdatasync after each.
///
/// # Errors
/// Fails on an I/O error.
pub async fn measure_appends(
    dir: &Path,
    block_bytes: usize,
    duration: Duration,
) -> Result<CaseOutcome, BenchError> {
    with_temp_file(dir, move |path| {
        write_file(path, APPEND_FILE_BYTES as u64, false)?;
        let file = OpenOptions::new().write(true).open(path)?;
        let block = random_bytes(block_bytes);
        let (started, mut blocks_written) = (Instant::now(), 0_usize);
        while started.elapsed() < duration {
            file.write_all_at(&block, (blocks_written * block_bytes % APPEND_FILE_BYTES) as u64)?;
            file.sync_data()?;
            blocks_written += 1;
        }
        let rate = blocks_written as f64 / started.elapsed().as_secs_f64();
        let events = blocks_written as u64;
        Ok(CaseOutcome { events, rate, bytes: rate * block_bytes as f64, ..CaseOutcome::default() })
    })
    .await
}

/// Writes a file of `bytes` bytes, drops the page cache and times one sequential read. The read is buffered, because
/// read-ahead is faster than direct I/O on one thread.
///
/// # Errors
/// Fails on an I/O error.
pub async fn measure_cold_read(dir: &Path, bytes: u64) -> Result<CaseOutcome, BenchError> {
    with_temp_file(dir, move |path| {
        write_file(path, bytes, true)?;
        let page_cache_note = drop_page_cache();
        let mut file = File::open(path)?;
        let (mut buffer, started) = (vec![0; CHUNK_BYTES], Instant::now());
        while file.read(&mut buffer)? > 0 {}
        let elapsed_secs = started.elapsed().as_secs_f64();
        let (bytes, read) = (bytes as f64 / elapsed_secs, Some(bytes));
        Ok(CaseOutcome {
            bytes,
            seconds: Some(elapsed_secs),
            read,
            note: page_cache_note,
            ..CaseOutcome::default()
        })
    })
    .await
}

/// Measures how fast the disk copies a file of `bytes` bytes, starting with an empty page cache. The copy overwrites a
/// zero-filled file. One thread reads ahead while another writes and syncs.
///
/// # Errors
/// Fails on an I/O error.
pub async fn measure_copy(dir: &Path, bytes: u64) -> Result<CaseOutcome, BenchError> {
    with_temp_file(dir, move |path| {
        let copy_path = path.with_extension("copy");
        write_file(path, bytes, true)?;
        write_file(&copy_path, bytes, false)?;
        let page_cache_note = drop_page_cache();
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
        let events = bytes / VALUE_BYTES as u64;
        let events_per_sec = events as f64 / elapsed_secs;
        Ok(CaseOutcome {
            events,
            rate: events_per_sec,
            bytes: bytes as f64 / elapsed_secs,
            note: page_cache_note,
            ..CaseOutcome::default()
        })
    })
    .await
}

/// Drops the page cache, which requires root. Returns a note for the report if that fails.
pub fn drop_page_cache() -> Option<String> {
    let result = std::process::Command::new("sync")
        .status()
        .and_then(|_| std::fs::write("/proc/sys/vm/drop_caches", "1"));
    result.is_err().then(|| "read from the page cache: the system was not told to forget it".to_owned())
}

/// Writes and deletes a large file, so that the first system measured does not get a colder page cache than the others.
///
/// # Errors
/// Fails on an I/O error.
pub async fn warm_up(dir: &Path, bytes: u64) -> Result<(), BenchError> {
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
    let chunk = if is_random { random_bytes(CHUNK_BYTES) } else { vec![0; CHUNK_BYTES] };
    for _ in 0..bytes / CHUNK_BYTES as u64 {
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
        let append_outcome = measure_appends(dir.path(), 1 << 16, Duration::from_millis(20)).await.unwrap();
        assert!(append_outcome.bytes > 0.0 && append_outcome.events > 0);
        let read_outcome = measure_cold_read(dir.path(), 8 << 20).await.unwrap();
        assert_eq!(read_outcome.read, Some(8 << 20));
        let copy_outcome = measure_copy(dir.path(), 8 << 20).await.unwrap();
        assert_eq!(copy_outcome.events, 8 << 10);
        warm_up(dir.path(), 1 << 20).await.unwrap();
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
