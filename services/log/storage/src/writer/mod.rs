//! Batches the submissions of all shards into rounds of one write and fsync each (group commit).
//!
//! There is no linger timer: whatever arrives during one round's write and sync forms the next round. A submission
//! completes only after its last entry is synced, and the writer never continues after a failure.
//!
//! A dedicated thread writes the rounds. On a fast disk the thread hand-off costs more than a small round, so
//! submitters may write small rounds themselves ([`WriterHandle::set_inline_writer`]). A lock serialises the rounds in
//! either case.

mod inline;
mod round_writer;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use meridian_types::{Seq, ShardId};
use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::location::FrameLocation;
use crate::record::Entry;
use crate::volume::{FilePool, PendingReplayPoints, Volume, VolumeReader, WriteError};
use inline::InlineWriter;
use round_writer::RoundWriter;

/// How long the writer waits after a volume file last became full before it erases the old data in recycled files.
const STALE_DATA_ERASE_DELAY: Duration = Duration::from_secs(5);

/// Timing settings of the writer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriterConfig {
    /// Idle time after which an empty write round is appended, as proof that the previous write was synced.
    pub empty_round_delay: Duration,
    /// Interval between retries while the disk is full.
    pub disk_full_retry_interval: Duration,
    /// Maximum percentage of time that the file pool's thread spends filling spare volume files with zeros.
    pub zeroing_duty_percent: u32,
}

impl Default for WriterConfig {
    fn default() -> Self {
        Self {
            empty_round_delay: Duration::from_millis(20),
            disk_full_retry_interval: Duration::from_millis(100),
            zeroing_duty_percent: 50,
        }
    }
}

/// Entries of one shard to be written in order.
pub struct Submission {
    pub shard: ShardId,
    pub entries: Vec<Entry>,
    /// Called on the writing thread once all entries are synced. The callback must not block.
    ///
    /// If the disk fails, or is full at shutdown, the callback is dropped without being called, and none of the entries
    /// may be acknowledged.
    pub on_flushed: Box<dyn FnOnce(FlushedSubmission) + Send>,
}

impl std::fmt::Debug for Submission {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Submission")
            .field("shard", &self.shard)
            .field("entries", &self.entries.len())
            .finish()
    }
}

/// The result of a synced submission.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FlushedSubmission {
    /// The disk location of each entry. `None` for metadata records, and for frames that were not written because a
    /// queued truncation drops them.
    pub locations: Vec<Option<FrameLocation>>,
}

/// The entry point for starting the volume's writer thread.
#[derive(Debug)]
pub struct VolumeWriter;

/// A handle for submitting entries to the writer from any thread.
#[derive(Clone)]
pub struct WriterHandle {
    shared: Arc<Shared>,
}

impl std::fmt::Debug for WriterHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WriterHandle").field("queued_bytes", &self.queued_bytes()).finish_non_exhaustive()
    }
}

struct Shared {
    /// The writer of rounds, locked for the duration of each write. Lock this mutex before `queue`. `None` once the
    /// writer has stopped and closed the volume.
    round_writer: Mutex<Option<RoundWriter>>,
    queue: Mutex<SubmissionQueue>,
    /// Wakes the writer thread.
    writer_wakeup: Condvar,
    queued_bytes: AtomicU64,
    synced_rounds: AtomicU64,
    is_out_of_space: AtomicBool,
    pool: Arc<FilePool>,
    replay_points: PendingReplayPoints,
}

#[derive(Default)]
struct SubmissionQueue {
    submissions: VecDeque<Submission>,
    /// Total encoded size of `submissions`.
    total_bytes: u64,
    inline_writer: InlineWriter,
    /// Time of the last write, from which the idle delay is measured.
    last_write_at: Option<Instant>,
    /// Whether the writer thread is idle and sleeps, with no timeout, until it is woken.
    is_parked: bool,
    /// Shutdown was requested: write the queue, then stop.
    is_stop_requested: bool,
    /// The writer has stopped and accepts no submissions.
    stopped: bool,
}

impl SubmissionQueue {
    fn take(&mut self) -> VecDeque<Submission> {
        self.total_bytes = 0;
        std::mem::take(&mut self.submissions)
    }
}

