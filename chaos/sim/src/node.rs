//! A simulated node: its persistent state and its running process.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use meridian_metadata::catalog::Catalog;
use meridian_metadata::driver::Heartbeat;
use meridian_metadata::placement::Placement;
use meridian_mirror::{ConnectionId, Connections, DurableBoard, Feed};
use meridian_shard::behind::Behind;
use meridian_shard::{Home, LogPoint, Opening, ReadError, Reader, Recovery, Replica, Totals, frame_effects};
use meridian_storage::index::{FrameEffects, Index, IndexError, MemoryKeyValue};
use meridian_storage::{
    Disk, DiskIdentity, Dropped, Entry, Frame, FrameKind, Place, Recovered, RecoveredShard, ReplayPoint,
    SimDisk, Volume, VolumeConfig, VolumeError,
};
use meridian_types::mutant::{self, Mutant};
use meridian_types::{
    Boot, ClusterUuid, DiskUuid, Hlc, LeaderEpoch, NodeId, Offset, Origin, Partition, Seq, ShardId, StreamId,
    Timestamp,
};
use uuid::Uuid;

use crate::check::Laws;
use crate::check::stored::StoredLog;
use crate::host::{Host, Unapplied};
use crate::queue::Queue;
use crate::settler::Settler;

/// Number of idempotent producers that a shard caches. Small, so that lookups reach the index.
const PRODUCERS: usize = 3;
pub const CLUSTER: ClusterUuid = ClusterUuid(Uuid::from_u128(7));

/// The state of a node that survives process restarts.
pub struct Node {
    pub id: NodeId,
    /// Index of the node's region.
    pub region: usize,
    pub disk: SimDisk,
    pub kv: Arc<MemoryKeyValue>,
    pub boot: u64,
    /// Clock skew in milliseconds.
    pub skew: i64,
    /// Model of the logs synced to this node's disk, for the checkers.
    pub stored: BTreeMap<ShardId, StoredLog>,
    /// The node's view of its region's placement, after `placement_applied` commands.
    pub placement: Placement,
    pub applied: usize,
    /// The node's view of the catalog, after `catalog_applied` commands.
    pub catalog: Catalog,
    pub learnt: usize,
    /// Origin under which the node's process writes.
    pub home: Origin,
    pub group: usize,
    pub process: Option<Process>,
    /// Like `stored`, but including the round that was being written when the process stopped.
    pub in_flight: BTreeMap<ShardId, StoredLog>,
    /// Time until which the process is paused.
    pub frozen_until: u64,
    /// Whether the disk has no space for another file.
    pub full: bool,
    /// Whether bits have been flipped on the disk.
    pub flipped: bool,
    /// Last synced round. Its intact header proves that all earlier rounds were synced.
    pub proven: u64,
}

/// The state of a node that is lost when its process stops.
pub struct Process {
    pub life: u64,
    pub boot: Boot,
    pub volume: Volume,
    pub index: Arc<Index>,
    pub reader: Reader,
    pub hosts: BTreeMap<ShardId, Host>,
    pub queue: Queue,
    pub round_due: bool,
    /// Progress of file settling, used when retention is enabled.
    pub settler: Settler,
    /// An entry being written outside the queue.
    pub aside: Option<Entry>,
    pub next_request: u64,
    /// Incoming links, by source region index.
    pub links: BTreeMap<usize, SinkLink>,
    /// Sessions of mirrors that read from this node, by connection ID.
    pub sessions: BTreeMap<u64, Session>,
    pub board: DurableBoard,
    /// Each node's last heartbeat and its arrival time, used to initialise a driver that starts here.
    pub heard: BTreeMap<NodeId, (Heartbeat, Timestamp)>,
    /// Delivery time of the latest sync notification, which keeps notifications in order.
    pub synced_at: u64,
    /// Whether damage hides part of the volume, so that a shard with no recovered frames may have had some.
    pub hidden: bool,
}

/// The mirror's end of a link.
pub struct SinkLink {
    pub core: Connections,
    /// Open connections, with their simulated connection IDs.
    pub open: BTreeMap<ConnectionId, u64>,
    /// Connections being opened, with the ID of the current attempt.
    pub opening: BTreeMap<NodeId, u64>,
    /// Number of attempts to open the main connection.
    pub attempts: u32,
}

/// The source's end of a link.
pub struct Session {
    pub feed: Feed,
    pub to: NodeId,
    pub to_region: usize,
}

