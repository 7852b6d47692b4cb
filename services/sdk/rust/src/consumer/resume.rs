//! Tracks a consumer's position, so that it can resume after reconnecting and skip events that it has already
//! delivered.
//!
//! Every offset of a lane is either delivered once, in order, or reported in a gap. Anything else is an error.

use std::collections::BTreeSet;

use meridian_types::{Cursor, Lane, Offset, Partition, StreamId};

use super::ConsumeError;
use crate::StartFrom;

/// A consumer's position, preserved across connections.
#[derive(Clone, Debug)]
pub(crate) struct ReadPosition {
    start_from: StartFrom,
    cursor: Option<Cursor>,
    /// The partitions to read. Empty means all.
    partitions: BTreeSet<Partition>,
    /// The stream's partition count at the time that a consumer group assigned `partitions` to this consumer. 0 if the
    /// consumer is not in a group.
    pub(crate) partition_count_at_assignment: u32,
}

/// Whether to skip a received batch, or the offset from which to deliver it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BatchAction {
    /// The batch was already read, or its partition is not selected.
    Skip,
    /// The events from this offset on are new.
    DeliverFrom(Offset),
}

impl ReadPosition {
    pub(crate) fn new(start_from: StartFrom) -> Self {
        let cursor = match &start_from {
            StartFrom::Cursor(cursor) => Some(cursor.clone()),
            _ => None,
        };
        Self { start_from, cursor, partitions: BTreeSet::new(), partition_count_at_assignment: 0 }
    }

    /// Restricts reading to these partitions. The client filters too, because older nodes send all partitions.
    pub(crate) fn set_partitions(&mut self, partitions: impl IntoIterator<Item = Partition>) {
        self.partitions = partitions.into_iter().collect();
    }

