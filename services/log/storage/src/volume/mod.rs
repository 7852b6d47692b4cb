//! The volume: a node's append-only store, shared by all its shards, and the source of truth.
//!
//! It has a single synchronous writer and no threads, and reads the clock only to time the disk, so the simulation can
//! drive it directly. It never writes round n+1 before round n is synced, never rewrites a block with acknowledged
//! bytes, and never continues after a failed sync.

mod error;
mod extent;
mod file;
mod files;
mod lent;
mod pace;
mod reader;
mod recovery;
mod released;
mod replay;
mod replay_point;
mod reserve;
mod scan;
mod span_reader;
mod spans;
mod stock;
mod survey;
mod told;
mod zeroing;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, Instant};

use meridian_types::{Seq, ShardId};

pub use error::{ReadError, VolumeError, WriteError};
pub use extent::Extent;
pub use file::{FileHeader, FileHeaderError, file_name, file_number};
pub use reader::VolumeReader;
pub use recovery::{Damage, DamageKind, Recovered, TornTail};
pub use released::Released;
pub use replay::RecoveredShard;
pub use replay_point::{ReplayPoint, ReplayPoints};
pub(crate) use reserve::make_room_to_start;
pub use scan::{ScannedEntry, ScannedFile, ScannedRound};
pub use span_reader::SpanReader;
pub(crate) use stock::Stock;
use stock::has_leftovers;
pub(crate) use survey::released_by;
pub use survey::survey;

use crate::aligned::BLOCK;
use crate::disk::{Disk, is_full};
use crate::identity::DiskIdentity;
use crate::place::Place;
use crate::record::{Entry, Promise};
use crate::round::RoundBuilder;
use crate::rules;
use files::{Files, is_out_of_files};
use lent::Lent;
use recovery::{Position, Recovery, longest_round, padded_round};
use replay_point::EMPTY_LOG;
use spans::Spans;
use survey::Found;

/// The marker shows that the directory had volume files, which distinguishes data loss from a new volume.
use crate::identity::VOLUME_MADE as MADE;

/// Maximum number of records rewritten per round when files are released.
const RESTATED_AT_ONCE: usize = 1024;

/// Size settings of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VolumeConfig {
    /// Size of a new volume file; a multiple of the block size. Up to three blocks are overhead.
    pub file_bytes: u64,
    /// Maximum bytes batched into one round. A larger entry gets its own round.
    pub max_round_bytes: usize,
    /// Number of prewritten (zeroed or recycled) files to keep ready.
    pub stock: usize,
    /// Disk space never used for volume files, left for index flushes and Raft. Most of it is held in reserve files.
    pub reserve_bytes: u64,
}

impl Default for VolumeConfig {
    fn default() -> Self {
        Self {
            file_bytes: 64 * 1024 * 1024,
            max_round_bytes: 4 * 1024 * 1024,
            stock: 2,
            reserve_bytes: 256 * 1024 * 1024,
        }
    }
}

impl VolumeConfig {
    fn check(&self) -> Result<(), VolumeError> {
        if !self.file_bytes.is_multiple_of(BLOCK as u64) || self.file_bytes < 8 * BLOCK as u64 {
            return Err(VolumeError::Config("file_bytes must be a multiple of 4 KiB and at least 32 KiB"));
        }
        if self.max_round_bytes == 0
            || padded_round(self.max_round_bytes as u64) > longest_round(self.file_bytes)
        {
            return Err(VolumeError::Config("max_round_bytes must be greater than 0 and fit in file_bytes"));
        }
        Ok(())
    }
}

/// The result of adding an entry to the pending round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Staged {
    Added,
    /// The round is full; the entry was not added.
    Full,
}

/// The timing of a non-empty round.
#[derive(Clone, Copy, Debug)]
pub struct RoundTime {
    /// Time to write and sync the round.
    pub whole: Duration,
    /// Time spent in the sync alone.
    pub sync: Duration,
}

/// The end of a shard's log.
#[derive(Clone, Copy, Debug)]
struct Tail {
    seq: Seq,
    /// Location of the last frame; `None` if unknown, as after a truncation.
    place: Option<Place>,
}

