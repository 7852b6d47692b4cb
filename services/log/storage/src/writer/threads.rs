//! Writes the volume's rounds on one of three threads: the writer thread, the overlap thread (large rounds, while the
//! writer thread is busy), or the submitting thread (small rounds).
//!
//! The writer thread can do everything: it also retries, reports failures and appends empty rounds. The other two only
//! write rounds, and wake the writer thread for anything else.

use std::io;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::Instant;

use parking_lot::MutexGuard;

use super::inline::MAX_INLINE_WRITE_BYTES;
use super::pacer::SyncedRound;
use super::round_writer::RoundWriter;
use super::{SharedWriterState, WriterConfig, into_io_error};
use crate::volume::WriteError;

type RoundWriterGuard<'a> = MutexGuard<'a, Option<RoundWriter>>;

/// Writes the next round, and unlocks `round_writer` during the I/O. The caller holds `SharedWriterState::rounds_in_flight_lock`. Returns
/// whether a round was written.
fn write_next_round(
    shared: &SharedWriterState,
    round_writer: &mut RoundWriterGuard<'_>,
    only_if_large: bool,
) -> Result<bool, WriteError> {
    let Some(writer_state) = round_writer.as_mut() else { return Ok(false) };
    let Some(mut round) = writer_state.begin_round(shared, only_if_large)? else { return Ok(false) };
    if round.has_leftover_entries && shared.may_overlap_rounds.load(Ordering::Relaxed) {
        let _queue = shared.queue.lock();
        shared.wake_one_thread(true);
    }
    let started_at = Instant::now();
    MutexGuard::unlocked(round_writer, || round.write.run());
    let ended_at = Instant::now();
    let Some(writer_state) = round_writer.as_mut() else { return Ok(false) };
    writer_state.end_round(round.write, shared)?;
    if round.foreground_bytes > 0 {
        shared.scheduler.record_write(round.foreground_bytes, ended_at);
    }
    let mut queue = shared.queue.lock();
    queue.last_write_at = Some(ended_at);
    let is_small = round.body_bytes as u64 <= MAX_INLINE_WRITE_BYTES;
    queue.pacer.record(SyncedRound { started_at, ended_at, frame_count: round.frame_count, is_small });
    Ok(true)
}

/// Runs the writer thread until shutdown or a failure.
pub(super) fn run_writer(shared: &SharedWriterState, config: WriterConfig) -> io::Result<()> {
    loop {
        let gate = shared.rounds_in_flight_lock.read();
        let mut round_writer = shared.round_writer.lock();
        let Some(writer_state) = round_writer.as_mut() else { return Ok(()) };
        let mut queue = shared.queue.lock();
        if queue.is_stopped {
            return Ok(());
        }
        let is_drained = writer_state.is_drained();
        if is_drained && queue.submissions.is_empty() {
            let needs_empty_round = !writer_state.volume.last_round_is_empty();
            let idle_at =
                queue.last_write_at.map_or_else(Instant::now, |at| at + config.idle_time_before_empty_round);
            let is_stopping = queue.is_stop_requested;
            if is_stopping || needs_empty_round && idle_at <= Instant::now() {
                // Do not hold the queue lock during disk I/O.
                drop(queue);
                match writer_state.volume.write_empty_round_if_needed() {
                    // Skip the empty round on a full disk. Any later round also proves to recovery that the previous
                    // round was synced.
                    Ok(_) | Err(WriteError::NoSpace) => {}
                    Err(error) => return Err(into_io_error(error)),
                }
                if is_stopping {
                    return Ok(());
                }
                shared.queue.lock().last_write_at = Some(Instant::now());
                continue;
            }
            drop((round_writer, gate));
            if needs_empty_round {
                shared.writer_wakeup.wait_until(&mut queue, idle_at);
            } else {
                queue.is_writer_thread_parked = true;
                shared.writer_wakeup.wait(&mut queue);
                queue.is_writer_thread_parked = false;
            }
            continue;
        }
        if let Some(due_at) = queue.rate_limited_until().filter(|_| is_drained) {
            drop((round_writer, gate));
            shared.writer_wakeup.wait_until(&mut queue, due_at);
            continue;
        }
        writer_state.enqueue_all(queue.take());
        drop(queue);
        match write_next_round(shared, &mut round_writer, false) {
            Ok(true) => {}
            Ok(false) => {
                let is_blocked =
                    round_writer.as_ref().is_some_and(|state| state.volume.has_round_in_flight());
                let mut queue = shared.queue.lock();
                drop((round_writer, gate));
                // A round in flight here belongs to the overlap thread, which wakes this thread when it stops writing.
                if is_blocked && queue.submissions.is_empty() && !queue.is_stopped {
                    shared.writer_wakeup.wait(&mut queue);
                }
            }
            Err(WriteError::NoSpace) => {
                // Release the locks so that compaction can write and free space.
                drop((round_writer, gate));
                if shared.is_stopping() {
                    return Ok(());
                }
                thread::sleep(config.disk_full_retry_interval);
            }
            Err(error) => return Err(into_io_error(error)),
        }
    }
}

