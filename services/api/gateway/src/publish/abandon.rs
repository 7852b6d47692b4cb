//! Lets a client abandon a batch that it must split, so that readers skip the batch's late copy
//! (docs/internals/home-streams.md). An abandoned batch is never acknowledged.

use meridian_batch::{BatchLimits, decode_batch};
use meridian_metadata::catalog::{Catalog, CatalogChange, CommandOutcome, HomeChange};
use meridian_shard::PublishRejection;
use meridian_shard::retry_rows::{expects_late_events, fingerprint};
use meridian_types::StreamId;
use meridian_types::feature_level::FeatureLevel;
use meridian_types::home::{Segment, SegmentKind};
use meridian_wire::{ApiError, Reason, v1};

use crate::gateway::Gateway;
use crate::publish::batch::{BatchMemoryPermits, ValidatedBatch, publish_error_to_api};

/// Whether clients must abandon the stream's rejected batches before they split them.
pub(super) fn must_abandon_batches(catalog: &Catalog, stream: StreamId) -> bool {
    let homes = catalog.homes();
    let has_visible_tail = |cut: &Segment| {
        cut.kind == SegmentKind::Forced && !homes.quarantined_terms(stream).contains(&u32::from(cut.term))
    };
    catalog.has_feature_level(FeatureLevel::V0_4)
        && homes.can_abandon_batches(stream)
        && homes
            .get(stream)
            .is_some_and(|home| expects_late_events(home) && home.segments.iter().any(has_visible_tail))
}

/// Whether the batch has a copy that is not late, which abandoning it would not hide. A new home can store a batch behind
/// a rejected one, because it accepts a gap in the sequence.
async fn has_visible_copy(gateway: &Gateway, batch: &ValidatedBatch) -> Result<bool, ApiError> {
    let publish_request = batch.publish_request.clone();
    let probe = ValidatedBatch { publish_request, memory: BatchMemoryPermits::default(), ..*batch };
    let mut queued = gateway.enqueue_batch(probe).await?;
    match gateway.wait_for_ack(&mut queued).await? {
        Ok(ack) => {
            let (catalog, lane) = (gateway.catalog().state(), ack.lane);
            let home = catalog.homes().get(lane.stream);
            let span = home.and_then(|home| home.span_of(lane.partition, lane.origin, ack.base_offset));
            Ok(span.is_some_and(|span| !span.is_late))
        }
        Err(PublishRejection::PartitionsChanged { .. }) => Ok(false),
        Err(rejection) => Err(publish_error_to_api(rejection.into())),
    }
}

/// Records a batch as abandoned. Returns `Ok` only if it can never be abandoned in `term`, or has a visible copy. The
/// batch's partition count must be outdated, so that no shard stores it.
///
/// # Errors
/// PARTITIONS_CHANGED if the batch is abandoned, or a retryable error if that is unknown.
pub(super) async fn reject_if_abandoned(
    gateway: &Gateway,
    batch: &ValidatedBatch,
    term: u32,
) -> Result<(), ApiError> {
    let request = &batch.publish_request;
    // The barrier also keeps proposals from piling up in the log of a leader that has no majority.
    if Box::pin(gateway.catalog().read_barrier_failing_on_outage()).await.is_err() {
        let message =
            "cannot abandon the batch: the catalog is unreachable; try again, or use another region";
        return Err(ApiError::new(Reason::NotReady, message));
    }
    let hash = decode_batch(request.batch.clone(), &BatchLimits::FOR_STORED_BATCHES)
        .map(fingerprint)
        .map_err(|error| ApiError::new(Reason::BadBatch, error.to_string()))?;
    let (stream, partition) = (request.stream, request.partition);
    // If this has become false, the term has ended or the limit is reached, so no earlier attempt can still succeed.
    let is_needed = must_abandon_batches(&gateway.catalog().state(), stream);
    let is_abandoned = if is_needed
        && request.producer.is_some()
        && !Box::pin(has_visible_copy(gateway, batch)).await?
    {
        let command =
            v1::CatalogAbandonBatch { stream_id: stream.0, term, partition: partition.0, fingerprint: hash };
        let change = CatalogChange::from_home_change(HomeChange::AbandonBatch(command));
        Box::pin(gateway.propose_change(change)).await? == CommandOutcome::HomesChanged(true)
    } else {
        gateway.catalog().state().homes().abandoned_batches(stream).any(|batch| batch == (partition, hash))
    };
    if !is_abandoned {
        return Ok(());
    }
    let partition_count = request.partitioning.map_or(0, |partitioning| partitioning.current_partitions);
    let rejection = PublishRejection::PartitionsChanged { partition_count, is_next_in_sequence: false };
    Err(publish_error_to_api(rejection.into()))
}
