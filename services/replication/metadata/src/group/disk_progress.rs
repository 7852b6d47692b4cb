//! Detects disk rollbacks from the progress counts in the headers of Raft requests.
//!
//! A node stores each count before it sends it. A process that starts below a count of another process of the same node
//! has therefore lost writes. The file has one record per node, little endian, with the local node first as node 0:
//!
//! | offset | bytes | field |
//! | --- | --- | --- |
//! | 0 | 8 each | run ID, start count and count |
//! | 24 | 4 | node ID |
//! | 28 | 4 | crc32c of bytes 0..28 |
//!
//! No record crosses a sector, so the file can be overwritten in place. A damaged record counts as zero.

use std::collections::BTreeMap;

use bytes::{Buf as _, BufMut as _};
use meridian_types::NodeId;
use meridian_wire::v1::RaftDiskProgress;
use parking_lot::Mutex;
use tokio::sync::Notify;

const PROGRESS_RECORD_BYTES: usize = 32;
/// Added to the count after a rollback, because other nodes may have seen more than the one that revealed it.
const COUNT_INCREASE_AFTER_ROLLBACK: u64 = 1 << 32;

/// The progress counts of this node and its peers, shared by the node's Raft groups. The caller does the I/O.
#[derive(Debug, Default)]
pub struct DiskProgress {
    state: Mutex<ProgressCounts>,
    rollback_detected: Notify,
}

#[derive(Debug, Default)]
struct ProgressCounts {
    local: RaftDiskProgress,
    peers: BTreeMap<NodeId, RaftDiskProgress>,
    /// The highest count that a peer has seen from an earlier process of this node.
    earlier_count: u64,
}

impl DiskProgress {
    /// Decodes the file for a new process, whose `run_id` must be random.
    pub fn decode(file: &[u8], run_id: u64) -> Self {
        let mut state = ProgressCounts::default();
        for (index, record) in file.as_chunks::<PROGRESS_RECORD_BYTES>().0.iter().enumerate() {
            let mut record = record.as_slice();
            let crc = crc32c::crc32c(&record[..PROGRESS_RECORD_BYTES - 4]);
            let progress = RaftDiskProgress {
                run_id: record.get_u64_le(),
                start_count: record.get_u64_le(),
                count: record.get_u64_le(),
            };
            let node = NodeId(record.get_u32_le());
            if record.get_u32_le() != crc {
                continue;
            }
            if index == 0 {
                state.local = progress;
            } else {
                state.peers.entry(node).or_insert(progress);
            }
        }
        state.local = RaftDiskProgress { run_id, start_count: state.local.count, count: state.local.count };
        Self { state: Mutex::new(state), rollback_detected: Notify::new() }
    }

    /// Encodes the file, with `count` as the local count.
    pub fn encode(&self, count: u64) -> Vec<u8> {
        let state = self.state.lock();
        let peers = state.peers.iter().map(|(node, progress)| (node.0, *progress));
        let mut file: Vec<u8> = Vec::new();
        for (node, progress) in std::iter::once((0, RaftDiskProgress { count, ..state.local })).chain(peers) {
            let start = file.len();
            file.put_u64_le(progress.run_id);
            file.put_u64_le(progress.start_count);
            file.put_u64_le(progress.count);
            file.put_u32_le(node);
            let crc = crc32c::crc32c(&file[start..]);
            file.put_u32_le(crc);
        }
        file
    }

    pub fn count(&self) -> u64 {
        self.local().count
    }

    /// Sets the local count, which must be synced.
    pub fn advance_to(&self, count: u64) {
        self.state.lock().local.count = count;
    }

    /// If a peer has revealed that this node's disk was rolled back, returns the count from which to continue.
    pub fn count_after_rollback(&self) -> Option<u64> {
        let state = self.state.lock();
        (state.earlier_count > state.local.start_count)
            .then(|| state.earlier_count.saturating_add(COUNT_INCREASE_AFTER_ROLLBACK))
    }

    /// Wakes one task when a peer reveals a rollback.
    pub async fn rollback_detected(&self) {
        self.rollback_detected.notified().await;
    }

    /// Makes the peers accept this node again. The count, and every other record of the rollback, must be synced.
    pub fn resume_after_rollback(&self, count: u64) {
        let mut state = self.state.lock();
        state.local.start_count = count;
        state.local.count = count;
    }

    pub(super) fn local(&self) -> RaftDiskProgress {
        self.state.lock().local
    }

    pub(super) fn of_peer(&self, node: NodeId) -> Option<RaftDiskProgress> {
        self.state.lock().peers.get(&node).copied()
    }

    /// Records a peer's progress. Returns `false` instead if the peer's disk was rolled back.
    pub(super) fn record_peer(&self, node: NodeId, progress: RaftDiskProgress) -> bool {
        let mut state = self.state.lock();
        let known = state.peers.get(&node).copied().unwrap_or_default();
        let is_intact = known.run_id == progress.run_id || known.count <= progress.start_count;
        if is_intact && progress.count > known.count {
            state.peers.insert(node, progress);
        }
        is_intact
    }

    /// Records a rollback that lost only writes which no reported count covers.
    pub(super) fn record_lost_writes(&self) {
        let mut state = self.state.lock();
        state.earlier_count = state.earlier_count.max(state.local.count.saturating_add(1));
        self.rollback_detected.notify_one();
    }

    /// Compares this node's progress with what a peer has seen.
    pub(super) fn check_local(&self, seen: Option<RaftDiskProgress>) {
        let mut state = self.state.lock();
        if let Some(seen) = seen
            && seen.run_id != state.local.run_id
            && seen.count > state.local.start_count.max(state.earlier_count)
        {
            state.earlier_count = seen.count;
            self.rollback_detected.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restarted_peer_reveals_a_snapshot_of_the_last_run() {
        let (node, peer) = (DiskProgress::decode(&[], 1), DiskProgress::default());
        node.advance_to(6);
        assert!(peer.record_peer(NodeId(1), node.local()));
        node.check_local(peer.of_peer(NodeId(1)));
        assert_eq!(node.count_after_rollback(), None);
        for stored_count in [0, 5, 6, 7] {
            let peer = DiskProgress::decode(&peer.encode(0), 9);
            let node = DiskProgress::decode(&node.encode(stored_count), 2);
            // New writes do not hide the rollback.
            node.advance_to(100);
            assert_eq!(peer.record_peer(NodeId(1), node.local()), stored_count >= 6);
            node.check_local(peer.of_peer(NodeId(1)));
            assert_eq!(node.count_after_rollback().is_some(), stored_count < 6);
            if let Some(count) = node.count_after_rollback() {
                node.resume_after_rollback(count);
                assert!(node.count_after_rollback().is_none() && peer.record_peer(NodeId(1), node.local()));
            }
        }
    }

    #[test]
    fn progress_layout_is_stable() {
        let mut file: Vec<u8> = [7u64, 0, 3].into_iter().flat_map(u64::to_le_bytes).chain([0; 4]).collect();
        let crc = crc32c::crc32c(&file);
        file.extend(crc.to_le_bytes());
        assert_eq!(DiskProgress::decode(&[], 7).encode(3), file);
        assert_eq!(DiskProgress::decode(&file, 8).count(), 3);
        file[17] ^= 1;
        assert_eq!(DiskProgress::decode(&file, 8).count(), 0);
    }
}
