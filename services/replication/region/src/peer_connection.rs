//! The connection to another node of the region. Control messages and bulk data use separate streams, so that a
//! heartbeat never waits behind frames. Each stream reconnects for as long as the node is known, and is renewed when it
//! gets old.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use meridian_mirror::{Dialer, NodeIdentity, PeerHello, Vetting};
use meridian_types::NodeId;
use meridian_wire::v1;
use meridian_wire::v1::region_service_client::RegionServiceClient;
use rand::RngExt as _;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

/// Queue lengths in messages. A bulk message can be as large as a batch.
const SHORT_QUEUE: usize = 16 * 1024;
const BULK_QUEUE: usize = 4;
/// A message holds a chunk of frames, or a single frame as large as a batch.
pub(crate) const WORD_BYTES: usize = 32 * 1024 * 1024;
/// One control stream and one bulk stream.
pub(crate) const STREAMS: usize = 2;
const CONNECT_WITHIN: Duration = Duration::from_secs(2);
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// A change in the state of a peer connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PeerEvent {
    /// Earlier messages may be lost. Later ones arrive until the connection breaks again.
    Connected,
    /// The connection broke or could not be established.
    Broken,
}

/// The send queue of one established connection.
#[derive(Clone)]
struct Session {
    number: u64,
    words: mpsc::Sender<v1::Word>,
}

/// A control or bulk stream that reconnects automatically.
pub(crate) struct MessageStream {
    session: watch::Receiver<Option<Session>>,
    task: JoinHandle<()>,
}

impl Drop for MessageStream {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The dependencies for opening streams to peers.
#[derive(Clone)]
pub(crate) struct Connector {
    pub me: NodeIdentity,
    pub dialer: Arc<dyn Dialer>,
    pub vetting: Vetting,
    pub events: Arc<dyn Fn(NodeId, PeerEvent) + Send + Sync>,
}

/// The control and bulk streams to one node.
pub(crate) struct PeerConnection {
    short: MessageStream,
    bulk: MessageStream,
}

impl PeerConnection {
    pub fn new(connector: &Connector, node: NodeId) -> Self {
        Self {
            short: MessageStream::new(connector, node, SHORT_QUEUE),
            bulk: MessageStream::new(connector, node, BULK_QUEUE),
        }
    }

    /// Sends a control message on a best-effort basis. Senders that need a reply retry.
    pub fn say(&self, word: v1::word::Word) {
        let session = self.short.session.borrow().clone();
        if let Some(session) = session {
            // A full queue means that the node is not reading, and keep-alive will close its connection.
            let _ = session.words.try_send(v1::Word { word: Some(word) });
        }
    }

    /// Sends a bulk message once there is queue space, and returns the generation of the connection used.
    ///
    /// If `session` is set, only that generation is used, so that no earlier message is missing before this one.
    /// Otherwise the call waits for a connection. Returns `None` if the connection is gone and its messages may be
    /// lost.
    pub async fn say_bulk(&self, word: v1::Word, session: Option<u64>) -> Option<u64> {
        let mut watch = self.bulk.session.clone();
        let current = match session {
            None => watch.wait_for(Option::is_some).await.ok()?.clone()?,
            Some(number) => watch.borrow_and_update().clone().filter(|current| current.number == number)?,
        };
        current.words.send(word).await.ok()?;
        Some(current.number)
    }

