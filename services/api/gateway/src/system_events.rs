//! Publishes the node's own events to its region's lane of a stream in the `system` tenant.

use std::time::Duration;

use meridian_batch::{BatchBuilder, Codec, Event};
use meridian_metadata::catalog::StreamRow;
use meridian_types::Partition;
use meridian_wire::ApiError;
use tokio::time::Instant;

use crate::gateway::Gateway;
use crate::publish::batch::{AckPolicy, BatchSource, batch_error_to_api, publish_error_to_api};
use crate::publish::durability::FramePosition;
use crate::publish::limits::batch_limits;

/// Publishes events as one batch, and returns the position of its frame.
///
/// # Errors
/// The batch was not acknowledged within `timeout`. It may still have been stored.
pub async fn publish_system_events(
    gateway: &Gateway,
    stream: &StreamRow,
    events: Vec<Event>,
    timeout: Duration,
) -> Result<FramePosition, ApiError> {
    let mut batch = BatchBuilder::new(Codec::None).with_limits(batch_limits(
        gateway,
        stream,
        BatchSource::MeridianClient(None),
    ));
    for event in events {
        batch.push(&event).map_err(batch_error_to_api)?;
    }
    let batch = batch.build().map_err(batch_error_to_api)?;
    let ack_policy = AckPolicy { min_regions: 1, deadline: Instant::now() + timeout };
    let mut queued = gateway
        .enqueue_batch(gateway.validate_internal_batch(stream, Partition(0), batch, ack_policy)?)
        .await?;
    let ack =
        gateway.wait_for_ack(&mut queued).await?.map_err(|reject| publish_error_to_api(reject.into()))?;
    gateway.finish_acknowledged_publish(&queued, Ok(ack)).await?;
    Ok(gateway.frame_position(&ack, queued.shard()))
}
