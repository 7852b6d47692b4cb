//! Measures a gateway's rate-limit check against the same check under a mutex. All threads share one limiter.

use std::hint::black_box;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use meridian_quota::{RateCounter, RateShare, RefillClock};

use super::{Figure, Scale, median};

const DECISIONS: u64 = 2_000_000;
const TURNS: usize = 5;
/// A limit high enough that no request is throttled.
const LIMIT: u64 = 1 << 40;

pub fn measure(scale: Scale) -> Vec<Figure> {
    let (started, pace) =
        (Instant::now(), RefillClock::new(RateShare::compute(LIMIT, 0.0, &[], 1), Duration::ZERO));
    let decide = |rate: &RateCounter, pace: &RefillClock, now| {
        if black_box(pace.throttle(rate.mark(), now)).is_none() {
            rate.consume(pace, now, 1024);
        }
    };
    let (rate, swapped) = (RateCounter::default(), ArcSwap::from_pointee(pace));
    let locked = Mutex::new((RateCounter::default(), pace));
    let lock_free = || decide(&rate, &swapped.load(), started.elapsed());
    let under_lock = || {
        let now = started.elapsed();
        if let Ok(locked) = locked.lock() {
            decide(&locked.0, &locked.1, now);
        }
    };
    let figure = |(threads, label)| {
        let decisions = scale.count(DECISIONS);
        let measure_pair = |_| {
            (
                nanos_per_decision(threads, decisions, &lock_free),
                nanos_per_decision(threads, decisions, &under_lock),
            )
        };
        let turns: Vec<(f64, f64)> = (0..TURNS).map(measure_pair).collect();
        let (ours, baseline) =
            (median(turns.iter().map(|pair| pair.0)), median(turns.iter().map(|pair| pair.1)));
        Figure {
            label: format!("a decision on a rate, on {label}; beside one under a mutex"),
            ours: format!("{ours:.0} ns"),
            baseline: format!("{baseline:.0} ns"),
            value: ours / baseline,
            bound: None,
        }
    };
    [(1, "one thread"), (2, "two threads at once")].map(figure).into()
}

/// Returns the mean time of one decision on one thread, in nanoseconds.
fn nanos_per_decision(threads: usize, decisions: u64, decide: &(impl Fn() + Sync)) -> f64 {
    let started = Instant::now();
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| (0..decisions).for_each(|_| decide()));
        }
    });
    started.elapsed().as_nanos() as f64 / decisions as f64
}
