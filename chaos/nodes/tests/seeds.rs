//! Runs the simulator as its users do.

#![cfg(target_arch = "x86_64")]

use std::process::Command;

#[track_caller]
fn simulator(args: &[&str], expected_code: i32) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_meridian-sim-nodes")).args(args).output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_eq!(output.status.code(), Some(expected_code), "{text}");
    text
}

/// Runs the first seed whose plan has all of `features`, and checks that it was not idle.
fn first_seed_reaches(features: &[&str], counters: &[&str]) {
    next_seed_reaches("0", features, counters);
}

fn next_seed_reaches(from: &str, features: &[&str], counters: &[&str]) {
    let filters = features.iter().flat_map(|feature| ["--with", feature]);
    let report =
        simulator(&["run", "--from", from, "--seeds", "1"].into_iter().chain(filters).collect::<Vec<_>>(), 0);
    for counter in counters {
        let count = report.lines().find_map(|line| line.strip_suffix(counter)?.trim().parse::<u64>().ok());
        assert!(count > Some(0), "no \"{counter}\" in\n{report}");
    }
}

/// The output ends with a hash of the schedule and of all network traffic. Logging must not change it.
#[test]
fn two_processes_give_the_same_trace() {
    let first = simulator(&["replay", "261"], 0);
    for expected in ["PowerLoss", "Corrupt", "restarts", "trace "] {
        assert!(first.contains(expected), "{first}");
    }
    let directory = meridian_sim_hosts::create_run_directory().unwrap();
    let kept = directory.path().join("kept");
    let args = ["replay", "261", "--log", "info,meridian=debug", "--keep", kept.to_str().unwrap()];
    assert_eq!(first, simulator(&args, 0));
    assert!(std::fs::read_to_string(kept.join("us-1.log")).unwrap().contains("DEBUG"));
}

#[test]
fn size_reports_the_usage_of_each_node() {
    let report = simulator(&["size", "--regions", "2", "--nodes", "1", "--shards", "1"], 0);
    for (name, range) in [("messages/s", 2..200_u64), ("connections", 3..20), ("MiB of memory", 5..500)] {
        let (_, figures) = report.split_once(&format!("{name} per node: mean ")).expect(&report);
        assert!(range.contains(&figures.split_once(',').unwrap().0.parse::<u64>().unwrap()), "{report}");
    }
}

#[test]
fn bank_and_queue_run_through_a_failover() {
    first_seed_reaches(
        &["3 x 1", "authentication", "Bank on Home", "Queue", "DryRuns", "Kill us", "ForcedFailover us"],
        &[
            "at risk: sole copies checked",
            "bank: commit confirmed",
            "bank: lag checked",
            "dry runs: gained region predicted",
            "dry runs: lock held",
            "dry runs: nothing changed",
            "dry runs: refusal predicted",
            "dry runs: success predicted",
            "error texts: absent from the excluded region",
            "error texts: read in the stream's regions",
            "links: memory freed",
            "queue: dead letter read",
            "queue: lag checked",
            "recovery: home moved",
            "node: restarted",
        ],
    );
}

#[test]
fn events_group_and_backup_run_with_a_witness() {
    first_seed_reaches(
        &["2 x 1", "witness", "Events on Ordered", "Group", "Backup"],
        &[
            "events: event read",
            "group: completion confirmed",
            "group: lag checked",
            "group: redelivery flagged",
            "backup: restore finished",
        ],
    );
}

#[test]
fn retention_and_region_changes_run_on_a_full_disk() {
    first_seed_reaches(
        &["2 x 1", "Retention", "Regions", "FullDisk"],
        &["retention: event read", "regions: region added", "step: FullDisk"],
    );
}

#[test]
fn bank_and_queue_survive_the_loss_of_their_home() {
    first_seed_reaches(
        &["survives", "3 x 1", "Bank on Home", "Queue on Home", "MoveTenant", "LoseRegion home"],
        &[
            "bank: commit confirmed",
            "bank: lag checked",
            "queue: dead letter read",
            "queue: lag checked",
            "tenant: move finished: automatic",
            "step: LoseRegion: stayed down",
        ],
    );
}

#[test]
fn log_compaction_runs_through_a_failover() {
    next_seed_reaches(
        "84000",
        &["2 x 1", "min-regions 2, Compaction on Home", "Kill us"],
        &[
            "compaction: abort confirmed",
            "compaction: commit confirmed",
            "compaction: indexes rebuilt",
            "compaction: only surviving values found on disk",
            "compaction: table checked during the faults",
        ],
    );
}

