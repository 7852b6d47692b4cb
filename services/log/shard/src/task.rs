//! Runs the task that executes a replica's effects. This is the only place where a shard uses channels, the volume and
//! the index.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use meridian_batch::MaybeTraces;
use meridian_storage::index::{FrameEffects, Index, IndexError};
use meridian_storage::{Dropped, Entry, Frame, FrameHeader, FrameKind, Place, Submission, WriterHandle};
use meridian_types::{Clock, Hlc, Lane, LeaderEpoch, NodeId, Seq, ShardId, StreamId};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use crate::answers::{Answer, Answers};
use crate::behind::{Behind, Next, Sender};
use crate::handle::{Request, ShardHandle};
use crate::message::LogPoint;
use crate::past_producers::past_producer;
use crate::traced::Traced;
use crate::{
    Ack, CopyFault, Effect, Election, FenceAnswer, Home, Input, Keep, Message, Peers, Placement, Progress,
    Reader, Reject, Replica, RequestId, Tail, Totals, frame_effects, tail,
};

/// Maximum number of requests handled before their frames are submitted to the volume together.
const BURST: usize = 256;

/// Delay before retrying a follower's probe that hit an unreadable frame.
const ASK_AGAIN: Duration = Duration::from_secs(1);

/// Maximum number of frames applied in one index batch.
const APPLY_RUN: usize = 4096;

/// Returns a stream's current partition count as known to this node, or 0 if the stream is unknown.
pub type PartitionCounts = Arc<dyn Fn(StreamId) -> u32 + Send + Sync>;

/// Maximum capacity of the effects buffer that is retained between steps.
const EFFECTS: usize = 1024;

enum Synced {
    /// The locations of the synced frames, and the applied mark that was synced with them.
    Frames(Vec<(LogPoint, Place)>, Seq),
    Truncation(LogPoint),
    Promise(LeaderEpoch),
    Sure,
    /// The log's last frame was rewritten at this location.
    End(FrameHeader, Place),
}

/// A frame that is appended but not yet applied to the index.
pub(crate) struct Unapplied {
    pub effects: FrameEffects,
    /// Whether the frame is synced, so that its location is known.
    pub flushed: bool,
    /// Set if event tracing is enabled.
    pub traced: Option<Box<Traced>>,
}

pub(crate) struct ShardTask {
    pub replica: Replica,
    pub shard: ShardId,
    pub home: Home,
    pub index: Arc<Index>,
    pub writer: WriterHandle,
    pub clock: Arc<dyn Clock>,
    pub placement: Arc<dyn Placement>,
    pub peers: Arc<dyn Peers>,
    pub partitions: PartitionCounts,
    pub reader: Reader,
    pub fatal: Arc<dyn Fn(String) + Send + Sync>,
    pub traces: MaybeTraces,
    pub tail: Arc<Tail>,
    pub unapplied: VecDeque<Unapplied>,
    pub totals: Totals,
    pub mark_after: Duration,
    /// The applied mark that recovery found in the volume.
    pub was_applied: Seq,
}

/// The mutable state of a running shard task.
struct Running {
    task: ShardTask,
    answers: Answers,
    /// The last frame to apply before the next input is handled. Deferring it lets several flush reports share one
    /// index batch.
    to_apply: Option<Seq>,
    /// A buffer that is reused between steps.
    effects: Vec<Effect>,
    /// Entries for the next submission to the volume.
    to_submit: Vec<Entry>,
    /// The last applied mark submitted to the volume. `synced_mark` is the last one synced.
    marking: Seq,
    marked: Seq,
    /// The time at which to write the applied mark, unless it is submitted with frames before then.
    mark_at: Option<Instant>,
    applied_hlc: Hlc,
    fault: Option<CopyFault>,
    synced: mpsc::UnboundedSender<Synced>,
    /// Sends to the task's own inbox. It is weak, because the task must end when all handles are dropped.
    itself: mpsc::WeakSender<Request>,
    fences: Vec<(LeaderEpoch, oneshot::Sender<FenceAnswer>)>,
    /// An election that this node started itself, as the sole replica.
    election: Option<Election>,
    progress: watch::Sender<Progress>,
    /// Whether frames were appended without waking the watchers.
    untold: bool,
    /// Whether followers are fed from this log, and so must be woken by each append.
    feeds: bool,
    /// Frames that wait for an earlier checkpoint to be installed.
    behind: Behind,
}

