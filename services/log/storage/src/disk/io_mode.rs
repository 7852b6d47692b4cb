//! How rounds are written: with direct I/O, past the page cache, or with buffered I/O, through it.
//!
//! In: how long rounds took, write and sync. Out: the mode for the next one. Which is quicker depends on the disk, on the file system and
//! on what the file was before, by a factor of three in either direction; so both are tried, and the better one is taken. What is synced is
//! as durable either way. Must never try the worse one so often that it costs more than a few parts in a hundred.

use std::time::Duration;

/// How a round is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum IoMode {
    /// Past the page cache.
    Direct,
    /// Through it.
    Buffered,
}

/// More bytes than this are a large round: what a small one takes is mostly the sync.
const SMALL: usize = 64 * 1024;
/// A round takes as long as if it had so many bytes more.
const SYNC_AS_BYTES: f64 = 64.0 * 1024.0;
/// So many rounds are remembered of each mode; before there are so many, both are tried in turns.
const REMEMBERED: usize = 8;
/// After so many rounds the other mode is tried again; after more, the worse it is.
const EVERY: f64 = 64.0;
/// The other mode has to be better by this much.
const BETTER: f64 = 0.9;
/// A mode is told once it has been the better one for so many rounds: where both are alike, that goes to and fro.
const STEADY: u32 = 512;

/// What is known of both modes, for small rounds and for large ones.
#[derive(Clone, Debug, Default)]
pub(super) struct IoModes {
    small: Compared,
    large: Compared,
}

/// The mode that has been the better one for a while, and was not told before.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Changed {
    pub is_large: bool,
    pub mode: IoMode,
    /// In MB/s, for rounds of the length of the last one.
    pub rate: f64,
    pub other_rate: f64,
}

#[derive(Clone, Debug)]
struct Compared {
    better: IoMode,
    direct: Cost,
    buffered: Cost,
    /// Rounds since the other mode was tried.
    since: u32,
    /// Rounds since the better mode became another.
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

/// Seconds for each byte, of the last rounds.
#[derive(Clone, Debug, Default)]
struct Cost {
    last: [f64; REMEMBERED],
    count: usize,
}

impl IoModes {
    /// The mode for a round of so many bytes.
    pub fn choose(&mut self, bytes: usize) -> IoMode {
        self.of(bytes).choose()
    }

    /// A round was written in that mode and synced.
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
    /// In words.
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

    /// Finds out which mode is better. Whether there is something to tell.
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

    /// Without the worst one: whatever else the disk had to do then, that is not the mode's.
    fn mean(&self) -> f64 {
        let worst = self.last.iter().copied().fold(0.0, f64::max);
        (self.last.iter().sum::<f64>() - worst) / (REMEMBERED - 1) as f64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A disk that takes so many MB/s either way, and 50 µs for a sync.
    struct Machine {
        direct: f64,
        buffered: f64,
    }

    impl Machine {
        fn took(&self, mode: IoMode, bytes: usize) -> Duration {
            let rate = if mode == IoMode::Direct { self.direct } else { self.buffered };
            Duration::from_secs_f64(50e-6 + bytes as f64 / rate / 1e6)
        }

        /// Writes rounds in the modes that are chosen. How long it took, and how many were direct.
        fn write(&self, modes: &mut IoModes, bytes: usize, rounds: u32) -> (Duration, u32) {
            let (mut all, mut direct) = (Duration::ZERO, 0);
            for round in 0..rounds {
                let mode = modes.choose(bytes);
                let took = self.took(mode, bytes);
                // Now and then the disk has something else to do.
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
                // Of small rounds direct ones are quicker here.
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
