//! Seeded tests of the volume on the simulated disk, with power loss, kills, EIO or a full disk at any operation.
//!
//! Every recovery must yield the acknowledged writes, plus a prefix of the rounds in flight. Each frame keeps its
//! bytes, order and location, and no truncated frame reappears. Covers faults 1, 7, 8, 9, 31, 35 and 37 of the fault
//! model.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use crate::common::{VolumeModel, formatted_disk, seeds_to_run, shard};
use meridian_storage::{
    Disk, DiskFile, EpochPromise, PowerLossMode, SimDisk, Volume, VolumeConfig, VolumeEntry, VolumeError,
    WriteError,
};
use meridian_types::{Boot, LeaderEpoch, LogEpoch, Seq, ShardId};
use rand::rngs::Xoshiro256PlusPlus as Rng;
use rand::{RngExt, SeedableRng};

/// Counts the situations exercised over all seeds, to check that the test covers them.
#[derive(Debug, Default)]
struct Coverage {
    successful_opens: u64,
    acknowledged_writes: u64,
    torn_writes: u64,
    surviving_unacked_writes: u64,
    crashes_during_open: u64,
    crashes_during_write: u64,
    sync_errors: u64,
    write_errors: u64,
    no_space_errors: u64,
    truncations: u64,
    file_rollovers: u64,
    overlapping_writes: u64,
    faults_with_two_in_flight: u64,
}

struct Harness {
    seed: u64,
    rng: Rng,
    disk: Arc<SimDisk>,
    /// The disk given to the volume, which may have an injected bug.
    volume_disk: Arc<dyn Disk>,
    config: VolumeConfig,
    acked_model: VolumeModel,
    /// The expected state after each round that was in flight at the crash.
    in_flight_models: Vec<VolumeModel>,
    /// Whether some rounds are written in overlapping pairs.
    overlaps_rounds: bool,
    /// Each shard's applied seq; frames up to it are never truncated.
    applied_seqs: Vec<u64>,
    epoch: u32,
}

impl Harness {
    fn new(seed: u64, bug: Option<DiskBug>) -> Self {
        let mut rng = Rng::seed_from_u64(seed);
        let blocks_per_file = rng.random_range(8..24);
        let config = VolumeConfig {
            file_bytes: blocks_per_file * 4096,
            max_round_bytes: 4096,
            spare_file_count: rng.random_range(0..3),
            disk_reserve_bytes: [0, 16 * 4096][rng.random_range(0..2)],
        };
        let shard_count = rng.random_range(1..5);
        let disk = formatted_disk(seed);
        let volume_disk: Arc<dyn Disk> = match bug {
            Some(bug) => Arc::new(BuggyDisk { disk: disk.clone(), bug }),
            None => disk.clone(),
        };
        Harness {
            seed,
            disk,
            volume_disk,
            rng,
            config,
            acked_model: VolumeModel::default(),
            in_flight_models: Vec::new(),
            overlaps_rounds: false,
            applied_seqs: vec![0; shard_count],
            epoch: 1,
        }
    }

    /// Opens the volume and checks it against the model. `None` if a crash or I/O error interrupts the open.
    fn open(&mut self, coverage: &mut Coverage) -> Option<Volume> {
        let replay_from_start = self.rng.random_bool(0.5);
        let applied_seqs = self.applied_seqs.clone();
        let applied_seq_of =
            move |id: ShardId| Seq(if replay_from_start { 0 } else { applied_seqs[id.no.0 as usize] });
        let (volume, recovered) = match Volume::open(self.volume_disk.clone(), self.config, &applied_seq_of) {
            Ok(opened) => opened,
            Err(VolumeError::Io { .. }) => return None,
            Err(error) => panic!("seed {}: {error}", self.seed),
        };
        coverage.successful_opens += 1;
        coverage.torn_writes += u64::from(recovered.torn_tail.is_some());
        let reader = volume.reader();
        if let Some(difference) = self.acked_model.first_difference(&recovered, &reader, &applied_seq_of) {
            let difference_from =
                |model: &VolumeModel| model.first_difference(&recovered, &reader, &applied_seq_of);
            let Some(model) = self.in_flight_models.iter().find(|model| difference_from(model).is_none())
            else {
                panic!(
                    "seed {}: recovered state matches neither the acknowledged rounds ({difference}) nor those plus in-flight rounds ({:?})",
                    self.seed,
                    self.in_flight_models.iter().map(difference_from).collect::<Vec<_>>()
                );
            };
            coverage.surviving_unacked_writes += 1;
            // Recovery found the in-flight write, so it now counts as acknowledged.
            self.acked_model = model.clone();
        }
        self.in_flight_models.clear();
        Some(volume)
    }