impl Node {
    /// Creates a node with an empty disk.
    pub fn new(id: NodeId, region: usize, seed: u64, (catalog, learnt): (Catalog, usize)) -> Self {
        let disk = SimDisk::new(seed ^ (u64::from(id.0) << 40));
        let uuid = disk_uuid(id);
        DiskIdentity::format_as(&disk, CLUSTER, id, uuid, [7; 16]).expect("an empty disk can be formatted");
        Self {
            id,
            region,
            disk,
            kv: Arc::new(MemoryKeyValue::new()),
            boot: 0,
            skew: 0,
            stored: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            placement: Placement::default(),
            applied: 0,
            catalog,
            learnt,
            home: Origin::default(),
            group: 0,
            process: None,
            frozen_until: 0,
            full: false,
            flipped: false,
            proven: 0,
        }
    }

    pub fn is_up(&self) -> bool {
        self.process.is_some()
    }

    /// Starts a process the way the production shard host opens. `shards` lists the shards that every node opens.
    ///
    /// # Errors
    /// The reason why startup failed. On an undamaged disk this is a violation.
    pub(crate) fn start(
        &mut self,
        life: u64,
        config: VolumeConfig,
        shards: &[ShardId],
        laws: &Laws,
    ) -> Result<Started, String> {
        self.boot += 1;
        let home = self.home;
        let index = Arc::new(Index::open(self.kv.clone()).map_err(|e| e.to_string())?);
        let applied = |shard| index.applied(shard).ok().flatten().map_or(Seq::ZERO, |mark| mark.seq);
        let disk: Arc<dyn Disk> = Arc::new(self.disk.clone());
        // Damage in skipped files is only detected on read, and the simulation does not read everything, so a damaged
        // disk is replayed in full.
        let replay_point = ReplayPoint::of(&index).map_err(|e| e.to_string())?.filter(|_| !self.flipped);
        let (volume, recovered) = Volume::open_at(disk, config, replay_point.as_ref(), &applied)
            .map_err(|e: VolumeError| e.to_string())?;
        self.proven = volume.next_round() - 1;
        let reader = Reader::new(index.clone(), volume.reader());
        let mut process = Process {
            life,
            boot: Boot(self.boot),
            volume,
            index,
            reader,
            hosts: BTreeMap::new(),
            queue: Queue::default(),
            round_due: false,
            settler: Settler::default(),
            aside: None,
            next_request: 0,
            links: BTreeMap::new(),
            sessions: BTreeMap::new(),
            board: DurableBoard::default(),
            heard: BTreeMap::new(),
            synced_at: 0,
            hidden: recovered.hidden,
        };
        let mut ids: Vec<ShardId> =
            recovered.shards.keys().chain(recovered.promises.keys()).chain(shards).copied().collect();
        ids.extend(process.index.shards().map_err(|e| e.to_string())?.into_iter().map(|(shard, _)| shard));
        ids.sort_unstable();
        ids.dedup();
        let mut replayed = 0;
        for id in ids {
            let (host, count) =
                process.recover(self.id, id, home, &recovered, (self.stored.get(&id), laws))?;
            replayed += count;
            if let Some(from) = host.gives_up {
                process.queue.give_up(id, from);
            }
            process.hosts.insert(id, host);
        }
        self.process = Some(process);
        Ok(Started { recovered, replayed })
    }
}

/// The result of recovery at startup.
pub struct Started {
    pub recovered: Recovered,
    pub replayed: u64,
}

/// Returns the UUID of a node's disk.
pub fn disk_uuid(id: NodeId) -> DiskUuid {
    DiskUuid(Uuid::from_u128(u128::from(id.0) + 1_000))
}

impl Process {
    /// Returns a shard's host, creating an empty one if needed.
    pub fn ensure(&mut self, me: NodeId, id: ShardId, home: Origin) -> &mut Host {
        let (boot, hidden) = (self.boot, self.hidden);
        self.hosts.entry(id).or_insert_with(|| {
            let mut replica =
                Replica::recover(id, me, boot, home_of(id, home), Recovery::default(), PRODUCERS);
            if let Some(from) = Opening::of(None, Seq::ZERO, hidden, false).unsure {
                replica.set_unsure(from);
            }
            host(id, home, replica)
        })
    }

