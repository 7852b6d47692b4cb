//! Tests that inspection reports a disk's contents and changes nothing. The storage crate's `volume_damage.rs` checks
//! that read-only recovery agrees with a real start.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;

use crate::common::{
    VolumeModel, copy_files_to_dir, formatted_disk, frame, seeds_to_run, shard, snapshot_dir,
};
use meridian_disk::inspect::{InspectedIndex, InspectedVolume, list_file_numbers, scan_file};
use meridian_storage::index::{Index, KeyValueStore as _, RocksConfig, RocksKeyValueStore};
use meridian_storage::{
    ChainHash, DamageKind, Disk as _, DiskIdentity, DroppedFrameRun, EpochPromise, FrameIndexUpdate,
    IdentityError, LastAppliedFrame, ReadOnlyDisk, ScannedEntry, SimDisk, Volume, VolumeConfig, VolumeEntry,
    VolumeError,
};
use meridian_types::{Boot, Hlc, LeaderEpoch, LogEpoch, Offset, Seq, Timestamp};
use rand::rngs::Xoshiro256PlusPlus as Rng;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;

const VOLUME_CONFIG: VolumeConfig =
    VolumeConfig { file_bytes: 16 * 4096, max_round_bytes: 4096, spare_file_count: 1, disk_reserve_bytes: 0 };

fn open_volume(disk: &Arc<SimDisk>) -> Volume {
    Volume::open(disk.clone(), VOLUME_CONFIG, &|_| Seq::ZERO).unwrap().0
}

fn export_read_only(disk: &SimDisk) -> (TempDir, Arc<ReadOnlyDisk>) {
    let dir = tempfile::tempdir().unwrap();
    copy_files_to_dir(disk, dir.path());
    let read_only_disk = Arc::new(ReadOnlyDisk::open(dir.path()).unwrap());
    (dir, read_only_disk)
}

fn inspect_volume(disk: &Arc<ReadOnlyDisk>) -> Result<InspectedVolume, VolumeError> {
    InspectedVolume::read(disk, &InspectedIndex::default(), &|_| {})
}

/// After any truncations and rewrites, the shard and lane summaries describe the surviving frames.
#[test]
fn summarises_surviving_frames() {
    for seed in seeds_to_run(50) {
        let mut rng = Rng::seed_from_u64(seed);
        let disk = formatted_disk(seed);
        let (mut volume, mut model, mut truncations) =
            (open_volume(&disk), VolumeModel::default(), BTreeMap::new());
        for epoch in 1..40 {
            let id = shard(rng.random_range(0..3));
            let log_len = model.shards.get(&id).map_or(0, |log| log.len() as u64);
            let entry = if log_len > 0 && rng.random_bool(0.3) {
                *truncations.entry(id).or_insert(0) += 1;
                VolumeEntry::Truncation { shard: id, first_dropped_seq: Seq(rng.random_range(1..=log_len)) }
            } else {
                VolumeEntry::Frame(model.next_frame(id, LogEpoch(epoch), vec![7; rng.random_range(0..4000)]))
            };
            model.apply(std::slice::from_ref(&entry), None);
            volume.write_round(&[entry]).unwrap();
        }
        let (dir, read_only) = export_read_only(&disk);
        let snapshot_before = snapshot_dir(dir.path());
        let report = inspect_volume(&read_only).unwrap();
        assert!(snapshot_before == snapshot_dir(dir.path()));
        assert!(report.contents.files.len() > 1 && report.contents.corrupt_frames.is_empty());
        for (id, log) in &model.shards {
            let shard_contents = &report.contents.shards[id];
            let expected_epochs: Vec<_> =
                log.iter().map(|(frame, _)| (frame.header.log_epoch, frame.header.seq)).collect();
            assert_eq!(shard_contents.epoch_start_seqs, expected_epochs, "seed {seed}: {id}");
            assert_eq!(
                shard_contents.first_seq,
                log.first().map_or(Seq::ZERO, |_| Seq(1)),
                "seed {seed}: {id}"
            );
            assert_eq!(
                shard_contents.truncation_count,
                truncations.get(id).copied().unwrap_or(0),
                "seed {seed}: {id}"
            );
            let expected_lane_end =
                log.last().map(|(frame, _)| (frame.header.lane(), frame.header.next_offset()));
            let lane = report.contents.lanes.iter().find(|(_, lane)| lane.shard == *id);
            assert_eq!(
                lane.map(|(lane, report)| (*lane, report.end_offset)),
                expected_lane_end,
                "seed {seed}: {id}"
            );
            assert!(lane.is_none_or(|(_, report)| report.start_offset == Offset(10)));
        }
        // A scan of the individual entries agrees with the summary.
        let disk_secret = DiskIdentity::read(&*read_only).unwrap().crc_secret;
        let scanned_files = list_file_numbers(&read_only)
            .unwrap()
            .into_iter()
            .map(|file| scan_file(&read_only, &disk_secret, file).unwrap());
        let rounds: Vec<_> = scanned_files.flat_map(|file| file.rounds).collect();
        assert!(rounds.iter().all(|round| round.is_intact && round.unreadable_entry_count() == 0));
        let frames = rounds.iter().flat_map(|round| &round.entries);
        let frames = frames.filter(|entry| matches!(entry, ScannedEntry::Frame { .. })).count() as u64;
        assert_eq!(frames, report.contents.files.iter().map(|file| file.frame_count).sum::<u64>());
    }
}

