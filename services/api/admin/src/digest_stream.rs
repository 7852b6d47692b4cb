//! Streams the response of `DigestLanes`, which hashes lanes so that regions can be compared. Sends progress updates,
//! then the digests.

use std::sync::Arc;

use meridian_reads::digest_progress::{DigestProgress, PROGRESS_REPORT_INTERVAL};
use meridian_shard::DigestTotals;
use meridian_wire::{ApiError, v1};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::admin::Admin;

/// Maximum digests per response message, which is then about 100 KiB.
const MAX_DIGESTS_PER_MESSAGE: usize = 1024;

/// The response stream of DigestLanes.
pub type DigestResponses = ReceiverStream<Result<v1::DigestLanesResponse, Status>>;

fn digest_response(totals_read: DigestTotals, digests: Vec<v1::RangeDigest>) -> v1::DigestLanesResponse {
    v1::DigestLanesResponse { events: totals_read.event_count, bytes: totals_read.bytes, digests }
}

/// Streams the progress of `compute_digests` and then its result. The computation is cancelled if the client
/// disconnects.
pub(crate) fn stream_digests(
    admin: &Admin,
    progress: Arc<DigestProgress>,
    compute_digests: impl Future<Output = Result<Vec<v1::RangeDigest>, ApiError>> + Send + 'static,
) -> DigestResponses {
    let (responses, receiver) = mpsc::channel(1);
    let admin = admin.clone();
    tokio::spawn(async move {
        tokio::select! {
            () = responses.closed() => {}
            () = send_digest_progress(&admin, &progress, compute_digests, &responses) => {}
        }
    });
    ReceiverStream::new(receiver)
}

async fn send_digest_progress(
    admin: &Admin,
    progress: &DigestProgress,
    compute_digests: impl Future<Output = Result<Vec<v1::RangeDigest>, ApiError>>,
    responses: &mpsc::Sender<Result<v1::DigestLanesResponse, Status>>,
) {
    let drain_started = admin.wait_until_draining();
    let access_revoked = admin.gateway().wait_until_access_revoked();
    tokio::pin!(compute_digests, drain_started, access_revoked);
    let mut report_ticker = tokio::time::interval(PROGRESS_REPORT_INTERVAL);
    report_ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let digests = loop {
        tokio::select! {
            digests = &mut compute_digests => break digests,
            () = &mut drain_started => break Err(admin.not_ready_error()),
            error = &mut access_revoked => break Err(error),
            _ = report_ticker.tick() => if let Some(totals_read) = progress.take_update() {
                // Skip this report if the client has not read the previous one.
                let _ = responses.try_send(Ok(digest_response(totals_read, Vec::new())));
            },
        }
    };
    let digests = match digests {
        Ok(digests) => digests,
        Err(error) => {
            admin.gateway().record_rejection(&error);
            let _ = responses.send(Err(error.into())).await;
            return;
        }
    };
    for digests in digests.chunks(MAX_DIGESTS_PER_MESSAGE) {
        if responses.send(Ok(digest_response(progress.combined_totals(), digests.to_vec()))).await.is_err() {
            return;
        }
    }
}
