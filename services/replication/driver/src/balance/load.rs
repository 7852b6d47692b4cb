//! Turns the nodes' load reports into a smoothed write rate for each shard.

use std::collections::{BTreeMap, BTreeSet};

use meridian_metadata::placement::Placement;
use meridian_types::{LeaderEpoch, NodeId, ShardId, Timestamp};

/// Time constant of the exponential moving average of write rates.
const SMOOTHING_SECONDS: f64 = 60.0;
/// The work of writing an event apart from its payload, expressed in payload bytes.
const EVENT_COST_BYTES: f64 = 64.0;

/// A node's report of its disk and shards, sent about every two seconds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LoadReport {
    pub node: NodeId,
    /// Size of the node's volume.
    pub used_bytes: u64,
    /// Free disk space beyond the reserve.
    pub free_bytes: u64,
    pub led_shards: BTreeMap<ShardId, ShardCounters>,
    /// Shards whose replica on this node is damaged or catching up.
    pub unready_shards: BTreeSet<ShardId>,
}

/// A leader's counters for one shard. They are comparable only within an epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardCounters {
    pub epoch: LeaderEpoch,
    pub written_bytes: u64,
    pub written_events: u64,
    /// Disk space that a replica needs. `None` until it has been measured.
    pub stored_bytes: Option<u64>,
}

/// Exponentially decaying sums. Dividing by `seconds` gives a rate that is unbiased from the first sample.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ShardLoad {
    bytes: f64,
    events: f64,
    seconds: f64,
    pub stored_bytes: Option<u64>,
}

impl ShardLoad {
    pub fn bytes_per_second(&self) -> f64 {
        self.bytes / self.seconds.max(1.0)
    }

    pub fn cost_per_second(&self) -> f64 {
        (self.bytes + self.events * EVENT_COST_BYTES) / self.seconds.max(1.0)
    }
}

#[derive(Debug, Default)]
pub(crate) struct LoadTable {
    reports: BTreeMap<NodeId, (LoadReport, Timestamp)>,
    shards: BTreeMap<ShardId, ShardLoad>,
}

impl LoadTable {
    pub fn record(&mut self, report: LoadReport, now: Timestamp) {
        for (shard, counters) in &report.led_shards {
            let load = self.shards.entry(*shard).or_default();
            load.stored_bytes = counters.stored_bytes.or(load.stored_bytes);
            if let Some((previous, received_at)) = self.reports.get(&report.node)
                && let Some(previous) = previous.led_shards.get(shard)
                && previous.epoch == counters.epoch
            {
                let seconds = now.0.saturating_sub(received_at.0) as f64 / 1_000.0;
                let decay = SMOOTHING_SECONDS / (SMOOTHING_SECONDS + seconds);
                load.bytes =
                    load.bytes * decay + counters.written_bytes.saturating_sub(previous.written_bytes) as f64;
                load.events = load.events * decay
                    + counters.written_events.saturating_sub(previous.written_events) as f64;
                load.seconds = load.seconds * decay + seconds;
            }
        }
        self.reports.insert(report.node, (report, now));
    }

    pub fn forget_removed(&mut self, placement: &Placement) {
        self.reports.retain(|node, _| placement.node(*node).is_some());
        self.shards.retain(|shard, _| placement.shard(*shard).is_some());
    }

    pub fn report(&self, node: NodeId) -> Option<&LoadReport> {
        self.reports.get(&node).map(|(report, _)| report)
    }

    pub fn shard(&self, shard: ShardId) -> ShardLoad {
        self.shards.get(&shard).copied().unwrap_or_default()
    }
}
