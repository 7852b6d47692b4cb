//! Sends a batch again if its stream's switch to other shards has rejected it. A producer without idempotence could not
//! do so safely, because NOT_LEADER can also mean that the batch was stored.

use std::time::Duration;

use meridian_reads::generations::SWITCH_WAIT_TIMEOUT;
use meridian_shard::{PublishAck, PublishRejection};
use meridian_wire::{ApiError, v1};
use tokio::time::Instant;

use super::batch::{QueuedBatch, ValidatedBatch};
use crate::gateway::Gateway;

const RESEND_DELAY: Duration = Duration::from_millis(10);

/// A queued batch that later batches can overtake, so the caller must send none to its partition before the reply.
pub struct ResendableBatch {
    queued: QueuedBatch,
    copy: Box<ValidatedBatch>,
}

impl ResendableBatch {
    /// Like [`Gateway::enqueue_batch`].
    pub async fn enqueue(gateway: &Gateway, batch: ValidatedBatch) -> Result<Self, ApiError> {
        let copy = Box::new(batch.copy_without_memory());
        Ok(Self { queued: gateway.enqueue_batch(batch).await?, copy })
    }

    /// Like [`Gateway::wait_for_ack`]. Also returns the last attempt.
    pub async fn wait_for_ack(
        self,
        gateway: &Gateway,
    ) -> Result<(QueuedBatch, Result<PublishAck, PublishRejection>), ApiError> {
        let Self { mut queued, copy } = self;
        let deadline = copy.deadline.min(copy.started_at + SWITCH_WAIT_TIMEOUT);
        loop {
            let reply = gateway.wait_for_ack(&mut queued).await?;
            if !matches!(reply, Err(PublishRejection::Switching)) || Instant::now() + RESEND_DELAY >= deadline
            {
                return Ok((queued, reply));
            }
            tokio::time::sleep(RESEND_DELAY).await;
            let batch = ValidatedBatch { memory: queued.into_memory(), ..copy.copy_without_memory() };
            queued = Box::pin(gateway.enqueue_batch(batch)).await?;
        }
    }

    /// Like [`Gateway::finish_publish`].
    pub(super) async fn finish(self, gateway: &Gateway) -> Result<v1::PublishedBatch, ApiError> {
        let (queued, reply) = self.wait_for_ack(gateway).await?;
        gateway.finish_acknowledged_publish(&queued, reply).await
    }
}
