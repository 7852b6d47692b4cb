//! The way of frames from a link to a shard's copy where their source has dropped some: the others are asked for those first.
//!
//! In: what a link hands over, and whom one can ask. Out: frames and checkpoints for the copy, in their order. A shard has a task of its own while
//! that goes on, so that the link's other shards do not wait. Must never let a frame pass a checkpoint before it.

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

/// What one node may have on its way; one frame may be larger.
const CREDIT_BYTES: u64 = 8 << 20;
/// A node that says nothing for so long is given up.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// A node is not asked again for so long for what it does not have. It may get that from others.
const MISSING_FOR: Duration = Duration::from_secs(10);

/// What this region makes of frames that others have dropped before they came here.
pub trait DroppedFrames: Send + Sync + 'static {
    /// Whether any of their events are worth asking others for.
    fn are_missed(&self, shard: ShardId, run: Dropped) -> BoxFuture<'_, bool>;

    /// It goes on without them. These regions could not be asked for them.
    fn skip(&self, shard: ShardId, run: Dropped, unasked: Vec<RegionName>) -> BoxFuture<'_, ()>;
}

/// Everybody who may have what a link's source has dropped.
pub(crate) struct Others {
    pub me: NodeIdentity,
    pub dialer: Arc<dyn Dialer>,
    pub vetting: Vetting,
    pub nodes: KnownNodes,
    pub dropped: Arc<dyn DroppedFrames>,
    /// One is asked at a time, for all shards.
    pub contacts: Mutex<Contacts>,
}

/// The shards of a link that are on such a way.
pub(crate) struct Detours {
    others: Option<Arc<Others>>,
    open: HashMap<ShardId, Detour>,
}

struct Detour {
    parcels: mpsc::UnboundedSender<Parcel>,
    /// Held by each parcel that has not arrived.
    under_way: Arc<()>,
    /// When it got the last one. For a while it knows whom not to ask.
    used: Instant,
    task: AbortHandle,
}

impl Drop for Detour {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// As many bytes of them are under way as the link has credit.
struct Parcel {
    epoch: LeaderEpoch,
    frames: Vec<Frame>,
    _under_way: Arc<()>,
}

impl Detours {
    /// None yet. Without others the copy takes what comes.
    pub fn new(others: Option<Arc<Others>>) -> Self {
        Self { others, open: HashMap::new() }
    }

    /// Hands frames to this leadership of a copy. Returns false once the node stops.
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

/// What nodes have said that they do not have, and until when that counts.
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
    /// Hands frames over in their order. What a leadership that is over was meant to get, the link asks for anew.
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

    /// Brings a copy behind what a checkpoint stands for, with as much of that as anybody has. None: its leadership is over.
    async fn search(
        &self,
        copy: &ShardHandle,
        epoch: LeaderEpoch,
        checkpoint: Frame,
        known: &mut Known,
    ) -> Option<()> {
        let shard = copy.id;
        let Ok(run) = Dropped::of(&checkpoint) else {
            // The copy says what is wrong with it.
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
                    // Of a leadership that ends, a node's answer may have been cut short: that is forgotten.
                    known.missing = search.into_missing();
                    return Some(());
                }
                Some(Next::Ask(source)) => {
                    let answer = self.ask(&source, &search, copy, epoch, &progress).await;
                    search.heard(source, answer);
                }
                Some(Next::Take(checkpoint, unasked)) => {
                    // What came is counted as missed until it is applied.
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

    /// Asks a node, unless it was not reached lately.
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

/// Has a copy take what a node has of the frames behind its end, up to the last that is missed.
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
                // What was on its way when something else was asked for.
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
                    // Whoever leads now asks for all of it.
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

/// Waits until a copy has a frame. False: it will not get it in this leadership.
async fn has(watch: &mut watch::Receiver<Progress>, epoch: LeaderEpoch, seq: Seq) -> bool {
    until(watch, epoch, |progress| progress.appended >= seq).await
}

/// Waits until a copy is so far. False: it will not be in this leadership.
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
