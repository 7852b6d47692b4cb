//! Tests the HTTP/2 listener over real connections, with stub services.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};

use h2::Reason;
use h2::client::SendRequest;
use http::{HeaderValue, Request, Response};
use http_body::Body as _;
use meridian_tls::{Audience, Authority, ClientTls, Subject, TlsFiles, Validity, Whom};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

use super::*;
use crate::connections::{ConnectionPlaces, accept};
use crate::exchange::{Reset, Unsent};
use crate::response_body::ResponseBody;
use crate::response_stream::{in_order, response_stream};

const AGE: Duration = Duration::from_millis(300);
const LIMITS: HttpLimits = HttpLimits { window: 1 << 20, frame: 16 * 1024, requests: 16, age: AGE };
/// A credit message, the smallest message that clients send frequently.
const TINY: Bytes = Bytes::from_static(b"\0\0\0\0\x06\x12\x04\x08\x80\x80\x04");
const WITHIN: Duration = Duration::from_secs(60);

/// A service that responds by calling a closure.
#[derive(Clone)]
struct Answers<F>(F);

impl<F, A> Service<Request<Body>> for Answers<F>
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
        let answer = (self.0)(request);
        Box::pin(async { Ok(answer.await) })
    }
}

struct World {
    client: SendRequest<Bytes>,
    close: CancellationToken,
    served: JoinHandle<()>,
}

impl World {
    /// Starts a plaintext listener and connects a client.
    async fn with<F, A>(answer: F) -> Self
    where
        F: Fn(Request<Body>) -> A + Clone + Send + 'static,
        A: Future<Output = Response<Body>> + Send + 'static,
    {
        Self::over(ServerTls::off(Audience::Clients), async |stream| stream, answer).await
    }

    /// Starts a listener with `tls` and connects a client, running `connect` before the HTTP/2 handshake.
    async fn over<IO, F, A>(tls: ServerTls, greet: impl AsyncFnOnce(TcpStream) -> IO, answer: F) -> Self
    where
        IO: AsyncRead + AsyncWrite + Unpin + Send + 'static,
        F: Fn(Request<Body>) -> A + Clone + Send + 'static,
        A: Future<Output = Response<Body>> + Send + 'static,
    {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let close = CancellationToken::new();
        let incoming = accept(listener, "client", ConnectionPlaces::new(10), Default::default());
        let served = tokio::spawn(serve(incoming, tls, Answers(answer), LIMITS, None, close.clone()));
        // A connection that sends nothing must not block others.
        let _silent = TcpStream::connect(address).await.unwrap();
        let stream = greet(TcpStream::connect(address).await.unwrap()).await;
        let mut http = h2::client::Builder::new();
        http.initial_connection_window_size(1 << 20);
        let (client, connection) = http.handshake(stream).await.unwrap();
        tokio::spawn(connection);
        Self { client, close, served }
    }

    async fn ask(&mut self, path: &str) -> Response<h2::RecvStream> {
        let (answer, _) = self.client.send_request(request(path), true).unwrap();
        tokio::time::timeout(WITHIN, answer).await.expect("timed out waiting for the response").unwrap()
    }
}

fn request(path: &str) -> Request<()> {
    Request::post(format!("http://node{path}")).body(()).unwrap()
}

fn empty() -> Response<Body> {
    Response::new(Body::empty())
}

/// Simulates a shard without a leader, where messages queue up until the flow-control window is full.
#[tokio::test]
async fn very_many_tiny_messages_wait_without_harm_to_their_connection() {
    let (go, gone) = watch::channel(false);
    let mut world = World::with(move |request| {
        let mut gone = gone.clone();
        async move {
            if request.uri().path() == "/other" {
                return empty();
            }
            gone.wait_for(|gone| *gone).await.unwrap();
            let (mut body, mut all) = (request.into_body(), Vec::new());
            while let Some(frame) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {
                all.extend_from_slice(&frame.unwrap().into_data().unwrap());
            }
            assert!(all.chunks(TINY.len()).all(|message| message == TINY), "in order");
            let mut answer = empty();
            answer.headers_mut().insert("bytes", HeaderValue::from(all.len()));
            answer
        }
    })
    .await;
    let (answer, mut out) = world.client.send_request(request("/"), false).unwrap();
    let messages = LIMITS.window as usize / 2 / TINY.len();
    let mut send = async |count| {
        for _ in 0..count {
            out.reserve_capacity(TINY.len());
            while out.capacity() < TINY.len() {
                poll_fn(|context| out.poll_capacity(context)).await.unwrap().unwrap();
            }
            out.send_data(TINY, false).unwrap();
        }
    };
    tokio::time::timeout(WITHIN, send(messages)).await.expect("timed out filling the window");
    assert_eq!(world.ask("/other").await.status(), 200);
    go.send(true).unwrap();
    tokio::time::timeout(WITHIN, send(messages)).await.expect("the window did not reopen");
    out.send_data(Bytes::new(), true).unwrap();
    let answer = tokio::time::timeout(WITHIN, answer).await.expect("timed out waiting for the response").unwrap();
    assert_eq!(answer.headers()["bytes"], HeaderValue::from(2 * messages * TINY.len()));
}

