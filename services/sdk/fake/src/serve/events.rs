//! The gRPC service for publishing and reading events on the fake bus (the in-memory test server).

use std::pin::Pin;

use futures::{Stream, StreamExt as _};
use meridian_batch::BatchView;
use meridian_types::{Cursor, Timestamp};
use meridian_wire::v1::event_service_server::EventService;
use meridian_wire::v1::publish_batches_response::Result as Outcome;
use meridian_wire::v1::subscribe_request::Request as ClientMessage;
use meridian_wire::v1::subscribe_response::Response as Message;
use meridian_wire::v1::subscribe_start::From;
use meridian_wire::{ApiError, Reason, v1};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::super::idempotency::publish_once;
use super::super::region::parse_cursor;
use super::super::stream::ORIGIN;
use super::{FakeService, refuse_filter, unimplemented_error};
use crate::StartFrom;

const RESPONSE_QUEUE_LEN: usize = 16;

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl EventService for FakeService {
    type PublishBatchesStream = ResponseStream<v1::PublishBatchesResponse>;
    type ReadStream = ResponseStream<v1::SubscribeResponse>;
    type SubscribeStream = ResponseStream<v1::SubscribeResponse>;

    async fn publish(&self, _: Request<v1::PublishRequest>) -> Result<Response<v1::PublishResponse>, Status> {
        unimplemented_error("encode batches; use a Publisher")
    }

    async fn publish_once(
        &self,
        request: Request<v1::PublishOnceRequest>,
    ) -> Result<Response<v1::PublishResponse>, Status> {
        Ok(Response::new(self.0.with_state(|state, now| publish_once(state, request.into_inner(), now))?))
    }

    async fn publish_batches(
        &self,
        request: Request<Streaming<v1::PublishBatchesRequest>>,
    ) -> Result<Response<Self::PublishBatchesStream>, Status> {
        let region = self.0.clone();
        let responses = request.into_inner().map(move |request| {
            let request = request?;
            let (result, partitions) = region.with_state(|state, now| {
                let result = state.publish(&request, now);
                let stream = state.stream(request.stream.as_ref());
                (result, stream.map_or(0, |stream| stream.partition_count()))
            });
            let result = Some(result.map_or_else(|error| Outcome::Error(error.into()), Outcome::Published));
            Ok::<_, Status>(v1::PublishBatchesResponse { request_id: request.request_id, result, partitions })
        });
        Ok(Response::new(responses.boxed()))
    }

    async fn init_producer(
        &self,
        _: Request<v1::InitProducerRequest>,
    ) -> Result<Response<v1::InitProducerResponse>, Status> {
        let id = self.0.with_state(|state, _| state.allocate_producer_id());
        Ok(Response::new(v1::InitProducerResponse { id, epoch: 0 }))
    }

    async fn subscribe(
        &self,
        request: Request<Streaming<v1::SubscribeRequest>>,
    ) -> Result<Response<Self::SubscribeStream>, Status> {
        let mut requests = request.into_inner();
        let Some(v1::SubscribeRequest {
            request: Some(ClientMessage::Start(mut start) | ClientMessage::FilteredStart(mut start)),
        }) = requests.message().await?
        else {
            return Err(ApiError::new(
                Reason::InvalidArgument,
                "the first message of a subscription must be its start request",
            )
            .into());
        };
        refuse_filter(&start.filter)?;
        if self.0.with_state(|state, _| state.is_hook_enabled(|hooks| hooks.ignores_filters)) {
            (start.stream_id, start.only_partitions, start.not_before_ms) = (0, Vec::new(), None);
        }
        let from = match &start.from {
            None | Some(From::Earliest(_)) => StartFrom::Start,
            Some(From::Latest(_)) => StartFrom::End,
            Some(From::TimeMs(time)) => StartFrom::Time(Timestamp(*time)),
            Some(From::Cursor(cursor)) => StartFrom::Cursor(parse_cursor(cursor)?),
        };
        let (start_cursor, partitions) = self.0.with_state(|state, _| {
            let stream = state.stream_with_id(start.stream.as_ref(), start.stream_id)?;
            Ok::<_, ApiError>((stream.start_cursor(&from)?, stream.partition_count()))
        })?;
        let started_message = v1::SubscribeStarted {
            stream_id: start_cursor.stream.0,
            partitions,
            cursor: start_cursor.to_bytes().into(),
            latest_by_key: false,
            filtered: false,
            cursor_translated: false,
            initial_purge_generation: 0,
        };
        let (messages, receiver) = mpsc::channel(RESPONSE_QUEUE_LEN);
        tokio::spawn(serve_subscription(
            self.clone(),
            (start, started_message),
            start_cursor,
            requests,
            messages,
        ));
        Ok(Response::new(ReceiverStream::new(receiver).boxed()))
    }

    async fn read(&self, _: Request<v1::SubscribeStart>) -> Result<Response<Self::ReadStream>, Status> {
        unimplemented_error("support reads without flow control; use a Consumer")
    }

    async fn latest(
        &self,
        request: Request<v1::LatestRequest>,
    ) -> Result<Response<v1::LatestResponse>, Status> {
        let stream_ref = request.into_inner().stream;
        let (end_cursor, partitions) = self.0.with_state(|state, _| {
            let stream = state.stream(stream_ref.as_ref())?;
            Ok::<_, ApiError>((stream.end_cursor(), stream.partition_count()))
        })?;
        Ok(Response::new(v1::LatestResponse {
            stream_id: end_cursor.stream.0,
            partitions,
            cursor: end_cursor.to_bytes().into(),
            confirmed: Some(ORIGIN.into()),
            open_transactions: Vec::new(),
        }))
    }

    async fn await_durable(
        &self,
        _: Request<v1::AwaitDurableRequest>,
    ) -> Result<Response<v1::AwaitDurableResponse>, Status> {
        unimplemented_error("support multiple regions")
    }
}

