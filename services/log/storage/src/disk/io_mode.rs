//! Chooses between direct and buffered I/O for each round, from measured write and sync times.
//!
//! Either mode can be up to three times faster, depending on the disk, the file system and the file's history, so both
//! are sampled. Synced data is equally durable in both. Sampling the slower mode costs at most a few percent.

use std::time::Duration;

/// The way in which a round is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum IoMode {
    /// Bypasses the page cache.
    Direct,
    /// Writes through the page cache.
    Buffered,
}

/// Largest round that counts as small. The time of a small round is dominated by the sync.
const SMALL: usize = 64 * 1024;
/// The fixed cost of a sync, expressed as extra bytes in a round.
const SYNC_AS_BYTES: f64 = 64.0 * 1024.0;
/// Number of recent rounds sampled for each mode. The modes alternate until both have this many samples.
const REMEMBERED: usize = 8;
/// Minimum number of rounds between probes of the other mode. The interval grows with how much slower that mode is.
const EVERY: f64 = 64.0;
/// The selector switches if the other mode's cost is below this fraction of the current one's.
const BETTER: f64 = 0.9;
/// A mode is reported only after it was preferred for this many rounds, because the choice flaps if both are similar.
const STEADY: u32 = 512;

/// Selects the faster I/O mode, separately for small and large rounds.
#[derive(Clone, Debug, Default)]
pub(super) struct IoModes {
    small: Compared,
    large: Compared,
}

/// Reports that a new mode has been consistently faster.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Changed {
    pub is_large: bool,
    pub mode: IoMode,
    /// Throughput in MB/s, for rounds of the same size as the last one.
    pub rate: f64,
    pub other_rate: f64,
}

#[derive(Clone, Debug)]
struct Compared {
    better: IoMode,
    direct: Cost,
    buffered: Cost,
    /// Number of rounds since the other mode was tried.
    since: u32,
    /// Number of rounds since the preferred mode changed.
    steady: u32,
    told: Option<IoMode>,
}

impl Default for Compared {
    fn default() -> Self {
        Self {
            better: IoMode::Direct,
            direct: Cost::default(),
            buffered: Cost::default(),
            since: 0,
            steady: 0,
            told: None,
        }
    }
}

/// The cost of a mode's most recent rounds, in seconds per byte.
#[derive(Clone, Debug, Default)]
struct Cost {
    last: [f64; REMEMBERED],
    count: usize,
}

impl IoModes {
    /// Returns the mode to use for a round of `bytes`.
    pub fn choose(&mut self, bytes: usize) -> IoMode {
        self.of(bytes).choose()
    }

    /// Records how long a round took to write and sync. Returns a change to report, if any.
    pub fn wrote(&mut self, mode: IoMode, bytes: usize, took: Duration) -> Option<Changed> {
        let as_bytes = bytes as f64 + SYNC_AS_BYTES;
        let compared = self.of(bytes);
        compared.cost_mut(mode).add(took.as_secs_f64() / as_bytes);
        if !compared.judge() {
            return None;
        }
        let rate = |mode| bytes as f64 / (compared.cost(mode).mean() * as_bytes).max(f64::MIN_POSITIVE) / 1e6;
        let mode = compared.better;
        Some(Changed { is_large: bytes > SMALL, mode, rate: rate(mode), other_rate: rate(mode.other()) })
    }

    fn of(&mut self, bytes: usize) -> &mut Compared {
        if bytes > SMALL { &mut self.large } else { &mut self.small }
    }
}

impl IoMode {
    /// Returns a description for log messages.
    pub fn name(self) -> &'static str {
        match self {
            Self::Direct => "past the page cache",
            Self::Buffered => "through the page cache",
        }
    }

    fn other(self) -> Self {
        match self {
            Self::Direct => Self::Buffered,
            Self::Buffered => Self::Direct,
        }
    }
}

impl Compared {
    fn choose(&mut self) -> IoMode {
        self.since += 1;
        let (best, other) = (self.cost(self.better), self.cost(self.better.other()));
        let wait = if other.is_known() && best.is_known() {
            EVERY * (other.mean() / best.mean()).max(1.0)
        } else {
            2.0
        };
        if f64::from(self.since) < wait {
            return self.better;
        }
        self.since = 0;
        self.better.other()
    }

    /// Updates the preferred mode. Returns whether there is a change to report.
    fn judge(&mut self) -> bool {
        let (best, other) = (self.cost(self.better), self.cost(self.better.other()));
        if !best.is_known() || !other.is_known() {
            return false;
        }
        if other.mean() < best.mean() * BETTER {
            self.better = self.better.other();
            (self.since, self.steady) = (0, 0);
            return false;
        }
        self.steady = self.steady.saturating_add(1);
        self.steady >= STEADY && self.told.replace(self.better) != Some(self.better)
    }

