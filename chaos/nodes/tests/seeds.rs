//! Runs the simulator as its users do.

#![cfg(target_arch = "x86_64")]

use std::process::Command;

#[track_caller]
fn simulator(args: &str, expected_code: i32) -> String {
    let output =
        Command::new(env!("CARGO_BIN_EXE_meridian-sim-nodes")).args(args.split(' ')).output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_eq!(output.status.code(), Some(expected_code), "{text}");
    text
}

/// The output ends with a hash of the schedule and of all network traffic.
#[test]
fn two_processes_give_the_same_trace() {
    let first = simulator("replay 1", 0);
    for expected in ["PowerLoss", "Corrupt", "restarts", "trace "] {
        assert!(first.contains(expected), "{first}");
    }
    assert_eq!(first, simulator("replay 1", 0));
}

#[test]
fn fixed_seeds_pass_and_no_workload_is_idle() {
    let report = simulator("run --from 2 --seeds 5", 0);
    for reached in [
        "bank: commit confirmed",
        "events: event read",
        "group: completion confirmed",
        "queue: dead letter read",
        "step: Failover: command succeeded",
        "node: restarted",
    ] {
        assert!(report.contains(reached), "no \"{reached}\" in\n{report}");
    }
}

#[test]
fn invalid_plan_is_rejected() {
    assert!(simulator("replay Cargo.toml", 2).contains("invalid plan Cargo.toml"));
}
