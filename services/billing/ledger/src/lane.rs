//! What a region has read of one lane: marks that only rise, and what it keeps.

use meridian_types::{Incarnation, Offset, Seq, ShardNo, Timestamp};
use meridian_wire::v1;

use crate::time::{MINUTE, after};

/// For how long a copy may seem ahead of its origin: they are read at other times, by other clocks.
pub(crate) const PATIENCE: u64 = 30 * MINUTE;

/// Which look at a shard a reading is of. After a restore a shard may be shorter, so the reading region's incarnation goes first.
pub(crate) type LookedAt = (Incarnation, Seq);

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct LaneMarks {
    pub shard: ShardNo,
    pub end: Offset,
    pub bytes: u64,
    pub rose_at: Timestamp,
    /// Two earlier ends, [`PATIENCE`] or more apart, the older first: a lane that never rests can be compared by them.
    pub earlier: [(Offset, Timestamp); 2],
    /// It went on behind frames that were dropped, so `bytes` may be an estimate.
    pub estimated: bool,
    pub kept: u64,
    /// When `kept` last changed. No change is booked before it, so that the level is never below 0.
    pub changed_at: Timestamp,
    looked_at: LookedAt,
}

impl LaneMarks {
    /// What the lane keeps after a reading. Ask before [`LaneMarks::rise`].
    pub fn keeps(&mut self, reading: &v1::LaneReading, looked_at: LookedAt) -> u64 {
        let known = self.looked_at;
        self.looked_at = known.max(looked_at);
        if looked_at < known {
            self.kept
        } else if looked_at == known && reading.bytes <= self.bytes {
            // Without new frames it can only have been trimmed: more is what an earlier look said.
            self.kept.min(reading.kept_bytes)
        } else {
            reading.kept_bytes
        }
    }

    /// Raises the marks. Gives the bytes that are new, and how many of those never came to this region.
    pub fn rise(&mut self, reading: &v1::LaneReading, at: Timestamp) -> (u64, u64) {
        let new = reading.bytes.saturating_sub(self.bytes);
        let unfetched =
            reading.unfetched_to.min(reading.bytes).saturating_sub(reading.unfetched_from.max(self.bytes));
        self.estimated |= reading.unfetched_to > reading.unfetched_from;
        if new > 0 || reading.end > self.end.0 {
            self.end = self.end.max(Offset(reading.end));
            self.bytes += new;
            self.rose_at = at;
            if at >= after(self.earlier[1].1, PATIENCE) {
                self.earlier = [self.earlier[1], (self.end, at)];
            }
        }
        (new, unfetched)
    }
}
