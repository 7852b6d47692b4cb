//! The dead letters that a queue wrote before it was backed up and restored.

use std::collections::BTreeMap;

use meridian_types::{Cursor, Lane, Origin, StreamId};
use meridian_wire::v1;

use super::jobs::EventPosition;

/// See [`v1::RestoredLetters`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoredLetters {
    pub start: Cursor,
    pub end: Cursor,
    pub count: u64,
    source_stream: StreamId,
    origins: BTreeMap<u32, u32>,
}

impl RestoredLetters {
    /// Returns `None` unless the cursors are a range of one stream.
    pub fn from_message(message: &v1::RestoredLetters) -> Option<Self> {
        let (start, end) = (Cursor::from_bytes(&message.start).ok()?, Cursor::from_bytes(&message.end).ok()?);
        let (source_stream, origins) = (StreamId(message.source_stream_id), message.origins.clone());
        end.has_reached(&start).then_some(Self { start, end, count: message.count, source_stream, origins })
    }

    pub fn to_message(&self) -> v1::RestoredLetters {
        v1::RestoredLetters {
            start: self.start.to_bytes().into(),
            end: self.end.to_bytes().into(),
            count: self.count,
            source_stream_id: self.source_stream.0,
            origins: self.origins.clone(),
        }
    }

    /// Whether the dead letter at this position comes from the backup.
    pub fn contains(&self, letter: EventPosition) -> bool {
        letter.offset < self.end.next(letter.lane.origin, letter.lane.partition)
    }

    /// Returns the lane of the restored `stream` for a lane in a dead letter's headers.
    pub fn translate(&self, lane: Lane, stream: StreamId) -> Option<Lane> {
        let origin = Origin::from_u32(*self.origins.get(&lane.origin.to_u32())?);
        (lane.stream == self.source_stream).then_some(Lane { stream, origin, partition: lane.partition })
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{Offset, Partition, RegionId};

    use super::*;

    #[test]
    fn translates_only_the_backed_up_letters_of_its_stream() {
        let lane = |stream, region| Lane {
            stream: StreamId(stream),
            partition: Partition(0),
            origin: Origin::first(RegionId(region)),
        };
        let (old, new, dead) = (lane(1, 1), lane(5, 2), lane(6, 1));
        let mut end = Cursor::start(dead.stream);
        end.set(dead.origin, dead.partition, Offset(2));
        let origins = [(old.origin.to_u32(), new.origin.to_u32())].into();
        let letters = RestoredLetters {
            start: Cursor::start(dead.stream),
            end,
            count: 2,
            source_stream: old.stream,
            origins,
        };
        assert_eq!(
            [1, 2].map(|offset| letters.contains(EventPosition { lane: dead, offset: Offset(offset) })),
            [true, false]
        );
        assert_eq!([old, lane(2, 1)].map(|lane| letters.translate(lane, new.stream)), [Some(new), None]);
        assert_eq!(RestoredLetters::from_message(&letters.to_message()), Some(letters));
    }
}