impl ShardTask {
    /// Spawns the task, which immediately asks placement for an election.
    pub fn spawn(self) -> (ShardHandle, tokio::task::JoinHandle<()>) {
        let (requests, inbox) = mpsc::channel(BURST);
        let (synced, synced_inbox) = mpsc::unbounded_channel();
        let marks = self.replica.marks();
        let applied_hlc = if marks.applied == marks.appended { self.replica.hlc() } else { Hlc::ZERO };
        let (progress, watcher) = watch::channel(self.progress(Hlc::ZERO, marks.applied, None));
        let itself = requests.downgrade();
        let quarantine = self.reader.quarantine().clone();
        let handle = ShardHandle { id: self.shard, requests, progress: watcher, quarantine };
        let mut running = Running {
            applied_hlc,
            task: self,
            answers: Answers::default(),
            to_apply: None,
            effects: Vec::new(),
            to_submit: Vec::new(),
            marking: marks.applied,
            marked: marks.applied,
            mark_at: None,
            fault: None,
            synced,
            itself,
            fences: Vec::new(),
            election: None,
            progress,
            untold: false,
            feeds: false,
            behind: Behind::default(),
        };
        // Apply up to the recovered mark before the shard is visible. If other replicas are lost, its reported
        // progress decides what survives.
        running.step(Input::WasApplied(running.task.was_applied));
        running.apply_due();
        running.show(true);
        (handle, tokio::spawn(running.run(inbox, synced_inbox)))
    }

    fn progress(&self, applied_hlc: Hlc, marked: Seq, fault: Option<CopyFault>) -> Progress {
        Progress::of(&self.replica, applied_hlc, self.totals, marked, fault)
    }
}

impl Running {
    async fn run(mut self, mut inbox: mpsc::Receiver<Request>, mut synced: mpsc::UnboundedReceiver<Synced>) {
        self.ask_placement();
        self.apply_due();
        self.submit();
        let mut burst = Vec::with_capacity(BURST);
        loop {
            let mut flushed = false;
            // Handle flush reports first, because they free memory and acknowledge clients.
            tokio::select! {
                biased;
                Some(report) = synced.recv() => {
                    flushed = true;
                    self.on_synced(report);
                    while let Ok(report) = synced.try_recv() {
                        // Consecutive frame reports share one index batch. Any other report needs the index to be up
                        // to date first.
                        if !matches!(report, Synced::Frames(..)) {
                            self.apply_due();
                        }
                        self.on_synced(report);
                    }
                }
                count = inbox.recv_many(&mut burst, BURST) => {
                    if count == 0 {
                        return;
                    }
                    for request in burst.drain(..) {
                        self.on_request(request);
                        self.apply_due();
                    }
                }
                () = at(self.mark_at) => {
                    self.mark_at = None;
                    self.mark();
                }
            }
            self.apply_due();
            self.submit();
            self.go_on_behind().await;
            self.show(flushed);
        }
    }

