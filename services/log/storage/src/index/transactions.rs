//! Tracks the open and aborted Kafka transactions of each lane.
//!
//! The state is derived from the lane's frames alone, so all replicas agree. A transactional batch counts as committed
//! only after its marker has been applied.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use meridian_types::{Hlc, Lane, Offset, ProducerEpoch, ProducerId};

use super::keys::{self, Family};
use super::rows::{Fields, Row, read_row};
use super::{Batch, IndexError, KeyValue, RowError};

/// Number of markers retained per lane to detect duplicates.
const REMEMBERED: usize = 64;

/// The role of a batch in a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransactionStep {
    /// The batch holds transactional events.
    Events(ProducerId, ProducerEpoch),
    /// The batch is the marker that ends a transaction.
    End {
        producer: ProducerId,
        /// The producer's transaction number; 0 matches whichever is open.
        number: i32,
        /// `false` if the transaction is aborted.
        is_committed: bool,
    },
}

/// The status of the transaction that a batch belongs to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Fate {
    /// The transaction is committed, or the batch is not transactional.
    #[default]
    Committed,
    /// The transaction has not ended yet.
    Open,
    /// The transaction was aborted, so its events are not delivered.
    Aborted,
    /// This replica skipped frames that may have held the transaction's marker.
    Unknown,
}

/// A transaction that has not ended in a lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpenTransaction {
    pub producer: ProducerId,
    /// Producer epoch at the start of the transaction.
    pub epoch: ProducerEpoch,
    pub first: Offset,
    /// Time at which the first batch was stored.
    pub since: Hlc,
}

/// The stored transaction state of a lane.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct OpenRow {
    /// Open transactions, ordered by first offset.
    pub(super) open: Vec<OpenTransaction>,
    /// Producer and transaction number of the latest markers.
    pub(super) ended: Vec<(ProducerId, i32)>,
}

/// A transaction that ended without a commit. The key holds its producer and end offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct AbortedRow {
    pub(super) first: Offset,
    /// Every transaction that starts before this offset had ended by then, so a scan can stop here.
    pub(super) stable: Offset,
    pub(super) is_unknown: bool,
}

impl OpenRow {
    /// Ends the open transaction at `index` without a commit, at the given lane offset.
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

/// The per-lane transaction rows that a run of frames changes.
#[derive(Default)]
pub(super) struct TransactionsRun(BTreeMap<Lane, OpenRow>);

impl TransactionsRun {
    /// Applies the transactional step of the batch at the given lane, offset and time.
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

    /// Adds the changed rows to `batch`.
    pub fn write(self, batch: &mut Batch) {
        for (lane, row) in self.0 {
            batch.put(OpenRow::FAMILY, keys::open_transactions(lane), row.encode());
        }
    }
}

pub(super) fn open_row(kv: &dyn KeyValue, lane: Lane) -> Result<OpenRow, IndexError> {
    Ok(read_row(kv, &keys::open_transactions(lane))?.unwrap_or_default())
}

/// The open and aborted transactions that affect a range of a lane.
#[derive(Clone, Debug, Default)]
pub struct Fates {
    pub(super) open: Vec<OpenTransaction>,
    /// Producer, end offset and row of each aborted transaction.
    pub(super) aborted: Vec<(ProducerId, Offset, AbortedRow)>,
}

impl Fates {
    /// Returns the status of the producer's transactional batch at `base`.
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
