//! Tests frame repair (faults 4 and 6), and the records of possibly lost frames (`InDoubtStateChange` records), across crashes.
//!
//! A damaged frame is always either quarantined or repaired. Wrong data is never served, and an acknowledged repair is
//! never lost.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::common::{formatted_disk, frame, header_fields, seeds_to_run, shard};
use meridian_storage::index::{FrameIndexUpdate, Index, MemoryKeyValueStore};
use meridian_storage::volume::volume_file_name;
use meridian_storage::{
    BLOCK_BYTES, ChainHash, FRAME_HEADER_BYTES, Frame, FrameKind, FrameLocation, PowerLossMode,
    RecoveredVolume, SimDisk, Volume, VolumeConfig, VolumeEntry, VolumeError,
};
use meridian_types::{LogEpoch, Offset, Seq, ShardId, Timestamp};
use rand::rngs::Xoshiro256PlusPlus as Rng;
use rand::{RngExt, SeedableRng};

const VOLUME_CONFIG: VolumeConfig =
    VolumeConfig { file_bytes: 16 * 4096, max_round_bytes: 8192, spare_file_count: 1, disk_reserve_bytes: 0 };

/// A shard log that is stored in several disk writes and partly applied to an index.
struct Fixture {
    disk: Arc<SimDisk>,
    kv_store: Arc<MemoryKeyValueStore>,
    shard_id: ShardId,
    log: Vec<(Frame, FrameLocation)>,
}

impl Fixture {
    fn index(&self) -> Index {
        Index::open(self.kv_store.clone()).expect("an index")
    }

    fn open(&self) -> Result<(Volume, RecoveredVolume, Index), VolumeError> {
        let index = self.index();
        let applied_seq_of = |id| {
            index.last_applied_frame(id).expect("a mark").map_or(Seq::ZERO, |applied_mark| applied_mark.seq)
        };
        let (volume, recovered) = Volume::open(self.disk.clone(), VOLUME_CONFIG, &applied_seq_of)?;
        Ok((volume, recovered, index))
    }

    fn new(seed: u64, rng: &mut Rng, frames: u64, applied_count: u64, flushed_count: u64) -> Self {
        let (disk, kv_store, shard_id) =
            (formatted_disk(seed), Arc::new(MemoryKeyValueStore::new()), shard(0));
        let mut fixture = Self { disk, kv_store, shard_id, log: Vec::new() };
        let (mut volume, _, index) = fixture.open().expect("create volume");
        let mut chain_hash = ChainHash::GENESIS;
        for seq in 1..=frames {
            let fields = meridian_storage::FrameHeader {
                kind: FrameKind::Events,
                base_offset: Offset(seq * 10 - 10),
                ..header_fields(shard_id, Seq(seq), LogEpoch(1))
            };
            let payload = vec![seq as u8; rng.random_range(10..1500)];
            let next_frame = Frame::build(fields, chain_hash, bytes::Bytes::from(payload));
            chain_hash = next_frame.header.chain_hash;
            let location = volume.write_round(&[VolumeEntry::Frame(next_frame.clone())]).unwrap()[0].unwrap();
            fixture.log.push((next_frame, location));
        }
        volume.write_empty_round_if_needed().unwrap();
        let effects = |(frame, location): &(Frame, FrameLocation)| FrameIndexUpdate {
            transaction: None,
            header: frame.header,
            location: *location,
            producer: None,
            max_timestamp: Timestamp(0),
            state_rows: None,
        };
        let (flushed_frames, unflushed_frames) =
            fixture.log[..applied_count as usize].split_at(flushed_count as usize);
        index.apply(shard_id, &flushed_frames.iter().map(effects).collect::<Vec<_>>()).unwrap();
        index.flush().unwrap();
        index.apply(shard_id, &unflushed_frames.iter().map(effects).collect::<Vec<_>>()).unwrap();
        fixture
    }

