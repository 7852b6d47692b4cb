//! Tests a node's shards with the real volume code on a simulated disk: acknowledged batches survive crashes at their
//! original offsets.
//!
//! Covers faults 1, 7, 17, 31 and 37 across publish, apply and replay, and faults 4 and 6 as far as a single node can
//! detect them.

use crate::node::{
    LOCAL_ORIGIN, MIRROR_SHARD, Machine, Process, SHARDS, STREAM, local_shard, origin_frames, partition_in,
    publish, runtime,
};
use bytes::Bytes;
use meridian_batch::stamped;
use meridian_shard::{
    Ack, DigestPass, LaneDigest, LaneRange, OpenError, Publish, PublishError, ReadError, Reader, Rejection,
};
use meridian_storage::index::Index;
use meridian_storage::volume::file_name;
use meridian_storage::{
    BLOCK, Chain, FRAME_HEADER_BYTES, Frame, FrameKind, FrameLocation, PowerLoss, ReplayPoint,
};
use meridian_types::{Lane, Offset, Partition, Seq, ShardId};
use rand::rngs::Xoshiro256PlusPlus as Rng;
use rand::{RngExt, SeedableRng};

const SEEDS: u64 = 150;
const CRASHES_PER_SEED: usize = 4;
const MIRRORED_FRAMES: u64 = 200;

/// Returns the seeds to run. `MERIDIAN_SEEDS` multiplies their number, and `MERIDIAN_SEED=n` runs only seed n.
fn seeds(base: u64) -> std::ops::Range<u64> {
    let number = |name| std::env::var(name).ok().map(|n| n.parse::<u64>().expect("a number"));
    match number("MERIDIAN_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..base * number("MERIDIAN_SEEDS").unwrap_or(1),
    }
}

/// A batch that was sent, and its acknowledgement if one arrived.
struct SentBatch {
    publish: Publish,
    ack: Option<Ack>,
}

/// A simulated node, and the state that its clients have observed.
struct Simulation {
    seed: u64,
    rng: Rng,
    machine: Machine,
    /// The batches of each partition, in send order.
    sent: Vec<(Partition, Vec<SentBatch>)>,
    origin_frames: Vec<Frame>,
    /// The last mirrored frame that was reported as durable.
    durable: Seq,
    coverage: Coverage,
}

/// Counts the situations that the seeds exercised, to check the test's coverage.
#[derive(Debug, Default)]
struct Coverage {
    acknowledged: u64,
    in_doubt_and_stored: u64,
    in_doubt_and_lost: u64,
    duplicates: u64,
    replayed: u64,
    crashed_mid_workload: u64,
}

#[test]
fn acknowledged_batches_survive_crashes_at_same_offsets() {
    let mut coverage = Coverage::default();
    let seeds = seeds(SEEDS);
    let count = seeds.end - seeds.start;
    for seed in seeds {
        let mut sim = Simulation::new(seed, std::mem::take(&mut coverage));
        for _ in 0..CRASHES_PER_SEED {
            sim.run_process(true);
        }
        sim.run_process(false);
        coverage = sim.coverage;
    }
    println!("{coverage:?}");
    if count >= SEEDS {
        let frequent = [coverage.acknowledged, coverage.duplicates, coverage.replayed];
        assert!(frequent.into_iter().all(|occurrences| occurrences > count), "{coverage:?}");
        let rare = [coverage.crashed_mid_workload, coverage.in_doubt_and_stored, coverage.in_doubt_and_lost];
        assert!(rare.into_iter().all(|occurrences| occurrences > count / 10), "{coverage:?}");
    }
}

impl Simulation {
    fn new(seed: u64, coverage: Coverage) -> Self {
        let sent = (0..SHARDS).map(|shard_no| (partition_in(shard_no), Vec::new())).collect();
        Self {
            seed,
            rng: Rng::seed_from_u64(seed),
            machine: Machine::new(seed),
            sent,
            origin_frames: origin_frames(MIRRORED_FRAMES),
            durable: Seq::ZERO,
            coverage,
        }
    }

