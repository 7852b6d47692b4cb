//! Passes frames from a link to a mirrored shard, and first tries to fetch from other nodes any frames that the source
//! has dropped.
//!
//! A shard gets its own task during that time, so that the link's other shards do not wait. A frame never overtakes an
//! earlier checkpoint.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use meridian_shard::{Progress, ShardHandle};
use meridian_storage::{Dropped, Frame, FrameKind};
use meridian_types::{LeaderEpoch, RegionName, Seq, ShardId};
use meridian_wire::v1;
use tokio::sync::{Mutex, mpsc, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep_until};
use v1::link_request::Request as Out;
use v1::link_response::Response as In;

use crate::contacts::{Contacts, Opening};
use crate::hello::{NodeIdentity, Vetting};
use crate::search::{Answer, Missing, Next, Search};
use crate::session::{Dialer, Session, open};
use crate::sources::{KnownNodes, Source};
use crate::split_frames;

/// Credit granted to each queried node. A single frame may exceed it.
const CREDIT_BYTES: u64 = 8 << 20;
/// A node that sends nothing for this long counts as unreachable.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// How long a node is not asked again for frames that it lacks. It may obtain them from others later.
const MISSING_FOR: Duration = Duration::from_secs(10);

/// Decides how this region treats frames that the source dropped before they were mirrored here.
pub trait DroppedFrames: Send + Sync + 'static {
    /// Whether any events in `run` are worth requesting from other nodes.
    fn are_missed(&self, shard: ShardId, run: Dropped) -> BoxFuture<'_, bool>;

    /// Reports that the mirror continues without `run`. `unreachable_regions` could not be queried for it.
    fn skip(&self, shard: ShardId, run: Dropped, unasked: Vec<RegionName>) -> BoxFuture<'_, ()>;
}

/// Fetches frames that a link's source has dropped from the other nodes that may have them.
pub(crate) struct Others {
    pub me: NodeIdentity,
    pub dialer: Arc<dyn Dialer>,
    pub vetting: Vetting,
    pub nodes: KnownNodes,
    pub dropped: Arc<dyn DroppedFrames>,
    /// The lock ensures that one node is queried at a time, across all shards.
    pub contacts: Mutex<Contacts>,
}

/// The gap-filling tasks of a link, at most one per shard.
pub(crate) struct Detours {
    others: Option<Arc<Others>>,
    open: HashMap<ShardId, Detour>,
}

struct Detour {
    parcels: mpsc::UnboundedSender<Parcel>,
    /// Cloned into each batch that has not been appended yet.
    under_way: Arc<()>,
    /// When the worker got its last batch. It is retained for a while, because it caches which nodes lack frames.
    used: Instant,
    task: AbortHandle,
}

impl Drop for Detour {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Frames queued for a worker. The link's credit bounds the total queued bytes.
struct Parcel {
    epoch: LeaderEpoch,
    frames: Vec<Frame>,
    _under_way: Arc<()>,
}

impl Detours {
    /// Creates an empty set. Without a `filler`, frames go straight to the mirror.
    pub fn new(others: Option<Arc<Others>>) -> Self {
        Self { others, open: HashMap::new() }
    }

