//! Batches the submissions of all shards into rounds of one write and fsync each (group commit).
//!
//! Whatever arrives during one round's write and sync forms the next round. A round waits only if the disk limits the
//! rate of operations ([`pacer`]). Submissions complete in order, each only after its last entry is synced, and the
//! writer never continues after a failure.
//!
//! A dedicated thread writes the rounds, and a second one can overlap a large round with the round in flight
//! ([`WriterHandle::enable_overlapping_rounds`]). On a fast disk the thread hand-off costs more than a small round, so
//! submitters may write small rounds themselves ([`WriterHandle::enable_inline_writes`]).

mod inline;
mod pacer;
mod round_writer;
mod threads;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use meridian_types::{Seq, ShardId};
use parking_lot::{Condvar, Mutex, RwLock};

use crate::io_scheduler::IoScheduler;
use crate::location::FrameLocation;
use crate::record::VolumeEntry;
use crate::volume::{FileGroup, PendingReplayPoints, SpareFilePool, Volume, VolumeReader, WriteError};
use inline::{InlineWritePolicy, MAX_INLINE_WRITE_BYTES};
use pacer::RoundPacer;
use round_writer::RoundWriter;

/// How long the writer waits after a volume file last became full before it erases the old data in recycled files.
const STALE_DATA_ERASE_DELAY: Duration = Duration::from_secs(5);

/// Minimum size of a round that may start while another is in flight. Smaller rounds wait, so that more entries share a
/// sync.
const MIN_OVERLAPPING_ROUND_BYTES: u64 = 128 * 1024;

/// Timing settings of the writer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriterConfig {
    /// Idle time after which an empty write round is appended, as proof that the previous write was synced.
    pub idle_time_before_empty_round: Duration,
    /// Interval between retries while the disk is full.
    pub disk_full_retry_interval: Duration,
    /// Maximum percentage of time that the file pool's thread spends filling spare volume files with zeros.
    pub max_zeroing_time_percent: u32,
}

impl Default for WriterConfig {
    fn default() -> Self {
        Self {
            idle_time_before_empty_round: Duration::from_millis(20),
            disk_full_retry_interval: Duration::from_millis(100),
            max_zeroing_time_percent: 50,
        }
    }
}

/// Entries of one shard to be written in order.
pub struct WriteSubmission {
    pub shard: ShardId,
    pub entries: Vec<VolumeEntry>,
    /// Called on the writing thread once all entries are synced. The callback must not block.
    ///
    /// If the disk fails, or is full at shutdown, the callback is dropped without being called, and none of the entries
    /// may be acknowledged.
    pub on_flushed: Box<dyn FnOnce(FlushedSubmission) + Send>,
}

impl std::fmt::Debug for WriteSubmission {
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
    shared: Arc<SharedWriterState>,
}

impl std::fmt::Debug for WriterHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WriterHandle").field("queued_bytes", &self.queued_bytes()).finish_non_exhaustive()
    }
}

struct SharedWriterState {
    /// A thread holds the read lock while its round is in flight, so the write lock guarantees that no round is in
    /// flight. Take this lock before the others.
    rounds_in_flight_lock: RwLock<()>,
    /// Writes the rounds. The mutex is released during a round's I/O, and must be locked before `queue`. `None` once
    /// the writer has stopped and closed the volume.
    round_writer: Mutex<Option<RoundWriter>>,
    queue: Mutex<SubmissionQueue>,
    /// Wakes the writer thread.
    writer_wakeup: Condvar,
    /// Wakes the overlap thread, which writes large rounds while the writer thread is busy.
    overlapping_writer_wakeup: Condvar,
    may_overlap_rounds: AtomicBool,
    queued_bytes: AtomicU64,
    synced_round_count: AtomicU64,
    is_out_of_space: AtomicBool,
    file_pool: Arc<SpareFilePool>,
    replay_points: PendingReplayPoints,
    scheduler: Arc<IoScheduler>,
}