/// The tests whose names start with `tiering_` run in the rotation.
#[test]
fn tiering_runs_through_crashes_and_a_hung_bucket() {
    next_seed_reaches(
        "90118",
        &["1 x 3", "HungBucket"],
        &[
            "bucket: node crashed",
            "tiering: deleted stream left the buckets",
            "tiering: events left the disks",
            "tiering: read by offset and time over both protocols",
            "tiering: run with cold reads",
        ],
    );
}

#[test]
fn tiering_erases_uploads_that_arrive_after_their_timeout() {
    next_seed_reaches("2153014", &["HungBucket"], &["tiering: HungBucket finished"]);
}

#[test]
fn tiering_mutant_is_caught() {
    assert!(simulator(&["mutants", "EvictBeforeUpload"], 0).contains("caught in run"));
}

/// The command tries the three isolated nodes before it reaches one that can store its audit record.
#[test]
fn zones_accept_an_audited_change_while_most_nodes_are_isolated() {
    let counters = ["zones: every partition written without a zone"];
    next_seed_reaches("2140008", &["zones aaabc", "authentication"], &counters);
}

/// The tests whose names start with `zones_` run in the rotation.
#[test]
fn zones_are_repaired_and_their_loss_is_survived() {
    next_seed_reaches(
        "130000",
        &["zones aabbcc", "set late", "short grace", "Events"],
        &[
            "zones: every partition written without a zone",
            "zones: node crashed during a repair",
            "zones: zone lost during a move",
        ],
    );
}

/// Runs in the rotation.
#[test]
fn balancing_settles_after_crashes() {
    next_seed_reaches(
        "120000",
        &["balancing, Events", "1 x 4", "PowerLoss"],
        &["balancing: faults began during moves", "balancing: region settled"],
    );
}

/// The tests whose names start with `conversions_` run in the rotation.
#[test]
fn conversions_between_kinds_survive_a_crash_after_each_step() {
    let crashes = ["begun", "fenced", "mirrored", "prepared", "ended"]
        .map(|step| ["Home", "Ordered"].map(|kind| format!("conversion: to {kind} crashed once {step}")));
    let mut counters: Vec<&str> = crashes.iter().flatten().map(String::as_str).collect();
    counters.extend(["conversion: Kafka offsets checked", "conversion: refused during a transaction"]);
    next_seed_reaches("700000", &["3 x 1", "11 conversions"], &counters);
}

/// A producer in `us` has batches in the lanes of `us` and `eu` when the tenant's first move freezes the order.
#[test]
fn conversions_keep_the_sequences_of_producers_in_a_failover_domain() {
    let features = ["4 conversions in eu, first to Ordered", "last to Survival"];
    next_seed_reaches("710171", &features, &["conversion: to Survival finished"]);
}

#[test]
fn conversions_let_a_busy_tenant_survive_a_region() {
    next_seed_reaches(
        "700000",
        &["3 x 1", "first to Survival", "Group", "Queue"],
        &[
            "conversion: to Survival finished",
            "conversion: Kafka offsets checked",
            "group: lag checked",
            "queue: lag checked",
        ],
    );
}

/// The tests whose names start with `moves_` run in the rotation.
fn moving_seed_reaches(features: &[&str], counters: &[&str]) {
    next_seed_reaches(
        "800000",
        &[features, &["only moves"]].concat(),
        &[counters, &["move: copies verified"]].concat(),
    );
}

#[test]
fn moves_survive_a_crash_after_each_step() {
    let counters = ["copying", "copied", "begun", "fenced", "prepared", "ended", "cleaned"]
        .map(|step| format!("move: crash once {step}"));
    for workload in ["Events on Regional", "Restriction on Regional"] {
        moving_seed_reaches(&["2 x 1", "7 stream moves", workload], &counters.each_ref().map(String::as_str));
    }
}

#[test]
fn moves_erase_an_excluded_region_which_can_return() {
    let counters = [
        "restriction: the excluded bucket had objects",
        "restriction: absent from the excluded region",
        "restriction: the region publishes again",
    ];
    for change in ["RestrictStream", "RestrictPooled", "RestrictTenant"] {
        moving_seed_reaches(&["3 x 1", "2 stream moves", "tiered", change], &counters);
    }
}

#[test]
fn moves_outlast_a_full_disk_an_outage_and_transactions() {
    for (workload, fault) in [
        ("Events", "FullDisk once copying"),
        ("Group", "crash once requested"),
        ("Bank", "crash once copying"),
    ] {
        moving_seed_reaches(
            &["3 x 1", "1 stream moves", "move Shards", workload, fault],
            &[&format!("move: {fault}")],
        );
    }
}

