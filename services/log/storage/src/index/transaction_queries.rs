//! Looks up the state of Kafka transactions in the index. Also updates that state when a lane is trimmed or a replica
//! skips deleted frames.

use meridian_types::{Lane, Offset, ProducerId};

use super::keys;
use super::rows::{IndexRow, read_row, read_rows};
use super::transactions::{
    AbortedTransactionRow, OpenTransaction, OpenTransactionsRow, TransactionStatuses, read_open_transactions,
};
use super::{Index, IndexError, KeyRange, KvBatch, ScanDirection};

/// Number of aborted-transaction rows read per scan.
const ROWS_PER_SCAN: usize = 64;

impl Index {
    /// Returns the transaction statuses of a lane's applied batches in `[from, to)`.
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn transaction_statuses(
        &self,
        lane: Lane,
        from: Offset,
        to: Offset,
    ) -> Result<TransactionStatuses, IndexError> {
        // Read the open transactions before the aborted ones. A transaction that is aborted in between then appears in
        // both lists instead of neither.
        let mut statuses = TransactionStatuses {
            open_transactions: read_open_transactions(&*self.kv, lane)?.open_transactions,
            aborted_transactions: Vec::new(),
        };
        let mut range = KeyRange::with_prefix_starting_at(
            &keys::aborted_transaction_prefix(lane),
            &keys::aborted_transaction_key(lane, from, ProducerId(0)),
        );
        loop {
            let rows = self.scan_rows::<AbortedTransactionRow, _>(
                &range,
                ScanDirection::Forward,
                ROWS_PER_SCAN,
                keys::parse_aborted_transaction_key,
            )?;
            let is_last_page = rows.len() < ROWS_PER_SCAN;
            for ((end, producer), row) in rows {
                statuses.aborted_transactions.push((producer, end, row));
                if row.last_stable_offset >= to {
                    return Ok(statuses);
                }
                range.start_key = [&keys::aborted_transaction_key(lane, end, producer)[..], &[0]].concat();
            }
            if is_last_page {
                return Ok(statuses);
            }
        }
    }

    /// Returns the first offset of the lane's oldest open transaction.
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn first_open_transaction_offset(&self, lane: Lane) -> Result<Option<Offset>, IndexError> {
        if !self.has_transactions() {
            return Ok(None);
        }
        Ok(read_open_transactions(&*self.kv, lane)?.open_transactions.first().map(|open| open.first_offset))
    }

    /// Whether the lane has had a transaction since it was last empty.
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn lane_has_transactions(&self, lane: Lane) -> Result<bool, IndexError> {
        Ok(read_row::<OpenTransactionsRow>(&*self.kv, &keys::open_transactions_key(lane))?.is_some())
    }

    /// The open transactions of all lanes.
    ///
    /// # Errors
    /// The index cannot be read.
    pub fn open_transactions(&self) -> Result<Vec<(Lane, OpenTransaction)>, IndexError> {
        let range = KeyRange::prefix(&[keys::OPEN_TRANSACTIONS_KEY_TAG]);
        let rows =
            self.scan_rows::<OpenTransactionsRow, _>(&range, ScanDirection::Forward, usize::MAX, |key| {
                keys::parse_lane_key(&key[1..])
            })?;
        Ok(rows
            .into_iter()
            .flat_map(|(lane, row)| row.open_transactions.into_iter().map(move |open| (lane, open)))
            .collect())
    }

    /// Marks the outcome of the lane's open transactions as unknown. Called when this replica skips deleted frames at
    /// `offset`, because those frames may have held the commit or abort markers.
    pub(super) fn mark_open_transaction_outcomes_unknown(
        &self,
        lane: Lane,
        offset: Offset,
        batch: &mut KvBatch,
    ) -> Result<(), IndexError> {
        if self.first_open_transaction_offset(lane)?.is_none() {
            return Ok(());
        }
        let mut row = read_open_transactions(&*self.kv, lane)?;
        while !row.open_transactions.is_empty() {
            row.abort(0, (lane, offset), true, batch);
        }
        batch.put(OpenTransactionsRow::COLUMN_FAMILY, keys::open_transactions_key(lane), row.encode());
        Ok(())
    }

