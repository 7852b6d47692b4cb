//! Recovery: from the bytes of a volume to what stands.
//!
//! In: a disk. Out: what each shard has, where the next round goes, and what is damaged. It writes nothing: a folder
//! that it refuses is left as it was.
//!
//! Round n+1 is written only after round n is synced. So a header of round n+1, or a file that was rolled to, proves
//! that all rounds up to n were whole on the disk once: if one is not now, that is corruption, and what can be told of
//! it is kept and the rest reported. Only where nothing follows was a write cut off: that round was never acknowledged,
//! and goes as a whole.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use meridian_types::{Seq, ShardId, counted};

use super::error::VolumeError;
use super::file::{FileHeader, FileHeaderError, file_name};
use super::files::Files;
use super::released::Released;
use super::replay::{RecoveredShard, Replay};
use super::replay_point::{EMPTY_LOG, ReplayPoint};
use super::told::Told;
use crate::aligned::{AlignedBuf, BLOCK, to_blocks};
use crate::disk::{Disk, DiskFile};
use crate::frame::{FRAME_HEADER_BYTES, FrameError, FrameHeader};
use crate::identity::Secret;
use crate::place::Place;
use crate::record::{Promise, RECORD_BYTES, RECORD_KIND_MIN, Record, RecordError};
use crate::round::{ROUND_HEADER_BYTES, RoundError, RoundHeader, Seed};

/// What recovery found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recovered {
    /// What each shard has.
    pub shards: BTreeMap<ShardId, RecoveredShard>,
    /// The last promise of each shard.
    pub promises: BTreeMap<ShardId, Promise>,
    /// What is damaged; empty on a sound disk.
    pub damage: Vec<Damage>,
    /// Some of the damage hides what it held: promises, truncations and shards that turn up nowhere else may have been there.
    pub hidden: bool,
    /// How many whole rounds were read.
    pub rounds: u64,
    /// How many files were not read, for the index has all that is in them.
    pub files_passed: usize,
    /// The round that was cut off by the end of the last process, if any: it was never acknowledged.
    pub torn: Option<TornTail>,
}

/// A last round that was not whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TornTail {
    /// In which file.
    pub file: u64,
    /// Where it began.
    pub at: u64,
    /// How long it was to be, as far as that is known.
    pub bytes: u64,
}

/// A range of a volume that was whole on the disk once and is not now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// In which file.
    pub file: u64,
    /// From which byte.
    pub at: u64,
    /// What was there.
    pub what: DamageKind,
}

/// What was there before it was damaged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DamageKind {
    /// A file's header block. The rounds in the file were read none the less.
    FileHeader,
    /// Rounds of which nothing can be told, the file that held them included.
    Rounds {
        /// The first of them.
        first: u64,
        /// The last of them.
        last: u64,
    },
    /// A round whose header is whole.
    Round {
        /// Its number.
        number: u64,
        /// The frames in it that are damaged. The other ones are kept.
        frames: Vec<(ShardId, Seq)>,
        /// Whether there were entries of which nothing can be told.
        hidden: bool,
    },
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.what {
            DamageKind::FileHeader => f.write_str("the header")?,
            DamageKind::Rounds { first, last } => write!(f, "rounds {first} to {last}")?,
            DamageKind::Round { number, frames, hidden } => {
                write!(f, "{} of round {number}", counted(frames.len(), "frame"))?;
                for (at, (shard, seq)) in frames.iter().enumerate() {
                    write!(f, "{} {shard} at {seq}", if at == 0 { ":" } else { "," })?;
                }
                if *hidden {
                    f.write_str(", and any other data in that round")?;
                }
            }
        }
        write!(f, ", in file {} starting at byte {}", self.file, self.at)
    }
}

/// Where the next round goes.
pub(super) struct Position {
    pub number: u64,
    pub generation: u64,
    pub file: Arc<dyn DiskFile>,
    pub at: u64,
    pub len: u64,
    /// Behind that there may be what released files have left.
    pub has_leftovers: bool,
}

