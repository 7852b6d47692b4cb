//! Lets compaction borrow a file from the reserve when the disk is full.
//!
//! Until space is available again, the borrowed file accepts only entries that free space. Ordinary writes keep
//! waiting; otherwise they would exhaust the reserve.

use std::collections::HashMap;
use std::io;

use meridian_types::{Seq, ShardId};

use super::reserve::Reserve;
use super::{RESTATED_AT_ONCE, Staged, Tail, Volume, padded_round};
use crate::place::Place;
use crate::record::{Entry, Promise, RECORD_BYTES};
use crate::round::RoundBuilder;
use crate::volume::WriteError;

/// 1/16 of a borrowed file stays free for the empty rounds written at startup.
const STARTS_PART: u64 = 16;

/// Whether the current file is borrowed from the reserve, and by which process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lent {
    No,
    /// Borrowed by an earlier process, as inferred from the disk.
    Before,
    /// Borrowed by this process, which may not borrow another.
    Now,
}

impl Lent {
    /// Infers the state of the last file when a volume is opened. A borrowed file has no new frames, and the reserve is
    /// short.
    pub fn before(has_new_frames: bool, reserve: &Reserve) -> io::Result<Self> {
        Ok(if has_new_frames || reserve.leaves_room_for(0)? { Self::No } else { Self::Before })
    }
}

/// A staged round that is set aside while it waits for disk space.
pub(super) struct Waiting {
    round: RoundBuilder,
    staged: Vec<Option<(u64, u32)>>,
    tails: HashMap<ShardId, Tail>,
    promises: Vec<Promise>,
    doubts: Vec<(ShardId, Option<Seq>)>,
}

impl Volume {
    /// Writes entries ahead of a round that is waiting for space, using the current file or, if `may_borrow`, a
    /// borrowed one.
    ///
    /// # Errors
    /// See [`WriteError`]. After [`WriteError::NoSpace`] some entries may have been written.
    pub(crate) fn write_beside(
        &mut self,
        entries: &[Entry],
        may_borrow: bool,
    ) -> Result<Vec<Option<Place>>, WriteError> {
        let waiting = self.set_aside();
        let written = self.write_in_rounds(entries, may_borrow);
        self.take_up(waiting);
        written
    }

    fn write_in_rounds(
        &mut self,
        entries: &[Entry],
        may_borrow: bool,
    ) -> Result<Vec<Option<Place>>, WriteError> {
        let (mut places, limit) = (Vec::with_capacity(entries.len()), self.config.max_round_bytes);
        for entry in entries {
            if self.stage(entry, limit)? == Staged::Full {
                self.commit_beside(&mut places, may_borrow)?;
                self.stage(entry, limit)?;
            }
        }
        self.commit_beside(&mut places, may_borrow)?;
        Ok(places)
    }

    fn commit_beside(&mut self, places: &mut Vec<Option<Place>>, may_borrow: bool) -> Result<(), WriteError> {
        // One file is borrowed for compaction and another to roll to. The records written before that roll must fit in
        // the first.
        let records = self.promises.len() + self.doubts.len() + 2 * self.tails.len();
        let to_say = padded_round((records * RECORD_BYTES) as u64) + self.config.file_bytes / STARTS_PART;
        let is_used_up = self.is_lent()? && !self.has_room_in_file(self.round.padded_len() + to_say);
        let committed = if is_used_up { Err(WriteError::NoSpace) } else { self.commit(places) };
        match committed {
            Err(WriteError::NoSpace) if may_borrow && self.lent != Lent::Now => {
                let next = self.config.file_bytes;
                let lent = self.stock.lend(next).and_then(|stocked| self.roll_to(stocked));
                self.poisoned_by(lent)?;
                self.lent = Lent::Now;
                self.commit(places)
            }
            committed => committed,
        }
    }

    /// Rejects ordinary writes while the current file is borrowed.
    pub(crate) fn check_lent(&mut self) -> Result<(), WriteError> {
        if self.is_lent()? { Err(WriteError::NoSpace) } else { Ok(()) }
    }

    /// Returns whether the current file is still borrowed. The loan ends once the disk has space again.
    fn is_lent(&mut self) -> Result<bool, WriteError> {
        if self.lent != Lent::No && self.stock.reserve().leaves_room_for(0).map_err(WriteError::Fatal)? {
            self.lent = Lent::No;
        }
        Ok(self.lent != Lent::No)
    }

    pub(super) fn set_aside(&mut self) -> Waiting {
        let capacity = self.config.max_round_bytes.min(RESTATED_AT_ONCE * RECORD_BYTES);
        Waiting {
            round: std::mem::replace(&mut self.round, RoundBuilder::new(capacity)),
            staged: std::mem::take(&mut self.staged),
            tails: std::mem::take(&mut self.staged_tails),
            promises: std::mem::take(&mut self.staged_promises),
            doubts: std::mem::take(&mut self.staged_doubts),
        }
    }

    pub(super) fn take_up(&mut self, waiting: Waiting) {
        self.discard();
        let Waiting { round, staged, tails, promises, doubts } = waiting;
        (self.round, self.staged) = (round, staged);
        (self.staged_tails, self.staged_promises, self.staged_doubts) = (tails, promises, doubts);
    }
}
