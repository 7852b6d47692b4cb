//! Tests that old data in recycled files is never mistaken for a round or part of one, and is erased soon.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::common::{copy_files_to_dir, formatted_disk, frame, seeds_to_run, shard};
use meridian_storage::round::RoundHeader;
use meridian_storage::volume::{parse_volume_file_number, recover_volume_read_only, volume_file_name};
use meridian_storage::{
    BLOCK_BYTES, ChainHash, Disk as _, DiskIdentity, EpochPromise, FRAME_HEADER_BYTES, Frame, PowerLossMode,
    ReadOnlyDisk, RecoveredVolume, ScannedEntry, ScannedFile, SimDisk, Volume, VolumeConfig, VolumeCrcSecret,
    VolumeEntry, WriteError,
};
use meridian_types::checksum::crc32c;
use meridian_types::{Boot, LeaderEpoch, LogEpoch, Seq, ShardId};
use rand::rngs::Xoshiro256PlusPlus as Rng;
use rand::{RngExt, SeedableRng};

const CONFIG: VolumeConfig =
    VolumeConfig { file_bytes: 16 * 4096, max_round_bytes: 8192, spare_file_count: 0, disk_reserve_bytes: 0 };
/// A payload size chosen so that one volume write takes two blocks, and the write's `EpochPromise` record starts the second
/// block.
const PAYLOAD_BYTES: usize = BLOCK_BYTES - 64 - 88;

/// The acknowledged contents of one shard's log.
struct TestLog {
    disk: Arc<SimDisk>,
    frames: Vec<Frame>,
    promise: Option<EpochPromise>,
    /// The seq that is reported to the volume as applied. It covers every frame in the released files.
    applied_seq: Seq,
}

fn shard_id() -> ShardId {
    shard(0)
}

fn secret() -> VolumeCrcSecret {
    DiskIdentity::read(&*formatted_disk(0)).expect("an identity").crc_secret
}

impl TestLog {
    fn new(seed: u64) -> Self {
        Self { disk: formatted_disk(seed), frames: Vec::new(), promise: None, applied_seq: Seq::ZERO }
    }

    /// Builds the entries of the next write: two frames, and a leader-epoch promise to go between them.
    fn build_next_round(&self, payload_bytes: usize) -> (Vec<Frame>, EpochPromise) {
        let mut chain_hash = self.frames.last().map_or(ChainHash::GENESIS, |last| last.header.chain_hash);
        let mut next_frame = |seq: u64| {
            let new_frame =
                frame(shard_id(), Seq(seq), LogEpoch(1), chain_hash, vec![seq as u8; payload_bytes]);
            chain_hash = new_frame.header.chain_hash;
            new_frame
        };
        let log_len = self.frames.len() as u64;
        let frames = vec![next_frame(log_len + 1), next_frame(log_len + 2)];
        (
            frames,
            EpochPromise { shard: shard_id(), epoch: LeaderEpoch(log_len as u32 + 2), boot_count: Boot(1) },
        )
    }

    fn write_next_round(&mut self, volume: &mut Volume, payload_bytes: usize) -> Result<(), WriteError> {
        let (frames, promise) = self.build_next_round(payload_bytes);
        let [first, second] = [0, 1].map(|index| VolumeEntry::Frame(frames[index].clone()));
        volume.write_round(&[first, VolumeEntry::EpochPromise(promise), second])?;
        self.frames.extend(frames);
        self.promise = Some(promise);
        Ok(())
    }

    /// Releases all volume files except the current one for removal, as compaction does once a file's frames have all
    /// been deleted.
    fn release_old_files(&mut self, volume: &mut Volume) -> Result<(), WriteError> {
        let reader = volume.reader();
        let mut files = reader.file_numbers_and_lengths();
        files.pop();
        let with_last_round = |(file, _): (u64, u64)| {
            let scanned_file = reader.scan(file).ok().flatten()?;
            let previous_round = scanned_file.header.ok()?.first_round_number - 1;
            Some((file, scanned_file.rounds.last().map_or(previous_round, |round| round.header.round_number)))
        };
        let files: Vec<(u64, u64)> = files.into_iter().filter_map(with_last_round).collect();
        self.applied_seq = Seq(self.frames.len() as u64);
        for file in volume.release_files(&files, &[(shard_id(), self.applied_seq)])? {
            volume.recycle_file(file).map_err(WriteError::Fatal)?;
        }
        Ok(())
    }

