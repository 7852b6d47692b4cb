//! Tests the detection of damage to synced data (faults 4 and 6), and of forged or stale bytes.
//!
//! After any damage, each acknowledged frame is intact, reported as missing, or within the range of seqs that its shard
//! reports as in doubt. The log is never silently shortened, and wrong data is never served.

use std::sync::Arc;

use crate::common::{
    VOLUME_SECRET, VolumeModel, copy_files_to_dir, formatted_disk, frame, header_fields, seeds_to_run, shard,
    snapshot_dir,
};
use bytes::Bytes;
use meridian_storage::round::{CrcSeed, RoundBuilder, RoundHeader};
use meridian_storage::volume::{recover_volume_read_only, volume_file_name};
use meridian_storage::{
    BLOCK_BYTES, ChainHash, DamageKind, Disk, DiskIdentity, EpochPromise, FRAME_HEADER_BYTES, Frame,
    FrameLocation, PowerLossMode, ReadError, ReadOnlyDisk, RecoveredVolume, SimDisk, Volume, VolumeConfig,
    VolumeCrcSecret, VolumeEntry, VolumeError, VolumeReader,
};
use meridian_types::{Boot, ClusterUuid, DiskUuid, LeaderEpoch, LogEpoch, NodeId, Seq, ShardId};
use rand::rngs::Xoshiro256PlusPlus as Rng;
use rand::{RngExt, SeedableRng};

const CONFIG: VolumeConfig =
    VolumeConfig { file_bytes: 16 * 4096, max_round_bytes: 4096, spare_file_count: 1, disk_reserve_bytes: 0 };

fn open_volume(disk: &Arc<SimDisk>) -> (Volume, RecoveredVolume) {
    Volume::open(disk.clone(), CONFIG, &|_| Seq::ZERO).expect("open damaged volume")
}

fn volume_files(disk: &SimDisk) -> Vec<String> {
    disk.list().unwrap().into_iter().filter(|name| name.ends_with(".rounds")).collect()
}

fn secret() -> VolumeCrcSecret {
    let disk = SimDisk::new(0);
    let (cluster, uuid) = (ClusterUuid::default(), DiskUuid::default());
    DiskIdentity::format_disk_with_secret(&disk, cluster, NodeId(1), uuid, VOLUME_SECRET).unwrap().crc_secret
}

/// The rounds in a file, in order.
fn round_headers(disk: &SimDisk, name: &str) -> Vec<RoundHeader> {
    let bytes = disk.contents(name).unwrap();
    let mut byte_offset = BLOCK_BYTES;
    let mut headers = Vec::new();
    while byte_offset < bytes.len() {
        let Ok(header) =
            RoundHeader::decode_any_generation(&bytes[byte_offset..], &secret(), byte_offset as u64)
        else {
            break;
        };
        byte_offset += header.padded_len() as usize;
        headers.push(header);
    }
    headers
}

/// Builds a volume of several files, with truncations and promises, that ends in an empty round.
fn build_volume(seed: u64, rng: &mut Rng) -> (Arc<SimDisk>, VolumeModel) {
    let disk = formatted_disk(seed);
    let (mut volume, _) = open_volume(&disk);
    let mut model = VolumeModel::default();
    let mut epoch = 1;
    for _ in 0..rng.random_range(8..30) {
        let mut round_entries = Vec::new();
        for _ in 0..rng.random_range(1..5) {
            let id = shard(rng.random_range(0..3));
            let log_len = model.shards.get(&id).map_or(0, |log| log.len() as u64);
            let entry = match rng.random_range(0..12) {
                0 => VolumeEntry::EpochPromise(EpochPromise {
                    shard: id,
                    epoch: LeaderEpoch(epoch),
                    boot_count: Boot(1),
                }),
                1 if log_len > 0 => {
                    epoch += 1;
                    VolumeEntry::Truncation {
                        shard: id,
                        first_dropped_seq: Seq(rng.random_range(1..=log_len)),
                    }
                }
                _ => {
                    let payload = vec![rng.random(); rng.random_range(0..5000)];
                    VolumeEntry::Frame(model.next_frame(id, LogEpoch(epoch), payload))
                }
            };
            model.apply(std::slice::from_ref(&entry), None);
            round_entries.push(entry);
        }
        let locations = volume.write_round(&round_entries).unwrap();
        // Record the location of each written frame in the model, unless the model no longer has the frame.
        for (entry, location) in round_entries.iter().zip(locations) {
            if let VolumeEntry::Frame(frame) = entry
                && let Some(log) = model.shards.get_mut(&frame.header.shard_id())
                && let Some(modelled) = log.iter_mut().find(|(modelled, _)| modelled == frame)
            {
                modelled.1 = location;
            }
        }
    }
    volume.write_empty_round_if_needed().unwrap();
    (disk, model)
}

