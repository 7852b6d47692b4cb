//! Tracks which streams have partition barriers, so that readers need neither the catalog nor a disk read to find out.

use std::collections::BTreeMap;

use meridian_types::StreamId;
use parking_lot::RwLock;

use crate::partition_barrier::parse_barrier_key;

/// The highest partition count among each stream's barriers, in this node's replicas and in those that it has read on
/// other nodes. A barrier is recorded before any event that follows it reaches a reader.
#[derive(Debug, Default)]
pub struct BarrierCounts(RwLock<BTreeMap<StreamId, u32>>);

impl BarrierCounts {
    /// Returns 0 if no barrier of the stream is known.
    pub fn get(&self, stream: StreamId) -> u32 {
        self.0.read().get(&stream).copied().unwrap_or(0)
    }

    /// Raises a stream's count.
    pub fn record(&self, stream: StreamId, partition_count: u32) {
        if partition_count > self.get(stream) {
            let mut counts = self.0.write();
            let highest = counts.entry(stream).or_default();
            *highest = partition_count.max(*highest);
        }
    }

    pub(super) fn record_key(&self, barrier_key: &[u8]) {
        if let Some((stream, partition_count)) = parse_barrier_key(barrier_key) {
            self.record(stream, partition_count);
        }
    }
}
