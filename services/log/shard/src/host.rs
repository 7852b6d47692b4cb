//! Opens a node's shards from the volume and the index, looks them up by ID, and runs their background maintenance.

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

/// How long `close` waits for the shard tasks to finish.
const CLOSE_WITHIN: Duration = Duration::from_secs(2);
/// Maximum interval between checks of whether the index needs a flush.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// The index is flushed after this many new volume files, plus those started during the flush. Crash recovery rereads
/// these files, and a time limit alone would allow gigabytes.
const FILES_AHEAD: usize = 8;

/// Configuration of a [`ShardHost`].
#[derive(Clone, Copy, Debug)]
pub struct HostConfig {
    pub me: NodeId,
    /// Number of times that the node has started on this disk.
    pub boot: Boot,
    /// This node's region and its current incarnation.
    pub home: Origin,
    /// Number of shards of the local origin.
    pub shards: u16,
    /// Bytes of recent frames cached in memory, across all shards.
    pub tail_bytes: usize,
    /// Number of idempotent producers cached in memory for each shard.
    pub producers: usize,
    /// Maximum interval between index flushes, which bounds the replay after a restart.
    pub flush_every: Duration,
    /// Idle time after which a shard writes its applied mark to the volume, so that the mark survives a crash.
    pub mark_after: Duration,
}

/// Disk usage of a node's volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VolumeUse {
    /// Total size of the volume's files.
    pub bytes: u64,
    /// The part of `bytes` that is no longer needed.
    pub dead_bytes: u64,
    /// Bytes written since startup.
    pub written_bytes: u64,
    /// Number of released files that were reused since startup.
    pub reused_files: u64,
}

