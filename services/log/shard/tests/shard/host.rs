//! Tests a node's shards with the real volume code on a simulated disk: acknowledged batches survive crashes at their
//! original offsets.
//!
//! Covers faults 1, 7, 17, 31 and 37 across publish, apply and replay, and faults 4 and 6 as far as a single node can
//! detect them.

use crate::node::{
    LOCAL_ORIGIN, MIRROR_SHARD, NodeProcess, SHARD_COUNT, STREAM, SimNode, build_publish, local_shard,
    origin_frames, partition_in_shard, runtime,
};
use bytes::Bytes;
use meridian_batch::stamped;
use meridian_shard::{
    Ack, DigestPass, LaneDigest, LaneRange, OpenError, Publish, PublishError, ReadError, Reader, Rejection,
};
use meridian_storage::index::Index;
use meridian_storage::volume::file_name;
use meridian_storage::{
    BLOCK_BYTES, ChainHash, FRAME_HEADER_BYTES, Frame, FrameKind, FrameLocation, PowerLoss, ReplayPoint,
};
use meridian_types::{Lane, Offset, Partition, Seq, ShardId};
use rand::rngs::Xoshiro256PlusPlus as Rng;
use rand::{RngExt, SeedableRng};

const SEED_COUNT: u64 = 150;
const CRASHES_PER_SEED: usize = 4;
const MIRRORED_FRAMES: u64 = 200;

