//! Streams the progress and the result of a digest request to its caller.

use std::sync::Arc;

use meridian_reads::digest_progress::{DigestProgress, TELL_EVERY};
use meridian_shard::Digested;
use meridian_wire::{ApiError, v1};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::admin::Admin;

/// This many digests make a message of about 100 KiB.
const DIGESTS_OF_A_MESSAGE: usize = 1024;

/// The response stream of DigestLanes.
pub type DigestAnswers = ReceiverStream<Result<v1::DigestLanesResponse, Status>>;

fn answer(read: Digested, digests: Vec<v1::RangeDigest>) -> v1::DigestLanesResponse {
    v1::DigestLanesResponse { events: read.events, bytes: read.bytes, digests }
}

/// Streams the progress of `work` and then its result. The work is cancelled if the client disconnects.
pub(crate) fn tell_digests(
    admin: &Admin,
    tally: Arc<DigestProgress>,
    work: impl Future<Output = Result<Vec<v1::RangeDigest>, ApiError>> + Send + 'static,
) -> DigestAnswers {
    let (answers, queued) = mpsc::channel(1);
    let admin = admin.clone();
    tokio::spawn(async move {
        tokio::select! {
            () = answers.closed() => {}
            () = tell(&admin, &tally, work, &answers) => {}
        }
    });
    ReceiverStream::new(queued)
}

async fn tell(
    admin: &Admin,
    tally: &DigestProgress,
    work: impl Future<Output = Result<Vec<v1::RangeDigest>, ApiError>>,
    answers: &mpsc::Sender<Result<v1::DigestLanesResponse, Status>>,
) {
    let draining = admin.until_draining();
    let refused = admin.gateway().until_refused();
    tokio::pin!(work, draining, refused);
    let mut ticks = tokio::time::interval(TELL_EVERY);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let digests = loop {
        tokio::select! {
            digests = &mut work => break digests,
            () = &mut draining => break Err(admin.not_ready()),
            error = &mut refused => break Err(error),
            _ = ticks.tick() => if let Some(read) = tally.news() {
                // Skip this report if the client has not read the previous one.
                let _ = answers.try_send(Ok(answer(read, Vec::new())));
            },
        }
    };
    let digests = match digests {
        Ok(digests) => digests,
        Err(error) => {
            admin.gateway().refused(&error);
            let _ = answers.send(Err(error.into())).await;
            return;
        }
    };
    for digests in digests.chunks(DIGESTS_OF_A_MESSAGE) {
        if answers.send(Ok(answer(tally.sum(), digests.to_vec()))).await.is_err() {
            return;
        }
    }
}
