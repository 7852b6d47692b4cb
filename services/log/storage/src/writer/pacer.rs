//! Limits the rate of small write rounds on a disk that throttles them. It does no I/O and reads no clock: the caller
//! passes in all times.
//!
//! A disk with an IOPS limit serves rounds at full speed until its budget is spent, and then stalls. The pacer detects
//! repeated stalls at a high rate of rounds, and lowers the rate to below what the disk achieved. Each round then holds
//! more entries. Without such stalls, the pacer delays nothing.
//!
//! The limit rises again while there are no stalls. It is dropped if it lowers throughput, or if the stalls continue
//! at the lowest rate, which shows that they have another cause.

use std::time::{Duration, Instant};

/// Minimum length of a measurement window. The pacer adjusts its rate limit after each window.
const MIN_MEASUREMENT_DURATION: Duration = Duration::from_secs(1);
/// A small write round that takes at least this long counts as a disk stall.
const MIN_STALL_DURATION: Duration = Duration::from_millis(3);
/// Number of stalls in one measurement window at which the disk counts as throttled.
const MIN_STALLS_TO_DETECT_DISK_THROTTLING: u32 = 3;
/// While rounds are rate-limited, the disk also counts as throttled if stalls take up this fraction of a measurement
/// window, however few they are.
const MIN_STALLED_TIME_FRACTION: f64 = 0.05;
/// When the disk throttles writes, the round rate is limited to this fraction of the measured rate.
const ROUND_RATE_REDUCTION_FACTOR: f64 = 0.75;
/// A new rate limit is removed if throughput, in frames per second, falls below this fraction of its earlier value.
const MIN_THROUGHPUT_FRACTION_WHEN_PACED: f64 = 0.8;
/// Longest interval between rounds, and so the most latency that pacing adds.
const MAX_ROUND_INTERVAL: Duration = Duration::from_millis(3);
/// The rate limit is removed once its interval between rounds is shorter than this.
const MIN_ROUND_INTERVAL: Duration = Duration::from_micros(50);
/// Number of rounds that may start ahead of the limit, so that a light load is never delayed.
const MAX_BURST_ROUNDS: u32 = 8;
/// The enforced interval between rounds shrinks by 1 % in each of this many unthrottled measurement windows, and then
/// by 10 % per window.
const MEASUREMENTS_BEFORE_FAST_RAMP_UP: u32 = 30;
/// How long pacing is disabled after a rate limit did not help. Doubles each time, up to `MAX_BACKOFF_EXPONENT` times.
const INITIAL_PACING_BACKOFF: Duration = Duration::from_secs(15);
const MAX_BACKOFF_EXPONENT: u32 = 5;

#[derive(Clone, Copy, Debug)]
pub(super) struct SyncedRound {
    pub started_at: Instant,
    pub ended_at: Instant,
    pub frame_count: u64,
    /// Whether the round is so small that a long duration indicates a disk stall.
    pub is_small: bool,
}

#[derive(Debug, Default)]
pub(super) struct RoundPacer {
    limit: Option<RoundRateLimit>,
    window: Option<MeasurementWindow>,
    disabled_until: Option<Instant>,
    backoff_exponent: u32,
}

/// A token bucket that holds `MAX_BURST_ROUNDS` and gains one round per `round_interval`.
#[derive(Debug)]
struct RoundRateLimit {
    round_interval: Duration,
    bucket_full_at: Instant,
    measurements_without_throttling: u32,
    /// Frames written per second in the measurement window before this limit was set.
    frames_per_sec_before_limit: f64,
}

#[derive(Debug)]
struct MeasurementWindow {
    started_at: Instant,
    round_count: u32,
    frame_count: u64,
    stall_count: u32,
    stalled_time: Duration,
}

impl RoundPacer {
    /// Returns the earliest time for the next small round, or `None` if there is no limit.
    pub fn next_round_at(&self) -> Option<Instant> {
        let limit = self.limit.as_ref()?;
        limit.bucket_full_at.checked_sub(limit.round_interval * MAX_BURST_ROUNDS)
    }

