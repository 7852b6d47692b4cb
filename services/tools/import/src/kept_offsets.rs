//! The checks of an import with `--keep-offsets`, in which a lane's end is also the next Kafka offset to copy.
//!
//! Another publisher also advances that end, so resuming there unchecked would skip Kafka's events. The journal records
//! how far a lane is known to be complete, and the batches after that must be the import's, numbered without a break.

use std::time::Duration;

use meridian_sdk::{Client, ConsumerOptions, Latest, StartFrom, StoredItem, v1};
use meridian_types::{Offset, Partition};

use crate::ImportError;
use crate::journal_entry::KeptOffsets;
use crate::resume_point::ImportProducerSession;

/// Returns the reason why a stream cannot have Kafka's offsets.
pub(crate) fn stream_kind_conflict(name: &str, stream: &v1::Stream) -> Option<String> {
    let home = stream.settings.as_ref().and_then(|settings| settings.home.as_ref());
    let reason = if home.is_some_and(|home| home.global_order) {
        "an ordered stream assigns its own offsets; import into a regional stream or a home stream"
    } else if stream.restoring || stream.era > 0 {
        "a restore has advanced its offsets; delete the stream, or choose another stream with --rename"
    } else {
        return None;
    };
    Some(format!("cannot use --keep-offsets for stream {name}, because {reason}"))
}

#[derive(Debug, PartialEq, Eq)]
enum LaneFault {
    OtherEvents,
    DeletedEvents,
}

/// Follows a lane from its last checkpoint.
struct LaneCheck {
    /// Every Kafka event below this offset is copied.
    complete_until: Offset,
    copied_events: u64,
    /// Whether events that are not counted in `copied_events` may have been deleted.
    is_after_gap: bool,
}

impl LaneCheck {
    /// `event_number` is `None` if the batch is not from an import.
    fn on_batch(&mut self, offset: Offset, events: u64, event_number: Option<u64>) -> Result<(), LaneFault> {
        let event_number = event_number.filter(|number| self.is_after_gap || *number == self.copied_events);
        self.copied_events = event_number.ok_or(LaneFault::OtherEvents)? + events;
        self.complete_until = self.complete_until.max(offset.plus(events));
        self.is_after_gap = false;
        Ok(())
    }

    fn on_gap(&mut self, gap_end: Offset, assume_import_only: bool) -> Result<(), LaneFault> {
        if gap_end > self.complete_until {
            if !assume_import_only {
                return Err(LaneFault::DeletedEvents);
            }
            (self.complete_until, self.is_after_gap) = (gap_end, true);
        }
        Ok(())
    }

    /// The import journals its own markers, so any other offset that readers skip belongs to a publisher's transaction.
    fn finish(&self, lane_end: Offset) -> Result<u64, LaneFault> {
        if lane_end <= self.complete_until { Ok(self.copied_events) } else { Err(LaneFault::OtherEvents) }
    }
}

