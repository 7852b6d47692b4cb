//! Looks up a Kafka partition's events by timestamp: the first event at or after a given time, or the event with the
//! highest timestamp.
//!
//! A read can return nothing because the client is over its quota or the replica is behind. An empty read must
//! therefore never be mistaken for the end of the lane.

use std::cmp::Reverse;
use std::time::Duration;

use kafka_protocol::ResponseError;
use meridian_batch::{BatchLimits, BatchView, clear_transactional_flag, decode_batch};
use meridian_types::{Lane, Offset, Timestamp};

use super::time_search::{TimestampSearch, TimestampedOffset, batch_end_offset};
use crate::{Caller, LaneOffsets, ReadRequest, ReadResult, error_codes};

const LOADING_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Bytes per read in the search for the highest timestamp.
const MAX_BYTES_PER_SCAN_READ: usize = 256 << 10;
/// Approximate number of events at the end of a lane that are scanned to get a first estimate of the lane's highest
/// timestamp.
const TAIL_SCAN_EVENT_COUNT: u64 = 100;
/// The search for the highest timestamp fails with REQUEST_TIMED_OUT after this time.
const HIGHEST_TIMESTAMP_SEARCH_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the first event with a timestamp of at least `min_timestamp`.
pub(super) async fn first_event_since<C: Caller>(
    caller: &C,
    extent: LaneOffsets,
    min_timestamp: i64,
) -> Result<Option<TimestampedOffset>, ResponseError> {
    let mut search = TimestampSearch::first_event_since(
        min_timestamp,
        extent.offset_at_time.unwrap_or(extent.end_offset),
        extent.end_offset,
    );
    loop {
        if let Some(found_event) = search.result() {
            return Ok(found_event);
        }
        let (from, bytes) = search.next_read();
        let read_result = read_batches(caller, extent.lane, from, bytes).await?;
        search.process_batches(&read_result.batches);
    }
}

/// Returns the first event with the highest timestamp in the offset range `extent`.
///
/// The lane's index usually points to the batch with that event, but the indexed batch may be a transaction marker,
/// deleted, or past the end of the range. The search therefore continues while the index shows that a higher timestamp
/// may exist.
pub(super) async fn max_timestamp_event<C: Caller>(
    caller: &C,
    extent: LaneOffsets,
) -> Result<Option<TimestampedOffset>, ResponseError> {
    let search = async {
        let LaneOffsets { lane, start_offset, end_offset, .. } = extent;
        if start_offset >= end_offset {
            return Ok(None);
        }
        let mut max_timestamp_so_far = None;
        let max_timestamp_offset = offset_at_time(caller, lane, None).await?.unwrap_or(end_offset);
        for guessed_offset in
            [max_timestamp_offset, Offset(end_offset.0.saturating_sub(TAIL_SCAN_EVENT_COUNT))]
        {
            if guessed_offset < end_offset {
                scan_batches(caller, extent, guessed_offset.max(start_offset), &mut max_timestamp_so_far)
                    .await?;
            }
        }
        let mut next_offset = start_offset;
        while next_offset < end_offset {
            if let Some(TimestampedOffset { offset, timestamp }) = max_timestamp_so_far {
                // The first event with the highest timestamp wins. Before the best event so far, look for an equal or
                // later timestamp; after that event, only for a later one.
                let search_timestamp = Timestamp(timestamp.cast_unsigned() + u64::from(next_offset > offset));
                next_offset = next_offset
                    .max(offset_at_time(caller, lane, Some(search_timestamp)).await?.unwrap_or(end_offset));
            }
            if next_offset < end_offset {
                next_offset = scan_batches(caller, extent, next_offset, &mut max_timestamp_so_far).await?;
            }
        }
        Ok::<_, ResponseError>(max_timestamp_so_far)
    };
    tokio::time::timeout(HIGHEST_TIMESTAMP_SEARCH_TIMEOUT, search)
        .await
        .unwrap_or(Err(ResponseError::RequestTimedOut))
}

