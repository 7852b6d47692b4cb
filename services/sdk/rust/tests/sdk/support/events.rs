//! Wraps the `EventService` of the fake bus with faults, shard leadership and multi-region durability.

use std::time::Duration;

use futures::StreamExt as _;
use meridian_types::{Lane, Partition, ShardNo, StreamId, shard_of};
use meridian_wire::v1::event_service_server::EventService;
use meridian_wire::v1::publish_batches_response::Result as Outcome;
use meridian_wire::v1::stream_service_server::StreamService as _;
use meridian_wire::v1::subscribe_response::Response as Message;
use meridian_wire::{ApiError, Reason, v1};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::control::{Node, REGION, ResponseStream, SHARD_COUNT, stream_name};

/// The longest time for which the test server delays a response in order to reorder responses.
const MAX_REORDER_DELAY: Duration = Duration::from_millis(5);
/// The time to wait for other regions if the request has no deadline.
const DEFAULT_DURABILITY_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of batches that the test server sends to a subscription before it reports damaged data.
const BATCHES_BEFORE_DAMAGE: u32 = 5;

fn overloaded_error(retry_after: Duration) -> ApiError {
    ApiError::new(Reason::Overloaded, "the node is overloaded").retry_after(retry_after)
}

impl Node {
    /// Returns the id and the settings of a stream, or `None` if it does not exist.
    async fn find_stream(&self, stream: Option<v1::StreamRef>) -> Option<(StreamId, v1::StreamSettings)> {
        let request = Request::new(v1::GetStreamRequest { stream });
        let stream_metadata = self.bus.service().get_stream(request).await.ok()?.into_inner().stream?;
        Some((StreamId(stream_metadata.id), stream_metadata.settings?))
    }

    /// Counts a batch as received by this node. Rejects the batch if its shard has no leader or the leader is down.
    fn route(&self, stream: StreamId, partition: Partition) -> Result<(), ApiError> {
        let placement = &mut self.control.lock().placement;
        *placement.batches_received.entry(self.id).or_default() += 1;
        let ShardNo(shard) = shard_of(stream, partition, SHARD_COUNT);
        let Some(&(_, leader)) = placement.leaders.get(&shard) else { return Ok(()) };
        match leader {
            Some(leader) if leader == self.id => {}
            Some(leader) if !placement.down_nodes.contains(&leader) => placement.forwarded_batches += 1,
            _ => {
                placement.leaderless_rejections += 1;
                let error = ApiError::new(Reason::NotLeader, "an election is under way");
                return Err(error.retry_after(Duration::from_millis(5)));
            }
        }
        Ok(())
    }

    /// Stores a batch, and waits for the regions that the request or its stream requires.
    async fn append(&self, mut request: v1::PublishBatchesRequest) -> Result<v1::PublishedBatch, ApiError> {
        let (stream, settings) =
            self.find_stream(request.stream.clone()).await.unwrap_or((StreamId(0), Default::default()));
        self.route(stream, Partition(request.partition))?;
        // Remove the durability requirement from the request, because the single-region fake bus would reject a
        // request for several regions.
        let regions = request.durability.take().map_or(0, |durability| durability.regions);
        let mut published = self.bus.publish(&request)?;
        self.control.lock().duplicate_batches += u64::from(published.duplicate);
        if let Some(first_position) = &mut published.first {
            self.await_regions(first_position, regions.max(settings.min_regions), request.deadline_ms).await;
        }
        Ok(published)
    }

    /// Waits until `count` regions have the stored events or the deadline passes. Then sets `position.regions` to the
    /// regions that have the events.
    async fn await_regions(&self, position: &mut v1::Position, count: u32, deadline_ms: u64) {
        let mut change_rx = self.control_changed.subscribe();
        let regions = || [&[REGION.to_owned()][..], &self.control.lock().mirrored_to].concat();
        let wait_for_enough_regions =
            async { while regions().len() < count as usize && change_rx.changed().await.is_ok() {} };
        let timeout =
            if deadline_ms == 0 { DEFAULT_DURABILITY_TIMEOUT } else { Duration::from_millis(deadline_ms) };
        let _ = tokio::time::timeout(timeout, wait_for_enough_regions).await;
        position.regions = regions();
        position.missing_regions = count.saturating_sub(position.regions.len() as u32);
    }