    /// Starts the node, runs a workload, and then kills the process or cuts the power. With `inject_faults`, the disk
    /// also crashes at a random operation.
    fn run_process(&mut self, inject_faults: bool) {
        if inject_faults {
            let after = self.rng.random_range(1..60);
            self.machine.disk.crash_at(self.machine.disk.ops() + after);
        }
        let runtime = runtime();
        let process = runtime.block_on(async {
            let process = self.machine.start()?;
            self.coverage.replayed +=
                process.recovered.shards.values().map(|shard| shard.frames.len() as u64).sum::<u64>();
            assert!(
                process.recovered.damage.is_empty(),
                "seed {}: {:?}",
                self.seed,
                process.recovered.damage
            );
            if self.run_workload(&process).await.is_none() {
                self.coverage.crashed_mid_workload += 1;
                assert!(inject_faults, "seed {}: a disk that works", self.seed);
            }
            Some(process)
        });
        drop(runtime);
        if let Some(process) = process {
            self.machine.kill(process);
        } else {
            assert!(inject_faults, "seed {}: it does not open on a disk that works", self.seed);
            self.machine.kv.crash();
        }
        match self.rng.random_range(0..4) {
            0 => self.machine.disk.kill(),
            1 => self.machine.disk.lose_power(PowerLoss::KeepNone),
            2 => self.machine.disk.lose_power(PowerLoss::KeepAll),
            _ => self.machine.disk.lose_power(PowerLoss::KeepRandom),
        }
    }

    /// Runs a random workload in a process. Returns `None` if the disk failed.
    async fn run_workload(&mut self, process: &Process) -> Option<()> {
        // Skip the workload if the disk failed during startup, because the shards' state is then unknown.
        if !process.wait_ready().await || self.machine.disk.crashed() {
            return None;
        }
        self.retry(process).await?;
        self.check(process)?;
        for _ in 0..self.rng.random_range(1..12) {
            match self.rng.random_range(0..10) {
                0 => process.host.flush_index().await,
                1 | 2 => self.mirror_frames(process).await?,
                _ => self.publish(process).await?,
            }
        }
        self.check(process)
    }

    /// Sends a few batches at once, as a pipelining client does.
    async fn publish(&mut self, process: &Process) -> Option<()> {
        let mut in_flight = Vec::new();
        for _ in 0..self.rng.random_range(1..6) {
            let partition_index = self.rng.random_range(0..self.sent.len());
            let (partition, sent) = &mut self.sent[partition_index];
            let sequence: u32 = sent.iter().map(|sent| sent.publish.events).sum();
            let (events, bytes) = (self.rng.random_range(1..5), self.rng.random_range(0..900));
            let publish = publish(*partition, sequence as i32, events, bytes);
            let shard = process.host.local_shard(STREAM, *partition).expect("the local shard should be open");
            let response = shard.begin_publish(publish.clone()).await.expect("a task");
            sent.push(SentBatch { publish, ack: None });
            in_flight.push((partition_index, sent.len() - 1, response));
        }
        for (partition_index, index, response) in in_flight {
            let response = process.unless_failed(response).await?;
            let ack =
                response.expect("a task").unwrap_or_else(|reject| panic!("seed {}: {reject}", self.seed));
            assert!(!ack.duplicate, "seed {}: sent once", self.seed);
            self.sent[partition_index].1[index].ack = Some(ack);
            self.coverage.acknowledged += 1;
        }
        Some(())
    }

