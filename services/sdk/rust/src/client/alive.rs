//! Detects unresponsive nodes without exceeding gRPC's default ping rate, which servers and proxies punish with GOAWAY
//! (`too_many_pings`).
//!
//! TCP keep-alive detects a lost machine or network path. A stalled node keeps its connections open, so one that is
//! quiet while a response is expected gets a probe request on the same connection.

use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use meridian_wire::v1;
use tokio::time::Instant;
use tonic::Status;
use tonic::transport::Endpoint;

use super::{Channel, cluster};

/// Interval of HTTP/2 pings, sent only on a quiet connection with an open call. Servers allow one per five minutes.
const PING_EVERY: Duration = Duration::from_secs(330);
const PONG_WITHIN: Duration = Duration::from_secs(20);
/// A node that has sent nothing for this long is probed.
const QUIET: Duration = Duration::from_secs(5);
/// How long a node may take to respond to a probe.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);

/// Configures an endpoint's HTTP/2 pings.
pub(super) fn keep_alive(endpoint: Endpoint) -> Endpoint {
    endpoint
        .http2_keep_alive_interval(PING_EVERY)
        .keep_alive_timeout(PONG_WITHIN)
        .keep_alive_while_idle(false)
}

/// Checks that a connection's node is responsive while a response is expected.
pub(crate) struct Watch {
    ask: Box<dyn Fn() -> BoxFuture<'static, ()> + Send>,
    heard: Instant,
    /// The probe in flight, which resolves to whether it was answered in time.
    question: Option<BoxFuture<'static, bool>>,
}

impl Watch {
    /// Starts monitoring the node behind `channel`.
    pub(crate) fn new(channel: Channel) -> Self {
        Self::asking(move || answer(channel.clone()).boxed())
    }

    fn asking(ask: impl Fn() -> BoxFuture<'static, ()> + Send + 'static) -> Self {
        Self { ask: Box::new(ask), heard: Instant::now(), question: None }
    }

    /// Records that the node sent something.
    pub(crate) fn hears(&mut self) {
        (self.heard, self.question) = (Instant::now(), None);
    }

    /// Resolves when a probe times out. Cancel-safe.
    pub(crate) async fn until_silent(&mut self) -> Status {
        loop {
            if self.question.is_none() {
                tokio::time::sleep_until(self.heard + QUIET).await;
            }
            let ask = &self.ask;
            let question = self.question.get_or_insert_with(|| {
                let answer = tokio::time::timeout(ANSWER_WITHIN, ask());
                answer.map(|answer| answer.is_ok()).boxed()
            });
            if !question.await {
                self.question = None;
                return Status::unavailable("the node is connected but not responding");
            }
            self.hears();
        }
    }
}

/// Sends a cheap request. Any response, even an error, shows that the node is alive.
async fn answer(channel: Channel) {
    let _ = cluster(channel).get_topology(v1::GetTopologyRequest {}).await;
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::task::{Context, Poll};

    use hyper_util::rt::TokioIo;
    use parking_lot::Mutex;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
    use tonic::codegen::{Service, http};

    use super::super::dial::{Dialed, Obstacle};
    use super::*;

    const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    const SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
    const PING: u8 = 6;
    const ACK: u8 = 1;
    const HOUR: Duration = Duration::from_secs(3600);

    /// A connector that yields a single connection.
    struct Once(Option<DuplexStream>);

    impl Service<http::Uri> for Once {
        type Response = TokioIo<DuplexStream>;
        type Error = std::io::Error;
        type Future = Pin<Box<dyn Future<Output = std::io::Result<Self::Response>> + Send>>;

        fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<std::io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn call(&mut self, _: http::Uri) -> Self::Future {
            let stream = self.0.take().map(TokioIo::new).ok_or(std::io::ErrorKind::ConnectionRefused.into());
            Box::pin(std::future::ready(stream))
        }
    }

    /// Acts as a server that answers only pings, and records their times.
    async fn note_pings(mut stream: DuplexStream, pings: Arc<Mutex<Vec<Instant>>>) {
        stream.write_all(&SETTINGS).await.unwrap();
        stream.read_exact(&mut [0; PREFACE.len()]).await.unwrap();
        let mut head = [0; 9];
        while stream.read_exact(&mut head).await.is_ok() {
            let [a, b, c, kind, flags, ..] = head;
            let mut content = vec![0; u32::from_be_bytes([0, a, b, c]) as usize];
            stream.read_exact(&mut content).await.unwrap();
            if kind == PING && flags & ACK == 0 {
                pings.lock().push(Instant::now());
                head[4] = ACK;
                stream.write_all(&[&head[..], &content].concat()).await.unwrap();
            }
        }
    }

    /// gRPC servers allow one ping per five minutes with an open call and one per two hours without. They close the
    /// connection after three excess pings.
    #[tokio::test(start_paused = true)]
    async fn pings_are_no_more_than_servers_allow() {
        let (near, far) = tokio::io::duplex(64 * 1024);
        let pings = Arc::default();
        tokio::spawn(note_pings(far, Arc::clone(&pings)));
        let endpoint = keep_alive(Endpoint::from_static("http://node"));
        let channel = endpoint.connect_with_connector_lazy(Once(Some(near)));
        let dialed = Dialed { transport: channel.clone(), obstacle: Obstacle::default() };
        let call = tokio::spawn(answer(Channel::new(dialed, None, Default::default())));
        tokio::time::sleep(HOUR).await;
        assert!(!call.is_finished(), "the connection stays");
        let open = std::mem::take(&mut *pings.lock());
        assert!(open.len() > 1, "who is gone is noticed");
        assert!(open.windows(2).all(|two| two[1] - two[0] >= Duration::from_secs(300)), "{open:?}");
        call.abort();
        tokio::time::sleep(2 * HOUR).await;
        let idle = pings.lock().len();
        assert!(idle <= 1, "{idle} without a call");
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_says_nothing_is_asked_and_given_up_if_it_does_not_answer() {
        let asked = Arc::new(AtomicU32::new(0));
        let mut watch = Watch::asking({
            let asked = asked.clone();
            move || match asked.fetch_add(1, Ordering::Relaxed) {
                0..3 => std::future::ready(()).boxed(),
                _ => std::future::pending().boxed(),
            }
        });
        let begun = Instant::now();
        // Cancelling and polling again causes no extra probes.
        while tokio::time::timeout(Duration::from_secs(1), watch.until_silent()).await.is_err() {
            assert!(begun.elapsed() < 10 * QUIET);
        }
        assert_eq!(asked.load(Ordering::Relaxed), 4);
        let within = begun.elapsed();
        assert!((4 * QUIET + ANSWER_WITHIN..5 * QUIET + ANSWER_WITHIN).contains(&within), "{within:?}");

        let mut watch = Watch::asking(|| panic!("an active node must not be probed"));
        for _ in 0..10 {
            let quiet = tokio::time::timeout(QUIET - Duration::from_secs(1), watch.until_silent()).await;
            assert!(quiet.is_err());
            watch.hears();
        }
    }
}
