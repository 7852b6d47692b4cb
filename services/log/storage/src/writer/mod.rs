//! Batches the submissions of all shards into rounds (group commit).
//!
//! There is no linger timer: whatever arrives during one round's write and sync forms the next round. A submission
//! completes only after its last entry is synced, and the writer never continues after a failure.
//!
//! A dedicated thread writes the rounds. On a fast disk the thread hand-off costs more than a small round, so
//! submitters may write small rounds themselves ([`WriterHandle::set_inline_writer`]). A lock serialises the rounds in
//! either case.

mod inline;
mod rounds;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use meridian_types::{Seq, ShardId};
use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::place::Place;
use crate::record::Entry;
use crate::volume::{ReplayPoints, Stock, Volume, VolumeReader, WriteError};
use inline::InlineWriter;
use rounds::Rounds;

/// Old data in recycled files is erased once no file has been filled for this long.
const LEFTOVERS_FOR: Duration = Duration::from_secs(5);

/// Timing settings of the writer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriterConfig {
    /// Idle time after which an empty round is written.
    pub idle: Duration,
    /// Interval between retries while the disk is full.
    pub retry_full: Duration,
    /// Maximum share of its time that the pool thread spends zeroing files.
    pub prepare_duty: u32,
}

impl Default for WriterConfig {
    fn default() -> Self {
        Self { idle: Duration::from_millis(20), retry_full: Duration::from_millis(100), prepare_duty: 50 }
    }
}

/// Entries of one shard to be written in order.
pub struct Submission {
    pub shard: ShardId,
    pub entries: Vec<Entry>,
    /// Called on the writing thread once all entries are synced; must not block. Dropped without a call if the disk
    /// fails, or is full at shutdown; no entry may then be acknowledged.
    pub done: Box<dyn FnOnce(Flushed) + Send>,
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
pub struct Flushed {
    /// One location per entry. `None` for records, and for frames skipped because of a later queued truncation.
    pub places: Vec<Option<Place>>,
}

/// Starts the writer.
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
    /// Held while writing; lock it before `queue`. `None` once the writer has stopped and closed the volume.
    writing: Mutex<Option<Rounds>>,
    queue: Mutex<Queue>,
    /// Wakes the writer thread.
    wake: Condvar,
    queued_bytes: AtomicU64,
    rounds: AtomicU64,
    blocked: AtomicBool,
    stock: Arc<Stock>,
    replay_points: ReplayPoints,
}

#[derive(Default)]
struct Queue {
    submissions: VecDeque<Submission>,
    /// Total encoded size of `submissions`.
    bytes: u64,
    inline: InlineWriter,
    /// Time of the last round, from which the empty round is scheduled.
    last_round: Option<Instant>,
    /// The writer thread is waiting without a timeout.
    asleep: bool,
    /// Shutdown was requested: write the queue, then stop.
    stop: bool,
    /// The writer has stopped and accepts no submissions.
    dead: bool,
}

impl Queue {
    fn take(&mut self) -> VecDeque<Submission> {
        self.bytes = 0;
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
            stock: volume.stock(),
            replay_points: volume.replay_points(),
            writing: Mutex::new(Some(Rounds::of(volume))),
            queue: Mutex::default(),
            wake: Condvar::new(),
            queued_bytes: AtomicU64::new(0),
            rounds: AtomicU64::new(0),
            blocked: AtomicBool::new(false),
        });
        let handle = WriterHandle { shared: Arc::clone(&shared) };
        let on_fatal: Arc<dyn Fn(io::Error) + Send + Sync> = Arc::from(on_fatal);
        let preparer = {
            let (shared, on_fatal) = (Arc::clone(&shared), Arc::clone(&on_fatal));
            thread::Builder::new()
                .name("volume-prepare".into())
                .spawn(move || prepare(&shared, config, &*on_fatal))?
        };
        let keeper = {
            let shared = Arc::clone(&shared);
            thread::Builder::new()
                .name("volume-reserve".into())
                .spawn(move || shared.stock.reserve().keep())?
        };
        let writer = move || {
            let result = write(&shared, config);
            shared.end();
            shared.stock.reserve().end();
            if let Err(error) = result {
                on_fatal(error);
            }
            // These threads hold at most a partial file, and a panic in them is already reported.
            let _ = (preparer.join(), keeper.join());
        };
        let thread = thread::Builder::new().name("volume-writer".into()).spawn(writer)?;
        Ok((handle, thread))
    }
}

impl WriterHandle {
    /// Returns the replay points that the index has not saved yet.
    pub fn replay_points(&self) -> &ReplayPoints {
        &self.shared.replay_points
    }

