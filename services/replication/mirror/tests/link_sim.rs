//! Seeded simulation of a link under crashes, network faults and clock jumps.
//!
//! Covers these faults from docs/internals/invariants.md: a long WAN outage (20), a lost region that returns (21) and a
//! stalled link (28). Also covers the link's part in producer retries (17) and region restores (22).

mod sim;

use sim::{Coverage, Simulation};

const DEFAULT_SEED_COUNT: u64 = 3_000;

/// Returns the seeds to run. `MERIDIAN_SEEDS` multiplies their number, and `MERIDIAN_SEED=n` selects a single one.
fn seeds_to_run(base_count: u64) -> std::ops::Range<u64> {
    let read_env_number = |name| std::env::var(name).ok().map(|n| n.parse::<u64>().expect("a number"));
    match read_env_number("MERIDIAN_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..base_count * read_env_number("MERIDIAN_SEEDS").unwrap_or(1),
    }
}

#[test]
fn mirror_is_prefix_of_origin_and_catches_up() {
    let mut coverage = Coverage::default();
    let seeds = seeds_to_run(DEFAULT_SEED_COUNT);
    let seed_count = seeds.end - seeds.start;
    for seed in seeds {
        coverage = Simulation::new(seed, coverage).run_with_recovery().1;
    }
    println!("{coverage:?}");
    if seed_count >= DEFAULT_SEED_COUNT {
        assert!(
            coverage.mirrored_frames > seed_count * 20 && coverage.stale_events > seed_count,
            "{coverage:?}"
        );
        let crashes_and_cuts = [
            coverage.source_crashes,
            coverage.mirror_crashes,
            coverage.connection_cuts,
            coverage.black_holes,
        ];
        let other_faults = [coverage.clock_jump_count, coverage.lost_reads, coverage.stall_count];
        assert!(
            crashes_and_cuts.into_iter().chain(other_faults).all(|occurrences| occurrences > seed_count / 10),
            "{coverage:?}"
        );
        assert!(
            coverage.behind_rejections > 0 && coverage.credit_overdrafts > seed_count / 10,
            "{coverage:?}"
        );
        let extra_connection_cases = [
            coverage.extra_connections_opened,
            coverage.extra_connections_lost,
            coverage.replica_moves,
            coverage.node_outages,
            coverage.credit_withdrawals,
        ];
        assert!(
            extra_connection_cases.into_iter().all(|occurrences| occurrences > seed_count / 10),
            "{coverage:?}"
        );
    }
}

#[test]
fn diverged_origin_faults_mirror_without_appending() {
    let mut coverage = Coverage::default();
    let seeds = seeds_to_run(DEFAULT_SEED_COUNT / 4);
    let seed_count = seeds.end - seeds.start;
    for seed in seeds {
        coverage = Simulation::new(seed, coverage).run_with_divergence().1;
    }
    println!("{coverage:?}");
    if seed_count > 1 {
        assert_eq!(coverage.divergence_faults + coverage.origin_shorter_faults, seed_count);
        assert!(
            coverage.divergence_faults > seed_count / 10 && coverage.origin_shorter_faults > seed_count / 10,
            "{coverage:?}"
        );
    }
}

#[test]
fn same_seed_gives_same_trace() {
    for seed in seeds_to_run(50) {
        let trace_for_seed = |seed| Simulation::new(seed, Coverage::default()).run_with_recovery().0;
        assert_eq!(trace_for_seed(seed), trace_for_seed(seed), "seed {seed}");
    }
    assert_ne!(
        Simulation::new(1, Coverage::default()).run_with_recovery().0,
        Simulation::new(2, Coverage::default()).run_with_recovery().0
    );
}