impl VolumeWriter {
    /// Starts the writer, file pool and reserve threads. `on_fatal` is called once if the disk fails, and should end
    /// the process. The returned thread closes the volume and exits after [`WriterHandle::shutdown`] or a failure.
    ///
    /// # Errors
    /// Fails if a thread cannot be spawned.
    pub fn spawn(
        volume: Volume,
        config: WriterConfig,
        on_fatal: Box<dyn Fn(io::Error) + Send + Sync>,
    ) -> io::Result<(WriterHandle, JoinHandle<()>)> {
        let shared = Arc::new(Shared {
            pool: volume.file_pool(),
            replay_points: volume.replay_points(),
            round_writer: Mutex::new(Some(RoundWriter::new(volume))),
            queue: Mutex::default(),
            writer_wakeup: Condvar::new(),
            queued_bytes: AtomicU64::new(0),
            synced_rounds: AtomicU64::new(0),
            is_out_of_space: AtomicBool::new(false),
        });
        let handle = WriterHandle { shared: Arc::clone(&shared) };
        let on_fatal: Arc<dyn Fn(io::Error) + Send + Sync> = Arc::from(on_fatal);
        let pool_thread = {
            let (shared, on_fatal) = (Arc::clone(&shared), Arc::clone(&on_fatal));
            thread::Builder::new()
                .name("volume-prepare".into())
                .spawn(move || run_pool_filler(&shared, config, &*on_fatal))?
        };
        let reserve_thread = {
            let shared = Arc::clone(&shared);
            thread::Builder::new()
                .name("volume-reserve".into())
                .spawn(move || shared.pool.space_reserve().run_maintenance_loop())?
        };
        let writer_thread_main = move || {
            let result = run_writer(&shared, config);
            shared.close();
            shared.pool.space_reserve().stop();
            if let Err(error) = result {
                on_fatal(error);
            }
            // Ignore the join results. If the pool thread or the reserve thread panicked, the panic has already been
            // reported, and the thread has left at most a partial file.
            let _ = (pool_thread.join(), reserve_thread.join());
        };
        let thread = thread::Builder::new().name("volume-writer".into()).spawn(writer_thread_main)?;
        Ok((handle, thread))
    }
}

impl WriterHandle {
    /// Returns the replay points that the index has not saved yet.
    pub fn replay_points(&self) -> &PendingReplayPoints {
        &self.shared.replay_points
    }

    /// Queues a submission without blocking. Callers apply backpressure using [`WriterHandle::queued_bytes`].
    pub fn submit(&self, submission: Submission) {
        let submission_bytes = submission.entries.iter().map(|entry| entry.encoded_len() as u64).sum();
        let mut queue = self.shared.queue.lock();
        if queue.is_stop_requested || queue.stopped {
            return; // the submission is dropped without calling `on_flushed`
        }
        self.shared.queued_bytes.fetch_add(submission_bytes, Ordering::Relaxed);
        queue.submissions.push_back(submission);
        queue.total_bytes += submission_bytes;
        let round_bytes = queue.total_bytes;
        let inline_notifier = queue.inline_writer.notifier_for_round(round_bytes);
        drop(queue);
        match inline_notifier {
            Some(notify) => notify(),
            None => _ = self.shared.writer_wakeup.notify_one(),
        }
    }

    /// Lets submitting threads perform small writes themselves while the disk is fast.
    ///
    /// `notify` runs on the submitting thread, and must arrange for [`WriterHandle::write_inline`] to be called soon.
    /// That call writes everything that is queued by then. `notify` is called one last time when the writer stops.
    pub fn set_inline_writer(&self, notify: impl Fn() + Send + Sync + 'static) {
        self.shared.queue.lock().inline_writer.enable(Arc::new(notify));
    }

    /// Writes the queued submissions on the calling thread, blocking for one write and sync, and runs their callbacks
    /// before returning. Returns `false` once the writer has stopped.
    ///
    /// The work is left to the writer thread if that thread is busy, the queue is large, or the round cannot be written
    /// quickly.
    pub fn write_inline(&self) -> bool {
        let should_wake_thread = match self.shared.round_writer.try_lock() {
            Some(mut round_writer) => match round_writer.as_mut() {
                Some(writer_state) => writer_state.write_inline(&self.shared),
                None => return false,
            },
            None => true,
        };
        if should_wake_thread {
            // The writer thread checks the queue and starts waiting under this lock, so the wake-up cannot be lost.
            let _queue = self.shared.queue.lock();
            self.shared.writer_wakeup.notify_one();
        }
        true
    }

    /// Returns the bytes submitted but not yet completed.
    pub fn queued_bytes(&self) -> u64 {
        self.shared.queued_bytes.load(Ordering::Relaxed)
    }

    /// Returns whether the disk has no space for another volume file, in which case publishing should stop. Clears
    /// automatically once space returns. The current file still accepts entries.
    pub fn is_full(&self) -> bool {
        self.shared.is_out_of_space.load(Ordering::Acquire) || self.shared.pool.is_exhausted()
    }

    /// Returns how many bytes must be freed before `bytes` more can be written without touching the reserve.
    ///
    /// # Errors
    /// Fails if the disk's free space cannot be read.
    pub fn shortfall_bytes(&self, bytes: u64) -> io::Result<u64> {
        self.shared.pool.shortfall_bytes(bytes)
    }

