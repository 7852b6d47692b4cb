//! Paces the zeroing of spare files according to the volume's write rate.
//!
//! Zeroing at full speed would delay rounds by about 100 ms. The pace is just enough to finish each file before it is
//! expected to be needed.

use std::time::Duration;

/// Minimum zeroing rate, so that spare files are ready for a burst.
const LEAST: f64 = 8e6;
/// Time constant of the write rate's exponential moving average.
const REMEMBERED: Duration = Duration::from_millis(250);

/// The volume's recent write rate, in bytes per second.
#[derive(Clone, Copy, Debug, Default)]
pub struct FillRate {
    rate: f64,
}

impl FillRate {
    /// Records that `bytes` were written in `elapsed`.
    pub fn wrote(&mut self, bytes: u64, within: Duration) {
        let now = bytes as f64 / within.as_secs_f64().max(1e-6);
        let part = 1.0 - (-within.as_secs_f64() / REMEMBERED.as_secs_f64()).exp();
        self.rate += (now - self.rate) * part;
    }

    /// Returns the rate, in bytes per second, that zeroes `remaining_bytes` before the volume takes
    /// `bytes_until_needed` more.
    pub fn speed(self, missing: u64, left: u64) -> f64 {
        let in_time = self.rate * missing as f64 / (left as f64).max(1.0);
        in_time.max(LEAST)
    }

    /// Returns the pause after zeroing one chunk. At most `duty_percent` of the time is spent writing.
    pub fn pause(self, part: u64, took: Duration, missing: u64, left: u64, duty: u32) -> Duration {
        let due = Duration::from_secs_f64(part as f64 / self.speed(missing, left));
        due.saturating_sub(took).max(took * (100 - duty.min(100)) / duty.max(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: u64 = 64 << 20;
    const PART: u64 = 256 << 10;

    /// Simulates zeroing a file on a 1 GB/s disk while the volume is written at `rate`. Returns the seconds taken and
    /// the fraction of disk time used.
    fn write(rate: f64, left: u64) -> (f64, f64) {
        let took = Duration::from_secs_f64(PART as f64 / 1e9);
        let (mut filling, mut seconds, mut busy) = (FillRate::default(), 0.0, 0.0);
        for part in 0..FILE / PART {
            let left = left.saturating_sub((rate * seconds) as u64 + FILE / 4);
            let pause = filling.pause(PART, took, FILE - part * PART, left, 50);
            let all = took + pause;
            filling.wrote((rate * all.as_secs_f64()) as u64, all);
            seconds += all.as_secs_f64();
            busy += took.as_secs_f64();
        }
        (seconds, busy / seconds)
    }

    #[test]
    fn a_file_is_ready_before_it_is_needed_and_hardly_sooner_than_that_takes() {
        for rate in [5e6, 20e6, 100e6, 300e6] {
            for left in [FILE, 2 * FILE] {
                let (seconds, busy) = write(rate, left);
                let needed = left as f64 / rate;
                assert!(seconds < needed, "at {rate} a second it takes {seconds} s of {needed}");
                assert!(seconds > needed / 10.0 || seconds > 4.0, "{seconds} s of {needed}");
                assert!(busy < 0.02 + 3.0 * rate / 1e9, "{busy} of the disk's time at {rate}");
            }
        }
    }

    #[test]
    fn an_idle_disk_has_its_files_in_seconds_and_a_slow_one_keeps_half_of_its_time() {
        let (seconds, busy) = write(0.0, 2 * FILE);
        assert!((7.0..10.0).contains(&seconds) && busy < 0.01, "{seconds} s, {busy}");
        let took = Duration::from_millis(90);
        assert_eq!(FillRate { rate: 1e12 }.pause(PART, took, FILE, 0, 50), took);
        assert_eq!(FillRate { rate: 1e12 }.pause(PART, took, FILE, 0, 100), Duration::ZERO);
    }
}
