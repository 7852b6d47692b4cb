//! Publishes batches at offsets that the caller chooses, for restores and imports.
//!
//! A shard acknowledges any batch below its lane's end as a duplicate, so such a batch is read back and compared.

use std::collections::VecDeque;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use meridian_batch::{
    BatchLimits, BatchView, TransactionMarker, rewrite_batch_producer, validate_and_fix_non_transactional,
};
use meridian_metadata::catalog::StreamRow;
use meridian_reads::confirmation::Unconfirmed;
use meridian_reads::lane_read::{GAP_MARKER_PRODUCER, LaneBatch, is_gap_marker};
use meridian_reads::routed_read::read_lane_in_region;
use meridian_shard::{BatchPosition, PublishRejection};
use meridian_transport::call_limits::BATCH_MEMORY_OVERHEAD_BYTES;
use meridian_types::limits::{LARGE_EVENT_BYTES, PLACED_BATCHES};
use meridian_types::{Hlc, Lane, Offset};
use meridian_wire::{ApiError, Reason, v1};

use super::batch::{
    AckPolicy, BatchMemoryPermits, BatchSource, QueuedBatch, ValidatedBatch, batch_error_to_api,
    deadline_from_timeout,
};
use crate::gateway::Gateway;
use crate::gateway::quota_table::limit::PUBLISH_RATE_LIMIT_KINDS;
use crate::quotas::throttle::MAX_THROTTLE_WAIT;

const READ_BACK_BYTES: usize = 1 << 20;

/// Stores `batches` in `lane`, which must end at `previous_end`, and returns the end of the last one.
///
/// # Errors
/// OUT_OF_SEQUENCE if the lane ends elsewhere or has other events at those offsets, and the errors of a publish.
pub async fn place_batches(
    gateway: &Gateway,
    stream: &StreamRow,
    lane: Lane,
    previous_end: Offset,
    batches: Vec<v1::PlacedBatch>,
) -> Result<Offset, ApiError> {
    let placement = Placement::new(gateway, stream, lane)?;
    if batches.len() > PLACED_BATCHES {
        return Err(
            placement.invalid(&format!("the request has too many batches; send at most {PLACED_BATCHES}"))
        );
    }
    let bytes: u64 =
        batches.iter().map(|placed| placed.batch.len() as u64 + BATCH_MEMORY_OVERHEAD_BYTES).sum();
    gateway.wait_for_quota(stream.tenant, PUBLISH_RATE_LIMIT_KINDS, MAX_THROTTLE_WAIT).await?;
    let budget = &gateway.memory_budgets().request_message_memory;
    let permit = budget.acquire_with_timeout(bytes.min(budget.capacity_bytes()), "requests").await?;
    let (mut end, mut validated) = (previous_end, Vec::new());
    for placed in batches {
        let original_hlc = (placed.hlc > 0).then_some(Hlc(placed.hlc));
        let position = BatchPosition { previous_end: end, offset: Offset(placed.offset), original_hlc };
        let mut batch = Box::pin(placement.validate(placed)).await?;
        end = Offset(position.offset.0.saturating_add(u64::from(batch.batch_info.event_count)));
        placement.check_position(position, end)?;
        (batch.publish_request.position, batch.routes_to_current_home) = (Some(position), false);
        validated.push((position, batch));
    }
    // The shard replies in order, so the last batch holds the memory of all.
    if let Some((_, last)) = validated.last_mut() {
        last.memory = BatchMemoryPermits::new(permit, Default::default());
    }
    // Outside a restore, a publish can take exactly one batch's offsets, and the next batch would still fit.
    let window = if placement.is_restoring { PLACED_BATCHES } else { 1 };
    let (mut queued, mut read_back) = (Vec::new(), VecDeque::new());
    let last_offset = validated.last().map(|(position, _)| position.offset);
    for (position, batch) in validated {
        let bytes = batch.publish_request.batch.clone();
        queued.push((position, bytes, Box::pin(placement.enqueue(batch)).await?));
        if queued.len() < window && Some(position.offset) != last_offset {
            continue;
        }
        for (position, bytes, batch) in std::mem::take(&mut queued) {
            if Box::pin(placement.finish(position, batch)).await?.duplicate && !is_gap_marker(&bytes) {
                Box::pin(placement.check_stored(position, &bytes, &mut read_back)).await?;
            }
        }
    }
    Ok(end)
}