    /// Queues a submission without blocking. Callers apply backpressure using [`WriterHandle::queued_bytes`].
    pub fn submit(&self, submission: Submission) {
        let bytes = submission.entries.iter().map(|entry| entry.encoded_len() as u64).sum();
        let mut queue = self.shared.queue.lock();
        if queue.stop || queue.dead {
            return; // the submission is dropped without calling `on_flushed`
        }
        self.shared.queued_bytes.fetch_add(bytes, Ordering::Relaxed);
        queue.submissions.push_back(submission);
        queue.bytes += bytes;
        let round = queue.bytes;
        let inline = queue.inline.for_round_of(round);
        drop(queue);
        match inline {
            Some(call) => call(),
            None => _ = self.shared.wake.notify_one(),
        }
    }

    /// Lets the caller's threads write small rounds while the disk is fast.
    ///
    /// `notify` runs on the submitting thread and must arrange for [`WriterHandle::write_inline`] to be called soon;
    /// everything queued by then forms one round. It is called once more when the writer stops.
    pub fn set_inline_writer(&self, call: impl Fn() + Send + Sync + 'static) {
        self.shared.queue.lock().inline.set(Arc::new(call));
    }

    /// Writes the queue on this thread, blocking for one write and sync, and runs the callbacks before returning.
    /// Defers to the writer thread if that is busy, the queue is large, or the round cannot be written quickly. Returns
    /// `false` once the writer has stopped.
    pub fn write_here(&self) -> bool {
        let leave = match self.shared.writing.try_lock() {
            Some(mut writing) => match writing.as_mut() {
                Some(rounds) => rounds.write_small(&self.shared),
                None => return false,
            },
            None => true,
        };
        if leave {
            // The writer thread checks the queue and starts waiting under this lock, so the wake-up cannot be lost.
            let _queue = self.shared.queue.lock();
            self.shared.wake.notify_one();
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
        self.shared.blocked.load(Ordering::Acquire) || self.shared.stock.is_exhausted()
    }

    /// Returns how many bytes must be freed before `bytes` more can be written without touching the reserve.
    ///
    /// # Errors
    /// Fails if the disk's free space cannot be read.
    pub fn missing_room(&self, bytes: u64) -> io::Result<u64> {
        self.shared.stock.missing_room(bytes)
    }

    /// Runs `write`, such as an index flush, with space from the reserve if the disk is full.
    pub fn with_room<T>(&self, write: impl FnOnce() -> T) -> T {
        self.shared.stock.reserve().with_room(write)
    }

    /// Rolls to a new file and releases `files`, into which no durable index may point. `applied` holds each shard's
    /// applied seq. Returns the released files, to pass to [`WriterHandle::recycle`], or `None` if this is not possible
    /// now.
    ///
    /// # Errors
    /// Fails if the disk fails. The writer thread then ends the process.
    pub fn release(&self, files: &[(u64, u64)], applied: &[(ShardId, Seq)]) -> io::Result<Option<Vec<u64>>> {
        let mut writing = self.shared.writing.lock();
        match writing.as_mut().map(|rounds| rounds.release(files, applied)) {
            None | Some(Err(WriteError::NoSpace)) => Ok(None),
            Some(Ok(gone)) => Ok(Some(gone)),
            Some(Err(error)) => Err(into_io(error)),
        }
    }

    /// Writes compaction entries immediately, ahead of those waiting on a full disk. With `may_borrow`, one file may be
    /// taken from the reserve until files are released. Returns their locations, or `None` if there is no space for
    /// them either.
    ///
    /// # Errors
    /// Fails if the disk fails. The writer thread then ends the process.
    pub fn write_beside(
        &self,
        entries: &[Entry],
        may_borrow: bool,
    ) -> io::Result<Option<Vec<Option<Place>>>> {
        let mut writing = self.shared.writing.lock();
        match writing.as_mut().map(|rounds| rounds.write_beside(entries, may_borrow)) {
            None | Some(Err(WriteError::NoSpace)) => Ok(None),
            Some(Ok(places)) => Ok(Some(places)),
            Some(Err(error)) => Err(into_io(error)),
        }
    }

    /// See [`Volume::files_blocking_release`].
    pub fn in_the_way(&self) -> Option<RangeInclusive<u64>> {
        self.shared.writing.lock().as_ref().and_then(Rounds::in_the_way)
    }

    /// Returns the synced [`Volume::log_ends`]; empty once the writer has stopped.
    pub fn ends(&self) -> BTreeMap<ShardId, Seq> {
        self.shared.writing.lock().as_ref().map(Rounds::ends).unwrap_or_default()
    }

    /// The length of a volume file.
    pub fn file_bytes(&self) -> u64 {
        self.shared.stock.file_bytes()
    }

    /// See [`Volume::recycle`].
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn remove(&self, reader: &VolumeReader, file: u64) -> io::Result<()> {
        self.shared.stock.give_back(file, reader.forget(file))
    }

    /// Returns the bytes of rounds written since startup.
    pub fn written_bytes(&self) -> u64 {
        self.shared.stock.written()
    }

    /// Returns the number of files recycled since startup.
    pub fn reused_files(&self) -> u64 {
        self.shared.stock.reused()
    }

    /// Returns the number of non-empty rounds synced since startup.
    pub fn synced_rounds(&self) -> u64 {
        self.shared.rounds.load(Ordering::Relaxed)
    }

    /// Whether the writer's thread is waiting for work with no empty round due. Stays true after a wake-up until the thread runs.
    /// While it runs, the thread takes everything that is queued, including submissions that were offered to the inline writer.
    pub fn is_parked(&self) -> bool {
        self.shared.queue.lock().asleep
    }

    /// Asks the writer to write its queue and stop. Later submissions are dropped.
    pub fn shutdown(&self) {
        self.shared.queue.lock().stop = true;
        self.shared.wake.notify_one();
        self.shared.stock.end();
    }
}

impl Shared {
    fn is_over(&self) -> bool {
        let queue = self.queue.lock();
        queue.stop || queue.dead
    }