/// Checks that every acknowledged frame and promise is either intact or reported as damaged.
fn check_intact_or_reported(
    model: &VolumeModel,
    recovered: &RecoveredVolume,
    reader: &VolumeReader,
) -> Result<(), String> {
    for (id, promise) in &model.promises {
        if recovered.epoch_promises.get(id) != Some(promise) && !recovered.has_unidentified_damage {
            return Err(format!("{id}: its promise was lost silently"));
        }
    }
    for (id, log) in &model.shards {
        let Some(recovered_shard) = recovered.shards.get(id) else {
            if log.is_empty() || recovered.has_unidentified_damage {
                continue;
            }
            return Err(format!("{id} was lost silently"));
        };
        let is_in_doubt = |seq: Seq| recovered_shard.first_in_doubt_seq.is_some_and(|from| from <= seq);
        for (frame, _) in log {
            let seq = frame.header.seq;
            let location = recovered_shard
                .unapplied_frames
                .iter()
                .find(|(frame_seq, _)| *frame_seq == seq)
                .map(|(_, location)| *location);
            let is_reported =
                recovered_shard.missing_seqs.iter().any(|range| range.contains(&seq)) || is_in_doubt(seq);
            match location.map(|location| reader.read_expected_frame(location, *id, seq)) {
                Some(Ok(read)) if read == *frame => {}
                Some(Ok(_)) if is_in_doubt(seq) => {}
                None if is_reported => {}
                other => {
                    return Err(format!("{id}:{seq} of {}: {other:?} in {recovered_shard:?}", log.len()));
                }
            }
        }
        if let Some((seq, _)) = recovered_shard
            .unapplied_frames
            .iter()
            .find(|(seq, _)| seq.0 > log.len() as u64 && !is_in_doubt(*seq))
        {
            return Err(format!("{id}:{seq} was truncated and is back"));
        }
    }
    Ok(())
}

/// Recovers the volume read-only, as `disk check` does, and checks that this changes nothing.
fn inspect(disk: &SimDisk) -> RecoveredVolume {
    let dir = tempfile::tempdir().unwrap();
    copy_files_to_dir(disk, dir.path());
    let snapshot_before = snapshot_dir(dir.path());
    let read_only_disk = Arc::new(ReadOnlyDisk::open(dir.path()).unwrap());
    let recovered = recover_volume_read_only(&read_only_disk, None, &|_| Seq::ZERO, &|_, _| {})
        .expect("inspect damaged volume");
    assert!(snapshot_before == snapshot_dir(dir.path()), "a look changes nothing");
    recovered
}

