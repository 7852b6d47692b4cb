//! The RPCs of EventService.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use futures::{Stream, StreamExt as _};
use meridian_wire::{ApiError, v1};
use tonic::{Request, Response, Status, Streaming};

use crate::gateway::Gateway;
use crate::publish::batch_stream::{OutagePolicy, serve_batch_stream};
use crate::publish::events::MAX_DECODED_BYTES_WITHOUT_PERMIT;
use crate::publish::events::publish_events;
use crate::publish::once::publish_once;
use crate::quorum::{NoQuorumAction, end_on_quorum_loss};
use crate::subscribe::latest::latest_cursor_and_blocking_offsets;
use crate::subscribe::subscription::{
    DeliveryOrder, SubscriptionOutput, open_auto_credit_subscription, open_subscription,
};
use meridian_reads::withheld_events::lower_to_deliverable_ends;
use meridian_transport::byte_budget::BytePermit;
use meridian_transport::exchange::CallResetHandle;
use meridian_transport::request_messages::{RequestMessages, RequestStream};
use meridian_transport::response_body::{ResponseMemoryReservation, ResponseMessages};
use meridian_transport::response_stream::{append_final_status, reset_call_unless_read, response_stream};

/// Maximum number of unread responses on a `PublishBatches` stream. No more batches are read at this limit.
const MAX_UNREAD_PUBLISH_RESPONSES: usize = 1024;

/// Implements EventService.
pub struct EventApi {
    gateway: Gateway,
    round_robin_counter: Arc<AtomicU32>,
}

impl EventApi {
    /// Creates the service. `round_robin_counter` picks partitions for events without a key, and is shared by all calls
    /// on this node.
    pub fn new(gateway: Gateway, round_robin_counter: Arc<AtomicU32>) -> Self {
        Self { gateway, round_robin_counter }
    }

    fn record_rejection(&self, error: ApiError) -> Status {
        self.gateway.record_rejection(&error);
        error.into()
    }

    /// Builds the response of a unary publish, which keeps its memory reserved until the client has read it.
    fn publish_response(
        &self,
        publish_result: Result<(v1::PublishResponse, BytePermit), ApiError>,
        stream_reset_handle: Option<CallResetHandle>,
    ) -> Result<Response<v1::PublishResponse>, Status> {
        let (body, permit) = publish_result.map_err(|error| self.record_rejection(error))?;
        let mut response = Response::new(body);
        if permit.bytes() > MAX_DECODED_BYTES_WITHOUT_PERMIT {
            let reset_if_unread =
                reset_call_unless_read(2 * self.gateway.config().slow_reader_timeout, stream_reset_handle);
            response.extensions_mut().insert(ResponseMemoryReservation::new(permit, reset_if_unread));
        }
        Ok(response)
    }

    /// Builds the streaming response of a subscription. The messages travel in the response's extensions and bypass
    /// tonic, which sends only the final status.
    fn subscription_response(
        &self,
        subscription: Result<SubscriptionOutput, ApiError>,
    ) -> Result<Response<SubscribeResponseStream>, Status> {
        let (messages, final_status) = subscription.map_err(|error| self.record_rejection(error))?;
        let mut response = Response::new(final_status.map(Err).boxed());
        response.extensions_mut().insert(ResponseMessages::new(messages));
        Ok(response)
    }
}

type SubscribeResponseStream = Pin<Box<dyn Stream<Item = Result<v1::SubscribeResponse, Status>> + Send>>;

fn reset_handle_of_request<T>(request: &Request<T>) -> Option<CallResetHandle> {
    request.extensions().get::<CallResetHandle>().cloned()
}

#[tonic::async_trait]
impl v1::event_service_server::EventService for EventApi {
    type PublishBatchesStream =
        Pin<Box<dyn Stream<Item = Result<v1::PublishBatchesResponse, Status>> + Send>>;
    type SubscribeStream = SubscribeResponseStream;
    type ReadStream = SubscribeResponseStream;

    async fn publish(
        &self,
        request: Request<v1::PublishRequest>,
    ) -> Result<Response<v1::PublishResponse>, Status> {
        let stream_reset_handle = reset_handle_of_request(&request);
        let message = RequestMessages::from_extensions(request.extensions()).pop_message();
        let message = message.map_err(|error| self.record_rejection(error))?;
        let next_keyless_partition = || self.round_robin_counter.fetch_add(1, Ordering::Relaxed);
        let publish_result = publish_events(&self.gateway, message, next_keyless_partition).await;
        self.publish_response(publish_result, stream_reset_handle)
    }