    /// Closes the volume and discards unwritten submissions. Their callbacks are dropped outside the locks.
    fn end(&self) {
        let rounds = self.writing.lock().take();
        let mut queue = self.queue.lock();
        queue.dead = true;
        let dropped = queue.take();
        let inline = queue.inline.end();
        drop(queue);
        drop((rounds, dropped));
        self.queued_bytes.store(0, Ordering::Relaxed);
        self.stock.end();
        if let Some(call) = inline {
            call();
        }
    }

    /// Waits for work or, if an empty round is still due, until its deadline.
    fn wait(&self, mut queue: MutexGuard<'_, Queue>, proven: bool, idle: Duration) {
        if proven {
            queue.asleep = true;
            self.wake.wait(&mut queue);
            queue.asleep = false;
        } else {
            let since = queue.last_round.unwrap_or_else(Instant::now);
            self.wake.wait_until(&mut queue, since + idle);
        }
    }
}

fn write(shared: &Shared, config: WriterConfig) -> io::Result<()> {
    loop {
        let mut writing = shared.writing.lock();
        let Some(rounds) = writing.as_mut() else { return Ok(()) };
        let mut queue = shared.queue.lock();
        if queue.dead {
            return Ok(());
        }
        let nothing_to_do = queue.submissions.is_empty() && rounds.are_done();
        if !nothing_to_do {
            rounds.take(queue.take());
            drop(queue);
            match rounds.write(shared) {
                Ok(()) => {}
                Err(WriteError::NoSpace) => {
                    // Release the lock so that compaction can write and free space.
                    drop(writing);
                    if shared.is_over() {
                        return Ok(());
                    }
                    thread::sleep(config.retry_full);
                    continue;
                }
                Err(error) => return Err(into_io(error)),
            }
            shared.queue.lock().last_round = Some(Instant::now());
            continue;
        }
        let proven = rounds.are_proven();
        let stop = queue.stop;
        if stop || !proven && queue.last_round.is_none_or(|at| at.elapsed() >= config.idle) {
            // Do not hold the queue lock during disk I/O.
            drop(queue);
            rounds.write_idle()?;
            if stop {
                return Ok(());
            }
            shared.queue.lock().last_round = Some(Instant::now());
            continue;
        }
        drop(writing);
        shared.wait(queue, proven, config.idle);
    }
}

/// Converts a disk failure or a caller bug, both fatal, into the writer thread's exit error.
fn into_io(error: WriteError) -> io::Error {
    match error {
        WriteError::Fatal(error) => error,
        other => io::Error::other(other),
    }
}

/// Refills the file pool, and erases old data from recycled files when the volume is idle.
fn prepare(shared: &Shared, config: WriterConfig, on_fatal: &(dyn Fn(io::Error) + Send + Sync)) {
    let (mut filled, mut since) = (0, Instant::now());
    while !shared.is_over() {
        let is_short = shared.stock.wait_until_short(config.retry_full);
        if filled != shared.stock.filled() {
            (filled, since) = (shared.stock.filled(), Instant::now());
        }
        let mut done = Ok(());
        if since.elapsed() >= LEFTOVERS_FOR {
            since = Instant::now();
            done = shared.writing.lock().as_mut().map_or(Ok(()), Rounds::forget_leftovers);
            // Delete the files outside the writer's lock, so that no round waits.
            done = done.and_then(|()| shared.stock.forget_used());
        }
        if is_short {
            done = done.and_then(|()| shared.stock.fill(config.prepare_duty));
        }
        match done {
            Ok(()) => {}
            Err(WriteError::Fatal(error)) => {
                shared.queue.lock().dead = true;
                shared.wake.notify_one();
                return on_fatal(error);
            }
            Err(_) => thread::sleep(config.retry_full),
        }
    }
}
