//! The RPCs of EventService.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use futures::{Stream, StreamExt as _};
use meridian_wire::{ApiError, v1};
use tonic::{Request, Response, Status, Streaming};

use crate::gateway::Gateway;
use crate::publish::batch_stream::take_batches;
use crate::publish::events::FREE_MEMORY;
use crate::publish::events::publish_events;
use crate::subscribe::latest::latest_and_open;
use crate::subscribe::subscription::{Opened, Order, open, open_at_once};
use meridian_transport::exchange::Reset;
use meridian_transport::request_messages::{RequestMessages, RequestStream};
use meridian_transport::response_body::{ResponseMemory, ResponseMessages};
use meridian_transport::response_stream::{in_order, reset_unless_fetched, response_stream};

/// Maximum number of unread responses on a `PublishBatches` stream. No more batches are read at this limit.
const ANSWERS: usize = 1024;

/// Implements EventService.
pub struct Events {
    gateway: Gateway,
    round_robin: Arc<AtomicU32>,
}

impl Events {
    /// `round_robin` is shared by all calls on this node.
    pub fn new(gateway: Gateway, round_robin: Arc<AtomicU32>) -> Self {
        Self { gateway, round_robin }
    }

    fn refuse(&self, error: ApiError) -> Status {
        self.gateway.refused(&error);
        error.into()
    }

    /// Builds a streaming response whose messages bypass tonic, which adds only the final status.
    fn give(&self, opened: Result<Opened, ApiError>) -> Result<Response<Subscribed>, Status> {
        let (messages, end) = opened.map_err(|error| self.refuse(error))?;
        let mut response = Response::new(end.map(Err).boxed());
        response.extensions_mut().insert(ResponseMessages::new(messages));
        Ok(response)
    }
}

type Subscribed = Pin<Box<dyn Stream<Item = Result<v1::SubscribeResponse, Status>> + Send>>;

fn reset_of<T>(request: &Request<T>) -> Option<Reset> {
    request.extensions().get::<Reset>().cloned()
}

#[tonic::async_trait]
impl v1::event_service_server::EventService for Events {
    type PublishBatchesStream =
        Pin<Box<dyn Stream<Item = Result<v1::PublishBatchesResponse, Status>> + Send>>;
    type SubscribeStream = Subscribed;
    type ReadStream = Subscribed;

    async fn publish(
        &self,
        request: Request<v1::PublishRequest>,
    ) -> Result<Response<v1::PublishResponse>, Status> {
        let reset = reset_of(&request);
        let arrived = RequestMessages::of(request.extensions()).next();
        let arrived = arrived.map_err(|error| self.refuse(error))?;
        let keyless = || self.round_robin.fetch_add(1, Ordering::Relaxed);
        let published = publish_events(&self.gateway, arrived, keyless).await;
        let (answer, room) = published.map_err(|error| self.refuse(error))?;
        let mut response = Response::new(answer);
        if room.bytes() > FREE_MEMORY {
            let unfetched = reset_unless_fetched(2 * self.gateway.config().slow_reader, reset);
            response.extensions_mut().insert(ResponseMemory::new(room, unfetched));
        }
        Ok(response)
    }

    async fn publish_batches(
        &self,
        request: Request<Streaming<v1::PublishBatchesRequest>>,
    ) -> Result<Response<Self::PublishBatchesStream>, Status> {
        self.gateway.check_ready().map_err(|error| self.refuse(error))?;
        let (out, queued, end) =
            response_stream(ANSWERS, reset_of(&request), self.gateway.config().slow_reader);
        tokio::spawn(take_batches(self.gateway.clone(), RequestStream::new(request), out));
        Ok(Response::new(Box::pin(in_order(queued, end))))
    }

    async fn init_producer(
        &self,
        request: Request<v1::InitProducerRequest>,
    ) -> Result<Response<v1::InitProducerResponse>, Status> {
        let admitted = self.gateway.admit(&request.get_ref().tenant);
        admitted.and_then(|_| self.gateway.check_ready()).map_err(|error| self.refuse(error))?;
        let id = self.gateway.producers().next().map_err(|error| self.refuse(error))?;
        Ok(Response::new(v1::InitProducerResponse { id: id.0, epoch: 0 }))
    }

    async fn subscribe(
        &self,
        request: Request<Streaming<v1::SubscribeRequest>>,
    ) -> Result<Response<Subscribed>, Status> {
        let reset = reset_of(&request);
        self.give(open(self.gateway.clone(), RequestStream::new(request), reset).await)
    }

    async fn read(&self, request: Request<v1::SubscribeStart>) -> Result<Response<Subscribed>, Status> {
        let reset = reset_of(&request);
        self.give(open_at_once(self.gateway.clone(), request.into_inner(), Order::ByKey, reset).await)
    }

    async fn latest(
        &self,
        request: Request<v1::LatestRequest>,
    ) -> Result<Response<v1::LatestResponse>, Status> {
        let gateway = &self.gateway;
        let answer = async {
            gateway.check_ready()?;
            let (_, row) = gateway.stream(request.get_ref().stream.as_ref()).await?;
            let (cursor, open) = latest_and_open(gateway, &row).await?;
            let open = open.into_iter().map(|(lane, first)| v1::Position {
                lane: Some(lane.into()),
                offset: first.0,
                ..v1::Position::default()
            });
            Ok(v1::LatestResponse {
                stream_id: row.id.0,
                partitions: row.settings.partitions,
                cursor: cursor.to_bytes().into(),
                confirmed: Some(gateway.host().home().into()),
                open_transactions: open.collect(),
            })
        };
        gateway.answer(answer.await)
    }

    async fn await_durable(
        &self,
        request: Request<v1::AwaitDurableRequest>,
    ) -> Result<Response<v1::AwaitDurableResponse>, Status> {
        self.gateway.answer(self.gateway.await_durable(request.into_inner()).await)
    }
}
