//! Kafka's transactions in a lane: which are open, and which offsets are of aborted ones.
//!
//! In: batches of transactions and their markers, as frames are applied. Out: the fate of each batch. Every copy of a lane comes to the same by its
//! frames alone. Must never call a batch committed whose marker it has not seen.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use meridian_types::{Hlc, Lane, Offset, ProducerEpoch, ProducerId};

use super::keys::{self, Family};
use super::rows::{Fields, Row, read_row};
use super::{Batch, IndexError, KeyValue, RowError};

/// Markers of a lane that are known when they come again.
const REMEMBERED: usize = 64;

/// What a batch has to do with a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransactionStep {
    /// It has events of one.
    Events(ProducerId, ProducerEpoch),
    /// It is the marker that ends one.
    End {
        /// Whose.
        producer: ProducerId,
        /// Which of its transactions; 0: whichever is open.
        number: i32,
        /// Otherwise it is aborted.
        is_committed: bool,
    },
}

/// What became of a batch's transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Fate {
    /// It is committed, or there is none.
    #[default]
    Committed,
    /// It has not ended yet.
    Open,
    /// Its events are for nobody.
    Aborted,
    /// This copy has gone on without the frames in which it may have ended.
    Unknown,
}

/// A transaction that has not ended in a lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpenTransaction {
    /// Whose.
    pub producer: ProducerId,
    /// In which epoch it began.
    pub epoch: ProducerEpoch,
    /// Its first offset there.
    pub first: Offset,
    /// When that was stored.
    pub since: Hlc,
}

/// A lane's row.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct OpenRow {
    /// By their first offsets.
    pub(super) open: Vec<OpenTransaction>,
    /// The last markers: whose, and with which number.
    pub(super) ended: Vec<(ProducerId, i32)>,
}

/// A transaction that was not committed. Its key says whose it was, and where it ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct AbortedRow {
    pub(super) first: Offset,
    /// Whatever begins before this had ended by then: nobody has to look further for it.
    pub(super) stable: Offset,
    pub(super) is_unknown: bool,
}

impl OpenRow {
    /// The one at a place ends at an offset, and is not committed.
    pub(super) fn abort(
        &mut self,
        place: usize,
        (lane, at): (Lane, Offset),
        is_unknown: bool,
        batch: &mut Batch,
    ) {
        let OpenTransaction { producer, first, .. } = self.open.remove(place);
        let stable = self.open.first().map_or(at, |open| open.first);
        batch.put(
            AbortedRow::FAMILY,
            keys::aborted(lane, at, producer),
            AbortedRow { first, stable, is_unknown }.encode(),
        );
    }
}

/// The rows of lanes that a run of frames changes.
#[derive(Default)]
pub(super) struct TransactionsRun(BTreeMap<Lane, OpenRow>);

impl TransactionsRun {
    /// Adds the batch at an offset of a lane, which was stored then.
    pub fn add(
        &mut self,
        kv: &dyn KeyValue,
        (lane, at, since): (Lane, Offset, Hlc),
        step: TransactionStep,
        batch: &mut Batch,
    ) -> Result<(), IndexError> {
        let row = match self.0.entry(lane) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(open_row(kv, lane)?),
        };
        let place = |row: &OpenRow, producer| row.open.iter().position(|open| open.producer == producer);
        match step {
            TransactionStep::Events(producer, epoch) => {
                if place(row, producer).is_none() {
                    row.open.push(OpenTransaction { producer, epoch, first: at, since });
                }
            }
            TransactionStep::End { producer, number, .. } if row.ended.contains(&(producer, number)) => {}
            TransactionStep::End { producer, number, is_committed } => {
                if number != 0 {
                    row.ended.push((producer, number));
                    row.ended.drain(..row.ended.len().saturating_sub(REMEMBERED));
                }
                match place(row, producer) {
                    Some(place) if is_committed => drop(row.open.remove(place)),
                    Some(place) => row.abort(place, (lane, at), false, batch),
                    None => {}
                }
            }
        }
        Ok(())
    }

    /// Puts the rows into a batch.
    pub fn write(self, batch: &mut Batch) {
        for (lane, row) in self.0 {
            batch.put(OpenRow::FAMILY, keys::open_transactions(lane), row.encode());
        }
    }
}

pub(super) fn open_row(kv: &dyn KeyValue, lane: Lane) -> Result<OpenRow, IndexError> {
    Ok(read_row(kv, &keys::open_transactions(lane))?.unwrap_or_default())
}

/// The fates of a part of a lane.
#[derive(Clone, Debug, Default)]
pub struct Fates {
    pub(super) open: Vec<OpenTransaction>,
    /// Whose, where they ended, and their rows.
    pub(super) aborted: Vec<(ProducerId, Offset, AbortedRow)>,
}

impl Fates {
    /// Of a producer's batch that has events of a transaction.
    pub fn of(&self, producer: ProducerId, base: Offset) -> Fate {
        let holds = |(whose, end, row): &&(ProducerId, Offset, AbortedRow)| {
            *whose == producer && (row.first..*end).contains(&base)
        };
        match self.aborted.iter().find(holds) {
            Some((.., row)) if row.is_unknown => Fate::Unknown,
            Some(_) => Fate::Aborted,
            None if self.open.iter().any(|open| open.producer == producer && open.first <= base) => {
                Fate::Open
            }
            None => Fate::Committed,
        }
    }
}

impl Row for OpenRow {
    const FAMILY: Family = Family::Cursors;

    fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&(self.open.len() as u32).to_le_bytes());
        for open in &self.open {
            out.extend_from_slice(&open.producer.0.to_le_bytes());
            out.extend_from_slice(&open.epoch.0.to_le_bytes());
            out.extend_from_slice(&open.first.0.to_le_bytes());
            out.extend_from_slice(&open.since.0.to_le_bytes());
        }
        out.push(self.ended.len() as u8);
        for (producer, number) in &self.ended {
            out.extend_from_slice(&producer.0.to_le_bytes());
            out.extend_from_slice(&number.to_le_bytes());
        }
    }

    fn take(fields: &mut Fields<'_>) -> Result<Self, RowError> {
        let mut row = Self::default();
        for _ in 0..fields.u32()? {
            let (producer, epoch) = (ProducerId(fields.u64()?.cast_signed()), ProducerEpoch(fields.i16()?));
            row.open.push(OpenTransaction {
                producer,
                epoch,
                first: Offset(fields.u64()?),
                since: Hlc(fields.u64()?),
            });
        }
        for _ in 0..fields.u8()? {
            row.ended.push((ProducerId(fields.u64()?.cast_signed()), fields.i32()?));
        }
        Ok(row)
    }
}

impl Row for AbortedRow {
    const FAMILY: Family = Family::Cursors;

    fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.first.0.to_le_bytes());
        out.extend_from_slice(&self.stable.0.to_le_bytes());
        out.push(self.is_unknown.into());
    }

    fn take(fields: &mut Fields<'_>) -> Result<Self, RowError> {
        Ok(Self {
            first: Offset(fields.u64()?),
            stable: Offset(fields.u64()?),
            is_unknown: fields.u8()? != 0,
        })
    }
}