    fn open(&self) -> (Volume, RecoveredVolume) {
        let applied_seq = self.applied_seq;
        Volume::open(self.disk.clone(), CONFIG, &|_| applied_seq).expect("open volume")
    }

    /// Returns whether the recovered state matches this log exactly.
    fn matches_recovered(&self, volume: &Volume, recovered: &RecoveredVolume) -> bool {
        assert!(recovered.damage.is_empty() && !recovered.has_unidentified_damage, "{:?}", recovered.damage);
        let recovered_state = recovered.shards.get(&shard_id()).cloned().unwrap_or_default();
        assert!(recovered_state.missing_seqs.is_empty() && recovered_state.first_in_doubt_seq.is_none());
        let read_frame = |(seq, location): &(Seq, _)| {
            volume.reader().read_expected_frame(*location, shard_id(), *seq).ok()
        };
        let frames: Option<Vec<Frame>> = recovered_state.unapplied_frames.iter().map(read_frame).collect();
        frames.as_deref() == Some(&self.frames[self.applied_seq.0 as usize..])
            && recovered.epoch_promises.get(&shard_id()).copied() == self.promise
    }

    /// Counts the write rounds that remain in recycled files from their earlier use.
    fn count_stale_rounds(&self) -> usize {
        let file_names = self.disk.list().expect("list files");
        let file_numbers = file_names.iter().filter_map(|name| parse_volume_file_number(name));
        let rounds = file_numbers.flat_map(|number| {
            let bytes = self.disk.contents(&volume_file_name(number)).expect("a file");
            let decode_round_at =
                |offset| RoundHeader::decode_any_generation(&bytes[offset..], &secret(), offset as u64).ok();
            let rounds: Vec<_> = (0..bytes.len()).step_by(BLOCK_BYTES).filter_map(decode_round_at).collect();
            rounds.into_iter().filter(move |round| round.file_generation != number)
        });
        rounds.count()
    }
}

/// Inspects the disk as `disk check` does. The result must match what recovery finds when a node starts.
fn inspect_volume(disk: &SimDisk) -> RecoveredVolume {
    let dir = tempfile::tempdir().expect("create a directory");
    copy_files_to_dir(disk, dir.path());
    let read_only_disk = Arc::new(ReadOnlyDisk::open(dir.path()).expect("open the directory"));
    recover_volume_read_only(&read_only_disk, None, &|_| Seq::ZERO, &assert_no_corrupt_frames)
        .expect("inspect volume")
}

/// Checks that every frame in an intact round of the file matches its own payload CRC.
fn assert_no_corrupt_frames(file_number: u64, bytes: &[u8]) {
    let rounds = ScannedFile::parse(bytes, &secret(), file_number).rounds;
    for entry in rounds.iter().filter(|round| round.is_intact).flat_map(|round| &round.entries) {
        if let ScannedEntry::Frame { header, location, .. } = entry {
            let frame_bytes = &bytes[location.byte_offset as usize..][..location.len as usize];
            assert_eq!(crc32c(&frame_bytes[FRAME_HEADER_BYTES..]), header.payload_crc, "{location:?}");
        }
    }
}

