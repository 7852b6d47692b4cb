//! Tests trimming, compaction and file release across power cuts, with and without the index.
//!
//! Each shard has one retained lane, one quickly trimmed lane and occasional truncated frames. The power is cut at any
//! disk operation. Afterwards, retained data reads back unchanged, lane ends and producer state are preserved, no
//! truncated frame reappears, and every gap in the log is covered by a checkpoint.

mod frames;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use meridian_storage::compaction::FileCompactionPlan;
use meridian_storage::index::{CompactionResult, Index, MemoryKeyValueStore};
use meridian_storage::volume::volume_file_name;
use meridian_storage::{
    Disk, DiskIdentity, DroppedFrameRun, Frame, FrameKind, FrameLocation, PendingReplayPoints, PowerLossMode,
    RecoveredVolume, ReplayPoint, SimDisk, Volume, VolumeConfig, VolumeEntry, WriteError,
};
use meridian_types::{
    Boot, ClusterUuid, DiskUuid, Lane, LeaderEpoch, NodeId, Offset, Origin, Partition, ProducerId, RegionId,
    Seq, ShardId, ShardNo, StreamId, Timestamp,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use self::frames::{expected_producers, expected_state_rows, frame_effects, next_frame};

const SHARD_COUNT: u16 = 2;
const SEED_COUNT: u64 = 100;
const RESTARTS_PER_SEED: u64 = 5;
const RETAINED_STREAM: StreamId = StreamId(1);
const TRIMMED_STREAM: StreamId = StreamId(2);
const VOLUME_CONFIG: VolumeConfig = VolumeConfig {
    file_bytes: 64 << 10,
    max_round_bytes: 32 << 10,
    spare_file_count: 0,
    disk_reserve_bytes: 0,
};

#[derive(Default)]
struct Coverage {
    compacted_files: u64,
    released_files: u64,
    reused_files: usize,
    recoveries_without_index: u64,
    partial_recoveries: u64,
    frames_read: u64,
}

struct Harness {
    seed: u64,
    rng: StdRng,
    disk: SimDisk,
    kv_store: Arc<MemoryKeyValueStore>,
    index: Index,
    replay_points: PendingReplayPoints,
    /// Every frame ever synced, in seq order.
    logs: BTreeMap<ShardId, Vec<Frame>>,
    /// Chain hashes of the truncated frames.
    truncated_chain_hashes: BTreeSet<[u8; 16]>,
    coverage: Coverage,
}

#[test]
fn retained_data_survives_compaction_and_power_cuts() {
    let mut coverage = Coverage::default();
    for seed in seeds_to_run() {
        let mut harness = Harness::new(seed, std::mem::take(&mut coverage));
        for _ in 0..RESTARTS_PER_SEED {
            harness.run_until_crash();
            if harness.rng.random_bool(0.5) {
                harness.index.flush().expect("a flush");
            }
            let power_loss_modes =
                [PowerLossMode::KeepNone, PowerLossMode::KeepAll, PowerLossMode::KeepRandom];
            let power_loss = power_loss_modes[harness.rng.random_range(0..3)];
            harness.crash(Some(power_loss));
        }
        let mut volume = harness.recover();
        harness.append(&mut volume).expect("append");
        coverage = harness.coverage;
    }
    let Coverage {
        compacted_files,
        released_files,
        reused_files,
        recoveries_without_index,
        partial_recoveries: files_skipped,
        frames_read,
    } = coverage;
    let coverage_counts = [
        compacted_files,
        released_files,
        reused_files as u64,
        recoveries_without_index,
        files_skipped,
        frames_read,
    ];
    assert!(
        std::env::var("MERIDIAN_SEED").is_ok() || coverage_counts.iter().all(|count| *count > SEED_COUNT / 2),
        "{coverage_counts:?}"
    );
}

/// Crashes at each disk operation in turn while files are compacted and released. Each crash is tested both as a killed
/// process and as a power loss.
#[test]
fn survives_crash_at_each_compaction_step() {
    let seed = seeds_to_run().start;
    for power_loss in [None, Some(PowerLossMode::KeepNone), Some(PowerLossMode::KeepRandom)] {
        for step in 1.. {
            let mut harness = Harness::new(seed, Coverage::default());
            let mut volume = harness.recover();
            for _ in 0..12 {
                harness.append(&mut volume).expect("append");
                harness.append_then_truncate(&mut volume).expect("append and truncate");
            }
            harness.trim(TRIMMED_STREAM, 20);
            harness.disk.crash_at_operation(harness.disk.op_count() + step);
            let result = harness.compact(&mut volume, 1);
            if !harness.disk.has_crashed() {
                assert!(
                    result.is_ok() && harness.coverage.released_files > 1 && step > 10,
                    "{result:?}, {step} steps"
                );
                break;
            }
            drop(volume);
            harness.crash(power_loss);
            let mut volume = harness.recover();
            harness.append(&mut volume).expect("append");
            harness.compact(&mut volume, 1).expect("compact");
            drop(volume);
            harness.crash(power_loss);
            harness.recover();
        }
    }
}

/// A volume that is trimmed and compacted continuously does not grow.
#[test]
fn compaction_bounds_volume_size() {
    let mut harness = Harness::new(7, Coverage::default());
    let mut volume = harness.recover();
    for round in 0..3_000 {
        harness.append(&mut volume).expect("append");
        if round % 20 == 0 {
            harness.trim(TRIMMED_STREAM, 20);
            harness.compact(&mut volume, 1).expect("compact");
        }
    }
    let live_bytes: u64 =
        shards().flat_map(|shard| harness.live_frames(shard)).map(|frame| frame.encoded_len() as u64).sum();
    let stored_bytes = volume.reader().stored_bytes();
    // Allow for overhead, because each write is padded to whole blocks and these frames are small.
    assert!(
        stored_bytes < 3 * live_bytes + 8 * VOLUME_CONFIG.file_bytes,
        "{stored_bytes} bytes hold {live_bytes}"
    );
}

/// A replica that was removed from its replica set may hold frames that are never applied. Once truncated, those frames
/// must not block their file's compaction.
#[test]
fn truncated_frames_do_not_pin_file() {
    let mut harness = Harness::new(7, Coverage::default());
    let mut volume = harness.recover();
    let frame = next_frame(removed_shard(), &[], &mut harness.rng);
    volume.write_round(&[VolumeEntry::Frame(frame)]).expect("write round");
    let (file, _) = volume.reader().write_position();
    while volume.reader().write_position().0 == file {
        harness.append(&mut volume).expect("append");
    }
    harness.trim(TRIMMED_STREAM, 0);
    harness.compact(&mut volume, 1).expect("compact");
    assert_eq!(harness.coverage.released_files, 0, "it may yet be committed");
    volume
        .write_round(&[VolumeEntry::Truncation { shard: removed_shard(), first_dropped_seq: Seq(1) }])
        .expect("write truncation");
    harness.compact(&mut volume, 1).expect("compact");
    assert_eq!(harness.coverage.released_files, 1);
    drop(volume);
    assert!(harness.recover().log_ends().get(&removed_shard()).is_none_or(|end| *end == Seq::ZERO));
}

#[test]
fn file_with_corrupt_payload_is_compacted_only_after_repair() {
    let (mut harness, mut volume, frame, location) = seal_first_file();
    let last_byte = location.byte_offset + u64::from(location.len) - 1;
    assert!(harness.disk.flip_bits(&volume_file_name(location.file_number), last_byte, 1));
    harness.compact(&mut volume, 1).expect("compact");
    assert_eq!(harness.coverage.compacted_files, 0, "the frame awaits its repair");

    harness.repair(&mut volume, &frame);
    harness.compact(&mut volume, 1).expect("compact");
    assert!(volume.reader().scan(location.file_number).expect("scan file").is_none());
    drop(volume);
    // Recovery checks that no damage remains, and that every frame reads back unchanged.
    harness.recover();
}

/// A corrupt frame header hides the later entries of its round, which may be live.
#[test]
fn file_with_corrupt_frame_header_is_not_compacted() {
    let (mut harness, mut volume, frame, location) = seal_first_file();
    assert!(harness.disk.flip_bits(&volume_file_name(location.file_number), location.byte_offset + 16, 1));
    harness.repair(&mut volume, &frame);
    harness.compact(&mut volume, 1).expect("compact");
    assert!(volume.reader().scan(location.file_number).expect("scan file").is_some());
}

/// Fills a volume's first file and makes it overdue for compaction. Also returns a live frame in that file.
fn seal_first_file() -> (Harness, Volume, Frame, FrameLocation) {
    let mut harness = Harness::new(7, Coverage::default());
    let mut volume = harness.recover();
    harness.append(&mut volume).expect("append");
    let (file, _) = volume.reader().write_position();
    while volume.reader().write_position().0 == file {
        harness.append(&mut volume).expect("append");
    }
    harness.index.mark_file_compaction_overdue(file).expect("an index");
    let has_events = |frame: &&Frame| frame.header.kind == FrameKind::Events && !frame.payload.is_empty();
    let frame = harness.logs.values().flatten().find(has_events).expect("a frame").clone();
    let location = harness.index.frame_location(frame.header.shard_id(), frame.header.seq).expect("an index");
    let location = location.expect("a place");
    assert_eq!(location.file_number, file);
    (harness, volume, frame, location)
}

/// A replay point (where recovery may start) is never saved if frames before the point were truncated instead of
/// applied. Such a point must not prevent later replay points from being saved.
#[test]
fn truncated_frames_do_not_block_replay_points() {
    for files in [1, 300] {
        let mut harness = Harness::new(7, Coverage::default());
        let mut volume = harness.open(None).0;
        let frame = next_frame(removed_shard(), &[], &mut harness.rng);
        volume.write_round(&[VolumeEntry::Frame(frame)]).expect("write round");
        for _ in 0..files {
            volume.release_files(&[], &[]).expect("roll to a new file");
        }
        let replay_points = volume.replay_points();
        replay_points.save_latest_to_index(&harness.index, false).expect("an index");
        let count_skipped_files = |harness: &Harness| {
            let saved_replay_point = ReplayPoint::load(&harness.index).expect("an index");
            harness.open(saved_replay_point.as_ref()).1.skipped_file_count
        };
        assert_eq!(count_skipped_files(&harness), 0, "it may yet be committed");
        volume
            .write_round(&[VolumeEntry::Truncation { shard: removed_shard(), first_dropped_seq: Seq(1) }])
            .expect("write truncation");
        volume.release_files(&[], &[]).expect("roll to a new file");
        replay_points.save_latest_to_index(&harness.index, false).expect("an index");
        assert_eq!(count_skipped_files(&harness), files + 1);
        assert_eq!(replay_points.pending_count(), 0, "earlier replay points are obsolete");
    }
}

/// Recovery remembers a truncation even if it skips the file with the truncation record. The truncated frames must
/// neither block compaction nor reappear.
#[test]
fn truncation_survives_restart_at_replay_point() {
    let mut harness = Harness::new(7, Coverage::default());
    let mut volume = harness.open(None).0;
    let frame = next_frame(removed_shard(), &[], &mut harness.rng);
    volume.write_round(&[VolumeEntry::Frame(frame)]).expect("write round");
    let (frame_file, _) = volume.reader().write_position();
    volume.release_files(&[], &[]).expect("roll to a new file");
    let (truncation_file, _) = volume.reader().write_position();
    volume
        .write_round(&[VolumeEntry::Truncation { shard: removed_shard(), first_dropped_seq: Seq(1) }])
        .expect("write truncation");
    drop(volume);

    let (mut volume, _) = harness.open(None);
    volume.release_files(&[], &[]).expect("roll to a new file");
    volume.replay_points().save_latest_to_index(&harness.index, false).expect("an index");
    drop(volume);

    let saved_replay_point = ReplayPoint::load(&harness.index).expect("an index");
    let (mut volume, recovered) = harness.open(saved_replay_point.as_ref());
    assert_eq!(recovered.skipped_file_count, 2);
    let reader = volume.reader();
    let plan_compaction = |file, ends: &BTreeMap<ShardId, Seq>| {
        let scanned_file = reader.scan(file).expect("scan file").expect("a file");
        FileCompactionPlan::plan(&scanned_file, ends, &|_| Seq(u64::MAX), &harness.index, &reader)
            .expect("plan compaction")
    };
    assert!(
        plan_compaction(frame_file, &BTreeMap::new()).is_none(),
        "a writer that has ended knows of no log"
    );
    assert!(plan_compaction(frame_file, &volume.log_ends()).is_some(), "it is held for ever");
    let last_round =
        plan_compaction(truncation_file, &volume.log_ends()).expect("records alone").last_write_round();
    let released_files = volume.release_files(&[(truncation_file, last_round)], &[]).expect("release file");
    assert_eq!(released_files, [truncation_file]);
    volume.recycle_file(truncation_file).expect("recycle file");
    drop(volume);
    let (_, recovered) = harness.open(None);
    assert!(
        recovered.damage.is_empty() && recovered.shards[&removed_shard()].unapplied_frames.is_empty(),
        "{recovered:?}"
    );
}

/// A checkpoint may replace two frames, of which only the first was deleted from disk. The second frame's chain hash
/// then does not follow from the preceding frame on disk. Recovery must not treat that mismatch as damage.
#[test]
fn checkpoint_may_cover_frame_still_on_disk() {
    let mut harness = Harness::new(7, Coverage::default());
    let mut volume = harness.open(None).0;
    let uncommitted_frame = next_frame(removed_shard(), &[], &mut harness.rng);
    let first_frame = next_frame(removed_shard(), &[], &mut harness.rng);
    let second_frame = next_frame(removed_shard(), std::slice::from_ref(&first_frame), &mut harness.rng);
    let mut dropped_run = DroppedFrameRun::new(&first_frame.header, Timestamp(1));
    dropped_run.add(&second_frame.header, Timestamp(1));

    volume.write_round(&[VolumeEntry::Frame(uncommitted_frame)]).expect("write round");
    volume.release_files(&[], &[]).expect("roll to a new file");
    let (truncation_file, _) = volume.reader().write_position();
    let truncation = VolumeEntry::Truncation { shard: removed_shard(), first_dropped_seq: Seq(1) };
    volume.write_round(&[truncation, VolumeEntry::Frame(first_frame)]).expect("write truncation");
    volume.release_files(&[], &[]).expect("roll to a new file");
    let last_round = volume.next_round_number() - 1;
    let entries = [VolumeEntry::Frame(second_frame), VolumeEntry::MovedFrame(dropped_run.to_checkpoint())];
    let locations = volume.write_round(&entries).expect("write round");
    assert_eq!(
        volume.release_files(&[(truncation_file, last_round)], &[]).expect("release file"),
        [truncation_file]
    );
    volume.recycle_file(truncation_file).expect("recycle file");
    drop(volume);

    let (_, recovered) = harness.open(None);
    let recovered_shard = &recovered.shards[&removed_shard()];
    assert!(recovered.damage.is_empty() && recovered_shard.missing_seqs.is_empty(), "{recovered:?}");
    assert_eq!((recovered_shard.first_in_doubt_seq, recovered_shard.end_seq), (None, Seq(2)));
    assert_eq!(
        recovered_shard.unapplied_frames,
        [(Seq(1), locations[1].expect("a place"))],
        "the checkpoint alone"
    );
}

/// Returns a shard whose local replica was removed from the replica set.
fn removed_shard() -> ShardId {
    ShardId { origin: Origin::first(RegionId(1)), no: ShardNo(SHARD_COUNT) }
}

fn seeds_to_run() -> std::ops::Range<u64> {
    let single_seed = std::env::var("MERIDIAN_SEED").ok().and_then(|seed| seed.parse().ok());
    single_seed.map_or(0..SEED_COUNT, |seed: u64| seed..seed + 1)
}

fn shards() -> impl Iterator<Item = ShardId> {
    (0..SHARD_COUNT).map(|no| ShardId { origin: Origin::first(RegionId(1)), no: ShardNo(no) })
}

fn lane(shard: ShardId, stream: StreamId) -> Lane {
    Lane { stream, partition: Partition(u32::from(shard.no.0)), origin: shard.origin }
}

impl Harness {
    fn new(seed: u64, coverage: Coverage) -> Self {
        let disk = SimDisk::new(seed);
        let (cluster, uuid) = (ClusterUuid::default(), DiskUuid::default());
        DiskIdentity::format_disk_with_secret(&disk, cluster, NodeId(1), uuid, [7; 16]).expect("format disk");
        let kv_store = Arc::new(MemoryKeyValueStore::new());
        let index = Index::open(kv_store.clone()).expect("create index");
        let (rng, replay_points) = (StdRng::seed_from_u64(seed), PendingReplayPoints::default());
        let (logs, truncated_chain_hashes) = Default::default();
        Self { seed, rng, disk, kv_store, index, replay_points, logs, truncated_chain_hashes, coverage }
    }

    /// Opens the volume without the replay that a shard does at startup.
    fn open(&self, replay_point: Option<&ReplayPoint>) -> (Volume, RecoveredVolume) {
        let disk = Arc::new(self.disk.clone());
        Volume::open_from_replay_point(disk, VOLUME_CONFIG, replay_point, &|_| Seq::ZERO)
            .expect("open volume")
    }

    fn run_until_crash(&mut self) {
        let mut volume = self.recover();
        self.disk.crash_at_operation(self.disk.op_count() + self.rng.random_range(20..250));
        loop {
            if self.append(&mut volume).is_err() {
                return;
            }
            if self.rng.random_bool(0.2) && self.append_then_truncate(&mut volume).is_err() {
                return;
            }
            if self.rng.random_bool(0.3) {
                let retained_events = self.rng.random_range(0..10);
                self.trim(TRIMMED_STREAM, retained_events);
            }
            if self.rng.random_bool(0.2) {
                self.replay_points.save_latest_to_index(&self.index, false).expect("save replay point");
                self.index.flush().expect("a flush");
            }
            if self.rng.random_bool(0.3) && self.compact(&mut volume, 0).is_err() {
                return;
            }
        }
    }

    fn append(&mut self, volume: &mut Volume) -> Result<(), WriteError> {
        self.append_to(volume, shards())
    }

    /// Writes uncommitted frames to a random shard, appends frames to other shards, and then truncates the first
    /// shard's uncommitted frames.
    fn append_then_truncate(&mut self, volume: &mut Volume) -> Result<(), WriteError> {
        let shard_ids: Vec<ShardId> = shards().collect();
        let index = self.rng.random_range(0..shard_ids.len());
        let mut log = self.logs.get(&shard_ids[index]).cloned().unwrap_or_default();
        let first_dropped_seq = log.last().map_or(Seq(1), |last| last.header.seq.next());
        let committed_len = log.len();
        for _ in 0..self.rng.random_range(1..6) {
            log.push(next_frame(shard_ids[index], &log, &mut self.rng));
        }
        let entries: Vec<VolumeEntry> = log.drain(committed_len..).map(VolumeEntry::Frame).collect();
        volume.write_round(&entries)?;
        for _ in 0..self.rng.random_range(0..8) {
            self.append_to(volume, shard_ids.iter().copied().filter(|shard| *shard != shard_ids[index]))?;
        }
        volume.write_round(&[VolumeEntry::Truncation { shard: shard_ids[index], first_dropped_seq }])?;
        self.truncated_chain_hashes.extend(entries.iter().filter_map(|entry| match entry {
            VolumeEntry::Frame(frame) => Some(frame.header.chain_hash.0),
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
                entries.push(VolumeEntry::Frame(frame));
            }
            if self.rng.random_bool(0.05) {
                let (epoch, boot_count) = (LeaderEpoch(self.rng.random()), Boot(1));
                entries.push(VolumeEntry::EpochPromise(meridian_storage::EpochPromise {
                    shard,
                    epoch,
                    boot_count,
                }));
            }
        }
        match volume.write_round(&entries) {
            Ok(locations) => {
                for (entry, location) in entries.iter().zip(locations) {
                    if let (VolumeEntry::Frame(frame), Some(location)) = (entry, location) {
                        self.apply_frame(frame, location);
                    }
                }
                Ok(())
            }
            Err(error) => {
                for entry in entries.iter().rev() {
                    if let VolumeEntry::Frame(frame) = entry {
                        self.logs.entry(frame.header.shard_id()).or_default().pop();
                    }
                }
                Err(error)
            }
        }
    }

    fn apply_frame(&mut self, frame: &Frame, location: FrameLocation) {
        self.index.apply(frame.header.shard_id(), &[frame_effects(frame, location)]).expect("apply frame");
    }

    /// Writes a new copy of an applied frame, as a repair does.
    fn repair(&self, volume: &mut Volume, frame: &Frame) {
        let locations = volume.write_round(&[VolumeEntry::MovedFrame(frame.clone())]).expect("write round");
        let moved_frame = (frame.header, locations[0].expect("a place"));
        self.index.relocate_frames(frame.header.shard_id(), &[moved_frame]).expect("an index");
    }

    /// Trims a stream's lanes down to their newest events.
    fn trim(&mut self, stream: StreamId, retained_events: u64) {
        for shard in shards() {
            let lane = lane(shard, stream);
            let Some(lane_state) = self.index.lane_state(lane).expect("a lane") else { continue };
            let trim_offset = Offset(lane_state.end_offset.0.saturating_sub(retained_events));
            while self.index.trim(lane, trim_offset, Timestamp(1)).expect("a trim").has_more_to_trim {}
        }
    }

    /// Compacts and releases the files with the most dead bytes.
    fn compact(&mut self, volume: &mut Volume, min_files: u64) -> Result<(), WriteError> {
        let reader = volume.reader();
        let (current_file, _) = reader.write_position();
        self.index.flush().expect("a flush");
        let mut dead_bytes: Vec<_> =
            self.index.dead_bytes_by_file().into_iter().filter(|(file, _)| *file < current_file).collect();
        dead_bytes.sort_by_key(|(_, dead_bytes)| std::cmp::Reverse(dead_bytes.bytes));
        let mut compacted_files = Vec::new();
        for (file, _) in dead_bytes.into_iter().take(if min_files > 0 { 100 } else { 2 }) {
            let Some(scanned_file) = reader.scan(file).ok().flatten() else { continue };
            let compaction = FileCompactionPlan::plan(
                &scanned_file,
                &volume.log_ends(),
                &|_| Seq(u64::MAX),
                &self.index,
                &reader,
            )
            .expect("plan compaction");
            let Some(mut compaction) = compaction else { continue };
            let last_round = compaction.last_write_round();
            while let Some(step) = compaction.next_step(&reader, 8 << 10).expect("read compaction step") {
                let locations = volume.write_round(&step.entries)?;
                let shard = step.shard;
                self.index
                    .apply_compaction(shard, &step.into_result(&locations), Timestamp(1))
                    .expect("an index");
            }
            self.coverage.compacted_files += 1;
            compacted_files.push((file, last_round));
        }
        if compacted_files.is_empty() {
            return Ok(());
        }
        self.replay_points.save_latest_to_index(&self.index, false).expect("save replay point");
        self.index.flush().expect("a flush");
        let applied_seqs: Vec<_> = self
            .index
            .last_applied_frames()
            .expect("marks")
            .into_iter()
            .map(|(id, mark)| (id, mark.seq))
            .collect();
        let released_files = volume.release_files(&compacted_files, &applied_seqs)?;
        self.coverage.released_files += released_files.len() as u64;
        if self.rng.random_bool(0.7) {
            self.replay_points.save_latest_to_index(&self.index, false).expect("save replay point");
            self.index.flush().expect("a flush");
        }
        for file in released_files {
            volume.recycle_file(file).map_err(WriteError::Fatal)?;
            self.index.remove_dead_bytes_row(file).expect("an index");
        }
        let file_names = self.disk.list().map_err(WriteError::Fatal)?;
        self.coverage.reused_files += file_names.iter().filter(|name| name.ends_with("-used")).count();
        Ok(())
    }

    /// Cuts the power with the given data loss, or only kills the process if `power_loss` is `None`.
    fn crash(&mut self, power_loss: Option<PowerLossMode>) {
        match power_loss {
            Some(power_loss) => self.disk.lose_power(power_loss),
            None => self.disk.kill(),
        }
        self.kv_store.crash();
        self.index = Index::open(self.kv_store.clone()).expect("reopen index after crash");
    }

    fn recover(&mut self) -> Volume {
        let seed = self.seed;
        let index_is_lost = self.rng.random_bool(0.2);
        if index_is_lost {
            self.kv_store = Arc::new(MemoryKeyValueStore::new());
            self.index = Index::open(self.kv_store.clone()).expect("create index");
            self.coverage.recoveries_without_index += 1;
        }
        let applied_seq_of = |shard| {
            self.index
                .last_applied_frame(shard)
                .expect("a mark")
                .map_or(Seq::ZERO, |applied_mark| applied_mark.seq)
        };
        let replay_point = ReplayPoint::load(&self.index).expect("an index");
        let open_result = Volume::open_from_replay_point(
            Arc::new(self.disk.clone()),
            VOLUME_CONFIG,
            replay_point.as_ref(),
            &applied_seq_of,
        );
        let (volume, recovered) = open_result.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        self.coverage.partial_recoveries += u64::from(recovered.skipped_file_count > 0);
        assert!(recovered.damage.is_empty(), "seed {seed}: {:?}", recovered.damage);
        self.replay_points = volume.replay_points();
        for (shard, recovered_shard) in &recovered.shards {
            assert!(
                recovered_shard.first_in_doubt_seq.is_none() && recovered_shard.missing_seqs.is_empty(),
                "seed {seed}: {shard}: {recovered_shard:?}"
            );
        }
        let reader = volume.reader();
        self.replay(&recovered, &volume);
        for shard in shards() {
            let log = self.logs.entry(shard).or_default();
            let applied_mark = self
                .index
                .last_applied_frame(shard)
                .expect("a mark")
                .map_or(Seq::ZERO, |applied_mark| applied_mark.seq);
            // The recovered log may be longer than the expected `log`, because a write that was in flight at the power
            // cut may have survived.
            assert!(
                applied_mark.0 >= log.len() as u64,
                "seed {seed}: {shard} has {applied_mark} of {}",
                log.len()
            );
            let mut next_seq = Seq(1);
            for (first_seq, location) in
                self.index.frame_locations(shard, Seq(1), usize::MAX).expect("places")
            {
                assert_eq!(first_seq, next_seq, "seed {seed}: {shard} has a hole");
                let frame = reader.read_expected_frame(location, shard, first_seq);
                let frame = frame.unwrap_or_else(|error| panic!("seed {seed}: {shard} {first_seq}: {error}"));
                if frame.header.kind != FrameKind::Checkpoint {
                    match log.get(first_seq.0 as usize - 1) {
                        Some(written_frames) => {
                            assert_eq!(frame, *written_frames, "seed {seed}: {shard} {first_seq}")
                        }
                        None => {
                            let was_truncated =
                                self.truncated_chain_hashes.contains(&frame.header.chain_hash.0);
                            assert!(!was_truncated, "seed {seed}: {shard} {first_seq} was truncated");
                            log.push(frame.clone());
                        }
                    }
                }
                next_seq = frame.header.last_seq().next();
                self.coverage.frames_read += 1;
            }
            assert_eq!(next_seq, applied_mark.next(), "seed {seed}: {shard}");
            let state_rows = self.index.state_rows(shard, &[], None, usize::MAX).expect("rows");
            assert_eq!(state_rows, expected_state_rows(log), "seed {seed}: {shard}");
            for stream in [RETAINED_STREAM, TRIMMED_STREAM] {
                let written_frames: Vec<_> =
                    log.iter().filter(|frame| frame.header.stream == stream).collect();
                let end_offset =
                    written_frames.last().map_or(Offset::ZERO, |frame| frame.header.next_offset());
                let lane_state = self.index.lane_state(lane(shard, stream)).expect("a lane");
                assert_eq!(
                    lane_state.map_or(Offset::ZERO, |lane_state| lane_state.end_offset),
                    end_offset,
                    "seed {seed}: {shard} {stream}"
                );
                let producers = self.index.producers_of(lane(shard, stream), ProducerId(0), usize::MAX);
                assert_eq!(
                    producers.expect("producers"),
                    expected_producers(&written_frames),
                    "seed {seed}: {shard} {stream}"
                );
                let start_offset = if stream == RETAINED_STREAM {
                    Offset::ZERO
                } else {
                    lane_state.map_or(end_offset, |lane_state| lane_state.start_offset)
                };
                assert!(
                    stream == TRIMMED_STREAM
                        || lane_state.is_none_or(|lane_state| lane_state.start_offset == start_offset),
                    "seed {seed}: {shard}"
                );
                let retained_frames =
                    written_frames.iter().filter(|frame| frame.header.next_offset() > start_offset);
                let indexed_frames =
                    self.index.read_lane(lane(shard, stream), start_offset, usize::MAX).expect("a lane");
                assert!(
                    retained_frames
                        .map(|frame| frame.header.seq)
                        .eq(indexed_frames.iter().map(|frame| frame.seq)),
                    "seed {seed}: {shard} {stream}"
                );
                for indexed_frame in indexed_frames {
                    let frame = reader.read_expected_frame(indexed_frame.location, shard, indexed_frame.seq);
                    assert!(frame.is_ok(), "seed {seed}: {shard} {stream} {frame:?}");
                }
            }
        }
        volume
    }

    /// Replays the recovered frames into the index, as a shard does at startup.
    fn replay(&self, recovered: &RecoveredVolume, volume: &Volume) {
        let reader = volume.reader();
        for (&shard, recovered_shard) in &recovered.shards {
            for &(seq, location) in &recovered_shard.moved_frames {
                let indexed_location = self.index.frame_location(shard, seq).expect("a place");
                let frame = reader.read_expected_frame(location, shard, seq).expect("read rewritten frame");
                let Some(indexed_location) =
                    indexed_location.filter(|indexed_location| *indexed_location != location)
                else {
                    continue;
                };
                if frame.header.kind == FrameKind::Checkpoint {
                    let dropped_frame_runs =
                        vec![(DroppedFrameRun::from_checkpoint(&frame).expect("a checkpoint"), location)];
                    let result = CompactionResult {
                        file_number: indexed_location.file_number,
                        dropped_frame_runs,
                        ..CompactionResult::default()
                    };
                    self.index.apply_compaction(shard, &result, Timestamp(1)).expect("an index");
                } else {
                    self.index.relocate_frames(shard, &[(frame.header, location)]).expect("an index");
                }
            }
            for &(seq, location) in &recovered_shard.unapplied_frames {
                let frame = reader.read_expected_frame(location, shard, seq).expect("read recovered frame");
                if frame.header.kind == FrameKind::Checkpoint {
                    self.index
                        .skip_dropped_frames(
                            shard,
                            &DroppedFrameRun::from_checkpoint(&frame).expect("a checkpoint"),
                            location,
                        )
                        .expect("skip dropped range");
                } else {
                    let run = [frame_effects(&frame, location)];
                    self.index
                        .apply(shard, &run)
                        .unwrap_or_else(|error| panic!("seed {}: {error}", self.seed));
                }
            }
        }
    }

    fn live_frames(&self, shard: ShardId) -> Vec<&Frame> {
        let lane_start_of = |frame: &Frame| {
            self.index.lane_state(frame.header.lane()).expect("a lane").expect("a lane").start_offset
        };
        let events = self.logs[&shard].iter().filter(|frame| frame.header.kind == FrameKind::Events);
        events.filter(|frame| frame.header.next_offset() > lane_start_of(frame)).collect()
    }
}
