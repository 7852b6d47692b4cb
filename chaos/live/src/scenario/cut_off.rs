//! Tests that a node that lost acknowledged events cannot become leader on its own (fault 2). In a region of three
//! nodes, node A loses power before syncing events that B and C acknowledged. Meanwhile B is paused and C is isolated.
//! Once B or C returns, there must be a single log history with all acknowledged events. If the power loss tore A's last
//! write, elections need both B and C.

use std::time::Duration;

use rand::RngExt as _;
use rustix::process::Signal;

use crate::cluster::DiskKind;
use crate::disk::BlockedSyncOutcome;
use crate::error::ChaosError;
use crate::record::PublishLoad;
use crate::scenario::producers::block_volume_sync;
use crate::scenario::quorum::{US_REGION, three_node_cluster_spec};
use crate::scenario::{RunOptions, ScenarioHarness, ScenarioResult};

const NO_ACK_CHECK_DURATION: Duration = Duration::from_secs(4);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(40);
/// A starting node logs this after it has recovered its volume.
const STARTED_MESSAGE: &str = "memory is bounded by the configured limits";
const TORN_WRITE_MESSAGE: &str = "discarded the volume's last write";

pub fn run(options: RunOptions) -> ScenarioResult {
    ScenarioHarness::run(
        options,
        three_node_cluster_spec(DiskKind::PowerLossFs),
        PublishLoad::default(),
        |harness| {
            for round in 0..options.repeat_count(6, 2) {
                let leader = harness.wait_for_node_leading_most_shards()?;
                // Alternate between the leader and a follower.
                let crashed_node = if round % 2 == 0 {
                    leader
                } else {
                    harness.other_nodes(leader)[harness.rng.random_range(0..2)]
                };
                let (paused_node, isolated_node) = match harness.other_nodes(crashed_node)[..] {
                    [one, two] if harness.rng.random_bool(0.5) => (two, one),
                    [one, two] => (one, two),
                    _ => return Err(ChaosError::harness_failure("the region has three nodes")),
                };
                block_volume_sync(harness, crashed_node)?;
                // The syncs of `crashed_node` are blocked, so only the other two nodes durably store the events that are
                // acknowledged here.
                harness.wait_for_region_acks("us", 60, Duration::from_secs(30))?;
                harness.sleep_random(600);
                harness.cluster.node_mut(paused_node).signal(Signal::STOP);
                harness.cluster.node_mut(crashed_node).signal(Signal::KILL);
                harness
                    .cluster
                    .node(crashed_node)
                    .power_loss_fs()?
                    .release_syncs(BlockedSyncOutcome::SucceedWithoutSync);
                harness.cluster.isolate_from_nodes_and_clients(isolated_node)?;
                harness.cluster.node_mut(crashed_node).wait_for_exit(Duration::from_secs(30))?;
                harness.cut_power(&[crashed_node])?;
                harness.log_step(format!(
                    "{} is paused, {} is cut off",
                    harness.node_name(paused_node),
                    harness.node_name(isolated_node)
                ));
                let earlier_log = harness.cluster.node(crashed_node).read_log();
                harness.cluster.launch(crashed_node)?;
                let log = harness.wait_for_log(crashed_node, earlier_log.len(), STARTED_MESSAGE)?;
                let is_unsure = log.contains(TORN_WRITE_MESSAGE);
                // Let in-flight acks arrive.
                std::thread::sleep(Duration::from_millis(500));
                harness.expect_no_acks(NO_ACK_CHECK_DURATION)?;
                let led_shards =
                    harness.cluster.query_shard_leadership(US_REGION)?.shards_led_by(crashed_node);
                if !led_shards.is_empty() {
                    return Err(ChaosError::violation(format!(
                        "alone and behind, {} leads {led_shards:?}",
                        harness.node_name(crashed_node)
                    )));
                }
                let healed_at = harness.recorder.elapsed();
                let (first_restored, paused_first) =
                    if (round / 2) % 2 == 0 { (paused_node, true) } else { (isolated_node, false) };
                if paused_first || is_unsure {
                    harness.cluster.node_mut(paused_node).signal(Signal::CONT);
                }
                if !paused_first || is_unsure {
                    harness.cluster.firewall.unblock_all()?;
                }
                harness.log_step(match is_unsure {
                    true => "the last write was torn, so both nodes are back".to_owned(),
                    false => format!("{} is back", harness.node_name(first_restored)),
                });
                harness.wait_acks_resume(healed_at, RECOVERY_TIMEOUT)?;
                harness.log_step(format!(
                    "acks after {:.2?}",
                    harness.recorder.elapsed().saturating_sub(healed_at)
                ));
                harness.cluster.node_mut(paused_node).signal(Signal::CONT);
                harness.cluster.firewall.unblock_all()?;
                harness.cluster.wait_all_ready()?;
                harness.wait_healthy()?;
            }
            Ok(())
        },
    )
}
