//! Tests how recovery treats an invalid end of the volume, with and without a high-water mark.

use std::sync::Arc;

use meridian_storage::volume::{FileScrub, find_missing_file, volume_file_name};
use meridian_storage::{
    Disk as _, EpochPromise, PowerLossMode, RecoveredVolume, SimDisk, Volume, VolumeConfig, VolumeEntry,
};
use meridian_types::{Boot, LeaderEpoch, Seq};

use crate::common::{formatted_disk, shard};

const CONFIG: VolumeConfig =
    VolumeConfig { file_bytes: 16 * 4096, max_round_bytes: 4096, spare_file_count: 1, disk_reserve_bytes: 0 };
/// The second promise follows the file header, the startup round and the first promise.
const SECOND_PROMISE_BYTE: u64 = 3 * 4096;

fn restart(disk: &Arc<SimDisk>) -> (Volume, RecoveredVolume) {
    disk.lose_power(PowerLossMode::KeepRandom);
    Volume::open(disk.clone(), CONFIG, &|_| Seq::ZERO).unwrap()
}

fn write_promise(volume: &mut Volume, boot: u64) {
    let promise = EpochPromise { shard: shard(0), epoch: LeaderEpoch(1), boot_count: Boot(boot) };
    volume.fill_spare_file_pool().unwrap();
    volume.write_round(&[VolumeEntry::EpochPromise(promise)]).unwrap();
}

fn volume_with_promises(count: usize) -> (Arc<SimDisk>, Volume) {
    let disk = formatted_disk(1);
    let (mut volume, _) = restart(&disk);
    for _ in 0..count {
        write_promise(&mut volume, 1);
    }
    (disk, volume)
}

#[test]
fn intact_tail_leaves_replicas_sure() {
    let (disk, volume) = volume_with_promises(2);
    volume.mark_file().store().unwrap();
    assert!(!restart(&disk).1.unsure_shards().contains(shard(0)));
}

#[test]
fn damaged_last_round_makes_replicas_unsure_until_resolved() {
    for byte in 0..96 {
        let (disk, _) = volume_with_promises(2);
        assert!(disk.flip_bits(&volume_file_name(1), SECOND_PROMISE_BYTE + byte, 1));
        let (mut volume, recovered) = restart(&disk);
        assert!(recovered.has_discarded_tail && recovered.damage.is_empty(), "byte {byte}");
        write_promise(&mut volume, 0);
        let (mut volume, recovered) = restart(&disk);
        assert!(!recovered.has_discarded_tail && recovered.unsure_shards().contains(shard(0)));
        write_promise(&mut volume, 3);
        let unsure_shards = restart(&disk).1.unsure_shards();
        assert!(!unsure_shards.contains(shard(0)) && unsure_shards.contains(shard(1)));
    }
}

#[test]
fn discarded_tail_is_remembered_after_a_crash_during_startup() {
    for operation in 1..30 {
        let (disk, _) = volume_with_promises(2);
        assert!(disk.flip_bits(&volume_file_name(1), SECOND_PROMISE_BYTE + 70, 1));
        disk.crash_at_operation(disk.op_count() + operation);
        drop(Volume::open(disk.clone(), CONFIG, &|_| Seq::ZERO));
        assert!(restart(&disk).1.unsure_shards().contains(shard(0)), "operation {operation}");
    }
}

#[test]
fn lost_rounds_below_the_mark_are_damage() {
    for is_file_missing in [false, true] {
        let (disk, volume) = volume_with_promises(20);
        volume.mark_file().store().unwrap();
        if is_file_missing {
            assert!(disk.lose_file(&volume_file_name(2)));
        } else {
            disk.zero_range(&volume_file_name(2), 2 * 4096, 14 * 4096);
        }
        for _ in 0..2 {
            let (reopened, recovered) = restart(&disk);
            assert!(recovered.has_unidentified_damage);
            assert!(reopened.next_round_number() > volume.next_round_number());
        }
        assert!(disk.contents(&volume_file_name(3)).is_some());
    }
}

#[test]
fn rollback_makes_replicas_unsure() {
    let (disk, volume) = volume_with_promises(1);
    volume.mark_file().note_rollback(Boot(4));
    volume.mark_file().store().unwrap();
    let (volume, recovered) = restart(&disk);
    assert!(recovered.unsure_shards().contains(shard(0)));
    assert_eq!(volume.mark_file().reported_boot(), Boot(4));
}

fn passes_scrub(volume: &Volume, file: u64) -> bool {
    let group = volume.file_groups().into_iter().find(|group| group.files.contains(&file)).unwrap();
    FileScrub::new(&volume.reader(), &group)
        .is_ok_and(|mut scrub| std::iter::from_fn(|| scrub.step().transpose()).all(|step| step.is_ok()))
}