#[test]
fn reports_mid_log_damage_without_truncating() {
    let (mut payload_hits, mut hidden, mut unsure, mut headers, mut lost_files, mut harmless_runs) =
        (0, 0, 0, 0, 0, 0);
    for seed in seeds_to_run(3_000) {
        let mut rng = Rng::seed_from_u64(seed);
        let (disk, model) = build_volume(seed, &mut rng);
        let file_names = volume_files(&disk);
        let file_index = rng.random_range(0..file_names.len());
        let (name, is_last) = (&file_names[file_index], file_index + 1 == file_names.len());
        let file_rounds = round_headers(&disk, name);
        let damageable_end = file_rounds.last().map_or(BLOCK_BYTES as u64, |last_header| {
            // Exclude the last (empty) write round, because recovery can detect damage only if a later write follows.
            if is_last { last_header.byte_offset } else { last_header.byte_offset + last_header.padded_len() }
        });
        let file_number = file_index as u64 + 1;
        let mut damaged_frame = None;
        match rng.random_range(0..10) {
            0 if !is_last => {
                disk.lose_file(name);
                lost_files += 1;
            }
            1 => {
                disk.flip_bits(name, rng.random_range(0..48), 1 << rng.random_range(0..8));
                headers += 1;
            }
            2 | 3 if damageable_end > BLOCK_BYTES as u64 => {
                let byte_offset =
                    rng.random_range(1..damageable_end / BLOCK_BYTES as u64) * BLOCK_BYTES as u64;
                let damaged_block_count =
                    rng.random_range(1..4).min((damageable_end - byte_offset) / BLOCK_BYTES as u64);
                disk.zero_range(name, byte_offset, damaged_block_count * BLOCK_BYTES as u64);
            }
            _ if damageable_end > BLOCK_BYTES as u64 => {
                let byte_offset = rng.random_range(BLOCK_BYTES as u64..damageable_end);
                disk.flip_bits(name, byte_offset, 1 << rng.random_range(0..8));
                damaged_frame =
                    model.shards.iter().flat_map(|(id, log)| log.iter().map(move |f| (*id, f))).find_map(
                        |(id, (frame, location))| {
                            let location = (*location)?;
                            let payload = location.byte_offset + FRAME_HEADER_BYTES as u64
                                ..location.byte_offset + u64::from(location.len);
                            (location.file_number == file_number && payload.contains(&byte_offset))
                                .then_some((id, frame.header.seq))
                        },
                    );
            }
            _ => continue,
        }
        disk.lose_power(PowerLossMode::KeepNone);
        // Inspection uses real files and is slow, so run it for only some seeds.
        let inspection = seed.is_multiple_of(30).then(|| inspect(&disk));
        let (mut volume, recovered) = open_volume(&disk);
        if let Some(inspection) = inspection {
            assert_eq!(inspection, recovered, "seed {seed}");
        }
        let reader = volume.reader();
        check_intact_or_reported(&model, &recovered, &reader)
            .unwrap_or_else(|reason| panic!("seed {seed}: {reason}"));
        assert_eq!(recovered.torn_tail, None, "seed {seed}: damage was taken for a torn tail");
        hidden += u64::from(recovered.has_unidentified_damage);
        unsure += recovered.shards.values().filter(|shard| shard.first_in_doubt_seq.is_some()).count();
        harmless_runs += u64::from(recovered.damage.is_empty());
        if let Some((id, seq)) = damaged_frame {
            // The write round's header is intact, so only the damaged frame is lost.
            payload_hits += 1;
            assert!(!recovered.has_unidentified_damage, "seed {seed}");
            assert!(
                matches!(&recovered.damage[..], [only] if matches!(
                    &only.kind,
                    DamageKind::DamagedRound { damaged_frames, has_unidentified_entries: false, .. } if *damaged_frames == [(id, seq)]
                )),
                "seed {seed}: {:?}",
                recovered.damage
            );
            for (other, recovered_shard) in &recovered.shards {
                let expected_missing_seqs: Vec<_> = (*other == id).then_some(seq..=seq).into_iter().collect();
                assert_eq!(recovered_shard.missing_seqs, expected_missing_seqs, "seed {seed}: {other}");
                assert_eq!(recovered_shard.first_in_doubt_seq, None, "seed {seed}: {other}");
                assert_eq!(
                    recovered_shard.last_header,
                    model.shards[other].last().map(|(frame, _)| frame.header),
                    "seed {seed}: {other}"
                );
            }
        }

        // The volume stays writable, including when it rolls over to a new file, and reports the same damage when
        // reopened.
        let mut written_frames: Vec<(ShardId, Frame)> = Vec::new();
        for _ in 0..8 {
            let id = shard(rng.random_range(0..3));
            let last_written = written_frames
                .iter()
                .rev()
                .find(|(shard_id, _)| *shard_id == id)
                .map(|(_, frame)| frame.header);
            let last_header = last_written.or_else(|| {
                recovered.shards.get(&id).and_then(|recovered_shard| recovered_shard.last_header)
            });
            let (seq, chain_hash) = last_header.map_or((Seq(1), ChainHash::GENESIS), |last_header| {
                (last_header.seq.next(), last_header.chain_hash)
            });
            let next_frame = frame(id, seq, LogEpoch(1000), chain_hash, vec![3; 3000]);
            volume.write_round(&[VolumeEntry::Frame(next_frame.clone())]).unwrap();
            written_frames.push((id, next_frame));
        }
        disk.lose_power(PowerLossMode::KeepRandom);
        let (volume, reopened) = open_volume(&disk);
        let reader = volume.reader();
        for (id, frame) in written_frames {
            let recovered_shard = &reopened.shards[&id];
            let location = recovered_shard.unapplied_frames.iter().find(|(seq, _)| *seq == frame.header.seq);
            let frame_read_back =
                location.map(|(seq, location)| reader.read_expected_frame(*location, id, *seq).unwrap());
            assert_eq!(frame_read_back, Some(frame), "seed {seed}: written after the damage");
        }
        assert_eq!(reopened.damage, recovered.damage, "seed {seed}");
    }
    println!(
        "in payload {payload_hits}, hidden {hidden}, unsure {unsure}, headers {headers}, files {lost_files}, \
         harmless {harmless_runs}"
    );
    if std::env::var("MERIDIAN_SEED").is_err() {
        assert!([payload_hits, hidden, headers, lost_files, harmless_runs].iter().all(|count| *count > 50));
        assert!(unsure > 50);
    }
}