    fn damage_frame(&self, seq: u64, rng: &mut Rng, destroy_header: bool) {
        let location = self.log[seq as usize - 1].1;
        if destroy_header {
            // Destroy the header of the frame's write round, so that recovery cannot identify any entry of that write.
            self.disk.zero_range(
                &volume_file_name(location.file_number),
                location.byte_offset - location.byte_offset % BLOCK_BYTES as u64,
                64,
            );
        } else {
            let offset =
                location.byte_offset + rng.random_range(FRAME_HEADER_BYTES as u64..u64::from(location.len));
            self.disk.flip_bits(&volume_file_name(location.file_number), offset, 1 << rng.random_range(0..8));
        }
    }

    /// Applies relocations to the index, as a shard does at startup. Returns each frame's location, or `None` if it is
    /// quarantined.
    fn frame_locations(
        &self,
        volume: &Volume,
        recovered: &RecoveredVolume,
        index: &Index,
    ) -> BTreeMap<Seq, Option<FrameLocation>> {
        let recovered_shard = recovered.shards.get(&self.shard_id).cloned().unwrap_or_default();
        for (seq, location) in &recovered_shard.moved_frames {
            let repaired_frame = volume
                .reader()
                .read_expected_frame(*location, self.shard_id, *seq)
                .expect("read repaired frame");
            index
                .relocate_frames(self.shard_id, &[(repaired_frame.header, *location)])
                .expect("relocate applied frame");
        }
        let recovered_locations: BTreeMap<Seq, FrameLocation> =
            recovered_shard.unapplied_frames.iter().copied().collect();
        (1..=self.log.len() as u64)
            .map(|seq| {
                let seq = Seq(seq);
                let is_unsure = recovered_shard.first_in_doubt_seq.is_some_and(|from| from <= seq);
                let is_missing =
                    is_unsure || recovered_shard.missing_seqs.iter().any(|range| range.contains(&seq));
                let location = index
                    .frame_location(self.shard_id, seq)
                    .unwrap()
                    .or_else(|| recovered_locations.get(&seq).copied());
                (seq, location.filter(|_| !is_missing))
            })
            .collect()
    }

    fn check_frames_readable(
        &self,
        seed: u64,
        volume: &Volume,
        frame_locations: &BTreeMap<Seq, Option<FrameLocation>>,
    ) {
        for (seq, location) in frame_locations {
            if let Some(location) = location {
                let reread_frame = volume.reader().read_expected_frame(*location, self.shard_id, *seq);
                assert_eq!(
                    reread_frame.ok().as_ref(),
                    Some(&self.log[seq.0 as usize - 1].0),
                    "seed {seed}: {seq}"
                );
            }
        }
    }
}

