//! Queries transaction state, and updates it when a lane is trimmed or skips frames.

use meridian_types::{Lane, Offset, ProducerId};

use super::keys;
use super::rows::{Row, read_rows};
use super::transactions::{AbortedRow, Fates, OpenRow, OpenTransaction, open_row};
use super::{Batch, Direction, Index, IndexError, KeyRange};

/// Number of aborted-transaction rows read per scan.
const ROWS: usize = 64;

impl Index {
    /// Returns the transaction statuses of a lane's applied batches in `[from, to)`.
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn fates(&self, lane: Lane, from: Offset, to: Offset) -> Result<Fates, IndexError> {
        // Read open transactions first, so that one which ends concurrently appears in both lists instead of neither.
        let mut fates = Fates { open: open_row(&*self.kv, lane)?.open, aborted: Vec::new() };
        let mut range =
            KeyRange::prefix_from(&keys::aborted_in(lane), &keys::aborted(lane, from, ProducerId(0)));
        loop {
            let rows = self.rows::<AbortedRow, _>(&range, Direction::Forward, ROWS, keys::parse_aborted)?;
            let is_last = rows.len() < ROWS;
            for ((end, producer), row) in rows {
                fates.aborted.push((producer, end, row));
                if row.stable >= to {
                    return Ok(fates);
                }
                range.from = [&keys::aborted(lane, end, producer)[..], &[0]].concat();
            }
            if is_last {
                return Ok(fates);
            }
        }
    }

    /// Returns the first offset of the lane's oldest open transaction.
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn first_open(&self, lane: Lane) -> Result<Option<Offset>, IndexError> {
        if !self.has_transactions() {
            return Ok(None);
        }
        Ok(open_row(&*self.kv, lane)?.open.first().map(|open| open.first))
    }

    /// The open transactions of all lanes.
    ///
    /// # Errors
    /// The index cannot be read.
    pub fn open_transactions(&self) -> Result<Vec<(Lane, OpenTransaction)>, IndexError> {
        let range = KeyRange::prefix(&[keys::OPEN_TRANSACTIONS]);
        let rows = self
            .rows::<OpenRow, _>(&range, Direction::Forward, usize::MAX, |key| keys::parse_lane(&key[1..]))?;
        Ok(rows
            .into_iter()
            .flat_map(|(lane, row)| row.open.into_iter().map(move |open| (lane, open)))
            .collect())
    }

    /// Marks the lane's open transactions as unknown when it skips frames at `offset`, since those may have held their
    /// markers.
    pub(super) fn lose_markers(&self, lane: Lane, at: Offset, batch: &mut Batch) -> Result<(), IndexError> {
        if self.first_open(lane)?.is_none() {
            return Ok(());
        }
        let mut row = open_row(&*self.kv, lane)?;
        while !row.open.is_empty() {
            row.abort(0, (lane, at), true, batch);
        }
        batch.put(OpenRow::FAMILY, keys::open_transactions(lane), row.encode());
        Ok(())
    }