/// An error from opening a host or a shard.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The index cannot be read.
    #[error(transparent)]
    Index(#[from] IndexError),
    /// The node is shutting down.
    #[error("this node is closing its shards")]
    Closed,
    /// A checkpoint frame cannot be decoded.
    #[error("frame {1} of shard {0}: {2}")]
    Checkpoint(ShardId, Seq, &'static str),
}

/// Resources shared by all shard tasks.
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

/// Owns all shards of a node.
pub struct ShardHost {
    parts: Parts,
    shards: Mutex<HashMap<ShardId, ShardHandle>>,
    tasks: Mutex<Vec<JoinHandle<()>>>,
    promises: BTreeMap<ShardId, LeaderEpoch>,
    /// Whether the volume has a damaged area with unknown contents. A shard with no recovered data may have been stored
    /// there.
    hidden: bool,
    /// Set while `shards` is locked. Without it, a shard requested after closing would be opened as an empty one.
    closed: AtomicBool,
    drop_now: tokio::sync::Notify,
}

impl ShardHost {
    /// Opens the local origin's shards, and every shard known to the volume or the index, on the current tokio runtime.
    ///
    /// `on_fatal` must end the process: it is called when continuing could violate an invariant. `traces` is notified
    /// of each batch that this node stores as leader.
    ///
    /// # Errors
    /// [`OpenError`]. Damage is not an error. A shard that is damaged above its applied mark serves its applied frames
    /// and is in doubt. A shard that is damaged below the mark runs without the damaged frames until they are repaired.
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
                // A checkpoint is installed only after all earlier frames are applied, so they can safely be applied
                // again.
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

    /// Truncates the unapplied frames of a past incarnation before any reader can see them.
    fn give_up(&self, shard: ShardId, from: Seq) {
        tracing::warn!(%shard, %from, "the shard's incarnation has ended: discarding local frames above the applied mark");
        let entries = vec![Entry::Truncation { shard, from }];
        self.parts.writer.submit(Submission { shard, entries, done: Box::new(|_| {}) });
    }

    /// Returns the shard if it is open.
    pub fn get(&self, shard: ShardId) -> Option<ShardHandle> {
        self.shards.lock().get(&shard).cloned()
    }

    /// Returns the shard, opening it empty if this node has no data for it yet. Used to start mirroring another
    /// origin's shard.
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

    /// Returns the ID of the shard that stores the local origin's lane of a partition.
    pub fn home_shard_id(&self, stream: StreamId, partition: Partition) -> ShardId {
        let no = meridian_types::shard_of(stream, partition, self.parts.config.shards);
        ShardId { origin: self.parts.config.home, no }
    }

    /// Returns the shard that stores the local origin's lane of a partition, if it is open on this node.
    pub fn home_shard(&self, stream: StreamId, partition: Partition) -> Option<ShardHandle> {
        self.get(self.home_shard_id(stream, partition))
    }

    /// Returns all open shards, sorted by ID.
    pub fn all(&self) -> Vec<ShardHandle> {
        let mut all: Vec<ShardHandle> = self.shards.lock().values().cloned().collect();
        all.sort_by_key(|handle| handle.id);
        all
    }

    pub fn me(&self) -> NodeId {
        self.parts.config.me
    }

    /// Returns this node's region and its current incarnation.
    pub fn home(&self) -> Origin {
        self.parts.config.home
    }

    /// Returns a reader for the applied frames.
    pub fn reader(&self) -> Reader {
        self.parts.reader.clone()
    }

    /// Stores verified replacements for damaged frames, first in the volume and then in the index. Returns the number
    /// of frames.
    ///
    /// # Errors
    /// [`RepairError`].
    pub async fn store_again(&self, proven: Proven) -> Result<u64, RepairError> {
        self.parts.reader.store_again(&self.parts.writer, proven).await
    }

    /// Returns the total size of the volume.
    pub fn stored_bytes(&self) -> u64 {
        self.parts.volume.stored_bytes()
    }

    /// Returns the volume's space and write statistics.
    pub fn volume_use(&self) -> VolumeUse {
        let Parts { index, volume, writer, .. } = &self.parts;
        VolumeUse {
            bytes: volume.stored_bytes(),
            dead_bytes: index.dead_files().values().map(|dead| dead.bytes).sum(),
            written_bytes: writer.written_bytes(),
            reused_files: writer.reused_files(),
        }
    }

    /// Returns the bytes that are queued for the volume, across all shards.
    pub fn queued_bytes(&self) -> u64 {
        self.parts.writer.queued_bytes()
    }

    /// Returns whether the disk is down to its reserve, so that nothing can be appended for now.
    pub fn is_full(&self) -> bool {
        self.parts.writer.is_full()
    }

    /// Flushes the index periodically, and earlier under heavy writes. Never returns.
    pub async fn keep_flushing(&self) {
        let flush_every = self.parts.config.flush_every;
        let mut ticks = tokio::time::interval(flush_every.min(LOOK_EVERY));
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let replay_points = self.parts.writer.replay_points();
        let (mut last, mut last_at, mut kept_back) = (Seq::ZERO.0, Instant::now(), 0);
        loop {
            ticks.tick().await;
            // Files still pending after a flush have frames that are not applied yet, or never will be. They must not
            // trigger the next flush.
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

    /// Enforces retention and reclaims disk space until a fatal error occurs. Calls `on_report` with the outcome of
    /// each pass.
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

    /// Makes [`ShardHost::run_cleaner`] start its next pass immediately.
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
        // Frames must be durably applied before their file is compacted.
        self.flush_index().await;
        let begun = Instant::now();
        for file in due {
            // Do not delay the next scan. The remaining files will still be due then.
            if begun.elapsed() > config.every {
                break;
            }
            match blocking(dropping, move |dropping| dropping.settle(file)).await {
                Ok(settled) => told(settled),
                Err(error @ SettleError::Index(_)) => return Err(error),
                // Continue with the other files.
                Err(error) => tracing::warn!(file, %error, "failed to reclaim space in a volume file"),
            }
        }
        if !dropping.lock().is_worth_releasing() {
            return Ok(());
        }
        self.flush_index().await;
        let gone = blocking(dropping, |dropping| Ok(dropping.release())).await?;
        // Flush again, so that the next recovery starts after the released files.
        self.flush_index().await;
        tokio::time::sleep(config.grace).await;
        blocking(dropping, move |dropping| Ok(dropping.remove(&gone)?)).await
    }

    /// Flushes the index and waits for the flush to complete.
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
        // A handle that is still in use keeps its task alive. That is harmless, because the process is exiting.
        let all = futures::future::join_all(tasks);
        if tokio::time::timeout(CLOSE_WITHIN, all).await.is_err() {
            tracing::debug!("some shard tasks are still in use");
        }
        self.flush_index().await;
    }
}

/// Runs `work` on the blocking thread pool.
async fn blocking<T: Default + Send + 'static>(
    dropping: &Arc<Mutex<Dropping>>,
    work: impl FnOnce(&mut Dropping) -> Result<T, SettleError> + Send + 'static,
) -> Result<T, SettleError> {
    let dropping = dropping.clone();
    let done = tokio::task::spawn_blocking(move || work(&mut dropping.lock())).await;
    // A join error means that the node is shutting down.
    done.unwrap_or_else(|_| Ok(T::default()))
}

/// The next offsets and totals of a shard's lanes, according to the index.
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