    /// Writes the entries as two rounds in flight, which run in either order. Returns `false` after a fatal error.
    fn write_overlapping(
        &mut self,
        volume: &mut Volume,
        entries: &[VolumeEntry],
        coverage: &mut Coverage,
    ) -> bool {
        let (first_entries, second_entries) = entries.split_at(self.rng.random_range(1..entries.len()));
        let mut writes = match volume.begin_round(first_entries) {
            Ok(write) => vec![write],
            Err(error) => return !matches!(error, WriteError::Fatal(_)),
        };
        if volume.can_start_overlapping_round(second_entries.iter().map(VolumeEntry::encoded_len).sum()) {
            writes.push(volume.begin_round(second_entries).unwrap());
            coverage.overlapping_writes += 1;
        }
        let mut unacked = VecDeque::from([first_entries, second_entries]);
        unacked.truncate(writes.len());
        if self.rng.random_bool(0.5) {
            writes.reverse();
        }
        let mut has_failed = false;
        for mut write in writes {
            // A round that has begun runs even if the other round has failed.
            write.run();
            has_failed |= volume.end_round(write).is_err();
            while let Ok(Some(locations)) = volume.take_synced_round() {
                self.acked_model.apply(unacked.pop_front().unwrap(), Some(&locations));
            }
        }
        assert_eq!(has_failed, !unacked.is_empty(), "seed {}", self.seed);
        coverage.faults_with_two_in_flight += u64::from(unacked.len() == 2);
        let mut model = self.acked_model.clone();
        for entries in unacked {
            model.apply(entries, None);
            self.in_flight_models.push(model.clone());
        }
        !has_failed
    }

    fn random_entries(&mut self, coverage: &mut Coverage) -> Vec<VolumeEntry> {
        let mut updated_model = self.acked_model.clone();
        let mut entries = Vec::new();
        for _ in 0..self.rng.random_range(1..6) {
            let shard_no = self.rng.random_range(0..self.applied_seqs.len());
            let id = shard(shard_no as u16);
            let log_len = updated_model.shards.get(&id).map_or(0, |log| log.len() as u64);
            let entry = match self.rng.random_range(0..20) {
                0 => VolumeEntry::EpochPromise(EpochPromise {
                    shard: id,
                    epoch: LeaderEpoch(self.rng.random()),
                    boot_count: Boot(self.rng.random()),
                }),
                1 | 2 if log_len > self.applied_seqs[shard_no] => {
                    self.epoch += 1;
                    coverage.truncations += 1;
                    VolumeEntry::Truncation {
                        shard: id,
                        first_dropped_seq: Seq(self
                            .rng
                            .random_range(self.applied_seqs[shard_no] + 1..=log_len + 1)),
                    }
                }
                _ => {
                    let max_payload_bytes = [0, 10, 600, 4000, 9000][self.rng.random_range(0..5)];
                    let payload = (0..self.rng.random_range(0..=max_payload_bytes))
                        .map(|_| self.rng.random())
                        .collect();
                    VolumeEntry::Frame(updated_model.next_frame(id, LogEpoch(self.epoch), payload))
                }
            };
            updated_model.apply(std::slice::from_ref(&entry), None);
            entries.push(entry);
        }
        entries
    }

