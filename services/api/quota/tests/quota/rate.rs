//! Tests the rate limiter of a single node.

use std::time::Duration;

use meridian_quota::{Over, Pace, Rate, Share};

const fn at(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn alone(limit: u64) -> (Rate, Pace) {
    (Rate::default(), Pace::new(Share::of(limit, 0.0, &[], 1), at(0)))
}

#[test]
fn a_second_passes_at_once_however_long_nothing_was_taken() {
    let (rate, pace) = alone(10);
    for now in [at(0), at(3_600_000)] {
        let passes = || pace.over(rate.mark(), now).is_none().then(|| rate.take(&pace, now, 1));
        assert_eq!(std::iter::from_fn(passes).count(), 10);
    }
}

#[test]
fn a_batch_larger_than_the_burst_passes_and_is_paid_for() {
    let (rate, pace) = alone(1000);
    assert_eq!(pace.over(rate.mark(), at(0)), None);
    rate.take(&pace, at(0), 5000);
    assert_eq!(pace.over(rate.mark(), at(0)), Some(Over { excess: 4000, wait: at(4000) }));
    assert_eq!(pace.over(rate.mark(), at(3000)), Some(Over { excess: 1000, wait: at(1000) }));
    assert_eq!(pace.over(rate.mark(), at(4001)), None);
}

#[test]
fn who_waits_is_not_passed_by_what_is_taken_later() {
    let (rate, pace) = alone(1000);
    rate.take(&pace, at(0), 2000);
    let mark = rate.mark();
    rate.take(&pace, at(500), 9000);
    assert!(pace.over(mark, at(1001)).is_none() && pace.over(rate.mark(), at(1001)).is_some());
}

#[test]
fn zero_allows_nothing_and_the_largest_limit_everything() {
    let (rate, pace) = alone(0);
    assert_eq!(pace.over(rate.mark(), at(1_000_000)), Some(Over { excess: 1, wait: Duration::MAX }));
    let (rate, pace) = alone(u64::MAX);
    rate.take(&pace, at(1_000_000), 1 << 40);
    assert_eq!(pace.over(rate.mark(), at(1_000_000)), None);
}

#[test]
fn another_share_changes_nothing_of_what_is_owed() {
    let (rate, pace) = alone(1000);
    rate.take(&pace, at(0), 3000);
    let half = pace.changed(Share::of(1000, 2000.0, &[2000.0], 2), at(1000));
    assert_eq!((half.owed(rate.mark(), at(1000)), half.owed(rate.mark(), at(3000))), (2000.0, 1000.0));
}

#[test]
fn nonsense_of_other_nodes_is_no_demand() {
    let nonsense = [f64::NAN, f64::INFINITY, -5.0];
    assert_eq!(Share::of(1000, 700.0, &nonsense, 4), Share::of(1000, 700.0, &[], 4));
}

#[test]
fn nothing_is_lost_that_threads_take_at_once() {
    let (rate, pace) = alone(1000);
    std::thread::scope(|threads| {
        for _ in 0..4 {
            threads.spawn(|| (0..10_000).for_each(|_| rate.take(&pace, at(0), 3)));
        }
    });
    assert_eq!(pace.owed(rate.mark(), at(0)), 120_000.0);
}
