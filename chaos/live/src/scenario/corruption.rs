//! Helpers for corruption scenarios: locating events on disk, reading damage metrics and checking what a node serves.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use meridian_sdk::types::{Lane, Offset};
use meridian_sdk::{Codec, LaneExtent, RangeDigest};
use rand::seq::IndexedRandom as _;

use crate::disk::{FileLocationsByWord, find_words_with_prefix};
use crate::error::{ChaosError, Context as _};
use crate::record::{HistoryEntryKind, NodeReadResult, PublishLoad, lane_name, read_stream_from_node};
use crate::scenario::ScenarioHarness;
use crate::scenario::harness::STREAM;

/// Time after which an acknowledged event is applied on every healthy node.
const MAX_APPLY_DELAY: Duration = Duration::from_secs(4);
const READ_TIMEOUT: Duration = Duration::from_secs(30);
const REPAIR_TIMEOUT: Duration = Duration::from_secs(90);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Returns an uncompressed load, so that event bytes can be found on disk.
pub(super) fn uncompressed_load() -> PublishLoad {
    PublishLoad { codec: Codec::None, ..PublishLoad::default() }
}

/// A node's corruption metrics.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CorruptionMetrics {
    /// Number of shards whose replica on this node may have lost the last frames of its log.
    pub in_doubt_shard_count: u64,
    /// Number of frames that the node refuses to serve.
    pub quarantined_frame_count: u64,
    /// Number of frames restored from another node.
    pub repaired_frame_count: u64,
}

/// An event and its location on one node's disk.
#[derive(Clone, Debug)]
pub(super) struct EventOnDisk {
    pub id: String,
    pub event_number: u64,
    pub lane: String,
    pub lane_offset: u64,
    pub file: PathBuf,
    pub file_offset: u64,
}

impl ScenarioHarness {
    /// Picks the node to corrupt by `victim_kind`: 0 is a follower, 1 the leader, and any other value the mirror
    /// region's node.
    pub(super) fn pick_node_to_corrupt(&mut self, victim_kind: u32) -> Result<usize, ChaosError> {
        let leader = self.wait_for_node_leading_most_shards()?;
        match victim_kind {
            0 => {
                let followers = self.other_nodes(leader);
                followers
                    .choose(&mut self.rng)
                    .copied()
                    .ok_or_else(|| ChaosError::harness_failure("no follower"))
            }
            1 => Ok(leader),
            _ => self.cluster.first_node_of("eu"),
        }
    }

    /// Waits for `ack_count` more acks in `us` and for those events to be applied. Returns the time at which they were
    /// acknowledged.
    pub(super) fn wait_acked_and_applied(&self, ack_count: u64) -> Result<Duration, ChaosError> {
        self.wait_for_region_acks("us", ack_count, Duration::from_secs(60))?;
        let acked_at = self.recorder.elapsed();
        std::thread::sleep(MAX_APPLY_DELAY);
        Ok(acked_at)
    }

    /// Returns the `us` events acknowledged before `acked_before` that occur exactly once in the node's volume, sorted
    /// by file and byte offset.
    pub(super) fn locate_events_on_disk(
        &self,
        index: usize,
        acked_before: Duration,
    ) -> Result<Vec<EventOnDisk>, ChaosError> {
        let cutoff_micros = acked_before.as_micros() as u64;
        let event_id_locations: FileLocationsByWord =
            find_words_with_prefix(&self.cluster.node(index).data_dir().join("volume"), b"us/0/")?;
        let mut located_events = Vec::new();
        for entry in self.recorder.entries()? {
            let HistoryEntryKind::PublishAcked { event_id: id, lane, offset: lane_offset, .. } = entry.kind
            else {
                continue;
            };
            let event_number = id.strip_prefix("us/0/").and_then(|event_number| event_number.parse().ok());
            if let (Some(event_number), Some([(file, byte_offset)])) =
                (event_number, event_id_locations.get(&id).map(Vec::as_slice))
                && entry.elapsed_micros < cutoff_micros
            {
                located_events.push(EventOnDisk {
                    id,
                    event_number,
                    lane,
                    lane_offset,
                    file: file.clone(),
                    file_offset: *byte_offset,
                });
            }
        }
        located_events.sort_unstable_by(|a, b| (&a.file, a.file_offset).cmp(&(&b.file, b.file_offset)));
        Ok(located_events)
    }