/// Inspection must find frames in the copies that compaction wrote, because the original file has been deleted.
#[test]
fn reports_lanes_of_compacted_frames() {
    let disk = formatted_disk(1);
    let (mut volume, mut model, mut frames) = (open_volume(&disk), VolumeModel::default(), Vec::new());
    for _ in 0..3 {
        let next_frame = model.next_frame(shard(0), LogEpoch(1), vec![7; 100]);
        let entries = [VolumeEntry::Frame(next_frame.clone())];
        model.apply(&entries, None);
        volume.write_round(&entries).unwrap();
        frames.push(next_frame);
    }
    let (file, _) = volume.reader().write_position();
    volume.release_files(&[], &[]).unwrap();
    let last_round = volume.next_round_number() - 1;
    // The first frame is dropped and replaced by a checkpoint.
    let checkpoint = DroppedFrameRun::new(&frames[0].header, Timestamp(1)).to_checkpoint();
    volume
        .write_round(&[checkpoint, frames[1].clone(), frames[2].clone()].map(VolumeEntry::MovedFrame))
        .unwrap();
    assert_eq!(volume.release_files(&[(file, last_round)], &[]).unwrap(), [file]);
    volume.recycle_file(file).unwrap();

    let summarise_lanes = || {
        let (_dir, read_only) = export_read_only(&disk);
        let contents = inspect_volume(&read_only).unwrap().contents;
        let lanes = contents
            .lanes
            .iter()
            .map(|(lane, report)| (*lane, report.shard, report.start_offset..report.end_offset));
        (lanes.collect::<Vec<_>>(), contents.shards[&shard(0)].first_seq)
    };
    let lane = frames[0].header.lane();
    assert_eq!(summarise_lanes(), (vec![(lane, shard(0), Offset(20)..Offset(40))], Seq(1)));
    volume.write_round(&[VolumeEntry::Frame(model.next_frame(shard(0), LogEpoch(1), vec![7; 100]))]).unwrap();
    assert_eq!(
        summarise_lanes(),
        (vec![(lane, shard(0), Offset(20)..Offset(50))], Seq(1)),
        "the log continues"
    );
}