#[test]
fn missing_or_truncated_file_is_found_at_startup() {
    for file in 1..=3 {
        for kept_bytes in [None, Some(0), Some(2 * 4096 + 100)] {
            let (disk, volume) = volume_with_promises(35);
            volume.mark_file().store().unwrap();
            assert!(passes_scrub(&volume, file));
            let name = volume_file_name(file);
            let contents = disk.contents(&name).unwrap();
            assert!(disk.lose_file(&name));
            assert_eq!(find_missing_file(&*disk).unwrap(), Some(file));
            if let Some(kept_bytes) = kept_bytes {
                let truncated = disk.create(&name).unwrap();
                if kept_bytes > 0 {
                    truncated.write_at(&contents[..kept_bytes], 0).unwrap();
                }
                truncated.sync_data().unwrap();
                disk.sync_dir().unwrap();
                assert_eq!(find_missing_file(&*disk).unwrap(), None);
            }
            let (volume, recovered) = restart(&disk);
            assert!(recovered.has_unidentified_damage && !passes_scrub(&volume, file));
            for group in volume.file_groups() {
                let is_damaged = recovered.damage.iter().any(|damage| group.contains_damage(damage));
                assert_eq!(is_damaged, group.files.contains(&file), "{file} {kept_bytes:?} {group:?}");
            }
        }
    }
}

#[test]
fn damaged_header_in_a_reused_file_differs_from_stale_rounds() {
    for damaged_byte in (0..32).map(Some).chain([None]) {
        let (disk, mut volume) = volume_with_promises(20);
        let stale_rounds = disk.contents(&volume_file_name(1)).unwrap();
        let last_round = volume.file_groups()[0].rounds.end - 1;
        assert_eq!(volume.release_files(&[(1, last_round)], &[]).unwrap(), [1]);
        write_promise(&mut volume, 1);
        let (file_number, end_byte) = volume.reader().write_position();
        let name = volume_file_name(file_number);
        let file = disk.open(&name).unwrap();
        file.write_at(&stale_rounds[end_byte as usize..], end_byte).unwrap();
        file.sync_data().unwrap();
        if let Some(byte) = damaged_byte {
            assert!(disk.flip_bits(&name, end_byte - 4096 + byte, 1));
        }
        let (_, recovered) = restart(&disk);
        assert_eq!(recovered.has_discarded_tail, damaged_byte.is_some(), "{damaged_byte:?}");
        assert!(recovered.damage.is_empty());
        assert_eq!(find_missing_file(&*disk).unwrap(), None, "a released file is not missing");
    }
}

#[test]
fn last_round_is_not_taken_for_torn_once_a_reader_has_stored_the_mark() {
    let (disk, volume) = volume_with_promises(2);
    volume.reader().mark_file().store().unwrap();
    disk.zero_range(&volume_file_name(1), SECOND_PROMISE_BYTE, 4096);
    assert!(restart(&disk).1.has_unidentified_damage);
}

fn volume_with_end_markers(config: VolumeConfig) -> (Arc<SimDisk>, Volume) {
    let disk = formatted_disk(1);
    let (mut volume, _) = Volume::open(disk.clone(), config, &|_| Seq::ZERO).unwrap();
    volume.enable_end_markers().unwrap();
    volume.mark_file().require_end_marker();
    volume.mark_file().store().unwrap();
    (disk, volume)
}

#[test]
fn zeroed_rounds_after_the_mark_make_replicas_unsure() {
    for count in 1..30 {
        for zeroed_bytes in [0, 4096, CONFIG.file_bytes] {
            let (disk, mut volume) = volume_with_end_markers(CONFIG);
            (0..count).for_each(|_| write_promise(&mut volume, 1));
            let (file, end_byte) = volume.reader().write_position();
            disk.zero_range(&volume_file_name(file), end_byte - 4096, zeroed_bytes);
            let (_, recovered) = restart(&disk);
            assert_eq!(recovered.unsure_shards().contains(shard(0)), zeroed_bytes > 0, "{count} rounds");
            assert!(recovered.damage.is_empty() && !restart(&disk).1.has_discarded_tail, "{count} rounds");
        }
    }
}

#[test]
fn new_file_has_an_end_marker_and_is_missed_at_once() {
    for is_lost in [false, true] {
        let (disk, mut volume) = volume_with_end_markers(CONFIG);
        write_promise(&mut volume, 1);
        volume.release_files(&[], &[]).unwrap();
        assert!(!is_lost || disk.lose_file(&volume_file_name(2)));
        assert_eq!(restart(&disk).1.has_discarded_tail, is_lost);
    }
}

#[test]
fn end_marker_never_overwrites_an_overlapping_round() {
    let config = VolumeConfig { file_bytes: 2 << 20, max_round_bytes: 1 << 20, ..CONFIG };
    let promise = EpochPromise { shard: shard(0), epoch: LeaderEpoch(1), boot_count: Boot(1) };
    for entry_count in [1, 10_000] {
        for order in [vec![0], vec![0, 1], vec![1, 0]] {
            let (disk, mut volume) = volume_with_end_markers(config);
            let entries: Vec<_> = (0..entry_count).map(|_| VolumeEntry::EpochPromise(promise)).collect();
            let first = volume.begin_round(&entries).unwrap();
            assert!(volume.can_start_overlapping_round(entry_count * entries[0].encoded_len()));
            let mut rounds = [first, volume.begin_round(&entries).unwrap()];
            order.iter().for_each(|&index: &usize| rounds[index].run());
            let (_, recovered) = restart(&disk);
            assert!(!recovered.has_discarded_tail && recovered.damage.is_empty(), "{entry_count} {order:?}");
            assert_eq!(recovered.intact_round_count, 1 + order.len() as u64);
        }
    }
}
