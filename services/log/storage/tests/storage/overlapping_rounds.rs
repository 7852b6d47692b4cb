//! Tests two rounds in flight: the order of acknowledgements, failed syncs, full disks, torn and corrupt rounds.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use crate::common::{VolumeModel, formatted_disk, shard};
use meridian_storage::disk::{DiskObserver, ObservedDisk};
use meridian_storage::volume::volume_file_name;
use meridian_storage::{
    PowerLossMode, RecoveredVolume, RoundWrite, SimDisk, Volume, VolumeConfig, VolumeEntry, VolumeWriter,
    WriteError, WriteSubmission, WriterConfig,
};
use meridian_types::{LogEpoch, Seq};
use parking_lot::Mutex;

const CONFIG: VolumeConfig = VolumeConfig {
    file_bytes: 1 << 20,
    max_round_bytes: 256 << 10,
    spare_file_count: 0,
    disk_reserve_bytes: 0,
};
/// The first round with entries follows the file header and the empty round of startup.
const FIRST_ROUND_BYTE: u64 = 2 * 4096;
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

fn open(disk: &Arc<SimDisk>) -> (Volume, RecoveredVolume) {
    Volume::open(disk.clone(), CONFIG, &|_| Seq::ZERO).unwrap()
}

fn next_entry(model: &mut VolumeModel, payload_bytes: usize) -> VolumeEntry {
    let entry = VolumeEntry::Frame(model.next_frame(shard(0), LogEpoch(1), vec![7; payload_bytes]));
    model.apply(std::slice::from_ref(&entry), None);
    entry
}

/// Begins two rounds of one block each.
fn begin_pair(volume: &mut Volume) -> (RoundWrite, RoundWrite) {
    let mut model = VolumeModel::default();
    let first = volume.begin_round([&next_entry(&mut model, 1000)]).unwrap();
    assert!(volume.can_start_overlapping_round(1088));
    let second = volume.begin_round([&next_entry(&mut model, 1000)]).unwrap();
    assert!(!volume.can_start_overlapping_round(1088), "at most two rounds are in flight");
    (first, second)
}

/// Runs a round, and returns the number of rounds that may then be acknowledged.
fn finish(volume: &mut Volume, mut write: RoundWrite) -> usize {
    write.run();
    volume.end_round(write).unwrap();
    std::iter::from_fn(|| volume.take_synced_round().unwrap()).count()
}

fn frame_count(recovered: &RecoveredVolume) -> usize {
    recovered.shards.get(&shard(0)).map_or(0, |shard| shard.unapplied_frames.len())
}

#[test]
fn reports_rounds_in_order() {
    let disk = formatted_disk(1);
    let (mut volume, _) = open(&disk);
    let (first, second) = begin_pair(&mut volume);
    assert_eq!(finish(&mut volume, second), 0);
    assert_eq!(finish(&mut volume, first), 2);
    disk.lose_power(PowerLossMode::KeepNone);
    assert_eq!(frame_count(&open(&disk).1), 2);
}

/// The first round's sync fails, and the second round reaches the volume before that failure does.
#[test]
fn failed_sync_fails_both_rounds() {
    let disk = formatted_disk(1);
    let (mut volume, _) = open(&disk);
    let (mut first, mut second) = begin_pair(&mut volume);
    disk.fail_sync_after(0);
    first.run();
    second.run();
    assert!(matches!(volume.end_round(second), Err(WriteError::Fatal(_))), "each has its own descriptor");
    assert!(volume.end_round(first).is_err() && volume.take_synced_round().is_err());
}

#[test]
fn erases_complete_round_after_torn_round() {
    // Lose the first round's header, or only a part of its payload. Crash at each step of the next startup.
    for (lost_sector, crash_step) in
        [0, 1].into_iter().flat_map(|sector| (1..10).map(move |step| (sector, step)))
    {
        let disk = formatted_disk(crash_step);
        let (mut volume, _) = open(&disk);
        let (mut first, mut second) = begin_pair(&mut volume);
        first.run();
        second.run();
        disk.zero_range(&volume_file_name(1), FIRST_ROUND_BYTE + lost_sector * 512, 512);
        disk.kill();
        disk.crash_at_operation(disk.op_count() + crash_step);
        if let Ok((_, recovered)) = Volume::open(disk.clone(), CONFIG, &|_| Seq::ZERO) {
            assert_eq!(recovered.torn_tail.map(|tail| tail.byte_offset), Some(FIRST_ROUND_BYTE));
        }
        // An empty round takes the torn round's number and length, so it would make the second round valid.
        for _ in 0..2 {
            disk.lose_power(PowerLossMode::KeepRandom);
            let (_, recovered) = open(&disk);
            assert_eq!((frame_count(&recovered), recovered.damage), (0, Vec::new()), "step {crash_step}");
        }
    }
}

