//! A JetStream queue worker that pulls messages, acks each one on arrival and waits for the server's confirmation.

use std::net::SocketAddr;
use std::sync::Arc;

use async_nats::subject::Subject;
use async_nats::{Client, ConnectOptions, StatusCode, Subscriber};
use bytes::Bytes;
use futures::StreamExt as _;
use serde_json::json;
use tokio::time::timeout;

use super::api::connect;
use crate::PATIENCE;
use crate::error::BenchError;
use crate::round::{Round, TAKEN, WAIT};

#[derive(Debug)]
pub struct Worker {
    client: Client,
    ask: Subject,
    /// Body of the pull request.
    request: Bytes,
    /// Subject that receives both messages and ack confirmations.
    inbox: Subject,
    messages: Subscriber,
}

impl Worker {
    pub async fn new(address: SocketAddr, stream: &str, consumer: &str) -> Result<Self, BenchError> {
        let client = connect(ConnectOptions::new(), address).await?;
        let inbox = Subject::from(client.new_inbox());
        let messages = client.subscribe(inbox.clone()).await.map_err(wrong)?;
        let ask = Subject::from(format!("$JS.API.CONSUMER.MSG.NEXT.{stream}.{consumer}"));
        let request = json!({ "batch": TAKEN, "expires": WAIT.as_nanos() as u64 }).to_string().into();
        Ok(Self { client, ask, request, inbox, messages })
    }

    /// Processes messages until the round is complete.
    ///
    /// # Errors
    /// Fails if a message is delivered twice or the connection is closed.
    pub async fn handle(mut self, round: Arc<Round>) -> Result<Self, BenchError> {
        while round.is_on()? {
            let some = timeout(PATIENCE, self.some(&round)).await;
            some.map_err(|_| BenchError::wrong("JetStream leaves a worker without an answer"))??;
        }
        Ok(self)
    }

    /// Pulls and acks one full batch, or fewer messages if the pull expires.
    async fn some(&mut self, round: &Round) -> Result<(), BenchError> {
        self.publish(self.ask.clone(), self.request.clone()).await?;
        let (mut taken, mut confirmed, mut is_all) = (0, 0, false);
        while !is_all || confirmed < taken {
            let message = self.messages.next().await;
            let message = message.ok_or_else(|| BenchError::wrong("a worker's connection is gone"))?;
            match (message.status, message.reply) {
                (Some(status), _) if status == StatusCode::TIMEOUT => is_all = true,
                (Some(status), _) => {
                    let why = message.description.unwrap_or_default();
                    return Err(BenchError::wrong(format!("JetStream refuses a worker: {status} {why}")));
                }
                // The reply subject of a message is its ack subject.
                (None, Some(subject)) => {
                    round.taken(&message.payload)?;
                    taken += 1;
                    is_all = taken == TAKEN;
                    self.publish(subject, Bytes::new()).await?;
                }
                (None, None) => {
                    confirmed += 1;
                    round.acknowledged(1);
                }
            }
        }
        Ok(())
    }

    async fn publish(&self, subject: Subject, payload: Bytes) -> Result<(), BenchError> {
        self.client.publish_with_reply(subject, self.inbox.clone(), payload).await.map_err(wrong)
    }
}

fn wrong(error: impl std::error::Error) -> BenchError {
    BenchError::wrong(format!("a worker's connection: {error}"))
}
