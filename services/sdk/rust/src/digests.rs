//! Requests digests of many lane ranges from a region's disks. There is no overall timeout as long as the region
//! reports progress.

use std::time::Duration;

use futures::stream::{self, Stream, StreamExt as _};
use meridian_types::{Lane, Offset};
use meridian_wire::v1::range_digest::Outcome;
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::Instant;
use tonic::{Code, Extensions, Response, Status, Streaming};

use crate::admin::range_digest;
use crate::backoff::Backoff;
use crate::client::ClusterClient;
use crate::fault::{self, Fault};
use crate::{Admin, RangeDigest, SdkError};

/// Concurrency when each lane needs its own call. It keeps several disks busy without overloading any.
pub(crate) const LANES_AT_ONCE: usize = 4;
/// Maximum consecutive interruptions without a new digest. Each one restarts the reads.
const BREAKS: u32 = 3;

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
pub struct Digested {
    /// The number of events read so far.
    pub events: u64,
    /// The number of stored bytes read so far.
    pub bytes: u64,
}

/// The results received so far, one slot per range.
struct Found {
    digests: Vec<Option<Result<RangeDigest, SdkError>>>,
    /// When a progress report or digest last arrived.
    moved: Instant,
    /// Number of interruptions since the last digest.
    breaks: u32,
    /// Whether batch digests were requested instead of frame digests.
    of_batches: bool,
}

impl Found {
    fn new(ranges: usize) -> Self {
        Self { digests: vec![None; ranges], moved: Instant::now(), breaks: 0, of_batches: false }
    }

    fn missing(&self) -> Vec<usize> {
        self.digests.iter().enumerate().filter(|(_, found)| found.is_none()).map(|(at, _)| at).collect()
    }

    /// Records a response for the `requested` ranges. Returns the reason if one of them is currently unavailable.
    fn take(&mut self, asked: &[usize], answer: v1::DigestLanesResponse) -> Option<String> {
        let mut lacking = None;
        let is_news = answer.digests.is_empty();
        let before = self.missing().len();
        for v1::RangeDigest { range, outcome } in answer.digests {
            let place = asked.get(range as usize).and_then(|&at| self.digests.get_mut(at));
            let (Some(place), Some(outcome)) = (place, outcome) else { continue };
            match outcome {
                Outcome::Digest(digest) if digest.of_batches != self.of_batches => {
                    *place = Some(Err(digests_frames_alone()));
                }
                Outcome::Digest(digest) => *place = Some(range_digest(&digest)),
                Outcome::Damaged(why) => *place = Some(Err(ApiError::new(Reason::Damaged, why).into())),
                Outcome::Unreachable(why) => lacking = Some(why),
            }
        }
        let has_more = self.missing().len() < before;
        if is_news || has_more {
            self.moved = Instant::now();
        }
        if has_more {
            self.breaks = 0;
        }
        lacking
    }

    /// Whether to request the missing ranges again: the fault is retryable and there has been recent progress.
    fn goes_on(&mut self, broke: Option<&Fault>, patience: Duration) -> bool {
        let is_worth_it = match broke {
            None => true,
            Some(Fault::Retry { .. }) => {
                self.breaks += 1;
                self.breaks < BREAKS
            }
            Some(Fault::Refused(_) | Fault::Foreign { .. }) => false,
        };
        is_worth_it && self.moved.elapsed() < patience
    }

    fn finish(self, missing: &SdkError) -> Vec<Result<RangeDigest, SdkError>> {
        self.digests.into_iter().map(|found| found.unwrap_or_else(|| Err(missing.clone()))).collect()
    }
}

/// Collects digests with retries and reports progress.
struct Waiting<'a> {
    /// The client's endpoints, for error messages.
    endpoints: &'a str,
    /// How long to wait without any response.
    patience: Duration,
    backoff: Backoff,
    told: &'a (dyn Fn(Digested) + Sync),
}

impl Waiting<'_> {
    /// Requests the missing ranges repeatedly until all have a result.
    async fn run<S, F>(mut self, found: &mut Found, open: impl Fn(Vec<usize>) -> F) -> Result<(), Stopped>
    where
        S: Stream<Item = Result<v1::DigestLanesResponse, Status>> + Unpin,
        F: Future<Output = Result<Option<S>, SdkError>>,
    {
        loop {
            let asked = found.missing();
            if asked.is_empty() {
                return Ok(());
            }
            let Some(mut answers) = open(asked.clone()).await? else { return Err(Stopped::Older) };
            let mut lacking = None;
            let broke = loop {
                match tokio::time::timeout(self.patience, answers.next()).await {
                    Ok(Some(Ok(answer))) => {
                        (self.told)(Digested { events: answer.events, bytes: answer.bytes });
                        lacking = found.take(&asked, answer).or(lacking);
                    }
                    Ok(None) => break None,
                    Ok(Some(Err(status))) => break Some(fault::of_status(&status)),
                    Err(_) => break Some(Fault::broken(format!("no response for {:?}", self.patience))),
                }
            };
            if found.missing().is_empty() {
                return Ok(());
            }
            if !found.goes_on(broke.as_ref(), self.patience) {
                let why =
                    || Fault::broken(lacking.unwrap_or_else(|| "the response was interrupted".to_owned()));
                let error = broke.unwrap_or_else(why).give_up(self.endpoints, found.moved.elapsed());
                return Err(Stopped::Failed(error));
            }
            tokio::time::sleep(self.backoff.next()).await;
        }
    }
}

