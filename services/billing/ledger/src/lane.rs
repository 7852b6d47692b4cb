//! A region's metering state for one lane: high-water marks and stored bytes.

use meridian_types::{Incarnation, Offset, Seq, ShardNo, Timestamp};
use meridian_wire::v1;

use crate::time::{MINUTE_MS, add_ms};

/// How long a mirror may appear to be ahead of its origin before that is reported. The two are scanned at different
/// times, with different clocks.
pub(crate) const MIRROR_LEAD_GRACE_MS: u64 = 30 * MINUTE_MS;

/// Orders the scans of a shard. The reading region's incarnation comes first, because a shard may be shorter after a
/// restore.
pub(crate) type ScanVersion = (Incarnation, Seq);

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct LaneMarks {
    pub shard: ShardNo,
    pub end_offset: Offset,
    pub appended_bytes: u64,
    pub advanced_at: Timestamp,
    /// Two earlier end offsets with their times, oldest first and at least [`MIRROR_LEAD_GRACE_MS`] apart. They let a
    /// mirror be compared with its origin even if the lane is never idle.
    pub checkpoints: [(Offset, Timestamp); 2],
    /// Whether the lane skipped deleted frames, in which case `appended_bytes` may be an estimate.
    pub is_estimated: bool,
    pub stored_bytes: u64,
    /// When `stored_bytes` last changed. Later changes are never dated earlier, so that stored bytes are never negative
    /// at any time.
    pub stored_changed_at: Timestamp,
    scan_version: ScanVersion,
}

impl LaneMarks {
    /// Returns the lane's stored bytes after `reading`. Call before [`LaneMarks::advance`].
    pub fn next_stored_bytes(&mut self, reading: &v1::LaneReading, scan_version: ScanVersion) -> u64 {
        let latest_version = self.scan_version;
        self.scan_version = latest_version.max(scan_version);
        if scan_version < latest_version {
            self.stored_bytes
        } else if scan_version == latest_version && reading.bytes <= self.appended_bytes {
            // Without new frames the lane can only shrink, so a larger value comes from an earlier scan.
            self.stored_bytes.min(reading.kept_bytes)
        } else {
            reading.kept_bytes
        }
    }

    /// Advances the lane's end offset and byte total to `reading`. Returns the new bytes, and how many of them this
    /// region never fetched.
    pub fn advance(&mut self, reading: &v1::LaneReading, read_at: Timestamp) -> (u64, u64) {
        let new_bytes = reading.bytes.saturating_sub(self.appended_bytes);
        let unfetched_bytes = reading
            .unfetched_to
            .min(reading.bytes)
            .saturating_sub(reading.unfetched_from.max(self.appended_bytes));
        self.is_estimated |= reading.unfetched_to > reading.unfetched_from;
        if new_bytes > 0 || reading.end > self.end_offset.0 {
            self.end_offset = self.end_offset.max(Offset(reading.end));
            self.appended_bytes += new_bytes;
            self.advanced_at = read_at;
            if read_at >= add_ms(self.checkpoints[1].1, MIRROR_LEAD_GRACE_MS) {
                self.checkpoints = [self.checkpoints[1], (self.end_offset, read_at)];
            }
        }
        (new_bytes, unfetched_bytes)
    }
}