    /// Runs `write`, such as an index flush, with space from the reserve if the disk is full.
    pub fn with_reserve_if_full<T>(&self, write: impl FnOnce() -> T) -> T {
        self.shared.pool.space_reserve().with_free_space(write)
    }

    /// Starts a new volume file and releases the compacted `files`, to which the flushed index must no longer refer.
    /// `applied` holds each shard's applied seq.
    ///
    /// Returns the released files, to pass to [`WriterHandle::recycle`], or `None` if the disk is full or the writer
    /// has stopped.
    ///
    /// # Errors
    /// Fails if the disk fails. The writer thread then ends the process.
    pub fn release_files(
        &self,
        files: &[(u64, u64)],
        applied: &[(ShardId, Seq)],
    ) -> io::Result<Option<Vec<u64>>> {
        let mut round_writer = self.shared.round_writer.lock();
        match round_writer.as_mut().map(|writer_state| writer_state.release_files(files, applied)) {
            None | Some(Err(WriteError::NoSpace)) => Ok(None),
            Some(Ok(released)) => Ok(Some(released)),
            Some(Err(error)) => Err(into_io_error(error)),
        }
    }

    /// Writes compaction entries immediately, ahead of the queued entries that are waiting for disk space. If
    /// `may_borrow` is set, the write may use one file's worth of reserved space until volume files are released.
    /// Returns the entries' locations, or `None` if there is no space even for these entries.
    ///
    /// # Errors
    /// Fails if the disk fails. The writer thread then ends the process.
    pub fn write_priority_entries(
        &self,
        entries: &[Entry],
        may_borrow: bool,
    ) -> io::Result<Option<Vec<Option<FrameLocation>>>> {
        let mut round_writer = self.shared.round_writer.lock();
        match round_writer
            .as_mut()
            .map(|writer_state| writer_state.write_priority_entries(entries, may_borrow))
        {
            None | Some(Err(WriteError::NoSpace)) => Ok(None),
            Some(Ok(locations)) => Ok(Some(locations)),
            Some(Err(error)) => Err(into_io_error(error)),
        }
    }

    /// See [`Volume::files_blocking_release`].
    pub fn files_blocking_release(&self) -> Option<RangeInclusive<u64>> {
        self.shared.round_writer.lock().as_ref().and_then(RoundWriter::files_blocking_release)
    }

    /// Returns the last synced seq of each shard's log. Empty once the writer has stopped.
    pub fn log_ends(&self) -> BTreeMap<ShardId, Seq> {
        self.shared.round_writer.lock().as_ref().map(RoundWriter::log_ends).unwrap_or_default()
    }

    /// The length of a volume file.
    pub fn file_bytes(&self) -> u64 {
        self.shared.pool.file_bytes()
    }

    /// Reuses a released file as a spare, or deletes it, like [`Volume::recycle`].
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn recycle(&self, reader: &VolumeReader, file: u64) -> io::Result<()> {
        self.shared.pool.recycle(file, reader.remove_file(file))
    }

    /// Erases the old data in recycled files now, like [`Volume::erase_recycled_data`].
    ///
    /// # Errors
    /// Fails if the disk fails.
    pub fn erase_recycled_data(&self) -> io::Result<()> {
        // Empty the pool first, so that the writer cannot move on to another recycled file after the current one.
        self.shared.pool.remove_recycled_files().map_err(into_io_error)?;
        let mut round_writer = self.shared.round_writer.lock();
        round_writer.as_mut().map_or(Ok(()), RoundWriter::erase_recycled_data).map_err(into_io_error)
    }

    /// Returns the bytes written to the volume since startup.
    pub fn written_bytes(&self) -> u64 {
        self.shared.pool.written_bytes()
    }

    /// Returns the number of files recycled since startup.
    pub fn reused_file_count(&self) -> u64 {
        self.shared.pool.recycled_file_count()
    }

    /// Returns the number of non-empty rounds (one write and fsync each) since startup.
    pub fn synced_rounds(&self) -> u64 {
        self.shared.synced_rounds.load(Ordering::Relaxed)
    }

    /// Whether the writer thread is waiting for work without a timeout. Remains true after a wake-up until the thread
    /// runs.
    ///
    /// A running thread takes everything that is queued, including submissions that were offered to the inline writer.
    pub fn is_parked(&self) -> bool {
        self.shared.queue.lock().is_parked
    }

    /// Asks the writer to write its queue and stop. Later submissions are dropped.
    pub fn shutdown(&self) {
        self.shared.queue.lock().is_stop_requested = true;
        self.shared.writer_wakeup.notify_one();
        self.shared.pool.stop();
    }
}

