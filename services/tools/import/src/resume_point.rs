//! Finds where an import should resume in a partition, by reading the destination stream's last batches. Each imported
//! batch's producer id and sequence encode how many events were copied before it.

use std::time::Duration;

use meridian_batch::{BatchView, IdempotentProducer, ProducerSequence};
use meridian_sdk::{Client, ConsumerOptions, Latest, StartFrom, StoredItem};
use meridian_types::{Offset, Partition, ProducerEpoch, ProducerId};

use crate::ImportError;
use crate::journal_entry::CopiedEventCount;

/// The first producer ID for imports, which use the range from this value to twice this value. An ID issued by a node
/// cannot be in that range, because it has the node's ID in its higher bits.
const FIRST_IMPORT_PRODUCER_ID: u64 = 1 << 47;

/// A range of copied events that are all published under one producer id. The value is the index of the range's first
/// event among all copied events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ImportProducerSession(pub u64);

impl ImportProducerSession {
    /// Returns a session that depends only on `event_number`, so that every run places the same bytes.
    pub fn for_placed_batch(event_number: u64) -> Self {
        Self(event_number - event_number % (1 << 30))
    }

    /// Returns the producer and sequence of a batch that starts at `event_number`, or `None` if the sequence would
    /// overflow.
    pub fn producer_for_batch_at(self, event_number: u64) -> Option<IdempotentProducer> {
        let base_sequence = ProducerSequence::new(i32::try_from(event_number.checked_sub(self.0)?).ok()?)?;
        Some(IdempotentProducer {
            id: ProducerId((FIRST_IMPORT_PRODUCER_ID + self.0).cast_signed()),
            epoch: ProducerEpoch(0),
            base_sequence,
        })
    }

    /// Returns the producer session that sent `batch`, and the index of the batch's first event among the partition's
    /// copied events. Returns `None` if the batch was not sent by an import.
    pub fn from_batch(batch: &[u8]) -> Option<(Self, u64)> {
        let batch_view = BatchView::new(batch).ok()?;
        let session_start = u64::try_from(batch_view.producer_id().0)
            .ok()?
            .checked_sub(FIRST_IMPORT_PRODUCER_ID)
            .filter(|session_start| *session_start < FIRST_IMPORT_PRODUCER_ID)?;
        Some((Self(session_start), session_start + u64::try_from(batch_view.base_sequence()).ok()?))
    }
}

/// How far a partition has been copied into its stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CopyPosition {
    /// The number of copied events, which is also the index of the next event to copy.
    pub copied_events: u64,
    pub session: ImportProducerSession,
    /// The stream offset at which other publishers' events start to interleave with the imported events. From this
    /// offset on, an imported event's index among the imported events differs from its stream offset.
    pub first_interleaved_offset: Option<Offset>,
}

/// The state of a backward search from the end of a lane, which finds how far an earlier import copied.
#[derive(Debug, Default)]
struct CopyPositionSearch {
    /// The producer session of the last imported batch, and the number of events copied up to its end.
    last_imported_batch: Option<(ImportProducerSession, u64)>,
    /// The stream offset up to which the lane contains only imported events. It is always the end of an imported batch.
    imported_prefix_end_offset: Option<Offset>,
    /// The lowest retained offset read. It may hold a transaction marker or an aborted event.
    lowest_retained_offset: Option<Offset>,
}

impl CopyPositionSearch {
    fn record_retained_offset(&mut self, offset: Offset) {
        self.lowest_retained_offset =
            Some(self.lowest_retained_offset.map_or(offset, |first_offset| first_offset.min(offset)));
    }

    /// Records a batch. Batches can be observed in any order.
    fn record_batch(&mut self, offset: Offset, events: u32, batch: &[u8]) {
        self.record_retained_offset(offset);
        let Some((session, event_number)) = ImportProducerSession::from_batch(batch) else { return };
        let end_event_number = event_number + u64::from(events);
        if self.last_imported_batch.is_none_or(|(_, last_end_number)| last_end_number < end_event_number) {
            self.last_imported_batch = Some((session, end_event_number));
        }
        if event_number == offset.0 {
            self.imported_prefix_end_offset =
                self.imported_prefix_end_offset.max(Some(Offset(end_event_number)));
        }
    }

