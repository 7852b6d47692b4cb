//! Serves one client connection. Requests are processed concurrently, and responses are sent in request order.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Buf as _;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use futures::stream::{FuturesOrdered, StreamExt as _};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::door::{Door, Listener};
use super::frames::Frames;
use super::outbox::{Answer, Outbox};
use super::sasl::Handshake;
use super::step::{Step, step};
use super::trouble::Trouble;
use crate::bus::{Bus, Caller, Peer};
use crate::dispatch::{Unanswered, answer};

/// Maximum number of requests per connection that are being processed or whose responses are unsent.
const AT_ONCE: usize = 16;
/// A client that reads no response bytes for this long is disconnected, because unsent responses hold memory.
const TAKE_WITHIN: Duration = Duration::from_secs(30);
/// How long in-flight requests may continue after their connection ends. Some clients produce and disconnect
/// immediately.
const FINISH_WITHIN: Duration = Duration::from_secs(10);
/// Delay before replying to a client that uses another protocol. HTTP/2 clients show the error only for calls that they
/// have already sent.
const ANSWER_STRANGERS_AFTER: Duration = Duration::from_millis(100);
/// Delay before reporting failed authentication, which limits the rate of attempts.
const REFUSE_AFTER: Duration = Duration::from_millis(100);

/// Serves a connection until the client closes it. After `shutdown`, it reads no more requests and finishes those in
/// flight.
pub(super) async fn serve<B: Bus>(
    io: impl AsyncRead + AsyncWrite + Send,
    peer: Peer,
    listener: Arc<Listener<B>>,
    close: CancellationToken,
) {
    let (reader, mut writer) = tokio::io::split(io);
    let door = Door::new(listener, peer);
    let mut frames = Frames::new(reader, &door);
    if let Err(trouble) = converse(&mut frames, &mut writer, &door, &close).await {
        if let Trouble::Stranger(stranger) = &trouble {
            let (protocol, port) = (stranger.protocol(), door.listener().settings.client_port);
            let text = format!("this port serves the Kafka protocol, not {protocol}: connect to port {port}");
            sleep(ANSWER_STRANGERS_AFTER).await;
            let _ = writer.write_all(&stranger.answer(&text)).await;
        }
        if matches!(trouble, Trouble::NotLetIn(_)) {
            sleep(REFUSE_AFTER).await;
        }
        door.listener().log.note(door.address(), &trouble);
    }
    let _ = writer.shutdown().await;
    frames.linger().await;
}

async fn converse<B: Bus, R: AsyncRead + Unpin + Send>(
    frames: &mut Frames<'_, B, R>,
    writer: &mut (impl AsyncWrite + Unpin + Send),
    door: &Door<B>,
    close: &CancellationToken,
) -> Result<(), Trouble> {
    // A stream makes reading cancel-safe: it keeps its progress, such as its position in the semaphore's queue, while
    // other branches run.
    let frames = futures::stream::unfold(frames, |frames| async move {
        let next = frames.next().await.transpose()?;
        Some((next, frames))
    });
    tokio::pin!(frames);
    let mut handshake = Handshake::default();
    let mut working: FuturesOrdered<BoxFuture<'static, Result<Option<Answer>, Unanswered>>> =
        FuturesOrdered::new();
    let mut outbox = Outbox::default();
    let mut lets_others_start = true;
    let ended = loop {
        let has_room = working.len() + outbox.len() < AT_ONCE && (lets_others_start || working.is_empty());
        tokio::select! {
            biased;
            Some(answered) = working.next(), if !working.is_empty() => match answered {
                Ok(Some(answer)) => outbox.push(answer),
                Ok(None) => {}
                Err(why) => {
                    // The client would mistake later responses for the missing one.
                    working.clear();
                    break Err(why.into());
                }
            },
            sent = send(&mut outbox, writer), if !outbox.is_done() => sent?,
            () = close.cancelled() => break Ok(()),
            next = frames.next(), if has_room => match next {
                Some(Ok(frame)) => match step(frame, &mut handshake, door) {
                    Ok(step) => {
                        let is_last = matches!(step, Step::Refuse(_));
                        lets_others_start = step.lets_others_start();
                        working.push_back(work(step).boxed());
                        if is_last {
                            break Ok(());
                        }
                    }
                    Err(why) => break Err(why),
                },
                // The client is not idle: it is waiting for a response.
                Some(Err(Trouble::Silent(_))) if !working.is_empty() => {}
                Some(Err(why)) => break Err(why),
                None => break Ok(()),
            },
        }
    };
    let finish = async {
        while let Some(Ok(answer)) = working.next().await {
            if let Some(answer) = answer {
                outbox.push(answer);
            }
            send(&mut outbox, writer).await?;
        }
        send(&mut outbox, writer).await
    };
    // A failure to send the last responses does not change why the connection ended.
    let _ = timeout(FINISH_WITHIN, finish).await;
    ended
}

async fn work<C: Caller>(step: Step<C>) -> Result<Option<Answer>, Unanswered> {
    if matches!(step, Step::Refuse(_)) {
        sleep(REFUSE_AFTER).await;
    }
    match step {
        Step::Answer(bytes) | Step::Refuse(bytes) => Ok(Some(Answer { bytes, _held: Vec::new() })),
        Step::Ask { session, request, room } => {
            let answer = answer(&session, request).await?;
            drop(room);
            Ok(answer.map(|bytes| Answer { bytes, _held: session.into_held() }))
        }
    }
}

/// Writes and flushes all queued responses. Cancel-safe: the next call continues where this one stopped.
async fn send(outbox: &mut Outbox, writer: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
    while outbox.has_remaining() {
        match timeout(TAKE_WITHIN, writer.write_buf(outbox)).await {
            Ok(Ok(0)) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(Ok(_)) => {}
            Ok(Err(error)) => return Err(error),
            Err(_) => return Err(io::Error::other("the client is not reading responses")),
        }
    }
    writer.flush().await?;
    outbox.flushed();
    Ok(())
}
