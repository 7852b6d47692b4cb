//! Tests that inspection reports a disk's contents and changes nothing. `volume_damage.rs` checks that it agrees with
//! recovery.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;

use crate::common::{Model, as_it_is, formatted, frame, lay_out, seeds, shard};
use meridian_storage::index::{Index, KeyValue as _, RocksConfig, RocksKeyValue};
use meridian_storage::inspect::{StoredIndex, StoredVolume, files, scan};
use meridian_storage::{
    AppliedMark, Chain, DamageKind, Disk as _, DiskIdentity, Dropped, Entry, FrameEffects, IdentityError,
    Promise, ReadOnlyDisk, ScannedEntry, SimDisk, Volume, VolumeConfig, VolumeError,
};
use meridian_types::{Boot, Hlc, LeaderEpoch, LogEpoch, Offset, Seq, Timestamp};
use rand::rngs::Xoshiro256PlusPlus as Rng;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;

const CONFIG: VolumeConfig =
    VolumeConfig { file_bytes: 16 * 4096, max_round_bytes: 4096, stock: 1, reserve_bytes: 0 };

fn open(disk: &Arc<SimDisk>) -> Volume {
    Volume::open(disk.clone(), CONFIG, &|_| Seq::ZERO).unwrap().0
}

fn laid_out(disk: &SimDisk) -> (TempDir, Arc<ReadOnlyDisk>) {
    let folder = tempfile::tempdir().unwrap();
    lay_out(disk, folder.path());
    let looked = Arc::new(ReadOnlyDisk::open(folder.path()).unwrap());
    (folder, looked)
}

fn read(disk: &Arc<ReadOnlyDisk>) -> Result<StoredVolume, VolumeError> {
    StoredVolume::read(disk, &StoredIndex::default(), &|_| {})
}

/// After any truncations and rewrites, the shard and lane summaries describe the surviving frames.
#[test]
fn what_stands_is_added_up() {
    for seed in seeds(50) {
        let mut rng = Rng::seed_from_u64(seed);
        let disk = formatted(seed);
        let (mut volume, mut model, mut truncations) = (open(&disk), Model::default(), BTreeMap::new());
        for epoch in 1..40 {
            let id = shard(rng.random_range(0..3));
            let len = model.shards.get(&id).map_or(0, |log| log.len() as u64);
            let entry = if len > 0 && rng.random_bool(0.3) {
                *truncations.entry(id).or_insert(0) += 1;
                Entry::Truncation { shard: id, from: Seq(rng.random_range(1..=len)) }
            } else {
                Entry::Frame(model.next(id, LogEpoch(epoch), vec![7; rng.random_range(0..4000)]))
            };
            model.apply(std::slice::from_ref(&entry), None);
            volume.write_round(&[entry]).unwrap();
        }
        let (folder, looked) = laid_out(&disk);
        let before = as_it_is(folder.path());
        let found = read(&looked).unwrap();
        assert!(before == as_it_is(folder.path()));
        assert!(found.contents.files.len() > 1 && found.contents.spoilt.is_empty());
        for (id, log) in &model.shards {
            let stored = &found.contents.shards[id];
            let epochs: Vec<_> =
                log.iter().map(|(frame, _)| (frame.header.log_epoch, frame.header.seq)).collect();
            assert_eq!(stored.epochs, epochs, "seed {seed}: {id}");
            assert_eq!(stored.first, log.first().map_or(Seq::ZERO, |_| Seq(1)), "seed {seed}: {id}");
            assert_eq!(stored.truncations, truncations.get(id).copied().unwrap_or(0), "seed {seed}: {id}");
            let ends = log.last().map(|(frame, _)| (frame.header.lane(), frame.header.next_offset()));
            let lane = found.contents.lanes.iter().find(|(_, lane)| lane.shard == *id);
            assert_eq!(lane.map(|(lane, found)| (*lane, found.end)), ends, "seed {seed}: {id}");
            assert!(lane.is_none_or(|(_, found)| found.start == Offset(10)));
        }
        // A scan of the individual entries agrees with the summary.
        let secret = DiskIdentity::read(&*looked).unwrap().secret;
        let scanned = files(&looked).unwrap().into_iter().map(|file| scan(&looked, &secret, file).unwrap());
        let rounds: Vec<_> = scanned.flat_map(|file| file.rounds).collect();
        assert!(rounds.iter().all(|round| round.is_whole && round.hidden() == 0));
        let frames = rounds.iter().flat_map(|round| &round.entries);
        let frames = frames.filter(|entry| matches!(entry, ScannedEntry::Frame { .. })).count() as u64;
        assert_eq!(frames, found.contents.files.iter().map(|file| file.frames).sum::<u64>());
    }
}