    /// Processes the queued checkpoints and frames as far as possible.
    ///
    /// The shard handles nothing else while a checkpoint is written, because the order in the volume must match the
    /// order of the log.
    async fn go_on_behind(&mut self) {
        while let Some(next) = self.behind.take_next() {
            match next {
                Next::Frames(epoch, Sender::Link, frames) => {
                    frames.into_iter().for_each(|frame| self.step(Input::Copy { epoch, frame }));
                }
                Next::Frames(epoch, Sender::Leader(node, committed), frames) => {
                    let message = Message::Frames { epoch, frames, committed };
                    self.step(Input::From { node, message, held: None });
                }
                Next::Checkpoint(epoch, frame) => {
                    let next = self.task.replica.end().seq.next();
                    if frame.header.last_seq() < next {
                        self.behind.is_taken();
                        continue;
                    }
                    match self.task.replica.may_skip(epoch) {
                        // A hole before the checkpoint would mean that frames were lost in transit.
                        Some(true) if frame.header.seq <= next => {}
                        None => return,
                        Some(_) => {
                            self.behind.forget();
                            return self.step(Input::Connected);
                        }
                    }
                    if !self.skip(&frame, next).await {
                        return;
                    }
                    self.behind.is_taken();
                }
            }
            self.apply_due();
            self.submit();
        }
    }

    /// Writes a checkpoint and skips the frames that it replaces. Returns `false` if the node is stopping or the
    /// checkpoint is invalid.
    async fn skip(&mut self, checkpoint: &Frame, next: Seq) -> bool {
        let (shard, index) = (self.task.shard, self.task.index.clone());
        let run = match Dropped::of(checkpoint) {
            Ok(run) => run,
            Err(what) => {
                tracing::error!(%shard, seq = %checkpoint.header.seq, what, "discarded an unreadable checkpoint; this replica cannot catch up until it receives a readable one");
                self.behind.forget();
                return false;
            }
        };
        // Keep the events that this replica already has in each lane, even if later ones were dropped.
        let run = run.for_copy(next, |stream, partition| {
            let lane = index.lane(Lane { stream, partition, origin: shard.origin }).ok().flatten()?;
            (lane.start < lane.end).then_some(lane.start)
        });
        let (done, synced) = oneshot::channel();
        self.task.writer.submit(Submission {
            shard,
            entries: vec![Entry::Frame(run.frame())],
            done: Box::new(move |flushed| {
                let _ = done.send(flushed.places.first().copied().flatten());
            }),
        });
        let Ok(Some(place)) = synced.await else { return false };
        match index.skip(shard, &run, place) {
            Ok(skipped) => {
                self.task.totals.events += skipped.events;
                self.task.totals.bytes += skipped.bytes;
            }
            Err(error) => {
                self.die(format!("cannot write a checkpoint to the index: {error}"));
                return false;
            }
        }
        self.applied_hlc = run.end().hlc;
        (self.marking, self.marked) = (self.marking.max(run.last()), self.marked.max(run.last()));
        self.task.tail.skip();
        self.step(Input::Skipped(run));
        true
    }

    fn ask_placement(&mut self) {
        let replica = &self.task.replica;
        let promised = replica.promised();
        let begun = self.task.placement.begin(self.task.shard, promised, replica.end().end());
        if let Some(election) = begun {
            let epoch = election.epoch;
            // There is no other replica, so the local promise is the latest epoch.
            self.step(Input::Begun { epoch: promised, untouched: false });
            self.election = Some(election);
            self.step(Input::Fence { epoch });
        }
    }

