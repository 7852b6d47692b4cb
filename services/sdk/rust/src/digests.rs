//! Requests digests (hashes of lane ranges) from a region, to verify its stored data. There is no overall timeout as
//! long as the region reports progress.

use std::time::Duration;

use futures::stream::{self, Stream, StreamExt as _};
use meridian_types::{Lane, Offset};
use meridian_wire::backoff::Backoff;
use meridian_wire::fault::{self, CallFailure};
use meridian_wire::v1::range_digest::Outcome;
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::Instant;
use tonic::{Code, Extensions, Response, Status, Streaming};

use crate::admin::parse_range_digest;
use crate::client::ClusterClient;
use crate::{Admin, RangeDigest, SdkError};

/// Maximum concurrent digest calls when each lane needs its own call. This keeps several disks busy without overloading
/// any.
pub(crate) const MAX_CONCURRENT_LANE_DIGESTS: usize = 4;
/// Maximum number of consecutive times that a digest call may be interrupted without delivering a new digest. The limit
/// is low because each retry makes the node start its disk reads again.
const MAX_DIGEST_CALL_INTERRUPTIONS: u32 = 3;

/// A range of a lane: the frames whose first offset is in `[start, end)`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LaneRange {
    /// The lane.
    pub lane: Lane,
    /// The start offset (inclusive).
    pub start: Offset,
    /// The end offset (exclusive).
    pub end: Offset,
}

/// The progress of a digest computation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[doc(alias = "DigestProgress")]
pub struct Digested {
    /// The number of events read so far.
    pub events: u64,
    /// The number of stored bytes read so far.
    pub bytes: u64,
}

/// The results received so far, one slot per range.
struct DigestResults {
    digests: Vec<Option<Result<RangeDigest, SdkError>>>,
    /// When a progress report or digest last arrived.
    last_progress_at: Instant,
    /// Number of times the call was interrupted since a digest was last received.
    interruption_count: u32,
    /// Whether the digests must cover batches as consumers receive them, instead of the log frames on disk.
    wants_batch_digests: bool,
}

impl DigestResults {
    fn new(range_count: usize) -> Self {
        Self {
            digests: vec![None; range_count],
            last_progress_at: Instant::now(),
            interruption_count: 0,
            wants_batch_digests: false,
        }
    }

    fn missing_indexes(&self) -> Vec<usize> {
        self.digests
            .iter()
            .enumerate()
            .filter(|(_, digest)| digest.is_none())
            .map(|(index, _)| index)
            .collect()
    }

    /// Records a response for the ranges in `requested_indexes`. If one of those ranges is currently unavailable,
    /// returns the reason why.
    fn record_response(
        &mut self,
        requested_indexes: &[usize],
        response: v1::DigestLanesResponse,
    ) -> Option<String> {
        let mut unavailable_reason = None;
        let is_progress_report = response.digests.is_empty();
        let missing_count_before = self.missing_indexes().len();
        for v1::RangeDigest { range, outcome } in response.digests {
            let result_slot =
                requested_indexes.get(range as usize).and_then(|&index| self.digests.get_mut(index));
            let (Some(result_slot), Some(outcome)) = (result_slot, outcome) else { continue };
            match outcome {
                Outcome::Digest(digest) if digest.of_batches != self.wants_batch_digests => {
                    *result_slot = Some(Err(batch_digests_unsupported_error()));
                }
                Outcome::Digest(digest) => *result_slot = Some(parse_range_digest(&digest)),
                Outcome::Damaged(reason) => {
                    *result_slot = Some(Err(ApiError::new(Reason::Damaged, reason).into()))
                }
                Outcome::Unreachable(reason) => unavailable_reason = Some(reason),
            }
        }
        let received_new_digests = self.missing_indexes().len() < missing_count_before;
        if is_progress_report || received_new_digests {
            self.last_progress_at = Instant::now();
        }
        if received_new_digests {
            self.interruption_count = 0;
        }
        unavailable_reason
    }

    /// Whether to request the missing ranges again: the fault is retryable and there has been recent progress.
    fn should_retry(&mut self, fault: Option<&CallFailure>, idle_timeout: Duration) -> bool {
        let is_retryable = match fault {
            None => true,
            Some(CallFailure::Retryable { .. }) => {
                self.interruption_count += 1;
                self.interruption_count < MAX_DIGEST_CALL_INTERRUPTIONS
            }
            Some(CallFailure::Rejected(_) | CallFailure::NonMeridianResponse { .. }) => false,
        };
        is_retryable && self.last_progress_at.elapsed() < idle_timeout
    }

    fn fill_missing_with_error(self, error: &SdkError) -> Vec<Result<RangeDigest, SdkError>> {
        self.digests.into_iter().map(|digest| digest.unwrap_or_else(|| Err(error.clone()))).collect()
    }
}

