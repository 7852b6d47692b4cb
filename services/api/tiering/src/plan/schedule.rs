//! Chooses each stream's owner, and the time of its next upload.

use std::time::Duration;

use meridian_metadata::catalog::RetentionPolicy;
use meridian_types::settings::TieringPolicy;
use meridian_types::{NodeId, StreamId};

/// Chooses by rendezvous hashing, so that only a failed node's streams move. All releases must choose alike.
pub(crate) fn owner_of(stream: StreamId, nodes: &[NodeId]) -> Option<NodeId> {
    nodes.iter().copied().max_by_key(|node| {
        *blake3::hash([stream.0.to_le_bytes(), u64::from(node.0).to_le_bytes()].as_flattened()).as_bytes()
    })
}

/// An upload is due when the events that await it reach any of these limits.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UploadLimits {
    pub max_wait: Duration,
    pub max_bytes: u64,
    pub max_bytes_per_lane: u64,
}

impl UploadLimits {
    /// Events are uploaded when local retention would evict them, and well before the total retention deletes them.
    pub fn new(
        upload_within: Duration,
        segment_bytes: u64,
        local: &TieringPolicy,
        total: &RetentionPolicy,
    ) -> Self {
        let ages = [local.max_local_age, total.max_age.map(|age| age / 2)];
        let sizes = [local.max_local_bytes_per_lane, total.max_bytes_per_lane.map(|bytes| bytes / 2)];
        Self {
            max_wait: ages.into_iter().flatten().fold(upload_within, Duration::min),
            max_bytes: segment_bytes,
            max_bytes_per_lane: sizes.into_iter().flatten().fold(u64::MAX, u64::min),
        }
    }

    pub fn are_reached(&self, waited: Duration, lane_bytes: &[u64]) -> bool {
        waited >= self.max_wait
            || lane_bytes.iter().sum::<u64>() >= self.max_bytes
            || lane_bytes.iter().any(|bytes| *bytes >= self.max_bytes_per_lane)
    }
}
