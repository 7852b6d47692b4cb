//! Retention for the records that store an ordered stream's order (cuts and votes). A record can be deleted once this
//! region has deleted the events that the record orders.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use meridian_metadata::catalog::{Catalog, StreamRow};
use meridian_order::Cut;
use meridian_order::log::{lane_offset_of_next_cut, term_containing_cut};
use meridian_reads::extents::StoredLaneExtent;
use meridian_reads::gather::SHARD_QUERY_TIMEOUT;
use meridian_reads::residency::stores_stream;
use meridian_types::{Lane, Offset, RegionId, StreamId, Timestamp};
use meridian_wire::ApiError;

use crate::ordered_stream::OrderedStream;
use crate::records::order_lane;
use crate::sequencer::Sequencer;

const RETENTION_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// Pause before each stream is checked, which limits the load when there are many idle streams.
const PAUSE_BETWEEN_STREAMS: Duration = Duration::from_millis(100);

/// Periodically checks each ordered stream for order records that are no longer needed. Never returns.
pub async fn run_order_retention(sequencer: Sequencer) {
    // The number of deleted events of each stream at its last two checks. A stream is checked twice after each change,
    // because the cleaner may at first keep released order records until other regions have them.
    let mut deleted_counts: BTreeMap<StreamId, [u64; 2]> = BTreeMap::new();
    loop {
        tokio::time::sleep(RETENTION_CHECK_INTERVAL).await;
        let (catalog, region) = (
            sequencer.read_router.catalog().state(),
            sequencer.read_router.shard_host().local_origin().region,
        );
        deleted_counts.retain(|stream, _| catalog.homes().home_of_cuts(*stream).is_some());
        for stream in catalog.homes().streams_with_cuts() {
            let Some(row) = catalog.stream(stream).filter(|row| stores_stream(&catalog, region, row)) else {
                continue;
            };
            tokio::time::sleep(PAUSE_BETWEEN_STREAMS).await;
            if let Err(error) =
                Box::pin(expire_order_records(&sequencer, row, deleted_counts.entry(stream).or_default()))
                    .await
            {
                tracing::debug!(stream = %row.name, %error, "failed to find a stream's expired order records");
            }
        }
    }
}

/// Includes the events that this region can still copy or read from the bucket of another region.
fn first_needed_offset(catalog: &Catalog, region: RegionId, extent: &StoredLaneExtent) -> Offset {
    let (lane, tiers) = (extent.lane, catalog.tiers());
    let expired_before = tiers.lane(lane, region).map_or(Offset::ZERO, |tier| tier.expired_before);
    let tiered =
        tiers.of_stream(lane.stream).filter_map(|tier| tier.lanes.get(&lane)).filter(|tier| !tier.is_empty());
    tiered.map(|tier| tier.start.max(expired_before)).fold(extent.start_offset, Ord::min)
}

async fn expire_order_records(
    sequencer: &Sequencer,
    row: &StreamRow,
    deleted_counts: &mut [u64; 2],
) -> Result<(), ApiError> {
    let starts = sequencer.first_needed_offsets(row).await?;
    let has_changed = starts.event_count() != deleted_counts[0];
    let Some(order) = has_changed.then(|| sequencer.ordered_stream(row.id)).flatten() else { return Ok(()) };
    let expired = order.records_before(|cut| !starts.has_reached(cut)).await?;
    let reader = sequencer.read_router.shard_host().reader();
    for (lane, end) in expired.ends {
        // Keep votes for as long as the cuts stored at the same time. Deleting them earlier would only fragment the
        // volume.
        reader.retention_holds().set_order_lane_trim_limit(lane, end, expired.next_cut_stored_at);
    }
    *deleted_counts = [deleted_counts[1], starts.event_count()];
    Ok(())
}

/// The order records that neither the protocol nor a reader of the events after `cut` needs.
pub struct RecordPrefix {
    /// The offset of each order lane's first record that is still needed. That is at most its last record.
    pub ends: BTreeMap<Lane, Offset>,
    pub cut: Arc<Cut>,
    pub next_cut_stored_at: Timestamp,
}

