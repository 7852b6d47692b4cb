//! Tests the HTTP/2 listener over real connections, with stub services.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};

use h2::Reason;
use h2::client::SendRequest;
use http::{HeaderValue, Request, Response};
use http_body::Body as _;
use meridian_tls::{
    CertificateAuthority, CertificateSubject, ClientTls, ListenerAudience, ServerIdentity, TlsFiles,
    ValidityPeriod,
};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

use super::*;
use crate::connections::{ConnectionSlots, accept};
use crate::exchange::{CallResetHandle, UnsentResponseGuard};
use crate::response_body::ResponseBody;
use crate::response_stream::{append_final_status, response_stream};

const MAX_CONNECTION_AGE: Duration = Duration::from_millis(300);
const HTTP_LIMITS: HttpLimits = HttpLimits {
    flow_control_window_bytes: 1 << 20,
    max_frame_bytes: 16 * 1024,
    max_concurrent_requests: 16,
    max_connection_age: MAX_CONNECTION_AGE,
};
/// A credit message, the smallest message that clients send frequently.
const CREDIT_MESSAGE: Bytes = Bytes::from_static(b"\0\0\0\0\x06\x12\x04\x08\x80\x80\x04");
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// A service that responds by calling a closure.
#[derive(Clone)]
struct FnService<F>(F);

impl<F, A> Service<Request<Body>> for FnService<F>
where
    F: Fn(Request<Body>) -> A,
    A: Future<Output = Response<Body>> + Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let response = (self.0)(request);
        Box::pin(async { Ok(response.await) })
    }
}

struct ListenerFixture {
    client: SendRequest<Bytes>,
    shutdown: CancellationToken,
    server: JoinHandle<()>,
}

impl ListenerFixture {
    /// Starts a plaintext listener and connects a client.
    async fn start<F, A>(handler: F) -> Self
    where
        F: Fn(Request<Body>) -> A + Clone + Send + 'static,
        A: Future<Output = Response<Body>> + Send + 'static,
    {
        Self::start_with_tls(ServerTls::disabled(ListenerAudience::Clients), async |stream| stream, handler)
            .await
    }

    /// Starts a listener with `tls` and connects a client, running `connect` before the HTTP/2 handshake.
    async fn start_with_tls<IO, F, A>(
        tls: ServerTls,
        connect: impl AsyncFnOnce(TcpStream) -> IO,
        handler: F,
    ) -> Self
    where
        IO: AsyncRead + AsyncWrite + Unpin + Send + 'static,
        F: Fn(Request<Body>) -> A + Clone + Send + 'static,
        A: Future<Output = Response<Body>> + Send + 'static,
    {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let shutdown = CancellationToken::new();
        let incoming = accept(listener, "client", ConnectionSlots::new(10), Default::default());
        let server = tokio::spawn(serve(
            incoming,
            tls,
            FnService(handler),
            |_, _, _| unreachable!(),
            HTTP_LIMITS,
            None,
            shutdown.clone(),
        ));
        // A connection that sends nothing must not block others.
        let _idle_client = TcpStream::connect(address).await.unwrap();
        let stream = connect(TcpStream::connect(address).await.unwrap()).await;
        let mut h2_builder = h2::client::Builder::new();
        h2_builder.initial_connection_window_size(1 << 20);
        let (client, connection) = h2_builder.handshake(stream).await.unwrap();
        tokio::spawn(connection);
        Self { client, shutdown, server }
    }

    async fn request(&mut self, path: &str) -> Response<h2::RecvStream> {
        let (response, _) = self.client.send_request(request(path), true).unwrap();
        tokio::time::timeout(TEST_TIMEOUT, response)
            .await
            .expect("timed out waiting for the response")
            .unwrap()
    }
}

fn request(path: &str) -> Request<()> {
    Request::post(format!("http://node{path}")).body(()).unwrap()
}

fn empty_response() -> Response<Body> {
    Response::new(Body::empty())
}