/// Startup skips files that the index fully covers, but inspection still reports their damage.
#[test]
fn reports_damage_in_files_that_startup_skips() {
    let disk = formatted_disk(1);
    let mut volume = open_volume(&disk);
    let dir = tempfile::tempdir().unwrap();
    let index_dir = dir.path().join("index");
    let rocks_store = Arc::new(RocksKeyValueStore::open(&index_dir, &RocksConfig::default()).unwrap());
    let open_index = Index::open(rocks_store.clone()).unwrap();
    let promise = EpochPromise { shard: shard(0), epoch: LeaderEpoch(3), boot_count: Boot(1) };
    volume.write_round(&[VolumeEntry::EpochPromise(promise)]).unwrap();
    let (mut chain_hash, mut locations) = (ChainHash::GENESIS, Vec::new());
    for seq in 1..=30 {
        let mut next_frame = frame(shard(0), Seq(seq), LogEpoch(1), chain_hash, vec![1; 3000]);
        // Lanes begin at offset 0.
        next_frame.header.base_offset = Offset((seq - 1) * 10);
        let next_frame = meridian_storage::Frame::build(next_frame.header, chain_hash, next_frame.payload);
        chain_hash = next_frame.header.chain_hash;
        let location = volume.write_round(&[VolumeEntry::Frame(next_frame.clone())]).unwrap()[0].unwrap();
        locations.push(location);
        let effects = FrameIndexUpdate {
            transaction: None,
            header: next_frame.header,
            location,
            max_timestamp: Timestamp(seq),
            producer: None,
            state_rows: None,
        };
        open_index.apply(shard(0), &[effects]).unwrap();
    }
    volume.write_empty_round_if_needed().unwrap();
    volume.replay_points().save_latest_to_index(&open_index, false).unwrap();
    open_index.flush().unwrap();
    drop((open_index, rocks_store, volume));

    let snapshot_before = snapshot_dir(&index_dir);
    let stored_index = InspectedIndex::read(&index_dir).unwrap();
    assert!(snapshot_before == snapshot_dir(&index_dir), "a look changes nothing");
    assert_eq!(stored_index.format_version, Some(2));
    assert_eq!(stored_index.last_applied_frames[&shard(0)].seq, Seq(30));
    assert!(
        stored_index.lanes.values().all(|lane| lane.end_offset == Offset(300))
            && stored_index.replay_point.is_some()
    );

    // Flip a bit in the first frame's payload.
    disk.flip_bits(&meridian_storage::volume::volume_file_name(1), locations[0].byte_offset + 100, 1);
    let (_dir, read_only) = export_read_only(&disk);
    let report = InspectedVolume::read(&read_only, &stored_index, &|_| {}).unwrap();
    assert!(
        report.startup_recovery_result.skipped_file_count > 0
            && report.startup_recovery_result.damage.is_empty()
    );
    assert_eq!(
        (report.full_recovery_result.skipped_file_count, report.full_recovery_result.damage.len()),
        (0, 1)
    );
    assert_eq!(report.full_recovery_result.shards[&shard(0)].missing_seqs, [Seq(1)..=Seq(1)]);
    assert_eq!(report.contents.shards[&shard(0)].chain_hash_matches_index, Some(true));
    let recovered = Volume::open_from_replay_point(
        disk.clone(),
        VOLUME_CONFIG,
        stored_index.replay_point.as_ref(),
        &|_| Seq(30),
    )
    .unwrap()
    .1;
    assert_eq!(report.startup_recovery_result, recovered, "as a start has it");

    // Give the index a different chain hash, as if the index belonged to another log.
    let foreign_index =
        LastAppliedFrame { chain_hash: ChainHash::GENESIS, ..stored_index.last_applied_frames[&shard(0)] };
    let foreign_index = InspectedIndex {
        last_applied_frames: [(shard(0), foreign_index)].into(),
        ..InspectedIndex::default()
    };
    let report = InspectedVolume::read(&read_only, &foreign_index, &|_| {}).unwrap();
    assert_eq!(report.contents.shards[&shard(0)].chain_hash_matches_index, Some(false));
}

#[test]
fn reports_torn_tail_like_recovery() {
    let disk = formatted_disk(1);
    let mut volume = open_volume(&disk);
    let first_frame = frame(shard(0), Seq(1), LogEpoch(1), ChainHash::GENESIS, vec![1; 5000]);
    let location = volume.write_round(&[VolumeEntry::Frame(first_frame)]).unwrap()[0].unwrap();
    drop(volume);
    disk.zero_range(&meridian_storage::volume::volume_file_name(1), location.byte_offset + 4096, 4096);
    let report = inspect_volume(&export_read_only(&disk).1).unwrap();
    let recovered = Volume::open(disk.clone(), VOLUME_CONFIG, &|_| Seq::ZERO).unwrap().1;
    assert!(recovered.torn_tail.is_some() && recovered.damage.is_empty());
    assert_eq!(report.startup_recovery_result, recovered);
}

/// Data lost with a missing file is attributed to that file, not to its neighbours.
#[test]
fn reports_missing_file_numbers() {
    let disk = formatted_disk(1);
    let (mut volume, mut model, mut last_number) = (open_volume(&disk), VolumeModel::default(), 0);
    while last_number < 6 {
        let entry = VolumeEntry::Frame(model.next_frame(shard(0), LogEpoch(1), vec![7; 3000]));
        model.apply(std::slice::from_ref(&entry), None);
        last_number = volume.write_round(&[entry]).unwrap()[0].unwrap().file_number;
    }
    let missing_after_removing = |removed_files: &[u64]| {
        let (dir, read_only) = export_read_only(&disk);
        for file in removed_files {
            std::fs::remove_file(dir.path().join(meridian_storage::volume::volume_file_name(*file))).unwrap();
        }
        let report = inspect_volume(&read_only).unwrap();
        let missing_files_for = |kind: &DamageKind| match kind {
            DamageKind::UnreadableRounds {
                first_round_number: first_round,
                last_round_number: last_number,
            } => report.contents.missing_files(*first_round, *last_number),
            other => panic!("{other:?}"),
        };
        report
            .full_recovery_result
            .damage
            .iter()
            .map(|damage| missing_files_for(&damage.kind))
            .collect::<Vec<_>>()
    };
    assert_eq!(missing_after_removing(&[1]), [[1..=1]]);
    assert_eq!(missing_after_removing(&[2, 3]), [[2..=3]]);
    assert_eq!(missing_after_removing(&[2, 4]), [[2..=2], [4..=4]]);
    // Zero one write round in file 3, then remove the adjacent file 4. The two losses must be reported separately.
    disk.zero_range(&meridian_storage::volume::volume_file_name(3), 5 * 4096, 4096);
    let report = missing_after_removing(&[4]);
    assert!(report.len() == 2 && report[0].is_empty() && report[1] == [4..=4], "{report:?}");
}