/// Once their original file is gone, compacted frames are known only from their copies.
#[test]
fn lanes_of_settled_frames_are_told() {
    let disk = formatted(1);
    let (mut volume, mut model, mut frames) = (open(&disk), Model::default(), Vec::new());
    for _ in 0..3 {
        let next = model.next(shard(0), LogEpoch(1), vec![7; 100]);
        let entries = [Entry::Frame(next.clone())];
        model.apply(&entries, None);
        volume.write_round(&entries).unwrap();
        frames.push(next);
    }
    let (file, _) = volume.reader().end();
    volume.release(&[], &[]).unwrap();
    let last_round = volume.next_round() - 1;
    // The first frame is dropped and replaced by a checkpoint.
    let checkpoint = Dropped::new(&frames[0].header, Timestamp(1)).frame();
    volume.write_round(&[checkpoint, frames[1].clone(), frames[2].clone()].map(Entry::Moved)).unwrap();
    assert_eq!(volume.release(&[(file, last_round)], &[]).unwrap(), [file]);
    volume.give_back(file).unwrap();

    let told = || {
        let (_folder, looked) = laid_out(&disk);
        let contents = read(&looked).unwrap().contents;
        let lanes = contents.lanes.iter().map(|(lane, found)| (*lane, found.shard, found.start..found.end));
        (lanes.collect::<Vec<_>>(), contents.shards[&shard(0)].first)
    };
    let lane = frames[0].header.lane();
    assert_eq!(told(), (vec![(lane, shard(0), Offset(20)..Offset(40))], Seq(1)));
    volume.write_round(&[Entry::Frame(model.next(shard(0), LogEpoch(1), vec![7; 100]))]).unwrap();
    assert_eq!(told(), (vec![(lane, shard(0), Offset(20)..Offset(50))], Seq(1)), "and the log goes on");
}

/// Startup skips files that the index fully covers, but inspection still reports their damage.
#[test]
fn damage_that_a_start_passes_is_told() {
    let disk = formatted(1);
    let mut volume = open(&disk);
    let folder = tempfile::tempdir().unwrap();
    let index = folder.path().join("index");
    let rocks = Arc::new(RocksKeyValue::open(&index, &RocksConfig::default()).unwrap());
    let typed = Index::open(rocks.clone()).unwrap();
    let promise = Promise { shard: shard(0), epoch: LeaderEpoch(3), boot: Boot(1) };
    volume.write_round(&[Entry::Promise(promise)]).unwrap();
    let (mut chain, mut places) = (Chain::GENESIS, Vec::new());
    for seq in 1..=30 {
        let mut next = frame(shard(0), Seq(seq), LogEpoch(1), chain, vec![1; 3000]);
        // Lanes begin at offset 0.
        next.header.base_offset = Offset((seq - 1) * 10);
        let next = meridian_storage::Frame::build(next.header, chain, next.payload);
        chain = next.header.chain;
        let place = volume.write_round(&[Entry::Frame(next.clone())]).unwrap()[0].unwrap();
        places.push(place);
        let effects = FrameEffects {
            transaction: None,
            header: next.header,
            place,
            max_timestamp: Timestamp(seq),
            producer: None,
            kept: None,
        };
        typed.apply(shard(0), &[effects]).unwrap();
    }
    volume.write_idle_round().unwrap();
    volume.replay_points().keep_in(&typed, false).unwrap();
    typed.flush().unwrap();
    drop((typed, rocks, volume));

    let before = as_it_is(&index);
    let stored = StoredIndex::read(&index).unwrap();
    assert!(before == as_it_is(&index), "a look changes nothing");
    assert_eq!(stored.format, Some(2));
    assert_eq!(stored.marks[&shard(0)].seq, Seq(30));
    assert!(stored.lanes.values().all(|lane| lane.end == Offset(300)) && stored.replay_point.is_some());

    // Flip a bit in the first frame's payload.
    disk.flip(&meridian_storage::volume::file_name(1), places[0].at + 100, 1);
    let (_folder, looked) = laid_out(&disk);
    let found = StoredVolume::read(&looked, &stored, &|_| {}).unwrap();
    assert!(found.start.files_passed > 0 && found.start.damage.is_empty());
    assert_eq!((found.all.files_passed, found.all.damage.len()), (0, 1));
    assert_eq!(found.all.shards[&shard(0)].missing, [Seq(1)..=Seq(1)]);
    assert_eq!(found.contents.shards[&shard(0)].fits_index, Some(true));
    let start = Volume::open_at(disk.clone(), CONFIG, stored.replay_point.as_ref(), &|_| Seq(30)).unwrap().1;
    assert_eq!(found.start, start, "as a start has it");

    // Use an index that belongs to another log.
    let other = AppliedMark { chain: Chain::GENESIS, ..stored.marks[&shard(0)] };
    let other = StoredIndex { marks: [(shard(0), other)].into(), ..StoredIndex::default() };
    let found = StoredVolume::read(&looked, &other, &|_| {}).unwrap();
    assert_eq!(found.contents.shards[&shard(0)].fits_index, Some(false));
}

#[test]
fn a_round_that_was_cut_off_is_told_as_a_start_has_it() {
    let disk = formatted(1);
    let mut volume = open(&disk);
    let first = frame(shard(0), Seq(1), LogEpoch(1), Chain::GENESIS, vec![1; 5000]);
    let place = volume.write_round(&[Entry::Frame(first)]).unwrap()[0].unwrap();
    drop(volume);
    disk.zero(&meridian_storage::volume::file_name(1), place.at + 4096, 4096);
    let found = read(&laid_out(&disk).1).unwrap();
    let start = Volume::open(disk.clone(), CONFIG, &|_| Seq::ZERO).unwrap().1;
    assert!(start.torn.is_some() && start.damage.is_empty());
    assert_eq!(found.start, start);
}