pub(super) struct Outcome {
    pub recovered: Recovered,
    pub files: Arc<Files>,
    /// `None`: roll to a new file first.
    pub position: Option<Position>,
    pub next_round: u64,
    pub last_is_empty: bool,
    /// The last file has frames that were not stored before.
    pub has_new_frames: bool,
    /// The first round of each file, as far as that is known.
    pub first_rounds: BTreeMap<u64, u64>,
    pub released: Released,
}

/// Something that is no whole round, until it is known whether a round follows.
struct Pending {
    file: u64,
    at: u64,
    /// A round whose header is whole, and what there is of its entries.
    bad: Option<(RoundHeader, Vec<u8>)>,
}

pub(super) struct Recovery<'a> {
    secret: &'a Secret,
    files: Files,
    replay: Replay<'a>,
    recovered: Recovered,
    /// The number of the next whole round.
    expected: u64,
    pending: Option<Pending>,
    last_is_empty: bool,
    /// Of the file that is read.
    has_new_frames: bool,
    first_rounds: BTreeMap<u64, u64>,
    released: Released,
    /// Sees each file that is read, and its bytes.
    onlooker: &'a dyn Fn(u64, &[u8]),
}

impl<'a> Recovery<'a> {
    /// Reads the files `numbers` (rising) of a volume; from `replay_point` on where that holds.
    pub fn run(
        disk: &Arc<dyn Disk>,
        secret: &'a Secret,
        numbers: &[u64],
        released: &Released,
        replay_point: Option<&ReplayPoint>,
        applied_from: &'a dyn Fn(ShardId) -> Seq,
        onlooker: &'a dyn Fn(u64, &[u8]),
    ) -> Result<Outcome, VolumeError> {
        let new = || Self {
            secret,
            files: Files::new(Arc::clone(disk)),
            replay: Replay::new(applied_from),
            recovered: Recovered::default(),
            expected: 1,
            pending: None,
            last_is_empty: false,
            has_new_frames: false,
            first_rounds: BTreeMap::new(),
            released: released.clone(),
            onlooker,
        };
        let mut this = new();
        let replay_point = replay_point.filter(|replay_point| replay_point.is_covered(applied_from));
        if replay_point.is_some_and(|replay_point| this.pass(replay_point, numbers).is_none()) {
            this = new();
        }
        let mut position = None;
        let mut buf = AlignedBuf::with_capacity(0);
        for number in &numbers[this.recovered.files_passed..] {
            position = this.file(*number, &mut buf)?;
        }
        if let Some(position) = &mut position {
            let name = file_name(position.number);
            let opened = this.files.open().sparing(|| disk.open_for_rounds(&name));
            position.file = opened.map_err(|source| VolumeError::Io { action: "open", name, source })?;
        }
        Ok(this.finish(position))
    }

    /// Takes the files before a replay point as read, if they are there and it is of this volume. None: something is not as it says.
    fn pass(&mut self, replay_point: &ReplayPoint, numbers: &[u64]) -> Option<()> {
        let count = numbers.iter().position(|number| *number == replay_point.file)?;
        // Of those that the replay point knows none is missing but what was released since.
        let known =
            (replay_point.first_file..=replay_point.file).filter(|file| !self.released.has_file(*file));
        if !known.eq(numbers[..=count].iter().copied()) {
            return None;
        }
        for number in &numbers[..count] {
            let header = self.header(*number)?;
            self.first_rounds.insert(*number, header.first_round);
            self.files.add(*number, header.len - header.len % BLOCK as u64);
        }
        let header = self.header(replay_point.file)?;
        if (header.generation, header.first_round) != (replay_point.generation, replay_point.first_round) {
            return None;
        }
        for (shard, (seq, place)) in &replay_point.tails {
            if (*seq, *place) == EMPTY_LOG {
                self.replay.begin_empty(*shard);
                continue;
            }
            let header = read_header(&self.files, *place)?;
            if (header.shard_id(), header.last_seq()) != (*shard, *seq) {
                return None;
            }
            self.replay.begin_after(header, *place);
        }
        for promise in replay_point.promises.values() {
            self.replay.record(Record::Promise(*promise), &|_| None);
        }
        self.expected = replay_point.first_round;
        self.recovered.files_passed = count;
        Some(())
    }

