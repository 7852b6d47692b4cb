//! The connection to another node of the region. Control messages and bulk data use separate streams, so that a
//! heartbeat never waits behind frames. Each stream reconnects for as long as the node is known, and is renewed when it
//! gets old.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use meridian_mirror::{
    Dialer, EncodedMessages, EncodedMessagesMiddleware, MessageEncoder, NodeIdentity, PeerHello,
    PeerValidator, ProtobufFieldPath,
};
use meridian_storage::Frame;
use meridian_types::NodeId;
use meridian_wire::v1::region_service_client::RegionServiceClient;
use meridian_wire::{encode_grpc_frame, v1};
use rand::RngExt as _;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tonic::{Request, Status, Streaming};

/// Capacity of the control queue, in messages. The bulk queue is much shorter, because a bulk message can be as large
/// as a batch.
const CONTROL_QUEUE_LEN: usize = 16 * 1024;
const BULK_QUEUE_LEN: usize = 4;
/// Maximum size of a peer message. It must fit a chunk of frames, or a single frame as large as a batch.
pub(crate) const MAX_MESSAGE_BYTES: usize = 32 * 1024 * 1024;
/// One control stream and one bulk stream.
pub(crate) const GRPC_STREAMS_PER_PEER: usize = 2;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const MIN_RECONNECT_BACKOFF: Duration = Duration::from_millis(50);
const MAX_RECONNECT_BACKOFF: Duration = Duration::from_secs(1);
/// The part of a backoff that is never skipped, so that nodes whose handshakes fail cannot make each other redial in a
/// tight loop.
const UNSKIPPABLE_RECONNECT_DELAY: Duration = Duration::from_millis(25);

/// A change in the state of a peer connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PeerEvent {
    /// The connection was established. Messages sent earlier may be lost, and later ones arrive until it breaks again.
    Connected,
    /// The connection broke or could not be established.
    Disconnected,
}

/// A queued message, and the frames that it carries.
type OutgoingMessage = (v1::Word, Vec<Frame>);

/// The send queue of one established connection.
#[derive(Clone)]
struct SendQueue {
    connection_generation: u64,
    sender: mpsc::Sender<OutgoingMessage>,
}

/// A stream of control messages or bulk data to another node of the region. It reconnects automatically.
pub(crate) struct MessageStream {
    send_queue_rx: watch::Receiver<Option<SendQueue>>,
    /// Ends the current reconnect backoff early, or the next one if the stream is not waiting.
    skip_backoff_signal: Arc<Notify>,
    task: JoinHandle<()>,
}

impl Drop for MessageStream {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The dependencies for opening streams to peers.
#[derive(Clone)]
pub(crate) struct PeerConnector {
    pub identity: NodeIdentity,
    pub dialer: Arc<dyn Dialer>,
    pub peer_validator: PeerValidator,
    pub on_event: Arc<dyn Fn(NodeId, PeerEvent) + Send + Sync>,
}

/// The control and bulk streams to one node.
pub(crate) struct PeerConnection {
    control_stream: MessageStream,
    bulk_stream: MessageStream,
}

impl PeerConnection {
    pub fn new(connector: &PeerConnector, node: NodeId) -> Self {
        Self {
            control_stream: MessageStream::new(connector, node, CONTROL_QUEUE_LEN),
            bulk_stream: MessageStream::new(connector, node, BULK_QUEUE_LEN),
        }
    }

    /// Sends a control message, with no guarantee of delivery. A caller that needs a reply must retry.
    pub fn send(&self, message: v1::word::Word) {
        let session = self.control_stream.send_queue_rx.borrow().clone();
        if let Some(session) = session {
            // Drop the message if the queue is full: the node is not reading, so keep-alive will close its connection.
            let _ = session.sender.try_send((v1::Word { word: Some(message) }, Vec::new()));
        }
    }

    /// Sends a bulk message once there is queue space. Returns the generation of the connection used, a number that
    /// changes whenever the connection breaks. Returns `None` if the connection is gone, in which case its messages may
    /// be lost.
    ///
    /// If `required_generation` is set, the message is sent only on the connection with that generation, which
    /// guarantees that no earlier message was lost. Otherwise the call waits for a connection.
    pub async fn send_bulk(
        &self,
        message: v1::Word,
        frames: Vec<Frame>,
        required_generation: Option<u64>,
    ) -> Option<u64> {
        let mut session_rx = self.bulk_stream.send_queue_rx.clone();
        let current_session = match required_generation {
            None => session_rx.wait_for(Option::is_some).await.ok()?.clone()?,
            Some(generation) => session_rx
                .borrow_and_update()
                .clone()
                .filter(|current_session| current_session.connection_generation == generation)?,
        };
        current_session.sender.send((message, frames)).await.ok()?;
        Some(current_session.connection_generation)
    }

    /// Makes disconnected streams redial without waiting for their backoff. Call it when the peer is known to be up.
    /// Otherwise a new placement driver on the peer could time out while waiting for this node's first heartbeat.
    pub fn skip_backoff(&self) {
        self.control_stream.skip_backoff_signal.notify_one();
        self.bulk_stream.skip_backoff_signal.notify_one();
    }