    /// Resends the unacknowledged batches in order, and some acknowledged ones.
    async fn retry(&mut self, process: &Process) -> Option<()> {
        for partition_index in 0..self.sent.len() {
            let shard = process
                .host
                .local_shard(STREAM, self.sent[partition_index].0)
                .expect("the local shard should be open");
            let first_in_doubt = self.sent[partition_index].1.iter().position(|sent| sent.ack.is_none());
            let first_in_doubt = first_in_doubt.unwrap_or(self.sent[partition_index].1.len());
            // Retry only a producer's last five batches, because the shard deduplicates no older ones.
            for index in first_in_doubt.saturating_sub(5)..first_in_doubt {
                let sent = &self.sent[partition_index].1[index];
                if self.sent[partition_index].1.len() - index > 5 {
                    continue;
                }
                let retried = process.unless_failed(shard.publish(sent.publish.clone())).await?;
                let retried = retried.unwrap_or_else(|error| panic!("seed {}: {error}", self.seed));
                let expected = sent.ack.map(|ack| Ack { duplicate: true, ..ack });
                assert_eq!(
                    Some(retried),
                    expected,
                    "seed {}: a retry is answered with its original",
                    self.seed
                );
                self.coverage.duplicates += 1;
            }
            for index in first_in_doubt..self.sent[partition_index].1.len() {
                let publish = self.sent[partition_index].1[index].publish.clone();
                let retried = process.unless_failed(shard.publish(publish)).await?;
                let ack = retried.unwrap_or_else(|error| panic!("seed {}: {error}", self.seed));
                if ack.duplicate {
                    self.coverage.in_doubt_and_stored += 1;
                } else {
                    self.coverage.in_doubt_and_lost += 1;
                }
                self.sent[partition_index].1[index].ack = Some(Ack { duplicate: false, ..ack });
            }
        }
        Some(())
    }

    /// Sends frames to the mirror, sometimes including duplicates, and usually waits until they are applied.
    async fn mirror_frames(&mut self, process: &Process) -> Option<()> {
        let mirror = process.host.get_or_open(MIRROR_SHARD).expect("a copy");
        let mut watch = mirror.watch();
        process.unless_failed(watch.wait_for(|progress| progress.ready)).await?.expect("a task");
        let appended = mirror.progress().appended.0;
        let from = appended.saturating_sub(self.rng.random_range(0..3)) as usize;
        let to = (appended as usize + self.rng.random_range(1..8)).min(self.origin_frames.len());
        if from >= to {
            return Some(());
        }
        let epoch = mirror.progress().leader_epoch.expect("a ready shard should have a leader epoch");
        assert!(mirror.mirror(epoch, self.origin_frames[from..to].to_vec()).await, "a task");
        if self.rng.random_bool(0.7) {
            let wait = watch.wait_for(|progress| progress.applied.0 as usize >= to);
            process.unless_failed(wait).await?.expect("a task");
            self.durable = self.durable.max(Seq(to as u64));
        }
        Some(())
    }

    /// Checks that the lanes contain exactly the acknowledged batches at their offsets, and that each log is intact.
    /// Returns `None` if the disk failed meanwhile.
    fn check(&self, process: &Process) -> Option<()> {
        let seed = self.seed;
        let reader = process.host.reader();
        for (partition, sent) in &self.sent {
            let lane = Lane { stream: STREAM, partition: *partition, origin: LOCAL_ORIGIN };
            let stored = self.unless_crashed(read_lane_from(&reader, lane, Offset::ZERO))?;
            assert_eq!(stored.len(), sent.len(), "seed {seed}: {lane} holds each batch once");
            let mut next = Offset::ZERO;
            for (frame, sent) in stored.iter().zip(sent) {
                let header = &frame.header;
                let ack = sent.ack.expect("every batch should be acknowledged");
                let place = (header.base_offset, header.seq, header.hlc);
                assert_eq!(place, (ack.base_offset, ack.seq, ack.hlc), "seed {seed}: {lane}");
                assert_eq!((header.base_offset, header.events), (next, sent.publish.events), "seed {seed}");
                let bytes = stamped(
                    Bytes::copy_from_slice(&sent.publish.batch),
                    header.base_offset,
                    header.log_epoch,
                );
                assert!(frame.payload == bytes, "seed {seed}: {lane} {next}: other bytes");
                next = header.next_offset();
            }
            if let Some(index) = stored.len().checked_sub(1) {
                let middle = &stored[index / 2].header;
                let tail = self.unless_crashed(read_lane_from(&reader, lane, middle.base_offset))?;
                assert!(tail == stored[index / 2..], "seed {seed}: {lane} from {}", middle.base_offset);
            }
            let digest = self.unless_crashed(digest_of_lane(&reader, lane))?;
            if digest.damaged.is_some() && self.machine.disk.crashed() {
                return None;
            }
            let expected = digest_of(&stored);
            assert_eq!((digest.blake3, digest.damaged), (expected, None), "seed {seed}: {lane}");
            assert_eq!((digest.events, digest.frames), (next.0, stored.len() as u64), "seed {seed}: {lane}");
        }
        for shard in process.host.all() {
            let progress = shard.progress();
            let log = self.unless_crashed(read_log(&reader, shard.id))?;
            assert_eq!(log.len() as u64, progress.applied.0, "seed {seed}: {}", shard.id);
            let mut chain = Chain::GENESIS;
            for (frame, seq) in log.iter().zip(1..) {
                assert!(
                    frame.header.seq == Seq(seq) && frame.follows(chain),
                    "seed {seed}: {} {seq}",
                    shard.id
                );
                chain = frame.header.chain;
                assert_eq!(
                    self.unless_crashed(reader.chain_at(shard.id, Seq(seq)))?,
                    Some(chain),
                    "seed {seed}"
                );
            }
            assert_eq!(self.unless_crashed(reader.chain_at(shard.id, Seq(log.len() as u64 + 1)))?, None);
            let events: u64 = log.iter().map(|frame| u64::from(frame.header.events)).sum();
            assert_eq!(progress.totals.events, events, "seed {seed}: {}", shard.id);
            if shard.id == MIRROR_SHARD {
                assert!(
                    log == self.origin_frames[..log.len()],
                    "seed {seed}: a copy is a prefix, byte for byte"
                );
                assert!(progress.appended >= self.durable, "seed {seed}: what was durable is there");
            } else {
                assert_eq!(log[0].header.kind, FrameKind::EpochStart, "seed {seed}");
            }
        }
        Some(())
    }