    /// Deletes the transaction rows that are not needed once the lane retains only `[start, end)`.
    pub(super) fn trim_transactions(
        &self,
        lane: Lane,
        (start, end): (Offset, Offset),
        batch: &mut Batch,
    ) -> Result<(), IndexError> {
        if !self.has_transactions() {
            return Ok(());
        }
        let range =
            KeyRange { from: keys::aborted_in(lane), to: Some(keys::aborted(lane, start, ProducerId(0))) };
        for (key, _) in
            read_rows::<AbortedRow, _>(&*self.kv, &range, Direction::Forward, usize::MAX, |key| {
                Ok(key.to_vec())
            })?
        {
            batch.delete(AbortedRow::FAMILY, key);
        }
        if start == end {
            batch.delete(OpenRow::FAMILY, keys::open_transactions(lane));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use meridian_types::{Hlc, ProducerEpoch};
    use proptest::prelude::*;

    use super::super::transactions::{Fate, TransactionStep, TransactionsRun};
    use super::super::{Family, MemoryKeyValue};
    use super::*;

    fn index() -> Index {
        let index = Index::open(Arc::new(MemoryKeyValue::default())).unwrap();
        index.stamp_at_least(keys::FORMAT).unwrap();
        index
    }

    /// Applies `steps` at consecutive offsets, starting at `from`.
    fn apply(index: &Index, from: u64, steps: &[TransactionStep]) {
        let (mut run, mut batch) = (TransactionsRun::default(), Batch::default());
        for (at, step) in (from..).zip(steps) {
            run.add(&*index.kv, (Lane::default(), Offset(at), Hlc(at)), *step, &mut batch).unwrap();
        }
        run.write(&mut batch);
        index.kv.write(batch).unwrap();
    }

    fn events(producer: i64) -> TransactionStep {
        TransactionStep::Events(ProducerId(producer), ProducerEpoch(0))
    }

    fn end(producer: i64, number: i32, is_committed: bool) -> TransactionStep {
        TransactionStep::End { producer: ProducerId(producer), number, is_committed }
    }

    fn fate(index: &Index, producer: i64, at: u64) -> Fate {
        index.fates(Lane::default(), Offset(at), Offset(at + 1)).unwrap().of(ProducerId(producer), Offset(at))
    }

    proptest! {
        #[test]
        fn a_batch_has_the_fate_that_the_next_marker_of_its_producer_says(
            drawn in prop::collection::vec((0_i64..4, prop::option::of(prop::bool::weighted(0.2))), 1..400),
            run in 1_usize..50,
        ) {
            let step = |(number, (producer, ends)): (i32, &(i64, Option<bool>))| {
                ends.map_or(events(*producer), |is_committed| end(*producer, number, is_committed))
            };
            let (steps, index): (Vec<_>, _) = ((1..).zip(&drawn).map(step).collect(), index());
            (0..).step_by(run).zip(steps.chunks(run)).for_each(|(from, steps)| apply(&index, from, steps));
            let all = index.fates(Lane::default(), Offset(0), Offset(drawn.len() as u64)).unwrap();
            let mut first_open = None;
            for (at, (producer, _)) in drawn.iter().enumerate().filter(|(_, (_, ends))| ends.is_none()) {
                let marker = drawn[at..].iter().find_map(|(whose, ends)| ends.filter(|_| whose == producer));
                let expected = marker.map_or(Fate::Open, |yes| if yes { Fate::Committed } else { Fate::Aborted });
                prop_assert_eq!(fate(&index, *producer, at as u64), expected);
                prop_assert_eq!(all.of(ProducerId(*producer), Offset(at as u64)), expected);
                first_open = first_open.or(marker.is_none().then_some(Offset(at as u64)));
            }
            prop_assert_eq!(index.first_open(Lane::default()).unwrap(), first_open);
        }
    }

    #[test]
    fn a_marker_that_comes_twice_does_not_end_the_next_transaction() {
        let index = index();
        apply(&index, 0, &[events(1), end(1, 1, true), events(1), end(1, 1, true)]);
        assert_eq!([fate(&index, 1, 0), fate(&index, 1, 2)], [Fate::Committed, Fate::Open]);
        apply(&index, 4, &[end(1, 0, false), events(1), end(1, 0, false)]);
        assert_eq!(
            [fate(&index, 1, 2), fate(&index, 1, 5)],
            [Fate::Aborted; 2],
            "one without a number always counts"
        );
    }

    #[test]
    fn what_is_open_where_frames_are_missing_is_not_ended_by_a_later_marker() {
        let (index, mut batch) = (index(), Batch::default());
        apply(&index, 0, &[events(1), events(2)]);
        assert_eq!(index.open_transactions().unwrap().len(), 2);
        index.lose_markers(Lane::default(), Offset(2), &mut batch).unwrap();
        index.kv.write(batch).unwrap();
        apply(&index, 10, &[events(1), end(1, 5, true)]);
        assert_eq!(
            [fate(&index, 1, 0), fate(&index, 2, 1), fate(&index, 1, 10)],
            [Fate::Unknown, Fate::Unknown, Fate::Committed]
        );
    }

    #[test]
    fn of_a_lane_that_keeps_nothing_no_row_is_left() {
        let (index, mut batch) = (index(), Batch::default());
        apply(&index, 0, &[events(1), end(1, 1, false), events(2)]);
        index.trim_transactions(Lane::default(), (Offset(3), Offset(3)), &mut batch).unwrap();
        index.kv.write(batch).unwrap();
        assert_eq!(index.kv.scan(Family::Cursors, &KeyRange::all(), Direction::Forward, 1).unwrap(), []);
    }

    /// Pins the on-disk encoding of transaction rows.
    #[test]
    fn golden_values() {
        let open = OpenTransaction {
            producer: ProducerId(1),
            epoch: ProducerEpoch(2),
            first: Offset(3),
            since: Hlc(4),
        };
        let number = |number: u64| number.to_le_bytes().to_vec();
        let row = OpenRow { open: vec![open], ended: vec![(ProducerId(5), 6)] };
        let bytes = [
            vec![1, 1, 0, 0, 0],
            number(1),
            vec![2, 0],
            number(3),
            number(4),
            vec![1],
            number(5),
            vec![6, 0, 0, 0],
        ];
        assert_eq!(row.encode(), bytes.concat());
        let row = AbortedRow { first: Offset(7), stable: Offset(8), is_unknown: true };
        assert_eq!(row.encode(), [vec![1], number(7), number(8), vec![1]].concat());
    }
}
