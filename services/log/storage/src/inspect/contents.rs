//! What the entries of a volume are, added up by file, by shard and by lane.
//!
//! In: the volume's files, in their order. Out: sums for people. Must never decide what stands: that is recovery's.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;

use meridian_types::{Lane, LogEpoch, Offset, Seq, ShardId, TenantId};

use crate::aligned::BLOCK;
use crate::frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind};
use crate::identity::Secret;
use crate::index::AppliedMark;
use crate::place::Place;
use crate::record::Record;
use crate::volume::{Released, ScannedEntry, ScannedFile, ScannedRound};

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Contents {
    /// The files, in their order.
    pub files: Vec<FileContents>,
    /// What each shard has, truncated frames among it where it says so.
    pub shards: BTreeMap<ShardId, ShardContents>,
    /// Which offsets of each lane are there.
    pub lanes: BTreeMap<Lane, LaneContents>,
    /// Frames that were damaged before they were written: their round is whole, and they are not.
    pub spoilt: Vec<(ShardId, Seq, Place)>,
    /// The files that are gone with reason, as the newest header says.
    released: Released,
}

/// A file of the volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileContents {
    /// Its number.
    pub number: u64,
    /// Which use of its bytes this is. None: nothing in it tells.
    pub generation: Option<u64>,
    /// Its length.
    pub bytes: u64,
    /// It was longer when it was made.
    pub is_cut: bool,
    /// Where its last round ends.
    pub used: u64,
    /// The first and the last round in it.
    pub rounds: Option<(u64, u64)>,
    /// How many frames are in it.
    pub frames: u64,
    /// How many records.
    pub records: u64,
}

/// What a volume has of a shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardContents {
    /// The lowest seq.
    pub first: Seq,
    /// The epochs of its frames, each with its first seq; those that were truncated are left out.
    pub epochs: Vec<(LogEpoch, Seq)>,
    /// Frames that are stored, truncated ones and those that were stored again among them.
    pub frames: u64,
    /// Their bytes.
    pub bytes: u64,
    /// How often it was truncated.
    pub truncations: u64,
    /// Frames that were stored again: in the place of damaged ones, or out of a file that was to go.
    pub moved: u64,
    /// Whether the frame up to which the index has applied the log is the one that the index knows; none: it was not met.
    pub fits_index: Option<bool>,
    last: Seq,
    /// Frames of events that may still be truncated: where their lanes ended before them.
    tail: VecDeque<(Seq, Lane, Offset)>,
}

/// What a volume has of a lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LaneContents {
    /// The shard that it lives in.
    pub shard: ShardId,
    /// Whose stream it is.
    pub tenant: TenantId,
    /// The first offset.
    pub start: Offset,
    /// The offset after the last one.
    pub end: Offset,
}

impl LaneContents {
    /// Empty, where this frame begins.
    fn before(header: &FrameHeader) -> Self {
        Self {
            shard: header.shard_id(),
            tenant: header.tenant,
            start: header.base_offset,
            end: header.base_offset,
        }
    }
}

impl Contents {
    /// Takes in a file. `marks`: how far the index has applied each shard.
    pub fn add(
        &mut self,
        number: u64,
        bytes: &[u8],
        secret: &Secret,
        marks: &BTreeMap<ShardId, AppliedMark>,
    ) {
        let scanned = ScannedFile::of(bytes, secret, number);
        let header = scanned.header.ok();
        if let Some(header) = &header {
            self.released = header.released.clone();
        }
        let rounds = &scanned.rounds;
        let mut file = FileContents {
            number,
            generation: header
                .as_ref()
                .map(|header| header.generation)
                .or(rounds.first().map(|round| round.header.generation)),
            bytes: bytes.len() as u64,
            is_cut: header.is_some_and(|header| header.len > bytes.len() as u64),
            used: rounds.last().map_or(BLOCK as u64, ScannedRound::end).min(bytes.len() as u64),
            rounds: rounds
                .first()
                .zip(rounds.last())
                .map(|(first, last)| (first.header.number, last.header.number)),
            frames: 0,
            records: 0,
        };
        for round in rounds {
            for entry in &round.entries {
                match entry {
                    ScannedEntry::Frame { header, place, is_moved, .. } => {
                        file.frames += 1;
                        self.frame(header, *place, *is_moved, marks.get(&header.shard_id()));
                        if round.is_whole && !is_sound(header, *place, bytes) {
                            self.spoilt.push((header.shard_id(), header.seq, *place));
                        }
                    }
                    ScannedEntry::Record(record) => {
                        file.records += 1;
                        self.record(*record);
                    }
                }
            }
        }
        self.files.push(file);
    }

