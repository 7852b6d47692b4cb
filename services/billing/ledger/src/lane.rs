//! Tracks the metered usage of one lane in one region: the lane's end offset, appended bytes and stored bytes, as its
//! shard reported them.

use meridian_types::{Incarnation, Offset, Seq, ShardNo, Timestamp};
use meridian_wire::v1;

use crate::codec::persist_struct;
use crate::time::{MINUTE_MS, add_ms};

/// How long a mirror may appear to be ahead of its origin before that is reported. The two are scanned at different
/// times, with different clocks.
pub(crate) const MIRROR_AHEAD_GRACE_MS: u64 = 30 * MINUTE_MS;

/// A version that orders the usage scans of a shard. The incarnation of the scanning region is compared before the seq,
/// because a restore can shorten the shard's log.
pub(crate) type UsageScanVersion = (Incarnation, Seq);

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct LaneReadingState {
    pub shard: ShardNo,
    pub end_offset: Offset,
    pub appended_bytes: u64,
    pub end_offset_advanced_at: Timestamp,
    /// Two earlier end offsets of the lane, each with its time, oldest first and at least [`MIRROR_AHEAD_GRACE_MS`]
    /// apart. These offsets allow a mirror to be compared with its origin even if the lane is never idle.
    pub end_offset_samples: [(Offset, Timestamp); 2],
    /// Whether `appended_bytes` may be an estimate, because the lane skipped frames that were already deleted.
    pub is_appended_bytes_estimated: bool,
    pub stored_bytes: u64,
    /// When `stored_bytes` last changed. A later change is never dated before this time, which keeps the lane's stored
    /// bytes from being negative at any point in its history.
    pub stored_bytes_changed_at: Timestamp,
    scan_version: UsageScanVersion,
}

impl LaneReadingState {
    /// Returns the lane's stored bytes after `reading`. Call before [`LaneReadingState::advance_to_reading`].
    pub fn stored_bytes_after_reading(
        &mut self,
        reading: &v1::LaneReading,
        scan_version: UsageScanVersion,
    ) -> u64 {
        let latest_version = self.scan_version;
        self.scan_version = latest_version.max(scan_version);
        if scan_version < latest_version {
            self.stored_bytes
        } else if scan_version == latest_version && reading.bytes <= self.appended_bytes {
            // Without new frames, a lane's stored bytes can only shrink. A reading with more bytes therefore comes
            // from an earlier scan and is ignored.
            self.stored_bytes.min(reading.kept_bytes)
        } else {
            reading.kept_bytes
        }
    }

    /// Advances the lane's end offset and byte total to `reading`. Returns `(new_bytes, unfetched_bytes)`: the growth
    /// of the total, and the part of that growth that this region never fetched.
    pub fn advance_to_reading(&mut self, reading: &v1::LaneReading, read_at: Timestamp) -> (u64, u64) {
        let new_bytes = reading.bytes.saturating_sub(self.appended_bytes);
        let unfetched_bytes = reading
            .unfetched_to
            .min(reading.bytes)
            .saturating_sub(reading.unfetched_from.max(self.appended_bytes));
        self.is_appended_bytes_estimated |= reading.unfetched_to > reading.unfetched_from;
        if new_bytes > 0 || reading.end > self.end_offset.0 {
            self.end_offset = self.end_offset.max(Offset(reading.end));
            self.appended_bytes += new_bytes;
            self.end_offset_advanced_at = read_at;
            if read_at >= add_ms(self.end_offset_samples[1].1, MIRROR_AHEAD_GRACE_MS) {
                self.end_offset_samples = [self.end_offset_samples[1], (self.end_offset, read_at)];
            }
        }
        (new_bytes, unfetched_bytes)
    }
}

persist_struct!(LaneReadingState {
    shard,
    end_offset,
    appended_bytes,
    end_offset_advanced_at,
    end_offset_samples,
    is_appended_bytes_estimated,
    stored_bytes,
    stored_bytes_changed_at,
    scan_version,
});
