//! Measures this node's load and disk use for the balancer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use meridian_driver::{LoadReport, ShardCounters};
use meridian_metadata::placement::Placement;
use meridian_shard::ShardHost;
use meridian_types::{LeaderEpoch, NodeId, ShardId};
use meridian_wire::v1;
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// Measuring the shards' sizes reads the row of every lane, so the interval grows with their number.
const MIN_SIZE_SCAN_INTERVAL: Duration = Duration::from_secs(20);
const SIZE_SCAN_INTERVAL_PER_LANE: Duration = Duration::from_millis(1);

struct ShardSizes {
    /// Each shard's retained payload bytes, and its count of written bytes at that time.
    retained_and_written_bytes: BTreeMap<ShardId, (u64, u64)>,
    /// Volume bytes per payload byte.
    overhead_factor: f64,
    expires_at: Instant,
}

impl ShardSizes {
    /// Headers and padding can exceed this factor only in a volume so small that its size says nothing about them.
    const MAX_OVERHEAD_FACTOR: f64 = 4.0;

    fn measure(host: &ShardHost, now: Instant) -> Option<Self> {
        let mut bytes: BTreeMap<ShardId, (u64, u64)> = host
            .all_shards()
            .iter()
            .map(|shard| (shard.id, (0, shard.progress().totals.payload_bytes)))
            .collect();
        let mut interval = MIN_SIZE_SCAN_INTERVAL;
        for lane in host.lane_states() {
            let lane = lane.ok()?;
            bytes.entry(lane.shard).or_default().0 += lane.total_bytes.saturating_sub(lane.dropped_bytes);
            interval += SIZE_SCAN_INTERVAL_PER_LANE;
        }
        let (volume, payload_bytes) =
            (host.volume_usage(), bytes.values().map(|(retained, _)| retained).sum::<u64>());
        let factor =
            volume.total_bytes.saturating_sub(volume.dead_bytes) as f64 / payload_bytes.max(1) as f64;
        Some(Self {
            retained_and_written_bytes: bytes,
            overhead_factor: factor.clamp(1.0, Self::MAX_OVERHEAD_FACTOR),
            expires_at: now + interval,
        })
    }

    /// Assumes that everything written since the measurement is retained.
    fn estimate(&self, shard: ShardId, written_bytes: u64) -> Option<u64> {
        let (retained, written_before) = self.retained_and_written_bytes.get(&shard)?;
        Some(
            ((retained + written_bytes.saturating_sub(*written_before)) as f64 * self.overhead_factor) as u64,
        )
    }
}

/// Builds load reports. It reads the disk on other threads, so that a slow disk cannot delay a heartbeat.
#[derive(Default)]
pub(crate) struct LoadSampler {
    sizes: Option<ShardSizes>,
    size_scan: Option<JoinHandle<Option<ShardSizes>>>,
    used_and_free_bytes: Option<(u64, u64)>,
    space_query: Option<JoinHandle<Option<(u64, u64)>>>,
}

impl LoadSampler {
    /// Returns `None` until the disk has been measured.
    pub fn sample(&mut self, host: &Arc<ShardHost>, placement: &Placement) -> Option<v1::NodeLoadReport> {
        self.refresh_measurements(host, placement.nodes().count() > placement.replication_factor());
        let (used_bytes, free_bytes) = self.used_and_free_bytes?;
        let mut report = v1::NodeLoadReport { used_bytes, free_bytes, ..v1::NodeLoadReport::default() };
        for (shard, _) in placement.shards().filter(|(_, row)| row.members.contains(&host.local_node())) {
            let progress = host.get(shard).map(|handle| handle.progress());
            let Some(progress) = progress.filter(|progress| {
                progress.is_caught_up && !progress.is_in_doubt && progress.fault.is_none()
            }) else {
                report.unready_shards.push(shard.into());
                continue;
            };
            report.led_shards.extend(
                progress.leader_epoch.map(|epoch| v1::ShardLoadCounters {
                    shard: Some(shard.into()),
                    epoch: epoch.0,
                    written_bytes: progress.totals.payload_bytes,
                    written_events: progress.totals.event_count,
                    stored_bytes: self
                        .sizes
                        .as_ref()
                        .and_then(|sizes| sizes.estimate(shard, progress.totals.payload_bytes)),
                }),
            );
        }
        Some(report)
    }

    fn refresh_measurements(&mut self, host: &Arc<ShardHost>, can_move_replicas: bool) {
        self.used_and_free_bytes = take_result(&mut self.space_query).or(self.used_and_free_bytes);
        self.sizes = take_result(&mut self.size_scan).or(self.sizes.take()).filter(|_| can_move_replicas);
        if self.space_query.is_none() {
            let host = host.clone();
            self.space_query = Some(tokio::task::spawn_blocking(move || {
                Some((host.stored_bytes(), host.free_bytes().ok()?))
            }));
        }
        let now = Instant::now();
        if can_move_replicas
            && self.size_scan.is_none()
            && self.sizes.as_ref().is_none_or(|sizes| sizes.expires_at <= now)
        {
            let host = host.clone();
            self.size_scan = Some(tokio::task::spawn_blocking(move || ShardSizes::measure(&host, now)));
        }
    }
}

fn take_result<T>(task: &mut Option<JoinHandle<Option<T>>>) -> Option<T> {
    let result = task.as_mut()?.now_or_never()?;
    *task = None;
    result.ok()?
}

pub(crate) fn load_report_from_wire(node: NodeId, report: &v1::NodeLoadReport) -> LoadReport {
    let decode = |wire: &v1::ShardLoadCounters| {
        let counters = ShardCounters {
            epoch: LeaderEpoch(wire.epoch),
            written_bytes: wire.written_bytes,
            written_events: wire.written_events,
            stored_bytes: wire.stored_bytes,
        };
        Some((ShardId::try_from(wire.shard.as_ref()?).ok()?, counters))
    };
    LoadReport {
        node,
        used_bytes: report.used_bytes,
        free_bytes: report.free_bytes,
        led_shards: report.led_shards.iter().filter_map(decode).collect(),
        unready_shards: report
            .unready_shards
            .iter()
            .filter_map(|shard| ShardId::try_from(shard).ok())
            .collect(),
    }
}