/// Starting a node upgrades an index of an older format. Inspection must leave the index unchanged.
#[test]
fn does_not_upgrade_older_index() {
    let dir = tempfile::tempdir().unwrap();
    let rocks_store = RocksKeyValueStore::open(dir.path(), &RocksConfig::default()).unwrap();
    let mut batch = meridian_storage::index::KvBatch::default();
    batch.put(meridian_storage::index::Family::Default, *b"format", 1u32.to_le_bytes());
    rocks_store.write(batch).unwrap();
    rocks_store.flush().unwrap();
    drop(rocks_store);
    let snapshot_before = snapshot_dir(dir.path());
    assert_eq!(InspectedIndex::read(dir.path()).unwrap().format_version, Some(1));
    assert!(snapshot_before == snapshot_dir(dir.path()));
    let missing_index = InspectedIndex::read(&dir.path().join("nowhere")).unwrap();
    assert_eq!(missing_index.format_version, None);
    assert!(!dir.path().join("nowhere").exists());
}

/// Makes a directory and its files read-only or writable. Root can write regardless.
fn set_read_only(path: &Path, is_read_only: bool) {
    let (file_mode, dir_mode) = if is_read_only { (0o400, 0o500) } else { (0o600, 0o700) };
    for entry in std::fs::read_dir(path).unwrap() {
        std::fs::set_permissions(entry.unwrap().path(), std::fs::Permissions::from_mode(file_mode)).unwrap();
    }
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(dir_mode)).unwrap();
}

#[test]
fn inspection_is_read_only_and_fails_like_startup() {
    let disk = formatted_disk(1);
    let mut volume = open_volume(&disk);
    volume
        .write_round(&[VolumeEntry::Frame(frame(shard(0), Seq(1), LogEpoch(1), ChainHash::GENESIS, vec![1]))])
        .unwrap();
    let (dir, read_only) = export_read_only(&disk);
    set_read_only(dir.path(), true);
    let report = inspect_volume(&read_only).unwrap();
    let last_header = report.full_recovery_result.shards[&shard(0)].last_header.unwrap();
    assert_eq!((last_header.seq, last_header.hlc), (Seq(1), Hlc(1 << 16)));
    set_read_only(dir.path(), false);

    for error in [read_only.create("x").err(), read_only.remove("volume.meta").err()] {
        assert_eq!(error.unwrap().kind(), std::io::ErrorKind::ReadOnlyFilesystem);
    }
    let name = meridian_storage::volume::volume_file_name(1);
    assert!(read_only.open(&name).unwrap().write_at(&[1], 0).is_err());

    // A file cut short after its last write has lost no data, so it is not damaged.
    std::fs::File::options().write(true).open(dir.path().join(&name)).unwrap().set_len(10 * 4096).unwrap();
    let truncated_report = inspect_volume(&read_only).unwrap();
    assert!(
        truncated_report.contents.files[0].is_truncated
            && truncated_report.full_recovery_result.damage.is_empty()
    );
    std::fs::remove_file(dir.path().join(&name)).unwrap();
    assert!(matches!(inspect_volume(&read_only), Err(VolumeError::FilesMissing)));
    std::fs::write(dir.path().join("volume.meta"), vec![0; 8192]).unwrap();
    assert!(matches!(inspect_volume(&read_only), Err(VolumeError::Identity(IdentityError::DamagedFile(_)))));
    std::fs::remove_file(dir.path().join("volume.meta")).unwrap();
    assert!(matches!(
        inspect_volume(&read_only),
        Err(VolumeError::Identity(IdentityError::MissingFile("volume.meta")))
    ));
}