    fn on_request(&mut self, request: Request) {
        match request {
            Request::Publish(mut publish, reply) => {
                if !reply.is_wanted() {
                    return;
                }
                publish.request = self.answers.add(Answer::Publish(reply));
                if let Some(producer) = publish.producer {
                    self.load_producer(publish.stream, publish.partition, producer.id);
                }
                if let Some(choice) = &mut publish.choice {
                    // Use the current partition count, because partitions may have been added while the batch was in
                    // transit or queued.
                    choice.of = choice.of.max((self.task.partitions)(publish.stream));
                }
                self.step(Input::Publish(publish));
            }
            Request::Keep(tenant, payload, reply) => {
                let request = self.answers.add(Answer::Publish(reply));
                self.step(Input::Keep(Keep { request, tenant, payload }));
            }
            Request::Read(reply) => {
                let request = self.answers.add(Answer::Read(reply));
                self.step(Input::Read { request });
            }
            Request::Copy(epoch, frames) if self.behind.must_take(&frames) => {
                self.behind.take(epoch, Sender::Link, frames);
            }
            Request::Copy(epoch, frames) => {
                for frame in frames {
                    self.step(Input::Copy { epoch, frame });
                }
            }
            Request::Fence(epoch, reply) => {
                // Discard abandoned fences. They go unanswered while the disk is full, and callers retry.
                self.fences.retain(|(_, reply)| !reply.is_closed());
                self.fences.push((epoch, reply));
                self.step(Input::Fence { epoch });
            }
            Request::Begun(epoch, untouched) => self.step(Input::Begun { epoch, untouched }),
            Request::Elected(election) => self.step(Input::Elected(election)),
            Request::Removed(epoch) => {
                let end = self.task.replica.end();
                self.step(Input::Removed { epoch });
                if self.task.replica.end() != end {
                    self.store_end_again();
                }
            }
            Request::From(node, Message::Frames { epoch, frames, committed })
                if self.behind.must_take(&frames) =>
            {
                // Pass on the committed mark now, because earlier frames must be applied before a checkpoint is
                // installed.
                let message = Message::Committed { epoch, seq: committed };
                self.step(Input::From { node, message, held: None });
                self.behind.take(epoch, Sender::Leader(node, committed), frames);
            }
            Request::From(node, message) => {
                if let Some(held) = self.look_up(node, &message) {
                    self.step(Input::From { node, message, held });
                }
            }
            Request::Connected(node) => {
                if self.task.replica.follows().is_some_and(|(leader, _)| leader == node) {
                    self.step(Input::Connected);
                }
            }
            Request::FlushedBy(node, reply) => drop(reply.send(self.task.replica.flushed_by(node))),
        }
    }

    /// Looks up the applied frame that the replica needs to handle `message`, if any. Returns `None` if the frame is
    /// unreadable, and retries the message later, when it may be repaired.
    fn look_up(&self, node: NodeId, message: &Message) -> Option<Option<LogPoint>> {
        let Some((seq, epoch)) = self.task.replica.must_look_up(message) else { return Some(None) };
        if let Message::Probe { at, applied, .. } = message
            && self.task.reader.is_dropped(self.task.shard, seq).unwrap_or(false)
        {
            // The frame was dropped and cannot be compared. Accept it if the sender knows that it is committed, as all
            // frames of a mirror are.
            let agrees = *applied || self.task.home == Home::Copy;
            return Some(Some(if agrees { *at } else { LogPoint::START }));
        }
        let error = match self.task.reader.newest(self.task.shard, seq, epoch) {
            Ok(point) => return Some(Some(point)),
            Err(error) => error,
        };
        tracing::error!(shard = %self.task.shard, %seq, %error, "cannot read a frame that a follower requested");
        let (itself, message) = (self.itself.clone(), message.clone());
        tokio::spawn(async move {
            tokio::time::sleep(ASK_AGAIN).await;
            if let Some(requests) = itself.upgrade() {
                let _ = requests.send(Request::From(node, message)).await;
            }
        });
        None
    }

    fn load_producer(
        &mut self,
        stream: StreamId,
        partition: meridian_types::Partition,
        id: meridian_types::ProducerId,
    ) {
        if !self.task.replica.must_load_producer(stream, partition, id) {
            return;
        }
        let lane = Lane { stream, partition, origin: self.task.shard.origin };
        let index = &self.task.index;
        let loaded = index.producer(lane, id).and_then(|state| Ok((state, past_producer(index, lane, id)?)));
        match loaded {
            Ok((state, past)) => self.task.replica.load_producer(stream, partition, id, state, past),
            Err(error) => self.die(format!("the index cannot be read: {error}")),
        }
    }