    /// Returns how far the partition is copied, or `None` if the copied events were deleted and their count is unknown.
    /// With `assume_import_only`, the user guarantees that nothing but imports has published to the stream.
    fn to_copy_position(
        &self,
        end_offset: Offset,
        recorded_count: CopiedEventCount,
        assume_import_only: bool,
    ) -> Option<CopyPosition> {
        if let Some((session, copied_events)) = self.last_imported_batch {
            let first_interleaved_offset = self
                .imported_prefix_end_offset
                .or(self.lowest_retained_offset)
                .filter(|_| self.imported_prefix_end_offset != Some(Offset(copied_events)));
            return Some(CopyPosition { copied_events, session, first_interleaved_offset });
        }
        // All imported events were deleted, but the deleted range may also include events of other publishers.
        let deleted_count = self.lowest_retained_offset.unwrap_or(end_offset).0;
        let copied_events = if recorded_count.is_exact || deleted_count <= recorded_count.copied_events {
            recorded_count.copied_events.min(deleted_count)
        } else if assume_import_only && self.lowest_retained_offset.is_none() {
            deleted_count
        } else {
            return None;
        };
        Some(CopyPosition {
            copied_events,
            session: ImportProducerSession(copied_events),
            first_interleaved_offset: None,
        })
    }
}

/// Determines how many events have already been imported, by reading this region's lane backwards from its end in
/// growing offset ranges.
pub(crate) async fn find_copy_position(
    client: &Client,
    stream: &str,
    partition: Partition,
    Latest { cursor, confirmed: origin }: &Latest,
    (recorded_count, assume_import_only): (CopiedEventCount, bool),
    timeout: Duration,
) -> Result<CopyPosition, ImportError> {
    let end_offset = cursor.next(*origin, partition);
    let (mut search, mut range_end, mut range_len) = (CopyPositionSearch::default(), end_offset, 1_u64);
    while search.imported_prefix_end_offset.is_none() && range_end > Offset::ZERO {
        let range_start = Offset(range_end.0.saturating_sub(range_len));
        let mut start_cursor = cursor.clone();
        start_cursor.set(*origin, partition, range_start);
        let options =
            ConsumerOptions { from: StartFrom::Cursor(start_cursor), timeout, ..Default::default() };
        let mut consumer = client.consumer(stream, options)?.only_partitions([partition]);
        let (mut next_offset, mut retained_from) = (range_start, range_start);
        while next_offset < range_end {
            let timeout_error = |_| ImportError::Unreachable(format!("timed out reading stream {stream}"));
            match tokio::time::timeout(timeout, consumer.next_batch()).await.map_err(timeout_error)?? {
                StoredItem::Batch(batch) if batch.lane.origin == *origin => {
                    search.record_batch(batch.base, batch.events, &batch.bytes);
                    next_offset = batch.base.plus(batch.events.into());
                }
                StoredItem::Gap(gap) if gap.lane.origin == *origin => {
                    (next_offset, retained_from) = (next_offset.max(gap.next), retained_from.max(gap.next))
                }
                StoredItem::Mark(mark) => next_offset = next_offset.max(mark.cursor.next(*origin, partition)),
                _ => {}
            }
        }
        // Use the gaps that the consumer reports to find the first retained offset. A skipped offset alone does not
        // imply deletion, because consumers never receive transaction markers or aborted events.
        if retained_from < range_end {
            search.record_retained_offset(retained_from);
        }
        // Stop at the first deleted event, because everything before it is deleted too.
        let Some(lowest_offset) =
            search.lowest_retained_offset.filter(|lowest_offset| *lowest_offset <= range_start)
        else {
            break;
        };
        (range_end, range_len) = (lowest_offset, range_len.saturating_mul(16));
    }
    search.to_copy_position(end_offset, recorded_count, assume_import_only).ok_or_else(|| {
        let hint = match search.lowest_retained_offset {
            None => "If no other client has published to the stream, resume with --assume-import-only. ",
            Some(_) => "",
        };
        ImportError::InvalidInput(format!(
            "cannot resume the import into partition {partition} of stream {stream}: the imported events \
             were deleted, and the previous import did not record its progress. {hint}If the migration \
             is finished, exclude the topic. Otherwise, import the topic into another stream with \
             --rename"
        ))
    })
}

