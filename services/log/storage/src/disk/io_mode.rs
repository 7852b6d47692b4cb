//! Chooses between direct and buffered I/O for each round (one write and fsync), from measured times.
//!
//! Either mode can be up to three times faster, depending on the disk, the file system and the file's history, so both
//! are sampled. Synced data is equally durable in both. Sampling the slower mode costs at most a few percent.
//!
//! Each trial of the other mode is compared with the write just before it. If all writes were sampled, a burst of slow ones
//! would count against the preferred mode alone.

use std::time::Duration;

/// Whether a write goes through the page cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum IoMode {
    /// Bypasses the page cache.
    Direct,
    /// Writes through the page cache.
    Buffered,
}

/// Largest round (one write and fsync) that counts as small, meaning that the fsync dominates its time.
const MAX_SMALL_WRITE_BYTES: usize = 64 * 1024;
/// The fixed cost of an fsync, expressed as the number of bytes that take as long to write.
const FSYNC_COST_AS_BYTES: f64 = 64.0 * 1024.0;
/// Multiplies the measured time of a large buffered write when I/O modes are compared. Such a write costs more than its
/// duration, because it takes CPU time from other work and cannot overlap with another write.
const LARGE_BUFFERED_WRITE_COST_FACTOR: f64 = 1.5;
/// Number of recent trials that are compared. The modes alternate until there are this many.
const SAMPLES_PER_MODE: usize = 8;
/// Minimum number of writes between trials of the slower I/O mode. The slower that mode is, the longer the actual
/// interval.
const MIN_WRITES_BETWEEN_MODE_TRIALS: f64 = 64.0;
/// The I/O mode is switched when the other mode's cost falls below this fraction of the current mode's cost.
const MODE_SWITCH_COST_RATIO: f64 = 0.9;
/// A change of I/O mode is logged only after the new mode has been preferred for this many consecutive writes, because
/// the choice flaps if both modes are similar.
const MIN_WRITES_BEFORE_LOGGING_SWITCH: u32 = 512;

/// Selects the faster I/O mode, separately for small and large writes.
#[derive(Clone, Debug)]
pub(super) struct IoModeSelector {
    small_write_comparison: IoModeComparison,
    large_write_comparison: IoModeComparison,
}

impl Default for IoModeSelector {
    fn default() -> Self {
        Self {
            small_write_comparison: IoModeComparison::new(1.0),
            large_write_comparison: IoModeComparison::new(LARGE_BUFFERED_WRITE_COST_FACTOR),
        }
    }
}

/// A report that a different I/O mode (direct or buffered) has become consistently faster.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct IoModeChange {
    pub is_for_large_writes: bool,
    pub mode: IoMode,
    /// Throughput of the new I/O mode in MB/s, for writes of the same size as the most recent write.
    pub mb_per_sec: f64,
    pub other_mode_mb_per_sec: f64,
}

#[derive(Clone, Debug)]
struct IoModeComparison {
    preferred_mode: IoMode,
    direct_write_costs: WriteCostSamples,
    buffered_write_costs: WriteCostSamples,
    buffered_write_cost_factor: f64,
    /// The cost of the last write, if it used the preferred mode.
    last_preferred_cost: Option<f64>,
    /// Number of writes since the non-preferred I/O mode was last tried.
    writes_since_mode_trial: u32,
    /// Number of writes since the preferred I/O mode changed.
    writes_since_switch: u32,
    last_logged_mode: Option<IoMode>,
}

/// The cost of the most recently sampled writes in one I/O mode, in seconds per byte.
#[derive(Clone, Debug, Default)]
struct WriteCostSamples {
    samples: [f64; SAMPLES_PER_MODE],
    sample_count: usize,
}

impl IoModeSelector {
    /// Returns the I/O mode to use for a write of `bytes`.
    pub fn choose_mode(&mut self, bytes: usize) -> IoMode {
        self.comparison_for_write_size(bytes).choose_mode()
    }

    pub fn preferred_mode_for_large_writes(&self) -> IoMode {
        self.large_write_comparison.preferred_mode
    }

    /// Records how long a write and its fsync took. Returns a change of I/O mode to log, if any.
    pub fn record_write(&mut self, mode: IoMode, bytes: usize, elapsed: Duration) -> Option<IoModeChange> {
        let weighted_bytes = bytes as f64 + FSYNC_COST_AS_BYTES;
        let comparison = self.comparison_for_write_size(bytes);
        comparison.record_cost(mode, elapsed.as_secs_f64() / weighted_bytes);
        if !comparison.update_preferred_mode() {
            return None;
        }
        let mb_per_sec = |mode| {
            bytes as f64
                / (comparison.cost_samples(mode).trimmed_mean() * weighted_bytes).max(f64::MIN_POSITIVE)
                / 1e6
        };
        let mode = comparison.preferred_mode;
        Some(IoModeChange {
            is_for_large_writes: bytes > MAX_SMALL_WRITE_BYTES,
            mode,
            mb_per_sec: mb_per_sec(mode),
            other_mode_mb_per_sec: mb_per_sec(mode.other()),
        })
    }