#[test]
fn damaged_frame_is_always_quarantined_or_repaired() {
    let (mut crashed_runs, mut repaired, mut repaired_twice, mut rolled_back) = (0, 0, 0, 0);
    for seed in seeds_to_run(400) {
        let mut rng = Rng::seed_from_u64(seed);
        let applied_count = rng.random_range(4..12);
        let flushed_count = rng.random_range(0..=applied_count);
        let fixture = Fixture::new(seed, &mut rng, applied_count, applied_count, flushed_count);
        let damaged_seqs: Vec<u64> = (1..applied_count).filter(|_| rng.random_bool(0.3)).collect();
        for seq in &damaged_seqs {
            fixture.damage_frame(*seq, &mut rng, false);
        }
        // The damage is found while the process runs, so the index has lost nothing yet.
        let (mut volume, _, index) = fixture.open().expect("open damaged volume");
        fixture.disk.crash_at_operation(fixture.disk.op_count() + rng.random_range(1..12));
        let repair_entries: Vec<VolumeEntry> = damaged_seqs
            .iter()
            .map(|seq| VolumeEntry::MovedFrame(fixture.log[*seq as usize - 1].0.clone()))
            .collect();
        let repair_result = volume.write_round(&repair_entries);
        if let Ok(locations) = &repair_result {
            let relocations: Vec<_> = damaged_seqs
                .iter()
                .zip(locations)
                .map(|(seq, location)| {
                    (fixture.log[*seq as usize - 1].0.header, location.expect("a frame's"))
                })
                .collect();
            if rng.random_bool(0.7) {
                index.relocate_frames(fixture.shard_id, &relocations).expect("relocate applied frames");
                if rng.random_bool(0.5) {
                    index.flush().unwrap();
                }
            }
            // The log continues after the repair.
            let (last, _) = fixture.log.last().expect("some");
            let next_frame = frame(
                fixture.shard_id,
                Seq(applied_count + 1),
                LogEpoch(1),
                last.header.chain_hash,
                vec![1; 50],
            );
            let _ = volume
                .write_round(&[VolumeEntry::Frame(next_frame)])
                .and_then(|_| volume.write_empty_round_if_needed());
        } else {
            crashed_runs += 1;
        }
        drop((volume, index));
        fixture.kv_store.crash();
        fixture.disk.lose_power(
            [PowerLossMode::KeepRandom, PowerLossMode::KeepNone, PowerLossMode::KeepAll]
                [rng.random_range(0..3)],
        );

        let (volume, recovered, index) = fixture.open().expect("open damaged volume");
        let applied_mark = index
            .last_applied_frame(fixture.shard_id)
            .unwrap()
            .map_or(Seq::ZERO, |applied_mark| applied_mark.seq);
        rolled_back += u64::from(
            applied_mark < Seq(applied_count)
                && repair_result.is_ok()
                && damaged_seqs.iter().any(|seq| *seq > applied_mark.0),
        );
        let frame_locations = fixture.frame_locations(&volume, &recovered, &index);
        fixture.check_frames_readable(seed, &volume, &frame_locations);
        for seq in 1..=applied_count {
            let is_damaged = damaged_seqs.contains(&seq);
            let location = frame_locations[&Seq(seq)];
            if repair_result.is_ok() || !is_damaged {
                assert!(location.is_some(), "seed {seed}: {seq} is quarantined: {:?}", recovered.shards);
                repaired += u64::from(is_damaged);
            }
        }
        // Damage the repaired copy too, and repair it again.
        if let (Ok(_), Some(seq)) = (&repair_result, damaged_seqs.first()) {
            let location = frame_locations[&Seq(*seq)].expect("checked above");
            fixture.disk.flip_bits(
                &volume_file_name(location.file_number),
                location.byte_offset + FRAME_HEADER_BYTES as u64 + 1,
                4,
            );
            drop((volume, index));
            let (mut volume, recovered, index) = fixture.open().expect("open damaged volume");
            let frame_locations = fixture.frame_locations(&volume, &recovered, &index);
            if frame_locations[&Seq(*seq)].is_none() {
                repaired_twice += 1;
                let original_frame = fixture.log[*seq as usize - 1].0.clone();
                volume.write_round(&[VolumeEntry::MovedFrame(original_frame)]).expect("write repair");
                drop((volume, index));
                let (volume, recovered, index) = fixture.open().expect("open damaged volume");
                let frame_locations = fixture.frame_locations(&volume, &recovered, &index);
                assert!(frame_locations[&Seq(*seq)].is_some(), "seed {seed}");
                fixture.check_frames_readable(seed, &volume, &frame_locations);
            }
        }
    }
    println!(
        "crashed {crashed_runs}, repaired {repaired}, twice {repaired_twice}, rolled back {rolled_back}"
    );
    if std::env::var("MERIDIAN_SEED").is_err() {
        assert!([crashed_runs, repaired, repaired_twice, rolled_back].iter().all(|count| *count > 20));
    }
}

#[test]
fn rewritten_frames_replace_lost_writes() {
    for seed in 1..20 {
        let mut rng = Rng::seed_from_u64(seed);
        let fixture = Fixture::new(seed, &mut rng, 10, 10, 10);
        for seq in [4, 5, 9] {
            fixture.damage_frame(seq, &mut rng, true);
        }
        let (mut volume, recovered, _) = fixture.open().expect("open damaged volume");
        let recovered_shard = &recovered.shards[&fixture.shard_id];
        assert_eq!(recovered_shard.missing_seqs, [Seq(4)..=Seq(5), Seq(9)..=Seq(9)], "seed {seed}");
        let repair_entries = [4, 5, 9].map(|seq| VolumeEntry::MovedFrame(fixture.log[seq - 1].0.clone()));
        volume.write_round(&repair_entries).expect("write repairs");
        let (_, recovered, _) = fixture.open().expect("open damaged volume");
        let recovered_shard = &recovered.shards[&fixture.shard_id];
        assert!(
            recovered_shard.missing_seqs.is_empty() && recovered_shard.first_in_doubt_seq.is_none(),
            "seed {seed}: {recovered_shard:?}"
        );
        // A rebuilt index replays all the frames.
        let (volume, recovered) =
            Volume::open(fixture.disk.clone(), VOLUME_CONFIG, &|_| Seq::ZERO).expect("a volume");
        let recovered_shard = &recovered.shards[&fixture.shard_id];
        let seqs: Vec<u64> = recovered_shard.unapplied_frames.iter().map(|(seq, _)| seq.0).collect();
        assert_eq!(seqs, (1..=10).collect::<Vec<_>>(), "seed {seed}");
        for (seq, location) in &recovered_shard.unapplied_frames {
            let reread_frame =
                volume.reader().read_expected_frame(*location, fixture.shard_id, *seq).expect("a frame");
            assert_eq!(reread_frame, fixture.log[seq.0 as usize - 1].0, "seed {seed}");
        }
    }
}

