//! Tests that checking a running volume reports all damage in sealed files, and nothing else.

use std::path::Path;
use std::sync::Arc;

use crate::common::{Model, formatted, lay_out, seeds, shard};
use meridian_storage::inspect::{Finished, StoredIndex, StoredVolume};
use meridian_storage::volume::file_name;
use meridian_storage::{BLOCK, Entry, ReadOnlyDisk, SimDisk, Volume, VolumeConfig};
use meridian_types::{LogEpoch, Seq};
use rand::rngs::Xoshiro256PlusPlus as Rng;
use rand::{RngExt, SeedableRng};

const CONFIG: VolumeConfig =
    VolumeConfig { file_bytes: 16 * 4096, max_round_bytes: 4096, stock: 1, reserve_bytes: 0 };

/// Writes several files. Returns the open volume and the current file's number.
fn written(rng: &mut Rng, disk: &Arc<SimDisk>) -> (Volume, u64) {
    let mut volume = Volume::open(disk.clone(), CONFIG, &|_| Seq::ZERO).unwrap().0;
    let (mut model, mut last) = (Model::default(), 0);
    while last < 4 {
        let frame =
            model.next(shard(rng.random_range(0..3)), LogEpoch(1), vec![7; rng.random_range(0..4000)]);
        let entry = Entry::Frame(frame);
        model.apply(std::slice::from_ref(&entry), None);
        last = volume.write_round(&[entry]).unwrap()[0].unwrap().file;
    }
    (volume, last)
}

fn look(folder: &Path) -> Arc<ReadOnlyDisk> {
    Arc::new(ReadOnlyDisk::open(folder).unwrap())
}

#[test]
fn damage_is_told_as_a_start_has_it_and_what_is_written_is_none() {
    for seed in seeds(60) {
        let mut rng = Rng::seed_from_u64(seed);
        let disk = formatted(seed);
        let (volume, last) = written(&mut rng, &disk);
        let folder = tempfile::tempdir().unwrap();
        // Simulate a write in progress in the current file.
        disk.zero(&file_name(last), BLOCK as u64 * rng.random_range(1..4), 2 * BLOCK as u64);
        lay_out(&disk, folder.path());
        let found = Finished::read(&look(folder.path()), &|_| {}).unwrap();
        assert_eq!((found.files as u64, found.damage), (last - 1, vec![]), "seed {seed}");
        assert!(found.missing.is_empty(), "seed {seed}: {:?}", found.missing);

        disk.flip(&file_name(rng.random_range(1..last)), rng.random_range(0..CONFIG.file_bytes), 1);
        lay_out(&disk, folder.path());
        let looked = look(folder.path());
        let all = StoredVolume::read(&looked, &StoredIndex::default(), &|_| {}).unwrap().all;
        let before: Vec<_> = all.damage.into_iter().filter(|damage| damage.file < last).collect();
        assert_eq!(Finished::read(&looked, &|_| {}).unwrap().damage, before, "seed {seed}");
        drop(volume);
    }
}

#[test]
fn what_is_given_back_meanwhile_is_no_damage() {
    let disk = formatted(1);
    let (_volume, last) = written(&mut Rng::seed_from_u64(1), &disk);
    disk.flip(&file_name(1), BLOCK as u64 + 20, 1);
    let folder = tempfile::tempdir().unwrap();
    lay_out(&disk, folder.path());
    assert_eq!(Finished::read(&look(folder.path()), &|_| {}).unwrap().damage.len(), 1);
    let removes = |_| {
        for file in 1..3 {
            let _ = std::fs::remove_file(folder.path().join(file_name(file)));
        }
    };
    let found = Finished::read(&look(folder.path()), &removes).unwrap();
    assert_eq!((found.files as u64, found.damage), (last - 2, vec![]));
    assert!(found.missing.is_empty(), "{:?}", found.missing);
}

#[test]
fn a_file_that_nobody_gave_back_is_missing() {
    let disk = formatted(1);
    let (_volume, last) = written(&mut Rng::seed_from_u64(1), &disk);
    let folder = tempfile::tempdir().unwrap();
    lay_out(&disk, folder.path());
    std::fs::remove_file(folder.path().join(file_name(2))).unwrap();
    let found = Finished::read(&look(folder.path()), &|_| {}).unwrap();
    assert_eq!((found.files as u64, found.damage), (last - 2, vec![]));
    assert_eq!(found.missing, [2..=2]);
}