#[derive(Default)]
struct SubmissionQueue {
    submissions: VecDeque<WriteSubmission>,
    /// Total encoded size of `submissions`.
    total_bytes: u64,
    inline_write_policy: InlineWritePolicy,
    pacer: RoundPacer,
    /// Time of the last write, from which the idle delay is measured.
    last_write_at: Option<Instant>,
    /// Whether the writer thread is idle and sleeps, with no timeout, until it is woken.
    is_writer_thread_parked: bool,
    /// Shutdown was requested: write the queue, then stop.
    is_stop_requested: bool,
    /// The writer has stopped and accepts no submissions.
    is_stopped: bool,
}

impl SubmissionQueue {
    fn take(&mut self) -> VecDeque<WriteSubmission> {
        self.total_bytes = 0;
        std::mem::take(&mut self.submissions)
    }

    /// Returns the time at which the queue may be written, if that is in the future.
    fn rate_limited_until(&self) -> Option<Instant> {
        let may_wait = self.total_bytes <= MAX_INLINE_WRITE_BYTES && !self.is_stop_requested;
        self.pacer.next_round_at().filter(|due_at| may_wait && Instant::now() < *due_at)
    }
}

impl VolumeWriter {
    /// Starts the writer, overlap, pool and reserve threads. `on_fatal` is called once if the disk fails, and should end
    /// the process. The returned thread closes the volume and exits after [`WriterHandle::shutdown`] or a failure.
    ///
    /// # Errors
    /// Fails if a thread cannot be spawned.
    pub fn spawn(
        volume: Volume,
        config: WriterConfig,
        on_fatal: Box<dyn Fn(io::Error) + Send + Sync>,
    ) -> io::Result<(WriterHandle, JoinHandle<()>)> {
        let shared = Arc::new(SharedWriterState {
            file_pool: volume.file_pool(),
            replay_points: volume.replay_points(),
            scheduler: Arc::clone(volume.reader().scheduler()),
            rounds_in_flight_lock: RwLock::new(()),
            round_writer: Mutex::new(Some(RoundWriter::new(volume))),
            queue: Mutex::default(),
            writer_wakeup: Condvar::new(),
            overlapping_writer_wakeup: Condvar::new(),
            may_overlap_rounds: AtomicBool::new(false),
            queued_bytes: AtomicU64::new(0),
            synced_round_count: AtomicU64::new(0),
            is_out_of_space: AtomicBool::new(false),
        });
        let handle = WriterHandle { shared: Arc::clone(&shared) };
        let on_fatal: Arc<dyn Fn(io::Error) + Send + Sync> = Arc::from(on_fatal);
        let pool_thread = {
            let (shared, on_fatal) = (Arc::clone(&shared), Arc::clone(&on_fatal));
            thread::Builder::new()
                .name("volume-prepare".into())
                .spawn(move || run_file_pool_filler(&shared, config, &*on_fatal))?
        };
        let reserve_thread = {
            let shared = Arc::clone(&shared);
            thread::Builder::new()
                .name("volume-reserve".into())
                .spawn(move || shared.file_pool.space_reserve().run_maintenance_loop())?
        };
        let overlap_thread = {
            let shared = Arc::clone(&shared);
            thread::Builder::new()
                .name("volume-overlap".into())
                .spawn(move || threads::run_overlapping_round_writer(&shared))?
        };
        let writer_thread_main = move || {
            let result = threads::run_writer(&shared, config);
            shared.close();
            shared.file_pool.space_reserve().stop();
            if let Err(error) = result {
                on_fatal(error);
            }
            // Ignore the join results. If one of these threads panicked, the panic has already been reported, and the
            // thread has left at most a partial file or a torn round.
            let _ = (overlap_thread.join(), pool_thread.join(), reserve_thread.join());
        };
        let thread = thread::Builder::new().name("volume-writer".into()).spawn(writer_thread_main)?;
        Ok((handle, thread))
    }
}

impl WriterHandle {
    /// Returns the replay points that the index has not saved yet. A replay point summarises earlier volume files, so
    /// that recovery can skip them.
    pub fn replay_points(&self) -> &PendingReplayPoints {
        &self.shared.replay_points
    }

