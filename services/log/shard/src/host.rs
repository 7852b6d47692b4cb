//! All shards of a node: opened from what the volume and the index hold, found by id.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use meridian_batch::MaybeTraces;
use meridian_storage::index::{FrameEffects, Index, IndexError, LaneState};
use meridian_storage::settling::SettleError;
use meridian_storage::{
    Dropped, Entry, FrameKind, Recovered, RecoveredShard, Submission, VolumeReader, WriterHandle,
};
use meridian_types::{
    Boot, Clock, Lane, LeaderEpoch, NodeId, Offset, Origin, Partition, Seq, ShardId, ShardNo, StreamId,
};
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::dropping::{Dropping, DroppingConfig};
use crate::pressure::WhenFull;
use crate::task::{PartitionCounts, ShardTask, Unapplied};
use crate::{
    Home, KeepingOf, Opening, Peers, Placement, Proven, Reader, Recovery, RepairError, Replica, ShardHandle,
    Tails, Totals, frame_effects, tail,
};

/// How long closing waits for the shards' tasks.
const CLOSE_WITHIN: Duration = Duration::from_secs(2);
/// How often it is looked at least whether the index is to be flushed.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// So many volume files are begun between two flushes of the index, and some more while one is under way. A start after a crash reads
/// them again: at the rate at which a disk writes, the time between flushes alone would be gigabytes.
const FILES_AHEAD: usize = 8;

/// How a host is set up.
#[derive(Clone, Copy, Debug)]
pub struct HostConfig {
    /// This node.
    pub me: NodeId,
    /// How often it has started on its disk.
    pub boot: Boot,
    /// Its region's incarnation.
    pub home: Origin,
    /// How many shards that has.
    pub shards: u16,
    /// Bytes of newest frames kept in memory, over all shards.
    pub tail_bytes: usize,
    /// Idempotent producers kept in memory, for each shard.
    pub producers: usize,
    /// How often the index is flushed at least, so that a restart replays little.
    pub flush_every: Duration,
    /// After how long without frames the volume is told how far a shard is applied, so that a crash forgets none of it.
    pub mark_after: Duration,
}

/// What a node's volume takes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VolumeUse {
    /// Bytes that its files hold.
    pub bytes: u64,
    /// Of these, what nobody needs any more.
    pub dead_bytes: u64,
    /// Bytes that were written since the start.
    pub written_bytes: u64,
    /// Files that were released and used again since the start.
    pub reused_files: u64,
}