    /// Unwraps a read result. Returns `None` if the disk has crashed, and panics on any other error.
    fn unless_crashed<T>(&self, result: Result<T, ReadError>) -> Option<T> {
        match result {
            Ok(result) => Some(result),
            Err(_) if self.machine.disk.crashed() => None,
            Err(error) => panic!("seed {}: {error}", self.seed),
        }
    }
}

fn read_lane_from(reader: &Reader, lane: Lane, from: Offset) -> Result<Vec<Frame>, ReadError> {
    let (mut frames, mut next) = (Vec::new(), from);
    loop {
        let chunk = reader.lane_frames(lane, next, 3_000)?.frames;
        let Some(last) = chunk.last() else { return Ok(frames) };
        next = last.header.next_offset();
        frames.extend(chunk);
    }
}

fn read_log(reader: &Reader, shard: ShardId) -> Result<Vec<Frame>, ReadError> {
    let (mut frames, mut next) = (Vec::new(), Seq(1));
    loop {
        let chunk = reader.frames(shard, next, 3_000)?;
        let Some(last) = chunk.last() else { return Ok(frames) };
        next = last.header.seq.next();
        frames.extend(chunk);
    }
}

/// Computes the digest of a whole lane from the disk.
fn digest_of_lane(reader: &Reader, lane: Lane) -> Result<LaneDigest, ReadError> {
    let range = LaneRange { lane, start: Offset::ZERO, end: Offset(u64::MAX), batches_only: false };
    let mut pass = DigestPass::new(reader.clone(), &[range]);
    while pass.step() {}
    pass.finish().remove(0)
}

fn digest_of(frames: &[Frame]) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new();
    for frame in frames {
        hasher.update(&frame.to_bytes());
    }
    *hasher.finalize().as_bytes()
}

// Tests of recovery from disk damage.

/// A stopped node with two shards of twelve batches each. The batches were published alternately, each in its own write
/// round (one write and fsync).
struct DamageFixture {
    machine: Machine,
    acks: [Vec<Ack>; 2],
    places: [Vec<FrameLocation>; 2],
    next_sequence: [i32; 2],
}

impl DamageFixture {
    const BATCHES: usize = 12;

