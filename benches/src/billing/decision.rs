//! Measures how long a gateway's rate-limit check takes when many threads share one limiter. The baseline is the same
//! check under a mutex.

use std::hint::black_box;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use meridian_quota::{NodeRateShare, RateCounter, RateRefillClock};

use super::{BenchMeasurement, WorkloadScale, median};

const QUOTA_CHECKS_PER_THREAD: u64 = 2_000_000;
const REPETITIONS: usize = 5;
/// A limit high enough that no request is throttled.
const UNREACHABLE_RATE_LIMIT_PER_SEC: u64 = 1 << 40;

pub fn measure(scale: WorkloadScale) -> Vec<BenchMeasurement> {
    let (started, refill_clock) = (
        Instant::now(),
        RateRefillClock::new(
            NodeRateShare::from_debts(UNREACHABLE_RATE_LIMIT_PER_SEC, 0.0, &[], 1),
            Duration::ZERO,
        ),
    );
    let check_and_consume_quota = |counter: &RateCounter, refill_clock: &RateRefillClock, now| {
        if black_box(refill_clock.check_rate(counter.snapshot(), now)).is_none() {
            counter.consume(refill_clock, now, 1024);
        }
    };
    let (counter, shared_clock) = (RateCounter::default(), ArcSwap::from_pointee(refill_clock));
    let locked_limiter = Mutex::new((RateCounter::default(), refill_clock));
    let decide_lock_free = || check_and_consume_quota(&counter, &shared_clock.load(), started.elapsed());
    let decide_under_lock = || {
        let now = started.elapsed();
        if let Ok(locked_limiter) = locked_limiter.lock() {
            check_and_consume_quota(&locked_limiter.0, &locked_limiter.1, now);
        }
    };
    let build_figure = |(threads, label)| {
        let decision_count = scale.scale_count(QUOTA_CHECKS_PER_THREAD);
        let measure_pair = |_| {
            (
                nanos_per_rate_limit_check(threads, decision_count, &decide_lock_free),
                nanos_per_rate_limit_check(threads, decision_count, &decide_under_lock),
            )
        };
        let sample_pairs: Vec<(f64, f64)> = (0..REPETITIONS).map(measure_pair).collect();
        let (lock_free_nanos, mutex_nanos) =
            (median(sample_pairs.iter().map(|pair| pair.0)), median(sample_pairs.iter().map(|pair| pair.1)));
        BenchMeasurement {
            label: format!("a decision on a rate, on {label}; compared with one under a mutex"),
            measured_text: format!("{lock_free_nanos:.0} ns"),
            baseline_text: format!("{mutex_nanos:.0} ns"),
            value_checked_against_target: lock_free_nanos / mutex_nanos,
            target_bound: None,
        }
    };
    [(1, "one thread"), (2, "two threads at once")].map(build_figure).into()
}

/// Calls `decide` `decisions` times on each of `threads` concurrent threads, and returns the mean duration of one call
/// in nanoseconds.
fn nanos_per_rate_limit_check(threads: usize, decisions: u64, decide: &(impl Fn() + Sync)) -> f64 {
    let started = Instant::now();
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| (0..decisions).for_each(|_| decide()));
        }
    });
    started.elapsed().as_nanos() as f64 / decisions as f64
}