/// Requests the digests of lane ranges, retries until every range has a result, and reports progress.
struct DigestCollector<'a> {
    /// The client's endpoints, for error messages.
    endpoints: &'a str,
    /// How long to wait without any response.
    idle_timeout: Duration,
    backoff: Backoff,
    on_progress: &'a (dyn Fn(Digested) + Sync),
}

impl DigestCollector<'_> {
    /// Requests the digests that are still missing, until every range has a result.
    async fn run<S, F>(
        mut self,
        results: &mut DigestResults,
        open_stream: impl Fn(Vec<usize>) -> F,
    ) -> Result<(), DigestCollectionError>
    where
        S: Stream<Item = Result<v1::DigestLanesResponse, Status>> + Unpin,
        F: Future<Output = Result<Option<S>, SdkError>>,
    {
        loop {
            let requested_range_indexes = results.missing_indexes();
            if requested_range_indexes.is_empty() {
                return Ok(());
            }
            let Some(mut responses) = open_stream(requested_range_indexes.clone()).await? else {
                return Err(DigestCollectionError::Unsupported);
            };
            let mut unavailable_reason = None;
            let fault = loop {
                match tokio::time::timeout(self.idle_timeout, responses.next()).await {
                    Ok(Some(Ok(response))) => {
                        (self.on_progress)(Digested { events: response.events, bytes: response.bytes });
                        unavailable_reason = results
                            .record_response(&requested_range_indexes, response)
                            .or(unavailable_reason);
                    }
                    Ok(None) => break None,
                    // The token has expired. The next call uses a newer one, or reports the error.
                    Ok(Some(Err(status))) if status.code() == Code::Unauthenticated => break None,
                    Ok(Some(Err(status))) => break Some(fault::classify_status(&status)),
                    Err(_) => {
                        break Some(CallFailure::from_transport_failure(format!(
                            "no response for {:?}",
                            self.idle_timeout
                        )));
                    }
                }
            };
            if results.missing_indexes().is_empty() {
                return Ok(());
            }
            if !results.should_retry(fault.as_ref(), self.idle_timeout) {
                let build_default_fault = || {
                    CallFailure::from_transport_failure(
                        unavailable_reason.unwrap_or_else(|| "the response was interrupted".to_owned()),
                    )
                };
                let fault = fault.unwrap_or_else(build_default_fault);
                let error = SdkError::from_failure(fault, self.endpoints, results.last_progress_at.elapsed());
                return Err(DigestCollectionError::Failed(error));
            }
            tokio::time::sleep(self.backoff.next_delay()).await;
        }
    }
}

/// The reason why collecting digests stopped early.
#[derive(Debug)]
enum DigestCollectionError {
    /// The node is too old to digest several ranges in one call.
    Unsupported,
    Failed(SdkError),
}

impl From<SdkError> for DigestCollectionError {
    fn from(error: SdkError) -> Self {
        Self::Failed(error)
    }
}

/// Starts the `DigestLanes` call. Yields `None` if the node does not support it.
async fn start_digest_lanes_call(
    mut cluster: ClusterClient,
    request: v1::DigestLanesRequest,
) -> Result<Response<Option<Streaming<v1::DigestLanesResponse>>>, Status> {
    match cluster.digest_lanes(request).await {
        // The node is too old to support this call. Return an empty response, but keep the gRPC metadata, which
        // identifies the node.
        Err(status) if status.code() == Code::Unimplemented => {
            Ok(Response::from_parts(status.metadata().clone(), None, Extensions::default()))
        }
        response => response.map(|response| response.map(Some)),
    }
}

/// The error for requesting batch digests from a node of version 0.1.0.
fn batch_digests_unsupported_error() -> SdkError {
    SdkError::Protocol("the node runs an older version that does not support batch digests".to_owned())
}

impl Admin {
    /// Computes the digests of several lane ranges from disk, and returns them in the same order. Calls `on_progress`
    /// to report progress.
    ///
    /// There is no overall timeout, but the call fails if the region sends nothing for
    /// [`ClientOptions::retry_for`](crate::ClientOptions::retry_for). Dropping the future cancels the reads on the
    /// server.
    pub async fn digests(
        &self,
        stream: &str,
        ranges: &[LaneRange],
        on_progress: &(dyn Fn(Digested) + Sync),
    ) -> Vec<Result<RangeDigest, SdkError>> {
        self.compute_digests(stream, ranges, false, on_progress).await
    }

    /// Like [`Admin::digests`], but hashes the data that [`Consumer::next_batch`](crate::Consumer::next_batch) returns:
    /// each batch's HLC (8 bytes, little-endian), followed by its bytes.
    ///
    /// Use this to verify that saved batches, such as a backup, match the region's disks.
    pub async fn batch_digests(
        &self,
        stream: &str,
        ranges: &[LaneRange],
        on_progress: &(dyn Fn(Digested) + Sync),
    ) -> Vec<Result<RangeDigest, SdkError>> {
        self.compute_digests(stream, ranges, true, on_progress).await
    }

