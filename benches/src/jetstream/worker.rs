//! A JetStream queue worker that pulls messages, acks each one on arrival and waits for the server's confirmation.

use std::sync::Arc;

use async_nats::subject::Subject;
use async_nats::{Client, ConnectOptions, StatusCode, Subscriber};
use bytes::Bytes;
use futures::StreamExt as _;
use serde_json::json;
use tokio::time::timeout;

use super::api::{Endpoint, connect};
use crate::DEFAULT_STEP_TIMEOUT;
use crate::error::BenchError;
use crate::round::{MAX_EVENTS_PER_RECEIVE, QueueDeliveryTracker, RECEIVE_TIMEOUT};

#[derive(Debug)]
pub struct Worker {
    client: Client,
    pull_subject: Subject,
    /// Body of the pull request.
    pull_request_body: Bytes,
    /// Subject that receives both messages and ack confirmations.
    inbox_subject: Subject,
    messages: Subscriber,
}

impl Worker {
    pub async fn new(endpoint: &Endpoint, stream: &str, consumer: &str) -> Result<Self, BenchError> {
        let client = connect(ConnectOptions::new(), endpoint).await?;
        let inbox_subject = Subject::from(client.new_inbox());
        let messages = client.subscribe(inbox_subject.clone()).await.map_err(to_bench_error)?;
        let pull_subject = Subject::from(format!("$JS.API.CONSUMER.MSG.NEXT.{stream}.{consumer}"));
        let pull_request_body =
            json!({ "batch": MAX_EVENTS_PER_RECEIVE, "expires": RECEIVE_TIMEOUT.as_nanos() as u64 })
                .to_string()
                .into();
        Ok(Self { client, pull_subject, pull_request_body, inbox_subject, messages })
    }

    /// Processes messages until all messages of this benchmark round are acknowledged.
    ///
    /// # Errors
    /// Fails if a message is delivered twice or the connection is closed.
    pub async fn run(mut self, round: Arc<QueueDeliveryTracker>) -> Result<Self, BenchError> {
        while round.has_unacked_events()? {
            let result = timeout(DEFAULT_STEP_TIMEOUT, self.process_batch(&round)).await;
            result.map_err(|_| BenchError::other("JetStream leaves a worker without an answer"))??;
        }
        Ok(self)
    }

    /// Pulls and acks one full batch, or fewer messages if the pull expires.
    async fn process_batch(&mut self, round: &QueueDeliveryTracker) -> Result<(), BenchError> {
        self.publish(self.pull_subject.clone(), self.pull_request_body.clone()).await?;
        let (mut received_count, mut confirmed_acks, mut is_batch_done) = (0, 0, false);
        while !is_batch_done || confirmed_acks < received_count {
            let message = self.messages.next().await;
            let message = message.ok_or_else(|| BenchError::other("a worker's connection is gone"))?;
            match (message.status, message.reply) {
                (Some(status), _) if status == StatusCode::TIMEOUT => is_batch_done = true,
                (Some(status), _) => {
                    let reason = message.description.unwrap_or_default();
                    return Err(BenchError::other(format!("JetStream refuses a worker: {status} {reason}")));
                }
                // A delivered message. Publishing to its reply subject acknowledges it.
                (None, Some(subject)) => {
                    round.record_delivery(&message.payload)?;
                    received_count += 1;
                    is_batch_done = received_count == MAX_EVENTS_PER_RECEIVE;
                    self.publish(subject, Bytes::new()).await?;
                }
                (None, None) => {
                    confirmed_acks += 1;
                    round.record_acks(1);
                }
            }
        }
        Ok(())
    }

    async fn publish(&self, subject: Subject, payload: Bytes) -> Result<(), BenchError> {
        self.client
            .publish_with_reply(subject, self.inbox_subject.clone(), payload)
            .await
            .map_err(to_bench_error)
    }
}

fn to_bench_error(error: impl std::error::Error) -> BenchError {
    BenchError::other(format!("a worker's connection: {error}"))
}
