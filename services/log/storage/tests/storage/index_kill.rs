//! Kills a process with SIGKILL while it applies frames to a real RocksDB.
//!
//! The child applies a known workload, flushes occasionally and reports its progress. The parent kills the child at a
//! random moment. It then checks that each shard's applied seq is at least the last flushed one, and that every index
//! row matches the applied seqs. The next child continues from those seqs.
//!
//! The test runs itself as the child. `INDEX_KILLS` sets the number of kills. `INDEX_KILL_SEED` sets the seed, which
//! the test prints.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::index_model::{Workload, shards};
use meridian_storage::index::{Index, RocksConfig, RocksKeyValueStore};
use meridian_types::Seq;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// Environment variable that marks the child process. Its value is "SEED KILL_NUMBER DIR".
const CHILD_PROCESS_ENV_VAR: &str = "MERIDIAN_TEST_INDEX_CHILD";
/// The line that separates the output of the test harness from that of the child.
const START_MARKER: &str = "started";
const FIRST_APPLY_TIMEOUT: Duration = Duration::from_secs(60);

/// Each shard's applied seq, keyed by its index in [`shards`] to keep the output lines short.
type AppliedSeqs = BTreeMap<usize, Seq>;

fn parse_number(text: &str) -> u64 {
    text.parse().expect("a number")
}

fn env_number_or(name: &str, default: impl FnOnce() -> u64) -> u64 {
    std::env::var(name).map_or_else(|_| default(), |text| parse_number(&text))
}

fn open_index(dir: &Path) -> Index {
    // Small memtables make RocksDB also flush on its own, at arbitrary moments.
    let config =
        RocksConfig { memtable_bytes: 256 << 10, block_cache_bytes: 1 << 20, ..RocksConfig::default() };
    let kv = RocksKeyValueStore::open(dir, &config).expect("open RocksDB");
    Index::open(Arc::new(kv)).expect("open index")
}

/// Runs in the child process: applies random frames to the index and flushes the index, until the parent kills the
/// process.
fn run_child(dir: &Path, seed: u64, kill_number: u64) -> ! {
    let index = open_index(dir);
    let mut workload = Workload::new(seed);
    let mut rng = StdRng::seed_from_u64(seed.wrapping_add(kill_number));
    let shards = shards();
    let mut out = std::io::stdout().lock();
    writeln!(out, "\n{START_MARKER}").expect("write to parent");
    let applied_seq_of =
        |shard| index.last_applied_frame(shard).expect("a mark").map_or(Seq::ZERO, |mark| mark.seq);
    loop {
        let shard_index = rng.random_range(0..shards.len());
        let from = applied_seq_of(shards[shard_index]).next();
        let run = workload.frames(shards[shard_index], from, rng.random_range(1..30));
        index.apply(shards[shard_index], run).expect("apply frames");
        let progress_line = format!("applied {shard_index} {}\n", applied_seq_of(shards[shard_index]));
        out.write_all(progress_line.as_bytes()).expect("write to parent");
        if rng.random_bool(0.03) {
            index.flush().expect("a flush");
            for (shard_index, &shard) in shards.iter().enumerate() {
                let progress_line = format!(
                    "flushed {shard_index} {}\n",
                    index.last_durable_frame(shard).map_or(0, |mark| mark.seq.0)
                );
                out.write_all(progress_line.as_bytes()).expect("write to parent");
            }
        }
        out.flush().expect("flush output to parent");
    }
}

