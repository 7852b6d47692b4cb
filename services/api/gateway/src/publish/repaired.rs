//! Publishes the batches of a mirror repair whose streams have moved to another home.

use meridian_batch::{BatchLimits, validate_and_fix_non_transactional};
use meridian_shard::ShardPublishRequest;
use meridian_wire::{ApiError, Reason};

use super::batch::{AckPolicy, BatchMemoryPermits, deadline_from_timeout};
use crate::gateway::Gateway;

const MAX_BATCHES_IN_FLIGHT: usize = 512;

/// Implements [`meridian_region::HomePublisher`]. The streams' present limits and contracts do not apply.
///
/// # Errors
/// Any publish error. Some of the batches may be stored.
pub async fn publish_at_homes(gateway: Gateway, batches: Vec<ShardPublishRequest>) -> Result<(), ApiError> {
    let catalog = gateway.catalog().state();
    let ack_policy = AckPolicy { min_regions: 2, deadline: deadline_from_timeout(0) };
    for requests in batches.chunks(MAX_BATCHES_IN_FLIGHT) {
        let mut pending = Vec::new();
        for request in requests {
            let Some(stream) = catalog.stream(request.stream) else { continue };
            let batch =
                validate_and_fix_non_transactional(request.batch.clone(), &BatchLimits::FOR_STORED_BATCHES);
            let memory = BatchMemoryPermits::default();
            let batch =
                gateway.build_validated_batch(stream, request.partition, batch, ack_policy, memory, None)?;
            pending.push((stream, gateway.enqueue_batch(batch).await?));
        }
        for (stream, queued) in pending {
            if gateway.finish_publish(queued).await?.first.is_some_and(|first| first.missing_regions > 0) {
                let message =
                    format!("no region mirrors the home of stream {}; see `meridian lag`", stream.name);
                return Err(ApiError::new(Reason::NotReady, message));
            }
        }
    }
    Ok(())
}