impl Shared {
    fn is_stopping(&self) -> bool {
        let queue = self.queue.lock();
        queue.is_stop_requested || queue.stopped
    }

    /// Closes the volume and discards unwritten submissions. Their callbacks are dropped outside the locks.
    fn close(&self) {
        let writer_state = self.round_writer.lock().take();
        let mut queue = self.queue.lock();
        queue.stopped = true;
        let dropped_submissions = queue.take();
        let inline_notifier = queue.inline_writer.disable();
        drop(queue);
        drop((writer_state, dropped_submissions));
        self.queued_bytes.store(0, Ordering::Relaxed);
        self.pool.stop();
        if let Some(notify) = inline_notifier {
            notify();
        }
    }

    /// Waits for submissions. If the last round was not empty, returns at most `idle_delay` after that write, so that
    /// the writer can confirm its sync with an empty round.
    fn wait_for_work(
        &self,
        mut queue: MutexGuard<'_, SubmissionQueue>,
        last_round_is_empty: bool,
        idle_delay: Duration,
    ) {
        if last_round_is_empty {
            queue.is_parked = true;
            self.writer_wakeup.wait(&mut queue);
            queue.is_parked = false;
        } else {
            let last_write_at = queue.last_write_at.unwrap_or_else(Instant::now);
            self.writer_wakeup.wait_until(&mut queue, last_write_at + idle_delay);
        }
    }
}

fn run_writer(shared: &Shared, config: WriterConfig) -> io::Result<()> {
    loop {
        let mut round_writer = shared.round_writer.lock();
        let Some(writer_state) = round_writer.as_mut() else { return Ok(()) };
        let mut queue = shared.queue.lock();
        if queue.stopped {
            return Ok(());
        }
        let nothing_to_do = queue.submissions.is_empty() && writer_state.is_drained();
        if !nothing_to_do {
            writer_state.enqueue_all(queue.take());
            drop(queue);
            match writer_state.write_next_round(shared) {
                Ok(()) => {}
                Err(WriteError::NoSpace) => {
                    // Release the lock so that compaction can write and free space.
                    drop(round_writer);
                    if shared.is_stopping() {
                        return Ok(());
                    }
                    thread::sleep(config.disk_full_retry_interval);
                    continue;
                }
                Err(error) => return Err(into_io_error(error)),
            }
            shared.queue.lock().last_write_at = Some(Instant::now());
            continue;
        }
        let last_round_is_empty = writer_state.last_round_is_empty();
        let is_stopping = queue.is_stop_requested;
        if is_stopping
            || !last_round_is_empty
                && queue.last_write_at.is_none_or(|at| at.elapsed() >= config.empty_round_delay)
        {
            // Do not hold the queue lock during disk I/O.
            drop(queue);
            writer_state.write_idle_round()?;
            if is_stopping {
                return Ok(());
            }
            shared.queue.lock().last_write_at = Some(Instant::now());
            continue;
        }
        drop(round_writer);
        shared.wait_for_work(queue, last_round_is_empty, config.empty_round_delay);
    }
}

/// Converts a disk failure or a caller bug, both fatal, into the writer thread's exit error.
fn into_io_error(error: WriteError) -> io::Error {
    match error {
        WriteError::Fatal(error) => error,
        other => io::Error::other(other),
    }
}

/// Refills the file pool, and erases old data from recycled files when the volume is idle.
fn run_pool_filler(shared: &Shared, config: WriterConfig, on_fatal: &(dyn Fn(io::Error) + Send + Sync)) {
    let (mut filled_files, mut last_fill_at) = (0, Instant::now());
    while !shared.is_stopping() {
        let is_below_target = shared.pool.wait_for_spare_shortage(config.disk_full_retry_interval);
        if filled_files != shared.pool.filled_file_count() {
            (filled_files, last_fill_at) = (shared.pool.filled_file_count(), Instant::now());
        }
        let mut result = Ok(());
        if last_fill_at.elapsed() >= STALE_DATA_ERASE_DELAY {
            last_fill_at = Instant::now();
            result = shared.round_writer.lock().as_mut().map_or(Ok(()), RoundWriter::erase_recycled_data);
            // Delete the files outside the writer's lock, so that writes are not delayed.
            result = result.and_then(|()| shared.pool.remove_recycled_files());
        }
        if is_below_target {
            result = result.and_then(|()| shared.pool.fill(config.zeroing_duty_percent));
        }
        match result {
            Ok(()) => {}
            Err(WriteError::Fatal(error)) => {
                shared.queue.lock().stopped = true;
                shared.writer_wakeup.notify_one();
                return on_fatal(error);
            }
            Err(_) => thread::sleep(config.disk_full_retry_interval),
        }
    }
}