/// The single writer of a node's volume.
pub struct Volume {
    disk: Arc<dyn Disk>,
    config: VolumeConfig,
    identity: DiskIdentity,
    files: Arc<Files>,
    stock: Arc<Stock>,
    /// `None` until the first roll.
    current: Option<Position>,
    next_file: u64,
    next_round: u64,
    last_is_empty: bool,
    /// Whether the current file was borrowed from the reserve.
    lent: Lent,
    /// The last frame of each shard that has frames here.
    tails: HashMap<ShardId, Tail>,
    promises: BTreeMap<ShardId, Promise>,
    /// Shards whose last promise may have been lost to damage, until they promise again.
    promise_hidden: BTreeSet<ShardId>,
    /// The first seq in doubt for each shard that has a doubt.
    doubts: BTreeMap<ShardId, Seq>,
    first_file: u64,
    /// The first round of each file, where it is known.
    first_rounds: BTreeMap<u64, u64>,
    released: Released,
    /// Nothing is damaged or in doubt.
    is_plain: bool,
    replay_points: ReplayPoints,
    spans: Arc<Spans>,
    round: RoundBuilder,
    staged: Vec<Option<(u64, u32)>>,
    /// Tails of the pending round, with offsets relative to the start of the round.
    staged_tails: HashMap<ShardId, Tail>,
    staged_promises: Vec<Promise>,
    staged_doubts: Vec<(ShardId, Option<Seq>)>,
    /// Called with the timing of each non-empty round.
    watch: Option<Box<dyn Fn(RoundTime) + Send>>,
    /// The first fatal error. Once set, all writes fail.
    poison: Option<(io::ErrorKind, String)>,
}

impl std::fmt::Debug for Volume {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Volume").field("next_round", &self.next_round).finish_non_exhaustive()
    }
}

impl Volume {
    /// Opens and recovers the volume in a formatted directory ([`DiskIdentity::format`]), creating it if needed. Frames
    /// up to `applied_from` need not be listed.
    ///
    /// On return, everything in [`Recovered`] is durable, and unacknowledged data outside it is permanently gone.
    ///
    /// # Errors
    /// See [`VolumeError`]. A directory written by a newer version is left unchanged.
    pub fn open(
        disk: Arc<dyn Disk>,
        config: VolumeConfig,
        applied_from: &dyn Fn(ShardId) -> Seq,
    ) -> Result<(Self, Recovered), VolumeError> {
        Self::open_at(disk, config, None, applied_from)
    }

    /// Like [`Volume::open`], but starts reading at `replay_point` if it belongs to this volume and everything before
    /// it is applied.
    ///
    /// # Errors
    /// Same as [`Volume::open`].
    pub fn open_at(
        disk: Arc<dyn Disk>,
        config: VolumeConfig,
        replay_point: Option<&ReplayPoint>,
        applied_from: &dyn Fn(ShardId) -> Seq,
    ) -> Result<(Self, Recovered), VolumeError> {
        config.check()?;
        let folder =
            |action| move |source| VolumeError::Io { action, name: "the data directory".into(), source };
        let Found { identity, made, numbers, gone, released } = Found::on(&*disk)?;
        // Recovery relies on the file names, so make them durable first.
        disk.sync_dir().map_err(folder("sync"))?;
        let outcome = Recovery::run(
            &disk,
            &identity.secret,
            &numbers,
            &released,
            replay_point,
            applied_from,
            &|_, _| {},
        )?;
        // Remove files that an earlier process released but did not get to delete.
        for number in gone {
            let name = file_name(number);
            disk.remove(&name).map_err(|source| VolumeError::Io { action: "remove", name, source })?;
        }

        let stock = Stock::open(Arc::clone(&disk), config.file_bytes, config.reserve_bytes, config.stock)
            .map_err(folder("tidy"))?;
        let lent = Lent::before(outcome.has_new_frames, stock.reserve()).map_err(folder("measure"))?;
        // Applied or moved frames once existed here, so the log continues after them even if they are lost.
        let tail = |(id, found): (&ShardId, &RecoveredShard)| {
            let last = found.last.map_or(Seq::ZERO, |header| header.last_seq());
            let listed = found.frames.last().map_or(Seq::ZERO, |(seq, _)| *seq);
            let seq = last.max(listed).max(applied_from(*id));
            (*id, Tail { seq, place: found.last_place.filter(|_| last == seq) })
        };
        let recovered = &outcome.recovered;
        let tails = recovered.shards.iter().map(tail).collect();
        let promise_hidden = recovered.shards.iter().filter(|(_, found)| found.promise_hidden);
        let promise_hidden = promise_hidden.map(|(shard, _)| *shard).collect();
        let doubts =
            recovered.shards.iter().filter_map(|(shard, found)| Some((*shard, found.doubt?))).collect();
        let is_plain = recovered.damage.is_empty() && recovered.shards.values().all(RecoveredShard::is_plain);
        let mut volume = Self {
            disk,
            config,
            identity,
            files: outcome.files,
            stock: Arc::new(stock),
            current: outcome.position,
            next_file: numbers.last().map_or(1, |last| last + 1),
            next_round: outcome.next_round,
            last_is_empty: outcome.last_is_empty,
            lent,
            tails,
            promises: recovered.promises.clone(),
            promise_hidden,
            doubts,
            first_file: numbers.first().copied().unwrap_or(1),
            first_rounds: outcome.first_rounds,
            released: outcome.released,
            is_plain,
            replay_points: ReplayPoints::default(),
            spans: Arc::new(Spans::of(config.file_bytes)),
            round: RoundBuilder::new(config.max_round_bytes),
            staged: Vec::new(),
            staged_tails: HashMap::new(),
            staged_promises: Vec::new(),
            staged_doubts: Vec::new(),
            watch: None,
            poison: None,
        };
        volume.begin(made)?;
        Ok((volume, outcome.recovered))
    }

