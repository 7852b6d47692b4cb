//! Tests releasing volume files on a failing disk.

use meridian_storage::{EpochPromise, PowerLossMode, Volume, VolumeConfig, VolumeEntry, WriteError};
use meridian_types::{Boot, LeaderEpoch, Seq};

use crate::common::{formatted_disk, seeds_to_run, shard};

const VOLUME_CONFIG: VolumeConfig =
    VolumeConfig { file_bytes: 16 * 4096, max_round_bytes: 4096, spare_file_count: 1, disk_reserve_bytes: 0 };

#[test]
fn retains_file_if_rewriting_epoch_promises_fails() {
    let promise_for_shard =
        |no| EpochPromise { shard: shard(no), epoch: LeaderEpoch(2), boot_count: Boot(1) };
    // Write enough leader-epoch promises to span several disk sectors, so that the failed write can be torn.
    let promises: Vec<EpochPromise> = (0..40).map(promise_for_shard).collect();
    for seed in seeds_to_run(32) {
        let disk = formatted_disk(seed);
        let (mut volume, _) = Volume::open(disk.clone(), VOLUME_CONFIG, &|_| Seq::ZERO).unwrap();
        volume
            .write_round(&promises.iter().copied().map(VolumeEntry::EpochPromise).collect::<Vec<_>>())
            .unwrap();
        volume.release_files(&[], &[]).unwrap();
        let file_and_last_round = (1, volume.next_round_number() - 1);
        if seed % 2 == 0 {
            disk.fail_write_after(0);
        } else {
            disk.fail_sync_after(0);
        }
        let release_result = volume.release_files(&[file_and_last_round], &[]);
        assert!(matches!(release_result, Err(WriteError::Fatal(_))), "seed {seed}: {release_result:?}");

        drop(volume);
        disk.lose_power(PowerLossMode::KeepRandom);
        let (_, recovered) = Volume::open(disk, VOLUME_CONFIG, &|_| Seq::ZERO).unwrap();
        assert_eq!(recovered.damage, [], "seed {seed}");
        assert!(
            promises.iter().all(|promise| recovered.epoch_promises[&promise.shard] == *promise),
            "seed {seed}"
        );
    }
}
