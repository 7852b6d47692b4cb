//! A shard leader's readings: which lanes have changed, and when that is told.
//!
//! Flows in: lanes as the index has them, and the time. Flows out: frames, each of which the shell publishes until it is stored, in
//! their order. Where it gives one up, it makes a new reader. Must never say `through_ms` before all lanes of a look are told.

use std::collections::HashMap;

use meridian_types::{NodeId, Seq, ShardId, TenantId, Timestamp};
use meridian_wire::v1;
use meridian_wire::v1::usage_frame::Frame;

use crate::time::{Windows, after};

/// A lane takes 85 bytes at most, so a frame stays under 256 KiB.
const FRAME_LANES: usize = 2_500;

/// Reads one shard for one leadership.
#[derive(Clone, Debug)]
pub struct Reader {
    node: NodeId,
    shard: ShardId,
    since: Timestamp,
    windows: Windows,
    /// End, bytes and kept bytes, by stream and partition.
    told: HashMap<(u64, u32), [u64; 3]>,
    /// When it looked last, and how many lanes had changed.
    looked: Option<(Timestamp, usize)>,
}

impl Reader {
    /// One that has told nothing.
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

    /// Whether it is time to look: at once, then once an interval, and when a window is over.
    pub fn is_due(&self, now: Timestamp) -> bool {
        let now = now.max(self.since);
        self.looked.is_none_or(|(at, lanes)| {
            let next = after(at, self.windows.stretched(lanes, self.windows.length()));
            now < at || now >= next || self.windows.of(now) != self.windows.of(at)
        })
    }

    /// The frames of a look at committed frames through `seq`. `now` is taken before the lanes are read. The first look has all lanes
    /// of the shard; later ones may leave out those that have not changed.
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