    /// Performs the startup writes: creates a file if needed and appends an empty round.
    fn begin(&mut self, made: bool) -> Result<(), VolumeError> {
        let failed = |error| match error {
            WriteError::NoSpace => VolumeError::NoSpace,
            WriteError::Fatal(source) => {
                VolumeError::Io { action: "write to", name: "the volume".into(), source }
            }
            other => VolumeError::Io {
                action: "write to",
                name: "the volume".into(),
                source: io::Error::other(other),
            },
        };
        if self.current.is_none() {
            self.stock.make_first().map_err(failed)?;
            self.roll().map_err(failed)?;
        }
        if !made {
            let marked = self.disk.create(MADE).and_then(|_| self.disk.sync_dir());
            marked.map_err(|source| VolumeError::Io { action: "create", name: MADE.into(), source })?;
        }
        self.write_empty().map_err(failed)?;
        Ok(())
    }

    pub fn identity(&self) -> &DiskIdentity {
        &self.identity
    }

    pub fn config(&self) -> &VolumeConfig {
        &self.config
    }

    /// Returns a reader that can be used from any thread.
    pub fn reader(&self) -> VolumeReader {
        VolumeReader::new(Arc::clone(&self.files), Arc::clone(&self.spans), self.identity.secret)
    }

    /// Returns a handle to the replay points that the volume produces as it grows.
    pub fn replay_points(&self) -> ReplayPoints {
        self.replay_points.clone()
    }

    /// Sets a callback that receives the timing of each round. Writing is blocked while it runs.
    pub fn watch_rounds(&mut self, watch: impl Fn(RoundTime) + Send + 'static) {
        self.watch = Some(Box::new(watch));
    }

    /// Returns the number of the next round. All earlier rounds are synced.
    pub fn next_round(&self) -> u64 {
        self.next_round
    }

    /// Whether the disk has no room for another file. What is left of the current one can still be written.
    pub fn is_full(&self) -> bool {
        self.stock.is_exhausted()
    }

    pub(crate) fn stock(&self) -> Arc<Stock> {
        Arc::clone(&self.stock)
    }

    /// Writes the entries as one round and syncs it. Returns each frame's location, and `None` for records.
    ///
    /// # Errors
    /// After [`WriteError::Fatal`] every later call fails too. After any other error nothing was written.
    pub fn write_round(&mut self, entries: &[Entry]) -> Result<Vec<Option<Place>>, WriteError> {
        let mut places = Vec::with_capacity(entries.len());
        let result = self.stage_all(entries).and_then(|()| self.commit(&mut places));
        self.discard();
        result.map(|()| places)
    }