#[test]
fn truncation_drops_later_rewritten_frames() {
    let mut rng = Rng::seed_from_u64(1);
    let fixture = Fixture::new(1, &mut rng, 6, 6, 2);
    fixture.damage_frame(5, &mut rng, false);
    let (mut volume, _, _) = fixture.open().expect("open damaged volume");
    volume.write_round(&[VolumeEntry::MovedFrame(fixture.log[4].0.clone())]).unwrap();
    volume
        .write_round(&[VolumeEntry::Truncation { shard: fixture.shard_id, first_dropped_seq: Seq(4) }])
        .unwrap();
    fixture.kv_store.crash();
    let (_, recovered, _) = fixture.open().expect("open damaged volume");
    let recovered_shard = &recovered.shards[&fixture.shard_id];
    assert_eq!(recovered_shard.unapplied_frames.iter().map(|(seq, _)| seq.0).collect::<Vec<_>>(), [3]);
    assert!(
        recovered_shard.missing_seqs.is_empty() && recovered_shard.moved_frames.is_empty(),
        "{recovered_shard:?}"
    );
}

#[test]
fn possible_loss_record_covers_earlier_damage_until_cleared() {
    for (seed, destroy_header) in [(1, false), (2, true), (3, false), (4, true)] {
        let mut rng = Rng::seed_from_u64(seed);
        let fixture = Fixture::new(seed, &mut rng, 10, 6, 6);
        fixture.damage_frame(8, &mut rng, destroy_header);
        // Also destroy the last write's header, so that recovery cannot tell what it contained.
        fixture.damage_frame(10, &mut rng, true);
        let (mut volume, recovered, _) = fixture.open().expect("open damaged volume");
        let recovered_shard = &recovered.shards[&fixture.shard_id];
        assert!(
            recovered_shard.missing_seqs.contains(&(Seq(8)..=Seq(8)))
                && recovered_shard.first_in_doubt_seq.is_some(),
            "{recovered_shard:?}"
        );

        let doubt_entry =
            |doubt_start_seq| VolumeEntry::InDoubtStateChange { shard: fixture.shard_id, doubt_start_seq };
        volume
            .write_round(&[
                doubt_entry(Some(Seq(8))),
                VolumeEntry::Truncation { shard: fixture.shard_id, first_dropped_seq: Seq(8) },
            ])
            .unwrap();
        let (mut volume, recovered, _) = fixture.open().expect("open damaged volume");
        let recovered_shard = &recovered.shards[&fixture.shard_id];
        assert_eq!(
            (recovered_shard.recorded_doubt_start_seq, recovered_shard.first_in_doubt_seq),
            (Some(Seq(8)), None),
            "seed {seed}"
        );
        assert_eq!(recovered_shard.last_header.map(|last| last.seq), Some(Seq(7)), "seed {seed}");
        assert!(recovered_shard.missing_seqs.is_empty(), "seed {seed}: {recovered_shard:?}");

        // The replica follows a new leader, whose log differs from seq 8 on.
        let next_frame =
            frame(fixture.shard_id, Seq(8), LogEpoch(2), fixture.log[6].0.header.chain_hash, vec![9; 40]);
        volume.write_round(&[doubt_entry(Some(Seq(8))), VolumeEntry::Frame(next_frame.clone())]).unwrap();
        let (mut volume, recovered, _) = fixture.open().expect("open damaged volume");
        let recovered_shard = &recovered.shards[&fixture.shard_id];
        assert_eq!(
            (recovered_shard.recorded_doubt_start_seq, recovered_shard.last_header),
            (Some(Seq(8)), Some(next_frame.header)),
            "seed {seed}"
        );
        volume.write_round(&[doubt_entry(None)]).unwrap();
        let (_, recovered, _) = fixture.open().expect("open damaged volume");
        let recovered_shard = &recovered.shards[&fixture.shard_id];
        assert_eq!(
            (recovered_shard.recorded_doubt_start_seq, recovered_shard.first_in_doubt_seq),
            (None, None),
            "seed {seed}"
        );
        assert!(recovered_shard.missing_seqs.is_empty(), "seed {seed}: {recovered_shard:?}");
    }
}

