//! Tests that checking a running volume reports all damage in sealed files, and nothing else.

use std::path::Path;
use std::sync::Arc;

use crate::common::{VolumeModel, copy_files_to_dir, formatted_disk, seeds_to_run, shard};
use meridian_disk::inspect::{FinishedFilesReport, InspectedIndex, InspectedVolume};
use meridian_storage::volume::volume_file_name;
use meridian_storage::{BLOCK_BYTES, ReadOnlyDisk, SimDisk, Volume, VolumeConfig, VolumeEntry};
use meridian_types::{LogEpoch, Seq};
use rand::rngs::Xoshiro256PlusPlus as Rng;
use rand::{RngExt, SeedableRng};

const VOLUME_CONFIG: VolumeConfig =
    VolumeConfig { file_bytes: 16 * 4096, max_round_bytes: 4096, spare_file_count: 1, disk_reserve_bytes: 0 };

/// Writes several files. Returns the open volume and the current file's number.
fn write_volume(rng: &mut Rng, disk: &Arc<SimDisk>) -> (Volume, u64) {
    let mut volume = Volume::open(disk.clone(), VOLUME_CONFIG, &|_| Seq::ZERO).unwrap().0;
    let (mut model, mut last_file) = (VolumeModel::default(), 0);
    while last_file < 4 {
        let frame =
            model.next_frame(shard(rng.random_range(0..3)), LogEpoch(1), vec![7; rng.random_range(0..4000)]);
        let entry = VolumeEntry::Frame(frame);
        model.apply(std::slice::from_ref(&entry), None);
        last_file = volume.write_round(&[entry]).unwrap()[0].unwrap().file_number;
    }
    (volume, last_file)
}

fn open_read_only(dir: &Path) -> Arc<ReadOnlyDisk> {
    Arc::new(ReadOnlyDisk::open(dir).unwrap())
}

#[test]
fn reports_damage_like_recovery_and_ignores_current_file() {
    for seed in seeds_to_run(60) {
        let mut rng = Rng::seed_from_u64(seed);
        let disk = formatted_disk(seed);
        let (volume, last_file) = write_volume(&mut rng, &disk);
        let dir = tempfile::tempdir().unwrap();
        // Simulate a write in progress in the current file.
        disk.zero_range(
            &volume_file_name(last_file),
            BLOCK_BYTES as u64 * rng.random_range(1..4),
            2 * BLOCK_BYTES as u64,
        );
        copy_files_to_dir(&disk, dir.path());
        let report = FinishedFilesReport::read(&open_read_only(dir.path()), &|_| {}).unwrap();
        assert_eq!((report.file_count as u64, report.damage), (last_file - 1, vec![]), "seed {seed}");
        assert!(report.missing_files.is_empty(), "seed {seed}: {:?}", report.missing_files);

        disk.flip_bits(
            &volume_file_name(rng.random_range(1..last_file)),
            rng.random_range(0..VOLUME_CONFIG.file_bytes),
            1,
        );
        copy_files_to_dir(&disk, dir.path());
        let read_only_disk = open_read_only(dir.path());
        let full_recovery = InspectedVolume::read(&read_only_disk, &InspectedIndex::default(), &|_| {})
            .unwrap()
            .full_recovery_result;
        let expected: Vec<_> =
            full_recovery.damage.into_iter().filter(|damage| damage.file_number < last_file).collect();
        assert_eq!(
            FinishedFilesReport::read(&read_only_disk, &|_| {}).unwrap().damage,
            expected,
            "seed {seed}"
        );
        drop(volume);
    }
}

#[test]
fn ignores_files_removed_during_scan() {
    let disk = formatted_disk(1);
    let (_volume, last_file) = write_volume(&mut Rng::seed_from_u64(1), &disk);
    disk.flip_bits(&volume_file_name(1), BLOCK_BYTES as u64 + 20, 1);
    let dir = tempfile::tempdir().unwrap();
    copy_files_to_dir(&disk, dir.path());
    assert_eq!(FinishedFilesReport::read(&open_read_only(dir.path()), &|_| {}).unwrap().damage.len(), 1);
    let remove_files = |_| {
        for file in 1..3 {
            let _ = std::fs::remove_file(dir.path().join(volume_file_name(file)));
        }
    };
    let report = FinishedFilesReport::read(&open_read_only(dir.path()), &remove_files).unwrap();
    assert_eq!((report.file_count as u64, report.damage), (last_file - 2, vec![]));
    assert!(report.missing_files.is_empty(), "{:?}", report.missing_files);
}

#[test]
fn ignores_a_released_file_that_is_being_overwritten() {
    let disk = formatted_disk(1);
    let (mut volume, _) = write_volume(&mut Rng::seed_from_u64(1), &disk);
    let last_round = volume.reader().scan(1).unwrap().unwrap().rounds.last().unwrap().header.round_number;
    assert_eq!(volume.release_files(&[(1, last_round)], &[]).unwrap(), [1]);
    disk.zero_range(&volume_file_name(1), 0, 4 * BLOCK_BYTES as u64);
    let dir = tempfile::tempdir().unwrap();
    copy_files_to_dir(&disk, dir.path());
    assert_eq!(FinishedFilesReport::read(&open_read_only(dir.path()), &|_| {}).unwrap().damage, []);
}

#[test]
fn reports_unreleased_file_as_missing() {
    let disk = formatted_disk(1);
    let (_volume, last_file) = write_volume(&mut Rng::seed_from_u64(1), &disk);
    let dir = tempfile::tempdir().unwrap();
    copy_files_to_dir(&disk, dir.path());
    std::fs::remove_file(dir.path().join(volume_file_name(2))).unwrap();
    let report = FinishedFilesReport::read(&open_read_only(dir.path()), &|_| {}).unwrap();
    assert_eq!((report.file_count as u64, report.damage), (last_file - 2, vec![]));
    assert_eq!(report.missing_files, [2..=2]);
}
