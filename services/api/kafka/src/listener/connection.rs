//! One connection, from its first byte to its last. Answers leave in the order of their requests, while several of these are worked on.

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

/// Requests of a connection that are worked on, or whose answers are on their way.
const AT_ONCE: usize = 16;
/// A client that takes no byte of its answers for so long is cut off: these hold memory.
const TAKE_WITHIN: Duration = Duration::from_secs(30);
/// How long requests go on that were under way when their connection ended: some clients send events and hang up at once.
const FINISH_WITHIN: Duration = Duration::from_secs(10);
/// How long a client that speaks something else waits until it is told. Those of HTTP/2 show why only for calls that they have sent by then.
const ANSWER_STRANGERS_AFTER: Duration = Duration::from_millis(100);
/// How long a client waits until it hears that it is not let in. So it tries no faster.
const REFUSE_AFTER: Duration = Duration::from_millis(100);

/// Serves a connection until its client closes it. Told to close, it takes no more requests, and ends once those that it has are answered.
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
    // As a stream they keep what they have begun, as their place in the queue for room, while other things happen in the loop.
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
                    // Answers to those behind it would be taken for its own.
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
                // It asks nothing because it waits.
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
    // Whether this client has got its last answers changes nothing about why it ended.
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

/// Sends all that there is. Where it is given up half way, the next call goes on from there.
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
