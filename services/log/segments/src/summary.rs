//! Describes a range of a lane, at every level from one batch to a whole manifest.

use meridian_types::{Hlc, Offset, Timestamp};

use crate::codec::encode_fields;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RangeSummary {
    /// The start of the hole before the first batch, or that batch's base offset.
    pub start: Offset,
    /// The offset after the last batch.
    pub end: Offset,
    /// The total size of the batches.
    pub bytes: u64,
    /// The number of events, including markers and aborted events.
    pub events: u64,
    /// The lowest HLC.
    pub first_hlc: Hlc,
    /// The highest HLC.
    pub last_hlc: Hlc,
    pub max_timestamp: Timestamp,
}
encode_fields!(RangeSummary { start, end, bytes, events, first_hlc, last_hlc, max_timestamp });

impl RangeSummary {
    /// Combines two disjoint ranges of a lane, in either order.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        Self {
            start: self.start.min(other.start),
            end: self.end.max(other.end),
            bytes: self.bytes + other.bytes,
            events: self.events + other.events,
            first_hlc: self.first_hlc.min(other.first_hlc),
            last_hlc: self.last_hlc.max(other.last_hlc),
            max_timestamp: self.max_timestamp.max(other.max_timestamp),
        }
    }
}