    /// Whether the bulk stream is connected.
    pub fn is_connected(&self) -> bool {
        self.bulk_stream.send_queue_rx.borrow().is_some()
    }
}

impl MessageStream {
    fn new(connector: &PeerConnector, node: NodeId, queue_len: usize) -> Self {
        let (session_tx, send_queue_rx) = watch::channel(None);
        let skip_backoff_signal = Arc::new(Notify::new());
        let task = tokio::spawn(run_message_stream(
            connector.clone(),
            node,
            queue_len,
            session_tx,
            skip_backoff_signal.clone(),
        ));
        Self { send_queue_rx, skip_backoff_signal, task }
    }
}

async fn run_message_stream(
    connector: PeerConnector,
    node: NodeId,
    send_queue_capacity: usize,
    session_tx: watch::Sender<Option<SendQueue>>,
    skip_backoff: Arc<Notify>,
) {
    let mut consecutive_failures = 0u32;
    for connection_generation in 1..=u64::MAX {
        let (sender, receiver) = mpsc::channel(send_queue_capacity);
        match open_message_stream(&connector, node, receiver, None).await {
            Ok(responses) => {
                consecutive_failures = 0;
                session_tx.send_replace(Some(SendQueue { connection_generation, sender }));
                (connector.on_event)(node, PeerEvent::Connected);
                let reason = run_until_disconnected(
                    &connector,
                    node,
                    send_queue_capacity,
                    connection_generation,
                    &session_tx,
                    responses,
                )
                .await;
                tracing::info!(%node, reason, "lost the connection to a node in this region");
                session_tx.send_replace(None);
            }
            Err(reason) => {
                if consecutive_failures % 20 == 2 {
                    tracing::warn!(%node, reason, "a node in this region is unreachable");
                }
                consecutive_failures = consecutive_failures.saturating_add(1);
            }
        }
        (connector.on_event)(node, PeerEvent::Disconnected);
        let backoff_ceiling = MAX_RECONNECT_BACKOFF
            .min(MIN_RECONNECT_BACKOFF * 2u32.saturating_pow(consecutive_failures.min(6)));
        let backoff = rand::rng().random_range(UNSKIPPABLE_RECONNECT_DELAY..=backoff_ceiling);
        tokio::time::sleep(UNSKIPPABLE_RECONNECT_DELAY).await;
        let _ = tokio::time::timeout(
            backoff.saturating_sub(UNSKIPPABLE_RECONNECT_DELAY),
            skip_backoff.notified(),
        )
        .await;
    }
}

/// Waits until the connection breaks and returns the reason. A connection that reaches its maximum age is replaced
/// without losing or reordering messages: the new one sends nothing until the peer has drained the old one. The
/// replacement therefore keeps the same `connection_generation`.
async fn run_until_disconnected(
    connector: &PeerConnector,
    node: NodeId,
    queue_len: usize,
    connection_generation: u64,
    session_tx: &watch::Sender<Option<SendQueue>>,
    mut responses: Streaming<v1::Hello>,
) -> String {
    loop {
        let max_age_reached = async {
            match connector.dialer.max_connection_age() {
                Some(age) => tokio::time::sleep(age).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            end_result = responses.message() => return describe_disconnect(end_result),
            () = max_age_reached => {}
        }
        let (sender, receiver) = mpsc::channel(queue_len);
        let (drained_tx, drained_rx) = oneshot::channel();
        let Ok(new_responses) = open_message_stream(connector, node, receiver, Some(drained_rx)).await else {
            continue;
        };
        session_tx.send_replace(Some(SendQueue { connection_generation, sender }));
        match tokio::time::timeout(CONNECT_TIMEOUT, responses.message()).await {
            Ok(Ok(None)) => {}
            Ok(end_result) => return describe_disconnect(end_result),
            Err(_) => return "the node stopped accepting messages".to_owned(),
        }
        let _ = drained_tx.send(());
        responses = new_responses;
    }
}

fn describe_disconnect(end_result: Result<Option<v1::Hello>, Status>) -> String {
    end_result.map_or_else(|status| status.message().to_owned(), |_| "the connection was closed".to_owned())
}

/// Connects to `node` and exchanges `Hello` messages. If `drained_rx` is set, the messages queued in `receiver` are not
/// sent until `drained_rx` fires.
async fn open_message_stream(
    connector: &PeerConnector,
    node: NodeId,
    receiver: mpsc::Receiver<OutgoingMessage>,
    drained_rx: Option<oneshot::Receiver<()>>,
) -> Result<Streaming<v1::Hello>, String> {
    let result =
        tokio::time::timeout(CONNECT_TIMEOUT, handshake(connector, node, receiver, drained_rx)).await;
    result.unwrap_or_else(|_| Err("timed out".to_owned()))
}

/// Waits for a message, and encodes it together with the messages that are ready behind it.
async fn encode_next_messages(
    mut receiver: mpsc::Receiver<OutgoingMessage>,
) -> Option<(Vec<Bytes>, mpsc::Receiver<OutgoingMessage>)> {
    let mut encoder = MessageEncoder::default();
    encode_outgoing_message(receiver.recv().await?, &mut encoder);
    while !encoder.is_full()
        && let Ok(message) = receiver.try_recv()
    {
        encode_outgoing_message(message, &mut encoder);
    }
    Some((encoder.finish(), receiver))
}

fn encode_outgoing_message((mut message, frames): OutgoingMessage, encoder: &mut MessageEncoder) {
    if let Some(v1::word::Word::Publish(publish)) = &mut message.word {
        let batch = std::mem::take(&mut publish.batch);
        encoder.push_bytes(&message, ProtobufFieldPath::FORWARDED_BATCH, &batch);
    } else {
        encoder.push_frames(&message, ProtobufFieldPath::REPLICA_FRAMES, &frames);
    }
}

async fn handshake(
    connector: &PeerConnector,
    node: NodeId,
    receiver: mpsc::Receiver<OutgoingMessage>,
    drained_rx: Option<oneshot::Receiver<()>>,
) -> Result<Streaming<v1::Hello>, String> {
    let channel = connector.dialer.dial(node).await?;
    let mut client = RegionServiceClient::new(EncodedMessagesMiddleware(channel));
    let hello = v1::Word { word: Some(v1::word::Word::Hello(connector.identity.to_hello())) };
    let drain_future = async move {
        if let Some(drained_rx) = drained_rx
            && drained_rx.await.is_err()
        {
            // The old connection did not close cleanly. Wait forever, so that nothing after `Hello` is sent on this
            // new connection.
            std::future::pending::<()>().await;
        }
        None
    };
    let opening_writes = stream::iter([vec![encode_grpc_frame(&hello)]])
        .chain(stream::once(drain_future).filter_map(std::future::ready));
    let writes = opening_writes.chain(stream::unfold(receiver, encode_next_messages));
    let mut request = Request::new(stream::empty::<v1::Word>());
    request.extensions_mut().insert(EncodedMessages::new(writes));
    let response = client.speak(request).await.map_err(|status| status.message().to_owned())?;
    let mut responses = response.into_inner();
    let hello = responses.message().await.map_err(|status| status.message().to_owned())?;
    let peer_hello =
        PeerHello::parse(&hello.ok_or("the node did not send Hello")?).map_err(|error| error.to_string())?;
    peer_hello.check_compatible(&connector.identity).map_err(|error| error.to_string())?;
    (connector.peer_validator)(&peer_hello).map_err(|error| error.to_string())?;
    peer_hello.check_same_region_and_incarnation(&connector.identity).map_err(|error| error.to_string())?;
    if peer_hello.identity.node != node {
        return Err(format!("its address leads to node {}", peer_hello.identity.node));
    }
    Ok(responses)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::future::BoxFuture;
    use meridian_types::{Boot, ClusterUuid, DiskUuid, Incarnation};
    use tokio::time::sleep;
    use tonic::transport::Channel;

    use super::*;
    use crate::tests_support::region_name;

    /// Counts dials, and fails each one.
    #[derive(Default)]
    struct FailingDialer(AtomicUsize);

    impl FailingDialer {
        fn take_dial_count(&self) -> usize {
            self.0.swap(0, Ordering::Relaxed)
        }
    }

    impl Dialer for FailingDialer {
        fn dial(&self, _: NodeId) -> BoxFuture<'static, Result<Channel, String>> {
            self.0.fetch_add(1, Ordering::Relaxed);
            Box::pin(std::future::ready(Err("connection refused".to_owned())))
        }
    }

    fn connect_to_unreachable_node() -> (PeerConnection, Arc<FailingDialer>) {
        let dialer = Arc::new(FailingDialer::default());
        let connector = PeerConnector {
            identity: NodeIdentity {
                cluster: ClusterUuid::default(),
                region: region_name("us"),
                node: NodeId(1),
                disk: DiskUuid::default(),
                boot_number: Boot(1),
                incarnation: Incarnation(1),
            },
            dialer: dialer.clone(),
            peer_validator: Arc::new(|_: &PeerHello| Ok(())),
            on_event: Arc::new(|_, _| {}),
        };
        (PeerConnection::new(&connector, NodeId(2)), dialer)
    }

    #[tokio::test(start_paused = true)]
    async fn both_streams_redial_when_backoff_is_skipped() {
        let (connection, dialer) = connect_to_unreachable_node();
        // Repeat, because a random backoff may end in time by chance.
        for _ in 0..20 {
            sleep(10 * MAX_RECONNECT_BACKOFF).await;
            dialer.take_dial_count();
            connection.skip_backoff();
            sleep(2 * UNSKIPPABLE_RECONNECT_DELAY).await;
            assert!(dialer.take_dial_count() >= GRPC_STREAMS_PER_PEER);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn skipping_backoff_keeps_minimum_delay() {
        let (connection, dialer) = connect_to_unreachable_node();
        for _ in 0..10 {
            connection.skip_backoff();
            sleep(Duration::from_millis(1)).await;
        }
        assert_eq!(dialer.take_dial_count(), GRPC_STREAMS_PER_PEER);
    }
}
