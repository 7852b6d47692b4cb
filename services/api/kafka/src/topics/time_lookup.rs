//! Reads a lane to find the first event at or after a timestamp, or the event with the highest timestamp.
//!
//! A deferred read must never be mistaken for the end of the lane.

use std::cmp::Reverse;
use std::time::Duration;

use kafka_protocol::ResponseError;
use meridian_batch::{BatchView, Limits, clear_transactional_flag, decode};
use meridian_types::{Lane, Offset, Timestamp};

use super::time_search::{TimestampSearch, TimestampedOffset, end_offset};
use crate::{Caller, Extent, ReadRequest, ReadResult, error_codes};

/// Bytes per read in the search for the highest timestamp.
const SCAN_READ_BYTES: usize = 256 << 10;
/// Approximate number of trailing events that are scanned for a first guess at the highest timestamp.
const TAIL_EVENTS: u64 = 100;
/// The search for the highest timestamp fails with REQUEST_TIMED_OUT after this time.
const SCAN_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the first event with a timestamp of at least `time`.
pub(super) async fn first_event_since<C: Caller>(
    caller: &C,
    extent: Extent,
    time: i64,
) -> Result<Option<TimestampedOffset>, ResponseError> {
    let mut search = TimestampSearch::since(time, extent.offset_at_time.unwrap_or(extent.end), extent.end);
    loop {
        if let Some(found_event) = search.result() {
            return Ok(found_event);
        }
        let (from, bytes) = search.next_read();
        let read_result = read_batches(caller, extent.lane, from, bytes).await?;
        search.feed(&read_result.batches);
    }
}

/// Returns the first event with the highest timestamp.
///
/// The index usually points to its batch, but that batch may be a transaction marker, deleted, or beyond the extent. So
/// the search continues wherever the index allows a higher timestamp than the best so far.
pub(super) async fn max_timestamp_event<C: Caller>(
    caller: &C,
    extent: Extent,
) -> Result<Option<TimestampedOffset>, ResponseError> {
    let search = async {
        let Extent { lane, start, end, .. } = extent;
        if start >= end {
            return Ok(None);
        }
        let mut best_event = None;
        let peak_offset = offset_at(caller, lane, None).await?.unwrap_or(end);
        for guessed_offset in [peak_offset, Offset(end.0.saturating_sub(TAIL_EVENTS))] {
            if guessed_offset < end {
                scan_batches(caller, extent, guessed_offset.max(start), &mut best_event).await?;
            }
        }
        let mut next_offset = start;
        while next_offset < end {
            if let Some(TimestampedOffset { offset, timestamp }) = best_event {
                // Among equal timestamps, the first event wins.
                let time = Timestamp(timestamp.cast_unsigned() + u64::from(next_offset > offset));
                next_offset = next_offset.max(offset_at(caller, lane, Some(time)).await?.unwrap_or(end));
            }
            if next_offset < end {
                next_offset = scan_batches(caller, extent, next_offset, &mut best_event).await?;
            }
        }
        Ok::<_, ResponseError>(best_event)
    };
    tokio::time::timeout(SCAN_TIMEOUT, search).await.unwrap_or(Err(ResponseError::RequestTimedOut))
}

async fn offset_at<C: Caller>(
    caller: &C,
    lane: Lane,
    time: Option<Timestamp>,
) -> Result<Option<Offset>, ResponseError> {
    caller.offset_at(lane, time).await.map_err(|error| error_codes::error(&error))
}

/// Reads some batches and updates `best_event` to the event with the highest timestamp so far. Returns the offset after
/// the batches.
async fn scan_batches<C: Caller>(
    caller: &C,
    extent: Extent,
    from: Offset,
    best_event: &mut Option<TimestampedOffset>,
) -> Result<Offset, ResponseError> {
    let read_result = read_batches(caller, extent.lane, from, SCAN_READ_BYTES).await?;
    let mut next_offset = extent.end;
    for batch in &read_result.batches {
        let view = BatchView::new(batch).map_err(|_| ResponseError::KafkaStorageError)?;
        next_offset = end_offset(&view);
        if view.is_control()
            || best_event.is_some_and(|best_event| view.max_timestamp() < best_event.timestamp)
        {
            continue;
        }
        let records = decode(clear_transactional_flag(batch.clone()), &Limits::STORED)
            .map_err(|_| ResponseError::KafkaStorageError)?;
        let events =
            records.filter(|record| (extent.start..extent.end).contains(&record.offset)).map(|record| {
                TimestampedOffset { offset: record.offset, timestamp: record.event.timestamp.0.cast_signed() }
            });
        *best_event = events
            .chain(*best_event)
            .max_by_key(|found_event| (found_event.timestamp, Reverse(found_event.offset)));
    }
    Ok(next_offset)
}

/// Reads the next available batches from an offset. The result is empty only at the end of the lane.
async fn read_batches<C: Caller>(
    caller: &C,
    lane: Lane,
    mut from: Offset,
    max_bytes: usize,
) -> Result<ReadResult, ResponseError> {
    loop {
        let read_result =
            caller.read(vec![ReadRequest { lane, from, max_bytes, read_committed: false }]).await.pop();
        let read_result = read_result
            .ok_or(ResponseError::UnknownServerError)?
            .map_err(|error| error_codes::error(&error))?;
        if from < read_result.start {
            from = read_result.start;
        } else if read_result.batches.is_empty() && from < read_result.end {
            // The client is over its quota, or the replica is behind. Clients retry on this error.
            return Err(ResponseError::NotLeaderOrFollower);
        } else {
            return Ok(read_result);
        }
    }
}

#[cfg(test)]
mod tests {
    use meridian_batch::{BatchBuilder, Codec, Event};
    use meridian_types::Partition;

    use super::*;
    use crate::fake::{FakeBackend, LOCAL_ORIGIN};

    #[tokio::test]
    async fn finds_max_timestamp_anywhere_in_extent() {
        let backend = FakeBackend::default();
        let lane = Lane {
            stream: backend.create_stream("orders", 1).id,
            partition: Partition(0),
            origin: LOCAL_ORIGIN,
        };
        for offset in 0..5000 {
            let time = match offset {
                7 | 900 => 90_000,
                2000 => 80_000,
                _ => offset,
            };
            let mut batch = BatchBuilder::new(Codec::None);
            let value = Some(vec![0; 500].into());
            batch.push(&Event { value, timestamp: Timestamp(time), ..Event::default() }).unwrap();
            backend.append(lane, batch.build().unwrap()).unwrap();
        }
        for (start, end, expected) in [
            (0, 5000, Some((7, 90_000))),
            (8, 5000, Some((900, 90_000))),
            (901, 5000, Some((2000, 80_000))),
            (2001, 5000, Some((4999, 4999))),
            (0, 5, Some((4, 4))),
            (5, 5, None),
        ] {
            let (start, end) = (Offset(start), Offset(end));
            let extent = Extent { lane, start, end, stable_offset: end, offset_at_time: None, bytes: 0 };
            let found_event = max_timestamp_event(&backend.caller(), extent).await.unwrap();
            assert_eq!(
                found_event.map(|found_event| (found_event.offset.0, found_event.timestamp)),
                expected,
                "{start}..{end}"
            );
        }
    }
}