async fn offset_at_time<C: Caller>(
    caller: &C,
    lane: Lane,
    time: Option<Timestamp>,
) -> Result<Option<Offset>, ResponseError> {
    caller.offset_for_time(lane, time).await.map_err(|error| error_codes::to_kafka_error(&error))
}

/// Reads some batches and updates `max_timestamp_so_far` to the event with the highest timestamp so far. Returns the
/// offset after the batches.
async fn scan_batches<C: Caller>(
    caller: &C,
    extent: LaneOffsets,
    from: Offset,
    max_timestamp_so_far: &mut Option<TimestampedOffset>,
) -> Result<Offset, ResponseError> {
    let read_result = read_batches(caller, extent.lane, from, MAX_BYTES_PER_SCAN_READ).await?;
    let mut next_offset = extent.end_offset;
    for batch in &read_result.batches {
        let view = BatchView::new(batch).map_err(|_| ResponseError::KafkaStorageError)?;
        next_offset = batch_end_offset(&view);
        if view.is_control()
            || max_timestamp_so_far
                .is_some_and(|max_timestamp_so_far| view.max_timestamp() < max_timestamp_so_far.timestamp)
        {
            continue;
        }
        let records = decode_batch(clear_transactional_flag(batch.clone()), &BatchLimits::FOR_STORED_BATCHES)
            .map_err(|_| ResponseError::KafkaStorageError)?;
        let events = records
            .filter(|record| (extent.start_offset..extent.end_offset).contains(&record.offset))
            .map(|record| TimestampedOffset {
                offset: record.offset,
                timestamp: record.event.timestamp.0.cast_signed(),
            });
        *max_timestamp_so_far = events
            .chain(*max_timestamp_so_far)
            .max_by_key(|found_event| (found_event.timestamp, Reverse(found_event.offset)));
    }
    Ok(next_offset)
}

/// Reads the next available batches from an offset. The result is empty only at the end of the lane.
async fn read_batches<C: Caller>(
    caller: &C,
    lane: Lane,
    mut from_offset: Offset,
    max_bytes: usize,
) -> Result<ReadResult, ResponseError> {
    loop {
        let read_result = caller
            .read(vec![ReadRequest { lane, from_offset, max_bytes, read_committed: false }])
            .await
            .pop();
        let read_result = read_result
            .ok_or(ResponseError::UnknownServerError)?
            .map_err(|error| error_codes::to_kafka_error(&error))?;
        if from_offset < read_result.start_offset {
            from_offset = read_result.start_offset;
        } else if read_result.batches.is_empty() && read_result.is_loading {
            // The read fails by itself if the bucket does not respond.
            tokio::time::sleep(LOADING_POLL_INTERVAL).await;
        } else if read_result.batches.is_empty() && from_offset < read_result.end_offset {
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
        for (start_offset, end_offset, expected) in [
            (0, 5000, Some((7, 90_000))),
            (8, 5000, Some((900, 90_000))),
            (901, 5000, Some((2000, 80_000))),
            (2001, 5000, Some((4999, 4999))),
            (0, 5, Some((4, 4))),
            (5, 5, None),
        ] {
            let (start_offset, end_offset) = (Offset(start_offset), Offset(end_offset));
            let extent = LaneOffsets {
                lane,
                start_offset,
                end_offset,
                stable_offset: end_offset,
                offset_at_time: None,
                retained_bytes: 0,
                is_end_provisional: false,
                local_start: Offset::ZERO,
                tiered_end: Offset::ZERO,
            };
            let found_event = max_timestamp_event(&backend.caller(), extent).await.unwrap();
            assert_eq!(
                found_event.map(|found_event| (found_event.offset.0, found_event.timestamp)),
                expected,
                "{start_offset}..{end_offset}"
            );
        }
    }
}