    /// Performs a random number of writes, stopping at a fatal error.
    fn write(&mut self, volume: &mut Volume, coverage: &mut Coverage) {
        for _ in 0..self.rng.random_range(0..12) {
            match self.rng.random_range(0..8) {
                0 if volume.write_empty_round_if_needed().is_err() => return,
                1 if matches!(volume.fill_spare_file_pool(), Err(WriteError::Fatal(_))) => return,
                2 => {
                    for (shard_no, applied) in self.applied_seqs.iter_mut().enumerate() {
                        let log_len =
                            self.acked_model.shards.get(&shard(shard_no as u16)).map_or(0, Vec::len) as u64;
                        *applied = self.rng.random_range(*applied..=log_len);
                    }
                }
                3 => self.disk.set_capacity(self.disk.used_bytes() + self.rng.random_range(0..3) * 30_000),
                _ => {}
            }
            let entries = self.random_entries(coverage);
            if self.overlaps_rounds && entries.len() > 1 {
                if self.write_overlapping(volume, &entries, coverage) {
                    continue;
                }
                return;
            }
            match volume.write_round(&entries) {
                Ok(locations) => {
                    self.acked_model.apply(&entries, Some(&locations));
                    coverage.acknowledged_writes += 1;
                }
                Err(WriteError::NoSpace) => {
                    coverage.no_space_errors += 1;
                    self.disk.set_capacity(u64::MAX);
                }
                Err(WriteError::TooLarge { .. }) => {}
                Err(WriteError::Fatal(_)) => {
                    let mut in_flight_model = self.acked_model.clone();
                    in_flight_model.apply(&entries, None);
                    self.in_flight_models = vec![in_flight_model];
                    // After a fatal error, the volume rejects writes even though the disk works again.
                    let retry_result = volume.write_round(&entries);
                    assert!(
                        matches!(retry_result, Err(WriteError::Fatal(_))),
                        "seed {}: {retry_result:?}",
                        self.seed
                    );
                    assert!(
                        volume.write_empty_round_if_needed().is_err()
                            && volume.fill_spare_file_pool().is_err()
                    );
                    return;
                }
                Err(error) => panic!("seed {}: {error}", self.seed),
            }
        }
    }

    fn simulate_process_lifetime(&mut self, coverage: &mut Coverage) {
        let fault_kind = self.rng.random_range(0..5);
        match fault_kind {
            0 => self.disk.crash_at_operation(self.disk.op_count() + self.rng.random_range(1..60)),
            1 => self.disk.fail_sync_after(self.rng.random_range(0..20)),
            2 => self.disk.fail_write_after(self.rng.random_range(0..20)),
            _ => {}
        }
        if let Some(mut volume) = self.open(coverage) {
            self.write(&mut volume, coverage);
            coverage.crashes_during_write += u64::from(self.disk.has_crashed());
            coverage.sync_errors += u64::from(fault_kind == 1 && !self.in_flight_models.is_empty());
            coverage.write_errors += u64::from(fault_kind == 2 && !self.in_flight_models.is_empty());
        } else {
            assert!(fault_kind < 3, "seed {}: open failed on a disk without trouble", self.seed);
            coverage.crashes_during_open += 1;
        }
        self.disk.set_capacity(u64::MAX);
        match self.rng.random_range(0..5) {
            0 | 1 => self.disk.kill(),
            2 => self.disk.lose_power(PowerLossMode::KeepNone),
            3 => self.disk.lose_power(PowerLossMode::KeepAll),
            _ => self.disk.lose_power(PowerLossMode::KeepRandom),
        }
    }
}

impl Harness {
    fn run(mut self, coverage: &mut Coverage) {
        let seed = self.seed;
        for _ in 0..6 {
            self.simulate_process_lifetime(coverage);
        }
        assert!(self.open(coverage).is_some(), "seed {seed}: a disk without trouble opens");
        // Discard all unsynced data and reopen, to check that recovery did not rely on data that was only in the page
        // cache.
        self.disk.lose_power(PowerLossMode::KeepNone);
        assert!(self.open(coverage).is_some(), "seed {seed}");
        let file_names = self.disk.list().unwrap();
        coverage.file_rollovers +=
            file_names.iter().filter(|name| name.ends_with(".rounds")).count() as u64 - 1;
    }
}

#[test]
fn recovers_exactly_the_acknowledged_writes() {
    let mut coverage = Coverage::default();
    for seed in seeds_to_run(2_000) {
        Harness::new(seed, None).run(&mut coverage);
    }
    println!("{coverage:?}");
    if std::env::var("MERIDIAN_SEED").is_err() {
        let coverage_counts = [
            coverage.successful_opens / 10,
            coverage.acknowledged_writes,
            coverage.torn_writes,
            coverage.surviving_unacked_writes,
            coverage.crashes_during_open,
            coverage.crashes_during_write,
            coverage.sync_errors,
            coverage.write_errors,
            coverage.no_space_errors,
            coverage.truncations,
            coverage.file_rollovers,
        ];
        assert!(
            coverage_counts.iter().all(|count| *count > 50),
            "something hardly ever happened: {coverage:?}"
        );
    }
}