    fn new(seed: u64, flush_index: bool) -> Self {
        let mut fixture = Self {
            machine: Machine::new(seed),
            acks: [Vec::new(), Vec::new()],
            places: [Vec::new(), Vec::new()],
            next_sequence: [0, 0],
        };
        let runtime = runtime();
        let process = runtime.block_on(async {
            let process = fixture.machine.start().expect("the disk should work");
            assert!(process.wait_ready().await);
            for _ in 0..Self::BATCHES {
                for shard_no in 0..2 {
                    let ack = fixture.publish(&process, shard_no).await.expect("an acknowledgement");
                    fixture.acks[shard_no].push(ack);
                    let place = wait_for_place(&process, local_shard(shard_no as u16), ack.seq).await;
                    fixture.places[shard_no].push(place);
                }
            }
            if flush_index {
                process.host.flush_index().await;
            }
            process
        });
        drop(runtime);
        // Shut down cleanly, so that the volume records that its last write was synced. Otherwise damage to that write
        // would look like a torn write.
        fixture.shut_down(process);
        fixture
    }

    fn shut_down(&mut self, process: Process) {
        self.machine.shut_down(process);
        self.machine.disk.kill();
    }

    async fn publish(&mut self, process: &Process, shard_no: usize) -> Result<Ack, PublishError> {
        let partition = partition_in(shard_no as u16);
        let shard = process.host.local_shard(STREAM, partition).expect("the local shard should be open");
        let ack = shard.publish(publish(partition, self.next_sequence[shard_no], 2, 50)).await?;
        self.next_sequence[shard_no] += 2;
        Ok(ack)
    }

    /// Restarts the node and passes the new process to `check`.
    fn reopen(mut self, check: impl AsyncFnOnce(&mut Self, &Process)) {
        let runtime = runtime();
        let process = runtime.block_on(async {
            let process = self.machine.start().expect("the disk should work");
            assert!(process.wait_ready().await);
            check(&mut self, &process).await;
            process
        });
        drop(runtime);
        self.machine.kill(process);
    }
}

async fn wait_for_place(process: &Process, shard: ShardId, seq: Seq) -> FrameLocation {
    let mut watch = process.host.get(shard).expect("a shard").watch();
    watch.wait_for(|progress| progress.applied >= seq).await.expect("a task");
    process.index.location(shard, seq).expect("an index").expect("a place")
}

fn lane(shard_no: usize) -> Lane {
    Lane { stream: STREAM, partition: partition_in(shard_no as u16), origin: LOCAL_ORIGIN }
}