    /// Returns the node's damage metrics, or `None` if it is unreachable.
    pub(super) fn corruption_metrics(&self, index: usize) -> Option<CorruptionMetrics> {
        let read_metric = |name| self.cluster.metric_sum(index, name, "").map(|value| value as u64);
        Some(CorruptionMetrics {
            in_doubt_shard_count: read_metric("meridian_damaged_shards")?,
            quarantined_frame_count: read_metric("meridian_quarantined_frames")?,
            repaired_frame_count: read_metric("meridian_repaired_frames")?,
        })
    }

    /// Reads from one node and checks that every event is intact and at its acknowledged position.
    ///
    /// # Errors
    /// Fails if an event is corrupt or misplaced.
    pub(super) fn read_and_verify_events(
        &self,
        index: usize,
        timeout: Duration,
    ) -> Result<NodeReadResult, ChaosError> {
        let node_read = read_stream_from_node(&self.cluster, index, STREAM, timeout)?;
        let mut acked_positions: BTreeMap<String, (String, u64)> = BTreeMap::new();
        let mut published_ids = std::collections::BTreeSet::new();
        for entry in self.recorder.entries()? {
            match entry.kind {
                HistoryEntryKind::PublishRequested { event_id, .. } => drop(published_ids.insert(event_id)),
                HistoryEntryKind::PublishAcked { event_id, lane, offset, .. } => {
                    drop(acked_positions.insert(event_id, (lane, offset)))
                }
                _ => {}
            }
        }
        for (lane, rows) in &node_read.events_by_lane {
            for row in rows {
                let is_at_position = acked_positions
                    .get(&row.id)
                    .is_none_or(|position| *position == (lane.clone(), row.offset));
                if !published_ids.contains(&row.id) || !is_at_position {
                    let name = self.node_name(index);
                    return Err(ChaosError::violation(format!(
                        "{name} gives {} at {} of {lane}",
                        row.id, row.offset
                    )));
                }
            }
        }
        Ok(node_read)
    }

    /// Returns whether the node is the only one in its region.
    pub(super) fn is_alone_in_region(&self, index: usize) -> bool {
        self.cluster.nodes_of(self.cluster.node(index).region_and_node_number().0).len() == 1
    }

    /// Waits until the node serves every event and reports no damage. A node that is alone in its region may keep
    /// shards in doubt, because it cannot tell whether the damage hid their last frames.
    pub(super) fn wait_repaired(&self, index: usize) -> Result<CorruptionMetrics, ChaosError> {
        let deadline = Instant::now() + REPAIR_TIMEOUT;
        loop {
            let (read, metrics) =
                (self.read_and_verify_events(index, READ_TIMEOUT)?, self.corruption_metrics(index));
            if let (None, Some(metrics)) = (&read.error, metrics)
                && metrics.quarantined_frame_count == 0
                && (metrics.in_doubt_shard_count == 0 || self.is_alone_in_region(index))
            {
                return Ok(metrics);
            }
            if Instant::now() > deadline {
                return Err(ChaosError::violation(format!(
                    "{} is not repaired within {REPAIR_TIMEOUT:?}: {metrics:?}, {:?}\n{}",
                    self.node_name(index),
                    read.error,
                    self.cluster.node(index).log_tail()
                )));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Returns the extent of each of the node's lanes, retrying until it responds.
    pub(super) fn lane_extents(&self, index: usize) -> Result<BTreeMap<String, LaneExtent>, ChaosError> {
        let endpoint = self.cluster.endpoint(index);
        let lanes = self.cluster.client_runtime.run(async move {
            let admin = crate::cluster::single_node_client(endpoint, REQUEST_TIMEOUT)?.admin();
            admin.list_lanes(STREAM).await.context("listing lanes")
        })??;
        Ok(lanes.into_iter().map(|extent| (lane_name(&extent.lane), extent)).collect())
    }

    /// Has the node compute the digest of a lane range from its disk.
    pub(super) fn request_digest(
        &self,
        index: usize,
        lane: Lane,
        from: u64,
        end: Offset,
    ) -> Result<RangeDigest, ChaosError> {
        let endpoint = self.cluster.endpoint(index);
        self.cluster.client_runtime.run(async move {
            let admin = crate::cluster::single_node_client(endpoint, REQUEST_TIMEOUT)?.admin();
            admin.digest(STREAM, lane, Offset(from), end).await.context("reading a part of a lane")
        })?
    }
}