    fn stage_all(&mut self, entries: &[Entry]) -> Result<(), WriteError> {
        for entry in entries {
            if self.stage(entry, usize::MAX)? == Staged::Full {
                let body = (self.round.body_len() + entry.encoded_len()) as u64;
                return Err(self.too_large(body));
            }
        }
        Ok(())
    }

    /// Writes an empty round, which proves that the previous round was synced, unless that one was empty too. Call this
    /// after 20 ms without writes. Returns whether a round was written.
    ///
    /// # Errors
    /// [`WriteError::Fatal`].
    pub fn write_idle_round(&mut self) -> Result<bool, WriteError> {
        self.check_poison()?;
        if self.last_is_empty || self.round.entries() > 0 {
            return Ok(false);
        }
        self.write_empty()
    }

    /// Reuses a released file as a spare, or deletes it. Call this once no new reads of it are expected.
    ///
    /// # Errors
    /// Fails on an I/O error. The next start retries.
    pub fn give_back(&self, file: u64) -> io::Result<()> {
        self.stock.give_back(file, self.files.remove(file))
    }

    /// Erases old data from recycled files. Call this when they will not be overwritten soon, so that deleted events
    /// leave the disk.
    ///
    /// # Errors
    /// [`WriteError::Fatal`].
    pub fn forget_leftovers(&mut self) -> Result<(), WriteError> {
        self.forget_leftovers_in_file()?;
        self.stock.forget_used()
    }

    /// Erases old data from the current file only.
    pub(crate) fn forget_leftovers_in_file(&mut self) -> Result<(), WriteError> {
        self.check_poison()?;
        let result = self.clean_file();
        self.poisoned_by(result)
    }

    fn clean_file(&mut self) -> Result<(), WriteError> {
        let Some(current) = self.current.as_mut().filter(|current| current.has_leftovers) else {
            return Ok(());
        };
        let zeroed = current.file.zero(current.at, current.len.saturating_sub(current.at));
        match zeroed.and_then(|()| current.file.sync_data()) {
            Ok(()) => current.has_leftovers = false,
            // Zeroing can itself need space. Ignore a full disk, so as not to block work that frees space.
            Err(error) if is_full(&error) => {}
            Err(error) => return Err(WriteError::Fatal(error)),
        }
        Ok(())
    }

    /// Creates zeroed spare files until the pool is full.
    ///
    /// # Errors
    /// [`WriteError::NoSpace`], which may be temporary, or [`WriteError::Fatal`].
    pub fn prepare(&mut self) -> Result<(), WriteError> {
        self.check_poison()?;
        let result = self.stock.fill(100);
        self.poisoned_by(result)
    }

    /// Adds an entry to the round that [`Volume::commit`] writes, unless the round would exceed `limit` bytes.
    pub(crate) fn stage(&mut self, entry: &Entry, limit: usize) -> Result<Staged, WriteError> {
        self.check_poison()?;
        let len = entry.encoded_len();
        if padded_round(len as u64) > longest_round(self.config.file_bytes) {
            return Err(self.too_large(len as u64));
        }
        let body = self.round.body_len() + len;
        let fits = padded_round(body as u64) <= longest_round(self.config.file_bytes);
        if self.round.entries() > 0 && (body > limit || !fits) {
            return Ok(Staged::Full);
        }
        let shard = entry.shard();
        let tail = self.staged_tails.get(&shard).or_else(|| self.tails.get(&shard)).map(|tail| tail.seq);
        match entry {
            Entry::Frame(frame) => {
                let found = frame.header.seq;
                // A tail of 0 means an empty or fully truncated log, which may start at any seq.
                if let Some(last) = tail.filter(|last| *last > Seq::ZERO)
                    && found != last.next()
                {
                    return Err(WriteError::OutOfOrder { shard, last, found });
                }
                let at = self.round.push(entry);
                let place = Some(Place { file: 0, at, len: len as u32 });
                self.staged_tails.insert(shard, Tail { seq: frame.header.last_seq(), place });
                self.staged.push(Some((at, len as u32)));
            }
            Entry::Truncation { from, .. } => {
                if tail.is_some_and(|last| *from <= last) {
                    self.staged_tails.insert(shard, Tail { seq: from.prev(), place: None });
                }
                self.round.push(entry);
                self.staged.push(None);
            }
            Entry::Moved(frame) => {
                let at = self.round.push(entry);
                let len = frame.encoded_len() as u32;
                // Track the new location of the log's last frame, because replay points refer to it.
                if tail == Some(frame.header.last_seq()) {
                    let place = Some(Place { file: 0, at, len });
                    self.staged_tails.insert(shard, Tail { seq: frame.header.last_seq(), place });
                }
                self.staged.push(Some((at, len)));
            }
            Entry::Promise(_) | Entry::Doubt { .. } | Entry::Applied { .. } => {
                if let Entry::Promise(promise) = entry {
                    self.staged_promises.push(*promise);
                }
                if let Entry::Doubt { shard, from } = entry {
                    self.staged_doubts.push((*shard, *from));
                    self.is_plain = false;
                }
                self.round.push(entry);
                self.staged.push(None);
            }
        }
        Ok(Staged::Added)
    }