/// A damaged frame is never served, whichever of its bits flips.
#[test]
fn every_read_detects_bit_flips() {
    let disk = formatted_disk(1);
    let (mut volume, _) = open_volume(&disk);
    let first_frame = frame(shard(0), Seq(1), LogEpoch(1), ChainHash::GENESIS, b"some bytes".to_vec());
    let location = volume.write_round(&[VolumeEntry::Frame(first_frame.clone())]).unwrap()[0].unwrap();
    let reader = volume.reader();
    for byte in location.byte_offset..location.byte_offset + u64::from(location.len) {
        for bit in 0..8 {
            disk.flip_bits(&volume_file_name(1), byte, 1 << bit);
            assert!(matches!(reader.read(location), Err(ReadError::Damaged { .. })));
            assert!(matches!(reader.read_uncached(location), Err(ReadError::Damaged { .. })));
            assert!(matches!(
                reader.read_file_range(location, location).read(location),
                Err(ReadError::Damaged { .. })
            ));
            disk.flip_bits(&volume_file_name(1), byte, 1 << bit);
        }
    }
    assert_eq!(reader.read_expected_frame(location, shard(0), Seq(1)).unwrap(), first_frame);
    assert!(matches!(
        reader.read_expected_frame(location, shard(0), Seq(2)),
        Err(ReadError::WrongFrame { found_seq: Seq(1), .. })
    ));
    let mut out_of_bounds_location = location;
    for (file, byte_offset, len) in [
        (2, location.byte_offset, location.len),
        (1, 0, 88),
        (1, location.byte_offset + 4096, 88),
        (1, u64::MAX - 8, 88),
    ] {
        (
            out_of_bounds_location.file_number,
            out_of_bounds_location.byte_offset,
            out_of_bounds_location.len,
        ) = (file, byte_offset, len);
        assert!(
            matches!(reader.read(out_of_bounds_location), Err(ReadError::OutOfBounds(_))),
            "{out_of_bounds_location:?}"
        );
        assert!(
            matches!(
                reader
                    .read_file_range(out_of_bounds_location, out_of_bounds_location)
                    .read(out_of_bounds_location),
                Err(ReadError::OutOfBounds(_))
            ),
            "{out_of_bounds_location:?}"
        );
    }
}

#[test]
fn extent_reads_match_single_reads() {
    let disk = formatted_disk(1);
    let (mut volume, _) = open_volume(&disk);
    let mut locations = Vec::new();
    let mut chain_hash = ChainHash::GENESIS;
    // Write frames of many sizes across several files.
    for seq in 1..200 {
        let payload = vec![seq as u8; (seq as usize * 97) % 9000];
        let frame = frame(shard(0), Seq(seq), LogEpoch(1), chain_hash, payload);
        chain_hash = frame.header.chain_hash;
        locations.push(volume.write_round(&[VolumeEntry::Frame(frame)]).unwrap()[0].unwrap());
    }
    assert!(locations.last().unwrap().file_number > locations[0].file_number);
    let reader = volume.reader();
    for extent in locations.chunk_by(|a, b| a.file_number == b.file_number) {
        let extent_read = reader.read_file_range(extent[0], *extent.last().unwrap());
        for location in extent {
            assert_eq!(extent_read.read(*location).unwrap(), reader.read(*location).unwrap());
        }
        // Frames outside the extent can still be read.
        assert_eq!(extent_read.read(locations[0]).unwrap(), reader.read(locations[0]).unwrap());
    }
    // Only the damaged frame fails; its neighbours are still readable.
    disk.flip_bits(&volume_file_name(locations[100].file_number), locations[100].byte_offset + 3, 1);
    let file: Vec<FrameLocation> = locations
        .iter()
        .copied()
        .filter(|location| location.file_number == locations[100].file_number)
        .collect();
    let extent_read = reader.read_file_range(file[0], *file.last().unwrap());
    for location in file {
        assert_eq!(extent_read.read(location).is_err(), location == locations[100], "{location:?}");
    }
}

