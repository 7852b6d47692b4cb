//! Publishes a protocol session's batches in order.

use std::time::Duration;

use bytes::Bytes;
use meridian_metadata::catalog::StreamRow;
use meridian_types::{Offset, Partition, StreamId};
use meridian_wire::{ApiError, Reason};
use tokio::time::Instant;

use super::session::ProtocolSession;
use meridian_gateway::publish::batch::{AckPolicy, BatchMemory, BatchSource, CheckedBatch};
use meridian_transport::byte_budget::BytePermit;
use meridian_transport::call_limits::BATCH_OVERHEAD_BYTES;

impl ProtocolSession {
    /// Publishes a RecordBatch v2 and waits up to `timeout` until it is as durable as the stream requires. Returns the
    /// offset of its first event, also for a duplicate. Batches of one partition are appended in the order in which
    /// their futures were first polled.
    ///
    /// Rate quotas are enforced before the request is read, by [`ProtocolSession::wait_for_quota`]. Rejecting a batch
    /// here would let the next one overtake it.
    ///
    /// # Errors
    /// The batch was rejected, or its outcome is unknown at the timeout. With `require_regions`, DURABILITY_UNAVAILABLE
    /// if the stream's `min_regions` is not met in time; the error has the detail `offset` if the batch was stored in
    /// this region.
    pub async fn publish(
        &self,
        stream: StreamId,
        partition: Partition,
        batch: Bytes,
        timeout: Duration,
        require_regions: bool,
    ) -> Result<Offset, ApiError> {
        let deadline = Instant::now() + timeout;
        let published = self.publish_in_order(stream, partition, batch, deadline, require_regions).await;
        published.map_err(|error| self.0.publish.record_rejection(error))
    }

    async fn publish_in_order(
        &self,
        stream: StreamId,
        partition: Partition,
        batch: Bytes,
        deadline: Instant,
        require_regions: bool,
    ) -> Result<Offset, ApiError> {
        let (gateway, started) = (self.0.publish.authenticated()?, Instant::now());
        let row = self.0.publish.stream(stream)?;
        let (shard, regions) =
            (gateway.host().local_shard_id(stream, partition), gateway.required_regions(None, &row)?);
        let require_regions = require_regions && regions > 1;
        let publish_lock = self.0.publish_locks.lock().entry((stream, shard)).or_default().clone();
        // This is the first await and the lock is fair, so batches proceed in arrival order.
        let guard = publish_lock.lock().await;
        let late_frames = &self.0.shared.late_frames;
        // If an earlier frame has not reached enough regions, wait for it first. Frames are mirrored in order, so each
        // retry appended behind it would only store another duplicate.
        let late_frame = require_regions.then(|| late_frames.lock().get(&shard).copied()).flatten();
        if let Some(frame) = late_frame {
            gateway.wait_for_regions(frame, regions, deadline).await;
            if gateway.durable_in(frame).len() < regions as usize {
                return Err(too_few_regions(&row, "the batch was not stored"));
            }
        }
        let needed_bytes = batch.len() as u64 + BATCH_OVERHEAD_BYTES;
        let permit = gateway.budgets().requests.acquire_with_timeout(needed_bytes, "requests").await?;
        // Copy the batch, because it may stay cached for readers and would otherwise keep the whole request buffer
        // alive.
        let batch = Bytes::copy_from_slice(&batch);
        let ack_policy = AckPolicy { regions, deadline };
        let memory = BatchMemory::new(permit, BytePermit::default());
        let checked =
            gateway.check_publish(&row, partition, batch, ack_policy, memory, BatchSource::Kafka)?;
        let mut queued = gateway.enqueue(CheckedBatch { started, ..checked }).await?;
        drop(guard);
        let result = gateway.wait_for_ack(&mut queued).await?;
        let frame = result.as_ref().ok().map(|ack| gateway.frame_of(ack));
        let published = gateway.finish_acknowledged(&queued, result).await?;
        let first =
            published.first.ok_or_else(|| ApiError::new(Reason::Internal, "the batch has no offset"))?;
        if require_regions && first.missing_regions > 0 {
            late_frames.lock().extend(frame.map(|frame| (frame.shard, frame)));
            let outcome = format!("the batch is stored only in {}", first.regions.join(" and "));
            return Err(too_few_regions(&row, &outcome).with("offset", first.offset));
        }
        Ok(Offset(first.offset))
    }
}

fn too_few_regions(row: &StreamRow, outcome: &str) -> ApiError {
    let (name, regions) = (&row.name, row.settings.min_regions);
    let message = format!(
        "stream {name} requires {regions} regions, but too few regions confirmed the batch in time; \
         {outcome}. Check `meridian lag`, or lower --min-regions"
    );
    ApiError::new(Reason::DurabilityUnavailable, message)
}
