//! Computes the first offset of a lane that its stream's retention settings keep.
//!
//! Age is measured from when the bus received an event, never by a producer's clock. Retention never deletes events
//! within the age limit, or so many that less than the byte limit remains. Expired events may still be
//! [held](crate::RetentionHolds) for others, but trimmed or deleted events are not.

use std::sync::Arc;
use std::time::Duration;

use meridian_storage::FRAME_HEADER_BYTES;
use meridian_storage::index::{Index, LaneState};
use meridian_types::{Cursor, Lane, Offset, StreamId, Timestamp};

use crate::{ReadError, Reader};

/// The retention settings that apply to each lane of a stream on this node.
#[derive(Clone, Debug, Default)]
pub struct Keeping {
    /// How long events are retained. `None` means no age limit.
    pub age: Option<Duration>,
    /// Payload bytes of the newest events that each lane retains. `None` means no size limit.
    pub bytes: Option<u64>,
    /// The cursor up to which the stream was explicitly trimmed.
    pub trimmed: Option<Cursor>,
    /// Whether the stream is deleted, so that nothing is retained.
    pub is_deleted: bool,
}

/// Returns the retention settings of a stream. `None` means that everything is retained for now.
pub type KeepingOf = Arc<dyn Fn(StreamId) -> Option<Keeping> + Send + Sync>;

/// Number of index rows read at a time.
const ROWS: usize = 1024;

impl Keeping {
    /// Returns the first offset of a lane that is retained.
    ///
    /// # Errors
    /// Fails if the index or a frame header cannot be read.
    pub fn start(
        &self,
        reader: &Reader,
        lane: Lane,
        state: &LaneState,
        now: Timestamp,
    ) -> Result<Offset, ReadError> {
        if self.is_deleted {
            return Ok(state.end);
        }
        let mut start = state.start;
        if let Some(trimmed) = &self.trimmed {
            start = trimmed.next(lane.origin, lane.partition).clamp(start, state.end);
        }
        let (trimmed, of) = (start, (lane, state.shard));
        if let Some(most) = self.bytes {
            start = start.max(start_by_bytes(reader.index(), lane, state, most)?);
        }
        if let Some(age) = self.age {
            let ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
            let old = start_by_age(reader, lane, state, start, Timestamp(now.0.saturating_sub(ms)))?;
            start = reader.held().for_readers(reader.index(), of, start..old, (now, age))?;
        }
        Ok(reader.held().for_regions(reader.index(), of, trimmed..start)?)
    }
}

/// Returns the latest start offset that leaves at least `retained_bytes` in the lane.
fn start_by_bytes(index: &Index, lane: Lane, state: &LaneState, most: u64) -> Result<Offset, ReadError> {
    let (mut start, mut held) = (state.start, state.bytes.saturating_sub(state.dropped_bytes));
    while held > most {
        let rows = index.read_lane(lane, start, ROWS)?;
        if rows.is_empty() {
            break;
        }
        for frame in rows {
            let left =
                held.saturating_sub(u64::from(frame.place.len).saturating_sub(FRAME_HEADER_BYTES as u64));
            if left < most {
                return Ok(start);
            }
            (start, held) = (frame.next_offset(), left);
        }
    }
    Ok(start)
}

/// Returns the offset of the first frame received after `cutoff`. Uses binary search, because time never decreases
/// within a lane.
fn start_by_age(
    reader: &Reader,
    lane: Lane,
    state: &LaneState,
    start: Offset,
    since: Timestamp,
) -> Result<Offset, ReadError> {
    if state.last_hlc.time() <= since {
        return Ok(state.end);
    }
    let (mut low, mut high) = (start, state.end);
    while low < high {
        // Check the oldest frame first, because it has usually not expired.
        let middle = if low == start { low } else { Offset(low.0 + (high.0 - low.0) / 2) };
        // An offset that the mirror's source had dropped resolves to the next frame, or to none.
        let Some(frame) = reader.index().read_lane(lane, middle, 1)?.pop() else {
            high = middle;
            continue;
        };
        let came = reader.header(frame.shard, frame.seq)?.map(|header| header.hlc.time());
        match came {
            Some(came) if came <= since => low = frame.next_offset().max(Offset(low.0 + 1)),
            _ if middle == start => return Ok(start),
            _ => high = frame.base_offset.min(middle).max(low),
        }
    }
    Ok(low)
}