/// If damage makes entries unidentifiable and a shard's recovered log starts above seq 1, the earlier frames are
/// reported as missing.
#[test]
fn reports_hidden_log_start_as_missing() {
    let disk = formatted_disk(1);
    let (mut volume, _) = open_volume(&disk);
    let first_frame = frame(shard(0), Seq(1), LogEpoch(1), ChainHash::GENESIS, vec![1; 10]);
    let second_frame = frame(shard(0), Seq(2), LogEpoch(1), first_frame.header.chain_hash, vec![2; 10]);
    let location = volume.write_round(&[VolumeEntry::Frame(first_frame)]).unwrap()[0].unwrap();
    // An `VolumeEntry::InDoubtStateChange` records that frames may be lost. These two entries must not mask the damage below, which
    // happens after they are written.
    volume
        .write_round(&[VolumeEntry::InDoubtStateChange { shard: shard(0), doubt_start_seq: Some(Seq(1)) }])
        .unwrap();
    volume
        .write_round(&[
            VolumeEntry::Frame(second_frame),
            VolumeEntry::InDoubtStateChange { shard: shard(0), doubt_start_seq: None },
        ])
        .unwrap();
    drop(volume);
    // Damage the frame's header, so that it cannot be identified.
    disk.flip_bits(&volume_file_name(1), location.byte_offset, 1);
    for applied in 0..=2 {
        let (_, recovered) = Volume::open(disk.clone(), CONFIG, &|_| Seq(applied)).unwrap();
        let missing_seqs = &recovered.shards[&shard(0)].missing_seqs;
        assert_eq!(
            (recovered.has_unidentified_damage, missing_seqs),
            (true, &vec![Seq(1)..=Seq(1)]),
            "applied up to {applied}"
        );
    }
}

/// Recovery must report that a damaged area may have held a promise to ignore leaders of earlier epochs. Intact frames
/// after the damage do not disprove such a promise, because their epochs can be lower than the promised epoch.
#[test]
fn reports_epoch_promise_possibly_lost_to_damage() {
    let disk = formatted_disk(1);
    let (mut volume, _) = open_volume(&disk);
    let promise_entry = |epoch| {
        VolumeEntry::EpochPromise(EpochPromise {
            shard: shard(0),
            epoch: LeaderEpoch(epoch),
            boot_count: Boot(1),
        })
    };
    volume.write_round(&[promise_entry(6)]).unwrap();
    let first_frame = frame(shard(0), Seq(1), LogEpoch(3), ChainHash::GENESIS, vec![1; 10]);
    volume.write_round(&[VolumeEntry::Frame(first_frame)]).unwrap();
    volume.write_empty_round_if_needed().unwrap();
    let is_promise_hidden = || open_volume(&disk).1.shards[&shard(0)].epoch_promise_maybe_lost;
    assert!(!is_promise_hidden());
    let byte_offset = round_headers(&disk, &volume_file_name(1))[1].byte_offset;
    disk.flip_bits(&volume_file_name(1), byte_offset + 64, 1);
    assert!(is_promise_hidden());
    open_volume(&disk)
        .0
        .write_round(&[VolumeEntry::InDoubtStateChange { shard: shard(0), doubt_start_seq: Some(Seq(2)) }])
        .unwrap();
    assert!(is_promise_hidden(), "it may have been damaged after that");
    open_volume(&disk).0.write_round(&[promise_entry(6)]).unwrap();
    assert!(!is_promise_hidden());
}

