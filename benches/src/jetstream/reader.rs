//! Reads a JetStream stream from the start with an ordered push consumer. Delivery uses a byte-based flow control
//! window instead of per-message acks.

use async_nats::{Client, ConnectOptions, Message, Subscriber};
use bytes::Bytes;
use futures::StreamExt as _;
use serde_json::json;

use super::api::{Endpoint, ManagementClient, connect};
use crate::error::BenchError;

/// Enough slots for JetStream's 32 MiB window even with very small messages. The client drops messages when the
/// subscription is full.
const MAX_BUFFERED_MESSAGES: usize = 1 << 20;
/// Interval of JetStream's idle heartbeats. Heartbeats are required, because JetStream detects a lost flow control
/// reply only when it sends a heartbeat.
const HEARTBEAT_INTERVAL_NS: u64 = 5_000_000_000;
const CONSUMER_STALLED_HEADER: &str = "Nats-Consumer-Stalled";

/// Reads one JetStream stream from its first message.
#[derive(Debug)]
pub struct Reader {
    client: Client,
    messages: Subscriber,
    received_count: u64,
}

impl Reader {
    /// Connects and creates the consumer.
    pub async fn new(endpoint: &Endpoint, api: &ManagementClient, stream: &str) -> Result<Self, BenchError> {
        let client =
            connect(ConnectOptions::new().subscription_capacity(MAX_BUFFERED_MESSAGES), endpoint).await?;
        let inbox = client.new_inbox();
        let messages = client.subscribe(inbox.clone()).await.map_err(to_bench_error)?;
        // Flush so that the server has registered this subscription before the consumer is created on another
        // connection.
        client.flush().await.map_err(to_bench_error)?;
        let config = json!({
            "deliver_subject": inbox,
            "deliver_policy": "all",
            "ack_policy": "none",
            "max_deliver": 1,
            "flow_control": true,
            "idle_heartbeat": HEARTBEAT_INTERVAL_NS,
            "mem_storage": true,
            "num_replicas": 1,
        });
        api.create_consumer(stream, &config).await?;
        Ok(Self { client, messages, received_count: 0 })
    }

    /// Returns the payload of the next message.
    ///
    /// # Errors
    /// Fails if the connection is closed or a message was lost.
    pub async fn next(&mut self) -> Result<Bytes, BenchError> {
        loop {
            let message = self.messages.next().await;
            let message = message.ok_or_else(|| BenchError::other("the reader's connection is gone"))?;
            if message.status.is_some() {
                self.reply_to_flow_control(message).await?;
                continue;
            }
            self.received_count += 1;
            let seq = message.reply.as_deref().and_then(parse_consumer_seq);
            if seq != Some(self.received_count) {
                let (expected_seq, reply) = (self.received_count, message.reply);
                return Err(BenchError::other(format!(
                    "message {expected_seq} was due to be read, and {reply:?} came"
                )));
            }
            return Ok(message.payload);
        }
    }

    /// Replies to a flow control message or stalled heartbeat, so that the server continues to deliver.
    async fn reply_to_flow_control(&self, message: Message) -> Result<(), BenchError> {
        let stalled_header =
            message.headers.as_ref().and_then(|headers| headers.get(CONSUMER_STALLED_HEADER));
        let flow_reply_subject =
            message.reply.or_else(|| stalled_header.map(|subject| subject.as_str().into()));
        match flow_reply_subject {
            Some(subject) => self.client.publish(subject, Bytes::new()).await.map_err(to_bench_error),
            None => Ok(()),
        }
    }
}

/// Extracts the consumer sequence number from a reply subject, which ends in `SEQ.TIMESTAMP.PENDING`.
fn parse_consumer_seq(reply: &str) -> Option<u64> {
    reply.rsplit('.').nth(2)?.parse().ok()
}

fn to_bench_error(error: impl std::error::Error) -> BenchError {
    BenchError::other(format!("the reader's connection: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_consumer_seq_from_reply_subject() {
        assert_eq!(parse_consumer_seq("$JS.ACK.stream.consumer.1.900.17.1790000000000000000.3"), Some(17));
        assert_eq!(parse_consumer_seq("$JS.ACK"), None);
    }
}