    async fn compute_digests(
        &self,
        stream: &str,
        ranges: &[LaneRange],
        wants_batch_digests: bool,
        on_progress: &(dyn Fn(Digested) + Sync),
    ) -> Vec<Result<RangeDigest, SdkError>> {
        let mut results = DigestResults { wants_batch_digests, ..DigestResults::new(ranges.len()) };
        let client = self.client();
        let stream_ref = match client.stream_ref(stream).await {
            Ok(stream_ref) => stream_ref,
            Err(error) => return results.fill_missing_with_error(&error),
        };
        let range_to_wire = |range: LaneRange| v1::LaneRange {
            lane: Some(range.lane.into()),
            start: range.start.0,
            end: range.end.0,
            of_batches: wants_batch_digests,
        };
        let send_request = |requested_indexes: Vec<usize>| {
            let ranges = requested_indexes.into_iter().map(|index| range_to_wire(ranges[index])).collect();
            let request = v1::DigestLanesRequest { stream: Some(stream_ref.clone()), ranges };
            async move {
                Ok(self
                    .call_cluster_service(|cluster| start_digest_lanes_call(cluster, request.clone()))
                    .await?
                    .value)
            }
        };
        let (endpoints, idle_timeout) = (client.endpoints(), client.options().retry_for);
        let collector = DigestCollector { endpoints, idle_timeout, backoff: client.backoff(), on_progress };
        match collector.run(&mut results, send_request).await {
            Ok(()) => results.digests.into_iter().flatten().collect(),
            Err(DigestCollectionError::Failed(error)) => results.fill_missing_with_error(&error),
            Err(DigestCollectionError::Unsupported) if wants_batch_digests => {
                results.fill_missing_with_error(&batch_digests_unsupported_error())
            }
            Err(DigestCollectionError::Unsupported) => {
                self.request_digests_individually(stream, ranges, on_progress).await
            }
        }
    }

    async fn request_digests_individually(
        &self,
        stream: &str,
        ranges: &[LaneRange],
        on_progress: &(dyn Fn(Digested) + Sync),
    ) -> Vec<Result<RangeDigest, SdkError>> {
        let digests =
            ranges.iter().copied().map(|range| self.digest(stream, range.lane, range.start, range.end));
        collect_digests_in_order(digests, on_progress).await
    }
}