/// A replica that may have lost frames can also truncate intact frames. Frames that the replica then receives again
/// must not be reported as missing.
#[test]
fn frame_refetched_after_possible_loss_is_not_missing() {
    let disk = formatted_disk(1);
    let (mut volume, _) = open_volume(&disk);
    let mut frames = vec![frame(shard(0), Seq(1), LogEpoch(1), ChainHash::GENESIS, vec![1; 10])];
    for (seq, epoch) in [(2, 1), (2, 2)] {
        frames.push(frame(
            shard(0),
            Seq(seq),
            LogEpoch(epoch),
            frames[0].header.chain_hash,
            vec![epoch as u8; 10],
        ));
    }
    let doubt_entry = |doubt_start_seq| VolumeEntry::InDoubtStateChange { shard: shard(0), doubt_start_seq };
    let [first_frame, second_frame, replacement_frame] =
        <[_; 3]>::try_from(frames).unwrap().map(VolumeEntry::Frame);
    volume.write_round(&[first_frame, second_frame, doubt_entry(Some(Seq(3)))]).unwrap();
    volume.write_round(&[VolumeEntry::Truncation { shard: shard(0), first_dropped_seq: Seq(2) }]).unwrap();
    volume.write_round(&[doubt_entry(Some(Seq(3))), replacement_frame, doubt_entry(None)]).unwrap();
    volume.write_empty_round_if_needed().unwrap();
    drop(volume);
    let recovered_shard = open_volume(&disk).1.shards.remove(&shard(0)).unwrap();
    assert_eq!(
        (
            recovered_shard.end_seq,
            recovered_shard.missing_seqs,
            recovered_shard.first_in_doubt_seq,
            recovered_shard.recorded_doubt_start_seq
        ),
        (Seq(2), vec![], None, None)
    );
}

#[test]
fn falls_back_to_last_intact_applied_seq() {
    let disk = formatted_disk(1);
    let (mut volume, _) = open_volume(&disk);
    let mut chain_hash = ChainHash::GENESIS;
    for seq in 1..=3 {
        let next_frame = frame(shard(0), Seq(seq), LogEpoch(1), chain_hash, vec![1; 10]);
        chain_hash = next_frame.header.chain_hash;
        let applied_entry = VolumeEntry::AppliedSeq { shard: shard(0), through_seq: Seq(seq - 1) };
        volume.write_round(&[VolumeEntry::Frame(next_frame), applied_entry]).unwrap();
    }
    volume.write_empty_round_if_needed().unwrap();
    drop(volume);
    let recover_seqs = || {
        let recovered_shard = open_volume(&disk).1.shards.remove(&shard(0)).unwrap();
        (recovered_shard.end_seq, recovered_shard.applied_seq, recovered_shard.first_in_doubt_seq)
    };
    assert_eq!(recover_seqs(), (Seq(3), Seq(2), None));
    // Round 0 is the empty round written at startup, so the test's third write is round 3.
    let third_write_start = round_headers(&disk, &volume_file_name(1))[3].byte_offset;
    disk.flip_bits(&volume_file_name(1), third_write_start + 64, 1);
    assert_eq!(recover_seqs(), (Seq(2), Seq(1), Some(Seq(1))));
}

/// An `VolumeEntry::InDoubtStateChange` (a record of possibly lost frames) accounts only for earlier damage. Frames damaged later are
/// still reported, because the truncation record shows that they existed.
#[test]
fn reports_new_damage_before_old_doubt() {
    let disk = formatted_disk(1);
    let (mut volume, _) = open_volume(&disk);
    let first_frame = frame(shard(0), Seq(1), LogEpoch(1), ChainHash::GENESIS, vec![1; 10]);
    let location = volume.write_round(&[VolumeEntry::Frame(first_frame)]).unwrap()[0].unwrap();
    let doubt_entry = |doubt_start_seq| VolumeEntry::InDoubtStateChange { shard: shard(0), doubt_start_seq };
    volume
        .write_round(&[
            doubt_entry(Some(Seq(1))),
            VolumeEntry::Truncation { shard: shard(0), first_dropped_seq: Seq(2) },
        ])
        .unwrap();
    volume.write_round(&[doubt_entry(None)]).unwrap();
    drop(volume);
    let (_, undamaged) = open_volume(&disk);
    assert_eq!(
        (undamaged.shards[&shard(0)].missing_seqs.len(), undamaged.shards[&shard(0)].first_in_doubt_seq),
        (0, None)
    );
    disk.flip_bits(&volume_file_name(1), location.byte_offset, 1);
    let (_, recovered) = open_volume(&disk);
    assert_eq!(recovered.shards[&shard(0)].missing_seqs, [Seq(1)..=Seq(1)]);
}

