//! Selects the events of a stored batch that a subscription with a filter receives. Performs no I/O.

use meridian_batch::{BatchError, BorrowedRecord, HEADER_BYTES, select_records};
use meridian_reads::lane_read::{LaneBatch, damaged_batch_error};
use meridian_types::merge::Rank;
use meridian_types::{Hlc, Lane, Offset};
use meridian_wire::ApiError;

use crate::subscribe::delivery_format::{
    BatchSplitter, DeliveryFormat, ResponseWithCreditCost, batch_response, skipped_offsets_response,
};
use crate::subscribe::filter_scan::{FilterFailures, FilterScan};
use crate::subscribe::newest_by_key::{EventRecency, NewestEventByKey};

/// The bytes that are decompressed and checksummed for one unit of a scan's cost.
const UNPACKED_BYTES_PER_COST_UNIT: u64 = 64;

/// The events of a batch that one scan has decided. There may be none.
#[derive(Default)]
pub(crate) struct FilteredPart {
    /// The responses for a reader that receives individual events.
    pub events: Option<BatchSplitter>,
    /// The responses for any other reader: a sparse batch, and a `Skipped` for the offsets after it.
    pub batch_and_skipped: [Option<ResponseWithCreditCost>; 2],
    /// The memory that the responses hold.
    pub memory_bytes: u64,
    pub failures: FilterFailures,
    /// The offset at which the next scan starts.
    pub next_offset: Offset,
    pub delivered_events: u64,
    /// The share of the delivered events in the stored size of the batch.
    pub delivered_bytes: u64,
    pub filtered_out_events: u64,
}

/// Scans `batch` from `first_offset`. A latest-by-key reader passes its index and the batch's stage: each key's latest
/// event is chosen among all events, so an older value never stands in for one that does not match.
///
/// # Errors
/// Fails if the batch is damaged, or there are too many keys.
pub(crate) fn filter_batch(
    scan: &mut FilterScan<'_>,
    format: DeliveryFormat,
    (lane, batch, first_offset): (Lane, LaneBatch, Offset),
    mut key_index: Option<(&mut NewestEventByKey, u64)>,
) -> Result<FilteredPart, ApiError> {
    let (mut part, mut index_error) = (FilteredPart::default(), None);
    // Returns whether the event is delivered, or `None` if the scan stops before it.
    let mut decide = |record: &BorrowedRecord<'_>| {
        if !format.time_filter().matches(record.timestamp) {
            return Some(false);
        }
        let result = scan.test(record, key_index.is_some())?;
        // The index must see each event once, so ask it only when the event is decided.
        if let Some((newest_by_key, stage)) = &mut key_index {
            let recency = EventRecency::new(Rank { stage: *stage, hlc: Hlc(batch.hlc) }, lane, record.offset);
            let is_newest = newest_by_key.should_deliver_key(record.key, record.value.is_none(), recency);
            if !is_newest.map_err(|error| index_error = Some(error)).ok()? {
                return Some(false);
            }
        }
        match result {
            Ok(true) => return Some(true),
            Ok(false) => part.filtered_out_events += 1,
            Err(error) => part.failures.push(lane, record.offset, error),
        }
        Some(false)
    };
    let damaged = |error: BatchError| damaged_batch_error(lane, first_offset, &error);
    let selected = select_records(batch.batch.clone(), first_offset, format.max_batch_bytes(), &mut decide)
        .map_err(damaged)?;
    index_error.map_or(Ok(()), Err)?;
    let all_record_bytes = selected.stored_record_bytes.max(1) as u64;
    let record_bytes = selected.batch.len().saturating_sub(HEADER_BYTES) as u64;
    scan.report.cost += all_record_bytes / UNPACKED_BYTES_PER_COST_UNIT;
    part.memory_bytes = selected.batch.len() as u64;
    part.next_offset = selected.next_offset;
    part.delivered_events = selected.record_count.into();
    part.delivered_bytes = (batch.batch.len() as u64 * record_bytes).div_ceil(all_record_bytes);
    let matches = match selected.record_count {
        0 => None,
        count if count == batch.event_count && format.sends_whole_batch(&batch) => Some(batch),
        _ => Some(LaneBatch { batch: selected.batch, event_count: selected.offset_count, ..batch }),
    };
    if format.delivers_individual_events() {
        let events = matches.map(|matches| format.split_selected_events(lane, &matches));
        part.events = events.transpose().map_err(damaged)?;
    } else {
        let skipped_from = matches.as_ref().map_or(first_offset, LaneBatch::next_offset);
        part.batch_and_skipped = [
            matches.map(|matches| batch_response(lane, matches, first_offset)),
            (skipped_from < part.next_offset)
                .then(|| skipped_offsets_response(lane, skipped_from, part.next_offset)),
        ];
    }
    Ok(part)
}
