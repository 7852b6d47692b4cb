//! Converts the errors of batch validation and of shards to API errors.

use std::time::Duration;

use meridian_batch::BatchError;
use meridian_shard::{PublishError, PublishRejection};
use meridian_wire::{ApiError, Reason};

pub(super) const SUGGESTED_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Suggested delay before a client retries after NOT_LEADER. It is short because the node itself holds the retry until
/// the election ends.
const NOT_LEADER_RETRY_DELAY: Duration = Duration::from_millis(20);

/// Converts a batch validation error to an API error.
pub fn batch_error_to_api(error: BatchError) -> ApiError {
    let reason = match &error {
        BatchError::TooLarge { .. } | BatchError::Uncompressed { .. } | BatchError::TooManyEvents { .. } => {
            Reason::BatchTooLarge
        }
        BatchError::EventTooLarge { .. } => Reason::EventTooLarge,
        // Add the `computed_crc` detail, by which the Kafka listener recognises a corrupt batch.
        BatchError::Crc { computed, .. } => {
            return ApiError::new(Reason::BadBatch, error.to_string()).with("computed_crc", computed);
        }
        _ => Reason::BadBatch,
    };
    ApiError::new(reason, error.to_string())
}

pub(crate) fn publish_error_to_api(error: PublishError) -> ApiError {
    let message = error.to_string();
    match error {
        PublishError::NodeStopping => {
            ApiError::new(Reason::NotReady, message).retry_after(SUGGESTED_RETRY_DELAY)
        }
        PublishError::Rejected(rejection) => match rejection {
            PublishRejection::NotLeader | PublishRejection::Switching => {
                ApiError::new(Reason::NotLeader, message).retry_after(NOT_LEADER_RETRY_DELAY)
            }
            PublishRejection::ProducerFenced { current_epoch, .. } => {
                ApiError::new(Reason::ProducerFenced, message).with("epoch", current_epoch)
            }
            PublishRejection::ProducerExpired => ApiError::new(Reason::ProducerExpired, message),
            PublishRejection::OutOfSequence { expected_sequence, .. } => {
                ApiError::new(Reason::OutOfSequence, message).with("expected", expected_sequence)
            }
            PublishRejection::PartitionsChanged { partition_count, .. } => {
                ApiError::new(Reason::PartitionsChanged, message).with("partitions", partition_count)
            }
            PublishRejection::StreamRestoring | PublishRejection::HlcInFuture => {
                ApiError::new(Reason::NotReady, message).retry_after(Duration::from_secs(1))
            }
            PublishRejection::LaneEndMismatch { .. } | PublishRejection::InvalidPosition => {
                ApiError::new(Reason::InvalidArgument, message)
            }
            PublishRejection::LogDamaged => ApiError::new(Reason::Damaged, message),
            PublishRejection::RegionLeaving => ApiError::new(Reason::NotReady, message)
                .with("closed", true)
                .retry_after(Duration::from_secs(1)),
        },
    }
}

/// Returns the error for a shard queue that stayed full until the client's deadline.
pub(crate) fn queue_full_error() -> ApiError {
    let message = "cannot publish the batch: the shard's queue stayed full until the deadline. Try again; nothing was stored";
    ApiError::new(Reason::DeadlineExceeded, message).retry_after(SUGGESTED_RETRY_DELAY)
}

/// Returns the error for a batch whose outcome is unknown at the client's deadline.
pub(crate) fn deadline_exceeded_error() -> ApiError {
    ApiError::new(
        Reason::DeadlineExceeded,
        "the publish timed out before the batch was confirmed as durable; the batch may still be stored. \
         To avoid duplicates, retry only with the same producer id and sequence number",
    )
}
