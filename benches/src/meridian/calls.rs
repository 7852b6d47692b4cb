//! Publishes with the unary `Publish` RPC, one event per call.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use meridian_sdk::v1::event_result::Result as EventResult;
use meridian_sdk::v1::{self, PublishRequest, StreamRef};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::Region;
use super::connection::{EventClient, connect_event_client};
use crate::DEFAULT_STEP_TIMEOUT;
use crate::ack_tracker::AckTracker;
use crate::error::BenchError;

/// A publisher that runs each call in its own task.
pub struct UnaryPublisher {
    client: EventClient,
    stream: StreamRef,
    tracker: Arc<AckTracker>,
    in_flight_calls: JoinSet<()>,
}

impl UnaryPublisher {
    pub async fn new(region: &Region, stream: &str, tracker: Arc<AckTracker>) -> Result<Self, BenchError> {
        let stream = StreamRef { tenant: "default".to_owned(), stream: stream.to_owned() };
        Ok(Self {
            client: connect_event_client(region).await?,
            stream,
            tracker,
            in_flight_calls: JoinSet::new(),
        })
    }

    /// Starts the call for one event, without waiting for its response.
    pub async fn send(&mut self, key: Bytes, value: Bytes, due: Duration) -> Result<(), BenchError> {
        let event = v1::Event { key: Some(key), value: Some(value), ..v1::Event::default() };
        let request = PublishRequest {
            stream: Some(self.stream.clone()),
            events: vec![event],
            ..PublishRequest::default()
        };
        let (mut client, tracker) = (self.client.clone(), Arc::clone(&self.tracker));
        // The call is never retried, because a retry could publish the event twice.
        self.in_flight_calls.spawn(async move {
            let timeout_error = || BenchError::other("a unary publish was not answered in time");
            let response = match timeout(DEFAULT_STEP_TIMEOUT, client.publish(request)).await {
                Ok(Ok(response)) => response.into_inner(),
                Ok(Err(status)) => return tracker.record_failure(status.into()),
                Err(_) => return tracker.record_failure(timeout_error()),
            };
            match response.results.into_iter().next().and_then(|result| result.result) {
                Some(EventResult::Position(_)) => tracker.record_ack(due),
                Some(EventResult::Error(error)) => {
                    tracker.record_failure(BenchError::other(format!("refused: {}", error.message)));
                }
                None => tracker.record_failure(BenchError::other("an answer says nothing of its event")),
            }
        });
        while self.in_flight_calls.try_join_next().is_some() {}
        Ok(())
    }

    /// Waits until all calls have completed.
    pub async fn finish(mut self) -> Result<(), BenchError> {
        while let Some(result) = self.in_flight_calls.join_next().await {
            result?;
        }
        Ok(())
    }
}
