//! Publishes to a JetStream stream from the caller's task and receives the acks on a separate task.

use std::sync::Arc;
use std::time::Duration;

use async_nats::header::NATS_MESSAGE_ID;
use async_nats::subject::Subject;
use async_nats::{Client, ConnectOptions, Event, HeaderMap, Message, Subscriber};
use bytes::Bytes;
use futures::StreamExt as _;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::ack::{self, Ack, BatchOperation};
use super::api::{Endpoint, connect};
use crate::DEFAULT_STEP_TIMEOUT;
use crate::ack_tracker::AckTracker;
use crate::error::BenchError;
use crate::pace::idempotency_key;

/// Messages per ack in batched mode. The limit on in-flight messages must be at least twice this value, or the
/// publisher stalls between acks.
pub const MESSAGES_PER_ACK: u16 = 64;

/// How messages are published.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AckMode {
    /// Each message has its own ack.
    PerMessage,
    /// JetStream's fast batched ingest, with one ack per [`MESSAGES_PER_ACK`] messages.
    Batched,
}

/// Publishes to one stream.
#[derive(Debug)]
pub struct Publisher {
    client: Client,
    subject: Subject,
    reply_subject_prefix: String,
    mode: AckMode,
    sent_count: u64,
    has_message_ids: bool,
    tracker: Arc<AckTracker>,
    /// Sends each batched message's scheduled send time to the ack task. Unbatched messages carry it in their reply
    /// subject.
    scheduled_send_time_tx: mpsc::UnboundedSender<Duration>,
    /// Sends the total message count to the ack task once publishing is done.
    sent_count_tx: oneshot::Sender<u64>,
    ack_task: JoinHandle<()>,
}

impl Publisher {
    pub async fn new(
        endpoint: &Endpoint,
        stream: &str,
        mode: AckMode,
        tracker: Arc<AckTracker>,
    ) -> Result<Self, BenchError> {
        let callback_tracker = Arc::clone(&tracker);
        let options = ConnectOptions::new().event_callback(move |event| {
            // Treat a disconnect as a failure, because the client would reconnect and in-flight messages would never
            // be acknowledged.
            if !matches!(event, Event::Connected | Event::Draining | Event::Closed) {
                callback_tracker
                    .record_failure(BenchError::other(format!("the publisher's connection: {event}")));
            }
            std::future::ready(())
        });
        let client = connect(options, endpoint).await?;
        let reply_subject_prefix = client.new_inbox();
        let replies = client.subscribe(format!("{reply_subject_prefix}.>")).await.map_err(to_bench_error)?;
        let (due_times_tx, scheduled_send_time_rx) = mpsc::unbounded_channel();
        let (sent_count_tx, total_rx) = oneshot::channel();
        let receiver = AckReceiver { tracker: Arc::clone(&tracker), scheduled_send_time_rx, acked_count: 0 };
        let ack_task = tokio::spawn(receive_acks(receiver, replies, total_rx));
        let subject = Subject::from(stream);
        Ok(Self {
            client,
            subject,
            reply_subject_prefix,
            mode,
            sent_count: 0,
            has_message_ids: false,
            tracker,
            scheduled_send_time_tx: due_times_tx,
            sent_count_tx,
            ack_task,
        })
    }

    /// Gives each message a `Nats-Msg-Id`, by which JetStream deduplicates.
    pub fn enable_message_ids(&mut self) {
        self.has_message_ids = true;
    }