    /// Whether the bulk stream is connected.
    pub fn is_connected(&self) -> bool {
        self.bulk.session.borrow().is_some()
    }
}

impl MessageStream {
    fn new(connector: &Connector, node: NodeId, queue: usize) -> Self {
        let (sessions, session) = watch::channel(None);
        let task = tokio::spawn(run(connector.clone(), node, queue, sessions));
        Self { session, task }
    }
}

async fn run(connector: Connector, node: NodeId, queue: usize, sessions: watch::Sender<Option<Session>>) {
    let mut failures = 0u32;
    for number in 1.. {
        let (words, queued) = mpsc::channel(queue);
        match open(&connector, node, queued, None).await {
            Ok(answers) => {
                failures = 0;
                sessions.send_replace(Some(Session { number, words }));
                (connector.events)(node, PeerEvent::Connected);
                let why = keep(&connector, node, queue, number, &sessions, answers).await;
                tracing::info!(%node, why, "lost the connection to a node in this region");
                sessions.send_replace(None);
            }
            Err(why) => {
                if failures % 20 == 2 {
                    tracing::warn!(%node, why, "a node in this region is unreachable");
                }
                failures = failures.saturating_add(1);
            }
        }
        (connector.events)(node, PeerEvent::Broken);
        let ceiling = BACKOFF_MAX.min(BACKOFF_MIN * 2u32.saturating_pow(failures.min(6)));
        let wait = rand::rng().random_range(BACKOFF_MIN / 2..=ceiling);
        tokio::time::sleep(wait).await;
    }
}

/// Waits until the connection breaks and returns the reason. Renews an old connection without losing or reordering
/// messages: the new one sends nothing until the peer has drained the old one, and so retains its generation.
async fn keep(
    connector: &Connector,
    node: NodeId,
    queue: usize,
    number: u64,
    sessions: &watch::Sender<Option<Session>>,
    mut answers: Streaming<v1::Hello>,
) -> String {
    loop {
        let old = async {
            match connector.dialer.renew_after() {
                Some(age) => tokio::time::sleep(age).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            ended = answers.message() => return describe_end(ended),
            () = old => {}
        }
        let (words, queued) = mpsc::channel(queue);
        let (taken, before) = oneshot::channel();
        let Ok(next) = open(connector, node, queued, Some(before)).await else { continue };
        sessions.send_replace(Some(Session { number, words }));
        match tokio::time::timeout(CONNECT_WITHIN, answers.message()).await {
            Ok(Ok(None)) => {}
            Ok(ended) => return describe_end(ended),
            Err(_) => return "the node stopped accepting messages".to_owned(),
        }
        let _ = taken.send(());
        answers = next;
    }
}

fn describe_end(ended: Result<Option<v1::Hello>, Status>) -> String {
    ended.map_or_else(|status| status.message().to_owned(), |_| "the connection was closed".to_owned())
}

/// Connects and exchanges `Hello` messages. If `drained` is set, queued messages are held back until it fires.
async fn open(
    connector: &Connector,
    node: NodeId,
    queued: mpsc::Receiver<v1::Word>,
    before: Option<oneshot::Receiver<()>>,
) -> Result<Streaming<v1::Hello>, String> {
    let opened = tokio::time::timeout(CONNECT_WITHIN, greet(connector, node, queued, before)).await;
    opened.unwrap_or_else(|_| Err("timed out".to_owned()))
}

async fn greet(
    connector: &Connector,
    node: NodeId,
    queued: mpsc::Receiver<v1::Word>,
    before: Option<oneshot::Receiver<()>>,
) -> Result<Streaming<v1::Hello>, String> {
    let channel = connector.dialer.dial(node).await?;
    let mut client = RegionServiceClient::new(channel)
        .max_decoding_message_size(WORD_BYTES)
        .max_encoding_message_size(WORD_BYTES);
    let hello = v1::Word { word: Some(v1::word::Word::Hello(connector.me.to_hello())) };
    let wait = async move {
        if let Some(before) = before
            && before.await.is_err()
        {
            // The old connection did not close cleanly, so this one is abandoned too.
            std::future::pending::<()>().await;
        }
        None
    };
    let first = stream::iter([hello]).chain(stream::once(wait).filter_map(std::future::ready));
    let words = first.chain(ReceiverStream::new(queued));
    let answer = client.speak(words).await.map_err(|status| status.message().to_owned())?;
    let mut answers = answer.into_inner();
    let hello = answers.message().await.map_err(|status| status.message().to_owned())?;
    let peer =
        PeerHello::read(&hello.ok_or("the node did not send Hello")?).map_err(|error| error.to_string())?;
    peer.check(&connector.me).map_err(|error| error.to_string())?;
    (connector.vetting)(&peer).map_err(|error| error.to_string())?;
    peer.check_neighbour(&connector.me).map_err(|error| error.to_string())?;
    if peer.identity.node != node {
        return Err(format!("its address leads to node {}", peer.identity.node));
    }
    Ok(answers)
}