#[test]
fn recovers_the_acknowledged_writes_with_two_rounds_in_flight() {
    let mut coverage = Coverage::default();
    for seed in seeds_to_run(400) {
        Harness { overlaps_rounds: true, ..Harness::new(seed, None) }.run(&mut coverage);
    }
    let is_covered = coverage.overlapping_writes > 500 && coverage.faults_with_two_in_flight > 20;
    assert!(is_covered || std::env::var("MERIDIAN_SEED").is_ok(), "{coverage:?}");
}

/// A durability bug injected between the volume and the disk.
#[derive(Clone, Copy, Debug)]
enum DiskBug {
    /// fdatasync does nothing.
    NoSync,
    /// A failed write is reported as successful.
    NoWriteErrors,
    /// The directory fsync does nothing.
    NoSyncDir,
    /// Uncached reads are served from the page cache.
    CachedReads,
}

struct BuggyDisk {
    disk: Arc<SimDisk>,
    bug: DiskBug,
}

struct BuggyFile {
    file: Arc<dyn DiskFile>,
    bug: DiskBug,
}

impl BuggyDisk {
    fn file(&self, file: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        Arc::new(BuggyFile { file, bug: self.bug })
    }
}

impl Disk for BuggyDisk {
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.disk.open(name).map(|file| self.file(file))
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.disk.create(name).map(|file| self.file(file))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.disk.list()
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.disk.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.disk.remove(name)
    }

    fn sync_dir(&self) -> io::Result<()> {
        if matches!(self.bug, DiskBug::NoSyncDir) { Ok(()) } else { self.disk.sync_dir() }
    }

    fn available_bytes(&self) -> io::Result<u64> {
        self.disk.available_bytes()
    }
}

impl DiskFile for BuggyFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_at(buf, offset)
    }

    fn read_at_uncached(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        if matches!(self.bug, DiskBug::CachedReads) {
            self.file.read_at(buf, offset)
        } else {
            self.file.read_at_uncached(buf, offset)
        }
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let write_result = self.file.write_at(bytes, offset);
        if matches!(self.bug, DiskBug::NoWriteErrors) { Ok(()) } else { write_result }
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.file.allocate(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        if matches!(self.bug, DiskBug::NoSync) { Ok(()) } else { self.file.sync_data() }
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }
}

/// Checks the test itself: the model must detect a disk that skips any step needed to make a write durable.
#[test]
fn model_detects_injected_disk_bugs() {
    for (bug, seed_count) in [
        (DiskBug::NoSync, 20),
        (DiskBug::NoWriteErrors, 40),
        (DiskBug::NoSyncDir, 40),
        (DiskBug::CachedReads, 600),
    ] {
        let failing_seed = (0..seed_count).find(|seed| {
            let run = || Harness::new(*seed, Some(bug)).run(&mut Coverage::default());
            std::panic::catch_unwind(run).is_err()
        });
        assert!(failing_seed.is_some(), "{bug:?} went unnoticed");
        println!("{bug:?} noticed with seed {failing_seed:?}");
    }
}

