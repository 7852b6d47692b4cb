//! Tests the index together with the volume across power cuts, without compaction (fault 31 in
//! docs/internals/invariants.md).
//!
//! The volume runs on the simulated disk and the index on the in-memory store. Synced frames are applied immediately,
//! late, or never if they are truncated first. The index is flushed at random, even between the power cut and the
//! process exit. After each power cut, the test checks that the index is not ahead of the volume, that every indexed
//! location holds the right frame, and that unapplied frames are replayed.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use meridian_storage::index::{FrameIndexUpdate, Index, MemoryKeyValueStore, MetadataRowKind};
use meridian_storage::volume::volume_file_name;
use meridian_storage::{
    ChainHash, Disk, DiskIdentity, EpochPromise, Frame, FrameHeader, FrameKind, FrameLocation,
    PendingReplayPoints, PowerLossMode, ReadError, ReplayPoint, SimDisk, Volume, VolumeConfig, VolumeEntry,
    WriteError,
};
use meridian_types::{
    Boot, ClusterUuid, DiskUuid, Hlc, LeaderEpoch, LogEpoch, NodeId, Offset, Origin, Partition, RegionId,
    Seq, ShardId, ShardNo, StreamId, TenantId, Timestamp,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const SHARD_COUNT: u16 = 3;
const SEED_COUNT: u64 = 500;
const RESTARTS_PER_SEED: u64 = 4;
const VOLUME_CONFIG: VolumeConfig = VolumeConfig {
    file_bytes: 64 << 10,
    max_round_bytes: 32 << 10,
    spare_file_count: 1,
    disk_reserve_bytes: 0,
};

/// A shard's synced or replayed frames, by seq.
type ShardLog = BTreeMap<Seq, (FrameHeader, FrameLocation)>;

struct Harness {
    seed: u64,
    rng: StdRng,
    disk: SimDisk,
    kv_store: Arc<MemoryKeyValueStore>,
    index: Index,
    /// Frames that are synced and not truncated.
    logs: BTreeMap<ShardId, ShardLog>,
    coverage: Coverage,
    /// Replay points of the current process.
    replay_points: PendingReplayPoints,
}

/// Counts the situations exercised, to check that the test covers them.
#[derive(Default)]
struct Coverage {
    index_behind_count: u64,
    replayed_frames: u64,
    frames_read: u64,
    truncations: u64,
    partial_recoveries: u64,
    full_recoveries: u64,
}

#[test]
fn index_never_points_past_volume() {
    let mut coverage = Coverage::default();
    for seed in 0..SEED_COUNT {
        let mut harness = Harness::new(seed, std::mem::take(&mut coverage));
        for _ in 0..RESTARTS_PER_SEED {
            harness.run_until_crash();
            harness.lose_power();
        }
        let mut volume = harness.recover();
        harness.append(&mut volume).expect("append");
        coverage = harness.coverage;
    }
    assert!(
        coverage.index_behind_count > SEED_COUNT
            && coverage.replayed_frames > SEED_COUNT
            && coverage.frames_read > SEED_COUNT
            && coverage.truncations > SEED_COUNT / 10
    );
    assert!(
        coverage.partial_recoveries > SEED_COUNT / 4 && coverage.full_recoveries > SEED_COUNT,
        "{} and {}",
        coverage.partial_recoveries,
        coverage.full_recoveries
    );
}

/// A read fails if the location holds another frame or none.
#[test]
fn rejects_location_of_another_frame() {
    let mut harness = Harness::new(1, Coverage::default());
    let mut volume = harness.recover();
    while harness.logs.values().filter(|log| log.len() >= 2).count() < 2 {
        harness.append(&mut volume).expect("append");
    }
    let reader = volume.reader();
    let locations: Vec<(ShardId, Seq, FrameLocation)> = (harness.logs.iter())
        .flat_map(|(&shard, log)| log.iter().map(move |(&seq, &(_, location))| (shard, seq, location)))
        .collect();
    for &(shard, seq, location) in &locations {
        let unknown_file_location = FrameLocation { file_number: location.file_number + 99, ..location };
        assert!(matches!(
            reader.read_expected_frame(unknown_file_location, shard, seq),
            Err(ReadError::OutOfBounds(_))
        ));
        let misaligned_location = FrameLocation { byte_offset: location.byte_offset + 8, ..location };
        assert!(reader.read_expected_frame(misaligned_location, shard, seq).is_err());
        for &(other_shard, other_seq, _) in &locations {
            let read_result = reader.read_expected_frame(location, other_shard, other_seq);
            if (other_shard, other_seq) == (shard, seq) {
                assert_eq!(read_result.expect("read matching frame").header.seq, seq);
            } else {
                assert!(matches!(read_result, Err(ReadError::WrongFrame { .. })), "{read_result:?}");
            }
        }
    }
}

/// Recovery ignores an invalid replay point and reads the whole volume, so it finds any damage.
#[test]
fn ignores_invalid_replay_point() {
    type Sabotage = fn(&Harness) -> bool;
    let cases: [(&str, Sabotage); 6] = [
        ("nothing", |_| true),
        ("a file is lost", |harness| harness.disk.lose_file(&volume_file_name(1))),
        ("a header is damaged", |harness| harness.disk.flip_bits(&volume_file_name(1), 9, 1)),
        ("the file to begin at has another header", |harness| {
            let mut file_names: Vec<String> = harness.disk.list().expect("list files");
            file_names.retain(|name| name.ends_with(".rounds"));
            file_names.iter().skip(1).all(|name| harness.disk.flip_bits(name, 9, 1))
        }),
        ("the index holds another thing", |harness| {
            harness.index.put_metadata_row(MetadataRowKind::ReplayPoint, &[], &[7; 90]).is_ok()
        }),
        ("a read has found damage", |harness| {
            harness.replay_points.save_latest_to_index(&harness.index, true).is_ok()
        }),
    ];
    for (case, sabotage) in cases {
        let mut harness = Harness::new(3, Coverage::default());
        let mut volume = harness.recover();
        while ReplayPoint::load(&harness.index).expect("an index").is_none() {
            harness.append(&mut volume).expect("append");
            shards().for_each(|shard| harness.apply(shard));
            harness.replay_points.save_latest_to_index(&harness.index, false).expect("save replay point");
        }
        drop(volume);
        assert!(sabotage(&harness), "{case}");
        let replay_point = ReplayPoint::load(&harness.index).expect("an index");
        let recover_from = |replay_point: Option<&ReplayPoint>| {
            let applied_seq_of = |shard| harness.applied_seq(shard);
            Volume::open_from_replay_point(
                Arc::new(harness.disk.clone()),
                VOLUME_CONFIG,
                replay_point,
                &applied_seq_of,
            )
            .expect(case)
            .1
        };
        let (partial_recovery, full_recovery) = (recover_from(replay_point.as_ref()), recover_from(None));
        assert_eq!(
            (&partial_recovery.shards, &partial_recovery.epoch_promises),
            (&full_recovery.shards, &full_recovery.epoch_promises),
            "{case}"
        );
        assert_eq!(partial_recovery.skipped_file_count > 0, case == "nothing", "{case}");
        let corruption_cases =
            ["a file is lost", "a header is damaged", "the file to begin at has another header"];
        assert_eq!(
            !partial_recovery.damage.is_empty(),
            corruption_cases.contains(&case),
            "{case}: {:?}",
            partial_recovery.damage
        );

        // The replay point is also ignored if the index has not applied all the frames before that point.
        let nothing_applied = |_: ShardId| Seq::ZERO;
        let open_result = Volume::open_from_replay_point(
            Arc::new(harness.disk.clone()),
            VOLUME_CONFIG,
            replay_point.as_ref(),
            &nothing_applied,
        );
        assert_eq!(open_result.expect(case).1.skipped_file_count, 0, "{case}");
    }
}

impl Harness {
    fn new(seed: u64, coverage: Coverage) -> Self {
        let disk = SimDisk::new(seed);
        let (cluster, uuid) = (ClusterUuid::default(), DiskUuid::default());
        DiskIdentity::format_disk_with_secret(&disk, cluster, NodeId(1), uuid, [7; 16]).expect("format disk");
        let kv_store = Arc::new(MemoryKeyValueStore::new());
        let index = Index::open(kv_store.clone()).expect("create index");
        Self {
            seed,
            rng: StdRng::seed_from_u64(seed),
            disk,
            kv_store,
            index,
            logs: BTreeMap::new(),
            coverage,
            replay_points: PendingReplayPoints::default(),
        }
    }

    fn applied_seq(&self, shard: ShardId) -> Seq {
        self.index.last_applied_frame(shard).expect("a mark").map_or(Seq::ZERO, |mark| mark.seq)
    }

    /// Simulates one run of a node: recovers the volume, then applies and appends frames until the simulated disk
    /// crashes.
    fn run_until_crash(&mut self) {
        let mut volume = self.recover();
        self.disk.crash_at_operation(self.disk.op_count() + self.rng.random_range(1..60));
        loop {
            // Apply frames before calling `append`, which may truncate unapplied frames. A frame that is being
            // truncated must not be applied.
            for shard in shards() {
                if self.rng.random_bool(0.4) {
                    self.apply(shard);
                }
            }
            if self.rng.random_bool(0.2) {
                self.replay_points.save_latest_to_index(&self.index, false).expect("save replay point");
                self.index.flush().expect("a flush");
            }
            if self.append(&mut volume).is_err() {
                return;
            }
        }
    }

    /// Writes and syncs a few new frames, sometimes after truncating unapplied ones.
    fn append(&mut self, volume: &mut Volume) -> Result<(), WriteError> {
        let mut logs = self.logs.clone();
        let mut entries = Vec::new();
        let mut headers = Vec::new();
        for shard in shards() {
            let applied_seq = self.applied_seq(shard);
            let log = logs.entry(shard).or_default();
            let last_seq = log.keys().next_back().copied().unwrap_or(Seq::ZERO);
            if last_seq > applied_seq && self.rng.random_bool(0.1) {
                let first_dropped_seq = Seq(self.rng.random_range(applied_seq.0 + 1..=last_seq.0));
                entries.push(VolumeEntry::Truncation { shard, first_dropped_seq });
                headers.push(None);
                log.retain(|seq, _| *seq < first_dropped_seq);
                self.coverage.truncations += 1;
            }
            if self.rng.random_bool(0.1) {
                let (epoch, boot_count) = (LeaderEpoch(self.rng.random()), Boot(self.rng.random()));
                entries.push(VolumeEntry::EpochPromise(EpochPromise { shard, epoch, boot_count }));
                headers.push(None);
            }
            for _ in 0..self.rng.random_range(0..4) {
                let last_seq = log.values().next_back().map(|(header, _)| *header);
                let frame = next_frame(shard, last_seq.as_ref(), &mut self.rng);
                log.insert(
                    frame.header.seq,
                    (frame.header, FrameLocation { file_number: 0, byte_offset: 0, len: 0 }),
                );
                headers.push(Some(frame.header));
                entries.push(VolumeEntry::Frame(frame));
            }
        }
        let locations = volume.write_round(&entries)?;
        for (header, location) in headers.into_iter().zip(locations) {
            let (Some(header), Some(location)) = (header, location) else { continue };
            logs.entry(header.shard_id()).or_default().insert(header.seq, (header, location));
        }
        self.logs = logs;
        Ok(())
    }

    /// Applies some of the synced but unapplied frames.
    fn apply(&mut self, shard: ShardId) {
        let Some(log) = self.logs.get(&shard) else { return };
        let unapplied_frames = log.range((Bound::Excluded(self.applied_seq(shard)), Bound::Unbounded));
        let frame_count = self.rng.random_range(0..6);
        let frames_to_apply: Vec<FrameIndexUpdate> = unapplied_frames
            .take(frame_count)
            .map(|(_, (header, location))| frame_effects(header, *location))
            .collect();
        self.index.apply(shard, &frames_to_apply).expect("apply frames");
    }

    fn lose_power(&mut self) {
        // Sometimes flush the index before the crash. This is possible because the index has its own disk, and the
        // process has not yet noticed the volume's failure.
        if self.rng.random_bool(0.5) {
            self.index.flush().expect("a flush");
        }
        let power_loss = [PowerLossMode::KeepNone, PowerLossMode::KeepAll, PowerLossMode::KeepRandom]
            [self.rng.random_range(0..3)];
        self.disk.lose_power(power_loss);
        self.kv_store.crash();
        self.index = Index::open(self.kv_store.clone()).expect("reopen index after crash");
    }

    /// Opens the volume, checks the index against it, and replays the frames that the index has not applied.
    fn recover(&mut self) -> Volume {
        let applied_seq_of =
            |shard| self.index.last_applied_frame(shard).expect("a mark").map_or(Seq::ZERO, |mark| mark.seq);
        let disk = || Arc::new(self.disk.clone());
        let replay_point = ReplayPoint::load(&self.index).expect("an index");
        let (_, full_recovery) =
            Volume::open(disk(), VOLUME_CONFIG, &applied_seq_of).expect("open volume after power cut");
        // Recovery from a replay point must match a full recovery.
        let (partial_volume, partial_recovery) =
            Volume::open_from_replay_point(disk(), VOLUME_CONFIG, replay_point.as_ref(), &applied_seq_of)
                .expect("open volume at replay point");
        assert_eq!(partial_recovery.shards, full_recovery.shards, "seed {}, {replay_point:?}", self.seed);
        assert_eq!(
            partial_recovery.epoch_promises, full_recovery.epoch_promises,
            "seed {}, {replay_point:?}",
            self.seed
        );
        self.coverage.partial_recoveries += u64::from(partial_recovery.skipped_file_count > 0);
        self.coverage.full_recoveries += u64::from(partial_recovery.skipped_file_count == 0);
        let (volume, recovered) = if self.rng.random_bool(0.8) {
            (partial_volume, partial_recovery)
        } else {
            drop(partial_volume);
            Volume::open(disk(), VOLUME_CONFIG, &applied_seq_of).expect("reopen volume")
        };
        self.replay_points = volume.replay_points();
        let reader = volume.reader();
        let seed = self.seed;
        assert!(recovered.damage.is_empty(), "seed {seed}: {:?}", recovered.damage);

        for (shard, mark) in self.index.last_applied_frames().expect("marks") {
            let last_seq =
                recovered.shards.get(&shard).and_then(|shard| shard.last_header).map(|header| header.seq);
            assert!(
                last_seq >= Some(mark.seq),
                "seed {seed}: {shard} is applied to {}, stored to {last_seq:?}",
                mark.seq
            );
            let locations = self.index.frame_locations(shard, Seq(1), usize::MAX).expect("places");
            assert_eq!(locations.len() as u64, mark.seq.0, "seed {seed}: {shard}");
            let mut chain_hash = ChainHash::GENESIS;
            for (seq, location) in locations {
                let frame = reader.read_expected_frame(location, shard, seq);
                let frame = frame.unwrap_or_else(|error| panic!("seed {seed}: {shard} {seq}: {error}"));
                assert!(
                    frame.directly_follows(chain_hash),
                    "seed {seed}: {shard} {seq} is of another history"
                );
                chain_hash = frame.header.chain_hash;
                self.coverage.frames_read += 1;
            }
            assert_eq!(chain_hash, mark.chain_hash, "seed {seed}: {shard}");
        }

        let previous_logs = std::mem::take(&mut self.logs);
        for (&shard, recovered_shard) in &recovered.shards {
            let mut log: ShardLog = previous_logs.get(&shard).cloned().unwrap_or_default();
            log.retain(|seq, _| *seq <= applied_seq_of(shard));
            for &(seq, location) in &recovered_shard.unapplied_frames {
                let frame = reader.read_expected_frame(location, shard, seq).expect("read recovered frame");
                log.insert(seq, (frame.header, location));
                self.coverage.replayed_frames += 1;
            }
            self.coverage.index_behind_count += u64::from(!recovered_shard.unapplied_frames.is_empty());
            let frames_to_apply: Vec<FrameIndexUpdate> = recovered_shard
                .unapplied_frames
                .iter()
                .map(|(seq, location)| frame_effects(&log[seq].0, *location))
                .collect();
            // Leave some frames unapplied, as if they were not yet known to be committed.
            let frames_to_apply = &frames_to_apply[..self.rng.random_range(0..=frames_to_apply.len())];
            self.index.apply(shard, frames_to_apply).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
            self.logs.insert(shard, log);
        }
        volume
    }
}

fn shards() -> impl Iterator<Item = ShardId> {
    (0..SHARD_COUNT).map(|no| ShardId { origin: Origin::first(RegionId(1)), no: ShardNo(no) })
}

/// Builds the frame after `last_header`. Each shard has one lane in this test.
fn next_frame(shard: ShardId, last_header: Option<&FrameHeader>, rng: &mut StdRng) -> Frame {
    let header_fields = FrameHeader {
        kind: FrameKind::Events,
        origin: shard.origin,
        shard: shard.no,
        seq: last_header.map_or(Seq(1), |last_header| last_header.seq.next()),
        log_epoch: LogEpoch(1),
        hlc: last_header.map_or(Hlc(1), |last_header| Hlc(last_header.hlc.0 + rng.random_range(1..9))),
        tenant: TenantId::DEFAULT,
        stream: StreamId(u64::from(shard.no.0) + 1),
        partition: Partition(0),
        base_offset: last_header.map_or(Offset::ZERO, FrameHeader::next_offset),
        event_count: rng.random_range(1..9),
        payload_len: 0,
        payload_crc: 0,
        extension: Default::default(),
        chain_hash: ChainHash::GENESIS,
    };
    let payload = vec![rng.random(); rng.random_range(0..3_000)];
    Frame::build(
        header_fields,
        last_header.map_or(ChainHash::GENESIS, |last_header| last_header.chain_hash),
        Bytes::from(payload),
    )
}

fn frame_effects(header: &FrameHeader, location: FrameLocation) -> FrameIndexUpdate {
    FrameIndexUpdate {
        transaction: None,
        header: *header,
        location,
        producer: None,
        max_timestamp: Timestamp(header.seq.0),
        state_rows: None,
    }
}
