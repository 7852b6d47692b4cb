//! Stores a home stream's batches in its home region, after other regions have forwarded them here.

use std::sync::Arc;

use meridian_batch::{BatchInfo, BatchView, Codec, FORWARDED_BATCH_EPOCH, with_offset_and_epoch};
use meridian_reads::generations::is_moving;
use meridian_region::{forward_result_to_wire, publish_from_wire};
use meridian_shard::PublishRejection;
use meridian_transport::byte_budget::BytePermit;
use meridian_transport::call_limits::BATCH_MEMORY_OVERHEAD_BYTES;
use meridian_types::{StreamId, Timestamp};
use meridian_wire::{ApiError, Reason, v1};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tonic::{Status, Streaming};

use super::batch::{BatchMemoryPermits, EnqueueError, QueuedBatch, ValidatedBatch, deadline_from_timeout};
use super::placed::regions_if_restored;
use super::route::{HomeRoute, home_route};
use super::sent_batch::has_transactional_events;
use crate::gateway::Gateway;
pub use crate::gateway::home_forwarder::MAX_PENDING_FORWARDED_BATCHES;

/// Implements `PublishAtHome` after its first message: queues each batch in order, and responds as they are stored.
pub async fn store_forwarded_batches(
    gateway: Gateway,
    mut requests: Streaming<v1::PublishAtHomeRequest>,
    responses: mpsc::Sender<Result<v1::PublishAtHomeResponse, Status>>,
) {
    let gateway = Arc::new(gateway);
    loop {
        let Ok(slot) = responses.clone().reserve_owned().await else { return };
        let request = tokio::select! {
            biased;
            () = gateway.wait_until_draining() => return,
            request = requests.message() => request,
        };
        let Ok(Some(request)) = request else { return };
        let id = request.publish.as_ref().map_or(0, |publish| publish.id);
        let (min_regions, deadline) = (request.min_regions, deadline_from_timeout(request.timeout_ms));
        let stream = StreamId(request.publish.as_ref().map_or(0, |publish| publish.stream_id));
        let queued = enqueue_forwarded_batch(&gateway, request, deadline).await;
        let gateway = gateway.clone();
        tokio::spawn(async move {
            let mut response = v1::PublishAtHomeResponse::default();
            let result = match queued {
                Ok(Some(mut queued)) => {
                    let result = gateway.wait_for_ack(&mut queued).await;
                    if let Some(regions) = queued.confirmed_regions.take() {
                        (response.regions, response.confirmed) = (regions, true);
                    } else if let Ok(Ok(ack)) = &result {
                        let frame = gateway.frame_position(ack, queued.shard());
                        drop(queued);
                        gateway.wait_for_regions(frame, min_regions, deadline).await;
                        response.regions = gateway.regions_storing_frame(frame);
                    }
                    result
                }
                Ok(None) if is_moving(&gateway.catalog().state(), stream) => {
                    Ok(Err(PublishRejection::Switching))
                }
                Ok(None) => Ok(Err(PublishRejection::NotLeader)),
                Err(error) => Err(error),
            };
            response.error = result.as_ref().err().map(|error| error.clone().into());
            response.answer = Some(forward_result_to_wire(id, result.ok()));
            slot.send(Ok(response));
        });
    }
}

/// Queues a batch that the forwarding node has validated. Returns `None` if this region cannot store it now. Does not
/// wait for an election, because that would delay the later batches for other shards.
async fn enqueue_forwarded_batch(
    gateway: &Gateway,
    request: v1::PublishAtHomeRequest,
    deadline: Instant,
) -> Result<Option<QueuedBatch>, ApiError> {
    let invalid = || ApiError::new(Reason::Internal, "another region forwarded an invalid batch");
    let mut publish_request = request.publish.and_then(publish_from_wire).ok_or_else(invalid)?;
    let catalog = gateway.catalog().state();
    let Some(stream) = catalog.stream(publish_request.stream) else { return Ok(None) };
    if !gateway.is_ready()
        || publish_request.partition.0 >= stream.settings.partitions
        || (home_route(gateway, stream.id) != HomeRoute::Local && !catalog.is_restoring(stream.id))
        || (has_transactional_events(&publish_request.batch) && catalog.domain_of(stream.id).is_none())
    {
        return Ok(None);
    }
    let view = BatchView::new(&publish_request.batch).map_err(|_| invalid())?;
    let batch_info = BatchInfo {
        event_count: publish_request.event_count,
        producer: publish_request.producer,
        max_timestamp: Timestamp(view.max_timestamp().max(0).cast_unsigned()),
        codec: view.codec().unwrap_or(Codec::None),
        uncompressed_bytes: publish_request.batch.len(),
        has_delivery_times: false,
    };
    if publish_request.position.is_none() && catalog.domain_of(stream.id).is_none() {
        // The shard rejects the batch if the stream has become an ordered stream, whose retries stay in their own region.
        let base_offset = view.base_offset();
        publish_request.batch =
            with_offset_and_epoch(publish_request.batch, base_offset, FORWARDED_BATCH_EPOCH);
    }
    let needed_bytes = publish_request.batch.len() as u64 + BATCH_MEMORY_OVERHEAD_BYTES;
    let permit = gateway
        .memory_budgets()
        .request_message_memory
        .acquire_with_timeout(needed_bytes, "requests")
        .await?;
    let batch = ValidatedBatch {
        shard: gateway.shard_host().local_shard_id(
            stream.id,
            publish_request.partition,
            stream.shard_set_shards,
        ),
        publish_request,
        batch_info,
        started_at: Instant::now(),
        deadline,
        memory: BatchMemoryPermits::new(permit, BytePermit::default()),
        min_regions: request.min_regions,
        is_from_client: request.from_client,
        // Never forward the batch a second time. If the home has just moved again, the shard rejects the batch.
        routes_to_current_home: false,
    };
    let confirmed_regions = regions_if_restored(gateway, &batch);
    match gateway.try_enqueue_batch(batch).await {
        Ok(mut queued) => {
            queued.confirmed_regions = confirmed_regions;
            Ok(Some(queued))
        }
        Err(EnqueueError::NoLeader(_)) => Ok(None),
        Err(EnqueueError::Rejected(error)) => Err(error),
    }
}
