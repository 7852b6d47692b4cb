//! Tests trimming, compaction and file release across power cuts, with and without the index.
//!
//! Each shard has one retained lane, one quickly trimmed lane and occasional truncated frames. The power is cut at any
//! disk operation. Afterwards, retained data reads back unchanged, lane ends and producer state are preserved, no
//! truncated frame reappears, and every gap in the log is covered by a checkpoint.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use meridian_storage::index::{
    FrameEffects, Index, MemoryKeyValue, PRODUCER_BATCHES, ProducerBatch, ProducerState, RememberedBatch,
    Settled,
};
use meridian_storage::settling::Settling;
use meridian_storage::{
    Chain, Disk, DiskIdentity, Dropped, Entry, Frame, FrameHeader, FrameKind, KeptRow, Place, PowerLoss,
    Recovered, ReplayPoint, ReplayPoints, SimDisk, Volume, VolumeConfig, WriteError,
};
use meridian_types::{
    Boot, ClusterUuid, DiskUuid, Hlc, Lane, LeaderEpoch, LogEpoch, NodeId, Offset, Origin, Partition,
    ProducerEpoch, ProducerId, RegionId, Seq, ShardId, ShardNo, StreamId, TenantId, Timestamp,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const SHARDS: u16 = 2;
const SEEDS: u64 = 100;
const LIVES: u64 = 5;
const KEPT: StreamId = StreamId(1);
const SHORT: StreamId = StreamId(2);
const CONFIG: VolumeConfig =
    VolumeConfig { file_bytes: 64 << 10, max_round_bytes: 32 << 10, stock: 0, reserve_bytes: 0 };

#[derive(Default)]
struct Found {
    settled: u64,
    released: u64,
    reused: usize,
    without_index: u64,
    passed: u64,
    read: u64,
}

struct World {
    seed: u64,
    rng: StdRng,
    disk: SimDisk,
    kv: Arc<MemoryKeyValue>,
    index: Index,
    replay_points: ReplayPoints,
    /// Every frame ever synced, in seq order.
    logs: BTreeMap<ShardId, Vec<Frame>>,
    /// Chain hashes of the truncated frames.
    truncated: BTreeSet<[u8; 16]>,
    found: Found,
}

#[test]
fn what_is_kept_outlives_settling_and_power_cuts() {
    let mut found = Found::default();
    for seed in seeds() {
        let mut world = World::new(seed, std::mem::take(&mut found));
        for _ in 0..LIVES {
            world.live();
            if world.rng.random_bool(0.5) {
                world.index.flush().expect("a flush");
            }
            let losses = [PowerLoss::Nothing, PowerLoss::Everything, PowerLoss::Any];
            let loss = losses[world.rng.random_range(0..3)];
            world.end(Some(loss));
        }
        let mut volume = world.recover();
        world.append(&mut volume).expect("append");
        found = world.found;
    }
    let Found { settled, released, reused, without_index, passed, read } = found;
    let all = [settled, released, reused as u64, without_index, passed, read];
    assert!(std::env::var("MERIDIAN_SEED").is_ok() || all.iter().all(|count| *count > SEEDS / 2), "{all:?}");
}

/// Kills the process or cuts the power at each disk operation of compaction and release in turn.
#[test]
fn any_step_of_settling_can_be_the_last() {
    let seed = seeds().start;
    for loss in [None, Some(PowerLoss::Nothing), Some(PowerLoss::Any)] {
        for step in 1.. {
            let mut world = World::new(seed, Found::default());
            let mut volume = world.recover();
            for _ in 0..12 {
                world.append(&mut volume).expect("append");
                world.append_in_vain(&mut volume).expect("append and truncate");
            }
            world.trim(SHORT, 20);
            world.disk.crash_at(world.disk.ops() + step);
            let settled = world.settle(&mut volume, 1);
            if !world.disk.crashed() {
                assert!(
                    settled.is_ok() && world.found.released > 1 && step > 10,
                    "{settled:?}, {step} steps"
                );
                break;
            }
            drop(volume);
            world.end(loss);
            let mut volume = world.recover();
            world.append(&mut volume).expect("append");
            world.settle(&mut volume, 1).expect("compact");
            drop(volume);
            world.end(loss);
            world.recover();
        }
    }
}

/// A volume that is trimmed and compacted continuously does not grow.
#[test]
fn the_volume_stays_small() {
    let mut world = World::new(7, Found::default());
    let mut volume = world.recover();
    for round in 0..3_000 {
        world.append(&mut volume).expect("append");
        if round % 20 == 0 {
            world.trim(SHORT, 20);
            world.settle(&mut volume, 1).expect("compact");
        }
    }
    let live: u64 =
        shards().flat_map(|shard| world.live_frames(shard)).map(|frame| frame.encoded_len() as u64).sum();
    let held = volume.reader().stored_bytes();
    // Rounds are padded to blocks; the frames are small here.
    assert!(held < 3 * live + 8 * CONFIG.file_bytes, "{held} bytes hold {live}");
}

/// A replica removed from its set may hold frames that are never applied. Once truncated, they do not pin a file.
#[test]
fn what_was_truncated_keeps_no_file() {
    let mut world = World::new(7, Found::default());
    let mut volume = world.recover();
    let frame = next_frame(left(), &[], &mut world.rng);
    volume.write_round(&[Entry::Frame(frame)]).expect("write round");
    let (file, _) = volume.reader().end();
    while volume.reader().end().0 == file {
        world.append(&mut volume).expect("append");
    }
    world.trim(SHORT, 0);
    world.settle(&mut volume, 1).expect("compact");
    assert_eq!(world.found.released, 0, "it may yet be committed");
    volume.write_round(&[Entry::Truncation { shard: left(), from: Seq(1) }]).expect("write truncation");
    world.settle(&mut volume, 1).expect("compact");
    assert_eq!(world.found.released, 1);
    drop(volume);
    assert!(world.recover().ends().get(&left()).is_none_or(|end| *end == Seq::ZERO));
}

/// Earlier replay points wait for truncated frames that are never applied, but must not block later points.
#[test]
fn what_was_truncated_keeps_no_replay_point_back() {
    for files in [1, 300] {
        let mut world = World::new(7, Found::default());
        let mut volume = world.open(None).0;
        let frame = next_frame(left(), &[], &mut world.rng);
        volume.write_round(&[Entry::Frame(frame)]).expect("write round");
        for _ in 0..files {
            volume.release(&[], &[]).expect("roll to a new file");
        }
        let replay_points = volume.replay_points();
        replay_points.keep_in(&world.index, false).expect("an index");
        let passed = |world: &World| {
            let kept = ReplayPoint::of(&world.index).expect("an index");
            world.open(kept.as_ref()).1.files_passed
        };
        assert_eq!(passed(&world), 0, "it may yet be committed");
        volume.write_round(&[Entry::Truncation { shard: left(), from: Seq(1) }]).expect("write truncation");
        volume.release(&[], &[]).expect("roll to a new file");
        replay_points.keep_in(&world.index, false).expect("an index");
        assert_eq!(passed(&world), files + 1);
        assert_eq!(replay_points.waiting(), 0, "those before it are of no use any more");
    }
}

/// A recovery that starts after a truncation still knows of it: the truncated frames pin no file, and do not reappear
/// when the record's file is released.
#[test]
fn what_was_truncated_before_a_start_stays_so() {
    let mut world = World::new(7, Found::default());
    let mut volume = world.open(None).0;
    let frame = next_frame(left(), &[], &mut world.rng);
    volume.write_round(&[Entry::Frame(frame)]).expect("write round");
    let (holding, _) = volume.reader().end();
    volume.release(&[], &[]).expect("roll to a new file");
    let (telling, _) = volume.reader().end();
    volume.write_round(&[Entry::Truncation { shard: left(), from: Seq(1) }]).expect("write truncation");
    drop(volume);

    let (mut volume, _) = world.open(None);
    volume.release(&[], &[]).expect("roll to a new file");
    volume.replay_points().keep_in(&world.index, false).expect("an index");
    drop(volume);

    let kept = ReplayPoint::of(&world.index).expect("an index");
    let (mut volume, recovered) = world.open(kept.as_ref());
    assert_eq!(recovered.files_passed, 2);
    let reader = volume.reader();
    let settling = |file, ends: &BTreeMap<ShardId, Seq>| {
        let scanned = reader.scan(file).expect("scan file").expect("a file");
        Settling::of(&scanned, ends, &world.index, &reader).expect("plan compaction")
    };
    assert!(settling(holding, &BTreeMap::new()).is_none(), "a writer that has ended knows of no log");
    assert!(settling(holding, &volume.ends()).is_some(), "it is held for ever");
    let last_round = settling(telling, &volume.ends()).expect("records alone").last_round();
    let gone = volume.release(&[(telling, last_round)], &[]).expect("release file");
    assert_eq!(gone, [telling]);
    volume.give_back(telling).expect("recycle file");
    drop(volume);
    let (_, recovered) = world.open(None);
    assert!(recovered.damage.is_empty() && recovered.shards[&left()].frames.is_empty(), "{recovered:?}");
}

/// A checkpoint may cover a released frame and the next one, whose file still exists. That frame does not chain to the
/// truncated frame before it, which is not damage.
#[test]
fn what_a_checkpoint_stands_for_may_still_be_there() {
    let mut world = World::new(7, Found::default());
    let mut volume = world.open(None).0;
    let in_vain = next_frame(left(), &[], &mut world.rng);
    let first = next_frame(left(), &[], &mut world.rng);
    let second = next_frame(left(), std::slice::from_ref(&first), &mut world.rng);
    let mut both = Dropped::new(&first.header, Timestamp(1));
    both.add(&second.header, Timestamp(1));

    volume.write_round(&[Entry::Frame(in_vain)]).expect("write round");
    volume.release(&[], &[]).expect("roll to a new file");
    let (telling, _) = volume.reader().end();
    let truncation = Entry::Truncation { shard: left(), from: Seq(1) };
    volume.write_round(&[truncation, Entry::Frame(first)]).expect("write truncation");
    volume.release(&[], &[]).expect("roll to a new file");
    let last_round = volume.next_round() - 1;
    let settled = [Entry::Frame(second), Entry::Moved(both.frame())];
    let places = volume.write_round(&settled).expect("write round");
    assert_eq!(volume.release(&[(telling, last_round)], &[]).expect("release file"), [telling]);
    volume.give_back(telling).expect("recycle file");
    drop(volume);

    let (_, recovered) = world.open(None);
    let found = &recovered.shards[&left()];
    assert!(recovered.damage.is_empty() && found.missing.is_empty(), "{recovered:?}");
    assert_eq!((found.unsure_from, found.end), (None, Seq(2)));
    assert_eq!(found.frames, [(Seq(1), places[1].expect("a place"))], "the checkpoint alone");
}

/// Returns a shard whose local replica was removed from its set.
fn left() -> ShardId {
    ShardId { origin: Origin::first(RegionId(1)), no: ShardNo(SHARDS) }
}

fn seeds() -> std::ops::Range<u64> {
    let one = std::env::var("MERIDIAN_SEED").ok().and_then(|seed| seed.parse().ok());
    one.map_or(0..SEEDS, |seed: u64| seed..seed + 1)
}

fn shards() -> impl Iterator<Item = ShardId> {
    (0..SHARDS).map(|no| ShardId { origin: Origin::first(RegionId(1)), no: ShardNo(no) })
}

fn lane(shard: ShardId, stream: StreamId) -> Lane {
    Lane { stream, partition: Partition(u32::from(shard.no.0)), origin: shard.origin }
}

impl World {
    fn new(seed: u64, found: Found) -> Self {
        let disk = SimDisk::new(seed);
        let (cluster, uuid) = (ClusterUuid::default(), DiskUuid::default());
        DiskIdentity::format_as(&disk, cluster, NodeId(1), uuid, [7; 16]).expect("format disk");
        let kv = Arc::new(MemoryKeyValue::new());
        let index = Index::open(kv.clone()).expect("create index");
        let (rng, replay_points) = (StdRng::seed_from_u64(seed), ReplayPoints::default());
        let (logs, truncated) = Default::default();
        Self { seed, rng, disk, kv, index, replay_points, logs, truncated, found }
    }

    /// Opens the volume without the replay that a shard does at startup.
    fn open(&self, replay_point: Option<&ReplayPoint>) -> (Volume, Recovered) {
        let disk = Arc::new(self.disk.clone());
        Volume::open_at(disk, CONFIG, replay_point, &|_| Seq::ZERO).expect("open volume")
    }

    fn live(&mut self) {
        let mut volume = self.recover();
        self.disk.crash_at(self.disk.ops() + self.rng.random_range(20..250));
        loop {
            if self.append(&mut volume).is_err() {
                return;
            }
            if self.rng.random_bool(0.2) && self.append_in_vain(&mut volume).is_err() {
                return;
            }
            if self.rng.random_bool(0.3) {
                let keep = self.rng.random_range(0..10);
                self.trim(SHORT, keep);
            }
            if self.rng.random_bool(0.2) {
                self.replay_points.keep_in(&self.index, false).expect("save replay point");
                self.index.flush().expect("a flush");
            }
            if self.rng.random_bool(0.3) && self.settle(&mut volume, 0).is_err() {
                return;
            }
        }
    }

    fn append(&mut self, volume: &mut Volume) -> Result<(), WriteError> {
        self.append_to(volume, shards())
    }

    /// Writes uncommitted frames, then frames of other shards, and then truncates the uncommitted ones.
    fn append_in_vain(&mut self, volume: &mut Volume) -> Result<(), WriteError> {
        let of: Vec<ShardId> = shards().collect();
        let at = self.rng.random_range(0..of.len());
        let mut log = self.logs.get(&of[at]).cloned().unwrap_or_default();
        let from = log.last().map_or(Seq(1), |last| last.header.seq.next());
        let before = log.len();
        for _ in 0..self.rng.random_range(1..6) {
            log.push(next_frame(of[at], &log, &mut self.rng));
        }
        let entries: Vec<Entry> = log.drain(before..).map(Entry::Frame).collect();
        volume.write_round(&entries)?;
        for _ in 0..self.rng.random_range(0..8) {
            self.append_to(volume, of.iter().copied().filter(|shard| *shard != of[at]))?;
        }
        volume.write_round(&[Entry::Truncation { shard: of[at], from }])?;
        self.truncated.extend(entries.iter().filter_map(|entry| match entry {
            Entry::Frame(frame) => Some(frame.header.chain.0),
            _ => None,
        }));
        Ok(())
    }

    fn append_to(
        &mut self,
        volume: &mut Volume,
        shards: impl Iterator<Item = ShardId>,
    ) -> Result<(), WriteError> {
        let mut entries = Vec::new();
        for shard in shards {
            let log = self.logs.entry(shard).or_default();
            for _ in 0..self.rng.random_range(0..5) {
                let frame = next_frame(shard, log, &mut self.rng);
                log.push(frame.clone());
                entries.push(Entry::Frame(frame));
            }
            if self.rng.random_bool(0.05) {
                let (epoch, boot) = (LeaderEpoch(self.rng.random()), Boot(1));
                entries.push(Entry::Promise(meridian_storage::Promise { shard, epoch, boot }));
            }
        }
        match volume.write_round(&entries) {
            Ok(places) => {
                for (entry, place) in entries.iter().zip(places) {
                    if let (Entry::Frame(frame), Some(place)) = (entry, place) {
                        self.waiting(frame, place);
                    }
                }
                Ok(())
            }
            Err(error) => {
                for entry in entries.iter().rev() {
                    if let Entry::Frame(frame) = entry {
                        self.logs.entry(frame.header.shard_id()).or_default().pop();
                    }
                }
                Err(error)
            }
        }
    }

    fn waiting(&mut self, frame: &Frame, place: Place) {
        self.index.apply(frame.header.shard_id(), &[effects(frame, place)]).expect("apply frame");
    }

    /// Trims a stream's lanes down to their newest events.
    fn trim(&mut self, stream: StreamId, keep: u64) {
        for shard in shards() {
            let lane = lane(shard, stream);
            let Some(state) = self.index.lane(lane).expect("a lane") else { continue };
            let before = Offset(state.end.0.saturating_sub(keep));
            while self.index.trim(lane, before, Timestamp(1)).expect("a trim").more {}
        }
    }

    /// Compacts and releases the files with the most dead bytes.
    fn settle(&mut self, volume: &mut Volume, least: u64) -> Result<(), WriteError> {
        let reader = volume.reader();
        let (last, _) = reader.end();
        self.index.flush().expect("a flush");
        let mut dead: Vec<_> = self.index.dead_files().into_iter().filter(|(file, _)| *file < last).collect();
        dead.sort_by_key(|(_, dead)| std::cmp::Reverse(dead.bytes));
        let mut empty = Vec::new();
        for (file, _) in dead.into_iter().take(if least > 0 { 100 } else { 2 }) {
            let Some(scanned) = reader.scan(file).ok().flatten() else { continue };
            let settling =
                Settling::of(&scanned, &volume.ends(), &self.index, &reader).expect("plan compaction");
            let Some(mut settling) = settling else { continue };
            let last_round = settling.last_round();
            while let Some(step) = settling.next(&reader, 8 << 10).expect("read compaction step") {
                let places = volume.write_round(&step.entries)?;
                let shard = step.shard;
                self.index.settle(shard, &step.settled(&places), Timestamp(1)).expect("an index");
            }
            self.found.settled += 1;
            empty.push((file, last_round));
        }
        if empty.is_empty() {
            return Ok(());
        }
        self.replay_points.keep_in(&self.index, false).expect("save replay point");
        self.index.flush().expect("a flush");
        let applied: Vec<_> =
            self.index.shards().expect("marks").into_iter().map(|(id, mark)| (id, mark.seq)).collect();
        let gone = volume.release(&empty, &applied)?;
        self.found.released += gone.len() as u64;
        if self.rng.random_bool(0.7) {
            self.replay_points.keep_in(&self.index, false).expect("save replay point");
            self.index.flush().expect("a flush");
        }
        for file in gone {
            volume.give_back(file).map_err(WriteError::Fatal)?;
            self.index.forget_file(file).expect("an index");
        }
        let names = self.disk.list().map_err(WriteError::Fatal)?;
        self.found.reused += names.iter().filter(|name| name.ends_with("-used")).count();
        Ok(())
    }

    /// Cuts the power with the given data loss, or only kills the process if `loss` is `None`.
    fn end(&mut self, loss: Option<PowerLoss>) {
        match loss {
            Some(loss) => self.disk.lose_power(loss),
            None => self.disk.kill(),
        }
        self.kv.crash();
        self.index = Index::open(self.kv.clone()).expect("reopen index after crash");
    }

    fn recover(&mut self) -> Volume {
        let seed = self.seed;
        let is_lost = self.rng.random_bool(0.2);
        if is_lost {
            self.kv = Arc::new(MemoryKeyValue::new());
            self.index = Index::open(self.kv.clone()).expect("create index");
            self.found.without_index += 1;
        }
        let applied = |shard| self.index.applied(shard).expect("a mark").map_or(Seq::ZERO, |mark| mark.seq);
        let replay_point = ReplayPoint::of(&self.index).expect("an index");
        let opened = Volume::open_at(Arc::new(self.disk.clone()), CONFIG, replay_point.as_ref(), &applied);
        let (volume, recovered) = opened.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        self.found.passed += u64::from(recovered.files_passed > 0);
        assert!(recovered.damage.is_empty(), "seed {seed}: {:?}", recovered.damage);
        self.replay_points = volume.replay_points();
        for (shard, found) in &recovered.shards {
            assert!(
                found.unsure_from.is_none() && found.missing.is_empty(),
                "seed {seed}: {shard}: {found:?}"
            );
        }
        let reader = volume.reader();
        self.replay(&recovered, &volume);
        for shard in shards() {
            let log = self.logs.entry(shard).or_default();
            let mark = self.index.applied(shard).expect("a mark").map_or(Seq::ZERO, |mark| mark.seq);
            // A round in flight at the power cut may have survived, although the model treats it as lost.
            assert!(mark.0 >= log.len() as u64, "seed {seed}: {shard} has {mark} of {}", log.len());
            let mut next = Seq(1);
            for (first, place) in self.index.places(shard, Seq(1), usize::MAX).expect("places") {
                assert_eq!(first, next, "seed {seed}: {shard} has a hole");
                let frame = reader.read_expecting(place, shard, first);
                let frame = frame.unwrap_or_else(|error| panic!("seed {seed}: {shard} {first}: {error}"));
                if frame.header.kind != FrameKind::Checkpoint {
                    match log.get(first.0 as usize - 1) {
                        Some(written) => assert_eq!(frame, *written, "seed {seed}: {shard} {first}"),
                        None => {
                            let is_back = self.truncated.contains(&frame.header.chain.0);
                            assert!(!is_back, "seed {seed}: {shard} {first} was truncated");
                            log.push(frame.clone());
                        }
                    }
                }
                next = frame.header.last_seq().next();
                self.found.read += 1;
            }
            assert_eq!(next, mark.next(), "seed {seed}: {shard}");
            let rows = self.index.kept(shard, &[], None, usize::MAX).expect("rows");
            assert_eq!(rows, kept_by(log), "seed {seed}: {shard}");
            for stream in [KEPT, SHORT] {
                let written: Vec<_> = log.iter().filter(|frame| frame.header.stream == stream).collect();
                let end = written.last().map_or(Offset::ZERO, |frame| frame.header.next_offset());
                let state = self.index.lane(lane(shard, stream)).expect("a lane");
                assert_eq!(
                    state.map_or(Offset::ZERO, |state| state.end),
                    end,
                    "seed {seed}: {shard} {stream}"
                );
                let producers = self.index.producers_of(lane(shard, stream), ProducerId(0), usize::MAX);
                assert_eq!(
                    producers.expect("producers"),
                    remembered(&written),
                    "seed {seed}: {shard} {stream}"
                );
                let start =
                    if stream == KEPT { Offset::ZERO } else { state.map_or(end, |state| state.start) };
                assert!(
                    stream == SHORT || state.is_none_or(|state| state.start == start),
                    "seed {seed}: {shard}"
                );
                let kept = written.iter().filter(|frame| frame.header.next_offset() > start);
                let held = self.index.read_lane(lane(shard, stream), start, usize::MAX).expect("a lane");
                assert!(
                    kept.map(|frame| frame.header.seq).eq(held.iter().map(|frame| frame.seq)),
                    "seed {seed}: {shard} {stream}"
                );
                for located in held {
                    let frame = reader.read_expecting(located.place, shard, located.seq);
                    assert!(frame.is_ok(), "seed {seed}: {shard} {stream} {frame:?}");
                }
            }
        }
        volume
    }

    /// Replays the recovered frames into the index, as a shard does at startup.
    fn replay(&self, recovered: &Recovered, volume: &Volume) {
        let reader = volume.reader();
        for (&shard, found) in &recovered.shards {
            for &(seq, place) in &found.moved {
                let known = self.index.place(shard, seq).expect("a place");
                let frame = reader.read_expecting(place, shard, seq).expect("read rewritten frame");
                let Some(known) = known.filter(|known| *known != place) else { continue };
                if frame.header.kind == FrameKind::Checkpoint {
                    let dropped = vec![(Dropped::of(&frame).expect("a checkpoint"), place)];
                    let settled = Settled { file: known.file, dropped, ..Settled::default() };
                    self.index.settle(shard, &settled, Timestamp(1)).expect("an index");
                } else {
                    self.index.relocate(shard, &[(frame.header, place)]).expect("an index");
                }
            }
            for &(seq, place) in &found.frames {
                let frame = reader.read_expecting(place, shard, seq).expect("read recovered frame");
                if frame.header.kind == FrameKind::Checkpoint {
                    self.index
                        .skip(shard, &Dropped::of(&frame).expect("a checkpoint"), place)
                        .expect("skip dropped range");
                } else {
                    let run = [effects(&frame, place)];
                    self.index
                        .apply(shard, &run)
                        .unwrap_or_else(|error| panic!("seed {}: {error}", self.seed));
                }
            }
        }
    }

    fn live_frames(&self, shard: ShardId) -> Vec<&Frame> {
        let start =
            |frame: &Frame| self.index.lane(frame.header.lane()).expect("a lane").expect("a lane").start;
        let events = self.logs[&shard].iter().filter(|frame| frame.header.kind == FrameKind::Events);
        events.filter(|frame| frame.header.next_offset() > start(frame)).collect()
    }
}

/// Computes a log's state rows: the last value of each key, unless it was purged.
fn kept_by(log: &[Frame]) -> Vec<KeptRow> {
    let mut last: BTreeMap<Bytes, (Seq, Bytes)> = BTreeMap::new();
    for frame in log.iter().filter(|frame| frame.header.kind == FrameKind::CursorCommit) {
        for row in KeptRow::read(&frame.payload).expect("rows") {
            if let Some(through) = row.forgets() {
                last.retain(|_, (seq, _)| *seq > through);
            }
            last.insert(row.key, (frame.header.seq, row.value));
        }
    }
    last.into_iter().map(|(key, (_, value))| KeptRow { key, value }).collect()
}

/// Builds a frame with random state rows.
fn commit(fields: FrameHeader, chain: Chain, rng: &mut StdRng) -> Frame {
    let fields = FrameHeader {
        kind: FrameKind::CursorCommit,
        stream: StreamId(0),
        partition: Partition(0),
        base_offset: Offset::ZERO,
        events: 0,
        ..fields
    };
    let mut rows: Vec<KeptRow> = (0..rng.random_range(0..4))
        .map(|_| KeptRow {
            key: vec![rng.random_range(0..9)].into(),
            value: vec![rng.random(); rng.random_range(0..3) * 40].into(),
        })
        .collect();
    if rows.len() == 3 {
        rows.push(KeptRow::forget(Seq(fields.seq.0 / 2)));
    }
    Frame::build(fields, chain, KeptRow::payload(&rows))
}

/// Builds a random next frame; few of them go to the retained lane.
fn next_frame(shard: ShardId, log: &[Frame], rng: &mut StdRng) -> Frame {
    let last = log.last().map(|last| last.header);
    let stream = if rng.random_bool(0.1) { KEPT } else { SHORT };
    let end = log.iter().rev().find(|frame| frame.header.stream == stream);
    let fields = FrameHeader {
        kind: FrameKind::Events,
        origin: shard.origin,
        shard: shard.no,
        seq: last.map_or(Seq(1), |last| last.seq.next()),
        log_epoch: LogEpoch(1),
        hlc: last.map_or(Hlc(1), |last| Hlc(last.hlc.0 + rng.random_range(1..9))),
        tenant: TenantId::DEFAULT,
        stream,
        partition: Partition(u32::from(shard.no.0)),
        base_offset: end.map_or(Offset::ZERO, |frame| frame.header.next_offset()),
        events: rng.random_range(1..9),
        payload_len: 0,
        payload_crc: 0,
        chain: Chain::GENESIS,
    };
    let chain = last.map_or(Chain::GENESIS, |last| last.chain);
    if rng.random_bool(0.1) {
        return commit(fields, chain, rng);
    }
    let payload = vec![rng.random(); rng.random_range(0..3_000)];
    Frame::build(fields, chain, Bytes::from(payload))
}

fn effects(frame: &Frame, place: Place) -> FrameEffects {
    let header = frame.header;
    let kept = (header.kind == FrameKind::CursorCommit).then(|| frame.payload.clone());
    let producer = Some(producer_of(&header));
    FrameEffects { transaction: None, header, place, producer, max_timestamp: Timestamp(header.seq.0), kept }
}

/// Assigns a producer: one publishes throughout with occasional new epochs, and the others publish a few batches each.
fn producer_of(header: &FrameHeader) -> ProducerBatch {
    let seq = header.seq.0;
    let (id, epoch) = if seq.is_multiple_of(3) { (0, seq / 50) } else { (1 + seq / 40, 0) };
    let sequence = seq as i32;
    ProducerBatch {
        id: ProducerId(id as i64),
        epoch: ProducerEpoch(epoch as i16),
        first_sequence: sequence,
        last_sequence: sequence,
    }
}

/// Computes the producer state that results from every frame written to a lane.
fn remembered(written: &[&Frame]) -> Vec<(ProducerId, ProducerState)> {
    let mut producers: BTreeMap<ProducerId, ProducerState> = BTreeMap::new();
    for Frame { header, .. } in written {
        let ProducerBatch { id, epoch, first_sequence, last_sequence } = producer_of(header);
        let state = producers.entry(id).or_insert(ProducerState { epoch, batches: Vec::new() });
        if epoch > state.epoch {
            *state = ProducerState { epoch, batches: Vec::new() };
        }
        let FrameHeader { base_offset, seq, hlc, .. } = *header;
        state.batches.push(RememberedBatch { first_sequence, last_sequence, base_offset, seq, hlc });
        let old = state.batches.len().saturating_sub(PRODUCER_BATCHES);
        state.batches.drain(..old);
    }
    producers.into_iter().collect()
}