    /// The header of a file that has it and its length.
    fn header(&self, number: u64) -> Option<FileHeader> {
        let file = self.files.open().get(number).ok()?;
        let header = FileHeader::read(&*file, self.secret, number)?;
        (file.len().ok()? == header.len).then_some(header)
    }

    /// Reads a file; where the next round would go if it is the last one.
    fn file(&mut self, number: u64, buf: &mut AlignedBuf) -> Result<Option<Position>, VolumeError> {
        let name = file_name(number);
        let io = |action| {
            let name = name.clone();
            move |source| VolumeError::Io { action, name, source }
        };
        let file = self.files.open().get(number).map_err(io("open"))?;
        // An earlier process may have ended between a write and its sync: what is read next must be durable.
        file.sync_data().map_err(io("sync"))?;
        let len = file.len().map_err(io("read"))?;
        buf.set_len((len - len % BLOCK as u64) as usize);
        file.read_at_uncached(buf.bytes_mut(), 0).map_err(io("read"))?;
        (self.onlooker)(number, buf.bytes());
        self.files.add(number, buf.len() as u64);

        let header = match FileHeader::find(buf.bytes(), self.secret, number) {
            Ok(header) => header,
            Err(FileHeaderError::Newer(version)) => {
                return Err(VolumeError::Newer { name, what: format!("on-disk format {version}") });
            }
            Err(FileHeaderError::Damaged) => {
                self.damaged(number, 0, DamageKind::FileHeader);
                self.headless(number, buf.bytes())?;
                return Ok(None);
            }
        };
        self.first_rounds.insert(number, header.first_round);
        self.proven(header.first_round, number, 0);
        self.has_new_frames = false;
        self.rounds(number, header.generation, header.end() as usize, buf.bytes())?;
        let at = match &self.pending {
            Some(pending) => pending.at,
            None => buf.len() as u64,
        };
        // A file that has lost its end is read, but no longer written.
        let whole = header.len == len;
        let (generation, len) = (header.generation, header.len);
        let mut rest = buf.bytes().chunks(BLOCK).skip(at as usize / BLOCK);
        let has_leftovers = !self.released.is_empty() && rest.any(|block| *block != [0; BLOCK]);
        Ok(whole.then_some(Position { number, generation, file, at, len, has_leftovers }))
    }

    /// Reads a file whose header is damaged. The file was rolled to, so all before it was synced; its generation is its number.
    fn headless(&mut self, number: u64, bytes: &[u8]) -> Result<(), VolumeError> {
        let mut blocks = bytes.chunks_exact(BLOCK).zip(0u64..);
        let is_round = |(block, i): (&[u8], u64)| {
            RoundHeader::decode(block, self.secret, number, i * BLOCK as u64).is_ok()
        };
        if blocks.any(is_round) {
            return self.rounds(number, number, BLOCK, bytes);
        }
        let next = self.next_number();
        self.proven(next, number, 0);
        self.hide();
        Ok(())
    }