/// Runs the digests with bounded concurrency, reports progress, and returns the results in order.
pub(crate) async fn collect_digests_in_order<E, F>(
    digests: impl Iterator<Item = F>,
    on_progress: &(dyn Fn(Digested) + Sync),
) -> Vec<Result<RangeDigest, E>>
where
    F: Future<Output = Result<RangeDigest, E>>,
{
    let mut results = Vec::new();
    let mut total_progress = Digested::default();
    let mut digests = std::pin::pin!(stream::iter(digests).buffered(MAX_CONCURRENT_LANE_DIGESTS));
    while let Some(digest) = digests.next().await {
        if let Ok(digest) = &digest {
            total_progress.events += digest.events;
            total_progress.bytes += digest.bytes;
            on_progress(total_progress);
        }
        results.push(digest);
    }
    results
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::sync::atomic::{AtomicU64, Ordering};

    use parking_lot::Mutex;
    use rand::SeedableRng as _;
    use rand::rngs::StdRng;

    use super::*;

    type DigestResponse = Result<v1::DigestLanesResponse, Status>;

    /// A fake server with one script per call. A script lists the responses to send, each with the delay that precedes
    /// it.
    struct ScriptedServer(Mutex<VecDeque<Vec<(Duration, DigestResponse)>>>);

    const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

    fn progress_response(events: u64) -> DigestResponse {
        Ok(v1::DigestLanesResponse { events, ..v1::DigestLanesResponse::default() })
    }

    fn final_response(outcomes: Vec<(u32, Outcome)>) -> DigestResponse {
        let to_range_digest = |(range, outcome)| v1::RangeDigest { range, outcome: Some(outcome) };
        let digests = outcomes.into_iter().map(to_range_digest).collect();
        Ok(v1::DigestLanesResponse { digests, ..v1::DigestLanesResponse::default() })
    }

    fn digest(range: u32, events: u64) -> (u32, Outcome) {
        let blake3_hash = vec![events as u8; 32].into();
        (
            range,
            Outcome::Digest(v1::DigestLaneResponse {
                blake3: blake3_hash,
                events,
                ..v1::DigestLaneResponse::default()
            }),
        )
    }

    async fn collect_scripted_digests(
        range_count: usize,
        delayed_responses: Vec<Vec<(Duration, DigestResponse)>>,
    ) -> (DigestResults, Result<(), DigestCollectionError>, u64) {
        let server = ScriptedServer(Mutex::new(delayed_responses.into()));
        let max_events = AtomicU64::new(0);
        let on_progress = |read: Digested| {
            max_events.fetch_max(read.events, Ordering::Relaxed);
        };
        let backoff =
            Backoff::new(Duration::from_millis(1), Duration::from_millis(500), StdRng::seed_from_u64(1));
        let collector = DigestCollector {
            endpoints: "here",
            idle_timeout: IDLE_TIMEOUT,
            backoff,
            on_progress: &on_progress,
        };
        let mut results = DigestResults::new(range_count);
        let open_stream = |_| {
            // After the script ends, calls are accepted but get no response.
            let delayed_responses = server.0.lock().pop_front();
            let delayed_responses =
                delayed_responses.unwrap_or_else(|| vec![(Duration::MAX, progress_response(0))]);
            let delayed_responses = stream::iter(delayed_responses).then(async |(delay, response)| {
                tokio::time::sleep(delay).await;
                response
            });
            std::future::ready(Ok(Some(Box::pin(delayed_responses))))
        };
        let result = collector.run(&mut results, open_stream).await;
        (results, result, max_events.into_inner())
    }

    #[tokio::test(start_paused = true)]
    async fn progress_reports_prevent_timeout() {
        let report_interval = IDLE_TIMEOUT - Duration::from_secs(1);
        let mut responses: Vec<_> =
            (1..=400).map(|events| (report_interval, progress_response(events))).collect();
        responses.push((report_interval, final_response(vec![digest(0, 400)])));
        let start = Instant::now();
        let (results, result, max_events) = collect_scripted_digests(1, vec![responses]).await;
        assert!(result.is_ok() && start.elapsed() > Duration::from_secs(3600), "{result:?}");
        assert_eq!((max_events, results.digests[0].as_ref().unwrap().as_ref().unwrap().events), (400, 400));
    }

    #[tokio::test(start_paused = true)]
    async fn times_out_without_progress_reports() {
        let start = Instant::now();
        let (results, result, _) = collect_scripted_digests(
            1,
            vec![vec![(IDLE_TIMEOUT / 2, progress_response(1)), (2 * IDLE_TIMEOUT, progress_response(2))]],
        )
        .await;
        assert!(
            matches!(result, Err(DigestCollectionError::Failed(SdkError::Unreachable { .. }))),
            "{result:?}"
        );
        assert_eq!((start.elapsed().as_secs(), results.missing_indexes().len()), (15, 1));
    }

    #[tokio::test(start_paused = true)]
    async fn retries_only_missing_ranges() {
        let response_delay = Duration::from_millis(1);
        let unreachable_outcome = Outcome::Unreachable("an election".to_owned());
        let partial_call_responses = vec![(
            response_delay,
            final_response(vec![digest(0, 5), (1, unreachable_outcome), digest(2, 7)]),
        )];
        let broken_call = vec![(response_delay, Err(Status::unavailable("it restarts")))];
        // The retry requests only the missing range, which therefore has index 0.
        let final_call_responses =
            vec![(response_delay, final_response(vec![(0, Outcome::Damaged("its index".to_owned()))]))];
        let (results, result, _) =
            collect_scripted_digests(3, vec![partial_call_responses, broken_call, final_call_responses])
                .await;
        assert!(result.is_ok(), "{result:?}");
        let events =
            |index: usize| results.digests[index].as_ref().unwrap().as_ref().map(|digest| digest.events);
        assert_eq!((events(0), events(2)), (Ok(5), Ok(7)));
        assert!(matches!(events(1), Err(SdkError::Refused(error)) if error.reason == Reason::Damaged));
    }

    #[tokio::test(start_paused = true)]
    async fn fails_after_repeated_interruptions_or_rejection() {
        let interrupted_call = || {
            vec![
                (IDLE_TIMEOUT / 2, progress_response(9)),
                (IDLE_TIMEOUT / 2, Err(Status::unavailable("it restarts"))),
            ]
        };
        let start = Instant::now();
        let (_, result, _) = collect_scripted_digests(1, (0..9).map(|_| interrupted_call()).collect()).await;
        assert!(
            matches!(result, Err(DigestCollectionError::Failed(SdkError::Unreachable { .. }))),
            "{result:?}"
        );
        assert!(start.elapsed() < IDLE_TIMEOUT * (MAX_DIGEST_CALL_INTERRUPTIONS + 1));
        let rejection = Status::from(ApiError::new(Reason::StreamNotFound, "it was deleted"));
        let (_, result, _) = collect_scripted_digests(1, vec![vec![(Duration::ZERO, Err(rejection))]]).await;
        assert!(matches!(result, Err(DigestCollectionError::Failed(SdkError::Refused(_)))), "{result:?}");
    }
}
