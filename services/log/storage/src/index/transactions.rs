//! Tracks the open and aborted Kafka transactions of each lane.
//!
//! The state is derived from the lane's frames alone, so all replicas agree. A transactional batch counts as committed
//! only after its marker has been applied.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use meridian_types::{Hlc, Lane, Offset, ProducerEpoch, ProducerId};

use super::keys::{self, Family};
use super::rows::{FieldReader, IndexRow, read_row};
use super::{IndexError, KeyValueStore, KvBatch, RowError};

/// Number of commit or abort markers remembered per lane, to detect duplicates.
const MAX_RECENTLY_ENDED_TRANSACTIONS: usize = 64;

/// The bits of an offset that fit into a negative transaction number.
const BOUND_MASK: u64 = (1 << 31) - 1;

/// Returns the number of a *bounded marker*, which ends a transaction only if it starts before `end`. The marker must
/// be stored less than 2³¹ events after `end`. Requires feature level 14.
pub fn bounded_transaction_number(end: Offset) -> i32 {
    !((position_in_era(end) & BOUND_MASK) as i32)
}

/// Removes the jumps between eras from an offset. The result still increases within a lane.
fn position_in_era(offset: Offset) -> u64 {
    offset.0 % Offset::ERA_LENGTH
}

/// The inverse of [`bounded_transaction_number`], as a [`position_in_era`]. The marker may be in a later era.
fn marker_bound(transaction_number: i32, marker_offset: Offset) -> u64 {
    let position = position_in_era(marker_offset);
    let distance = position.wrapping_sub((!transaction_number).cast_unsigned().into()) & BOUND_MASK;
    position.saturating_sub(distance)
}

/// The role of a batch in a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransactionBatchRole {
    /// The batch holds transactional events.
    Events(ProducerId, ProducerEpoch),
    /// The batch is the marker that ends a transaction.
    End {
        producer: ProducerId,
        /// The number of the producer's transaction that the marker ends. 0 means whichever transaction the producer
        /// has open. A negative number is a [`bounded_transaction_number`].
        transaction_number: i32,
        /// `false` if the transaction is aborted.
        is_committed: bool,
    },
    /// Frames before this marker may be lost, so the outcomes of the open transactions are unknown.
    Loss,
    /// Commits the transaction with this number, for a coordinator that may have lost the producer's later ones.
    CommitAfterLoss(ProducerId, i32),
}

/// The status of the transaction that a batch belongs to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TransactionStatus {
    /// The transaction is committed, or the batch is not transactional.
    #[default]
    Committed,
    /// The transaction has not ended yet.
    Open,
    /// The transaction was aborted, so its events are not delivered.
    Aborted,
    /// The outcome is unknown, because this replica skipped frames that may have had the commit or abort marker.
    Unknown,
}

/// A transaction that has not ended in a lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpenTransaction {
    pub producer: ProducerId,
    /// Producer epoch at the start of the transaction.
    pub epoch: ProducerEpoch,
    pub first_offset: Offset,
    /// Time at which the first batch was stored.
    pub started_at: Hlc,
}

/// The stored transaction state of a lane.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct OpenTransactionsRow {
    /// Open transactions, ordered by first offset.
    pub(super) open_transactions: Vec<OpenTransaction>,
    /// The producer id and transaction number of each recent commit or abort marker.
    pub(super) recently_ended_transactions: Vec<(ProducerId, i32)>,
}

/// A transaction that ended without a commit. The transaction's producer and end offset are stored in the row's index
/// key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct AbortedTransactionRow {
    pub(super) first_offset: Offset,
    /// The last stable offset when this transaction ended: the first offset of the oldest transaction still open, or
    /// else this one's end offset. A scan for aborted transactions can stop once this offset is past the scanned range.
    pub(super) last_stable_offset: Offset,
    pub(super) is_outcome_unknown: bool,
}

impl OpenTransactionsRow {
    /// Ends the open transaction at `index` without a commit, at the given lane offset.
    pub(super) fn abort(
        &mut self,
        index: usize,
        (lane, offset): (Lane, Offset),
        is_outcome_unknown: bool,
        batch: &mut KvBatch,
    ) {
        let OpenTransaction { producer, first_offset, .. } = self.open_transactions.remove(index);
        let last_stable_offset = self.open_transactions.first().map_or(offset, |open| open.first_offset);
        batch.put(
            AbortedTransactionRow::COLUMN_FAMILY,
            keys::aborted_transaction_key(lane, offset, producer),
            AbortedTransactionRow { first_offset, last_stable_offset, is_outcome_unknown }.encode(),
        );
    }
}

