//! Scenarios in which power is lost: right after acks, during a sync, and after a restart that read unsynced data from
//! the page cache (faults 1, 7 and 37).

use std::time::{Duration, Instant};

use rand::RngExt as _;

use crate::cluster::{ClusterSpec, DiskKind};
use crate::disk::{BlockedSyncOutcome, PowerLossMode};
use crate::error::ChaosError;
use crate::record::PublishLoad;
use crate::scenario::quorum::US_REGION;
use crate::scenario::{RunOptions, ScenarioHarness, ScenarioResult};

/// Path pattern that matches the volume's data files.
pub(super) const VOLUME_FILE_PATTERN: &str = "volume/volume-";
pub(super) const SLOW_SYNC_DELAY: Duration = Duration::from_millis(120);
/// Duration of a sync on an ordinary disk.
const NORMAL_SYNC_DELAY: Duration = Duration::from_millis(15);
/// Time that the kernel may need to stop a killed process's threads.
const WAIT_FOR_KILLED_THREADS: Duration = Duration::from_millis(3);
const SYNC_WAIT_TIMEOUT: Duration = Duration::from_secs(60);

fn power_loss_cluster_spec() -> ClusterSpec {
    ClusterSpec { disk: DiskKind::PowerLossFs, ..ClusterSpec::default() }
}

impl ScenarioHarness {
    /// Randomly chooses between losing all unsynced data and losing part of it.
    pub(super) fn random_power_loss_mode(&mut self) -> PowerLossMode {
        if self.rng.random_bool(0.4) {
            PowerLossMode::AllUnsyncedData
        } else {
            PowerLossMode::RandomUnsyncedBlocks(self.rng.random())
        }
    }

    /// Simulates a simultaneous power loss on the given nodes.
    pub(super) fn cut_power(&mut self, indices: &[usize]) -> Result<(), ChaosError> {
        self.kill_and_abandon_syncs(indices)?;
        for index in indices {
            let power_loss_mode = self.random_power_loss_mode();
            let power_fs = self.cluster.node(*index).power_loss_fs()?;
            let (volume_bytes, total_bytes) =
                (power_fs.unsynced_bytes(VOLUME_FILE_PATTERN), power_fs.unsynced_bytes(""));
            power_fs.lose_power(power_loss_mode)?;
            let name = &self.cluster.node(*index).name;
            self.log_fault(format!(
                "power lost on {name}: {total_bytes} bytes, {volume_bytes} of the volume, {power_loss_mode:?}"
            ));
        }
        Ok(())
    }

    /// Kills the given nodes simultaneously and abandons their in-progress syncs.
    pub(super) fn kill_and_abandon_syncs(&mut self, indices: &[usize]) -> Result<(), ChaosError> {
        for index in indices {
            self.cluster.node_mut(*index).signal(rustix::process::Signal::KILL);
        }
        // Wait until the killed processes' threads have stopped. A power loss makes blocked syncs return without
        // effect, and a running thread would take that for success.
        std::thread::sleep(WAIT_FOR_KILLED_THREADS);
        for index in indices {
            self.cluster.node(*index).power_loss_fs()?.begin_power_loss();
        }
        for index in indices {
            self.cluster.node_mut(*index).wait_for_exit(Duration::from_secs(30))?;
        }
        Ok(())
    }

    /// Kills the node while it is blocked in a volume sync, so that its last write is not durable.
    pub(super) fn kill_during_volume_sync(&mut self, index: usize) -> Result<(), ChaosError> {
        // Slow the disk down first, so that events accumulate into one large write.
        self.cluster
            .node(index)
            .power_loss_fs()?
            .set_sync_delay(Some((VOLUME_FILE_PATTERN, SLOW_SYNC_DELAY)));
        std::thread::sleep(2 * SLOW_SYNC_DELAY);
        self.cluster.node(index).power_loss_fs()?.set_sync_delay(None);
        self.kill_during_next_sync(index, VOLUME_FILE_PATTERN)
    }

