//! Writes transaction markers, including those that this region's lanes missed while another region was the home.

use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _};
use meridian_batch::TransactionMarker;
use meridian_gateway::catalog_changes::CATALOG_PROPOSE_TIMEOUT;
use meridian_gateway::publish::batch::AckPolicy;
use meridian_gateway::publish::durability::FramePosition;
use meridian_metadata::catalog::{Catalog, CutTransaction};
use meridian_storage::index::bounded_transaction_number;
use meridian_types::{Lane, Offset, ProducerEpoch, ProducerId};
use meridian_wire::{ApiError, Reason};
use tokio::time::Instant;

use crate::manager::GroupManager;

/// Maximum number of lanes, or of groups, that are updated concurrently.
pub(super) const MAX_CONCURRENT_WRITES: usize = 256;
pub(super) const MARKER_WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// A transaction that is open in a lane, with its first offset.
pub(super) type OpenInLane = (Lane, ProducerId, Offset);

/// Stores a marker in this region's lane, without waiting for other regions. Returns `None` if none is needed.
pub(super) async fn write_marker(
    manager: &GroupManager,
    lane: Lane,
    mut marker: TransactionMarker,
) -> Result<Option<FramePosition>, ApiError> {
    let (catalog, gateway) = (manager.catalog().state(), manager.gateway());
    let Some(row) = catalog.stream(lane.stream) else {
        return manager.check_knows_stream(&catalog, lane.stream).map(|()| None);
    };
    // A stream leaves a region only while no transaction is open in its lanes. It may have returned since.
    if row.custodian(lane.origin) != lane.origin {
        Box::pin(manager.catalog().read_barrier(CATALOG_PROPOSE_TIMEOUT))
            .await
            .map_err(|_| manager.not_ready_error())?;
        let is_current = manager.catalog().state().active_generation(row.id).number == row.generation();
        return if is_current { Ok(None) } else { Err(manager.not_ready_error()) };
    }
    let is_covered = catalog.domain_of(lane.stream).is_some();
    let ack_policy = AckPolicy { min_regions: 1, deadline: Instant::now() + MARKER_WRITE_TIMEOUT };
    let number = marker.transaction_number;
    // A fencing marker must end every batch before it. It needs no bound, because a lane rejects it once it is outdated.
    if marker.fences_previous_epoch {
        marker.transaction_number = number.max(0);
    }
    loop {
        let batch = gateway.build_transaction_marker_batch(row, lane.partition, marker, ack_policy)?;
        let mut queued = gateway.enqueue_batch(batch).await?;
        queued.skip_confirmation(gateway);
        let result = gateway.wait_for_ack(&mut queued).await?;
        let frame = result.as_ref().ok().map(|ack| gateway.frame_position(ack, queued.shard()));
        match gateway.finish_acknowledged_publish(&queued, result).await {
            // The original may be in the lane of an earlier home.
            Ok(published) if is_covered && published.duplicate && marker.fences_previous_epoch => {}
            Err(error)
                if marker.fences_previous_epoch
                    && matches!(error.reason, Reason::ProducerFenced | Reason::OutOfSequence) => {}
            written => return written.map(|_| frame),
        }
        // The lane already has this producer epoch or a later one, so it did not store the marker that fences the
        // previous epoch. End the lane's open transaction with a non-fencing marker instead.
        (marker.fences_previous_epoch, marker.transaction_number) = (false, number);
    }
}

/// Returns a marker for the producer's transaction that starts before `end`. It never affects a later one.
pub(super) fn bounded_marker(producer: ProducerId, is_committed: bool, end: Offset) -> TransactionMarker {
    TransactionMarker {
        producer,
        epoch: ProducerEpoch(0),
        is_committed,
        transaction_number: bounded_transaction_number(end),
        fences_previous_epoch: false,
    }
}

pub(super) async fn write_markers(
    manager: &GroupManager,
    markers: Vec<(Lane, TransactionMarker)>,
) -> Result<(), ApiError> {
    let writes = futures::stream::iter(markers).map(|(lane, marker)| write_marker(manager, lane, marker));
    writes.buffer_unordered(MAX_CONCURRENT_WRITES).try_collect::<Vec<_>>().await.map(drop)
}

/// Returns the marker for a transaction that no coordinator will end in its lane.
fn missing_marker(
    catalog: &Catalog,
    ((lane, producer, first), lane_end): (OpenInLane, u64),
) -> Option<(Lane, TransactionMarker)> {
    let domain = catalog.stream(lane.stream).and_then(|row| catalog.homes().domain(row.tenant));
    let rejects_transactions = domain.is_some_and(|domain| {
        domain.has_started() && (domain.home != lane.origin || catalog.domain_of(lane.stream).is_none())
    });
    let (is_committed, mut end) = match catalog.homes().cut_lanes().transaction(lane, producer, first) {
        Some((CutTransaction::Undecided, _)) => return None,
        Some((outcome, end)) => (outcome == CutTransaction::Committed, end),
        // The batches are past the cut, or in a stream that no transaction may add.
        None if rejects_transactions => (false, first.plus(1)),
        None => return None,
    };
    if rejects_transactions {
        // Once its first batches are compacted, evicted or expired, a new replica sees the transaction start at a later one.
        end = end.max(Offset(lane_end));
    }
    Some((lane, bounded_marker(producer, is_committed, end)))
}

/// Ends those of this region's `open` transactions that no coordinator will end. Each comes with its lane's end.
pub(super) async fn write_missing_markers(
    manager: &GroupManager,
    open: &[(OpenInLane, u64)],
) -> Result<(), ApiError> {
    let find_markers = || {
        let catalog = manager.catalog().state();
        open.iter().filter_map(|open| missing_marker(&catalog, *open)).collect::<Vec<_>>()
    };
    if find_markers().is_empty() {
        return Ok(());
    }
    // A stale catalog could hide that this region has become the home, and has begun these transactions.
    Box::pin(manager.catalog().read_barrier(CATALOG_PROPOSE_TIMEOUT))
        .await
        .map_err(|_| manager.not_ready_error())?;
    write_markers(manager, find_markers()).await
}
