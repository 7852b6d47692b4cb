//! Publishes batches, in order, for the client of a protocol session, such as a Kafka producer.

use std::time::Duration;

use bytes::Bytes;
use meridian_gateway::publish::resend::ResendableBatch;
use meridian_metadata::catalog::StreamRow;
use meridian_reads::generations::is_moving;
use meridian_types::{Offset, Partition, StreamId};
use meridian_wire::{ApiError, Reason};
use tokio::time::Instant;

use super::session::ProtocolSession;
use meridian_gateway::publish::batch::{AckPolicy, BatchMemoryPermits, BatchSource, ValidatedBatch};
use meridian_gateway::publish::durability::FramePosition;
use meridian_transport::byte_budget::BytePermit;
use meridian_transport::call_limits::BATCH_MEMORY_OVERHEAD_BYTES;

/// Kafka's offset -1, for an event that has no stream offset yet: an event of an ordered stream, or a late event after
/// a forced cut.
const UNKNOWN_OFFSET: Offset = Offset(u64::MAX);

impl ProtocolSession {
    /// Publishes a RecordBatch v2 and waits up to `timeout` until it is as durable as the stream requires. Returns the
    /// offset of its first event, also for a duplicate. Batches of one partition are appended in the order in which
    /// their futures were first polled. The batch may stay cached for readers, so it must not be a small slice of a
    /// larger buffer.
    ///
    /// Rate quotas are enforced before the request is read, by [`ProtocolSession::wait_for_quota`]. Rejecting a batch
    /// here would let the next one overtake it.
    ///
    /// # Errors
    /// The batch was rejected, or its outcome is unknown at the timeout. With `require_regions`, DURABILITY_UNAVAILABLE
    /// if the stream's `min_regions` is not met in time; the error has the detail `offset` if the batch was stored in
    /// this region. In a failover domain, too few regions always cause DEADLINE_EXCEEDED.
    pub async fn publish(
        &self,
        stream: StreamId,
        partition: Partition,
        batch: Bytes,
        timeout: Duration,
        require_regions: bool,
    ) -> Result<Offset, ApiError> {
        let deadline = Instant::now() + timeout;
        let publish_result = self.publish_in_order(stream, partition, batch, deadline, require_regions).await;
        publish_result.map_err(|error| self.0.publish_call.record_rejection(error))
    }

    async fn publish_in_order(
        &self,
        stream: StreamId,
        partition: Partition,
        batch: Bytes,
        deadline: Instant,
        require_regions: bool,
    ) -> Result<Offset, ApiError> {
        let (gateway, started_at) = (self.0.publish_call.authenticated_gateway()?, Instant::now());
        let stream_row = self.0.publish_call.authorized_stream(stream)?;
        let shard = gateway.shard_host().local_shard_id(stream, partition, stream_row.shard_set_shards);
        let min_regions = gateway.required_regions(None, &stream_row)?;
        let require_regions = require_regions && min_regions > 1;
        let publish_lock = self.0.publish_locks.lock().entry((stream, partition)).or_default().clone();
        // This is the first await and the lock is fair, so batches proceed in arrival order.
        let order_guard = publish_lock.lock().await;
        let under_replicated_frames = &self.0.shared_state.under_replicated_frames;
        // If an earlier frame of this shard has not reached enough regions, wait for that frame before appending.
        // Frames are mirrored in order, so this batch could not be acknowledged sooner, and each client retry would
        // only store another duplicate.
        let late_frame =
            require_regions.then(|| under_replicated_frames.lock().get(&shard).copied()).flatten();
        if let Some(frame) = late_frame.filter(|frame| !gateway.may_have_lost_frame(*frame)) {
            // Clear the frame's tenant and HLC, so that a region that skipped the earlier frame still counts. That
            // region can store this batch.
            let frame = FramePosition { tenant_and_hlc: None, ..frame };
            gateway.wait_for_regions(frame, min_regions, deadline).await;
            if gateway.regions_storing_frame(frame).len() < min_regions as usize {
                return Err(too_few_regions_error(&stream_row, "the batch was not stored"));
            }
        }
        let needed_bytes = batch.len() as u64 + BATCH_MEMORY_OVERHEAD_BYTES;
        let permit = gateway
            .memory_budgets()
            .request_message_memory
            .acquire_with_timeout(needed_bytes, "requests")
            .await?;
        let ack_policy = AckPolicy { min_regions, deadline };
        let batch_memory = BatchMemoryPermits::new(permit, BytePermit::default());
        let checked_batch = gateway
            .admit_and_validate_batch(
                &stream_row,
                partition,
                batch,
                ack_policy,
                batch_memory,
                BatchSource::KafkaClient,
            )
            .await?;
        let batch = ValidatedBatch { started_at, ..checked_batch };
        // Only an idempotent producer is sure to retry, and to keep its order when it does.
        let needs_resend =
            batch.batch_info.producer.is_none() && is_moving(&gateway.catalog().state(), stream);
        let (queued_batch, result) = if needs_resend {
            let _order_guard = order_guard;
            let queued = Box::pin(ResendableBatch::enqueue(gateway, batch)).await?;
            Box::pin(queued.wait_for_ack(gateway)).await?
        } else {
            let mut queued = gateway.enqueue_batch(batch).await?;
            drop(order_guard);
            let result = gateway.wait_for_ack(&mut queued).await?;
            (queued, result)
        };
        let frame = result.as_ref().ok().map(|ack| gateway.frame_position(ack, queued_batch.shard()));
        let origin = result.as_ref().ok().map(|ack| ack.lane.origin);
        let publish_result = gateway.finish_acknowledged_publish(&queued_batch, result).await;
        if require_regions && publish_result.is_err() {
            // A batch with a frame is stored, so the error is the stream's response to missing regions.
            under_replicated_frames.lock().extend(frame.map(|frame| (frame.shard, frame)));
        }
        let first_batch_ack = publish_result?
            .first
            .ok_or_else(|| ApiError::new(Reason::Internal, "the batch has no offset"))?;
        if require_regions && first_batch_ack.missing_regions > 0 {
            under_replicated_frames.lock().extend(frame.map(|frame| (frame.shard, frame)));
            let storage_outcome =
                format!("the batch is stored only in {}", first_batch_ack.regions.join(" and "));
            return Err(
                too_few_regions_error(&stream_row, &storage_outcome).with("offset", first_batch_ack.offset)
            );
        }
        let (catalog, offset) = (gateway.catalog().state(), Offset(first_batch_ack.offset));
        if catalog.homes().home_of_ordered_stream(stream).is_some() {
            return Ok(UNKNOWN_OFFSET);
        }
        let Some((home, origin)) = catalog.homes().get(stream).zip(origin) else { return Ok(offset) };
        Ok(home.stream_offset(partition, origin, offset).unwrap_or(UNKNOWN_OFFSET))
    }
}

fn too_few_regions_error(stream_row: &StreamRow, storage_outcome: &str) -> ApiError {
    let (name, regions) = (&stream_row.name, stream_row.settings.min_regions);
    let message = format!(
        "stream {name} requires {regions} regions to store each batch, but too few confirmed in time; \
         {storage_outcome}. Check `meridian lag`, or lower --min-regions"
    );
    ApiError::new(Reason::DurabilityUnavailable, message)
}
