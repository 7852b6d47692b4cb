//! Publishes a guest's batches, each in its turn.

use std::time::Duration;

use bytes::Bytes;
use meridian_types::{Offset, Partition, StreamId};
use meridian_wire::{ApiError, Reason};
use tokio::time::Instant;

use super::guest::Guest;
use crate::gateway::quota_table::limit::PUBLISHING;
use crate::publish::batch::{Awaited, BatchMemory, CheckedBatch, Sender};
use crate::quotas::holding::HELD_AT_MOST;
use crate::transport::byte_budget::BytePermit;
use crate::transport::call_limits::BATCH_OVERHEAD;

impl Guest {
    /// Publishes a RecordBatch v2, and waits until it is stored as the stream wants it: no longer than `within`. Gives the offset of its first
    /// event, also where it was there already. Batches of one partition go in the order in which the futures were polled first.
    ///
    /// # Errors
    /// Why it is refused, or that it is not known in time what became of it.
    pub async fn publish(
        &self,
        stream: StreamId,
        partition: Partition,
        batch: Bytes,
        within: Duration,
    ) -> Result<Offset, ApiError> {
        let published = self.publish_in_turn(stream, partition, batch, Instant::now() + within).await;
        published.map_err(|error| self.0.publishes.refused(error))
    }

    async fn publish_in_turn(
        &self,
        stream: StreamId,
        partition: Partition,
        batch: Bytes,
        deadline: Instant,
    ) -> Result<Offset, ApiError> {
        let (gateway, begun) = (self.0.publishes.begin()?, Instant::now());
        let row = self.0.publishes.stream(stream)?;
        // It has waited before its request was read.
        gateway.check_quotas(&gateway.payer(row.tenant), PUBLISHING, HELD_AT_MOST)?;
        let turns =
            self.0.turns.lock().entry(gateway.host().home_shard_id(stream, partition)).or_default().clone();
        // Nothing is awaited before: who waits here is let go on in the order in which they came.
        let turn = turns.lock().await;
        let room = batch.len() as u64 + BATCH_OVERHEAD;
        let message = gateway.budgets().requests.acquire_soon(room, "requests").await?;
        // It may stay in memory for readers, and is a part of a larger request.
        let batch = Bytes::copy_from_slice(&batch);
        let awaited = Awaited { regions: gateway.regions_wanted(None, &row)?, deadline };
        let memory = BatchMemory::new(message, BytePermit::default());
        let checked = gateway.check_publish(&row, partition, batch, awaited, memory, Sender::Guest)?;
        let queued = gateway.queue_in_time(CheckedBatch { begun, ..checked }).await?;
        drop(turn);
        let published = gateway.finish_publish(queued).await?;
        let first =
            published.first.ok_or_else(|| ApiError::new(Reason::Internal, "the batch has no offset"))?;
        Ok(Offset(first.offset))
    }
}