/// After a power cut at any step, recovery finds exactly the synced writes, plus at most the write in flight.
#[test]
fn stale_writes_in_recycled_files_never_reappear() {
    let (mut runs_with_leftovers, mut torn_writes, mut surviving_writes) = (0, 0, 0);
    for seed in seeds_to_run(120) {
        let mut rng = Rng::seed_from_u64(seed);
        let mut log = TestLog::new(seed);
        for _ in 0..6 {
            let (mut volume, recovered) = log.open();
            if !log.matches_recovered(&volume, &recovered) {
                // The write in flight at the crash survived whole, so add it to the model.
                let payload_bytes =
                    recovered.shards[&shard_id()].last_header.expect("a frame").payload_len as usize;
                let (frames, promise) = log.build_next_round(payload_bytes);
                log.frames.extend(frames);
                log.promise = Some(promise);
                assert!(log.matches_recovered(&volume, &recovered), "seed {seed}: {recovered:?}");
                surviving_writes += 1;
            }
            torn_writes += usize::from(recovered.torn_tail.is_some());
            log.disk.crash_at_operation(log.disk.op_count() + rng.random_range(40..250));
            let mut payload_bytes = PAYLOAD_BYTES;
            loop {
                if rng.random_bool(0.1) {
                    payload_bytes = [PAYLOAD_BYTES, 0, 700, 2000][rng.random_range(0..4)];
                }
                let result = match rng.random_range(0..12) {
                    0 => log.release_old_files(&mut volume),
                    1 => volume.write_empty_round_if_needed().map(drop),
                    2 if rng.random_bool(0.1) => volume.erase_recycled_data(),
                    _ => log.write_next_round(&mut volume, payload_bytes),
                };
                if result.is_err() {
                    break;
                }
            }
            assert!(log.disk.has_crashed(), "seed {seed}");
            let power_loss = [PowerLossMode::KeepNone, PowerLossMode::KeepAll, PowerLossMode::KeepRandom]
                [rng.random_range(0..3)];
            log.disk.lose_power(power_loss);
            runs_with_leftovers += usize::from(log.count_stale_rounds() > 0);
        }
        if seed.is_multiple_of(50) {
            let inspected_state = inspect_volume(&log.disk);
            let recovered_state =
                Volume::open(log.disk.clone(), CONFIG, &|_| Seq::ZERO).expect("open volume").1;
            assert_eq!(inspected_state, recovered_state, "seed {seed}");
        }
    }
    println!("used again {runs_with_leftovers}, torn {torn_writes}, survived {surviving_writes}");
    let coverage_counts = [runs_with_leftovers, torn_writes, surviving_writes];
    assert!(
        std::env::var("MERIDIAN_SEED").is_ok() || coverage_counts.iter().all(|count| *count > 10),
        "{coverage_counts:?}"
    );
}

/// Builds a log whose newest file has been recycled twice. Also returns that file's number and previous contents.
fn build_recycled_file_log() -> (TestLog, u64, Vec<u8>) {
    let mut log = TestLog::new(1);
    let (mut volume, _) = log.open();
    loop {
        for _ in 0..30 {
            log.write_next_round(&mut volume, PAYLOAD_BYTES).expect("write round");
        }
        log.release_old_files(&mut volume).expect("release files");
        let file_names = log.disk.list().expect("list files");
        let spare_files: BTreeMap<String, Vec<u8>> = file_names
            .into_iter()
            .filter(|name| name.ends_with("-used"))
            .map(|name| (name.clone(), log.disk.contents(&name).expect("a file")))
            .collect();
        // Fill the current file and roll into a recycled one.
        let (mut current_file, synced_len) = volume.reader().write_position();
        assert!(synced_len <= CONFIG.file_bytes);
        while volume.reader().write_position().0 == current_file {
            log.write_next_round(&mut volume, PAYLOAD_BYTES).expect("write round");
        }
        current_file = volume.reader().write_position().0;
        let new_contents = log.disk.contents(&volume_file_name(current_file)).expect("a file");
        // Pick a recycled file whose old and new writes start at the same offsets, after a two-block header.
        let tail_range = 8 * BLOCK_BYTES..;
        let is_same_file = |bytes: &&Vec<u8>| {
            bytes[tail_range.clone()] == new_contents[tail_range.clone()]
                && RoundHeader::decode_any_generation(
                    &bytes[2 * BLOCK_BYTES..],
                    &secret(),
                    2 * BLOCK_BYTES as u64,
                )
                .is_ok()
        };
        if let Some(old_contents) = spare_files.values().find(is_same_file) {
            for _ in 0..2 {
                log.write_next_round(&mut volume, PAYLOAD_BYTES).expect("write round");
            }
            assert_eq!(volume.reader().write_position().0, current_file);
            volume.write_empty_round_if_needed().expect("write idle round");
            return (log, current_file, old_contents.clone());
        }
    }
}