    /// Queues a submission without blocking. Callers apply backpressure using [`WriterHandle::queued_bytes`].
    pub fn submit(&self, submission: WriteSubmission) {
        let submission_bytes = submission.entries.iter().map(|entry| entry.encoded_len() as u64).sum();
        let mut queue = self.shared.queue.lock();
        if queue.is_stop_requested || queue.is_stopped {
            return; // the submission is dropped without calling `on_flushed`
        }
        self.shared.queued_bytes.fetch_add(submission_bytes, Ordering::Relaxed);
        queue.submissions.push_back(submission);
        queue.total_bytes += submission_bytes;
        let round_bytes = queue.total_bytes;
        let is_paced = queue.rate_limited_until().is_some();
        if is_paced && queue.submissions.len() > 1 {
            return; // the first submission has already woken a writer
        }
        let inline_notifier = queue.inline_write_policy.waker_for_round(round_bytes).filter(|_| !is_paced);
        drop(queue);
        match inline_notifier {
            Some(notify) => notify(),
            None => self.shared.wake_one_thread(round_bytes >= MIN_OVERLAPPING_ROUND_BYTES),
        }
    }

    /// Lets a large round start while the previous round is in flight. Release 0.2.0 cannot read such rounds.
    pub fn enable_overlapping_rounds(&self) {
        self.shared.may_overlap_rounds.store(true, Ordering::Relaxed);
    }

    /// Lets submitting threads perform small writes themselves while the disk is fast.
    ///
    /// `notify` runs on the submitting thread, and must arrange for [`WriterHandle::write_on_calling_thread`] to be called soon.
    /// That call writes everything that is queued by then. `notify` is called one last time when the writer stops.
    pub fn enable_inline_writes(&self, notify: impl Fn() + Send + Sync + 'static) {
        self.shared.queue.lock().inline_write_policy.enable(Arc::new(notify));
    }