/// Simulates publishing to a shard without a leader: the handler reads nothing, so messages queue up until the
/// flow-control window is full.
#[tokio::test]
async fn many_queued_tiny_messages_do_not_close_connection() {
    let (release, released_rx) = watch::channel(false);
    let mut fixture = ListenerFixture::start(move |request| {
        let mut released_rx = released_rx.clone();
        async move {
            if request.uri().path() == "/other" {
                return empty_response();
            }
            released_rx.wait_for(|released| *released).await.unwrap();
            let (mut body, mut received) = (request.into_body(), Vec::new());
            while let Some(frame) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {
                received.extend_from_slice(&frame.unwrap().into_data().unwrap());
            }
            assert!(
                received.chunks(CREDIT_MESSAGE.len()).all(|message| message == CREDIT_MESSAGE),
                "in order"
            );
            let mut response = empty_response();
            response.headers_mut().insert("bytes", HeaderValue::from(received.len()));
            response
        }
    })
    .await;
    let (response, mut outgoing) = fixture.client.send_request(request("/"), false).unwrap();
    let messages_per_window = HTTP_LIMITS.flow_control_window_bytes as usize / 2 / CREDIT_MESSAGE.len();
    let mut send_messages = async |count| {
        for _ in 0..count {
            outgoing.reserve_capacity(CREDIT_MESSAGE.len());
            while outgoing.capacity() < CREDIT_MESSAGE.len() {
                poll_fn(|context| outgoing.poll_capacity(context)).await.unwrap().unwrap();
            }
            outgoing.send_data(CREDIT_MESSAGE, false).unwrap();
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, send_messages(messages_per_window))
        .await
        .expect("timed out filling the window");
    assert_eq!(fixture.request("/other").await.status(), 200);
    release.send(true).unwrap();
    tokio::time::timeout(TEST_TIMEOUT, send_messages(messages_per_window))
        .await
        .expect("the window did not reopen");
    outgoing.send_data(Bytes::new(), true).unwrap();
    let response = tokio::time::timeout(TEST_TIMEOUT, response)
        .await
        .expect("timed out waiting for the response")
        .unwrap();
    assert_eq!(
        response.headers()["bytes"],
        HeaderValue::from(2 * messages_per_window * CREDIT_MESSAGE.len())
    );
}

/// An infinite response body. Each chunk holds a sender, so the test can tell when all are dropped.
struct EndlessBody(mpsc::Sender<()>);

struct TrackedChunk(
    Vec<u8>,
    #[allow(dead_code, reason = "what counts is when it is dropped")] mpsc::Sender<()>,
);

impl AsRef<[u8]> for TrackedChunk {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl http_body::Body for EndlessBody {
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<http_body::Frame<Bytes>, tonic::Status>>> {
        let chunk = TrackedChunk(vec![7; 40_000], self.0.clone());
        Poll::Ready(Some(Ok(http_body::Frame::data(Bytes::from_owner(chunk)))))
    }
}

#[tokio::test]
async fn reset_frees_unread_response_and_spares_other_calls() {
    let (reset_tx, mut resets) = mpsc::channel(1);
    let (drop_tracker, mut all_dropped) = mpsc::channel(1);
    // `Option` lets the first call take the only sender. The channel then closes once that call's response body and
    // chunks are dropped.
    let drop_tracker = std::sync::Arc::new(parking_lot::Mutex::new(Some(drop_tracker)));
    let mut fixture = ListenerFixture::start(move |request| {
        let (reset_tx, drop_tracker) = (reset_tx.clone(), drop_tracker.clone());
        async move {
            if request.uri().path() == "/other" {
                return empty_response();
            }
            let drop_tracker = drop_tracker.lock().take().unwrap();
            reset_tx.send(request.extensions().get::<CallResetHandle>().unwrap().clone()).await.unwrap();
            Response::new(Body::new(EndlessBody(drop_tracker)))
        }
    })
    .await;
    let mut response = fixture.request("/").await.into_body();
    let reset_handle = resets.recv().await.unwrap();
    assert_eq!(fixture.request("/other").await.status(), 200);
    assert!(all_dropped.try_recv().is_err_and(|error| error == mpsc::error::TryRecvError::Empty), "held");
    reset_handle.reset_now();
    assert_eq!(
        tokio::time::timeout(TEST_TIMEOUT, all_dropped.recv()).await,
        Ok(None),
        "all of it is given back"
    );
    assert_eq!(fixture.request("/other").await.status(), 200, "other calls continue");
    let error = loop {
        match response.data().await.expect("no end") {
            Ok(chunk) => response.flow_control().release_capacity(chunk.len()).unwrap(),
            Err(error) => break error,
        }
    };
    assert_eq!(error.reason(), Some(Reason::ENHANCE_YOUR_CALM), "{error}");
}

/// A response body like tonic's, built from a stream of chunk sizes and a final status.
struct SizedChunksBody(futures::stream::BoxStream<'static, Result<usize, tonic::Status>>);

impl http_body::Body for SizedChunksBody {
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<http_body::Frame<Bytes>, tonic::Status>>> {
        self.0.poll_next_unpin(context).map(|ready_client| match ready_client? {
            Ok(size) => Some(Ok(http_body::Frame::data(vec![7; size].into()))),
            Err(status) => {
                Some(Ok(http_body::Frame::trailers(status.into_http::<()>().into_parts().0.headers)))
            }
        })
    }
}

/// The server must reset a finished HTTP/2 stream whose client does not read. The flow-control windows of both the
/// request and the response are full, so the client would otherwise wait forever.
#[tokio::test]
async fn resets_finished_stream_that_client_does_not_read() {
    const CHUNK_BYTES: usize = 40_000;
    // With four chunks, the unread data waits in the response queue. With two chunks, it waits in HTTP/2's buffer
    // together with the trailers.
    for chunk_count in [4, 2] {
        let slots = std::sync::Arc::new(tokio::sync::Semaphore::new(1));
        let observed_slots = slots.clone();
        let mut fixture = ListenerFixture::start(move |request| {
            let slot_permit = slots.clone().try_acquire_owned().unwrap();
            let unsent_guard = request.extensions().get::<UnsentResponseGuard>().cloned();
            let reset_handle = request.extensions().get::<CallResetHandle>().cloned();
            async move {
                let (outgoing, response_rx, end) =
                    response_stream::<usize>(chunk_count, reset_handle, Duration::from_millis(50));
                for _ in 0..chunk_count {
                    outgoing.sender.send(CHUNK_BYTES).await.unwrap();
                }
                outgoing.end_with_status(tonic::Status::resource_exhausted("no room for the next request"));
                let body = Body::new(SizedChunksBody(append_final_status(response_rx, end).boxed()));
                Response::new(Body::new(ResponseBody::new(body, None, None, (slot_permit, unsent_guard))))
            }
        })
        .await;
        let (response, mut outgoing) = fixture.client.send_request(request("/"), false).unwrap();
        let _unread_response = tokio::time::timeout(TEST_TIMEOUT, response)
            .await
            .expect("timed out waiting for the response")
            .unwrap();
        let reset_handle =
            tokio::time::timeout(TEST_TIMEOUT, poll_fn(|context| outgoing.poll_reset(context))).await;
        assert_eq!(
            reset_handle.expect("timed out waiting for the reset").unwrap(),
            Reason::ENHANCE_YOUR_CALM,
            "{chunk_count}"
        );
        let released_slot = tokio::time::timeout(TEST_TIMEOUT, observed_slots.acquire()).await;
        assert!(released_slot.is_ok(), "the place is others'");
    }
}

#[tokio::test]
async fn shutdown_completes_in_flight_requests() {
    let (request_tx, mut request_rx) = mpsc::channel(1);
    let (release, released) = watch::channel(false);
    let mut fixture = ListenerFixture::start(move |_| {
        let (request_tx, mut released) = (request_tx.clone(), released.clone());
        async move {
            request_tx.send(()).await.unwrap();
            released.wait_for(|released| *released).await.unwrap();
            empty_response()
        }
    })
    .await;
    let (response, _) = fixture.client.send_request(request("/"), true).unwrap();
    tokio::time::timeout(TEST_TIMEOUT, request_rx.recv()).await.expect("a call").unwrap();
    fixture.shutdown.cancel();
    tokio::task::yield_now().await;
    release.send(true).unwrap();
    assert_eq!(tokio::time::timeout(TEST_TIMEOUT, response).await.expect("in time").unwrap().status(), 200);
    tokio::time::timeout(TEST_TIMEOUT, fixture.server).await.expect("the server did not stop").unwrap();
}

/// Creates a server TLS configuration and a client configuration that trusts it.
fn create_tls_configs(dir: &std::path::Path) -> (ServerTls, ClientTls) {
    let authority = CertificateAuthority::new("test", ValidityPeriod::from_now_for(TEST_TIMEOUT)).unwrap();
    let ca_files = TlsFiles { key: None, ..authority.certificate_and_key().write(dir, "ca").unwrap() };
    let server = authority.issue(
        &CertificateSubject::Server(vec!["127.0.0.1".into()]),
        ValidityPeriod::from_now_for(TEST_TIMEOUT),
    );
    let server_files = server.unwrap().write(dir, "server").unwrap();
    let client_files = TlsFiles { ca: ca_files.certificate, ..TlsFiles::default() };
    (
        ServerTls::read(ListenerAudience::Clients, server_files, false).unwrap(),
        ClientTls::read(client_files).unwrap(),
    )
}

#[tokio::test]
async fn aged_connection_drains_and_ends_streams() {
    let dir = tempfile::tempdir().unwrap();
    let (tls, client) = create_tls_configs(dir.path());
    let (request_tx, mut request_rx) = mpsc::channel(1);
    let (release, released) = watch::channel(false);
    let connect_tls =
        async |stream| client.connect(stream, &ServerIdentity::Host("127.0.0.1".into())).await.unwrap();
    let mut fixture = ListenerFixture::start_with_tls(tls, connect_tls, move |request| {
        let (request_tx, mut released) = (request_tx.clone(), released.clone());
        async move {
            request_tx.send(request.extensions().get::<Connection>().unwrap().clone()).await.unwrap();
            released.wait_for(|released| *released).await.unwrap();
            empty_response()
        }
    })
    .await;
    let (response, _) = fixture.client.send_request(request("/"), true).unwrap();
    let connection = tokio::time::timeout(TEST_TIMEOUT, request_rx.recv()).await.expect("a call").unwrap();
    assert!(connection.is_encrypted() && connection.max_age_error().is_none());
    let wait_for_expiry = async {
        // Wait for the server's GOAWAY, which makes `ready` fail. A real client would then reconnect.
        while let Ok(ready_client) = fixture.client.clone().ready().await {
            fixture.client = ready_client;
            tokio::time::sleep(MAX_CONNECTION_AGE / 10).await;
        }
        while connection.max_age_error().is_none() {
            tokio::time::sleep(MAX_CONNECTION_AGE / 10).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, wait_for_expiry).await.expect("the connection did not expire");
    assert_eq!(connection.max_age_error().unwrap().reason, meridian_wire::Reason::ConnectionAged);
    release.send(true).unwrap();
    assert_eq!(tokio::time::timeout(TEST_TIMEOUT, response).await.expect("in time").unwrap().status(), 200);
}

#[tokio::test(start_paused = true)]
async fn detects_client_that_ignores_pings() {
    for responds in [true, false] {
        let (server_io, mut client_io) = tokio::io::duplex(4096);
        let client = tokio::spawn(async move {
            if responds {
                let (_client, connection) = h2::client::handshake(client_io).await.unwrap();
                connection.await.unwrap();
            } else {
                client_io.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
                std::future::pending::<()>().await;
            }
        });
        let mut server = h2::server::handshake(server_io).await.unwrap();
        let ping_pong = server.ping_pong().unwrap();
        let server_task = tokio::spawn(async move { while server.accept().await.is_some() {} });
        let result = tokio::time::timeout(
            Duration::from_secs(3600),
            wait_until_unresponsive(ping_pong, &Connection::default()),
        )
        .await;
        assert_eq!(result.is_err(), responds);
        server_task.abort();
        client.abort();
    }
}

#[tokio::test]
async fn incomplete_preface_times_out() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let incoming = accept(listener, "client", ConnectionSlots::new(1), Default::default());
    let (tls, service) = (
        ServerTls::disabled(ListenerAudience::Clients),
        FnService(|_: Request<Body>| async { empty_response() }),
    );
    tokio::spawn(serve(
        incoming,
        tls,
        service,
        |_, _, _| unreachable!(),
        HTTP_LIMITS,
        None,
        CancellationToken::new(),
    ));
    client.write_all(b"PRI ").await.unwrap();
    // Wait until the server has sent its SETTINGS frame and read the partial preface.
    client.readable().await.unwrap();
    tokio::time::sleep(Duration::from_millis(50)).await;
    tokio::time::pause();
    tokio::time::sleep(2 * HTTP2_PREFACE_TIMEOUT).await;
    tokio::time::resume();
    let mut sink = tokio::io::sink();
    tokio::time::timeout(TEST_TIMEOUT, tokio::io::copy(&mut client, &mut sink))
        .await
        .expect("the connection was not closed")
        .ok();
}
