//! Builds the order records with which a home stream becomes an ordered stream (docs/internals/ordered-streams.md).

use std::ops::Range;
use std::sync::Arc;

use meridian_metadata::catalog::StreamRow;
use meridian_order::{OrderRecord, segments_as_cuts};
use meridian_shard::ShardPublishRequest;
use meridian_types::home::StreamHome;
use meridian_types::{Cursor, Offset};
use meridian_wire::{ApiError, Reason};

use crate::records::{order_lane, parse_order_record, read_order_lane, record_to_publish_request};
use crate::sequencer::Sequencer;

/// The cuts that replace a home stream's segments.
pub struct HistoryRecords {
    /// The offsets of all cuts in the home's order lane.
    pub offsets: Range<Offset>,
    /// The cuts that are not stored yet. Each must be acknowledged before the next is sent.
    pub missing: Vec<ShardPublishRequest>,
    /// The lane offsets of the last cut.
    pub ends: Cursor,
}

/// Returns the records for the conversion that is pending in `home`, whose lanes end at `ends`.
///
/// All attempts at one revision fill the same offsets. An outdated attempt therefore cannot append a cut after another
/// one has finished the conversion.
///
/// # Errors
/// NOT_READY if the order lane cannot be read, or is newer than `home`.
pub async fn history_records(
    sequencer: &Sequencer,
    stream: &StreamRow,
    home: &StreamHome,
    ends: &Cursor,
) -> Result<HistoryRecords, ApiError> {
    let (reads, lane) = (&sequencer.read_router, order_lane(stream.id, home.origin));
    let outdated = || {
        ApiError::new(Reason::NotReady, format!("the order of stream {} has changed; try again", stream.name))
    };
    let (_, lane_end) = read_order_lane(reads, lane, Offset(u64::MAX), 1).await?;
    let mut last = OrderRecord::default();
    if let Some(offset) = lane_end.0.checked_sub(1).map(Offset) {
        let (batches, _) = read_order_lane(reads, lane, offset, 1).await?;
        let batch = batches.iter().find(|batch| batch.base_offset == offset && batch.event_count > 0);
        last = parse_order_record(lane, batch.ok_or_else(outdated)?)?;
    }
    if last.home_revision > home.revision {
        return Err(outdated());
    }
    let start = if last.home_revision == home.revision { last.stored_home_lane_end } else { lane_end };
    let (cuts, mut missing) = (segments_as_cuts(home, ends), Vec::new());
    let offsets = start..start.plus(cuts.len() as u64);
    for (cut, offset) in cuts.into_iter().zip(start.0..).filter(|(_, offset)| *offset >= lane_end.0) {
        // The record belongs to no term and accepts nothing, so only the catalog can decide it.
        last = OrderRecord {
            home_revision: home.revision,
            stored_home_lane_end: start,
            lane_end_offsets: Arc::new(cut),
            ..OrderRecord::default()
        };
        let request =
            record_to_publish_request((stream.tenant, stream.id), &last, Offset(offset), reads.clock().now());
        missing.push(request.map_err(|error| ApiError::new(Reason::Internal, error.to_string()))?);
    }
    let mut ends = Cursor::start(stream.id);
    last.lane_end_offsets
        .lane_offsets()
        .for_each(|(origin, partition, end)| ends.set(origin, partition, end));
    Ok(HistoryRecords { offsets, missing, ends })
}
