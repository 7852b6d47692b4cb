//! Tests the rate limiter of a single node.

use std::time::Duration;

use meridian_quota::{NodeRateShare, RateCounter, RateExceeded, RateRefillClock};

const fn from_millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn single_node_limiter(limit: u64) -> (RateCounter, RateRefillClock) {
    (
        RateCounter::default(),
        RateRefillClock::new(NodeRateShare::from_debts(limit, 0.0, &[], 1), from_millis(0)),
    )
}

#[test]
fn burst_is_one_second_regardless_of_idle_time() {
    let (rate, clock) = single_node_limiter(10);
    for now in [from_millis(0), from_millis(3_600_000)] {
        let try_consume =
            || clock.check_rate(rate.snapshot(), now).is_none().then(|| rate.consume(&clock, now, 1));
        assert_eq!(std::iter::from_fn(try_consume).count(), 10);
    }
}

#[test]
fn oversized_batch_passes_and_creates_debt() {
    let (rate, clock) = single_node_limiter(1000);
    assert_eq!(clock.check_rate(rate.snapshot(), from_millis(0)), None);
    rate.consume(&clock, from_millis(0), 5000);
    assert_eq!(
        clock.check_rate(rate.snapshot(), from_millis(0)),
        Some(RateExceeded { excess_units: 4000, throttle_time: from_millis(4000) })
    );
    assert_eq!(
        clock.check_rate(rate.snapshot(), from_millis(3000)),
        Some(RateExceeded { excess_units: 1000, throttle_time: from_millis(1000) })
    );
    assert_eq!(clock.check_rate(rate.snapshot(), from_millis(4001)), None);
}

#[test]
fn later_usage_does_not_extend_throttle_time() {
    let (rate, clock) = single_node_limiter(1000);
    rate.consume(&clock, from_millis(0), 2000);
    let usage_snapshot = rate.snapshot();
    rate.consume(&clock, from_millis(500), 9000);
    assert!(
        clock.check_rate(usage_snapshot, from_millis(1001)).is_none()
            && clock.check_rate(rate.snapshot(), from_millis(1001)).is_some()
    );
}

#[test]
fn handles_zero_and_maximum_limits() {
    let (rate, clock) = single_node_limiter(0);
    assert_eq!(
        clock.check_rate(rate.snapshot(), from_millis(1_000_000)),
        Some(RateExceeded { excess_units: 1, throttle_time: Duration::MAX })
    );
    let (rate, clock) = single_node_limiter(u64::MAX);
    rate.consume(&clock, from_millis(1_000_000), 1 << 40);
    assert_eq!(clock.check_rate(rate.snapshot(), from_millis(1_000_000)), None);
}

#[test]
fn changing_share_preserves_debt() {
    let (rate, clock) = single_node_limiter(1000);
    rate.consume(&clock, from_millis(0), 3000);
    let half_share_clock =
        clock.with_share(NodeRateShare::from_debts(1000, 2000.0, &[2000.0], 2), from_millis(1000));
    assert_eq!(
        (
            half_share_clock.units_not_yet_refilled(rate.snapshot(), from_millis(1000)),
            half_share_clock.units_not_yet_refilled(rate.snapshot(), from_millis(3000))
        ),
        (2000.0, 1000.0)
    );
}

#[test]
fn ignores_invalid_peer_debts() {
    let invalid_debts = [f64::NAN, f64::INFINITY, -5.0];
    assert_eq!(
        NodeRateShare::from_debts(1000, 700.0, &invalid_debts, 4),
        NodeRateShare::from_debts(1000, 700.0, &[], 4)
    );
}

#[test]
fn counts_concurrent_consumption() {
    let (rate, clock) = single_node_limiter(1000);
    std::thread::scope(|threads| {
        for _ in 0..4 {
            threads.spawn(|| (0..10_000).for_each(|_| rate.consume(&clock, from_millis(0), 3)));
        }
    });
    assert_eq!(clock.units_not_yet_refilled(rate.snapshot(), from_millis(0)), 120_000.0);
}
