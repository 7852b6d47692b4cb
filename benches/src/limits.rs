//! Measures the machine's raw disk, network, memory and CRC throughput, as context for the results of the same run.

use std::fs::{File, OpenOptions};
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use serde::{Deserialize, Serialize};

use crate::error::{BenchError, wrap_io_error};
use crate::latency::{Latencies, Quantiles};

const PROBE_FILE_BYTES: usize = 256 << 20;
const WRITE_SIZES: [usize; 3] = [4 << 10, 64 << 10, 1 << 20];
const MEMCPY_BUFFER_BYTES: usize = 1 << 30;
const TCP_CHUNK_BYTES: usize = 64 << 10;

/// The machine's raw performance at one point in time.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MachineLimits {
    /// The performance of sequential writes to a zero-filled file, each followed by fdatasync. There is one entry per
    /// write size.
    pub disk: [SyncRate; 3],
    /// Throughput of one loopback TCP connection, in bytes per second.
    pub tcp: f64,
    /// Throughput of a 1 GiB memory copy, in bytes per second.
    pub copy: f64,
    /// Throughput of CRC-32C over 1 KiB chunks, in bytes per second.
    pub crc: f64,
}

/// Synced write performance for one write size.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SyncRate {
    /// Size of each write.
    pub bytes: usize,
    /// Latency of one write and its fdatasync.
    pub took: Quantiles,
    /// Throughput in bytes per second.
    pub rate: f64,
}

impl MachineLimits {
    /// Measures each limit in turn for `duration`, using `dir` for the disk.
    pub fn measure(dir: &Path, duration: Duration) -> Result<Self, BenchError> {
        let disk = measure_disk(dir, duration)?;
        let tcp = measure_tcp_rate(duration).map_err(wrap_io_error("measure the loopback"))?;
        Ok(Self { disk, tcp, copy: measure_memcpy_rate(duration), crc: measure_crc_rate(duration) })
    }
}

/// Measures the disk's sync rate for each write size, smallest size first. This is the [`MachineLimits::disk`] part of
/// the machine's limits.
pub fn measure_disk(dir: &Path, duration: Duration) -> Result<[SyncRate; 3], BenchError> {
    let path = dir.join("limits");
    let file = create_zeroed(&path).map_err(wrap_io_error("write the file for measuring the disk"))?;
    let sync_rate_for =
        |bytes| measure_sync_rate(&file, bytes, duration).map_err(wrap_io_error("measure the disk"));
    let disk =
        [sync_rate_for(WRITE_SIZES[0])?, sync_rate_for(WRITE_SIZES[1])?, sync_rate_for(WRITE_SIZES[2])?];
    std::fs::remove_file(&path).map_err(wrap_io_error("remove the file for measuring the disk"))?;
    Ok(disk)
}

fn create_zeroed(path: &Path) -> std::io::Result<File> {
    let mut file = OpenOptions::new().write(true).create(true).truncate(true).open(path)?;
    let zeros = vec![0; 1 << 20];
    for _ in 0..PROBE_FILE_BYTES / zeros.len() {
        file.write_all(&zeros)?;
    }
    file.sync_all()?;
    Ok(file)
}

fn measure_sync_rate(file: &File, bytes: usize, duration: Duration) -> std::io::Result<SyncRate> {
    let mut data = vec![0; bytes];
    StdRng::seed_from_u64(2).fill_bytes(&mut data);
    let mut latencies = Latencies::new();
    let mut byte_offset = 0;
    let started = Instant::now();
    // Write at least once, because on a slow disk one write may take longer than `duration`.
    loop {
        let write_started = Instant::now();
        file.write_all_at(&data, byte_offset as u64)?;
        file.sync_data()?;
        latencies.record(write_started.elapsed());
        byte_offset = (byte_offset + bytes) % PROBE_FILE_BYTES;
        if started.elapsed() >= duration {
            break;
        }
    }
    let bytes_per_sec = latencies.count() as f64 * bytes as f64 / started.elapsed().as_secs_f64();
    let no_samples_error = || std::io::Error::other("not one write was done in time");
    Ok(SyncRate { bytes, took: latencies.quantiles().ok_or_else(no_samples_error)?, rate: bytes_per_sec })
}

fn measure_tcp_rate(duration: Duration) -> std::io::Result<f64> {
    let listener = TcpListener::bind(("127.0.0.1", 0))?;
    let address = listener.local_addr()?;
    let sender_thread = std::thread::spawn(move || -> std::io::Result<()> {
        let mut stream = TcpStream::connect(address)?;
        let data = vec![7; TCP_CHUNK_BYTES];
        let started = Instant::now();
        loop {
            stream.write_all(&data)?;
            if started.elapsed() >= duration {
                return Ok(());
            }
        }
    });
    let (mut stream, _) = listener.accept()?;
    let mut buffer = vec![0; 4 * TCP_CHUNK_BYTES];
    let (started, mut total_bytes) = (Instant::now(), 0);
    loop {
        match stream.read(&mut buffer)? {
            0 => break,
            n => total_bytes += n,
        }
    }
    let bytes_per_sec = total_bytes as f64 / started.elapsed().as_secs_f64();
    sender_thread.join().map_err(|_| std::io::Error::other("the sender ended"))??;
    Ok(bytes_per_sec)
}

fn measure_memcpy_rate(duration: Duration) -> f64 {
    let source = vec![7_u8; MEMCPY_BUFFER_BYTES];
    // Fill with ones, so that the pages are allocated now. Zeroed pages are allocated on first write, which would add
    // page faults to the measurement.
    let mut destination = vec![1_u8; MEMCPY_BUFFER_BYTES];
    let (started, mut total_bytes) = (Instant::now(), 0);
    loop {
        destination.copy_from_slice(std::hint::black_box(&source));
        std::hint::black_box(&mut destination);
        total_bytes += MEMCPY_BUFFER_BYTES;
        if started.elapsed() >= duration {
            return total_bytes as f64 / started.elapsed().as_secs_f64();
        }
    }
}

fn measure_crc_rate(duration: Duration) -> f64 {
    let data = vec![7_u8; 1 << 20];
    let (started, mut total_bytes) = (Instant::now(), 0);
    loop {
        for chunk in data.chunks(1024) {
            std::hint::black_box(crc32c::crc32c(std::hint::black_box(chunk)));
        }
        total_bytes += data.len();
        if started.elapsed() >= duration {
            return total_bytes as f64 / started.elapsed().as_secs_f64();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn measures_all_limits_and_cleans_up() {
        let dir = tempfile::tempdir().unwrap();
        let limits = MachineLimits::measure(dir.path(), Duration::from_millis(20)).unwrap();
        assert_eq!(limits.disk.each_ref().map(|sync| sync.bytes), WRITE_SIZES);
        assert!(limits.disk.iter().all(|sync| sync.rate > 0.0) && limits.tcp > 0.0);
        assert!(limits.copy > 0.0 && limits.crc > 0.0);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