/// Writes a frame whose payload imitates a write round with a CRC seeded by `secret`, then destroys the header of the
/// real round. Returns the last recovered seq.
fn recover_with_forged_round(secret: &VolumeCrcSecret) -> Option<Seq> {
    let disk = formatted_disk(1);
    let (mut volume, _) = open_volume(&disk);
    let first_frame = frame(shard(0), Seq(1), LogEpoch(1), ChainHash::GENESIS, vec![1; 10]);
    volume.write_round(&[VolumeEntry::Frame(first_frame.clone())]).unwrap();
    // The next real write round starts at block 3, and its payload starts 152 bytes into that block. Place the forged
    // write round at block 4, inside that payload.
    let (byte_offset, number) = (4 * BLOCK_BYTES as u64, volume.next_round_number() + 1);
    let mut forged_round = RoundBuilder::new(BLOCK_BYTES);
    let forged_frame = Frame::build(
        header_fields(shard(0), Seq(2), LogEpoch(9)),
        first_frame.header.chain_hash,
        Bytes::from_static(b"fake"),
    );
    forged_round.push(&VolumeEntry::Frame(forged_frame));
    let mut payload = vec![0; BLOCK_BYTES - 152];
    payload.extend_from_slice(forged_round.finalise(secret, 1, number, byte_offset));
    payload.extend_from_slice(&[0; 100]);
    let carrier_frame = frame(shard(1), Seq(1), LogEpoch(1), ChainHash::GENESIS, payload);
    let location = volume.write_round(&[VolumeEntry::Frame(carrier_frame)]).unwrap()[0].unwrap();
    assert_eq!(location.byte_offset, 3 * BLOCK_BYTES as u64 + 64, "the test aims right");
    volume.write_empty_round_if_needed().unwrap();
    disk.zero_range(&volume_file_name(1), 3 * BLOCK_BYTES as u64, 512);
    let (_, recovered) = open_volume(&disk);
    assert!(recovered.has_unidentified_damage && recovered.torn_tail.is_none());
    recovered.shards[&shard(0)].last_header.map(|last| last.seq)
}

#[test]
fn payload_cannot_forge_round_header_without_volume_secret() {
    let foreign_disk = SimDisk::new(0);
    let (cluster, uuid) = (ClusterUuid::default(), DiskUuid::default());
    let foreign_disk =
        DiskIdentity::format_disk_with_secret(&foreign_disk, cluster, NodeId(1), uuid, *b"guessed by some1")
            .unwrap()
            .crc_secret;
    assert_eq!(recover_with_forged_round(&foreign_disk), Some(Seq(1)));
    // The forgery succeeds with the volume's own secret, which shows that the secret is the protection.
    assert_eq!(recover_with_forged_round(&secret()), Some(Seq(2)));
}

#[test]
fn writes_from_earlier_file_use_count_as_free_space() {
    let disk = formatted_disk(1);
    let (mut volume, _) = open_volume(&disk);
    let first_frame = frame(shard(0), Seq(1), LogEpoch(1), ChainHash::GENESIS, vec![1; 10]);
    volume.write_round(&[VolumeEntry::Frame(first_frame.clone())]).unwrap();
    // Build a stale write round, like one left in the file from before it was recycled.
    let mut stale_round = RoundBuilder::new(BLOCK_BYTES);
    stale_round.push(&VolumeEntry::Frame(frame(
        shard(0),
        Seq(2),
        LogEpoch(1),
        first_frame.header.chain_hash,
        vec![2; 10],
    )));
    let (number, byte_offset) = (volume.next_round_number(), 3 * BLOCK_BYTES as u64);
    for (generation, last) in [(7, Seq(1)), (1, Seq(2))] {
        let bytes = stale_round.finalise(&secret(), generation, number, byte_offset).to_vec();
        disk.open(&volume_file_name(1)).unwrap().write_at(&bytes, byte_offset).unwrap();
        let (_, recovered) = open_volume(&disk);
        assert_eq!(
            recovered.shards[&shard(0)].last_header.map(|l| l.seq),
            Some(last),
            "generation {generation}"
        );
        assert!(recovered.damage.is_empty());
        disk.zero_range(&volume_file_name(1), byte_offset, BLOCK_BYTES as u64);
    }
}