/// If the disk acknowledges a write to a recycled file but drops it, the file's old entries remain intact in that
/// block. Recovery must not accept those entries as current.
#[test]
fn stale_entries_are_not_accepted_after_lost_write() {
    let (log, file, old_contents) = build_recycled_file_log();
    let name = volume_file_name(file);
    let new_contents = log.disk.contents(&name).expect("a file");
    let has_block_changed = |block: &usize| {
        new_contents[block * BLOCK_BYTES..][..BLOCK_BYTES]
            != old_contents[block * BLOCK_BYTES..][..BLOCK_BYTES]
    };
    let written_blocks: Vec<usize> =
        (2..new_contents.len() / BLOCK_BYTES).filter(has_block_changed).collect();
    assert!(written_blocks.len() >= 6);
    let intact_frames = inspect_volume(&log.disk).shards[&shard_id()].unapplied_frames.clone();
    let mut blocks_with_stale_record = 0;
    // Skip the last block (an empty write round), because recovery can detect a lost write only if a later write
    // follows.
    for block in &written_blocks[..written_blocks.len() - 1] {
        let offset = block * BLOCK_BYTES;
        blocks_with_stale_record += usize::from(old_contents[offset] == 0x81);
        let write_block = |bytes: &[u8]| {
            let open_file = log.disk.open(&name).expect("a file");
            open_file.write_at(&bytes[offset..offset + BLOCK_BYTES], offset as u64).expect("write block");
        };
        write_block(&old_contents);
        let inspected_state = inspect_volume(&log.disk);
        write_block(&new_contents);
        assert!(
            inspected_state.has_unidentified_damage && !inspected_state.damage.is_empty(),
            "block {block}: {:?}",
            inspected_state.damage
        );
        let recovered_state = &inspected_state.shards[&shard_id()];
        let recovered_promise = inspected_state.epoch_promises.get(&shard_id()).copied();
        assert!(
            recovered_promise == log.promise || recovered_state.epoch_promise_maybe_lost,
            "block {block}: {recovered_promise:?}"
        );
        // Only the frames of the dropped write are lost, and the loss is reported.
        let lost_seqs: Vec<Seq> = intact_frames
            .iter()
            .filter(|frame| !recovered_state.unapplied_frames.contains(frame))
            .map(|(seq, _)| *seq)
            .collect();
        assert!(
            lost_seqs.len() <= 2
                && recovered_state.unapplied_frames.len() + lost_seqs.len() == intact_frames.len(),
            "block {block}: {lost_seqs:?}"
        );
        for seq in lost_seqs {
            let is_missing = recovered_state.missing_seqs.iter().any(|missing| missing.contains(&seq));
            assert!(
                is_missing || recovered_state.first_in_doubt_seq.is_some_and(|from| from <= seq),
                "block {block}: {seq}"
            );
        }
    }
    assert!(blocks_with_stale_record > 0, "the test aims right");
    assert!(inspect_volume(&log.disk).damage.is_empty());
}