    fn on_synced(&mut self, report: Synced) {
        match report {
            Synced::Promise(epoch) => self.step(Input::Promised { epoch }),
            Synced::Sure => self.step(Input::Sure),
            Synced::End(header, place) => {
                match self.task.index.relocate(self.task.shard, &[(header, place)]) {
                    // `NotApplied` means that the frame was dropped in the meantime.
                    Ok(()) | Err(IndexError::NotApplied { .. }) => {}
                    Err(error) => self.die(format!("cannot write to the index: {error}")),
                }
            }
            Synced::Truncation(LogPoint { seq, chain, .. }) => self.step(Input::Flushed { seq, chain }),
            Synced::Frames(places, marked) => {
                self.marked = marked;
                let Some(first) = self.task.unapplied.front().map(|frame| frame.effects.header.seq) else {
                    return;
                };
                let mut last = None;
                for (point, place) in places {
                    let at = point.seq.0.checked_sub(first.0).and_then(|at| usize::try_from(at).ok());
                    // A frame that was truncated during the write is gone, or has been replaced by another.
                    if let Some(frame) = at.and_then(|at| self.task.unapplied.get_mut(at))
                        && frame.effects.header.chain == point.chain
                    {
                        frame.effects.place = place;
                        frame.flushed = true;
                        last = Some(point);
                    }
                }
                if let Some(LogPoint { seq, chain, .. }) = last {
                    self.step(Input::Flushed { seq, chain });
                }
            }
        }
    }

    fn applied(&self) -> Seq {
        self.task.replica.marks().applied
    }

    fn step(&mut self, input: Input) {
        // An effect may cause a nested step, which finds the buffer taken and allocates its own.
        let mut effects = std::mem::take(&mut self.effects);
        self.task.replica.step(input, self.task.clock.now(), &mut effects);
        for effect in effects.drain(..) {
            self.execute(effect);
        }
        // A step with many acknowledgements must not leave a large buffer allocated permanently.
        effects.shrink_to(EFFECTS);
        self.effects = effects;
    }

    /// Executes one effect. All effects go through this function.
    fn execute(&mut self, effect: Effect) {
        match effect {
            Effect::Append(frame) => {
                let nowhere = Place { file: 0, at: 0, len: 0 };
                let effects = frame_effects(&frame, nowhere);
                let traced = self.task.traces.as_ref().and_then(|_| Traced::new(&frame));
                self.task.unapplied.push_back(Unapplied { effects, flushed: false, traced });
                self.task.tail.append(tail::Unapplied::InMemory(frame.clone()));
                self.to_submit.push(Entry::Frame(frame));
            }
            Effect::Truncate { after } => self.truncate(after),
            Effect::Promise(promise) => {
                // Submit the earlier frames first, then the promise on its own.
                self.submit();
                let synced = self.synced.clone();
                self.task.writer.submit(Submission {
                    shard: self.task.shard,
                    entries: vec![Entry::Promise(promise)],
                    done: Box::new(move |_| {
                        let _ = synced.send(Synced::Promise(promise.epoch));
                    }),
                });
            }
            Effect::Doubt { from } => self.doubt(from),
            Effect::Answer(answer) => self.answer_fence(answer),
            Effect::Send { to, message } => self.task.peers.send(self.task.shard, to, message),
            Effect::Feed { to, epoch, after } => {
                self.feeds = true;
                self.task.peers.feed(self.task.shard, to, epoch, after);
            }
            Effect::StopFeeding => {
                self.feeds = false;
                self.task.peers.stop_feeding(self.task.shard);
            }
            Effect::Apply { through } => self.to_apply = Some(through),
            Effect::Ack { request, ack } => self.answer(request, Ok(ack)),
            Effect::Reject { request, reject } => self.answer(request, Err(reject)),
            Effect::Readable { request, committed } => {
                if let Some(Answer::Read(reply)) = self.answers.take(request) {
                    let _ = reply.send(Ok(committed));
                }
            }
            Effect::Fault(fault) => {
                tracing::error!(shard = %self.task.shard, %fault, "this replica is faulted and accepts no more appends");
                self.fault = Some(fault);
            }
        }
    }