    /// Returns the selected partitions. Empty means all.
    pub(crate) fn partitions(&self) -> impl Iterator<Item = Partition> + '_ {
        self.partitions.iter().copied()
    }

    fn includes_lane(&self, lane: Lane) -> bool {
        self.partitions.is_empty() || self.partitions.contains(&lane.partition)
    }

    /// Returns the current position, once it is known.
    pub(crate) fn cursor(&self) -> Option<&Cursor> {
        self.cursor.as_ref()
    }

    /// Returns where a subscription starts: the configured position at first, and later the current cursor.
    pub(crate) fn subscription_start(&self) -> StartFrom {
        self.cursor.clone().map_or_else(|| self.start_from.clone(), StartFrom::Cursor)
    }

    /// Continues from the equivalent cursor in a restored stream.
    pub(crate) fn replace_cursor(&mut self, cursor: Cursor) {
        self.cursor = Some(cursor);
    }

    /// Handles the server's start position, which is adopted only if there is no cursor yet.
    pub(crate) fn on_started(&mut self, stream: StreamId, start: Cursor) -> Result<(), ConsumeError> {
        if start.stream != stream {
            return Err(ConsumeError::Protocol(format!(
                "the node returned a start position for stream id {}, but the consumer reads stream id {stream}",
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
    pub(crate) fn classify_batch(
        &mut self,
        lane: Lane,
        base_offset: Offset,
        events: u32,
        first_wanted: Offset,
    ) -> Result<BatchAction, ConsumeError> {
        if !self.includes_lane(lane) {
            return Ok(BatchAction::Skip);
        }
        let expected_offset = self.next_offset(lane, first_wanted)?;
        let end_offset = base_offset.plus(u64::from(events));
        if end_offset <= expected_offset {
            return Ok(BatchAction::Skip);
        }
        let first_offset = base_offset.max(first_wanted);
        if first_offset > expected_offset {
            return Err(ConsumeError::Hole { lane, expected: expected_offset, found: first_offset });
        }
        Ok(BatchAction::DeliverFrom(expected_offset))
    }

    /// Records that a lane was delivered up to `next`.
    pub(crate) fn advance(&mut self, lane: Lane, next: Offset) {
        if let Some(cursor) = &mut self.cursor {
            cursor.set(lane.origin, lane.partition, next);
        }
    }

    /// Advances past the gap from `first` up to `next`. Returns the part of the gap that the position had not already
    /// passed, if any.
    pub(crate) fn on_gap(
        &mut self,
        lane: Lane,
        first: Offset,
        next: Offset,
    ) -> Result<Option<(Offset, Offset)>, ConsumeError> {
        if !self.includes_lane(lane) {
            return Ok(None);
        }
        let expected_offset = self.next_offset(lane, first)?;
        if next <= expected_offset {
            return Ok(None);
        }
        if first > expected_offset {
            return Err(ConsumeError::Hole { lane, expected: expected_offset, found: first });
        }
        self.advance(lane, next);
        Ok(Some((expected_offset, next)))
    }

    /// Checks that every event before `mark`, the cursor in the server's progress report, has been received.
    pub(crate) fn on_mark(&mut self, mark: &Cursor) -> Result<(), ConsumeError> {
        for (lane, mark_offset) in mark.lanes() {
            if !self.includes_lane(lane) {
                continue;
            }
            let expected_offset = self.next_offset(lane, mark_offset)?;
            if mark_offset > expected_offset {
                return Err(ConsumeError::Hole { lane, expected: expected_offset, found: mark_offset });
            }
            // Add lanes without events to the cursor too.
            self.advance(lane, expected_offset);
        }
        Ok(())
    }

    /// Returns a lane's next offset. If the cursor has no entry for the lane, the result is `server_start` for a
    /// consumer that started at a time or at the end of the stream, and 0 otherwise.
    fn next_offset(&self, lane: Lane, server_start: Offset) -> Result<Offset, ConsumeError> {
        let Some(cursor) = &self.cursor else {
            return Err(ConsumeError::Protocol(
                "the node did not send the subscription's start position first".into(),
            ));
        };
        if cursor.stream != lane.stream {
            return Err(ConsumeError::Protocol(format!(
                "lane {lane} does not belong to stream {}",
                cursor.stream
            )));
        }
        let is_new_lane = !cursor.has(lane.origin, lane.partition);
        Ok(match self.start_from {
            StartFrom::End | StartFrom::Time(_) if is_new_lane => server_start,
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

    fn started_position(from: StartFrom) -> ReadPosition {
        let mut position = ReadPosition::new(from);
        position.on_started(STREAM, Cursor::start(STREAM)).unwrap();
        position
    }

    fn deliver_batch(position: &mut ReadPosition, base_offset: u64, events: u32) -> Vec<u64> {
        match position.classify_batch(lane(1), Offset(base_offset), events, Offset(base_offset)).unwrap() {
            BatchAction::Skip => vec![],
            BatchAction::DeliverFrom(first) => (first.0..base_offset + u64::from(events))
                .inspect(|offset| position.advance(lane(1), Offset(offset + 1)))
                .collect(),
        }
    }

    #[test]
    fn deduplicates_repeated_batch() {
        let mut position = started_position(StartFrom::Start);
        assert_eq!(deliver_batch(&mut position, 0, 3), [0, 1, 2]);
        assert_eq!(deliver_batch(&mut position, 0, 3), [] as [u64; 0]);
        // This batch overlaps the previous one and extends it.
        assert_eq!(deliver_batch(&mut position, 2, 3), [3, 4]);
    }

    #[test]
    fn resumes_after_last_delivered_event() {
        let mut position = started_position(StartFrom::Start);
        position.advance(lane(1), Offset(2));
        let StartFrom::Cursor(cursor) = position.subscription_start() else {
            panic!("the position should be a cursor")
        };
        assert_eq!(cursor.next(lane(1).origin, Partition(0)), Offset(2));
        // The server's start position on the new connection is ignored.
        position.on_started(STREAM, Cursor::start(STREAM)).unwrap();
        assert_eq!(deliver_batch(&mut position, 0, 4), [2, 3]);
    }

    #[test]
    fn rejects_missing_offsets() {
        let mut position = started_position(StartFrom::Start);
        let missing_offsets_error =
            ConsumeError::Hole { lane: lane(1), expected: Offset(0), found: Offset(2) };
        assert_eq!(
            position.classify_batch(lane(1), Offset(2), 1, Offset(2)),
            Err(missing_offsets_error.clone())
        );
        assert_eq!(
            position.classify_batch(lane(1), Offset(0), 5, Offset(2)),
            Err(missing_offsets_error.clone())
        );
        let mut mark = Cursor::start(STREAM);
        mark.set(lane(1).origin, Partition(0), Offset(2));
        assert_eq!(position.on_mark(&mark), Err(missing_offsets_error));
    }

    #[test]
    fn gap_accounts_for_missing_offsets() {
        let mut position = started_position(StartFrom::Start);
        assert_eq!(deliver_batch(&mut position, 0, 2), [0, 1]);
        assert_eq!(position.on_gap(lane(1), Offset(1), Offset(5)), Ok(Some((Offset(2), Offset(5)))));
        assert_eq!(position.on_gap(lane(1), Offset(1), Offset(5)), Ok(None));
        assert!(matches!(position.on_gap(lane(1), Offset(7), Offset(8)), Err(ConsumeError::Hole { .. })));
        assert_eq!(deliver_batch(&mut position, 4, 2), [5]);
    }

    #[test]
    fn time_start_accepts_server_offset_for_new_lane() {
        let mut position = started_position(StartFrom::Time(Timestamp(1)));
        assert_eq!(
            position.classify_batch(lane(1), Offset(4), 4, Offset(6)),
            Ok(BatchAction::DeliverFrom(Offset(6)))
        );
        position.advance(lane(1), Offset(8));
        // After its first batch, the lane is checked for missing offsets as usual.
        assert!(matches!(
            position.classify_batch(lane(1), Offset(9), 1, Offset(9)),
            Err(ConsumeError::Hole { expected: Offset(8), .. })
        ));
    }

    #[test]
    fn mark_adds_lanes_without_events() {
        let mut position = started_position(StartFrom::End);
        let mut mark = Cursor::start(STREAM);
        mark.set(lane(3).origin, Partition(0), Offset(7));
        position.on_mark(&mark).unwrap();
        assert_eq!(position.cursor().map(|c| c.next(lane(3).origin, Partition(0))), Some(Offset(7)));
    }

    #[test]
    fn ignores_unselected_partitions() {
        let mut position = started_position(StartFrom::Start);
        position.set_partitions([Partition(0)]);
        let unselected_lane = Lane { partition: Partition(1), ..lane(1) };
        // Jumps in offsets are ignored in an unselected partition, although they would be errors in a selected one.
        assert_eq!(position.classify_batch(unselected_lane, Offset(3), 2, Offset(3)), Ok(BatchAction::Skip));
        assert_eq!(position.on_gap(unselected_lane, Offset(7), Offset(9)), Ok(None));
        let mut mark = Cursor::start(STREAM);
        mark.set(unselected_lane.origin, unselected_lane.partition, Offset(12));
        assert_eq!(position.on_mark(&mark), Ok(()));
        assert_eq!(position.cursor(), Some(&Cursor::start(STREAM)), "its place there stays as it was");
        assert_eq!(deliver_batch(&mut position, 0, 3), [0, 1, 2]);
    }

    #[test]
    fn detects_recreated_stream() {
        let mut position = started_position(StartFrom::Start);
        let recreated_stream = StreamId(10);
        assert_eq!(
            position.on_started(recreated_stream, Cursor::start(recreated_stream)),
            Err(ConsumeError::OtherStream { expected: STREAM, found: recreated_stream })
        );
    }
}