    /// Hands frames to the mirror's leadership `epoch`. Returns false once the node is stopping.
    pub async fn copy(&mut self, copy: &ShardHandle, epoch: LeaderEpoch, frames: Vec<Frame>) -> bool {
        let is_open = |detour: &Detour| Arc::strong_count(&detour.under_way) > 1;
        let is_behind = self.open.get(&copy.id).is_some_and(is_open);
        let Some(others) = self.others.as_ref().filter(|_| is_behind || frames.iter().any(is_checkpoint))
        else {
            self.open.retain(|_, detour| is_open(detour) || detour.used.elapsed() < MISSING_FOR);
            return copy.copy(epoch, frames).await;
        };
        let detour = self.open.entry(copy.id).or_insert_with(|| Detour::begin(others.clone(), copy.clone()));
        detour.used = Instant::now();
        let parcel = Parcel { epoch, frames, _under_way: detour.under_way.clone() };
        detour.parcels.send(parcel).is_ok()
    }
}

impl Detour {
    fn begin(others: Arc<Others>, copy: ShardHandle) -> Self {
        let (parcels, mut arriving) = mpsc::unbounded_channel::<Parcel>();
        let carry = async move {
            let mut known = Known { missing: Missing::default(), until: Instant::now() };
            loop {
                let parcel = tokio::select! {
                    parcel = arriving.recv() => parcel,
                    () = sleep_until(known.until), if !known.missing.is_empty() => {
                        known.missing = Missing::default();
                        continue;
                    }
                };
                let Some(Parcel { epoch, frames, _under_way }) = parcel else { return };
                others.carry(&copy, epoch, frames, &mut known).await;
            }
        };
        let task = tokio::spawn(carry).abort_handle();
        Self { parcels, under_way: Arc::default(), used: Instant::now(), task }
    }
}

/// The frames that nodes have reported missing, and when that information expires.
struct Known {
    missing: Missing,
    until: Instant,
}

impl Known {
    fn take(&mut self) -> Missing {
        let (missing, now) = (std::mem::take(&mut self.missing), Instant::now());
        if now < self.until {
            return missing;
        }
        self.until = now + MISSING_FOR;
        Missing::default()
    }
}

impl Others {
    /// Appends frames in order. If the leadership ends, the rest is dropped and the link fetches it again.
    async fn carry(&self, copy: &ShardHandle, epoch: LeaderEpoch, frames: Vec<Frame>, known: &mut Known) {
        let mut run = Vec::new();
        for frame in frames {
            if !is_checkpoint(&frame) {
                run.push(frame);
                continue;
            }
            let before = frame.header.seq.prev();
            let is_there = copy.copy(epoch, std::mem::take(&mut run)).await
                && has(&mut copy.watch(), epoch, before).await
                && self.search(copy, epoch, frame, known).await.is_some();
            if !is_there {
                return;
            }
        }
        if !run.is_empty() {
            copy.copy(epoch, run).await;
        }
    }

    /// Advances the mirror past the range of `checkpoint`, with as many of its frames as any node has. Returns `None`
    /// if the leadership has ended.
    async fn search(
        &self,
        copy: &ShardHandle,
        epoch: LeaderEpoch,
        checkpoint: Frame,
        known: &mut Known,
    ) -> Option<()> {
        let shard = copy.id;
        let Ok(run) = Dropped::of(&checkpoint) else {
            // The shard reports the invalid checkpoint itself.
            copy.copy(epoch, vec![checkpoint]).await;
            return None;
        };
        let sources = if self.dropped.are_missed(shard, run).await { (self.nodes)() } else { Vec::new() };
        let mut search = Search::new(checkpoint, sources, known.take());
        loop {
            let progress = copy.progress();
            progress.leads.filter(|leads| *leads == epoch && progress.fault.is_none())?;
            match search.next(progress.appended.next()) {
                None => {
                    // Cache only on success: a response may be cut short when the leadership ends.
                    known.missing = search.into_missing();
                    return Some(());
                }
                Some(Next::Ask(source)) => {
                    let answer = self.ask(&source, &search, copy, epoch, &progress).await;
                    search.heard(source, answer);
                }
                Some(Next::Take(checkpoint, unasked)) => {
                    // Received frames count as missing until they are applied.
                    let before = progress.appended;
                    until(&mut copy.watch(), epoch, |progress| progress.applied >= before)
                        .await
                        .then_some(())?;
                    let (last, run) = (checkpoint.header.last_seq(), Dropped::of(&checkpoint).ok()?);
                    self.dropped.skip(shard, run, unasked).await;
                    let is_taken =
                        copy.copy(epoch, vec![checkpoint]).await && has(&mut copy.watch(), epoch, last).await;
                    is_taken.then_some(())?;
                }
            }
        }
    }

    /// Queries a node, unless it was recently unreachable.
    async fn ask(
        &self,
        source: &Source,
        search: &Search,
        copy: &ShardHandle,
        epoch: LeaderEpoch,
        held: &Progress,
    ) -> Answer {
        let mut contacts = self.contacts.lock().await;
        let session = contacts.take(source, search.left(), |source| self.open(source)).await;
        let Some(mut session) = session else { return Answer::Silent };
        let answer = ask(&mut session, copy, epoch, held, search.last()).await;
        match answer {
            Answer::Silent => contacts.shun(source.node),
            _ => contacts.put_back(source.node, session),
        }
        answer
    }

