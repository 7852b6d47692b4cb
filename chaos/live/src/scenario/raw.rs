//! A raw gRPC client for requests that the SDK does not allow, such as explicit producer sequences or sending a batch
//! twice.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use meridian_sdk::ApiError;
use meridian_sdk::v1::event_result::Result as EventOutcome;
use meridian_sdk::v1::event_service_client::EventServiceClient;
use meridian_sdk::v1::{Event, InitProducerRequest, Producer, PublishRequest, StreamRef};
use meridian_types::Lane;
use tokio::task::JoinHandle;
use tonic::transport::Endpoint;

use crate::error::{ChaosError, Context as _};
use crate::record::{HistoryEntryKind, HistoryRecorder, RAW_CLIENT_VALUE_PADDING, lane_name};
use crate::scenario::ScenarioHarness;
use crate::scenario::harness::STREAM;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(40);
/// The publisher number that a `RawGrpcClient` puts in its event IDs, to distinguish them from those of the SDK publisher,
/// which uses 0.
const RAW_CLIENT_PUBLISHER_NUMBER: u32 = 1;

/// An event's lane name and offset.
pub type LaneAndOffset = (String, u64);
/// The positions of a batch's events, or the error that rejected it.
pub type PublishBatchResult = Result<Vec<LaneAndOffset>, String>;

/// A client that sends hand-built requests to one node.
pub struct RawGrpcClient {
    endpoint: String,
    publisher_name: String,
    next_event_number: AtomicU64,
}

/// A publish request with unique event IDs, which can be sent repeatedly.
#[derive(Clone, Debug)]
pub struct RawPublishBatch {
    event_ids: Vec<String>,
    request: PublishRequest,
}

impl RawGrpcClient {
    /// Creates a client for the first node of `region`.
    pub fn new(harness: &ScenarioHarness, region: u8) -> Result<Self, ChaosError> {
        let endpoint = harness.cluster.endpoints(region).into_iter().next();
        let endpoint = endpoint.ok_or_else(|| ChaosError::harness_failure("a region without nodes"))?;
        let history_len = harness.recorder.entries()?.len();
        let publisher_name = format!(
            "{}/{RAW_CLIENT_PUBLISHER_NUMBER}-{history_len}",
            harness.cluster.regions()[usize::from(region) - 1]
        );
        Ok(Self { endpoint, publisher_name, next_event_number: AtomicU64::new(0) })
    }

    /// Creates a client for the node at `index`.
    pub fn for_node(harness: &ScenarioHarness, index: usize) -> Result<Self, ChaosError> {
        let raw_client = Self::new(harness, harness.cluster.node(index).region_and_node_number().0)?;
        Ok(Self { endpoint: harness.cluster.endpoint(index), ..raw_client })
    }

    /// Sends all further requests to the node at `index`.
    pub fn switch_to_node(&mut self, harness: &ScenarioHarness, index: usize) {
        self.endpoint = harness.cluster.endpoint(index);
    }

    /// Registers a new producer and returns its ID and epoch.
    pub fn init_producer(&self, harness: &ScenarioHarness) -> Result<(i64, i32), ChaosError> {
        let endpoint = self.endpoint.clone();
        harness.cluster.client_runtime.run(async move {
            let mut client = connect(endpoint).await?;
            let request = InitProducerRequest { tenant: "default".to_owned() };
            let response = client.init_producer(request).await.context("init producer")?.into_inner();
            Ok((response.id, response.epoch))
        })?
    }

    /// Builds a batch for partition 0 and records its events as sent.
    pub fn build_batch(
        &self,
        recorder: &HistoryRecorder,
        producer: Option<Producer>,
        events: u64,
    ) -> RawPublishBatch {
        self.batch_for_partition(recorder, 0, producer, events)
    }

    /// Builds a batch for `partition` and records its events as sent.
    pub fn batch_for_partition(
        &self,
        recorder: &HistoryRecorder,
        partition: u32,
        producer: Option<Producer>,
        events: u64,
    ) -> RawPublishBatch {
        let first_number = self.next_event_number.fetch_add(events, Ordering::Relaxed);
        let event_ids: Vec<String> = (first_number..first_number + events)
            .map(|number| format!("{}/{number}", self.publisher_name))
            .collect();
        for id in &event_ids {
            recorder.record(HistoryEntryKind::PublishRequested { event_id: id.clone(), key: String::new() });
        }
        let events = event_ids.iter().map(|id| Event {
            value: Some(format!("{id} {RAW_CLIENT_VALUE_PADDING}").into()),
            partition: Some(partition),
            ..Event::default()
        });
        let stream = StreamRef { tenant: "default".to_owned(), stream: STREAM.to_owned() };
        let request = PublishRequest {
            stream: Some(stream),
            events: events.collect(),
            deadline_ms: REQUEST_TIMEOUT.as_millis() as u64,
            producer,
            ..PublishRequest::default()
        };
        RawPublishBatch { event_ids, request }
    }