    /// Sends a message, waiting while the client's write queue is full.
    ///
    /// # Errors
    /// Fails if the connection is closed.
    pub async fn send(&mut self, value: Bytes, due: Duration) -> Result<(), BenchError> {
        self.sent_count += 1;
        let reply_subject = match self.mode {
            AckMode::PerMessage => ack::reply_subject(&self.reply_subject_prefix, due),
            AckMode::Batched => {
                let operation =
                    if self.sent_count == 1 { BatchOperation::Start } else { BatchOperation::Append };
                // Record the due time first, because the ack may arrive immediately.
                let _ = self.scheduled_send_time_tx.send(due);
                ack::batch_reply_subject(
                    &self.reply_subject_prefix,
                    MESSAGES_PER_ACK,
                    self.sent_count,
                    operation,
                )
            }
        };
        let subject = self.subject.clone();
        if !self.has_message_ids {
            return self
                .client
                .publish_with_reply(subject, reply_subject, value)
                .await
                .map_err(to_bench_error);
        }
        let mut headers = HeaderMap::new();
        headers.insert(NATS_MESSAGE_ID, idempotency_key(self.sent_count));
        self.client
            .publish_with_reply_and_headers(subject, reply_subject, headers, value)
            .await
            .map_err(to_bench_error)
    }

    /// Waits until all messages are acknowledged or one has failed. Failures are recorded in the tracker.
    ///
    /// # Errors
    /// Fails if the connection is closed.
    pub async fn finish(self) -> Result<(), BenchError> {
        if self.tracker.has_failed() {
            return Ok(());
        }
        if self.mode == AckMode::Batched && self.sent_count > 0 {
            let reply_subject = ack::batch_reply_subject(
                &self.reply_subject_prefix,
                MESSAGES_PER_ACK,
                self.sent_count + 1,
                BatchOperation::End,
            );
            self.client
                .publish_with_reply(self.subject, reply_subject, Bytes::new())
                .await
                .map_err(to_bench_error)?;
        }
        // Ignore a send error, because the ack task has already exited if a message failed.
        let _ = self.sent_count_tx.send(self.sent_count);
        if timeout(DEFAULT_STEP_TIMEOUT, self.ack_task).await.is_err() {
            self.tracker.record_failure(BenchError::other("not every message was acknowledged in time"));
        }
        Ok(())
    }
}

/// Reports incoming acks to the tracker.
struct AckReceiver {
    tracker: Arc<AckTracker>,
    scheduled_send_time_rx: mpsc::UnboundedReceiver<Duration>,
    acked_count: u64,
}

/// Receives acks until all messages are acknowledged or one has failed.
async fn receive_acks(
    mut receiver: AckReceiver,
    mut replies: Subscriber,
    mut total_rx: oneshot::Receiver<u64>,
) {
    let mut expected_acks = None;
    while expected_acks != Some(receiver.acked_count) && !receiver.tracker.has_failed() {
        tokio::select! {
            biased;
            reply = replies.next() => {
                let result = reply.as_ref().ok_or_else(|| BenchError::other("the publisher's connection is gone"));
                if let Err(error) = result.and_then(|reply| receiver.handle_reply(reply)) {
                    receiver.tracker.record_failure(error);
                }
            }
            count = &mut total_rx, if expected_acks.is_none() => match count {
                Ok(count) => expected_acks = Some(count),
                Err(_) => return,
            },
        }
    }
}

impl AckReceiver {
    fn handle_reply(&mut self, reply: &Message) -> Result<(), BenchError> {
        // The payload is empty if no stream listens on the subject.
        match Ack::parse(&reply.payload)? {
            Ack::Stored => {
                let due_time = ack::parse_send_time(&reply.subject);
                self.tracker
                    .record_ack(due_time.ok_or_else(|| BenchError::other("received an unexpected ack"))?);
                self.acked_count += 1;
            }
            Ack::BatchStoredUpTo(last_stored_number) => {
                while self.acked_count < last_stored_number {
                    let due_time = self.scheduled_send_time_rx.try_recv();
                    self.tracker.record_ack(
                        due_time.map_err(|_| BenchError::other("more was acknowledged than sent"))?,
                    );
                    self.acked_count += 1;
                }
            }
        }
        Ok(())
    }
}

fn to_bench_error(error: impl std::error::Error) -> BenchError {
    BenchError::other(format!("the publisher's connection: {error}"))
}
