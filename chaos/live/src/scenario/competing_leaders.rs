//! Tests that a shard has at most one leader per epoch, even if two nodes compete for that epoch (fault 14).
//!
//! A leader is paused until it is declared dead, and the placement driver is paused in the middle of the election.
//! Another driver takes over the unfinished election, and then both paused nodes resume their work. This scenario
//! cannot produce two leaders in one epoch, so the simulator tests how a node reacts to that violation.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use rand::RngExt as _;
use rustix::process::Signal;

use crate::cluster::DiskKind;
use crate::error::ChaosError;
use crate::record::PublishLoad;
use crate::scenario::quorum::{US_REGION, three_node_cluster_spec};
use crate::scenario::{RunOptions, ScenarioHarness, ScenarioResult};

/// How long the leader is paused before the placement driver is paused too, so that an election is probably under way.
/// A node is declared dead after one second without contact.
const LEADER_PAUSE_RANGE_MS: std::ops::Range<u64> = 930..1150;
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(40);
const LEADERSHIP_POLL_INTERVAL: Duration = Duration::from_millis(30);

/// The nodes that claimed leadership, by shard and epoch.
type LeadersByShardAndEpoch = BTreeMap<(u32, u32), BTreeSet<usize>>;

pub fn run(options: RunOptions) -> ScenarioResult {
    ScenarioHarness::run(
        options,
        three_node_cluster_spec(DiskKind::Plain),
        PublishLoad::default(),
        |harness| {
            let mut claims = LeadersByShardAndEpoch::new();
            for _ in 0..options.repeat_count(10, 2) {
                let leadership = harness.wait_healthy()?;
                let driver_node_index = harness.cluster.placement_driver_node(US_REGION)?;
                let count_shards_led = |index: &usize| leadership.shards_led_by(*index).len();
                let busiest_leader =
                    harness.other_nodes(driver_node_index).into_iter().max_by_key(count_shards_led);
                let busiest_leader = busiest_leader
                    .ok_or_else(|| ChaosError::harness_failure("the region has three nodes"))?;
                let fault_injected_at = harness.recorder.elapsed();
                harness.cluster.node_mut(busiest_leader).signal(Signal::STOP);
                let leader_pause = Duration::from_millis(harness.rng.random_range(LEADER_PAUSE_RANGE_MS));
                std::thread::sleep(leader_pause);
                harness.cluster.node_mut(driver_node_index).signal(Signal::STOP);
                harness.cluster.node_mut(busiest_leader).signal(Signal::CONT);
                harness.log_fault(format!(
                "{}, which leads {} shards, stands still for {leader_pause:?}, and then {}, which drives placement",
                harness.node_name(busiest_leader),
                count_shards_led(&busiest_leader),
                harness.node_name(driver_node_index)
            ));
                let driver_pause_duration = Duration::from_millis(harness.rng.random_range(1500..4000));
                harness.watch_for_competing_leaders(&mut claims, driver_pause_duration)?;
                harness.cluster.node_mut(driver_node_index).signal(Signal::CONT);
                harness.log_step(format!("{} resumes", harness.node_name(driver_node_index)));
                harness.watch_for_competing_leaders(&mut claims, Duration::from_millis(1500))?;
                let stall = harness.wait_acks_resume(fault_injected_at, RECOVERY_TIMEOUT)?;
                harness.log_ack_stall("in all", stall);
            }
            harness.log_step(format!("{} epochs of shards were claimed, each by one", claims.len()));
            Ok(())
        },
    )
}

impl ScenarioHarness {
    /// Polls all nodes' leadership claims for `duration`, and fails if two claim the same epoch of a shard.
    fn watch_for_competing_leaders(
        &self,
        claims: &mut LeadersByShardAndEpoch,
        duration: Duration,
    ) -> Result<(), ChaosError> {
        let deadline = Instant::now() + duration;
        while Instant::now() < deadline {
            let leadership = self.cluster.query_shard_leadership(US_REGION)?;
            for index in leadership.shards_by_node.keys() {
                for claim in leadership.shards_led_by(*index) {
                    let claiming_nodes = claims.entry(claim).or_default();
                    claiming_nodes.insert(*index);
                    if claiming_nodes.len() > 1 {
                        return Err(ChaosError::violation(format!(
                            "of shard and epoch {claim:?}, {claiming_nodes:?} lead"
                        )));
                    }
                }
            }
            std::thread::sleep(LEADERSHIP_POLL_INTERVAL);
        }
        Ok(())
    }
}