    async fn publish_once(
        &self,
        request: Request<v1::PublishOnceRequest>,
    ) -> Result<Response<v1::PublishResponse>, Status> {
        let message = RequestMessages::from_extensions(request.extensions()).pop_message();
        let message = message.map_err(|error| self.record_rejection(error))?;
        let publish_result = publish_once(&self.gateway, message, request.extensions().get().copied()).await;
        self.publish_response(publish_result, reset_handle_of_request(&request))
    }

    async fn publish_batches(
        &self,
        request: Request<Streaming<v1::PublishBatchesRequest>>,
    ) -> Result<Response<Self::PublishBatchesStream>, Status> {
        self.gateway.check_ready().map_err(|error| self.record_rejection(error))?;
        let (sender, queued_responses, final_status) = response_stream(
            MAX_UNREAD_PUBLISH_RESPONSES,
            reset_handle_of_request(&request),
            self.gateway.config().slow_reader_timeout,
        );
        let has_no_quorum = self.gateway.region().has_lost_quorum();
        let policy = OutagePolicy::new(NoQuorumAction::for_client(request.metadata()), has_no_quorum);
        let requests = RequestStream::new(request);
        tokio::spawn(serve_batch_stream(self.gateway.clone(), requests, sender, policy.clone()));
        let responses = append_final_status(queued_responses, final_status);
        let node = self.gateway.reads().clone();
        let responses = end_on_quorum_loss(responses, has_no_quorum, move || policy.is_stalled(&node));
        Ok(Response::new(Box::pin(responses)))
    }

    async fn init_producer(
        &self,
        request: Request<v1::InitProducerRequest>,
    ) -> Result<Response<v1::InitProducerResponse>, Status> {
        let admission = self.gateway.authorize_tenant(&request.get_ref().tenant);
        admission.and_then(|_| self.gateway.check_ready()).map_err(|error| self.record_rejection(error))?;
        let id = self
            .gateway
            .producer_id_allocator()
            .allocate_id()
            .map_err(|error| self.record_rejection(error))?;
        Ok(Response::new(v1::InitProducerResponse { id: id.0, epoch: 0 }))
    }

    async fn subscribe(
        &self,
        request: Request<Streaming<v1::SubscribeRequest>>,
    ) -> Result<Response<SubscribeResponseStream>, Status> {
        let stream_reset_handle = reset_handle_of_request(&request);
        self.subscription_response(
            open_subscription(self.gateway.clone(), RequestStream::new(request), stream_reset_handle).await,
        )
    }

    async fn read(
        &self,
        request: Request<v1::SubscribeStart>,
    ) -> Result<Response<SubscribeResponseStream>, Status> {
        let stream_reset_handle = reset_handle_of_request(&request);
        self.subscription_response(
            open_auto_credit_subscription(
                self.gateway.clone(),
                request.into_inner(),
                DeliveryOrder::ByKey,
                stream_reset_handle,
            )
            .await,
        )
    }

    async fn latest(
        &self,
        request: Request<v1::LatestRequest>,
    ) -> Result<Response<v1::LatestResponse>, Status> {
        let gateway = &self.gateway;
        let result = async {
            gateway.check_ready()?;
            let row = gateway.resolve_locally_stored_stream(request.get_ref().stream.as_ref(), 0).await?;
            let (mut cursor, open_positions) = latest_cursor_and_blocking_offsets(gateway, &row).await?;
            if gateway.catalog().state().homes().home_of_ordered_stream(row.id).is_none() {
                Box::pin(lower_to_deliverable_ends(gateway.reads(), &row, &mut cursor)).await;
            }
            let open_positions = open_positions.into_iter().map(|(lane, first_offset)| v1::Position {
                lane: Some(lane.into()),
                offset: first_offset.0,
                ..v1::Position::default()
            });
            Ok(v1::LatestResponse {
                stream_id: row.id.0,
                partitions: row.settings.partitions,
                cursor: cursor.to_bytes().into(),
                confirmed: Some(gateway.shard_host().local_origin().into()),
                open_transactions: open_positions.collect(),
            })
        };
        gateway.to_grpc_response(result.await)
    }

    async fn await_durable(
        &self,
        request: Request<v1::AwaitDurableRequest>,
    ) -> Result<Response<v1::AwaitDurableResponse>, Status> {
        self.gateway.to_grpc_response(self.gateway.await_durable(request.into_inner()).await)
    }
}