/// Checks that only the import has written to a partition, and returns the number of copied events. The checkpoint must
/// have been read from the journal after the stream's end.
///
/// # Errors
/// [`ImportError::InvalidInput`] if the import cannot continue at the partition's end.
pub(crate) async fn verify_imported_lane(
    client: &Client,
    (stream, partition): (&str, Partition),
    Latest { cursor, confirmed: origin }: &Latest,
    (checkpoint, copied_events): (KeptOffsets, u64),
    assume_import_only: bool,
    timeout: Duration,
) -> Result<u64, ImportError> {
    let (mut next_offset, lane_end) = (checkpoint.lane_end, cursor.next(*origin, partition));
    if next_offset >= lane_end {
        return Ok(copied_events);
    }
    let to_error = |fault: LaneFault| {
        let problem = match fault {
            LaneFault::OtherEvents => "it contains other events, which take up Kafka's offsets",
            LaneFault::DeletedEvents => {
                "events were deleted before the import recorded them. If no other client has published to the \
                 stream, resume with --assume-import-only"
            }
        };
        ImportError::InvalidInput(format!(
            "cannot keep offsets in partition {partition} of stream {stream}: {problem}. If the migration is \
             finished, exclude the topic. Otherwise, import the topic into another stream with --rename"
        ))
    };
    let mut check =
        LaneCheck { complete_until: checkpoint.complete_until, copied_events, is_after_gap: false };
    let mut start_cursor = cursor.clone();
    start_cursor.set(*origin, partition, next_offset);
    let options = ConsumerOptions { from: StartFrom::Cursor(start_cursor), timeout, ..Default::default() };
    let mut consumer = client.consumer(stream, options)?.only_partitions([partition]);
    while next_offset < lane_end {
        let timeout_error = |_| ImportError::Unreachable(format!("timed out reading stream {stream}"));
        match tokio::time::timeout(timeout, consumer.next_batch()).await.map_err(timeout_error)?? {
            StoredItem::Batch(batch) if batch.lane.origin == *origin => {
                if batch.base < lane_end {
                    let event_number =
                        ImportProducerSession::from_batch(&batch.bytes).map(|(_, number)| number);
                    check.on_batch(batch.base, batch.events.into(), event_number).map_err(to_error)?;
                }
                next_offset = batch.base.plus(batch.events.into());
            }
            StoredItem::Gap(gap) if gap.lane.origin == *origin => {
                check.on_gap(gap.next.min(lane_end), assume_import_only).map_err(to_error)?;
                next_offset = next_offset.max(gap.next);
            }
            StoredItem::Mark(mark) => next_offset = next_offset.max(mark.cursor.next(*origin, partition)),
            _ => {}
        }
    }
    check.finish(lane_end).map_err(to_error)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checkpoint() -> LaneCheck {
        LaneCheck { complete_until: Offset(100), copied_events: 7, is_after_gap: false }
    }

    #[test]
    fn resumes_after_kill_at_any_step() {
        let mut check = checkpoint();
        assert_eq!(check.finish(Offset(90)), Ok(7), "the marker is journalled, but not stored");
        assert_eq!(check.finish(Offset(100)), Ok(7));
        check.on_batch(Offset(105), 3, Some(7)).unwrap();
        assert_eq!(check.finish(Offset(108)), Ok(10));
    }

    #[test]
    fn detects_offsets_taken_by_other_publishers() {
        assert_eq!(checkpoint().on_batch(Offset(99), 1, None), Err(LaneFault::OtherEvents));
        // Readers do not receive an aborted transaction, either at the end or in place of an imported batch.
        assert_eq!(checkpoint().finish(Offset(102)), Err(LaneFault::OtherEvents));
        assert_eq!(checkpoint().on_batch(Offset(102), 1, Some(9)), Err(LaneFault::OtherEvents));
    }

    #[test]
    fn deletion_beyond_checkpoint_needs_user_assumption() {
        let mut check = checkpoint();
        assert_eq!(check.on_gap(Offset(100), false), Ok(()));
        assert_eq!(check.on_gap(Offset(110), false), Err(LaneFault::DeletedEvents));
        check.on_gap(Offset(110), true).unwrap();
        check.on_batch(Offset(110), 1, Some(12)).unwrap();
        assert_eq!(check.finish(Offset(111)), Ok(13));
    }

    #[test]
    fn ordered_and_restored_streams_cannot_keep_offsets() {
        let conflict = |global_order, era| {
            let home = Some(v1::HomeSettings { global_order, ..Default::default() });
            let settings = Some(v1::StreamSettings { home, ..Default::default() });
            stream_kind_conflict("s", &v1::Stream { settings, era, ..Default::default() })
        };
        assert_eq!(conflict(false, 0), None);
        assert!(conflict(true, 0).unwrap().contains("ordered"));
        assert!(conflict(false, 1).unwrap().contains("restore"));
    }
}
