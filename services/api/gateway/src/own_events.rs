//! Publishes the node's own events to its region's lane of a stream in the `system` tenant.

use std::time::Duration;

use meridian_batch::{BatchBuilder, Codec, Event};
use meridian_metadata::catalog::StreamRow;
use meridian_types::Partition;
use meridian_wire::ApiError;
use tokio::time::Instant;

use crate::gateway::Gateway;
use crate::publish::batch::{Awaited, Sender, batch_error, publish_error};
use crate::publish::durability::FramePlace;
use crate::publish::limits::limits_of;

/// Publishes events as one batch, and returns the position of its frame.
///
/// # Errors
/// The batch was not acknowledged within `timeout`. It may still have been stored.
pub async fn publish_own(
    gateway: &Gateway,
    stream: &StreamRow,
    events: Vec<Event>,
    within: Duration,
) -> Result<FramePlace, ApiError> {
    let mut batch =
        BatchBuilder::new(Codec::None).with_limits(limits_of(gateway, stream, Sender::Client(None)));
    for event in events {
        batch.push(&event).map_err(batch_error)?;
    }
    let batch = batch.build().map_err(batch_error)?;
    let awaited = Awaited { regions: 1, deadline: Instant::now() + within };
    let mut queued =
        gateway.queue_in_time(gateway.check_batch(stream, Partition(0), batch, awaited)?).await?;
    let ack = gateway.outcome(&mut queued).await?.map_err(|reject| publish_error(reject.into()))?;
    gateway.finish_acknowledged(&queued, Ok(ack)).await?;
    Ok(gateway.frame_of(&ack))
}