impl Sequencer {
    /// Returns each lane's first offset whose order this region still needs.
    ///
    /// # Errors
    /// A shard or the catalog is unreachable.
    pub async fn first_needed_offsets(&self, row: &StreamRow) -> Result<Cut, ApiError> {
        let reads = &self.read_router;
        let extents = reads.lane_extents(row.id, reads.shards_of_stream(row), None).await?;
        if !reads.catalog().state().tiers().is_empty() {
            // The extents may lack events that another region has evicted, so the catalog must have their uploads.
            reads.catalog().read_barrier(SHARD_QUERY_TIMEOUT).await?;
        }
        let (catalog, region) = (reads.catalog().state(), reads.shard_host().local_origin().region);
        let starts = extents.iter().map(|extent| {
            (extent.lane.origin, extent.lane.partition, first_needed_offset(&catalog, region, extent))
        });
        Ok(starts.collect())
    }
}

impl OrderedStream {
    /// Returns the positions of the two records that determine an event's stream offset: its cut and the preceding one.
    /// Also returns that cut's offset in `lane`, which is at most `offset` if the event is not ordered yet.
    ///
    /// # Errors
    /// The order cannot be read now.
    pub async fn records_of_event(
        &self,
        lane: Lane,
        offset: Offset,
    ) -> Result<([(Lane, Offset); 2], Offset), ApiError> {
        let (decided, end_in) =
            (self.decided_order().await?, |cut: &Cut| cut.get(lane.origin, lane.partition));
        let search = self.search_cuts(&decided, |cut| end_in(cut) > offset).await?;
        let records = [search.earlier_index, search.found_index].map(|index| {
            let term = term_containing_cut(&decided.home, index);
            (order_lane(lane.stream, term.origin), term.lane_offset(Offset(index)))
        });
        let window = &search.window;
        let found = window.cuts.first().filter(|_| window.first_cut_index == search.found_index);
        Ok((records, end_in(found.unwrap_or(&window.preceding_cut).as_ref())))
    }

    /// Returns the records before the last decided cut for which `is_after` does not hold. That cut is still needed,
    /// because it marks where the next cut's events start.
    ///
    /// # Errors
    /// The order cannot be read now.
    pub async fn records_before(&self, is_after: impl Fn(&Cut) -> bool) -> Result<RecordPrefix, ApiError> {
        let decided = self.decided_order().await?;
        // A frozen order is known before the order lanes have been read.
        let _ = tokio::time::timeout(SHARD_QUERY_TIMEOUT, self.wait_for_cut(|_| true)).await;
        let search = self.search_cuts(&decided, is_after).await?;
        let (mut first_needed, cut) = (search.preceding_index(), search.window.preceding_cut);
        let catalog = self.state.read_router.catalog().state();
        if catalog.restores().last_shard_restore() > 0 || catalog.inherited_era_count(self.state.stream) > 0 {
            // That cut may be lost, and repeat an earlier one.
            let original = self.search_cuts(&decided, |other| other.has_reached(&cut)).await?;
            first_needed = first_needed.min(original.preceding_index());
        }
        let (_, home) = self.state.stream_row_and_home()?;
        // Skip a region whose last order record is newer than this node's catalog. That region may have become the home,
        // so records that look like votes may be cuts that are still needed.
        let records = self.last_order_records().into_iter();
        let ends =
            records.filter(|(_, last)| last.record.home_revision <= home.revision).map(|(origin, last)| {
                let last_offset = Offset(last.lane_end.0 - 1);
                let next_cut = lane_offset_of_next_cut(&home, origin, first_needed);
                (
                    order_lane(self.state.stream, origin),
                    next_cut.map_or(last_offset, |next| next.min(last_offset)),
                )
            });
        Ok(RecordPrefix { ends: ends.collect(), cut, next_cut_stored_at: search.stored_at })
    }
}