    /// Completes a request. If the caller has gone, the result is dropped but its events stay stored.
    fn answer(&mut self, request: RequestId, result: Result<Ack, Reject>) {
        match (self.answers.take(request), result) {
            (Some(Answer::Publish(reply)), result) => reply.tell(result),
            (Some(Answer::Read(reply)), Err(reject)) => drop(reply.send(Err(reject))),
            (Some(Answer::Read(_)) | None, _) => {}
        }
    }

    fn answer_fence(&mut self, answer: FenceAnswer) {
        let (asked, promised) = match answer {
            FenceAnswer::Promised { epoch, .. } => (epoch, epoch),
            FenceAnswer::Refused { epoch, promised } => (epoch, promised),
        };
        for (epoch, reply) in std::mem::take(&mut self.fences) {
            if epoch == asked {
                let _ = reply.send(answer);
            } else if epoch < promised {
                let _ = reply.send(FenceAnswer::Refused { epoch, promised });
            } else {
                self.fences.push((epoch, reply));
            }
        }
        if let FenceAnswer::Promised { epoch, .. } = answer
            && let Some(election) = self.election.take_if(|election| election.epoch == epoch)
        {
            self.step(Input::Elected(election));
        }
    }

    fn doubt(&mut self, from: Option<Seq>) {
        self.submit();
        let (synced, shard) = (self.synced.clone(), self.task.shard);
        match from {
            Some(from) => {
                tracing::warn!(%shard, %from, "frames from this point on may be lost: this replica is in doubt until it has caught up");
            }
            None => tracing::info!(%shard, "this replica has caught up and is no longer in doubt"),
        }
        self.task.writer.submit(Submission {
            shard,
            entries: vec![Entry::Doubt { shard, from }],
            done: Box::new(move |_| {
                if from.is_none() {
                    let _ = synced.send(Synced::Sure);
                }
            }),
        });
    }

    /// Truncates the log after `after`. Pending entries are submitted first, so that the truncation finds them in the
    /// volume's queue.
    fn truncate(&mut self, after: LogPoint) {
        self.submit();
        while self.task.unapplied.pop_back_if(|frame| frame.effects.header.seq > after.seq).is_some() {}
        self.task.tail.truncate(after.seq);
        let synced = self.synced.clone();
        let shard = self.task.shard;
        self.task.writer.submit(Submission {
            shard,
            entries: vec![Entry::Truncation { shard, from: after.seq.next() }],
            done: Box::new(move |_| {
                let _ = synced.send(Synced::Truncation(after));
            }),
        });
    }

    /// Rewrites the last frame after a truncation that no append follows. Otherwise the volume would not know where
    /// that frame is, and recovery would have to search all files.
    fn store_end_again(&self) {
        let (shard, end) = (self.task.shard, self.task.replica.end().seq);
        if end == Seq::ZERO || end != self.applied() {
            return;
        }
        // Skip an unreadable frame. It is repaired from other replicas, and recovery searches for it.
        let frames = self.task.reader.frames(shard, end, 1).unwrap_or_default();
        let Some(last) = frames.into_iter().next() else { return };
        let (synced, header) = (self.synced.clone(), last.header);
        self.task.writer.submit(Submission {
            shard,
            entries: vec![Entry::Moved(last)],
            done: Box::new(move |flushed| {
                if let Some(place) = flushed.places.first().copied().flatten() {
                    let _ = synced.send(Synced::End(header, place));
                }
            }),
        });
    }

    /// Applies frames to the index until the replica requests no more.
    fn apply_due(&mut self) {
        while let Some(through) = self.to_apply.take() {
            self.apply(through);
        }
    }

    fn apply(&mut self, through: Seq) {
        let count = usize::try_from(through.0 - self.applied().0)
            .unwrap_or(usize::MAX)
            .min(self.task.unapplied.len());
        // Apply in bounded batches, because rebuilding an index in one batch would use too much memory.
        let mut left = count;
        while left > 0 {
            left -= self.apply_run(left.min(APPLY_RUN));
        }
    }