/// Returns whether every event of the batch is older than `time_ms`.
fn is_batch_older_than(batch: &v1::Batch, time_ms: u64) -> bool {
    BatchView::new(&batch.batch).is_ok_and(|view| view.max_timestamp().unsigned_abs() < time_ms)
}

/// Sends batches within the reader's credit, until the reader or the stream is gone.
async fn serve_subscription(
    service: FakeService,
    (start, started_message): (v1::SubscribeStart, v1::SubscribeStarted),
    mut next: Cursor,
    mut requests: Streaming<v1::SubscribeRequest>,
    response_tx: mpsc::Sender<Result<v1::SubscribeResponse, Status>>,
) -> Option<()> {
    let send_message =
        async |message| response_tx.send(Ok(v1::SubscribeResponse { response: Some(message) })).await.ok();
    let mut change_rx = service.0.watch_changes();
    let mut credit_bytes = start.credit_bytes as i64;
    let mut last_reported_cursor: Option<Cursor> = None;
    send_message(Message::Started(started_message)).await?;
    loop {
        change_rx.mark_unchanged();
        while credit_bytes > 0 {
            let message = service.0.with_state(|state, _| {
                // If the stream was deleted, end the subscription. The reader learns of the deletion when it
                // resubscribes.
                let stream = state.stream(start.stream.as_ref()).ok()?;
                (stream.id() == next.stream).then(|| {
                    let gap = stream.next_gap(&mut next, &start.only_partitions).map(Message::Gap);
                    gap.or_else(|| stream.next_batch(&mut next, &start.only_partitions).map(Message::Batch))
                })
            })?;
            let batch = match message {
                Some(Message::Batch(batch)) => batch,
                Some(gap) => {
                    send_message(gap).await?;
                    continue;
                }
                None => break,
            };
            if start.not_before_ms.is_some_and(|time| is_batch_older_than(&batch, time)) {
                let (first, next) = (batch.first_wanted, batch.base_offset + u64::from(batch.events));
                send_message(Message::Skipped(v1::Skipped { lane: batch.lane, first, next })).await?;
                continue;
            }
            credit_bytes -= batch.batch.len() as i64;
            send_message(Message::Batch(batch)).await?;
        }
        if credit_bytes > 0 && last_reported_cursor.as_ref() != Some(&next) {
            send_message(Message::Mark(v1::Mark {
                cursor: next.to_bytes().into(),
                caught_up: true,
                ..v1::Mark::default()
            }))
            .await?;
            last_reported_cursor = Some(next.clone());
        }
        tokio::select! {
            request = requests.next() => match request?.ok()?.request? {
                ClientMessage::Credit(grant) => credit_bytes = credit_bytes.saturating_add_unsigned(grant.bytes),
                ClientMessage::Start(_) | ClientMessage::FilteredStart(_) => return None,
            },
            change_rx = change_rx.changed() => change_rx.ok()?,
        }
    }
}
