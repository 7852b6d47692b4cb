//! Tests the simulation itself: it is deterministic, reaches the expected coverage, finds no violation in the
//! unmodified cores, and catches mutants.

use std::collections::BTreeSet;
use std::ops::Range;

use meridian_sim::coverage::Coverage;
use meridian_sim::{mutants, run, seed_has_balancing, seed_has_planned_stops, topology};
use meridian_types::mutant::Mutant;

/// Returns the seeds to run. `MERIDIAN_SEED` selects a single seed, and `MERIDIAN_SEEDS` multiplies `base_count`.
fn seeds_to_run(base_count: u64) -> Range<u64> {
    let read_env_number = |name| std::env::var(name).ok().map(|n| n.parse::<u64>().expect("a number"));
    match read_env_number("MERIDIAN_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..base_count * read_env_number("MERIDIAN_SEEDS").unwrap_or(1),
    }
}

/// Returns the seeds to run that have a feature. Empty if `MERIDIAN_SEED` is set.
fn seeds_with(has_feature: fn(u64) -> bool, base_count: u64) -> impl Iterator<Item = u64> + Send {
    let count = if std::env::var("MERIDIAN_SEED").is_ok() { 0 } else { seeds_to_run(base_count).count() };
    (0..).filter(move |seed| has_feature(*seed)).take(count)
}

#[test]
fn same_seed_gives_identical_trace() {
    let feature_seeds =
        seeds_with(topology::seed_changes_topology, 4).chain(seeds_with(seed_has_planned_stops, 2));
    for seed in seeds_to_run(12).chain(feature_seeds) {
        let (first_run, second_run) =
            (run::run_history(seed, None, true), run::run_history(seed, None, true));
        assert!(first_run.trace_lines == second_run.trace_lines, "seed {seed}");
        assert_eq!(
            (first_run.trace_hash, first_run.event_count),
            (second_run.trace_hash, second_run.event_count),
            "seed {seed}"
        );
        assert_eq!(
            run::run_history(seed, None, false).trace_hash,
            first_run.trace_hash,
            "seed {seed}: kept or not"
        );
    }
    let hashes: BTreeSet<u128> = (0..12).map(|seed| run::run_history(seed, None, false).trace_hash).collect();
    assert_eq!(hashes.len(), 12, "each seed is another history");
}

#[test]
fn invariants_hold_and_coverage_is_complete() {
    check_histories(seeds_to_run(400), EXPECTED_COVERAGE);
}

#[test]
fn invariants_hold_while_regions_and_links_change() {
    check_histories(seeds_with(topology::seed_changes_topology, 100), EXPECTED_TOPOLOGY_COVERAGE);
}

#[test]
fn invariants_hold_with_two_rounds_in_flight() {
    let seeds = seeds_with(topology::seed_changes_topology, 24).map(|seed| seed + 1);
    check_histories(seeds, &["fault: crash with two rounds in flight"]);
}

#[test]
fn invariants_hold_during_planned_stops() {
    let coverage = check_histories(seeds_with(seed_has_planned_stops, 40), EXPECTED_PLANNED_STOP_COVERAGE);
    // Other faults also replace leaders, so a few completed handovers would not show that the driver acts on a stop.
    let completed = coverage.count("planned stop: handover completes");
    let timed_out = coverage.count("planned stop: handover times out");
    assert!(completed >= timed_out, "{completed} handovers completed, but {timed_out} timed out");
}

#[test]
fn invariants_hold_during_balancing() {
    check_histories(seeds_with(seed_has_balancing, 30), &["change: Balancing", "change: CancelMove"]);
}

#[test]
fn ended_shard_need_not_reach_frames_that_only_a_former_member_skipped() {
    check_histories([4_900_001_619].into_iter(), &[]);
}

#[test]
fn mirror_follower_commits_frames_that_its_new_leader_skipped() {
    check_histories([2_217_405, 2_219_308].into_iter(), &[]);
}

#[test]
fn frozen_leader_may_commit_a_frame_that_a_later_replica_set_has() {
    check_histories([2_301_912].into_iter(), &[]);
}

#[test]
fn shard_commits_after_an_outdated_probe_with_a_doubt() {
    check_histories([2_326_585].into_iter(), &[]);
}

#[test]
fn restored_region_recovers_frames_that_only_a_former_member_has() {
    check_histories([2_329_826].into_iter(), &["restore: frames are copied from a former replica"]);
}

