//! Measures a gateway's rate-limit check against the same check under a mutex. All threads share one limiter.

use std::hint::black_box;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use meridian_quota::{Pace, Rate, Share};

use super::{Figure, Part, median};

const DECISIONS: u64 = 2_000_000;
const TURNS: usize = 5;
/// A limit high enough that no request is throttled.
const LIMIT: u64 = 1 << 40;

pub fn measure(part: Part) -> Vec<Figure> {
    let (began, pace) = (Instant::now(), Pace::new(Share::of(LIMIT, 0.0, &[], 1), Duration::ZERO));
    let decide = |rate: &Rate, pace: &Pace, now| {
        if black_box(pace.over(rate.mark(), now)).is_none() {
            rate.take(pace, now, 1024);
        }
    };
    let (rate, swapped) = (Rate::default(), ArcSwap::from_pointee(pace));
    let locked = Mutex::new((Rate::default(), pace));
    let free = || decide(&rate, &swapped.load(), began.elapsed());
    let under_lock = || {
        let now = began.elapsed();
        if let Ok(locked) = locked.lock() {
            decide(&locked.0, &locked.1, now);
        }
    };
    let figure = |(threads, named)| {
        let each = part.count(DECISIONS);
        let both = |_| (nanos(threads, each, &free), nanos(threads, each, &under_lock));
        let turns: Vec<(f64, f64)> = (0..TURNS).map(both).collect();
        let (ours, beside) = (median(turns.iter().map(|it| it.0)), median(turns.iter().map(|it| it.1)));
        Figure {
            what: format!("a decision on a rate, on {named}; beside one under a mutex"),
            ours: format!("{ours:.0} ns"),
            beside: format!("{beside:.0} ns"),
            value: ours / beside,
            bound: None,
        }
    };
    [(1, "one thread"), (2, "two threads at once")].map(figure).into()
}

/// Returns the mean time of one decision on one thread, in nanoseconds.
fn nanos(threads: usize, each: u64, decide: &(impl Fn() + Sync)) -> f64 {
    let began = Instant::now();
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| (0..each).for_each(|_| decide()));
        }
    });
    began.elapsed().as_nanos() as f64 / each as f64
}