/// Crashes at each disk operation of creating a volume and rolling to a new file, with every kind of power loss.
#[test]
fn survives_crash_at_each_step_of_file_roll() {
    let config = VolumeConfig {
        file_bytes: 8 * 4096,
        max_round_bytes: 4096,
        spare_file_count: 1,
        disk_reserve_bytes: 0,
    };
    let applied_seq_of = |_: ShardId| Seq::ZERO;
    for seed in seeds_to_run(12) {
        for step in 1.. {
            let disk = formatted_disk(seed * 1000 + step);
            disk.crash_at_operation(disk.op_count() + step);
            let mut model = VolumeModel::default();
            let mut in_flight_model = None;
            if let Ok((mut volume, _)) = Volume::open(disk.clone(), config, &applied_seq_of) {
                for _ in 0..14 {
                    let entries =
                        [VolumeEntry::Frame(model.next_frame(shard(0), LogEpoch(1), vec![7; 3000]))];
                    let mut updated_model = model.clone();
                    updated_model.apply(&entries, None);
                    match volume.write_round(&entries) {
                        Ok(locations) => model.apply(&entries, Some(&locations)),
                        Err(_) => {
                            in_flight_model = Some(updated_model);
                            break;
                        }
                    }
                }
            }
            let has_crashed = disk.has_crashed();
            let power_loss_modes =
                [PowerLossMode::KeepNone, PowerLossMode::KeepAll, PowerLossMode::KeepRandom];
            match (seed % 4) as usize {
                3 => disk.kill(),
                n => disk.lose_power(power_loss_modes[n]),
            }
            // Restart twice and write into a new file, to check that the numbering of files and write rounds
            // continues.
            for restart in 0..2 {
                let (mut volume, recovered) = Volume::open(disk.clone(), config, &applied_seq_of)
                    .unwrap_or_else(|error| panic!("seed {seed}, step {step}: {error}"));
                let reader = volume.reader();
                if let Some(difference) = model.first_difference(&recovered, &reader, &applied_seq_of) {
                    model = in_flight_model
                        .take()
                        .unwrap_or_else(|| panic!("seed {seed}, step {step}: {difference}"));
                    let difference = model.first_difference(&recovered, &reader, &applied_seq_of);
                    assert_eq!(difference, None, "seed {seed}, step {step}, life {restart}");
                }
                in_flight_model = None;
                for _ in 0..8 {
                    let entries =
                        [VolumeEntry::Frame(model.next_frame(shard(0), LogEpoch(2), vec![8; 3000]))];
                    let locations = volume.write_round(&entries).unwrap();
                    model.apply(&entries, Some(&locations));
                }
                disk.lose_power(PowerLossMode::KeepNone);
            }
            if !has_crashed {
                assert!(step > 20, "the steps of three rolls were gone through");
                break;
            }
        }
    }
}

/// Truncates frames as after an election and replaces them in a later epoch, with a crash at each disk operation.
#[test]
fn truncated_frame_never_reappears() {
    let config = VolumeConfig {
        file_bytes: 8 * 4096,
        max_round_bytes: 4096,
        spare_file_count: 1,
        disk_reserve_bytes: 0,
    };
    let applied_seq_of = |_: ShardId| Seq(2);
    for seed in seeds_to_run(30) {
        for step in 1..40 {
            let disk = formatted_disk(seed);
            let (mut volume, _) = Volume::open(disk.clone(), config, &applied_seq_of).unwrap();
            let mut model = VolumeModel::default();
            let mut epoch = 1;
            let mut in_flight = None;
            disk.crash_at_operation(disk.op_count() + step);
            'writes: for _ in 0..4 {
                let mut rounds = Vec::new();
                let mut updated_model = model.clone();
                let mut round = Vec::new();
                for _ in 0..4 {
                    let frame = VolumeEntry::Frame(updated_model.next_frame(
                        shard(0),
                        LogEpoch(epoch),
                        vec![epoch as u8; 900],
                    ));
                    updated_model.apply(std::slice::from_ref(&frame), None);
                    round.push(frame);
                }
                rounds.push(round);
                epoch += 1;
                // Write the truncation either on its own or in the same write as the replacement frame.
                let last_seq = updated_model.shards[&shard(0)].len() as u64;
                let truncation =
                    VolumeEntry::Truncation { shard: shard(0), first_dropped_seq: Seq(last_seq - 1) };
                updated_model.apply(std::slice::from_ref(&truncation), None);
                let replacement = VolumeEntry::Frame(updated_model.next_frame(
                    shard(0),
                    LogEpoch(epoch),
                    vec![epoch as u8; 700],
                ));
                if seed % 2 == 0 {
                    rounds.push(vec![truncation, replacement]);
                } else {
                    rounds.extend([vec![truncation], vec![replacement]]);
                }
                for round in rounds {
                    let mut updated_model = model.clone();
                    updated_model.apply(&round, None);
                    match volume.write_round(&round) {
                        Ok(locations) => model.apply(&round, Some(&locations)),
                        Err(_) => {
                            in_flight = Some(updated_model);
                            break 'writes;
                        }
                    }
                }
            }
            disk.lose_power(PowerLossMode::KeepRandom);
            let (volume, recovered) = Volume::open(disk.clone(), config, &applied_seq_of).unwrap();
            let difference = model.first_difference(&recovered, &volume.reader(), &applied_seq_of);
            if let Some(difference) = difference {
                let in_flight_model =
                    in_flight.unwrap_or_else(|| panic!("seed {seed}, step {step}: {difference}"));
                assert_eq!(
                    in_flight_model.first_difference(&recovered, &volume.reader(), &applied_seq_of),
                    None,
                    "seed {seed}, step {step}"
                );
            }
        }
    }
}
