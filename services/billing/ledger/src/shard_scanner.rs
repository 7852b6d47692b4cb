//! Meters a shard's usage on the shard's leader. Decides when to scan the usage counters of the shard's lanes, and
//! turns the counters into usage frames.
//!
//! The caller publishes the frames in order, retrying each until it is stored. A caller that abandons a frame must
//! create a new [`ShardUsageScanner`]. Only the last frame of a scan sets `through_ms`, the time up to which all lanes
//! are reported.

use std::collections::HashMap;

use meridian_types::{NodeId, Origin, Seq, ShardId, TenantId, Timestamp};
use meridian_wire::v1;
use meridian_wire::v1::usage_frame::Frame;

use crate::time::{UsageWindowSchedule, add_ms};

/// Maximum lane readings in one usage frame. A reading takes at most 132 bytes, so the frame stays under 256 KiB.
const MAX_LANES_PER_FRAME: usize = 1_950;

/// Produces the usage readings of one shard for as long as this node stays its leader.
#[derive(Clone, Debug)]
pub struct ShardUsageScanner {
    node: NodeId,
    shard: ShardId,
    metering_start: Timestamp,
    window_schedule: UsageWindowSchedule,
    /// The values last reported for each (stream, partition, origin, generation), as the end offset and the byte counts.
    last_reported_lane_counters: HashMap<(u64, u32, Origin, u32), [u64; 5]>,
    /// The time of the last scan, and the number of lanes that had changed.
    last_scan_time_and_changed_lanes: Option<(Timestamp, usize)>,
}

impl ShardUsageScanner {
    pub fn new(node: NodeId, shard: ShardId, metering: &v1::Metering) -> Self {
        Self {
            node,
            shard,
            metering_start: Timestamp(metering.since_ms),
            window_schedule: UsageWindowSchedule::new(metering.window_ms).unwrap_or_default(),
            last_reported_lane_counters: HashMap::new(),
            last_scan_time_and_changed_lanes: None,
        }
    }

    /// Whether the shard should be scanned now: at the start, then once per reporting interval and at the end of each
    /// usage window.
    pub fn is_scan_due(&self, now: Timestamp) -> bool {
        let now = now.max(self.metering_start);
        self.last_scan_time_and_changed_lanes.is_none_or(|(scanned_at, changed_count)| {
            let next_scan_at = add_ms(
                scanned_at,
                self.window_schedule
                    .report_interval_ms_for_rows(changed_count, self.window_schedule.length_ms()),
            );
            now < scanned_at
                || now >= next_scan_at
                || self.window_schedule.window_start_of(now)
                    != self.window_schedule.window_start_of(scanned_at)
        })
    }

    /// Returns the usage frames that report a scan of the shard's lanes, covering its committed log through `seq`. The
    /// caller must read the clock for `now` before it reads the lanes. The first scan must include all lanes; later
    /// scans may omit unchanged lanes.
    pub fn scan(
        &mut self,
        now: Timestamp,
        seq: Seq,
        lanes: impl IntoIterator<Item = v1::LaneReading>,
    ) -> Vec<v1::UsageFrame> {
        let now = now.max(self.metering_start);
        let mut changed_lanes: Vec<_> =
            lanes.into_iter().filter(|lane| lane.tenant != TenantId::SYSTEM.0).collect();
        changed_lanes.retain(|lane| {
            let lane_counters = [lane.end, lane.bytes, lane.kept_bytes, lane.tiered_bytes, lane.filled_bytes];
            let key = (
                lane.stream,
                lane.partition,
                crate::lane::origin_of_reading(lane, self.shard),
                lane.generation,
            );
            self.last_reported_lane_counters.insert(key, lane_counters) != Some(lane_counters)
        });
        let previous_scan = self
            .last_scan_time_and_changed_lanes
            .replace((now, changed_lanes.len()))
            .map(|(scanned_at, _)| scanned_at);
        if changed_lanes.is_empty()
            && previous_scan.is_some_and(|scanned_at| {
                self.window_schedule.window_start_of(scanned_at) == self.window_schedule.window_start_of(now)
            })
        {
            return Vec::new();
        }
        let frame_count = changed_lanes.len().div_ceil(MAX_LANES_PER_FRAME).max(1);
        let mut chunks = changed_lanes.chunks(MAX_LANES_PER_FRAME);
        let build_readings = |number| v1::ShardReadings {
            origin: Some(self.shard.origin.into()),
            shard: self.shard.no.0.into(),
            node: self.node.0,
            seq: seq.0,
            window_ms: self.window_schedule.window_start_for_counts(previous_scan.unwrap_or(now), now).0,
            at_ms: now.0,
            through_ms: if number == frame_count { now.0 } else { 0 },
            lanes: chunks.next().unwrap_or_default().to_vec(),
        };
        (1..=frame_count)
            .map(build_readings)
            .map(|readings| v1::UsageFrame { frame: Some(Frame::Readings(readings)) })
            .collect()
    }
}
