//! Retention helpers that delete a lane's oldest events, and cache the receive time of the oldest event that remains.
//!
//! This module does not decide what is retained.

use std::collections::HashMap;

use meridian_storage::WriterHandle;
use meridian_storage::index::{IndexError, LaneDeletion, TrimResult};
use meridian_types::{Lane, Offset, Timestamp};

use crate::LogReader;

/// Caches the time at which each lane's first event was received. Filled on demand.
#[derive(Debug, Default)]
pub(crate) struct OldestEventTimeCache(HashMap<Lane, (Offset, Timestamp)>);

impl OldestEventTimeCache {
    /// Returns the cached receive time, if the lane still begins at `start`.
    fn cached_receive_time(&self, lane: Lane, start: Offset) -> Option<Timestamp> {
        self.0
            .get(&lane)
            .filter(|(cached_start, _)| *cached_start == start)
            .map(|(_, received_at)| *received_at)
    }

    /// Returns when the event at `start` was received. `None` if the lane is empty, or its first frame is damaged and
    /// must be repaired first.
    pub fn load_receive_time(
        &mut self,
        reader: &LogReader,
        lane: Lane,
        start: Offset,
    ) -> Result<Option<Timestamp>, IndexError> {
        if let cached @ Some(_) = self.cached_receive_time(lane, start) {
            return Ok(cached);
        }
        let first_frame = reader.index().read_lane(lane, start, 1)?.pop();
        let header = first_frame.and_then(|frame| reader.frame_header(frame.shard, frame.seq).ok().flatten());
        let received_at = header.map(|header| header.received_hlc().time());
        if let Some(received_at) = received_at {
            self.0.insert(lane, (start, received_at));
        }
        Ok(received_at)
    }
}

/// Records the starts that retention has chosen. After a failed write, they only do not count for other replicas.
pub(crate) fn record_expiries(reader: &LogReader, new_starts: &[(Lane, Offset)]) -> Result<(), IndexError> {
    let mut expiries = Vec::new();
    for (lane, new_start) in new_starts {
        expiries.extend(reader.index().plan_deletion(*lane, *new_start)?);
    }
    if let Err(error) = reader.index().expiries().record(&expiries) {
        tracing::debug!(%error, "cannot write the expiry log");
    }
    Ok(())
}

/// Returns the prefixes of the wanted stored lanes that this node's own retention check has deleted. Blocks on the index.
pub fn expired_prefixes(reader: &LogReader, is_wanted: impl Fn(Lane) -> bool) -> Vec<LaneDeletion> {
    let wanted = reader.index().expiries().all().into_iter().filter(|expiry| is_wanted(expiry.lane));
    wanted
        .filter_map(|expiry| {
            // After a rewind, the record can cover offsets that other events will get.
            let start = reader.index().lane_state(expiry.lane).ok()??.start_offset;
            Some(LaneDeletion { before_offset: expiry.before_offset.min(start), ..expiry })
        })
        .collect()
}

/// Makes the new starts of lanes durable, which must precede [`trim_lane_before`]. Returns `false` if that is not
/// possible now.
pub(crate) fn record_lane_starts(
    reader: &LogReader,
    writer: &WriterHandle,
    new_starts: impl Iterator<Item = (Lane, Offset)>,
) -> Result<bool, IndexError> {
    let mut deletions = Vec::new();
    for (lane, new_start) in new_starts {
        deletions.extend(reader.index().plan_deletion(lane, new_start)?);
    }
    let record = || reader.index().deletions().record(&deletions);
    let result = record().or_else(|_| writer.with_reserve_if_full(record));
    if let Err(error) = &result {
        tracing::warn!(%error, "cannot write the deletion log; events are retained until the next retention check");
    }
    Ok(result.is_ok())
}

/// Deletes the frames of a lane that end at or before `new_start`. A frame is never partly deleted.
pub(crate) fn trim_lane_before(
    reader: &LogReader,
    lane: Lane,
    new_start: Offset,
    now: Timestamp,
) -> Result<TrimResult, IndexError> {
    let mut total_trimmed = TrimResult::default();
    loop {
        let TrimResult { removed_events, removed_bytes, has_more_to_trim } =
            reader.index().trim(lane, new_start, now)?;
        total_trimmed.removed_events += removed_events;
        total_trimmed.removed_bytes += removed_bytes;
        if !has_more_to_trim {
            break;
        }
    }
    if let Some(state) = reader.index().lane_state(lane)? {
        reader.evict_trimmed_frames(&state, lane);
    }
    Ok(total_trimmed)
}