    /// Returns whether the last round is empty, which proves that the one before it was synced.
    pub(crate) fn is_proven(&self) -> bool {
        self.last_is_empty
    }

    /// Returns whether the current file has space for `bytes` more bytes.
    pub(crate) fn has_room_in_file(&self, bytes: u64) -> bool {
        self.current.as_ref().is_some_and(|current| current.at + bytes < current.len)
    }

    pub(crate) fn staged_bytes(&self) -> usize {
        self.round.body_len()
    }

    /// Writes and syncs the staged round, and appends each entry's location to `locations`. After
    /// [`WriteError::NoSpace`] the round stays staged for a retry.
    pub(crate) fn commit(&mut self, places: &mut Vec<Option<Place>>) -> Result<(), WriteError> {
        self.check_poison()?;
        if self.round.entries() == 0 {
            return Ok(());
        }
        let len = self.round.padded_len();
        // One block stays free for the empty round that follows this one.
        if self.current.as_ref().is_none_or(|current| current.at + len + BLOCK as u64 > current.len) {
            let result = self.roll();
            self.poisoned_by(result)?;
            self.stock.file_filled();
        }
        let (file, start) = self.write_staged()?;
        self.last_is_empty = false;
        places.extend(
            self.staged.iter().map(|staged| staged.map(|(at, len)| Place { file, at: start + at, len })),
        );
        let placed = |place: Place| Place { file, at: start + place.at, ..place };
        let tails = self.staged_tails.drain();
        self.tails.extend(tails.map(|(shard, tail)| (shard, Tail { place: tail.place.map(placed), ..tail })));
        for promise in self.staged_promises.drain(..) {
            self.promise_hidden.remove(&promise.shard);
            self.promises.insert(promise.shard, promise);
        }
        for (shard, from) in self.staged_doubts.drain(..) {
            match from {
                Some(from) => self.doubts.insert(shard, from),
                None => self.doubts.remove(&shard),
            };
        }
        self.discard();
        Ok(())
    }

    /// Discards the staged round.
    pub(crate) fn discard(&mut self) {
        self.round.clear();
        self.staged.clear();
        self.staged_tails.clear();
        self.staged_promises.clear();
        self.staged_doubts.clear();
    }

    fn too_large(&self, body: u64) -> WriteError {
        WriteError::TooLarge { bytes: padded_round(body), max: longest_round(self.config.file_bytes) }
    }

    /// Writes an empty round if the file has space, which it always has after a non-empty round.
    fn write_empty(&mut self) -> Result<bool, WriteError> {
        let room = self.current.as_ref().is_some_and(|current| current.at + BLOCK as u64 <= current.len);
        if !room {
            return Ok(false);
        }
        self.discard();
        self.write_staged()?;
        self.last_is_empty = true;
        Ok(true)
    }