    /// Serves one `PublishBatches` call. Batches that have arrived are stored even if the connection is gone.
    async fn serve_batches(
        self,
        mut requests: Streaming<v1::PublishBatchesRequest>,
        responses: mpsc::Sender<Result<v1::PublishBatchesResponse, Status>>,
    ) {
        let mut rng = StdRng::seed_from_u64(self.seed);
        let mut delayed_responses: Vec<v1::PublishBatchesResponse> = Vec::new();
        loop {
            // Delayed responses must be sent even if no further request arrives.
            let timeout = if delayed_responses.is_empty() { Duration::MAX } else { MAX_REORDER_DELAY };
            match tokio::time::timeout(timeout, requests.next()).await {
                Ok(Some(Ok(request))) => {
                    let (request_id, stream) = (request.request_id, request.stream.clone());
                    let faults = self.control.lock().faults.clone();
                    if let Some(retry_after) =
                        faults.partition_zero_retry_delay.filter(|_| request.partition == 0)
                    {
                        let result = Some(Outcome::Error(overloaded_error(retry_after).into()));
                        let response = v1::PublishBatchesResponse { request_id, result, partitions: 0 };
                        let _ = responses.send(Ok(response)).await;
                        continue;
                    }
                    if faults.drop_requests {
                        self.control.lock().unanswered_batches += 1;
                        continue;
                    }
                    let result = if rng.random_bool(faults.overload_probability) {
                        Err(overloaded_error(Duration::from_millis(2)))
                    } else {
                        self.append(request).await
                    };
                    let is_unresponsive = self.control.lock().placement.unresponsive_nodes.contains(&self.id);
                    self.control.lock().unanswered_batches += u64::from(is_unresponsive);
                    self.control_changed.send_replace(());
                    if is_unresponsive {
                        continue;
                    }
                    tokio::time::sleep(faults.response_delay).await;
                    let partitions =
                        self.find_stream(stream).await.map_or(0, |(_, settings)| settings.partitions);
                    let result =
                        Some(result.map_or_else(|error| Outcome::Error(error.into()), Outcome::Published));
                    delayed_responses.push(v1::PublishBatchesResponse { request_id, result, partitions });
                    if rng.random_bool(faults.reorder_probability) && delayed_responses.len() < 4 {
                        continue;
                    }
                }
                Ok(_) => break,
                Err(_) => {}
            }
            while let Some(response) = delayed_responses.pop() {
                let _ = responses.send(Ok(response)).await;
            }
        }
    }
}

#[tonic::async_trait]
impl EventService for Node {
    type PublishBatchesStream = ResponseStream<v1::PublishBatchesResponse>;
    type SubscribeStream = ResponseStream<v1::SubscribeResponse>;
    type ReadStream = ResponseStream<v1::SubscribeResponse>;

    async fn read(&self, _: Request<v1::SubscribeStart>) -> Result<Response<Self::ReadStream>, Status> {
        Err(Status::unimplemented("the SDK subscribes"))
    }

    async fn publish(
        &self,
        request: Request<v1::PublishRequest>,
    ) -> Result<Response<v1::PublishResponse>, Status> {
        self.bus.service().publish(request).await
    }

    async fn publish_once(
        &self,
        request: Request<v1::PublishOnceRequest>,
    ) -> Result<Response<v1::PublishResponse>, Status> {
        let mut response = self.bus.service().publish_once(request).await?;
        for result in &mut response.get_mut().results {
            if let Some(v1::event_result::Result::Position(position)) = &mut result.result {
                position.regions = vec![REGION.to_owned()];
            }
        }
        Ok(response)
    }