#[test]
fn moves_can_be_cancelled_or_replaced() {
    moving_seed_reaches(
        &["1 x 3", "Queue", "move Cancel", "move Race"],
        &["move: Cancel finished", "move: Race finished"],
    );
}

/// The rollback also takes the stream's new shards out of the placement.
#[test]
fn moves_survive_a_rollback_of_the_only_region() {
    next_seed_reaches("800640", &["recovery of a custodian", "tiered"], &["move: BucketRecovery finished"]);
}

/// The returning region is still filling its bucket when `verify --wait` starts.
#[test]
fn moves_are_verified_once_their_gaps_are_filled() {
    next_seed_reaches("2133002", &["tiered by size", "move Return"], &["move: copies verified"]);
}

#[test]
fn moves_with_a_deliberate_bug_are_caught() {
    simulator(&["mutants", "SwitchWithoutTail"], 0);
    assert!(simulator(&["mutants", "OldCopyNotPurged"], 0).contains("RestrictionsHold"));
}

/// The tests whose names start with `features_` run in the rotation.
#[test]
fn features_keep_idempotency_keys_through_failovers_and_log_compaction() {
    next_seed_reaches(
        "1001083",
        &["3 x 1", "survives", "compacted, Idempotency on Home"],
        &[
            "idempotency: checked with scope Cluster",
            "idempotency: duplicate from an earlier home",
            "idempotency: duplicate in another region",
            "idempotency: duplicate of a deleted event",
            "idempotency: duplicate of an unacknowledged event",
            "idempotency: other content refused",
            "tenant: move finished: forced",
        ],
    );
}

#[test]
fn features_keep_idempotency_keys_through_moves_and_expiry() {
    next_seed_reaches(
        "1000563",
        &["move Shards with AddPartitions", "Idempotency"],
        &["idempotency: duplicate acknowledged", "idempotency: indexes rebuilt", "step: AddPartitions"],
    );
    next_seed_reaches(
        "1000282",
        &["PlannedFailover", "expired, Idempotency on Home"],
        &["idempotency: duplicate from an earlier home", "idempotency: duplicate of a deleted event"],
    );
}

#[test]
fn features_keep_idempotency_keys_for_their_window() {
    next_seed_reaches(
        "1000239",
        &["3 x 1", "survives", "short window, Idempotency on Home"],
        &["idempotency: duplicate from an earlier home", "idempotency: expired key stored again"],
    );
}

#[test]
fn features_keep_idempotency_keys_through_conversions() {
    next_seed_reaches(
        "1000916",
        &["3 conversions", "last to Home", "Idempotency"],
        &["conversion: to Ordered finished", "idempotency: duplicate after a conversion to a home"],
    );
}

#[test]
fn features_filter_readers_and_groups_through_failovers() {
    next_seed_reaches(
        "1000988",
        &["survives", "filters", "Events on Home"],
        &[
            "events: filter failure reported",
            "events: filtered reader checked",
            "tenant: move finished: forced",
        ],
    );
    next_seed_reaches(
        "1001710",
        &["3 x 1", "filter change, filters, Group on Home"],
        &[
            "group: filter changed",
            "group: filter failure reported",
            "group: lag checked after events that do not match",
        ],
    );
}

#[test]
fn features_filter_trimmed_and_compacted_streams() {
    next_seed_reaches(
        "1004477",
        &["filters, Retention"],
        &["retention: filtered reader checked", "retention: trim confirmed"],
    );
    next_seed_reaches("1000113", &["filters, Compaction"], &["compaction: filtered reader checked"]);
}

#[test]
fn features_leave_no_removed_value_in_free_blocks() {
    next_seed_reaches("2150010", &["overwriting", "Compaction"], &["compaction: free blocks searched"]);
}

#[test]
fn features_erase_the_error_texts_of_a_deleted_queue_or_stream() {
    next_seed_reaches("2152067", &["DryRuns"], &["error texts: erased with their queue"]);
    next_seed_reaches("2152105", &["DryRuns"], &["error texts: erased with their stream"]);
}

fn incomplete_state_is_resolved(seed: &str, remedy: &str) {
    let counters = [
        "dry run refused",
        "group covered refused",
        "group readers refused",
        "queue workers refused",
        remedy,
    ];
    let counters = counters.map(|counter| format!("skipped state: {counter}"));
    next_seed_reaches(seed, &["skipped state"], &counters.each_ref().map(String::as_str));
}

