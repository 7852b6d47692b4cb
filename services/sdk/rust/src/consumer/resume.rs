//! Tracks a consumer's position and determines which part of each message is new.
//!
//! Every offset of a lane is either delivered once, in order, or reported in a gap. Anything else is an error.

use std::collections::BTreeSet;

use meridian_types::{Cursor, Lane, Offset, Partition, StreamId};

use super::ConsumeError;
use crate::StartFrom;

/// A consumer's position, preserved across connections.
#[derive(Clone, Debug)]
pub(crate) struct Resume {
    from: StartFrom,
    cursor: Option<Cursor>,
    /// The partitions to read. Empty means all.
    only: BTreeSet<Partition>,
    /// The stream's partition count when a group assigned `partitions`, or 0 outside a group.
    pub(crate) assigned_stream_partitions: u32,
}

/// The part of a batch that is new to the consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admit {
    /// The batch was already read, or its partition is not selected.
    Nothing,
    /// The events from this offset on are new.
    From(Offset),
}

impl Resume {
    pub(crate) fn new(from: StartFrom) -> Self {
        let cursor = match &from {
            StartFrom::Cursor(cursor) => Some(cursor.clone()),
            _ => None,
        };
        Self { from, cursor, only: BTreeSet::new(), assigned_stream_partitions: 0 }
    }

    /// Restricts reading to these partitions. The filter is applied here too, because older nodes send all.
    pub(crate) fn want_only(&mut self, partitions: impl IntoIterator<Item = Partition>) {
        self.only = partitions.into_iter().collect();
    }

