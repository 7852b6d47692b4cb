//! Tracks the metered usage of one lane in one region: the lane's end offset, appended bytes and stored bytes, as its
//! shard reported them.

use std::cmp::Ordering;

use meridian_types::{Incarnation, Offset, Origin, Seq, ShardId, ShardNo, Timestamp};
use meridian_wire::v1;

use crate::codec::persist_struct;
use crate::time::{MINUTE_MS, add_ms};

/// How long a mirror may appear to be ahead of its origin before that is reported. The two are scanned at different
/// times, with different clocks.
pub(crate) const MIRROR_AHEAD_GRACE_MS: u64 = 30 * MINUTE_MS;

/// A version that orders the usage scans of a shard. The incarnation of the scanning region is compared before the seq,
/// because a restore can shorten the shard's log.
pub(crate) type UsageScanVersion = (Incarnation, Seq);

pub(crate) fn origin_of_reading(reading: &v1::LaneReading, shard: ShardId) -> Origin {
    reading
        .origin
        .as_ref()
        .and_then(|origin| meridian_wire::parse_origin(Some(origin)).ok())
        .unwrap_or(shard.origin)
}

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
    /// The bytes on the nodes, and the bytes that are only in the bucket.
    pub stored_bytes: [u64; 2],
    /// When `stored_bytes` last changed. A later change is never dated before this time, which keeps the lane's stored
    /// bytes from being negative at any point in its history.
    pub stored_bytes_changed_at: Timestamp,
    /// The stored bytes of a reading that has arrived before the record of the stream's return to the region.
    pub unbilled_bytes: Option<[u64; 2]>,
    /// The stream's generation, which orders scans before their version does.
    generation: u32,
    scan_version: UsageScanVersion,
    /// The highest tier version among the readings of `scan_version`.
    tier_version: u64,
    /// Total bytes copied from other regions to fill gaps.
    filled_bytes: u64,
}

impl LaneReadingState {
    pub fn reported_bytes(&self) -> [u64; 2] {
        self.unbilled_bytes.unwrap_or(self.stored_bytes)
    }

    /// A region that has erased a stream counts its filled bytes from 0. Call before the reading is applied.
    pub fn restart_filled_bytes_if_erased(&mut self, reading: &v1::LaneReading) {
        if reading.generation > self.generation && reading.filled_bytes < self.filled_bytes {
            self.filled_bytes = 0;
        }
    }

    /// Returns the lane's stored bytes after `reading`. Call before [`LaneReadingState::advance_to_reading`].
    pub fn stored_bytes_after_reading(
        &mut self,
        reading: &v1::LaneReading,
        scan_version: UsageScanVersion,
    ) -> [u64; 2] {
        let order = (reading.generation, scan_version).cmp(&(self.generation, self.scan_version));
        if order.is_lt() {
            return self.reported_bytes();
        }
        if order.is_gt() || reading.bytes > self.appended_bytes {
            (self.generation, self.scan_version, self.tier_version) =
                (reading.generation, scan_version, reading.tier_version);
            return [reading.kept_bytes, reading.tiered_bytes];
        }
        // Without new frames, the local bytes can only shrink. Without a change to the tier, the tiered bytes can only
        // grow, through eviction. Other values come from an earlier scan and are ignored.
        let [local_bytes, tiered_bytes] = self.reported_bytes();
        let tiered_bytes = match reading.tier_version.cmp(&self.tier_version) {
            Ordering::Less => tiered_bytes,
            Ordering::Equal => tiered_bytes.max(reading.tiered_bytes),
            Ordering::Greater => reading.tiered_bytes,
        };
        self.tier_version = self.tier_version.max(reading.tier_version);
        [local_bytes.min(reading.kept_bytes), tiered_bytes]
    }

    /// Advances the total of filled bytes to `reading`, and returns its growth.
    pub fn advance_filled_bytes(&mut self, reading: &v1::LaneReading) -> u64 {
        if reading.generation < self.generation {
            return 0;
        }
        let new_bytes = reading.filled_bytes.saturating_sub(self.filled_bytes);
        self.filled_bytes += new_bytes;
        new_bytes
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
    tier_version,
    filled_bytes,
} since_format_3 { unbilled_bytes, generation });