/// Checks that no seed violates an invariant, and that a full run reaches every expected label.
fn check_histories(seeds: impl Iterator<Item = u64> + Send, expected_labels: &[&str]) -> Coverage {
    let is_full_run = std::env::var("MERIDIAN_SEED").is_err();
    let mut coverage = Coverage::default();
    run::run_histories(seeds, 2, None, |outcome| {
        let seed = outcome.seed;
        assert!(outcome.violation.is_none(), "MERIDIAN_SEED={seed}: {:?}", outcome.violation);
        assert!(!outcome.is_too_short(), "MERIDIAN_SEED={seed}: too little happens");
        coverage.merge(&outcome.coverage);
        true
    });
    let missing_labels: Vec<&str> =
        expected_labels.iter().copied().filter(|label| coverage.count(label) == 0).collect();
    assert!(!is_full_run || missing_labels.is_empty(), "never met: {missing_labels:?}");
    coverage
}

#[test]
fn checkers_catch_mutants() {
    // These mutants take hundreds of seeds or more to catch, so only `make sim-mutants` runs them.
    let rarely_caught_mutants = [Mutant::OneMajority, Mutant::DoubtCounts, Mutant::DoubtFollowsAtOnce];
    for mutant in Mutant::ALL.into_iter().filter(|mutant| !rarely_caught_mutants.contains(mutant)) {
        let (result, invariant) = (
            mutants::find_seed_exposing_mutant(mutant, 0, 600, 2),
            mutants::invariant_violated_by_mutant(mutant),
        );
        assert!(
            result.exposing_seed_and_violation.is_some(),
            "{mutant:?} is not caught by the checker of {invariant}"
        );
    }
}

/// Coverage labels that the seeds with planned stops must reach.
const EXPECTED_PLANNED_STOP_COVERAGE: &[&str] = &[
    "planned stop: crash during the handover",
    "planned stop: handover completes",
    "planned stop: handover is skipped",
    "planned stop: handover times out",
    "planned stop: no majority can take over",
    "planned stop: placement leadership is transferred",
    "planned stop: two nodes at once",
];

/// Coverage labels that the seeds with topology changes must reach.
const EXPECTED_TOPOLOGY_COVERAGE: &[&str] = &[
    "departure: a drained region is removed",
    "departure: a drained region leaves the stream",
    "departure: a removal is cancelled",
    "departure: the catalog rejects a removal",
    "link: Paused",
    "link: Throttled",
    "link: a shard is removed",
    "link: connected to a relay",
    "operation: a producer moves to another region",
    "operator: a region is restored",
    "process: stops because its region was removed",
    "reject: Closed",
    "residency: a rogue mirror fetches a shard",
    "residency: a rogue node requests a repair",
    "topology: AddRegion",
    "topology: AddRegionToStream",
    "topology: ForceRemoveRegion",
];

