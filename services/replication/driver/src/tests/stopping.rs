//! Tests of the leadership transfer from a node that is stopping.

use super::*;

/// Has all three replicas promise the latest epoch. Node `longest` has one frame more than the others.
fn promise_all(harness: &mut Harness, longest: u32) {
    for node in 1..=3 {
        harness.promise_with_intact_log(node, log_end(1, if node == longest { 10 } else { 9 }));
    }
}

fn stop(harness: &mut Harness, node: u32) {
    harness.stopping_nodes = vec![node];
    harness.heartbeat_all();
}

#[test]
fn stopping_leader_is_replaced_and_keeps_its_replica() {
    let mirroring_origin = Origin::first(RegionId(2));
    for home_origin in [shard(0).origin, mirroring_origin] {
        let mut harness = Harness::with_leader(4, &[1, 2, 3], 1);
        harness.driver.config.local_origin = Some(home_origin);
        stop(&mut harness, 1);
        assert_eq!(harness.epochs_begun(), 1);
        promise_all(&mut harness, 1);
        harness.run_for_ms(1_000, &[1, 2, 3, 4]);
        assert!(harness.leader().is_some_and(|leader| leader.node != NodeId(1)), "{home_origin:?}");
        assert_eq!(harness.proposed_changes.len(), 2, "only the election: {:?}", harness.proposed_changes);
    }
}

#[test]
fn leader_stays_if_no_majority_keeps_running() {
    let mut harness = Harness::with_leader(3, &[1, 2, 3], 1);
    harness.stopping_nodes = vec![1, 2];
    harness.send_heartbeat(2);
    harness.run_for_ms(1_000, &[1, 2, 3]);
    assert_eq!(harness.epochs_begun(), 0);
}

#[test]
fn rolling_restart_does_not_wait_for_the_transfer_retry_interval() {
    let mut harness = Harness::with_leader(3, &[1, 2, 3], 1);
    for round in 1..=3 {
        let old_leader = harness.leader().unwrap().node;
        stop(&mut harness, old_leader.0);
        assert_eq!(harness.epochs_begun(), round);
        promise_all(&mut harness, old_leader.0);
        assert_ne!(harness.leader().unwrap().node, old_leader);
        harness.stopping_nodes.clear();
        *harness.boot_numbers.get_mut(&old_leader.0).unwrap() += 1;
        harness.run_for_ms(200, &[1, 2, 3]);
    }
}