#[test]
fn flipped_bit_is_never_served_and_blocks_shard_only_if_unapplied() {
    for seed in seeds(40) {
        let mut rng = Rng::seed_from_u64(seed);
        let flushed = rng.random_bool(0.5);
        let fixture = DamageFixture::new(seed, flushed);
        let victim = rng.random_range(0..2);
        let other = 1 - victim;
        let index = rng.random_range(0..DamageFixture::BATCHES - 1);
        let place = fixture.places[victim][index];
        let byte = rng.random_range(FRAME_HEADER_BYTES as u64..u64::from(place.len));
        assert!(fixture.machine.disk.flip_bits(
            &file_name(place.file),
            place.offset + byte,
            1 << rng.random_range(0..8)
        ));

        fixture.reopen(async |fixture, process| {
            let shard = process.host.get(local_shard(victim as u16)).expect("a shard");
            let progress = shard.progress();
            assert_eq!((progress.damaged, progress.ready), (!flushed, flushed), "seed {seed}");
            assert_eq!(shard.quarantine_counts(), (u64::from(flushed), 0), "seed {seed}");
            let response = fixture.publish(process, victim).await;
            if flushed {
                // The damaged frame was already applied, so the log end is known and appends continue.
                let before = fixture.acks[victim].last().expect("some").base_offset;
                assert_eq!(response.expect("an acknowledgement").base_offset, before.plus(2), "seed {seed}");
            } else {
                assert_eq!(response, Err(PublishError::Rejected(Rejection::Damaged)), "seed {seed}");
            }
            let ack = fixture.publish(process, other).await.unwrap_or_else(|e| panic!("seed {seed}: {e}"));
            let before = fixture.acks[other].last().expect("some");
            assert_eq!(ack.base_offset, before.base_offset.plus(2), "seed {seed}: the other shard continues");

            let reader = process.host.reader();
            wait_for_place(process, local_shard(other as u16), ack.seq).await;
            let digest = digest_of_lane(&reader, lane(other)).expect("an index");
            let events = 2 * DamageFixture::BATCHES as u64 + 2;
            assert_eq!((digest.events, digest.damaged), (events, None), "seed {seed}");

            let damaged_offset = fixture.acks[victim][index].base_offset;
            let chain = reader
                .chain_at(local_shard(victim as u16), fixture.acks[victim][index].seq)
                .expect("the frame header should be intact");
            assert_eq!(chain.is_some(), flushed, "seed {seed}: what follows it can be mirrored");
            let digest = digest_of_lane(&reader, lane(victim)).expect("an index");
            let served = reader.lane_frames(lane(victim), damaged_offset, 1 << 20);
            if flushed {
                assert_eq!(digest.damaged.map(|(offset, _)| offset), Some(damaged_offset), "seed {seed}");
                assert_eq!(digest.events, damaged_offset.0, "seed {seed}: the digest covers what is before");
                assert!(served.is_err(), "seed {seed}: what is damaged is never served");
                if damaged_offset > Offset::ZERO {
                    let before =
                        reader.lane_frames(lane(victim), Offset::ZERO, 1 << 20).expect("the first").frames;
                    let events: u64 = before.iter().map(|frame| u64::from(frame.header.events)).sum();
                    assert_eq!(events, damaged_offset.0, "seed {seed}: what is before it is");
                }
                let after =
                    reader.lane_frames(lane(victim), damaged_offset.plus(2), 1).expect("the next").frames;
                assert_eq!(
                    after[0].header.base_offset,
                    damaged_offset.plus(2),
                    "seed {seed}: and what is after it"
                );
            } else {
                // The index was empty, so only intact frames up to the volume's applied mark may be applied.
                assert!(
                    digest.events <= damaged_offset.0 && digest.damaged.is_none(),
                    "seed {seed}: {}",
                    digest.events
                );
                assert!(served.expect("an index").frames.is_empty(), "seed {seed}");
            }
        });
    }
}

#[test]
fn flushes_index_early_under_heavy_writes() {
    let mut machine = Machine::new(1);
    let runtime = runtime();
    let (process, written) = runtime.block_on(async {
        let process = machine.start().expect("the disk should work");
        assert!(process.wait_ready().await);
        let host = process.host.clone();
        // The configured flush interval is one hour.
        let flushing = tokio::spawn(async move { host.run_index_flusher().await });
        let (partition, mut written) = (partition_in(0), 0);
        let shard = process.host.local_shard(STREAM, partition).expect("the local shard should be open");
        let has_replay_point =
            |process: &Process| ReplayPoint::load(&process.index).expect("an index").is_some();
        while !has_replay_point(&process) {
            shard.publish(publish(partition, written, 1, 8 << 10)).await.expect("an acknowledgement");
            written += 1;
            assert!(written < 10_000, "nothing is flushed");
        }
        flushing.abort();
        (process, written)
    });
    drop(runtime);
    machine.kill(process);
    assert!(written > 8 * 7, "not at each file of 64 KiB: {written}");
    let index = Index::open(machine.kv.clone()).expect("an index");
    assert!(
        ReplayPoint::load(&index).expect("an index").is_some(),
        "after the crash a start begins in the middle"
    );
}

#[test]
fn lost_last_round_does_not_fork_the_log() {
    for (seed, flushed) in [(1, false), (2, true), (3, false), (4, true)] {
        let fixture = DamageFixture::new(seed, flushed);
        // Zero the disk block with shard 0's last acknowledged frame. A later write of shard 1 stays intact.
        let place = *fixture.places[0].last().expect("some");
        let round = place.offset - place.offset % BLOCK as u64;
        fixture.machine.disk.zero(&file_name(place.file), round, BLOCK as u64);

        fixture.reopen(async |fixture, process| {
            assert!(process.recovered.has_hidden_entries, "seed {seed}: {:?}", process.recovered.damage);
            let result = fixture.publish(process, 0).await;
            assert_eq!(
                result,
                Err(PublishError::Rejected(Rejection::Damaged)),
                "seed {seed}: its end is not known"
            );
            fixture.publish(process, 1).await.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        });
    }
}