    fn rounds(&mut self, file: u64, generation: u64, mut at: usize, bytes: &[u8]) -> Result<(), VolumeError> {
        let seed = Seed::new(self.secret, generation);
        while at < bytes.len() {
            let header = match RoundHeader::decode(&bytes[at..], self.secret, generation, at as u64) {
                Ok(header) if header.number >= self.next_number() => header,
                Err(RoundError::Version(version)) => {
                    let what = format!("round version {version}");
                    return Err(VolumeError::Newer { name: file_name(file), what });
                }
                Ok(_) | Err(RoundError::NotARound) => {
                    self.pending.get_or_insert(Pending { file, at: at as u64, bad: None });
                    at += BLOCK;
                    continue;
                }
            };
            self.proven(header.number, file, at as u64);
            let body_at = at + ROUND_HEADER_BYTES;
            let body_end = body_at.saturating_add(header.body_len as usize).min(bytes.len());
            let body = &bytes[body_at..body_end];
            if body.len() == header.body_len as usize && seed.crc(body) == header.body_crc {
                let damage = self.entries(file, body_at as u64, body, Told::All)?;
                if damage.1 {
                    self.hide();
                }
                if damage != (Vec::new(), false) {
                    // Damaged before it was written, in memory: the round's CRC is right and an entry's is not.
                    let what =
                        DamageKind::Round { number: header.number, frames: damage.0, hidden: damage.1 };
                    self.damaged(file, at as u64, what);
                }
                self.expected = header.number + 1;
                self.recovered.rounds += 1;
                self.last_is_empty = header.entries == 0;
            } else {
                let bad = Some((header, body.to_vec()));
                self.pending = Some(Pending { file, at: at as u64, bad });
            }
            at += header.padded_len() as usize;
        }
        Ok(())
    }

    /// The least number that a round found from here on may have.
    fn next_number(&self) -> u64 {
        match &self.pending {
            Some(Pending { bad: Some((header, _)), .. }) => header.number + 1,
            _ => self.expected,
        }
    }

    /// Round `number`, or a roll for it, was found at (file, at): all rounds before it were synced.
    fn proven(&mut self, number: u64, file: u64, at: u64) {
        let mut from = (file, at);
        if let Some(pending) = self.pending.take() {
            from = (pending.file, pending.at);
            // A round whose number the next file uses again failed to be written, and was never acknowledged.
            if let Some((header, body)) = pending.bad.filter(|(header, _)| header.number < number) {
                self.hide_rounds(header.number, from);
                let body_at = pending.at + ROUND_HEADER_BYTES as u64;
                let seed = Seed::new(self.secret, header.generation);
                let told = Told::by_damaged(&header, seed, &body);
                // The header is whole, so no entry is of a newer version than the round was when it was replayed
                // last; an entry that claims to be is damage.
                let (frames, mut hidden) =
                    self.entries(pending.file, body_at, &body, told).unwrap_or((Vec::new(), true));
                hidden |= told == Told::Some;
                if hidden {
                    self.hide();
                }
                self.damaged(from.0, from.1, DamageKind::Round { number: header.number, frames, hidden });
                self.expected = header.number + 1;
                from.1 += header.padded_len();
            }
        }
        self.hide_rounds(number, from);
    }

    /// Reports the rounds from the expected one up to `before` as lost without a trace, but for those that were released.
    fn hide_rounds(&mut self, before: u64, (file, at): (u64, u64)) {
        while self.expected < before {
            if let Some(last) = self.released.last_with(self.expected) {
                self.expected = last + 1;
                continue;
            }
            let end = self.released.next_from(self.expected).map_or(before, |next| next.min(before));
            self.damaged(file, at, DamageKind::Rounds { first: self.expected, last: end - 1 });
            self.hide();
            self.expected = end;
        }
    }

    fn hide(&mut self) {
        self.recovered.hidden = true;
        self.replay.hidden();
    }

    fn damaged(&mut self, file: u64, at: u64, what: DamageKind) {
        self.recovered.damage.push(Damage { file, at, what });
    }