/// For a restored batch, returns the regions to report without waiting for a failover domain's confirmation. Only the
/// home's lanes can be confirmed, and the end of the restore waits for a majority of the regions instead.
pub(super) fn regions_if_restored(gateway: &Gateway, batch: &ValidatedBatch) -> Option<Vec<String>> {
    // Shards accept an original time only during a restore.
    batch.publish_request.position?.original_hlc.map(|_| vec![gateway.local_node().region.to_string()])
}

/// The rules for the batches of one call.
struct Placement<'a> {
    gateway: &'a Gateway,
    stream: &'a StreamRow,
    lane: Lane,
    is_restoring: bool,
    is_from_other_cluster: bool,
    allowed_eras: std::ops::Range<u32>,
    ack_policy: AckPolicy,
}

impl<'a> Placement<'a> {
    fn new(gateway: &'a Gateway, stream: &'a StreamRow, lane: Lane) -> Result<Self, ApiError> {
        let catalog = gateway.catalog().state();
        let is_restoring = catalog.restores().phase(stream.id) == v1::RestorePhase::Placing;
        let source = catalog.restores().source(stream.id).filter(|_| is_restoring);
        let era = catalog.era_of(lane);
        // A restore waits for the other regions once, at its end.
        let min_regions = if is_restoring { 1 } else { gateway.required_regions(None, stream)? };
        let placement = Self {
            gateway,
            stream,
            lane,
            is_restoring,
            is_from_other_cluster: source
                .is_some_and(|source| catalog.cluster() != source.cluster_uuid.parse().ok()),
            allowed_eras: source.map_or(era..era + 1, |source| 0..source.era),
            ack_policy: AckPolicy { min_regions, deadline: deadline_from_timeout(0) },
        };
        if let Some(source) = source {
            if !source.origins.iter().any(|mapping| mapping.target == Some(v1::Origin::from(lane.origin))) {
                return Err(placement.invalid("the restore has no lanes in that region; add it to `origins`"));
            }
        } else if catalog.is_restoring(stream.id) {
            return Err(placement.invalid("BeginStreamRestore has not finished; repeat that call"));
        } else if catalog.homes().get(stream.id).is_some_and(|home| home.origin != lane.origin) {
            return Err(placement.invalid("the lane is not in the stream's home; move the home back"));
        }
        Ok(placement)
    }

    fn error(&self, reason: Reason, problem: &str) -> ApiError {
        let message =
            format!("cannot place batches in lane {} of stream {}: {problem}", self.lane, self.stream.name);
        ApiError::new(reason, message)
    }

    fn invalid(&self, problem: &str) -> ApiError {
        self.error(Reason::InvalidArgument, problem)
    }

    fn is_local(&self) -> bool {
        self.lane.origin.region == self.gateway.shard_host().local_origin().region
    }

    fn check_position(&self, position: BatchPosition, end: Offset) -> Result<(), ApiError> {
        let BatchPosition { previous_end, offset, original_hlc } = position;
        let [first, limit] =
            [self.allowed_eras.start, self.allowed_eras.end].map(|era| Offset::ZERO.advanced_to_era(era));
        let first = first.max(previous_end);
        if offset < first || end >= limit {
            return Err(
                self.invalid(&format!("the batch at offset {offset} must lie between {first} and {limit}"))
            );
        }
        if original_hlc.is_some() && !self.is_restoring {
            return Err(self.invalid("`hlc` is allowed only during a restore; call BeginStreamRestore first"));
        }
        Ok(())
    }

    async fn validate(&self, placed: v1::PlacedBatch) -> Result<ValidatedBatch, ApiError> {
        let Self { gateway, stream, ack_policy, .. } = *self;
        let (partition, memory) = (self.lane.partition, BatchMemoryPermits::default());
        gateway.admit_publish(stream, &placed.batch)?;
        if placed.ends_gap && (placed.hlc == 0 || !placed.batch.is_empty()) {
            return Err(self.invalid("`ends_gap` needs an `hlc` and an empty `batch`"));
        }
        if placed.batch.is_empty() {
            let producer =
                if placed.ends_gap { GAP_MARKER_PRODUCER } else { TransactionMarker::FILLER.producer };
            let mut marker = gateway.build_transaction_marker_batch(
                stream,
                partition,
                TransactionMarker::FILLER,
                ack_policy,
            )?;
            // The current time would mislead lookups by timestamp, and differ in a retry.
            marker.publish_request.batch = TransactionMarker { producer, ..TransactionMarker::FILLER }
                .to_batch(Hlc(placed.hlc).time())
                .map_err(batch_error_to_api)?;
            return Ok(marker);
        }
        if !self.is_restoring {
            let source = BatchSource::Import;
            return gateway
                .validate_admitted_batch(stream, partition, placed.batch, ack_policy, memory, source)
                .await;
        }
        // The events may be older than the stream's contract and size limit.
        let limits = BatchLimits { max_event_bytes: LARGE_EVENT_BYTES, ..BatchLimits::DEFAULT };
        let (mut bytes, mut info) =
            validate_and_fix_non_transactional(placed.batch, &limits).map_err(batch_error_to_api)?;
        // Every cluster issues the same producer ids. A new producer's batches would be dropped as duplicates of these.
        if self.is_from_other_cluster && info.producer.take().is_some() {
            bytes = rewrite_batch_producer(&bytes, None).map_err(batch_error_to_api)?;
        }
        let batch =
            gateway.build_validated_batch(stream, partition, Ok((bytes, info)), ack_policy, memory, None)?;
        Ok(ValidatedBatch { is_from_client: true, ..batch })
    }

