//! What of a lane is kept: from which offset on.
//!
//! In: what its stream's owner chose, what the lane holds, and the time. Out: the first offset that stays. Time is when the bus received an event;
//! no producer's clock counts. Must never drop what is younger than its retention, or more than leaves the bytes that are to be kept. What is
//! past that may be [held](crate::Held) for others; what somebody trimmed or deleted is not.

use std::sync::Arc;
use std::time::Duration;

use meridian_storage::FRAME_HEADER_BYTES;
use meridian_storage::index::{Index, LaneState};
use meridian_types::{Cursor, Lane, Offset, StreamId, Timestamp};

use crate::{ReadError, Reader};

/// What is kept of a stream here.
#[derive(Clone, Debug, Default)]
pub struct Keeping {
    /// Events are kept for so long; none: for ever.
    pub age: Option<Duration>,
    /// The newest so many payload bytes of each lane are kept; none: all.
    pub bytes: Option<u64>,
    /// Somebody has trimmed the stream up to there.
    pub trimmed: Option<Cursor>,
    /// Nothing is kept.
    pub is_deleted: bool,
}

/// Tells what is kept of a stream; none: everything, for now.
pub type KeepingOf = Arc<dyn Fn(StreamId) -> Option<Keeping> + Send + Sync>;

/// Rows that are looked at in one go.
const ROWS: usize = 1024;

impl Keeping {
    /// The first offset of a lane that stays.
    ///
    /// # Errors
    /// The index or a frame's header cannot be read.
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

/// Leaves at least so many bytes.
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

/// The first frame that came after `since`, by halving: time rises within a lane.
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
        // First the oldest: mostly it stays.
        let middle = if low == start { low } else { Offset(low.0 + (high.0 - low.0) / 2) };
        // Offsets that were dropped where this copy came from lead to the frame behind them, or to none.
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