/// An infinite response body. Each chunk holds a sender, so the test can tell when all are dropped.
struct Endless(mpsc::Sender<()>);

struct Part(Vec<u8>, #[allow(dead_code, reason = "what counts is when it is dropped")] mpsc::Sender<()>);

impl AsRef<[u8]> for Part {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl http_body::Body for Endless {
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<http_body::Frame<Bytes>, tonic::Status>>> {
        let part = Part(vec![7; 40_000], self.0.clone());
        Poll::Ready(Some(Ok(http_body::Frame::data(Bytes::from_owner(part)))))
    }
}

#[tokio::test]
async fn an_answer_that_nobody_takes_ends_alone_and_frees_what_it_held() {
    let (stuck, mut resets) = mpsc::channel(1);
    let (held, mut all_dropped) = mpsc::channel(1);
    // The first call takes the only sender that is not owned by a chunk.
    let held = std::sync::Arc::new(parking_lot::Mutex::new(Some(held)));
    let mut world = World::with(move |request| {
        let (stuck, held) = (stuck.clone(), held.clone());
        async move {
            if request.uri().path() == "/other" {
                return empty();
            }
            let held = held.lock().take().unwrap();
            stuck.send(request.extensions().get::<Reset>().unwrap().clone()).await.unwrap();
            Response::new(Body::new(Endless(held)))
        }
    })
    .await;
    let mut answer = world.ask("/").await.into_body();
    let reset = resets.recv().await.unwrap();
    assert_eq!(world.ask("/other").await.status(), 200);
    assert!(all_dropped.try_recv().is_err_and(|error| error == mpsc::error::TryRecvError::Empty), "held");
    reset.now();
    assert_eq!(tokio::time::timeout(WITHIN, all_dropped.recv()).await, Ok(None), "all of it is given back");
    assert_eq!(world.ask("/other").await.status(), 200, "other calls go on");
    let error = loop {
        match answer.data().await.expect("no end") {
            Ok(part) => answer.flow_control().release_capacity(part.len()).unwrap(),
            Err(error) => break error,
        }
    };
    assert_eq!(error.reason(), Some(Reason::ENHANCE_YOUR_CALM), "{error}");
}

/// A response body like tonic's, built from a stream of chunk sizes and a final status.
struct Given(futures::stream::BoxStream<'static, Result<usize, tonic::Status>>);

impl http_body::Body for Given {
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<http_body::Frame<Bytes>, tonic::Status>>> {
        self.0.poll_next_unpin(context).map(|next| match next? {
            Ok(size) => Some(Ok(http_body::Frame::data(vec![7; size].into()))),
            Err(status) => {
                Some(Ok(http_body::Frame::trailers(status.into_http::<()>().into_parts().0.headers)))
            }
        })
    }
}

/// Both the request and response windows are full, so without a reset the client would wait forever.
#[tokio::test]
async fn a_client_that_fetches_nothing_hears_that_its_stream_has_ended() {
    const PIECE: usize = 40_000;
    // With four chunks the excess waits in the queue. With two it is buffered in HTTP/2 together with the trailers.
    for pieces in [4, 2] {
        let places = std::sync::Arc::new(tokio::sync::Semaphore::new(1));
        let free = places.clone();
        let mut world = World::with(move |request| {
            let place = places.clone().try_acquire_owned().unwrap();
            let unsent = request.extensions().get::<Unsent>().cloned();
            let reset = request.extensions().get::<Reset>().cloned();
            async move {
                let (out, queued, end) = response_stream::<usize>(pieces, reset, Duration::from_millis(50));
                for _ in 0..pieces {
                    out.answers.send(PIECE).await.unwrap();
                }
                out.end_with(tonic::Status::resource_exhausted("no room for the next request"));
                let given = Body::new(Given(in_order(queued, end).boxed()));
                Response::new(Body::new(ResponseBody::new(given, None, None, (place, unsent))))
            }
        })
        .await;
        let (answer, mut out) = world.client.send_request(request("/"), false).unwrap();
        let _unread = tokio::time::timeout(WITHIN, answer).await.expect("timed out waiting for the response").unwrap();
        let reset = tokio::time::timeout(WITHIN, poll_fn(|context| out.poll_reset(context))).await;
        assert_eq!(reset.expect("timed out waiting for the reset").unwrap(), Reason::ENHANCE_YOUR_CALM, "{pieces}");
        let given_back = tokio::time::timeout(WITHIN, free.acquire()).await;
        assert!(given_back.is_ok(), "the place is others'");
    }
}

#[tokio::test]
async fn what_is_under_way_is_answered_when_the_listener_closes() {
    let (came, mut comes) = mpsc::channel(1);
    let (go, gone) = watch::channel(false);
    let mut world = World::with(move |_| {
        let (came, mut gone) = (came.clone(), gone.clone());
        async move {
            came.send(()).await.unwrap();
            gone.wait_for(|gone| *gone).await.unwrap();
            empty()
        }
    })
    .await;
    let (answer, _) = world.client.send_request(request("/"), true).unwrap();
    tokio::time::timeout(WITHIN, comes.recv()).await.expect("a call").unwrap();
    world.close.cancel();
    tokio::task::yield_now().await;
    go.send(true).unwrap();
    assert_eq!(tokio::time::timeout(WITHIN, answer).await.expect("in time").unwrap().status(), 200);
    tokio::time::timeout(WITHIN, world.served).await.expect("the server did not stop").unwrap();
}

/// Creates a server TLS configuration and a client configuration that trusts it.
fn certificates(folder: &std::path::Path) -> (ServerTls, ClientTls) {
    let authority = Authority::new("test", Validity::lasting(WITHIN)).unwrap();
    let own = TlsFiles { key: None, ..authority.issued().write(folder, "ca").unwrap() };
    let server = authority.issue(&Subject::Server(vec!["127.0.0.1".into()]), Validity::lasting(WITHIN));
    let files = server.unwrap().write(folder, "server").unwrap();
    let trusting = TlsFiles { ca: own.certificate, ..TlsFiles::default() };
    (ServerTls::read(Audience::Clients, files, false).unwrap(), ClientTls::read(trusting).unwrap())
}

#[tokio::test]
async fn an_old_connection_answers_what_it_has_takes_no_more_and_ends_its_streams() {
    let folder = tempfile::tempdir().unwrap();
    let (tls, client) = certificates(folder.path());
    let (came, mut comes) = mpsc::channel(1);
    let (go, gone) = watch::channel(false);
    let greet = async |stream| client.connect(stream, &Whom::Host("127.0.0.1".into())).await.unwrap();
    let mut world = World::over(tls, greet, move |request| {
        let (came, mut gone) = (came.clone(), gone.clone());
        async move {
            came.send(request.extensions().get::<Connection>().unwrap().clone()).await.unwrap();
            gone.wait_for(|gone| *gone).await.unwrap();
            empty()
        }
    })
    .await;
    let (answer, _) = world.client.send_request(request("/"), true).unwrap();
    let connection = tokio::time::timeout(WITHIN, comes.recv()).await.expect("a call").unwrap();
    assert!(connection.is_encrypted() && connection.end().is_none());
    let refused = async {
        // A client sees the GOAWAY before sending a request, and would reconnect.
        while let Ok(next) = world.client.clone().ready().await {
            world.client = next;
            tokio::time::sleep(AGE / 10).await;
        }
        while connection.end().is_none() {
            tokio::time::sleep(AGE / 10).await;
        }
    };
    tokio::time::timeout(WITHIN, refused).await.expect("the connection did not expire");
    assert_eq!(connection.end().unwrap().reason, meridian_wire::Reason::ConnectionAged);
    go.send(true).unwrap();
    assert_eq!(tokio::time::timeout(WITHIN, answer).await.expect("in time").unwrap().status(), 200);
}

#[tokio::test(start_paused = true)]
async fn a_client_that_answers_no_question_is_gone() {
    for answers in [true, false] {
        let (near, mut far) = tokio::io::duplex(4096);
        let client = tokio::spawn(async move {
            if answers {
                let (_client, connection) = h2::client::handshake(far).await.unwrap();
                connection.await.unwrap();
            } else {
                far.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
                std::future::pending::<()>().await;
            }
        });
        let mut server = h2::server::handshake(near).await.unwrap();
        let pings = server.ping_pong().unwrap();
        let serving = tokio::spawn(async move { while server.accept().await.is_some() {} });
        let silent =
            tokio::time::timeout(Duration::from_secs(3600), until_silent(pings, &Connection::default()))
                .await;
        assert_eq!(silent.is_err(), answers);
        serving.abort();
        client.abort();
    }
}

#[tokio::test]
async fn an_incomplete_preface_times_out() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let incoming = accept(listener, "client", ConnectionPlaces::new(1), Default::default());
    let (tls, service) = (ServerTls::off(Audience::Clients), Answers(|_: Request<Body>| async { empty() }));
    tokio::spawn(serve(incoming, tls, service, LIMITS, None, CancellationToken::new()));
    client.write_all(b"PRI ").await.unwrap();
    // The server has sent its settings and read those bytes.
    client.readable().await.unwrap();
    tokio::time::sleep(Duration::from_millis(50)).await;
    tokio::time::pause();
    tokio::time::sleep(2 * PREFACE_TIMEOUT).await;
    tokio::time::resume();
    let mut sink = tokio::io::sink();
    tokio::time::timeout(WITHIN, tokio::io::copy(&mut client, &mut sink)).await.expect("the connection was not closed").ok();
}
