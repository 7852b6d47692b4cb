//! Records how far this node has applied a stream's log compaction horizon to a lane.

use std::collections::BTreeMap;

use meridian_metadata::catalog::Catalog;
use meridian_shard::{LogReader, ReadError};
use meridian_types::home::ORDER_PARTITION;
use meridian_types::{Cursor, Lane, Offset, StreamId, Timestamp};
use tokio::sync::watch;

/// The generation of each stream's last purge, according to the other nodes. `None` until a starting node has asked them,
/// and empty once its own catalog has caught up.
pub type PeerPurges = watch::Sender<Option<BTreeMap<StreamId, u64>>>;

/// Lowers a horizon's cursor to the events that are in the stream's order.
pub fn without_quarantined_tails(catalog: &Catalog, cursor: &Cursor) -> Cursor {
    let mut lowered = cursor.clone();
    for (lane, offset) in cursor.lanes() {
        if let Some(start) = catalog.homes().quarantined_tail_start(lane) {
            lowered.set(lane.origin, lane.partition, start.min(offset));
        }
    }
    lowered
}

/// One lane's part of its stream's last purge of tombstones.
#[derive(Clone, Copy, Debug)]
pub struct LanePurge {
    pub generation: u64,
    pub before: Offset,
    pub newest_event_time: Timestamp,
}

impl LanePurge {
    /// Returns `None` unless the purge covers `offset`.
    pub fn covering(catalog: &Catalog, lane: Lane, offset: Offset) -> Option<Self> {
        let horizon = catalog.compaction_horizon(lane.stream)?;
        let before = horizon.purge_before.next(lane.origin, lane.partition);
        (offset < before && lane.partition != ORDER_PARTITION).then_some(Self {
            generation: horizon.purge_generation,
            before,
            newest_event_time: horizon.newest_purged_time,
        })
    }
}

/// The last horizon that this node has applied to a lane. The default means none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LaneProgress {
    /// The horizon's generation. An offset alone does not identify it, because events in other lanes can supersede those of
    /// an idle lane.
    pub generation: u64,
    /// The horizon's offset, or the lane's local end if that was lower.
    pub compacted_before: Offset,
    /// Whether the pass removed nothing, because the lane is a diverged former replica.
    pub is_skipped: bool,
}

impl LaneProgress {
    pub fn has_reached(self, generation: u64, offset: Offset) -> bool {
        self.generation >= generation && self.compacted_before >= offset
    }

    /// Blocks on the index.
    ///
    /// # Errors
    /// The index cannot be read.
    pub fn load(reader: &LogReader, lane: Lane) -> Result<Self, ReadError> {
        let row = reader.compaction_progress(lane)?.unwrap_or_default();
        let [generation, offset, ref flags @ ..] = *row.as_chunks::<8>().0 else {
            return Ok(Self::default());
        };
        Ok(Self {
            generation: u64::from_le_bytes(generation),
            compacted_before: Offset(u64::from_le_bytes(offset)),
            is_skipped: flags.first().is_some_and(|flag| flag[0] == 1),
        })
    }

    /// Blocks on the index.
    ///
    /// # Errors
    /// The index cannot be written.
    pub fn store(self, reader: &LogReader, lane: Lane) -> Result<(), ReadError> {
        let fields = [self.generation, self.compacted_before.0, self.is_skipped.into()].map(u64::to_le_bytes);
        reader.put_compaction_progress(lane, fields.as_flattened())
    }
}
