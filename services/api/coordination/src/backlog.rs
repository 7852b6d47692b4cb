//! Buffers changes to group state until they are appended to a shard's log. The changes are state rows (key-value
//! records), which this module packs into frames.
//!
//! A node may crash between any two frames. Frames therefore end only between state changes, and a row overwrites an
//! earlier row with the same key only if both are in the same frame. As an exception, a change that is too large for
//! one frame is split in row order.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use meridian_storage::{MAX_STATE_ROWS_PER_FRAME, StateRow};
use meridian_types::mutant::NodeMutant;

/// The state rows (key-value records) that will be written as one entry of the shard's log.
#[derive(Debug, Default)]
struct StateRowFrame {
    rows: BTreeMap<Bytes, Bytes>,
    size_bytes: usize,
}

impl StateRowFrame {
    /// Returns the number of bytes by which `row` would enlarge the frame.
    fn bytes_added_by(&self, row: &StateRow) -> usize {
        let replaced_value = self.rows.get(&row.key);
        replaced_value.map_or(row.encoded_len(), |value| row.value.len().saturating_sub(value.len()))
    }

    fn has_capacity(&self, rows: &[StateRow], max_bytes: usize) -> bool {
        let added_bytes: usize = rows.iter().map(|row| self.bytes_added_by(row)).sum();
        self.size_bytes + added_bytes <= max_bytes && self.rows.len() + rows.len() <= MAX_STATE_ROWS_PER_FRAME
    }

    fn put(&mut self, row: StateRow) {
        self.size_bytes += row.encoded_len();
        if let Some(value) = self.rows.insert(row.key.clone(), row.value) {
            self.size_bytes -= StateRow { key: row.key, value }.encoded_len();
        }
    }
}

/// State rows (key-value records) that are not yet in the shard's log, grouped into frames.
#[derive(Debug)]
pub struct StateRowBacklog {
    frames: VecDeque<StateRowFrame>,
    max_frame_bytes: usize,
}

impl StateRowBacklog {
    /// Creates an empty backlog. A frame exceeds `max_frame_bytes` only if a single row does.
    pub fn new(max_frame_bytes: usize) -> Self {
        Self { frames: VecDeque::new(), max_frame_bytes }
    }

    /// Queues the rows of one state change, in a single frame if they fit.
    pub fn add_state_change(&mut self, change: Vec<StateRow>) {
        if change.is_empty() {
            return;
        }
        let max_bytes = self.max_frame_bytes;
        if let Some(last_frame) =
            self.frames.back_mut().filter(|last_frame| last_frame.has_capacity(&change, max_bytes))
        {
            change.into_iter().for_each(|row| last_frame.put(row));
            return;
        }
        let mut frame = StateRowFrame::default();
        for row in change {
            if !frame.rows.is_empty() && !frame.has_capacity(std::slice::from_ref(&row), max_bytes) {
                self.frames.push_back(std::mem::take(&mut frame));
            }
            frame.put(row);
        }
        self.frames.push_back(frame);
    }

    /// Returns the total size of the pending rows.
    pub fn size_bytes(&self) -> usize {
        self.frames.iter().map(|frame| frame.size_bytes).sum()
    }

    /// Removes all pending frames and returns their rows, oldest frame first.
    pub fn take_rows(&mut self) -> Vec<Vec<StateRow>> {
        if NodeMutant::RowsTornApart.is_enabled() {
            let rows = self.frames.drain(..).flat_map(|frame| frame.rows.into_iter().rev());
            return rows.map(|(key, value)| vec![StateRow { key, value }]).collect();
        }
        let into_state_rows = |frame: StateRowFrame| {
            frame.rows.into_iter().map(|(key, value)| StateRow { key, value }).collect()
        };
        self.frames.drain(..).map(into_state_rows).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn make_state_row(index: u32, len: usize) -> StateRow {
        StateRow { key: Bytes::copy_from_slice(&index.to_be_bytes()), value: vec![1; len].into() }
    }

    #[test]
    fn coalesces_updates_to_same_row() {
        let mut backlog = StateRowBacklog::new(100);
        backlog.add_state_change(vec![make_state_row(9, 3), make_state_row(5, 1)]);
        (0..1000).for_each(|_| backlog.add_state_change(vec![make_state_row(7, 50), make_state_row(9, 2)]));
        let rows = vec![make_state_row(5, 1), make_state_row(7, 50), make_state_row(9, 2)];
        assert_eq!(backlog.size_bytes(), rows.iter().map(StateRow::encoded_len).sum::<usize>());
        assert_eq!(backlog.take_rows(), [rows]);
        assert_eq!((backlog.take_rows().len(), backlog.size_bytes()), (0, 0));
    }

    #[test]
    fn splits_oversized_change_in_row_order() {
        let mut backlog = StateRowBacklog::new(4 << 20);
        backlog.add_state_change((0..70_000).map(|index| make_state_row(index, 1)).collect());
        let counts: Vec<usize> = backlog.take_rows().iter().map(Vec::len).collect();
        assert_eq!(counts, [MAX_STATE_ROWS_PER_FRAME, 70_000 - MAX_STATE_ROWS_PER_FRAME]);
        let (large_row, small_row) = (make_state_row(9, 5 << 20), make_state_row(1, 2 << 20));
        backlog.add_state_change(vec![large_row.clone(), small_row.clone()]);
        assert_eq!(backlog.take_rows(), [vec![large_row], vec![small_row]]);
    }

    proptest! {
        #[test]
        fn every_frame_ends_at_change_boundary(
            changes in prop::collection::vec(prop::collection::vec((0_u32..12, 0_usize..20), 1..4), 1..40),
        ) {
            let (mut backlog, mut rows, mut states) = (StateRowBacklog::new(100), BTreeMap::new(), Vec::new());
            for changed_rows in changes {
                let changed_rows: Vec<StateRow> = changed_rows.into_iter().map(|(index, len)| make_state_row(index, len)).collect();
                rows.extend(changed_rows.iter().map(|row| (row.key.clone(), row.value.clone())));
                states.push(rows.clone());
                backlog.add_state_change(changed_rows);
            }
            let mut stored = BTreeMap::new();
            for frame in backlog.take_rows() {
                prop_assert!(frame.iter().map(StateRow::encoded_len).sum::<usize>() <= 100);
                stored.extend(frame.into_iter().map(|row| (row.key, row.value)));
                prop_assert!(states.contains(&stored));
            }
            prop_assert_eq!(stored, rows);
        }
    }
}