    fn recover(
        &self,
        me: NodeId,
        id: ShardId,
        home: Origin,
        recovered: &Recovered,
        (stored, laws): (Option<&StoredLog>, &Laws),
    ) -> Result<(Host, u64), String> {
        let error = |e: &dyn std::fmt::Display| format!("shard {id}: {e}");
        let promised = recovered.promises.get(&id).map_or(LeaderEpoch(0), |promise| promise.epoch);
        let mut host = self.indexed(me, id, home, promised).map_err(|e| error(&e))?;
        let applied_seq = host.replica.marks().applied;
        let found = recovered.shards.get(&id).cloned().map(|found| match mutant::is(Mutant::MarkForgotten) {
            true => RecoveredShard { applied: Seq::ZERO, ..found },
            false => found,
        });
        let found = found.as_ref();
        if let Some(found) = found {
            self.reader.relocate(id, &found.moved).map_err(|e| error(&e))?;
        }
        if laws.kept.lanes().next().is_some() {
            self.check_lanes(id).map_err(|e| error(&e))?;
        }
        let is_past = Opening::is_past(id, home, promised);
        let mut opening =
            Opening::of(found, applied_seq, recovered.hidden, is_past && !mutant::is(Mutant::PastIsReplayed));
        host.is_past = is_past;
        (host.view, host.has_dropped) = self.applied_log(id, applied_seq, &opening, (stored, laws))?;
        let mut replayed = 0;
        for (seq, place) in std::mem::take(&mut opening.replay) {
            let frame = self.volume.reader().read_expecting(place, id, seq).map_err(|e| error(&e))?;
            if frame.header.kind == FrameKind::Checkpoint {
                // As in production startup: all earlier frames had been applied when the checkpoint was accepted.
                let before: Vec<FrameEffects> = host.unapplied.drain(..).map(|frame| frame.effects).collect();
                self.index.apply(id, &before).map_err(|e| error(&e))?;
                let run = Dropped::of(&frame).map_err(|e| error(&e))?;
                self.index.skip(id, &run, place).map_err(|e| error(&e))?;
                laws.kept.stands_for(&laws.truth, &format!("node {me}"), id, &run)?;
                let mut view = std::mem::take(&mut host.view);
                view.extend_from_slice(laws.truth.between(id, run.first(), run.last()));
                let anew = self.indexed(me, id, home, promised).map_err(|e| error(&e))?;
                host = Host { view, is_past, has_dropped: true, skipped: run.last(), ..anew };
                continue;
            }
            let effects = frame_effects(&frame, place);
            if let Err(fault) = host.replica.replay(&frame) {
                if recovered.damage.is_empty() {
                    return Err(error(&fault));
                }
                opening.breaks_at(seq);
                break;
            }
            host.unapplied.push_back(Unapplied { effects, flushed: true });
            host.view.push(frame);
            replayed += 1;
        }
        if let Some(from) = opening.unsure {
            host.replica.set_unsure(from);
        }
        host.gives_up = opening.give_up;
        if opening.promise_hidden {
            host.replica.set_promise_hidden();
        }
        host.was_applied = found.map_or(Seq::ZERO, |found| found.applied);
        for range in opening.damaged.iter() {
            self.reader.quarantine().add(id, range);
        }
        Ok((host, replayed))
    }

    /// Checks that the lane index and the log index agree on each frame's location. Used when retention deletes events.
    fn check_lanes(&self, id: ShardId) -> Result<(), Box<dyn std::error::Error>> {
        let places: BTreeMap<Seq, Place> = self.index.places(id, Seq(1), usize::MAX)?.into_iter().collect();
        for (lane, state) in self.index.all_lanes()?.into_iter().filter(|(_, state)| state.shard == id) {
            for frame in self.index.read_lane(lane, state.start, usize::MAX)? {
                if places.get(&frame.seq) != Some(&frame.place) {
                    let what = format!(
                        "{lane} offers {} at {:?}, which its log has not",
                        frame.base_offset, frame.place
                    );
                    return Err(what.into());
                }
            }
        }
        Ok(())
    }

    /// Builds a shard's host from the index alone.
    fn indexed(
        &self,
        me: NodeId,
        id: ShardId,
        home: Origin,
        promised: LeaderEpoch,
    ) -> Result<Host, IndexError> {
        let applied = self.index.applied(id)?;
        let mut lanes: BTreeMap<(StreamId, Partition), Offset> = BTreeMap::new();
        let mut totals = Totals::default();
        for (lane, state) in self.index.all_lanes()? {
            if state.shard == id {
                lanes.insert((lane.stream, lane.partition), state.end);
                totals.events += state.events;
                totals.bytes += state.bytes;
            }
        }
        let recovery = Recovery { applied, lanes, promised };
        let replica = Replica::recover(id, me, self.boot, home_of(id, home), recovery, PRODUCERS);
        let applied_hlc = applied.map_or(Hlc::ZERO, |mark| mark.hlc);
        Ok(Host { totals, applied_hlc, ..host(id, home, replica) })
    }