    fn open(&self, source: &Source) -> Opening {
        let opening = open(self.dialer.clone(), self.me.clone(), self.vetting.clone(), source.clone());
        let with_credit = async move {
            let session = opening.await?;
            session.ask(Out::Credit(v1::LinkCredit { bytes: CREDIT_BYTES }));
            Ok(session)
        };
        with_credit.boxed()
    }
}

/// Fetches the frames after the mirror's end, up to `last`, from one node and appends them.
async fn ask(
    session: &mut Session,
    copy: &ShardHandle,
    epoch: LeaderEpoch,
    held: &Progress,
    last: Seq,
) -> Answer {
    let first = held.appended.next();
    session.ask(Out::Fetch(v1::FetchShard {
        shard: Some(copy.id.into()),
        from_seq: first.0,
        chain_before: held.chain.0.to_vec().into(),
        through_seq: last.0,
    }));
    let (mut next, mut end) = (first, last);
    let answer = loop {
        let come = |or: Answer| if next > first { Answer::Brought } else { or };
        if next > end {
            break come(Answer::Lacks);
        }
        let message = tokio::time::timeout(ANSWER_WITHIN, session.responses.message()).await;
        let Ok(Ok(Some(v1::LinkResponse { response: Some(response) }))) = message else {
            return come(Answer::Silent);
        };
        match response {
            In::Frames(message) => {
                let bytes = message.frames.len() as u64;
                let Ok(mut frames) = split_frames(message.frames, message.count) else {
                    return come(Answer::Silent);
                };
                // Discard frames that were still in flight from an earlier fetch.
                frames.retain(|frame| frame.header.shard_id() == copy.id && frame.header.last_seq() >= next);
                let mut run = Vec::new();
                let mut dropped = None;
                for frame in frames {
                    if is_checkpoint(&frame) && frame.header.seq <= next {
                        dropped = Some(frame);
                        break;
                    }
                    if frame.header.seq == next {
                        next = next.next();
                        run.push(frame);
                    }
                }
                let has_run = run.is_empty()
                    || copy.copy(epoch, run).await && has(&mut copy.watch(), epoch, next.prev()).await;
                session.ask(Out::Credit(v1::LinkCredit { bytes }));
                match dropped {
                    // The new leader fetches the whole range again.
                    _ if !has_run => break Answer::Lacks,
                    Some(_) if next > first => break Answer::Brought,
                    Some(checkpoint) if Dropped::of(&checkpoint).is_ok() => {
                        break Answer::Dropped(checkpoint);
                    }
                    Some(_) => break Answer::Lacks,
                    None => {}
                }
            }
            In::Mark(mark) if is_of(mark.shard.as_ref(), copy.id) => end = last.min(Seq(mark.committed_seq)),
            In::Refused(refused) if is_of(refused.shard.as_ref(), copy.id) => break come(Answer::Lacks),
            _ => {}
        }
    };
    session.ask(Out::Stop(v1::StopShard { shard: Some(copy.id.into()) }));
    answer
}

/// Waits until the mirror has appended `seq`. Returns false if the leadership ends or faults first.
async fn has(watch: &mut watch::Receiver<Progress>, epoch: LeaderEpoch, seq: Seq) -> bool {
    until(watch, epoch, |progress| progress.appended >= seq).await
}

/// Waits until `is_reached` is true of the mirror's progress. Returns false if the leadership ends or faults first.
async fn until(
    watch: &mut watch::Receiver<Progress>,
    epoch: LeaderEpoch,
    is_there: impl Fn(&Progress) -> bool,
) -> bool {
    let is_over = |progress: &Progress| progress.leads != Some(epoch) || progress.fault.is_some();
    let seen = watch.wait_for(|progress| is_over(progress) || is_there(progress)).await;
    seen.is_ok_and(|progress| !is_over(&progress))
}

fn is_checkpoint(frame: &Frame) -> bool {
    frame.header.kind == FrameKind::Checkpoint
}

fn is_of(shard: Option<&v1::ShardRef>, wanted: ShardId) -> bool {
    shard.and_then(|shard| ShardId::try_from(shard).ok()) == Some(wanted)
}