    /// Sends a batch in the background and returns the task.
    pub fn send(
        &self,
        harness: &ScenarioHarness,
        batch: &RawPublishBatch,
    ) -> Result<JoinHandle<Result<PublishBatchResult, ChaosError>>, ChaosError> {
        let (endpoint, batch, recorder) = (self.endpoint.clone(), batch.clone(), harness.recorder.clone());
        harness.cluster.client_runtime.spawn(async move {
            let client = connect(endpoint).await?;
            Ok(publish(client, batch, recorder).await)
        })
    }

    /// Sends `events` events concurrently over one connection, each in its own batch and from its own publisher.
    /// Returns one task per event, which reports whether the event was acknowledged.
    pub fn publish_concurrently(
        &self,
        harness: &ScenarioHarness,
        partition: u32,
        events: u64,
    ) -> Result<Vec<JoinHandle<Result<bool, ChaosError>>>, ChaosError> {
        let endpoint = Endpoint::from_shared(self.endpoint.clone()).context("an endpoint")?;
        let channel = harness
            .cluster
            .client_runtime
            .run(async move { endpoint.timeout(REQUEST_TIMEOUT).connect().await.context("connecting") })??;
        let mut tasks = Vec::new();
        for number in 0..events {
            let publisher_name = format!("{}-{partition}-{number}", self.publisher_name);
            let publisher = Self {
                endpoint: self.endpoint.clone(),
                publisher_name,
                next_event_number: AtomicU64::new(0),
            };
            let batch = publisher.batch_for_partition(&harness.recorder, partition, None, 1);
            let (client, recorder) = (EventServiceClient::new(channel.clone()), harness.recorder.clone());
            tasks.push(
                harness
                    .cluster
                    .client_runtime
                    .spawn(async move { Ok(publish(client, batch, recorder).await.is_ok()) })?,
            );
        }
        Ok(tasks)
    }

    /// Sends a batch and waits for the response.
    pub fn publish(
        &self,
        harness: &ScenarioHarness,
        batch: &RawPublishBatch,
    ) -> Result<PublishBatchResult, ChaosError> {
        harness.cluster.client_runtime.join(self.send(harness, batch)?)?
    }

    /// Publishes one event without a producer ID.
    pub fn publish_without_producer_id(
        &self,
        harness: &ScenarioHarness,
    ) -> Result<PublishBatchResult, ChaosError> {
        let batch = self.build_batch(&harness.recorder, None, 1);
        self.publish(harness, &batch)
    }
}

async fn publish(
    mut client: EventServiceClient<tonic::transport::Channel>,
    batch: RawPublishBatch,
    recorder: HistoryRecorder,
) -> PublishBatchResult {
    let outcome: PublishBatchResult = match client.publish(batch.request).await {
        Ok(response) => {
            response.into_inner().results.into_iter().map(|result| to_lane_offset(result.result)).collect()
        }
        Err(status) => {
            Err(ApiError::from_status(&status).map_or_else(|| status.to_string(), |error| error.to_string()))
        }
    };
    if let Ok(positions) = &outcome {
        for (event_id, (lane, offset)) in batch.event_ids.into_iter().zip(positions.clone()) {
            recorder.record(HistoryEntryKind::PublishAcked {
                event_id,
                lane,
                offset,
                hlc: 0,
                duplicate: false,
            });
        }
    }
    outcome
}

async fn connect(endpoint: String) -> Result<EventServiceClient<tonic::transport::Channel>, ChaosError> {
    let endpoint = Endpoint::from_shared(endpoint).context("an endpoint")?;
    let channel = endpoint.timeout(REQUEST_TIMEOUT).connect().await.context("connecting")?;
    Ok(EventServiceClient::new(channel))
}

fn to_lane_offset(response: Option<EventOutcome>) -> Result<LaneAndOffset, String> {
    match response {
        Some(EventOutcome::Position(position)) => {
            let lane = position.lane.as_ref().map(Lane::try_from);
            match lane {
                Some(Ok(lane)) => Ok((lane_name(&lane), position.offset)),
                _ => Err("a position without a lane".to_owned()),
            }
        }
        Some(EventOutcome::Error(error)) => Err(format!("{}: {}", error.reason, error.message)),
        None => Err("an answer that says nothing".to_owned()),
    }
}