/// Deleted events are erased from the disk even if nothing more is written.
#[test]
fn erases_old_data_from_recycled_files() {
    let mut log = TestLog::new(1);
    let (mut volume, _) = log.open();
    let mut had_stale_rounds = false;
    for round in 0..200 {
        log.write_next_round(&mut volume, PAYLOAD_BYTES).expect("write round");
        if round % 30 == 0 {
            log.release_old_files(&mut volume).expect("release files");
        }
        had_stale_rounds |= log.count_stale_rounds() > 0;
        // Only the current file may still contain data from before it was recycled.
        let newest_file = volume.reader().write_position().0;
        for (file, _) in volume.reader().file_numbers_and_lengths() {
            let file_contents = log.disk.contents(&volume_file_name(file)).expect("a file");
            let end = volume.reader().scan(file).expect("a file").expect("a file");
            let end = end.rounds.last().map_or(2 * BLOCK_BYTES, |last| last.end_byte() as usize);
            assert!(file == newest_file || file_contents[end..].iter().all(|byte| *byte == 0), "file {file}");
        }
    }
    assert!(had_stale_rounds);
    log.release_old_files(&mut volume).expect("release files");
    volume.erase_recycled_data().expect("erase leftovers");
    assert_eq!(log.count_stale_rounds(), 0);
    assert!(log.disk.list().expect("list files").iter().all(|name| !name.ends_with("-used")));
    log.write_next_round(&mut volume, PAYLOAD_BYTES).expect("write round");
    log.disk.lose_power(PowerLossMode::KeepNone);
    let (volume, recovered) = log.open();
    assert!(log.matches_recovered(&volume, &recovered));
}

/// A volume file's header stores the list of released files twice. If one copy is damaged, recovery must not report the
/// rounds of the released files as lost.
#[test]
fn released_list_survives_damaged_header_copy() {
    let mut log = TestLog::new(1);
    let (mut volume, _) = log.open();
    for _ in 0..30 {
        log.write_next_round(&mut volume, PAYLOAD_BYTES).expect("write round");
    }
    log.release_old_files(&mut volume).expect("release files");
    log.write_next_round(&mut volume, PAYLOAD_BYTES).expect("write round");
    let name = volume_file_name(volume.reader().write_position().0);
    drop(volume);
    for header_copy_start in [0, BLOCK_BYTES as u64] {
        for offset in [0, 9, 17, 50, 60, 4094] {
            assert!(log.disk.flip_bits(&name, header_copy_start + offset, 1));
            let (volume, recovered) = log.open();
            assert!(log.matches_recovered(&volume, &recovered), "byte {offset} of {header_copy_start}");
            assert!(log.disk.flip_bits(&name, header_copy_start + offset, 1));
        }
    }
}

#[test]
fn stale_records_do_not_complete_torn_write() {
    let promises_for_epoch = |epoch| -> Vec<VolumeEntry> {
        let new_promise =
            |no| EpochPromise { shard: shard(no), epoch: LeaderEpoch(epoch), boot_count: Boot(1) };
        (0..40).map(new_promise).map(VolumeEntry::EpochPromise).collect()
    };
    let file = volume_file_name(1);
    for seed in seeds_to_run(200) {
        let disk = formatted_disk(seed);
        let (mut volume, _) = Volume::open(disk.clone(), CONFIG, &|_| Seq::ZERO).unwrap();
        // Blocks 0 and 1 hold the file's header and an empty round, so this round starts at block 2.
        volume.write_round(&promises_for_epoch(1)).unwrap();
        volume.write_round(&promises_for_epoch(2)).unwrap();
        let leftover_block = disk.contents(&file).unwrap()[2 * BLOCK_BYTES..3 * BLOCK_BYTES].to_vec();
        let raw_file = disk.open(&file).unwrap();
        raw_file
            .write_at(&leftover_block, 4 * BLOCK_BYTES as u64)
            .and_then(|()| raw_file.sync_data())
            .unwrap();

        disk.crash_at_operation(disk.op_count() + 1 + seed % 4);
        let _ = volume.write_round(&promises_for_epoch(3));
        drop(volume);
        disk.lose_power(PowerLossMode::KeepRandom);
        let (_, recovered) = Volume::open(disk, CONFIG, &|_| Seq::ZERO).unwrap();
        let epochs: Vec<u32> = recovered.epoch_promises.values().map(|promise| promise.epoch.0).collect();
        assert!(epochs == [2; 40] || epochs == [3; 40], "seed {seed}: {epochs:?}");
    }
}