/// Rounds lost with a missing file are not attributed to the neighbouring files.
#[test]
fn files_that_are_gone_are_told_by_their_numbers() {
    let disk = formatted(1);
    let (mut volume, mut model, mut last) = (open(&disk), Model::default(), 0);
    while last < 6 {
        let entry = Entry::Frame(model.next(shard(0), LogEpoch(1), vec![7; 3000]));
        model.apply(std::slice::from_ref(&entry), None);
        last = volume.write_round(&[entry]).unwrap()[0].unwrap().file;
    }
    let missing = |gone: &[u64]| {
        let (folder, looked) = laid_out(&disk);
        for file in gone {
            std::fs::remove_file(folder.path().join(meridian_storage::volume::file_name(*file))).unwrap();
        }
        let found = read(&looked).unwrap();
        let of = |kind: &DamageKind| match kind {
            DamageKind::Rounds { first, last } => found.contents.missing(*first, *last),
            other => panic!("{other:?}"),
        };
        found.all.damage.iter().map(|damage| of(&damage.what)).collect::<Vec<_>>()
    };
    assert_eq!(missing(&[1]), [[1..=1]]);
    assert_eq!(missing(&[2, 3]), [[2..=3]]);
    assert_eq!(missing(&[2, 4]), [[2..=2], [4..=4]]);
    // Lose a round inside an existing file, next to a missing file.
    disk.zero(&meridian_storage::volume::file_name(3), 5 * 4096, 4096);
    let found = missing(&[4]);
    assert!(found.len() == 2 && found[0].is_empty() && found[1] == [4..=4], "{found:?}");
}

/// A start would upgrade the index's format; inspection must not.
#[test]
fn an_older_index_stays_one() {
    let folder = tempfile::tempdir().unwrap();
    let rocks = RocksKeyValue::open(folder.path(), &RocksConfig::default()).unwrap();
    let mut batch = meridian_storage::index::Batch::default();
    batch.put(meridian_storage::index::Family::Default, *b"format", 1u32.to_le_bytes());
    rocks.write(batch).unwrap();
    rocks.flush().unwrap();
    drop(rocks);
    let before = as_it_is(folder.path());
    assert_eq!(StoredIndex::read(folder.path()).unwrap().format, Some(1));
    assert!(before == as_it_is(folder.path()));
    let none = StoredIndex::read(&folder.path().join("nowhere")).unwrap();
    assert_eq!(none.format, None);
    assert!(!folder.path().join("nowhere").exists());
}

/// Makes a directory and its files read-only or writable. Root can write regardless.
fn protect(folder: &Path, is_on: bool) {
    let (file, dir) = if is_on { (0o400, 0o500) } else { (0o600, 0o700) };
    for entry in std::fs::read_dir(folder).unwrap() {
        std::fs::set_permissions(entry.unwrap().path(), std::fs::Permissions::from_mode(file)).unwrap();
    }
    std::fs::set_permissions(folder, std::fs::Permissions::from_mode(dir)).unwrap();
}

#[test]
fn it_is_read_where_nothing_may_be_written_and_refused_for_a_starts_reasons() {
    let disk = formatted(1);
    let mut volume = open(&disk);
    volume
        .write_round(&[Entry::Frame(frame(shard(0), Seq(1), LogEpoch(1), Chain::GENESIS, vec![1]))])
        .unwrap();
    let (folder, looked) = laid_out(&disk);
    protect(folder.path(), true);
    let found = read(&looked).unwrap();
    let last = found.all.shards[&shard(0)].last.unwrap();
    assert_eq!((last.seq, last.hlc), (Seq(1), Hlc(1 << 16)));
    protect(folder.path(), false);

    for refused in [looked.create("x").err(), looked.remove("volume.meta").err()] {
        assert_eq!(refused.unwrap().kind(), std::io::ErrorKind::ReadOnlyFilesystem);
    }
    let name = meridian_storage::volume::file_name(1);
    assert!(looked.open(&name).unwrap().write_at(&[1], 0).is_err());

    // A file truncated after its last round has lost nothing; the next start rolls to a new file.
    std::fs::File::options().write(true).open(folder.path().join(&name)).unwrap().set_len(10 * 4096).unwrap();
    let cut = read(&looked).unwrap();
    assert!(cut.contents.files[0].is_cut && cut.all.damage.is_empty());
    std::fs::remove_file(folder.path().join(&name)).unwrap();
    assert!(matches!(read(&looked), Err(VolumeError::Lost)));
    std::fs::write(folder.path().join("volume.meta"), vec![0; 8192]).unwrap();
    assert!(matches!(read(&looked), Err(VolumeError::Identity(IdentityError::Damaged(_)))));
    std::fs::remove_file(folder.path().join("volume.meta")).unwrap();
    assert!(matches!(read(&looked), Err(VolumeError::Identity(IdentityError::Missing("volume.meta")))));
}