/// Returns the seeds to run. `MERIDIAN_SEEDS` multiplies their number, and `MERIDIAN_SEED=n` runs only seed n.
fn seeds(base_count: u64) -> std::ops::Range<u64> {
    let env_number = |name| std::env::var(name).ok().map(|n| n.parse::<u64>().expect("a number"));
    match env_number("MERIDIAN_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..base_count * env_number("MERIDIAN_SEEDS").unwrap_or(1),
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
    node: SimNode,
    /// The batches of each partition, in send order.
    batches_by_partition: Vec<(Partition, Vec<SentBatch>)>,
    origin_frames: Vec<Frame>,
    /// The last mirrored frame that was reported as durable.
    durable_mirror_seq: Seq,
    coverage: Coverage,
}

/// Counts the situations that the seeds exercised, to check the test's coverage.
#[derive(Debug, Default)]
struct Coverage {
    acknowledged_batches: u64,
    in_doubt_and_stored: u64,
    in_doubt_and_lost: u64,
    duplicate_acks: u64,
    replayed_frames: u64,
    crashed_mid_workload: u64,
}

#[test]
fn acknowledged_batches_survive_crashes_at_same_offsets() {
    let mut coverage = Coverage::default();
    let seeds = seeds(SEED_COUNT);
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
    if count >= SEED_COUNT {
        let frequent_counts =
            [coverage.acknowledged_batches, coverage.duplicate_acks, coverage.replayed_frames];
        assert!(frequent_counts.into_iter().all(|occurrences| occurrences > count), "{coverage:?}");
        let rare_counts =
            [coverage.crashed_mid_workload, coverage.in_doubt_and_stored, coverage.in_doubt_and_lost];
        assert!(rare_counts.into_iter().all(|occurrences| occurrences > count / 10), "{coverage:?}");
    }
}

impl Simulation {
    fn new(seed: u64, coverage: Coverage) -> Self {
        let batches_by_partition =
            (0..SHARD_COUNT).map(|shard_no| (partition_in_shard(shard_no), Vec::new())).collect();
        Self {
            seed,
            rng: Rng::seed_from_u64(seed),
            node: SimNode::new(seed),
            batches_by_partition,
            origin_frames: origin_frames(MIRRORED_FRAMES),
            durable_mirror_seq: Seq::ZERO,
            coverage,
        }
    }

    /// Starts the node, runs a workload, and then kills the process or cuts the power. With `inject_faults`, the disk
    /// also crashes at a random operation.
    fn run_process(&mut self, inject_faults: bool) {
        if inject_faults {
            let ops_until_crash = self.rng.random_range(1..60);
            self.node.disk.crash_at(self.node.disk.ops() + ops_until_crash);
        }
        let runtime = runtime();
        let process = runtime.block_on(async {
            let process = self.node.start()?;
            self.coverage.replayed_frames +=
                process.recovery.shards.values().map(|shard| shard.frames.len() as u64).sum::<u64>();
            assert!(process.recovery.damage.is_empty(), "seed {}: {:?}", self.seed, process.recovery.damage);
            if self.run_workload(&process).await.is_none() {
                self.coverage.crashed_mid_workload += 1;
                assert!(inject_faults, "seed {}: a disk that works", self.seed);
            }
            Some(process)
        });
        drop(runtime);
        if let Some(process) = process {
            self.node.kill(process);
        } else {
            assert!(inject_faults, "seed {}: it does not open on a disk that works", self.seed);
            self.node.kv.crash();
        }
        match self.rng.random_range(0..4) {
            0 => self.node.disk.kill(),
            1 => self.node.disk.lose_power(PowerLoss::KeepNone),
            2 => self.node.disk.lose_power(PowerLoss::KeepAll),
            _ => self.node.disk.lose_power(PowerLoss::KeepRandom),
        }
    }

    /// Runs a random workload in a process. Returns `None` if the disk failed.
    async fn run_workload(&mut self, process: &NodeProcess) -> Option<()> {
        // Skip the workload if the disk failed during startup, because the shards' state is then unknown.
        if !process.wait_ready().await || self.node.disk.crashed() {
            return None;
        }
        self.retry_batches(process).await?;
        self.check_logs(process)?;
        for _ in 0..self.rng.random_range(1..12) {
            match self.rng.random_range(0..10) {
                0 => process.host.flush_index().await,
                1 | 2 => self.mirror_frames(process).await?,
                _ => self.publish(process).await?,
            }
        }
        self.check_logs(process)
    }

    /// Sends a few batches at once, as a pipelining client does.
    async fn publish(&mut self, process: &NodeProcess) -> Option<()> {
        let mut in_flight = Vec::new();
        for _ in 0..self.rng.random_range(1..6) {
            let partition_index = self.rng.random_range(0..self.batches_by_partition.len());
            let (partition, sent) = &mut self.batches_by_partition[partition_index];
            let sequence: u32 = sent.iter().map(|sent| sent.publish.event_count).sum();
            let (events, bytes) = (self.rng.random_range(1..5), self.rng.random_range(0..900));
            let publish = build_publish(*partition, sequence as i32, events, bytes);
            let shard = process.host.local_shard(STREAM, *partition).expect("the local shard should be open");
            let response = shard.begin_publish(publish.clone()).await.expect("a task");
            sent.push(SentBatch { publish, ack: None });
            in_flight.push((partition_index, sent.len() - 1, response));
        }
        for (partition_index, index, response) in in_flight {
            let response = process.unless_disk_fails(response).await?;
            let ack =
                response.expect("a task").unwrap_or_else(|reject| panic!("seed {}: {reject}", self.seed));
            assert!(!ack.is_duplicate, "seed {}: sent once", self.seed);
            self.batches_by_partition[partition_index].1[index].ack = Some(ack);
            self.coverage.acknowledged_batches += 1;
        }
        Some(())
    }

    /// Resends the unacknowledged batches in order, and some acknowledged ones.
    async fn retry_batches(&mut self, process: &NodeProcess) -> Option<()> {
        for partition_index in 0..self.batches_by_partition.len() {
            let shard = process
                .host
                .local_shard(STREAM, self.batches_by_partition[partition_index].0)
                .expect("the local shard should be open");
            let first_in_doubt =
                self.batches_by_partition[partition_index].1.iter().position(|sent| sent.ack.is_none());
            let first_in_doubt = first_in_doubt.unwrap_or(self.batches_by_partition[partition_index].1.len());
            // Retry only a producer's last five batches, because the shard deduplicates no older ones.
            for index in first_in_doubt.saturating_sub(5)..first_in_doubt {
                let sent = &self.batches_by_partition[partition_index].1[index];
                if self.batches_by_partition[partition_index].1.len() - index > 5 {
                    continue;
                }
                let retry_result = process.unless_disk_fails(shard.publish(sent.publish.clone())).await?;
                let retry_result = retry_result.unwrap_or_else(|error| panic!("seed {}: {error}", self.seed));
                let expected = sent.ack.map(|ack| Ack { is_duplicate: true, ..ack });
                assert_eq!(
                    Some(retry_result),
                    expected,
                    "seed {}: a retry is answered with its original",
                    self.seed
                );
                self.coverage.duplicate_acks += 1;
            }
            for index in first_in_doubt..self.batches_by_partition[partition_index].1.len() {
                let publish = self.batches_by_partition[partition_index].1[index].publish.clone();
                let retry_result = process.unless_disk_fails(shard.publish(publish)).await?;
                let ack = retry_result.unwrap_or_else(|error| panic!("seed {}: {error}", self.seed));
                if ack.is_duplicate {
                    self.coverage.in_doubt_and_stored += 1;
                } else {
                    self.coverage.in_doubt_and_lost += 1;
                }
                self.batches_by_partition[partition_index].1[index].ack =
                    Some(Ack { is_duplicate: false, ..ack });
            }
        }
        Some(())
    }

    /// Sends frames to the mirror, sometimes including duplicates, and usually waits until they are applied.
    async fn mirror_frames(&mut self, process: &NodeProcess) -> Option<()> {
        let mirror = process.host.get_or_open(MIRROR_SHARD).expect("a copy");
        let mut watch = mirror.watch_progress();
        process.unless_disk_fails(watch.wait_for(|progress| progress.is_ready)).await?.expect("a task");
        let appended_seq = mirror.progress().appended.0;
        let start_index = appended_seq.saturating_sub(self.rng.random_range(0..3)) as usize;
        let end_index = (appended_seq as usize + self.rng.random_range(1..8)).min(self.origin_frames.len());
        if start_index >= end_index {
            return Some(());
        }
        let epoch = mirror.progress().leader_epoch.expect("a ready shard should have a leader epoch");
        assert!(mirror.mirror(epoch, self.origin_frames[start_index..end_index].to_vec()).await, "a task");
        if self.rng.random_bool(0.7) {
            let wait = watch.wait_for(|progress| progress.applied.0 as usize >= end_index);
            process.unless_disk_fails(wait).await?.expect("a task");
            self.durable_mirror_seq = self.durable_mirror_seq.max(Seq(end_index as u64));
        }
        Some(())
    }

    /// Checks that the lanes contain exactly the acknowledged batches at their offsets, and that each log is intact.
    /// Returns `None` if the disk failed meanwhile.
    fn check_logs(&self, process: &NodeProcess) -> Option<()> {
        let seed = self.seed;
        let reader = process.host.reader();
        for (partition, sent) in &self.batches_by_partition {
            let lane = Lane { stream: STREAM, partition: *partition, origin: LOCAL_ORIGIN };
            let stored_frames = self.unless_crashed(read_lane_from(&reader, lane, Offset::ZERO))?;
            assert_eq!(stored_frames.len(), sent.len(), "seed {seed}: {lane} holds each batch once");
            let mut next_offset = Offset::ZERO;
            for (frame, sent) in stored_frames.iter().zip(sent) {
                let header = &frame.header;
                let ack = sent.ack.expect("every batch should be acknowledged");
                let position = (header.base_offset, header.seq, header.hlc);
                assert_eq!(position, (ack.base_offset, ack.seq, ack.hlc), "seed {seed}: {lane}");
                assert_eq!(
                    (header.base_offset, header.events),
                    (next_offset, sent.publish.event_count),
                    "seed {seed}"
                );
                let bytes = stamped(
                    Bytes::copy_from_slice(&sent.publish.batch),
                    header.base_offset,
                    header.log_epoch,
                );
                assert!(frame.payload == bytes, "seed {seed}: {lane} {next_offset}: other bytes");
                next_offset = header.next_offset();
            }
            if let Some(index) = stored_frames.len().checked_sub(1) {
                let middle_header = &stored_frames[index / 2].header;
                let tail = self.unless_crashed(read_lane_from(&reader, lane, middle_header.base_offset))?;
                assert!(
                    tail == stored_frames[index / 2..],
                    "seed {seed}: {lane} from {}",
                    middle_header.base_offset
                );
            }
            let digest = self.unless_crashed(digest_of_lane(&reader, lane))?;
            if digest.damaged.is_some() && self.node.disk.crashed() {
                return None;
            }
            let expected = digest_of(&stored_frames);
            assert_eq!((digest.blake3, digest.damaged), (expected, None), "seed {seed}: {lane}");
            assert_eq!(
                (digest.events, digest.frames),
                (next_offset.0, stored_frames.len() as u64),
                "seed {seed}: {lane}"
            );
        }
        for shard in process.host.all_shards() {
            let progress = shard.progress();
            let log = self.unless_crashed(read_log(&reader, shard.id))?;
            assert_eq!(log.len() as u64, progress.applied.0, "seed {seed}: {}", shard.id);
            let mut chain_hash = ChainHash::GENESIS;
            for (frame, seq) in log.iter().zip(1..) {
                assert!(
                    frame.header.seq == Seq(seq) && frame.follows(chain_hash),
                    "seed {seed}: {} {seq}",
                    shard.id
                );
                chain_hash = frame.header.chain_hash;
                assert_eq!(
                    self.unless_crashed(reader.chain_hash_at(shard.id, Seq(seq)))?,
                    Some(chain_hash),
                    "seed {seed}"
                );
            }
            assert_eq!(self.unless_crashed(reader.chain_hash_at(shard.id, Seq(log.len() as u64 + 1)))?, None);
            let events: u64 = log.iter().map(|frame| u64::from(frame.header.events)).sum();
            assert_eq!(progress.totals.events, events, "seed {seed}: {}", shard.id);
            if shard.id == MIRROR_SHARD {
                assert!(
                    log == self.origin_frames[..log.len()],
                    "seed {seed}: a copy is a prefix, byte for byte"
                );
                assert!(
                    progress.appended >= self.durable_mirror_seq,
                    "seed {seed}: what was durable is there"
                );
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
            Err(_) if self.node.disk.crashed() => None,
            Err(error) => panic!("seed {}: {error}", self.seed),
        }
    }
}

fn read_lane_from(reader: &Reader, lane: Lane, from: Offset) -> Result<Vec<Frame>, ReadError> {
    let (mut frames, mut next_offset) = (Vec::new(), from);
    loop {
        let chunk = reader.lane_frames(lane, next_offset, 3_000)?.frames;
        let Some(last_frame) = chunk.last() else { return Ok(frames) };
        next_offset = last_frame.header.next_offset();
        frames.extend(chunk);
    }
}

fn read_log(reader: &Reader, shard: ShardId) -> Result<Vec<Frame>, ReadError> {
    let (mut frames, mut next_seq) = (Vec::new(), Seq(1));
    loop {
        let chunk = reader.frames(shard, next_seq, 3_000)?;
        let Some(last_frame) = chunk.last() else { return Ok(frames) };
        next_seq = last_frame.header.seq.next();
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
    node: SimNode,
    acks: [Vec<Ack>; 2],
    locations: [Vec<FrameLocation>; 2],
    next_sequence: [i32; 2],
}

impl DamageFixture {
    const BATCHES_PER_SHARD: usize = 12;

    fn new(seed: u64, flush_index: bool) -> Self {
        let mut fixture = Self {
            node: SimNode::new(seed),
            acks: [Vec::new(), Vec::new()],
            locations: [Vec::new(), Vec::new()],
            next_sequence: [0, 0],
        };
        let runtime = runtime();
        let process = runtime.block_on(async {
            let process = fixture.node.start().expect("the disk should work");
            assert!(process.wait_ready().await);
            for _ in 0..Self::BATCHES_PER_SHARD {
                for shard_no in 0..2 {
                    let ack = fixture.publish(&process, shard_no).await.expect("an acknowledgement");
                    fixture.acks[shard_no].push(ack);
                    let location = wait_for_location(&process, local_shard(shard_no as u16), ack.seq).await;
                    fixture.locations[shard_no].push(location);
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

    fn shut_down(&mut self, process: NodeProcess) {
        self.node.shut_down(process);
        self.node.disk.kill();
    }

    async fn publish(&mut self, process: &NodeProcess, shard_no: usize) -> Result<Ack, PublishError> {
        let partition = partition_in_shard(shard_no as u16);
        let shard = process.host.local_shard(STREAM, partition).expect("the local shard should be open");
        let ack = shard.publish(build_publish(partition, self.next_sequence[shard_no], 2, 50)).await?;
        self.next_sequence[shard_no] += 2;
        Ok(ack)
    }

    /// Restarts the node and passes the new process to `check`.
    fn reopen(mut self, check: impl AsyncFnOnce(&mut Self, &NodeProcess)) {
        let runtime = runtime();
        let process = runtime.block_on(async {
            let process = self.node.start().expect("the disk should work");
            assert!(process.wait_ready().await);
            check(&mut self, &process).await;
            process
        });
        drop(runtime);
        self.node.kill(process);
    }
}

async fn wait_for_location(process: &NodeProcess, shard: ShardId, seq: Seq) -> FrameLocation {
    let mut watch = process.host.get(shard).expect("a shard").watch_progress();
    watch.wait_for(|progress| progress.applied >= seq).await.expect("a task");
    process.index.location(shard, seq).expect("an index").expect("a place")
}

fn lane(shard_no: usize) -> Lane {
    Lane { stream: STREAM, partition: partition_in_shard(shard_no as u16), origin: LOCAL_ORIGIN }
}

#[test]
fn flipped_bit_is_never_served_and_blocks_shard_only_if_unapplied() {
    for seed in seeds(40) {
        let mut rng = Rng::seed_from_u64(seed);
        let index_flushed = rng.random_bool(0.5);
        let fixture = DamageFixture::new(seed, index_flushed);
        let damaged_shard = rng.random_range(0..2);
        let healthy_shard = 1 - damaged_shard;
        let index = rng.random_range(0..DamageFixture::BATCHES_PER_SHARD - 1);
        let location = fixture.locations[damaged_shard][index];
        let byte = rng.random_range(FRAME_HEADER_BYTES as u64..u64::from(location.len));
        assert!(fixture.node.disk.flip_bits(
            &file_name(location.file_number),
            location.byte_offset + byte,
            1 << rng.random_range(0..8)
        ));

        fixture.reopen(async |fixture, process| {
            let shard = process.host.get(local_shard(damaged_shard as u16)).expect("a shard");
            let progress = shard.progress();
            assert_eq!(
                (progress.is_damaged, progress.is_ready),
                (!index_flushed, index_flushed),
                "seed {seed}"
            );
            assert_eq!(shard.quarantine_counts(), (u64::from(index_flushed), 0), "seed {seed}");
            let response = fixture.publish(process, damaged_shard).await;
            if index_flushed {
                // The damaged frame was already applied, so the log end is known and appends continue.
                let before_damage = fixture.acks[damaged_shard].last().expect("some").base_offset;
                assert_eq!(
                    response.expect("an acknowledgement").base_offset,
                    before_damage.plus(2),
                    "seed {seed}"
                );
            } else {
                assert_eq!(response, Err(PublishError::Rejected(Rejection::Damaged)), "seed {seed}");
            }
            let ack =
                fixture.publish(process, healthy_shard).await.unwrap_or_else(|e| panic!("seed {seed}: {e}"));
            let before_damage = fixture.acks[healthy_shard].last().expect("some");
            assert_eq!(
                ack.base_offset,
                before_damage.base_offset.plus(2),
                "seed {seed}: the other shard continues"
            );

            let reader = process.host.reader();
            wait_for_location(process, local_shard(healthy_shard as u16), ack.seq).await;
            let digest = digest_of_lane(&reader, lane(healthy_shard)).expect("an index");
            let events = 2 * DamageFixture::BATCHES_PER_SHARD as u64 + 2;
            assert_eq!((digest.events, digest.damaged), (events, None), "seed {seed}");

            let damaged_offset = fixture.acks[damaged_shard][index].base_offset;
            let chain_hash = reader
                .chain_hash_at(local_shard(damaged_shard as u16), fixture.acks[damaged_shard][index].seq)
                .expect("the frame header should be intact");
            assert_eq!(chain_hash.is_some(), index_flushed, "seed {seed}: what follows it can be mirrored");
            let digest = digest_of_lane(&reader, lane(damaged_shard)).expect("an index");
            let read_result = reader.lane_frames(lane(damaged_shard), damaged_offset, 1 << 20);
            if index_flushed {
                assert_eq!(digest.damaged.map(|(offset, _)| offset), Some(damaged_offset), "seed {seed}");
                assert_eq!(digest.events, damaged_offset.0, "seed {seed}: the digest covers what is before");
                assert!(read_result.is_err(), "seed {seed}: what is damaged is never served");
                if damaged_offset > Offset::ZERO {
                    let before_damage = reader
                        .lane_frames(lane(damaged_shard), Offset::ZERO, 1 << 20)
                        .expect("the first")
                        .frames;
                    let events: u64 = before_damage.iter().map(|frame| u64::from(frame.header.events)).sum();
                    assert_eq!(events, damaged_offset.0, "seed {seed}: what is before it is");
                }
                let later_frames = reader
                    .lane_frames(lane(damaged_shard), damaged_offset.plus(2), 1)
                    .expect("the next")
                    .frames;
                assert_eq!(
                    later_frames[0].header.base_offset,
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
                assert!(read_result.expect("an index").frames.is_empty(), "seed {seed}");
            }
        });
    }
}

#[test]
fn flushes_index_early_under_heavy_writes() {
    let mut node = SimNode::new(1);
    let runtime = runtime();
    let (process, batches_written) = runtime.block_on(async {
        let process = node.start().expect("the disk should work");
        assert!(process.wait_ready().await);
        let host = process.host.clone();
        // The configured flush interval is one hour.
        let flusher_task = tokio::spawn(async move { host.run_index_flusher().await });
        let (partition, mut batches_written) = (partition_in_shard(0), 0);
        let shard = process.host.local_shard(STREAM, partition).expect("the local shard should be open");
        let has_replay_point =
            |process: &NodeProcess| ReplayPoint::load(&process.index).expect("an index").is_some();
        while !has_replay_point(&process) {
            shard
                .publish(build_publish(partition, batches_written, 1, 8 << 10))
                .await
                .expect("an acknowledgement");
            batches_written += 1;
            assert!(batches_written < 10_000, "nothing is flushed");
        }
        flusher_task.abort();
        (process, batches_written)
    });
    drop(runtime);
    node.kill(process);
    assert!(batches_written > 8 * 7, "not at each file of 64 KiB: {batches_written}");
    let index = Index::open(node.kv.clone()).expect("an index");
    assert!(
        ReplayPoint::load(&index).expect("an index").is_some(),
        "after the crash a start begins in the middle"
    );
}

#[test]
fn shard_rejects_publish_after_losing_last_write() {
    for (seed, index_flushed) in [(1, false), (2, true), (3, false), (4, true)] {
        let fixture = DamageFixture::new(seed, index_flushed);
        // Zero the disk block with shard 0's last acknowledged frame. A later write of shard 1 stays intact.
        let location = *fixture.locations[0].last().expect("some");
        let round_start_byte = location.byte_offset - location.byte_offset % BLOCK_BYTES as u64;
        fixture.node.disk.zero(&file_name(location.file_number), round_start_byte, BLOCK_BYTES as u64);

        fixture.reopen(async |fixture, process| {
            assert!(process.recovery.has_hidden_entries, "seed {seed}: {:?}", process.recovery.damage);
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
        let (damaged_seq, shard) = (fixture.acks[0][index].seq, local_shard(0));
        let location = fixture.locations[0][index];
        assert!(fixture.node.disk.flip_bits(
            &file_name(location.file_number),
            location.byte_offset + FRAME_HEADER_BYTES as u64,
            1
        ));
        fixture.reopen(async |fixture, process| {
            let reader = process.host.reader();
            let last_seq = fixture.acks[0].last().expect("some").seq;
            // Quarantine the whole log, as recovery does when a damaged region could have contained a truncation
            // record.
            reader.quarantine().add(shard, Seq(1)..=last_seq);
            for seq in (1..=last_seq.0).map(Seq) {
                let range =
                    reader.damaged_range(shard, seq).expect("an index").expect("the frame should be applied");
                assert_eq!(reader.recheck(&range), seq != damaged_seq, "seed {seed}: frame {seq}");
            }
            assert_eq!(reader.quarantine().first_damaged_per_shard(), [(shard, damaged_seq)], "seed {seed}");
            assert_eq!(
                reader.quarantine().damaged_and_repaired_counts(shard),
                (1, 0),
                "seed {seed}: nothing was stored again"
            );
        });
    }
}

#[test]
fn shards_stay_writable_after_losing_applied_write() {
    for seed in 1..5 {
        let mut fixture = DamageFixture::new(seed, true);
        let lost_location = *fixture.locations[0].last().expect("some");
        let rt = runtime();
        let process = rt.block_on(async {
            let process = fixture.node.start().expect("the disk should work");
            assert!(process.wait_ready().await);
            for shard_no in 0..2 {
                let ack = fixture.publish(&process, shard_no).await.expect("an acknowledgement");
                wait_for_location(&process, local_shard(shard_no as u16), ack.seq).await;
            }
            process.host.flush_index().await;
            process
        });
        drop(rt);
        fixture.shut_down(process);
        // The zeroed write predates an epoch change, so it could have contained a truncation record. The shards stay
        // writable anyway, because all frames were applied.
        fixture.node.disk.zero(
            &file_name(lost_location.file_number),
            lost_location.byte_offset - lost_location.byte_offset % BLOCK_BYTES as u64,
            BLOCK_BYTES as u64,
        );

        fixture.reopen(async |fixture, process| {
            assert!(process.recovery.has_hidden_entries, "seed {seed}: {:?}", process.recovery.damage);
            for shard_no in 0..2 {
                fixture
                    .publish(process, shard_no)
                    .await
                    .unwrap_or_else(|e| panic!("seed {seed}: shard {shard_no}: {e}"));
            }
            let shard = process.host.get(local_shard(0)).expect("a shard");
            assert!(!shard.progress().is_damaged && shard.quarantine_counts().0 > 0, "seed {seed}");
        });
    }
}

#[test]
fn rejects_publishes_when_damage_hides_whole_shard() {
    let mut fixture = DamageFixture {
        node: SimNode::new(7),
        acks: [Vec::new(), Vec::new()],
        locations: [Vec::new(), Vec::new()],
        next_sequence: [0, 0],
    };
    let rt = runtime();
    let process = rt.block_on(async {
        let process = fixture.node.start().expect("the disk should work");
        assert!(process.wait_ready().await);
        fixture.publish(&process, 0).await.expect("an acknowledgement");
        loop {
            let ack = fixture.publish(&process, 1).await.expect("an acknowledgement");
            if wait_for_location(&process, local_shard(1), ack.seq).await.file_number > 1 {
                return process;
            }
        }
    });
    drop(rt);
    fixture.shut_down(process);
    // Zero the first volume file, which has all data of shard 0. Recovery detects the loss because a second file
    // exists.
    fixture.node.disk.zero(&file_name(1), BLOCK_BYTES as u64, u64::from(u32::MAX));

    fixture.reopen(async |fixture, process| {
        assert!(
            process.recovery.has_hidden_entries && !process.recovery.shards.contains_key(&local_shard(0))
        );
        for shard_no in 0..2 {
            let result = fixture.publish(process, shard_no).await;
            assert_eq!(result, Err(PublishError::Rejected(Rejection::Damaged)), "shard {shard_no}");
        }
    });
}

#[test]
fn closed_host_does_not_open_shards() {
    let mut node = SimNode::new(3);
    let rt = runtime();
    let process = rt.block_on(async {
        let process = node.start().expect("the disk should work");
        process.host.close().await;
        assert!(matches!(process.host.get_or_open(MIRROR_SHARD), Err(OpenError::Closed)));
        process
    });
    drop(rt);
    node.shut_down(process);
}

#[test]
fn mirror_refetches_lost_log_end() {
    for zero_round in [true, false] {
        let mut node = SimNode::new(9);
        let frames = origin_frames(20);
        let rt = runtime();
        let (process, location) = rt.block_on(async {
            let process = node.start().expect("the disk should work");
            assert!(process.wait_ready().await);
            let mirror = process.host.get_or_open(MIRROR_SHARD).expect("a copy");
            mirror.watch_progress().wait_for(|progress| progress.is_ready).await.expect("a task");
            for part in [&frames[..6], &frames[6..7], &frames[7..9]] {
                assert!(
                    mirror
                        .mirror(
                            mirror.progress().leader_epoch.expect("a ready shard should have a leader epoch"),
                            part.to_vec()
                        )
                        .await
                );
                let last_seq = part.last().expect("some").header.seq;
                mirror
                    .watch_progress()
                    .wait_for(|progress| progress.applied >= last_seq)
                    .await
                    .expect("a task");
            }
            let location = process.index.location(MIRROR_SHARD, Seq(7)).expect("an index").expect("a place");
            (process, location)
        });
        drop(rt);
        node.shut_down(process);
        node.disk.kill();
        if zero_round {
            let round_start_byte = location.byte_offset - location.byte_offset % BLOCK_BYTES as u64;
            node.disk.zero(&file_name(location.file_number), round_start_byte, BLOCK_BYTES as u64);
        } else {
            node.disk.flip_bits(
                &file_name(location.file_number),
                location.byte_offset + FRAME_HEADER_BYTES as u64 + 7,
                1,
            );
        }

        let rt = runtime();
        let process = rt.block_on(async {
            let process = node.start().expect("the disk should work");
            assert!(process.recovery.has_hidden_entries == zero_round && !process.recovery.damage.is_empty());
            let mirror = process.host.get(MIRROR_SHARD).expect("a copy");
            mirror.watch_progress().wait_for(|progress| progress.is_ready).await.expect("a task");
            // The mirror must refetch from frame 7 in a new leader epoch, so that refetched frames are not confused
            // with the lost ones.
            assert!(mirror.progress().appended == Seq(6), "{:?}", mirror.progress());
            assert!(
                !mirror.progress().is_damaged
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
            mirror.watch_progress().wait_for(|progress| progress.applied == Seq(20)).await.expect("a task");
            assert!(read_log(&process.host.reader(), MIRROR_SHARD).expect("frames") == frames);
            process
        });
        drop(rt);
        node.kill(process);
        node.disk.kill();

        let rt = runtime();
        let process = rt.block_on(async {
            let process = node.start().expect("the disk should work");
            let recovered = &process.recovery.shards[&MIRROR_SHARD];
            assert!(
                recovered.doubt_from.is_none()
                    && recovered.unsure_from.is_none()
                    && recovered.missing_seqs.is_empty(),
                "{recovered:?}"
            );
            let mirror = process.host.get(MIRROR_SHARD).expect("a copy");
            assert!(!mirror.progress().is_damaged && mirror.progress().appended == Seq(20));
            process
        });
        drop(rt);
        node.kill(process);
    }
}