    async fn init_producer(
        &self,
        request: Request<v1::InitProducerRequest>,
    ) -> Result<Response<v1::InitProducerResponse>, Status> {
        self.bus.service().init_producer(request).await
    }

    async fn latest(
        &self,
        request: Request<v1::LatestRequest>,
    ) -> Result<Response<v1::LatestResponse>, Status> {
        self.bus.service().latest(request).await
    }

    async fn await_durable(
        &self,
        request: Request<v1::AwaitDurableRequest>,
    ) -> Result<Response<v1::AwaitDurableResponse>, Status> {
        let v1::AwaitDurableRequest { stream, position, regions, deadline_ms } = request.into_inner();
        let mut position = position.unwrap_or_default();
        let (_, lanes) = self.bus.snapshot(stream_name(stream.as_ref()))?;
        let lane = position.lane.as_ref().and_then(|lane| Lane::try_from(lane).ok());
        let last_batch = lane.and_then(|lane| lanes.get(&(lane.partition, lane.origin))?.last());
        if last_batch.is_none_or(|batch| batch.base_offset + u64::from(batch.events) <= position.offset) {
            return Err(ApiError::new(Reason::InvalidArgument, "there is no such event").into());
        }
        self.control.lock().await_durable_calls.push((regions, deadline_ms));
        self.control_changed.send_replace(());
        self.await_regions(&mut position, regions, deadline_ms).await;
        Ok(Response::new(v1::AwaitDurableResponse { position: Some(position) }))
    }

    async fn publish_batches(
        &self,
        request: Request<Streaming<v1::PublishBatchesRequest>>,
    ) -> Result<Response<Self::PublishBatchesStream>, Status> {
        let (responses, receiver) = mpsc::channel(64);
        tokio::spawn(self.clone().serve_batches(request.into_inner(), responses));
        Ok(Response::new(ReceiverStream::new(receiver).boxed()))
    }

    async fn subscribe(
        &self,
        request: Request<Streaming<v1::SubscribeRequest>>,
    ) -> Result<Response<Self::SubscribeStream>, Status> {
        let scripted_start = self.control.lock().faults.break_after_start.clone();
        if let Some(started) = scripted_start {
            let first = request.into_inner().message().await?.and_then(|message| message.request);
            if let Some(v1::subscribe_request::Request::Start(start)) = first {
                self.control.lock().broken_subscriptions.push(start);
            }
            let started = v1::SubscribeResponse { response: Some(Message::Started(started)) };
            let error = Status::from(ApiError::new(Reason::NotReady, "the node is stopping"));
            return Ok(Response::new(futures::stream::iter([Ok(started), Err(error)]).boxed()));
        }
        let responses = self.bus.service().subscribe(request).await?.into_inner();
        self.control.lock().subscriptions_started += 1;
        self.control.lock().placement.subscribed_nodes.push(self.id);
        let (control, mut batches) = (self.control.clone(), 0);
        let responses = responses.flat_map(move |mut response| {
            let faults = &mut control.lock().faults;
            let mut damage_error = None;
            match response.as_mut().ok().and_then(|response| response.response.as_mut()) {
                Some(Message::Mark(mark)) => mark.caught_up &= !faults.never_caught_up,
                Some(Message::Batch(_)) => {
                    batches += 1;
                    if batches == BATCHES_BEFORE_DAMAGE && faults.subscriptions_to_damage > 0 {
                        faults.subscriptions_to_damage -= 1;
                        let error = ApiError::new(Reason::Damaged, "the next batch is damaged");
                        damage_error = Some(Err(Status::from(error)));
                    }
                }
                _ => {}
            }
            futures::stream::iter(std::iter::once(response).chain(damage_error))
        });
        Ok(Response::new(responses.boxed()))
    }
}
