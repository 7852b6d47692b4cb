//! Kills a child process with SIGKILL while it writes rounds to real files. Every acknowledged frame must survive
//! unchanged, and nothing else may appear that the child did not write.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use crate::common::{frame, seeds_to_run, shard};
use meridian_storage::{
    ChainHash, DiskIdentity, Frame, RealDisk, RecoveredVolume, Volume, VolumeConfig, VolumeEntry,
    VolumeWriter, WriteSubmission, WriterConfig,
};
use meridian_types::{Boot, ClusterUuid, LogEpoch, NodeId, Seq, ShardId};
use rand::rngs::Xoshiro256PlusPlus as Rng;
use rand::{RngExt, SeedableRng};

const CHILD_DIR_ENV_VAR: &str = "MERIDIAN_TEST_KILLED_CHILD";
const SHARD_COUNT: u16 = 4;
const VOLUME_CONFIG: VolumeConfig = VolumeConfig {
    file_bytes: 512 * 1024,
    max_round_bytes: 64 * 1024,
    spare_file_count: 1,
    disk_reserve_bytes: 0,
};

fn open_volume(dir: &Path) -> (Volume, RecoveredVolume) {
    let disk = Arc::new(RealDisk::open(dir).unwrap());
    Volume::open(disk, VOLUME_CONFIG, &|_| Seq::ZERO).unwrap()
}

/// Derives a payload from the shard, seq and epoch, so that the parent process can verify what the child process wrote.
fn payload(shard: ShardId, seq: Seq, epoch: LogEpoch) -> Vec<u8> {
    let mut rng = Rng::seed_from_u64(u64::from(shard.no.0) << 48 ^ u64::from(epoch.0) << 32 ^ seq.0);
    let len = rng.random_range(0..6000);
    (0..len).map(|_| rng.random()).collect()
}

