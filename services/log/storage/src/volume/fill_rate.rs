//! Limits how fast spare volume files are filled with zeros, based on the volume's write rate.
//!
//! Zeroing at full speed would delay rounds by about 100 ms. The pace is just enough to finish each file before it is
//! expected to be needed.

use std::time::Duration;

/// Minimum zeroing rate, so that spare files are ready for a burst.
const MIN_ZEROING_BYTES_PER_SEC: f64 = 8e6;
/// Time constant of the write rate's exponential moving average.
const RATE_SMOOTHING_TIME_CONSTANT: Duration = Duration::from_millis(250);

/// The volume's recent write rate, in bytes per second.
#[derive(Clone, Copy, Debug, Default)]
pub struct VolumeWriteRate {
    bytes_per_sec: f64,
}

impl VolumeWriteRate {
    /// Records that `bytes` were written in `elapsed`.
    pub fn record(&mut self, bytes: u64, elapsed: Duration) {
        let sample_bytes_per_sec = bytes as f64 / elapsed.as_secs_f64().max(1e-6);
        let weight = 1.0 - (-elapsed.as_secs_f64() / RATE_SMOOTHING_TIME_CONSTANT.as_secs_f64()).exp();
        self.bytes_per_sec += (sample_bytes_per_sec - self.bytes_per_sec) * weight;
    }

    /// Returns the zeroing rate, in bytes per second, needed to zero `remaining_bytes` by the time another
    /// `bytes_until_needed` are written to the volume.
    pub fn required_zeroing_rate(self, remaining_bytes: u64, bytes_until_needed: u64) -> f64 {
        let required_bytes_per_sec =
            self.bytes_per_sec * remaining_bytes as f64 / (bytes_until_needed as f64).max(1.0);
        required_bytes_per_sec.max(MIN_ZEROING_BYTES_PER_SEC)
    }

    /// Returns the pause after zeroing one chunk. At most `duty_percent` of the time is spent writing.
    pub fn pause_after_zeroing_chunk(
        self,
        chunk_bytes: u64,
        write_time: Duration,
        remaining_bytes: u64,
        bytes_until_needed: u64,
        duty_percent: u32,
    ) -> Duration {
        let target_chunk_duration = Duration::from_secs_f64(
            chunk_bytes as f64 / self.required_zeroing_rate(remaining_bytes, bytes_until_needed),
        );
        target_chunk_duration
            .saturating_sub(write_time)
            .max(write_time * (100 - duty_percent.min(100)) / duty_percent.max(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: u64 = 64 << 20;
    const CHUNK_BYTES: u64 = 256 << 10;

    /// Simulates zeroing a file on a 1 GB/s disk while the volume is written at `write_bytes_per_sec`. Returns the
    /// seconds taken and the fraction of disk time used.
    fn simulate_zeroing(write_bytes_per_sec: f64, bytes_until_needed: u64) -> (f64, f64) {
        let write_time = Duration::from_secs_f64(CHUNK_BYTES as f64 / 1e9);
        let (mut fill_rate, mut seconds, mut busy_secs) = (VolumeWriteRate::default(), 0.0, 0.0);
        for chunk in 0..FILE / CHUNK_BYTES {
            let bytes_until_needed =
                bytes_until_needed.saturating_sub((write_bytes_per_sec * seconds) as u64 + FILE / 4);
            let pause = fill_rate.pause_after_zeroing_chunk(
                CHUNK_BYTES,
                write_time,
                FILE - chunk * CHUNK_BYTES,
                bytes_until_needed,
                50,
            );
            let elapsed = write_time + pause;
            fill_rate.record((write_bytes_per_sec * elapsed.as_secs_f64()) as u64, elapsed);
            seconds += elapsed.as_secs_f64();
            busy_secs += write_time.as_secs_f64();
        }
        (seconds, busy_secs / seconds)
    }

    #[test]
    fn file_is_ready_just_in_time() {
        for rate in [5e6, 20e6, 100e6, 300e6] {
            for bytes_until_needed in [FILE, 2 * FILE] {
                let (seconds, busy_time_share) = simulate_zeroing(rate, bytes_until_needed);
                let secs_until_needed = bytes_until_needed as f64 / rate;
                assert!(
                    seconds < secs_until_needed,
                    "at {rate} a second it takes {seconds} s of {secs_until_needed}"
                );
                assert!(
                    seconds > secs_until_needed / 10.0 || seconds > 4.0,
                    "{seconds} s of {secs_until_needed}"
                );
                assert!(
                    busy_time_share < 0.02 + 3.0 * rate / 1e9,
                    "{busy_time_share} of the disk's time at {rate}"
                );
            }
        }
    }

    #[test]
    fn respects_minimum_rate_and_duty_cycle() {
        let (seconds, busy_time_share) = simulate_zeroing(0.0, 2 * FILE);
        assert!((7.0..10.0).contains(&seconds) && busy_time_share < 0.01, "{seconds} s, {busy_time_share}");
        let write_time = Duration::from_millis(90);
        assert_eq!(
            VolumeWriteRate { bytes_per_sec: 1e12 }.pause_after_zeroing_chunk(
                CHUNK_BYTES,
                write_time,
                FILE,
                0,
                50
            ),
            write_time
        );
        assert_eq!(
            VolumeWriteRate { bytes_per_sec: 1e12 }.pause_after_zeroing_chunk(
                CHUNK_BYTES,
                write_time,
                FILE,
                0,
                100
            ),
            Duration::ZERO
        );
    }
}
