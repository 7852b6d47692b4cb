//! Where lanes begin on this node: they lose their oldest events, and it is known when the first that is left was received.
//!
//! In: how far a lane is not kept any more. Out: what that came to. Must never decide what is kept.

use std::collections::HashMap;

use meridian_storage::index::{IndexError, Trimmed};
use meridian_types::{Lane, Offset, Timestamp};

use crate::Reader;

/// When the first event of each lane was received, as far as somebody has asked.
#[derive(Debug, Default)]
pub(crate) struct OldestEvents(HashMap<Lane, (Offset, Timestamp)>);

impl OldestEvents {
    /// Of a lane that begins at an offset, if that is known already.
    pub fn known(&self, lane: Lane, start: Offset) -> Option<Timestamp> {
        self.0.get(&lane).filter(|(first, _)| *first == start).map(|(_, received)| *received)
    }

    /// Of a lane that begins at an offset; none: it has no events, or the first is damaged and is repaired before.
    pub fn received(
        &mut self,
        reader: &Reader,
        lane: Lane,
        start: Offset,
    ) -> Result<Option<Timestamp>, IndexError> {
        if let known @ Some(_) = self.known(lane, start) {
            return Ok(known);
        }
        let first = reader.index().read_lane(lane, start, 1)?.pop();
        let header = first.and_then(|frame| reader.header(frame.shard, frame.seq).ok().flatten());
        let received = header.map(|header| header.hlc.time());
        if let Some(received) = received {
            self.0.insert(lane, (start, received));
        }
        Ok(received)
    }
}

/// Drops what a lane has before an offset, in whole frames.
pub(crate) fn drop_before(
    reader: &Reader,
    lane: Lane,
    before: Offset,
    now: Timestamp,
) -> Result<Trimmed, IndexError> {
    let mut all = Trimmed::default();
    loop {
        let Trimmed { events, bytes, more } = reader.index().trim(lane, before, now)?;
        all.events += events;
        all.bytes += bytes;
        if !more {
            break;
        }
    }
    if let Some(state) = reader.index().lane(lane)? {
        reader.forget_before(&state, lane);
    }
    Ok(all)
}