/// Why a host does not open.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The index cannot be read.
    #[error(transparent)]
    Index(#[from] IndexError),
    /// The node ends.
    #[error("this node is closing its shards")]
    Closed,
    /// What stands for dropped frames cannot be read.
    #[error("frame {1} of shard {0}: {2}")]
    Checkpoint(ShardId, Seq, &'static str),
}

/// What tasks share.
struct Parts {
    config: HostConfig,
    index: Arc<Index>,
    volume: VolumeReader,
    writer: WriterHandle,
    clock: Arc<dyn Clock>,
    placement: Arc<dyn Placement>,
    peers: Arc<dyn Peers>,
    partitions: PartitionCounts,
    fatal: Arc<dyn Fn(String) + Send + Sync>,
    traces: MaybeTraces,
    reader: Reader,
    tails: Arc<Tails>,
}

/// The shards of a node.
pub struct ShardHost {
    parts: Parts,
    shards: Mutex<HashMap<ShardId, ShardHandle>>,
    tasks: Mutex<Vec<JoinHandle<()>>>,
    promises: BTreeMap<ShardId, LeaderEpoch>,
    /// Damage hides what it held: a shard of which nothing was found may have been there.
    hidden: bool,
    /// Set with the lock on the shards: one that is asked for later would be opened as if nothing were known of it.
    closed: AtomicBool,
    drop_now: tokio::sync::Notify,
}

impl ShardHost {
    /// Opens every shard that is at home here or that the volume or the index knows, on the current tokio runtime.
    /// `fatal` ends the process: it is called where going on could break a law. `traces` hears of each batch that is stored here
    /// under this node's lead.
    ///
    /// # Errors
    /// [`OpenError`]. A shard that is damaged above its applied mark opens, serves what is applied, and is in doubt; below
    /// it, it goes on without the frames that are damaged, until they are repaired.
    #[allow(clippy::too_many_arguments)]
    pub fn open(
        config: HostConfig,
        index: Arc<Index>,
        volume: VolumeReader,
        writer: WriterHandle,
        clock: Arc<dyn Clock>,
        placement: Arc<dyn Placement>,
        peers: Arc<dyn Peers>,
        partitions: PartitionCounts,
        recovered: Recovered,
        fatal: Arc<dyn Fn(String) + Send + Sync>,
        traces: MaybeTraces,
    ) -> Result<Self, OpenError> {
        let reader = Reader::new(index.clone(), volume.clone());
        let tails = Tails::new(config.tail_bytes);
        let parts = Parts {
            config,
            index,
            volume,
            writer,
            clock,
            placement,
            peers,
            partitions,
            fatal,
            traces,
            reader,
            tails,
        };
        let promises = recovered.promises.iter().map(|(&shard, promise)| (shard, promise.epoch)).collect();
        let hidden = recovered.hidden;
        let host = Self {
            parts,
            shards: Mutex::default(),
            tasks: Mutex::default(),
            promises,
            hidden,
            closed: AtomicBool::new(false),
            drop_now: tokio::sync::Notify::new(),
        };

        let mut lanes: HashMap<ShardId, Lanes> = HashMap::new();
        for (lane, state) in host.parts.index.all_lanes()? {
            lanes.entry(state.shard).or_default().add(lane, &state);
        }
        let home = (0..config.shards).map(|no| ShardId { origin: config.home, no: ShardNo(no) });
        let indexed = host.parts.index.shards()?;
        let mut found = recovered.shards;
        let ids: std::collections::BTreeSet<ShardId> = home
            .chain(found.keys().copied())
            .chain(indexed.iter().map(|&(shard, _)| shard))
            .chain(host.promises.keys().copied())
            .collect();
        for id in ids {
            let opened = host.start(id, lanes.remove(&id).unwrap_or_default(), found.remove(&id))?;
            host.shards.lock().insert(id, opened);
        }
        Ok(host)
    }

    fn start(
        &self,
        shard: ShardId,
        lanes: Lanes,
        found: Option<RecoveredShard>,
    ) -> Result<ShardHandle, OpenError> {
        let Parts { config, index, volume, .. } = &self.parts;
        let home = if shard.origin == config.home { Home::Origin } else { Home::Copy };
        let applied = index.applied(shard)?;
        let promised = self.promises.get(&shard).copied().unwrap_or_default();
        let recovered = |lanes: &Lanes| -> Result<Replica, OpenError> {
            let recovery = Recovery { applied: index.applied(shard)?, lanes: lanes.next.clone(), promised };
            Ok(Replica::recover(shard, config.me, config.boot, home, recovery, config.producers))
        };
        let mut lanes = lanes;
        let mut replica = recovered(&lanes)?;
        let mut tail = self.parts.tails.tail();
        let mut unapplied: VecDeque<Unapplied> = VecDeque::new();
        let applied_seq = applied.map_or(Seq::ZERO, |mark| mark.seq);
        if let Some(found) = &found {
            self.parts.reader.relocate(shard, &found.moved)?;
        }
        let is_past = Opening::is_past(shard, config.home, promised);
        let mut opening = Opening::of(found.as_ref(), applied_seq, self.hidden, is_past);
        for (seq, place) in std::mem::take(&mut opening.replay) {
            let frame = match volume.read_expecting(place, shard, seq) {
                Ok(frame) => frame,
                Err(error) => {
                    tracing::error!(%shard, %seq, %error, "cannot read a stored frame");
                    opening.breaks_at(seq);
                    break;
                }
            };
            if frame.header.kind == FrameKind::Checkpoint {
                // It was taken once all before it was applied, so that may be applied again.
                let before: Vec<FrameEffects> = unapplied.drain(..).map(|frame| frame.effects).collect();
                index.apply(shard, &before)?;
                let run = Dropped::of(&frame).map_err(|what| OpenError::Checkpoint(shard, seq, what))?;
                index.skip(shard, &run, place)?;
                lanes = Lanes::of(shard, index)?;
                replica = recovered(&lanes)?;
                tail = self.parts.tails.tail();
                continue;
            }
            let effects = frame_effects(&frame, place);
            if let Err(fault) = replica.replay(&frame) {
                tracing::error!(%shard, %seq, %fault, "a frame does not follow the previous frame");
                opening.breaks_at(seq);
                break;
            }
            unapplied.push_back(Unapplied { effects, flushed: true, traced: None });
            tail.append(tail::Unapplied::OnDisk(seq, place));
        }
        if let Some(why) = opening.why {
            tracing::error!(%shard, applied = %applied_seq, unsure_from = opening.unsure.map(|seq| seq.0), why, "this node's log for the shard is damaged");
        }
        if let Some(from) = opening.give_up {
            self.give_up(shard, from);
        }
        if opening.promise_hidden {
            replica.set_promise_hidden();
        }
        if let Some(from) = opening.unsure {
            replica.set_unsure(from);
        }

        for range in opening.damaged.iter() {
            self.parts.reader.quarantine().add(shard, range);
        }
        self.parts.reader.add_tail(shard, tail.clone());
        let task = ShardTask {
            replica,
            shard,
            home,
            index: index.clone(),
            writer: self.parts.writer.clone(),
            clock: self.parts.clock.clone(),
            placement: self.parts.placement.clone(),
            peers: self.parts.peers.clone(),
            partitions: self.parts.partitions.clone(),
            reader: self.parts.reader.clone(),
            fatal: self.parts.fatal.clone(),
            traces: self.parts.traces.clone(),
            tail,
            unapplied,
            totals: lanes.totals,
            mark_after: config.mark_after,
            was_applied: found.as_ref().map_or(Seq::ZERO, |found| found.applied),
        };
        let (handle, joined) = task.spawn();
        self.tasks.lock().push(joined);
        Ok(handle)
    }

    /// What a past incarnation had not applied goes, before anybody sees it.
    fn give_up(&self, shard: ShardId, from: Seq) {
        tracing::warn!(%shard, %from, "the shard's incarnation has ended: discarding local frames above the applied mark");
        let entries = vec![Entry::Truncation { shard, from }];
        self.parts.writer.submit(Submission { shard, entries, done: Box::new(|_| {}) });
    }

    /// A shard that is open.
    pub fn get(&self, shard: ShardId) -> Option<ShardHandle> {
        self.shards.lock().get(&shard).cloned()
    }

    /// A shard, opened empty if nothing is held of it yet: another origin's that is to be mirrored.
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn ensure(&self, shard: ShardId) -> Result<ShardHandle, OpenError> {
        if let Some(handle) = self.get(shard) {
            return Ok(handle);
        }
        let mut shards = self.shards.lock();
        if let Some(handle) = shards.get(&shard) {
            return Ok(handle.clone());
        }
        if self.closed.load(Ordering::Relaxed) {
            return Err(OpenError::Closed);
        }
        let handle = self.start(shard, Lanes::default(), None)?;
        shards.insert(shard, handle.clone());
        Ok(handle)
    }

    /// The shard of a partition of a stream that this region is the origin of.
    pub fn home_shard_id(&self, stream: StreamId, partition: Partition) -> ShardId {
        let no = meridian_types::shard_of(stream, partition, self.parts.config.shards);
        ShardId { origin: self.parts.config.home, no }
    }

    /// That shard, if it is open here.
    pub fn home_shard(&self, stream: StreamId, partition: Partition) -> Option<ShardHandle> {
        self.get(self.home_shard_id(stream, partition))
    }

    /// Every open shard, by id.
    pub fn all(&self) -> Vec<ShardHandle> {
        let mut all: Vec<ShardHandle> = self.shards.lock().values().cloned().collect();
        all.sort_by_key(|handle| handle.id);
        all
    }

    /// This node.
    pub fn me(&self) -> NodeId {
        self.parts.config.me
    }

    /// This region's incarnation.
    pub fn home(&self) -> Origin {
        self.parts.config.home
    }

    /// Reads what is applied.
    pub fn reader(&self) -> Reader {
        self.parts.reader.clone()
    }

    /// Stores frames again that are damaged here: in the volume first, then in the index. How many they were.
    ///
    /// # Errors
    /// [`RepairError`].
    pub async fn store_again(&self, proven: Proven) -> Result<u64, RepairError> {
        self.parts.reader.store_again(&self.parts.writer, proven).await
    }

    /// How many bytes the volume holds.
    pub fn stored_bytes(&self) -> u64 {
        self.parts.volume.stored_bytes()
    }

    /// What the volume takes of the disk, and of its time.
    pub fn volume_use(&self) -> VolumeUse {
        let Parts { index, volume, writer, .. } = &self.parts;
        VolumeUse {
            bytes: volume.stored_bytes(),
            dead_bytes: index.dead_files().values().map(|dead| dead.bytes).sum(),
            written_bytes: writer.written_bytes(),
            reused_files: writer.reused_files(),
        }
    }

    /// How many bytes of all shards wait for the volume.
    pub fn queued_bytes(&self) -> u64 {
        self.parts.writer.queued_bytes()
    }

    /// The disk is at its reserve: nothing can be appended for now.
    pub fn is_full(&self) -> bool {
        self.parts.writer.is_full()
    }

    /// Flushes the index every so often, and sooner where much is written, for ever.
    pub async fn keep_flushing(&self) {
        let flush_every = self.parts.config.flush_every;
        let mut ticks = tokio::time::interval(flush_every.min(LOOK_EVERY));
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let replay_points = self.parts.writer.replay_points();
        let (mut last, mut last_at, mut kept_back) = (Seq::ZERO.0, Instant::now(), 0);
        loop {
            ticks.tick().await;
            // What a flush leaves waiting is not applied yet, or never will be: that is no reason for the next one.
            let waiting = replay_points.waiting();
            kept_back = waiting.min(kept_back);
            if last_at.elapsed() < flush_every && waiting < kept_back + FILES_AHEAD {
                continue;
            }
            last_at = Instant::now();
            self.parts.volume.forget_unused();
            let applied: u64 = self.all().iter().map(|shard| shard.progress().applied.0).sum();
            if applied == last {
                continue;
            }
            last = applied;
            self.flush_index().await;
            kept_back = replay_points.waiting();
        }
    }

    /// Drops what is not kept any more and gives its room back, for ever. `told` hears what each pass came to.
    pub async fn keep_dropping(
        &self,
        config: DroppingConfig,
        keeping: KeepingOf,
        when_full: WhenFull,
        told: impl Fn(crate::Dropped),
    ) {
        let (reader, writer) = (self.parts.reader.clone(), self.parts.writer.clone());
        let dropping = Arc::new(Mutex::new(Dropping::new(config, reader, writer, keeping, when_full)));
        let mut look_after = config.every;
        loop {
            let _ = tokio::time::timeout(look_after, self.drop_now.notified()).await;
            let dropped = self.drop_once(&dropping, config, &mut look_after, &told).await;
            if let Err(error) = dropped {
                match error {
                    SettleError::Index(error) => {
                        return (self.parts.fatal)(format!(
                            "cannot delete expired data from the index: {error}"
                        ));
                    }
                    error => tracing::warn!(%error, "failed to reclaim space in a volume file"),
                }
            }
        }
    }

    /// Has [`ShardHost::keep_dropping`] take its next look at once.
    pub fn drop_now(&self) {
        self.drop_now.notify_one();
    }

    async fn drop_once(
        &self,
        dropping: &Arc<Mutex<Dropping>>,
        config: DroppingConfig,
        look_after: &mut Duration,
        told: impl Fn(crate::Dropped),
    ) -> Result<(), SettleError> {
        let (clock, begun) = (self.parts.clock.clone(), Instant::now());
        let (dropped, due) = blocking(dropping, move |dropping| dropping.trim_all(&*clock)).await?;
        told(dropped);
        *look_after = dropping.lock().next_look(begun.elapsed());
        if due.is_empty() && !dropping.lock().is_worth_releasing() {
            return Ok(());
        }
        // What is settled is to be applied durably.
        self.flush_index().await;
        let begun = Instant::now();
        for file in due {
            // The others are due at the next look, too: that is not to wait for all of them.
            if begun.elapsed() > config.every {
                break;
            }
            match blocking(dropping, move |dropping| dropping.settle(file)).await {
                Ok(settled) => told(settled),
                Err(error @ SettleError::Index(_)) => return Err(error),
                // The others go all the same.
                Err(error) => tracing::warn!(file, %error, "failed to reclaim space in a volume file"),
            }
        }
        if !dropping.lock().is_worth_releasing() {
            return Ok(());
        }
        self.flush_index().await;
        let gone = blocking(dropping, |dropping| Ok(dropping.release())).await?;
        // So that the next start begins behind what is gone.
        self.flush_index().await;
        tokio::time::sleep(config.grace).await;
        blocking(dropping, move |dropping| Ok(dropping.remove(&gone)?)).await
    }

    /// Flushes the index and waits for it.
    pub async fn flush_index(&self) {
        let (index, writer) = (self.parts.index.clone(), self.parts.writer.clone());
        let is_damaged = !self.parts.reader.quarantine().first_of_each().is_empty();
        let flush = move || {
            writer
                .with_room(|| writer.replay_points().keep_in(&index, is_damaged).and_then(|()| index.flush()))
        };
        match tokio::task::spawn_blocking(flush).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => (self.parts.fatal)(format!("the index cannot be flushed: {error}")),
            Err(error) => tracing::warn!(%error, "the index flush did not complete"),
        }
    }

    /// Drops all handles, waits for the tasks to end, and flushes the index.
    pub async fn close(&self) {
        {
            let mut shards = self.shards.lock();
            self.closed.store(true, Ordering::Relaxed);
            shards.clear();
        }
        let tasks = std::mem::take(&mut *self.tasks.lock());
        // Handles that someone still holds keep a task alive: the process ends anyway.
        let all = futures::future::join_all(tasks);
        if tokio::time::timeout(CLOSE_WITHIN, all).await.is_err() {
            tracing::debug!("some shard tasks are still in use");
        }
        self.flush_index().await;
    }
}

/// Does what blocks beside the runtime.
async fn blocking<T: Default + Send + 'static>(
    dropping: &Arc<Mutex<Dropping>>,
    work: impl FnOnce(&mut Dropping) -> Result<T, SettleError> + Send + 'static,
) -> Result<T, SettleError> {
    let dropping = dropping.clone();
    let done = tokio::task::spawn_blocking(move || work(&mut dropping.lock())).await;
    // Or the node ends.
    done.unwrap_or_else(|_| Ok(T::default()))
}

/// What the index says of a shard's lanes.
#[derive(Default)]
struct Lanes {
    next: BTreeMap<(StreamId, Partition), Offset>,
    totals: Totals,
}

impl Lanes {
    fn of(shard: ShardId, index: &Index) -> Result<Self, IndexError> {
        let mut lanes = Self::default();
        index
            .all_lanes()?
            .iter()
            .filter(|(_, state)| state.shard == shard)
            .for_each(|(lane, state)| lanes.add(*lane, state));
        Ok(lanes)
    }

    fn add(&mut self, lane: Lane, state: &LaneState) {
        self.next.insert((lane.stream, lane.partition), state.end);
        self.totals.events += state.events;
        self.totals.bytes += state.bytes;
    }
}