#[test]
fn recheck_releases_only_intact_frames_from_quarantine() {
    for seed in 1..5 {
        let fixture = DamageFixture::new(seed, true);
        let index = seed as usize * 2;
        let (victim, shard) = (fixture.acks[0][index].seq, local_shard(0));
        let place = fixture.places[0][index];
        assert!(fixture.machine.disk.flip_bits(
            &file_name(place.file),
            place.offset + FRAME_HEADER_BYTES as u64,
            1
        ));
        fixture.reopen(async |fixture, process| {
            let reader = process.host.reader();
            let last = fixture.acks[0].last().expect("some").seq;
            // Quarantine the whole log, as recovery does when a damaged region could have contained a truncation
            // record.
            reader.quarantine().add(shard, Seq(1)..=last);
            for seq in (1..=last.0).map(Seq) {
                let range =
                    reader.damaged_range(shard, seq).expect("an index").expect("the frame should be applied");
                assert_eq!(reader.recheck(&range), seq != victim, "seed {seed}: frame {seq}");
            }
            assert_eq!(reader.quarantine().first_per_shard(), [(shard, victim)], "seed {seed}");
            assert_eq!(reader.quarantine().counts(shard), (1, 0), "seed {seed}: nothing was stored again");
        });
    }
}

#[test]
fn lost_old_round_damages_only_its_frames() {
    for seed in 1..5 {
        let mut fixture = DamageFixture::new(seed, true);
        let lost = *fixture.places[0].last().expect("some");
        let rt = runtime();
        let process = rt.block_on(async {
            let process = fixture.machine.start().expect("the disk should work");
            assert!(process.wait_ready().await);
            for shard_no in 0..2 {
                let ack = fixture.publish(&process, shard_no).await.expect("an acknowledgement");
                wait_for_place(&process, local_shard(shard_no as u16), ack.seq).await;
            }
            process.host.flush_index().await;
            process
        });
        drop(rt);
        fixture.shut_down(process);
        // The zeroed write predates an epoch change, so it could have contained a truncation record. The shards stay
        // writable anyway, because all frames were applied.
        fixture.machine.disk.zero(
            &file_name(lost.file),
            lost.offset - lost.offset % BLOCK as u64,
            BLOCK as u64,
        );

        fixture.reopen(async |fixture, process| {
            assert!(process.recovered.has_hidden_entries, "seed {seed}: {:?}", process.recovered.damage);
            for shard_no in 0..2 {
                fixture
                    .publish(process, shard_no)
                    .await
                    .unwrap_or_else(|e| panic!("seed {seed}: shard {shard_no}: {e}"));
            }
            let shard = process.host.get(local_shard(0)).expect("a shard");
            assert!(!shard.progress().damaged && shard.quarantine_counts().0 > 0, "seed {seed}");
        });
    }
}

#[test]
fn fully_hidden_shard_does_not_fork_the_log() {
    let mut fixture = DamageFixture {
        machine: Machine::new(7),
        acks: [Vec::new(), Vec::new()],
        places: [Vec::new(), Vec::new()],
        next_sequence: [0, 0],
    };
    let rt = runtime();
    let process = rt.block_on(async {
        let process = fixture.machine.start().expect("the disk should work");
        assert!(process.wait_ready().await);
        fixture.publish(&process, 0).await.expect("an acknowledgement");
        loop {
            let ack = fixture.publish(&process, 1).await.expect("an acknowledgement");
            if wait_for_place(&process, local_shard(1), ack.seq).await.file > 1 {
                return process;
            }
        }
    });
    drop(rt);
    fixture.shut_down(process);
    // Zero the first volume file, which has all data of shard 0. Recovery detects the loss because a second file
    // exists.
    fixture.machine.disk.zero(&file_name(1), BLOCK as u64, u64::from(u32::MAX));

    fixture.reopen(async |fixture, process| {
        assert!(
            process.recovered.has_hidden_entries && !process.recovered.shards.contains_key(&local_shard(0))
        );
        for shard_no in 0..2 {
            let result = fixture.publish(process, shard_no).await;
            assert_eq!(result, Err(PublishError::Rejected(Rejection::Damaged)), "shard {shard_no}");
        }
    });
}