    /// Deletes the transaction rows that are not needed once the lane retains only `[start, end)`.
    pub(super) fn trim_transactions(
        &self,
        lane: Lane,
        (start, end): (Offset, Offset),
        batch: &mut KvBatch,
    ) -> Result<(), IndexError> {
        if !self.has_transactions() {
            return Ok(());
        }
        let range = KeyRange {
            start_key: keys::aborted_transaction_prefix(lane),
            end_key: Some(keys::aborted_transaction_key(lane, start, ProducerId(0))),
        };
        for (key, _) in read_rows::<AbortedTransactionRow, _>(
            &*self.kv,
            &range,
            ScanDirection::Forward,
            usize::MAX,
            |key| Ok(key.to_vec()),
        )? {
            batch.delete(AbortedTransactionRow::COLUMN_FAMILY, key);
        }
        if start == end {
            batch.delete(OpenTransactionsRow::COLUMN_FAMILY, keys::open_transactions_key(lane));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use meridian_types::{Hlc, ProducerEpoch};
    use proptest::prelude::*;

    use super::super::transactions::{TransactionBatchRole, TransactionStatus, TransactionUpdates};
    use super::super::{Family, MemoryKeyValueStore, bounded_transaction_number};
    use super::*;

    fn new_index() -> Index {
        let index = Index::open(Arc::new(MemoryKeyValueStore::default())).unwrap();
        index.upgrade_format(keys::LATEST_FORMAT_VERSION).unwrap();
        index
    }

    /// Applies `steps` at consecutive offsets, starting at `from`.
    fn apply_transaction_steps(index: &Index, from: u64, steps: &[TransactionBatchRole]) {
        let (mut updates, mut batch) = (TransactionUpdates::default(), KvBatch::default());
        for (offset, step) in (from..).zip(steps) {
            updates
                .add(&*index.kv, (Lane::default(), Offset(offset), Hlc(offset)), *step, &mut batch)
                .unwrap();
        }
        updates.write(&mut batch);
        index.kv.write(batch).unwrap();
    }

    fn events_step(producer: i64) -> TransactionBatchRole {
        TransactionBatchRole::Events(ProducerId(producer), ProducerEpoch(0))
    }

    fn end_step(producer: i64, transaction_number: i32, is_committed: bool) -> TransactionBatchRole {
        TransactionBatchRole::End { producer: ProducerId(producer), transaction_number, is_committed }
    }

    fn status(index: &Index, producer: i64, offset: u64) -> TransactionStatus {
        index
            .transaction_statuses(Lane::default(), Offset(offset), Offset(offset + 1))
            .unwrap()
            .status(ProducerId(producer), Offset(offset))
    }

    proptest! {
        #[test]
        fn next_marker_decides_batch_status(
            inputs in prop::collection::vec((0_i64..4, prop::option::of(prop::bool::weighted(0.2))), 1..400),
            run in 1_usize..50,
        ) {
            let to_step = |(number, (producer, outcome)): (i32, &(i64, Option<bool>))| {
                outcome.map_or(events_step(*producer), |is_committed| end_step(*producer, number, is_committed))
            };
            let (steps, index): (Vec<_>, _) = ((1..).zip(&inputs).map(to_step).collect(), new_index());
            (0..).step_by(run).zip(steps.chunks(run)).for_each(|(from, steps)| apply_transaction_steps(&index, from, steps));
            let all_statuses = index.transaction_statuses(Lane::default(), Offset(0), Offset(inputs.len() as u64)).unwrap();
            let mut first_open_offset = None;
            for (offset, (producer, _)) in inputs.iter().enumerate().filter(|(_, (_, outcome))| outcome.is_none()) {
                let next_marker = inputs[offset..].iter().find_map(|(owner, outcome)| outcome.filter(|_| owner == producer));
                let expected_status = next_marker.map_or(TransactionStatus::Open, |committed| if committed { TransactionStatus::Committed } else { TransactionStatus::Aborted });
                prop_assert_eq!(status(&index, *producer, offset as u64), expected_status);
                prop_assert_eq!(all_statuses.status(ProducerId(*producer), Offset(offset as u64)), expected_status);
                first_open_offset = first_open_offset.or(next_marker.is_none().then_some(Offset(offset as u64)));
            }
            prop_assert_eq!(index.first_open_transaction_offset(Lane::default()).unwrap(), first_open_offset);
        }
    }

    #[test]
    fn duplicate_marker_does_not_end_next_transaction() {
        let index = new_index();
        apply_transaction_steps(
            &index,
            0,
            &[events_step(1), end_step(1, 1, true), events_step(1), end_step(1, 1, true)],
        );
        assert_eq!(
            [status(&index, 1, 0), status(&index, 1, 2)],
            [TransactionStatus::Committed, TransactionStatus::Open]
        );
        apply_transaction_steps(&index, 4, &[end_step(1, 0, false), events_step(1), end_step(1, 0, false)]);
        assert_eq!(
            [status(&index, 1, 2), status(&index, 1, 5)],
            [TransactionStatus::Aborted; 2],
            "one without a number always counts"
        );
    }

    #[test]
    fn bounded_marker_ends_only_a_transaction_that_starts_before_its_bound() {
        for start in [0, (1 << 31) - 2, 5 << 32] {
            let (index, events) = (new_index(), events_step(1));
            let commit = end_step(1, bounded_transaction_number(Offset(start + 1)), true);
            apply_transaction_steps(&index, start, &[events, events, commit, events, commit]);
            assert_eq!(
                [0, 1, 3].map(|offset| status(&index, 1, start + offset)),
                [TransactionStatus::Committed, TransactionStatus::Committed, TransactionStatus::Open]
            );
            let abort = end_step(1, bounded_transaction_number(Offset(start + 4)), false);
            apply_transaction_steps(&index, start + 5, &[events, abort]);
            assert_eq!(
                [3, 5].map(|offset| status(&index, 1, start + offset)),
                [TransactionStatus::Aborted; 2]
            );
        }
    }

    #[test]
    fn bounded_marker_keeps_its_bound_in_a_later_era() {
        let index = new_index();
        apply_transaction_steps(&index, 0, &[events_step(1), events_step(2)]);
        let commits = [1, 2].map(|producer| end_step(producer, bounded_transaction_number(Offset(1)), true));
        apply_transaction_steps(&index, Offset::ERA_LENGTH + 2, &commits);
        assert_eq!(
            [status(&index, 1, 0), status(&index, 2, 1)],
            [TransactionStatus::Committed, TransactionStatus::Open]
        );
    }

    #[test]
    fn transaction_open_at_gap_has_unknown_outcome() {
        let (index, mut batch) = (new_index(), KvBatch::default());
        apply_transaction_steps(&index, 0, &[events_step(1), events_step(2)]);
        assert_eq!(index.open_transactions().unwrap().len(), 2);
        index.mark_open_transaction_outcomes_unknown(Lane::default(), Offset(2), &mut batch).unwrap();
        index.kv.write(batch).unwrap();
        apply_transaction_steps(&index, 10, &[events_step(1), end_step(1, 5, true)]);
        assert_eq!(
            [status(&index, 1, 0), status(&index, 2, 1), status(&index, 1, 10)],
            [TransactionStatus::Unknown, TransactionStatus::Unknown, TransactionStatus::Committed]
        );
    }

    #[test]
    fn fully_trimmed_lane_leaves_no_rows() {
        let (index, mut batch) = (new_index(), KvBatch::default());
        apply_transaction_steps(&index, 0, &[events_step(1), end_step(1, 1, false), events_step(2)]);
        index.trim_transactions(Lane::default(), (Offset(3), Offset(3)), &mut batch).unwrap();
        index.kv.write(batch).unwrap();
        assert_eq!(index.kv.scan(Family::Cursors, &KeyRange::all(), ScanDirection::Forward, 1).unwrap(), []);
    }

    /// Pins the on-disk encoding of transaction rows.
    #[test]
    fn transaction_row_encoding_is_stable() {
        let open_transaction = OpenTransaction {
            producer: ProducerId(1),
            epoch: ProducerEpoch(2),
            first_offset: Offset(3),
            started_at: Hlc(4),
        };
        let le_bytes = |value: u64| value.to_le_bytes().to_vec();
        let row = OpenTransactionsRow {
            open_transactions: vec![open_transaction],
            recently_ended_transactions: vec![(ProducerId(5), 6)],
        };
        let expected_bytes = [
            vec![1, 1, 0, 0, 0],
            le_bytes(1),
            vec![2, 0],
            le_bytes(3),
            le_bytes(4),
            vec![1],
            le_bytes(5),
            vec![6, 0, 0, 0],
        ];
        assert_eq!(row.encode(), expected_bytes.concat());
        let row = AbortedTransactionRow {
            first_offset: Offset(7),
            last_stable_offset: Offset(8),
            is_outcome_unknown: true,
        };
        assert_eq!(row.encode(), [vec![1], le_bytes(7), le_bytes(8), vec![1]].concat());
    }

    #[test]
    fn later_marker_does_not_commit_what_was_open_at_a_loss() {
        let index = new_index();
        let steps = [
            events_step(1),
            events_step(2),
            TransactionBatchRole::Loss,
            events_step(1),
            end_step(1, 5, true),
        ];
        apply_transaction_steps(&index, 0, &steps);
        assert_eq!([status(&index, 1, 0), status(&index, 2, 1)], [TransactionStatus::Unknown; 2]);
        assert_eq!(status(&index, 1, 3), TransactionStatus::Committed);
    }

    #[test]
    fn outdated_coordinator_does_not_commit_a_later_transaction() {
        use TransactionStatus::{Committed, Unknown};
        for (last_number, other_markers, expected) in [(4, 63, Committed), (5, 0, Unknown), (5, 64, Unknown)]
        {
            let (index, mut steps) = (new_index(), vec![end_step(1, last_number, true), events_step(1)]);
            steps.extend((1..=other_markers).map(|number| end_step(2, number, true)));
            steps.push(TransactionBatchRole::CommitAfterLoss(ProducerId(1), 5));
            apply_transaction_steps(&index, 0, &steps);
            assert_eq!(status(&index, 1, 1), expected);
        }
    }
}