    /// Applies the next `count` frames in one batch, and returns `count`.
    fn apply_run(&mut self, count: usize) -> usize {
        let run: Vec<Unapplied> = self.task.unapplied.drain(..count).collect();
        let Some(through) = run.last().map(|last| last.effects.header.seq) else { return count };
        if run.iter().any(|frame| !frame.flushed) {
            self.die(format!("frames up to {through} would be applied before they are flushed"));
            return count;
        }
        // Only the leader emits traces, so that each batch is traced once.
        let traces = self.task.traces.as_ref().filter(|_| self.task.replica.leads().is_some());
        let traces = traces.map(|traces| (traces.clone(), SystemTime::now()));
        let effects: Vec<FrameEffects> = run.iter().map(|frame| frame.effects.clone()).collect();
        if let Err(error) = self.task.index.apply(self.task.shard, &effects) {
            self.die(format!("cannot write to the index: {error}"));
            return count;
        }
        for frame in run {
            if let (Some((traces, now)), Some(traced)) = (&traces, frame.traced) {
                traced.stored(self.task.home, *now, &**traces);
            }
            let header = frame.effects.header;
            if header.kind == FrameKind::Events {
                self.task.totals.events += u64::from(header.events);
                self.task.totals.bytes += u64::from(header.payload_len);
            }
            self.applied_hlc = header.hlc;
        }
        self.task.tail.applied(through);
        self.step(Input::Applied(through));
        count
    }

    /// Queues the applied mark for the volume, if it has advanced.
    fn mark(&mut self) {
        let (shard, through) = (self.task.shard, self.applied());
        if through > self.marking {
            self.marking = through;
            self.to_submit.push(Entry::Applied { shard, through });
        }
    }

    fn submit(&mut self) {
        if self.to_submit.is_empty() {
            if self.mark_at.is_none() && self.applied() > self.marking {
                self.mark_at = Some(Instant::now() + self.task.mark_after);
            }
            return;
        }
        self.mark();
        self.mark_at = None;
        let synced = self.synced.clone();
        let mut entries = std::mem::take(&mut self.to_submit);
        if let from @ Some(_) = self.task.replica.doubt_to_write() {
            entries.insert(0, Entry::Doubt { shard: self.task.shard, from });
        }
        let points: Vec<Option<LogPoint>> = entries.iter().map(point_of).collect();
        let marked = self.marking;
        self.task.writer.submit(Submission {
            shard: self.task.shard,
            entries,
            done: Box::new(move |flushed| {
                let places = points.into_iter().zip(flushed.places);
                let places = places.filter_map(|(point, place)| Some((point?, place?))).collect();
                let _ = synced.send(Synced::Frames(places, marked));
            }),
        });
    }

    /// Publishes the current progress and wakes the watchers if it changed.
    ///
    /// An append alone wakes them only if followers are being fed. For other watchers, the following flush is soon
    /// enough.
    fn show(&mut self, flushed: bool) {
        let now = self.task.progress(self.applied_hlc, self.marked, self.fault.clone());
        let tells_appended = flushed || self.feeds;
        let untold = &mut self.untold;
        self.progress.send_if_modified(|shown| {
            let only_appended = Progress { appended: now.appended, chain: now.chain, ..shown.clone() } == now;
            let changed = *shown != now;
            *shown = now;
            *untold |= changed;
            let tell = *untold && (tells_appended || !only_appended);
            *untold &= !tell;
            tell
        });
    }

    fn die(&self, why: String) {
        (self.task.fatal)(format!("shard {}: {why}", self.task.shard));
    }
}

/// Sleeps until `deadline`, or forever if it is `None`, so that an idle shard has no timer.
async fn at(when: Option<Instant>) {
    match when {
        Some(when) => tokio::time::sleep_until(when).await,
        None => std::future::pending().await,
    }
}

fn point_of(entry: &Entry) -> Option<LogPoint> {
    let Entry::Frame(frame) = entry else { return None };
    let header = &frame.header;
    Some(LogPoint { seq: header.seq, epoch: header.log_epoch, chain: header.chain })
}