    pub fn record(&mut self, round: SyncedRound) {
        let SyncedRound { started_at, ended_at, frame_count, is_small } = round;
        if let Some(limit) = &mut self.limit {
            // Large rounds are not delayed, so they can overdraw the token bucket. Cap the overdraft, so that later
            // small rounds do not wait too long.
            let empty_bucket_full_at = started_at + limit.round_interval * MAX_BURST_ROUNDS;
            limit.bucket_full_at =
                limit.bucket_full_at.clamp(started_at, empty_bucket_full_at) + limit.round_interval;
        }
        let empty_window = MeasurementWindow {
            started_at,
            round_count: 0,
            frame_count: 0,
            stall_count: 0,
            stalled_time: Duration::ZERO,
        };
        let window = self.window.get_or_insert(empty_window);
        window.round_count += 1;
        window.frame_count += frame_count;
        if is_small && ended_at - started_at >= MIN_STALL_DURATION {
            window.stall_count += 1;
            window.stalled_time += ended_at - started_at;
        }
        if let Some(window) =
            self.window.take_if(|window| ended_at >= window.started_at + MIN_MEASUREMENT_DURATION)
        {
            self.adjust_limit(&window, ended_at);
        }
    }

    fn adjust_limit(&mut self, window: &MeasurementWindow, now: Instant) {
        let elapsed = now - window.started_at;
        let frame_rate = window.frame_count as f64 / elapsed.as_secs_f64();
        let is_throttled = window.stall_count >= MIN_STALLS_TO_DETECT_DISK_THROTTLING
            || self.limit.is_some() && window.stalled_time >= elapsed.mul_f64(MIN_STALLED_TIME_FRACTION);
        let longer_interval = (elapsed / window.round_count).div_f64(ROUND_RATE_REDUCTION_FACTOR);
        let can_slow_down =
            longer_interval <= MAX_ROUND_INTERVAL && self.disabled_until.is_none_or(|until| until <= now);
        let has_lost_throughput = self.limit.as_ref().is_some_and(|limit| {
            limit.measurements_without_throttling == 0
                && frame_rate < limit.frames_per_sec_before_limit * MIN_THROUGHPUT_FRACTION_WHEN_PACED
        });
        if has_lost_throughput || self.limit.is_some() && is_throttled && !can_slow_down {
            self.limit = None;
            self.disabled_until = Some(now + INITIAL_PACING_BACKOFF * (1 << self.backoff_exponent));
            self.backoff_exponent = (self.backoff_exponent + 1).min(MAX_BACKOFF_EXPONENT);
        } else if is_throttled && can_slow_down {
            self.limit = Some(RoundRateLimit {
                round_interval: longer_interval,
                bucket_full_at: now,
                measurements_without_throttling: 0,
                frames_per_sec_before_limit: frame_rate,
            });
        } else if let Some(limit) = &mut self.limit {
            limit.measurements_without_throttling += 1;
            if limit.measurements_without_throttling <= MEASUREMENTS_BEFORE_FAST_RAMP_UP {
                limit.round_interval = limit.round_interval.mul_f64(0.99);
            } else {
                limit.round_interval = limit.round_interval.mul_f64(0.9);
                self.backoff_exponent = 0;
            }
            self.limit.take_if(|limit| limit.round_interval < MIN_ROUND_INTERVAL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All model times are in microseconds.
    const SECOND: u64 = 1_000_000;
    const ROUND_TIME: u64 = 100;
    const BUDGET_PERIOD: u64 = 100_000;
    /// Interval between events at 5,000 per second.
    const HEAVY_LOAD: u64 = 200;
    /// A client that sends each event as soon as the previous one is acknowledged.
    const SEQUENTIAL_CLIENT: u64 = 0;

    /// A disk with 300 operations in each period, like a cgroup with 3,000 IOPS. Maps a round's start to its end.
    fn sliced_disk() -> impl FnMut(u64) -> u64 {
        let (mut period, mut operations) = (0, 0);
        move |now| {
            if now / BUDGET_PERIOD != period {
                (period, operations) = (now / BUDGET_PERIOD, 0);
            }
            if operations >= 300 {
                (period, operations) = (period + 1, 0);
            }
            operations += 2;
            now.max(period * BUDGET_PERIOD) + ROUND_TIME
        }
    }

    /// A token bucket of 300 operations that refills at 3,000 IOPS. When it is empty, the disk stops for one period.
    fn token_bucket_disk() -> impl FnMut(u64) -> u64 {
        let (mut refilled_at, mut tokens) = (0, 300.0_f64);
        move |mut now| {
            tokens = (tokens + (now - refilled_at) as f64 * 0.003).min(300.0);
            if tokens < 2.0 {
                (now, tokens) = (now + BUDGET_PERIOD, 300.0);
            }
            (refilled_at, tokens) = (now, tokens - 2.0);
            now + ROUND_TIME
        }
    }

    /// A disk that stalls for 10 ms in each `period`, whatever the load.
    fn stalling_disk(period: u64) -> impl FnMut(u64) -> u64 {
        move |now| now + ROUND_TIME + 10_000_u64.saturating_sub(now % period)
    }

    #[derive(Debug, Default)]
    struct Outcome {
        /// Excludes the first 5 s.
        p99_latency: u64,
        rounds: u64,
        delayed_rounds: u64,
    }

    /// Writes an event every `event_interval` for `seconds`.
    fn simulate(
        pacer: &mut RoundPacer,
        mut disk: impl FnMut(u64) -> u64,
        event_interval: u64,
        seconds: u64,
    ) -> Outcome {
        let epoch = Instant::now();
        let instant = |micros| epoch + Duration::from_micros(micros);
        let (mut now, mut next_event, mut latencies, mut outcome) =
            (0_u64, 0_u64, Vec::new(), Outcome::default());
        while now < seconds * SECOND {
            let ready = next_event.max(now);
            let start = pacer.next_round_at().map_or(0, |at| (at - epoch).as_micros() as u64).max(ready);
            now = disk(start);
            let mut frame_count = 0;
            while next_event <= start {
                if next_event > 5 * SECOND {
                    latencies.push(now - next_event);
                }
                next_event =
                    if event_interval == SEQUENTIAL_CLIENT { now } else { next_event + event_interval };
                frame_count += 1;
            }
            let (started_at, ended_at) = (instant(start), instant(now));
            pacer.record(SyncedRound { started_at, ended_at, frame_count, is_small: true });
            outcome.rounds += 1;
            outcome.delayed_rounds += u64::from(start > ready);
        }
        latencies.sort_unstable();
        Outcome { p99_latency: latencies[latencies.len() * 99 / 100], ..outcome }
    }

    #[test]
    fn stays_below_iops_limit() {
        for outcome in [
            simulate(&mut RoundPacer::default(), sliced_disk(), HEAVY_LOAD, 90),
            simulate(&mut RoundPacer::default(), token_bucket_disk(), HEAVY_LOAD, 90),
        ] {
            assert!(outcome.p99_latency < 1_500, "{outcome:?}");
        }
    }

    #[test]
    fn delays_nothing_without_throttling() {
        for outcome in [
            simulate(&mut RoundPacer::default(), |now| now + ROUND_TIME, HEAVY_LOAD, 10),
            simulate(&mut RoundPacer::default(), |now| now + 8_000, HEAVY_LOAD, 10),
            simulate(&mut RoundPacer::default(), stalling_disk(700_000), HEAVY_LOAD, 10),
            simulate(&mut RoundPacer::default(), sliced_disk(), 1_000, 10),
            simulate(&mut RoundPacer::default(), stalling_disk(BUDGET_PERIOD), 5_000, 10),
        ] {
            assert_eq!(outcome.delayed_rounds, 0, "{outcome:?}");
        }
    }

    #[test]
    fn keeps_throughput_of_sequential_client() {
        let outcome = simulate(&mut RoundPacer::default(), sliced_disk(), SEQUENTIAL_CLIENT, 90);
        assert!(outcome.rounds > 90 * 1_450, "the disk allows 1,500 rounds per second: {outcome:?}");
    }

    #[test]
    fn gives_up_if_stalls_have_another_cause() {
        let outcome = simulate(&mut RoundPacer::default(), stalling_disk(BUDGET_PERIOD), HEAVY_LOAD, 90);
        assert!(outcome.delayed_rounds < outcome.rounds / 5, "{outcome:?}");
    }

    #[test]
    fn ends_limit_after_throttling_ends() {
        let (mut pacer, mut limited_disk) = (RoundPacer::default(), sliced_disk());
        let disk = |now: u64| if now < 5 * SECOND { limited_disk(now) } else { now + ROUND_TIME };
        let outcome = simulate(&mut pacer, disk, HEAVY_LOAD, 70);
        assert!(outcome.delayed_rounds > 0 && pacer.next_round_at().is_none(), "{outcome:?}, {pacer:?}");
    }
}