    fn cost(&self, mode: IoMode) -> &Cost {
        match mode {
            IoMode::Direct => &self.direct,
            IoMode::Buffered => &self.buffered,
        }
    }

    fn cost_mut(&mut self, mode: IoMode) -> &mut Cost {
        match mode {
            IoMode::Direct => &mut self.direct,
            IoMode::Buffered => &mut self.buffered,
        }
    }
}

impl Cost {
    fn add(&mut self, seconds: f64) {
        self.last[self.count % REMEMBERED] = seconds;
        self.count += 1;
    }

    fn is_known(&self) -> bool {
        self.count >= REMEMBERED
    }

    /// Returns the mean without the slowest sample, which is probably due to unrelated disk activity.
    fn mean(&self) -> f64 {
        let worst = self.last.iter().copied().fold(0.0, f64::max);
        (self.last.iter().sum::<f64>() - worst) / (REMEMBERED - 1) as f64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A disk with a throughput in MB/s for each mode, and a sync time of 50 µs.
    struct Machine {
        direct: f64,
        buffered: f64,
    }

    impl Machine {
        fn took(&self, mode: IoMode, bytes: usize) -> Duration {
            let rate = if mode == IoMode::Direct { self.direct } else { self.buffered };
            Duration::from_secs_f64(50e-6 + bytes as f64 / rate / 1e6)
        }

        /// Writes rounds in the selected modes. Returns the total time and the number of direct rounds.
        fn write(&self, modes: &mut IoModes, bytes: usize, rounds: u32) -> (Duration, u32) {
            let (mut all, mut direct) = (Duration::ZERO, 0);
            for round in 0..rounds {
                let mode = modes.choose(bytes);
                let took = self.took(mode, bytes);
                // Simulate an occasional stall from unrelated disk activity.
                let stall = if round % 50 == 7 { Duration::from_millis(80) } else { Duration::ZERO };
                modes.wrote(mode, bytes, took + stall);
                all += took;
                direct += u32::from(mode == IoMode::Direct);
            }
            (all, direct)
        }
    }

    #[test]
    fn each_disk_is_written_the_way_that_it_takes_best() {
        for (direct, buffered) in [(400.0, 1180.0), (1180.0, 400.0), (900.0, 1100.0), (3000.0, 100.0)] {
            let machine = Machine { direct, buffered };
            for bytes in [4096, SMALL, SMALL + 1, 4 << 20] {
                let mut modes = IoModes::default();
                machine.write(&mut modes, bytes, 100);
                let (all, _) = machine.write(&mut modes, bytes, 2_000);
                let best =
                    machine.took(IoMode::Direct, bytes).min(machine.took(IoMode::Buffered, bytes)) * 2_000;
                let over = all.as_secs_f64() / best.as_secs_f64();
                assert!(over < 1.05, "{direct} and {buffered} MB/s, {bytes} bytes: {over} of the best");
            }
        }
    }

    #[test]
    fn a_disk_that_changes_is_found_out() {
        let mut modes = IoModes::default();
        let (before, after) =
            (Machine { direct: 400.0, buffered: 1180.0 }, Machine { direct: 1000.0, buffered: 300.0 });
        before.write(&mut modes, 1 << 20, 1_000);
        after.write(&mut modes, 1 << 20, 3_000);
        let (_, direct) = after.write(&mut modes, 1 << 20, 1_000);
        assert!(direct > 950, "{direct} of 1000");
    }

    #[test]
    fn small_rounds_tell_nothing_of_large_ones_and_a_choice_is_told_once() {
        let mut modes = IoModes::default();
        let machine = Machine { direct: 400.0, buffered: 1180.0 };
        let mut told = Vec::new();
        for bytes in [1 << 20, 4096] {
            for _ in 0..1_000 {
                let mode = modes.choose(bytes);
                // On this disk, direct I/O is faster for small rounds.
                let took = match (bytes, mode) {
                    (4096, IoMode::Direct) => Duration::from_micros(50),
                    (4096, IoMode::Buffered) => Duration::from_micros(90),
                    _ => machine.took(mode, bytes),
                };
                told.extend(modes.wrote(mode, bytes, took));
            }
        }
        assert_eq!(told.len(), 2, "{told:?}");
        assert!(
            told[0].is_large && told[0].mode == IoMode::Buffered && told[0].rate > 2.0 * told[0].other_rate
        );
        assert!(!told[1].is_large && told[1].mode == IoMode::Direct);
    }
}