    fn comparison_for_write_size(&mut self, bytes: usize) -> &mut IoModeComparison {
        if bytes > MAX_SMALL_WRITE_BYTES {
            &mut self.large_write_comparison
        } else {
            &mut self.small_write_comparison
        }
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

impl IoModeComparison {
    fn new(buffered_write_cost_factor: f64) -> Self {
        Self {
            preferred_mode: IoMode::Direct,
            direct_write_costs: WriteCostSamples::default(),
            buffered_write_costs: WriteCostSamples::default(),
            buffered_write_cost_factor,
            last_preferred_cost: None,
            writes_since_mode_trial: 0,
            writes_since_switch: 0,
            last_logged_mode: None,
        }
    }

    /// Returns the cost of the other mode divided by that of the preferred mode, once both have enough samples.
    fn other_to_preferred_cost_ratio(&self) -> Option<f64> {
        let cost = |mode| {
            let samples = self.cost_samples(mode);
            let penalty = if mode == IoMode::Buffered { self.buffered_write_cost_factor } else { 1.0 };
            samples.has_enough_samples().then(|| samples.trimmed_mean() * penalty)
        };
        Some(cost(self.preferred_mode.other())? / cost(self.preferred_mode)?)
    }

    fn choose_mode(&mut self) -> IoMode {
        self.writes_since_mode_trial += 1;
        let probe_interval = self
            .other_to_preferred_cost_ratio()
            .map_or(2.0, |ratio| MIN_WRITES_BETWEEN_MODE_TRIALS * ratio.max(1.0));
        if f64::from(self.writes_since_mode_trial) < probe_interval {
            return self.preferred_mode;
        }
        self.writes_since_mode_trial = 0;
        self.preferred_mode.other()
    }

    fn record_cost(&mut self, mode: IoMode, secs_per_byte: f64) {
        if mode == self.preferred_mode {
            self.last_preferred_cost = Some(secs_per_byte);
        } else if let Some(preferred_cost) = self.last_preferred_cost.take() {
            self.cost_samples_mut(mode.other()).add(preferred_cost);
            self.cost_samples_mut(mode).add(secs_per_byte);
        }
    }

    /// Switches the preferred I/O mode if the other mode is clearly cheaper. Returns `true` if the preferred mode has
    /// lasted for `MIN_WRITES_BEFORE_LOGGING_SWITCH` writes and is not the mode that was last reported.
    fn update_preferred_mode(&mut self) -> bool {
        let Some(other_cost_ratio) = self.other_to_preferred_cost_ratio() else { return false };
        if other_cost_ratio < MODE_SWITCH_COST_RATIO {
            self.preferred_mode = self.preferred_mode.other();
            (self.writes_since_mode_trial, self.writes_since_switch) = (0, 0);
            return false;
        }
        self.writes_since_switch = self.writes_since_switch.saturating_add(1);
        self.writes_since_switch >= MIN_WRITES_BEFORE_LOGGING_SWITCH
            && self.last_logged_mode.replace(self.preferred_mode) != Some(self.preferred_mode)
    }

    fn cost_samples(&self, mode: IoMode) -> &WriteCostSamples {
        match mode {
            IoMode::Direct => &self.direct_write_costs,
            IoMode::Buffered => &self.buffered_write_costs,
        }
    }

    fn cost_samples_mut(&mut self, mode: IoMode) -> &mut WriteCostSamples {
        match mode {
            IoMode::Direct => &mut self.direct_write_costs,
            IoMode::Buffered => &mut self.buffered_write_costs,
        }
    }
}

impl WriteCostSamples {
    fn add(&mut self, secs_per_byte: f64) {
        self.samples[self.sample_count % SAMPLES_PER_MODE] = secs_per_byte;
        self.sample_count += 1;
    }

    fn has_enough_samples(&self) -> bool {
        self.sample_count >= SAMPLES_PER_MODE
    }

    /// Returns the mean without the slowest sample, which is probably due to unrelated disk activity.
    fn trimmed_mean(&self) -> f64 {
        let slowest_sample = self.samples.iter().copied().fold(0.0, f64::max);
        (self.samples.iter().sum::<f64>() - slowest_sample) / (SAMPLES_PER_MODE - 1) as f64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A disk with a throughput in MB/s for each mode, and a sync time of 50 µs.
    struct ModelDisk {
        direct_mb_per_sec: f64,
        buffered_mb_per_sec: f64,
    }

    impl ModelDisk {
        fn write_time(&self, mode: IoMode, bytes: usize) -> Duration {
            let mb_per_sec =
                if mode == IoMode::Direct { self.direct_mb_per_sec } else { self.buffered_mb_per_sec };
            Duration::from_secs_f64(50e-6 + bytes as f64 / mb_per_sec / 1e6)
        }

        /// Simulates `rounds` writes, each in the I/O mode that `selector` chooses. Returns the total time and the
        /// number of direct writes.
        fn write(&self, selector: &mut IoModeSelector, bytes: usize, rounds: u32) -> (Duration, u32) {
            let (mut total_time, mut direct_writes) = (Duration::ZERO, 0);
            for round in 0..rounds {
                let mode = selector.choose_mode(bytes);
                let elapsed = self.write_time(mode, bytes);
                // Simulate an occasional stall from unrelated disk activity.
                let stall_time = if round % 50 == 7 { Duration::from_millis(80) } else { Duration::ZERO };
                selector.record_write(mode, bytes, elapsed + stall_time);
                total_time += elapsed;
                direct_writes += u32::from(mode == IoMode::Direct);
            }
            (total_time, direct_writes)
        }
    }

    #[test]
    fn selects_faster_mode_for_each_disk() {
        for (direct_mb_per_sec, buffered_mb_per_sec) in
            [(400.0, 1180.0), (1180.0, 400.0), (1100.0, 900.0), (3000.0, 100.0)]
        {
            let disk = ModelDisk { direct_mb_per_sec, buffered_mb_per_sec };
            for bytes in [4096, MAX_SMALL_WRITE_BYTES, MAX_SMALL_WRITE_BYTES + 1, 4 << 20] {
                let mut selector = IoModeSelector::default();
                disk.write(&mut selector, bytes, 100);
                let (total_time, _) = disk.write(&mut selector, bytes, 2_000);
                let optimal_time =
                    disk.write_time(IoMode::Direct, bytes).min(disk.write_time(IoMode::Buffered, bytes))
                        * 2_000;
                let ratio_to_optimal = total_time.as_secs_f64() / optimal_time.as_secs_f64();
                assert!(
                    ratio_to_optimal < 1.05,
                    "{direct_mb_per_sec} and {buffered_mb_per_sec} MB/s, {bytes} bytes: {ratio_to_optimal} of the best"
                );
            }
        }
    }

    #[test]
    fn bursts_of_slow_writes_do_not_select_the_slower_mode() {
        let disk = ModelDisk { direct_mb_per_sec: 1000.0, buffered_mb_per_sec: 500.0 };
        for burst_length in 1..=6 {
            let (mut selector, mut buffered_writes) = (IoModeSelector::default(), 0);
            for round in 0..20_000 {
                let mode = selector.choose_mode(1 << 20);
                let stall_time =
                    Duration::from_millis(if round % 1_000 >= 1_000 - burst_length { 30 } else { 0 });
                selector.record_write(mode, 1 << 20, disk.write_time(mode, 1 << 20) + stall_time);
                buffered_writes += u32::from(mode == IoMode::Buffered);
            }
            assert!(buffered_writes < 400, "{buffered_writes} of 20000, with bursts of {burst_length}");
        }
    }

    #[test]
    fn slightly_faster_buffered_mode_is_selected_only_for_small_writes() {
        let disk = ModelDisk { direct_mb_per_sec: 800.0, buffered_mb_per_sec: 1100.0 };
        let direct_writes = |bytes| disk.write(&mut IoModeSelector::default(), bytes, 1_000).1;
        assert!(direct_writes(MAX_SMALL_WRITE_BYTES) < 50);
        assert!(direct_writes(1 << 20) > 950);
    }

    #[test]
    fn adapts_when_disk_performance_changes() {
        let mut selector = IoModeSelector::default();
        let (initial_disk, changed_disk) = (
            ModelDisk { direct_mb_per_sec: 400.0, buffered_mb_per_sec: 1180.0 },
            ModelDisk { direct_mb_per_sec: 1000.0, buffered_mb_per_sec: 300.0 },
        );
        initial_disk.write(&mut selector, 1 << 20, 1_000);
        changed_disk.write(&mut selector, 1 << 20, 3_000);
        let (_, direct) = changed_disk.write(&mut selector, 1 << 20, 1_000);
        assert!(direct > 950, "{direct} of 1000");
    }

    #[test]
    fn tracks_write_sizes_separately_and_reports_each_choice_once() {
        let mut selector = IoModeSelector::default();
        let disk = ModelDisk { direct_mb_per_sec: 400.0, buffered_mb_per_sec: 1180.0 };
        let mut changes = Vec::new();
        for bytes in [1 << 20, 4096] {
            for _ in 0..1_000 {
                let mode = selector.choose_mode(bytes);
                // On this disk, direct I/O is faster for small writes.
                let elapsed = match (bytes, mode) {
                    (4096, IoMode::Direct) => Duration::from_micros(50),
                    (4096, IoMode::Buffered) => Duration::from_micros(90),
                    _ => disk.write_time(mode, bytes),
                };
                changes.extend(selector.record_write(mode, bytes, elapsed));
            }
        }
        assert_eq!(changes.len(), 2, "{changes:?}");
        assert!(
            changes[0].is_for_large_writes
                && changes[0].mode == IoMode::Buffered
                && changes[0].mb_per_sec > 2.0 * changes[0].other_mode_mb_per_sec
        );
        assert!(!changes[1].is_for_large_writes && changes[1].mode == IoMode::Direct);
    }
}