    /// Writes and syncs the round at the current position. Returns the file number and the round's offset.
    fn write_staged(&mut self) -> Result<(u64, u64), WriteError> {
        let Some(current) = &mut self.current else {
            return Err(WriteError::Fatal(io::Error::other("no file to write to")));
        };
        let zeroed = if self.round.needs_zeroed_space() {
            current.file.zero(current.at, self.round.padded_len()).and_then(|()| current.file.sync_data())
        } else {
            Ok(())
        };
        let bytes = self.round.seal(&self.identity.secret, current.generation, self.next_round, current.at);
        // A misaligned write would silently go through the page cache.
        debug_assert!(current.at.is_multiple_of(BLOCK as u64) && bytes.as_ptr().align_offset(BLOCK) == 0);
        let begun = Instant::now();
        let written = zeroed.and_then(|()| current.file.write_at(bytes, current.at));
        if let Err(error) = &written
            && is_full(error)
        {
            // A copy-on-write file system can run out of space here. These blocks hold no acknowledged data.
            return Err(WriteError::NoSpace);
        }
        let wrote = begun.elapsed();
        let synced = written.and_then(|()| current.file.sync_data());
        let whole = begun.elapsed();
        self.stock.wrote_round(bytes.len() as u64, whole, current.len.saturating_sub(current.at));
        let start = current.at;
        if synced.is_ok() {
            current.at += bytes.len() as u64;
            self.next_round += 1;
            if let Some(open) = self.files.get(current.number) {
                open.set_synced(current.at);
            }
        }
        let number = current.number;
        self.poisoned_by(synced.map_err(WriteError::Fatal))?;
        if let Some(watch) = self.watch.as_ref().filter(|_| !self.staged.is_empty()) {
            watch(RoundTime { whole, sync: whole - wrote });
        }
        Ok((number, start))
    }

    /// Switches to a new file. Its header is synced before the rename, and the rename before the first round.
    fn roll(&mut self) -> Result<(), WriteError> {
        let stocked = self.stock.take()?;
        self.roll_to(stocked)?;
        self.lent = Lent::No;
        Ok(())
    }

    fn roll_to(&mut self, stocked: String) -> Result<(), WriteError> {
        self.clean_file()?;
        let header = FileHeader {
            number: self.next_file,
            generation: self.next_file,
            first_round: self.next_round,
            len: self.config.file_bytes,
            released: self.released.clone(),
        };
        let name = file_name(header.number);
        let opened = self.files.open().sparing(|| self.disk.open(&stocked));
        let begun = opened.and_then(|file| {
            file.write_at(&header.blocks(&self.identity.secret), 0)?;
            file.sync_data()?;
            self.disk.rename(&stocked, &name)
        });
        match begun {
            Err(error) if is_full(&error) || is_out_of_files(&error) => {
                self.stock.put_back(stocked);
                return Err(WriteError::NoSpace);
            }
            other => other.map_err(WriteError::Fatal)?,
        }
        self.disk.sync_dir().map_err(WriteError::Fatal)?;
        // Reopen the file under its final name.
        let file =
            self.files.open().sparing(|| self.disk.open_for_rounds(&name)).map_err(WriteError::Fatal)?;
        let (number, at) = (header.number, header.end());
        self.files.add(number, at);
        self.first_rounds.insert(number, header.first_round);
        self.next_file += 1;
        if let Some(replay_point) = self.replay_point_at(&header) {
            self.replay_points.made(replay_point);
        }
        let (generation, len, has_leftovers) =
            (header.generation, self.config.file_bytes, has_leftovers(&stocked));
        self.current = Some(Position { number, generation, file, at, len, has_leftovers });
        Ok(())
    }

    /// Returns the replay point at the start of a new file, or `None` if the volume is damaged or a tail's location is
    /// unknown.
    fn replay_point_at(&self, header: &FileHeader) -> Option<ReplayPoint> {
        // Include fully truncated logs, so that recovery from this point does not treat their old frames as valid.
        let placed = |(shard, tail): (&ShardId, &Tail)| match tail.seq {
            Seq::ZERO => Some((*shard, EMPTY_LOG)),
            seq => Some((*shard, (seq, tail.place?))),
        };
        let tails = self.tails.iter().map(placed).collect::<Option<BTreeMap<_, _>>>();
        let tails = tails.filter(|_| self.is_plain)?;
        Some(ReplayPoint {
            first_file: self.first_file,
            file: header.number,
            generation: header.generation,
            first_round: header.first_round,
            tails,
            promises: self.promises.clone(),
        })
    }