/// Runs the overlap thread, which writes large rounds while the writer thread is busy, until the writer has stopped.
pub(super) fn run_overlapping_round_writer(shared: &SharedWriterState) {
    let mut queue = shared.queue.lock();
    while !queue.is_stopped {
        shared.overlapping_writer_wakeup.wait(&mut queue);
        MutexGuard::unlocked(&mut queue, || while write_large_round(shared) {});
        shared.writer_wakeup.notify_one();
    }
}

/// Writes a large round if one is ready, and returns whether it did. Errors are ignored, because the writer thread gets
/// the same error when it retries.
fn write_large_round(shared: &SharedWriterState) -> bool {
    let _gate = shared.rounds_in_flight_lock.read();
    let mut round_writer = shared.round_writer.lock();
    let mut queue = shared.queue.lock();
    let Some(writer_state) = round_writer.as_mut().filter(|_| !queue.is_stopped) else { return false };
    writer_state.enqueue_all(queue.take());
    drop(queue);
    write_next_round(shared, &mut round_writer, true).unwrap_or(false)
}

/// Writes the queued submissions on the calling thread, if they are small and can be written quickly. Returns whether
/// the writer thread must be woken, or `None` once the writer has stopped.
pub(super) fn write_on_calling_thread(shared: &SharedWriterState) -> Option<bool> {
    let Some(_gate) = shared.rounds_in_flight_lock.try_write() else { return Some(true) };
    let Some(mut round_writer) = shared.round_writer.try_lock() else { return Some(true) };
    let writer_state = round_writer.as_mut()?;
    let mut queue = shared.queue.lock();
    // If another thread saw the disk fail, no queued submission may be written or reported as durable.
    if queue.is_stopped || !writer_state.is_drained() {
        return Some(true);
    }
    if queue.submissions.is_empty() {
        return Some(false);
    }
    // Rolling to a new file takes several syncs, which is too slow to do inline.
    if queue.total_bytes > MAX_INLINE_WRITE_BYTES
        || !writer_state.volume.has_room_in_file(2 * MAX_INLINE_WRITE_BYTES)
    {
        return Some(true);
    }
    writer_state.enqueue_all(queue.take());
    drop(queue);
    let started_at = Instant::now();
    let result = write_next_round(shared, &mut round_writer, false);
    let ended_at = Instant::now();
    let is_drained = round_writer.as_ref()?.is_drained();
    let mut queue = shared.queue.lock();
    queue.inline_write_policy.record_round(ended_at - started_at, ended_at);
    // Wake the writer thread if it must retry, report a failure, write more, or start its idle timer.
    Some(result.is_err() || !is_drained || !queue.submissions.is_empty() || queue.is_writer_thread_parked)
}