/// Coverage labels that a full run must reach.
const EXPECTED_COVERAGE: &[&str] = &[
    "disk: file passed at a start",
    "dropping: a log skips to a checkpoint",
    "dropping: event",
    "dropping: file released",
    "dropping: frames are stored again",
    "placement: others vote",
    "change: Begin",
    "change: Change",
    "change: Create",
    "change: Elect",
    "change: Learner dropped",
    "change: Learner named",
    "change: Settle",
    "copy's follower takes Applied",
    "copy's follower takes Committed",
    "copy's follower takes Connected",
    "copy's follower takes Elected",
    "copy's follower takes Fence",
    "copy's follower takes Fenced",
    "copy's follower takes Frames",
    "copy's follower takes Leads",
    "copy's follower takes Match",
    "copy's follower takes Mismatch",
    "copy's follower takes Probe",
    "copy's follower takes what it has flushed",
    "copy's leader takes Applied",
    "copy's leader takes Copy",
    "copy's leader takes Elected",
    "copy's leader takes Fence",
    "copy's leader takes Flushed",
    "copy's leader takes Probe",
    "copy's leader takes Skipped",
    "copy's leader takes what it has flushed",
    "damage: a file's header",
    "damage: a round in parts",
    "damage: frames",
    "damage: rounds of which nothing is known",
    "deposed driver takes something",
    "disk: a doubt is over",
    "disk: a round waits for room",
    "disk: frame replayed",
    "disk: index flushed",
    "disk: no room for a file ahead",
    "disk: round",
    "disk: torn round",
    "driver takes Changed",
    "driver takes Fenced",
    "driver takes Heard",
    "driver takes Refused",
    "driver takes Suspect",
    "driver takes Tick",
    "driver takes Wanted",
    "driver: Fence",
    "driver: Propose",
    "driver: Tell",
    "effect: Ack",
    "effect: Ack of a duplicate",
    "effect: Answer promised",
    "effect: Answer refused",
    "effect: Append",
    "effect: Apply",
    "effect: Doubt",
    "effect: Feed",
    "effect: Promise",
    "effect: Readable",
    "effect: Reject",
    "effect: Send",
    "effect: StopFeeding",
    "effect: Truncate",
    "end: a truncation's file released",
    "end: frame compared",
    "end: kept row compared",
    "fault: WAN cut",
    "fault: WAN cut for long",
    "fault: a leader crashes",
    "fault: a survivor stands still",
    "fault: a leader is cut off, and the disks of others go",
    "fault: ambush",
    "fault: an fsync fails",
    "fault: bits flip",
    "fault: clock jumps",
    "fault: connection reset",
    "fault: crash in the middle of a round",
    "fault: crash while files are released",
    "fault: crash while it starts",
    "fault: cut in one direction",
    "fault: disk full",
    "fault: isolated",
    "fault: power lost",
    "fault: power lost everywhere",
    "fault: process killed",
    "fault: process stopped",
    "fault: region lost, and back",
    "fault: several crash",
    "fault: slow disk",
    "fault: split",
    "fault: the disk fails",
    "fault: the disks of a majority are lost for good",
    "feed takes Advanced",
    "feed takes Credit",
    "feed takes Fetch",
    "feed takes Fetch of what is not there",
    "feed takes Left",
    "feed takes LookedUp",
    "feed takes Read",
    "feed takes Stop",
    "feed takes TellMarks",
    "feed: Mark",
    "feed: Push",
    "feed: Refuse",
    "follower takes Applied",
    "follower takes Committed",
    "follower takes Confirm",
    "follower takes Connected",
    "follower takes Elected",
    "follower takes Fence",
    "follower takes Fenced",
    "follower takes Frames",
    "follower takes Leads",
    "follower takes Match",
    "follower takes Mismatch",
    "follower takes Probe",
    "follower takes Skipped",
    "follower takes Publish",
    "follower takes Removed",
    "follower takes what it has flushed",
    "idle copy takes Applied",
    "idle copy takes Elected",
    "idle copy takes Fence",
    "idle copy takes Fenced",
    "idle copy takes Frames",
    "idle copy takes Leads",
    "idle copy takes Probe",
    "idle copy takes Promised",
    "idle copy takes Removed",
    "idle copy takes what it has flushed",
    "idle takes Applied",
    "idle takes Confirm",
    "idle takes Elected",
    "idle takes Fence",
    "idle takes Fenced",
    "idle takes Flushed",
    "idle takes Frames",
    "idle takes Leads",
    "idle takes Probe",
    "idle takes Promised",
    "idle takes Publish",
    "idle takes what it has flushed",
    "leader takes Applied",
    "leader takes Confirm",
    "leader takes Confirmed",
    "leader takes Elected",
    "leader takes Fence",
    "leader takes Fenced",
    "leader takes Flushed",
    "leader takes Keep",
    "leader takes Probe",
    "leader takes Publish",
    "leader takes Read",
    "leader takes what it has flushed",
    "leader, not ready, takes Applied",
    "leader, not ready, takes Elected",
    "leader, not ready, takes Fence",
    "leader, not ready, takes Flushed",
    "leader, not ready, takes Probe",
    "leader, not ready, takes Publish",
    "leader, not ready, takes Read",
    "leader, not ready, takes what it has flushed",
    "link takes Connected",
    "link takes Copy",
    "link takes Frames",
    "link takes Lost",
    "link takes Mark",
    "link takes Pong",
    "link takes Refused: behind",
    "link takes Refused: unknown shard",
    "link takes Tick",
    "link: Append",
    "link: Credit",
    "link: Durable",
    "link: Fetch",
    "link: Ping",
    "link: Reconnect",
    "link: Stop",
    "link: carries a past incarnation's shard",
    "link: connected",
    "link: one more connection",
    "link: swallowed",
    "network: another incarnation's process is refused",
    "network: answer lost",
    "network: doubled",
    "network: lost",
    "operation: acknowledged",
    "operation: a consumer is notified of a gap",
    "operation: consume",
    "operation: held back, for the past is not recovered",
    "operation: keep rows",
    "operation: linearizable read",
    "operation: producer renewed",
    "operation: publish",
    "operation: refused, the disk is full",
    "operation: retry of an old producer epoch",
    "operation: timed out",
    "operator: a region is restored",
    "operator: drain",
    "operator: join",
    "operator: move",
    "operator: set replication",
    "operator: trim",
    "operator: undrain",
    "placement: deposed",
    "placement: group leader",
    "placement: ordered after its proposer was deposed",
    "placement: proposal lost",
    "placement: refused, AlreadyElected",
    "placement: refused, Busy",
    "placement: refused, LastReplica",
    "placement: refused, NoRoom",
    "placement: refused, StaleEpoch",
    "placement: refused, VersionConflict",
    "process: restarts after a region restore",
    "reject: NotLeader",
    "reject: OutOfSequence",
    "reject: ProducerExpired",
    "reject: ProducerFenced",
    "repair: frames are stored again",
    "replica: asked placement what it has begun",
    "replica: begins to lead",
    "replica: looked up below the applied mark",
    "replica: producer loaded from the index",
];