/// The reason why collecting digests stopped early.
#[derive(Debug)]
enum Stopped {
    /// The node is too old to digest several ranges in one call.
    Older,
    Failed(SdkError),
}

impl From<SdkError> for Stopped {
    fn from(error: SdkError) -> Self {
        Self::Failed(error)
    }
}

/// Starts the `DigestLanes` call. Yields `None` if the node does not support it.
async fn open(
    mut cluster: ClusterClient,
    request: v1::DigestLanesRequest,
) -> Result<Response<Option<Streaming<v1::DigestLanesResponse>>>, Status> {
    match cluster.digest_lanes(request).await {
        // Preserve the metadata, which identifies the responding node.
        Err(status) if status.code() == Code::Unimplemented => {
            Ok(Response::from_parts(status.metadata().clone(), None, Extensions::default()))
        }
        answer => answer.map(|answer| answer.map(Some)),
    }
}

/// The error for requesting batch digests from a node of version 0.1.0.
fn digests_frames_alone() -> SdkError {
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
        told: &(dyn Fn(Digested) + Sync),
    ) -> Vec<Result<RangeDigest, SdkError>> {
        self.digests_of(stream, ranges, false, told).await
    }

    /// Like [`Admin::digests`], but hashes the data that [`Consumer::next_batch`](crate::Consumer::next_batch) returns:
    /// each batch's HLC (8 bytes, little-endian), followed by its bytes.
    ///
    /// Use this to verify that saved batches, such as a backup, match the region's disks.
    pub async fn batch_digests(
        &self,
        stream: &str,
        ranges: &[LaneRange],
        told: &(dyn Fn(Digested) + Sync),
    ) -> Vec<Result<RangeDigest, SdkError>> {
        self.digests_of(stream, ranges, true, told).await
    }

    async fn digests_of(
        &self,
        stream: &str,
        ranges: &[LaneRange],
        of_batches: bool,
        told: &(dyn Fn(Digested) + Sync),
    ) -> Vec<Result<RangeDigest, SdkError>> {
        let mut found = Found { of_batches, ..Found::new(ranges.len()) };
        let client = self.client();
        let stream_ref = match client.stream_ref(stream).await {
            Ok(stream_ref) => stream_ref,
            Err(error) => return found.finish(&error),
        };
        let to_wire = |range: LaneRange| v1::LaneRange {
            lane: Some(range.lane.into()),
            start: range.start.0,
            end: range.end.0,
            of_batches,
        };
        let ask = |asked: Vec<usize>| {
            let ranges = asked.into_iter().map(|at| to_wire(ranges[at])).collect();
            let request = v1::DigestLanesRequest { stream: Some(stream_ref.clone()), ranges };
            async move { Ok(self.ask(|cluster| open(cluster, request.clone())).await?.value) }
        };
        let (endpoints, patience) = (client.endpoints(), client.options().retry_for);
        let waiting = Waiting { endpoints, patience, backoff: client.backoff(), told };
        match waiting.run(&mut found, ask).await {
            Ok(()) => found.digests.into_iter().flatten().collect(),
            Err(Stopped::Failed(error)) => found.finish(&error),
            Err(Stopped::Older) if of_batches => found.finish(&digests_frames_alone()),
            Err(Stopped::Older) => self.digests_in_turn(stream, ranges, told).await,
        }
    }

    async fn digests_in_turn(
        &self,
        stream: &str,
        ranges: &[LaneRange],
        told: &(dyn Fn(Digested) + Sync),
    ) -> Vec<Result<RangeDigest, SdkError>> {
        let digests =
            ranges.iter().copied().map(|range| self.digest(stream, range.lane, range.start, range.end));
        one_by_one(digests, told).await
    }
}

