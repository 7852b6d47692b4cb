//! Publishes to a JetStream stream from the caller's task and receives the acks on a separate task.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_nats::subject::Subject;
use async_nats::{Client, ConnectOptions, Event, Message, Subscriber};
use bytes::Bytes;
use futures::StreamExt as _;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::ack::{self, Ack, Operation};
use super::api::connect;
use crate::PATIENCE;
use crate::error::BenchError;
use crate::tally::Tally;

/// Messages per ack in batched mode. A window smaller than twice this value would stall between acks.
pub const ACK_EVERY: u16 = 64;

/// How messages are published.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Each message has its own ack.
    Single,
    /// JetStream's fast batched ingest, with one ack per [`ACK_EVERY`] messages.
    Batched,
}

/// Publishes to one stream.
#[derive(Debug)]
pub struct Publisher {
    client: Client,
    subject: Subject,
    /// Prefix of the reply subjects.
    prefix: String,
    mode: Mode,
    sent: u64,
    tally: Arc<Tally>,
    /// Due times of the batched messages, in order. In single mode the reply subject carries the due time.
    dues: mpsc::UnboundedSender<Duration>,
    /// Sends the total message count to the ack task once publishing is done.
    all: oneshot::Sender<u64>,
    acks: JoinHandle<()>,
}

impl Publisher {
    pub async fn new(
        address: SocketAddr,
        stream: &str,
        mode: Mode,
        tally: Arc<Tally>,
    ) -> Result<Self, BenchError> {
        let failing = Arc::clone(&tally);
        let options = ConnectOptions::new().event_callback(move |event| {
            // The client would reconnect, and in-flight messages would never be acknowledged.
            if !matches!(event, Event::Connected | Event::Draining | Event::Closed) {
                failing.failed(BenchError::wrong(format!("the publisher's connection: {event}")));
            }
            std::future::ready(())
        });
        let client = connect(options, address).await?;
        let prefix = client.new_inbox();
        let replies = client.subscribe(format!("{prefix}.>")).await.map_err(wrong)?;
        let (dues, batch) = mpsc::unbounded_channel();
        let (all, total) = oneshot::channel();
        let taker = Taker { tally: Arc::clone(&tally), batch, acked: 0 };
        let acks = tokio::spawn(take(taker, replies, total));
        let subject = Subject::from(stream);
        Ok(Self { client, subject, prefix, mode, sent: 0, tally, dues, all, acks })
    }

    /// Sends a message, waiting while the client's write queue is full.
    ///
    /// # Errors
    /// Fails if the connection is closed.
    pub async fn send(&mut self, value: Bytes, due: Duration) -> Result<(), BenchError> {
        self.sent += 1;
        let reply = match self.mode {
            Mode::Single => ack::reply(&self.prefix, due),
            Mode::Batched => {
                let operation = if self.sent == 1 { Operation::Start } else { Operation::Append };
                // Record the due time first, because the ack may arrive immediately.
                let _ = self.dues.send(due);
                ack::batch_reply(&self.prefix, ACK_EVERY, self.sent, operation)
            }
        };
        self.client.publish_with_reply(self.subject.clone(), reply, value).await.map_err(wrong)
    }

    /// Waits until all messages are acknowledged or one has failed. Failures are recorded in the tracker.
    ///
    /// # Errors
    /// Fails if the connection is closed.
    pub async fn finish(self) -> Result<(), BenchError> {
        if self.tally.has_failed() {
            return Ok(());
        }
        if self.mode == Mode::Batched && self.sent > 0 {
            let reply = ack::batch_reply(&self.prefix, ACK_EVERY, self.sent + 1, Operation::End);
            self.client.publish_with_reply(self.subject, reply, Bytes::new()).await.map_err(wrong)?;
        }
        // The ack task has already exited if something failed.
        let _ = self.all.send(self.sent);
        if timeout(PATIENCE, self.acks).await.is_err() {
            self.tally.failed(BenchError::wrong("not every message was acknowledged in time"));
        }
        Ok(())
    }
}

/// Reports incoming acks to the tracker.
struct Taker {
    tally: Arc<Tally>,
    batch: mpsc::UnboundedReceiver<Duration>,
    acked: u64,
}

/// Receives acks until all messages are acknowledged or one has failed.
async fn take(mut taker: Taker, mut replies: Subscriber, mut total: oneshot::Receiver<u64>) {
    let mut known = None;
    while known != Some(taker.acked) && !taker.tally.has_failed() {
        tokio::select! {
            biased;
            reply = replies.next() => {
                let took = reply.as_ref().ok_or_else(|| BenchError::wrong("the publisher's connection is gone"));
                if let Err(error) = took.and_then(|reply| taker.take(reply)) {
                    taker.tally.failed(error);
                }
            }
            all = &mut total, if known.is_none() => match all {
                Ok(all) => known = Some(all),
                Err(_) => return,
            },
        }
    }
}

impl Taker {
    fn take(&mut self, reply: &Message) -> Result<(), BenchError> {
        // The payload is empty if no stream listens on the subject.
        match Ack::parse(&reply.payload)? {
            Ack::Stored => {
                let due = ack::due(&reply.subject);
                self.tally
                    .acked(due.ok_or_else(|| BenchError::wrong("an answer came that nobody asked for"))?);
                self.acked += 1;
            }
            Ack::Upto(number) => {
                while self.acked < number {
                    let due = self.batch.try_recv();
                    self.tally.acked(due.map_err(|_| BenchError::wrong("more was acknowledged than sent"))?);
                    self.acked += 1;
                }
            }
        }
        Ok(())
    }
}

fn wrong(error: impl std::error::Error) -> BenchError {
    BenchError::wrong(format!("the publisher's connection: {error}"))
}
