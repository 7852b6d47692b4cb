//! Tests a node's shards with the real volume code on a simulated disk: acknowledged batches survive crashes at their
//! original offsets.
//!
//! Of the faults numbered in docs/internals/invariants.md, these tests cover 1, 7, 17, 31 and 37 across publish, apply
//! and replay, and 4 and 6 as far as a single node can detect them.

mod damage_tests;

use crate::node::{
    LOCAL_ORIGIN, MIRROR_SHARD, NodeProcess, SHARD_COUNT, STREAM, SimNode, build_publish, origin_frames,
    partition_in_shard, runtime,
};
use bytes::Bytes;
use meridian_batch::with_offset_and_epoch;
use meridian_shard::{
    DigestPass, LaneDigest, LaneRange, LogReader, PublishAck, ReadError, ShardOpenError, ShardPublishRequest,
};
use meridian_storage::index::Index;
use meridian_storage::{ChainHash, Frame, FrameKind, PowerLossMode, ReplayPoint};
use meridian_types::{Lane, Offset, Partition, Seq, ShardId};
use rand::rngs::Xoshiro256PlusPlus as Rng;
use rand::{RngExt, SeedableRng};

const SEED_COUNT: u64 = 150;
const CRASHES_PER_SEED: usize = 4;
const MIRRORED_FRAMES: u64 = 200;

/// Returns the seeds to run. `MERIDIAN_SEEDS` multiplies their number, and `MERIDIAN_SEED=n` runs only seed n.
fn seeds(base_count: u64) -> std::ops::Range<u64> {
    let read_env_number = |name| std::env::var(name).ok().map(|n| n.parse::<u64>().expect("a number"));
    match read_env_number("MERIDIAN_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..base_count * read_env_number("MERIDIAN_SEEDS").unwrap_or(1),
    }
}

/// A batch that was sent, and its acknowledgement if one arrived.
struct SentBatch {
    publish: ShardPublishRequest,
    ack: Option<PublishAck>,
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
    coverage: CoverageCounts,
}

/// Counts the situations that the seeds exercised, to check the test's coverage.
#[derive(Debug, Default)]
struct CoverageCounts {
    acknowledged_batches: u64,
    unacked_but_stored: u64,
    unacked_and_lost: u64,
    duplicate_acks: u64,
    replayed_frames: u64,
    mid_workload_crashes: u64,
}

#[test]
fn acknowledged_batches_survive_crashes_at_same_offsets() {
    let mut coverage = CoverageCounts::default();
    let seed_range = seeds(SEED_COUNT);
    let seed_count = seed_range.end - seed_range.start;
    for seed in seed_range {
        let mut sim = Simulation::new(seed, std::mem::take(&mut coverage));
        for _ in 0..CRASHES_PER_SEED {
            sim.run_process(true);
        }
        sim.run_process(false);
        coverage = sim.coverage;
    }
    println!("{coverage:?}");
    if seed_count >= SEED_COUNT {
        let common_case_counts =
            [coverage.acknowledged_batches, coverage.duplicate_acks, coverage.replayed_frames];
        assert!(common_case_counts.into_iter().all(|occurrences| occurrences > seed_count), "{coverage:?}");
        let rare_case_counts =
            [coverage.mid_workload_crashes, coverage.unacked_but_stored, coverage.unacked_and_lost];
        assert!(
            rare_case_counts.into_iter().all(|occurrences| occurrences > seed_count / 10),
            "{coverage:?}"
        );
    }
}

