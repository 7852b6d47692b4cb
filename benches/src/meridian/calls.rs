//! Publishes with the unary `Publish` RPC, one event per call.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use meridian_sdk::v1::event_result::Result as EventResult;
use meridian_sdk::v1::{self, PublishRequest, StreamRef};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::Region;
use super::connection::{EventClient, connect};
use crate::PATIENCE;
use crate::error::BenchError;
use crate::tally::Tally;

/// A publisher that runs each call in its own task.
pub struct Calls {
    client: EventClient,
    stream: StreamRef,
    tally: Arc<Tally>,
    under_way: JoinSet<()>,
}

impl Calls {
    pub async fn new(region: &Region, stream: &str, tally: Arc<Tally>) -> Result<Self, BenchError> {
        let stream = StreamRef { tenant: "default".to_owned(), stream: stream.to_owned() };
        Ok(Self { client: connect(region).await?, stream, tally, under_way: JoinSet::new() })
    }

    /// Starts the call for one event, without waiting for its response.
    pub async fn send(&mut self, key: Bytes, value: Bytes, due: Duration) -> Result<(), BenchError> {
        let event = v1::Event { key: Some(key), value: Some(value), ..v1::Event::default() };
        let request = PublishRequest {
            stream: Some(self.stream.clone()),
            events: vec![event],
            ..PublishRequest::default()
        };
        let (mut client, tally) = (self.client.clone(), Arc::clone(&self.tally));
        // The call is never retried.
        self.under_way.spawn(async move {
            let late = || BenchError::wrong("a unary publish was not answered in time");
            let answer = match timeout(PATIENCE, client.publish(request)).await {
                Ok(Ok(answer)) => answer.into_inner(),
                Ok(Err(status)) => return tally.failed(status.into()),
                Err(_) => return tally.failed(late()),
            };
            match answer.results.into_iter().next().and_then(|result| result.result) {
                Some(EventResult::Position(_)) => tally.acked(due),
                Some(EventResult::Error(error)) => {
                    tally.failed(BenchError::wrong(format!("refused: {}", error.message)));
                }
                None => tally.failed(BenchError::wrong("an answer says nothing of its event")),
            }
        });
        while self.under_way.try_join_next().is_some() {}
        Ok(())
    }

    /// Waits until all calls have completed.
    pub async fn finish(mut self) -> Result<(), BenchError> {
        while let Some(ended) = self.under_way.join_next().await {
            ended?;
        }
        Ok(())
    }
}