    /// The files that had these rounds and are not there. None: a file that is there has lost them.
    pub fn missing(&self, first: u64, last: u64) -> Vec<RangeInclusive<u64>> {
        let (mut next, mut missing) = (1, Vec::new());
        for file in &self.files {
            missing.extend(self.released.others(next, file.number));
            next = file.number.saturating_add(1);
            match file.rounds {
                Some((begin, end)) if begin < first && last < end => return Vec::new(),
                // What is missing before this one had earlier rounds.
                Some((_, end)) if end < first => missing.clear(),
                Some((begin, _)) if last < begin => break,
                _ => {}
            }
        }
        missing
    }

    fn frame(&mut self, header: &FrameHeader, place: Place, is_moved: bool, mark: Option<&AppliedMark>) {
        let id = header.shard_id();
        let shard = self.shards.entry(id).or_default();
        shard.frames += 1;
        shard.bytes += u64::from(place.len);
        if let Some(mark) = mark.filter(|mark| mark.seq == header.seq) {
            shard.fits_index = Some(mark.chain == header.chain);
        }
        if is_moved {
            shard.moved += 1;
            // The file that it stood in first may be gone, and then this is all that tells of it.
            if shard.first == Seq::ZERO || header.seq < shard.first {
                shard.first = header.seq;
            }
            if header.kind == FrameKind::Events {
                let known = self.lanes.entry(header.lane()).or_insert(LaneContents::before(header));
                (known.start, known.end) =
                    (known.start.min(header.base_offset), known.end.max(header.next_offset()));
            }
            return;
        }
        if header.seq <= shard.last {
            // Only a truncation lets a log go back: its record is damaged.
            self.truncate(id, header.seq);
        }
        let shard = self.shards.entry(id).or_default();
        shard.last = header.seq;
        if shard.first == Seq::ZERO {
            shard.first = header.seq;
        }
        if shard.epochs.last().is_none_or(|(epoch, _)| *epoch != header.log_epoch) {
            shard.epochs.push((header.log_epoch, header.seq));
        }
        if header.kind != FrameKind::Events {
            return;
        }
        let lane = header.lane();
        let known = self.lanes.entry(lane).or_insert(LaneContents::before(header));
        // What is applied was committed, and is never truncated.
        if mark.is_none_or(|mark| mark.seq < header.seq) {
            shard.tail.push_back((header.seq, lane, known.end));
        }
        known.end = header.next_offset();
    }

    fn record(&mut self, record: Record) {
        match record {
            Record::Truncation { shard, from } => {
                self.shards.entry(shard).or_default().truncations += 1;
                self.truncate(shard, from);
            }
            Record::Applied { shard, through } => {
                let tail = &mut self.shards.entry(shard).or_default().tail;
                while tail.pop_front_if(|(seq, _, _)| *seq <= through).is_some() {}
            }
            Record::Promise(_) | Record::Moved { .. } | Record::Doubt { .. } => {}
        }
    }

    fn truncate(&mut self, shard: ShardId, from: Seq) {
        let shard = self.shards.entry(shard).or_default();
        while shard.epochs.pop_if(|(_, first)| *first >= from).is_some() {}
        while let Some((_, lane, end)) = shard.tail.pop_back_if(|(seq, _, _)| *seq >= from) {
            match self.lanes.get_mut(&lane) {
                Some(known) if known.start < end => known.end = end,
                _ => _ = self.lanes.remove(&lane),
            }
        }
        shard.last = shard.last.min(from.prev());
        // Not by `last`: frames that were stored again do not count for that.
        if from <= shard.first {
            shard.first = Seq::ZERO;
        }
    }
}

/// Whether a frame's payload is what its header says. Its place may reach past a file that was cut off.
fn is_sound(header: &FrameHeader, place: Place, file: &[u8]) -> bool {
    let from = place.at as usize + FRAME_HEADER_BYTES;
    let payload = file.get(from..place.at as usize + place.len as usize);
    payload.is_some_and(|payload| crc32c::crc32c(payload) == header.payload_crc)
}