    /// Releases compacted files and rolls to a new file. Their live frames must have been rewritten, and the index
    /// flushed.
    ///
    /// First rewrites each shard's last promise, log end, doubt and `applied` seq. `files` pairs each file with the
    /// last round seen in it; if it is empty, the volume only rolls. Returns the files that could be released, which
    /// the caller recycles once they have no readers.
    ///
    /// # Errors
    /// See [`WriteError`]. After [`WriteError::NoSpace`] nothing is released.
    pub fn release(
        &mut self,
        files: &[(u64, u64)],
        applied: &[(ShardId, Seq)],
    ) -> Result<Vec<u64>, WriteError> {
        self.check_poison()?;
        let (mut released, mut gone) = (self.released.clone(), Vec::new());
        for &(file, last_round) in files {
            // Frames in an unseen round were not rewritten, and a promise hidden by damage cannot be rewritten.
            let rounds = self.rounds_of(file).filter(|rounds| rounds.1 == last_round);
            if self.promise_hidden.is_empty() && rounds.is_some_and(|rounds| released.add(file, rounds)) {
                gone.push(file);
            }
        }
        if gone.is_empty() && !files.is_empty() {
            return Ok(gone);
        }
        // A round that is waiting for disk space keeps waiting.
        let waiting = self.set_aside();
        let done = self.release_beside(released, applied);
        self.take_up(waiting);
        done?;
        if !gone.is_empty() {
            self.stock.files_released();
        }
        for file in &gone {
            self.first_rounds.remove(file);
        }
        Ok(gone)
    }

    fn release_beside(&mut self, released: Released, applied: &[(ShardId, Seq)]) -> Result<(), WriteError> {
        let promises = self.promises.values().map(|promise| Entry::Promise(*promise));
        let ends = self.tails.iter().filter(|_| rules::must_restate_ends());
        let ends = ends.map(|(shard, tail)| (*shard, tail.seq.next()));
        let ends = ends.map(|(shard, from)| Entry::Truncation { shard, from });
        let doubts =
            self.doubts.iter().map(|(shard, from)| Entry::Doubt { shard: *shard, from: Some(*from) });
        let applied =
            applied.iter().map(|(shard, through)| Entry::Applied { shard: *shard, through: *through });
        let restated: Vec<Entry> = promises.chain(ends).chain(doubts).chain(applied).collect();
        for entries in restated.chunks(RESTATED_AT_ONCE) {
            match self.write_round(entries) {
                Err(WriteError::NoSpace) => self.roll_to_release().and_then(|()| self.write_round(entries)),
                written => written,
            }?;
        }
        let before = std::mem::replace(&mut self.released, released);
        self.roll_to_release().inspect_err(|_| self.released = before)
    }

    /// Returns files to compact although they are live. The header has almost no space left for released ranges, and
    /// releasing these files merges two ranges.
    pub fn in_the_way(&self) -> Option<RangeInclusive<u64>> {
        self.released.between_closest()
    }

    /// Returns the last seq of each known shard's log; 0 if it was fully truncated.
    pub fn ends(&self) -> BTreeMap<ShardId, Seq> {
        self.tails.iter().map(|(shard, tail)| (*shard, tail.seq)).collect()
    }

    fn roll_to_release(&mut self) -> Result<(), WriteError> {
        let (stocked, lent) = match self.stock.take() {
            Err(WriteError::NoSpace) => (self.stock.lend(0), Lent::Now),
            taken => (taken, Lent::No),
        };
        let rolled = stocked.and_then(|stocked| self.roll_to(stocked));
        self.lent = if rolled.is_ok() { lent } else { self.lent };
        self.poisoned_by(rolled)
    }

    /// Returns the first and last round of a sealed file, or `None` if they are unknown.
    fn rounds_of(&self, file: u64) -> Option<(u64, u64)> {
        let first = *self.first_rounds.get(&file)?;
        if self.current.as_ref().is_none_or(|current| current.number == file) {
            return None;
        }
        let next = self.first_rounds.range(file + 1..).next().map(|(_, round)| *round)?;
        let last = self.released.next_from(first + 1).map_or(next, |released| released.min(next)) - 1;
        Some((first, last))
    }

    fn check_poison(&self) -> Result<(), WriteError> {
        match &self.poison {
            Some((kind, what)) => Err(WriteError::Fatal(io::Error::new(*kind, what.clone()))),
            None => Ok(()),
        }
    }

    fn poisoned_by<T>(&mut self, result: Result<T, WriteError>) -> Result<T, WriteError> {
        if let Err(WriteError::Fatal(error)) = &result {
            self.poison.get_or_insert((error.kind(), error.to_string()));
        }
        result
    }
}