    /// Returns the selected partitions. Empty means all.
    pub(crate) fn only(&self) -> impl Iterator<Item = Partition> + '_ {
        self.only.iter().copied()
    }

    fn wants(&self, lane: Lane) -> bool {
        self.only.is_empty() || self.only.contains(&lane.partition)
    }

    /// Returns the current position, once it is known.
    pub(crate) fn cursor(&self) -> Option<&Cursor> {
        self.cursor.as_ref()
    }

    /// Returns where a subscription starts: the configured position at first, and later the current cursor.
    pub(crate) fn start(&self) -> StartFrom {
        self.cursor.clone().map_or_else(|| self.from.clone(), StartFrom::Cursor)
    }

    /// Handles the server's start position, which is adopted only if there is no cursor yet.
    pub(crate) fn on_started(&mut self, stream: StreamId, start: Cursor) -> Result<(), ConsumeError> {
        if start.stream != stream {
            return Err(ConsumeError::Protocol(format!(
                "the start position is in stream {}, expected stream {stream}",
                start.stream
            )));
        }
        match &self.cursor {
            // The stream was recreated under the same name, so the old offsets do not apply.
            Some(cursor) if cursor.stream != stream => {
                Err(ConsumeError::OtherStream { expected: cursor.stream, found: stream })
            }
            Some(_) => Ok(()),
            None => {
                self.cursor = Some(start);
                Ok(())
            }
        }
    }

    /// Decides which events of a batch to deliver. `first_wanted` is the first offset that the server considers new.
    pub(crate) fn admit(
        &mut self,
        lane: Lane,
        base: Offset,
        events: u32,
        first_wanted: Offset,
    ) -> Result<Admit, ConsumeError> {
        if !self.wants(lane) {
            return Ok(Admit::Nothing);
        }
        let next = self.next(lane, first_wanted)?;
        let end = base.plus(u64::from(events));
        if end <= next {
            return Ok(Admit::Nothing);
        }
        let first = base.max(first_wanted);
        if first > next {
            return Err(ConsumeError::Hole { lane, expected: next, found: first });
        }
        Ok(Admit::From(next))
    }

    /// Records that a lane was delivered up to `next`.
    pub(crate) fn advance(&mut self, lane: Lane, next: Offset) {
        if let Some(cursor) = &mut self.cursor {
            cursor.set(lane.origin, lane.partition, next);
        }
    }

    /// Advances past a gap, and returns the part of it that is new.
    pub(crate) fn on_gap(
        &mut self,
        lane: Lane,
        first: Offset,
        next: Offset,
    ) -> Result<Option<(Offset, Offset)>, ConsumeError> {
        if !self.wants(lane) {
            return Ok(None);
        }
        let expected = self.next(lane, first)?;
        if next <= expected {
            return Ok(None);
        }
        if first > expected {
            return Err(ConsumeError::Hole { lane, expected, found: first });
        }
        self.advance(lane, next);
        Ok(Some((expected, next)))
    }

    /// Checks that everything before the mark has been received.
    pub(crate) fn on_mark(&mut self, mark: &Cursor) -> Result<(), ConsumeError> {
        for (lane, sent) in mark.lanes() {
            if !self.wants(lane) {
                continue;
            }
            let next = self.next(lane, sent)?;
            if sent > next {
                return Err(ConsumeError::Hole { lane, expected: next, found: sent });
            }
            // Add lanes without events to the cursor too.
            self.advance(lane, next);
        }
        Ok(())
    }

    /// Returns a lane's next offset. A lane missing from the cursor starts at 0, or at `server_start` if reading began
    /// at a time or at the end.
    fn next(&self, lane: Lane, begins: Offset) -> Result<Offset, ConsumeError> {
        let Some(cursor) = &self.cursor else {
            return Err(ConsumeError::Protocol("the first message has no start position".into()));
        };
        if cursor.stream != lane.stream {
            return Err(ConsumeError::Protocol(format!(
                "lane {lane} does not belong to stream {}",
                cursor.stream
            )));
        }
        let is_new = !cursor.has(lane.origin, lane.partition);
        Ok(match self.from {
            StartFrom::End | StartFrom::Time(_) if is_new => begins,
            _ => cursor.next(lane.origin, lane.partition),
        })
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{Origin, Partition, RegionId, Timestamp};

    use super::*;

    const STREAM: StreamId = StreamId(9);

    fn lane(region: u16) -> Lane {
        Lane { stream: STREAM, partition: Partition(0), origin: Origin::first(RegionId(region)) }
    }

    fn started(from: StartFrom) -> Resume {
        let mut resume = Resume::new(from);
        resume.on_started(STREAM, Cursor::start(STREAM)).unwrap();
        resume
    }

    fn read(resume: &mut Resume, base: u64, events: u32) -> Vec<u64> {
        match resume.admit(lane(1), Offset(base), events, Offset(base)).unwrap() {
            Admit::Nothing => vec![],
            Admit::From(first) => (first.0..base + u64::from(events))
                .inspect(|offset| resume.advance(lane(1), Offset(offset + 1)))
                .collect(),
        }
    }

    #[test]
    fn a_batch_that_comes_again_is_read_once() {
        let mut resume = started(StartFrom::Start);
        assert_eq!(read(&mut resume, 0, 3), [0, 1, 2]);
        assert_eq!(read(&mut resume, 0, 3), [] as [u64; 0]);
        // This batch overlaps the previous one and extends it.
        assert_eq!(read(&mut resume, 2, 3), [3, 4]);
    }

    #[test]
    fn a_reconnect_asks_for_what_was_not_given_to_the_caller() {
        let mut resume = started(StartFrom::Start);
        resume.advance(lane(1), Offset(2));
        let StartFrom::Cursor(cursor) = resume.start() else { panic!("the position should be a cursor") };
        assert_eq!(cursor.next(lane(1).origin, Partition(0)), Offset(2));
        // The server's start position on the new connection is ignored.
        resume.on_started(STREAM, Cursor::start(STREAM)).unwrap();
        assert_eq!(read(&mut resume, 0, 4), [2, 3]);
    }

    #[test]
    fn a_hole_is_an_error() {
        let mut resume = started(StartFrom::Start);
        let hole = ConsumeError::Hole { lane: lane(1), expected: Offset(0), found: Offset(2) };
        assert_eq!(resume.admit(lane(1), Offset(2), 1, Offset(2)), Err(hole.clone()));
        assert_eq!(resume.admit(lane(1), Offset(0), 5, Offset(2)), Err(hole.clone()));
        let mut mark = Cursor::start(STREAM);
        mark.set(lane(1).origin, Partition(0), Offset(2));
        assert_eq!(resume.on_mark(&mark), Err(hole));
    }

    #[test]
    fn a_gap_stands_for_what_is_missing() {
        let mut resume = started(StartFrom::Start);
        assert_eq!(read(&mut resume, 0, 2), [0, 1]);
        assert_eq!(resume.on_gap(lane(1), Offset(1), Offset(5)), Ok(Some((Offset(2), Offset(5)))));
        assert_eq!(resume.on_gap(lane(1), Offset(1), Offset(5)), Ok(None));
        assert!(matches!(resume.on_gap(lane(1), Offset(7), Offset(8)), Err(ConsumeError::Hole { .. })));
        assert_eq!(read(&mut resume, 4, 2), [5]);
    }

    #[test]
    fn after_a_start_in_time_a_new_lane_begins_where_the_server_says() {
        let mut resume = started(StartFrom::Time(Timestamp(1)));
        assert_eq!(resume.admit(lane(1), Offset(4), 4, Offset(6)), Ok(Admit::From(Offset(6))));
        resume.advance(lane(1), Offset(8));
        // From then on, the lane is checked for holes as usual.
        assert!(matches!(
            resume.admit(lane(1), Offset(9), 1, Offset(9)),
            Err(ConsumeError::Hole { expected: Offset(8), .. })
        ));
    }

    #[test]
    fn a_mark_adds_lanes_that_were_silent() {
        let mut resume = started(StartFrom::End);
        let mut mark = Cursor::start(STREAM);
        mark.set(lane(3).origin, Partition(0), Offset(7));
        resume.on_mark(&mark).unwrap();
        assert_eq!(resume.cursor().map(|c| c.next(lane(3).origin, Partition(0))), Some(Offset(7)));
    }

    #[test]
    fn nothing_comes_of_partitions_that_were_not_asked_for() {
        let mut resume = started(StartFrom::Start);
        resume.want_only([Partition(0)]);
        let other = Lane { partition: Partition(1), ..lane(1) };
        // These would be holes in a selected partition.
        assert_eq!(resume.admit(other, Offset(3), 2, Offset(3)), Ok(Admit::Nothing));
        assert_eq!(resume.on_gap(other, Offset(7), Offset(9)), Ok(None));
        let mut mark = Cursor::start(STREAM);
        mark.set(other.origin, other.partition, Offset(12));
        assert_eq!(resume.on_mark(&mark), Ok(()));
        assert_eq!(resume.cursor(), Some(&Cursor::start(STREAM)), "its place there stays as it was");
        assert_eq!(read(&mut resume, 0, 3), [0, 1, 2]);
    }

    #[test]
    fn another_stream_under_the_same_name_is_noticed() {
        let mut resume = started(StartFrom::Start);
        let other = StreamId(10);
        assert_eq!(
            resume.on_started(other, Cursor::start(other)),
            Err(ConsumeError::OtherStream { expected: STREAM, found: other })
        );
    }
}