#[cfg(test)]
mod tests {
    use meridian_batch::{BatchBuilder, Codec, Event, rewrite_batch_producer};

    use super::*;

    /// Runs a `CopyPositionSearch` over consecutive batches of ten events each, starting at `first_offset`. Each element of
    /// `batches` describes one batch: the index of its first event within the import, or `None` if another publisher
    /// wrote the batch.
    fn search_batches(first_offset: u64, batches: &[Option<u64>]) -> Option<(u64, Option<u64>)> {
        let mut builder = BatchBuilder::new(Codec::None);
        builder.push(&Event::default()).unwrap();
        let batch = builder.build().unwrap();
        let mut search = CopyPositionSearch::default();
        for (index, event_number) in batches.iter().enumerate().rev() {
            let producer = event_number.map(|event_number| {
                ImportProducerSession(event_number / 2).producer_for_batch_at(event_number).unwrap()
            });
            search.record_batch(
                Offset(first_offset + 10 * index as u64),
                10,
                &rewrite_batch_producer(&batch, producer).unwrap(),
            );
        }
        let tail = search.to_copy_position(
            Offset(first_offset + 10 * batches.len() as u64),
            CopiedEventCount::default(),
            false,
        )?;
        Some((tail.copied_events, tail.first_interleaved_offset.map(|from| from.0)))
    }

    #[test]
    fn copied_count_is_derived_from_last_batch() {
        assert_eq!(search_batches(0, &[]), Some((0, None)));
        assert_eq!(search_batches(0, &[Some(0), Some(10)]), Some((20, None)));
    }

    #[test]
    fn deleted_events_count_only_with_journal_or_user_assumption() {
        let count_copied_events = |first_offset: Option<u64>, end_offset, is_exact, assume_import_only| {
            let search = CopyPositionSearch {
                lowest_retained_offset: first_offset.map(Offset),
                ..CopyPositionSearch::default()
            };
            search
                .to_copy_position(
                    Offset(end_offset),
                    CopiedEventCount { copied_events: 10, is_exact },
                    assume_import_only,
                )
                .map(|tail| tail.copied_events)
        };
        assert_eq!(count_copied_events(None, 10, true, false), Some(10));
        assert_eq!(count_copied_events(None, 60, true, false), Some(10), "others have published 50");
        assert_eq!(count_copied_events(Some(30), 60, true, false), Some(10));
        assert_eq!(
            count_copied_events(None, 10, false, false),
            Some(10),
            "it was killed before it stored more"
        );
        assert_eq!(count_copied_events(None, 60, false, false), None);
        assert_eq!(count_copied_events(None, 60, false, true), Some(60));
        assert_eq!(count_copied_events(None, 60, true, true), Some(10), "the notes know better");
        assert_eq!(count_copied_events(Some(30), 60, false, true), None);
        assert_eq!(search_batches(50, &[]), None);
    }

    #[test]
    fn ignores_events_of_other_publishers() {
        assert_eq!(search_batches(0, &[None]), Some((0, None)));
        assert_eq!(search_batches(0, &[Some(0), None]), Some((10, None)));
        assert_eq!(search_batches(0, &[Some(0), None, Some(10), None]), Some((20, Some(10))));
        assert_eq!(search_batches(0, &[None, Some(0)]), Some((10, Some(0))));
        assert_eq!(search_batches(50, &[None]), None);
    }

    #[test]
    fn producer_session_ends_before_sequence_overflows() {
        assert!(ImportProducerSession(7).producer_for_batch_at(6 + (1 << 31)).is_some());
        assert_eq!(ImportProducerSession(7).producer_for_batch_at(7 + (1 << 31)), None);
    }
}