#[test]
fn power_loss_with_end_markers_keeps_acknowledged_rounds_and_reports_no_damage() {
    for (seed, crash_step) in (0..24).flat_map(|seed| (1..=5).map(move |step| (seed, step))) {
        let disk = formatted_disk(seed);
        let (mut volume, _) = open(&disk);
        volume.enable_end_markers().unwrap();
        volume.mark_file().require_end_marker();
        volume.mark_file().store().unwrap();
        let (first, second) = begin_pair(&mut volume);
        let writes = if seed % 2 == 1 { [second, first] } else { [first, second] };
        disk.crash_at_operation(disk.op_count() + crash_step);
        let mut acknowledged_count = 0;
        for mut write in writes {
            write.run();
            let _ = volume.end_round(write);
            acknowledged_count += std::iter::from_fn(|| volume.take_synced_round().ok().flatten()).count();
        }
        for is_first_start in [true, false] {
            disk.lose_power(PowerLossMode::KeepRandom);
            let (_, recovered) = open(&disk);
            assert!(frame_count(&recovered) >= acknowledged_count, "seed {seed}, step {crash_step}");
            assert!(recovered.damage.is_empty(), "seed {seed}, step {crash_step}");
            assert!(is_first_start || !recovered.has_discarded_tail, "seed {seed}, step {crash_step}");
        }
    }
}

#[test]
fn reports_corruption_of_overlapped_round_once_a_later_write_proves_its_sync() {
    for starts_new_file in [false, true] {
        let disk = formatted_disk(1);
        let (mut volume, _) = open(&disk);
        let (first, second) = begin_pair(&mut volume);
        assert_eq!(finish(&mut volume, first) + finish(&mut volume, second), 2);
        if starts_new_file {
            volume.release_files(&[], &[]).unwrap();
        } else {
            assert!(volume.write_empty_round_if_needed().unwrap());
        }
        assert!(disk.flip_bits(&volume_file_name(1), FIRST_ROUND_BYTE + 600, 1));
        disk.kill();
        let (_, recovered) = open(&disk);
        assert_eq!((recovered.damage.len(), recovered.torn_tail), (1, None));
        assert_eq!(recovered.shards[&shard(0)].last_header.map(|header| header.seq), Some(Seq(2)));
    }
}

/// Runs two rounds, of which one or both run out of space. The seed selects which, and the order in which they end.
/// Returns a model of the acknowledged frames.
fn run_pair_on_full_disk(disk: &SimDisk, volume: &mut Volume, seed: u64) -> VolumeModel {
    let failures = [[true, false], [false, true], [true, true]][(seed % 3) as usize];
    let (first, second) = begin_pair(volume);
    let mut writes = [first, second];
    for (write, fails) in writes.iter_mut().zip(failures) {
        if fails {
            disk.fail_write_with_no_space(0);
        }
        write.run();
    }
    if seed % 2 == 1 {
        writes.reverse();
    }
    let mut model = VolumeModel::default();
    for (write, is_last) in writes.into_iter().zip([false, true]) {
        volume.end_round(write).unwrap();
        let mut result = volume.take_synced_round();
        while matches!(result, Ok(Some(_))) {
            next_entry(&mut model, 1000);
            result = volume.take_synced_round();
        }
        assert_eq!(matches!(result, Err(WriteError::NoSpace)), is_last, "seed {seed}: {result:?}");
    }
    assert_eq!(model.shards.values().flatten().count(), usize::from(!failures[0]), "seed {seed}");
    model
}

#[test]
fn rounds_discarded_on_a_full_disk_never_replace_later_rounds() {
    for (seed, starts_new_file) in (0..48).flat_map(|seed| [(seed, false), (seed, true)]) {
        let disk = formatted_disk(seed);
        let (mut volume, _) = open(&disk);
        let mut model = run_pair_on_full_disk(&disk, &mut volume, seed);
        // The erasure of the discarded rounds can run out of space too.
        disk.fail_write_with_no_space(0);
        assert!(matches!(
            volume.write_round(&[next_entry(&mut model.clone(), 20)]),
            Err(WriteError::NoSpace)
        ));
        if starts_new_file {
            volume.release_files(&[], &[]).unwrap();
        }
        volume.write_round(&[next_entry(&mut model, 10)]).unwrap();
        disk.lose_power(PowerLossMode::KeepRandom);
        let (volume, recovered) = open(&disk);
        assert_eq!(model.first_difference(&recovered, &volume.reader(), &|_| Seq::ZERO), None, "seed {seed}");
        let scanned_file = volume.reader().scan(1).unwrap().unwrap();
        assert!(scanned_file.next_round_number().is_some(), "seed {seed}: the file cannot be compacted");
    }
}