#[test]
fn groups_refuse_incomplete_state_until_the_region_catches_up() {
    incomplete_state_is_resolved("2155470", "resolved by catching up");
}

#[test]
fn groups_refuse_incomplete_state_but_fail_over_to_another_region() {
    incomplete_state_is_resolved("2155990", "resolved by another region");
}

#[test]
fn groups_refuse_incomplete_state_until_its_origin_is_removed() {
    incomplete_state_is_resolved("2155616", "reported by the removal");
}

#[test]
fn groups_regain_the_commits_that_a_diverged_mirror_had_erased() {
    next_seed_reaches("2163212", &["diverged mirror"], &["mirrors: erased commit restored"]);
}

#[test]
fn groups_skip_nothing_in_a_region_that_has_not_mirrored_a_global_group() {
    let counters = [
        "found in another region",
        "replaced after an isolation",
        "name reused after a deletion",
        "changed in all regions",
        "rewind interrupted",
        "deletion interrupted",
    ];
    let counters = counters.map(|counter| format!("unmirrored groups: {counter}"));
    next_seed_reaches("2160181", &["unmirrored groups"], &counters.each_ref().map(String::as_str));
}

#[test]
fn groups_lose_a_confirmed_commit_if_incomplete_state_is_used() {
    assert!(simulator(&["mutants", "IncompleteStateUsed"], 0).contains("ConfirmedCommitsSurvive"));
}

#[test]
fn features_deliver_jobs_through_failovers_and_report_trimmed_ones() {
    next_seed_reaches(
        "1007233",
        &["survives", "Kafka jobs, filters, delivery times, trimmed, Queue on Home"],
        &[
            "queue: Kafka job acknowledged",
            "queue: distant job reported as lost",
            "queue: distant job waits",
            "queue: filter failure dead-lettered",
            "queue: job with a delivery time leased",
            "queue: trimmed job reported",
            "tenant: move finished: forced",
        ],
    );
}

#[test]
fn features_report_compacted_and_expired_jobs() {
    next_seed_reaches("1000492", &["delivery times, compacted, Queue"], &["queue: compacted job reported"]);
    next_seed_reaches(
        "1002917",
        &["delivery times, expired, Queue"],
        &["queue: distant job reported as lost"],
    );
}

#[test]
fn features_keep_acknowledged_events_of_a_lost_region_only_with_the_timeout_label() {
    next_seed_reaches(
        "2000000",
        &["3 x 1", "Durability"],
        &[
            "durability: Kafka write acknowledged",
            "durability: checked after a region's loss",
            "durability: retry deduplicated",
            "kafka: ProduceRequest retried",
        ],
    );

    let plan = serde_json::json!({
        "seed": 0, "regions": 3, "nodes_per_region": 1, "shards_per_region": 1, "round_trip_ms": 80,
        "resolution_ms": 10, "min_regions": 2, "witness": false, "authentication": false,
        "automatic_failover": false, "timeout_label": false, "workloads": [["Durability", "Regional"]],
        "steps": [{
            "at_ms": 3000, "for_ms": 6000, "after_confirmation": false,
            "action": "LoseRegion", "region": "us", "other_region": "eu",
        }],
    });
    let directory = meridian_sim_hosts::create_run_directory().unwrap();
    let file = directory.path().join("plan.json");
    std::fs::write(&file, plan.to_string()).unwrap();
    let output = simulator(&["replay", file.to_str().unwrap()], 1);
    for expected in ["AcknowledgedEventsAreInTwoRegions: no surviving region", "us-grpc", "us-kafka-acks=1"] {
        assert!(output.contains(expected), "{output}");
    }
}

#[test]
fn features_with_a_deliberate_bug_are_caught() {
    for (mutant, invariant) in [
        ("ReusedKeyAccepted", "IdempotencyKeysAreUnique"),
        ("FilterFailureHidden", "FilterFailuresAreReported"),
        ("ScheduledJobsForgotten", "LossesAreReported"),
    ] {
        let output = simulator(&["mutants", mutant], 0);
        assert!(output.contains(invariant), "{output}");
    }
}

#[test]
fn a_mutant_is_caught() {
    assert!(simulator(&["mutants", "CommitNotFenced"], 0).contains("OneOwnerAtATime"));
}

#[test]
fn invalid_input_is_rejected() {
    assert!(simulator(&["replay", "Cargo.toml"], 2).contains("invalid plan Cargo.toml"));
    assert!(simulator(&["mutants", "Nope"], 2).contains("no mutant named Nope"));
    assert!(simulator(&["run", "--with", "Nope"], 2).contains("no plan has"));
}
