//! Reads a JetStream stream from the start with an ordered push consumer. Delivery uses a byte-based flow control
//! window instead of per-message acks.

use std::net::SocketAddr;

use async_nats::{Client, ConnectOptions, Message, Subscriber};
use bytes::Bytes;
use futures::StreamExt as _;
use serde_json::json;

use super::api::{Api, connect};
use crate::error::BenchError;

/// Enough slots for JetStream's 32 MiB window even with very small messages. The client drops messages when the
/// subscription is full.
const ROOM: usize = 1 << 20;
/// Idle heartbeat interval. Heartbeats are required, because JetStream detects a lost flow control reply only when it
/// sends one.
const HEARTBEAT: u64 = 5_000_000_000;
const STALLED: &str = "Nats-Consumer-Stalled";

/// Reads one stream.
#[derive(Debug)]
pub struct Reader {
    client: Client,
    messages: Subscriber,
    read: u64,
}

impl Reader {
    /// Connects and creates the consumer.
    pub async fn new(address: SocketAddr, api: &Api, stream: &str) -> Result<Self, BenchError> {
        let client = connect(ConnectOptions::new().subscription_capacity(ROOM), address).await?;
        let inbox = client.new_inbox();
        let messages = client.subscribe(inbox.clone()).await.map_err(wrong)?;
        // The consumer is created on another connection, so the server must know this subscription first.
        client.flush().await.map_err(wrong)?;
        let config = json!({
            "deliver_subject": inbox,
            "deliver_policy": "all",
            "ack_policy": "none",
            "max_deliver": 1,
            "flow_control": true,
            "idle_heartbeat": HEARTBEAT,
            "mem_storage": true,
            "num_replicas": 1,
        });
        api.create_consumer(stream, &config).await?;
        Ok(Self { client, messages, read: 0 })
    }

    /// Returns the payload of the next message.
    ///
    /// # Errors
    /// Fails if the connection is closed or a message was lost.
    pub async fn next(&mut self) -> Result<Bytes, BenchError> {
        loop {
            let message = self.messages.next().await;
            let message = message.ok_or_else(|| BenchError::wrong("the reader's connection is gone"))?;
            if message.status.is_some() {
                self.answer(message).await?;
                continue;
            }
            self.read += 1;
            let number = message.reply.as_deref().and_then(number);
            if number != Some(self.read) {
                let (read, reply) = (self.read, message.reply);
                return Err(BenchError::wrong(format!(
                    "message {read} was due to be read, and {reply:?} came"
                )));
            }
            return Ok(message.payload);
        }
    }

    /// Advances the window if a flow control message or heartbeat requests it.
    async fn answer(&self, message: Message) -> Result<(), BenchError> {
        let stalled = message.headers.as_ref().and_then(|headers| headers.get(STALLED));
        let window = message.reply.or_else(|| stalled.map(|subject| subject.as_str().into()));
        match window {
            Some(subject) => self.client.publish(subject, Bytes::new()).await.map_err(wrong),
            None => Ok(()),
        }
    }
}

/// Extracts the consumer sequence number from a reply subject, which ends in `SEQ.TIMESTAMP.PENDING`.
fn number(reply: &str) -> Option<u64> {
    reply.rsplit('.').nth(2)?.parse().ok()
}

fn wrong(error: impl std::error::Error) -> BenchError {
    BenchError::wrong(format!("the reader's connection: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_says_its_number() {
        assert_eq!(number("$JS.ACK.stream.consumer.1.900.17.1790000000000000000.3"), Some(17));
        assert_eq!(number("$JS.ACK"), None);
    }
}
