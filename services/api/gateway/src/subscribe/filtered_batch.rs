//! Selects the events of a stored batch that a subscription with a filter receives. Performs no I/O.

use std::ops::ControlFlow;

use meridian_batch::BorrowedRecord;
use meridian_reads::lane_read::{LaneBatch, damaged_batch_error};
use meridian_types::merge::Rank;
use meridian_types::{Hlc, Lane, Offset};
use meridian_wire::ApiError;

use crate::subscribe::delivery_format::{BatchSplitter, DeliveryFormat};
use crate::subscribe::filter_scan::{FilterFailures, FilterScan};
use crate::subscribe::newest_by_key::{EventRecency, NewestEventByKey};

/// The events of a batch that one scan has decided. There may be none.
pub(crate) struct FilteredPart {
    pub responses: BatchSplitter,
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
    let (hlc, stored_bytes) = (Hlc(batch.hlc), batch.batch.len() as u64);
    let (mut failures, mut filtered_out_events, mut record_bytes) = (FilterFailures::default(), 0, 0);
    // Returns whether the event is delivered, or `None` if the scan stops before it.
    let mut decide = |record: &BorrowedRecord<'_>| -> Result<Option<bool>, ApiError> {
        if !format.time_filter().matches(record.timestamp) {
            return Ok(Some(false));
        }
        let Some(result) = scan.test(record, key_index.is_some()) else { return Ok(None) };
        // The index must see each event once, so ask it only when the event is decided.
        if let Some((newest_by_key, stage)) = &mut key_index {
            let recency = EventRecency::new(Rank { stage: *stage, hlc }, lane, record.offset);
            if !newest_by_key.should_deliver_key(record.key, record.value.is_none(), recency)? {
                return Ok(Some(false));
            }
        }
        let is_match = matches!(result, Ok(true));
        match result {
            Ok(true) => record_bytes += record.encoded_bytes as u64,
            Ok(false) => filtered_out_events += 1,
            Err(error) => failures.push(lane, record.offset, error),
        }
        Ok(Some(is_match))
    };
    let (mut index_error, mut all_record_bytes) = (None, 1);
    let responses = format.split_selected_events(lane, batch, first_offset, |records| {
        all_record_bytes = records.info().uncompressed_bytes.max(1) as u64;
        let mut omitted_flags = Vec::new();
        records.visit_remaining(|record| {
            match decide(record) {
                Ok(Some(is_delivered)) => {
                    omitted_flags.push(!is_delivered);
                    return ControlFlow::Continue(());
                }
                Ok(None) => {}
                Err(error) => index_error = Some(error),
            }
            ControlFlow::Break(())
        });
        Some(omitted_flags)
    });
    let responses = responses.map_err(|error| damaged_batch_error(lane, first_offset, &error))?;
    index_error.map_or(Ok(()), Err)?;
    Ok(FilteredPart {
        next_offset: responses.end_offset(),
        delivered_events: responses.delivered_event_count(),
        delivered_bytes: (stored_bytes * record_bytes).div_ceil(all_record_bytes),
        responses,
        failures,
        filtered_out_events,
    })
}