#[test]
fn rejects_newer_version_without_writing() {
    let disk = formatted_disk(1);
    let (mut volume, _) = open_volume(&disk);
    volume.write_round(&[VolumeEntry::Truncation { shard: shard(0), first_dropped_seq: Seq(1) }]).unwrap();
    let byte_offset = 3 * BLOCK_BYTES as u64;
    let with_valid_crc = |mut header: [u8; 64]| {
        let crc = CrcSeed::new(&secret(), 1).crc(&header[..60]);
        header[60..].copy_from_slice(&crc.to_le_bytes());
        header
    };
    // Test two write rounds: one of a newer format version, and one with an unknown record kind.
    let mut round = RoundBuilder::new(BLOCK_BYTES);
    let mut newer_round = [0; 64];
    newer_round.copy_from_slice(&round.finalise(&secret(), 1, volume.next_round_number(), byte_offset)[..64]);
    newer_round[4] = 3;
    let mut record = [0u8; 32];
    record[0] = 0x90;
    record[1] = 1;
    let crc = crc32c::crc32c(&record[..28]);
    record[28..].copy_from_slice(&crc.to_le_bytes());
    let mut unknown_record_round = RoundHeader {
        file_generation: 1,
        round_number: volume.next_round_number(),
        byte_offset,
        body_len: 32,
        entry_count: 1,
        body_crc: CrcSeed::new(&secret(), 1).crc(&record),
        overlaps_previous_round: false,
    }
    .encode(CrcSeed::new(&secret(), 1))
    .to_vec();
    unknown_record_round.extend_from_slice(&record);
    for bytes in [with_valid_crc(newer_round).to_vec(), unknown_record_round] {
        disk.open(&volume_file_name(1)).unwrap().write_at(&bytes, byte_offset).unwrap();
        let files_before: Vec<_> = disk.list().unwrap().iter().map(|name| disk.contents(name)).collect();
        let result = Volume::open(disk.clone(), CONFIG, &|_| Seq::ZERO);
        assert!(matches!(result, Err(VolumeError::NewerFormat { .. })), "{result:?}");
        let files_after: Vec<_> = disk.list().unwrap().iter().map(|name| disk.contents(name)).collect();
        assert!(files_before == files_after);
    }
}

#[test]
fn rejects_volume_with_missing_files() {
    let disk = formatted_disk(1);
    drop(open_volume(&disk));
    for name in volume_files(&disk) {
        disk.lose_file(&name);
    }
    let result = Volume::open(disk.clone(), CONFIG, &|_| Seq::ZERO);
    assert!(matches!(result, Err(VolumeError::FilesMissing)), "{result:?}");
    let result = Volume::open(Arc::new(SimDisk::new(1)), CONFIG, &|_| Seq::ZERO);
    assert!(matches!(result, Err(VolumeError::Identity(_))), "{result:?}");
}

#[test]
fn opens_and_reads_on_full_disk() {
    let disk = formatted_disk(1);
    let (mut volume, _) = open_volume(&disk);
    let mut model = VolumeModel::default();
    disk.set_capacity(disk.used_bytes());
    let result = loop {
        let entries = [VolumeEntry::Frame(model.next_frame(shard(0), LogEpoch(1), vec![5; 3000]))];
        match volume.write_round(&entries) {
            Ok(locations) => model.apply(&entries, Some(&locations)),
            Err(error) => break error,
        }
    };
    assert!(matches!(result, meridian_storage::WriteError::NoSpace));
    assert!(volume.is_disk_full());
    for _ in 0..3 {
        disk.lose_power(PowerLossMode::KeepNone);
        let (volume, recovered) = open_volume(&disk);
        assert_eq!(model.first_difference(&recovered, &volume.reader(), &|_| Seq::ZERO), None);
    }
    disk.set_capacity(u64::MAX);
    let (mut volume, _) = open_volume(&disk);
    let entries = [VolumeEntry::Frame(model.next_frame(shard(0), LogEpoch(1), vec![5; 3000]))];
    volume.write_round(&entries).unwrap();
    volume.fill_spare_file_pool().unwrap();
    assert!(!volume.is_disk_full());
}