    /// Reads the applied part of a log for the checkers, and returns whether any frames were deleted. Only frames that
    /// recovery found damaged may be unreadable. Damaged and deleted frames are filled in from the checkers' models.
    fn applied_log(
        &self,
        id: ShardId,
        applied: Seq,
        opening: &Opening,
        (stored, laws): (Option<&StoredLog>, &Laws),
    ) -> Result<(Vec<Frame>, bool), String> {
        // Use a separate reader, so that damage found here stays unknown to the process.
        let reader = Reader::new(self.index.clone(), self.volume.reader());
        let (mut view, mut has_dropped, mut from) = (Vec::new(), false, Seq(1));
        while from <= applied {
            let frames = match reader.frames(id, from, 1 << 20) {
                Err(ReadError::Volume(_)) if opening.damaged.contains(from) => {
                    let at = usize::try_from(from.0 - 1).unwrap_or(usize::MAX);
                    stored.and_then(|log| log.frames.get(at)).cloned().into_iter().collect()
                }
                read => read.map_err(|e| format!("shard {id}: frame {from} cannot be read: {e}"))?,
            };
            let Some(last) = frames.last() else {
                return Err(format!("shard {id}: frame {from} is not there"));
            };
            from = last.header.last_seq().next();
            for frame in frames {
                if frame.header.kind == FrameKind::Checkpoint {
                    let run = Dropped::of(&frame)?;
                    laws.kept.stands_for(&laws.truth, "this node", id, &run)?;
                    has_dropped = true;
                    let first = Seq(view.len() as u64 + 1);
                    view.extend_from_slice(laws.truth.between(id, first, run.last()));
                } else {
                    view.push(frame);
                }
            }
        }
        Ok((view, has_dropped))
    }

    /// Moves the replica's pending entries to the write queue.
    pub fn submit(&mut self, shard: ShardId) {
        let Some(host) = self.hosts.get_mut(&shard) else { return };
        if !host.to_submit.is_empty() {
            host.mark(shard);
            let mut entries: Vec<Entry> = std::mem::take(&mut host.to_submit);
            if let from @ Some(_) = host.replica.doubt_to_write()
                && !mutant::is(Mutant::DoubtNotWritten)
            {
                entries.insert(0, Entry::Doubt { shard, from });
            }
            self.queue.frames(shard, entries);
        }
    }

    /// Returns up to `max` frames starting at `from`, for sending to a follower. A checkpoint replaces deleted frames.
    pub fn log_from(&self, shard: ShardId, from: Seq, max: usize) -> Vec<Frame> {
        let Some(host) = self.hosts.get(&shard) else { return Vec::new() };
        if !host.has_dropped || from > host.replica.marks().applied {
            return host.log_from(from, max);
        }
        // A read that hits damage returns nothing and is retried later.
        let mut frames = self.reader.frames(shard, from, 1 << 16).unwrap_or_default();
        frames.truncate(max);
        frames
    }

    /// Returns the newest applied frame at or below `seq` whose epoch is at most `epoch`, or `None` if it cannot be
    /// read.
    pub fn newest(&self, shard: ShardId, seq: Seq, epoch: meridian_types::LogEpoch) -> Option<LogPoint> {
        self.reader.newest(shard, seq, epoch).ok()
    }

    /// Returns whether the process knows of no damaged frames and no log is in doubt.
    pub fn is_sound(&self) -> bool {
        self.reader.quarantine().first_of_each().is_empty()
            && self.hosts.values().all(|host| host.replica.unsure_from().is_none())
    }
}

fn home_of(id: ShardId, home: Origin) -> Home {
    if id.origin == home { Home::Origin } else { Home::Copy }
}

fn host(id: ShardId, home: Origin, replica: Replica) -> Host {
    let (seen, marked) = (replica.marks().committed, replica.marks().applied);
    Host {
        home: home_of(id, home),
        replica,
        unapplied: VecDeque::new(),
        view: Vec::<Frame>::new(),
        to_submit: Vec::new(),
        marked,
        marking: false,
        totals: Totals::default(),
        applied_hlc: Hlc::ZERO,
        fault: None,
        fences: Vec::new(),
        answers: BTreeMap::new(),
        pumps: BTreeMap::new(),
        set: None,
        counted: Default::default(),
        seen,
        showing: false,
        asking: false,
        gives_up: None,
        was_applied: Seq::ZERO,
        is_past: false,
        behind: Behind::default(),
        going_on: false,
        has_dropped: false,
        skipped: Seq::ZERO,
    }
}