#[test]
fn log_continues_after_lost_applied_frames() {
    let mut rng = Rng::seed_from_u64(1);
    let fixture = Fixture::new(1, &mut rng, 8, 8, 8);
    for seq in 6..=8 {
        fixture.damage_frame(seq, &mut rng, true);
    }
    let (mut volume, recovered, _) = fixture.open().expect("open damaged volume");
    assert_eq!(recovered.shards[&fixture.shard_id].last_header.map(|last| last.seq), Some(Seq(5)));
    let next_frame =
        frame(fixture.shard_id, Seq(9), LogEpoch(1), fixture.log[7].0.header.chain_hash, vec![9; 40]);
    let doubt_entry =
        VolumeEntry::InDoubtStateChange { shard: fixture.shard_id, doubt_start_seq: Some(Seq(9)) };
    volume
        .write_round(&[doubt_entry, VolumeEntry::Frame(next_frame)])
        .expect("append after the applied mark");
    let (_, recovered, _) = fixture.open().expect("open damaged volume");
    let recovered_shard = &recovered.shards[&fixture.shard_id];
    assert_eq!(recovered_shard.missing_seqs, [Seq(6)..=Seq(8)]);
    assert_eq!(recovered_shard.last_header.map(|last| last.seq), Some(Seq(9)));
}

#[test]
fn reports_hidden_frame_before_repaired_frame() {
    let mut rng = Rng::seed_from_u64(0);
    let fixture = Fixture::new(0, &mut rng, 5, 5, 5);
    fixture.damage_frame(5, &mut rng, false);
    let (mut volume, _, _) = fixture.open().unwrap();
    volume.write_round(&[VolumeEntry::MovedFrame(fixture.log[4].0.clone())]).unwrap();
    volume.write_empty_round_if_needed().unwrap();
    drop(volume);
    fixture.damage_frame(4, &mut rng, true);
    fixture.damage_frame(5, &mut rng, true);
    let (_, recovered, _) = fixture.open().unwrap();
    assert_eq!(recovered.shards[&fixture.shard_id].missing_seqs, [Seq(4)..=Seq(4)]);
}

#[test]
fn clearing_possible_loss_after_truncation_leaves_nothing_missing() {
    let fixture = Fixture::new(0, &mut Rng::seed_from_u64(0), 5, 2, 2);
    let (mut volume, _, _) = fixture.open().unwrap();
    let shard = fixture.shard_id;
    let doubt_entry = VolumeEntry::InDoubtStateChange { shard, doubt_start_seq: Some(Seq(6)) };
    volume
        .write_round(&[doubt_entry.clone(), VolumeEntry::Truncation { shard, first_dropped_seq: Seq(3) }])
        .unwrap();
    volume.write_round(&[doubt_entry, VolumeEntry::Frame(fixture.log[2].0.clone())]).unwrap();
    volume.write_round(&[VolumeEntry::InDoubtStateChange { shard, doubt_start_seq: None }]).unwrap();
    drop(volume);
    let (_, recovered, _) = fixture.open().unwrap();
    let recovered_shard = &recovered.shards[&shard];
    assert_eq!(
        (
            recovered_shard.end_seq,
            recovered_shard.recorded_doubt_start_seq,
            recovered_shard.missing_seqs.as_slice()
        ),
        (Seq(3), None, &[][..])
    );
}