#[test]
fn survives_crash_during_retry_after_full_disk() {
    for (seed, crash_step) in (0..48).flat_map(|seed| (1..=6).map(move |step| (seed, step))) {
        let disk = formatted_disk(seed);
        let (mut volume, _) = open(&disk);
        let mut model = run_pair_on_full_disk(&disk, &mut volume, seed);
        let acknowledged_count = model.shards.values().flatten().count();
        disk.crash_at_operation(disk.op_count() + crash_step);
        let _ = volume.write_round(&[next_entry(&mut model, 10)]);
        for _ in 0..2 {
            disk.lose_power(PowerLossMode::KeepRandom);
            let (_, recovered) = open(&disk);
            let frames = recovered.shards.values().flat_map(|shard| &shard.unapplied_frames);
            let frame_lens: Vec<u32> = frames.map(|(_, location)| location.len).collect();
            assert_eq!(recovered.damage, Vec::new(), "seed {seed}, step {crash_step}");
            assert!(frame_lens.len() >= acknowledged_count, "seed {seed}, step {crash_step}");
            assert_ne!(frame_lens, [98, 1088], "a discarded frame follows the new one");
        }
    }
}

/// Counts syncs, and can block the next one.
#[derive(Default)]
struct SyncBlocker {
    sync_count: AtomicU64,
    resume: Mutex<Option<Receiver<()>>>,
}

impl SyncBlocker {
    /// Blocks the next sync until the returned sender is dropped.
    fn block_next_sync(&self) -> Sender<()> {
        let (sender, receiver) = channel();
        self.sync_count.store(0, Ordering::SeqCst);
        *self.resume.lock() = Some(receiver);
        sender
    }

    fn has_synced(&self, count: u64) -> bool {
        self.sync_count.load(Ordering::SeqCst) >= count
    }
}

impl DiskObserver for SyncBlocker {
    fn before_sync(&self) {
        if std::thread::current()
            .name()
            .is_some_and(|name| ["volume-writer", "volume-overlap"].contains(&name))
        {
            let resume = self.resume.lock().take();
            self.sync_count.fetch_add(1, Ordering::SeqCst);
            if let Some(resume) = resume {
                let _ = resume.recv();
            }
        }
    }
}

/// Has the writer overlap two submissions, and returns the offsets of their frames in the order of acknowledgement.
fn write_overlapping_submissions(first_runs_out_of_space: bool) -> [u64; 2] {
    let (disk, blocker) = (formatted_disk(1), Arc::new(SyncBlocker::default()));
    let observed_disk = Arc::new(ObservedDisk::new(disk.clone(), blocker.clone()));
    let (volume, _) = Volume::open(observed_disk, CONFIG, &|_| Seq::ZERO).unwrap();
    let on_fatal = Box::new(|error: io::Error| panic!("{error}"));
    let (handle, thread) = VolumeWriter::spawn(volume, WriterConfig::default(), on_fatal).unwrap();
    handle.enable_overlapping_rounds();
    let (mut model, (ack_sender, acks)) = (VolumeModel::default(), channel());
    let submit = |entries: Vec<VolumeEntry>| {
        let (ack_sender, has_entries) = (ack_sender.clone(), !entries.is_empty());
        let on_flushed = Box::new(move |flushed: meridian_storage::FlushedSubmission| {
            if has_entries {
                ack_sender.send(flushed.locations[0].unwrap().byte_offset).unwrap();
            }
        });
        handle.submit(WriteSubmission { shard: shard(0), entries, on_flushed });
    };
    let wait_for_syncs = |count: u64| {
        let started_at = Instant::now();
        while !blocker.has_synced(count) {
            assert!(started_at.elapsed() < WAIT_TIMEOUT, "sync {count} never started");
            // Repeat the wake-up, which the overlap thread misses if it is still starting.
            submit(Vec::new());
            std::thread::sleep(Duration::from_millis(1));
        }
    };
    let resume = blocker.block_next_sync();
    let mut first_entries = vec![next_entry(&mut model, 360)];
    if first_runs_out_of_space {
        // The record starts a new sector, so the round zeroes and syncs its space. It is blocked before its write.
        first_entries.push(VolumeEntry::AppliedSeq { shard: shard(0), through_seq: Seq::ZERO });
    }
    submit(first_entries);
    wait_for_syncs(1);
    submit(vec![next_entry(&mut model, 200_000)]);
    wait_for_syncs(2);
    assert!(acks.try_recv().is_err(), "the first round is not synced");
    if first_runs_out_of_space {
        disk.fail_write_with_no_space(0);
    }
    drop(resume);
    let byte_offsets = [(); 2].map(|()| acks.recv_timeout(WAIT_TIMEOUT).unwrap());
    handle.shutdown();
    thread.join().unwrap();
    disk.lose_power(PowerLossMode::KeepNone);
    let (volume, recovered) = open(&disk);
    assert_eq!(model.first_difference(&recovered, &volume.reader(), &|_| Seq::ZERO), None);
    byte_offsets
}

#[test]
fn writer_overlaps_large_rounds_and_acknowledges_in_order() {
    assert_eq!(write_overlapping_submissions(false), [FIRST_ROUND_BYTE + 64, FIRST_ROUND_BYTE + 4096 + 64]);
}

#[test]
fn writer_rewrites_both_rounds_as_one_after_full_disk() {
    assert_eq!(write_overlapping_submissions(true), [FIRST_ROUND_BYTE + 64, FIRST_ROUND_BYTE + 512 + 32]);
}
