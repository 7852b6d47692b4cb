//! Enables the balancer with very short delays and shifting loads, so that its moves race with every kind of fault.
//! Publishes are not paused, and replicas are always reported as ready.

use std::collections::BTreeSet;
use std::time::Duration;

use meridian_driver::{DriverConfig, DriverInput, Heartbeat, LoadReport, ShardCounters};
use meridian_types::NodeId;

use super::SimCluster;

/// Lower seeds do not balance, so that the seeds known to expose mutants still expose them.
const FIRST_SEED_WITH_BALANCING: u64 = 30_000;
const DISK_BYTES: u64 = 1_000;

pub fn seed_has_balancing(seed: u64) -> bool {
    seed >= FIRST_SEED_WITH_BALANCING && seed.is_multiple_of(5)
}

pub(super) fn with_short_delays(config: DriverConfig) -> DriverConfig {
    DriverConfig {
        balance_interval: Duration::from_millis(50),
        balance_settling_time: Duration::from_millis(50),
        ..config
    }
}

/// Gives the drivers on `recipient` a load report of the heartbeat's sender.
pub(super) fn report_load(cluster: &mut SimCluster, recipient: NodeId, heartbeat: &Heartbeat) {
    if !seed_has_balancing(cluster.seed) {
        return;
    }
    // A run has few shards, so each node's disk in turn is reported as too small, which forces further moves.
    let is_disk_small = !cluster.faults_stopped
        && (cluster.now_us / 2_000_000 + u64::from(heartbeat.node.0)).is_multiple_of(5);
    let led_shards = heartbeat.led_shards.iter().map(|report| {
        let counters = ShardCounters {
            epoch: report.epoch,
            written_bytes: 0,
            written_events: report.durable_seq.0,
            stored_bytes: Some(1),
        };
        (report.shard, counters)
    });
    let report = LoadReport {
        node: heartbeat.node,
        used_bytes: 0,
        free_bytes: if is_disk_small { 1 } else { DISK_BYTES },
        led_shards: led_shards.collect(),
        unready_shards: BTreeSet::new(),
    };
    cluster.step_drivers_on(recipient, &DriverInput::BalancingBlocked(None));
    cluster.step_drivers_on(recipient, &DriverInput::Load(report));
}