    /// Walks the entries of a round by their own headers. The damaged frames, and whether the walk had to stop: also where what a released file
    /// has left may be in the place of an entry, unless that is news of its shard.
    fn entries(
        &mut self,
        file: u64,
        body_at: u64,
        body: &[u8],
        told: Told,
    ) -> Result<(Vec<(ShardId, Seq)>, bool), VolumeError> {
        let mut damaged = Vec::new();
        let mut at = 0;
        // What the record before has announced.
        let mut moved: Option<(ShardId, Seq)> = None;
        let newer = |what: String| VolumeError::Newer { name: file_name(file), what };
        let is_mixed = told == Told::Some && !self.released.is_empty();
        while let Some(kind) = body.get(at) {
            let rest = &body[at..];
            let files = &self.files;
            let read = |place: Place| read_header(files, place);
            if *kind < RECORD_KIND_MIN {
                let header = match FrameHeader::decode(rest) {
                    Ok(header) if header.frame_len() <= rest.len() => header,
                    Err(error @ (FrameError::Version(_) | FrameError::Kind(_) | FrameError::Reserved)) => {
                        return Err(newer(error.to_string()));
                    }
                    Ok(_) | Err(_) => return Ok((damaged, true)),
                };
                if is_mixed && !self.replay.is_news(&header) {
                    return Ok((damaged, true));
                }
                let len = header.frame_len();
                // The round's CRC covers the payload too: one pass over the bytes is enough where it is right.
                let good =
                    told == Told::All || crc32c::crc32c(&rest[FRAME_HEADER_BYTES..len]) == header.payload_crc;
                if !good {
                    damaged.push((header.shard_id(), header.seq));
                }
                let place = Place { file, at: body_at + at as u64, len: len as u32 };
                match moved.take() {
                    None => {
                        self.has_new_frames = true;
                        self.replay.frame(header, place, good, &read);
                    }
                    Some(of) if of == (header.shard_id(), header.seq) => {
                        self.replay.moved(header, place, good);
                    }
                    Some(_) => return Ok((damaged, true)),
                }
                at += len;
            } else {
                match Record::decode(rest) {
                    Ok(_) if is_mixed => return Ok((damaged, true)),
                    // Its frame is to follow, and nothing else.
                    Ok(_) if moved.is_some() => return Ok((damaged, true)),
                    Ok(Record::Moved { shard, seq }) => moved = Some((shard, seq)),
                    Ok(record) => self.replay.record(record, &read),
                    Err(error @ RecordError::Unknown { .. }) => return Err(newer(error.to_string())),
                    Err(RecordError::Short(_) | RecordError::Crc) => return Ok((damaged, true)),
                }
                at += RECORD_BYTES;
            }
        }
        Ok((damaged, moved.is_some()))
    }

    fn finish(mut self, position: Option<Position>) -> Outcome {
        if let Some(position) = &position {
            // Nothing follows what is pending: it was cut off. Readers must not see it.
            if let Some(Pending { bad: Some((header, _)), .. }) = &self.pending {
                let (file, at) = (position.number, position.at);
                self.recovered.torn = Some(TornTail { file, at, bytes: header.padded_len() });
            }
            if let Some(open) = self.files.get(position.number) {
                open.set_synced(position.at);
            }
        } else {
            // The last file is not written any more, so what is pending in it will not be overwritten either. Were it
            // taken for torn now, the next file would prove it damaged later: say so at once.
            let next = self.next_number();
            self.proven(next, 0, 0);
        }
        let (shards, promises) = self.replay.finish();
        self.recovered.shards = shards;
        self.recovered.promises = promises;
        Outcome {
            recovered: self.recovered,
            files: Arc::new(self.files),
            position,
            next_round: self.expected,
            last_is_empty: self.last_is_empty,
            has_new_frames: self.has_new_frames,
            first_rounds: self.first_rounds,
            released: self.released,
        }
    }
}

/// Reads a header that replay has met before. What cannot be read is as if it were not there: the log then begins anew.
fn read_header(files: &Files, place: Place) -> Option<FrameHeader> {
    let mut bytes = [0u8; FRAME_HEADER_BYTES];
    files.get(place.file)?.read_at_uncached(&mut bytes, place.at).ok()?;
    FrameHeader::decode(&bytes).ok()
}

/// The longest round that a file of `len` bytes takes: its header, which may be two blocks, and one block for an empty round stay free.
pub(super) fn longest_round(len: u64) -> u64 {
    (len - len % BLOCK as u64).saturating_sub(3 * BLOCK as u64)
}

/// The length on disk of a round with `body` bytes of entries.
pub(super) fn padded_round(body: u64) -> u64 {
    to_blocks(ROUND_HEADER_BYTES as u64 + body)
}