    /// Writes the queued submissions on the calling thread, blocking for one write and sync, and runs their callbacks
    /// before returning. Returns `false` once the writer has stopped.
    ///
    /// The work is left to the writer thread if that thread is busy, the queue is large, or the round cannot be written
    /// quickly.
    pub fn write_on_calling_thread(&self) -> bool {
        let Some(should_wake_thread) = threads::write_on_calling_thread(&self.shared) else { return false };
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
    pub fn is_disk_full(&self) -> bool {
        self.shared.is_out_of_space.load(Ordering::Acquire) || self.shared.file_pool.is_exhausted()
    }

    /// Returns how many bytes must be freed before `bytes` more can be written without using the reserved disk space.
    ///
    /// # Errors
    /// Fails if the disk's free space cannot be read.
    pub fn space_shortfall_bytes(&self, bytes: u64) -> io::Result<u64> {
        self.shared.file_pool.space_shortfall_bytes(bytes)
    }

    /// Runs `write`, such as an index flush, and lets it use the reserved disk space if the disk is full.
    pub fn with_reserve_if_full<T>(&self, write: impl FnOnce() -> T) -> T {
        self.shared.file_pool.space_reserve().with_reserve_if_full(write)
    }

    /// Starts a new volume file and releases the compacted `files`, to which the flushed index must no longer refer.
    /// `applied` holds each shard's applied seq.
    ///
    /// Returns the released files, to pass to [`WriterHandle::recycle_file`], or `None` if the disk is full or the writer
    /// has stopped.
    ///
    /// # Errors
    /// Fails if the disk fails. The writer thread then ends the process.
    pub fn release_files(
        &self,
        files: &[(u64, u64)],
        applied: &[(ShardId, Seq)],
    ) -> io::Result<Option<Vec<u64>>> {
        match self.shared.run_between_rounds(|volume| volume.release_files(files, applied)) {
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
        entries: &[VolumeEntry],
        may_borrow: bool,
    ) -> io::Result<Option<Vec<Option<FrameLocation>>>> {
        match self.shared.run_between_rounds(|volume| volume.write_priority_entries(entries, may_borrow)) {
            None | Some(Err(WriteError::NoSpace)) => Ok(None),
            Some(Ok(locations)) => Ok(Some(locations)),
            Some(Err(error)) => Err(into_io_error(error)),
        }
    }

    /// See [`Volume::files_to_compact_for_header_space`].
    pub fn files_to_compact_for_header_space(&self) -> Option<RangeInclusive<u64>> {
        self.shared
            .round_writer
            .lock()
            .as_ref()
            .and_then(|state| state.volume.files_to_compact_for_header_space())
    }

    /// Returns the last synced seq of each shard's log. Empty once the writer has stopped.
    pub fn log_ends(&self) -> BTreeMap<ShardId, Seq> {
        self.shared.round_writer.lock().as_ref().map(|state| state.volume.log_ends()).unwrap_or_default()
    }

    /// Returns [`Volume::file_groups`], or `None` if the writer has stopped.
    pub fn file_groups(&self) -> Option<Vec<FileGroup>> {
        self.shared.run_between_rounds(|volume| volume.file_groups())
    }

    /// Continues in a new volume file, if there is space. After a disk failure, the writer thread ends the process.
    pub fn seal_current_file(&self) {
        let _ = self.shared.run_between_rounds(Volume::seal_current_file);
    }

    /// Hides a shard's frames from every recovery, and lets compaction drop them once the index has forgotten the shard.
    /// After a crash, the next start completes the deletion.
    ///
    /// # Errors
    /// The writer has stopped, or the disk is full or has failed. The call may have had its effect, and must be repeated.
    pub fn begin_log_deletion(&self, shard: ShardId) -> io::Result<()> {
        let result = self.shared.run_between_rounds(|volume| volume.begin_log_deletion(shard));
        result.ok_or_else(|| io::Error::other("the volume writer has stopped"))?
    }

    /// Lets a deleted log start again. The flushed index must have no rows of the shard, and none of its entries may be queued.
    ///
    /// # Errors
    /// As for [`Self::begin_log_deletion`].
    pub fn finish_log_deletion(&self, shard: ShardId) -> io::Result<()> {
        let result = self.shared.run_between_rounds(|volume| volume.finish_log_deletion(shard));
        result.ok_or_else(|| io::Error::other("the volume writer has stopped"))?
    }

    /// Like [`WriterHandle::release_files`], for files that cannot be scanned. Returns whether they were released.
    pub fn release_damaged_files(&self, group: &FileGroup, applied: &[(ShardId, Seq)]) -> bool {
        let result = self.shared.run_between_rounds(|volume| volume.release_damaged_files(group, applied));
        matches!(result, Some(Ok(true)))
    }

    /// Deletes a released file, without reusing it.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn remove_file(&self, reader: &VolumeReader, file: u64) -> io::Result<()> {
        reader.remove_file(file);
        self.shared.file_pool.recycle(file, false)
    }

    /// The length of a volume file.
    pub fn file_bytes(&self) -> u64 {
        self.shared.file_pool.file_bytes()
    }

    /// Reuses a released file as a spare, or deletes it, like [`Volume::recycle_file`].
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn recycle_file(&self, reader: &VolumeReader, file: u64) -> io::Result<()> {
        self.shared.file_pool.recycle(file, reader.remove_file(file))
    }

    /// Erases the old data in recycled files now, like [`Volume::erase_recycled_data`].
    ///
    /// # Errors
    /// Fails if the disk fails.
    pub fn erase_recycled_data(&self) -> io::Result<()> {
        // Empty the pool first, so that the writer cannot move on to another recycled file after the current one.
        self.shared.file_pool.remove_recycled_files().map_err(into_io_error)?;
        self.shared
            .run_between_rounds(Volume::erase_stale_data_in_current_file)
            .unwrap_or(Ok(()))
            .map_err(into_io_error)
    }

    /// Returns the bytes written to the volume since startup.
    pub fn written_bytes(&self) -> u64 {
        self.shared.file_pool.written_bytes()
    }

    /// Returns the number of files recycled since startup.
    pub fn reused_file_count(&self) -> u64 {
        self.shared.file_pool.recycled_file_count()
    }

    /// Returns the number of non-empty rounds (one write and fsync each) since startup.
    pub fn synced_round_count(&self) -> u64 {
        self.shared.synced_round_count.load(Ordering::Relaxed)
    }

    /// Whether the writer thread is waiting for work without a timeout. Remains true after a wake-up until the thread
    /// runs.
    ///
    /// Once awake, the writer thread writes everything that is queued, including submissions that were offered for
    /// inline writing (by the submitting thread).
    pub fn is_writer_thread_parked(&self) -> bool {
        self.shared.queue.lock().is_writer_thread_parked
    }

    /// Asks the writer to write its queue and stop. Later submissions are dropped.
    pub fn shutdown(&self) {
        self.shared.queue.lock().is_stop_requested = true;
        self.shared.writer_wakeup.notify_one();
        self.shared.file_pool.stop();
    }
}

impl SharedWriterState {
    fn is_stopping(&self) -> bool {
        let queue = self.queue.lock();
        queue.is_stop_requested || queue.is_stopped
    }

