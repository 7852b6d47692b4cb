//! Tests when the writer acknowledges submissions, and when it must not, on the simulated disk.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::common::{VolumeModel, formatted_disk, shard};
use meridian_storage::{
    Disk, FlushedSubmission, Frame, PowerLossMode, SimDisk, Volume, VolumeConfig, VolumeEntry, VolumeWriter,
    WriteSubmission, WriterConfig, WriterHandle,
};
use meridian_types::{LogEpoch, Seq, ShardId};

const VOLUME_CONFIG: VolumeConfig = VolumeConfig {
    file_bytes: 64 * 4096,
    max_round_bytes: 8 * 4096,
    spare_file_count: 1,
    disk_reserve_bytes: 0,
};
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

struct WriterFixture {
    disk: Arc<SimDisk>,
    handle: WriterHandle,
    thread: JoinHandle<()>,
    fatal_errors: Receiver<io::Error>,
}

/// Selects the thread that performs small write rounds (one write and fsync each).
#[derive(Clone, Copy, PartialEq, Eq)]
enum WriteMode {
    /// The volume's writer thread performs every write.
    Thread,
    /// A separate thread performs small writes by calling `write_on_calling_thread`.
    Inline,
    /// The overlap thread also writes rounds.
    Overlap,
}

/// Runs each listed test in every `WriteMode`.
macro_rules! test_both_modes {
    ($($test:ident),* $(,)?) => {
        mod thread_mode {
            $(#[test] fn $test() { super::$test(super::WriteMode::Thread); })*
        }
        mod inline_mode {
            $(#[test] fn $test() { super::$test(super::WriteMode::Inline); })*
        }
        mod overlap_mode {
            $(#[test] fn $test() { super::$test(super::WriteMode::Overlap); })*
        }
    };
}

test_both_modes! {
    batches_submissions_into_few_rounds,
    acknowledges_only_after_sync,
    failed_sync_stops_writer_without_acknowledging,
    blocks_on_full_disk_and_resumes,
    skips_queued_frames_dropped_by_truncation,
    writes_one_empty_round_when_idle,
    out_of_order_frame_is_fatal,
}

/// Starts a thread that calls `write_on_calling_thread` whenever the volume writer notifies it.
fn spawn_inline_writer(handle: &WriterHandle) {
    let (notify_tx, notify_rx) = channel();
    handle.enable_inline_writes(move || _ = notify_tx.send(()));
    let handle = handle.clone();
    let inline_write_loop = move || while notify_rx.recv().is_ok() && handle.write_on_calling_thread() {};
    std::thread::Builder::new().name("inline".into()).spawn(inline_write_loop).unwrap();
}

fn start_writer(disk: Arc<SimDisk>, mode: WriteMode) -> WriterFixture {
    let (volume, _) = Volume::open(disk.clone(), VOLUME_CONFIG, &|_| Seq::ZERO).unwrap();
    let (sender, fatal_errors) = channel();
    let on_fatal = Box::new(move |error| sender.send(error).unwrap());
    let (handle, thread) = VolumeWriter::spawn(volume, WriterConfig::default(), on_fatal).unwrap();
    if mode == WriteMode::Inline {
        spawn_inline_writer(&handle);
    } else if mode == WriteMode::Overlap {
        handle.enable_overlapping_rounds();
    }
    WriterFixture { disk, handle, thread, fatal_errors }
}

fn submit(handle: &WriterHandle, shard: ShardId, entries: Vec<VolumeEntry>) -> Receiver<FlushedSubmission> {
    let (sender, receiver) = channel();
    // The receiver may have been dropped.
    let on_flushed = Box::new(move |flushed| drop(sender.send(flushed)));
    handle.submit(WriteSubmission { shard, entries, on_flushed });
    receiver
}

/// Builds a shard's frames with seqs `1..=frame_count`.
fn build_log(shard: ShardId, frame_count: u64, payload_bytes: usize) -> Vec<Frame> {
    let mut model = VolumeModel::default();
    for _ in 0..frame_count {
        let frame =
            VolumeEntry::Frame(model.next_frame(shard, LogEpoch(1), vec![shard.no.0 as u8; payload_bytes]));
        model.apply(&[frame], None);
    }
    model.shards.remove(&shard).unwrap_or_default().into_iter().map(|(frame, _)| frame).collect()
}

fn wait_for(description: &str, condition: impl Fn() -> bool) {
    let started_at = Instant::now();
    while !condition() {
        assert!(started_at.elapsed() < WAIT_TIMEOUT, "{description} never happened");
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Waits for a complete spare file. The rename is the last disk operation in creating it.
fn wait_for_spare_file(fixture: &WriterFixture) {
    let is_spare = |name: &String| name.starts_with("stock-") && !name.ends_with(".part");
    wait_for("the stock", || fixture.disk.list().unwrap().iter().any(is_spare));
}

fn batches_submissions_into_few_rounds(mode: WriteMode) {
    let fixture = start_writer(formatted_disk(1), mode);
    let acknowledged_count = Arc::new(AtomicU64::new(0));
    let logs: Vec<_> = (0..8).map(|no| (shard(no), build_log(shard(no), 100, 300))).collect();
    std::thread::scope(|scope| {
        for (id, log) in &logs {
            let (handle, acknowledged_count) = (fixture.handle.clone(), Arc::clone(&acknowledged_count));
            scope.spawn(move || {
                let mut ack_receivers = Vec::new();
                for frame in log {
                    ack_receivers.push(submit(&handle, *id, vec![VolumeEntry::Frame(frame.clone())]));
                }
                for receiver in ack_receivers {
                    let flush_report = receiver.recv_timeout(WAIT_TIMEOUT).unwrap();
                    assert!(matches!(flush_report.locations[..], [Some(_)]));
                    acknowledged_count.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
    });
    assert_eq!(acknowledged_count.load(Ordering::Relaxed), 800);
    assert_eq!(fixture.handle.queued_bytes(), 0);
    assert!(fixture.handle.synced_round_count() < 800, "{} rounds", fixture.handle.synced_round_count());
    // Everything was acknowledged, so it must survive losing the page cache.
    fixture.handle.shutdown();
    fixture.thread.join().unwrap();
    fixture.disk.lose_power(PowerLossMode::KeepNone);
    let (volume, recovered) = Volume::open(fixture.disk, VOLUME_CONFIG, &|_| Seq::ZERO).unwrap();
    let model = VolumeModel {
        shards: logs
            .into_iter()
            .map(|(id, log)| (id, log.into_iter().map(|f| (f, None)).collect()))
            .collect(),
        ..VolumeModel::default()
    };
    assert_eq!(model.first_difference(&recovered, &volume.reader(), &|_| Seq::ZERO), None);
}

fn acknowledges_only_after_sync(mode: WriteMode) {
    // Cut the power at the moment of the last acknowledgement.
    for frame_count in 1..20 {
        let fixture = start_writer(formatted_disk(frame_count), mode);
        let log = build_log(shard(0), frame_count, 2000);
        let (sender, receiver) = channel();
        for frame in &log {
            let (disk, sender) = (fixture.disk.clone(), sender.clone());
            let is_last_frame = frame.header.seq.0 == frame_count;
            let on_flushed = Box::new(move |_| {
                if is_last_frame {
                    disk.lose_power(PowerLossMode::KeepNone);
                    sender.send(()).unwrap();
                }
            });
            let entries = vec![VolumeEntry::Frame(frame.clone())];
            fixture.handle.submit(WriteSubmission { shard: shard(0), entries, on_flushed });
        }
        receiver.recv_timeout(WAIT_TIMEOUT).unwrap();
        fixture.handle.shutdown();
        fixture.thread.join().unwrap();
        let (_, recovered) = Volume::open(fixture.disk, VOLUME_CONFIG, &|_| Seq::ZERO).unwrap();
        assert_eq!(recovered.shards[&shard(0)].last_header, log.last().map(|frame| frame.header));
    }
}

/// After a failed fsync, the writer stops and acknowledges nothing more. The fsync is never retried (fault 9 of the
/// fault model).
fn failed_sync_stops_writer_without_acknowledging(mode: WriteMode) {
    let fixture = start_writer(formatted_disk(1), mode);
    let log = build_log(shard(0), 3, 10);
    submit(&fixture.handle, shard(0), vec![VolumeEntry::Frame(log[0].clone())])
        .recv_timeout(WAIT_TIMEOUT)
        .unwrap();
    // Wait for the file pool thread to finish, so that the injected sync failure hits the writer.
    wait_for_spare_file(&fixture);
    fixture.disk.fail_sync_after(0);
    let second_ack = submit(&fixture.handle, shard(0), vec![VolumeEntry::Frame(log[1].clone())]);
    assert_eq!(fixture.fatal_errors.recv_timeout(WAIT_TIMEOUT).unwrap().to_string(), "simulated EIO");
    fixture.thread.join().unwrap();
    // The disk works again, but the stopped writer must not acknowledge new submissions.
    let third_ack = submit(&fixture.handle, shard(0), vec![VolumeEntry::Frame(log[2].clone())]);
    assert_eq!(second_ack.recv_timeout(WAIT_TIMEOUT), Err(RecvTimeoutError::Disconnected));
    assert_eq!(third_ack.recv_timeout(WAIT_TIMEOUT), Err(RecvTimeoutError::Disconnected));
    assert!(fixture.fatal_errors.try_recv().is_err(), "the error is reported once");
}

fn blocks_on_full_disk_and_resumes(mode: WriteMode) {
    let fixture = start_writer(formatted_disk(1), mode);
    let log = build_log(shard(0), 400, 2000);
    wait_for_spare_file(&fixture);
    fixture.disk.set_capacity(fixture.disk.used_bytes());
    let receivers: Vec<_> = log
        .iter()
        .map(|frame| submit(&fixture.handle, shard(0), vec![VolumeEntry::Frame(frame.clone())]))
        .collect();
    wait_for("full", || fixture.handle.is_disk_full());
    wait_for("the room left is used", || {
        let queued_bytes = fixture.handle.queued_bytes();
        queued_bytes > 0 && queued_bytes < 400 * 1500
    });
    let last_ack = receivers.last().unwrap();
    assert!(
        last_ack.recv_timeout(Duration::from_millis(250)).is_err(),
        "not answered while the disk is full"
    );
    fixture.disk.set_capacity(u64::MAX);
    for receiver in &receivers[..399] {
        receiver.recv_timeout(WAIT_TIMEOUT).unwrap();
    }
    last_ack.recv_timeout(WAIT_TIMEOUT).unwrap();
    wait_for("room again", || !fixture.handle.is_disk_full());
    assert!(fixture.fatal_errors.try_recv().is_err());
    fixture.handle.shutdown();
    fixture.thread.join().unwrap();
}

/// Checks that a frame is never written if a truncation drops the frame while it is still queued (fault 35 in
/// docs/internals/invariants.md).
fn skips_queued_frames_dropped_by_truncation(mode: WriteMode) {
    let fixture = start_writer(formatted_disk(1), mode);
    let old_frames = build_log(shard(0), 6, 100);
    // Block the writer in a flush callback, so that the following submissions queue up.
    let (resume_tx, resume_rx) = channel::<()>();
    let entries = old_frames[..2].iter().cloned().map(VolumeEntry::Frame).collect();
    let on_flushed = Box::new(move |_| resume_rx.recv().unwrap());
    fixture.handle.submit(WriteSubmission { shard: shard(0), entries, on_flushed });
    wait_for("the first round", || fixture.handle.synced_round_count() == 1);
    let frames: Vec<_> = old_frames[2..5].iter().cloned().map(VolumeEntry::Frame).collect();
    let third_ack = submit(&fixture.handle, shard(0), frames);
    let other_shard_ack = submit(
        &fixture.handle,
        shard(1),
        build_log(shard(1), 2, 10).into_iter().map(VolumeEntry::Frame).collect(),
    );
    let mut model = VolumeModel::default();
    model.apply(&old_frames[..3].iter().cloned().map(VolumeEntry::Frame).collect::<Vec<_>>(), None);
    let replacement = model.next_frame(shard(0), LogEpoch(2), vec![9; 50]);
    let truncation_ack = submit(
        &fixture.handle,
        shard(0),
        vec![
            VolumeEntry::Frame(old_frames[5].clone()),
            VolumeEntry::Truncation { shard: shard(0), first_dropped_seq: Seq(4) },
            VolumeEntry::Frame(replacement.clone()),
        ],
    );
    resume_tx.send(()).unwrap();
    let third_ack = third_ack.recv_timeout(WAIT_TIMEOUT).unwrap().locations;
    assert!(matches!(third_ack[..], [Some(_), None, None]), "{third_ack:?}");
    assert!(other_shard_ack.recv_timeout(WAIT_TIMEOUT).unwrap().locations.iter().all(Option::is_some));
    let truncation_ack_locations = truncation_ack.recv_timeout(WAIT_TIMEOUT).unwrap().locations;
    assert!(matches!(truncation_ack_locations[..], [None, None, Some(_)]), "{truncation_ack_locations:?}");
    fixture.handle.shutdown();
    fixture.thread.join().unwrap();
    let (volume, recovered) = Volume::open(fixture.disk, VOLUME_CONFIG, &|_| Seq::ZERO).unwrap();
    let recovered_shard = &recovered.shards[&shard(0)];
    assert_eq!(
        recovered_shard.unapplied_frames.last(),
        Some(&(Seq(4), truncation_ack_locations[2].unwrap()))
    );
    assert_eq!(volume.reader().read(third_ack[0].unwrap()).unwrap(), old_frames[2]);
    assert_eq!(volume.reader().read(truncation_ack_locations[2].unwrap()).unwrap(), replacement);
}

/// 20 ms after its last write, the writer appends one empty write round, which lets recovery tell a torn tail from
/// damage.
fn writes_one_empty_round_when_idle(mode: WriteMode) {
    let fixture = start_writer(formatted_disk(1), mode);
    let frame = build_log(shard(0), 1, 10).remove(0);
    wait_for_spare_file(&fixture);
    let disk_ops_before = fixture.disk.op_count();
    submit(&fixture.handle, shard(0), vec![VolumeEntry::Frame(frame)]).recv_timeout(WAIT_TIMEOUT).unwrap();
    // Expect four disk operations: a write and an fsync for the frame, and again for the empty write round.
    wait_for("the empty round", || fixture.disk.op_count() == disk_ops_before + 4);
    std::thread::sleep(Duration::from_millis(120));
    assert_eq!(fixture.disk.op_count(), disk_ops_before + 4);
    assert_eq!(fixture.handle.synced_round_count(), 1);
    fixture.handle.shutdown();
    fixture.thread.join().unwrap();
}

fn out_of_order_frame_is_fatal(mode: WriteMode) {
    let fixture = start_writer(formatted_disk(1), mode);
    let log = build_log(shard(0), 3, 10);
    submit(&fixture.handle, shard(0), vec![VolumeEntry::Frame(log[0].clone())])
        .recv_timeout(WAIT_TIMEOUT)
        .unwrap();
    let out_of_order_ack = submit(&fixture.handle, shard(0), vec![VolumeEntry::Frame(log[2].clone())]);
    assert!(fixture.fatal_errors.recv_timeout(WAIT_TIMEOUT).unwrap().to_string().contains(&format!(
        "frame 3 of shard {}: it is out of order, because the last frame written is 1",
        shard(0)
    )));
    assert_eq!(out_of_order_ack.recv_timeout(WAIT_TIMEOUT), Err(RecvTimeoutError::Disconnected));
    fixture.thread.join().unwrap();
}

/// Submits `frames` and returns the name of the thread that completed them.
fn submit_and_name_thread(handle: &WriterHandle, frames: &[Frame]) -> String {
    let (sender, receiver) = channel();
    let send_thread_name =
        move |_| sender.send(std::thread::current().name().unwrap_or_default().to_owned()).unwrap();
    let entries = frames.iter().cloned().map(VolumeEntry::Frame).collect();
    handle.submit(WriteSubmission { shard: shard(0), entries, on_flushed: Box::new(send_thread_name) });
    receiver.recv_timeout(WAIT_TIMEOUT).unwrap()
}

#[test]
fn performs_only_small_writes_inline() {
    let fixture = start_writer(formatted_disk(1), WriteMode::Inline);
    let log = build_log(shard(0), 80, 1000);
    // Wait for the writer thread to park, because a running thread would take the submission from the inline writer.
    wait_for("the parking of the thread", || fixture.handle.is_writer_thread_parked());
    assert_eq!(submit_and_name_thread(&fixture.handle, &log[..1]), "inline");
    // Do not check which thread writes these frames. The writer thread may take them instead of the caller, because
    // the first write woke that thread, and because a slow write pauses inline writing.
    for frame in log[1..12].chunks(1) {
        submit_and_name_thread(&fixture.handle, frame);
    }
    assert_eq!(submit_and_name_thread(&fixture.handle, &log[12..79]), "volume-writer", "more than 64 KiB");
    // The writer thread takes over, because the 256 KiB file has no space for two more maximum-size inline writes.
    assert_eq!(submit_and_name_thread(&fixture.handle, &log[79..]), "volume-writer", "the next file is near");
    fixture.handle.shutdown();
    fixture.thread.join().unwrap();
    fixture.disk.lose_power(PowerLossMode::KeepNone);
    let (_, recovered) = Volume::open(fixture.disk, VOLUME_CONFIG, &|_| Seq::ZERO).unwrap();
    assert_eq!(recovered.shards[&shard(0)].last_header, log.last().map(|frame| frame.header));
}

#[test]
fn reports_failed_inline_write_without_another_submission() {
    let fixture = start_writer(formatted_disk(1), WriteMode::Inline);
    wait_for_spare_file(&fixture);
    wait_for("the parking of the thread", || fixture.handle.is_writer_thread_parked());
    fixture.disk.fail_sync_after(0);
    let ack =
        submit(&fixture.handle, shard(0), vec![VolumeEntry::Frame(build_log(shard(0), 1, 10).remove(0))]);
    assert_eq!(fixture.fatal_errors.recv_timeout(WAIT_TIMEOUT).unwrap().to_string(), "simulated EIO");
    fixture.thread.join().unwrap();
    assert_eq!(ack.recv_timeout(WAIT_TIMEOUT), Err(RecvTimeoutError::Disconnected));
}

#[test]
fn notifies_inline_writer_on_shutdown() {
    let fixture = start_writer(formatted_disk(1), WriteMode::Thread);
    let (notify_tx, notify_rx) = channel();
    fixture.handle.enable_inline_writes(move || _ = notify_tx.send(()));
    fixture.handle.shutdown();
    fixture.thread.join().unwrap();
    notify_rx.recv_timeout(WAIT_TIMEOUT).unwrap();
    assert!(!fixture.handle.write_on_calling_thread());
    assert!(notify_rx.recv_timeout(WAIT_TIMEOUT).is_err(), "nobody can call any more");
}

#[test]
fn busy_writer_thread_takes_new_submissions() {
    let fixture = start_writer(formatted_disk(1), WriteMode::Inline);
    let log = build_log(shard(0), 80, 1000);
    let (resume_tx, resume_rx) = channel::<()>();
    let entries = log[..70].iter().cloned().map(VolumeEntry::Frame).collect();
    let on_flushed = Box::new(move |_| resume_rx.recv().unwrap());
    fixture.handle.submit(WriteSubmission { shard: shard(0), entries, on_flushed });
    wait_for("a round", || fixture.handle.synced_round_count() > 0);
    let small_write_ack = submit(&fixture.handle, shard(0), vec![VolumeEntry::Frame(log[70].clone())]);
    // The inline writer finds the volume locked and does not wait for it.
    assert!(small_write_ack.recv_timeout(Duration::from_millis(100)).is_err());
    resume_tx.send(()).unwrap();
    small_write_ack.recv_timeout(WAIT_TIMEOUT).unwrap();
    fixture.handle.shutdown();
    fixture.thread.join().unwrap();
}
