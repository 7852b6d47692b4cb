//! Turns a shard leader's lane readings into usage frames, and decides when to scan.
//!
//! The caller publishes the frames in order, retrying each until it is stored. If it abandons a frame, it must create a
//! new reader. Only the last frame of a scan sets `through_ms`.

use std::collections::HashMap;

use meridian_types::{NodeId, Seq, ShardId, TenantId, Timestamp};
use meridian_wire::v1;
use meridian_wire::v1::usage_frame::Frame;

use crate::time::{Windows, after};

/// A lane takes 85 bytes at most, so a frame stays under 256 KiB.
const FRAME_LANES: usize = 2_500;

/// Scans one shard for one term of leadership.
#[derive(Clone, Debug)]
pub struct Reader {
    node: NodeId,
    shard: ShardId,
    since: Timestamp,
    windows: Windows,
    /// The last reported end offset, bytes and stored bytes, by stream and partition.
    told: HashMap<(u64, u32), [u64; 3]>,
    /// The time of the last scan, and the number of lanes that had changed.
    looked: Option<(Timestamp, usize)>,
}

impl Reader {
    pub fn new(node: NodeId, shard: ShardId, metering: &v1::Metering) -> Self {
        Self {
            node,
            shard,
            since: Timestamp(metering.since_ms),
            windows: Windows::new(metering.window_ms).unwrap_or_default(),
            told: HashMap::new(),
            looked: None,
        }
    }

    /// Whether a scan is due: at the start, then once per interval and at the end of each window.
    pub fn is_due(&self, now: Timestamp) -> bool {
        let now = now.max(self.since);
        self.looked.is_none_or(|(at, lanes)| {
            let next = after(at, self.windows.stretched(lanes, self.windows.length()));
            now < at || now >= next || self.windows.of(now) != self.windows.of(at)
        })
    }

    /// Returns the frames for a scan of the shard's committed frames through `seq`. Take `now` before reading the
    /// lanes. The first scan must include all lanes; later ones may omit unchanged lanes.
    pub fn look(
        &mut self,
        now: Timestamp,
        seq: Seq,
        lanes: impl IntoIterator<Item = v1::LaneReading>,
    ) -> Vec<v1::UsageFrame> {
        let now = now.max(self.since);
        let mut changed: Vec<_> =
            lanes.into_iter().filter(|lane| lane.tenant != TenantId::SYSTEM.0).collect();
        changed.retain(|lane| {
            let state = [lane.end, lane.bytes, lane.kept_bytes];
            self.told.insert((lane.stream, lane.partition), state) != Some(state)
        });
        let earlier = self.looked.replace((now, changed.len())).map(|(at, _)| at);
        if changed.is_empty() && earlier.is_some_and(|at| self.windows.of(at) == self.windows.of(now)) {
            return Vec::new();
        }
        let frames = changed.len().div_ceil(FRAME_LANES).max(1);
        let mut chunks = changed.chunks(FRAME_LANES);
        let frame = |number| v1::ShardReadings {
            origin: Some(self.shard.origin.into()),
            shard: self.shard.no.0.into(),
            node: self.node.0,
            seq: seq.0,
            window_ms: self.windows.between(earlier.unwrap_or(now), now).0,
            at_ms: now.0,
            through_ms: if number == frames { now.0 } else { 0 },
            lanes: chunks.next().unwrap_or_default().to_vec(),
        };
        (1..=frames).map(frame).map(|frame| v1::UsageFrame { frame: Some(Frame::Readings(frame)) }).collect()
    }
}