/// Runs the digests with bounded concurrency, reports progress, and returns the results in order.
pub(crate) async fn one_by_one<E, F>(
    digests: impl Iterator<Item = F>,
    told: &(dyn Fn(Digested) + Sync),
) -> Vec<Result<RangeDigest, E>>
where
    F: Future<Output = Result<RangeDigest, E>>,
{
    let mut all = Vec::new();
    let mut so_far = Digested::default();
    let mut digests = std::pin::pin!(stream::iter(digests).buffered(LANES_AT_ONCE));
    while let Some(digest) = digests.next().await {
        if let Ok(digest) = &digest {
            so_far.events += digest.events;
            so_far.bytes += digest.bytes;
            told(so_far);
        }
        all.push(digest);
    }
    all
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::sync::atomic::{AtomicU64, Ordering};

    use parking_lot::Mutex;
    use rand::SeedableRng as _;
    use rand::rngs::StdRng;

    use super::*;

    type Answer = Result<v1::DigestLanesResponse, Status>;

    /// For each successive call, the responses and the delay before each.
    struct Server(Mutex<VecDeque<Vec<(Duration, Answer)>>>);

    const PATIENCE: Duration = Duration::from_secs(10);

    fn progress(events: u64) -> Answer {
        Ok(v1::DigestLanesResponse { events, ..v1::DigestLanesResponse::default() })
    }

    fn end(outcomes: Vec<(u32, Outcome)>) -> Answer {
        let digest = |(range, outcome)| v1::RangeDigest { range, outcome: Some(outcome) };
        let digests = outcomes.into_iter().map(digest).collect();
        Ok(v1::DigestLanesResponse { digests, ..v1::DigestLanesResponse::default() })
    }

    fn digest(range: u32, events: u64) -> (u32, Outcome) {
        let blake3 = vec![events as u8; 32].into();
        (
            range,
            Outcome::Digest(v1::DigestLaneResponse { blake3, events, ..v1::DigestLaneResponse::default() }),
        )
    }

    async fn ask(ranges: usize, answers: Vec<Vec<(Duration, Answer)>>) -> (Found, Result<(), Stopped>, u64) {
        let server = Server(Mutex::new(answers.into()));
        let reached = AtomicU64::new(0);
        let told = |read: Digested| {
            reached.fetch_max(read.events, Ordering::Relaxed);
        };
        let backoff =
            Backoff::new(Duration::from_millis(1), Duration::from_millis(500), StdRng::seed_from_u64(1));
        let waiting = Waiting { endpoints: "here", patience: PATIENCE, backoff, told: &told };
        let mut found = Found::new(ranges);
        let open = |_| {
            // After the script ends, calls are accepted but get no response.
            let answers = server.0.lock().pop_front();
            let answers = answers.unwrap_or_else(|| vec![(Duration::MAX, progress(0))]);
            let answers = stream::iter(answers).then(async |(after, answer)| {
                tokio::time::sleep(after).await;
                answer
            });
            std::future::ready(Ok(Some(Box::pin(answers))))
        };
        let ended = waiting.run(&mut found, open).await;
        (found, ended, reached.into_inner())
    }

    #[tokio::test(start_paused = true)]
    async fn an_hour_of_reading_is_no_silence() {
        let step = PATIENCE - Duration::from_secs(1);
        let mut answers: Vec<_> = (1..=400).map(|events| (step, progress(events))).collect();
        answers.push((step, end(vec![digest(0, 400)])));
        let begun = Instant::now();
        let (found, ended, reached) = ask(1, vec![answers]).await;
        assert!(ended.is_ok() && begun.elapsed() > Duration::from_secs(3600), "{ended:?}");
        assert_eq!((reached, found.digests[0].as_ref().unwrap().as_ref().unwrap().events), (400, 400));
    }

    #[tokio::test(start_paused = true)]
    async fn silence_is() {
        let begun = Instant::now();
        let (found, ended, _) =
            ask(1, vec![vec![(PATIENCE / 2, progress(1)), (2 * PATIENCE, progress(2))]]).await;
        assert!(matches!(ended, Err(Stopped::Failed(SdkError::Unreachable { .. }))), "{ended:?}");
        assert_eq!((begun.elapsed().as_secs(), found.missing().len()), (15, 1));
    }

    #[tokio::test(start_paused = true)]
    async fn what_is_missing_is_asked_for_again_and_nothing_else() {
        let moment = Duration::from_millis(1);
        let lacking = Outcome::Unreachable("an election".to_owned());
        let first = vec![(moment, end(vec![digest(0, 5), (1, lacking), digest(2, 7)]))];
        let broken = vec![(moment, Err(Status::unavailable("it restarts")))];
        // The retry requests only the missing range, which therefore has index 0.
        let last = vec![(moment, end(vec![(0, Outcome::Damaged("its index".to_owned()))]))];
        let (found, ended, _) = ask(3, vec![first, broken, last]).await;
        assert!(ended.is_ok(), "{ended:?}");
        let events = |at: usize| found.digests[at].as_ref().unwrap().as_ref().map(|digest| digest.events);
        assert_eq!((events(0), events(2)), (Ok(5), Ok(7)));
        assert!(matches!(events(1), Err(SdkError::Refused(error)) if error.reason == Reason::Damaged));
    }

    #[tokio::test(start_paused = true)]
    async fn a_reading_that_always_breaks_off_ends_and_so_does_a_refusal() {
        let breaks =
            || vec![(PATIENCE / 2, progress(9)), (PATIENCE / 2, Err(Status::unavailable("it restarts")))];
        let begun = Instant::now();
        let (_, ended, _) = ask(1, (0..9).map(|_| breaks()).collect()).await;
        assert!(matches!(ended, Err(Stopped::Failed(SdkError::Unreachable { .. }))), "{ended:?}");
        assert!(begun.elapsed() < PATIENCE * (BREAKS + 1));
        let refusal = Status::from(ApiError::new(Reason::StreamNotFound, "it was deleted"));
        let (_, ended, _) = ask(1, vec![vec![(Duration::ZERO, Err(refusal))]]).await;
        assert!(matches!(ended, Err(Stopped::Failed(SdkError::Refused(_)))), "{ended:?}");
    }
}