/// Each lane's index row of open transactions, as updated by the frames that are being applied.
#[derive(Default)]
pub(super) struct TransactionUpdates(BTreeMap<Lane, OpenTransactionsRow>);

impl TransactionUpdates {
    /// Updates a lane's transactions for one batch. `step` is the batch's effect on its transaction, and the tuple
    /// gives the batch's lane, offset and time.
    pub fn add(
        &mut self,
        kv: &dyn KeyValueStore,
        (lane, offset, started_at): (Lane, Offset, Hlc),
        step: TransactionBatchRole,
        batch: &mut KvBatch,
    ) -> Result<(), IndexError> {
        let row = match self.0.entry(lane) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(vacant) => vacant.insert(read_open_transactions(kv, lane)?),
        };
        let find_open_transaction = |row: &OpenTransactionsRow, producer| {
            row.open_transactions.iter().position(|open| open.producer == producer)
        };
        match step {
            TransactionBatchRole::Loss => {
                while !row.open_transactions.is_empty() {
                    row.abort(0, (lane, offset), true, batch);
                }
            }
            TransactionBatchRole::CommitAfterLoss(producer, number) => {
                // The open transaction is a later one if the lane has had this marker, which it may have forgotten.
                let recent = &row.recently_ended_transactions;
                let is_first_marker = match recent.iter().rfind(|(id, _)| *id == producer) {
                    Some((_, last_number)) => *last_number < number,
                    None => number > 0 && recent.len() < MAX_RECENTLY_ENDED_TRANSACTIONS,
                };
                match find_open_transaction(row, producer) {
                    Some(position) if is_first_marker => drop(row.open_transactions.remove(position)),
                    Some(position) => row.abort(position, (lane, offset), true, batch),
                    None => {}
                }
            }
            TransactionBatchRole::Events(producer, epoch) => {
                if find_open_transaction(row, producer).is_none() {
                    row.open_transactions.push(OpenTransaction {
                        producer,
                        epoch,
                        first_offset: offset,
                        started_at,
                    });
                }
            }
            TransactionBatchRole::End { producer, transaction_number, is_committed }
                if transaction_number < 0 =>
            {
                let end = marker_bound(transaction_number, offset);
                let position = find_open_transaction(row, producer);
                match position
                    .filter(|position| position_in_era(row.open_transactions[*position].first_offset) < end)
                {
                    Some(position) if is_committed => drop(row.open_transactions.remove(position)),
                    Some(position) => row.abort(position, (lane, offset), false, batch),
                    None => {}
                }
            }
            TransactionBatchRole::End { producer, transaction_number, .. }
                if row.recently_ended_transactions.contains(&(producer, transaction_number)) => {}
            TransactionBatchRole::End { producer, transaction_number, is_committed } => {
                if transaction_number != 0 {
                    row.recently_ended_transactions.push((producer, transaction_number));
                    row.recently_ended_transactions.drain(
                        ..row
                            .recently_ended_transactions
                            .len()
                            .saturating_sub(MAX_RECENTLY_ENDED_TRANSACTIONS),
                    );
                }
                match find_open_transaction(row, producer) {
                    Some(position) if is_committed => drop(row.open_transactions.remove(position)),
                    Some(position) => row.abort(position, (lane, offset), false, batch),
                    None => {}
                }
            }
        }
        Ok(())
    }

    /// Makes the outcomes of a lane's open transactions unknown, because a gap at `offset` may have had their markers.
    pub fn add_gap(
        &mut self,
        kv: &dyn KeyValueStore,
        lane: Lane,
        offset: Offset,
        batch: &mut KvBatch,
    ) -> Result<(), IndexError> {
        if self.0.contains_key(&lane) || !read_open_transactions(kv, lane)?.open_transactions.is_empty() {
            self.add(kv, (lane, offset, Hlc::ZERO), TransactionBatchRole::Loss, batch)?;
        }
        Ok(())
    }

    /// Adds the changed rows to `batch`.
    pub fn write(self, batch: &mut KvBatch) {
        for (lane, row) in self.0 {
            batch.put(OpenTransactionsRow::COLUMN_FAMILY, keys::open_transactions_key(lane), row.encode());
        }
    }
}