    /// Kills the node while it is blocked in a sync of a path that contains `pattern`.
    pub(super) fn kill_during_next_sync(&mut self, index: usize, pattern: &str) -> Result<(), ChaosError> {
        self.cluster.node(index).power_loss_fs()?.block_syncs(pattern);
        let deadline = Instant::now() + SYNC_WAIT_TIMEOUT;
        while self.cluster.node(index).power_loss_fs()?.blocked_sync_count() == 0 {
            if Instant::now() > deadline {
                return Err(ChaosError::harness_failure(format!(
                    "no sync of {pattern} comes that could be held"
                )));
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        // Let more events arrive, none of which may be acknowledged.
        self.sleep_random(60);
        self.cluster.node_mut(index).signal(rustix::process::Signal::KILL);
        self.cluster.node(index).power_loss_fs()?.release_syncs(BlockedSyncOutcome::SucceedWithoutSync);
        self.cluster.node_mut(index).wait_for_exit(Duration::from_secs(30))
    }
}

/// Fault 1: all nodes of all regions lose power simultaneously, right after an ack.
pub fn power_loss_after_acks(options: RunOptions) -> ScenarioResult {
    cut_power_after_acks(options, power_loss_cluster_spec())
}

/// Cuts the power of all nodes just after acknowledgements, in a region of three replicas.
pub fn power_loss_after_acks_replicated(options: RunOptions) -> ScenarioResult {
    cut_power_after_acks(options, ClusterSpec::replicated_region_with_mirror(3, DiskKind::PowerLossFs))
}

fn cut_power_after_acks(options: RunOptions, spec: ClusterSpec) -> ScenarioResult {
    ScenarioHarness::run(options, spec, PublishLoad::default(), |harness| {
        let all_nodes: Vec<usize> = (0..harness.cluster.node_count()).collect();
        for _ in 0..options.repeat_count(8, 2) {
            // Delay syncs, because a disk with no write in progress has nothing to lose.
            for index in &all_nodes {
                harness
                    .cluster
                    .node(*index)
                    .power_loss_fs()?
                    .set_sync_delay(Some((VOLUME_FILE_PATTERN, NORMAL_SYNC_DELAY)));
            }
            harness.sleep_random(700);
            harness.wait_for_more_acks(1)?;
            harness.cut_power(&all_nodes)?;
            for index in &all_nodes {
                harness.cluster.node(*index).power_loss_fs()?.set_sync_delay(None);
            }
            harness.restart(&all_nodes)?;
            harness.wait_for_more_acks(30)?;
            harness.wait_for_region_acks("us", 10, Duration::from_secs(60))?;
        }
        Ok(())
    })
}

/// Fault 7: one node loses power during a sync, which leaves its last write partly on disk.
pub fn power_loss_with_torn_write(options: RunOptions) -> ScenarioResult {
    let load = PublishLoad { padding_bytes: 3000, ..PublishLoad::default() };
    ScenarioHarness::run(options, power_loss_cluster_spec(), load, |harness| {
        for round in 0..options.repeat_count(10, 2) as usize {
            let victim = round % harness.cluster.node_count();
            harness.sleep_random(300);
            harness.kill_during_volume_sync(victim)?;
            let seed = harness.rng.random();
            let power_fs = harness.cluster.node(victim).power_loss_fs()?;
            let unsynced_bytes = power_fs.unsynced_bytes(VOLUME_FILE_PATTERN);
            power_fs.lose_power(PowerLossMode::RandomUnsyncedBlocks(seed))?;
            harness.log_fault(format!(
                "{} torn within a round of {unsynced_bytes} bytes",
                harness.cluster.node(victim).name
            ));
            harness.restart(&[victim])?;
            harness.wait_for_more_acks(30)?;
        }
        Ok(())
    })
}

/// Fault 37: a node is killed after a write but before its fsync. The node restarts, reads the unsynced write from the
/// page cache, and then loses power.
pub fn power_loss_before_sync(options: RunOptions) -> ScenarioResult {
    ScenarioHarness::run(options, power_loss_cluster_spec(), PublishLoad::default(), |harness| {
        for round in 0..options.repeat_count(6, 2) as usize {
            let victim = round % harness.cluster.node_count();
            let region = harness.cluster.regions()[victim].clone();
            harness.sleep_random(300);
            harness.kill_during_volume_sync(victim)?;
            let unsynced_bytes =
                harness.cluster.node(victim).power_loss_fs()?.unsynced_bytes(VOLUME_FILE_PATTERN);
            if unsynced_bytes == 0 {
                return Err(ChaosError::harness_failure(
                    "a node that was killed within a sync left nothing unsynced",
                ));
            }
            harness.log_fault(format!(
                "{} killed before its sync: {unsynced_bytes} bytes in the page cache",
                region
            ));
            harness.restart(&[victim])?;
            // Everything that the restarted node now serves or acknowledges must survive the power loss below, which
            // discards the page cache.
            harness.wait_for_region_acks(&region, 5, Duration::from_secs(60))?;
            harness.cluster.kill(&[victim])?;
            harness.cluster.node(victim).power_loss_fs()?.lose_power(PowerLossMode::AllUnsyncedData)?;
            harness.log_fault(format!("{region} loses power after its restart"));
            harness.restart(&[victim])?;
        }
        Ok(())
    })
}

/// Tests the loss of unsynced writes on a majority (fault 37 in docs/internals/invariants.md). Two of three replicas
/// are killed between a write and its sync. They restart and find the write in their page caches. Then all three
/// replicas lose power.
pub fn power_loss_before_sync_replicated(options: RunOptions) -> ScenarioResult {
    ScenarioHarness::run(
        options,
        ClusterSpec::replicated_region_with_mirror(3, DiskKind::PowerLossFs),
        PublishLoad::default(),
        |harness| {
            let us_nodes = harness.cluster.nodes_of(US_REGION);
            for round in 0..options.repeat_count(4, 1) as usize {
                harness.wait_healthy()?;
                let spared_node = us_nodes[round % us_nodes.len()];
                let victims: Vec<usize> =
                    us_nodes.iter().copied().filter(|index| *index != spared_node).collect();
                harness.sleep_random(300);
                for victim in &victims {
                    harness.kill_during_volume_sync(*victim)?;
                }
                let mut unsynced_bytes = 0;
                for victim in &victims {
                    unsynced_bytes +=
                        harness.cluster.node(*victim).power_loss_fs()?.unsynced_bytes(VOLUME_FILE_PATTERN);
                }
                harness.log_fault(format!(
                    "two of three killed before their sync: {unsynced_bytes} bytes in the page caches"
                ));
                harness.restart(&victims)?;
                // Every event that has been served or acknowledged by this point must survive the loss of the page cache.
                harness.wait_for_region_acks("us", 20, Duration::from_secs(60))?;
                harness.cluster.kill(&us_nodes)?;
                for index in &us_nodes {
                    harness
                        .cluster
                        .node(*index)
                        .power_loss_fs()?
                        .lose_power(PowerLossMode::AllUnsyncedData)?;
                }
                harness.log_fault("all three lose power after their restart");
                harness.restart(&us_nodes)?;
                harness.wait_for_region_acks("us", 20, Duration::from_secs(60))?;
            }
            Ok(())
        },
    )
}