/// Appends to the recovered volume until the process is killed.
fn run_child(dir: &Path) {
    let disk = RealDisk::open(dir).unwrap();
    let epoch = LogEpoch(DiskIdentity::increment_boot_count(&disk).unwrap().0 as u32);
    drop(disk);
    let (volume, recovered) = open_volume(dir);
    let on_fatal = Box::new(|error| panic!("{error}"));
    let (handle, _thread) = VolumeWriter::spawn(volume, WriterConfig::default(), on_fatal).unwrap();
    handle.enable_overlapping_rounds();
    // Each shard's last seq, and the chain hashes that this process knows.
    let mut logs: Vec<(ShardId, Seq, Vec<ChainHash>)> = (0..SHARD_COUNT)
        .map(|no| {
            let last =
                recovered.shards.get(&shard(no)).and_then(|recovered_shard| recovered_shard.last_header);
            let (seq, chain) =
                last.map_or((Seq::ZERO, ChainHash::GENESIS), |last| (last.seq, last.chain_hash));
            (shard(no), seq, vec![chain])
        })
        .collect();
    println!("\nREADY {epoch}");
    let mut rng = Rng::seed_from_u64(u64::from(epoch.0));
    loop {
        for (id, seq, chain_hashes) in &mut logs {
            let mut entries = Vec::new();
            if rng.random_range(0..20) == 0 && chain_hashes.len() > 1 {
                chain_hashes.pop();
                *seq = seq.prev();
                entries.push(VolumeEntry::Truncation { shard: *id, first_dropped_seq: seq.next() });
            }
            for _ in 0..rng.random_range(1..4) {
                *seq = seq.next();
                let previous_chain_hash = *chain_hashes.last().unwrap();
                let next_frame = frame(*id, *seq, epoch, previous_chain_hash, payload(*id, *seq, epoch));
                chain_hashes.push(next_frame.header.chain_hash);
                entries.push(VolumeEntry::Frame(next_frame));
            }
            let (id, last, truncates) = (*id, *seq, matches!(entries[0], VolumeEntry::Truncation { .. }));
            let first_seq = Seq(last.0 + 1 - (entries.len() - usize::from(truncates)) as u64);
            let line = format!("{} {} {} {}", id.no, first_seq, last, u8::from(truncates));
            println!("TRY {line}");
            let on_flushed = Box::new(move |_| {
                // Use a single write, so that the line is atomic.
                let _ = std::io::stdout().lock().write_all(format!("ACK {line}\n").as_bytes());
            });
            handle.submit(WriteSubmission { shard: id, entries, on_flushed });
        }
        while handle.queued_bytes() > 256 * 1024 {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

/// The state that the test process expects of one shard, which the killed child processes write.
#[derive(Default)]
struct ShardModel {
    /// The epoch of each seq, as last acknowledged or recovered.
    confirmed_epochs: BTreeMap<u64, u32>,
    /// The writes that the current child process has submitted, each as (first seq, last seq, whether it truncates the
    /// log, whether it was acknowledged).
    attempts: Vec<(u64, u64, bool, bool)>,
}

#[test]
fn kill_minus_nine() {
    if let Ok(dir) = std::env::var(CHILD_DIR_ENV_VAR) {
        run_child(Path::new(&dir));
    }
    let kill_count = seeds_to_run(32).end;
    let dir = tempfile::tempdir().unwrap();
    let disk = RealDisk::open(dir.path()).unwrap();
    DiskIdentity::format_disk(&disk, ClusterUuid::default(), NodeId(1)).unwrap();
    drop(disk);
    let seed =
        std::env::var("VOLUME_KILL_SEED").map_or_else(|_| rand::random(), |seed| seed.parse().unwrap());
    println!("VOLUME_KILL_SEED={seed}");
    let mut rng = Rng::seed_from_u64(seed);
    let mut logs: BTreeMap<u16, ShardModel> = BTreeMap::new();
    let (mut acked_submissions, mut kills_after_ready, mut lost_unacknowledged) = (0, 0, 0);
    for kill in 0..kill_count {
        let mut child_process = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "volume_kill::kill_minus_nine", "--nocapture", "--test-threads", "1"])
            .env(CHILD_DIR_ENV_VAR, dir.path())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(child_process.stdout.take().unwrap());
        // Kill every second child process only after its first acknowledgement, so that even a slow disk produces
        // acknowledged writes to check. Some of the other children are killed during recovery.
        let kill_after_ack = kill % 2 == 0;
        let kill_after_ready = kill_after_ack || rng.random_bool(0.8);
        let mut output = Vec::new();
        if kill_after_ready {
            let mut line = String::new();
            while !line.starts_with("READY") {
                line.clear();
                assert!(lines.read_line(&mut line).unwrap() > 0, "kill {kill}: the child ended");
            }
            kills_after_ready += 1;
        }
        while kill_after_ack && !output.last().is_some_and(|line: &String| line.starts_with("ACK")) {
            let mut line = String::new();
            assert!(lines.read_line(&mut line).unwrap() > 0, "kill {kill}: the child ended");
            output.push(line.trim_end().to_owned());
        }
        let kill_delay = Duration::from_micros(rng.random_range(0..30_000));
        let output_reader_thread = std::thread::spawn(move || {
            for line in lines.split(b'\n').map_while(Result::ok) {
                output.push(String::from_utf8_lossy(&line).into_owned());
            }
            output
        });
        std::thread::sleep(kill_delay);
        child_process.kill().unwrap();
        assert!(!child_process.wait().unwrap().success());
        for line in output_reader_thread.join().unwrap() {
            let Some((verb, arguments)) = line.split_once(' ') else { continue };
            let reported_numbers: Vec<u64> = arguments.split(' ').filter_map(|n| n.parse().ok()).collect();
            let [no, first_seq, last, truncates] = reported_numbers[..] else { continue };
            let log = logs.entry(no as u16).or_default();
            match verb {
                "TRY" => log.attempts.push((first_seq, last, truncates == 1, false)),
                "ACK" => {
                    let pending_attempt = log
                        .attempts
                        .iter_mut()
                        .find(|attempt| (attempt.0, attempt.1, attempt.3) == (first_seq, last, false));
                    pending_attempt.expect("an acknowledged submission must have been attempted").3 = true;
                    acked_submissions += 1;
                }
                _ => {}
            }
        }
        lost_unacknowledged += verify_volume(dir.path(), &mut logs, seed, kill);
    }
    println!(
        "{kill_count} kills, {kills_after_ready} of them when ready, {acked_submissions} submissions acknowledged"
    );
    assert!(
        acked_submissions >= kill_count / 2 && lost_unacknowledged > 0,
        "{acked_submissions}, {lost_unacknowledged}"
    );
}

/// Checks the volume left by the killed child. Returns the number of unacknowledged submissions that were lost.
fn verify_volume(dir: &Path, logs: &mut BTreeMap<u16, ShardModel>, seed: u64, kill: u64) -> u64 {
    let disk = RealDisk::open(dir).unwrap();
    let epoch = DiskIdentity::increment_boot_count(&disk).unwrap(); // a separate boot, so that no epoch is reused
    drop(disk);
    let epoch = Boot(epoch.0 - 1).0 as u32;
    let (volume, recovered) = open_volume(dir);
    let context = format!("seed {seed}, kill {kill}");
    assert!(recovered.damage.is_empty(), "{context}: {:?}", recovered.damage);
    let reader = volume.reader();
    let mut lost_submissions = 0;
    for no in 0..SHARD_COUNT {
        let id = shard(no);
        let log = logs.entry(no).or_default();
        let recovered_shard = recovered.shards.get(&id).cloned().unwrap_or_default();
        assert!(
            recovered_shard.missing_seqs.is_empty() && recovered_shard.first_in_doubt_seq.is_none(),
            "{context}: {recovered_shard:?}"
        );
        let recovered_epochs: BTreeMap<u64, u32> = recovered_shard
            .unapplied_frames
            .iter()
            .map(|(seq, location)| {
                let frame: Frame =
                    reader.read_expected_frame(*location, id, *seq).expect("read recovered frame");
                let frame_epoch = frame.header.log_epoch;
                assert_eq!(
                    frame.payload,
                    payload(id, *seq, frame_epoch),
                    "{context}: {id}:{seq} of epoch {frame_epoch}"
                );
                (seq.0, frame_epoch.0)
            })
            .collect();
        // The recovered log must be the previous log plus a prefix of the submissions, including all acknowledged
        // ones. A submission can span several disk writes, so the log may end at any of its frames.
        let mut expected_epochs = log.confirmed_epochs.clone();
        let mut candidate_states = Vec::from([(expected_epochs.clone(), 0)]);
        let acked_submissions = log.attempts.iter().rposition(|attempt| attempt.3).map_or(0, |last| last + 1);
        for (i, (first_seq, last, truncates, _)) in log.attempts.iter().enumerate() {
            if *truncates {
                expected_epochs.split_off(first_seq);
                candidate_states.push((expected_epochs.clone(), i));
            }
            for seq in *first_seq..=*last {
                expected_epochs.insert(seq, epoch);
                candidate_states.push((expected_epochs.clone(), if seq == *last { i + 1 } else { i }));
            }
        }
        let matching_candidate =
            candidate_states.iter().rev().find(|(expected_epochs, _)| *expected_epochs == recovered_epochs);
        let (_, stored_submissions) = matching_candidate
            .unwrap_or_else(|| panic!("{context}: {id} matches no prefix of the submissions"));
        assert!(
            *stored_submissions >= acked_submissions,
            "{context}: {id}: {acked_submissions} submissions were acknowledged, {stored_submissions} are there"
        );
        lost_submissions += (log.attempts.len() - stored_submissions) as u64;
        log.confirmed_epochs = recovered_epochs;
        log.attempts.clear();
    }
    lost_submissions
}