    /// Closes the volume and discards unwritten submissions. Their callbacks are dropped outside the locks.
    fn close(&self) {
        let writer_state = self.round_writer.lock().take();
        let mut queue = self.queue.lock();
        queue.is_stopped = true;
        self.overlapping_writer_wakeup.notify_one();
        let dropped_submissions = queue.take();
        let inline_notifier = queue.inline_write_policy.disable_and_take_waker();
        drop(queue);
        drop((writer_state, dropped_submissions));
        self.queued_bytes.store(0, Ordering::Relaxed);
        self.file_pool.stop();
        if let Some(notify) = inline_notifier {
            notify();
        }
    }

    /// Runs `operation` once no round is in flight. Returns `None` if the writer has stopped.
    fn run_between_rounds<T>(&self, operation: impl FnOnce(&mut Volume) -> T) -> Option<T> {
        let _gate = self.rounds_in_flight_lock.write();
        self.round_writer.lock().as_mut().map(|writer_state| operation(&mut writer_state.volume))
    }

    /// Wakes the writer thread. If that thread is busy and a large round is waiting, wakes the overlap thread instead.
    fn wake_one_thread(&self, is_large_round: bool) {
        if !self.writer_wakeup.notify_one()
            && is_large_round
            && self.may_overlap_rounds.load(Ordering::Relaxed)
        {
            self.overlapping_writer_wakeup.notify_one();
        }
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
fn run_file_pool_filler(
    shared: &SharedWriterState,
    config: WriterConfig,
    on_fatal: &(dyn Fn(io::Error) + Send + Sync),
) {
    let (mut filled_files, mut last_fill_at) = (0, Instant::now());
    while !shared.is_stopping() {
        let is_below_target = shared.file_pool.wait_until_below_target(config.disk_full_retry_interval);
        if filled_files != shared.file_pool.filled_file_count() {
            (filled_files, last_fill_at) = (shared.file_pool.filled_file_count(), Instant::now());
        }
        let mut result = Ok(());
        if last_fill_at.elapsed() >= STALE_DATA_ERASE_DELAY {
            last_fill_at = Instant::now();
            result = shared.run_between_rounds(Volume::erase_stale_data_in_current_file).unwrap_or(Ok(()));
            // Delete the files outside the writer's lock, so that writes are not delayed.
            result = result.and_then(|()| shared.file_pool.remove_recycled_files());
        }
        if is_below_target {
            result = result.and_then(|()| shared.file_pool.fill(config.max_zeroing_time_percent));
        }
        match result {
            Ok(()) => {}
            Err(WriteError::Fatal(error)) => {
                shared.queue.lock().is_stopped = true;
                shared.writer_wakeup.notify_one();
                return on_fatal(error);
            }
            Err(_) => thread::sleep(config.disk_full_retry_interval),
        }
    }
}