pub(super) fn read_open_transactions(
    kv: &dyn KeyValueStore,
    lane: Lane,
) -> Result<OpenTransactionsRow, IndexError> {
    Ok(read_row(kv, &keys::open_transactions_key(lane))?.unwrap_or_default())
}

/// The open and aborted transactions that affect a range of a lane.
#[derive(Clone, Debug, Default)]
pub struct TransactionStatuses {
    pub(super) open_transactions: Vec<OpenTransaction>,
    /// Producer, end offset and row of each aborted transaction.
    pub(super) aborted_transactions: Vec<(ProducerId, Offset, AbortedTransactionRow)>,
}

impl TransactionStatuses {
    /// Returns the first offset of any of these transactions.
    pub fn first_offset(&self) -> Option<Offset> {
        let aborted = self.aborted_transactions.iter().map(|(.., row)| row.first_offset);
        self.open_transactions.iter().map(|open| open.first_offset).chain(aborted).min()
    }

    /// Returns the status of the producer's transactional batch at `base_offset`.
    pub fn status(&self, producer: ProducerId, base_offset: Offset) -> TransactionStatus {
        let covers_batch = |(aborted_producer, end, row): &&(ProducerId, Offset, AbortedTransactionRow)| {
            *aborted_producer == producer && (row.first_offset..*end).contains(&base_offset)
        };
        match self.aborted_transactions.iter().find(covers_batch) {
            Some((.., row)) if row.is_outcome_unknown => TransactionStatus::Unknown,
            Some(_) => TransactionStatus::Aborted,
            None if self
                .open_transactions
                .iter()
                .any(|open| open.producer == producer && open.first_offset <= base_offset) =>
            {
                TransactionStatus::Open
            }
            None => TransactionStatus::Committed,
        }
    }
}

impl IndexRow for OpenTransactionsRow {
    const COLUMN_FAMILY: Family = Family::Cursors;

    fn encode_fields(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&(self.open_transactions.len() as u32).to_le_bytes());
        for open in &self.open_transactions {
            out.extend_from_slice(&open.producer.0.to_le_bytes());
            out.extend_from_slice(&open.epoch.0.to_le_bytes());
            out.extend_from_slice(&open.first_offset.0.to_le_bytes());
            out.extend_from_slice(&open.started_at.0.to_le_bytes());
        }
        out.push(self.recently_ended_transactions.len() as u8);
        for (producer, number) in &self.recently_ended_transactions {
            out.extend_from_slice(&producer.0.to_le_bytes());
            out.extend_from_slice(&number.to_le_bytes());
        }
    }

    fn decode_fields(fields: &mut FieldReader<'_>) -> Result<Self, RowError> {
        let mut row = Self::default();
        for _ in 0..fields.read_u32()? {
            let (producer, epoch) =
                (ProducerId(fields.read_u64()?.cast_signed()), ProducerEpoch(fields.read_i16()?));
            row.open_transactions.push(OpenTransaction {
                producer,
                epoch,
                first_offset: Offset(fields.read_u64()?),
                started_at: Hlc(fields.read_u64()?),
            });
        }
        for _ in 0..fields.read_u8()? {
            row.recently_ended_transactions
                .push((ProducerId(fields.read_u64()?.cast_signed()), fields.read_i32()?));
        }
        Ok(row)
    }
}

impl IndexRow for AbortedTransactionRow {
    const COLUMN_FAMILY: Family = Family::Cursors;

    fn encode_fields(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.first_offset.0.to_le_bytes());
        out.extend_from_slice(&self.last_stable_offset.0.to_le_bytes());
        out.push(self.is_outcome_unknown.into());
    }

    fn decode_fields(fields: &mut FieldReader<'_>) -> Result<Self, RowError> {
        Ok(Self {
            first_offset: Offset(fields.read_u64()?),
            last_stable_offset: Offset(fields.read_u64()?),
            is_outcome_unknown: fields.read_u8()? != 0,
        })
    }
}