    async fn enqueue(&self, batch: ValidatedBatch) -> Result<QueuedBatch, ApiError> {
        if !self.is_local() {
            return self.gateway.forward_to_home(self.lane.origin.region, batch);
        }
        if !self.is_restoring {
            self.gateway.check_home_lease(self.stream.id)?;
        }
        let confirmed_regions = regions_if_restored(self.gateway, &batch);
        let mut queued = self.gateway.enqueue_batch(batch).await?;
        queued.confirmed_regions = confirmed_regions;
        Ok(queued)
    }

    async fn finish(
        &self,
        position: BatchPosition,
        mut batch: QueuedBatch,
    ) -> Result<v1::PublishedBatch, ApiError> {
        let reply = self.gateway.wait_for_ack(&mut batch).await?;
        match &reply {
            Err(PublishRejection::LaneEndMismatch { lane_end }) => {
                let problem = format!(
                    "it ends at offset {lane_end}, not {}; stop other writers, and start again",
                    position.previous_end
                );
                return Err(self.error(Reason::OutOfSequence, &problem).with("expected", lane_end));
            }
            Ok(ack) if ack.lane != self.lane => {
                return Err(self.invalid("its region has been restored; start again with a new stream"));
            }
            _ => {}
        }
        let published = self.gateway.finish_acknowledged_publish(&batch, reply).await?;
        if published.first.as_ref().is_some_and(|first| first.missing_regions > 0) {
            return Err(Unconfirmed::TimedOut.into());
        }
        Ok(published)
    }

    /// Checks that the lane has this very batch. `read_back` keeps the batches after it for the next call.
    async fn check_stored(
        &self,
        position: BatchPosition,
        bytes: &Bytes,
        read_back: &mut VecDeque<LaneBatch>,
    ) -> Result<(), ApiError> {
        if read_back.is_empty() {
            let batches = self.read_from(position.offset).await?;
            read_back.extend(batches.into_iter().filter(|batch| !batch.batch.is_empty()));
        }
        if read_back.pop_front().is_some_and(|stored| is_same_batch(&stored, position.offset, bytes)) {
            return Ok(());
        }
        let problem = format!(
            "offset {} holds other events, or has been deleted; stop other writers, and start again with a new stream",
            position.offset
        );
        Err(self.error(Reason::OutOfSequence, &problem))
    }

    /// Reads from a node of the lane's region that has applied `offset`.
    async fn read_from(&self, offset: Offset) -> Result<Vec<LaneBatch>, ApiError> {
        let (reads, lane) = (self.gateway.reads(), self.lane);
        if self.is_local() {
            let (batches, _) = read_lane_in_region(reads, lane, offset, READ_BACK_BYTES).await?;
            if !batches.is_empty() {
                return Ok(batches);
            }
        } else {
            let nodes = reads.nodes_in(|region| region == lane.origin.region);
            let mut responses: FuturesUnordered<_> = nodes
                .into_iter()
                .map(|node| reads.peers().read_lane(node, lane, offset, READ_BACK_BYTES as u64))
                .collect();
            while let Some(response) = responses.next().await {
                if let Ok((batches, _)) = response
                    && !batches.is_empty()
                {
                    return Ok(batches);
                }
            }
        }
        Err(self.error(Reason::NotLeader, "the stored batches cannot be compared with these yet; try again"))
    }
}

fn is_same_batch(stored: &LaneBatch, offset: Offset, bytes: &[u8]) -> bool {
    let (Ok(found), Ok(sent)) = (BatchView::new(&stored.batch), BatchView::new(bytes)) else { return false };
    stored.base_offset == offset && found.crc() == sent.crc() && found.records() == sent.records()
}
