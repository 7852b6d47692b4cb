//! A region's metering state for one lane: high-water marks and stored bytes.

use meridian_types::{Incarnation, Offset, Seq, ShardNo, Timestamp};
use meridian_wire::v1;

use crate::time::{MINUTE, after};

/// How long a mirror may appear to be ahead of its origin. The two are read at different times, with different clocks.
pub(crate) const PATIENCE: u64 = 30 * MINUTE;

/// Orders the scans of a shard. The reading region's incarnation comes first, because a shard may be shorter after a
/// restore.
pub(crate) type LookedAt = (Incarnation, Seq);

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct LaneMarks {
    pub shard: ShardNo,
    pub end: Offset,
    pub bytes: u64,
    pub rose_at: Timestamp,
    /// Two earlier end offsets, oldest first and at least [`MIRROR_LEAD_GRACE_MS`] apart. They allow comparing a lane
    /// that is never idle.
    pub earlier: [(Offset, Timestamp); 2],
    /// Whether the lane skipped deleted frames, in which case `bytes` may be an estimate.
    pub estimated: bool,
    pub kept: u64,
    /// When `stored_bytes` last changed. No change is recorded before this time, so the level is never negative.
    pub changed_at: Timestamp,
    looked_at: LookedAt,
}

impl LaneMarks {
    /// Returns the lane's stored bytes after `reading`. Call before [`LaneMarks::advance`].
    pub fn keeps(&mut self, reading: &v1::LaneReading, looked_at: LookedAt) -> u64 {
        let known = self.looked_at;
        self.looked_at = known.max(looked_at);
        if looked_at < known {
            self.kept
        } else if looked_at == known && reading.bytes <= self.bytes {
            // Without new frames the lane can only shrink, so a larger value comes from an earlier scan.
            self.kept.min(reading.kept_bytes)
        } else {
            reading.kept_bytes
        }
    }

    /// Advances the marks. Returns the new bytes, and how many of them this region never fetched.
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