#[test]
fn flushed_rows_survive_kills() {
    if let Ok(arguments) = std::env::var(CHILD_PROCESS_ENV_VAR) {
        let arguments: Vec<&str> = arguments.splitn(3, ' ').collect();
        run_child(Path::new(arguments[2]), parse_number(arguments[0]), parse_number(arguments[1]));
    }
    let kill_count = env_number_or("INDEX_KILLS", || 25);
    let seed = env_number_or("INDEX_KILL_SEED", rand::random);
    println!("index_kill: {kill_count} kills, INDEX_KILL_SEED={seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let dir = tempfile::tempdir().expect("create temp dir");
    let mut workload = Workload::new(seed);
    let (mut marks_at_open, mut marks_rolled_back, mut marks_past_flush) = (AppliedSeqs::new(), 0, 0);
    for kill_number in 0..kill_count {
        // In most runs, wait for the child process to apply a frame before killing it, so that a slow machine still
        // tests recovery of applied frames. In the other runs, the kill may come while the child opens the index.
        let wait_for_first_apply = rng.random_bool(0.8);
        let kill_delay = Duration::from_millis(rng.random_range(0..250));
        let (applied_marks, flushed_marks) =
            run_and_kill(dir.path(), seed, kill_number, wait_for_first_apply, kill_delay);
        let index = open_index(dir.path());
        for (shard_index, shard) in shards().into_iter().enumerate() {
            let recovered_seq =
                index.last_applied_frame(shard).expect("a mark").map_or(Seq::ZERO, |mark| mark.seq);
            let shard_seq_in =
                |reported_seqs: &AppliedSeqs| reported_seqs.get(&shard_index).copied().unwrap_or(Seq::ZERO);
            let durable_seq = shard_seq_in(&flushed_marks).max(shard_seq_in(&marks_at_open));
            let context = format!("seed {seed}, kill {kill_number}, shard {shard}");
            assert!(
                recovered_seq >= durable_seq,
                "{context}: {recovered_seq} is applied, {durable_seq} was flushed"
            );
            // The recovered seq may exceed the reported seq by up to 30, because the child process may have been
            // killed after applying frames but before reporting them.
            let reported_seq = shard_seq_in(&applied_marks).max(durable_seq);
            assert!(
                recovered_seq.0 <= reported_seq.0 + 30,
                "{context}: {recovered_seq} is applied, but the last reported was {reported_seq}"
            );
            marks_rolled_back += u64::from(recovered_seq < reported_seq);
            marks_past_flush += u64::from(recovered_seq > durable_seq);
            marks_at_open.insert(shard_index, recovered_seq);
        }
        workload.check_index(&index);
    }
    let frames: u64 = marks_at_open.values().map(|seq| seq.0).sum();
    println!(
        "index_kill: ok: {frames} frames applied; {marks_rolled_back} marks fell back, {marks_past_flush} were past the last flush"
    );
    // The test proves nothing unless some kill lost unflushed data.
    assert!(marks_rolled_back > 0, "no kill has lost anything: the test did not test (seed {seed})");
}

/// Runs and kills a child process. Returns the applied seqs and the flushed seqs that it reported.
fn run_and_kill(
    dir: &Path,
    seed: u64,
    kill_number: u64,
    wait_for_first_apply: bool,
    kill_delay: Duration,
) -> (AppliedSeqs, AppliedSeqs) {
    let program = std::env::current_exe().expect("this program");
    let mut child = Command::new(program)
        .args(["--exact", "index_kill::flushed_rows_survive_kills", "--nocapture", "--test-threads", "1"])
        .env(CHILD_PROCESS_ENV_VAR, format!("{seed} {kill_number} {}", dir.display()))
        .stdout(Stdio::piped())
        .spawn()
        .expect("a child");
    let mut output = BufReader::new(child.stdout.take().expect("a pipe"));
    let (progress_tx, progress_rx) = std::sync::mpsc::channel();
    let listener = std::thread::spawn(move || {
        let (mut applied_marks, mut flushed_marks) = (AppliedSeqs::new(), AppliedSeqs::new());
        output
            .by_ref()
            .lines()
            .map_while(Result::ok)
            .take_while(|progress_line| progress_line != START_MARKER)
            .for_each(drop);
        let mut progress_line = String::new();
        // The kill may truncate the last line; ignore an incomplete one.
        while output.read_line(&mut progress_line).is_ok_and(|_| progress_line.ends_with('\n')) {
            let words: Vec<&str> = progress_line.split_whitespace().collect();
            let reported_seqs = match words.as_slice() {
                ["flushed", _, _] => &mut flushed_marks,
                ["applied", _, _] => &mut applied_marks,
                _ => panic!("unexpected output from the child: {progress_line:?}"),
            };
            reported_seqs.insert(parse_number(words[1]) as usize, Seq(parse_number(words[2])));
            // Ignore a send error, because the parent process waits only for the child's first line of progress.
            let _ = progress_tx.send(());
            progress_line.clear();
        }
        (applied_marks, flushed_marks)
    });
    if wait_for_first_apply && progress_rx.recv_timeout(FIRST_APPLY_TIMEOUT).is_err() {
        let _ = child.kill();
        panic!("the child has applied nothing in {FIRST_APPLY_TIMEOUT:?} (seed {seed}, kill {kill_number})");
    }
    let deadline = Instant::now() + kill_delay;
    while Instant::now() < deadline {
        if let Some(status) = child.try_wait().expect("a child") {
            panic!("the child exited unexpectedly: {status} (seed {seed}, kill {kill_number})");
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    child.kill().expect("SIGKILL");
    child.wait().expect("an end");
    listener.join().expect("the listener")
}