impl Simulation {
    fn new(seed: u64, coverage: CoverageCounts) -> Self {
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
            self.node.disk.crash_at_operation(self.node.disk.op_count() + ops_until_crash);
        }
        let runtime = runtime();
        let process = runtime.block_on(async {
            let process = self.node.start()?;
            self.coverage.replayed_frames += process
                .recovery
                .shards
                .values()
                .map(|shard| shard.unapplied_frames.len() as u64)
                .sum::<u64>();
            assert!(process.recovery.damage.is_empty(), "seed {}: {:?}", self.seed, process.recovery.damage);
            if self.run_workload(&process).await.is_none() {
                self.coverage.mid_workload_crashes += 1;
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
            1 => self.node.disk.lose_power(PowerLossMode::KeepNone),
            2 => self.node.disk.lose_power(PowerLossMode::KeepAll),
            _ => self.node.disk.lose_power(PowerLossMode::KeepRandom),
        }
    }

    /// Runs a random workload in a process. Returns `None` if the disk failed.
    async fn run_workload(&mut self, process: &NodeProcess) -> Option<()> {
        // Skip the workload if the disk failed during startup, because the shards' state is then unknown.
        if !process.wait_ready().await || self.node.disk.has_crashed() {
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
            let first_unacked_index = self.batches_by_partition[partition_index]
                .1
                .iter()
                .position(|sent_batch| sent_batch.ack.is_none());
            let first_unacked_index =
                first_unacked_index.unwrap_or(self.batches_by_partition[partition_index].1.len());
            // Retry only a producer's last five batches, because the shard deduplicates no older ones.
            for index in first_unacked_index.saturating_sub(5)..first_unacked_index {
                let sent_batch = &self.batches_by_partition[partition_index].1[index];
                if self.batches_by_partition[partition_index].1.len() - index > 5 {
                    continue;
                }
                let retry_result =
                    process.unless_disk_fails(shard.publish(sent_batch.publish.clone())).await?;
                let retry_result = retry_result.unwrap_or_else(|error| panic!("seed {}: {error}", self.seed));
                let expected_ack = sent_batch.ack.map(|ack| PublishAck { is_duplicate: true, ..ack });
                assert_eq!(
                    Some(retry_result),
                    expected_ack,
                    "seed {}: a retry is answered with its original",
                    self.seed
                );
                self.coverage.duplicate_acks += 1;
            }
            for index in first_unacked_index..self.batches_by_partition[partition_index].1.len() {
                let publish_request = self.batches_by_partition[partition_index].1[index].publish.clone();
                let retry_result = process.unless_disk_fails(shard.publish(publish_request)).await?;
                let ack = retry_result.unwrap_or_else(|error| panic!("seed {}: {error}", self.seed));
                if ack.is_duplicate {
                    self.coverage.unacked_but_stored += 1;
                } else {
                    self.coverage.unacked_and_lost += 1;
                }
                self.batches_by_partition[partition_index].1[index].ack =
                    Some(PublishAck { is_duplicate: false, ..ack });
            }
        }
        Some(())
    }

    /// Sends frames to the mirror, sometimes including duplicates, and usually waits until they are applied.
    async fn mirror_frames(&mut self, process: &NodeProcess) -> Option<()> {
        let mirror = process.host.get_or_open(MIRROR_SHARD).expect("a copy");
        let mut progress_rx = mirror.watch_progress();
        process
            .unless_disk_fails(progress_rx.wait_for(|progress| progress.accepts_writes))
            .await?
            .expect("a task");
        let appended_seq = mirror.progress().appended_seq.0;
        let start_index = appended_seq.saturating_sub(self.rng.random_range(0..3)) as usize;
        let end_index = (appended_seq as usize + self.rng.random_range(1..8)).min(self.origin_frames.len());
        if start_index >= end_index {
            return Some(());
        }
        let epoch = mirror.progress().leader_epoch.expect("a ready shard should have a leader epoch");
        assert!(
            mirror.append_mirrored(epoch, self.origin_frames[start_index..end_index].to_vec()).await,
            "a task"
        );
        if self.rng.random_bool(0.7) {
            let applied_future =
                progress_rx.wait_for(|progress| progress.applied_seq.0 as usize >= end_index);
            process.unless_disk_fails(applied_future).await?.expect("a task");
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
            let stored_frames = self.unwrap_unless_crashed(read_lane_from(&reader, lane, Offset::ZERO))?;
            assert_eq!(stored_frames.len(), sent.len(), "seed {seed}: {lane} holds each batch once");
            let mut next_offset = Offset::ZERO;
            for (frame, sent) in stored_frames.iter().zip(sent) {
                let header = &frame.header;
                let ack = sent.ack.expect("every batch should be acknowledged");
                let position = (header.base_offset, header.seq, header.hlc);
                assert_eq!(position, (ack.base_offset, ack.seq, ack.hlc), "seed {seed}: {lane}");
                assert_eq!(
                    (header.base_offset, header.event_count),
                    (next_offset, sent.publish.event_count),
                    "seed {seed}"
                );
                let stamped_batch = with_offset_and_epoch(
                    Bytes::copy_from_slice(&sent.publish.batch),
                    header.base_offset,
                    header.log_epoch,
                );
                assert!(frame.payload == stamped_batch, "seed {seed}: {lane} {next_offset}: other bytes");
                next_offset = header.next_offset();
            }
            if let Some(index) = stored_frames.len().checked_sub(1) {
                let middle_header = &stored_frames[index / 2].header;
                let later_frames =
                    self.unwrap_unless_crashed(read_lane_from(&reader, lane, middle_header.base_offset))?;
                assert!(
                    later_frames == stored_frames[index / 2..],
                    "seed {seed}: {lane} from {}",
                    middle_header.base_offset
                );
            }
            let digest = self.unwrap_unless_crashed(digest_of_lane(&reader, lane))?;
            if digest.first_damage.is_some() && self.node.disk.has_crashed() {
                return None;
            }
            let expected_ack = digest_of(&stored_frames);
            assert_eq!(
                (digest.blake3_hash, digest.first_damage),
                (expected_ack, None),
                "seed {seed}: {lane}"
            );
            assert_eq!(
                (digest.event_count, digest.frame_count),
                (next_offset.0, stored_frames.len() as u64),
                "seed {seed}: {lane}"
            );
        }
        for shard in process.host.all_shards() {
            let progress = shard.progress();
            let log = self.unwrap_unless_crashed(read_log(&reader, shard.id))?;
            assert_eq!(log.len() as u64, progress.applied_seq.0, "seed {seed}: {}", shard.id);
            let mut chain_hash = ChainHash::GENESIS;
            for (frame, seq) in log.iter().zip(1..) {
                assert!(
                    frame.header.seq == Seq(seq) && frame.directly_follows(chain_hash),
                    "seed {seed}: {} {seq}",
                    shard.id
                );
                chain_hash = frame.header.chain_hash;
                assert_eq!(
                    self.unwrap_unless_crashed(reader.chain_hash_at(shard.id, Seq(seq)))?,
                    Some(chain_hash),
                    "seed {seed}"
                );
            }
            assert_eq!(
                self.unwrap_unless_crashed(reader.chain_hash_at(shard.id, Seq(log.len() as u64 + 1)))?,
                None
            );
            let events: u64 = log.iter().map(|frame| u64::from(frame.header.event_count)).sum();
            assert_eq!(progress.totals.event_count, events, "seed {seed}: {}", shard.id);
            if shard.id == MIRROR_SHARD {
                assert!(
                    log == self.origin_frames[..log.len()],
                    "seed {seed}: a copy is a prefix, byte for byte"
                );
                assert!(
                    progress.appended_seq >= self.durable_mirror_seq,
                    "seed {seed}: what was durable is there"
                );
            } else {
                assert_eq!(log[0].header.kind, FrameKind::EpochStart, "seed {seed}");
            }
        }
        Some(())
    }

    /// Unwraps a read result. Returns `None` if the disk has crashed, and panics on any other error.
    fn unwrap_unless_crashed<T>(&self, result: Result<T, ReadError>) -> Option<T> {
        match result {
            Ok(result) => Some(result),
            Err(_) if self.node.disk.has_crashed() => None,
            Err(error) => panic!("seed {}: {error}", self.seed),
        }
    }
}

fn read_lane_from(reader: &LogReader, lane: Lane, from: Offset) -> Result<Vec<Frame>, ReadError> {
    let (mut frames, mut next_offset) = (Vec::new(), from);
    loop {
        let chunk = reader.lane_frames(lane, next_offset, 3_000)?.frames;
        let Some(last_frame) = chunk.last() else { return Ok(frames) };
        next_offset = last_frame.header.next_offset();
        frames.extend(chunk);
    }
}

fn read_log(reader: &LogReader, shard: ShardId) -> Result<Vec<Frame>, ReadError> {
    let (mut frames, mut next_seq) = (Vec::new(), Seq(1));
    loop {
        let chunk = reader.read_applied_frames(shard, next_seq, 3_000)?;
        let Some(last_frame) = chunk.last() else { return Ok(frames) };
        next_seq = last_frame.header.seq.next();
        frames.extend(chunk);
    }
}

/// Computes the digest of a whole lane from the disk.
fn digest_of_lane(reader: &LogReader, lane: Lane) -> Result<LaneDigest, ReadError> {
    let range = LaneRange {
        lane,
        start_offset: Offset::ZERO,
        end_offset: Offset(u64::MAX),
        hashes_batches_only: false,
    };
    let mut digest_pass = DigestPass::new(reader.clone(), &[range]);
    while digest_pass.step() {}
    digest_pass.finish().remove(0)
}

fn digest_of(frames: &[Frame]) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new();
    for frame in frames {
        hasher.update(&frame.to_bytes());
    }
    *hasher.finalize().as_bytes()
}

#[test]
fn flushes_index_early_under_heavy_writes() {
    let mut node = SimNode::new(1);
    let runtime = runtime();
    let (process, batches_written) = runtime.block_on(async {
        let process = node.start().expect("the disk should work");
        assert!(process.wait_ready().await);
        let host = process.host.clone();
        // The configured flush interval is one hour, so any flush during this test is an early flush caused by the
        // writes.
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
fn closed_host_does_not_open_shards() {
    let mut node = SimNode::new(3);
    let test_runtime = runtime();
    let process = test_runtime.block_on(async {
        let process = node.start().expect("the disk should work");
        process.host.close().await;
        assert!(matches!(process.host.get_or_open(MIRROR_SHARD), Err(ShardOpenError::HostClosed)));
        process
    });
    drop(test_runtime);
    node.shut_down(process);
}