#[test]
fn closed_host_does_not_open_shards() {
    let mut machine = Machine::new(3);
    let rt = runtime();
    let process = rt.block_on(async {
        let process = machine.start().expect("the disk should work");
        process.host.close().await;
        assert!(matches!(process.host.get_or_open(MIRROR_SHARD), Err(OpenError::Closed)));
        process
    });
    drop(rt);
    machine.shut_down(process);
}

#[test]
fn mirror_refetches_lost_log_end() {
    for zero_round in [true, false] {
        let mut machine = Machine::new(9);
        let frames = origin_frames(20);
        let rt = runtime();
        let (process, place) = rt.block_on(async {
            let process = machine.start().expect("the disk should work");
            assert!(process.wait_ready().await);
            let mirror = process.host.get_or_open(MIRROR_SHARD).expect("a copy");
            mirror.watch().wait_for(|progress| progress.ready).await.expect("a task");
            for part in [&frames[..6], &frames[6..7], &frames[7..9]] {
                assert!(
                    mirror
                        .mirror(
                            mirror.progress().leader_epoch.expect("a ready shard should have a leader epoch"),
                            part.to_vec()
                        )
                        .await
                );
                let to = part.last().expect("some").header.seq;
                mirror.watch().wait_for(|progress| progress.applied >= to).await.expect("a task");
            }
            let place = process.index.location(MIRROR_SHARD, Seq(7)).expect("an index").expect("a place");
            (process, place)
        });
        drop(rt);
        machine.shut_down(process);
        machine.disk.kill();
        if zero_round {
            let round = place.offset - place.offset % BLOCK as u64;
            machine.disk.zero(&file_name(place.file), round, BLOCK as u64);
        } else {
            machine.disk.flip_bits(&file_name(place.file), place.offset + FRAME_HEADER_BYTES as u64 + 7, 1);
        }

        let rt = runtime();
        let process = rt.block_on(async {
            let process = machine.start().expect("the disk should work");
            assert!(
                process.recovered.has_hidden_entries == zero_round && !process.recovered.damage.is_empty()
            );
            let mirror = process.host.get(MIRROR_SHARD).expect("a copy");
            mirror.watch().wait_for(|progress| progress.ready).await.expect("a task");
            // The mirror must refetch from frame 7 in a new leader epoch, so that refetched frames are not confused
            // with the lost ones.
            assert!(mirror.progress().appended == Seq(6), "{:?}", mirror.progress());
            assert!(
                !mirror.progress().damaged
                    && mirror.progress().leader_epoch > Some(meridian_types::LeaderEpoch(1))
            );
            assert!(
                mirror
                    .mirror(
                        mirror.progress().leader_epoch.expect("a ready shard should have a leader epoch"),
                        frames[6..].to_vec()
                    )
                    .await
            );
            mirror.watch().wait_for(|progress| progress.applied == Seq(20)).await.expect("a task");
            assert!(read_log(&process.host.reader(), MIRROR_SHARD).expect("frames") == frames);
            process
        });
        drop(rt);
        machine.kill(process);
        machine.disk.kill();

        let rt = runtime();
        let process = rt.block_on(async {
            let process = machine.start().expect("the disk should work");
            let recovered = &process.recovered.shards[&MIRROR_SHARD];
            assert!(
                recovered.doubt.is_none() && recovered.unsure_from.is_none() && recovered.missing.is_empty(),
                "{recovered:?}"
            );
            let mirror = process.host.get(MIRROR_SHARD).expect("a copy");
            assert!(!mirror.progress().damaged && mirror.progress().appended == Seq(20));
            process
        });
        drop(rt);
        machine.kill(process);
    }
}
